//! WAKE: registrations, and whom an event wakes (docs/protocol/wake.md).

mod receipts;

use super::access::give_grant;
use bytes::Bytes;
use drover_engine::Config;
use drover_engine::core::EngineMessage;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::weald::config::Push;
use drover_engine::weald::wake::{Category, WakeHandle};
use drover_storage::RealmId;
use drover_storage::control::DirectoryKind;
use drover_test_host::weald::*;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

const HOUR_MS: u64 = 3_600_000;
const WINDOW_MS: u64 = 2_000;
const URL: &str = "https://ringer.example/v1/handles";
const MALFORMED: Code = Code::PushHandleMalformed;
/// Category bits.
const MESSAGE: u8 = 1;
const CALL: u8 = 2;
const HANDSHAKE: u8 = 4;

fn with_push() -> Config {
    config(|c| {
        c.push = Some(Push {
            register_url: URL.into(),
            coalesce_ms: WINDOW_MS,
        });
    })
}

fn handle(n: u8) -> [u8; 16] {
    [n; 16]
}

fn register(n: u8, categories: u8, expires_at_ms: u64) -> Bytes {
    frame(&Frame::Wake(Wake::Register {
        handle: handle(n),
        categories,
        expires_at_ms,
    }))
}

fn clear() -> Bytes {
    frame(&Frame::Wake(Wake::Clear))
}

fn query() -> Bytes {
    frame(&Frame::Wake(Wake::Query))
}

/// Handles of a realm in its records and in the directory; the two must agree.
#[track_caller]
fn stored(w: &World, realm: &RealmId) -> Vec<u8> {
    let records = w.records(realm);
    let mut rows: Vec<u8> = (records.iter())
        .filter(|(key, _)| key.starts_with(b"wake/"))
        // 84 50 and the handle.
        .map(|(_, value)| value[2])
        .collect();
    rows.sort_unstable();
    let entries = w.store.inner.directory(DirectoryKind::WakeHandle).unwrap();
    let mut names: Vec<u8> = (entries.iter())
        .filter(|entry| entry.realm == *realm)
        .map(|entry| entry.key.name[0])
        .collect();
    names.sort_unstable();
    assert_eq!(rows, names, "the directory says the same");
    rows
}

/// A workspace with push on: the founder, connected, and these members.
fn founded(members: &[&Device]) -> (World, Workspace, C) {
    let mut w = World::with(with_push());
    let ws = w.found("ws:one", members, &[group(1)]);
    let c = w.login(&ws.founder.clone(), &[group(1)]);
    (w, ws, c)
}

/// Registers the device, which then disconnects.
#[track_caller]
fn registered(w: &mut World, device: &Device, n: u8, categories: u8) {
    let expires_at_ms = w.now.wall.as_ms() + DAY_MS;
    let c = w.login(device, &[group(1)]);
    assert_eq!(
        w.ask1(c, register(n, categories, expires_at_ms)),
        Got::Registered(expires_at_ms)
    );
    w.hang_up(c);
}

/// The wakes since the last call, with their categories.
fn woken(w: &mut World) -> Vec<(u8, Category)> {
    let wakes = w.wakes();
    wakes
        .iter()
        .map(|wake| (wake.handle.0[0], wake.category))
        .collect()
}

#[test]
fn only_a_new_handle_changes_the_directory() {
    let member = Device::new(5);
    let (mut w, _ws, _founder) = founded(&[&member]);
    for (handle, changes) in [(1, 1), (1, 0), (2, 2)] {
        let before = w.store.directory_changes();
        registered(&mut w, &member, handle, 1);
        assert_eq!(w.store.directory_changes() - before, changes);
        assert_eq!(stored(&w, &RealmId("ws:one".into())), [handle]);
    }
}

