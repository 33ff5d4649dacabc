//! A push on its way to the shard of its inbox, and its outcome on the way back.

use super::TrueSeal;
use super::commit::change;
use super::inbox::Waiter;
use crate::core::{Caller, Cause, ConnId, Effects, Now};
use bytes::Bytes;
use drover_wire::trueseal::{Key, Reason};

/// Stored, or refused.
pub(super) type Outcome = Result<(), RefusedPush>;

/// What a pusher is told, and why.
#[derive(Clone, Copy)]
pub(super) struct RefusedPush {
    pub(super) reason: Reason,
    pub(super) cause: Cause,
}

impl RefusedPush {
    pub(super) const fn new(reason: Reason, cause: Cause) -> Self {
        Self { reason, cause }
    }
}

/// Where the outcome of a push goes.
#[derive(Clone, Copy)]
pub(super) enum ReplyTo {
    Session {
        shard: u32,
        conn: ConnId,
        /// Which of the session's replies it is.
        number: u64,
    },
    /// The node that has the session.
    Node(Caller),
}

/// Who waits for a push.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) to: ReplyTo,
    /// What it counts against the session's and the shard's window.
    pub(super) cost: usize,
}

pub(super) struct Push {
    pub(super) origin: Origin,
    pub(super) recipient: Key,
    pub(super) envelope: Bytes,
}

/// What one shard has for another after a turn.
#[derive(Default)]
pub(super) struct Transfer {
    pub(super) pushes: Vec<Push>,
    pub(super) outcomes: Vec<(Origin, Outcome)>,
    pub(super) sweep: Vec<super::sweep::SweepNote>,
    /// From the program only: see [`super::reconfigure`].
    pub(super) settings: Option<(std::sync::Arc<super::Config>, f64)>,
}

impl Transfer {
    pub(super) fn is_empty(&self) -> bool {
        self.pushes.is_empty() && self.outcomes.is_empty() && self.sweep.is_empty()
    }
}

impl TrueSeal {
    pub(super) fn route(&mut self, now: Now, push: Push, fx: &mut dyn Effects) {
        self.unanswered_bytes += push.origin.cost;
        if self.placement.is_shared() {
            let slot = self.slot(push.recipient);
            let is_here = Self::generation(&self.placement, slot).is_some();
            // If the slot has just come to this node, a push must not overtake those that are still looking for its owner.
            if self.placement.is_lapsed() || is_here && self.remote_pushes.contains(slot) {
                return self.answer(
                    push.origin,
                    Err(RefusedPush::new(Reason::UNAVAILABLE, Cause::NodeNotServing)),
                );
            } else if !is_here {
                return self.call_push(push, slot, fx);
            }
        }
        match self.config.shard_of(push.recipient) {
            owner if owner == self.shard => self.admit(now, push, fx),
            owner => self.outgoing[owner].pushes.push(push),
        }
    }

    /// On the shard of the inbox: adds the push to the open batch, or refuses it.
    pub(super) fn admit(&mut self, now: Now, push: Push, fx: &mut dyn Effects) {
        let key = push.recipient;
        if !self.serves(key) {
            return self.answer(
                push.origin,
                Err(RefusedPush::new(Reason::UNAVAILABLE, Cause::NodeNotServing)),
            );
        }
        let Some(inbox) = self.inboxes.get_mut(&key).filter(|inbox| inbox.waiters.is_none()) else {
            return self.wait(key, Waiter::Push(push), fx);
        };
        self.metrics.expired.add(inbox.index.expire(now.wall_ms));
        match inbox.admit(
            now,
            push.envelope.len() as u32,
            &self.config,
            self.push_interval_ns,
            self.disk_budget.as_deref(),
            &self.refusals,
        ) {
            Ok(blob) => {
                if self.config.dev_mode {
                    tracing::info!(inbox = ?key, blob = blob.seq, size = blob.bytes, "trueseal: push");
                }
                change(&mut self.commits, key, inbox).add(blob.record(key, push.envelope), push.origin);
            }
            Err(refused) => self.answer(push.origin, Err(refused)),
        }
    }

    pub(super) fn answer(&mut self, origin: Origin, outcome: Outcome) {
        let (conn, number) = match origin.to {
            ReplyTo::Session { shard, .. } if shard as usize != self.shard => {
                return self.outgoing[shard as usize].outcomes.push((origin, outcome));
            }
            ReplyTo::Session { conn, number, .. } => (conn, number),
            ReplyTo::Node(caller) => {
                self.unanswered_bytes -= origin.cost;
                return self.replies.push((caller, outcome));
            }
        };
        self.unanswered_bytes -= origin.cost;
        if let Some(session) = self.sessions.get_mut(conn) {
            if !session.answered(number, origin.cost, outcome) {
                self.recovery
                    .report("an outcome for a push that its session does not know");
            }
            session.mark(conn, &mut self.dirty);
        }
    }
}
