//! Weald's additional listeners: QUIC with its transport profiles, and plain WebSocket for comparison.
//!
//! Each profile is one UDP port with its own tuning, and serves WebTransport too. With `DROVER_QUIC=auto`, QUIC is off
//! without TLS or on a hosted relay, and a port that cannot be bound is only a warning; with `on` it fails the start.

use crate::base::logging::Safe;
use crate::config::Value;
use crate::config::sections::{federation, quic as settings};
use crate::config::{Config, Key, table};
use crate::failure::{Failure, Kind};
use crate::protocols::service::Setup;
use drover_transport::quic::{Application, QuicListener};
use drover_transport::{Route, TlsSource, WebSocketListener};

/// Where browsers open a WebTransport session.
const WEBTRANSPORT_PATH: &str = "/v1";
/// The cap on the configured handshake and idle timeouts. It is longer than any process runs, and small enough to be
/// added to an `Instant` without overflow.
const TIMEOUT_MS_MAX: u64 = 1 << 48;

/// Binds the listeners that the settings ask for, and logs what `DROVER_QUIC=auto` chose.
pub(crate) fn attach(setup: &mut Setup<'_>) -> Result<(), Failure> {
    let config = setup.config;
    let handshake_timeout_ms = config.number(Key::HandshakeTimeoutMs).min(TIMEOUT_MS_MAX);
    if config.is_set(Key::PlainListen) {
        let address = setup.listen(
            Key::PlainListen.name,
            WebSocketListener {
                listen: config.address(Key::PlainListen).to_string(),
                tls: TlsSource::Off,
                routes: vec![Route::new("/relay", drover_engine::weald::PROTOCOL)],
                pages: None,
                handshake_timeout_ms,
            },
        )?;
        tracing::info!(plain_listen = %Safe(address), "serving WebSocket without TLS");
    }

    if let Some(reason) = why_off(config) {
        tracing::info!(reason = %Safe(reason), "quic is off");
        return Ok(());
    }

    // `writing` adds advice if the cause is a read-only file system.
    let qlog = settings::qlog(config)
        .map_err(|error| Failure::config(format!("{}: {error}", Key::QuicQlogDir.name())).writing(&error))?;
    for (name, profile) in settings::profiles(config) {
        let listen = if profile.is_set(Key::QuicListen) {
            profile.address(Key::QuicListen).to_string()
        } else if setup.relay.local_addr().ip().is_unspecified() {
            // Use the address to which the TCP listener is really bound, since a socket that systemd passed in may
            // cover more address families than the setting names.
            setup.relay.local_addr().to_string()
        } else {
            // The TCP listener is on one specific address, so the configured host is used. The port must be the bound
            // one, since the setting may say 0.
            format!(
                "{}:{}",
                config.address(Key::Listen).host,
                setup.relay.local_addr().port()
            )
        };

        let mut listener = QuicListener::new(listen, setup.tls.clone(), Application::weald());
        listener.name = name.into();
        listener.tuning = settings::tuning(&profile);
        listener.webtransport = Some(WEBTRANSPORT_PATH);
        listener.handshake_timeout_ms = handshake_timeout_ms;
        listener.idle_timeout_ms = config.number(Key::IdleTimeoutMs).min(TIMEOUT_MS_MAX);
        listener.qlog = qlog.clone().map(|qlog| settings::qlog_filter(&profile, qlog));

        let has_own_address = profile.value(Key::QuicListen) != config.value(Key::QuicListen);
        let setting = if has_own_address {
            format!("{} in [quic.profile.{name}]", Key::QuicListen.name)
        } else {
            Key::QuicListen.name.to_owned()
        };
        match setup.listen(&setting, listener) {
            Ok(address) => tracing::info!(profile = %Safe(name), quic_listen = %Safe(address), "quic is on"),
            Err(error) if config.word(Key::Quic) == "auto" => {
                tracing::warn!(profile = %Safe(name), %error, "quic is off")
            }
            Err(failure) => {
                // An unusable certificate also exits with 69 here, and not with 78.
                return Err(Failure {
                    kind: Kind::Unavailable,
                    ..failure
                });
            }
        }
    }
    Ok(())
}

/// Fails if the federation hub's QUIC address overlaps with that of one of Weald's QUIC listeners.
pub(crate) fn check_ports(config: &Config) -> Result<(), Failure> {
    if !config.on(Key::Federation) || why_off(config).is_some() {
        return Ok(());
    }
    let hub = federation::quic_address(config);
    let Some(Ok(Value::HostPort(hub))) = hub.map(|address| table::Kind::HostPort.parse(&address)) else {
        return Ok(());
    };

    for (_, profile) in settings::profiles(config) {
        let key = settings::listen(&profile);
        if profile.address(key).overlaps(&hub) {
            return Err(Failure::config(format!(
                "{} must be another address than {}, where QUIC is on",
                Key::FederationListenQuic.name,
                key.name
            )));
        }
    }
    Ok(())
}

fn why_off(config: &Config) -> Option<&'static str> {
    match config.word(Key::Quic) {
        "off" => Some("DROVER_QUIC is off"),
        "auto" if config.word(Key::Tls) == "off" => Some("DROVER_QUIC is auto and TLS is off"),
        "auto" if config.word(Key::Profile) == "hosted" => {
            Some("DROVER_QUIC is auto and the profile is hosted")
        }
        _ => None,
    }
}
