//! The collector deletes expired records and only counts old envelopes (docs/protocol/retention.md).

use bytes::Bytes;
use drover_engine::Config;
use drover_engine::weald::code;
use drover_engine::weald::collector::{Collected, Overdue};
use drover_engine::weald::config::Push;
use drover_storage::RealmId;
use drover_storage::control::{ControlBatch, DirectoryKind, Write};
use drover_test_host::weald::*;
use drover_wire::id::{Hash, PublicKey, Signature, Token, WrapTag};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Keys, Wake};
use drover_wire::weald::invite::Record;
use drover_wire::weald::invite_admin;
use drover_wire::weald::join;
use drover_wire::weald::wrap::Wrap;
use std::assert_matches;
use std::sync::mpsc::TryRecvError;

const MINUTE_MS: u64 = 60_000;
const CODE: &str = "28T5-CY4T-QKFF";
/// The result of a pass that finds nothing.
const NOTHING: Collected = Collected {
    scopes: 0,
    blobs_deleted: 0,
    bytes_released: 0,
    multipart_aborted: 0,
    push_handles_dropped: 0,
    recovery_wraps_dropped: 0,
    handoffs_dropped: 0,
    key_packages_expired: 0,
    invite_seats_released: 0,
    invites_expired: 0,
    storage_listings: 0,
    storage_listing_suppressed: false,
    retention_overdue: Overdue {
        envelopes: 0,
        workspaces: 0,
        oldest_days: 0,
    },
    steps_failed: 0,
    unrecorded_bytes: None,
};

/// A configuration in which no scheduled pass interferes with a test.
fn quiet() -> Config {
    config(|c| {
        c.janitor_interval_ms = u64::MAX;
        c.push = Some(Push {
            register_url: "https://ringer.example/v1/handles".into(),
            coalesce_ms: 2_000,
        });
    })
}

fn founded(members: &[&Device]) -> (World, Workspace, C) {
    let mut w = World::with(quiet());
    let ws = w.found("ws:one", members, &[group(1)]);
    let c = w.login(&ws.founder.clone(), &[group(1)]);
    (w, ws, c)
}

/// Advances to a later time, by which idle sockets have closed.
fn later(w: &mut World, ms: u64) {
    w.now.wall += ms;
}

fn register(w: &mut World, c: C, n: u8, ahead_ms: u64) {
    let expires_at_ms = w.now.wall.as_ms() + ahead_ms;
    let register = Wake::Register {
        handle: [n; 16],
        categories: 1,
        expires_at_ms,
    };
    assert_eq!(
        w.ask1(c, frame(&Frame::Wake(register))),
        Got::Registered(expires_at_ms)
    );
}

/// Counts the keys of a partition that have this prefix.
fn keys(w: &World, partition: &str, prefix: &[u8]) -> usize {
    let records = w.records(&RealmId(partition.into()));
    records.iter().filter(|(key, _)| key.starts_with(prefix)).count()
}

fn invite_frame(body: Vec<u8>) -> Bytes {
    frame(&Frame::Invite { body: &body })
}

/// An invite of the founder's, with a bundle of this size; as `reserve` takes it.
#[track_caller]
fn invite(w: &mut World, ws: &Workspace, c: C, n: u8, uses: u8, life_ms: u64, bundle_bytes: usize) -> Minted {
    let token = Token([n; 16]);
    let symbols = drover_wire::weald::invite::canonical_code(CODE).unwrap();
    let record = Record {
        token,
        workspace: group(1).0,
        issuer: PublicKey([0; 32]),
        issued_at_ms: w.now.wall.as_ms(),
        expires_ms: w.now.wall.as_ms() + life_ms,
        uses,
        code_hash: Hash(code::hash(&symbols, &token.0).unwrap()),
        scopes: vec![group(1)],
        caps: vec![b"chat.read".to_vec()],
        update_pub: [3; 32],
        bundles: vec![(group(1), 1, vec![7; bundle_bytes])],
        sig: Signature([0; 64]),
    };
    let record = record.signed(&ws.founder.key).encode();
    let request = invite_admin::Request::Create { record: &record };
    w.say(c, invite_frame(request.encode()));
    let answer = only(w.take_all(c));
    let created = invite_admin::Response::Created { token: &token.0 }.encode();
    assert_eq!(answer, invite_frame(created));
    Minted {
        realm: ws.minted.realm.clone(),
        token,
        code: CODE.into(),
    }
}

