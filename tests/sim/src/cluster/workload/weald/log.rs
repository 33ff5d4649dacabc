//! Records what the clients of a workspace have seen of one stream, its envelopes or its handshakes, and checks that
//! this is consistent with a single log.

use crate::cluster::io::{Io, Phase};
use crate::cluster::workload::{DURABLE, GENUINE, NUMBERS, ORDER};
use drover_wire::id::Hash;
use std::collections::BTreeMap;

const STRETCH: &str = "a subscription is a stretch of the final log";

/// How a stream's records must be numbered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Numbering {
    Ascending,
    /// The numbers ascend from 0 without gaps.
    Dense,
}

/// The sequence numbers that one subscription has delivered. They must be a contiguous part of the final log.
struct Stretch {
    from: u64,
    seqs: Vec<u64>,
    /// The highest number that was acknowledged when the subscription began.
    floor: Option<u64>,
    head: Option<u64>,
}

#[derive(Default)]
pub(super) struct Log {
    /// The hash of each record that was sent, with the highest sequence number acknowledged before it was first sent.
    /// The record must get a higher number.
    sent: BTreeMap<Hash, Option<u64>>,
    ids: BTreeMap<u64, Hash>,
    seqs: BTreeMap<Hash, u64>,
    acknowledged: Option<u64>,
    /// What each subscription has delivered. The last entry is the current subscription.
    stretches: Vec<Stretch>,
    /// The sequence numbers of the final log, as far as the reader has read it in the phase `Audit`.
    audited: Vec<u64>,
}

impl Log {
    pub(super) fn sending(&mut self, id: Hash) {
        self.sent.entry(id).or_insert(self.acknowledged);
    }

    fn saw(&mut self, seq: u64, id: Hash, io: &mut Io) {
        let what = || format!("{id:?} as number {seq}");
        let floor = self.sent.get(&id);
        io.require(floor.is_some(), GENUINE, what);
        let is_unique =
            *self.ids.entry(seq).or_insert(id) == id && *self.seqs.entry(id).or_insert(seq) == seq;
        io.require(is_unique, NUMBERS, what);
        io.require(floor < Some(&Some(seq)), ORDER, what);
    }

    pub(super) fn acknowledge(&mut self, seq: u64, id: Hash, io: &mut Io) {
        io.coverage.add("acknowledgements", 1);
        self.saw(seq, id, io);
        self.acknowledged = self.acknowledged.max(Some(seq));
    }

    pub(super) fn subscribe(&mut self, from: u64) {
        self.stretches.push(Stretch {
            from,
            seqs: Vec::new(),
            floor: self.acknowledged,
            head: None,
        });
    }

    /// Whether the current subscription has had its SUB_ACK.
    pub(super) fn has_head(&self) -> bool {
        self.stretches
            .last()
            .is_some_and(|stretch| stretch.head.is_some())
    }

    pub(super) fn head_is(&mut self, head: u64, io: &mut Io) {
        let stretch = self.stretches.last_mut().expect("a subscription");
        stretch.head = Some(head);
        let holds = Some(head) >= stretch.floor || io.may_be_stale();
        io.require(holds, DURABLE, || {
            format!("the head is {head}, below {:?}", stretch.floor)
        });
    }

    /// The sequence number from which the reader subscribes next. The relay replays no more than fits into one outbox.
    /// So in the phase `Audit` the reader continues after its last page, and in earlier phases it starts shortly before
    /// the end of the log.
    pub(super) fn cursor(&self, io: &mut Io) -> u64 {
        match io.phase {
            Phase::Audit => self.audited.last().map_or(0, |seq| seq + 1),
            _ => self
                .acknowledged
                .unwrap_or(0)
                .saturating_sub(io.rng.skewed(1, 50)),
        }
    }

    pub(super) fn pushed(&mut self, seq: u64, id: Hash, io: &mut Io) {
        self.saw(seq, id, io);
        self.stretches.last_mut().expect("a subscription").seqs.push(seq);
    }

    /// Checks that the current subscription's replay has reached the highest sequence number that was acknowledged
    /// before the subscription began.
    pub(super) fn replayed(&self, io: &mut Io) {
        let stretch = self.stretches.last().expect("a subscription");
        let holds = stretch.seqs.last().copied() >= stretch.floor || io.may_be_stale();
        io.require(holds, DURABLE, || {
            format!("a replay ends before {:?}", stretch.floor)
        });
    }

    /// Appends what the current subscription has delivered to `audited`. Returns whether the log is now complete: the
    /// subscription delivered nothing, or reached the last number that its SUB_ACK reported.
    pub(super) fn add_page(&mut self) -> bool {
        let stretch = self.stretches.last().expect("a subscription");
        self.audited.extend(&stretch.seqs);
        stretch.seqs.is_empty() || stretch.seqs.last().copied() >= stretch.head
    }

    /// Compares everything that was seen with the final log.
    pub(super) fn audit(&self, numbering: Numbering, io: &mut Io) {
        let all = &self.audited;
        io.require(all.is_sorted_by(|a, b| a < b), STRETCH, || format!("{all:?}"));

        let missing = self.ids.iter().find(|(seq, _)| all.binary_search(seq).is_err());
        io.require(missing.is_none(), DURABLE, || format!("{missing:?} is gone"));

        let has_gap = numbering == Numbering::Dense && !all.iter().copied().eq(0..all.len() as u64);
        io.require(!has_gap, "handshakes are dense", || format!("{all:?}"));

        for Stretch { from, seqs, .. } in &self.stretches {
            let rest = &all[all.partition_point(|seq| seq < from)..];
            io.require(rest.starts_with(seqs), STRETCH, || {
                format!("{seqs:?} in place of {rest:?}")
            });
        }
    }
}
