//! Adapters in both directions between the promised [`Rules`] and the [`internal::Rules`] of Drover's own code.
//!
//! [`ReleasedRules`] lets a shard run another program's protocol. [`implement_released_rules`] lets another program
//! call one of Drover's protocols. A shard that is given such a protocol unwraps it, with `Rules::into_internal`.

// A method that is added to a trait must not fall back to its default here unnoticed.
#![warn(clippy::missing_trait_methods)]

/// The names that the macros use where they are expanded.
pub(crate) mod names {
    pub(crate) use crate::core::compat::effects::{with_internal, with_released};
    pub(crate) use crate::core::{
        Answer, CallError, Caller, ConnId, Effects, Flow, Held, Inbound, Mail, Migration, Now, Opening,
        Placement, Protocol, Rules, Ticket, internal,
    };
    pub(crate) use bytes::Bytes;
    pub(crate) use drover_storage::RealmId;
    pub(crate) use drover_storage::cluster::SlotSet;
}

use names::*;

/// Implements the methods that are the same in both traits, by calling those of the trait `to` on `target`. The events
/// also have the argument `fx`, which `convert` turns into the form that `to` takes.
macro_rules! forward_shared_methods {
    ($this:ident, target: $target:expr, to: $to:path, fx: $fx:ty, convert: $convert:ident) => {
        fn preview(&mut $this, conn: ConnId, messages: &[&[u8]]) {
            <_ as $to>::preview(&mut $target, conn, messages);
        }

        forward_shared_methods! {
            @events $this, $target, $to, $fx, $convert;
            opened(now: Now, conn: ConnId, opening: Opening);
            arrived(now: Now, conn: ConnId, migration: Migration);
            message(now: Now, conn: ConnId, message: Inbound) -> Flow;
            pinged(now: Now, conn: ConnId, pong: Bytes) -> Flow;
            activity(now: Now, conn: ConnId);
            text(now: Now, conn: ConnId);
            oversize(now: Now, conn: ConnId);
            left(now: Now, conn: ConnId);
            closed(now: Now, conn: ConnId);
            room(now: Now, conn: ConnId);
            written(now: Now, conn: ConnId);
            stored(now: Now, ticket: Ticket, answer: Answer);
            offloaded(now: Now, ticket: Ticket, matches: bool);
            posted(now: Now, mail: Mail);
            hold(now: Now, realm: RealmId, reply: Held);
            release(now: Now, realm: RealmId);
            placed(now: Now, placement: &Placement);
            joined(now: Now, conn: ConnId, session: Bytes);
            stranded(now: Now, conn: ConnId);
            called(now: Now, caller: Caller, request: Bytes);
            replied(now: Now, ticket: Ticket, reply: Result<Bytes, CallError>);
            tick(now: Now);
            work(now: Now);
            end_of_turn(now: Now);
            drain(now: Now);
        }

        forward_shared_methods! {
            @queries $this, $target, $to;
            protocol() -> Protocol;
            is_settled() -> bool;
            busy_slots(slots: &mut SlotSet);
            realm_of(conn: ConnId) -> Option<RealmId>;
            connections_of(realm: &RealmId, conns: &mut Vec<ConnId>);
            next_wake_ms() -> Option<u64>;
            has_work() -> bool;
            drained() -> bool;
        }
    };
    (
        @events $this:ident, $target:expr, $to:path, $fx:ty, $convert:ident;
        $($name:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)+
    ) => {
        $(fn $name(&mut $this, $($argument: $type,)* fx: $fx) $(-> $output)? {
            $convert(fx, |fx| <_ as $to>::$name(&mut $target, $($argument,)* fx))
        })+
    };
    (
        @queries $this:ident, $target:expr, $to:path;
        $($name:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)+
    ) => {
        $(fn $name(&$this, $($argument: $type),*) $(-> $output)? {
            <_ as $to>::$name(&$target, $($argument),*)
        })+
    };
}
pub(crate) use forward_shared_methods;

/// Another program's protocol.
pub(crate) struct ReleasedRules<R: ?Sized>(pub(crate) Box<R>);

impl<R: Rules + ?Sized> internal::Rules for ReleasedRules<R> {
    forward_shared_methods!(self, target: *self.0, to: Rules, fx: &mut dyn internal::Effects, convert: with_released);

    fn progressed(&mut self, now: Now, conn: ConnId, fx: &mut dyn internal::Effects) {
        self.activity(now, conn, fx);
    }

    fn realtime_slots(&self, _: Now, _: &mut SlotSet) {}
}

/// Implements the promised [`Rules`] for protocols that implement [`internal::Rules`].
macro_rules! implement_released_rules {
    ($($protocol:ty),+) => {
        const _: () = {
            use $crate::core::compat::rules::{forward_shared_methods, names::*};

            $(impl Rules for $protocol {
                forward_shared_methods!(
                    self, target: *self, to: internal::Rules, fx: &mut dyn Effects, convert: with_internal
                );

                fn into_internal(self: Box<Self>) -> Box<dyn internal::Rules> {
                    self
                }
            })+
        };
    };
}
pub(crate) use implement_released_rules;
