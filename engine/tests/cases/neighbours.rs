//! On a database, a workspace's commit waits for, and fails with, only its own writes, and its reads wait for no
//! other workspace's (docs/reference/limits.md).

use drover_engine::Config;
use drover_test_host::weald::*;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;
use drover_wire::weald::recon;

fn one_shard() -> Config {
    config(|c| {
        c.shards = 1;
        c.send_bytes_per_minute = u64::MAX;
        c.group_ingress_bytes_per_minute = None;
        c.workspace_ingress_bytes_per_minute = None;
        c.group_backlog_bytes = None;
    })
}

/// Founds a workspace with the group of this number, and returns a connection that has stored one envelope there.
fn writer(w: &mut World, number: u64) -> (Workspace, C) {
    let [founder, recovery] = [10, 20].map(|base| Device::new(base + number));
    let ws = w.found_by(
        &format!("ws:{number}"),
        &founder,
        &recovery,
        &[],
        &[group(number)],
    );
    let c = w.login(&founder, &[group(number)]);
    assert_eq!(w.stored(c, group(number), b"first"), 1);
    (ws, c)
}

#[test]
fn a_commit_that_hangs_holds_up_only_its_own_workspace() {
    let mut w = World::cluster(1, one_shard());
    let [(_, troubled), (_, neighbour)] = [1, 2].map(|number| writer(&mut w, number));

    w.hold(Kind::Append);
    for n in 0..3 {
        w.push(troubled, send(group(1), &distinct(n)));
        w.say(neighbour, send(group(2), &distinct(n)));
        w.release_newest(Kind::Append);
        assert_eq!(only(w.got(neighbour)).ack_seq(), Some(2 + n as u64));
    }
    assert_eq!((w.got(troubled), w.waiting(Kind::Append)), (vec![], 1));

    w.release(Kind::Append);
    assert!(w.got(troubled).iter().map(Got::ack_seq).eq([2, 3, 4].map(Some)));
}

#[test]
fn a_commit_that_fails_refuses_only_its_own_workspace() {
    for fault in [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept] {
        let mut w = World::cluster(1, one_shard());
        let [(_, troubled), (_, neighbour)] = [1, 2].map(|number| writer(&mut w, number));

        w.hold(Kind::Append);
        for ct in [b"in flight", b"open next"] {
            w.say(troubled, send(group(1), ct));
            w.say(neighbour, send(group(2), ct));
        }
        w.fail_one(Kind::Append, fault);
        w.release(Kind::Append);

        assert!(w.got(neighbour).iter().map(Got::ack_seq).eq([2, 3].map(Some)));
        for got in &w.got(troubled)[..2] {
            assert_retry(got, Code::Backpressure);
        }
    }
}

#[test]
fn the_embedded_store_syncs_once_for_all_workspaces() {
    let mut w = World::with(one_shard());
    let [(_, a), (_, b)] = [1, 2].map(|number| writer(&mut w, number));

    w.hold(Kind::Append);
    w.push(a, send(group(1), b"together"));
    w.say(b, send(group(2), b"together"));
    assert_eq!(w.waiting(Kind::Append), 1);
    w.release_one(Kind::Append);
    assert_eq!([a, b].map(|c| only(w.got(c)).ack_seq()), [Some(2); 2]);
}

#[test]
fn workspaces_whose_commits_hang_hold_bounded_memory_and_leave_room() {
    let mut w = World::cluster(1, one_shard());
    let [(_, first), (_, second), (_, third), (_, neighbour)] =
        [1, 2, 3, 4].map(|number| writer(&mut w, number));

    w.hold(Kind::Append);
    let floods = [(first, 1, 66), (second, 2, 50), (third, 3, 25)];
    for (c, number, envelopes) in floods {
        for n in 0..envelopes {
            w.say(c, send(group(number), &padded(n, 1 << 20)));
        }
    }
    w.say(neighbour, send(group(4), b"fits"));
    w.release(Kind::Append);

    // The first has one MiB in flight and a full open batch. Each further one gets half of what is left of 160 MiB.
    let accepted = floods.map(|(c, ..)| w.got(c).iter().filter_map(Got::ack_seq).count());
    assert_eq!(accepted, [65, 48, 24]);
    assert_eq!(only(w.got(neighbour)).ack_seq(), Some(2));
}

#[test]
fn a_handover_does_not_wait_for_the_commit_of_a_workspace_that_stays() {
    let mut w = World::cluster(2, one_shard());
    let [(_, staying), (leaving, _)] = [1, 2].map(|number| writer(&mut w, number));

    w.hold(Kind::Append);
    w.say(staying, send(group(1), b"hangs"));
    w.stop(&leaving.minted.realm, 0);
    assert!(w.is_settled(0));
}

