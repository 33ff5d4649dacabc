//! Joining, refusals, takeovers, handovers and leaving. The hosts also check that no slot is ever served twice.

use crate::nodes::{Cluster, IN_MAP, Running, await_shares, block_on, boot_ms};
use crate::proxy::Fault;
use drover_backends::scylla::{AdminError, ConnectError, NodeOptions, NodeState, Scylla};
use drover_storage::cluster::{Membership, NodeId, Owner, SLOTS, Slot};
use drover_storage::contract::{Subject, outcomes, realm, wait};
use drover_storage::control::{ControlBatch, Outcome, Write};
use drover_storage::formats::{Formats, Introduced};
use drover_storage::stream::Part;
use drover_storage::{Health, Partition, RealmId, Store, StoreError};
use drover_test_features::wait::until;
use std::assert_matches;

fn secrets(list: &'static str) -> impl FnOnce(&mut NodeOptions) {
    |options| options.require("THE_SECRET", list.split(','))
}

/// Realms that the node serves.
fn realms_of(node: &Running) -> impl Iterator<Item = RealmId> + use<> {
    let (view, names) = (node.view(), (0..100_000).map(|n| realm(&n.to_string())));
    names.filter(move |name| matches!(view.owner(Slot::of(name)), Owner::Here(_)))
}

