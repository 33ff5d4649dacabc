//! INVITE and the scoped invite's life: creation, seats, commits, parking, refresh, revocation, expiry (docs/protocol/invites.md).

use bytes::Bytes;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_media::time::WallTime;
use drover_test_host::weald::*;
use drover_wire::id::{GroupId, Token};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::invite::Record;
use drover_wire::weald::invite_admin::{RefreshAnswer, Request, Response, State};
use drover_wire::weald::join;
use std::assert_matches;

const ROOT: u64 = 1;

/// A workspace with the groups 1 and 2, and its admin's connection.
fn founded(members: &[&Device]) -> (World, Workspace, C) {
    let mut w = World::new();
    let ws = w.found("ws:one", members, &[group(1), group(2)]);
    let admin = w.login(&ws.founder.clone(), &[group(1)]);
    (w, ws, admin)
}

/// Like `founded`, with an invite of one scope.
fn issued(uses: u8) -> (World, Workspace, C, Minted) {
    let (mut w, ws, admin) = founded(&[]);
    let m = w.issue(admin, &ws, &record(&ws, 1, uses, &[group(ROOT)]));
    (w, ws, admin, m)
}

fn revoked(token: &Token) -> Got {
    invite_answer(&Response::Revoked { token: &token.0 })
}

/// Reserves, repeats that without using a second seat, fetches bundles, commits, checks the receipt and repeats the
/// commit. With its last seat used the invite is spent and its bundles are deleted, but the commit is answered until the
/// invite expires.
#[test]
fn one_seat_from_reserve_to_receipt() {
    let (mut w, ws, admin, m) = issued(1);
    let (c, joiner) = (w.open(), Device::new(9));
    let first = w.reserve(c, &m, CODE, [1; 16], &joiner);
    assert_eq!(first, reserved_until(EPOCH_MS + 600_000));
    w.set_wall(EPOCH + 1_000);
    assert_eq!(w.reserve(c, &m, CODE, [1; 16], &joiner), first);
    assert_eq!(w.invites(admin)[0].remaining, 0);
    assert_eq!(w.reserve(c, &m, CODE, [2; 16], &Device::new(8)), join_refused());
    assert_eq!(w.bundles(&m.token, group(1)), [(1, b"sealed".to_vec())]);
    assert_eq!(w.bundles(&m.token, group(2)), [], "a group that is no scope");
    let receipt = receipt(&m, [1; 16], group(1));
    assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt);
    assert_eq!(w.invites(admin), [], "a spent invite is no live one");
    assert_eq!(w.bundles(&m.token, group(1)), []);
    assert_eq!(w.record_of(&m.token), b"");
    for restart in [false, true] {
        if restart {
            w.restart();
        }
        assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt);
        w.set_wall(EPOCH + 3 * DAY_MS);
        assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt);
        assert!(
            w.admits(&joiner, &[group(1)]),
            "the grant lasts as long as the invite"
        );
    }
    let late = w.open();
    assert_eq!(
        w.reserve(late, &m, CODE, [3; 16], &Device::new(7)),
        join_refused()
    );
    w.set_wall(EPOCH + 7 * DAY_MS);
    assert_eq!(w.commit(&m, 1, &joiner, group(1)), join_refused());
    assert!(!w.admits(&joiner, &[group(1)]));
    let _ = ws;
}

/// After a lost answer a joiner may reserve again although it has committed. It gets its existing seat, not another.
#[test]
fn a_used_seat_is_answered_again() {
    let (mut w, _, admin, m) = issued(2);
    let (c, joiner) = (w.open(), Device::new(9));
    let first = w.reserve(c, &m, CODE, [1; 16], &joiner);
    assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt(&m, [1; 16], group(1)));
    assert_eq!(w.reserve(c, &m, CODE, [1; 16], &joiner), first);
    assert_eq!(w.invites(admin)[0].remaining, 1);
}

/// With two scopes, the second commit uses the seat up. The grant then lasts until the invite expires; before that, it
/// ends with the reservation.
#[test]
fn two_scopes_take_two_commits() {
    for finish in [false, true] {
        let (mut w, ws, admin) = founded(&[]);
        let m = w.issue(admin, &ws, &record(&ws, 1, 1, &[group(1), group(2)]));
        let joiner = Device::new(9);
        w.seat(&m, 1, &joiner);
        assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt(&m, [1; 16], group(1)));
        assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt(&m, [1; 16], group(1)));
        assert_eq!(w.invites(admin).len(), 1, "still live");
        w.restart(); // what was committed is remembered
        if finish {
            assert_eq!(w.commit(&m, 1, &joiner, group(2)), receipt(&m, [1; 16], group(2)));
        }
        w.set_wall(EPOCH + 600_000);
        assert_eq!(w.admits(&joiner, &[group(1)]), finish);
        let again = w.commit(&m, 1, &joiner, group(2));
        let expected = if finish {
            receipt(&m, [1; 16], group(2))
        } else {
            join_refused()
        };
        assert_eq!(again, expected);
        w.set_wall(EPOCH + 7 * DAY_MS - 1);
        assert_eq!(w.admits(&joiner, &[group(1)]), finish);
    }
}

