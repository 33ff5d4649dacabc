//! Reliable writes: sent within a window, kept until acknowledged, and retried after a lost connection or a temporary
//! error (docs/protocol/session.md). The relay ignores duplicates.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::error::{Class, Code};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::error::{Error, Refusal};
use crate::limits::{WINDOW_BYTES_MAX, WINDOW_WRITES_MAX};
use crate::net::backoff::Backoff;
use crate::weald::connection::SendAck;
use crate::weald::envelope::SealedEnvelope;

/// What a write sends.
#[derive(Clone, Debug)]
pub(super) enum Content {
    /// SEND.
    Envelope(SealedEnvelope),
    /// HANDSHAKE.
    Handshake(Bytes),
}

/// Who receives the result of a write.
#[derive(Debug)]
pub(crate) enum Done {
    /// The result goes to a caller of `send`.
    Ack(oneshot::Sender<Result<SendAck, Error>>),
    /// The result goes to a caller of `publish_handshake`.
    Number(oneshot::Sender<Result<u64, Error>>),
    /// The result goes to the group's reconciliation, which sent the envelope because the relay lacked it.
    Offer,
}

/// One write.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) id: u64,
    pub(super) group: GroupId,
    pub(super) content: Content,
    frame: Bytes,
    in_flight: bool,
    done: Done,
    /// The semaphore permits that count this write against the outbox's limits. They are released when the write is
    /// dropped.
    _permits: Vec<OwnedSemaphorePermit>,
}

impl Write {
    /// Sends the result to the waiting caller.
    pub(super) fn settle(self, result: Result<u64, Error>) {
        match (self.done, self.content) {
            (Done::Ack(done), Content::Envelope(envelope)) => {
                let hash = envelope.hash();
                let _ = done.send(result.map(|seq| SendAck { hash, seq }));
            }
            (Done::Number(done), _) => {
                let _ = done.send(result);
            }
            (Done::Ack(_) | Done::Offer, _) => {}
        }
    }

    /// Whether this write sends the envelope with this hash.
    pub(super) fn is_envelope(&self, hash: Hash) -> bool {
        matches!(&self.content, Content::Envelope(envelope) if envelope.hash() == hash)
    }

    /// The envelope's content address, if a reconciliation sent this write because the relay lacked the envelope.
    pub(super) fn offered(&self) -> Option<Hash> {
        match (&self.done, &self.content) {
            (Done::Offer, Content::Envelope(envelope)) => Some(envelope.hash()),
            _ => None,
        }
    }
}

/// What a refusal means for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reaction {
    /// Resend the same bytes after a wait.
    Again,
    /// The relay does not know the group; naming it in CONNECT creates it.
    NameGroup,
    /// Report the refusal to the caller, without retrying.
    Fail,
}

/// Decides how to react to a refusal.
pub(super) fn reaction(refusal: &Refusal) -> Reaction {
    match (refusal.class(), refusal.code) {
        (Class::Retry | Class::Limit, _) => Reaction::Again,
        (_, Code::RateLimited | Code::GroupIngressLimited) if !refusal.names_group_limit() => Reaction::Again,
        (_, Code::GroupUnknown) => Reaction::NameGroup,
        _ => Reaction::Fail,
    }
}

/// The writes that the relay has not yet acknowledged or finally refused, oldest first.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    writes: VecDeque<Write>,
    next_id: u64,
    in_flight: usize,
    in_flight_bytes: usize,
    /// Nothing is sent before this moment.
    hold_until: Option<Instant>,
    backoff: Backoff,
}

impl Outbox {
    /// Queues a write.
    pub(super) fn push(
        &mut self,
        group: GroupId,
        content: Content,
        frame: Bytes,
        done: Done,
        permits: Vec<OwnedSemaphorePermit>,
    ) {
        let id = self.next_id;
        self.next_id += 1;
        self.writes.push_back(Write {
            id,
            group,
            content,
            frame,
            in_flight: false,
            done,
            _permits: permits,
        });
    }

    /// The next write to send, if the window and the backoff allow one.
    pub(super) fn next(&mut self, now: Instant) -> Option<(u64, Bytes)> {
        self.hold_until = self.hold_until.filter(|until| *until > now);
        if self.hold_until.is_some() || self.in_flight >= WINDOW_WRITES_MAX {
            return None;
        }

        let write = self.writes.iter_mut().find(|write| !write.in_flight)?;
        if self.in_flight > 0 && self.in_flight_bytes + write.frame.len() > WINDOW_BYTES_MAX {
            return None;
        }

        write.in_flight = true;
        self.in_flight += 1;
        self.in_flight_bytes += write.frame.len();
        Some((write.id, write.frame.clone()))
    }

