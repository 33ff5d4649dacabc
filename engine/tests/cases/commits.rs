//! Commits that are slow or fail, and what is pipelined behind them (docs/internals/architecture.md).

use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_test_host::weald::*;
use drover_wire::weald::error::Code;
use drover_wire::weald::recon::{Mode, Range, opening};
use std::assert_matches;

fn founded() -> (World, Workspace, C) {
    let mut w = World::new();
    let ws = w.found(
        "ws:one",
        &[&Device::new(5), &Device::new(6)],
        &[group(1), group(2)],
    );
    let c = w.login(&ws.founder.clone(), &[group(1)]);
    w.stored(c, group(1), b"first");
    (w, ws, c)
}

/// Pipelined SENDs are answered in request order, refusals among them, over as many commits as it takes.
#[test]
fn pipelined_answers_keep_request_order() {
    let (mut w, _, c) = founded();
    w.hold(Kind::Append);
    for n in 0..30 {
        match n % 3 {
            0 => w.push(c, send(group(1), &distinct(n))),
            1 => w.push(c, send(group(99), b"refused")),
            _ => w.push(c, handshake(group(1), &distinct(n))),
        }
        w.turn();
    }
    assert_eq!(w.got(c), []);
    w.release_one(Kind::Append);
    let first = w.got(c);
    assert!(!first.is_empty() && first.len() < 30);
    w.release(Kind::Append);
    let rest = w.got(c);
    let all: Vec<Got> = first.into_iter().chain(rest).collect();
    assert_eq!(all.len(), 30);
    for (n, got) in all.iter().enumerate() {
        match n % 3 {
            0 => assert_eq!(got.ack_seq(), Some(2 + n as u64 / 3)),
            1 => assert_eq!(*got, refused(Code::GroupUnknown)),
            _ => assert_eq!(got.handshake_seq(), Some(n as u64 / 3)),
        }
    }
}

/// Nothing is acknowledged or fanned out before it is durable.
#[test]
fn nothing_is_sent_before_it_is_durable() {
    let (mut w, ws, c) = founded();
    let reader = w.login(&Device::new(5), &[group(1)]);
    w.subscribe(reader, group(1), 0);
    w.hold(Kind::Append);
    w.say(c, send(group(1), b"pending"));
    w.say(c, handshake(group(1), b"pending"));
    assert_eq!((w.got(c), w.got(reader)), (vec![], vec![]));
    let late = w.login(&Device::new(6), &[group(1)]);
    let got = w.subscribe(late, group(1), 0);
    assert_eq!(got[0], Got::SubAck(group(1), 1), "the head is what is stored");
    assert_eq!(got.len(), 2);
    // A crash here: nothing was acknowledged, and the sequence number is reused.
    w.restart();
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.stored(c, group(1), b"other"), 2);
    assert_eq!(w.stored_handshake(c, group(1), b"other"), 0);
    w.restart();
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(
        w.stored(c, group(1), b"other"),
        2,
        "an acknowledged SEND survives"
    );
    assert_eq!(w.stored_handshake(c, group(1), b"other"), 0);
}

/// A SUB and a RECON behind pipelined SENDs see all of them.
#[test]
fn reads_behind_pipelined_sends_see_them() {
    let (mut w, _, c) = founded();
    w.hold(Kind::Append);
    for n in 0..5 {
        w.push(c, send(group(1), &distinct(n)));
    }
    w.push(c, sub(group(1), 0));
    w.push(c, send(group(1), b"behind the SUB"));
    w.push(c, recon(group(1), &opening(&[])));
    w.pump();
    assert_eq!(w.got(c), []);
    w.release(Kind::Append);
    let got = w.got(c);
    let acks = got.iter().take_while(|g| g.ack_seq().is_some()).count();
    assert_eq!(acks, 5);
    assert_eq!(got[5], Got::SubAck(group(1), 6));
    assert!(got[6..12].iter().map(Got::push_seq).eq((1..=6).map(Some)));
    assert_eq!(got[12].ack_seq(), Some(7));
    assert_eq!(got[13..20].iter().filter_map(Got::push_seq).count(), 7);
    assert_matches!(got[20..], [Got::Recon(..)]);
}