/// A registration is stored, its expiry is echoed, and a later one replaces it. A handle that another device holds is
/// refused and stays with its holder, in this workspace or in one on another shard.
#[test]
fn a_handle_is_held_once_in_the_whole_relay() {
    for shards in [1, 2] {
        let mut w = World::with(Config {
            shards,
            ..with_push()
        });
        let member = Device::new(5);
        let one = w.found("ws:one", &[&member], &[group(1)]);
        let shard = |name: &str| drover_engine::core::shard_of(&RealmId(name.into()), shards);
        let elsewhere = (0..9)
            .map(|n| format!("ws:other{n}"))
            .find(|name| shards == 1 || shard(name) != shard("ws:one"))
            .expect("names differ in their shards");
        let two = w.found_by(&elsewhere, &Device::new(3), &Device::new(4), &[], &[group(2)]);
        let at = w.now.wall.as_ms() + DAY_MS;
        let a = w.login(&one.founder, &[group(1)]);
        assert_eq!(w.ask1(a, register(1, MESSAGE, at)), Got::Registered(at));
        assert_eq!(stored(&w, &one.minted.realm), [1]);
        let b = w.login(&member, &[group(1)]);
        let c = w.login(&two.founder, &[group(2)]);
        w.push(b, register(1, MESSAGE, at));
        w.push(c, register(1, MESSAGE, at));
        w.pump();
        let (here, there) = (w.take_all(b), w.take_all(c));
        assert_eq!(here, there, "the refusal does not reveal the holder");
        assert_eq!(Got::of(&only(here)), refused(MALFORMED));
        assert_eq!(stored(&w, &one.minted.realm), [1]);
        assert!(stored(&w, &two.minted.realm).is_empty());
        // Re-registering the same handle works, and replacing it frees the old one.
        assert_eq!(w.ask1(a, register(1, CALL, at + 1)), Got::Registered(at + 1));
        assert_eq!(w.ask1(a, register(2, CALL, at)), Got::Registered(at));
        assert_eq!(stored(&w, &one.minted.realm), [2]);
        assert_eq!(w.ask1(c, register(1, MESSAGE, at)), Got::Registered(at));
        assert_eq!(stored(&w, &two.minted.realm), [1]);
        // And all of it is still so after a restart.
        w.restart();
        let b = w.login(&member, &[group(1)]);
        assert_eq!(w.ask1(b, register(2, MESSAGE, at)), refused(MALFORMED));
        assert_eq!(w.ask1(b, register(1, MESSAGE, at)), refused(MALFORMED));
    }
}

/// An expiry in the past, or more than 30 days and 5 minutes ahead, is refused and nothing is stored.
#[test]
fn expiry_lies_ahead_but_not_too_far() {
    let (mut w, ws, c) = founded(&[]);
    let now = w.now.wall.as_ms();
    let (month, slack) = (30 * DAY_MS, 5 * 60_000);
    let year_9999 = 253_370_764_800_000;
    for at in [now, now - 1, 0, now + month + slack + 1, year_9999, u64::MAX] {
        assert_eq!(w.ask1(c, register(1, MESSAGE, at)), refused(MALFORMED), "{at}");
    }
    assert!(stored(&w, &ws.minted.realm).is_empty());
    for at in [now + 1, now + month, now + month + slack] {
        assert_eq!(w.ask1(c, register(1, MESSAGE, at)), Got::Registered(at));
    }
    assert_eq!(stored(&w, &ws.minted.realm), [1]);
}

