//! A packet as the link's model sees it, what becomes of it, and the counts of many.

use super::shape::COMPETITORS_MAX;
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const MS: u64 = 1_000_000;

/// A client's own bottleneck counts as idle if the busiest one has carried more than this many times as much. One that
/// carries only acknowledgements is well beyond that.
const IDLE_FACTOR: u64 = 5;

/// The ports that the competing flows use at the client's end: first for the flows towards the relay, then for those
/// from it. They lie below the ephemeral range, so the kernel never gives them to another connection.
pub(super) const COMPETITOR_PORTS: Range<u16> = 5201..5201 + 2 * COMPETITORS_MAX as u16;

/// The client's port of a competing flow. `way` is 0 towards the relay and 1 from it.
pub(crate) fn competitor_port(way: usize, index: usize) -> u16 {
    COMPETITOR_PORTS.start + (way * COMPETITORS_MAX + index) as u16
}

/// What a connection's packets meet on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// All impairments, and the bottleneck that the clients share.
    Shared,
    /// All impairments, and a bottleneck of its own, whose bandwidth trace is ahead of the link's by this much.
    Own { trace_shift_ms: u64 },
    /// Only the delay.
    Clear,
}

/// What the model needs to know of a packet.
#[derive(Clone, Copy)]
pub(super) struct Packet {
    /// Identifies the packet's connection. The low 16 bits are the client's port.
    pub(super) connection: u32,
    pub(super) access: Access,
    pub(super) bytes: u64,
    /// Whether the packet's sender understands ECN marks.
    pub(super) is_ecn_capable: bool,
}

impl Packet {
    /// The connection that owns the packet's bottleneck, or `None` for the shared one.
    pub(super) fn owner(self) -> Option<u32> {
        matches!(self.access, Access::Own { .. }).then_some(self.connection)
    }

    /// The index of the packet's flow in [`Counts::competing_bytes`], if it is a competing flow.
    pub(super) fn competitor(self) -> Option<usize> {
        let port = self.connection as u16;
        COMPETITOR_PORTS
            .contains(&port)
            .then(|| usize::from(port - COMPETITOR_PORTS.start))
    }
}

/// The outcome for a packet that is neither lost nor dropped.
#[derive(Clone, Copy)]
pub(super) struct Passage {
    /// When the packet arrives.
    pub(super) at_ns: u64,
    /// Whether the packet gets the ECN mark for congestion.
    pub(super) is_marked: bool,
}

/// What one bottleneck has carried for all flows during an interval, and what it could have carried.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Utilisation {
    carried_bytes: u64,
    capacity_bytes: f64,
}

/// What one direction did during an interval. Clients that meet only the delay are left out, and so are competing
/// flows, except in `competing_bytes`.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    /// Each bottleneck by its [owner](Packet::owner).
    pub(super) bottlenecks: BTreeMap<Option<u32>, Utilisation>,
    /// Bytes of IP packets that left the bottleneck.
    pub(super) carried_bytes: u64,
    /// The bytes of each competing flow, in the order of their ports. The flows of both directions have entries,
    /// because a flow's acknowledgements travel in the direction opposite to its data.
    pub(super) competing_bytes: [u64; 2 * COMPETITORS_MAX],
    /// Packets that entered the link.
    pub(super) packets: u64,
    /// Packets that found the queue full, or that CoDel or the policer dropped.
    pub(super) dropped: u64,
    /// Packets that CoDel marked.
    pub(super) marked: u64,
    /// Packets that the link's random loss or an outage took.
    pub(super) lost: u64,
    /// The time that each packet waited in the queue.
    pub(super) waits_ns: Histogram<u64>,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            bottlenecks: BTreeMap::new(),
            carried_bytes: 0,
            competing_bytes: [0; _],
            packets: 0,
            dropped: 0,
            marked: 0,
            lost: 0,
            waits_ns: Histogram::new_with_bounds(1_000, 60_000 * MS, 2).expect("constant bounds are valid"),
        }
    }
}

impl Counts {
    pub(super) fn add(&mut self, other: &Self) {
        for (owner, added) in &other.bottlenecks {
            let sum = self.bottlenecks.entry(*owner).or_default();
            sum.carried_bytes += added.carried_bytes;
            sum.capacity_bytes += added.capacity_bytes;
        }
        self.carried_bytes += other.carried_bytes;
        for (sum, bytes) in self.competing_bytes.iter_mut().zip(other.competing_bytes) {
            *sum += bytes;
        }
        self.packets += other.packets;
        self.dropped += other.dropped;
        self.marked += other.marked;
        self.lost += other.lost;
        self.waits_ns += &other.waits_ns;
    }

    pub(super) fn carry(&mut self, packet: Packet) {
        self.bottlenecks.entry(packet.owner()).or_default().carried_bytes += packet.bytes;
        match packet.competitor() {
            Some(flow) => self.competing_bytes[flow] += packet.bytes,
            None => self.carried_bytes += packet.bytes,
        }
    }

    pub(super) fn add_capacity(&mut self, owner: Option<u32>, bytes: f64) {
        self.bottlenecks.entry(owner).or_default().capacity_bytes += bytes;
    }

    /// The bytes that all bottlenecks together could have carried; 0 if the direction has none.
    pub(super) fn capacity_bytes(&self) -> f64 {
        self.bottlenecks
            .values()
            .fold(0.0, |sum, one| sum + one.capacity_bytes)
    }

    /// The share of their capacity that the bottlenecks have used, without the [idle](IDLE_FACTOR) ones. A viewer's
    /// uplink would otherwise make the sender's full one seem half empty.
    pub(super) fn used_percent(&self) -> f64 {
        let all = || self.bottlenecks.values();
        let busiest_bytes = all().map(|one| one.carried_bytes).max().unwrap_or(0);
        let busy = || all().filter(|one| IDLE_FACTOR * one.carried_bytes >= busiest_bytes);

        let carried_bytes: u64 = busy().map(|one| one.carried_bytes).sum();
        100.0 * carried_bytes as f64 / busy().map(|one| one.capacity_bytes).sum::<f64>()
    }
}
