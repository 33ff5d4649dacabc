//! A workspace's state, limits, totals and deletion (docs/operating/hosting.md).

use drover_engine::core::EngineMessage;
use drover_engine::weald::config::Push;
use drover_engine::weald::removal::{self, Removal};
use drover_engine::weald::tenant::{Answered, Change, Limit, Refused, Request, State, Tenant};
use drover_storage::cluster::Slot;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use drover_storage::memory::{Image, Job, Memory, Scheduler};
use drover_storage::{Partition, RealmId, Store as _, StoreError, wait};
use drover_test_host::weald::*;
use drover_wire::id::CallId;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use std::assert_matches;
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc;

const OFFER: u8 = 1;
const BYE: u8 = 4;

pub(super) fn one() -> RealmId {
    RealmId("ws:one".into())
}

/// The workspace [`one`] with group 1, and a connection of its founder.
fn founded(mut w: World) -> (World, Workspace, C) {
    let ws = w.found("ws:one", &[&Device::new(3)], &[group(1)]);
    let c = w.login(&ws.founder, &[group(1)]);
    (w, ws, c)
}

pub(super) fn order(
    w: &mut World,
    order: impl FnOnce(Answered<Tenant>) -> Request,
) -> Result<Tenant, Refused> {
    let (sender, receiver) = mpsc::channel();
    let reply = Box::new(move |answer| drop(sender.send(answer)));
    let (shard, message) = order(reply).into_message(one(), w.config.shards);
    w.post(shard, message);
    w.pump();
    receiver.try_recv().unwrap_or(Err(Refused::Unavailable))
}

pub(super) fn show(w: &mut World) -> Tenant {
    order(w, Request::Show).unwrap()
}

fn state(state: State) -> impl FnOnce(Answered<Tenant>) -> Request {
    move |reply| {
        Request::Change(
            Change {
                state: Some(state),
                limits: Vec::new(),
            },
            reply,
        )
    }
}

pub(super) fn set_limit(w: &mut World, limit: Limit, value: Option<u64>) {
    let change = Change {
        state: None,
        limits: vec![(limit, value)],
    };
    assert_eq!(
        order(w, |reply| Request::Change(change, reply))
            .unwrap()
            .limit(limit),
        value
    );
}

fn save(w: &mut World) {
    w.post(0, EngineMessage::save_totals(None));
    w.pump();
}

fn suspended() -> Got {
    refused_with(Code::RateLimited, 900, &[])
}

fn auth(w: &mut World, ws: &Workspace) -> Got {
    let c = w.open();
    only(w.auth(c, &ws.founder, &[group(1)]))
}

/// Runs the removal for at most this many writes. Returns whether the name is free.
pub(super) fn remove(w: &mut World, writes: usize) -> bool {
    let (generation, left) = (show(w).generation, Cell::new(writes));
    let pause = || {
        left.get()
            .checked_sub(1)
            .map(|n| left.set(n))
            .ok_or(StoreError::NotCommitted)
    };
    let removal = Removal {
        store: &*w.store.inner,
        realm: &one(),
        generation,
        pause: &pause,
        deletes_ranges: false,
    };
    removal.clear().is_ok() && order(w, Request::Free).is_ok()
}

#[test]
fn suspension_closes_and_refuses_without_a_denial_until_it_is_lifted() {
    let (mut w, ws, c) = founded(World::new());
    let invite = w.issue(c, &ws, &record(&ws, 7, 1, &[group(1)]));
    let other = w.found("ws:two", &[], &[group(2)]);
    let bystander = w.login(&other.founder, &[group(2)]);
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    assert_eq!(order(&mut w, state(State::Suspended)), Err(Refused::Unavailable));
    assert_eq!(w.stored(c, group(1), b"a failed change is not in force"), 1);

    assert_eq!(order(&mut w, state(State::Suspended)).unwrap().connections, 0);
    assert_eq!((only(w.got(c)), w.is_open(c)), (suspended(), false));
    assert_eq!(w.stored(bystander, group(2), b"undisturbed"), 1);
    w.restart();
    assert_eq!(auth(&mut w, &ws), suspended());
    let joiner = w.open();
    assert_eq!(
        w.reserve(joiner, &invite, CODE, [1; 16], &Device::new(9)),
        suspended()
    );

    order(&mut w, state(State::Active)).unwrap();
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.subscribe(c, group(1), 0).len(), 2);
    assert!(
        w.records(&one()).iter().all(|(key, _)| key != b"terms"),
        "defaults are not stored"
    );
}

