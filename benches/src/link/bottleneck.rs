//! A queue and the rate or the bandwidth trace that drains it, or else a policer.
//!
//! The queue is first in, first out, so the time at which a packet will reach its head is known when the packet
//! arrives, and CoDel's decision for that time is taken at once. Only the length that the queue will have then is not
//! known, so CoDel gets the length at the packet's arrival instead.

use super::codel::Codel;
use super::conditions::Conditions;
use super::packet::{Counts, MS, Packet, Passage};
use std::collections::VecDeque;
use std::ops::Range;

/// The bytes that may leave at one *opportunity*. A bandwidth trace in the format of the Mahimahi emulator lists the
/// time of one opportunity on each line.
const OPPORTUNITY_BYTES: u64 = 1500;
/// A trace counts as dead once a packet has waited this long for an opportunity. That is the bench's shortest timeout.
pub(super) const DEAD_NS: u64 = 5_000 * MS;

/// A packet in the bottleneck.
struct Queued {
    packet: Packet,
    leaves_ns: u64,
    /// Whether CoDel drops the packet when it reaches the head of the queue. Until then it takes up room.
    is_dropped: bool,
}

/// A long gap between two opportunities of a bandwidth trace, which a packet has run into.
struct DeadStretch {
    /// The gap's place in the trace.
    trace_ms: Range<u64>,
    /// The link's time during which the packet waits at the head of the queue.
    wait_ns: Range<u64>,
}

/// The bottleneck of one direction, or of one client in it.
#[derive(Default)]
pub(super) struct Bottleneck {
    /// How far its bandwidth trace is ahead of the link's.
    trace_shift_ms: u64,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    codel: Codel,
    /// The index of the bandwidth trace's entry that is being used to send. It keeps counting when the trace repeats.
    opportunity: u64,
    /// The bytes that have been sent at the current `opportunity`, of at most [`OPPORTUNITY_BYTES`].
    used_bytes: u64,
    /// When the packets that were queued at the latest [`Self::restart`] will all have left. A restart moves the
    /// bandwidth trace, which then no longer describes those packets. Until this time, the capacity is therefore
    /// counted from the packets that leave.
    inherited_until_ns: u64,
    /// The latest one.
    dead_stretch: Option<DeadStretch>,
    /// The tokens that were missing from the policer's bucket at `policed_ns`. It begins full.
    spent_bytes: f64,
    policed_ns: u64,
}

impl Bottleneck {
    /// Forgets the position in the bandwidth trace, which has moved. Queued packets keep their departure times.
    pub(super) fn restart(&mut self) {
        self.opportunity = 0;
        self.used_bytes = 0;
        self.inherited_until_ns = self.queue.back().map_or(0, |last| last.leaves_ns);
    }

    /// Puts its bandwidth trace ahead of the link's by this much.
    pub(super) fn shift_trace(&mut self, shift_ms: u64) {
        if std::mem::replace(&mut self.trace_shift_ms, shift_ms) != shift_ms {
            self.restart();
        }
    }

    pub(super) fn is_idle(&self, now_ns: u64) -> bool {
        self.queue.back().is_none_or(|last| last.leaves_ns <= now_ns)
    }

    /// The bytes that it could have carried in this time.
    pub(super) fn capacity_bytes(&self, conditions: &Conditions, time_ns: Range<u64>) -> f64 {
        let Some(times) = conditions.shape.trace.as_deref() else {
            return conditions.rate_bytes(time_ns);
        };
        let [from, to] = [time_ns.start, time_ns.end].map(|ns| {
            let at_ms = self.trace_ms(conditions, ns.max(self.inherited_until_ns) + 1);
            first_opportunity(times, at_ms)
        });
        ((to - from) * OPPORTUNITY_BYTES) as f64
    }

    /// The place in the bandwidth trace, in ms, of the gap that explains why a connection fails now. A packet must have
    /// waited for it at least [`DEAD_NS`].
    pub(super) fn dead_stretch(&self, now_ns: u64) -> Option<Range<u64>> {
        let DeadStretch { trace_ms, wait_ns } = self.dead_stretch.as_ref()?;

        // A sender doubles the time between its retransmissions, so it may stay silent for as long again as the gap.
        let recovered_ns = wait_ns.end + (wait_ns.end - wait_ns.start);
        let explains_failure = (wait_ns.start + DEAD_NS..recovered_ns).contains(&now_ns);
        explains_failure.then(|| trace_ms.clone())
    }

    /// The position in the bandwidth trace at the link's last restart.
    fn trace_from_ms(&self, conditions: &Conditions) -> u64 {
        let moment_ms = conditions.trace_moment_ms + self.trace_shift_ms;
        conditions.shape.trace_ms(moment_ms).unwrap_or(0)
    }

    /// Converts the link's time `at_ns` to a position in the bandwidth trace, rounded up to whole ms.
    fn trace_ms(&self, conditions: &Conditions, at_ns: u64) -> u64 {
        self.trace_from_ms(conditions) + at_ns.saturating_sub(conditions.origin_ns).div_ceil(MS)
    }

    /// Removes the packets that have left, and counts them.
    pub(super) fn release(&mut self, conditions: &Conditions, now_ns: u64, counts: &mut Counts) {
        while let Some(left) = self.queue.pop_front_if(|first| first.leaves_ns <= now_ns) {
            self.queued_bytes -= left.packet.bytes;
            if left.is_dropped {
                continue;
            }
            if conditions.shape.trace.is_some() && left.leaves_ns <= self.inherited_until_ns {
                counts.add_capacity(left.packet.owner(), left.packet.bytes as f64);
            }
            counts.carry(left.packet);
        }
    }