/// A device may attempt five registrations per hour over all its sockets, whatever their outcome. Each attempt counts for
/// one hour. Other devices and other frames are unaffected.
#[test]
fn five_registrations_in_an_hour() {
    let member = Device::new(5);
    let (mut w, ws, c) = founded(&[&member]);
    registered(&mut w, &member, 9, MESSAGE);
    let at = w.now.wall.as_ms() + DAY_MS;
    let limit = limited(Code::PushRegistrationRate, 3600, 5);
    // Registrations refused for their expiry do not count as attempts.
    for _ in 0..6 {
        assert_eq!(w.ask1(c, register(1, MESSAGE, 1)), refused(MALFORMED));
    }
    assert_eq!(w.ask1(c, register(1, MESSAGE, at)), Got::Registered(at));
    w.advance(60_000);
    assert_eq!(
        w.ask1(c, register(9, MESSAGE, at)),
        refused(MALFORMED),
        "held: charged"
    );
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    assert_retry(&w.ask1(c, register(1, MESSAGE, at)), Code::PushBackpressure);
    for _ in 0..2 {
        assert_eq!(w.ask1(c, register(1, MESSAGE, at)), Got::Registered(at));
    }
    assert_eq!(w.ask1(c, register(1, MESSAGE, at)), limit);
    assert_eq!(w.ask1(c, clear()), Got::Cleared);
    assert_eq!(w.ask1(c, query()), Got::Capability(true));
    w.hang_up(c);
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(
        w.ask1(c, register(1, MESSAGE, at)),
        limit,
        "a new socket is no new principal"
    );
    let d = w.login(&member, &[group(1)]);
    assert_eq!(w.ask1(d, register(9, MESSAGE, at)), Got::Registered(at));
    w.hang_up(c);
    w.advance(HOUR_MS - 60_000 - 1);
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.ask1(c, register(1, MESSAGE, at)), limit);
    w.advance(1);
    assert_eq!(
        w.ask1(c, register(1, MESSAGE, at)),
        Got::Registered(at),
        "the first one's hour is over"
    );
    assert_eq!(
        w.ask1(c, register(1, MESSAGE, at)),
        limit,
        "the other four still count"
    );
    assert!(w.is_open(c));
}

/// Clear has the same answer with and without a row, and Query needs no store. With push off only Query succeeds, and the
/// expiry is checked first.
#[test]
fn clear_and_query() {
    let (mut w, ws, c) = founded(&[]);
    let at = w.now.wall.as_ms() + DAY_MS;
    w.ask(c, register(1, MESSAGE, at));
    w.push(c, clear());
    w.push(c, clear());
    w.pump();
    let answers = w.take_all(c);
    assert_eq!(
        answers,
        [
            frame(&Frame::Wake(Wake::Cleared)),
            frame(&Frame::Wake(Wake::Cleared))
        ]
    );
    assert!(stored(&w, &ws.minted.realm).is_empty());

    w.store
        .down(&[Kind::Commit, Kind::Claim, Kind::Load], Fault::NotCommitted);
    w.say(c, query());
    let capability = Wake::Capability {
        enabled: true,
        register_url: URL,
    };
    assert_eq!(w.take_all(c), [frame(&Frame::Wake(capability))]);
    assert_retry(&w.ask1(c, clear()), Code::PushBackpressure);
    assert_retry(&w.ask1(c, register(1, MESSAGE, at)), Code::PushBackpressure);
    assert!(w.is_open(c));
    w.store.up();
    assert_eq!(
        w.ask1(c, register(1, MESSAGE, at)),
        Got::Registered(at),
        "nothing of the failure is left"
    );

    w.restart_with(|config| config.push = None);
    let c = w.login(&ws.founder, &[group(1)]);
    w.say(c, query());
    let off = Wake::Capability {
        enabled: false,
        register_url: "",
    };
    assert_eq!(w.take_all(c), [frame(&Frame::Wake(off))]);
    let not_configured = refused(Code::PushNotConfigured);
    assert_eq!(w.ask1(c, register(1, MESSAGE, at)), not_configured);
    assert_eq!(w.ask1(c, clear()), not_configured);
    assert_eq!(w.ask1(c, register(1, MESSAGE, 1)), refused(MALFORMED));
    assert_eq!(
        stored(&w, &ws.minted.realm),
        [1],
        "registrations survive while push is off"
    );
    w.stored(c, group(1), b"x");
    assert_eq!(woken(&mut w), [], "no work at all");
}

