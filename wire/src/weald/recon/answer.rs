//! Builds the relay's answer in bounded steps, since one message may cover every item of a long log
//! (docs/protocol/recon.md).

use super::{Item, Mode, RANGES_MAX, Range, Reply, item_id, item_seq};
use super::{Items, ScanBudget};
use crate::id::Hash;

/// An answer that leaves items unsent and has more ranges than this merges adjacent skips. Settled ranges would otherwise
/// take all places of a long exchange, and no range could be split any more. Shorter answers keep the peer's bounds, as
/// those of deployed relays do.
const UNMERGED_RANGES_MAX: usize = RANGES_MAX / 2;

/// The relay's answer to one message: the ranges to send back, and the items owed to the peer (those it lacks).
#[derive(Debug, Default)]
pub struct Response {
    /// The ranges to send back: one for each range of the peer's message, or several where the relay has split that
    /// range.
    pub ranges: Vec<Range>,
    /// The items that the peer lacks and that the relay is to push, in ascending id order. If it lacks more than the
    /// `sends` argument of [`answer`] allows, these are the ones with the lowest sequence numbers.
    pub owed: Vec<Item>,
    /// The ranges of the peer's message in which the peer lacks items, ascending. [`Self::reopen`] uses them.
    open: Vec<OwingRange>,
}

/// A range of the peer's message in which the relay holds items that the peer lacks, and so *owes* to the peer.
#[derive(Debug)]
struct OwingRange {
    upper: u64,
    /// One incoming range may be answered with several ranges. This is the fingerprint of the relay's items in the last
    /// of them. [`Response::reopen`] puts it there if the client has to ask again.
    own: Hash,
    /// Whether the peer lacks items in this range that are not pushed in this round.
    is_truncated: bool,
}

impl Response {
    /// Adjusts the answer when only the first `sent` items of `owed` can be pushed. The peer will then still lack items
    /// in some of the ranges that it asked about. Each such range was answered with one or more ranges, and the last of
    /// these is set to the relay's fingerprint, so that the client sees a difference and asks again. If such an answer has
    /// more than 512 ranges, adjacent skips are merged.
    pub fn reopen(&mut self, sent: usize) {
        for item in self.owed.get(sent..).unwrap_or_default() {
            mark_truncated(&mut self.open, item);
        }

        let mut is_truncated = false;
        for span in self.open.iter().filter(|span| span.is_truncated) {
            let place = self.ranges.partition_point(|range| range.upper < span.upper);
            self.ranges[place].mode = Mode::Fingerprint(span.own);
            is_truncated = true;
        }

        if is_truncated && self.ranges.len() > UNMERGED_RANGES_MAX {
            self.ranges.dedup_by(|next, previous| {
                let merges = previous.mode == Mode::Skip && next.mode == Mode::Skip;
                if merges {
                    previous.upper = next.upper;
                }
                merges
            });
        }
    }
}

/// Records that `item`, which the peer lacks, is not pushed in this round. `open` has the ranges in which the peer
/// lacks items. The one that contains `item` is marked, so that [`Response::reopen`] makes the client ask again.
fn mark_truncated(open: &mut [OwingRange], item: &Item) {
    let place = open.partition_point(|span| span.upper <= item_seq(item));
    if let Some(span) = open.get_mut(place) {
        span.is_truncated = true;
    }
}

/// Answers `incoming`, as returned by [`decode`](super::decode), for a relay that holds `items` and can push at most
/// `sends` of them. Hashes each item at most twice and returns at most [`RANGES_MAX`] ranges.
pub fn answer(items: &[Item], incoming: Vec<Range>, sends: usize) -> Response {
    let mut answering = Answering::new(items, incoming, sends);
    while !answering.step(items, usize::MAX) {}
    answering.finish()
}

/// Computes an [`answer`] incrementally.
#[derive(Debug)]
pub struct Answering {
    incoming: Vec<Range>,
    /// The index of the current incoming range.
    place: usize,
    stage: Stage,
    scan: ScanBudget,
    reply: Reply,
    missing: Missing,
    /// Whether the peer lacks items in the current range. If so, that range is the last entry of [`Missing::open`].
    has_missing: bool,
}

/// The stages of answering one range.
#[derive(Debug)]
enum Stage {
    /// Work on the range has not started.
    Begin,
    /// The items are being hashed, to compare with the peer's fingerprint.
    Compare,
    /// The items are being looked up in the peer's id list. The flags say which of the peer's ids the relay holds.
    LookUp(Vec<bool>),
    /// The relay's items in the range differ from the peer's, so the answer will list their ids or split the range.
    /// Holds the fingerprint of the relay's items, if it is known already.
    Describe(Option<Hash>),
    /// The range was split into smaller ranges (buckets), whose fingerprints are being computed. The list has the next
    /// bucket's lower bound, and then the upper bound of each remaining bucket.
    Split(Vec<u64>),
    /// The range is answered. Holds the relay's fingerprint, if known, of the whole range or, after a split, of its
    /// last bucket. [`Response::reopen`] needs it if not all items that the peer lacks can be pushed.
    Done(Option<Hash>),
}

impl Answering {
    /// Prepares an answer, leaving all reading and hashing of items to [`Self::step`]. `items` are the relay's current
    /// items, and at most `sends` of them will be pushed to the peer.
    pub fn new(items: &[Item], incoming: Vec<Range>, sends: usize) -> Self {
        Self::up_to(items.last().map_or(0, item_seq), incoming, sends)
    }