/// Using up one seat does not spend the invite while another seat is reserved.
#[test]
fn a_held_seat_keeps_the_invite_alive() {
    let (mut w, _, admin, m) = issued(2);
    let (a, b) = (Device::new(8), Device::new(9));
    w.seat(&m, 1, &a);
    w.seat(&m, 2, &b);
    w.commit(&m, 1, &a, group(1));
    assert_eq!(
        (w.invites(admin)[0].remaining, w.bundles(&m.token, group(1)).len()),
        (0, 1)
    );
    assert_eq!(w.commit(&m, 2, &b, group(1)), receipt(&m, [2; 16], group(1)));
    assert_eq!(w.invites(admin), []);
}

/// Revoked between reserve and commit: the commit is refused, the grant is void for good, the device's sockets close
/// without a frame, and it gets no seat by another invite either.
#[test]
fn revocation_ends_what_the_invite_gave() {
    let (mut w, ws, admin, m) = issued(2);
    let (joiner, member) = (Device::new(9), Device::new(8));
    w.seat(&m, 1, &joiner);
    w.seat(&m, 2, &member);
    let c = w.login(&joiner, &[group(1)]);
    w.subscribe(c, group(1), 0);
    let of_member = w.login(&member, &[group(1)]);
    let mut ws = ws;
    let set = ws.adding(&[&member]).by(&ws.founder);
    w.accept(admin, &mut ws, set);
    let other = w.issue(admin, &ws, &record(&ws, 2, 1, &[group(1)]));
    w.push(admin, revoke(&m.token));
    w.push(admin, send(group(1), b"after"));
    let got = w.got(admin);
    assert_matches!(&got[..], [a, Got::Ack(..)] if *a == revoked(&m.token),
        "{got:?}"
    );
    for c in [c, of_member] {
        assert_eq!(w.closed(c), Some((CloseHow::Evict, CloseReason::Evicted)));
        assert_eq!(w.got(c), []);
    }
    for restart in [false, true] {
        if restart {
            w.restart();
        }
        assert_eq!(w.commit(&m, 1, &joiner, group(1)), join_refused());
        assert!(!w.admits(&joiner, &[group(1)]));
        assert!(w.admits(&member, &[group(1)]), "the set admits it still");
        let c = w.open();
        let got = w.reserve(c, &other, CODE, [7; 16], &joiner);
        assert_eq!(got, join_refused(), "a voided grant stays void");
        assert_eq!(w.bundles(&m.token, group(1)), []);
        assert_eq!(w.record_of(&m.token), b"");
    }
    // The tombstone contains no code and no ciphertext.
    let key = [&b"invite/"[..], &m.token.0].concat();
    let (_, tombstone) = w.records(&m.realm).into_iter().find(|(k, _)| *k == key).unwrap();
    let contains = |needle: &[u8]| tombstone.windows(needle.len()).any(|w| w == needle);
    assert!(!contains(b"sealed") && !contains(&record(&ws, 1, 2, &[group(1)]).code_hash.0));
}

/// An expired invite serves an empty record and no bundles, and refuses commits whether or not the seat was used. The
/// sweep deletes its bundles and keeps grants that last longer.
#[test]
fn an_expired_invite_serves_nothing() {
    let (mut w, ws, admin) = founded(&[]);
    // Large enough to lie in a partition of its own.
    let large = record_with(&ws, 1, 2, &[group(1)], |r| r.bundles[0].2 = vec![7; 9_000]);
    let m = w.issue(admin, &ws, &large);
    let longer = record_with(&ws, 2, 2, &[group(1)], |r| r.expires_ms += DAY_MS);
    let other = w.issue(admin, &ws, &longer);
    let joiner = Device::new(9);
    for m in [&m, &other] {
        w.seat(m, 1, &joiner);
        w.commit(m, 1, &joiner, group(1));
    }
    assert_eq!(
        w.say_refresh(admin, &m.token, group(1), 5, b"newer"),
        RefreshAnswer::Accepted
    );
    assert_eq!(w.records_in(&ws, "invites").len(), 2);
    w.set_wall(EPOCH + 7 * DAY_MS);
    assert_eq!(w.record_of(&m.token), b"");
    assert_eq!(w.bundles(&m.token, group(1)), []);
    assert_eq!(w.commit(&m, 1, &joiner, group(1)), join_refused());
    let c = w.open();
    assert_eq!(w.reserve(c, &m, CODE, [2; 16], &Device::new(8)), join_refused());
    assert!(w.admits(&joiner, &[group(1)]), "by the longer one");
    w.sweep();
    assert_eq!(w.records_in(&ws, "invites").len(), 0);
    assert!(w.admits(&joiner, &[group(1)]));
    assert_eq!(w.bundles(&other.token, group(1)).len(), 1);
}

