//! Skald's settings.

use crate::config::table::*;
use drover_engine::skald;
use std::path::Path;

pub(crate) const SECTION: Section = Section {
    intro: "See [skald.md](../operating/skald.md).",
    switch: Some(Key::Skald),
    check: |config| listen_address(config).map(drop),
    ..Section::new("Skald", "skald", KEYS)
};

const POSITIVE: Kind = Kind::Number {
    min: 1,
    max: u32::MAX as u64,
    off: Off::Never,
};
const FRAME_BYTES: Kind = Kind::Number {
    min: 1,
    max: 16 << 20,
    off: Off::Never,
};
const NETWORKS: Kind = Kind::List("addresses or CIDR networks, separated by commas", |text| {
    drover_transport::source::Network::list(text).map(drop)
});
const WEBHOOK_URL: Kind = Kind::Checked("an http or https URL", |text| {
    // A webhook may have a query, which `Kind::HttpUrl` refuses.
    let without_query = text.split_once('?').map_or(text, |(url, _)| url);
    if text.parse::<hyper::Uri>().is_ok() && Kind::HttpUrl.parse(without_query).is_ok() {
        Ok(())
    } else {
        Err("must be an http or https URL without a user".to_owned())
    }
});
const PUSH_MODE: Kind = Kind::List(
    "`none`, `log`, `webhook`, or one or both of `apns` and `fcm`",
    |text| {
        let is_direct = text.split(',').all(|word| matches!(word.trim(), "apns" | "fcm"));
        if is_direct || matches!(text, "none" | "log" | "webhook") {
            Ok(())
        } else {
            Err("must be none, log, webhook, apns, fcm or apns,fcm".to_owned())
        }
    },
);
const APPLE_ID: Kind = Kind::Checked("10 capitals and digits", |text| {
    if is_apple_id(text) {
        Ok(())
    } else {
        Err("must be 10 capital letters and digits, as the Apple developer account shows it".to_owned())
    }
});

