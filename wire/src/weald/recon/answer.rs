//! Builds the relay's answer in bounded steps, since one message may cover every item of a long log
//! (docs/protocol/recon.md).

use super::{Item, Mode, Range, Reply, item_id, item_seq};
use super::{Items, ScanBudget};
use crate::id::Hash;

/// The relay's answer to one message: ranges to send back, and the items owed to the peer.
#[derive(Debug, Default)]
pub struct Answer {
    /// One range for each incoming one, or more where it was split.
    pub ranges: Vec<Range>,
    /// Items to push, in ascending id order: of all that are owed, as many as were asked for.
    pub owed: Vec<Item>,
    /// Spans that items are owed in, ascending.
    open: Vec<Open>,
}

/// A span that items are owed in.
#[derive(Debug)]
struct Open {
    upper: u64,
    /// The range of the answer that ends it.
    range: usize,
    /// The fingerprint of what the relay holds in that range.
    own: Hash,
    /// Not all that is owed in it is sent now.
    is_cut: bool,
}

impl Answer {
    /// Only the first `sent` of what is owed leave: the spans of all others are reopened. Each gets the relay's
    /// fingerprint for its last range, so that the client comes back.
    pub fn reopen(&mut self, sent: usize) {
        for item in self.owed.get(sent..).unwrap_or_default() {
            cut(&mut self.open, item);
        }
        for span in self.open.iter().filter(|span| span.is_cut) {
            self.ranges[span.range].mode = Mode::Fingerprint(span.own);
        }
    }
}

fn cut(open: &mut [Open], item: &Item) {
    let place = open.partition_point(|span| span.upper <= item_seq(item));
    if let Some(span) = open.get_mut(place) {
        span.is_cut = true;
    }
}

/// Answers `incoming`, as [`decode`](super::decode) returned it, for a relay that holds `items`, of which it can send
/// `sends`. Hashes each item at most twice and never answers with more than [`RANGES_MAX`](super::RANGES_MAX) ranges.
pub fn answer(items: &[Item], incoming: Vec<Range>, sends: usize) -> Answer {
    let mut answering = Answering::new(items, incoming, sends);
    while !answering.step(items, usize::MAX) {}
    answering.finish()
}

/// An [`answer`] in the making.
#[derive(Debug)]
pub struct Answering {
    incoming: Vec<Range>,
    /// The incoming range under way.
    place: usize,
    stage: Stage,
    scan: ScanBudget,
    reply: Reply,
    missing: Missing,
    /// Something is owed in the range under way: the last of [`Missing::open`] is its span.
    has_missing: bool,
}

/// What is done with the items of a range, one after the other.
#[derive(Debug)]
enum Stage {
    /// Nothing yet.
    Begin,
    /// They are hashed, to be compared with the peer's fingerprint.
    Compare,
    /// They are looked for in the peer's list; which of that were found.
    Look(Vec<bool>),
    /// They differ from the peer's, and are listed or split. With their fingerprint, if it is known.
    Describe(Option<Hash>),
    /// They are hashed in buckets: the bounds of those still to come, from the next one's lower bound on.
    Split(Vec<u64>),
    /// The range is answered. With the fingerprint of its last part, if it is known.
    Done(Option<Hash>),
}

impl Answering {
    /// Nothing is looked at yet. `items` are what the relay holds now; of those owed, `sends` are asked for.
    pub fn new(items: &[Item], incoming: Vec<Range>, sends: usize) -> Self {
        Self::up_to(items.last().map_or(0, item_seq), incoming, sends)
    }

    /// The same for a relay whose highest number is `head`.
    pub fn up_to(head: u64, incoming: Vec<Range>, sends: usize) -> Self {
        Self {
            incoming,
            place: 0,
            stage: Stage::Begin,
            scan: ScanBudget::new(head),
            reply: Reply::default(),
            missing: Missing {
                sends,
                ..Missing::default()
            },
            has_missing: false,
        }
    }

