//! What the private listener shows of QUIC: profiles on `/readyz`, `/metrics`, and `/quic/connections`.

use crate::config::sections::quic as settings;
use crate::config::table::{Key, Kind};
use crate::server::running::Running;
use drover_common::prometheus::{Page, Samples, by, counter, gauge, histogram};
use drover_transport::Relay;
use drover_transport::quic::{COUNTERS, HISTOGRAMS, PathReport, ProfileReport};
use serde_json::{Value, json};
use std::time::Duration;

/// How long a shard may take to list its connections.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds to the readiness document whether QUIC is on, and the settings of each profile (a named QUIC listener with its
/// own settings) that is served.
pub(crate) fn readiness(running: &Running, document: &mut Value) {
    let served = running.with_relay(Relay::quic_profiles).unwrap_or_default();
    let mut profiles = Vec::new();
    for (name, config) in settings::profiles(&running.config) {
        let Some(report) = served.iter().find(|report| report.name == name) else {
            continue;
        };
        let mut profile =
            json!({ "name": name, "listen": report.address, "qlog": config.is_set(Key::QuicQlogDir) });

        for &key in settings::PROFILE_KEYS {
            let value = match key.kind {
                Kind::Number { .. } => config.number(key).into(),
                Kind::Flag => config.on(key).into(),
                Kind::Word(_) => config.word(key).into(),
                // The remaining settings are the congestion controller's name and two addresses. The listener's address
                // is shown above, and the one that selects clients for tracing is never shown.
                _ if key == Key::QuicCongestion => config.text(key).into(),
                _ => continue,
            };
            profile[settings::SECTION.short(key)] = value;
        }
        profiles.push(profile);
    }

    document["quic"] = if profiles.is_empty() { "off" } else { "on" }.into();
    document["quic_profiles"] = profiles.into();
}

/// The network path statistics of every connection. Blocks until the shards have answered.
pub(crate) fn connections(running: &Running) -> Value {
    let replies = running.with_relay(Relay::quic_paths);
    let mut paths: Vec<_> = std::iter::from_fn(|| replies.as_ref()?.recv_timeout(SHARD_TIMEOUT).ok())
        .flatten()
        .collect();
    paths.sort_by_key(|path| std::cmp::Reverse(path.age));
    let connection = |path: PathReport| {
        json!({
            "profile": path.profile,
            "id": path.id,
            "shard": path.shard,
            "webtransport": path.webtransport,
            "features": path.features,
            "age_ms": path.age.as_millis() as u64,
            "rtt_us": path.rtt.as_micros() as u64,
            "congestion_window": path.congestion_window_bytes,
            "sent_packets": path.sent_packets,
            "lost_packets": path.lost_packets,
            "mtu": path.mtu,
        })
    };
    json!({ "connections": Value::from_iter(paths.into_iter().map(connection)) })
}

/// Adds the metrics of every QUIC listener, labelled with its profile.
pub(crate) fn metrics(running: &Running, page: &mut Page) {
    let profiles = running.with_relay(Relay::quic_profiles).unwrap_or_default();
    if profiles.is_empty() {
        return;
    }

    let by_profile = |count: &dyn Fn(&ProfileReport) -> u64| {
        by("profile", profiles.iter().map(|it| (&*it.name, count(it))))
    };

    #[rustfmt::skip]
    page.add([
        gauge("drover_quic_connections", by_profile(&|it| it.connections), "Open QUIC connections, including those that are handshaking or closing."),
        gauge("drover_quic_offload", by_profile(&|it| it.has_offload.into()), "1 while every shard sends with segmentation offload, and 0 if that is turned off or the network has refused it."),
    ]);

    for (at, (name, help)) in COUNTERS.iter().enumerate() {
        let counts = by_profile(&|it| it.counters[at]);
        page.add([counter(&format!("drover_quic_{name}_total"), counts, help)]);
    }

    let table = ["/proc/net/udp", "/proc/net/udp6"]
        .map(|path| std::fs::read_to_string(path).unwrap_or_default())
        .concat();
    let drops = by_profile(&|it| kernel_drops(&table, it.address.port()));
    #[rustfmt::skip]
    page.add([
        counter("drover_quic_kernel_drops_total", drops, "Packets that the kernel dropped on this UDP port."),
    ]);

    for (at, (name, help)) in HISTOGRAMS.iter().enumerate() {
        let mut samples = Samples::default();
        for profile in &profiles {
            samples.push_histogram(&[("profile", &profile.name)], &profile.histograms[at]);
        }
        page.add([histogram(&format!("drover_quic_{name}"), samples, help)]);
    }
}

/// The packets that the kernel has dropped on a local UDP port. `table` is the text of `/proc/net/udp`, whose last
/// column counts the drops of each socket.
fn kernel_drops(table: &str, port: u16) -> u64 {
    let suffix = format!(":{port:04X}");
    let drops = |line: &str| {
        let mut columns = line.split_whitespace();
        columns.nth(1).filter(|local| local.ends_with(&suffix))?;
        columns.next_back()?.parse::<u64>().ok()
    };
    table.lines().filter_map(drops).sum()
}

#[cfg(test)]
mod tests {
    #[test]
    fn kernel_drops_are_summed_by_local_port() {
        let table = "1: 00000000:20FB 00000000:0000 07 3\n2: 00000000:20FB 00000000:0000 07 4\n3: 0100007F:9000 0100007F:20FB 01 9";
        assert_eq!(super::kernel_drops(table, 8443), 7);
    }
}
