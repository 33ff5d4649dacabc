//! The client's side of a reconciliation, without I/O (docs/protocol/recon.md). In a reconciliation, the client and the
//! relay exchange RECON frames to find the envelopes of a group that either of them lacks.

mod losses;

use std::collections::HashSet;

use drover_wire::id::Hash;
use drover_wire::weald::recon::{self, Item, Mode, Range};

use crate::limits::RECON_ROUNDS_MAX;

pub(crate) use losses::Reconciliation;

/// What a finished reconciliation did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reconciled {
    /// RECON frames sent.
    pub rounds: u32,
    /// Envelopes received that were not held before.
    pub received: u64,
    /// Envelopes sent because the relay lacked them.
    pub sent: u64,
    /// Whether the reconciliation made no more progress, so that the client read the whole log with SUB instead.
    pub fell_back: bool,
}

/// What the client does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Send these envelopes, which the relay lacks, and store each with the sequence number from its acknowledgement.
    /// Then call [`Reconciler::offered`].
    Offer(Vec<Hash>),
    /// Send RECON with this payload.
    Round(Vec<u8>),
    /// Both sides agree, or nothing further can be learnt.
    Done,
    /// The reconciliation has moved no envelope in 64 rounds. Read the log with SUB from the start instead.
    GiveUp,
}

/// One reconciliation of one group.
///
/// It offers every envelope that the relay lacks, including those that a DROP has deleted. Leave those out, as
/// docs/protocol/recon.md describes. [`crate::Client`] and [`crate::Connection::reconcile`] do so by themselves.
#[derive(Debug, Default)]
pub struct Reconciler {
    /// Envelopes with a sequence number below this are left out of the reconciliation.
    floor: u64,
    rounds: u32,
    /// The last round that moved an envelope, and how many had been moved by its end.
    progress_round: u32,
    moved: u64,
    /// The number of envelopes received that were not held before. The caller must increment it.
    pub received: u64,
    /// The number of envelopes sent because the relay lacked them. The caller must increment it.
    pub sent: u64,
    /// The envelopes that have been offered to the relay. None is offered twice in one reconciliation, whether or not
    /// the relay acknowledged it.
    offered: HashSet<Hash>,
    /// The relay's last answer and our reply to it.
    previous: Option<(Vec<Range>, Vec<Range>)>,
    /// The relay's latest answer, kept while the caller sends the envelopes that the relay lacks.
    pending: Vec<Range>,
}

impl Reconciler {
    /// A reconciliation of everything from cursor `floor` on; 0 means everything.
    pub fn new(floor: u64) -> Self {
        Self {
            floor,
            ..Self::default()
        }
    }

    /// Returns the payload of the first RECON frame. `items` lists the envelopes that the client's store holds, in
    /// ascending order.
    pub fn open(&mut self, items: &[Item]) -> Vec<u8> {
        self.rounds = 0;
        self.ask(recon::opening(self.above_floor(items)))
    }

    /// Counts a round and returns its payload, given the ranges that describe everything from the floor on.
    fn ask(&mut self, described: Vec<Range>) -> Vec<u8> {
        self.rounds += 1;
        let mut ranges = Vec::new();
        if self.floor > 0 {
            ranges.push(Range {
                upper: self.floor,
                mode: Mode::Skip,
            });
        }
        // A range that ends at the floor is empty, and the relay refuses two ranges with the same bound.
        ranges.extend(described.into_iter().filter(|range| range.upper > self.floor));
        encode(&ranges)
    }

    /// Processes the relay's RECON answer. The envelopes that the relay pushed before that answer must already be
    /// stored and included in `items`.
    pub fn answered(&mut self, items: &[Item], ranges: Vec<Range>) -> Next {
        let step = recon::client_step(self.above_floor(items), &ranges);
        let mut offers = Vec::new();
        for hash in &step.send {
            if self.offered.insert(*hash) {
                offers.push(*hash);
            }
        }

        self.pending = ranges;
        if offers.is_empty() {
            self.conclude(step)
        } else {
            Next::Offer(offers)
        }
    }

