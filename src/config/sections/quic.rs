//! The settings of the QUIC front end. A *profile* here is one UDP port with its own tuning: `[quic]` is the default one,
//! and each `[quic.profile.NAME]` adds another, which needs an address of its own and inherits the rest. It is unrelated
//! to `WEALD_RELAY_PROFILE`.

use crate::config::table::*;
use crate::config::{Source, Value};
use drover_transport::quic::{Congestion, Qlog, QlogFilter, Recovery, Repeating, Tuning};
use std::net::IpAddr;
use std::sync::Arc;

/// The name of the QUIC profile (one UDP port with its tuning) that the table `[quic]` itself describes.
const DEFAULT: &str = "default";

pub(crate) const SECTION: Section = Section {
    intro: "See [quic.md](quic.md). A table `[quic.profile.NAME]` adds a UDP port. It needs `listen`, and may override \
            every setting from there to `qlog_source`.",
    profile_keys: PROFILE_KEYS,
    check,
    ..Section::new("QUIC", "quic", KEYS)
};

pub(crate) const PROFILE_KEYS: &[Key] = &[
    Key::QuicListen,
    Key::QuicRecovery,
    Key::QuicRepeats,
    Key::QuicCongestion,
    Key::QuicInitialWindow,
    Key::QuicMinWindow,
    Key::QuicPacketThreshold,
    Key::QuicTimeThreshold,
    Key::QuicMtuDiscovery,
    Key::QuicMtuMax,
    Key::QuicAckFrequency,
    Key::QuicDatagramSendBuffer,
    Key::QuicDatagramReceiveBuffer,
    Key::QuicSendWindow,
    Key::QuicStreamWindow,
    Key::QuicConnectionWindow,
    Key::QuicOffload,
    Key::QuicQlogPercent,
    Key::QuicQlogSource,
];

/// The settings that have another default with `DROVER_QUIC_RECOVERY=rfc9002`, and that default.
const RFC_9002_DEFAULTS: [(Key, &str); 4] = [
    (Key::QuicMinWindow, "0"),
    (Key::QuicPacketThreshold, "3"),
    (Key::QuicTimeThreshold, "1125"),
    (Key::QuicAckFrequency, "0"),
];

/// The settings that have another default with `DROVER_LAB=on`, and that default.
const LAB_DEFAULTS: [(Key, u64); 2] = [
    // A video's key frame has to pass these buffers. A recipient's queue holds as much on the other transports.
    (Key::QuicDatagramSendBuffer, 4 << 20),
    (Key::QuicDatagramReceiveBuffer, 4 << 20),
];

const fn between(min: u64, max: u64) -> Kind {
    Kind::Number {
        min,
        max,
        off: Off::Never,
    }
}

/// The allowed size of a QUIC window or buffer: from a few packets up to 8 MiB, which is the limit of a connection's
/// outbound queue.
const BYTES: Kind = between(4096, 8 << 20);
const ADDRESS: Kind = Kind::Checked("an IP address", |text| {
    text.parse::<IpAddr>()
        .map(drop)
        .map_err(|_| "must be an IP address".into())
});
const CONTROLLER: Kind = Kind::Checked("`cubic`, `new_reno`, `bbr`", |text| {
    Congestion::named(text).map(drop).ok_or_else(|| {
        let names = Vec::from_iter(Congestion::all().into_iter().map(|(name, _)| name));
        format!("must be one of {}", names.join(", "))
    })
});