    /// When the current backoff ends. `None` if there is no backoff, or if no write is waiting to be sent.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let until = self.hold_until?;
        let has_unsent = self.writes.iter().any(|write| !write.in_flight);
        has_unsent.then_some(until)
    }

    /// Whether the outbox holds fewer writes than may be in flight at once. A reconciliation adds envelopes only while
    /// this is true.
    pub(super) fn has_window(&self) -> bool {
        self.writes.len() < WINDOW_WRITES_MAX
    }

    /// Whether the envelope with this hash may have reached the relay, and is not acknowledged yet. Writes are sent
    /// oldest first, so none beyond the first window has ever been sent.
    pub(super) fn awaits_ack(&self, hash: Hash) -> bool {
        let mut window = self.writes.iter().take(WINDOW_WRITES_MAX);
        window.any(|write| write.is_envelope(hash))
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.writes.binary_search_by_key(&id, |write| write.id).ok()
    }

    /// The write with this number.
    pub(super) fn get(&self, id: u64) -> Option<&Write> {
        self.position(id).and_then(|at| self.writes.get(at))
    }

    /// Removes and returns a write that the relay has acknowledged or finally refused.
    pub(super) fn take(&mut self, id: u64) -> Option<Write> {
        let write = self.position(id).and_then(|at| self.writes.remove(at))?;
        if write.in_flight {
            self.in_flight -= 1;
            self.in_flight_bytes -= write.frame.len();
        }
        Some(write)
    }

    /// Resets the backoff after the relay accepted a write.
    pub(super) fn accepted(&mut self) {
        self.backoff.reset();
    }

    /// Marks a write to be sent again, after the wait that the refusal asks for.
    pub(super) fn again(&mut self, id: u64, refusal: Option<&Refusal>, now: Instant) {
        let Some(at) = self.position(id) else { return };
        let write = &mut self.writes[at];
        if std::mem::take(&mut write.in_flight) {
            self.in_flight -= 1;
            self.in_flight_bytes -= write.frame.len();
        }

        if let Some(refusal) = refusal
            && self.hold_until.is_none_or(|until| until <= now)
        {
            // The backoff starts only if none is running. The other writes in flight will meet the same refusal, and
            // should not each extend the wait.
            let asked_s = Some(refusal.retry_after_s).filter(|seconds| *seconds > 0);
            self.hold_until = Some(now + self.backoff.next(asked_s));
        }
    }

    /// Handles a lost connection: everything unacknowledged will be sent again.
    pub(super) fn disconnected(&mut self) {
        for write in &mut self.writes {
            write.in_flight = false;
        }
        self.in_flight = 0;
        self.in_flight_bytes = 0;
    }

    /// Empties the outbox.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Write> + '_ {
        self.in_flight = 0;
        self.in_flight_bytes = 0;
        self.writes.drain(..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn outbox(sizes: impl IntoIterator<Item = usize>) -> Outbox {
        let mut outbox = Outbox::default();
        for size in sizes {
            let message = Bytes::from(vec![0; size]);
            outbox.push(
                GroupId([0; 32]),
                Content::Handshake(message.clone()),
                message,
                Done::Offer,
                vec![],
            );
        }
        outbox
    }

    fn drain(outbox: &mut Outbox, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| outbox.next(now))
            .map(|(id, _)| id)
            .collect()
    }

    fn limited(retry_after_s: u32) -> Refusal {
        Refusal {
            code: Code::RateLimited,
            retry_after_s,
            detail: Default::default(),
        }
    }

    #[test]
    fn the_window_counts_writes_and_bytes_and_lets_one_through() {
        let now = Instant::now();
        assert_eq!(drain(&mut outbox([1; 100]), now).len(), WINDOW_WRITES_MAX);
        assert_eq!(drain(&mut outbox([WINDOW_BYTES_MAX / 2; 5]), now), [0, 1]);
        assert_eq!(drain(&mut outbox([WINDOW_BYTES_MAX + 1; 2]), now), [0]);
    }

    #[test]
    fn everything_unacknowledged_is_sent_again_in_order_after_a_lost_connection() {
        let now = Instant::now();
        let mut outbox = outbox([1; 4]);
        drain(&mut outbox, now);
        assert!(outbox.take(1).is_some());
        outbox.disconnected();
        assert_eq!(drain(&mut outbox, now), [0, 2, 3]);
    }

    #[test]
    fn a_quota_refusal_holds_the_window_for_as_long_as_asked() {
        let now = Instant::now();
        let mut outbox = outbox([1; 3]);
        drain(&mut outbox, now);
        outbox.again(0, Some(&limited(60)), now);
        outbox.again(1, Some(&limited(60)), now);
        assert!(outbox.next(now + Duration::from_secs(59)).is_none());
        let resume = outbox.deadline().expect("something waits");
        assert!(resume >= now + Duration::from_secs(60) && resume <= now + Duration::from_secs(62));
        assert_eq!(drain(&mut outbox, resume), [0, 1]);
    }

    #[test]
    fn refusals_are_judged_by_class() {
        let of = |code| {
            reaction(&Refusal {
                code,
                retry_after_s: 0,
                detail: Default::default(),
            })
        };
        assert_eq!(of(Code::Backpressure), Reaction::Again);
        assert_eq!(of(Code::RateLimited), Reaction::Again);
        assert_eq!(of(Code::GroupIngressLimited), Reaction::Again);
        assert_eq!(of(Code::GroupUnknown), Reaction::NameGroup);
        for code in [
            Code::LogBudgetExhausted,
            Code::HashMismatch,
            Code::GroupFrozen,
            Code::ServiceReadOnly,
        ] {
            assert_eq!(of(code), Reaction::Fail, "{code:?}");
        }
    }
}