#[test]
fn a_read_only_workspace_reads_and_says_so() {
    let (mut w, ws, c) = founded(World::new());
    let invite = w.issue(c, &ws, &record(&ws, 7, 1, &[group(1)]));
    w.stored(c, group(1), b"before");
    order(&mut w, state(State::ReadOnly)).unwrap();
    let read_only = refused(Code::ServiceReadOnly);
    for write in [
        send(group(1), b"x"),
        handshake(group(1), b"x"),
        wrap(group(1), 1, 1, b"x"),
    ] {
        assert_eq!(w.ask1(c, write), read_only);
    }
    assert_eq!(w.subscribe(c, group(1), 0).len(), 2);
    assert_matches!(auth(&mut w, &ws), Got::AuthAck { write_mode: 1, .. });
    let joiner = w.open();
    assert_eq!(
        w.reserve(joiner, &invite, CODE, [1; 16], &Device::new(9)),
        read_only
    );
    assert!(!w.record_of(&invite.token).is_empty());
}

#[test]
fn byte_limits_replace_the_relays_in_both_directions() {
    let (mut w, ws, c) = founded(World::with(config(|c| c.max_log_bytes = Some(10))));
    set_limit(&mut w, Limit::LogBytes, Some(25));
    w.stored(c, group(1), &[1; 20]);
    for write in [send(group(1), &[2; 6]), handshake(group(1), &[2; 6])] {
        assert_eq!(w.ask1(c, write), limited(Code::LogBudgetExhausted, 0, 25));
    }
    set_limit(&mut w, Limit::IngressBytesPerMinute, Some(3));
    w.restart();
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(
        w.ask1(c, send(group(1), &[3; 4])),
        limited(Code::GroupIngressLimited, 0, 3)
    );
    set_limit(&mut w, Limit::LogBytes, None);
    assert_eq!(
        w.ask1(c, send(group(1), &[4])),
        limited(Code::LogBudgetExhausted, 0, 10)
    );
}

#[test]
fn the_connection_limit_keeps_the_oldest_and_counts_forwarded_ones() {
    let (mut w, ws, first) = founded(World::cluster(2, config(|_| {})));
    let [second, third] = [1, 1].map(|node| {
        w.advance(1);
        w.on_node(node).login(&ws.founder, &[group(1)])
    });
    set_limit(w.on_node(0), Limit::Connections, Some(2));
    let full = limited(Code::RateLimited, 60, 2);
    assert_eq!(only(w.got(third)), full);
    assert_eq!([first, second, third].map(|c| w.is_open(c)), [true, true, false]);
    assert_eq!(auth(w.on_node(1), &ws), full);
    w.hang_up(first);
    assert_matches!(auth(&mut w, &ws), Got::AuthAck { .. });
}

#[test]
fn calls_are_limited_and_only_talking_is_counted() {
    let (mut w, ws, a) = founded(World::new());
    let b = w.login(&ws.founder, &[group(1)]);
    let say = |w: &mut World, c, id, kind| w.ask(c, call(CallId([id; 16]), group(1), kind, b"sdp"));
    set_limit(&mut w, Limit::Calls, Some(1));
    assert_eq!(say(&mut w, a, 1, OFFER), []);
    assert_eq!(say(&mut w, b, 2, OFFER), [limited(Code::RateLimited, 5, 1)]);
    w.advance(5_000);
    assert_eq!(say(&mut w, b, 1, OFFER), [], "an open call can be joined");
    // Both connections are the founder's, so the first has been pinged.
    w.push_pong(a);
    w.pump();
    w.advance(7_000);
    assert_eq!(show(&mut w).totals.call_ms, 7_000);
    w.advance(2_000);
    w.hang_up(b);
    w.advance(5_000);
    say(&mut w, a, 1, BYE);
    assert_eq!(say(&mut w, a, 2, OFFER), []);
    w.advance(120_000);
    assert_eq!(say(&mut w, a, 3, OFFER), [], "an idle call does not count");
    assert_eq!(show(&mut w).totals.call_ms, 9_000);
}

