//! A connected device is woken for the events that it does not confirm with a pong.

use super::*;
use drover_wire::id::CallId;

const PONG_TIMEOUT_MS: u64 = 5_000;
const OFFER: u8 = 1;
const WOKEN: [(u8, Category); 1] = [(1, Category::Message)];

/// A workspace with a writer, and a phone that is registered, connected and subscribed.
struct Pair {
    w: World,
    ws: Workspace,
    device: Device,
    writer: C,
    phone: C,
    messages: usize,
}

impl Pair {
    fn new(categories: u8) -> Self {
        let device = Device::new(5);
        let (mut w, ws, writer) = founded(&[&device]);
        registered(&mut w, &device, 1, categories);
        let phone = w.login(&device, &[group(1)]);
        w.subscribe(phone, group(1), 0);
        Self {
            w,
            ws,
            device,
            writer,
            phone,
            messages: 0,
        }
    }

    fn write(&mut self) {
        self.messages += 1;
        self.w.stored(self.writer, group(1), &distinct(self.messages));
    }

    fn pong(&mut self) {
        self.w.push_pong(self.phone);
        self.w.pump();
    }
}

type Action = fn(&mut Pair);

/// The ways in which the phone's connection can end at once.
const ENDS: [(&str, Action); 6] = [
    ("reset", |pair| pair.w.hang_up(pair.phone)),
    ("close", |pair| pair.w.push_close(pair.phone)),
    ("BYE", |pair| pair.w.push(pair.phone, bye())),
    ("violation", |pair| pair.w.push_text(pair.phone)),
    ("shutdown", |pair| pair.w.drain()),
    ("unloaded workspace", |pair| {
        pair.w.store.fail_next(Kind::Commit, Fault::UnknownLost);
        pair.w.push(pair.writer, clear());
    }),
];

#[test]
fn every_end_of_a_connection_wakes_for_what_has_no_receipt() {
    for (how, end) in ENDS {
        for has_receipt in [false, true] {
            let mut pair = Pair::new(7);
            pair.write();
            assert_eq!((pair.w.pings(pair.phone), woken(&mut pair.w)), (1, vec![]));
            if has_receipt {
                pair.pong();
            }
            end(&mut pair);
            let expected = if has_receipt { &[][..] } else { &WOKEN };
            assert_eq!(woken(&mut pair.w), expected, "{how}");
            assert!(!pair.w.is_open(pair.phone), "{how}");
        }
    }
}

#[test]
fn a_frozen_phone_counts_as_absent_until_its_next_pong() {
    let mut pair = Pair::new(7);
    pair.write();
    pair.w.advance(PONG_TIMEOUT_MS - 1);
    assert_eq!(woken(&mut pair.w), []);
    pair.w.advance(1);
    assert_eq!(woken(&mut pair.w), WOKEN);

    pair.w.advance(WINDOW_MS);
    pair.write();
    assert_eq!(woken(&mut pair.w), WOKEN, "without waiting for another pong");
    pair.w.advance(2 * PONG_TIMEOUT_MS);
    assert_eq!(woken(&mut pair.w), [], "each event wakes once");

    pair.pong();
    pair.write();
    pair.pong();
    pair.w.advance(2 * PONG_TIMEOUT_MS);
    assert_eq!(woken(&mut pair.w), []);
    assert!(pair.w.is_open(pair.phone));
}

#[test]
fn a_pong_confirms_only_what_came_before_its_ping() {
    let mut pair = Pair::new(7);
    pair.write();
    pair.write();
    assert_eq!(pair.w.pings(pair.phone), 1);
    pair.pong();
    assert_eq!(pair.w.pings(pair.phone), 2);
    pair.w.hang_up(pair.phone);
    assert_eq!(woken(&mut pair.w), WOKEN);
}

#[test]
fn a_socket_that_drains_is_no_receipt() {
    let mut pair = Pair::new(7);
    pair.write();
    pair.w.progress(pair.phone);
    pair.w.hang_up(pair.phone);
    assert_eq!(woken(&mut pair.w), WOKEN);
}

#[test]
fn a_busy_workspace_pings_a_device_at_a_bounded_rate_and_misses_nothing() {
    let mut pair = Pair::new(7);
    for _ in 0..50 {
        pair.write();
        pair.pong();
    }
    assert_eq!(pair.w.pings(pair.phone), 8);
    pair.w.advance(WINDOW_MS);
    assert_eq!(pair.w.pings(pair.phone), 9);
    pair.w.advance(PONG_TIMEOUT_MS);
    assert_eq!(woken(&mut pair.w), WOKEN);
}

#[test]
fn the_wake_has_the_most_urgent_category_that_the_device_wants() {
    for (categories, expected) in [
        (7, Some(Category::Call)),
        (MESSAGE | HANDSHAKE, Some(Category::Message)),
        (HANDSHAKE, None),
    ] {
        let mut pair = Pair::new(categories);
        pair.w
            .say(pair.writer, call(CallId([1; 16]), group(1), OFFER, b""));
        pair.write();
        pair.w.hang_up(pair.phone);
        let expected = Vec::from_iter(expected.map(|category| (1, category)));
        assert_eq!(woken(&mut pair.w), expected);
    }
}

/// The phone comes back on a new connection, and leaves again while the dead one is still open.
#[test]
fn a_dead_connection_hides_neither_a_device_nor_its_absence() {
    let mut pair = Pair::new(7);
    pair.write();
    let second = pair.w.login(&pair.device, &[group(1)]);
    pair.w.advance(PONG_TIMEOUT_MS);
    pair.w.hang_up(second);
    assert_eq!(woken(&mut pair.w), []);
    pair.write();
    pair.w.advance(PONG_TIMEOUT_MS);
    assert_eq!(woken(&mut pair.w), WOKEN);
}

#[test]
fn only_registered_devices_are_pinged_and_removed_ones_are_not_woken() {
    let mut pair = Pair::new(7);
    pair.write();
    assert_eq!(pair.w.pings(pair.writer), 0);
    let without = pair.ws.removing(&[&pair.device]).by(&pair.ws.founder);
    pair.w.accept(pair.writer, &mut pair.ws, without);
    pair.w.advance(PONG_TIMEOUT_MS);
    assert_eq!(woken(&mut pair.w), []);
}

/// The writer's retry is a duplicate, and so no event.
#[test]
fn a_record_that_may_have_been_stored_wakes() {
    let mut pair = Pair::new(7);
    pair.w.hang_up(pair.phone);
    pair.w.store.fail_next(Kind::Append, Fault::UnknownKept);
    pair.w.say(pair.writer, send(group(1), b"x"));
    assert_eq!(woken(&mut pair.w), WOKEN);
}
