//! Observes what quinn-proto asks of the congestion controller during one call, and overrides the window that it is shown.
//!
//! A connection owns its controller and gives no mutable access to it. So the caller and the
//! [controller's wrapper](super::controller) meet in a thread-local.

use std::cell::Cell;
use std::time::Instant;

/// What quinn-proto has asked of, or told, the congestion controller during one [`observe`] call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Observed {
    /// quinn-proto has asked for the size of the congestion window. While building packets, it asks if and only if it
    /// has data to send that the window or pacing could delay. `Connection::stats` always asks.
    pub(crate) has_asked_window: bool,
    /// A packet was newly acknowledged.
    pub(crate) has_acknowledged: bool,
    /// The last newly acknowledged packet that called for an acknowledgement. quinn-proto reports none while it
    /// validates a new address.
    pub(crate) acknowledged: Option<Acknowledged>,
    /// The bytes in flight after the last acknowledgement, if there was one.
    pub(crate) in_flight_bytes: u64,
    /// The bytes that were declared lost, without probes of the MTU.
    pub(crate) lost_bytes: u64,
}

/// When a packet was sent, when its acknowledgement arrived, and its size.
#[derive(Clone, Copy)]
pub(crate) struct Acknowledged {
    pub(crate) sent: Instant,
    pub(crate) at: Instant,
    pub(crate) bytes: u64,
}

/// The state of this thread's current call into quinn-proto. The functions that set it run within each other, so each
/// field is a `Cell` and nothing is ever borrowed.
struct Hooks {
    // The controller's wrapper sets these, and `observe` returns them.
    has_asked_window: Cell<bool>,
    has_acknowledged: Cell<bool>,
    acknowledged: Cell<Option<Acknowledged>>,
    in_flight_bytes: Cell<u64>,
    lost_bytes: Cell<u64>,

    // The caller sets these, and the controller's wrapper obeys them.
    window_bytes_max: Cell<u64>,
    is_window_ignored: Cell<bool>,
    is_window_wanted: Cell<bool>,
}

thread_local! {
    // With a constant value and no destructor, an access needs no check for initialisation.
    static HOOKS: Hooks = const {
        Hooks {
            has_asked_window: Cell::new(false),
            has_acknowledged: Cell::new(false),
            acknowledged: Cell::new(None),
            in_flight_bytes: Cell::new(0),
            lost_bytes: Cell::new(0),
            window_bytes_max: Cell::new(u64::MAX),
            is_window_ignored: Cell::new(false),
            is_window_wanted: Cell::new(false),
        }
    };
}

/// Runs `call`, which calls into quinn-proto, and reports what quinn-proto asked of the congestion controller
/// meanwhile. This is the only way to find out whether quinn-proto holds unsent data.
pub(crate) fn observe<R>(call: impl FnOnce() -> R) -> (R, Observed) {
    HOOKS.with(|hooks| {
        hooks.has_asked_window.set(false);
        hooks.has_acknowledged.set(false);
        hooks.acknowledged.set(None);
        hooks.lost_bytes.set(0);
    });

    let result = call();
    let observed = HOOKS.with(|hooks| Observed {
        has_asked_window: hooks.has_asked_window.get(),
        has_acknowledged: hooks.has_acknowledged.get(),
        acknowledged: hooks.acknowledged.get(),
        in_flight_bytes: hooks.in_flight_bytes.get(),
        lost_bytes: hooks.lost_bytes.get(),
    });
    (result, observed)
}

/// Runs `call`, which calls into quinn-proto, with the congestion window capped at `bytes_max`. The cap overrides the
/// congestion controller. Within another cap, the lower one applies.
pub(crate) fn with_window_max<R>(bytes_max: u64, call: impl FnOnce() -> R) -> R {
    let outer_max = HOOKS.with(|hooks| hooks.window_bytes_max.get());
    let _restore = Restore(|hooks: &Hooks| hooks.window_bytes_max.set(outer_max));
    HOOKS.with(|hooks| hooks.window_bytes_max.set(bytes_max.min(outer_max)));
    call()
}

/// Runs `call`, which calls into quinn-proto, without any congestion window, cap or pacing. As with the library's own
/// probes, [`Observed::has_asked_window`] stays unset.
pub(crate) fn without_window<R>(call: impl FnOnce() -> R) -> R {
    let was_ignored = HOOKS.with(|hooks| hooks.is_window_ignored.replace(true));
    let _restore = Restore(|hooks: &Hooks| hooks.is_window_ignored.set(was_ignored));
    call()
}

/// Runs `call`, which passes a packet to quinn-proto. If `is_wanted` is set, the congestion window may grow as if it were
/// in full use.
pub(crate) fn with_window_wanted<R>(is_wanted: bool, call: impl FnOnce() -> R) -> R {
    let was_wanted = HOOKS.with(|hooks| hooks.is_window_wanted.replace(is_wanted));
    let _restore = Restore(|hooks: &Hooks| hooks.is_window_wanted.set(was_wanted));
    call()
}

/// Whether the caller has [asked](with_window_wanted) for the congestion window to grow.
#[inline]
pub(super) fn is_window_wanted() -> bool {
    HOOKS.with(|hooks| hooks.is_window_wanted.get())
}

/// A guard that undoes an override when it is dropped. A shard survives a connection's panic, and its other connections
/// must not inherit the override.
struct Restore<F: Fn(&Hooks)>(F);

impl<F: Fn(&Hooks)> Drop for Restore<F> {
    fn drop(&mut self) {
        HOOKS.with(&self.0);
    }
}

/// Notes that quinn-proto asks for the congestion window, and returns the one to show it.
pub(super) fn on_window(controllers_window: impl FnOnce() -> u64) -> u64 {
    if HOOKS.with(|hooks| hooks.is_window_ignored.get()) {
        return u64::MAX;
    }

    HOOKS.with(|hooks| hooks.has_asked_window.set(true));
    match HOOKS.with(|hooks| hooks.window_bytes_max.get()) {
        0 => 0,
        bytes_max => controllers_window().min(bytes_max),
    }
}

/// Notes a newly acknowledged packet that called for an acknowledgement.
#[inline]
pub(super) fn on_ack(packet: Acknowledged) {
    HOOKS.with(|hooks| hooks.acknowledged.set(Some(packet)));
}

/// Notes an ACK frame that has acknowledged anything new.
#[inline]
pub(super) fn on_end_acks(in_flight_bytes: u64) {
    HOOKS.with(|hooks| {
        hooks.has_acknowledged.set(true);
        hooks.in_flight_bytes.set(in_flight_bytes);
    });
}

/// Notes packets that were declared lost.
pub(super) fn on_loss(bytes: u64) {
    HOOKS.with(|hooks| hooks.lost_bytes.update(|lost| lost + bytes));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::catch_unwind;

    #[test]
    fn overrides_nest_and_end_with_their_call_even_if_it_panics() {
        let window = || on_window(|| 9000);
        with_window_max(2000, || {
            assert_eq!(with_window_max(u64::MAX, window), 2000);
            assert_eq!(with_window_max(0, window), 0);
            assert_eq!(without_window(|| with_window_max(0, window)), u64::MAX);
            assert_eq!(window(), 2000);
        });

        let result = catch_unwind(|| without_window(|| with_window_max(0, || panic!("on purpose"))));
        assert!(result.is_err());
        assert_eq!(window(), 9000);
    }
}
