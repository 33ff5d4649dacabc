//! The `[trueseal]` settings.

use crate::config::table::*;
use drover_wire::trueseal::{ENVELOPE_BYTES_MAX, TTL_MS_MAX};
use std::time::Duration;

pub(crate) const SECTION: Section = Section {
    intro: "See [TrueSeal](../operating/trueseal.md). In a row with four names, the last two are aliases, which work in relay.toml too.",
    switch: Some(Key::TrueSeal),
    implied_by: Some(Key::TrueSealKeypairPath),
    alias_prefix: Some("TRUESEAL_RELAY_"),
    not_in_file: &[Key::TrueSealDev],
    check,
    ..Section::new("TrueSeal", "trueseal", KEYS)
};

const ENVELOPE_BYTES: Kind = Kind::Number {
    min: 1,
    max: ENVELOPE_BYTES_MAX as u64,
    off: Off::Never,
};

const CONNECTIONS: Kind = Kind::Number {
    min: 0,
    max: U64,
    off: Off::UnlimitedOrZero,
};

settings! {
    TrueSeal "DROVER_TRUESEAL": Kind::Flag, Some("off"), Plain, "Serves TrueSeal. On by default once a key path is set.";
    TrueSealKeypairPath "DROVER_TRUESEAL_KEYPAIR_PATH" | "TRUESEAL_RELAY_KEYPAIR_PATH":
        Kind::Path, None, Plain,
        "The file with the relay's private key, created on first start. Required; setting it turns TrueSeal on.";
    TrueSealKeypairHex "DROVER_TRUESEAL_KEYPAIR_HEX" | "TRUESEAL_RELAY_KEYPAIR_HEX":
        Kind::Text, None, Set,
        "The private key itself. The file is then neither needed, created nor changed.";
    TrueSealListenReceive "DROVER_TRUESEAL_LISTEN_RECEIVE" | "TRUESEAL_RELAY_LISTEN_RECEIVE":
        Kind::BindAll, Some(":7700"), Plain, "Where devices receive. Without a host: every IPv4 and IPv6 address.";
    TrueSealListenPush "DROVER_TRUESEAL_LISTEN_PUSH" | "TRUESEAL_RELAY_LISTEN_PUSH":
        Kind::BindAll, Some(":7701"), Plain, "Where devices push.";
    TrueSealListenHealth "DROVER_TRUESEAL_LISTEN_HEALTH" | "TRUESEAL_RELAY_LISTEN_HEALTH":
        Kind::BindAll, Some(":7702"), Plain, "Serves `GET /healthz`. Keep it private.";
    TrueSealTtl "DROVER_TRUESEAL_TTL" | "TRUESEAL_RELAY_TTL":
        Kind::Duration, Some("720h"), Plain, "How long a new blob is kept; at most `720h`.";
    TrueSealReapInterval "DROVER_TRUESEAL_REAP_INTERVAL" | "TRUESEAL_RELAY_REAP_INTERVAL":
        Kind::Duration, Some("1h"), Plain, "The pause between sweeps that delete expired blobs.";
    TrueSealMaxConnections "DROVER_TRUESEAL_MAX_CONNECTIONS" | "TRUESEAL_RELAY_MAX_CONNECTIONS":
        CONNECTIONS, Some("1000"), Plain, "Connections per port.";
    TrueSealMaxEnvelopeBytes "DROVER_TRUESEAL_MAX_ENVELOPE_BYTES" | "TRUESEAL_RELAY_MAX_ENVELOPE_BYTES":
        ENVELOPE_BYTES, Some("65482"), Plain, "The largest envelope.";
    TrueSealMaxInboxBlobs "DROVER_TRUESEAL_MAX_BLOBS_PER_INBOX" | "TRUESEAL_RELAY_MAX_BLOBS_PER_INBOX"
        | "DROVER_TRUESEAL_MAX_INBOX_BLOBS" | "TRUESEAL_RELAY_MAX_INBOX_BLOBS":
        AT_LEAST_1, Some("10000"), Plain, "Blobs per inbox.";
    TrueSealMaxInboxBytes "DROVER_TRUESEAL_MAX_BYTES_PER_INBOX" | "TRUESEAL_RELAY_MAX_BYTES_PER_INBOX"
        | "DROVER_TRUESEAL_MAX_INBOX_BYTES" | "TRUESEAL_RELAY_MAX_INBOX_BYTES":
        AT_LEAST_1, Some("268435456"), Plain, "Envelope bytes per inbox.";
    TrueSealMaxStoreBytes "DROVER_TRUESEAL_MAX_STORE_BYTES" | "TRUESEAL_RELAY_MAX_STORE_BYTES":
        CEILING, None, Plain,
        "Envelope bytes in all inboxes. Also allows one blob per 300 bytes. If set, start-up reads the index of every inbox.";
    TrueSealMinFreeBytes "DROVER_TRUESEAL_MIN_FREE_BYTES" | "TRUESEAL_RELAY_MIN_FREE_BYTES":
        FROM_0, None, Plain,
        "Free space that pushes leave on the embedded store's disk. Unset: 256 MiB, plus a quarter of the rest of the disk up to 2 GiB.";
    TrueSealPushRate "DROVER_TRUESEAL_PUSH_RATE_PER_SECOND" | "TRUESEAL_RELAY_PUSH_RATE_PER_SECOND"
        | "DROVER_TRUESEAL_PUSH_RATE" | "TRUESEAL_RELAY_PUSH_RATE":
        Kind::Fraction, Some("20"), Plain, "Pushes per recipient and second, such as `0.5`.";
    TrueSealPushBurst "DROVER_TRUESEAL_PUSH_RATE_BURST" | "TRUESEAL_RELAY_PUSH_RATE_BURST"
        | "DROVER_TRUESEAL_PUSH_BURST" | "TRUESEAL_RELAY_PUSH_BURST":
        AT_LEAST_1, Some("500"), Plain, "The largest burst of pushes to one recipient.";
    TrueSealMaxReceiveSessions "DROVER_TRUESEAL_MAX_RECEIVE_SESSIONS_PER_DEVICE" | "TRUESEAL_RELAY_MAX_RECEIVE_SESSIONS_PER_DEVICE"
        | "DROVER_TRUESEAL_MAX_RECEIVE_SESSIONS" | "TRUESEAL_RELAY_MAX_RECEIVE_SESSIONS":
        AT_LEAST_1, Some("4"), Plain, "Receive sessions per device key.";
    TrueSealHandshakeDeadline "DROVER_TRUESEAL_HANDSHAKE_DEADLINE" | "TRUESEAL_RELAY_HANDSHAKE_DEADLINE":
        Kind::Duration, Some("10s"), Plain, "Time from accept to the end of the handshake.";
    TrueSealPushDeadline "DROVER_TRUESEAL_PUSH_SESSION_DEADLINE" | "TRUESEAL_RELAY_PUSH_SESSION_DEADLINE"
        | "DROVER_TRUESEAL_PUSH_DEADLINE" | "TRUESEAL_RELAY_PUSH_DEADLINE":
        Kind::Duration, Some("30s"), Plain, "The life of a push session, from accept.";
    TrueSealReceiveIdle "DROVER_TRUESEAL_RECEIVE_IDLE_DEADLINE" | "TRUESEAL_RELAY_RECEIVE_IDLE_DEADLINE"
        | "DROVER_TRUESEAL_RECEIVE_IDLE" | "TRUESEAL_RELAY_RECEIVE_IDLE":
        Kind::Duration, Some("75s"), Plain, "How long a receiving device may be silent.";
    TrueSealWriteStall "DROVER_TRUESEAL_WRITE_DEADLINE" | "TRUESEAL_RELAY_WRITE_DEADLINE"
        | "DROVER_TRUESEAL_WRITE_STALL" | "TRUESEAL_RELAY_WRITE_STALL":
        Kind::Duration, Some("30s"), Plain, "How long a write to a device may make no progress.";
    TrueSealShutdownDrain "DROVER_TRUESEAL_SHUTDOWN_DRAIN" | "TRUESEAL_RELAY_SHUTDOWN_DRAIN":
        Kind::Duration, Some("10s"), Plain, "How long shutdown waits for pushes in progress.";
    TrueSealAllowUnversioned "DROVER_TRUESEAL_ALLOW_UNVERSIONED" | "TRUESEAL_RELAY_ALLOW_UNVERSIONED":
        Kind::Flag, Some("off"), Plain, "Also serves devices that send no version prefix.";
    TrueSealHeartbeatInterval "DROVER_TRUESEAL_HEARTBEAT_INTERVAL" | "TRUESEAL_RELAY_HEARTBEAT_INTERVAL":
        Kind::Duration, Some("25s"), Plain, "Time between the heartbeats sent to those devices.";
    TrueSealDev "DROVER_TRUESEAL_DEV" | "TRUESEAL_RELAY_DEV":
        Kind::Flag, Some("off"), Plain, "Logs key prefixes, sizes and blob ids. Never use it in production. Has no effect in relay.toml.";
}