settings! {
    Quic "DROVER_QUIC": Kind::Word(&["auto", "on", "off"]), Some("auto"), Plain,
        "Serves QUIC and WebTransport. `auto`: if TLS is on, the profile is not hosted and the UDP port is free.";
    QuicListen "DROVER_QUIC_LISTEN": Kind::HostPort, None, Plain, "The UDP address. Unset: that of the TCP listener.";
    QuicRecovery "DROVER_QUIC_RECOVERY": Kind::Word(&["calls", "rfc9002"]), Some("calls"), Plain,
        "The loss recovery. `rfc9002` is for experiments, and turns off all but one of [the departures from the RFC and from quinn](quic.md#loss-and-congestion). The minimum window and the ACK frequency then default to 0, and the two thresholds to 3 and 1125.";
    QuicRepeats "DROVER_QUIC_REPEATS": Kind::Word(&["off", "video", "calls"]), Some("off"), Plain,
        "An experiment that can overload a shared bottleneck. Which connections [get each packet twice](quic.md#repeated-packets) while their path loses packets at random: none, those that receive the lab's video, or all that receive a call.";
    QuicCongestion "DROVER_QUIC_CONGESTION": CONTROLLER, Some("cubic"), Plain,
        "The congestion controller. A program that embeds Drover can [add its own](../lab/quic-experiments.md#your-own-congestion-controller).";
    QuicInitialWindow "DROVER_QUIC_INITIAL_WINDOW": BYTES, Some("12000"), Plain, "The initial congestion window, in bytes.";
    QuicMinWindow "DROVER_QUIC_MIN_WINDOW": between(0, 65_536), Some("9600"), Plain,
        "The smallest congestion window in bytes, capped at the initial one. It keeps calls from queueing under random loss, and shrinks when the path is congested. 0: the controller's own minimum.";
    QuicPacketThreshold "DROVER_QUIC_PACKET_THRESHOLD": between(3, 1_000_000), Some("100"), Plain,
        "A packet counts as lost when a packet sent this many packets later is acknowledged. RFC 9002 recommends 3, which [takes reordering for loss](quic.md#loss-and-congestion).";
    QuicTimeThreshold "DROVER_QUIC_TIME_THRESHOLD": between(1000, 4000), Some("1250"), Plain,
        "A packet also counts as lost once a later one is acknowledged and it is this old, in thousandths of the round-trip time. RFC 9002 recommends 1125, which repairs a loss sooner, but takes more reordering for loss.";
    QuicMtuDiscovery "DROVER_QUIC_MTU_DISCOVERY": Kind::Flag, Some("on"), Plain,
        "Probes for packets of up to `DROVER_QUIC_MTU_MAX` bytes. Off: 1200.";
    QuicMtuMax "DROVER_QUIC_MTU_MAX": between(1200, Tuning::MTU_LIMIT as u64), Some("1452"), Plain,
        "The largest packet, in bytes of UDP payload. The default fits Ethernet. [Larger packets](../lab/quic-experiments.md#under-load) cost less CPU, but need jumbo frames and a client that accepts them.";
    QuicAckFrequency "DROVER_QUIC_ACK_FREQUENCY": between(0, 1000), Some("6"), Plain,
        "Asks clients that support it to send one acknowledgement for this many packets. 0 leaves it to the client. With the default, a caller's acknowledgements travel with its own frames. Keep it below the number of packets in the minimum window.";
    QuicDatagramSendBuffer "DROVER_QUIC_DATAGRAM_SEND_BUFFER": BYTES, Some("65536"), Plain,
        "Bytes of outgoing datagrams per connection. The oldest are dropped, and none waits for more than 200 ms. With `DROVER_LAB=on`, the default is 4194304.";
    QuicDatagramReceiveBuffer "DROVER_QUIC_DATAGRAM_RECEIVE_BUFFER": BYTES, Some("65536"), Plain,
        "Bytes of incoming datagrams per connection. The oldest are dropped. With `DROVER_LAB=on`, the default is 4194304.";
    QuicSendWindow "DROVER_QUIC_SEND_WINDOW": BYTES, Some("4194304"), Plain,
        "Bytes of unacknowledged stream data per connection.";
    QuicStreamWindow "DROVER_QUIC_STREAM_WINDOW": BYTES, Some("2097152"), Plain,
        "The flow-control window of a client's stream, in bytes.";
    QuicConnectionWindow "DROVER_QUIC_CONNECTION_WINDOW": BYTES, Some("8388608"), Plain,
        "The flow-control window of all of a client's streams, in bytes.";
    QuicOffload "DROVER_QUIC_OFFLOAD": Kind::Flag, Some("on"), Plain,
        "Sends with segmentation offload (GSO). Some virtual network cards corrupt it.";
    QuicQlogPercent "DROVER_QUIC_QLOG_PERCENT": between(0, 100), Some("100"), Plain,
        "The share of connections that is traced.";
    QuicQlogSource "DROVER_QUIC_QLOG_SOURCE": ADDRESS, None, Set, "Traces only connections from this address.";
    QuicQlogDir "DROVER_QUIC_QLOG_DIR": Kind::Path, None, Plain, "The directory for qlog traces. Unset: no tracing.";
    QuicQlogMaxMb "DROVER_QUIC_QLOG_MAX_MB": AT_LEAST_1, Some("256"), Plain,
        "The size of all traces. The oldest are deleted.";
    PlainListen "DROVER_PLAIN_LISTEN": Kind::HostPort, None, Plain,
        "A further WebSocket listener without TLS, to compare transports on one relay. Not in the hosted profile.";
}

