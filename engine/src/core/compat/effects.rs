//! Adapters in both directions between the promised [`Effects`] and the [`internal::Effects`] of Drover's own code.
//!
//! [`ReleasedEffects`] lets Drover's protocols run on another program's host, and [`OwnEffects`] lets another program's
//! protocol run on Drover's host. An adapter is unwrapped where it would be wrapped again. A protocol that wraps one of
//! Drover's therefore loses none of the causes and other reports that only the internal trait has.

// A method that is added to a trait must not fall back to its default here unnoticed.
#![warn(clippy::missing_trait_methods)]

use super::StoreRequest;
use crate::cause::Cause;
use crate::core::effects::CodeCheck;
use crate::core::outbox::{Outbound, Room};
use crate::core::streams::{Lane, StreamNumber};
use crate::core::wake::Wake;
use crate::core::{
    Caller, CloseHow, CloseReason, ConnId, ConnPhase, Destination, Effects, Mail, Migration, RefusedRequest,
    Request, Ticket, internal, invariant,
};
use bytes::Bytes;
use drover_storage::RealmId;

/// Calls `call` with the internal form of `fx`.
pub(crate) fn with_internal<R>(
    fx: &mut dyn Effects,
    call: impl FnOnce(&mut dyn internal::Effects) -> R,
) -> R {
    match fx.as_internal() {
        Some(own) => call(own),
        None => call(&mut ReleasedEffects(fx)),
    }
}

/// Calls `call` with the promised form of `fx`.
pub(crate) fn with_released<R>(
    fx: &mut dyn internal::Effects,
    call: impl FnOnce(&mut dyn Effects) -> R,
) -> R {
    match fx.as_released() {
        Some(released) => call(released),
        None => call(&mut OwnEffects(fx)),
    }
}

/// Closes a connection, and names the cause if the host is Drover's own.
pub(crate) fn close(fx: &mut dyn Effects, conn: ConnId, how: CloseHow, reason: CloseReason, cause: Cause) {
    with_internal(fx, |fx| fx.close(conn, how, reason, cause));
}

/// Implements the methods that are the same in both traits, by passing each call on to `self.0`.
macro_rules! forward_shared_methods {
    () => {
        forward_shared_methods! {
            room(conn: ConnId) -> Room;
            send(conn: ConnId, out: Outbound) -> bool;
            open_stream(conn: ConnId, stream: StreamNumber, name: [u8; 32], first: Outbound);
            room_on(conn: ConnId, stream: StreamNumber) -> Room;
            send_on(conn: ConnId, stream: StreamNumber, lane: Lane, out: Outbound) -> bool;
            restart_stream(conn: ConnId, stream: StreamNumber, first: Outbound) -> bool;
            datagram(conn: ConnId, message: &Bytes) -> bool;
            media(conn: ConnId, message: &Bytes);
            watch_room(conn: ConnId);
            ping(conn: ConnId);
            resume(conn: ConnId);
            authenticated(conn: ConnId);
            migrate(conn: ConnId, shard: usize, session: Box<Migration>);
            post(shard: usize, message: Mail);
            forward(conn: ConnId, to: Destination, session: Bytes);
            call(ticket: Ticket, to: Destination, request: Bytes);
            reply(caller: Caller, reply: Bytes);
            watch_written(conn: ConnId);
            reserve(conn: ConnId, bytes: usize) -> usize;
            message_limit(conn: ConnId, bytes_max: usize);
            request(ticket: Ticket, request: Request);
            wake(wakes: Vec<Wake>);
            offload(ticket: Ticket, check: CodeCheck) -> bool;
        }
    };
    ($($name:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)+) => {
        $(fn $name(&mut self, $($argument: $type),*) $(-> $output)? {
            self.0.$name($($argument),*)
        })+
    };
}

/// Another program's host. It is told no causes, and refuses no tenant.
pub(crate) struct ReleasedEffects<'a>(pub(crate) &'a mut dyn Effects);

#[allow(clippy::disallowed_methods, reason = "its host takes no causes")]
impl internal::Effects for ReleasedEffects<'_> {
    forward_shared_methods!();

    fn close(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, _: Cause) {
        self.0.close(conn, how, reason);
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: u16, _: Cause) {
        self.0.close_with(conn, how, reason, code);
    }

    fn read_for(&mut self, _: &RealmId, ticket: Ticket, request: Request) {
        self.0.request(ticket, request);
    }

    fn refused(&mut self, _: ConnId, _: RefusedRequest) {}

    fn refused_elsewhere(&mut self, _: &RealmId, _: ConnPhase, _: Cause) {}

    fn belongs_to(&mut self, _: ConnId, _: &RealmId) {}

    fn count_for(&mut self, _: ConnId, _: &RealmId, _: bool) -> bool {
        true
    }

    fn is_lost(&self, _: ConnId) -> bool {
        false
    }

    fn as_released(&mut self) -> Option<&mut dyn Effects> {
        Some(self.0)
    }
}

/// Drover's own host, as another program's protocol sees it.
struct OwnEffects<'a>(&'a mut dyn internal::Effects);

impl Effects for OwnEffects<'_> {
    forward_shared_methods!();

    fn close(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason) {
        self.0.close(conn, how, reason, Cause::ClosedByExtension);
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: u16) {
        self.0
            .close_with(conn, how, reason, code, Cause::ClosedByExtension);
    }

    fn store(&mut self, _: Ticket, _: StoreRequest) {
        invariant::violated("Drover's hosts take only Effects::request");
    }

    fn as_internal(&mut self) -> Option<&mut dyn internal::Effects> {
        Some(self.0)
    }
}