/// Lapsed reservations come back by the sweep too, each once, and never make more seats than there are.
#[test]
fn the_sweep_returns_lapsed_seats() {
    let (mut w, _, admin, m) = issued(3);
    for n in 1..=3 {
        w.seat(&m, n, &Device::new(u64::from(n) + 10));
    }
    w.commit(&m, 3, &Device::new(13), group(1));
    assert_eq!(w.invites(admin)[0].remaining, 0);
    w.set_wall(EPOCH + 600_000);
    for _ in 0..2 {
        w.sweep();
        let admin = w.login(&Device::new(1), &[group(1)]);
        assert_eq!(w.invites(admin)[0].remaining, 2);
        w.restart();
    }
    w.seat(&m, 4, &Device::new(14));
    w.seat(&m, 5, &Device::new(15));
    let c = w.open();
    assert_eq!(w.reserve(c, &m, CODE, [6; 16], &Device::new(16)), join_refused());
    assert_eq!(
        w.commit(&m, 1, &Device::new(11), group(1)),
        join_refused(),
        "it was given back"
    );
}

/// A record comes back byte for byte, small or large, also after a restart; unknown and revoked tokens give the same
/// empty answer.
#[test]
fn records_are_served_unchanged() {
    let (mut w, ws, admin) = founded(&[]);
    let small = record(&ws, 1, 1, &[group(1)]);
    let large = record_with(&ws, 2, 1, &[group(1)], |r| r.bundles[0].2 = vec![7; 262_144]);
    for restart in [false, true] {
        for record in [&small, &large] {
            if restart {
                assert_eq!(w.record_of(&record.token), record.encode());
            } else {
                w.issue(admin, &ws, record);
            }
        }
        w.restart();
    }
    let admin = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.bundles(&large.token, group(1)), [(1, vec![7; 262_144])]);
    w.say(admin, revoke(&large.token));
    let ask = |w: &mut World, token: &Token| {
        let c = w.open();
        w.say(c, join(&join::Request::Record { token: &token.0 }));
        w.take_all(c)
    };
    assert_eq!(ask(&mut w, &large.token), ask(&mut w, &Token([99; 16])));
    assert_eq!(w.records_in(&ws, "invites").len(), 0);
}

/// The three newest refreshed bundles of a group are kept beside the issued one, which nothing evicts or overwrites;
/// newest first, equal times by epoch. The answer says whether the bundle was accepted.
#[test]
fn refresh_keeps_three_and_the_issued_one() {
    let (member, stranger) = (Device::new(5), Device::new(6));
    let (mut w, ws, admin) = founded(&[&member]);
    let m = w.issue(admin, &ws, &record(&ws, 1, 2, &[group(1), group(2)]));
    w.seat(&m, 1, &stranger);
    let c = admin;
    for n in 2..=20u64 {
        w.set_wall(EPOCH + n);
        assert_eq!(
            w.say_refresh(c, &m.token, group(1), n, &[n as u8]),
            RefreshAnswer::Accepted
        );
    }
    let kept: Vec<(u64, Vec<u8>)> = [20u8, 19, 18]
        .iter()
        .map(|n| (u64::from(*n), vec![*n]))
        .chain([(1, b"sealed".to_vec())])
        .collect();
    assert_eq!(w.bundles(&m.token, group(1)), kept);
    assert_eq!(
        w.bundles(&m.token, group(2)),
        [(1, b"sealed".to_vec())],
        "per group"
    );
    assert_eq!(w.records_in(&ws, "invites").len(), 3, "pruned ones are deleted");
    // Refused: the issued epoch, a group outside the scopes, an empty or over-long ciphertext, and an invalid token.
    let w_ = &mut w;
    assert_eq!(
        w_.say_refresh(c, &m.token, group(1), 1, b"evil"),
        RefreshAnswer::Accepted
    );
    assert_eq!(
        w_.say_refresh(c, &m.token, group(3), 9, b"x"),
        RefreshAnswer::Refused
    );
    assert_eq!(
        w_.say_refresh(c, &m.token, group(1), 30, b""),
        RefreshAnswer::Refused
    );
    assert_eq!(
        w_.say_refresh(c, &m.token, group(1), 30, &[1; 262_145]),
        RefreshAnswer::Refused
    );
    assert_eq!(
        w_.say_refresh(c, &Token([77; 16]), group(1), 30, b"x"),
        RefreshAnswer::Refused
    );
    assert_eq!(w.bundles(&m.token, group(1)), kept);
    // The same epoch again replaces its ciphertext and is the newest.
    w.set_wall(EPOCH + 1_000);
    let c = w.login(&ws.founder, &[group(1)]);
    w.say_refresh(c, &m.token, group(1), 18, b"again");
    let got = w.bundles(&m.token, group(1));
    assert_eq!(got[0], (18, b"again".to_vec()));
    assert_eq!(got.len(), 4);
    w.restart();
    assert_eq!(w.bundles(&m.token, group(1)), got);
    // Only authorizers refresh; a revoked invite takes nothing.
    for device in [&member, &stranger] {
        let c = w.login(device, &[group(1)]);
        assert_eq!(w.ask1(c, refresh(&m.token, group(1), 40, b"x")), refused(DENIED));
    }
    assert_eq!(w.bundles(&m.token, group(1)), got);
    let admin = w.login(&ws.founder, &[group(1)]);
    w.say(admin, revoke(&m.token));
    w.take_all(admin);
    assert_eq!(
        w.say_refresh(admin, &m.token, group(1), 40, b"x"),
        RefreshAnswer::Refused
    );
    assert_eq!(w.bundles(&m.token, group(1)), []);
    assert_eq!(w.records_in(&ws, "invites").len(), 0);
}