/// Seats left, by token, of the live invites.
fn remaining(w: &mut World, c: C) -> Vec<(u8, u8)> {
    w.say(c, invite_frame(invite_admin::Request::List.encode()));
    let answer = only(w.take_all(c));
    let Ok(Frame::Invite { body }) = Frame::decode(&answer) else {
        panic!("{answer:?}")
    };
    match invite_admin::Response::decode(body) {
        Ok(invite_admin::Response::List(list)) => list.iter().map(|s| (s.token.0[0], s.remaining)).collect(),
        other => panic!("{other:?}"),
    }
}

fn tokens(w: &World) -> Vec<u8> {
    let entries = w.store.inner.directory(DirectoryKind::Token).unwrap();
    entries.iter().map(|entry| entry.key.name[0]).collect()
}

// ---- the schedule

/// The collector first sleeps for the interval plus up to 10 %. The first pass is not a listing pass. The first one
/// that comes 96 intervals after it is.
#[test]
fn passes_keep_their_interval() {
    const INTERVAL_MS: u64 = 10_000;
    let mut w = World::with(config(|c| c.janitor_interval_ms = INTERVAL_MS));
    w.found("ws:one", &[], &[group(1)]);
    w.restart();
    let begun_at = w.now.mono;
    let passed = |w: &World| w.metrics[0].collector_passed_ms.get();
    let mut last_at = begun_at;
    let mut jitters = Vec::new();
    let mut listed_at = None;
    for n in 1..=100_u64 {
        let (before, loads) = (passed(&w), w.store.calls(Kind::Load));
        w.advance(INTERVAL_MS - 1);
        assert_eq!(passed(&w), before, "pass {n} is not before its time");
        // The interval counts from the last pass.
        let mut waited_ms = INTERVAL_MS - 1;
        while passed(&w) == before {
            w.advance(1);
            waited_ms += 1;
            assert!(waited_ms < INTERVAL_MS + INTERVAL_MS / 10, "pass {n} is late");
        }
        jitters.push(waited_ms - INTERVAL_MS);
        last_at += waited_ms;
        assert_eq!(last_at, w.now.mono);
        // The realm, and in a listing its partitions of larger values.
        let whole = w.store.calls(Kind::Load) - loads;
        let is_listing = last_at >= *listed_at.get_or_insert(last_at) + 96 * INTERVAL_MS;
        assert_eq!(whole, if is_listing { 1 + 2 } else { 1 }, "pass {n}");
        if is_listing {
            listed_at = Some(last_at);
        }
    }
    jitters.dedup();
    assert!(jitters.len() > 10, "{jitters:?}");
}

/// A pass requested while one is running is a separate, complete pass.
#[test]
fn a_requested_pass_is_complete() {
    let (mut w, ..) = founded(&[]);
    w.hold(Kind::Load);
    let first = w.begin_pass(Pass::Listing);
    let (second, third) = (w.begin_pass(Pass::Ordinary), w.begin_pass(Pass::Ordinary));
    assert!(first.try_recv().is_err());
    w.release_one(Kind::Load);
    assert!(first.try_recv().is_err());
    w.release_one(Kind::Load);
    assert_eq!(first.try_recv(), Ok(NOTHING));
    assert_eq!(second.try_recv(), Ok(NOTHING));
    assert_eq!(third.try_recv(), Ok(NOTHING));
    w.release(Kind::Load);
}

/// A pass in progress ends at shutdown and does not delay it.
#[test]
fn a_pass_does_not_delay_shutdown() {
    let (mut w, _, c) = founded(&[]);
    register(&mut w, c, 1, 1);
    later(&mut w, 1);
    w.hold(Kind::Commit);
    let told = w.begin_pass(Pass::Listing);
    w.drain();
    assert!(!w.drained(), "a commit is in flight");
    w.release(Kind::Commit);
    assert!(w.drained());
    assert_eq!(told.try_recv().unwrap().push_handles_dropped, 1);
    let late = w.begin_pass(Pass::Listing);
    assert_eq!(
        late.try_recv(),
        Err(TryRecvError::Disconnected),
        "nobody answers any more"
    );
}

// ---- what goes