/// The name and the settings of each QUIC profile (one UDP port with its tuning). The first is `[quic]` itself, and the
/// others are the tables `[quic.profile.NAME]`.
pub(crate) fn profiles(config: &Config) -> Vec<(&str, Config)> {
    [(DEFAULT, config.clone())]
        .into_iter()
        .chain(config.profiles(SECTION.table))
        .collect()
}

/// The setting that holds a QUIC profile's UDP address: its own `listen` if that is set, or else the address of the TCP
/// listener.
pub(crate) fn listen(profile: &Config) -> Key {
    if profile.is_set(Key::QuicListen) {
        Key::QuicListen
    } else {
        Key::Listen
    }
}

fn recovery(profile: &Config) -> Recovery {
    match profile.word(Key::QuicRecovery) {
        "rfc9002" => Recovery::Rfc9002,
        _ => Recovery::Calls,
    }
}

/// Sets the defaults that depend on other settings. Settings that are stated keep their values.
pub(crate) fn apply_dependent_defaults(profile: &mut Config) {
    apply_recovery_defaults(profile);
    apply_lab_defaults(profile);
}

fn set_default(profile: &mut Config, key: Key, default: Option<&str>) {
    let value = default.and_then(|text| key.kind.parse(text).ok());
    profile
        .values
        .insert(key.name, (value.unwrap_or(Value::Unset), Source::Default));
}

/// Sets the defaults that depend on the profile's `DROVER_QUIC_RECOVERY`.
fn apply_recovery_defaults(profile: &mut Config) {
    for (key, of_rfc) in RFC_9002_DEFAULTS {
        if profile.is_stated(key) {
            continue;
        }
        let default = match recovery(profile) {
            Recovery::Calls => key.default,
            Recovery::Rfc9002 => Some(of_rfc),
        };
        set_default(profile, key, default);
    }
}

/// Sets the defaults that depend on `DROVER_LAB`.
fn apply_lab_defaults(profile: &mut Config) {
    for (key, default) in LAB_DEFAULTS {
        if profile.on(Key::Lab) && !profile.is_stated(key) {
            let value = Value::Number(default);
            profile.values.insert(key.name, (value, Source::Default));
        }
    }
}