/// After a commit with an unknown outcome the workspace is reloaded to learn the result.
#[test]
fn an_unknown_outcome_is_read_back() {
    for (fault, kept) in [(Fault::UnknownKept, true), (Fault::UnknownLost, false)] {
        let (mut w, ws, c) = founded(&[]);
        let at = w.now.wall.as_ms() + DAY_MS;
        w.store.fail_next(Kind::Commit, fault);
        let got = w.ask(c, register(1, MESSAGE, at));
        assert_retry(&got[0], Code::PushBackpressure);
        assert_retry(&got[1], Code::Failover);
        assert!(!w.is_open(c));
        let writer = w.login(&ws.recovery, &[group(1)]);
        w.stored(writer, group(1), b"x");
        let want: &[_] = if kept { &[(1, Category::Message)] } else { &[] };
        assert_eq!(woken(&mut w), want);
    }
}

/// A write that becomes durable after its workspace was unloaded is acknowledged and wakes devices, unless the workspace
/// cannot be reloaded.
#[test]
fn a_commit_wakes_although_its_workspace_was_dropped() {
    for (is_read, want) in [(true, &[(1, Category::Message)][..]), (false, &[])] {
        let member = Device::new(5);
        let (mut w, ws, c) = founded(&[&member]);
        registered(&mut w, &member, 1, MESSAGE);
        let other = w.login(&ws.recovery, &[group(1)]);
        w.hold(Kind::Append);
        w.say(c, send(group(1), b"x"));
        let at = w.now.wall.as_ms() + DAY_MS;
        w.store.fail_next(Kind::Commit, Fault::UnknownLost);
        let got = w.ask(other, register(2, CALL, at));
        assert_retry(&got[1], Code::Failover);
        assert_eq!(woken(&mut w), [], "nothing is stored yet");
        if !is_read {
            w.store.fail_next(Kind::Load, Fault::NotCommitted);
        }
        w.release(Kind::Append);
        assert_eq!(w.got(c)[0].ack_seq(), Some(1));
        assert_eq!(woken(&mut w), want);
        // The wake happens once; none is left pending after the reload.
        w.advance(WINDOW_MS);
        let back = w.login(&ws.founder, &[group(1)]);
        assert_eq!(woken(&mut w), []);
        w.stored(back, group(1), b"y");
        assert_eq!(woken(&mut w), [(1, Category::Message)]);
    }
}

/// A relay-only form closes the session, as does any form before `Ready`.
#[test]
fn wake_is_for_ready_sessions_and_upward_forms() {
    let (mut w, _, _) = founded(&[]);
    for upward in [
        Wake::Registered { expires_at_ms: 1 },
        Wake::Cleared,
        Wake::Capability {
            enabled: false,
            register_url: "",
        },
    ] {
        let c = w.login(&Device::new(1), &[group(1)]);
        assert_eq!(
            w.ask1(c, frame(&Frame::Wake(upward))),
            refused(Code::MalformedHeader)
        );
        assert_eq!(w.closed(c), Some((CloseHow::Flush, CloseReason::Protocol)));
    }
    for early in [query(), clear(), register(1, MESSAGE, w.now.wall.as_ms() + 1)] {
        let c = w.open();
        w.connect(c, 4, &[group(1)]);
        assert_eq!(w.ask1(c, early), refused(Code::MalformedHeader));
        assert!(!w.is_open(c));
    }
}