/// Expired registrations and their directory entries are deleted, even while push is off.
#[test]
fn expired_registrations_are_deleted() {
    let member = Device::new(5);
    let (mut w, ws, c) = founded(&[&member]);
    let m = w.login(&member, &[group(1)]);
    register(&mut w, c, 1, 10_000);
    register(&mut w, m, 2, 20_000);
    w.restart_with(|config| config.push = None);
    later(&mut w, 9_999);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    later(&mut w, 1);
    let one = Collected {
        push_handles_dropped: 1,
        ..NOTHING
    };
    assert_eq!(w.run_pass(Pass::Ordinary), one);
    assert_eq!(keys(&w, "ws:one", b"wake/"), 1);
    let handles = w.store.inner.directory(DirectoryKind::WakeHandle).unwrap();
    assert_eq!(only(handles).key.name, [2; 16]);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    assert_eq!(w.metrics[0].collected_handles.get(), 1);
    w.restart_with(|config| *config = quiet());
    let c = w.login(&ws.founder, &[group(1)]);
    register(&mut w, c, 1, DAY_MS);
}

/// Records that do not fit into one commit are deleted in several.
#[test]
fn a_large_sweep_takes_several_commits() {
    let (mut w, ws, c) = founded(&[]);
    w.hang_up(c);
    for part in 0..3_u32 {
        let rows = (0..500_u32).map(|n| {
            let name = Hash::of(&[&part.to_be_bytes(), &n.to_be_bytes()]);
            // [handle, categories, expires, updated]
            let value = [&[ARRAY | 4, BYTES | 16][..], &name.0[..16], &[1, 1, 1]].concat();
            Write {
                key: [&b"wake/"[..], &name.0].concat(),
                value: Some(value.into()),
            }
        });
        let batch = ControlBatch {
            writes: rows.collect(),
            ..ControlBatch::default()
        };
        w.commit_behind(&ws.minted.realm, batch);
    }
    w.restart();
    let commits = w.store.calls(Kind::Commit);
    assert_eq!(w.run_pass(Pass::Ordinary).push_handles_dropped, 1_500);
    assert!(w.store.calls(Kind::Commit) - commits >= 3);
    assert_eq!(keys(&w, "ws:one", b"wake/"), 0);
}

/// Lapsed reservations return their seats, never beyond the invite's total, even if the invite expires sooner than a
/// reservation would. The device loses its seat and another may take it.
#[test]
fn lapsed_reservations_give_their_seats_back() {
    let (mut w, ws, c) = founded(&[]);
    let m = invite(&mut w, &ws, c, 1, 2, 60 * MINUTE_MS, 10);
    let short = invite(&mut w, &ws, c, 2, 1, 2 * MINUTE_MS, 10);
    let j = w.open();
    for (n, invite) in [(1, &m), (2, &m), (3, &short)] {
        assert_matches!(
            w.reserve(j, invite, CODE, [n; 16], &Device::new(20 + u64::from(n))),
            Got::Join(_)
        );
    }
    assert_eq!(remaining(&mut w, c), [(1, 0), (2, 0)]);
    later(&mut w, 2 * MINUTE_MS - 1);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    later(&mut w, 1);
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!(
        (got.invite_seats_released, got.invites_expired),
        (1, 1),
        "it lapsed with its invite"
    );
    later(&mut w, 8 * MINUTE_MS);
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!((got.invite_seats_released, got.invites_expired), (2, 0));
    assert_eq!(remaining(&mut w, c), [(1, 2)]);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING, "each seat comes back once");
    w.restart();
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(remaining(&mut w, c), [(1, 2)]);
    let j = w.open();
    for n in [4, 5] {
        assert_matches!(
            w.reserve(j, &m, CODE, [n; 16], &Device::new(20 + u64::from(n))),
            Got::Join(_)
        );
    }
    assert_eq!(
        w.reserve(j, &m, CODE, [6; 16], &Device::new(26)),
        refused(Code::SeatsExhausted)
    );
}

/// The founder's seat comes back as well, and another device may found.
#[test]
fn a_founders_lapsed_seat_comes_back() {
    let mut w = World::with(quiet());
    let m = w.mint("ws:one");
    let (c, late, next) = (w.open(), Device::new(1), Device::new(2));
    assert_matches!(w.reserve(c, &m, &m.code, [1; 16], &late), Got::Join(_));
    later(&mut w, 10 * MINUTE_MS);
    assert_eq!(w.run_pass(Pass::Ordinary).invite_seats_released, 1);
    assert!(!w.admits(&late, &[]));
    assert_matches!(w.reserve(c, &m, &m.code, [2; 16], &next), Got::Join(_));
    assert!(w.admits(&next, &[]));
    // An unused bootstrap invite stays spent, and no new one is minted.
    later(&mut w, 2 * DAY_MS);
    assert_eq!(w.run_pass(Pass::Ordinary).invites_expired, 1);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    assert_eq!(keys(&w, "ws:one", b"invite/"), 1);
    assert!(w.try_mint("ws:one", Mint::First).is_none());
}

