//! The metrics of the links to other nodes. The metrics of cluster membership are written by the store instead.

use drover_common::prometheus::Page;
use drover_transport::link::LinkMetrics;

pub(super) fn metrics(page: &mut Page, link: &LinkMetrics) {
    page.gauge(
        "drover_cluster_links",
        "Other members to which this node has a working link.",
        link.links as f64,
    );
    #[rustfmt::skip]
    let counters = [
        ("links_lost", link.links_lost, "Links to other nodes that broke."),
        ("peers_refused", link.peers_refused, "TLS handshakes on the node port that either end refused, such as those without the secret."),
        ("connections_forwarded", link.forwarded, "Client connections that were forwarded to another node."),
        ("connections_stranded", link.stranded, "Client connections that were closed because their owner went away or was not found."),
        ("calls", link.calls, "Requests to other nodes, such as admissions, TrueSeal pushes and operator routes."),
        ("calls_failed", link.calls_failed, "Requests to other nodes that got no reply."),
    ];
    for (name, value, help) in counters {
        page.counter(&format!("drover_cluster_{name}_total"), help, value as f64);
    }
    page.by(
        "drover_cluster_forwarded_connections",
        "gauge",
        "Open client connections that this node forwards (out), or serves for another node (in).",
        "direction",
        [("in", link.connections_in), ("out", link.connections_out)],
    );
    page.by(
        "drover_cluster_link_bytes_total",
        "counter",
        "Bytes received from and sent to other nodes.",
        "direction",
        [("in", link.bytes_in), ("out", link.bytes_out)],
    );
}
