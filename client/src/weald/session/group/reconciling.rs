//! The steps of a group's reconciliation after its first round: further rounds, putting envelopes back, and the result.

use std::collections::{HashSet, VecDeque};

use drover_wire::id::Hash;
use drover_wire::weald::recon::Range;

use super::{Group, Offer, Recon, Sub};
use crate::weald::envelope::SealedEnvelope;
use crate::weald::holdings::Holdings;
use crate::weald::recon::{Next, Reconciled};

impl Group {
    /// Handles the relay's answer to a reconciliation round. Returns the payload of the next round, if one follows now.
    pub(crate) fn recon_answer(&mut self, ranges: Vec<Range>, store: &Holdings) -> Option<Vec<u8>> {
        self.recon_in_flight = false;
        if self.lagging {
            // Envelopes of this round were skipped because the reader's queue was full. The reconciliation starts over
            // once the reader has room.
            self.recon = Recon::Wanted;
            return None;
        }

        let Recon::Round(mut reconciliation) = std::mem::replace(&mut self.recon, Recon::Idle) else {
            self.want_recon();
            return None;
        };
        let next = reconciliation.answered(store.items(self.id), ranges);
        let summary = reconciliation.reconciler.summary();

        match next {
            Next::Offer(hashes) => {
                // Only envelopes whose bytes the store still has can be offered, which may be none.
                let mut rest = VecDeque::from(hashes);
                rest.retain(|hash| store.envelope(self.id, hash).is_some());
                self.recon = Recon::Offering {
                    summary,
                    sent: HashSet::new(),
                    rest,
                };
                // The session takes the envelopes from `next_offer`. If there are none, the reconciliation ends at once.
                self.finish_offering(store);
            }
            Next::Round(payload) => {
                self.recon = Recon::Round(reconciliation);
                self.recon_in_flight = true;
                return Some(payload);
            }
            Next::Done => self.finish(summary, store),
            // After too many rounds, the client normally pages through the log from the floor on. The answer to a WAKE
            // query marks the end of each page, but it can overtake a replay on the group's own QUIC stream. There a
            // new reconciliation is preferred as long as each one brings envelopes, and paging is the last resort.
            Next::GiveUp if self.has_stream && summary.received > 0 => self.recon = Recon::Wanted,
            Next::GiveUp => {
                self.recon = Recon::Idle;
                self.paging = Some(self.floor);
                self.sub = Sub::Wanted;
            }
        }
        None
    }

    /// The next envelope that the reconciliation has found the relay to have lost. Envelopes that the store no longer
    /// has are skipped.
    pub(crate) fn next_offer(&mut self, store: &Holdings) -> Option<SealedEnvelope> {
        let Recon::Offering { sent, rest, .. } = &mut self.recon else {
            return None;
        };
        while let Some(hash) = rest.pop_front() {
            if let Some(envelope) = store.envelope(self.id, &hash) {
                sent.insert(hash);
                return Some(envelope);
            }
        }
        None
    }

    /// Handles the acknowledgement or final refusal of an envelope that the reconciliation sent to the relay.
    pub(crate) fn offer_settled(&mut self, hash: Hash, offer: Offer, store: &Holdings) {
        let Recon::Offering { summary, sent, .. } = &mut self.recon else {
            return;
        };
        let was_pending = sent.remove(&hash);
        if was_pending && offer == Offer::Accepted {
            summary.sent += 1;
        }
        self.finish_offering(store);
    }

    /// Ends the reconciliation if every envelope that it had to send has been acknowledged or finally refused.
    fn finish_offering(&mut self, store: &Holdings) {
        if let Recon::Offering { summary, sent, rest } = &self.recon
            && sent.is_empty()
            && rest.is_empty()
        {
            self.finish(*summary, store);
        }
    }

    /// Ends a reconciliation and reports its result, unless another one has to follow first.
    pub(super) fn finish(&mut self, done: Reconciled, store: &Holdings) {
        self.recon = Recon::Idle;
        if std::mem::take(&mut self.recon_again) {
            self.recon = Recon::Wanted;
            return;
        }

        self.report_if_caught_up();
        for waiter in self.waiters.drain(..) {
            // A caller of `reconcile` is promised a complete store, even if the subscription has not been read.
            if !waiter.is_closed() {
                let _ = waiter.send(store.store_unread(self.id).map(|()| done));
            }
        }
    }
}
