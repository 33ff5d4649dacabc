//! What a simulated client has of one group: the envelopes that it holds, which last across connections, and its
//! subscription and reconciliation, which end with the connection.

use crate::weald::Environment;
use crate::weald::model::Subscription;
use drover_client::recon::Reconciler;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::map::Span;
use drover_wire::weald::recon::{self, Item, fingerprint, item_seq};
use std::collections::{BTreeMap, BTreeSet};

/// How a client reconciles.
pub(super) enum Reconciling {
    /// By payloads, in either form.
    Payload(Reconciler),
    /// By lists, in the map form, with the number of rounds so far.
    Lists(u32),
}

/// What a client has of one group, across connections.
#[derive(Default)]
pub struct Held {
    /// Envelopes by content address, with their numbers.
    pub envelopes: BTreeMap<Hash, u64>,
    /// The same envelopes as RECON items.
    pub(super) items: Vec<Item>,
    /// The client's own ciphertexts, which it may send again.
    pub own: Vec<Vec<u8>>,
    /// The envelopes received since the last RECON by payload was sent. Its answer may not account for them.
    pub(super) fresh: BTreeSet<Hash>,
    /// A reconciliation in progress, and what was on disk when it began.
    pub(super) recon: Option<(Reconciling, BTreeSet<Hash>)>,
    /// The subscription to the group on the current connection.
    pub subscription: Option<Subscription>,
    /// Whether the client should be subscribed to the group.
    pub wants: bool,
    /// Whether the client must reconcile: a subscription ended with its connection or left a gap, or a SUB or RECON was
    /// refused.
    pub behind: bool,
    /// Whether a reconciliation has completed since this flag was last reset.
    pub whole: bool,
}

impl Held {
    pub(super) fn insert(&mut self, seq: u64, id: Hash) {
        let before = self.envelopes.insert(id, seq);
        self.fresh.insert(id);
        if before == Some(seq) {
            return;
        }

        if let Some(before) = before {
            // The envelope was dropped and sent again, so it has a new number.
            let item = recon::item(before, &id);
            self.items.retain(|other| *other != item);
        }
        let item = recon::item(seq, &id);
        let at = self.items.partition_point(|other| *other < item);
        self.items.insert(at, item);
    }

    /// Checks and records a completed reconciliation. `owed` was on disk when it began.
    pub(super) fn mark_whole(&mut self, group: GroupId, owed: &BTreeSet<Hash>, out: &mut Environment) {
        out.model.reconciled(group, owed, &self.envelopes);
        self.behind = false;
        self.whole = true;
        if let Some(subscription) = &mut self.subscription {
            subscription.behind = false;
        }
    }

    /// The spans with these bounds, each with the fingerprint of what the client holds in it.
    pub(super) fn spans(&self, bounds: impl Iterator<Item = (u64, u64)>) -> Vec<Span> {
        let from = |bound| self.items.partition_point(|item| item_seq(item) < bound);
        let span = |(lower, upper)| Span {
            lower,
            upper,
            fingerprint: fingerprint(&self.items[from(lower)..from(upper)]),
        };
        bounds.map(span).collect()
    }

    /// Forgets envelopes that a DROP deleted.
    pub(super) fn drop_envelopes(&mut self, ids: &[Hash]) {
        for id in ids {
            if let Some(seq) = self.envelopes.remove(id) {
                let item = recon::item(seq, id);
                self.items.retain(|other| *other != item);
            }
        }
    }
}