/// The sealed bootstrap invite is deleted when its day is over.
#[test]
fn an_expired_handoff_is_deleted() {
    let mut w = World::with(quiet());
    let m = w.mint("ws:one");
    // [link, code, fingerprint, expires, recipient]
    let mut value = b"\x85\x61l\x61c\x61f\x1b".to_vec();
    value.extend_from_slice(&(w.now.wall.as_ms() + DAY_MS).to_be_bytes());
    value.extend_from_slice(&[LONG_BYTES, 32]);
    value.extend_from_slice(&[9; 32]);
    let batch = ControlBatch {
        writes: vec![Write {
            key: b"handoff".to_vec(),
            value: Some(value.into()),
        }],
        ..ControlBatch::default()
    };
    w.commit_behind(&m.realm, batch);
    w.restart();
    w.pump();
    assert!(w.directory.handoff(&m.realm).is_some());
    later(&mut w, DAY_MS - 1);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    later(&mut w, 1);
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!((got.handoffs_dropped, got.invites_expired), (1, 1));
    assert!(w.directory.handoff(&m.realm).is_none());
    assert_eq!(keys(&w, "ws:one", b"handoff"), 0);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
}

/// In maintenance mode a pass writes nothing, but still counts.
#[test]
fn under_maintenance_a_pass_only_counts() {
    let (mut w, _, c) = founded(&[]);
    register(&mut w, c, 1, 1);
    w.stored(c, group(1), b"x");
    later(&mut w, 3 * DAY_MS);
    w.restart_with(|config| (config.read_only, config.retention_days) = (true, Some(2)));
    let commits = w.store.calls(Kind::Commit);
    let got = w.run_pass(Pass::Listing);
    let overdue = got.retention_overdue;
    assert_eq!(
        (overdue.envelopes, overdue.workspaces, overdue.oldest_days),
        (1, 1, 3)
    );
    assert_eq!(
        Collected {
            retention_overdue: NOTHING.retention_overdue,
            ..got
        },
        NOTHING
    );
    assert_eq!(w.store.calls(Kind::Commit), commits);
    w.restart_with(|config| config.read_only = false);
    assert_eq!(w.run_pass(Pass::Ordinary).push_handles_dropped, 1);
}

/// An expired invite answers nothing; the sweep ends it and deletes its record and bundles.
#[test]
fn expired_invites_end() {
    let (mut w, ws, c) = founded(&[]);
    let m = invite(&mut w, &ws, c, 1, 1, 60 * MINUTE_MS, 9_000);
    let refresh = invite_admin::Request::Refresh {
        token: &m.token.0,
        group: &group(1).0,
        epoch: 2,
        ct: b"newer",
    };
    w.ask(c, invite_frame(refresh.encode()));
    assert_eq!(keys(&w, "ws:one/invites", b""), 2, "a record and a bundle");
    let j = w.open();
    w.reserve(j, &m, CODE, [1; 16], &Device::new(21));
    later(&mut w, 60 * MINUTE_MS);
    let record = join::Request::Record { token: &m.token.0 };
    assert_eq!(w.ask1(j, join(&record)), no_record());
    let bundles = join::Request::Bundles {
        token: &m.token.0,
        group: &group(1).0,
    };
    assert_eq!(w.ask1(j, join(&bundles)), no_bundles());
    let commit = join::Request::Commit {
        token: &m.token.0,
        nonce: &[1; 16],
        device: &Device::new(21).public().0,
        group: &group(1).0,
    };
    assert_eq!(w.ask1(j, join(&commit)), refused(Code::SeatsExhausted));
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!((got.invites_expired, got.invite_seats_released), (1, 1));
    assert_eq!(keys(&w, "ws:one/invites", b""), 0);
    assert_eq!(w.metrics[0].collected_invites.get(), 1);
}