/// Parking extends the seat and its grant to the invite's expiry, and repeating it gives the same answer. A stranger's
/// seat and a lapsed, used or released one cannot be parked.
#[test]
fn a_parked_seat_lasts_as_long_as_its_invite() {
    let (mut w, _, admin, m) = issued(4);
    let (joiner, end) = (Device::new(9), EPOCH_MS + 7 * DAY_MS);
    w.seat(&m, 1, &joiner);
    let c = w.open();
    assert_eq!(w.ask1(c, park(&m, [1; 16], &Device::new(8))), join_refused());
    assert_eq!(w.ask1(c, park(&m, [1; 16], &joiner)), parked_until(end));
    assert_eq!(w.ask1(c, park(&m, [1; 16], &joiner)), parked_until(end));
    w.seat(&m, 2, &Device::new(7)); // lapses
    w.seat(&m, 3, &Device::new(6)); // is used
    w.commit(&m, 3, &Device::new(6), group(1));
    assert_eq!(w.ask1(c, park(&m, [3; 16], &Device::new(6))), join_refused());
    w.restart();
    w.set_wall(WallTime::from_ms(end - 1));
    let c = w.open();
    assert_eq!(w.ask1(c, park(&m, [2; 16], &Device::new(7))), join_refused());
    assert!(w.admits(&joiner, &[group(1)]));
    assert_eq!(w.commit(&m, 1, &joiner, group(1)), receipt(&m, [1; 16], group(1)));
    let _ = admin;
}

/// A parked founder can still found after the first ten minutes, with or without a group.
#[test]
fn a_parked_founder_is_still_founding() {
    let mut w = World::new();
    let (m, founder) = (w.mint("ws:one"), Device::new(1));
    let c = w.open();
    w.reserve(c, &m, &m.code, [1; 16], &founder);
    assert_eq!(
        w.ask1(c, park(&m, [1; 16], &founder)),
        parked_until(EPOCH_MS + DAY_MS)
    );
    w.set_wall(EPOCH + 600_001);
    let c = w.login(&founder, &[group(1)]);
    let salt = w.state(c).salt;
    let set = Draft::genesis(&salt, &[&founder], &[&Device::new(2)], &[]).by(&founder);
    assert_eq!(w.publish(c, &set), Got::Access(set.digest().0.to_vec()));
}

/// The right to administer invites is checked for every frame. A foreign token and a revoked one get the same answer and
/// change nothing.
#[test]
fn only_authorizers_administer_invites() {
    let (member, second) = (Device::new(5), Device::new(6));
    let (mut w, mut ws, admin) = founded(&[&member]);
    let two = w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(7)]);
    let foreign_admin = w.login(&two.founder, &[group(7)]);
    let m = w.issue(admin, &ws, &record(&ws, 1, 1, &[group(1)]));
    let salt = ws.salt;
    let set = ws
        .next()
        .with(|s| {
            s.authorizers.push(second.public());
            s.entries.push(second.entry(&salt));
        })
        .by(&ws.founder);
    w.accept(admin, &mut ws, set);
    let c = w.login(&member, &[group(1)]);
    let authority = |yes| invite_answer(&Response::Authority(yes));
    assert_eq!(w.ask1(c, invite(&Request::Authority)), authority(false));
    for request in [
        invite(&Request::List),
        revoke(&m.token),
        create(&record(&ws, 2, 1, &[group(1)])),
    ] {
        assert_eq!(w.ask1(c, request), refused(DENIED));
    }
    // Authority lost in mid-session.
    let c = w.login(&second, &[group(1)]);
    assert_eq!(w.ask1(c, invite(&Request::Authority)), authority(true));
    let set = ws
        .next()
        .with(|s| s.authorizers.retain(|k| *k != second.public()))
        .by(&ws.founder);
    w.accept(admin, &mut ws, set);
    assert_eq!(w.ask1(c, invite(&Request::Authority)), authority(false));
    assert_eq!(w.ask1(c, invite(&Request::List)), refused(DENIED));
    // Foreign, unknown, over-short: the same answer, and nothing happens.
    for token in [&m.token.0[..], &[98; 16], &[1; 3]] {
        let got = w.ask1(foreign_admin, invite(&Request::Revoke { token }));
        assert_eq!(got, invite_answer(&Response::Revoked { token }));
    }
    assert_eq!(w.invites(admin).len(), 1);
    assert_eq!(w.ask1(admin, revoke(&m.token)), revoked(&m.token));
    let before = w.records(&m.realm);
    assert_eq!(w.ask1(admin, revoke(&m.token)), revoked(&m.token));
    assert_eq!(w.records(&m.realm), before);
}

