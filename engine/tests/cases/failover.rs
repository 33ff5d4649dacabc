//! A workspace whose slot changes hands, and a node that has lapsed (docs/operating/cluster.md).

use super::nodes::{auth_on, founded, map_login, record_request, three_nodes};
use drover_engine::core::{CloseHow, CloseReason, EngineMessage, shard_of};
use drover_engine::weald::bootstrap::Handoff;
use drover_engine::weald::tenant::Request;
use drover_engine::weald::wake::{Category, WakeHandle};
use drover_storage::RealmId;
use drover_storage::cluster::Slot;
use drover_storage::stream::{self, Delete, Part, Stream};
use drover_test_host::weald::*;
use drover_wire::id::CallId;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use drover_wire::weald::map::MapFrame;
use std::assert_matches;

const RESTART: Option<(CloseHow, CloseReason)> = Some((CloseHow::Restart, CloseReason::Shutdown));

#[track_caller]
fn assert_failed_over(w: &mut World, c: C) {
    assert_retry(&only(w.got(c)), Code::Failover);
    assert_eq!(w.closed(c), RESTART);
}

#[test]
fn a_stopped_workspace_ends_its_commit_and_its_connections_and_then_settles() {
    let (mut w, ws) = founded();
    let realm = &ws.minted.realm;
    let other = w.found("ws:two", &[], &[group(2)]);
    let bystander = w.login(&other.founder, &[group(2)]);
    let [writer, caller] = [1, 0].map(|node| w.on_node(node).login(&ws.founder, &[group(1)]));
    w.stored(writer, group(1), b"first");
    w.say(caller, call(CallId([1; 16]), group(1), 1, b"sdp"));
    assert_eq!((w.busy_slots(0).len(), w.busy_slots(1).len()), (2, 0));
    assert_eq!(w.directory.calls().open(), 1);
    assert_eq!(w.realtime_slots(0), [Slot::of(realm)]);

    w.hold(Kind::Append);
    w.say(writer, send(group(1), b"in flight"));
    w.say(writer, send(group(1), b"not yet submitted"));
    w.stop(realm, 0);
    assert_failed_over(&mut w, caller);
    assert!(!w.is_settled(0));
    w.release(Kind::Append);
    assert!(w.is_settled(0));
    let codes: Vec<_> = w
        .got(writer)
        .iter()
        .map(|got| got.ack_seq().ok_or(got.code()))
        .collect();
    assert_eq!(
        codes,
        [Ok(2), Err(Some(Code::Backpressure)), Err(Some(Code::Failover))]
    );
    assert_eq!(w.closed(writer), RESTART);
    assert_eq!(w.busy_slots(0), [Slot::of(&other.minted.realm)]);
    assert_eq!(
        (w.directory.calls().open(), w.directory.frozen_groups(realm)),
        (0, None)
    );
    assert_eq!(w.stored(bystander, group(2), b"undisturbed"), 1);

    w.assign(realm, 2);
    let writer = w.login(&ws.founder, &[group(1)]);
    assert_eq!(
        (w.node_of(writer), w.stored(writer, group(1), b"in flight")),
        (2, 2)
    );
    assert_eq!(w.stored(writer, group(1), b"not yet submitted"), 3);
}

#[test]
fn a_control_commit_or_a_claim_in_flight_keeps_the_node_unsettled() {
    for kind in [Kind::Commit, Kind::Claim] {
        let (mut w, ws) = founded();
        let mut c = w.login(&ws.founder, &[group(1)]);
        w.hold(kind);
        if kind == Kind::Commit {
            w.say(c, keys_publish(&[b"package"]));
        } else {
            c = w.on_node(1).open();
            assert_eq!(w.auth(c, &ws.founder, &[group(1), group(2)]), []);
        }
        w.stop(&ws.minted.realm, 0);
        assert!(!w.is_settled(0));
        w.release(kind);
        assert!(w.is_settled(0));
        assert_failed_over(&mut w, c);
    }
}