settings! {
    Skald "DROVER_SKALD": Kind::Flag, Some("off"), Plain, "Serves the Skald protocol at `/v1/ws`.";
    SkaldListen "DROVER_SKALD_LISTEN" | "RELAY_BIND": Kind::HostPort, None, Plain,
        "Skald's own listener. Unset: `0.0.0.0:$PORT` if `PORT` is set, otherwise the common listener.";
    SkaldTrustedProxies "DROVER_SKALD_TRUSTED_PROXIES": NETWORKS, None, Plain,
        "Proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` count on Skald's own listener.";
    SkaldAllowInsecure "DROVER_SKALD_ALLOW_INSECURE": Kind::Flag, Some("off"), Plain,
        "Accepts plain `ws://` from any peer.";
    SkaldAllowInsecureLoopback "DROVER_SKALD_ALLOW_INSECURE_LOOPBACK": Kind::Flag, Some("on"), Plain,
        "Accepts plain `ws://` from loopback addresses.";
    SkaldNamespaceToken "DROVER_SKALD_NAMESPACE_TOKEN": Kind::Text, None, Set,
        "Closes the relay: an agent needs `?token=` with this value in its URL to create a namespace.";
    SkaldMaxConnections "DROVER_SKALD_MAX_CONNECTIONS": CEILING, Some("100000"), Plain,
        "Open Skald connections. They do not count towards Weald's limit.";
    SkaldIpNewConnPerMin "DROVER_SKALD_IP_NEW_CONN_PER_MIN": AT_LEAST_1, Some("30"), Plain,
        "Upgrades per minute from one IPv4 address or IPv6 /64.";
    SkaldConnMsgPerMin "DROVER_SKALD_CONN_MSG_PER_MIN": AT_LEAST_1, Some("60"), Plain,
        "Messages and presence requests per minute on one connection.";
    SkaldMaxFrameBytes "DROVER_SKALD_MAX_FRAME_BYTES": FRAME_BYTES, Some("65536"), Plain,
        "The largest frame other than a live message.";
    SkaldMaxLiveFrameBytes "DROVER_SKALD_MAX_LIVE_FRAME_BYTES": FRAME_BYTES, Some("524288"), Plain,
        "The largest frame with a live message.";
    SkaldChallengeTimeout "DROVER_SKALD_CHALLENGE_TIMEOUT_SECS": POSITIVE, Some("30"), Plain,
        "Time to answer the challenge.";
    SkaldPingInterval "DROVER_SKALD_PING_INTERVAL_SECS": POSITIVE, Some("30"), Plain, "Time between pings.";
    SkaldIdleTimeout "DROVER_SKALD_IDLE_TIMEOUT_SECS": POSITIVE, Some("120"), Plain,
        "A member is disconnected after sending nothing, or reading nothing, for this long.";
    SkaldQueueMax "DROVER_SKALD_QUEUE_MAX_PER_DEST": POSITIVE, Some("200"), Plain, "Stored messages per recipient.";
    SkaldQueueTtl "DROVER_SKALD_QUEUE_TTL_SECS": POSITIVE, Some("604800"), Plain, "Lifetime of a stored message.";
    SkaldNamespaceTtl "DROVER_SKALD_NAMESPACE_TTL_SECS": POSITIVE, Some("604800"), Plain,
        "Lifetime of a namespace without connections.";
    SkaldPendingTtl "DROVER_SKALD_PENDING_TTL_SECS": POSITIVE, Some("86400"), Plain,
        "Lifetime of a paired device that is not authorized.";
    SkaldPairingTtlDefault "DROVER_SKALD_PAIRING_TTL_DEFAULT_SECS": POSITIVE, Some("300"), Plain,
        "Lifetime of a pairing window if the agent names none.";
    SkaldPairingTtlMax "DROVER_SKALD_PAIRING_TTL_MAX_SECS": POSITIVE, Some("600"), Plain,
        "The longest pairing window.";
    SkaldGcInterval "DROVER_SKALD_GC_INTERVAL_SECS": POSITIVE, Some("3600"), Plain,
        "Time between sweeps that free the storage of expired data.";
    SkaldPushMode "DROVER_SKALD_PUSH_MODE": PUSH_MODE,
        Some("log"), Plain, "Where push notifications go. If unset, an APNs bundle id and key file select `apns`.";
    SkaldPushContentMax "DROVER_SKALD_PUSH_CONTENT_MAX_B64": FROM_0, Some("3500"), Plain,
        "A notification carries the message if its base64 is at most this long. With `apns` and `fcm`, values above 3750 count as 3750.";
    SkaldPushQueue "DROVER_SKALD_PUSH_QUEUE": POSITIVE, Some("4096"), Plain,
        "Notifications waiting or in flight, for each push service. Beyond that, some are dropped.";
    SkaldWebhookUrl "DROVER_SKALD_PUSH_WEBHOOK_URL": WEBHOOK_URL, None, Set, "Where mode `webhook` posts to.";
    SkaldWebhookSecret "DROVER_SKALD_PUSH_WEBHOOK_SECRET": Kind::Text, None, Set,
        "The HMAC key of the `X-Relay-Signature` header.";
    SkaldApnsKeyFile "DROVER_SKALD_PUSH_APNS_KEY_FILE" | "APNS_KEY_PATH": Kind::Path, Some("./config/apns-key.json"),
        Plain, "Apple's `.p8` file, or a JSON file with `team_id`, `key_id` and `private_key`.";
    SkaldApnsTeamId "DROVER_SKALD_PUSH_APNS_TEAM_ID": APPLE_ID, None, Plain, "The team that owns the key. Required with a `.p8` file.";
    SkaldApnsKeyId "DROVER_SKALD_PUSH_APNS_KEY_ID": APPLE_ID, None, Plain,
        "The key's id. Unset: from the file name `AuthKey_KEYID.p8`, or from the JSON file.";
    SkaldApnsBundleId "DROVER_SKALD_PUSH_APNS_BUNDLE_ID" | "APNS_BUNDLE_ID": Kind::Text, None, Plain,
        "The APNs topic.";
    SkaldApnsSandbox "DROVER_SKALD_PUSH_APNS_SANDBOX" | "APNS_SANDBOX": Kind::Flag, Some("off"), Plain,
        "Uses Apple's sandbox host.";
    SkaldApnsUrl "DROVER_SKALD_PUSH_APNS_URL": Kind::HttpUrl, None, Plain, "A base URL to use instead of Apple's.";
    SkaldFcmKeyFile "DROVER_SKALD_PUSH_FCM_KEY_FILE": Kind::Path, None, Plain, "A Google service account file.";
    SkaldFcmUrl "DROVER_SKALD_PUSH_FCM_URL": Kind::HttpUrl, Some("https://fcm.googleapis.com"), Plain,
        "The base URL of FCM.";
    SkaldPipe "DROVER_SKALD_PIPE": Kind::Flag, Some("off"), Plain, "Serves pipes at `/v1/pipe`.";
    SkaldPipeMaxPerNs "DROVER_SKALD_PIPE_MAX_PER_NS" | "RELAY_PIPE_MAX_PER_NS": FROM_0, Some("8"), Plain,
        "Waiting and running pipes per namespace.";
    SkaldPipeMaxBps "DROVER_SKALD_PIPE_MAX_BPS" | "RELAY_PIPE_MAX_BPS": FROM_0, Some("0"), Plain,
        "Bytes per second in each direction of a pipe; 0 is unlimited.";
    SkaldPipeMaxFrameBytes "DROVER_SKALD_PIPE_MAX_FRAME_BYTES" | "RELAY_PIPE_MAX_FRAME_BYTES": FRAME_BYTES,
        Some("1048576"), Plain, "The largest pipe message.";
    SkaldPipePendingTtl "DROVER_SKALD_PIPE_PENDING_TTL_SECS" | "RELAY_PIPE_PENDING_TTL_SECS": POSITIVE, Some("30"),
        Plain, "How long one end of a pipe waits for the other.";
    SkaldPipeIdleTimeout "DROVER_SKALD_PIPE_IDLE_TIMEOUT_SECS" | "RELAY_PIPE_IDLE_TIMEOUT_SECS": POSITIVE,
        Some("120"), Plain, "A pipe is closed after both ends sent nothing for this long.";
}