/// Offline devices with the bit set are woken once per burst, in the order of their entries, even if they never named the
/// group. Connected devices and those that masked the bit out are not woken.
#[test]
fn absent_members_are_woken_once_for_a_burst() {
    let members: Vec<Device> = (10..16).map(Device::new).collect();
    let (mut w, ws, c) = founded(&members.iter().collect::<Vec<_>>());
    for (n, mask) in [(0, 7), (1, MESSAGE), (2, HANDSHAKE), (3, CALL), (4, 7)] {
        registered(&mut w, &members[n], n as u8, mask);
    }
    let stays = w.login(&members[4], &[group(1)]);
    w.fill(c, group(1), 50);
    w.stored(c, group(1), b"and one more");
    let mut want = [0, 1];
    want.sort_unstable_by_key(|n| members[usize::from(*n)].entry(&ws.salt));
    let message = |n: u8| (n, Category::Message);
    assert_eq!(woken(&mut w), want.map(message));
    assert_eq!(w.stored(c, group(1), b"and one more"), 51, "a duplicate");
    w.advance(WINDOW_MS);
    w.stored(c, group(1), b"and one more");
    assert_eq!(woken(&mut w), [], "a duplicate is no event");
    w.ask(
        c,
        send_envelope(&{
            let mut bad = envelope(group(1), b"bad").0;
            *bad.last_mut().unwrap() ^= 1;
            bad
        }),
    );
    assert_eq!(woken(&mut w), [], "a refusal neither");

    w.stored_handshake(c, group(1), b"commit");
    let handshake = |n: u8| (n, Category::Handshake);
    let mut want = [0, 2];
    want.sort_unstable_by_key(|n| members[usize::from(*n)].entry(&ws.salt));
    assert_eq!(woken(&mut w), want.map(handshake));
    w.advance(WINDOW_MS);
    w.stored_handshake(c, group(1), b"commit");
    assert_eq!(woken(&mut w), [], "a duplicate is no event");

    // A device that disconnects after an event is woken at once by the next. One that connects is not woken.
    w.stored(c, group(1), b"a");
    assert_eq!(woken(&mut w).len(), 2);
    w.hang_up(stays);
    let back = w.login(&members[0], &[group(1)]);
    w.stored(c, group(1), b"b");
    assert_eq!(woken(&mut w), [message(4)]);
    w.hang_up(back);
    w.advance(WINDOW_MS);
    w.stored(c, group(1), b"c");
    assert_eq!(woken(&mut w).len(), 3);
}

/// An expired row wakes nobody.
#[test]
fn an_expired_registration_wakes_nobody() {
    let member = Device::new(5);
    let (mut w, _, c) = founded(&[&member]);
    let m = w.login(&member, &[group(1)]);
    let at = w.now.wall.as_ms() + 10_000;
    w.ask(m, register(1, MESSAGE, at));
    w.hang_up(m);
    w.advance(9_999);
    w.stored(c, group(1), b"a");
    assert_eq!(woken(&mut w), [(1, Category::Message)]);
    w.advance(WINDOW_MS);
    w.stored(c, group(1), b"b");
    assert_eq!(woken(&mut w), []);
}

/// The set that drops an entry deletes its row in the same commit, or not at all; its handle is free then, and being a
/// member again does not bring it back.
#[test]
fn a_removal_takes_the_registration_with_it() {
    let (a, b) = (Device::new(5), Device::new(6));
    let (mut w, mut ws, c) = founded(&[&a, &b]);
    registered(&mut w, &a, 1, MESSAGE);
    registered(&mut w, &b, 2, MESSAGE);
    let without = ws.removing(&[&a]).by(&ws.founder);
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    assert_retry(&w.publish(c, &without), Code::Backpressure);
    assert_eq!(stored(&w, &ws.minted.realm), [1, 2]);
    w.hold(Kind::Commit);
    w.push(c, access(&without.encode()));
    w.pump();
    assert_eq!(w.waiting(Kind::Commit), 1);
    w.release(Kind::Commit);
    assert_eq!(w.got(c), [Got::Access(without.digest().0.to_vec())]);
    ws.head = without;
    assert_eq!(stored(&w, &ws.minted.realm), [2]);
    w.stored(c, group(1), b"x");
    assert_eq!(woken(&mut w), [(2, Category::Message)]);
    let again = ws.adding(&[&a]).by(&ws.founder);
    w.accept(c, &mut ws, again);
    w.advance(WINDOW_MS);
    w.stored(c, group(1), b"y");
    assert_eq!(woken(&mut w), [(2, Category::Message)]);
    registered(&mut w, &b, 1, MESSAGE);
    assert_eq!(stored(&w, &ws.minted.realm), [1]);
}