#[test]
fn a_slot_that_returns_brings_back_nothing_of_its_former_generation() {
    let (mut w, mut ws) = founded();
    let (realm, removed) = (ws.minted.realm.clone(), Device::new(3));
    let c = w.login(&removed, &[group(1)]);
    assert_eq!(
        (w.stored(c, group(1), b"a"), w.stored_handshake(c, group(1), b"a")),
        (1, 0)
    );
    w.assign(&realm, 1);
    let c = w.login(&ws.founder, &[group(1), group(2)]);
    assert_eq!(
        (w.stored(c, group(1), b"b"), w.stored_handshake(c, group(1), b"b")),
        (2, 1)
    );
    let set = ws.removing(&[&removed]).by(&ws.founder);
    w.accept(c, &mut ws, set);
    w.assign(&realm, 0);
    assert_eq!(auth_on(&mut w, 0, &removed, &[group(1)]), refused(DENIED));
    assert_eq!(w.report(&realm).unwrap().groups, 2);
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(
        (w.stored(c, group(1), b"c"), w.stored_handshake(c, group(1), b"c")),
        (3, 2)
    );

    // The same node under a new generation, as after a handover whose write of the map has failed.
    w.assign(&realm, 0);
    assert_failed_over(&mut w, c);
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.stored(c, group(1), b"d"), 4);
}

#[test]
fn a_load_waits_for_the_requests_of_the_former_generation() {
    let (mut w, ws) = founded();
    w.assign(&ws.minted.realm, 1);
    w.hold(Kind::Load);
    let [early, late] = [w.open(), w.open()];
    assert_eq!(w.auth(early, &ws.founder, &[group(1)]), []);
    w.assign(&ws.minted.realm, 1);
    assert_retry(&only(w.got(early)), Code::Backpressure);
    assert_eq!(w.auth(late, &ws.founder, &[group(1)]), []);
    assert_eq!(w.waiting(Kind::Load), 1);
    w.release_one(Kind::Load);
    assert_eq!((w.got(late), w.waiting(Kind::Load)), (vec![], 1));
    w.release(Kind::Load);
    assert_matches!(w.got(late)[..], [Got::AuthAck { .. }]);
}

#[test]
fn the_clients_of_a_dead_owner_are_told_to_retry_in_their_form_until_the_takeover() {
    let (mut w, ws) = founded();
    let c = w.on_node(1).login(&ws.founder, &[group(1)]);
    let record = record(&ws, 1, 1, &[group(1)]);
    let invite = w.issue(c, &ws, &record);
    let (mapped, joiner) = (map_login(&mut w, &ws.founder, &[group(1)]), w.open());
    w.hold(Kind::Commit);
    w.say(joiner, reserve(&invite, CODE, [1; 16], &Device::new(9)));
    w.kill(0);
    w.release(Kind::Commit);
    assert_failed_over(&mut w, c);
    let error = only(w.take_all(mapped));
    assert_matches!(
        MapFrame::decode(&error),
        Ok(MapFrame::Error {
            code: Code::Failover,
            ..
        })
    );
    assert_retry(&only(w.got(joiner)), Code::Failover);
    assert_retry(&w.ask1(joiner, record_request(&invite.token)), Code::Failover);
    assert_retry(&auth_on(&mut w, 2, &ws.founder, &[group(1)]), Code::Backpressure);

    w.assign_slots(Slot::all(), 2);
    w.store.fail_next(Kind::Load, Fault::UnknownLost);
    assert_retry(&w.ask1(joiner, record_request(&invite.token)), Code::Backpressure);
    assert_eq!(w.on_node(1).record_of(&invite.token), record.encode());
    w.login(&ws.founder, &[group(1)]);
}

#[test]
fn a_node_that_gives_up_its_clients_closes_them_at_once() {
    let (mut w, ws) = founded();
    let (fresh, writer) = (w.open(), w.login(&ws.founder, &[group(1)]));
    w.close_for_retry(fresh);
    assert_failed_over(&mut w, fresh);
    w.hold(Kind::Append);
    w.say(writer, send(group(1), b"in flight"));
    w.stop(&ws.minted.realm, 0);
    w.close_for_retry(writer);
    let codes: Vec<_> = w.got(writer).iter().map(Got::code).collect();
    assert_eq!(codes, [Some(Code::Backpressure), Some(Code::Failover)]);
    assert_eq!(w.closed(writer), RESTART);
}