/// An ended invite is deleted once it has expired and none of its devices has a live grant; until then it can still be
/// revoked. Afterwards its token is free.
#[test]
fn tombstones_are_deleted_once_they_have_no_effect() {
    let (mut w, ws, c) = founded(&[]);
    let revoked = invite(&mut w, &ws, c, 1, 1, 60 * MINUTE_MS, 10);
    let earned = invite(&mut w, &ws, c, 2, 1, 60 * MINUTE_MS, 10);
    let longer = invite(&mut w, &ws, c, 3, 1, 120 * MINUTE_MS, 10);
    let (j, device) = (w.open(), Device::new(21));
    w.reserve(j, &revoked, CODE, [1; 16], &Device::new(22));
    w.reserve(j, &earned, CODE, [1; 16], &device);
    w.reserve(j, &longer, CODE, [1; 16], &device);
    // A wrong code leaves an attempt.
    w.reserve(j, &longer, "0000-0000-0000", [9; 16], &Device::new(29));
    for invite in [&earned, &longer] {
        let commit = join::Request::Commit {
            token: &invite.token.0,
            nonce: &[1; 16],
            device: &device.public().0,
            group: &group(1).0,
        };
        assert_matches!(w.ask1(j, join(&commit)), Got::Join(_));
    }
    w.ask(
        c,
        invite_frame(
            invite_admin::Request::Revoke {
                token: &revoked.token.0,
            }
            .encode(),
        ),
    );
    let live = |w: &World| keys(w, "ws:one", b"invite/") - 1; // but for the relay's own
    let seats_of = |token: u8| [&b"seat/"[..], &[token; 16]].concat();
    later(&mut w, 60 * MINUTE_MS - 1);
    w.run_pass(Pass::Ordinary);
    assert_eq!((live(&w), tokens(&w).len()), (3, 4));
    assert_eq!(keys(&w, "ws:one", b"attempt/"), 0, "idle ones have gone");
    later(&mut w, 1);
    w.run_pass(Pass::Ordinary);
    assert_eq!(
        (live(&w), keys(&w, "ws:one", &seats_of(1))),
        (2, 0),
        "the revoked one"
    );
    assert_eq!(tokens(&w).len(), 3);
    // The spent invite's device has a grant from the longer invite, which revoking the spent one would still void.
    later(&mut w, 60 * MINUTE_MS);
    w.run_pass(Pass::Ordinary);
    assert_eq!((live(&w), tokens(&w).len()), (0, 1));
    for prefix in [&seats_of(2)[..], &seats_of(3)[..], b"commit/", b"attempt/"] {
        assert_eq!(keys(&w, "ws:one", prefix), 0);
    }
    // The grant of the revoked one's device stays void, and stays stored.
    assert_eq!(
        w.reserve(j, &revoked, CODE, [2; 16], &Device::new(22)),
        refused(Code::SeatsExhausted)
    );
    let c = w.login(&ws.founder, &[group(1)]);
    let again = invite(&mut w, &ws, c, 1, 1, 60 * MINUTE_MS, 10);
    assert_eq!(
        w.reserve(j, &again, CODE, [3; 16], &Device::new(22)),
        refused(Code::SeatsExhausted)
    );
    assert_matches!(
        w.reserve(j, &again, CODE, [4; 16], &Device::new(23)),
        Got::Join(_)
    );
}

/// Records of wrong codes are deleted once they no longer count towards a cooldown.
#[test]
fn idle_attempt_counters_are_deleted() {
    let (mut w, ws, c) = founded(&[]);
    let m = invite(&mut w, &ws, c, 1, 1, DAY_MS, 10);
    let j = w.open();
    for n in 0..5 {
        w.reserve(j, &m, "0000-0000-0000", [n; 16], &Device::new(21));
    }
    later(&mut w, 15 * MINUTE_MS - 1);
    w.run_pass(Pass::Ordinary);
    assert_eq!(keys(&w, "ws:one", b"attempt/\x01"), 1);
    assert_eq!(
        w.reserve(j, &m, CODE, [9; 16], &Device::new(21)),
        refused(Code::SeatsExhausted),
        "cooling down"
    );
    later(&mut w, 1);
    w.run_pass(Pass::Ordinary);
    assert_eq!(keys(&w, "ws:one", b"attempt/\x01"), 0);
    assert_matches!(w.reserve(j, &m, CODE, [9; 16], &Device::new(21)), Got::Join(_));
}

fn fetched(message: &Bytes) -> Vec<Vec<u8>> {
    match Frame::decode(message) {
        Ok(Frame::Keys(Keys::Bundles { packages })) => packages.iter().map(<[u8]>::to_vec).collect(),
        Ok(Frame::Keys(Keys::None)) => Vec::new(),
        other => panic!("{other:?}"),
    }
}