#[test]
fn totals_count_what_passes_and_are_saved_only_when_they_change() {
    let (mut w, ws, writer) = founded(World::new());
    let reader = w.login(&Device::new(3), &[group(1)]);
    w.subscribe(reader, group(1), 0);
    let (before, message) = (show(&mut w).totals, send(group(1), &[7; 1000]));
    w.advance(1_000);
    w.say(writer, message.clone());
    w.say(writer, message.clone());
    let tenant = show(&mut w);
    let totals = tenant.totals;
    assert_eq!((tenant.devices, tenant.connections, totals.envelopes), (2, 2, 1));
    assert_eq!(totals.bytes_in - before.bytes_in, 2 * message.len() as u64);
    assert!((1000..1200).contains(&totals.bytes_out), "{totals:?}");
    assert_eq!(totals.last_active_ms, w.now.wall.as_ms());

    // A save that may have been stored is repeated, and counts nothing twice.
    w.store.fail_next(Kind::Commit, Fault::UnknownKept);
    let commits = w.store.calls(Kind::Commit);
    for _ in 0..4 {
        save(&mut w);
        w.push_ping(reader);
    }
    assert_eq!(w.store.calls(Kind::Commit), commits + 2);
    w.restart();
    assert_eq!(show(&mut w).totals, totals);

    // A shutdown saves even what its last commit adds.
    save(&mut w);
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.subscribe(c, group(1), 0).len(), 2);
    w.hold(Kind::Append);
    w.say(c, send(group(1), b"last"));
    w.drain();
    w.release(Kind::Append);
    assert!(w.drained());
    w.restart();
    let after = show(&mut w).totals;
    assert!(after.envelopes == 2 && after.bytes_out > 2000, "{after:?}");
}

/// Three nodes. Node 1 serves [`one`], and has saved one of its two envelopes.
fn half_saved() -> (World, C) {
    let mut w = World::cluster(3, config(|_| {}));
    w.assign(&one(), 1);
    w.on_node(1);
    let (mut w, _, c) = founded(w);
    w.stored(c, group(1), b"saved");
    save(&mut w);
    w.stored(c, group(1), b"not saved");
    (w, c)
}

#[test]
fn an_envelope_that_is_acknowledged_after_its_slot_has_stopped_is_counted() {
    // The slot goes to another node, or returns.
    for next_owner in [0, 1] {
        let (mut w, c) = half_saved();
        w.hold(Kind::Append);
        w.say(c, send(group(1), b"in flight"));
        w.stop(&one(), 1);
        w.release(Kind::Append);
        assert_eq!(w.got(c)[0].ack_seq(), Some(3));
        w.assign(&one(), next_owner);
        assert_eq!(show(w.on_node(next_owner)).totals.envelopes, 3);
    }
}

#[test]
fn an_envelope_that_the_store_refuses_after_its_slot_has_stopped_is_not_counted() {
    let (mut w, c) = half_saved();
    w.hold(Kind::Append);
    w.say(c, send(group(1), b"in flight"));
    w.stop(&one(), 1);
    w.store.fail_next(Kind::Append, Fault::NotCommitted);
    w.release(Kind::Append);
    w.assign(&one(), 0);
    assert_eq!(show(w.on_node(0)).totals.envelopes, 2);
}

#[test]
fn a_failed_save_is_handed_over_unless_it_may_have_been_written() {
    for fault in [Fault::NotCommitted, Fault::UnknownKept] {
        for fails_before_the_stop in [false, true] {
            let (mut w, _) = half_saved();
            w.hold(Kind::Commit);
            w.store.fail_next(Kind::Commit, fault);
            save(&mut w);
            if fails_before_the_stop {
                w.release(Kind::Commit);
            }
            w.stop(&one(), 1);
            w.release(Kind::Commit);
            w.assign(&one(), 0);
            assert_eq!(show(w.on_node(0)).totals.envelopes, 2);
        }
    }
}

#[test]
fn totals_pass_through_an_owner_that_stops_while_it_loads_the_workspace() {
    let (mut w, _) = half_saved();
    w.stop(&one(), 1);
    w.hold(Kind::Load);
    w.assign(&one(), 0);
    w.stop(&one(), 0);
    w.release(Kind::Load);
    w.assign(&one(), 2);
    assert_eq!(show(w.on_node(2)).totals.envelopes, 2);
}