/// After a commit that is known to have failed, every waiter is told to retry, sockets stay open, and sequence numbers
/// and log bytes are rolled back. The open batch, which may hold duplicates of the failed one, fails too.
#[test]
fn a_known_failure_is_rolled_back() {
    let (mut w, ws, a) = founded();
    let b = w.login(&Device::new(5), &[group(1)]);
    let reader = w.login(&Device::new(6), &[group(1)]);
    w.subscribe(reader, group(1), 2);
    let bytes = w.report(&ws.minted.realm).unwrap().log_bytes;
    w.hold(Kind::Append);
    w.say(a, send(group(1), b"one"));
    w.say(a, handshake(group(1), b"hs"));
    w.say(b, send(group(1), b"one"));
    w.say(b, send(group(2), b"two"));
    w.say(a, send(group(99), b"refused"));
    w.fail_one(Kind::Append, Fault::NotCommitted);
    let got = w.got(a);
    assert_eq!(got.len(), 3);
    assert_retry(&got[0], Code::Backpressure);
    assert_retry(&got[1], Code::Backpressure);
    assert_eq!(got[2], refused(Code::GroupUnknown));
    let got = w.got(b);
    assert_eq!(got.len(), 2);
    got.iter().for_each(|g| assert_retry(g, Code::Backpressure));
    assert_eq!(w.got(reader), []);
    assert_eq!(w.waiting(Kind::Append), 0, "the open batch is gone too");
    w.release(Kind::Append);
    assert_eq!(w.report(&ws.minted.realm).unwrap().log_bytes, bytes);
    assert_eq!(w.metrics[0].log_bytes.get(), bytes);
    assert_eq!(w.stored(b, group(2), b"two"), 1);
    assert_eq!(w.stored(b, group(1), b"one"), 2);
    assert_eq!(w.stored_handshake(a, group(1), b"hs"), 0);
    assert_eq!(w.stored(a, group(1), b"one"), 2);
    let got = w.got(reader);
    assert_matches!(got[..], [Got::Push(_), Got::Handshake(_, 0, _)], "{got:?}");
}

/// What was durable before a failing commit is acknowledged as such, however long the client left it unread.
#[test]
fn a_failure_does_not_affect_earlier_commits() {
    let (mut w, _, c) = founded();
    w.stop_reading(c, 0);
    // 256 acknowledgements fill the queue; the rest of these are owed.
    for n in 0..300 {
        w.push(c, send(group(1), &distinct(n)));
    }
    w.hold(Kind::Append);
    w.pump();
    w.push(c, send(group(1), b"fails"));
    w.pump();
    w.release_one(Kind::Append);
    w.fail_one(Kind::Append, Fault::NotCommitted);
    w.release(Kind::Append);
    w.read_again(c);
    let got = w.got(c);
    let acks = got.iter().filter_map(Got::ack_seq);
    assert!(
        acks.eq(2..302),
        "{:?}",
        got.iter().filter_map(Got::code).collect::<Vec<_>>()
    );
    assert_retry(&got[300], Code::Backpressure);
    assert_eq!(got.len(), 301);
}

