//! A push on its way to the shard of its inbox, and its outcome on the way back.

use super::TrueSeal;
use super::commit::change;
use super::inbox::Waiter;
use crate::core::{Caller, Cause, ConnId, Effects, Now};
use bytes::Bytes;
use drover_wire::trueseal::{Key, Reason};

/// Whether a push was stored or refused.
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
        /// The push's index among all of the session's replies, which are sent in that order.
        number: u64,
    },
    /// The push came from another node, which has the pusher's session and awaits a reply.
    Node(Caller),
}

/// Who waits for the outcome of a push, and the push's weight in the limits on unanswered pushes.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) to: ReplyTo,
    /// What the push counts against its session's and its shard's limit on unanswered pushes: its bytes plus a fixed
    /// amount.
    pub(super) cost: usize,
}

pub(super) struct Push {
    pub(super) origin: Origin,
    pub(super) recipient: Key,
    pub(super) envelope: Bytes,
}

/// TrueSeal's only type of engine message: what one shard sends another at the end of a turn, or else new settings.
#[derive(Default)]
pub(super) struct Transfer {
    pub(super) pushes: Vec<Push>,
    pub(super) outcomes: Vec<(Origin, Outcome)>,
    pub(super) sweep: Vec<super::sweep::SweepNote>,
    /// New settings. [`super::reconfigure`] sends them in this type because a
    /// shard accepts no other. A message from another shard has none, so `is_empty` ignores them.
    pub(super) settings: Option<std::sync::Arc<super::Config>>,
}

impl Transfer {
    pub(super) fn is_empty(&self) -> bool {
        self.pushes.is_empty() && self.outcomes.is_empty() && self.sweep.is_empty()
    }
}

impl TrueSeal {
    /// Sends a push from a session of this shard to its inbox: on this shard, on another, or on another node.
    pub(super) fn route(&mut self, now: Now, push: Push, fx: &mut dyn Effects) {
        self.unanswered_bytes += push.origin.cost;

        if self.placement.is_shared() {
            let slot = self.slot(push.recipient);
            let is_here = Self::generation(&self.placement, slot).is_some();
            // If the inbox's slot has just come to this node, earlier pushes for it may still be on their way to its
            // previous owner. This push is then refused, so that it does not overtake them.
            if self.placement.is_lapsed() || (is_here && self.remote_pushes.contains(slot)) {
                let refused = RefusedPush::new(Reason::UNAVAILABLE, Cause::NodeNotServing);
                self.answer(push.origin, Err(refused));
                return;
            }
            if !is_here {
                self.call_push(push, slot, fx);
                return;
            }
        }

        match self.config.shard_of(push.recipient) {
            owner if owner == self.shard => self.admit(now, push, fx),
            owner => self.outgoing[owner].pushes.push(push),
        }
    }

    /// Adds a push to the open batch, or refuses it. Runs on the shard of the push's inbox.
    pub(super) fn admit(&mut self, now: Now, push: Push, fx: &mut dyn Effects) {
        let key = push.recipient;
        if !self.serves(key) {
            let refused = RefusedPush::new(Reason::UNAVAILABLE, Cause::NodeNotServing);
            self.answer(push.origin, Err(refused));
            return;
        }
        let Some(inbox) = self.inboxes.get_mut(&key).filter(|inbox| inbox.is_loaded()) else {
            self.wait(key, Waiter::Push(push), fx);
            return;
        };

        // Expired blobs must not count against the inbox's limits.
        self.metrics.expired.add(inbox.index.expire(now.wall));
        match inbox.admit(
            now,
            push.envelope.len() as u32,
            &self.config,
            self.disk_budget.as_deref(),
            &self.refusals,
        ) {
            Ok(blob) => {
                if self.config.dev_mode {
                    tracing::info!(inbox = ?key, blob = blob.seq, size = blob.bytes, "trueseal: push");
                }
                change(&mut self.commits, &self.placement, key, inbox)
                    .add(blob.record(key, push.envelope), push.origin);
            }
            Err(refused) => self.answer(push.origin, Err(refused)),
        }
    }

    /// Passes the outcome of a push to whoever waits for it: a session of this shard, another shard, or another node.
    pub(super) fn answer(&mut self, origin: Origin, outcome: Outcome) {
        let (conn, number) = match origin.to {
            ReplyTo::Session { shard, .. } if shard as usize != self.shard => {
                self.outgoing[shard as usize].outcomes.push((origin, outcome));
                return;
            }
            ReplyTo::Session { conn, number, .. } => (conn, number),
            ReplyTo::Node(caller) => {
                self.unanswered_bytes -= origin.cost;
                self.replies.push((caller, outcome));
                return;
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