    /// Looks at about `items_max` items; whether that was all. `items` may have become more or less since the last step:
    /// the answer is then one of what there was meanwhile.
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
        let Range { upper, ref mode } = self.incoming[self.place];
        let lower = self.incoming[..self.place].last().map_or(0, |range| range.upper);
        let mut compared = |is_equal, own| match is_equal {
            true => {
                self.reply.push(upper, Mode::Skip);
                Stage::Done(own)
            }
            false => Stage::Describe(own),
        };
        self.stage = match &mut self.stage {
            Stage::Begin => {
                self.scan.begin_range()?;
                match mode {
                    Mode::Skip => compared(true, None),
                    Mode::Fingerprint(_) => Stage::Compare,
                    Mode::Ids(theirs) => Stage::Look(vec![false; theirs.len()]),
                }
            }
            Stage::Compare => {
                let own = self.scan.fingerprint(items, lower..upper)?;
                compared(*mode == Mode::Fingerprint(own), Some(own))
            }
            Stage::Look(held) => {
                let theirs = if let Mode::Ids(theirs) = mode {
                    &theirs[..]
                } else {
                    &[]
                };
                self.scan.visit(items, lower..upper, |run| {
                    for item in run {
                        match theirs.binary_search(&item_id(item)) {
                            Ok(place) => held[place] = true,
                            Err(_) => {
                                if !std::mem::replace(&mut self.has_missing, true) {
                                    self.missing.open(upper);
                                }
                                self.missing.add(item);
                            }
                        }
                    }
                })?;
                compared(held.iter().all(|held| *held), None)
            }
            Stage::Describe(own) => {
                let mine = self.scan.positions(items, lower..upper);
                let to_come = self.incoming.len() - self.place - 1;
                match &self.reply.describe(items, mine, upper, to_come, *own)?[..] {
                    [] => Stage::Done(*own),
                    bounds => Stage::Split([&[lower], bounds].concat()),
                }
            }
            Stage::Split(bounds) => {
                let own = self.scan.fingerprint(items, bounds[0]..bounds[1])?;
                self.reply.push(bounds[1], Mode::Fingerprint(own));
                bounds.remove(0);
                if bounds.len() > 1 {
                    return Some(());
                }
                Stage::Done(Some(own))
            }
            Stage::Done(own) => {
                // If not all that is missing can be sent, this fingerprint replaces what was said.
                if self.has_missing
                    && let Some(span) = self.missing.open.last_mut()
                {
                    span.own = own.or_else(|| self.scan.fingerprint(items, lower..upper))?;
                    span.range = self.reply.ranges.len() - 1;
                }
                self.has_missing = false;
                self.place += 1;
                Stage::Begin
            }
        };
        Some(())
    }

    /// The answer, once a [`step`](Self::step) was the last.
    pub fn finish(self) -> Answer {
        let mut missing = self.missing;
        missing.trim();
        missing.items.sort_unstable_by_key(item_id);
        Answer {
            ranges: self.reply.ranges,
            owed: missing.items,
            open: missing.open,
        }
    }
}

/// What is owed: of all items added, those that come first in id order.
#[derive(Debug, Default)]
struct Missing {
    /// Items asked for.
    sends: usize,
    /// At most twice as many, in no order.
    items: Vec<Item>,
    /// What comes after this one is not among the first.
    last: Option<Hash>,
    open: Vec<Open>,
}

impl Missing {
    /// What is added from now on lies in this span.
    fn open(&mut self, upper: u64) {
        self.open.push(Open {
            upper,
            range: 0,
            own: Hash([0; 32]),
            is_cut: false,
        });
    }

    fn add(&mut self, item: &Item) {
        if self.sends == 0 || self.last.is_some_and(|last| last < item_id(item)) {
            return cut(&mut self.open, item);
        }
        self.items.push(*item);
        if self.items.len() / 2 >= self.sends {
            self.trim();
        }
    }

    fn trim(&mut self) {
        let Some(last) = self.sends.checked_sub(1) else {
            return;
        };
        if self.items.len() > self.sends {
            let (_, item, _) = self.items.select_nth_unstable_by_key(last, item_id);
            self.last = Some(item_id(item));
            for item in self.items.drain(self.sends..) {
                cut(&mut self.open, &item);
            }
        }
    }
}