/// Each rule of a record has its error code and its place in the order of checks. The socket stays open.
#[test]
fn record_rules() {
    let (mut w, ws, admin) = founded(&[]);
    w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(7)]);
    let with = |change: &dyn Fn(&mut Record)| record_with(&ws, 1, 1, &[group(1)], change);
    let unsigned = |change: &dyn Fn(&mut Record)| {
        let mut record = with(&|_| {});
        change(&mut record);
        record
    };
    let sealed = |g: GroupId, bytes: usize| (g, 1, vec![1; bytes]);
    let other_root = |g: u64| {
        with(&move |r| {
            r.workspace = group(g).0;
            r.scopes = vec![group(g)];
            r.bundles = vec![sealed(group(g), 1)];
        })
    };
    let bad: Vec<(&str, Record, Code)> = vec![
        (
            "another issuer",
            unsigned(&|r| r.issuer = Device::new(5).public()),
            DENIED,
        ),
        ("a foreign root", other_root(7), DENIED),
        (
            "a foreign scope",
            with(&|r| {
                r.scopes = vec![group(1), group(7)];
                r.scopes.sort_unstable();
                r.bundles = r.scopes.iter().map(|g| sealed(*g, 1)).collect();
            }),
            DENIED,
        ),
        ("no seat", with(&|r| r.uses = 0), Code::MalformedHeader),
        ("65 seats", with(&|r| r.uses = 65), Code::MalformedHeader),
        (
            "ends before it begins",
            with(&|r| r.expires_ms = r.issued_at_ms),
            Code::MalformedHeader,
        ),
        (
            "unknown capability",
            with(&|r| r.caps = vec![b"root".to_vec()]),
            Code::MalformedHeader,
        ),
        (
            "capabilities unsorted",
            with(&|r| r.caps.reverse()),
            Code::MalformedHeader,
        ),
        (
            "scopes twice",
            with(&|r| {
                r.scopes = vec![group(1); 2];
                r.bundles = vec![sealed(group(1), 1); 2];
            }),
            Code::MalformedHeader,
        ),
        ("no bundle", with(&|r| r.bundles.clear()), Code::MalformedHeader),
        (
            "an empty bundle",
            with(&|r| r.bundles[0].2.clear()),
            Code::MalformedHeader,
        ),
        (
            "a bundle too large",
            with(&|r| r.bundles[0].2 = vec![1; 262_145]),
            Code::MalformedHeader,
        ),
        (
            "a bundle of another group",
            with(&|r| r.bundles[0].0 = group(2)),
            Code::MalformedHeader,
        ),
        (
            "forged",
            unsigned(&|r| r.update_pub[0] ^= 1),
            Code::NoncanonicalCbor,
        ),
        (
            "shape before signature",
            unsigned(&|r| r.uses = 0),
            Code::MalformedHeader,
        ),
        (
            "without its root",
            with(&|r| {
                r.scopes = vec![group(2)];
                r.bundles = vec![sealed(group(2), 1)];
            }),
            DENIED,
        ),
        (
            "scopeless",
            with(&|r| {
                r.scopes.clear();
                r.bundles.clear();
                r.caps = vec![b"admin".to_vec()];
            }),
            DENIED,
        ),
        (
            "expired",
            with(&|r| (r.issued_at_ms, r.expires_ms) = (EPOCH_MS - 5, EPOCH_MS)),
            DENIED,
        ),
        (
            "signature before expiry",
            unsigned(&|r| {
                (r.issued_at_ms, r.expires_ms) = (EPOCH_MS - 5, EPOCH_MS);
            }),
            Code::NoncanonicalCbor,
        ),
    ];
    let before = w.records(&ws.minted.realm);
    for (name, record, code) in &bad {
        let admin = w.login(&ws.founder, &[group(1)]);
        assert_eq!(w.ask1(admin, create(record)), refused(*code), "{name}");
        assert!(w.is_open(admin));
    }
    for (body, code) in [
        (&[NOT_CBOR][..], Code::NoncanonicalCbor),
        (&[ARRAY | 2, 1, EMPTY_BYTES], Code::NoncanonicalCbor),
        (&[ARRAY | 1, 9], Code::MalformedHeader),
        (&[ARRAY | 2, 2, 0], Code::MalformedHeader),
        (&[EMPTY_ARRAY], Code::MalformedHeader),
        (&[ARRAY | 1, 0, 0], Code::NoncanonicalCbor),
    ] {
        assert_eq!(
            w.ask1(admin, frame(&Frame::Invite { body })),
            refused(code),
            "{body:x?}"
        );
    }
    assert_eq!(w.records(&ws.minted.realm), before);
    // An unclaimed root does not count as another workspace's.
    let fresh = other_root(40);
    w.issue(admin, &ws, &fresh);
}

