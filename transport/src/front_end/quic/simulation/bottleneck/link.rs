//! The path of a [`Setup`]: a bottleneck on the way down, and what else happens to packets in both directions.

use super::{DETOUR_MS, DIP_KBIT_PER_S, HEADER_BYTES, MS, Setup};
use fastrand::Rng;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const RIVAL_PACKET_BYTES: u64 = 1500;
/// The depth of a policer's token bucket.
const POLICER_BYTES: f64 = 16_000.0;
/// The queueing delay that CoDel accepts, and the time for which it may be exceeded (RFC 8289).
const CODEL_TARGET: Duration = Duration::from_millis(5);
const CODEL_INTERVAL: Duration = Duration::from_millis(100);

/// A bulk transfer that shares the bottleneck, and reacts to loss as TCP does.
struct Rival {
    /// In packets.
    window: f64,
    is_starting: bool,
    /// When the sender hears of each packet in flight, and whether the packet has arrived.
    in_flight: VecDeque<(Instant, bool)>,
    recovers_until: Instant,
}

pub(super) struct Link {
    rng: Rng,
    /// When the bottleneck's queue will be empty.
    free_at: Instant,
    /// When CoDel drops its next packet, and how many it has dropped since the queue was last short.
    codel: Option<(Instant, u32)>,
    /// The bytes that the policer lets pass.
    tokens: f64,
    packets: u32,
    /// How many further packets the current burst loses.
    burst_left: u32,
    /// When the latest packet arrives, on the way down and up. Jitter does not reorder packets.
    last_arrivals: [Instant; 2],
    rival: Rival,
    /// The bytes of the relay that the bottleneck has passed and dropped.
    pub(super) passed: u64,
    pub(super) dropped: u64,
    pub(super) rival_bytes: u64,
}

impl Link {
    pub(super) fn new(setup: &Setup, now: Instant) -> Self {
        Self {
            rng: Rng::with_seed(setup.seed),
            free_at: now,
            codel: None,
            tokens: POLICER_BYTES,
            packets: 0,
            burst_left: 0,
            last_arrivals: [now; 2],
            rival: Rival {
                window: 10.0,
                is_starting: true,
                in_flight: VecDeque::new(),
                recovers_until: now,
            },
            passed: 0,
            dropped: 0,
            rival_bytes: 0,
        }
    }

    /// Queues a packet at the bottleneck. Returns when it leaves, or `None` if it is dropped.
    fn queue(&mut self, setup: &Setup, bytes: u64, now: Instant, ms: u64) -> Option<Instant> {
        if setup.policer_kbit_per_s.is_some() {
            if self.tokens < bytes as f64 {
                return None;
            }
            self.tokens -= bytes as f64;
        }

        let kbit_per_s = if setup.dip_ms.contains(&ms) {
            DIP_KBIT_PER_S
        } else {
            setup.kbit_per_s
        };
        let begins_at = self.free_at.max(now);
        let leaves_at = begins_at + Duration::from_micros(bytes * 8000 / kbit_per_s);
        if setup.outage_ms.contains(&ms) || leaves_at > now + MS * setup.queue_ms {
            return None;
        }
        if setup.has_codel && self.does_codel_drop(begins_at - now, begins_at) {
            return None;
        }
        self.free_at = leaves_at;
        Some(leaves_at)
    }

    fn does_codel_drop(&mut self, waited: Duration, at: Instant) -> bool {
        if waited < CODEL_TARGET {
            self.codel = None;
            return false;
        }
        let (next_at, drops) = self.codel.get_or_insert((at + CODEL_INTERVAL, 0));
        if at < *next_at {
            return false;
        }
        *drops += 1;
        *next_at += CODEL_INTERVAL.div_f64(f64::from(*drops).sqrt());
        true
    }

    /// Whether the next packet on the way down is lost at random.
    fn loses(&mut self, setup: &Setup) -> bool {
        let burst = setup.burst.max(1);
        if self.burst_left == 0 && self.rng.u32(..100 * burst) < setup.loss_percent {
            self.burst_left = burst;
        }
        let is_lost = self.burst_left > 0;
        self.burst_left = self.burst_left.saturating_sub(1);
        is_lost
    }

    fn arrival(&mut self, setup: &Setup, direction: usize, leaves_at: Instant) -> Instant {
        let jitter = MS * setup.jitter_ms;
        let at = leaves_at + setup.delay() - jitter + jitter.mul_f64(2.0 * self.rng.f64());
        self.last_arrivals[direction] = self.last_arrivals[direction].max(at);
        self.last_arrivals[direction]
    }

    /// Carries a packet of the relay. Returns when it arrives, unless it is lost.
    pub(super) fn down(
        &mut self,
        setup: &Setup,
        payload_bytes: usize,
        now: Instant,
        ms: u64,
    ) -> Option<Instant> {
        let bytes = payload_bytes as u64 + HEADER_BYTES;
        let Some(leaves_at) = self.queue(setup, bytes, now, ms) else {
            self.dropped += bytes;
            return None;
        };

        self.packets += 1;
        let is_lost_in_turn = setup
            .loss_period
            .is_some_and(|period| self.packets.is_multiple_of(period));
        if is_lost_in_turn || self.loses(setup) {
            return None;
        }
        self.passed += bytes;
        let is_on_detour = setup.detour_from_ms.is_some_and(|from_ms| ms >= from_ms);
        let extra_ms = setup.reorder_ms * (self.packets % 2) + DETOUR_MS * u32::from(is_on_detour);
        Some(self.arrival(setup, 0, leaves_at) + MS * extra_ms)
    }

    /// Carries a packet of the client. Returns when it arrives, unless it is lost.
    pub(super) fn up(&mut self, setup: &Setup, now: Instant, ms: u64) -> Option<Instant> {
        if self.rng.u32(..100) < setup.loss_percent {
            return None;
        }
        let queued_ms = (ms.clamp(setup.upload_ms.start, setup.upload_ms.end) - setup.upload_ms.start) / 2;
        Some(self.arrival(setup, 1, now) + MS * queued_ms as u32)
    }

    /// Lets a millisecond pass for the policer and the rival.
    pub(super) fn advance(&mut self, setup: &Setup, now: Instant, ms: u64) {
        if let Some(kbit_per_s) = setup.policer_kbit_per_s {
            self.tokens = POLICER_BYTES.min(self.tokens + kbit_per_s as f64 / 8.0);
        }
        if !setup.has_rival {
            return;
        }

        let answer_at = self.free_at.max(now) + 2 * setup.delay();
        let rival = &mut self.rival;
        while let Some((_, has_arrived)) = rival.in_flight.pop_front_if(|(at, _)| *at <= now) {
            if has_arrived {
                rival.window += if rival.is_starting {
                    1.0
                } else {
                    1.0 / rival.window
                };
                self.rival_bytes += RIVAL_PACKET_BYTES;
            } else if now >= rival.recovers_until {
                rival.window = (0.7 * rival.window).max(2.0);
                rival.is_starting = false;
                rival.recovers_until = answer_at;
            }
        }

        while self.rival.in_flight.len() < self.rival.window as usize {
            let leaves_at = self.queue(setup, RIVAL_PACKET_BYTES, now, ms);
            let has_arrived = leaves_at.is_some() && !self.loses(setup);
            let known_at = self.free_at.max(now) + 2 * setup.delay();
            self.rival.in_flight.push_back((known_at, has_arrived));
        }
    }
}
