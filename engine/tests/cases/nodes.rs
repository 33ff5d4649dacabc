//! Weald on several nodes without faults (docs/operating/cluster.md): forwarded sessions, RPCs, and the directory of a
//! shared store.

use bytes::Bytes;
use drover_engine::Config;
use drover_engine::core::{CloseHow, CloseReason, shard_of};
use drover_engine::weald::PROTOCOL;
use drover_storage::RealmId;
use drover_test_host::Crossed;
use drover_test_host::weald::*;
use drover_wire::id::{CallId, GroupId, Token};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::List32Buf;
use drover_wire::weald::map::MapFrame;
use std::assert_matches;

pub fn three_nodes(change: impl FnOnce(&mut Config)) -> World {
    let mut config = config(change);
    (config.shards, config.max_concurrent_calls) = (2, Some(8));
    World::cluster(3, config)
}

/// Three nodes, and a workspace on node 0 with group 1 and the members 3 and 4.
pub fn founded() -> (World, Workspace) {
    let mut w = three_nodes(|_| {});
    let ws = w.found("ws:one", &[&Device::new(3), &Device::new(4)], &[group(1)]);
    (w, ws)
}

/// What an AUTH through this node is answered with.
#[track_caller]
pub fn auth_on(w: &mut World, node: usize, device: &Device, groups: &[GroupId]) -> Got {
    let c = w.on_node(node).open();
    only(w.auth(c, device, groups))
}

pub fn map(frame: &MapFrame<'_>) -> Bytes {
    let mut out = Vec::new();
    frame.encode(&mut out);
    out.into()
}

/// A Ready connection in the map form.
pub fn map_login(w: &mut World, device: &Device, groups: &[GroupId]) -> C {
    let (c, list) = (w.open(), groups.iter().copied().collect::<List32Buf>());
    w.say(
        c,
        map(&MapFrame::Connect {
            version: 4,
            groups: list.as_list(),
        }),
    );
    let challenge = w.take_all(c).pop().unwrap();
    let Ok(MapFrame::Auth { key, .. }) = MapFrame::decode(&challenge) else {
        panic!("no challenge")
    };
    let signature = drover_wire::weald::access::sign(&device.key, key);
    w.say(
        c,
        map(&MapFrame::Proof {
            device_key: device.public(),
            signature,
        }),
    );
    assert_matches!(MapFrame::decode(&only(w.take_all(c))), Ok(MapFrame::Auth { .. }));
    c
}

#[test]
fn clients_of_all_nodes_meet_on_the_owner() {
    let (mut w, ws) = founded();
    let conns = [0, 1, 2].map(|node| w.on_node(node).login(&ws.founder, &[group(1)]));
    let id = CallId([7; 16]);
    for (c, kind) in conns.into_iter().zip([1, 2, 2]) {
        assert_eq!((w.node_of(c), w.is_authenticated(c)), (0, true));
        w.subscribe(c, group(1), 0);
        w.say(c, call(id, group(1), kind, b"sdp"));
    }
    assert_eq!(conns.map(|c| w.got(c).len()), [2, 1, 0]);
    for (seq, writer) in (1..).zip(conns) {
        assert_eq!(w.stored(writer, group(1), &distinct(seq as usize)), seq);
        for (message, expected) in [
            (
                live(group(1), b"typing"),
                Got::Live(group(1), 7, b"typing".to_vec()),
            ),
            (
                media(id, 1, seq, b"audio"),
                Got::Media(id, seq, b"audio".to_vec()),
            ),
        ] {
            assert_eq!(w.ask(writer, message), []);
            for reader in conns.into_iter().filter(|c| *c != writer) {
                let mut got = w.got(reader);
                assert_eq!(got.pop().as_ref(), Some(&expected));
                let pushed: Vec<_> = got.iter().map(Got::push_seq).collect();
                assert_eq!(
                    pushed,
                    Vec::from_iter(matches!(expected, Got::Live(..)).then_some(Some(seq)))
                );
            }
        }
    }
}