/// A registration queued behind the set that removes its device has no effect.
#[test]
fn a_removed_device_registers_nothing() {
    let member = Device::new(5);
    let (mut w, ws, c) = founded(&[&member]);
    let m = w.login(&member, &[group(1)]);
    let without = ws.removing(&[&member]).by(&ws.founder);
    w.hold(Kind::Commit);
    w.say(c, access(&without.encode()));
    let expires_at_ms = w.now.wall.as_ms() + DAY_MS;
    w.say(m, register(1, MESSAGE, expires_at_ms));
    w.release(Kind::Commit);
    assert_eq!(w.closed(m), Some((CloseHow::Evict, CloseReason::Evicted)));
    assert_eq!(w.take_all(m), [] as [Bytes; 0]);
    assert!(stored(&w, &ws.minted.realm).is_empty());
}

/// A device admitted by a grant may register, and is woken once a set contains it.
#[test]
fn a_provisional_device_is_woken_once_it_is_in_the_set() {
    let guest = Device::new(7);
    let (mut w, mut ws, c) = founded(&[]);
    w.hang_up(c);
    let expires_ms = w.now.wall.as_ms() + DAY_MS;
    give_grant(&mut w, &ws, &guest, expires_ms, None);
    registered(&mut w, &guest, 1, MESSAGE);
    let c = w.login(&ws.founder, &[group(1)]);
    w.stored(c, group(1), b"a");
    assert_eq!(woken(&mut w), []);
    let with = ws.adding(&[&guest]).by(&ws.founder);
    w.accept(c, &mut ws, with);
    w.stored(c, group(1), b"b");
    assert_eq!(woken(&mut w), [(1, Category::Message)]);
}

/// Traffic of one workspace wakes nobody of another.
#[test]
fn workspaces_do_not_wake_each_other() {
    let member = Device::new(5);
    let (mut w, _, _) = founded(&[&member]);
    registered(&mut w, &member, 1, 7);
    let two = w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(2)]);
    let c = w.login(&two.founder, &[group(2)]);
    w.stored(c, group(2), b"x");
    w.stored_handshake(c, group(2), b"x");
    assert_eq!(woken(&mut w), []);
}

/// Nothing that was not made durable wakes anybody.
#[test]
fn a_failed_commit_wakes_nobody() {
    let member = Device::new(5);
    let (mut w, _, c) = founded(&[&member]);
    registered(&mut w, &member, 1, 7);
    w.hold(Kind::Append);
    w.say(c, send(group(1), b"x"));
    assert_eq!(woken(&mut w), [], "not before it is durable");
    w.fail_one(Kind::Append, Fault::NotCommitted);
    w.release(Kind::Append);
    assert_retry(&only(w.got(c)), Code::Backpressure);
    assert_eq!(woken(&mut w), []);
    w.stored(c, group(1), b"x");
    assert_eq!(woken(&mut w), [(1, Category::Message)]);
}

/// Without a coalescing window, each event causes a wake.
#[test]
fn without_a_window_each_event_wakes() {
    let member = Device::new(5);
    let mut w = World::with(config(|c| {
        c.push = Some(Push {
            register_url: URL.into(),
            coalesce_ms: 0,
        });
    }));
    let ws = w.found("ws:one", &[&member], &[group(1)]);
    registered(&mut w, &member, 1, 7);
    let c = w.login(&ws.founder, &[group(1)]);
    for n in 0..3 {
        w.stored(c, group(1), &distinct(n));
    }
    assert_eq!(woken(&mut w), [(1, Category::Message); 3]);
}

