//! The metrics of the links to other nodes. The metrics of cluster membership are written by the store instead.

use drover_common::prometheus::{Page, by, counter, gauge};
use drover_transport::link::LinkMetrics;

pub(super) fn metrics(page: &mut Page, link: &LinkMetrics) {
    let connections = [("in", link.connections_in), ("out", link.connections_out)];
    let bytes = [("in", link.bytes_in), ("out", link.bytes_out)];

    #[rustfmt::skip]
    page.add([
        gauge("drover_cluster_links", link.links, "Other members to which this node has a working link."),
        counter("drover_cluster_links_lost_total", link.links_lost, "Links to other nodes that broke."),
        counter("drover_cluster_peers_refused_total", link.peers_refused, "TLS handshakes on the node port that either end refused, such as those without the secret."),
        counter("drover_cluster_connections_forwarded_total", link.forwarded, "Client connections that were forwarded to another node."),
        counter("drover_cluster_connections_stranded_total", link.stranded, "Client connections that were closed because their owner went away or was not found."),
        counter("drover_cluster_calls_total", link.calls, "Requests to other nodes, such as admissions, TrueSeal pushes and operator routes."),
        counter("drover_cluster_calls_failed_total", link.calls_failed, "Requests to other nodes that got no reply."),
        gauge("drover_cluster_forwarded_connections", by("direction", connections), "Open client connections that this node forwards (out), or serves for another node (in)."),
        counter("drover_cluster_link_bytes_total", by("direction", bytes), "Bytes received from and sent to other nodes."),
    ]);
}
