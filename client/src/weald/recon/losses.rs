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
/// The most envelopes whose numbers are checked one by one. Each takes two of a RECON's 1024 ranges.
const CHECKED_MAX: usize = 256;

/// One reconciliation of one group. Unlike a plain [`Reconciler`], it makes at most one offer, which is its last step.
#[derive(Debug)]
pub(crate) struct Reconciliation {
    pub(crate) reconciler: Reconciler,
    /// The highest number held at the start. A later envelope may be missing from an answer just because it is newer.
    top: u64,
    /// The client's items that the rounds so far have shown the relay to lack.
    set_aside: HashSet<Item>,
    /// Whether the round of [`number_check`] has been sent.
    has_checked_numbers: bool,
}

impl Reconciliation {
    /// Begins to reconcile the `items` from cursor `floor` on. Also returns the payload of the first RECON frame.
    pub(crate) fn open(floor: u64, items: &[Item]) -> (Self, Vec<u8>) {
        let mut reconciler = Reconciler::new(floor);
        let payload = reconciler.ask(opening(reconciler.above_floor(items)));
        let reconciliation = Self {
            reconciler,
            top: items.last().map_or(0, item_seq),
            set_aside: HashSet::new(),
            has_checked_numbers: false,
        };
        (reconciliation, payload)
    }

    /// Processes the relay's answer. `items` must include the envelopes that the relay has pushed before it.
    pub(crate) fn answered(&mut self, items: Vec<Item>, ranges: Vec<Range>) -> Next {
        // The rounds go on as if the client did not have the envelopes that the relay lacks.
        let (mut missing, mut held): (Vec<Item>, Vec<Item>) =
            items.into_iter().partition(|item| self.set_aside.contains(item));
        let mut next = self.reconciler.answered(&held, ranges);

        // If this answer has shown further such envelopes, they are set aside too, instead of being offered.
        if let Next::Offer(hashes) = next {
            let hashes: HashSet<Hash> = hashes.into_iter().collect();
            let is_missing = |item: &mut Item| item_seq(item) <= self.top && hashes.contains(&item_id(item));
            missing.extend(held.extract_if(.., is_missing));
            self.set_aside.extend(&missing);
            next = self.reconciler.offered(&held);
        }

        if next != Next::Done {
            return next;
        }
        missing.sort_unstable();
        self.judge(&missing, &held)
    }