/// A handle that the ringer does not know is deleted, on any shard and whether or not its workspace is loaded. Other
/// handles stay, as does one that has moved since.
#[test]
fn a_handle_that_the_ringer_does_not_know_is_deleted() {
    let member = Device::new(5);
    let mut w = World::with(Config {
        shards: 2,
        ..with_push()
    });
    let ws = w.found("ws:one", &[&member], &[group(1)]);
    let realm = ws.minted.realm.clone();
    registered(&mut w, &member, 1, 7);
    registered(&mut w, &ws.founder, 2, 7);
    let forget = |w: &mut World, n: u8| {
        let (shard, message) = EngineMessage::forget_handle(realm.clone(), WakeHandle(handle(n)), 2);
        assert_eq!(shard, drover_engine::core::shard_of(&realm, 2));
        w.post(shard, message);
        w.pump();
    };
    forget(&mut w, 9);
    assert_eq!(stored(&w, &realm), [1, 2]);
    forget(&mut w, 1);
    assert_eq!(stored(&w, &realm), [2]);
    registered(&mut w, &member, 3, 7);
    w.restart();
    forget(&mut w, 2);
    assert_eq!(stored(&w, &realm), [3]);
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    forget(&mut w, 3);
    assert_eq!(stored(&w, &realm), [3], "a failure leaves it for the next time");
}

/// Registering is served in maintenance.
#[test]
fn read_only_still_registers() {
    let (mut w, ws, _) = founded(&[]);
    w.restart_with(|config| config.read_only = true);
    let c = w.login(&ws.founder, &[group(1)]);
    let at = w.now.wall.as_ms() + DAY_MS;
    assert_eq!(w.ask1(c, register(1, MESSAGE, at)), Got::Registered(at));
    assert_eq!(w.ask1(c, clear()), Got::Cleared);
}

/// Everything that is logged, rendered.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<String>>);

impl tracing::field::Visit for Log {
    fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
        let _ = write!(self.0.lock().unwrap(), " {field}={value:?}");
    }
}

impl tracing::Subscriber for Log {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, span: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        span.record(&mut self.clone());
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, values: &tracing::span::Record<'_>) {
        values.record(&mut self.clone());
    }
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        event.record(&mut self.clone());
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

/// No log line at any level shows a handle, and the ACCESS answer is the same with and without registrations.
#[test]
fn handles_stay_out_of_logs_and_answers() {
    let log = Log::default();
    // With only one subscriber, a line that another test's thread reaches first would be disabled for all threads.
    let _second = tracing::Dispatch::new(Log::default());
    tracing::subscriber::with_default(log.clone(), || {
        let member = Device::new(5);
        let (mut w, _, c) = founded(&[&member]);
        let before = w.ask(c, access(&[]));
        registered(&mut w, &member, 0xab, 7);
        w.store.fail_next(Kind::Commit, Fault::UnknownLost);
        let m = w.login(&member, &[group(1)]);
        w.ask(m, register(0xcd, 7, w.now.wall.as_ms() + 1));
        let c = w.login(&Device::new(1), &[group(1)]);
        w.ask(c, register(0xab, 7, w.now.wall.as_ms() + 1));
        w.store.fail_next(Kind::Append, Fault::NotCommitted);
        w.ask(c, send(group(1), b"x"));
        w.stored(c, group(1), b"y");
        assert_eq!(woken(&mut w), [(0xab, Category::Message)]);
        assert_eq!(w.ask(c, access(&[])), before);
    });
    let log = log.0.lock().unwrap();
    assert!(log.contains("commit"), "something was logged: {log}");
    for shown in ["abab", "cdcd", "171, 171", "205, 205", "ABAB"] {
        assert!(!log.contains(shown), "{log}");
    }
}

/// Every group of a workspace wakes all of it, whoever named which.
#[test]
fn groups_of_a_workspace_share_their_registrations() {
    let member = Device::new(5);
    let (mut w, ws, c) = founded(&[&member]);
    registered(&mut w, &member, 1, 7);
    w.hang_up(c);
    let other: GroupId = group(77);
    let c = w.login(&ws.founder, &[group(1), other]);
    w.stored(c, other, b"x");
    assert_eq!(woken(&mut w), [(1, Category::Message)]);
}
