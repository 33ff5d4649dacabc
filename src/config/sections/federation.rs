//! The settings of the hub and the edge gateway.

use crate::config::table::*;
use crate::config::{HostPort, Value};
use drover_client::federation::{Options, files};
use drover_common::small_file;
use drover_engine::federation as hub;
use drover_wire::federation::{FRAME_BYTES_MAX, Identity, Limits, Trust};
use std::net::IpAddr;
use std::path::Path;

pub(crate) const SECTION: Section = Section {
    intro: "For the hub and the edge gateway; see [federation.md](../operating/federation.md). A `[federation]` table turns the hub on \
            unless it has `enabled = false`.",
    switch: Some(Key::Federation),
    on_with_table: true,
    check,
    ..Section::new("Federation", "federation", KEYS)
};

const fn between(min: u64, max: u64) -> Kind {
    Kind::Number {
        min,
        max,
        off: Off::Never,
    }
}
const SIZE: Kind = between(256, FRAME_BYTES_MAX as u64);
const WINDOW: Kind = between(1, 65_536);
const BIND_OR_OFF: Kind = Kind::Checked("`host:port`, `:port` or `off`", |text| match text {
    "off" => Ok(()),
    _ => Kind::HostPort.parse(text).map(drop),
});

settings! {
    Federation "DROVER_FEDERATION": Kind::Flag, Some("off"), Plain, "Runs the hub in `drover serve`.";
    FederationKeyFile "DROVER_FEDERATION_KEY_FILE": Kind::Path, None, Plain, "The id and private key of this hub or edge, with mode 0600, or 0440 if root owns it. Required.";
    FederationTrustFile "DROVER_FEDERATION_TRUST_FILE": Kind::Path, None, Plain,
        "The peers and their public keys. Required. Reloaded when it changes and on SIGHUP.";
    FederationListen "DROVER_FEDERATION_LISTEN": Kind::HostPort, Some(":7790"), Plain,
        "The hub's WebSocket listener. It uses the certificate of `WEALD_RELAY_TLS`.";
    FederationListenQuic "DROVER_FEDERATION_LISTEN_QUIC": BIND_OR_OFF, Some("off"), Plain, "The hub's QUIC listener. Needs TLS.";
    FederationMaxConnections "DROVER_FEDERATION_MAX_CONNECTIONS": CEILING, None, Plain,
        "Connections to the hub, over WebSocket and QUIC together. They do not count towards Weald's limit. Unset: the same number as `WEALD_RELAY_MAX_CONNECTIONS`.";
    FederationAllowInsecure "DROVER_FEDERATION_ALLOW_INSECURE": Kind::Flag, Some("off"), Plain,
        "Permits plain WebSocket, and the gateway's unauthenticated HTTP interface, beyond loopback.";
    FederationVerifySignatures "DROVER_FEDERATION_VERIFY_SIGNATURES": Kind::Flag, Some("on"), Plain,
        "Whether the hub verifies envelope signatures. Edges always do.";
    FederationMaxEnvelopeBytes "DROVER_FEDERATION_MAX_ENVELOPE_BYTES": SIZE, Some("262144"), Plain, "The size limit of an envelope.";
    FederationMaxFrameBytes "DROVER_FEDERATION_MAX_FRAME_BYTES": SIZE, Some("270336"), Plain,
        "The size limit of a frame at the hub. Keep it at least 256 bytes above the envelope limit.";
    FederationSeenRetention "DROVER_FEDERATION_SEEN_RETENTION": Kind::Duration, Some("72h"), Plain,
        "How long a repeated event id is recognised as a duplicate.";
    FederationLogRetention "DROVER_FEDERATION_ROUTING_LOG_RETENTION": Kind::Duration, Some("168h"), Plain,
        "How long the routing log shows a row. The row is deleted when the seen retention has passed too.";
    FederationOutboxRetention "DROVER_FEDERATION_OUTBOX_RETENTION": Kind::Duration, Some("168h"), Plain,
        "How long an envelope waits for its edge.";
    FederationOutboxMaxCount "DROVER_FEDERATION_OUTBOX_MAX_COUNT": AT_LEAST_1, Some("10000"), Plain, "Envelopes waiting per edge.";
    FederationOutboxMaxBytes "DROVER_FEDERATION_OUTBOX_MAX_BYTES": AT_LEAST_1, Some("67108864"), Plain, "Bytes waiting per edge.";
    FederationSubmitRate "DROVER_FEDERATION_SUBMIT_RATE": AT_LEAST_1, Some("50"), Plain,
        "Submits per second and edge, including refused ones.";
    FederationSubmitBurst "DROVER_FEDERATION_SUBMIT_BURST": AT_LEAST_1, Some("500"), Plain, "Submits that an idle edge may send at once.";
    FederationSubmitWindow "DROVER_FEDERATION_SUBMIT_WINDOW": WINDOW, Some("32"), Plain, "Unanswered submits per connection.";
    FederationDeliverWindow "DROVER_FEDERATION_DELIVER_WINDOW": WINDOW, Some("64"), Plain, "Unacknowledged deliveries per connection.";
    FederationHelloTimeout "DROVER_FEDERATION_HELLO_TIMEOUT": Kind::Duration, Some("10s"), Plain, "The time limit of the handshake.";
    FederationPingInterval "DROVER_FEDERATION_PING_INTERVAL": Kind::Duration, Some("30s"), Plain, "The time between pings.";
    FederationIdleTimeout "DROVER_FEDERATION_IDLE_TIMEOUT": Kind::Duration, Some("90s"), Plain,
        "A connection without a frame for this long is closed.";
    FederationEdgeListen "DROVER_FEDERATION_EDGE_LISTEN": Kind::HostPort, None, Plain, "Gateway: the address of its HTTP interface.";
    FederationEdgeMaxPolls "DROVER_FEDERATION_EDGE_MAX_POLLS": WINDOW, Some("256"), Plain,
        "Gateway: commands that may wait at once because of `wait_ms`. Further ones get `TOO_MANY_POLLS`.";
    FederationCaFile "DROVER_FEDERATION_CA_FILE": Kind::Path, None, Plain,
        "Gateway: PEM certificates that verify the hub's, instead of the system's roots.";
    FederationIdempotencyRetention "DROVER_FEDERATION_IDEMPOTENCY_RETENTION": Kind::Duration, Some("720h"), Plain,
        "Gateway: how long a repeated idempotency key is recognised.";
    FederationReconnectMax "DROVER_FEDERATION_RECONNECT_MAX": Kind::Duration, Some("30s"), Plain,
        "Gateway: the longest wait between connection attempts.";
    FederationQueueMaxBytes "DROVER_FEDERATION_QUEUE_MAX_BYTES": AT_LEAST_1, Some("67108864"), Plain,
        "Gateway: the size limit of its pending queue, and of its inbox.";
}