/// INVITE before AUTH closes the socket.
#[test]
fn invite_needs_a_session() {
    let (mut w, _, _) = founded(&[]);
    let c = w.open();
    w.connect(c, 4, &[group(1)]);
    assert_eq!(
        w.ask1(c, invite(&Request::Authority)),
        refused(Code::MalformedHeader)
    );
    assert!(!w.is_open(c));
}

/// The 31st INVITE of a minute is refused with the limit 30, whatever the forms. The socket stays open, and the next
/// minute accepts more.
#[test]
fn invite_budget_is_thirty() {
    let (mut w, _, admin) = founded(&[]);
    for n in 0..30 {
        let body: &[u8] = if n % 2 == 0 { &[NOT_CBOR] } else { &[ARRAY | 1, 2] };
        assert_ne!(
            w.ask1(admin, frame(&Frame::Invite { body })).code(),
            Some(Code::RateLimited)
        );
    }
    assert_eq!(
        w.ask1(admin, invite(&Request::List)),
        limited(Code::RateLimited, 60, 30)
    );
    assert_eq!(w.stored(admin, group(1), b"x"), 1);
    w.set_wall(EPOCH + 60_000);
    assert_eq!(w.invites(admin), []);
}

/// Resending a record returns its token and creates no second invite. A different record under that token, or under
/// another workspace's token, is malformed. The list has the live, unexpired invites, oldest first, without the relay's
/// own.
#[test]
fn a_token_is_used_once_and_only_live_invites_are_listed() {
    let (mut w, ws, admin) = founded(&[]);
    let two = w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(7)]);
    assert_eq!(w.invites(admin), [], "the bootstrap invite is not listed");
    let small = record(&ws, 5, 2, &[group(1)]);
    let large = record_with(&ws, 4, 2, &[group(1)], |r| {
        r.bundles[0].2 = vec![7; 9_000];
        r.expires_ms = EPOCH_MS + DAY_MS;
    });
    for (n, record) in [&small, &large].into_iter().enumerate() {
        w.set_wall(EPOCH + n as u64);
        w.issue(admin, &ws, record);
        let before = w.records(&ws.minted.realm);
        w.issue(admin, &ws, record);
        let another = record_with(&ws, record.token.0[0], 3, &[group(1)], |_| {});
        assert_eq!(w.ask1(admin, create(&another)), refused(Code::MalformedHeader));
        assert_eq!(w.records(&ws.minted.realm), before);
    }
    let foreign = record(&two, 5, 1, &[group(7)]);
    let foreign_admin = w.login(&two.founder, &[group(7)]);
    assert_eq!(
        w.ask1(foreign_admin, create(&foreign)),
        refused(Code::MalformedHeader)
    );
    assert_eq!(w.invites(foreign_admin), []);
    let list = w.invites(admin);
    let brief = |at: usize| {
        (
            list[at].token,
            list[at].issued_at_ms,
            list[at].expires_ms,
            list[at].remaining,
        )
    };
    assert_eq!(brief(0), (small.token, EPOCH_MS, EPOCH_MS + 7 * DAY_MS, 2));
    assert_eq!(brief(1), (large.token, EPOCH_MS + 1, EPOCH_MS + DAY_MS, 2));
    assert_eq!(
        (list[0].seats, list[0].scope_count, list[0].state),
        (2, 1, State::Live)
    );
    w.set_wall(EPOCH + DAY_MS);
    assert_eq!(w.invites(admin).len(), 1, "an expired one is not listed");
    let m = Minted {
        realm: ws.minted.realm.clone(),
        token: small.token,
        code: CODE.into(),
    };
    w.say(admin, revoke(&m.token));
    w.take_all(admin);
    assert_eq!(w.invites(admin), [], "nor a revoked one");
}

/// Two workspaces that create an invite under one token in the same moment: one gets it.
#[test]
fn racing_creations_of_one_token_have_one_winner() {
    let (mut w, ws, admin) = founded(&[]);
    let two = w.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(7)]);
    let other = w.login(&two.founder, &[group(7)]);
    w.push(admin, create(&record(&ws, 5, 1, &[group(1)])));
    w.push(other, create(&record(&two, 5, 1, &[group(7)])));
    let got = [only(w.got(admin)), only(w.got(other))];
    assert_eq!(got[0], invite_answer(&Response::Created { token: &[5; 16] }));
    assert_eq!(got[1], refused(Code::MalformedHeader));
    assert!(w.is_open(other));
    assert_eq!((w.invites(admin).len(), w.invites(other).len()), (1, 0));
}