    /// Returns the step after [`Next::Offer`]. Call it only when each of its envelopes has been acknowledged, refused,
    /// or found missing from the client's store. `items` lists all of the group's envelopes in that store, with the
    /// sequence numbers that the acknowledgements gave.
    pub fn offered(&mut self, items: &[Item]) -> Next {
        let step = recon::client_step(self.above_floor(items), &self.pending);
        self.conclude(step)
    }

    /// Decides whether another round follows the relay's latest answer, which is in `self.pending`.
    fn conclude(&mut self, step: recon::Step) -> Next {
        let answer = std::mem::take(&mut self.pending);
        let Some(ranges) = step.ranges else {
            return Next::Done;
        };

        // Some deployed relays do not reconcile old envelopes, and give the same answer about them in every round. So
        // the reconciliation also ends if three conditions hold. First, the answer has no fingerprint, since a
        // fingerprint marks a range that is still being compared. Second, the client wants no envelope from the
        // relay. Third, both the relay's answer and our reply are the same as in the previous round.
        let settled = answer
            .iter()
            .all(|range| !matches!(range.mode, Mode::Fingerprint(_)));
        let is_repetition = |(heard, said): &(Vec<Range>, Vec<Range>)| *heard == answer && *said == ranges;
        if settled && step.want.is_empty() && self.previous.as_ref().is_some_and(is_repetition) {
            return Next::Done;
        }

        // Live envelopes count as received too, so a round that has left the answer as it was has moved nothing.
        let moved = self.received + self.sent;
        let is_same_answer = self.previous.as_ref().is_some_and(|(heard, _)| *heard == answer);
        if std::mem::replace(&mut self.moved, moved) != moved && !is_same_answer {
            self.progress_round = self.rounds;
        }
        if self.rounds - self.progress_round >= RECON_ROUNDS_MAX {
            return Next::GiveUp;
        }
        self.rounds += 1;
        let payload = encode(&ranges);
        self.previous = Some((answer, ranges));
        Next::Round(payload)
    }

    fn above_floor<'a>(&self, items: &'a [Item]) -> &'a [Item] {
        &items[items.partition_point(|item| recon::item_seq(item) < self.floor)..]
    }

    /// The counts so far.
    pub fn summary(&self) -> Reconciled {
        Reconciled {
            rounds: self.rounds,
            received: self.received,
            sent: self.sent,
            fell_back: false,
        }
    }
}