/// Key packages older than 90 days are deleted, and no others.
#[test]
fn expired_key_packages_are_deleted() {
    let (mut w, ws, c) = founded(&[]);
    w.ask(c, keys_publish(&[b"a", b"b"]));
    later(&mut w, DAY_MS);
    w.ask(c, keys_publish(&[b"c"]));
    later(&mut w, 89 * DAY_MS - 1);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    later(&mut w, 1);
    let two = Collected {
        key_packages_expired: 2,
        ..NOTHING
    };
    assert_eq!(w.run_pass(Pass::Ordinary), two);
    assert_eq!(keys(&w, "ws:one/packages", b""), 1);
    w.restart();
    let c = w.login(&ws.founder, &[group(1)]);
    w.say(c, keys_fetch(ws.founder.public(), 8));
    assert_eq!(fetched(&only(w.take_all(c))), [b"c"]);
    assert_eq!(w.run_pass(Pass::Listing), NOTHING);
}

/// A listing pass deletes packages that are on no list, except those of a fetch in progress, which may be put back.
#[test]
fn orphaned_packages_are_deleted_and_fetched_ones_stay() {
    let member = Device::new(5);
    let (mut w, ws, c) = founded(&[&member]);
    w.ask(c, keys_publish(&[b"a", b"b", b"c"]));
    let device_hash = Hash::of(&[&ws.founder.public().0]);
    let stray = Write {
        key: [&device_hash.0[..], &99_u64.to_be_bytes()].concat(),
        value: Some(Bytes::from_static(b"stray")),
    };
    let batch = ControlBatch {
        writes: vec![stray],
        ..ControlBatch::default()
    };
    w.commit_behind(&RealmId("ws:one/packages".into()), batch);
    // A fetch whose packages are being read.
    let m = w.login(&member, &[group(1)]);
    w.hold(Kind::Get);
    w.say(m, keys_fetch(ws.founder.public(), 2));
    assert_eq!(w.run_pass(Pass::Listing), NOTHING);
    assert_eq!(keys(&w, "ws:one/packages", b""), 3, "the orphaned one is deleted");
    w.hang_up(m);
    w.release(Kind::Get);
    // It was never delivered: its packages are back, and whole.
    let m = w.login(&member, &[group(1)]);
    w.say(m, keys_fetch(ws.founder.public(), 8));
    let mut got = fetched(&only(w.take_all(m)));
    got.sort();
    assert_eq!(got, [b"a", b"b", b"c"]);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    assert_eq!(keys(&w, "ws:one/packages", b""), 0);
}

fn wrap(n: u8, epoch: u64, ct: &[u8]) -> Bytes {
    let wrap = Wrap {
        group: group(1),
        epoch,
        tag: WrapTag([n; 32]),
        ct,
    };
    frame(&Frame::Wrap { body: &wrap.encode() })
}

/// A listing pass deletes a wrap 30 days after it was superseded; the current one stays.
#[test]
fn prior_wraps_are_deleted_after_30_days() {
    let (mut w, _, c) = founded(&[]);
    w.ask(c, wrap(1, 1, b"old-secret-one"));
    w.ask(c, wrap(1, 2, b"new-secret-one"));
    w.ask(c, wrap(2, 1, b"only-secret-two"));
    let held = |w: &World, what: &[u8]| {
        let records = w.records(&RealmId("ws:one/wraps".into()));
        records
            .iter()
            .any(|(_, value)| value.windows(what.len()).any(|part| part == what))
    };
    later(&mut w, 30 * DAY_MS - 1);
    assert_eq!(w.run_pass(Pass::Listing), NOTHING);
    assert!(held(&w, b"old-secret-one"));
    later(&mut w, 1);
    assert_eq!(
        w.run_pass(Pass::Ordinary),
        NOTHING,
        "only a listing looks at them"
    );
    let one = Collected {
        recovery_wraps_dropped: 1,
        ..NOTHING
    };
    assert_eq!(w.run_pass(Pass::Listing), one);
    assert!(!held(&w, b"old-secret-one") && held(&w, b"new-secret-one") && held(&w, b"only-secret-two"));
    assert_eq!(w.run_pass(Pass::Listing), NOTHING);
    let c = w.login(&Device::new(1), &[group(1)]);
    assert_eq!(w.ask1(c, wrap(1, 2, b"x")), limited(Code::WrapNotNewer, 0, 2));
}

// ---- failures