    /// Decides what to put back, once both sides agree on the `held` items. The relay lacks the `missing` ones, each of
    /// which it has either dropped or lost. Both lists ascend.
    fn judge(&mut self, missing: &[Item], held: &[Item]) -> Next {
        let (dropped, lost) = missing.split_at(count_dropped(missing, held));

        // A DROP is inferred from the numbers of held envelopes, which a restore may have changed. So the relay must
        // confirm those numbers first.
        if !dropped.is_empty() && !self.has_checked_numbers {
            self.has_checked_numbers = true;
            let ranges = number_check(dropped, self.reconciler.above_floor(held));
            return Next::Round(self.reconciler.ask(ranges));
        }

        if lost.is_empty() {
            return Next::Done;
        }
        Next::Offer(lost.iter().map(item_id).collect())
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

    let lasts = [older.last(), newer.last()].into_iter().flatten();
    let ends = lasts.map(|last| item_seq(last).saturating_add(1));
    describe(items, ends, Mode::Ids(Vec::new()))
}

/// Gives each of the `held` envelopes that makes others look `dropped` a range of its own. Its number may be from before
/// a restore, and the relay then pushes it with the present one.
fn number_check(dropped: &[Item], held: &[Item]) -> Vec<Range> {
    let first = dropped.first().map_or(0, item_seq);
    let last = dropped.last().map_or(0, item_seq);

    let mut ends = vec![first];
    let following = held.iter().map(item_seq).skip_while(|seq| *seq < first);
    for seq in following.take(CHECKED_MAX) {
        ends.extend([seq, seq.saturating_add(1)]);
        if seq > last {
            break;
        }
    }

    // With a stale number, two envelopes can have the same one.
    ends.sort_unstable();
    ends.dedup();
    describe(held, ends, Mode::Skip)
}

/// Describes `items` in ranges that cross none of the ascending `ends`. What follows the last end gets the mode `rest`.
fn describe(mut items: &[Item], ends: impl IntoIterator<Item = u64>, rest: Mode) -> Vec<Range> {
    let mut ranges = Vec::new();
    for end in ends {
        let (part, later) = items.split_at(items.partition_point(|item| item_seq(item) < end));
        items = later;
        for mut range in recon::opening(part) {
            range.upper = range.upper.min(end);
            ranges.push(range);
        }
    }

    if ranges.last().is_none_or(|range| range.upper < OPEN_END) {
        ranges.push(Range {
            upper: OPEN_END,
            mode: rest,
        });
    }
    ranges
}

/// How many of the `missing` items, from the first on, a DROP has deleted from a relay that has the `held` ones. The
/// relay has lost the others. Both lists ascend.
///
/// A gap that `drover repair` has left below intact envelopes counts as a DROP too. No answer of the relay tells the two
/// apart for sure, and putting deleted envelopes back would be the worse mistake.
fn count_dropped(missing: &[Item], held: &[Item]) -> usize {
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
    dropped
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
        let check = |story: &str, missing: &[u64], held: &[u64], lost: &[u64]| {
            let dropped = count_dropped(&items(missing), &items(held));
            assert_eq!(&missing[dropped..], lost, "{story}");
        };
        check("a DROP with an anchor", &[1, 3], &[2, 4], &[]);
        check("a DROP in a long absence", &[1, 2], &[50_000_000], &[]);
        check("a restore", &[2, 3], &[1], &[2, 3]);
        check("a restore and a write", &[2, 3], &[1, RESTORED], &[2, 3]);
        check("numbers used again", &[2, 3], &[1, 2, 4], &[2, 3]);
        check("a DROP and a restore", &[1, 3], &[2, RESTORED], &[3]);
        check("a restore and a DROP", &[1, RESTORED], &[RESTORED + 1], &[]);
    }

    /// A log in which each letter is an envelope, and its place is its number. A dot is a gap.
    fn log(letters: &str) -> Vec<Item> {
        let numbered = (1..).zip(letters.bytes()).filter(|(_, letter)| *letter != b'.');
        numbered
            .map(|(seq, letter)| recon::item(seq, &Hash([letter; 32])))
            .collect()
    }

    /// Reconciles two [logs](log), and returns the letters that the client offers.
    fn put_back(floor: u64, client: &str, relay: &str) -> String {
        let mut held = log(client);
        let (mut reconciliation, mut payload) = Reconciliation::open(floor, &held);
        loop {
            let ranges = recon::decode(&payload).expect("a valid round");
            let answer = recon::answer(&log(relay), ranges, 255);
            for pushed in &answer.owed {
                held.retain(|item| item_id(item) != item_id(pushed));
                held.push(*pushed);
            }
            held.sort_unstable();

            match reconciliation.answered(held.clone(), answer.ranges) {
                Next::Round(next) => payload = next,
                Next::Offer(lost) => return lost.iter().map(|hash| char::from(hash.0[0])).collect(),
                Next::Done => return String::new(),
                Next::GiveUp => panic!("no end between {client} and {relay}"),
            }
        }
    }

    #[test]
    fn an_envelope_that_came_back_under_another_number_proves_no_drop() {
        for floor in 0..=2 {
            assert_eq!(put_back(floor, "abcde", "ae"), "bcd");
            assert_eq!(put_back(floor, "abcde", "ace"), "bd");
            assert_eq!(put_back(floor, "abcd", "axbd"), "c");
            assert_eq!(put_back(floor, "abcde", "..c.e"), "");
        }
    }

    #[test]
    fn a_copy_of_the_store_gets_everything_back_whatever_others_have_put_back_first() {
        let client = "abcdefghijklmnopqrstuvwxyz";
        for saved in 0..client.len() {
            for every in 1..8 {
                let (kept, lost) = client.split_at(saved);
                let returned: String = lost.chars().rev().step_by(every).collect();
                let rest = lost.replace(|letter| returned.contains(letter), "");

                for relay in [format!("{kept}{returned}"), format!("{kept}AB{returned}CD")] {
                    assert_eq!(put_back(0, client, &relay), rest, "{relay}");
                }
            }
        }
    }
}