/// These all get the same bytes as an unknown token: another device's nonce, a released nonce, commits and parks with
/// wrong widths, spent, expired and revoked invites, a wrong device, a wrong group and a voided device.
#[test]
fn all_refusals_of_a_scoped_invite_are_identical() {
    let (mut w, ws, admin) = founded(&[]);
    let live = w.issue(admin, &ws, &record(&ws, 1, 5, &[group(1)]));
    let spent = w.issue(admin, &ws, &record(&ws, 2, 1, &[group(1)]));
    let dead = w.issue(admin, &ws, &record(&ws, 3, 1, &[group(1)]));
    let expired = w.issue(
        admin,
        &ws,
        &record_with(&ws, 4, 1, &[group(1)], |r| r.expires_ms = EPOCH_MS + 60_000),
    );
    let full = w.issue(admin, &ws, &record(&ws, 5, 1, &[group(1)]));
    let (joiner, voided, late) = (Device::new(9), Device::new(8), Device::new(7));
    w.seat(&spent, 1, &Device::new(10));
    w.commit(&spent, 1, &Device::new(10), group(1));
    w.seat(&dead, 1, &voided);
    w.say(admin, revoke(&dead.token));
    w.seat(&live, 1, &late); // lapses
    w.set_wall(EPOCH + 600_000);
    w.seat(&live, 2, &joiner); // gives seat 1 back
    w.seat(&full, 1, &Device::new(11));
    let ok = reserve(&live, CODE, [2; 16], &joiner);
    let unknown = Minted {
        token: Token([97; 16]),
        ..live.clone()
    };
    let wide = |nonce: &[u8], device: &[u8], group: &[u8]| {
        let token = &live.token.0;
        join(&join::Request::Commit {
            token,
            nonce,
            device,
            group,
        })
    };
    let key = joiner.public().0;
    let refusals: Vec<(&str, Bytes)> = vec![
        ("unknown token", reserve(&unknown, CODE, [9; 16], &joiner)),
        ("spent", reserve(&spent, CODE, [9; 16], &joiner)),
        ("revoked", reserve(&dead, CODE, [9; 16], &joiner)),
        ("expired", reserve(&expired, CODE, [9; 16], &joiner)),
        ("no seat", reserve(&full, CODE, [9; 16], &joiner)),
        ("wrong code", reserve(&live, "0000-0000-0000", [9; 16], &joiner)),
        ("voided device", reserve(&live, CODE, [9; 16], &voided)),
        ("another's nonce", reserve(&live, CODE, [2; 16], &Device::new(12))),
        ("released nonce", reserve(&live, CODE, [1; 16], &late)),
        (
            "commit of an unknown token",
            commit(&unknown, [2; 16], &joiner, group(1)),
        ),
        (
            "commit by another device",
            commit(&live, [2; 16], &late, group(1)),
        ),
        ("commit of no scope", commit(&live, [2; 16], &joiner, group(2))),
        ("commit without a seat", commit(&live, [3; 16], &joiner, group(1))),
        (
            "commit of a released seat",
            commit(&live, [1; 16], &late, group(1)),
        ),
        (
            "commit of a revoked invite",
            commit(&dead, [1; 16], &voided, group(1)),
        ),
        ("commit: short nonce", wide(&[2; 15], &key, &group(1).0)),
        ("commit: short device", wide(&[2; 16], &key[..31], &group(1).0)),
        ("commit: short group", wide(&[2; 16], &key, &group(1).0[..31])),
        ("park without a seat", park(&live, [3; 16], &joiner)),
        ("park of a revoked invite", park(&dead, [1; 16], &voided)),
    ];
    let before: Vec<_> = not_attempts(w.records(&ws.minted.realm));
    for (n, (name, message)) in refusals.into_iter().enumerate() {
        let c = w.open_on(0, &format!("source {n}"));
        w.say(c, message);
        assert_eq!(w.take_all(c), [JOIN_REFUSED], "{name}");
        assert!(w.is_open(c));
    }
    assert_eq!(not_attempts(w.records(&ws.minted.realm)), before);
    let c = w.open();
    assert_eq!(w.ask1(c, ok), reserved_until(EPOCH_MS + 1_200_000));
}

fn not_attempts(records: Vec<(Vec<u8>, Bytes)>) -> Vec<(Vec<u8>, Bytes)> {
    records
        .into_iter()
        .filter(|(key, _)| !key.starts_with(b"attempt/"))
        .collect()
}