fn check(config: &Config) -> Result<(), ConfigError> {
    if config.word(Key::Quic) == "on" && config.word(Key::Tls) == "off" {
        return Err(ConfigError::of_key(
            Key::Quic,
            "needs a certificate: set WEALD_RELAY_TLS to file or dev",
        ));
    }
    // The listener without TLS is in this section because it serves to compare transports. `Key::Profile` is the
    // relay's `WEALD_RELAY_PROFILE`, not a QUIC profile.
    if config.is_set(Key::PlainListen) && config.word(Key::Profile) == "hosted" {
        return Err(ConfigError::of_key(
            Key::PlainListen,
            "must be unset with WEALD_RELAY_PROFILE=hosted",
        ));
    }

    // The first profile is `[quic]` itself. Each further one needs another name and an address of its own.
    let profiles = profiles(config);
    for (at, (name, profile)) in profiles.iter().enumerate().skip(1) {
        // A profile without `QuicListen` has the address of the TCP listener, which is `Key::Listen`.
        let is_taken = profiles[..at].iter().any(|(_, other)| {
            other
                .address(listen(other))
                .overlaps(profile.address(listen(profile)))
        });
        let what = match *name {
            DEFAULT => "is reserved: its settings belong under [quic]",
            _ if is_taken || !profile.is_set(Key::QuicListen) => "needs a `listen` address of its own",
            _ => continue,
        };
        return Err(ConfigError::of_name(&format!("quic.profile.{name}"), what));
    }
    Ok(())
}

/// Converts a profile's settings to the transport's QUIC tuning.
pub(crate) fn tuning(profile: &Config) -> Tuning {
    let number = |key| profile.number(key) as u32;
    let mut tuning = Tuning::default();
    tuning.set_recovery(recovery(profile));
    tuning.repeating = match profile.word(Key::QuicRepeats) {
        "video" => Repeating::Video,
        "calls" => Repeating::Calls,
        _ => Repeating::Off,
    };
    let congestion = profile.text(Key::QuicCongestion).and_then(Congestion::named);
    tuning.congestion = congestion.expect("the setting has a default, and was checked");
    tuning.initial_window_bytes = number(Key::QuicInitialWindow);
    tuning.min_window_bytes = number(Key::QuicMinWindow);
    tuning.packet_threshold = number(Key::QuicPacketThreshold);
    tuning.time_threshold_permille = number(Key::QuicTimeThreshold);

    tuning.mtu_discovery = profile.on(Key::QuicMtuDiscovery);
    tuning.mtu_max = number(Key::QuicMtuMax) as u16;
    tuning.ack_frequency = number(Key::QuicAckFrequency);

    tuning.datagram_send_bytes = number(Key::QuicDatagramSendBuffer);
    tuning.datagram_receive_bytes = number(Key::QuicDatagramReceiveBuffer);
    tuning.send_window_bytes = number(Key::QuicSendWindow);
    tuning.stream_window_bytes = number(Key::QuicStreamWindow);
    tuning.connection_window_bytes = number(Key::QuicConnectionWindow);
    tuning.offload = profile.on(Key::QuicOffload);
    tuning
}

/// Opens the folder for qlog traces of QUIC connections. `None` if `DROVER_QUIC_QLOG_DIR` is unset.
pub(crate) fn qlog(config: &Config) -> std::io::Result<Option<Arc<Qlog>>> {
    let bytes_max = config.number(Key::QuicQlogMaxMb).saturating_mul(1_000_000);
    let Some(dir) = config.text(Key::QuicQlogDir) else {
        return Ok(None);
    };
    Qlog::open(dir.as_ref(), bytes_max).map(Some)
}

