//! Settings for the connections of all protocols: proxies that send a PROXY header, the ping interval, how long MEDIA
//! frames are delayed for batching, the limit on queued output, and the rate of blob transfers.

use crate::config::table::*;
use drover_transport::ConnectionPolicy;
use drover_transport::source::Network;

pub(crate) const SECTION: Section = Section::new("Connections", "relay", KEYS);

settings! {
    ProxyProtocolFrom "DROVER_PROXY_PROTOCOL_FROM": Kind::List("addresses or CIDR ranges, comma-separated", |text| Network::list(text).map(drop)), None, Plain,
        "TCP proxies in front of the relay. Client connections from these addresses must begin with a PROXY protocol header (version 1 or 2). From any other address the header is refused.";
    PingInterval "DROVER_PING_INTERVAL": Kind::Duration, Some("45s"), Plain,
        "An authenticated WebSocket that was sent nothing for this long is pinged. Keep it below your proxy's idle timeout.";
    MediaHoldMs "DROVER_MEDIA_HOLD_MS": Kind::Number { min: 0, max: 50, off: Off::Never }, Some("8"), Plain,
        "The longest time for which a shard holds a recipient's MEDIA frames, so that several share one write or packet. It holds them only while it is short of time, and no longer than it must. A shard that is behind may add 4 ms. 0 holds none.";
    OutboundMib "DROVER_OUTBOUND_MIB": Kind::Number { min: 1, max: 1 << 20, off: Off::Never }, Some("512"), Plain,
        "Limit on messages queued for all clients together, in MiB. Unless you set it, it is at most a quarter of the [memory](../operating/install.md#memory).";
    TransferMibPerS "DROVER_TRANSFER_MIB_PER_S": Kind::Number { min: 0, max: 1 << 20, off: Off::Never }, Some("64"), Plain,
        "The rate of all uploads and downloads of the blob directory together, in MiB per second and shard. Uploaded bytes count twice. It applies only while the relay receives 40 or more messages a second, and keeps their latency low. 0 is unlimited.";
}

/// Converts the settings to the transport's connection policy.
pub(crate) fn policy(config: &Config) -> ConnectionPolicy {
    let mut policy = ConnectionPolicy::default();
    policy.proxy_protocol_from = config
        .text(Key::ProxyProtocolFrom)
        .and_then(|text| Network::list(text).ok())
        .unwrap_or_default();
    policy.media_hold_ms = config.number(Key::MediaHoldMs);
    policy.ping_interval_ms = config.duration(Key::PingInterval).as_millis().max(1) as u64;
    policy.outbound_bytes_max = config.outbound_bytes();
    policy.transfer_bytes_per_s = config.number(Key::TransferMibPerS) << 20;
    policy.state_dir = Some(config.data_dir());
    policy
}