/// A commit with an unknown outcome unloads the realm and closes its connections with `retry/failover`. The store's
/// content then decides.
#[test]
fn an_unknown_outcome_drops_the_realm() {
    for (fault, kept) in [(Fault::UnknownKept, true), (Fault::UnknownLost, false)] {
        let (mut w, ws, a) = founded();
        let two = w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(9)]);
        let other = w.login(&two.founder, &[group(9)]);
        let idle = w.login(&Device::new(5), &[group(1)]);
        w.hold(Kind::Append);
        w.say(a, send(group(1), b"unsure"));
        w.say(a, send(group(1), b"in the open batch"));
        w.say(other, send(group(9), b"bystander"));
        w.fail_one(Kind::Append, fault);
        w.release(Kind::Append);
        let got = w.got(a);
        assert_eq!(got.len(), 3);
        assert_retry(&got[0], Code::Backpressure);
        assert_retry(&got[1], Code::Backpressure);
        assert_retry(&got[2], Code::Failover);
        assert_retry(&only(w.got(idle)), Code::Failover);
        for c in [a, idle] {
            assert_eq!(w.closed(c), Some((CloseHow::Flush, CloseReason::Shutdown)));
        }
        // A workspace that was only in the open batch knows its outcome: its sockets stay.
        assert_retry(&only(w.got(other)), Code::Backpressure);
        assert_eq!(w.stored(other, group(9), b"bystander"), 1);
        let c = w.login(&ws.founder, &[group(1)]);
        let head = if kept { 2 } else { 1 };
        assert_eq!(w.subscribe(c, group(1), 0)[0], Got::SubAck(group(1), head));
        assert_eq!(w.stored(c, group(1), b"unsure"), 2);
        assert_eq!(w.stored(c, group(1), b"next"), 3);
        let bytes = b"first".len() + b"unsure".len() + b"next".len();
        assert_eq!(w.report(&ws.minted.realm).unwrap().log_bytes, bytes as u64);
        assert_eq!(
            w.metrics[0].log_bytes.get(),
            bytes as u64 + b"bystander".len() as u64
        );
    }
}

/// If a control commit has an unknown outcome while SENDs are in flight, the realm is reloaded only after they finish, so
/// that no number is assigned twice. Those that became durable are acknowledged.
#[test]
fn a_realm_is_not_loaded_while_its_batch_is_in_flight() {
    for lost in [false, true] {
        let (mut w, ws, a) = founded();
        w.hold(Kind::Append);
        w.say(a, send(group(1), b"under way"));
        w.say(a, send(group(1), b"open"));
        let b = w.login(&ws.founder, &[group(1)]);
        w.store.fail_next(Kind::Commit, Fault::UnknownLost);
        w.say(b, access(&ws.next().by(&ws.founder).encode()));
        assert_retry(&w.got(b)[1], Code::Failover);
        let c = w.open();
        let loads = w.store.calls(Kind::Load);
        assert_eq!(w.auth(c, &ws.founder, &[group(1)]), [], "it waits");
        assert_eq!(w.store.calls(Kind::Load), loads);
        if lost {
            w.fail_one(Kind::Append, Fault::NotCommitted)
        } else {
            w.release_one(Kind::Append)
        }
        w.release(Kind::Append);
        let got = w.got(a);
        assert_eq!(got.len(), 3);
        if lost {
            assert_retry(&got[0], Code::Backpressure);
        } else {
            assert_eq!(got[0].ack_seq(), Some(2));
        }
        assert_retry(&got[1], Code::Backpressure);
        assert_retry(&got[2], Code::Failover);
        assert_matches!(w.got(c)[..], [Got::AuthAck { .. }]);
        let head = if lost { 1 } else { 2 };
        assert_eq!(w.subscribe(c, group(1), 9)[0], Got::SubAck(group(1), 9));
        assert_eq!(w.stored(c, group(1), b"next"), head + 1);
    }
}

/// SENDs have an unknown outcome while a publication is in flight. The publisher reconnects and finds what the store
/// accepted.
#[test]
fn a_realm_is_not_loaded_while_a_publication_is_in_flight() {
    let (mut w, ws, a) = founded();
    let admin = w.login(&ws.founder, &[group(1)]);
    let set = ws.removing(&[&Device::new(5)]).by(&ws.founder);
    w.hold(Kind::Commit);
    w.say(admin, access(&set.encode()));
    w.store.fail_next(Kind::Append, Fault::UnknownLost);
    let got = w.ask(a, send(group(1), b"unsure"));
    assert_retry(&got[1], Code::Failover);
    let c = w.open();
    assert_eq!(w.auth(c, &ws.founder, &[group(1)]), [], "it waits");
    w.release(Kind::Commit);
    assert_matches!(w.got(c)[..], [Got::AuthAck { .. }]);
    assert_eq!(w.state(c).head, Some((1, set.digest())));
    assert!(!w.admits(&Device::new(5), &[group(1)]));
}