/// An error about a TrueSeal setting. It uses the setting's `DROVER_` name if that variable is set, and otherwise its
/// first alias, which begins with `TRUESEAL_RELAY_`.
pub(crate) fn error(config: &Config, key: Key, what: &str) -> ConfigError {
    let name = if config.variable(key.name).is_some() {
        key.name
    } else {
        key.aliases[0]
    };
    ConfigError::of_name(name, what)
}

fn check(config: &Config) -> Result<(), ConfigError> {
    if !config.on(Key::TrueSeal) {
        return Ok(());
    }

    // These variables select the storage backend of the TrueSeal project's own relay. Drover keeps inboxes in its own
    // store instead, so it refuses them.
    let mut store_names = ["TYPE", "SQLITE_PATH", "POSTGRES_DSN"]
        .into_iter()
        .map(|name| format!("TRUESEAL_RELAY_STORE_{name}"));
    if let Some(name) = store_names.find(|name| config.variable(name).is_some()) {
        let what = "is not supported: inboxes are kept in Drover's own store (DROVER_DATA_DIR or \
                    WEALD_RELAY_DATABASE_URL); docs/operating/switching.md says how `drover import` moves them";
        return Err(ConfigError::of_name(&name, what));
    }

    if !config.is_set(Key::TrueSealKeypairPath) {
        return Err(error(
            config,
            Key::TrueSealKeypairPath,
            "is required: name a file for the relay's key, which is created if it is missing",
        ));
    }
    if config.duration(Key::TrueSealTtl) > Duration::from_millis(TTL_MS_MAX) {
        return Err(error(config, Key::TrueSealTtl, "must be at most 720h (30 days)"));
    }

    let ports = [
        Key::TrueSealListenReceive,
        Key::TrueSealListenPush,
        Key::TrueSealListenHealth,
    ];
    for (at, &key) in ports.iter().enumerate() {
        if let Some(other) = ports[..at]
            .iter()
            .find(|other| config.address(**other).overlaps(config.address(key)))
        {
            // The first alias is the setting's `TRUESEAL_RELAY_` name. It is shown whichever name the operator used.
            return Err(error(
                config,
                key,
                &format!("must differ from {}", other.aliases[0]),
            ));
        }
    }
    Ok(())
}
