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
    /// With ordinary RECON payloads, which both frame encodings (the array form and the map form) can carry.
    Payload(Reconciler),
    /// By exchanging lists of ranges and their fingerprints. Only the map form, the encoding of frames as CBOR maps,
    /// has such lists. Holds the number of rounds so far.
    Lists(u32),
}

/// A client's state for one group: the envelopes that it has received, its subscription and its reconciliation.
#[derive(Default)]
pub struct Held {
    /// Envelopes by content address, with their numbers.
    pub envelopes: BTreeMap<Hash, u64>,
    /// The contents of `envelopes` as RECON items, sorted.
    pub(super) items: Vec<Item>,
    /// The client's own ciphertexts, which it may send again.
    pub own: Vec<Vec<u8>>,
    /// The envelopes received since the client last sent a RECON payload. The relay's answer may not account for them,
    /// so they do not count as lost if it lacks them.
    pub(super) fresh: BTreeSet<Hash>,
    /// The reconciliation in progress, with the hashes of the group's envelopes that were on disk when it began. The
    /// client must hold those when it ends.
    pub(super) recon: Option<(Reconciling, BTreeSet<Hash>)>,
    /// The subscription to the group on the current connection.
    pub subscription: Option<Subscription>,
    /// Whether the client should be subscribed to the group.
    pub wants: bool,
    /// Whether the client must reconcile: a subscription ended with its connection or left a gap, or a SUB or RECON was
    /// refused.
    pub behind: bool,
    /// Whether a reconciliation of the group has completed. The flag is cleared before the run's final reconciliation,
    /// so that every group is reconciled once more.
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
            // A DROP deleted the envelope and it was sent again, so it has a new sequence number. Remove the item with
            // the old one.
            let item = recon::item(before, &id);
            self.items.retain(|other| *other != item);
        }
        let item = recon::item(seq, &id);
        let at = self.items.partition_point(|other| *other < item);
        self.items.insert(at, item);
    }

    /// Records that a reconciliation has completed. Has the model check that the client holds all of `owed`, the
    /// envelopes that were on disk when it began.
    pub(super) fn mark_whole(&mut self, group: GroupId, owed: &BTreeSet<Hash>, out: &mut Environment) {
        out.model.reconciled(group, owed, &self.envelopes);
        self.behind = false;
        self.whole = true;
        if let Some(subscription) = &mut self.subscription {
            subscription.behind = false;
        }
    }

    /// For each pair of bounds on sequence numbers, lower inclusive and upper exclusive, returns a span with the
    /// fingerprint of the client's envelopes in that range.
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
