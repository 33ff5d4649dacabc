//! One direction of a network path in virtual time: a bottleneck with a queue, a delay, and what else happens on it.

use fastrand::Rng;
use std::collections::VecDeque;
use std::ops::Range;

/// The headers of Ethernet, IP, TCP and TLS.
pub(crate) const HEADER_BYTES: u64 = 88;
const SEGMENT_BYTES: u64 = 1412;
/// What the repair of a lost packet takes, on top of the round trip.
const REPAIR_MS: u64 = 200;

#[derive(Clone, Debug, Default)]
pub(crate) struct Shape {
    pub(crate) kbit_per_s: u64,
    /// From this time on, the bottleneck has this rate.
    pub(crate) later_rate: Option<(u64, u64)>,
    /// The queue that other traffic can fill. The call's own packets always fit, as they do in a socket or a proxy.
    pub(crate) queue_ms: u64,
    pub(crate) delay_ms: u64,
    /// From this time on, the path has this delay.
    pub(crate) later_delay: Option<(u64, u64)>,
    /// Each packet is delayed at random by up to this much.
    pub(crate) jitter_ms: u64,
    /// A lost packet is sent again, and those behind it wait for it.
    pub(crate) lost_per_mille: u64,
    /// One packet in ten is this much late.
    pub(crate) tenth_late_ms: u64,
    /// When a file crosses the bottleneck on another connection.
    pub(crate) file_ms: Range<u64>,
    /// When a large message is ahead of the packets on their own connection.
    pub(crate) message_ms: Range<u64>,
}

impl Shape {
    /// How many different things delay this direction's packets, besides a little jitter.
    pub(crate) fn troubles(&self) -> usize {
        let troubles = [
            self.later_delay.is_some(),
            self.jitter_ms >= 20,
            self.lost_per_mille > 0,
            self.tenth_late_ms > 0,
            !self.file_ms.is_empty(),
            !self.message_ms.is_empty(),
        ];
        troubles.into_iter().filter(|is_there| *is_there).count()
    }
}

/// A transfer that fills the queue until it loses a packet, as TCP does.
struct File {
    window: f64,
    is_starting: bool,
    /// When the sender hears of each packet in flight, and whether the packet has arrived.
    in_flight: VecDeque<(u64, bool)>,
    recovers_until_ms: u64,
}

pub(crate) struct Way {
    shape: Shape,
    rng: Rng,
    empty_at_us: u64,
    last_arrival_ms: u64,
    packets: u64,
    file: File,
}

fn value_at(first: u64, later: Option<(u64, u64)>, now_ms: u64) -> u64 {
    match later {
        Some((from_ms, value)) if now_ms >= from_ms => value,
        _ => first,
    }
}

impl Way {
    pub(crate) fn new(shape: &Shape, seed: u64) -> Self {
        Self {
            shape: shape.clone(),
            rng: Rng::with_seed(seed),
            empty_at_us: 0,
            last_arrival_ms: 0,
            packets: 0,
            file: File {
                window: 10.0,
                is_starting: true,
                in_flight: VecDeque::new(),
                recovers_until_ms: 0,
            },
        }
    }

    fn queued_ms(&self, now_ms: u64) -> u64 {
        (self.empty_at_us / 1000).saturating_sub(now_ms)
    }

    /// Queues a packet at the bottleneck, and returns when it reaches the other end.
    fn cross(&mut self, payload_bytes: u64, now_ms: u64) -> u64 {
        let kbit_per_s = value_at(self.shape.kbit_per_s, self.shape.later_rate, now_ms);
        let length_us = (payload_bytes + HEADER_BYTES) * 8000 / kbit_per_s;
        self.empty_at_us = self.empty_at_us.max(now_ms * 1000) + length_us;
        self.empty_at_us / 1000 + value_at(self.shape.delay_ms, self.shape.later_delay, now_ms)
    }

    /// Writes bytes to the call's connection, and returns when the last of them can be read.
    pub(crate) fn write(&mut self, bytes: u64, now_ms: u64) -> u64 {
        let mut left = bytes;
        while left > 0 {
            let mut arrival_ms = self.cross(left.min(SEGMENT_BYTES), now_ms);
            left = left.saturating_sub(SEGMENT_BYTES);
            self.packets += 1;

            if self.rng.u64(..1000) < self.shape.lost_per_mille {
                let queued_ms = self.queued_ms(now_ms).min(self.shape.queue_ms);
                arrival_ms += queued_ms + 2 * self.shape.delay_ms + REPAIR_MS;
            }
            if self.packets.is_multiple_of(10) {
                arrival_ms += self.shape.tenth_late_ms;
            }
            if self.shape.message_ms.contains(&now_ms) {
                arrival_ms = arrival_ms.max(self.shape.message_ms.end);
            }
            arrival_ms += self.rng.u64(..=self.shape.jitter_ms);
            self.last_arrival_ms = self.last_arrival_ms.max(arrival_ms);
        }
        self.last_arrival_ms
    }

    /// Lets the file's sender act in this millisecond.
    pub(crate) fn carry_file(&mut self, now_ms: u64) {
        if !self.shape.file_ms.contains(&now_ms) {
            return;
        }

        let round_trip_ms = self.queued_ms(now_ms) + 2 * self.shape.delay_ms;
        let file = &mut self.file;
        while let Some((_, has_arrived)) = file.in_flight.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            if has_arrived {
                file.window += if file.is_starting { 1.0 } else { 4.0 / file.window };
            } else if now_ms >= file.recovers_until_ms {
                file.window = (0.7 * file.window).max(2.0);
                file.is_starting = false;
                file.recovers_until_ms = now_ms + round_trip_ms;
            }
        }

        // Packets leave in pairs, because the receiver acknowledges every second one.
        while self.file.in_flight.len() + 2 <= self.file.window as usize {
            for _ in 0..2 {
                let fits = self.queued_ms(now_ms) < self.shape.queue_ms;
                let known_ms = if fits {
                    self.cross(SEGMENT_BYTES, now_ms) + self.shape.delay_ms
                } else {
                    now_ms + round_trip_ms
                };
                self.file.in_flight.push_back((known_ms, fits));
            }
        }
    }
}