/// Which of a profile's connections are traced.
pub(crate) fn qlog_filter(profile: &Config, qlog: Arc<Qlog>) -> QlogFilter {
    QlogFilter {
        qlog,
        percent: profile.number(Key::QuicQlogPercent) as u32,
        source: profile
            .text(Key::QuicQlogSource)
            .and_then(|source| source.parse().ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::check_settings;

    #[test]
    fn the_lab_raises_the_defaults_of_the_datagram_buffers_and_stated_values_stay() {
        let buffers = |lab: &str| {
            let toml = "[quic]\ndatagram_send_buffer = 65536\n[quic.profile.a]\nlisten = '127.0.0.1:1'\n\
                        [quic.profile.b]\nlisten = '127.0.0.1:2'\ndatagram_receive_buffer = 5000";
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, toml).unwrap();
            let environment = vec![("DROVER_LAB".into(), lab.into())];
            let config = Config::load(&environment, Some(file.path())).unwrap();

            let tunings = profiles(&config).into_iter().map(|(_, profile)| tuning(&profile));
            Vec::from_iter(tunings.map(|tuning| [tuning.datagram_send_bytes, tuning.datagram_receive_bytes]))
        };
        assert_eq!(
            buffers("off"),
            [[65_536, 65_536], [65_536, 65_536], [65_536, 5000]]
        );
        assert_eq!(
            buffers("on"),
            [[65_536, 4 << 20], [65_536, 4 << 20], [65_536, 5000]]
        );
    }

    #[test]
    fn packets_are_repeated_only_on_request_and_never_with_rfc_9002() {
        use drover_transport::quic::Call;
        let repeated = |settings: &str| {
            let pairs = settings
                .split_whitespace()
                .filter_map(|pair| pair.split_once('='));
            let environment = pairs.map(|(name, value)| (format!("DROVER_QUIC_{name}").into(), value.into()));
            let tuning = tuning(&Config::without_file(&environment.collect()).unwrap());
            [Call::Video, Call::Voice].map(|call| tuning.repeats(call))
        };

        assert_eq!(repeated(""), [false, false]);
        assert_eq!(repeated("REPEATS=video"), [true, false]);
        assert_eq!(repeated("REPEATS=calls"), [true, true]);
        assert_eq!(repeated("REPEATS=calls RECOVERY=rfc9002"), [false, false]);
    }

    /// Otherwise a measurement in the lab would not describe a production relay.
    #[test]
    fn the_lab_changes_no_tuning_but_the_datagram_buffers() {
        let tuning_with = |lab: &str| {
            let environment = vec![("DROVER_LAB".into(), lab.into())];
            tuning(&Config::without_file(&environment).unwrap())
        };

        let production = tuning_with("off");
        let mut lab = tuning_with("on");
        lab.datagram_send_bytes = production.datagram_send_bytes;
        lab.datagram_receive_bytes = production.datagram_receive_bytes;
        assert_eq!(lab, production);
    }

    #[test]
    fn the_recovery_chooses_the_defaults_of_each_profile_and_stated_values_stay() {
        let toml = "[quic]\nrecovery = 'rfc9002'\ntime_threshold = 1500\n\
                    [quic.profile.a]\nlisten = '127.0.0.1:1'\nrecovery = 'calls'\n\
                    [quic.profile.b]\nlisten = '127.0.0.1:2'\nmin_window = 4800";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, toml).unwrap();
        let config = Config::load(&Vec::new(), Some(file.path())).unwrap();

        let mut calls = Tuning::default();
        calls.time_threshold_permille = 1500;
        let mut rfc = calls.clone();
        rfc.set_recovery(Recovery::Rfc9002);
        rfc.min_window_bytes = 0;
        rfc.packet_threshold = 3;
        rfc.ack_frequency = 0;
        let mut with_minimum = rfc.clone();
        with_minimum.min_window_bytes = 4800;

        let tunings = Vec::from_iter(profiles(&config).iter().map(|(_, profile)| tuning(profile)));
        assert_eq!(tunings, [rfc, calls, with_minimum]);
    }

    #[test]
    fn defaults_are_the_transports_and_each_profile_needs_its_own_port() {
        let environment = [("WEALD_RELAY_HOSTNAME".into(), "relay.example".into())]
            .into_iter()
            .collect();
        assert_eq!(
            tuning(&Config::without_file(&environment).unwrap()),
            Tuning::default()
        );
        let check = |toml: &str| check_settings(&environment, toml.as_bytes());
        let first = "[quic.profile.a]\nlisten = '127.0.0.1:1'\n";
        check(first).unwrap();
        for second in [
            "b]\ncongestion = 'bbr'",
            "b]\nlisten = '0.0.0.0:1'",
            "default]\nlisten = '127.0.0.1:2'",
        ] {
            assert!(
                check(&format!("{first}[quic.profile.{second}"))
                    .unwrap_err()
                    .contains("quic.profile.")
            );
        }
    }
}