#[test]
fn a_forwarded_session_keeps_its_form_version_groups_budget_and_pipelined_frames() {
    let (mut w, ws) = founded();
    let mapped = map_login(w.on_node(1), &ws.founder, &[group(1)]);
    let (bytes, hash) = envelope(group(1), b"mapped");
    w.say(mapped, map(&MapFrame::Send(Envelope::decode(&bytes).unwrap())));
    assert_matches!(MapFrame::decode(&only(w.take_all(mapped))), Ok(MapFrame::Push(e)) if e.hash == hash);

    let old = w.open();
    for _ in 0..20 {
        assert_eq!(
            w.ask1(old, reserve(&ws.minted, CODE, [9; 16], &Device::new(9))),
            join_refused()
        );
    }
    let challenge = w.connect(old, 1, &[group(1), group(2)]);
    w.push(old, ws.founder.auth(&challenge));
    let got = w.ask(old, send(group(2), b"in a new group"));
    assert_matches!(got[..], [Got::AuthAck { .. }, Got::Ack(_, 1)], "{got:?}");
    let got = w.ask1(old, reserve(&ws.minted, CODE, [9; 16], &Device::new(9)));
    assert_eq!(got.code(), Some(Code::RateLimited));
    w.subscribe(old, group(1), 0);
    let typist = w.login(&ws.founder, &[group(1)]);
    w.say(typist, live(group(1), b"typing"));
    assert_eq!(w.got(old), [], "version 1 has no LIVE");
}

#[test]
fn a_removed_device_is_closed_and_refused_on_every_node() {
    let (mut w, mut ws) = founded();
    let device = Device::new(3);
    let conns = [0, 1, 2].map(|node| w.on_node(node).login(&device, &[group(1)]));
    let admin = w.login(&ws.founder, &[group(1)]);
    let set = ws.removing(&[&device]).by(&ws.founder);
    w.accept(admin, &mut ws, set);
    for (node, c) in conns.into_iter().enumerate() {
        assert_eq!(w.closed(c), Some((CloseHow::Evict, CloseReason::Evicted)));
        assert_eq!(auth_on(&mut w, node, &device, &[group(1)]), refused(DENIED));
    }
}

#[test]
fn guesses_count_against_the_clients_source_on_all_nodes_together() {
    let (mut w, ws) = founded();
    let admin = w.login(&ws.founder, &[group(1)]);
    let invite = w.issue(admin, &ws, &record(&ws, 1, 5, &[group(1)]));
    let mut guess = |node: usize, source: &str, is_right: bool| {
        w.code_verdict = Some(is_right);
        let c = w.on_node(node % 3).open_on(0, source);
        w.reserve(c, &invite, CODE, [node as u8; 16], &Device::new(10 + node as u64))
    };
    for node in 0..5 {
        assert_eq!(guess(node, "192.0.2.1", false), join_refused());
    }
    for node in 0..3 {
        assert_eq!(guess(node, "192.0.2.1", true), join_refused());
        assert_matches!(guess(node, "192.0.2.2", true), Got::Join(_));
    }
}

#[test]
fn a_miss_is_not_remembered_and_a_new_name_is_known_on_every_node() {
    let (mut w, ws) = founded();
    let record = record(&ws, 1, 3, &[group(1)]);
    let member = w.on_node(1).login(&Device::new(3), &[group(1)]);
    assert_eq!(w.ask1(member, sub(group(2), 0)), refused(Code::GroupUnknown));
    for node in 0..3 {
        assert_eq!(
            auth_on(&mut w, node, &ws.founder, &[group(2)]),
            refused(Code::GroupUnknown)
        );
        assert!(w.record_of(&record.token).is_empty());
    }
    let admin = w.login(&ws.founder, &[group(1), group(2)]);
    w.issue(admin, &ws, &record);
    w.subscribe(member, group(2), 0);
    for node in 0..3 {
        w.on_node(node).login(&ws.founder, &[group(2)]);
        assert_eq!(w.record_of(&record.token), record.encode());
        assert_eq!(w.bundles(&record.token, group(1)), [(1, b"sealed".to_vec())]);
    }
}

