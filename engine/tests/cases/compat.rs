//! The promised `Rules`, `Effects` and `Shard` work together with the internal ones, in each combination.

use bytes::Bytes;
use drover_engine::core::effects::{CodeCheck, StoreRequest};
use drover_engine::core::outbox::{Outbound, Room};
use drover_engine::core::wake::Wake;
use drover_engine::core::{Answer, CloseHow, CloseReason, Mail, Migration, Request, Ticket};
use drover_engine::internal::{self, Cause, RefusedRequest};
use drover_engine::weald::{self, Challenges, Weald};
use drover_engine::{ConnId, Effects, Event, Flow, Inbound, Now, Opening, Peer, Protocol, Rules, Shard};
use drover_storage::RealmId;
use drover_wire::weald::frame::Frame;
use std::sync::Arc;

const NOW: Now = Now {
    mono_ms: 0,
    wall_ms: 1_800_000_000_000,
};
const CONN: ConnId = ConnId {
    slot: 0,
    generation: 1,
};

/// The methods that a host must have, and that these tests do not observe.
macro_rules! unobserved_methods {
    () => {
        fn room(&mut self, _: ConnId) -> Room {
            Room::ALL
        }
        fn send(&mut self, _: ConnId, _: Outbound) -> bool {
            true
        }
        fn media(&mut self, _: ConnId, _: &Bytes) {}
        fn watch_room(&mut self, _: ConnId) {}
        fn resume(&mut self, _: ConnId) {}
        fn authenticated(&mut self, _: ConnId) {}
        fn migrate(&mut self, _: ConnId, _: usize, _: Box<Migration>) {}
        fn post(&mut self, _: usize, _: Mail) {}
        fn wake(&mut self, _: Vec<Wake>) {}
        fn offload(&mut self, _: Ticket, _: CodeCheck) -> bool {
            false
        }
    };
}

/// A host like Drover's own.
#[derive(Default)]
struct OwnHost {
    closes: Vec<(Option<u16>, Cause)>,
    refusals: Vec<Cause>,
    pings: usize,
}

impl internal::Effects for OwnHost {
    unobserved_methods!();

    fn close(&mut self, _: ConnId, _: CloseHow, _: CloseReason, cause: Cause) {
        self.closes.push((None, cause));
    }

    fn close_with(&mut self, _: ConnId, _: CloseHow, _: CloseReason, code: u16, cause: Cause) {
        self.closes.push((Some(code), cause));
    }

    fn refused(&mut self, _: ConnId, request: RefusedRequest) {
        self.refusals.push(request.cause);
    }

    fn ping(&mut self, _: ConnId) {
        self.pings += 1;
    }

    fn request(&mut self, _: Ticket, _: Request) {}
}

/// Another program's host, as it was written for release 0.1.
#[derive(Default)]
struct OtherHost {
    closes: Vec<CloseReason>,
    store_requests: usize,
}

impl Effects for OtherHost {
    unobserved_methods!();

    fn close(&mut self, _: ConnId, _: CloseHow, reason: CloseReason) {
        self.closes.push(reason);
    }

    fn ping(&mut self, _: ConnId) {}

    fn store(&mut self, _: Ticket, _: StoreRequest) {
        self.store_requests += 1;
    }
}

/// Another program's protocol, which has a few commands and leaves every other message to Weald.
struct Wrapper(Weald);

impl Rules for Wrapper {
    fn protocol(&self) -> Protocol {
        self.0.protocol()
    }

    fn opened(&mut self, now: Now, conn: ConnId, opening: Opening, fx: &mut dyn Effects) {
        self.0.opened(now, conn, opening, fx);
    }

    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        match message.payload() {
            b"close" => fx.close(conn, CloseHow::Flush, CloseReason::Client),
            b"close with" => fx.close_with(conn, CloseHow::Flush, CloseReason::Client, 4000),
            b"store" => fx.store(Ticket(0), StoreRequest::Usage(RealmId("realm".into()))),
            _ => return self.0.message(now, conn, message, fx),
        }
        Flow::Continue
    }

    fn activity(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.ping(conn);
    }

    fn closed(&mut self, _: Now, _: ConnId, _: &mut dyn Effects) {}

    fn stored(&mut self, _: Now, _: Ticket, _: Answer, _: &mut dyn Effects) {}

    fn drain(&mut self, _: Now, _: &mut dyn Effects) {}

    fn drained(&self) -> bool {
        true
    }
}

fn new_weald() -> Weald {
    let challenges = Arc::new(Challenges::new().unwrap());
    Weald::new(0, Arc::default(), Arc::default(), Arc::default(), challenges)
}

fn opening() -> Opening {
    let source = "192.0.2.1".into();
    Peer { source }.into()
}

/// A frame that Weald refuses on a new connection, which it then closes.
fn frame_before_connect() -> Bytes {
    let mut frame = Vec::new();
    Frame::Send { envelope: &[] }.encode(&mut frame);
    frame.into()
}

/// Drover's own shard and host, with one open connection to a [`Wrapper`].
fn wrapper_on_own_host() -> (internal::Shard, OwnHost) {
    let mut shard = internal::Shard::default();
    let mut host = OwnHost::default();
    shard.add(Box::new(Wrapper(new_weald())).into_internal());
    shard.open(NOW, CONN, weald::PROTOCOL, opening(), &mut host);
    (shard, host)
}

#[test]
fn the_closes_of_another_programs_protocol_have_causes() {
    let (mut shard, mut host) = wrapper_on_own_host();
    shard.message(NOW, CONN, Bytes::from("close"), &mut host);
    shard.message(NOW, CONN, Bytes::from("close with"), &mut host);
    // These two reach default methods, which know why they close.
    shard.handle(NOW, Event::Text { conn: CONN }, &mut host);
    shard.handle(NOW, Event::Left { conn: CONN }, &mut host);

    let expected = [
        (None, Cause::ClosedByExtension),
        (Some(4000), Cause::ClosedByExtension),
        (None, Cause::WrongMessageType),
        (None, Cause::ClientLeft),
    ];
    assert_eq!(host.closes, expected);
}

#[test]
fn another_programs_protocol_takes_progress_for_activity() {
    let (mut shard, mut host) = wrapper_on_own_host();
    shard.progressed(NOW, CONN, &mut host);
    assert_eq!(host.pings, 1);
}

#[test]
fn a_wrapped_protocol_of_drovers_still_reports_its_causes() {
    let (mut shard, mut host) = wrapper_on_own_host();
    shard.message(NOW, CONN, frame_before_connect(), &mut host);

    assert_eq!(host.refusals, [Cause::FrameBeforeConnect]);
    assert_eq!(host.closes, [(None, Cause::FrameBeforeConnect)]);
}

#[test]
fn a_protocol_of_drovers_runs_without_an_adapter() {
    let released: Box<dyn Rules> = Box::new(new_weald());
    let address: *const dyn Rules = &*released;
    assert!(std::ptr::addr_eq(address, &*released.into_internal()));
}

#[test]
fn another_programs_host_serves_both_kinds_of_protocol() {
    let mut shard = Shard::default();
    let mut host = OtherHost::default();
    shard.add(Box::new(Wrapper(new_weald())));
    shard.open(NOW, CONN, weald::PROTOCOL, opening(), &mut host);

    shard.message(NOW, CONN, Bytes::from("store"), &mut host);
    assert_eq!(host.store_requests, 1);

    shard.message(NOW, CONN, frame_before_connect(), &mut host);
    assert_eq!(host.closes, [CloseReason::Protocol]);
}