fn encode(ranges: &[Range]) -> Vec<u8> {
    let mut out = Vec::new();
    recon::encode(ranges, &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_wire::weald::recon::OPEN_END;
    use std::assert_matches;
    use std::collections::BTreeSet;

    fn id(n: u64) -> Hash {
        Hash::of(&[&n.to_be_bytes()])
    }

    fn set(seqs: impl IntoIterator<Item = u64>) -> BTreeSet<Item> {
        seqs.into_iter().map(|seq| recon::item(seq, &id(seq))).collect()
    }

    fn list(set: &BTreeSet<Item>) -> Vec<Item> {
        set.iter().copied().collect()
    }

    /// A floor above every cursor leaves one range, which is skipped: two with one bound would be refused.
    #[test]
    fn nothing_is_told_above_the_last_cursor() {
        let payload = Reconciler::new(OPEN_END).open(&list(&set([1, 2])));
        let skipped = Range {
            upper: OPEN_END,
            mode: Mode::Skip,
        };
        assert_eq!(recon::decode(&payload), Ok(vec![skipped]));
    }

    /// A relay that pushes at most `batch` envelopes a round; returns the rounds and how many were sent.
    fn run(
        client: &mut BTreeSet<Item>,
        relay: &mut BTreeSet<Item>,
        floor: u64,
        batch: usize,
    ) -> (Next, Reconciled) {
        let mut reconciler = Reconciler::new(floor);
        let mut payload = reconciler.open(&list(client));
        loop {
            let incoming = recon::decode(&payload).expect("own payload");
            let held = list(relay);
            let mut answer = recon::answer(&held, incoming, batch);
            client.extend(answer.owed.iter().copied());
            reconciler.received += answer.owed.len() as u64;
            answer.reopen(batch);
            let mut bytes = Vec::new();
            recon::encode(&answer.ranges, &mut bytes);
            let ranges = recon::decode(&bytes).expect("relay's payload");
            let mut next = reconciler.answered(&list(client), ranges);
            if let Next::Offer(hashes) = &next {
                for hash in hashes {
                    let item = *client
                        .iter()
                        .find(|item| recon::item_id(item) == *hash)
                        .expect("offered is held");
                    relay.insert(item);
                    reconciler.sent += 1;
                }
                next = reconciler.offered(&list(client));
            }
            match next {
                Next::Round(next) => payload = next,
                end => return (end, reconciler.summary()),
            }
        }
    }

    #[test]
    fn sets_meet_and_exactly_the_difference_moves() {
        for (mine, theirs) in [
            (set([]), set([])),
            (set([]), set(1..=1000)),
            (set(1..=1000), set([])),
            (set(1..=20), set(1..=40)),
            (
                set((1..=4097).filter(|n| n % 7 != 0)),
                set((1..=4097).filter(|n| n % 11 != 0)),
            ),
            (set([400, 5001, 90001]), set([400, 90004, 90007, u64::MAX - 1])),
        ] {
            let (mut client, mut relay) = (mine.clone(), theirs.clone());
            let (end, done) = run(&mut client, &mut relay, 0, 255);
            assert_eq!(end, Next::Done);
            assert_eq!(client, relay);
            assert_eq!(done.received, theirs.difference(&mine).count() as u64);
            assert_eq!(done.sent, mine.difference(&theirs).count() as u64);
        }
    }

    #[test]
    fn rounds_go_on_for_as_long_as_they_bring_envelopes() {
        let (mut client, mut relay) = (set([]), set(1..=1000));
        let (end, done) = run(&mut client, &mut relay, 0, 5);
        assert_eq!((end, done.received), (Next::Done, 1000));
    }

    #[test]
    fn agreement_costs_one_round() {
        let (mut client, mut relay) = (set(1..=500), set(1..=500));
        assert_eq!(run(&mut client, &mut relay, 0, 255).1.rounds, 1);
    }

    #[test]
    fn nothing_below_the_floor_is_asked_for_or_offered() {
        let (mut client, mut relay) = (set([3, 150, 200]), set(100..=300));
        let (end, done) = run(&mut client, &mut relay, 150, 255);
        assert_eq!(end, Next::Done);
        assert_eq!(done.sent, 0);
        assert_eq!(client, set([3].into_iter().chain(150..=300)));
    }

    #[test]
    fn a_relay_that_never_pushes_ends_in_giving_up() {
        let (mut client, mut relay) = (set([]), set(1..=1000));
        let (end, done) = run(&mut client, &mut relay, 0, 0);
        assert_eq!((end, done.rounds), (Next::GiveUp, RECON_ROUNDS_MAX));
    }

    #[test]
    fn a_relay_that_forgets_old_items_does_not_keep_the_client_busy() {
        let mut reconciler = Reconciler::new(0);
        let mine = list(&set([1, 2]));
        reconciler.open(&mine);
        let nothing = || {
            vec![Range {
                upper: OPEN_END,
                mode: Mode::Ids(vec![]),
            }]
        };
        let Next::Offer(hashes) = reconciler.answered(&mine, nothing()) else {
            panic!("offers first")
        };
        assert_eq!(hashes.len(), 2);
        assert_matches!(reconciler.offered(&mine), Next::Round(_));
        assert_eq!(reconciler.answered(&mine, nothing()), Next::Done);
    }
}