#[test]
fn a_handover_keeps_its_slot_busy_and_is_repeated_if_it_did_not_arrive() {
    let (mut w, _) = half_saved();
    w.stop(&one(), 1);

    // The former owner learns of the new map first, so its first RPC finds nobody who serves the slot.
    w.hold_letters = true;
    w.assign(&one(), 2);
    assert_eq!(w.busy_slots(1), [Slot::of(&one())]);
    w.hold_letters = false;
    w.pump();
    assert_eq!(w.busy_slots(1), []);
    assert_eq!(show(w.on_node(2)).totals.envelopes, 2);
}

#[test]
fn unsaved_totals_follow_a_workspace_to_its_next_owner() {
    let (mut w, _) = half_saved();
    let totals = show(&mut w).totals;
    w.stop(&one(), 1);
    w.assign(&one(), 0);
    assert_eq!(order(&mut w, Request::Show), Err(Refused::Unavailable));
    assert_eq!(show(w.on_node(0)).totals, totals);
}

#[test]
fn an_unused_workspace_is_read_once_and_not_kept_in_memory() {
    let (mut w, _, c) = founded(World::new());
    w.stored(c, group(1), &[1; 100]);
    w.restart();
    let first = show(&mut w);
    let reads = [Kind::Load, Kind::Get].map(|kind| w.store.calls(kind));
    assert_eq!((show(&mut w), first.report.log_bytes), (first, 100));
    assert_eq!([Kind::Load, Kind::Get].map(|kind| w.store.calls(kind)), reads);
    set_limit(&mut w, Limit::MediaBytes, Some(5));
    assert_eq!(show(&mut w).limit(Limit::MediaBytes), Some(5));
    assert_eq!(w.metrics[0].log_bytes.get(), 0);
}

#[test]
fn a_deletion_survives_crashes_and_leaves_only_its_group_ids_taken() {
    let push = Push {
        register_url: "https://ringer.example".into(),
        coalesce_ms: 0,
    };
    let (mut w, ws, c) = founded(World::with(config(|c| c.push = Some(push))));
    let register = Wake::Register {
        handle: [5; 16],
        categories: 1,
        expires_at_ms: w.now.wall.as_ms() + DAY_MS,
    };
    assert_matches!(w.ask1(c, frame(&Frame::Wake(register))), Got::Registered(_));
    assert_eq!(w.ask1(c, wrap(group(1), 1, 1, b"x")), wrapped(1));
    assert_eq!(w.ask1(c, keys_publish(&[b"package"])), Got::Published(1));
    w.issue(c, &ws, &record(&ws, 7, 1, &[group(1)]));
    w.fill(c, group(1), 4500);
    w.stored_handshake(c, group(1), b"commit");
    save(&mut w);

    let last = order(&mut w, Request::Delete).unwrap();
    assert_eq!((last.state(), last.totals.envelopes), (State::Deleting, 4500));
    assert_eq!((only(w.got(c)), w.is_open(c)), (suspended(), false));
    let mut writes = 0;
    while !remove(&mut w, writes) {
        w.restart();
        let marks = w.store.inner.directory(DirectoryKind::Realm).unwrap();
        assert_eq!(only(marks).value, removal::DELETING);
        assert_eq!(order(&mut w, state(State::Active)), Err(Refused::Deleting));
        assert!(!w.admits(&ws.founder, &[group(1)]));
        writes += 1;
    }

    assert_eq!(order(&mut w, Request::Show), Err(Refused::Gone));
    let store = w.store.inner.clone();
    assert_eq!(
        wait(|done| store.partitions("ws:".into(), None, 9, done)),
        Ok(Vec::new())
    );
    assert_eq!(wait(|done| store.usage(one(), done)), Ok(0));
    let streams = wait(|done| store.streams(None, None, 9, done)).unwrap();
    assert!(streams.iter().all(|stream| stream.is_empty), "{streams:?}");
    let names = DirectoryKind::ALL
        .map(|kind| store.directory(kind).unwrap())
        .concat();
    assert!(
        names.iter().all(|name| removal::is_placeholder(&name.realm)),
        "{names:?}"
    );
}