/// Checks the key file, the trust file with its hub's URL, and the CA file.
pub(crate) fn check_files(config: &Config) -> Result<(), ConfigError> {
    let identity = identity(config)?;
    let trust = trust(config)?;

    // The hub's URL is checked only on an edge, since the hub never connects to itself.
    if trust.hub().is_some_and(|(hub, _)| hub != identity.edge_id())
        && let Some(fault) = hub_url_fault(&trust)
    {
        return Err(ConfigError::of_key(
            Key::FederationTrustFile,
            &format!("is unusable: {fault}"),
        ));
    }

    edge(config).map(drop)
}

/// Warnings about the settings that would keep an edge gateway from starting. They are not errors here, because
/// `drover serve` does not use these settings.
pub(crate) fn gateway_faults(config: &Config) -> impl Iterator<Item = String> {
    let listen_error = if config.is_set(Key::FederationEdgeListen) {
        edge_listen(config).err()
    } else {
        None
    };
    [listen_error, edge(config).err()]
        .into_iter()
        .flatten()
        .map(|error| format!("a gateway would not start: {error}"))
}

/// The address of the edge gateway's HTTP interface. Panics if `DROVER_FEDERATION_EDGE_LISTEN` is unset, so the caller
/// must check that first.
pub(crate) fn edge_listen(config: &Config) -> Result<&HostPort, ConfigError> {
    require_loopback(config, Key::FederationEdgeListen, "it has no authentication")?;
    Ok(config.address(Key::FederationEdgeListen))
}

/// Says why an edge could not connect to the hub's URL in the trust file. `None` if the URL is usable or the file names
/// no hub.
pub(crate) fn hub_url_fault(trust: &Trust) -> Option<String> {
    let (_, url) = trust.hub()?;
    let error = drover_client::federation::Link::check_url(url).err()?;
    Some(format!("the hub's url: {error}"))
}

fn check(config: &Config) -> Result<(), ConfigError> {
    if !config.on(Key::Federation) {
        return Ok(());
    }

    path(config, Key::FederationKeyFile)?;
    path(config, Key::FederationTrustFile)?;

    match (config.word(Key::Tls), quic_address(config)) {
        ("off", Some(_)) => Err(ConfigError::of_key(
            Key::FederationListenQuic,
            "needs WEALD_RELAY_TLS",
        )),
        ("off", None) => require_loopback(config, Key::FederationListen, "WEALD_RELAY_TLS is off"),
        _ => Ok(()),
    }
}

fn require_loopback(config: &Config, key: Key, because: &str) -> Result<(), ConfigError> {
    let host = config.address(key).host.trim_matches(['[', ']']);
    let loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if loopback || config.on(Key::FederationAllowInsecure) {
        return Ok(());
    }
    let insecure = Key::FederationAllowInsecure.name();
    Err(ConfigError::of_key(
        key,
        &format!("must be a loopback address because {because}; {insecure}=on overrides this"),
    ))
}

