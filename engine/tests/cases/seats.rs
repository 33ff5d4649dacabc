//! A workspace's limit on devices (docs/reference/hosting.md).

use super::tenants::{set_limit, show};
use drover_engine::weald::tenant::Limit;
use drover_test_host::weald::*;
use drover_wire::weald::error::Code;
use std::assert_matches;

const RESERVATION_MS: u64 = 600_000;

/// A workspace with one device and this limit on devices, a connection of that device, and an invite with many uses.
fn limited_to(mut w: World, devices: u64) -> (World, Workspace, C, Minted) {
    let ws = w.found("ws:one", &[], &[group(1)]);
    let host = w.login(&ws.founder, &[group(1)]);
    set_limit(&mut w, Limit::Devices, Some(devices));
    let invite = w.issue(host, &ws, &record(&ws, 7, 9, &[group(1)]));
    (w, ws, host, invite)
}

fn reserve(w: &mut World, invite: &Minted, nonce: u8, device: &Device) -> Got {
    let guest = w.open();
    w.reserve(guest, invite, CODE, [nonce; 16], device)
}

fn full(limit: u64) -> Got {
    limited(Code::SeatsExhausted, 0, limit)
}

#[test]
fn a_full_workspace_refuses_new_invites_and_reservations_but_answers_repeated_ones() {
    let (mut w, ws, _, invite) = limited_to(World::new(), 2);
    let (guest, late) = (Device::new(8), Device::new(9));
    let reserved = reserve(&mut w, &invite, 1, &guest);
    assert_matches!(reserved, Got::Join(_));

    w.restart();
    let host = w.login(&ws.founder, &[group(1)]);
    assert_eq!(w.ask1(host, create(&record(&ws, 8, 1, &[group(1)]))), full(2));
    // The right code is never counted as a wrong one, of which five would lock the guest out.
    for _ in 0..6 {
        assert_eq!(reserve(&mut w, &invite, 2, &late), join_refused());
    }
    assert_eq!(w.invites(host)[0].remaining, 8);
    let refusals = Vec::from_iter(show(&mut w).totals.refusals().filter(|(_, count)| *count > 0));
    assert_eq!(refusals, [("workspace_devices", 7)]);

    w.issue(host, &ws, &record(&ws, 7, 9, &[group(1)]));
    assert_eq!(reserve(&mut w, &invite, 1, &guest), reserved);

    set_limit(&mut w, Limit::Devices, None);
    w.seat(&invite, 2, &late);
}

#[test]
fn a_guest_has_a_place_while_its_grant_is_live() {
    let (mut w, ws, _, invite) = limited_to(World::new(), 2);
    let (absent, guest) = (Device::new(8), Device::new(9));
    w.seat(&invite, 1, &absent);
    w.advance(RESERVATION_MS);
    w.seat(&invite, 2, &guest);

    // A guest that has committed is admitted until the invite ends.
    w.commit(&invite, 2, &guest, group(1));
    w.advance(RESERVATION_MS);
    assert_eq!(reserve(&mut w, &invite, 3, &absent), join_refused());

    let host = w.login(&ws.founder, &[group(1)]);
    w.ask1(host, revoke(&invite.token));
    w.issue(host, &ws, &record(&ws, 8, 1, &[group(1)]));
}

#[test]
fn a_guest_in_the_access_set_counts_once_and_its_removal_frees_its_place() {
    let (mut w, mut ws, host, invite) = limited_to(World::new(), 3);
    let [first, second, third] = [7, 8, 9].map(Device::new);
    w.seat(&invite, 1, &first);
    let with_first = ws.adding(&[&first]).by(&ws.founder);
    w.accept(host, &mut ws, with_first);
    w.seat(&invite, 2, &second);
    assert_eq!(reserve(&mut w, &invite, 3, &third), join_refused());

    let without_first = ws.removing(&[&first]).by(&ws.founder);
    w.accept(host, &mut ws, without_first);
    w.seat(&invite, 3, &third);
}

#[test]
fn no_access_set_is_refused_and_a_lower_limit_shuts_nobody_out() {
    let (mut w, mut ws, host, invite) = limited_to(World::new(), 2);
    let [guest, added] = [8, 9].map(Device::new);
    w.seat(&invite, 1, &guest);
    set_limit(&mut w, Limit::Devices, Some(0));

    // The guest begins again under a new nonce, and finishes.
    w.seat(&invite, 2, &guest);
    assert_eq!(
        w.commit(&invite, 2, &guest, group(1)),
        receipt(&invite, [2; 16], group(1))
    );
    let with_both = ws.adding(&[&guest, &added]).by(&ws.founder);
    w.accept(host, &mut ws, with_both);

    assert_eq!(show(&mut w).devices, 3);
    for device in [&guest, &added] {
        w.login(device, &[group(1)]);
    }
    assert_eq!(w.ask1(host, create(&record(&ws, 8, 1, &[group(1)]))), full(0));
}

#[test]
fn of_two_guests_at_different_nodes_only_one_gets_the_last_place() {
    let (mut w, ws, _, invite) = limited_to(World::cluster(2, config(|_| {})), 2);
    let guests = [0, 1].map(|node| w.on_node(node).open());
    for (guest, number) in guests.into_iter().zip([8, 9]) {
        let request = drover_wire::weald::join::Request::Reserve {
            token: &invite.token.0,
            code: CODE,
            nonce: &[number; 16],
            device: &Device::new(number.into()).public().0,
        };
        w.push(guest, join(&request));
    }
    w.pump();

    let answers = guests.map(|guest| only(w.got(guest)));
    assert_eq!(answers.iter().filter(|got| **got == join_refused()).count(), 1);
    assert_eq!(
        answers.iter().filter(|got| matches!(got, Got::Join(_))).count(),
        1
    );
    let host = w.on_node(1).login(&ws.founder, &[group(1)]);
    assert_eq!(w.ask1(host, create(&record(&ws, 8, 1, &[group(1)]))), full(2));
}