/// Each frame names a group that the workspace's node has never heard of.
#[test]
fn the_names_of_a_workspace_on_another_node_are_foreign_and_not_unknown() {
    let (mut w, ws) = founded();
    let groups: Vec<_> = (10..30).map(group).collect();
    w.assign(&RealmId("ws:two".into()), 1);
    let other = w.on_node(1).found("ws:two", &[], &groups);
    let admin = w.login(&other.founder, &groups);
    w.issue(admin, &other, &record(&other, 1, 1, &groups[..1]));

    let c = w.on_node(0).login(&ws.founder, &[group(1)]);
    let quota = drover_wire::weald::blob::Request::Quota { group: groups[6] }.encode();
    for message in [
        send(groups[0], b"x"),
        sub(groups[1], 0),
        handshake(groups[2], b"x"),
        live(groups[3], b"x"),
        call(CallId([1; 16]), groups[4], 1, b"x"),
        wrap(groups[5], 1, 1, b"x"),
        frame(&drover_wire::weald::frame::Frame::Blob { payload: &quota }),
        recon(groups[7], &drover_wire::weald::recon::opening(&[])),
        create(&record(&ws, 2, 1, &[group(1), groups[8]])),
    ] {
        assert_eq!(w.ask1(c, message), refused(DENIED));
    }
    let taken = create(&record(&ws, 1, 1, &[group(1)]));
    assert_eq!(w.ask1(c, taken), refused(Code::MalformedHeader));

    let mapped = map_login(&mut w, &ws.founder, &[group(1)]);
    let list: List32Buf = [groups[9], group(99), group(1), groups[10]].into_iter().collect();
    w.say(
        mapped,
        map(&MapFrame::Sub {
            groups: list.as_list(),
            from_seq: None,
            no_backfill: None,
        }),
    );
    w.stored(c, group(1), b"for the subscriber");
    let code = |message: &Bytes| match MapFrame::decode(message).unwrap() {
        MapFrame::Error { code, .. } => Some(code),
        _ => None,
    };
    let codes: Vec<_> = w.take_all(mapped).iter().map(code).collect();
    assert_eq!(
        codes,
        [Some(DENIED), Some(Code::GroupUnknown), Some(DENIED), None]
    );
}

#[test]
fn a_released_token_lingers_on_no_node() {
    let (mut w, ws) = founded();
    w.assign(&RealmId("ws:two".into()), 1);
    let other = w.on_node(1).found("ws:two", &[], &[group(2)]);
    let admin = w.login(&ws.founder, &[group(1)]);
    let brief = record_with(&ws, 1, 1, &[group(1)], |record| {
        record.expires_ms = EPOCH_MS + 60_000
    });
    w.issue(admin, &ws, &brief);
    for node in 0..3 {
        assert_eq!(w.on_node(node).record_of(&brief.token), brief.encode());
    }
    w.sweep();
    let (admin, again) = (
        w.login(&other.founder, &[group(2)]),
        record(&other, 1, 1, &[group(2)]),
    );
    w.issue(admin, &other, &again);
    for node in 0..3 {
        assert_eq!(w.on_node(node).record_of(&brief.token), again.encode());
    }
}

#[test]
fn a_founder_may_change_nodes_at_every_step() {
    let mut w = three_nodes(|_| {});
    for node in 0..3 {
        let (name, founder) = (format!("ws:{node}"), Device::new(10 + node as u64));
        assert_eq!(auth_on(&mut w, node, &founder, &[]), refused(Code::GroupUnknown));
        w.assign(&RealmId(name.as_str().into()), node);
        let minted = w.on_node(node).mint(&name);
        w.on_node((node + 1) % 3).seat(&minted, 1, &founder);
        let c = w.on_node((node + 2) % 3).login(&founder, &[group(node as u64)]);
        assert_eq!((w.node_of(c), w.state(c).head), (node, None));
    }
}

#[test]
fn lookups_for_strangers_are_bounded_for_each_source_and_in_all() {
    let (mut w, ws) = founded();
    let member = w.login(&ws.founder, &[group(1)]);
    let groups: Vec<_> = (100..356).map(group).collect();
    let auth = |w: &mut World, source: usize| {
        let c = w.open_on(w.place(member).0, &format!("source {source}"));
        (c, w.auth(c, &Device::new(9), &groups))
    };
    w.hold(Kind::Lookup);
    let mut waiting = Vec::new();
    for source in 0..4 {
        waiting.extend((0..4).map(|_| auth(&mut w, source).0));
        assert_retry(&only(auth(&mut w, source).1), Code::Backpressure);
    }
    assert_retry(&only(auth(&mut w, 4).1), Code::Backpressure);
    assert_eq!(w.ask(member, sub(group(2), 0)), []);
    assert_eq!(w.waiting(Kind::Lookup), 16 + 1);
    w.release(Kind::Lookup);
    for c in waiting.into_iter().chain([member]) {
        assert_eq!(w.got(c), [refused(Code::GroupUnknown)]);
    }
    assert_eq!(auth(&mut w, 0).1, [refused(Code::GroupUnknown)]);
}

