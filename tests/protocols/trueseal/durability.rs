//! Crashes, shutdown, blob ids and expiry.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use drover_test_support::runs::run_length;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Ends the relay after `acks` acknowledgements of four busy pushers, and checks their inboxes after the restart.
fn interrupt(relay: &mut Fixture, acks: usize, end: fn(&mut Fixture)) {
    let envelope = |number: usize| format!("Sealed#:{number:>500}");
    let (progress, acknowledged) = mpsc::channel();
    let pushers = [(); 4].map(|()| {
        let (mut session, device, progress) = (relay.pusher(), Device::new(), progress.clone());
        std::thread::spawn(move || {
            let mut acked = 0;
            session.send(
                &(0..16)
                    .map(|number| push(device, envelope(number)))
                    .collect::<Vec<_>>(),
            );
            while let Some(reply) = session.frame() {
                assert_eq!(reply, ACK);
                session.send(&[push(device, envelope(acked + 16))]);
                acked += 1;
                progress.send(()).unwrap();
            }
            (device, acked)
        })
    });
    (0..acks).for_each(|_| acknowledged.recv_timeout(TIMEOUT).unwrap());
    end(relay);
    relay.restart();
    for (device, acked) in pushers.map(|pusher| pusher.join().unwrap()) {
        let found = relay.inbox(device);
        assert!(
            found.len() >= acked,
            "{} of {acked} acknowledged blobs are left",
            found.len()
        );
        assert_eq!(found, (0..found.len()).map(envelope).collect::<Vec<_>>());
    }
}

const UNLIMITED: &str = "PUSH_RATE_BURST=1000000 MAX_BLOBS_PER_INBOX=1000000";

#[test]
fn sigkill_at_random_moments_loses_no_acknowledged_blob() {
    let (mut relay, mut random) = (Fixture::start(UNLIMITED), fastrand::Rng::with_seed(10));
    for _ in 0..run_length(8) {
        interrupt(&mut relay, random.usize(1..1000), |relay| relay.process.kill());
    }
}

#[test]
fn sigterm_leaves_each_push_durable_or_unanswered() {
    let (mut relay, device) = (Fixture::start(UNLIMITED), Device::new());
    relay.store(device, &["acked", "unacked"]);
    let mut receiver = relay.receiver(device);
    let [acked, unacked] = [(); 2].map(|()| receiver.blob());
    receiver.ack(acked.0);
    receiver.beat();
    interrupt(&mut relay, 200, Fixture::stop);
    assert_eq!(receiver.socket.rest(), b"");
    assert_eq!(relay.receiver(device).blob(), unacked);
}

#[test]
fn blob_ids_count_one_inbox_and_never_restart() {
    let (mut relay, device) = (Fixture::start(""), Device::new());
    for id in 1..=3 {
        relay.store(Device::new(), &["other"; 7]);
        relay.store(device, &["x"]);
        let mut session = relay.receiver(device);
        assert_eq!(session.blob().0, id);
        session.ack(id);
        session.beat();
        drop(session);
        relay.stop();
        relay.restart();
    }
}

#[test]
fn an_acknowledged_blob_and_its_inbox_leave_the_disk_and_ids_go_on() {
    let (mut relay, device) = (Fixture::embedded(""), Device::new());
    relay.store(device, &["to be erased"]);
    let mut session = relay.receiver(device);
    let id = session.blob().0;
    session.ack(id);
    session.beat();
    relay.stop();
    let data = relay.process.data.path().to_owned();
    assert!(holds(&data, b"to be erased"));
    relay.process.set("DROVER_ERASE_INTERVAL", "50ms");
    relay.restart();
    until(|| !holds(&data, b"to be erased"));
    relay.restart();
    relay.store(device, &["next"]);
    assert_eq!(relay.receiver(device).blob(), (id + 1, "next".into()));
}

/// Whether a file in the folder has these bytes near its start. The rest is preallocated zeros.
fn holds(path: &std::path::Path, needle: &[u8]) -> bool {
    use std::io::Read as _;
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| holds(&entry.path(), needle));
    }
    let mut bytes = Vec::new();
    let _ = std::fs::File::open(path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes));
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// A blob keeps the TTL it was stored with, and no sweep runs.
#[test]
fn an_expired_blob_is_neither_delivered_nor_counted() {
    let (mut relay, device) = (Fixture::start("MAX_BLOBS_PER_INBOX=2"), Device::new());
    relay.store(device, &["lasting"]);
    relay.process.set("TRUESEAL_RELAY_TTL", "3s");
    relay.restart();
    let inbox = || {
        let mut session = relay.receiver(device);
        [session.blob().1, session.blob().1]
    };
    let (mut pusher, began) = (relay.pusher(), Instant::now());
    assert_eq!(pusher.ask(push(device, "brief")), ACK);
    assert_eq!(inbox(), ["lasting", "brief"]);
    until(|| pusher.ask(push(device, "later")) == ACK);
    assert!(began.elapsed() > Duration::from_millis(2900));
    assert_eq!(inbox(), ["lasting", "later"]);
}

#[test]
fn the_sweep_deletes_blobs_that_nobody_came_for() {
    let relay = Fixture::start("TTL=200ms REAP_INTERVAL=100ms");
    relay.store(Device::new(), &["a", "b"]);
    until(|| relay.process.metric("drover_trueseal_blobs_expired_total") == 2);
}

#[test]
fn expiry_frees_the_store_limit_without_a_sweep() {
    let mut relay = Fixture::start("TTL=1s MAX_STORE_BYTES=39");
    relay.store(Device::new(), &["a"]);
    relay.restart();
    let (mut pusher, device) = (relay.pusher(), Device::new());
    until(|| pusher.ask(push(device, "b")) == ACK);
}