    /// Like [`Self::new`], for a relay whose highest sequence number is `head`.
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

    /// Scans about `items_max` items, and returns whether the answer is complete. Items may be added or removed between
    /// steps; the answer then reflects each item as it was when scanned.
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
        let Range { upper, ref mode } = self.incoming[self.place];
        let lower = self.incoming[..self.place].last().map_or(0, |range| range.upper);

        // Answers a range that needs no further round. `own` is the relay's fingerprint, if it is known.
        let mut settle = |own: Option<Hash>| {
            self.reply.push(upper, Mode::Skip);
            Stage::Done(own)
        };

        self.stage = match &mut self.stage {
            Stage::Begin => {
                self.scan.begin_range()?;
                match mode {
                    Mode::Skip => settle(None),
                    Mode::Fingerprint(_) => Stage::Compare,
                    Mode::Ids(theirs) => Stage::LookUp(vec![false; theirs.len()]),
                }
            }
            Stage::Compare => {
                let own = self.scan.fingerprint(items, lower..upper)?;
                if *mode == Mode::Fingerprint(own) {
                    settle(Some(own))
                } else {
                    Stage::Describe(Some(own))
                }
            }
            Stage::LookUp(held) => {
                let theirs = if let Mode::Ids(theirs) = mode {
                    &theirs[..]
                } else {
                    &[]
                };
                // An empty list lacks every item, so only those have to be read that can still be pushed, and one more.
                let mut end = upper;
                if theirs.is_empty() {
                    let beyond = self.scan.positions(items, lower..upper).nth(self.missing.sends);
                    end = beyond.map_or(upper, |at| items.seq(at) + 1);
                }
                self.scan.visit(items, lower..end, |run| {
                    for item in run {
                        match theirs.binary_search(&item_id(item)) {
                            Ok(place) => held[place] = true,
                            Err(_) => {
                                if !self.has_missing {
                                    self.has_missing = true;
                                    self.missing.begin_range(upper);
                                }
                                self.missing.add(item);
                            }
                        }
                    }
                })?;

                // Items that the peer lacks are pushed to it, so they need no further round. If the relay lacks one of
                // the peer's, it sends its own ids or fingerprints, from which the peer learns what to send.
                let relay_holds_all = held.iter().all(|held| *held);
                if relay_holds_all {
                    settle(None)
                } else {
                    Stage::Describe(None)
                }
            }
            Stage::Describe(own) => {
                let local = self.scan.positions(items, lower..upper);
                // The reply must keep room for the peer's remaining ranges. `describe` either answers this range in
                // full, or returns the bounds of the buckets that still have to be hashed.
                let ranges_left = self.incoming.len() - self.place - 1;
                let unhashed_buckets = self.reply.describe(items, local, upper, ranges_left, *own)?;
                match &unhashed_buckets[..] {
                    [] => Stage::Done(*own),
                    bounds => Stage::Split([&[lower], bounds].concat()),
                }
            }
            Stage::Split(bounds) => {
                let bucket = bounds[0]..bounds[1];
                let own = self.scan.fingerprint(items, bucket.clone())?;
                self.reply.push(bucket.end, Mode::Fingerprint(own));

                bounds.remove(0);
                let has_more_buckets = bounds.len() > 1;
                if has_more_buckets {
                    return Some(());
                }
                // `Done` needs a fingerprint only for the reply's last range, which is this bucket. The earlier
                // buckets are fingerprints already, so the client notices any items that it lacks there.
                Stage::Done(Some(own))
            }
            Stage::Done(own) => {
                // If the peer lacks items in this range, record the relay's fingerprint. If some of them cannot be
                // pushed, `Response::reopen` puts it into the reply, so that the peer asks again.
                if self.has_missing
                    && let Some(span) = self.missing.open.last_mut()
                {
                    span.own = match *own {
                        Some(own) => own,
                        None => self.scan.fingerprint(items, lower..upper)?,
                    };
                }

                self.has_missing = false;
                self.place += 1;
                Stage::Begin
            }
        };
        Some(())
    }

    /// Returns the answer. Call it after [`step`](Self::step) has returned `true`.
    pub fn finish(self) -> Response {
        let mut missing = self.missing;
        missing.items.sort_unstable_by_key(item_id);
        Response {
            ranges: self.reply.ranges,
            owed: missing.items,
            open: missing.open,
        }
    }
}

/// Collects the items that the peer lacks, in bounded memory. At most `sends` items can be pushed, so only that many
/// are kept: those with the lowest sequence numbers. Ranges then settle one by one. With items from all over a gap, the
/// peer would have to list all that it has received in every round.
#[derive(Debug, Default)]
struct Missing {
    /// The most items that the relay may push to the peer in this round.
    sends: usize,
    /// The items to push, ascending.
    items: Vec<Item>,
    open: Vec<OwingRange>,
}

impl Missing {
    /// Records that the peer lacks items in the range that ends at `upper`. Items added from now on belong to it. Its
    /// `own` is filled in once it is answered.
    fn begin_range(&mut self, upper: u64) {
        self.open.push(OwingRange {
            upper,
            own: Hash([0; 32]),
            is_truncated: false,
        });
    }

    /// Adds the next item that the peer lacks, or marks its range as truncated if this round's pushes are taken.
    fn add(&mut self, item: &Item) {
        if self.items.len() < self.sends {
            self.items.push(*item);
        } else if let Some(span) = self.open.last_mut() {
            span.is_truncated = true;
        }
    }
}