#[test]
fn a_neighbour_writes_beside_twenty_workspaces_whose_commits_hang() {
    let mut w = World::cluster(1, one_shard());
    let troubled = Vec::from_iter((1..=20).map(|number| writer(&mut w, number * 100)));
    let (_, neighbour) = writer(&mut w, 1);

    w.hold(Kind::Append);
    for ((_, c), number) in troubled.iter().zip(1..) {
        // The first few take half of what they find, which leaves less than an envelope for the others.
        for n in 0..(160 >> number).max(2) {
            w.say(*c, send(group(number * 100), &padded(n, 1 << 20)));
        }
    }

    w.say(neighbour, send(group(1), b"fits"));
    w.release_newest(Kind::Append);
    assert_eq!(only(w.got(neighbour)).ack_seq(), Some(2));
}

/// The size of a shard's pool of small reads, and the number of first pages that its pool of history takes.
const POOL: usize = 128;

/// Founds a workspace whose reads hang. It then asks for history on `readers` connections, and for as many indexes.
fn hanging_readers(w: &mut World, number: u64, readers: u64) {
    let (ws, _) = writer(w, number);
    let unread = Vec::from_iter((1..=readers).map(|reader| group(number + reader)));
    let mut login = |other: GroupId| w.login(&ws.founder, &[group(number), other]);
    let conns = Vec::from_iter(unread.iter().map(|&other| [login(other), login(other)]));

    // This loads all that a SUB needs besides the history itself.
    w.subscribe(conns[0][0], group(number), 0);
    w.hold(Hold::ReadsOf(ws.minted.realm.clone()));
    for ([for_history, for_index], other) in conns.into_iter().zip(unread) {
        w.say(for_history, sub(group(number), 0));
        w.say(for_index, sub(other, 0));
    }
}

/// The distinct ciphertext `n`, padded with zeros to this length. Without optimisation, `resize` would write them one by one.
fn padded(n: usize, bytes: usize) -> Vec<u8> {
    let start = distinct(n);
    let zeros = vec![0; bytes - start.len()];
    [start, zeros].concat()
}

/// A workspace that has stored 255 envelopes of `bytes` logs in, subscribes, reconciles and writes to a new group.
/// Returns how many pages its SUB took.
fn neighbour_is_served(w: &mut World, bytes: usize) -> usize {
    let (ws, c) = writer(w, 1);
    for n in 1..255 {
        w.push(c, send(group(1), &padded(n, bytes)));
    }
    w.got(c);

    let c = w.login(&ws.founder, &[group(1), group(2)]);
    let before = w.store.calls(Kind::Read);
    let replayed = w.subscribe(c, group(1), 0);
    let pages = w.store.calls(Kind::Read) - before;
    assert_eq!(replayed.iter().filter_map(Got::push_seq).count(), 255);

    let reconciled = w.ask(c, recon(group(1), &recon::opening(&[])));
    assert_eq!(reconciled.iter().filter_map(Got::push_seq).count(), 255);
    assert_eq!(w.stored(c, group(2), b"needs an index"), 1);
    pages
}

#[test]
fn a_workspace_that_is_alone_gets_the_whole_of_a_shards_reads() {
    let mut w = World::cluster(1, one_shard());
    hanging_readers(&mut w, 1000, 140);
    assert_eq!(w.waiting(Kind::Index), POOL);
    // The first reader was alone, and got a large page that takes eight places.
    assert_eq!(w.waiting(Kind::Read), 1 + (POOL - 8));
}

#[test]
fn a_neighbour_is_served_beside_a_workspace_whose_reads_hang_and_fill_the_pools() {
    let mut w = World::cluster(1, one_shard());
    hanging_readers(&mut w, 1000, 140);
    neighbour_is_served(&mut w, 100);
}

#[test]
fn a_neighbour_is_served_beside_twenty_workspaces_whose_reads_hang() {
    let mut w = World::cluster(1, one_shard());
    for number in 1..=20 {
        hanging_readers(&mut w, number * 100, 12);
    }
    // Ten have found the pools free, and each of the others has got the share that was due when it came.
    let shares: usize = (11..=20).map(|holders| POOL / holders).sum();
    assert_eq!(w.waiting(Kind::Read), 10 * 12 + shares);

    neighbour_is_served(&mut w, 100);
}

#[test]
fn reads_that_hang_cost_a_long_replay_only_one_more_page() {
    let usual = neighbour_is_served(&mut World::cluster(1, one_shard()), 20_000);

    let mut w = World::cluster(1, one_shard());
    hanging_readers(&mut w, 1000, 1);
    assert_eq!(neighbour_is_served(&mut w, 20_000), usual + 1);
}