/// The address of Skald's own listener. `None` if Skald is off or shares Weald's listener, `WEALD_RELAY_LISTEN`.
pub(crate) fn listen_address(config: &Config) -> Result<Option<String>, ConfigError> {
    let common = config.address(Key::Listen);
    if !config.on(Key::Skald) {
        return Ok(None);
    }

    let own = if config.is_set(Key::SkaldListen) {
        config.address(Key::SkaldListen).to_string()
    } else {
        match config.variable("PORT") {
            Some(port) if port.parse::<u16>().is_ok() => format!("0.0.0.0:{port}"),
            Some(_) => return Err(ConfigError::of_name("PORT", "must be a number from 0 to 65535")),
            None => return Ok(None),
        }
    };

    // If Skald's address equals `WEALD_RELAY_LISTEN`, Skald shares that listener. Port 0 is the exception, since each
    // bind to it gets a different free port.
    Ok((common.port == 0 || own != common.to_string()).then_some(own))
}

/// Converts the settings to the configuration of Skald's engine.
pub(crate) fn engine_config(config: &Config) -> skald::Config {
    let size = |key| config.number(key) as usize;
    // Skald's time settings count seconds.
    let ms = |key| config.number(key) * 1000;

    let mut engine = skald::Config::default();
    engine.frame_bytes_max = size(Key::SkaldMaxFrameBytes);
    engine.live_frame_bytes_max = size(Key::SkaldMaxLiveFrameBytes);
    engine.challenge_timeout_ms = ms(Key::SkaldChallengeTimeout);
    engine.ping_interval_ms = ms(Key::SkaldPingInterval);
    engine.idle_timeout_ms = ms(Key::SkaldIdleTimeout);
    engine.messages_per_minute = config.number(Key::SkaldConnMsgPerMin);

    engine.queue_max = size(Key::SkaldQueueMax);
    engine.queue_ttl_ms = ms(Key::SkaldQueueTtl);
    engine.namespace_ttl_ms = ms(Key::SkaldNamespaceTtl);
    engine.pending_ttl_ms = ms(Key::SkaldPendingTtl);
    engine.pairing_ttl_default_secs = config.number(Key::SkaldPairingTtlDefault) as u32;
    engine.pairing_ttl_max_secs = config.number(Key::SkaldPairingTtlMax) as u32;
    engine.gc_interval_ms = ms(Key::SkaldGcInterval);
    engine.namespace_token = config.text(Key::SkaldNamespaceToken).map(str::to_owned);

    engine.pipes_max = size(Key::SkaldPipeMaxPerNs);
    engine.pipe_frame_bytes_max = size(Key::SkaldPipeMaxFrameBytes);
    engine.pipe_bytes_per_sec = config.number(Key::SkaldPipeMaxBps);
    engine.pipe_pending_ttl_ms = ms(Key::SkaldPipePendingTtl);
    engine.pipe_idle_timeout_ms = ms(Key::SkaldPipeIdleTimeout);
    engine
}

/// The value of `DROVER_SKALD_PUSH_MODE` that applies.
pub(crate) fn push_mode(config: &Config) -> &str {
    // The Skald project's own relay has no setting for the mode, and uses APNs whenever it has the credentials. Drover
    // does the same unless the mode is configured.
    let implies_apns = !config.is_stated(Key::SkaldPushMode)
        && config.is_set(Key::SkaldApnsBundleId)
        && config
            .text(Key::SkaldApnsKeyFile)
            .is_some_and(|path| Path::new(path).exists());
    if implies_apns {
        "apns"
    } else {
        config.text(Key::SkaldPushMode).unwrap_or_default()
    }
}

/// Whether `text` has the form of an Apple team id or key id.
pub(crate) fn is_apple_id(text: &str) -> bool {
    text.len() == 10 && text.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_applies_only_while_skald_is_on_and_no_address_is_set() {
        let address = |variables: &[(&str, &str)]| {
            let environment = variables
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect();
            listen_address(&Config::without_file(&environment).ok()?).ok()
        };
        let (on, port) = (("DROVER_SKALD", "on"), ("PORT", "81"));
        assert_eq!(address(&[("PORT", "http")]), Some(None));
        assert_eq!(address(&[on, ("PORT", "http")]), None);
        assert_eq!(address(&[on, port]), Some(Some("0.0.0.0:81".into())));
        assert_eq!(
            address(&[on, port, ("RELAY_BIND", "[::1]:82")]),
            Some(Some("[::1]:82".into()))
        );
        assert_eq!(
            address(&[on, port, ("WEALD_RELAY_LISTEN", "0.0.0.0:81")]),
            Some(None)
        );
    }
}
