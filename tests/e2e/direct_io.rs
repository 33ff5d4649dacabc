//! The embedded store bypasses the page cache above the rate that is set, and says so.

use drover_client::SealedEnvelope;
use drover_test_support::relay::Relay;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs direct I/O"]
async fn a_flood_is_written_directly_once_it_has_used_up_its_burst() {
    let relay = Relay::start_embedded(&[
        ("DROVER_DIRECT_IO_MIB_PER_S", "1"),
        ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "1000000000"),
        ("WEALD_RELAY_GROUP_BACKLOG_BYTES", "unlimited"),
        ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "unlimited"),
        ("WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE", "unlimited"),
    ]);
    let (workspace, device) = relay.found(&[]).await;
    let (client, _) = relay.client(&workspace, &device);
    // Envelopes of half a MiB.
    for number in 0..800 {
        assert!(!relay.has_said("direct I/O was refused"));
        if relay.metric("drover_store_direct_bytes_total") > 0 {
            return assert!(number > 120, "after {number} envelopes");
        }
        let envelope = SealedEnvelope::new(workspace.root(), 1, vec![7; (512 << 10) + number]).unwrap();
        client.send(envelope).await.unwrap();
    }
    panic!("400 MiB went through the cache");
}