/// 64 devices, on the workspace's shard and another, race for one seat: one gets it; and 64 race for 64: all do. The
/// seats that are left are counted right afterwards.
#[test]
fn sixty_four_racing_joins() {
    for uses in [1, 64] {
        let mut w = World::with(config(|c| c.shards = 2));
        let ws = w.found("ws:one", &[], &[group(1)]);
        let admin = w.login(&ws.founder, &[group(1)]);
        let m = w.issue(admin, &ws, &record(&ws, 1, uses, &[group(1)]));
        let conns: Vec<C> = (0..64)
            .map(|n| w.open_on(n % 2, &format!("source {n}")))
            .collect();
        w.hold(Kind::Code);
        for (n, &c) in conns.iter().enumerate() {
            w.push(c, reserve(&m, CODE, [n as u8; 16], &Device::new(100 + n as u64)));
            // A workspace can have eight codes waiting to be hashed. A further joiner would be told to try again.
            if n % 8 == 7 {
                w.pump();
                w.release(Kind::Code);
                w.hold(Kind::Code);
            }
        }
        w.release(Kind::Code);
        let got: Vec<Got> = conns.iter().map(|&c| only(w.got(c))).collect();
        let won = got.iter().filter(|g| matches!(g, Got::Join(_))).count();
        assert_eq!(won, usize::from(uses));
        assert!(
            got.iter()
                .all(|g| matches!(g, Got::Join(_)) || *g == join_refused())
        );
        let admitted = (0..64)
            .filter(|n| w.admits(&Device::new(100 + n), &[group(1)]))
            .count();
        assert_eq!(admitted, won);
        assert_eq!(w.invites(admin)[0].remaining, 0);
    }
}

/// A storage outage at each step of a scoped invite: `retry/backpressure`, nothing spent, and the same request succeeds
/// afterwards.
#[test]
fn an_outage_spends_nothing() {
    let (mut w, ws, admin) = founded(&[]);
    let joiner = Device::new(9);
    let large = record_with(&ws, 1, 1, &[group(1), group(2)], |r| {
        r.bundles[0].2 = vec![7; 9_000]
    });
    let m = Minted {
        realm: ws.minted.realm.clone(),
        token: large.token,
        code: CODE.into(),
    };
    let c = w.open();
    let steps: Vec<(C, Bytes)> = vec![
        (admin, create(&large)),
        (admin, refresh(&m.token, group(1), 4, b"newer")),
        (c, reserve(&m, CODE, [1; 16], &joiner)),
        (c, park(&m, [1; 16], &joiner)),
        (c, commit(&m, [1; 16], &joiner, group(1))),
        (c, commit(&m, [1; 16], &joiner, group(2))),
        (admin, revoke(&m.token)),
    ];
    for (n, (c, message)) in steps.into_iter().enumerate() {
        let before = w.records(&m.realm);
        w.store.down(&[Kind::Commit, Kind::Claim], Fault::NotCommitted);
        assert_retry(&w.ask1(c, message.clone()), Code::Backpressure);
        assert_eq!(w.records(&m.realm), before, "{n}");
        w.store.up();
        let got = w.ask1(c, message);
        assert_matches!(got, Got::Join(_) | Got::Invite(_), "{n}: {got:?}");
    }
    assert!(!w.admits(&joiner, &[group(1)]));
}

/// Unreadable bundles get a retry error; an unreadable record is answered as empty.
#[test]
fn unreadable_large_values() {
    let (mut w, ws, admin) = founded(&[]);
    let large = record_with(&ws, 1, 1, &[group(1)], |r| r.bundles[0].2 = vec![7; 9_000]);
    w.issue(admin, &ws, &large);
    w.store.down(&[Kind::Get], Fault::NotCommitted);
    let c = w.open();
    let bundles = join::Request::Bundles {
        token: &large.token.0,
        group: &group(1).0,
    };
    assert_retry(&w.ask1(c, join(&bundles)), Code::Backpressure);
    assert_eq!(w.record_of(&large.token), b"");
    assert_retry(&w.ask1(admin, create(&large)), Code::Backpressure);
    w.store.up();
    assert_eq!(w.record_of(&large.token), large.encode());
}

/// A seat's grant never shortens one that another live invite gave.
#[test]
fn a_grant_is_never_shortened() {
    let (mut w, ws, admin, m) = issued(1);
    let joiner = Device::new(9);
    w.seat(&m, 1, &joiner);
    w.commit(&m, 1, &joiner, group(1));
    let short = record_with(&ws, 2, 1, &[group(1)], |r| r.expires_ms = EPOCH_MS + DAY_MS);
    let short = w.issue(admin, &ws, &short);
    w.seat(&short, 1, &joiner);
    w.set_wall(EPOCH + 600_000);
    assert!(w.admits(&joiner, &[group(1)]));
    w.set_wall(EPOCH + 6 * DAY_MS);
    assert!(w.admits(&joiner, &[group(1)]));
}
