//! On a database, a workspace's commit waits for, and fails with, only its own writes (docs/reference/shares.md).

use crate::world::*;
use drover_engine::Config;
use drover_wire::weald::error::Code;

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
            let mut ct = distinct(n);
            ct.resize(1 << 20, 0);
            w.say(c, send(group(number), &ct));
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