#[test]
fn a_founder_is_found_after_a_failover_and_only_unfounded_workspaces_are_loaded_for_it() {
    let (mut w, ws) = founded();
    let (minted, founder, stranger) = (w.mint("ws:new"), Device::new(8), Device::new(9));
    w.seat(&minted, 1, &founder);
    assert_eq!(
        w.store.calls(Kind::Workspaces),
        0,
        "no start lists the workspaces"
    );
    w.kill(0);
    assert_retry(&auth_on(&mut w, 1, &founder, &[group(5)]), Code::Failover);
    w.assign_slots(Slot::all(), 2);
    for kind in [Kind::Workspaces, Kind::Get, Kind::Load] {
        w.store.down(&[kind], Fault::UnknownLost);
        assert_retry(&auth_on(&mut w, 1, &founder, &[group(5)]), Code::Failover);
        w.store.up();
        w.advance(1000);
    }
    let c = w.login(&founder, &[group(5)]);
    assert_eq!((w.node_of(c), w.state(c).head), (2, None));
    assert_eq!(w.on_node(2).directory.frozen_groups(&ws.minted.realm), None);

    // The dead node has no slots any more, so its silence does not matter.
    let listings = w.store.calls(Kind::Workspaces);
    assert_eq!(
        auth_on(&mut w, 1, &stranger, &[group(5)]),
        refused(Code::GroupUnknown)
    );
    assert_eq!(w.store.calls(Kind::Workspaces), listings);
    w.stop(&minted.realm, 2);
    assert_retry(&auth_on(&mut w, 2, &founder, &[group(5)]), Code::Failover);
    w.assign(&minted.realm, 2);
    w.login(&founder, &[group(5)]);
}

#[test]
fn a_founder_is_not_denied_while_only_some_shards_know_of_a_stop() {
    let mut w = three_nodes(|_| {});
    let on_second_shard = |name: &String| shard_of(&RealmId(name.as_str().into()), 2) == 1;
    let name = (0..).map(|n| format!("ws:{n}")).find(on_second_shard).unwrap();
    let (minted, founder) = (w.mint(&name), Device::new(8));
    assert_eq!(auth_on(&mut w, 1, &founder, &[]), refused(Code::GroupUnknown));
    w.seat(&minted, 1, &founder);
    w.stop_on_its_shard(&minted.realm, 0);
    assert_retry(&auth_on(&mut w, 1, &founder, &[]), Code::Failover);
}

#[test]
fn the_directory_and_the_operator_follow_a_workspace() {
    let mut w = three_nodes(|_| {});
    let handoff = Handoff {
        blob: "link".into(),
        sealed_code: "code".into(),
        fingerprint: "ab".into(),
        expires_ms: u64::MAX,
        recipient: [0; 32],
    };
    let realm = w.mint_with("ws:new", Mint::First, Some(handoff)).unwrap().realm;
    w.assign(&realm, 1);
    assert!(w.directory.handoff(&realm).is_none());
    let commits = w.store.calls(Kind::Commit);
    assert!(w.report(&realm).is_none() && w.log(&realm).is_none());
    let (shard, message) = EngineMessage::forget_handle(realm.clone(), WakeHandle([1; 16]), 2);
    w.post(shard, message);
    assert!(w.on_node(2).try_mint("ws:other", Mint::Later).is_none());
    assert_eq!(w.store.calls(Kind::Commit), commits);

    assert!(w.on_node(1).report(&realm).is_some() && w.log(&realm).is_some());
    assert!(w.directory.handoff_of("ab").is_some());
    assert_eq!(w.directory.first().as_ref(), Some(&realm));
    assert_eq!(w.directory.frozen_groups(&realm), Some(vec![]));
    assert_eq!(w.on_node(2).directory.realms(), []);
    w.directory.read_workspaces(&*w.store.inner).unwrap();
    assert_eq!(
        (w.directory.first(), w.directory.realms()),
        (Some(realm.clone()), vec![realm])
    );
}

#[test]
fn a_record_that_commits_during_a_handover_wakes_through_the_new_owner() {
    let mut w = three_nodes(|config| {
        let register_url = "https://ringer.example/v1/handles".into();
        config.push = Some(drover_engine::weald::config::Push {
            register_url,
            coalesce_ms: 0,
        });
    });
    let ws = w.found("ws:one", &[&Device::new(3)], &[group(1)]);
    let absent = w.login(&Device::new(3), &[group(1)]);
    let register = Wake::Register {
        handle: [3; 16],
        categories: 1,
        expires_at_ms: EPOCH_MS + DAY_MS,
    };
    w.ask1(absent, frame(&Frame::Wake(register)));
    w.hang_up(absent);
    let writer = w.login(&ws.founder, &[group(1)]);
    w.hold(Kind::Append);
    w.say(writer, send(group(1), b"in flight"));
    w.assign(&ws.minted.realm, 1);
    w.release(Kind::Append);
    let wake = only(w.wakes());
    assert_eq!(
        (wake.handle, wake.category),
        (WakeHandle([3; 16]), Category::Message)
    );
}