/// A failed step does not affect the other steps, and the next pass repeats it.
#[test]
fn each_step_fails_alone() {
    let (mut w, ws, c) = founded(&[]);
    let m = invite(&mut w, &ws, c, 1, 1, 5 * MINUTE_MS, 10);
    let j = w.open();
    w.reserve(j, &m, CODE, [1; 16], &Device::new(21));
    register(&mut w, c, 1, 1);
    w.ask(c, keys_publish(&[b"a"]));
    w.ask(c, wrap(1, 1, b"x"));
    later(&mut w, 91 * DAY_MS);
    // The first commit is that of the registrations.
    w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    w.store.fail_next(Kind::Load, Fault::NotCommitted);
    let got = w.run_pass(Pass::Listing);
    let expected = Collected {
        key_packages_expired: 1,
        invite_seats_released: 1,
        invites_expired: 1,
        steps_failed: 2,
        ..NOTHING
    };
    assert_eq!(got, expected);
    assert_eq!(w.metrics[0].collector_passed_ms.get(), 0, "no success");
    let got = w.run_pass(Pass::Listing);
    let expected = Collected {
        push_handles_dropped: 1,
        ..NOTHING
    };
    assert_eq!(got, expected);
    assert_eq!(w.metrics[0].collector_passed_ms.get(), w.now.wall.as_ms());
}

/// A commit with an unknown outcome unloads the realm as usual, and the pass continues with the next realm.
#[test]
fn an_unknown_outcome_ends_one_realm_only() {
    let mut w = World::with(quiet());
    let mut realms = Vec::new();
    for (n, name) in (0..).zip(["ws:a", "ws:b", "ws:c"]) {
        let (founder, recovery) = (Device::new(40 + n), Device::new(50 + n));
        let ws = w.found_by(name, &founder, &recovery, &[], &[group(n)]);
        let c = w.login(&founder, &[group(n)]);
        register(&mut w, c, n as u8, 1);
        realms.push((ws, c));
    }
    later(&mut w, 1);
    w.store.fail_next(Kind::Commit, Fault::UnknownKept);
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!((got.push_handles_dropped, got.steps_failed), (2, 1));
    let open = realms.iter().filter(|(_, c)| w.is_open(*c)).count();
    assert_eq!(open, 2, "clients of the dropped realm must reconnect");
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING, "the commit was applied");
    w.store.down(&[Kind::Load], Fault::NotCommitted);
    w.restart();
    let got = w.run_pass(Pass::Ordinary);
    assert_eq!(got.steps_failed, 3, "none of them can be read");
    w.store.up();
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
}

/// The pass continues if a failed append unloads a realm while its sweep waits for the store.
#[test]
fn a_dropped_realm_does_not_stop_the_pass() {
    for kind in [Kind::Commit, Kind::Load] {
        let (mut w, _, c) = founded(&[]);
        register(&mut w, c, 1, 1);
        later(&mut w, 1);
        w.hold(kind);
        w.hold(Kind::Append);
        let told = w.begin_pass(Pass::Listing);
        if kind == Kind::Load {
            assert_eq!(w.waiting(kind), 1);
        }
        w.say(c, send(group(1), b"x"));
        w.fail_one(Kind::Append, Fault::UnknownLost);
        w.release(Kind::Append);
        assert!(told.try_recv().is_err());
        w.release(kind);
        let got = told.try_recv().expect("the pass ends");
        assert_eq!(got.steps_failed, 1);
        let got = w.run_pass(Pass::Listing);
        assert_eq!(got.steps_failed, 0);
        assert_eq!(keys(&w, "ws:one", b"wake/"), 0);
    }
}

// ---- where realms are