/// The address of the hub's QUIC listener as `host:port`; `None` if that listener is off.
pub(crate) fn quic_address(config: &Config) -> Option<String> {
    match Kind::HostPort.parse(config.text(Key::FederationListenQuic)?) {
        Ok(Value::HostPort(address)) => Some(address.to_string()),
        // The only other value that the setting allows is `off`.
        _ => None,
    }
}

/// The setting that limits the hub's connections.
pub(crate) fn max_connections_key(config: &Config) -> Key {
    if config.is_set(Key::FederationMaxConnections) {
        Key::FederationMaxConnections
    } else {
        Key::MaxConnections
    }
}

pub(crate) fn path(config: &Config, key: Key) -> Result<&Path, ConfigError> {
    config
        .text(key)
        .map(Path::new)
        .ok_or_else(|| ConfigError::of_key(key, "is required"))
}

fn read<T, E: std::fmt::Display>(
    config: &Config,
    key: Key,
    read: fn(&Path) -> Result<T, E>,
) -> Result<T, ConfigError> {
    crate::config::readable(config, key)?;
    read(path(config, key)?).map_err(|error| ConfigError::of_key(key, &format!("is unusable: {error}")))
}

pub(crate) fn identity(config: &Config) -> Result<Identity, ConfigError> {
    read(config, Key::FederationKeyFile, files::read_key)
}

pub(crate) fn trust(config: &Config) -> Result<Trust, ConfigError> {
    read(config, Key::FederationTrustFile, files::read_trust)
}

/// A duration setting in milliseconds: at least 1, and small enough to add to a clock.
pub(crate) fn millis(config: &Config, key: Key) -> u64 {
    config.duration(key).as_millis().clamp(1, 1 << 48) as u64
}

pub(crate) fn hub(config: &Config, first_seq: u64) -> Result<hub::Config, ConfigError> {
    let mut hub = hub::Config::new(identity(config)?);
    hub.shards = config.shards();
    hub.first_seq = first_seq;
    hub.limits = Limits {
        max_envelope_bytes: config.number(Key::FederationMaxEnvelopeBytes),
        max_frame_bytes: config.number(Key::FederationMaxFrameBytes),
        submit_window: config.number(Key::FederationSubmitWindow),
        deliver_window: config.number(Key::FederationDeliverWindow),
    };

    hub.seen_retention_ms = millis(config, Key::FederationSeenRetention);
    hub.routing_log_retention_ms = millis(config, Key::FederationLogRetention);
    hub.outbox_retention_ms = millis(config, Key::FederationOutboxRetention);
    hub.hello_timeout_ms = millis(config, Key::FederationHelloTimeout);
    hub.ping_interval_ms = millis(config, Key::FederationPingInterval);
    hub.idle_timeout_ms = millis(config, Key::FederationIdleTimeout);

    hub.verify_signatures = config.on(Key::FederationVerifySignatures);
    Ok(with_reloaded(hub, config))
}

/// Sets the hub's limits that SIGHUP can change.
pub(crate) fn with_reloaded(mut hub: hub::Config, config: &Config) -> hub::Config {
    hub.outbox_count_max = config.number(Key::FederationOutboxMaxCount);
    hub.outbox_bytes_max = config.number(Key::FederationOutboxMaxBytes);
    hub.submit_rate = config.number(Key::FederationSubmitRate);
    hub.submit_burst = config.number(Key::FederationSubmitBurst);
    hub
}

/// Converts the settings to an edge's options. It reads the CA file, if one is set.
pub(crate) fn edge(config: &Config) -> Result<Options, ConfigError> {
    let mut edge = Options::default();
    if config.is_set(Key::FederationCaFile) {
        edge.tls = Some(read(config, Key::FederationCaFile, |path| {
            small_file::read(path)
                .map_err(Into::into)
                .and_then(|pem| drover_client::Tls::ca_pem(&pem))
                .map_err(|error| format!("{}: {error}", path.display()))
        })?);
    }

    edge.allow_insecure = config.on(Key::FederationAllowInsecure);
    edge.seen_retention = config.duration(Key::FederationSeenRetention);
    edge.idempotency_retention = config.duration(Key::FederationIdempotencyRetention);
    edge.hello_timeout = config.duration(Key::FederationHelloTimeout);
    edge.ping_interval = config.duration(Key::FederationPingInterval);
    edge.idle_timeout = config.duration(Key::FederationIdleTimeout);
    edge.reconnect_max = config.duration(Key::FederationReconnectMax);
    edge.envelope_bytes_max = config.number(Key::FederationMaxEnvelopeBytes);
    edge.queue_bytes_max = config.number(Key::FederationQueueMaxBytes);
    Ok(edge)
}