#[test]
fn a_removal_frees_the_tag_of_a_wrap_whose_commit_has_failed() {
    let (mut w, _, c) = founded(World::new());
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    assert_retry(&w.ask1(c, wrap(group(1), 1, 1, b"x")), Code::Backpressure);
    let tags = || w.store.inner.directory(DirectoryKind::WrapTag).unwrap().len();
    assert_eq!(tags(), 1);

    removal::remove(&*w.store.inner, &one()).unwrap();
    assert_eq!(tags(), 0);
}

/// A store that takes no further write after this many.
struct Crashing(Memory, AtomicUsize);

impl Scheduler for Crashing {
    fn schedule(&self, job: Job) {
        let take = || self.1.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        if job.is_write && take().is_err() {
            job.run(None, None)()
        } else {
            self.0.schedule(job)
        }
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.0.with_image(f)
    }
}

#[test]
fn no_crash_of_a_removal_frees_a_group_id() {
    let ids = Vec::from_iter((1..=40).map(|n| DirectoryKey {
        kind: DirectoryKind::Group,
        name: vec![n; 32],
    }));
    for writes in 0.. {
        let store = Memory::default();
        wait(|done| store.claim(Partition::main(one()), ids.clone(), done)).unwrap();
        let has_ended = removal::remove(&Crashing(store.clone(), writes.into()), &one()).is_ok();
        removal::remove(&store, &one()).unwrap();
        let names = store.directory(DirectoryKind::Group).unwrap();
        let retired = names.iter().filter(|name| removal::is_placeholder(&name.realm));
        assert_eq!(retired.count(), ids.len(), "after {writes} writes");
        if has_ended {
            break;
        }
    }
}

/// In the cluster, the name returns on a node that served the first workspace and did not see its deletion.
#[test]
fn a_new_workspace_of_the_same_name_inherits_nothing() {
    for nodes in [1, 2] {
        let (mut w, ws, c) = founded(match nodes {
            1 => World::new(),
            _ => World::cluster(nodes, config(|_| {})),
        });
        w.stored(c, group(1), b"old");
        set_limit(&mut w, Limit::LogBytes, Some(3));
        let move_to = |w: &mut World, node| {
            if nodes > 1 {
                w.assign(&one(), node);
                w.on_node(node);
            }
        };
        move_to(&mut w, 1);
        order(&mut w, Request::Delete).unwrap();
        assert!(remove(&mut w, usize::MAX));
        if nodes > 1 {
            w.on_node(0);
        }
        assert_eq!(auth(&mut w, &ws), refused(Code::WriterNotInAccessSet));
        move_to(&mut w, 0);

        let new = w.found("ws:one", &[], &[group(2)]);
        let c = w.login(&new.founder, &[group(2), group(1)]);
        assert!(w.ask1(c, send(group(1), b"new")).code().is_some());
        w.stored(c, group(2), b"more than the old limit");
        let tenant = show(&mut w);
        assert_eq!((tenant.report.groups, tenant.totals.envelopes), (1, 1));
    }
}

#[test]
fn no_totals_are_saved_after_a_mark_whose_outcome_was_unknown() {
    let (mut w, _, _) = founded(World::new());
    w.store.fail_next(Kind::Commit, Fault::UnknownKept);
    assert_eq!(order(&mut w, Request::Delete), Err(Refused::Unavailable));
    assert_eq!(show(&mut w).state(), State::Deleting);
    let commits = w.store.calls(Kind::Commit);
    save(&mut w);
    assert_eq!(w.store.calls(Kind::Commit), commits);
}

#[test]
fn a_write_that_a_deletion_discards_is_not_acknowledged() {
    let (mut w, _, c) = founded(World::new());
    w.stored(c, group(1), b"first");
    w.hold(Kind::Append);
    w.say(c, send(group(1), b"in flight"));
    w.say(c, send(group(1), b"not yet submitted"));
    order(&mut w, Request::Delete).unwrap();
    assert_eq!(
        order(&mut w, Request::Show),
        Err(Refused::Unavailable),
        "the removal must wait"
    );
    w.release(Kind::Append);
    let got = Vec::from_iter(w.got(c).iter().map(|got| got.ack_seq().ok_or(got.code())));
    assert_eq!(
        got,
        [Ok(2), Err(Some(Code::Backpressure)), Err(Some(Code::RateLimited))]
    );
}
