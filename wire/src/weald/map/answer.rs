//! Builds the relay's answer to a list of fingerprints, in bounded steps.

use super::Span;
use crate::weald::recon::{
    IDLIST_ITEMS, Item, Items, RANGES_MAX, SPLIT_FACTOR, ScanBudget, bucket_bounds, copy, item_seq,
};

/// The relay's answer to one list: a list to send back, and the items owed to the peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListAnswer {
    /// Ranges that differ, with the relay's fingerprints. Empty when all agree.
    pub spans: Vec<Span>,
    /// Items to push, ascending: of all that are owed, as many as were asked for. The others' ranges are in `spans`, so
    /// that the client comes back for them.
    pub owed: Vec<Item>,
}

/// Answers `incoming`, as [`MapFrame::decode`](super::MapFrame::decode) returned it, for a relay that holds `items`, of
/// which it can send `sends`. Hashes each item at most twice.
///
/// A range that differs comes back cut into up to [`SPLIT_FACTOR`] parts. If it holds at most [`IDLIST_ITEMS`] items,
/// all of them are owed too, since the list has no way to ask for ids; so are more that share one seq, which no cut
/// tells apart. Order by seq, not by id, completes ranges one by one when not everything owed can be pushed.
pub fn answer_list(items: &[Item], incoming: Vec<Span>, sends: usize) -> ListAnswer {
    let mut answering = ListAnswering::new(items, incoming, sends);
    while !answering.step(items, usize::MAX) {}
    answering.finish()
}

/// An [`answer_list`] in the making.
#[derive(Debug)]
pub struct ListAnswering {
    incoming: Vec<Span>,
    /// The incoming range under way.
    place: usize,
    stage: Stage,
    scan: ScanBudget,
    sends: usize,
    answer: ListAnswer,
}

/// What is done with the items of a range, one after the other.
#[derive(Debug)]
enum Stage {
    /// Nothing yet.
    Begin,
    /// They are hashed, to be compared with the peer's fingerprint.
    Compare,
    /// They differ from the peer's.
    Differ,
    /// They are hashed in parts: the bounds of those still to come, from the next one's lower bound on.
    Cut(Vec<u64>),
}

impl ListAnswering {
    /// Nothing is looked at yet. `items` are what the relay holds now; of those owed, `sends` are asked for.
    pub fn new(items: &[Item], incoming: Vec<Span>, sends: usize) -> Self {
        Self::up_to(items.last().map_or(0, item_seq), incoming, sends)
    }

    /// The same for a relay whose highest number is `head`.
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

    /// As [`Answering::step`](crate::weald::recon::Answering::step).
    pub fn step(&mut self, mut items: &[Item], items_max: usize) -> bool {
        self.step_over(&mut items, items_max)
    }

    /// [`Self::step`] over any source. It also ends early where the source has to load items.
    pub fn step_over(&mut self, items: &mut impl Items, items_max: usize) -> bool {
        self.scan.left = items_max;
        while self.place < self.incoming.len() {
            if self.advance(items).is_none() {
                return false;
            }
        }
        true
    }

    /// Takes the current range one stage further. `None` ends the step.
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
            Stage::Compare => match self.scan.fingerprint(items, lower..upper)? == fingerprint {
                true => Stage::Cut(Vec::new()),
                false => Stage::Differ,
            },
            Stage::Differ => {
                let mine = self.scan.positions(items, lower..upper);
                if mine.len() <= IDLIST_ITEMS || items.seq(mine.start) == items.seq(mine.end - 1) {
                    let count = mine.len().min(self.sends - self.answer.owed.len());
                    self.answer
                        .owed
                        .extend(copy(items, mine.start..mine.start + count)?);
                }
                let to_come = self.incoming.len() - self.place - 1;
                let parts = RANGES_MAX
                    .saturating_sub(self.answer.spans.len() + to_come)
                    .clamp(1, SPLIT_FACTOR);
                Stage::Cut([vec![lower], bucket_bounds(items, mine, parts, upper)].concat())
            }
            Stage::Cut(bounds) => {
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

    /// The answer, once a [`step`](Self::step) was the last.
    pub fn finish(self) -> ListAnswer {
        self.answer
    }
}
