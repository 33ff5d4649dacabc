//! Builds the relay's answer to a list of fingerprints, in bounded steps.

use super::Span;
use crate::weald::recon::{
    self, IDLIST_ITEMS, Item, Items, RANGES_MAX, SPLIT_FACTOR, ScanBudget, bucket_bounds, copy, item_seq,
};

/// The relay's answer to a RECON that carries a list of fingerprints. It has the list to send back, and the items to
/// push because the peer may lack them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListAnswer {
    /// Ranges that differ, with the relay's fingerprints. Empty when all agree.
    pub spans: Vec<Span>,
    /// The items that the peer may lack and that the relay is to push, ascending. There are at most as many as the
    /// `sends` argument of [`answer_list`] allows. The ranges of any further such items are in `spans`, so that the
    /// client asks again.
    pub owed: Vec<Item>,
}

/// Answers `incoming`, as returned by [`MapFrame::decode`](super::MapFrame::decode), for a relay that holds `items` and
/// can push at most `sends` of them. Hashes each item at most twice.
///
/// A range whose fingerprints differ is returned split into up to [`SPLIT_FACTOR`] parts. If the relay has at most
/// [`IDLIST_ITEMS`] items in it, it pushes them all besides returning the range, since a list of fingerprints cannot
/// show which of them the peer lacks. It does the same for a longer range whose items all share one sequence number,
/// because no split can separate them. The items to push are ordered by sequence number, not id, so that ranges
/// complete one by one when not all can be pushed.
///
/// Two more rules close long gaps. Of a range in which the peer has nothing, and which is too long to be pushed whole, the
/// first items are pushed at once. And a range for whose parts the answer has no room is pushed if it fits.
pub fn answer_list(items: &[Item], incoming: Vec<Span>, sends: usize) -> ListAnswer {
    let mut answering = ListAnswering::new(items, incoming, sends);
    while !answering.step(items, usize::MAX) {}
    answering.finish()
}

/// Computes an [`answer_list`] incrementally.
#[derive(Debug)]
pub struct ListAnswering {
    incoming: Vec<Span>,
    /// The index of the current incoming range.
    place: usize,
    stage: Stage,
    scan: ScanBudget,
    /// The number of PUSH frames that the relay may send besides this answer, which limits [`ListAnswer::owed`].
    sends: usize,
    answer: ListAnswer,
}

/// The stages of answering one range.
#[derive(Debug)]
enum Stage {
    /// Work on the range has not started.
    Begin,
    /// The items are being hashed, to compare with the peer's fingerprint.
    Compare,
    /// The relay's fingerprint of the range differs from the peer's. Next, the items to push are chosen and the range
    /// is split.
    Differ,
    /// The range was split into parts, whose fingerprints are being computed. The list has the next part's lower bound,
    /// and then the upper bound of each remaining part.
    Split(Vec<u64>),
}

impl ListAnswering {
    /// Prepares an answer, leaving all reading and hashing of items to [`Self::step`]. `items` are the relay's current
    /// items, and at most `sends` of them will be pushed to the peer.
    pub fn new(items: &[Item], incoming: Vec<Span>, sends: usize) -> Self {
        Self::up_to(items.last().map_or(0, item_seq), incoming, sends)
    }

    /// Like [`Self::new`], for a relay whose highest sequence number is `head`.
    pub fn up_to(head: u64, incoming: Vec<Span>, sends: usize) -> Self {
        Self {
            incoming,
            place: 0,
            stage: Stage::Begin,
            scan: ScanBudget::new(head),
            sends,
            answer: ListAnswer::default(),
        }
    }

    /// Scans about `items_max` items, and returns whether the answer is complete, as
    /// [`Answering::step`](crate::weald::recon::Answering::step) does.
    pub fn step(&mut self, mut items: &[Item], items_max: usize) -> bool {
        self.step_over(&mut items, items_max)
    }

    /// Like [`Self::step`], over any source of items. It also returns `false` when the source must load items
    /// first, which only the source can tell from a step that has read `items_max` items.
    pub fn step_over(&mut self, items: &mut impl Items, items_max: usize) -> bool {
        self.scan.left = items_max;
        while self.place < self.incoming.len() {
            if self.advance(items).is_none() {
                return false;
            }
        }
        true
    }

    /// Advances the current range by one stage. Returns `None` if the step has to end, because it has read its share of
    /// items or because items must be loaded first.
    fn advance(&mut self, items: &mut impl Items) -> Option<()> {
        let Span {
            lower,
            upper,
            fingerprint,
        } = self.incoming[self.place];

        self.stage = match &mut self.stage {
            Stage::Begin => {
                self.scan.begin_range()?;
                Stage::Compare
            }
            Stage::Compare => {
                if self.scan.fingerprint(items, lower..upper)? == fingerprint {
                    // A range that agrees is left out of the answer, so it has no parts to hash.
                    Stage::Split(Vec::new())
                } else {
                    Stage::Differ
                }
            }
            Stage::Differ => {
                let mine = self.scan.positions(items, lower..upper);
                let pushes_left = self.sends - self.answer.owed.len();

                // The answer may have at most `RANGES_MAX` spans. Split this range into so few parts that each of the
                // remaining incoming ranges can still have one.
                let ranges_left = self.incoming.len() - self.place - 1;
                let parts = RANGES_MAX
                    .saturating_sub(self.answer.spans.len() + ranges_left)
                    .clamp(1, SPLIT_FACTOR);

                // Unlike the array form, the map form cannot list ids, so all the items of a short range are pushed.
                // The same goes for a range that cannot be split.
                let is_short = mine.len() <= IDLIST_ITEMS;
                let fits = mine.len() <= pushes_left;
                let is_long_gap = !is_short && !fits && fingerprint == recon::fingerprint(&[]);
                if is_short
                    || is_long_gap
                    || (parts == 1 && fits)
                    || items.seq(mine.start) == items.seq(mine.end - 1)
                {
                    let owed = copy(items, mine.start..mine.start + mine.len().min(pushes_left))?;
                    self.answer.owed.extend(owed);
                }

                // The range is returned even if its items are pushed, so that the client compares it again and asks for
                // any items that did not fit.
                let mut bounds = vec![lower];
                if is_long_gap {
                    // Further parts would only travel to and fro until their turn comes.
                    let first_unsent = items.seq(mine.start + pushes_left);
                    if parts > 1 && first_unsent > items.seq(mine.start) {
                        bounds.push(first_unsent);
                    }
                    bounds.push(upper);
                } else {
                    bounds.extend(bucket_bounds(items, mine, parts, upper));
                }
                Stage::Split(bounds)
            }
            Stage::Split(bounds) => {
                while let [lower, upper, ..] = bounds[..] {
                    let fingerprint = self.scan.fingerprint(items, lower..upper)?;
                    self.answer.spans.push(Span {
                        lower,
                        upper,
                        fingerprint,
                    });
                    bounds.remove(0);
                }
                self.place += 1;
                Stage::Begin
            }
        };
        Some(())
    }

    /// Returns the answer. Call it after [`step`](Self::step) has returned `true`.
    pub fn finish(self) -> ListAnswer {
        self.answer
    }
}
