//! A reconciliation that puts back what the relay has lost, and not what a DROP has deleted (docs/protocol/recon.md).
//!
//! Only the numbers of the relay's other envelopes tell the two apart. So the envelopes that the relay lacks are set
//! aside until the rest agrees, and are judged then.

use std::collections::HashSet;

use drover_wire::id::Hash;
use drover_wire::weald::recon::{self, Item, Mode, OPEN_END, Range, item_id, item_seq};

use super::{Next, Reconciler};

/// A restored Drover takes its next sequence number from the clock, and never one below this.
const RESTORED_SEQ_MIN: u64 = 1 << 32;
/// The least distance between two numbers that counts as a restore. The clock advances this far in a second.
const JUMP_MIN: u64 = 1 << 20;

/// One reconciliation of one group. Unlike a plain [`Reconciler`], it makes at most one offer, which is its last step.
#[derive(Debug)]
pub(crate) struct Reconciliation {
    pub(crate) reconciler: Reconciler,
    /// The highest number held at the start. A later envelope may be missing from an answer just because it is newer.
    top: u64,
    /// The client's items that the relay lacks.
    missing: HashSet<Item>,
}

impl Reconciliation {
    /// Begins to reconcile the `items` from cursor `floor` on. Also returns the payload of the first RECON frame.
    pub(crate) fn open(floor: u64, items: &[Item]) -> (Self, Vec<u8>) {
        let mut reconciler = Reconciler::new(floor);
        let payload = reconciler.begin(opening(reconciler.above_floor(items)));
        let reconciliation = Self {
            reconciler,
            top: items.last().map_or(0, item_seq),
            missing: HashSet::new(),
        };
        (reconciliation, payload)
    }

    /// Processes the relay's answer. `items` must include the envelopes that the relay has pushed before it.
    pub(crate) fn answered(&mut self, mut items: Vec<Item>, ranges: Vec<Range>) -> Next {
        let mut missing: Vec<Item> = items.extract_if(.., |item| self.missing.contains(item)).collect();
        let mut next = self.reconciler.answered(&items, ranges);

        if let Next::Offer(hashes) = next {
            let hashes: HashSet<Hash> = hashes.into_iter().collect();
            let is_missing = |item: &mut Item| item_seq(item) <= self.top && hashes.contains(&item_id(item));
            for item in items.extract_if(.., is_missing) {
                self.missing.insert(item);
                missing.push(item);
            }
            next = self.reconciler.offered(&items);
        }
        if next != Next::Done {
            return next;
        }

        missing.sort_unstable();
        match lost(&missing, &items) {
            [] => Next::Done,
            lost => Next::Offer(lost.iter().map(item_id).collect()),
        }
    }
}

/// Whether a restore lies between two ascending sequence numbers.
fn is_jump(from: u64, to: u64) -> bool {
    to >= RESTORED_SEQ_MIN && to.saturating_sub(from) >= JUMP_MIN
}

/// Describes `items` in ranges that end at the latest restore and at the last item. A list of ids has no numbers, so
/// a range across a restore would hide that another client has put an envelope back under a new number.
fn opening(items: &[Item]) -> Vec<Range> {
    let mut runs = items.chunk_by(|a, b| !is_jump(item_seq(a), item_seq(b)));
    let newer = runs.next_back().unwrap_or_default();
    let older = &items[..items.len() - newer.len()];

    let mut ranges = Vec::new();
    for part in [older, newer] {
        let Some(last) = part.last() else { continue };
        let end = item_seq(last).saturating_add(1);
        for mut range in recon::opening(part) {
            range.upper = range.upper.min(end);
            ranges.push(range);
        }
    }

    if ranges.last().is_none_or(|range| range.upper < OPEN_END) {
        ranges.push(Range {
            upper: OPEN_END,
            mode: Mode::Ids(Vec::new()),
        });
    }
    ranges
}

/// Those of the `missing` items that a relay which has `held` has lost. Both lists ascend.
fn lost<'a>(missing: &'a [Item], held: &[Item]) -> &'a [Item] {
    let mut dropped = 0;
    for (at, seq) in missing.iter().map(item_seq).enumerate() {
        let following = held.get(held.partition_point(|item| item_seq(item) < seq));
        match following.map(item_seq) {
            // The relay has given the number to another envelope, so it has lost everything from here on.
            Some(next) if next == seq => break,
            // A restore would have lost the next envelope too. So this was a DROP, which covers all earlier numbers.
            Some(next) if !is_jump(seq, next) => dropped = at + 1,
            _ => {}
        }
    }
    &missing[dropped..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORED: u64 = 1 << 50;

    fn items(seqs: &[u64]) -> Vec<Item> {
        seqs.iter().map(|seq| recon::item(*seq, &Hash([0; 32]))).collect()
    }

    #[test]
    fn a_restore_is_told_from_a_drop() {
        let check = |story: &str, missing: &[u64], held: &[u64], expected: &[u64]| {
            assert_eq!(lost(&items(missing), &items(held)), items(expected), "{story}");
        };
        check("a DROP with an anchor", &[1, 3], &[2, 4], &[]);
        check("a DROP in a long absence", &[1, 2], &[50_000_000], &[]);
        check("a restore", &[2, 3], &[1], &[2, 3]);
        check("a restore and a write", &[2, 3], &[1, RESTORED], &[2, 3]);
        check("numbers used again", &[2, 3], &[1, 2, 4], &[2, 3]);
        check("a DROP and a restore", &[1, 3], &[2, RESTORED], &[3]);
        check("a restore and a DROP", &[1, RESTORED], &[RESTORED + 1], &[]);
    }
}