#[test]
fn a_takeover_loads_a_bounded_number_of_workspaces_at_once() {
    let mut w = World::cluster(2, config(|_| {}));
    let minted = w.mint("ws:0");
    let records = w.records(&minted.realm);
    let realms: Vec<_> = (1..=70).map(|n| RealmId(format!("ws:{n}").into())).collect();
    for realm in &realms {
        let write = |(key, value): &(Vec<u8>, bytes::Bytes)| drover_storage::control::Write {
            key: key.clone(),
            value: Some(value.clone()),
        };
        let writes = records.iter().map(write).collect();
        w.commit_behind(
            realm,
            drover_storage::control::ControlBatch {
                writes,
                ..Default::default()
            },
        );
    }
    w.hold(Kind::Load);
    for realm in &realms {
        let reply = Box::new(|report: Result<_, _>| assert!(report.is_ok()));
        let (shard, message) = Request::Report(reply).into_message(realm.clone(), 1);
        w.post(shard, message);
    }
    w.pump();
    assert_eq!(w.waiting(Kind::Load), 64);
    w.release(Kind::Load);
    assert!(
        realms
            .iter()
            .all(|realm| w.directory.frozen_groups(realm).is_some())
    );
}

#[test]
fn a_former_owners_late_deletion_fails_one_reconciliation_only() {
    let (mut w, ws) = founded();
    let c = w.login(&ws.founder, &[group(1)]);
    w.fill(c, group(1), 3);
    let stream = Stream {
        kind: stream::Kind::ENVELOPES,
        key: group(1).0,
    };
    let mut part = Part::new(ws.minted.realm.clone(), drover_storage::Generation::FIRST);
    part.deletes.push(Delete::Range(stream, 1..=1));
    w.store.run(drover_engine::core::Request::Append(vec![part]));
    let mut got = w.ask(c, recon(group(1), &drover_wire::weald::recon::opening(&[])));
    assert_retry(&got.pop().unwrap(), Code::Backpressure);
    assert_eq!(w.reconcile(c, group(1), &mut Vec::new()).0.len(), 2);
}

#[test]
fn a_lapsed_node_admits_and_relays_nothing_and_then_recovers() {
    let (mut w, ws) = founded();
    let [sender, listener] = [0, 1].map(|node| w.on_node(node).login(&ws.founder, &[group(1)]));
    let id = CallId([1; 16]);
    for c in [sender, listener] {
        w.say(c, call(id, group(1), 1, b"sdp"));
        w.subscribe(c, group(1), 0);
    }
    w.got(sender);
    w.stored(sender, group(1), b"before");
    w.got(listener);
    w.lapse_lease(0);
    for message in [
        send(group(1), b"before"),
        send(group(1), b"new"),
        handshake(group(1), b"x"),
        sub(group(1), 0),
        live(group(1), b"x"),
        call(id, group(1), 2, b"x"),
        media(id, 1, 1, b"x"),
        access(&[]),
        record_request(&ws.minted.token),
    ] {
        assert_retry(&w.ask1(sender, message), Code::Backpressure);
    }
    assert_eq!(w.ask(sender, media(id, 1, 2, b"x")), [], "one error a second");
    assert_eq!(w.got(listener), []);
    assert!(w.on_node(0).report(&ws.minted.realm).is_none());
    for node in [0, 1] {
        assert_retry(
            &auth_on(&mut w, node, &ws.founder, &[group(1)]),
            Code::Backpressure,
        );
    }
    assert_retry(&auth_on(&mut w, 1, &Device::new(9), &[]), Code::Failover);

    w.renew_lease(0);
    w.say(sender, media(id, 1, 3, b"x"));
    assert_eq!(w.got(listener), [Got::Media(id, 3, b"x".to_vec())]);
    assert_eq!(w.stored(sender, group(1), b"new"), 2);
}

#[test]
fn what_the_store_answers_during_a_lapse_is_not_delivered() {
    let (mut w, ws) = founded();
    let [writer, live, replaying, admitting] = [(); 4].map(|()| w.open());
    for c in [writer, live, replaying] {
        w.auth(c, &ws.founder, &[group(1)]);
    }
    w.stored(writer, group(1), b"old");
    w.subscribe(live, group(1), 0);
    [Kind::Read, Kind::Append, Kind::Claim]
        .into_iter()
        .for_each(|kind| w.hold(kind));
    w.subscribe(replaying, group(1), 0);
    w.say(writer, send(group(1), b"new"));
    w.auth(admitting, &ws.founder, &[group(1), group(2)]);
    w.lapse_lease(0);
    for (kind, c) in [(Kind::Read, replaying), (Kind::Claim, admitting)] {
        w.release(kind);
        assert_retry(&only(w.got(c)), Code::Backpressure);
    }
    w.release(Kind::Append);
    assert_failed_over(&mut w, live);
    assert!(w.got(writer).iter().all(|got| got.code().is_some()));
}
