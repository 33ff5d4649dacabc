//! The INVITE request that revokes the invites of former authorizers (docs/protocol/invites.md).

use bytes::Bytes;
use drover_storage::control::{ControlBatch, Write};
use drover_test_host::weald::*;
use drover_wire::id::Token;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;

/// The request `[100]`.
fn revoke_orphans() -> Bytes {
    frame(&Frame::Invite {
        body: &[ARRAY | 1, U8, 100],
    })
}

/// The answer `[100, count]`, for a count below 24.
fn left(count: u8) -> Got {
    Got::Invite(vec![ARRAY | 2, U8, 100, count])
}

/// A workspace, and an authorizer besides its founder.
fn with_two_authorizers() -> (World, Workspace, Device) {
    let second = Device::new(6);
    let mut w = World::new();
    let mut ws = w.found("ws:one", &[&second], &[group(1)]);

    let c = w.login(&ws.founder, &[group(1)]);
    let draft = ws.next().with(|set| set.authorizers.push(second.public()));
    let set = draft.by(&ws.founder);
    w.accept(c, &mut ws, set);
    (w, ws, second)
}

/// Makes `second` the only authorizer, and returns its connection.
fn demote_founder(w: &mut World, ws: &mut Workspace, second: &Device) -> C {
    let c = w.login(second, &[group(1)]);
    let draft = ws.next().with(|set| set.authorizers = vec![second.public()]);
    w.accept(c, ws, draft.by(second));
    c
}

/// Has the founder issue an invite that lasts for `days`, and returns the device that has used it up.
fn guest(w: &mut World, ws: &Workspace, number: u8, days: u64) -> Device {
    let c = w.login(&ws.founder, &[group(1)]);
    let record = record_with(ws, number, 1, &[group(1)], |record| {
        record.expires_ms = EPOCH_MS + days * DAY_MS;
    });
    let invite = w.issue(c, ws, &record);

    let device = Device::new(100 + u64::from(number));
    w.seat(&invite, number, &device);
    let answer = w.commit(&invite, number, &device, group(1));
    assert_eq!(answer, receipt(&invite, [number; 16], group(1)));
    device
}

#[test]
fn a_former_authorizers_guest_is_shut_out_on_request_and_its_member_stays() {
    let (mut w, mut ws, second) = with_two_authorizers();
    let hidden = guest(&mut w, &ws, 1, 7);
    let member = guest(&mut w, &ws, 2, 7);
    let c = w.login(&second, &[group(1)]);
    let set = ws.adding(&[&member]).by(&second);
    w.accept(c, &mut ws, set);
    assert_eq!(w.ask1(c, revoke_orphans()), left(0));

    // Neither that early request nor the access set ends the grant.
    w.restart();
    let c = demote_founder(&mut w, &mut ws, &second);
    let of_hidden = w.login(&hidden, &[group(1)]);
    let of_member = w.login(&member, &[group(1)]);
    let refusal = refused(Code::WriterNotInAccessSet);
    assert_eq!(w.ask1(of_member, revoke_orphans()), refusal);
    assert!(w.is_open(of_hidden));

    assert_eq!(w.ask1(c, revoke_orphans()), left(0));
    assert!(!w.is_open(of_hidden));
    assert!(w.is_open(of_member));
    w.restart();
    assert!(!w.admits(&hidden, &[group(1)]));
}

#[test]
fn many_orphans_take_several_requests() {
    let (mut w, mut ws, second) = with_two_authorizers();
    for numbers in [0..20, 20..35] {
        let c = w.login(&ws.founder, &[group(1)]);
        for number in numbers {
            let token = Token([200 + number; 16]);
            let record = record_with(&ws, 1, 1, &[group(1)], |record| record.token = token);
            w.issue(c, &ws, &record);
        }
    }

    let c = demote_founder(&mut w, &mut ws, &second);
    for count in [3, 0, 0] {
        assert_eq!(w.ask1(c, revoke_orphans()), left(count));
        assert_eq!(w.invites(c).len(), usize::from(count));
    }
}

#[test]
fn an_invite_without_a_stored_issuer_is_revoked_if_it_lasts_unusually_long() {
    let (mut w, ws, second) = with_two_authorizers();
    let usual = guest(&mut w, &ws, 1, 7);
    let lasting = guest(&mut w, &ws, 2, 36_500);

    // Earlier releases store the same array without its last element.
    let issuer = [&[LONG_BYTES, 32][..], &ws.founder.public().0].concat();
    let mut batch = ControlBatch::default();
    for (key, value) in w.records(&ws.minted.realm) {
        if key.starts_with(b"invite/") && value.ends_with(&issuer) {
            let mut earlier = value[..value.len() - issuer.len()].to_vec();
            earlier[0] -= 1;
            let value = Some(earlier.into());
            batch.writes.push(Write { key, value });
        }
    }
    assert_eq!(batch.writes.len(), 2);
    w.commit_behind(&ws.minted.realm, batch);
    w.restart();

    let c = w.login(&second, &[group(1)]);
    assert_eq!(w.ask1(c, revoke_orphans()), left(0));
    assert!(w.admits(&usual, &[group(1)]));
    assert!(!w.admits(&lasting, &[group(1)]));
}