fn set_usage(node: &Running, realm: &RealmId, bytes: u64) -> Result<(), StoreError> {
    let generation = node.view().map.slots[Slot::of(realm).index()].generation;
    let mut part = Part::new(realm.clone(), generation);
    part.usage = Some(bytes);
    outcomes(&node.store, vec![part])[0]
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn nodes_that_start_together_share_by_weight_and_refuse_those_that_differ() {
    let cluster = Cluster::new();
    let start = |folder, weight| {
        let adjust = |options: &mut NodeOptions| {
            options.weight = weight;
            secrets("old,new")(options);
        };
        cluster.try_start(folder, adjust).unwrap()
    };
    let [a, b, c] = std::thread::scope(|scope| {
        let threads =
            [(1, 1), (2, 3), (3, 0)].map(|(folder, weight)| scope.spawn(move || start(folder, weight)));
        threads.map(|thread| thread.join().unwrap())
    });
    until(|| [&a, &b, &c].map(Running::slots) == [256, 768, 0]);
    let (admin, name) = (cluster.admin(), realms_of(&a).next().unwrap());
    assert_eq!(admin.owner(&name), Ok(Some(a.id())));
    let version = || {
        cluster
            .keyspace
            .row::<(i64,)>("SELECT map_version FROM $.meta WHERE id = 0")
    };
    let before = version();

    let refusal = |adjust: &dyn Fn(&mut NodeOptions)| cluster.try_start(4, adjust).err().unwrap();
    let other = refusal(&|options| secrets("other")(options));
    assert_matches!(other, ConnectError::Unusable(text) if text.starts_with("THE_SECRET differs"));
    let twin = refusal(&|options| options.address = Some(([127, 0, 0, 1], 1).into()));
    assert_matches!(twin, ConnectError::Unusable(text) if text.contains("advertises"));
    assert_matches!(refusal(&|options| options.address = None), ConnectError::InUse);
    assert!(matches!(
        Scylla::open(cluster.keyspace.0.clone()),
        Err(ConnectError::InUse)
    ));
    assert_eq!(version(), before, "a refused node holds nothing");
    assert_eq!(
        cluster.keyspace.row::<(i64,)>("SELECT count(*) FROM $.nodes"),
        (3,)
    );

    let rotated = cluster.try_start(4, secrets("new,old")).unwrap();
    assert_eq!(admin.list().unwrap().last().unwrap().id, rotated.id());
    drop((a, b, c, rotated));
    assert_eq!(admin.owner(&name), Ok(None));
    let alone = cluster.keyspace.open();
    assert!(matches!(cluster.try_start(1, |_| ()), Err(ConnectError::InUse)));

    alone.replace(|_| Ok(1)).unwrap();
    let [a, b] = std::thread::scope(|scope| {
        let threads = [1, 2].map(|folder| scope.spawn(move || start(folder, 1)));
        threads.map(|thread| thread.join().unwrap())
    });
    assert!(a.store.first_seq() > 1 && a.store.first_seq() == b.store.first_seq());
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn busy_slots_move_on_request_and_after_their_writes_have_ended() {
    let cluster = Cluster::new();
    let (a, admin) = (cluster.start(1, 8), cluster.admin());
    assert_eq!(admin.drain(a.id()), Err(AdminError::NoSuccessor));
    assert_eq!(admin.drain(NodeId(7)), Err(AdminError::UnknownNode));
    a.shards(|shards| {
        shards.survey.busy.extend(Slot::all().skip(100));
        (shards.survey.connections, shards.has_no_links) = (5, true);
        shards.unsettled = Some(Vec::new());
    });
    let b = cluster.start(2, 8);
    until(|| a.view().map.members.len() == 2);
    a.await_beats(2);
    assert_eq!(a.slots(), SLOTS, "without a link nothing is stopped");
    a.shards(|shards| shards.has_no_links = false);
    until(|| a.slots() == SLOTS - 100);
    a.await_beats(2);
    let listed = admin.list().unwrap();
    assert_eq!((listed[0].slots, listed[0].connections, b.slots()), (SLOTS, 5, 0));
    a.shards(|shards| shards.unsettled = None);
    until(|| b.slots() == 100);
    a.await_beats(2);
    assert_eq!(a.slots(), SLOTS - 100);

    admin.balance().unwrap();
    await_shares([&a, &b], [512, 512]);
    admin.drain(a.id()).unwrap();
    assert_eq!(
        (a.slots(), a.view().has_clients, a.node.state()),
        (0, false, NodeState::Draining)
    );
    assert_eq!(
        (a.metric("slots_handed_over_total"), a.metric("members")),
        (SLOTS, 2)
    );
    assert_eq!(admin.drain(b.id()), Err(AdminError::NoSuccessor));

    // A rolling restart, in which no lease runs out.
    drop(a);
    b.shards(|shards| shards.survey.busy.extend(Slot::all()));
    let a = cluster.start(1, 8);
    block_on(b.node.drain());
    assert_eq!((b.slots(), b.view().has_clients), (0, false));
    block_on(b.node.leave());
    assert_eq!(
        (b.node.state(), admin.list().unwrap().len()),
        (NodeState::Left, 1)
    );
    until(|| a.slots() == SLOTS && a.view().map.members.len() == 1);
    block_on(a.node.drain());
    assert_eq!(
        (a.slots(), a.view().has_clients, a.metric("fences_total")),
        (SLOTS, true, 0)
    );
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_node_that_is_cut_off_or_hangs_is_replaced_and_joins_again_under_a_new_id() {
    let cluster = Cluster::new();
    let (a, b) = (cluster.start(1, 8), cluster.start(2, 3));
    for hangs in [false, true] {
        await_shares([&a, &b], [512, 512]);
        let (id, version, name) = (b.id(), a.view().map.version, realms_of(&b).next().unwrap());
        let taken = a.metric("slots_taken_over_total");
        if hangs {
            b.shards(|shards| shards.hung = Some(Vec::new()))
        } else {
            b.proxy.cut()
        }
        until(|| b.node.state() == NodeState::Lapsed);
        assert!(b.store.health() != Health::Ready && set_usage(&b, &name, 1).is_err());
        b.shards(|shards| shards.unsettled = Some(Vec::new()));
        until(|| a.slots() == SLOTS);
        assert_eq!(a.view().map.version, version + 1, "one change moves every slot");
        assert_eq!(a.metric("slots_taken_over_total"), taken + 512);

        // It learns of the fence from its row if it can read that, and otherwise from a peer.
        if !hangs {
            assert!(b.view().has_clients);
            b.node.removed(id);
        }
        until(|| !b.view().has_clients && b.slots() == 0);
        b.proxy.heal();
        a.await_beats(2);
        assert_eq!(b.id(), id, "it waits for its old writes");
        let waiting = b.shards(|shards| [shards.hung.take(), shards.unsettled.take()]);
        waiting
            .into_iter()
            .flatten()
            .flatten()
            .for_each(|answer| answer());
        until(|| b.id() != id && b.node.state() == NodeState::Live && b.view().has_clients);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_outage_of_the_database_fences_nobody_and_idle_realms_cost_no_requests() {
    let cluster = Cluster::new();
    let nodes = [cluster.start(1, 6), cluster.start(2, 6)];
    await_shares(nodes.each_ref(), [512, 512]);
    for name in realms_of(&nodes[0]).take(50) {
        set_usage(&nodes[0], &name, 1).unwrap();
    }
    let (began_ms, before) = (boot_ms(), nodes[0].proxy.executed());
    nodes[0].await_beats(3);
    let (reads, rounds) = (
        nodes[0].proxy.executed() - before,
        (boot_ms() - began_ms) / 750 + 2,
    );
    assert!(reads as u64 <= 2 * rounds, "{reads} reads in {rounds} rounds");

    let views = nodes.each_ref().map(Running::view);
    nodes.iter().for_each(|node| node.proxy.fail(b"", Fault::Fail));
    // Until both leases have run out, not only lapsed.
    until(|| {
        nodes
            .iter()
            .all(|node| boot_ms() > node.shards(|shards| shards.until_ms) + 3000)
    });
    assert!(nodes.iter().all(|node| node.node.state() == NodeState::Lapsed));
    for node in &nodes {
        node.proxy.heal();
        until(|| node.node.state() == NodeState::Live);
        node.await_beats(2);
    }
    assert_eq!(nodes.each_ref().map(Running::view), views);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_first_to_return_serves_everything_above_the_timestamps_of_the_dead() {
    let cluster = Cluster::new();
    // Its successor holds the same data folder, and does not wait for this lease.
    let first = cluster.start(1, 600);
    let (id, name) = (first.id(), realm("a"));
    first.kill();
    // As if its clock had been an hour ahead.
    let (ceiling,): (i64,) = cluster.keyspace.row("SELECT ceiling FROM $.nodes");
    let (ahead, id) = (ceiling + 3_600_000_000, id.0 as i64);
    cluster.keyspace.queries(&[
        format!("UPDATE $.nodes SET ceiling = {ahead} WHERE id = {id} IF EXISTS"),
        format!(
            "UPDATE $.usage USING TIMESTAMP {ahead} SET bytes = 1 WHERE realm = '{}'",
            name.0
        ),
    ]);
    let overwrites = |node: &Running, bytes: u64| {
        until(|| node.slots() == SLOTS && node.node.state() == NodeState::Live);
        let usage = || wait(|done| node.store.usage(name.clone(), done));
        assert_eq!(
            (usage(), set_usage(node, &name, bytes), usage()),
            (Ok(bytes - 1), Ok(()), Ok(bytes))
        );
    };
    let second = cluster.start(1, 4);
    assert_eq!(second.slots(), SLOTS);
    overwrites(&second, 2);

    // Also after a handover, and for a node with other settings, which waits until the dead are fenced.
    let third = cluster.try_start(2, |options| {
        options.lease /= 2;
        secrets("old")(options);
    });
    let third = third.unwrap();
    block_on(second.node.drain());
    overwrites(&third, 3);
    second.kill();
    third.kill();
    overwrites(&cluster.try_start(3, secrets("other")).unwrap(), 4);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn unknown_outcomes_of_beats_fences_and_map_changes_have_no_double_effect() {
    let cluster = Cluster::new();
    let a = cluster.start(1, 8);
    let version = || a.view().map.version;
    // A handover that is applied, one that arrives after its repetition, and one whose target is gone by then.
    for (fault, target_leaves) in [
        (Fault::LoseAnswer, false),
        (Fault::Delay, false),
        (Fault::Delay, true),
    ] {
        let before = version();
        a.proxy.fail(IN_MAP, fault);
        let b = cluster.start(2, 8);
        until(|| a.slots() == 512);
        a.await_beats(2);
        let b = (!target_leaves).then_some(b);
        a.proxy.heal();
        until(|| a.slots() + b.as_ref().map_or(0, Running::slots) == SLOTS);
        assert_eq!(a.proxy.deliver_late() > 0, fault == Fault::Delay);
        drop(b);
        until(|| a.slots() == SLOTS && a.view().map.members.len() == 1);
        assert_eq!(version(), before + 3, "{fault:?}");
    }

    let id = a.id();
    let row = || format!("SELECT beat, ceiling FROM $.nodes WHERE id = {}", id.0 as i64);
    a.proxy.fail(&id.0.to_be_bytes(), Fault::Delay);
    a.await_beats(2);
    a.proxy.heal();
    a.await_beats(2);
    let newer: (i64, i64) = cluster.keyspace.row(&row());
    a.proxy.fail(&id.0.to_be_bytes(), Fault::Fail);
    assert!(a.proxy.deliver_late() > 0);
    assert!(
        cluster.keyspace.row::<(i64, i64)>(&row()) >= newer,
        "a late beat changes nothing"
    );
    a.proxy.heal();

    // A fence that arrives after the node has beaten again, and one whose answer is lost.
    let b = cluster.start(2, 3);
    await_shares([&a, &b], [512, 512]);
    let (before, other) = (version(), b.id());
    a.proxy.fail(&other.0.to_be_bytes(), Fault::Delay);
    b.proxy.fail(b"", Fault::Fail);
    until(|| a.proxy.delayed() > 0);
    b.proxy.heal();
    until(|| b.node.state() == NodeState::Live);
    a.proxy.deliver_late();
    b.await_beats(2);
    assert_eq!((version(), b.id(), b.slots()), (before, other, 512));
    a.proxy.fail(&other.0.to_be_bytes(), Fault::LoseAnswer);
    b.kill();
    until(|| a.slots() == SLOTS);
    assert_eq!((version(), a.id()), (before + 1, id));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_new_kind_of_record_waits_until_every_member_knows_it() {
    const LATER: Formats = Formats(&[Introduced::new(5, "", b"new")]);
    let mut cluster = Cluster::new();
    let earlier = cluster.start(1, 8);
    cluster.keyspace.0.formats = LATER;
    let later = cluster.start(2, 8);
    await_shares([&earlier, &later], [512, 512]);
    let name = realms_of(&later).next().unwrap();
    let put = |key: &str| {
        let generation = later.view().map.slots[Slot::of(&name).index()].generation;
        let mut batch = ControlBatch::default();
        batch.writes.push(Write {
            key: key.into(),
            value: Some("value".into()),
        });
        wait(|done| {
            later
                .store
                .commit(Partition::main(name.clone()), generation, batch, done)
        })
    };
    let version = |cluster: &Cluster| {
        cluster
            .keyspace
            .row::<(i32,)>("SELECT version FROM $.meta WHERE id = 0")
            .0
    };

    assert_eq!(put("old"), Ok(Outcome::Applied));
    assert_eq!(put("new"), Err(StoreError::NotCommitted));
    let cause = later.store.cause().unwrap();
    assert!(cause.contains(&format!("node {}", earlier.id())), "{cause}");
    let stored = wait(|done| later.store.get(Partition::main(name.clone()), "new".into(), done));
    assert_eq!((stored, version(&cluster)), (Ok(None), 4));

    // This one has checked the keyspace, and joins only after the version has risen.
    let mut options = cluster.keyspace.0.clone();
    options.formats = Formats::RELEASE;
    let mut node = NodeOptions::default();
    node.address = Some(([127, 0, 0, 1], 3).into());
    let (_store, late) = Scylla::open_node(options.clone(), node).unwrap();
    drop(earlier);
    until(|| later.slots() == SLOTS);
    assert_eq!(version(&cluster), 4, "only a new record raises it");
    assert_eq!((put("new"), version(&cluster)), (Ok(Outcome::Applied), 5));
    assert!(block_on(late.join(cluster.host())).is_err());
    let refused = Scylla::open_read_only(options).err().unwrap().to_string();
    assert!(refused.contains("has schema version 5"), "{refused}");
    let next = cluster.start(4, 8);
    await_shares([&next, &later], [512, 512]);
}