    /// Queues a packet, and returns when it leaves; `None` if it is dropped.
    pub(super) fn pass(
        &mut self,
        conditions: &Conditions,
        now_ns: u64,
        packet: Packet,
        counts: &mut Counts,
    ) -> Option<Passage> {
        let shape = &conditions.shape;
        self.release(conditions, now_ns, counts);
        let is_counted = packet.competitor().is_none();
        if shape.has_policer() {
            if !self.take_tokens(conditions, now_ns, packet.bytes) {
                counts.dropped += u64::from(is_counted);
                return None;
            }
            counts.carry(packet);
            return Some(Passage {
                at_ns: conditions.after_interruption(now_ns, shape.pause_ms),
                is_marked: false,
            });
        }

        if (self.queued_bytes + packet.bytes) as f64 > shape.queue_kib * 1024.0 {
            counts.dropped += u64::from(is_counted);
            return None;
        }

        let head_ns = self.queue.back().map_or(now_ns, |last| last.leaves_ns);
        let head_ns = conditions.after_interruption(head_ns, shape.pause_ms);
        let is_signal = shape.has_codel && self.codel.signals(head_ns, head_ns - now_ns, self.queued_bytes);
        let is_marked = is_signal && shape.has_ecn && packet.is_ecn_capable;
        let is_dropped = is_signal && !is_marked;
        let leaves_ns = if is_dropped {
            head_ns
        } else {
            self.transmit(conditions, head_ns, packet.bytes)
        };
        // CoDel drops at the head of the queue, so a dropped packet too takes up room until it gets there.
        self.queue.push_back(Queued {
            packet,
            leaves_ns,
            is_dropped,
        });
        self.queued_bytes += packet.bytes;
        if is_dropped {
            counts.dropped += u64::from(is_counted);
            return None;
        }

        if is_counted {
            // At a fixed rate, a packet's wait ends when it reaches the head of the queue, since its own transmission
            // is not queueing. A bandwidth trace sends in an instant at each opportunity, so there the packet waits
            // until it leaves.
            let begins_ns = if shape.trace.is_some() { leaves_ns } else { head_ns };
            counts
                .waits_ns
                .saturating_record(begins_ns.saturating_sub(now_ns));
            counts.marked += u64::from(is_marked);
        }
        Some(Passage {
            at_ns: leaves_ns,
            is_marked,
        })
    }

    /// Refills the policer's bucket at the link's rate, and takes the tokens for a packet. Returns `false` if there are too few.
    fn take_tokens(&mut self, conditions: &Conditions, now_ns: u64, bytes: u64) -> bool {
        let earlier_ns = std::mem::replace(&mut self.policed_ns, now_ns);
        self.spent_bytes = (self.spent_bytes - conditions.rate_bytes(earlier_ns..now_ns)).max(0.0);

        let has_enough = self.spent_bytes + bytes as f64 <= conditions.shape.policer_kib * 1024.0;
        if has_enough {
            self.spent_bytes += bytes as f64;
        }
        has_enough
    }

    /// Sends a packet that reaches the head of the queue at `head_ns`, and returns the time at which its last byte leaves.
    fn transmit(&mut self, conditions: &Conditions, head_ns: u64, bytes: u64) -> u64 {
        let Some(times) = conditions.shape.trace.as_deref() else {
            let rate_kbit = conditions.value(&conditions.shape.rate_kbit, head_ns);
            return head_ns + (bytes as f64 * 8e6 / rate_kbit).round() as u64;
        };

        // The trace's opportunities to send that passed while the queue was empty cannot be used later, so skip them.
        let first = first_opportunity(times, self.trace_ms(conditions, head_ns));
        if first > self.opportunity {
            self.opportunity = first;
            self.used_bytes = 0;
        }
        self.used_bytes += bytes;
        while self.used_bytes > OPPORTUNITY_BYTES {
            self.opportunity += 1;
            self.used_bytes -= OPPORTUNITY_BYTES;
        }
        let since_origin_ms = time_of(times, self.opportunity) - self.trace_from_ms(conditions);
        let leaves_ns = conditions.origin_ns + since_origin_ms * MS;

        if leaves_ns >= head_ns + DEAD_NS {
            let entry = (self.opportunity % times.len() as u64) as usize;
            let previous_ms = times[..entry].last().copied().unwrap_or(0);
            self.dead_stretch = Some(DeadStretch {
                trace_ms: previous_ms..times[entry],
                wait_ns: head_ns..leaves_ns,
            });
        }
        leaves_ns
    }
}

/// Returns the time in ms of entry number `opportunity` of the bandwidth trace `times`. The number may exceed the
/// trace's length: the trace then begins again, and each repetition is shifted by the trace's last time.
fn time_of(times: &[u64], opportunity: u64) -> u64 {
    let count = times.len() as u64;
    opportunity / count * times[times.len() - 1] + times[(opportunity % count) as usize]
}

/// The index of the first opportunity to send at or after `ms` in the bandwidth trace `times`, counted through the
/// trace's repetitions.
fn first_opportunity(times: &[u64], ms: u64) -> u64 {
    let length_ms = times[times.len() - 1];
    let repetitions = ms.saturating_sub(1) / length_ms;
    let within = times.partition_point(|time| *time < ms - repetitions * length_ms);
    repetitions * times.len() as u64 + within as u64
}