/// A joiner on another connection is answered when the realm that it waits for is unloaded.
#[test]
fn a_joiner_is_answered_when_the_realm_is_dropped() {
    let mut w = World::new();
    let minted = w.mint("ws:one");
    let (a, b) = (w.open_on(0, "a"), w.open_on(0, "b"));
    w.hold(Kind::Commit);
    w.say(a, reserve(&minted, &minted.code, [1; 16], &Device::new(1)));
    w.say(b, reserve(&minted, &minted.code, [2; 16], &Device::new(2)));
    w.fail_one(Kind::Commit, Fault::UnknownLost);
    w.release(Kind::Commit);
    assert_retry(&only(w.got(a)), Code::Backpressure);
    assert_retry(&only(w.got(b)), Code::Backpressure);
    assert_matches!(
        w.reserve(b, &minted, &minted.code, [2; 16], &Device::new(2)),
        Got::Join(_)
    );
}

/// An index that can't be read refuses each parked frame once, in order, whatever else the connection was owed.
#[test]
fn unreadable_index_refuses_each_frame_once() {
    let (mut w, _, c) = founded();
    w.hold(Kind::Append);
    w.hold(Kind::Index);
    w.push(c, send(group(1), b"warm"));
    w.push(c, send(group(2), b"cold"));
    w.push(c, send(group(1), b"after"));
    w.pump();
    w.release_one(Kind::Append);
    w.fail_one(Kind::Index, Fault::NotCommitted);
    w.release(Kind::Append);
    w.release(Kind::Index);
    let got = w.got(c);
    assert_eq!(got.len(), 3, "{got:?}");
    assert_eq!(got[0].ack_seq(), Some(2));
    assert_retry(&got[1], Code::Backpressure);
    assert_eq!(got[2].ack_seq(), Some(3));
}

/// Indexes of idle groups are evicted under memory pressure and reloaded on use, without affecting numbering or duplicate
/// detection. A group that is being written keeps its index.
#[test]
fn idle_indexes_are_evicted_and_read_again() {
    let mut w = World::with(config(|c| c.index_bytes_max = 1));
    let groups: Vec<_> = (1..=4).map(group).collect();
    let ws = w.found("ws:one", &[], &groups);
    let c = w.login(&ws.founder, &groups);
    for (n, &g) in groups.iter().enumerate() {
        for m in 0..=n {
            w.stored(c, g, &distinct(m));
        }
        w.stored_handshake(c, g, b"hs");
    }
    w.subscribe(c, group(1), 0);
    let indexes = w.store.calls(Kind::Index);
    w.advance(30_000);
    assert_eq!(w.directory.index_bytes(), 0, "a subscription holds no index");
    for (n, &g) in groups.iter().enumerate().skip(1) {
        assert_eq!(w.stored(c, g, &distinct(0)), 1);
        assert_eq!(w.stored(c, g, b"new"), n as u64 + 2);
        assert_eq!(w.stored_handshake(c, g, b"hs"), 0);
        assert_eq!(w.stored_handshake(c, g, b"hs 2"), 1);
    }
    assert_eq!(w.store.calls(Kind::Index), indexes + 6);
    w.hold(Kind::Append);
    w.say(c, send(group(4), b"pending"));
    w.advance(60_000);
    w.say(c, send(group(4), b"pending"));
    w.release(Kind::Append);
    let got = w.got(c);
    assert!(got.iter().filter_map(Got::ack_seq).eq([6, 6]), "{got:?}");
}

/// The periodic sweep takes several turns on a shard with many groups, and still visits each exactly once.
#[test]
fn the_memory_of_more_indexes_than_one_turn_sweeps_is_counted() {
    const GROUPS_PER_LOGIN: u64 = 220;
    let mut w = World::new();
    let ws = w.found("ws:one", &[], &[group(0)]);
    let mut counted = Vec::new();
    for login in 0..5 {
        let numbers = 1 + login * GROUPS_PER_LOGIN..=(login + 1) * GROUPS_PER_LOGIN;
        let named = Vec::from_iter([0].into_iter().chain(numbers).map(group));
        let c = w.login(&ws.founder, &named);
        for &g in &named[1..] {
            w.stored(c, g, b"one");
        }
        w.hang_up(c);
        w.advance(60_000);
        counted.push(w.directory.index_bytes());
    }

    assert!(counted[0] > 0);
    assert_eq!(counted[4], 5 * counted[0]);
}