/// Unloaded realms are swept too, one at a time, and are unloaded again unless a client has connected meanwhile.
#[test]
fn unloaded_realms_are_swept_and_unloaded_again() {
    for shards in [1, 2] {
        let mut w = World::with(Config { shards, ..quiet() });
        for n in 0..6_u64 {
            let founder = Device::new(40 + n);
            w.found_by(
                &format!("ws:{n}"),
                &founder,
                &Device::new(50 + n),
                &[],
                &[group(n)],
            );
            let c = w.login(&founder, &[group(n)]);
            register(&mut w, c, n as u8, 1);
        }
        if shards == 2 {
            let shard = |n: u64| drover_engine::core::shard_of(&RealmId(format!("ws:{n}").into()), 2);
            assert!((0..6).any(|n| shard(n) == 0) && (0..6).any(|n| shard(n) == 1));
        }
        w.restart();
        let stays = w.login(&Device::new(40), &[group(0)]);
        later(&mut w, 1);
        let loads = w.store.calls(Kind::Usage);
        assert_eq!(w.run_pass(Pass::Ordinary).push_handles_dropped, 6);
        assert_eq!(w.store.calls(Kind::Usage) - loads, 5, "each is loaded once");
        assert!(w.is_open(stays));
        let loads = w.store.calls(Kind::Usage);
        assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
        assert_eq!(
            w.store.calls(Kind::Usage) - loads,
            5,
            "all of them are unloaded again"
        );
        w.stored(stays, group(0), b"x");
        // A realm that is requested during its sweep stays loaded and keeps its changes.
        w.hold(Kind::Usage);
        let told = w.begin_pass(Pass::Ordinary);
        let c = w.open();
        let challenge = w.connect(c, 4, &[group(1)]);
        w.push(c, Device::new(41).auth(&challenge));
        w.release(Kind::Usage);
        assert_eq!(told.try_recv(), Ok(NOTHING));
        assert_matches!(w.got(c)[..], [Got::AuthAck { .. }]);
        assert_eq!(w.stored(c, group(1), b"y"), 1);
        let used: u64 = w.metrics.iter().map(|m| m.log_bytes.get()).sum();
        assert_eq!(used, 2, "bytes are counted for what is in memory");
        w.run_pass(Pass::Ordinary);
        assert_eq!(w.stored(c, group(1), b"z"), 2);
    }
}

// ---- the retention notice

/// Envelopes past the window are counted, over all groups and workspaces, and none is deleted.
#[test]
fn overdue_envelopes_are_counted_and_kept() {
    for shards in [1, 2] {
        let mut w = World::with(Config {
            shards,
            retention_days: Some(2),
            ..quiet()
        });
        let (a, b) = (Device::new(40), Device::new(41));
        w.found_by("ws:0", &a, &Device::new(50), &[], &[group(1), group(2), group(3)]);
        w.found_by("ws:1", &b, &Device::new(51), &[], &[group(4)]);
        w.found_by("ws:2", &Device::new(42), &Device::new(52), &[], &[group(5)]);
        let c = w.login(&a, &[group(1), group(2), group(3)]);
        w.fill(c, group(1), 37);
        later(&mut w, DAY_MS);
        w.fill(c, group(2), 1);
        let d = w.login(&b, &[group(4)]);
        w.fill(d, group(4), 8);
        for n in 100..120 {
            w.stored(c, group(1), &distinct(n));
        }
        later(&mut w, DAY_MS);
        assert_eq!(w.run_pass(Pass::Ordinary), NOTHING, "two days to the millisecond");
        later(&mut w, 1);
        let overdue = |envelopes, workspaces, oldest_days| Overdue {
            envelopes,
            workspaces,
            oldest_days,
        };
        assert_eq!(w.run_pass(Pass::Ordinary).retention_overdue, overdue(37, 1, 2));
        later(&mut w, DAY_MS);
        w.fill(d, group(4), 9); // one of them new
        assert_eq!(
            w.run_pass(Pass::Ordinary).retention_overdue,
            overdue(37 + 20 + 1 + 8, 2, 3)
        );
        assert_eq!(
            w.run_pass(Pass::Ordinary).retention_overdue.envelopes,
            66,
            "nothing is deleted"
        );
        let c = w.login(&a, &[group(1)]);
        assert_eq!(w.subscribe(c, group(1), 0).len(), 58);
    }
}

/// Without a window there is nothing to count, and a clock younger than the window counts nothing; a failure reports
/// zeros.
#[test]
fn no_window_and_no_answer_count_nothing() {
    let (mut w, ws, c) = founded(&[]);
    w.stored(c, group(1), b"x");
    later(&mut w, 3_000 * DAY_MS);
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    w.restart_with(|config| config.retention_days = Some(30_000));
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    w.restart_with(|config| config.retention_days = Some(u64::MAX));
    assert_eq!(w.run_pass(Pass::Ordinary), NOTHING);
    w.restart_with(|config| config.retention_days = Some(1));
    let overdue = Overdue {
        envelopes: 1,
        workspaces: 1,
        oldest_days: 3_000,
    };
    assert_eq!(w.run_pass(Pass::Ordinary).retention_overdue, overdue);
    for kind in [Kind::Read, Kind::Index] {
        w.restart();
        w.store.fail_next(kind, Fault::NotCommitted);
        let failed = Collected {
            steps_failed: 1,
            ..NOTHING
        };
        assert_eq!(w.run_pass(Pass::Ordinary), failed);
    }
    let c = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.stored(c, group(1), b"x"), 1, "it is all there");
}
