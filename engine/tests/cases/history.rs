//! Groups whose index is many pages long.

use drover_test_host::weald::*;
use drover_wire::weald::error::Code;

const PAGE: usize = 8;
const HISTORY: usize = 400;

/// A restarted relay with a long group 1 and an empty group 2, and two connections.
fn restarted(index_bytes_max: usize) -> (World, C, C) {
    let mut w = World::with(config(|c| {
        (c.recon_piece_items, c.index_bytes_max) = (PAGE, index_bytes_max)
    }));
    let ws = w.found("ws:one", &[], &[group(1), group(2)]);
    let c = w.login(&ws.founder, &[group(1)]);
    w.fill(c, group(1), HISTORY);
    w.restart();
    let [a, b] = [(); 2].map(|()| w.login(&ws.founder, &[group(1)]));
    (w, a, b)
}

#[test]
fn a_subscription_reads_no_index() {
    let (mut w, a, _) = restarted(usize::MAX);
    let got = w.subscribe(a, group(1), HISTORY as u64);
    assert!(got.iter().filter_map(Got::push_seq).eq([HISTORY as u64]));
    assert_eq!(w.store.index_entries(), 0);
}

#[test]
fn other_groups_are_served_between_the_pages_of_an_index() {
    let (mut w, a, b) = restarted(usize::MAX);
    w.stored(b, group(2), b"warm");
    w.hold(Kind::Index);
    w.say(a, send(group(1), b"new"));
    w.release_one(Kind::Index);
    assert_eq!(w.stored(b, group(2), b"meanwhile"), 2);
    assert_eq!((w.store.index_entries(), w.got(a)), (PAGE, vec![]));
    w.release(Kind::Index);
    assert_eq!(only(w.got(a)).ack_seq(), Some(HISTORY as u64 + 1));
}

#[test]
fn every_duplicate_is_found_and_an_unreadable_page_admits_none() {
    let (mut w, a, _) = restarted(usize::MAX);
    w.stored(a, group(1), b"new");
    assert_eq!(w.store.index_entries(), HISTORY);
    w.store.fail_next(Kind::Index, Fault::UnknownLost);
    assert_retry(&w.ask1(a, send(group(1), &distinct(0))), Code::Backpressure);
    for n in 0..HISTORY {
        assert_eq!(w.stored(a, group(1), &distinct(n)), n as u64 + 1);
    }
}

#[test]
fn recon_reads_evicted_pages_and_a_repeat_reads_none() {
    let (mut w, a, _) = restarted(1);
    let mut items = Vec::new();
    w.reconcile(a, group(1), &mut items);
    assert_eq!(items.len(), HISTORY);

    items.remove(77);
    assert_eq!(w.reconcile(a, group(1), &mut items).0.len(), 1);
    w.reconcile(a, group(1), &mut items);
    // In use while an eviction passes: the filter stays and the pages go.
    for _ in 0..2 {
        w.advance(6_000);
        w.stored(a, group(1), &distinct(HISTORY - 1));
    }
    let read = w.store.index_entries();
    assert!(w.reconcile(a, group(1), &mut items).0.is_empty());
    assert_eq!(w.store.index_entries(), read, "fingerprints are cached");
    w.stored(a, group(1), &distinct(0));
    assert_eq!(w.store.index_entries(), read + PAGE, "pages were evicted");
}

#[test]
fn a_cold_recon_reads_the_index_once() {
    let (mut w, a, _) = restarted(usize::MAX);
    w.reconcile(a, group(1), &mut Vec::new());
    assert_eq!(w.store.index_entries(), HISTORY);
}

#[test]
fn the_budget_evicts_a_subscribed_group_that_is_being_written_to() {
    let (mut w, a, b) = restarted(1);
    w.subscribe(b, group(1), HISTORY as u64);
    for _ in 0..3 {
        assert_eq!(w.stored(a, group(1), &distinct(0)), 1);
        w.advance(1);
        w.stored(a, group(2), b"used last");
        w.advance(6_000);
    }
    assert!(w.store.index_entries() >= 2 * HISTORY);
    w.stored(a, group(1), b"new");
    assert_eq!(only(w.got(b)).push_seq(), Some(HISTORY as u64 + 1));
}

#[test]
fn ids_stay_cached_only_where_a_request_has_needed_them() {
    let mut w = World::with(config(|_| ()));
    let ws = w.found("ws:one", &[], &[group(1), group(2)]);
    let c = w.login(&ws.founder, &[group(1)]);
    w.fill(c, group(1), 100);
    w.fill(c, group(2), 100);
    w.reconcile(c, group(2), &mut Vec::new());
    w.advance(11_000);
    assert_eq!(w.stored(c, group(2), &distinct(0)), 1);
    assert_eq!(w.stored(c, group(1), &distinct(99)), 100);
    assert_eq!(w.stored(c, group(1), b"new"), 101);
    assert_eq!(w.store.index_entries(), 0);
    for n in 0..2 {
        assert_eq!(w.stored(c, group(1), &distinct(n)), n as u64 + 1);
        assert_eq!(w.store.index_entries(), 101);
        w.advance(11_000);
    }
}