/// If a group's index is evicted while a RECON reads its envelopes, the client is told to retry, never that it is done.
#[test]
fn recon_survives_the_eviction_of_its_index() {
    let mut w = World::with(config(|c| c.index_bytes_max = 1));
    let ws = w.found("ws:one", &[], &[group(1)]);
    let c = w.login(&ws.founder, &[group(1)]);
    w.fill(c, group(1), 300);
    w.hold(Kind::ReadSeqs);
    w.say(c, recon(group(1), &opening(&[])));
    w.advance(60_000);
    w.release(Kind::ReadSeqs);
    let got = w.got(c);
    let Some(Got::Recon(_, ranges)) = got.last() else {
        panic!("{got:?}")
    };
    assert_matches!(
        ranges[..],
        [Range {
            mode: Mode::Fingerprint(_),
            ..
        }],
        "45 are owed"
    );
    let mut items = Vec::new();
    w.reconcile(c, group(1), &mut items);
    assert_eq!(items.len(), 300);
}

/// At shutdown all pending acknowledgements are sent first, including a publication's, then `retry/failover` with an
/// interval, then a close with status 1012. A later connection is refused at once.
#[test]
fn a_drain_acknowledges_before_it_closes() {
    let (mut w, ws, a) = founded();
    let admin = w.login(&ws.founder, &[group(1)]);
    let idle = w.login(&Device::new(5), &[group(1)]);
    let fresh = w.open();
    w.hold(Kind::Append);
    w.hold(Kind::Commit);
    w.say(a, send(group(1), b"one"));
    w.say(a, send(group(1), b"two"));
    let set = ws.next().by(&ws.founder);
    w.say(admin, access(&set.encode()));
    w.drain();
    assert!(!w.drained());
    for c in [idle, fresh] {
        assert_retry(&only(w.got(c)), Code::Failover);
        assert_eq!(w.closed(c), Some((CloseHow::Restart, CloseReason::Shutdown)));
    }
    assert_eq!((w.got(a), w.got(admin)), (vec![], vec![]));
    w.say(a, send(group(1), b"too late"));
    w.release(Kind::Append);
    w.release(Kind::Commit);
    let got = w.got(a);
    assert_eq!(
        (got.len(), got[0].ack_seq(), got[1].ack_seq()),
        (3, Some(2), Some(3))
    );
    assert_retry(&got[2], Code::Failover);
    let got = w.got(admin);
    assert_eq!((got.len(), &got[0]), (2, &Got::Access(set.digest().0.to_vec())));
    assert_retry(&got[1], Code::Failover);
    for c in [a, admin] {
        assert_eq!(w.closed(c), Some((CloseHow::Restart, CloseReason::Shutdown)));
    }
    let late = w.open();
    assert_retry(&only(w.got(late)), Code::Failover);
    assert!(w.drained());
}

/// When one workspace's part of a commit fails, the other workspace is acknowledged and keeps its connection.
#[test]
fn a_failed_part_fails_only_its_own_workspace() {
    for fault in [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept] {
        let (mut w, one, a) = founded();
        let two = w.found("ws:two", &[], &[group(3)]);
        let b = w.login(&two.founder, &[group(3)]);
        w.stored(b, group(3), b"first");
        w.hold(Kind::Append);
        for ct in [b"in flight", b"open next"] {
            w.push(a, send(group(1), ct));
            w.say(b, send(group(3), ct));
        }
        w.store.fail_part(&one.minted.realm, fault);
        w.release(Kind::Append);
        assert!(w.got(b).iter().map(Got::ack_seq).eq([Some(2), Some(3)]));
        w.got(a)[..2]
            .iter()
            .for_each(|got| assert_retry(got, Code::Backpressure));
        assert_eq!((w.is_open(a), w.is_open(b)), (fault == Fault::NotCommitted, true));
        let a = w.login(&one.founder, &[group(1)]);
        assert_eq!(
            w.stored(a, group(1), b"later"),
            2 + u64::from(fault == Fault::UnknownKept)
        );
    }
}
