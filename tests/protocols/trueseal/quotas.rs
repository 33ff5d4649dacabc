//! Limits per recipient, and on all inboxes together.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use drover_test_support::runs::usual_or_long;
use std::time::{Duration, Instant};

#[test]
fn a_recipient_takes_a_burst_of_500_and_then_20_a_second() {
    let (relay, device, began) = (Fixture::start(""), Device::new(), Instant::now());
    let mut session = relay.pusher();
    let replies = session.pipeline(&vec![push(device, ""); 1000]);
    assert_eq!(replies[..500], [ACK; 500]);
    assert!(replies.contains(&error(0x82)));
    relay.store(Device::new(), &[""; 500]);
    let mut accepted = replies.iter().filter(|reply| *reply == ACK).count();
    until(|| {
        accepted += usize::from(session.ask(push(device, "")) == ACK);
        accepted >= 520
    });
    assert!(accepted as f64 <= 501.0 + 20.0 * began.elapsed().as_secs_f64());
}

#[test]
fn quotas_are_exact_survive_a_crash_and_are_freed_by_an_ack() {
    let mut relay = Fixture::start("PUSH_RATE_BURST=20000 MAX_BYTES_PER_INBOX=380000");
    let (by_count, by_bytes) = (Device::new(), Device::new());
    relay.store(by_count, &[""; 10_000]);
    relay.store(by_bytes, &["a"]);
    relay.store(
        by_bytes,
        &[19_961, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000].map(|bytes| "x".repeat(bytes - OVERHEAD)),
    );
    let more = [push(by_count, ""), push(by_bytes, "g")];
    assert_eq!(relay.pusher().pipeline(&more), [0x81; 2].map(error));
    relay.restart();
    let mut pusher = relay.pusher();
    assert_eq!(pusher.pipeline(&more), [0x81; 2].map(error));
    for (device, push) in [by_count, by_bytes].into_iter().zip(&more) {
        let mut receiver = relay.receiver(device);
        let (id, _) = receiver.blob();
        receiver.ack(id);
        until(|| pusher.ask(push) == ACK);
        assert_eq!(pusher.ask(push), error(0x81));
    }
}

#[test]
fn the_store_limit_counts_all_inboxes_across_a_crash() {
    let (mut relay, devices) = (
        Fixture::start("MAX_STORE_BYTES=312"),
        [(); 8].map(|()| Device::new()),
    );
    assert_eq!(
        relay.pusher().pipeline(&devices.map(|device| push(device, "x"))),
        [ACK; 8]
    );
    relay.restart();
    assert_eq!(relay.pusher().ask(push(Device::new(), "x")), error(0x83));
    let mut receiver = relay.receiver(devices[0]);
    let (id, _) = receiver.blob();
    receiver.ack(id);
    receiver.beat();
    let more = push(Device::new(), "x");
    assert_eq!(relay.pusher().pipeline(&[&more, &more]), [ACK, &error(0x83)]);
}

#[test]
fn an_envelope_that_exceeds_a_quota_by_itself_is_refused_for_good() {
    for setting in ["MAX_BYTES_PER_INBOX", "MAX_STORE_BYTES"] {
        let relay = Fixture::start(&format!("{setting}=39"));
        let pushes = ["xx", "x"].map(|payload| push(Device::new(), payload));
        assert_eq!(relay.pusher().pipeline(&pushes), [&error(0x01), ACK]);
        until(|| {
            relay
                .process
                .has_said(&format!(r#""setting":"DROVER_TRUESEAL_{setting}""#))
        });
    }
}

#[test]
fn a_rate_may_be_below_one_a_second() {
    let (relay, device, began) = (
        Fixture::start("PUSH_RATE_PER_SECOND=0.5 PUSH_RATE_BURST=1"),
        Device::new(),
        Instant::now(),
    );
    let mut pusher = relay.pusher();
    assert_eq!(pusher.ask(push(device, "")), ACK);
    until(|| pusher.ask(push(device, "")) == ACK);
    assert!(began.elapsed() > Duration::from_millis(1900));
}

/// The costliest use of the limit: empty envelopes, each in an inbox of its own.
#[test]
fn the_store_limit_bounds_the_disk_however_small_the_blobs_are() {
    let cases = [(70_000, 233), (700_000, 2333)];
    for (limit, expected) in cases.into_iter().take(usual_or_long(1, 2)) {
        let mut relay = Fixture::embedded(&format!("MAX_STORE_BYTES={limit}"));
        let mut pusher = relay.session(None, TSEAL).unwrap();
        let to_anybody = |_| frame(1, &[(); 32].map(|()| fastrand::u8(..)));
        let mut replies = Vec::new();
        while replies.len() < limit / 100 {
            replies.extend(pusher.pipeline(&(0..350).map(to_anybody).collect::<Vec<_>>()));
        }
        assert!(replies.iter().all(|reply| reply == ACK || *reply == error(0x83)));
        relay.stop();
        let log = std::fs::read_dir(relay.process.data.path().join("store/log")).unwrap();
        let log_bytes: u64 = log.map(|file| file.unwrap().metadata().unwrap().len()).sum();
        assert!(
            log_bytes <= limit as u64,
            "{log_bytes} bytes at a limit of {limit}"
        );
        relay.restart();
        assert_eq!(relay.pusher().ask(push(Device::new(), "")), error(0x83));
        assert_eq!(replies.iter().filter(|reply| *reply == ACK).count(), expected);
    }
}

#[test]
fn below_the_free_space_limit_only_pushes_are_refused() {
    let (mut relay, device) = (Fixture::embedded(""), Device::new());
    relay.store(device, &["before"]);
    relay
        .process
        .set("TRUESEAL_RELAY_MIN_FREE_BYTES", &u64::MAX.to_string());
    relay.restart();
    assert_eq!(relay.pusher().ask(push(device, "refused")), error(0x83));
    until(|| relay.process.has_said("refusing pushes"));
    assert_eq!(relay.receiver(device).blob().1, "before");
    relay.process.command(&["workspace", "new", "second"]);
}

/// A shard takes the new limits in its next turn, so each step is repeated until it has.
#[test]
fn sighup_changes_limits_under_an_open_connection() {
    let (relay, device) = (Fixture::start("PUSH_SESSION_DEADLINE=10m"), Device::new());
    let mut pusher = relay.pusher();
    let mut reload = |settings: &str, reply: &[u8]| {
        relay.process.reload(&format!("[trueseal]\n{settings}"));
        until(|| pusher.ask(push(device, "x")) == reply);
    };
    reload("", ACK);
    reload("max_blobs_per_inbox = 1", &error(0x81));
    // The empty bucket would take a day to gain a token, and must not keep that debt.
    reload(
        "push_rate_burst = 1\npush_rate_per_second = '0.00001'",
        &error(0x82),
    );
    reload("max_connections = 1\nmax_store_bytes = 1", ACK);
    assert!(relay.session(None, PREFIX).is_none());
    assert!(relay.process.has_said("MAX_STORE_BYTES needs a restart"));
}

#[test]
fn sighup_resizes_the_store_limit_and_keeps_what_it_has_counted() {
    let mut relay = Fixture::start("PUSH_SESSION_DEADLINE=10m");
    relay.process.reload("[trueseal]\nmax_store_bytes = 39");
    relay.restart();
    let mut pusher = relay.pusher();
    let mut ask = || pusher.ask(push(Device::new(), "x"));
    assert_eq!([ask(), ask()], [ACK.to_vec(), error(0x83)]);
    relay.process.reload("[trueseal]\nmax_store_bytes = 78");
    until(|| ask() == ACK);
    assert_eq!(ask(), error(0x83));
}