#[test]
fn a_failed_lookup_calls_nothing_unknown() {
    let (mut w, ws) = founded();
    let member = w.login(&ws.founder, &[group(1)]);
    w.store.down(&[Kind::Lookup], Fault::UnknownLost);
    assert_retry(&auth_on(&mut w, 1, &ws.founder, &[group(1)]), Code::Backpressure);
    assert_retry(&w.ask1(member, send(group(2), b"x")), Code::Backpressure);
    assert_retry(
        &w.ask1(member, record_request(&Token([1; 16]))),
        Code::Backpressure,
    );
    assert_eq!(w.stored(member, group(1), b"x"), 1);
}

pub fn record_request(token: &Token) -> Bytes {
    join(&drover_wire::weald::join::Request::Record { token: &token.0 })
}

#[test]
fn without_access_sets_a_workspace_is_founded_through_another_node() {
    let mut w = three_nodes(|config| config.access_set = false);
    let (minted, founder) = (w.mint("ws:one"), Device::new(1));
    let c = w.on_node(1).login(&founder, &[group(1)]);
    assert_eq!(w.ask1(c, access(&[])), refused(Code::GroupUnknown));
    w.seat(&minted, 1, &founder);
    let head = Draft::genesis(&w.state(c).salt, &[&founder], &[&Device::new(2)], &[]).by(&founder);
    assert_eq!(w.publish(c, &head), Got::Access(head.digest().0.to_vec()));
    let c = w.on_node(2).login(&founder, &[group(1)]);
    assert_eq!(w.publish(c, &head), refused_with(DENIED, 0, &head.digest().0));
    assert_eq!(w.node_of(c), 2);
}

/// Every prefix of what real nodes have sent, and each of its bytes replaced.
#[test]
fn malformed_calls_and_sessions_are_refused() {
    let (mut w, ws) = founded();
    w.on_node(1).login(&ws.founder, &[group(1)]);
    w.record_of(&ws.minted.token);
    auth_on(&mut w, 1, &Device::new(9), &[]);
    let Crossed {
        sessions, requests, ..
    } = w.crossed().clone();
    let shard = shard_of(&ws.minted.realm, 2);
    let changes = |valid: &Bytes| {
        let replace = |at: usize, byte: u8| Bytes::from([&valid[..at], &[byte], &valid[at + 1..]].concat());
        Vec::from_iter((0..valid.len()).flat_map(|at| [0, 0x5b, 0x9f].map(|byte| replace(at, byte))))
    };
    for request in &requests {
        assert!((0..request.len()).all(|len| w.call_shard(shard, PROTOCOL, request.slice(..len)).is_empty()));
        for changed in changes(request) {
            w.call_shard(shard, PROTOCOL, changed);
        }
    }
    let session = only(sessions);
    let elsewhere = [1 - shard, 2 + shard].map(|shard| (shard, session.clone()));
    for (shard, session) in (0..session.len())
        .map(|len| (shard, session.slice(..len)))
        .chain(elsewhere)
    {
        let c = w.forward_to_shard(shard, PROTOCOL, session);
        assert_retry(&only(w.got(c)), Code::Failover);
        assert_eq!(w.closed(c), Some((CloseHow::Restart, CloseReason::Shutdown)));
    }
    for changed in changes(&session) {
        let c = w.forward_to_shard(shard, PROTOCOL, changed);
        w.hang_up(c);
    }
    // A later release's session has one more field. It follows the optional one, which is then encoded as null.
    let later = [
        &[session[0], session[1] + 2],
        &session[2..],
        &[NULL, BYTES | 1, 7],
    ]
    .concat();
    let c = w.forward_to_shard(shard, PROTOCOL, later.into());
    assert_matches!(w.got(c)[..], [Got::AuthAck { .. }]);
}

/// The replies are empty, of another version, and a number.
#[test]
fn a_reply_that_cannot_be_read_is_a_temporary_failure() {
    let (mut w, ws) = founded();
    for reply in [&[][..], &[2, 0], &[1, 0]] {
        w.forge_replies(Some(Bytes::from_static(reply)));
        assert_retry(&auth_on(&mut w, 1, &ws.founder, &[group(1)]), Code::Backpressure);
        assert_retry(&auth_on(&mut w, 1, &ws.founder, &[]), Code::Failover);
        let c = w.open();
        assert_retry(&w.ask1(c, record_request(&ws.minted.token)), Code::Failover);
    }
}
