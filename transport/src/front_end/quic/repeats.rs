//! Sends each packet of a call twice while its path loses packets at random and has room. It has no I/O and no clock.
//!
//! A *copy* is the same encrypted UDP datagram again. A receiver discards it by its packet number if the original has
//! arrived (RFC 9000, section 12.3), so any QUIC peer gains from it. A copy leaves so late that later packets overtake it,
//! and a lost original is still declared lost. The congestion controller and the [`rule`] thus see the path's true loss.
//!
//! Copies are outside the congestion window, against RFC 9002. They stop instead at any sign that the path is full.
//! A short queue that many connections share gives no such sign, and their copies overload it. So this is an experiment,
//! which is off by default.

mod rule;

use quinn_proto::{Connection, PathStats, Transmit};
use rule::{Counts, Rule};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The least delay of a copy. It then follows the next frame of speech, whose acknowledgement shows the loss.
const DELAY_MIN: Duration = Duration::from_millis(25);
/// An overtaken packet is declared lost a quarter of a round trip after its acknowledgement was due. So a copy is delayed
/// by that quarter, and by this margin.
const DELAY_MARGIN: Duration = Duration::from_millis(3);
/// The longest delay of a copy of speech. An app's jitter buffer would drop a later one.
const VOICE_DELAY_MAX: Duration = Duration::from_millis(40);
/// Without video, larger packets belong to a download, and are not repeated.
const VOICE_PACKET_BYTES_MAX: usize = 1000;
/// The most bytes of copies that wait. That is a key frame of 2.8 Mbit/s.
const WAITING_BYTES_MAX: usize = 128 << 10;

/// What a connection's call consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Only speech.
    Voice,
    /// Marked video, with or without speech.
    Video,
}

/// The copy of one UDP send, which may have several packets.
struct Waiting {
    due_at: Instant,
    /// After this time, the copy is of no use.
    expires_at: Instant,
    /// It has the original's ECN mark. An unmarked copy that replaced its original would fail the validation of ECN.
    transmit: Transmit,
    bytes: Vec<u8>,
}

/// Repeats the packets of one connection in a call, at either end.
///
/// Tell it of each send with [`Self::sent`], and ask [`Self::transmit`] whenever the connection has nothing else to send.
/// It starts afresh when the peer's address changes. After a change of this end's address, make a new one.
pub struct Repeats {
    rule: Rule,
    peer: SocketAddr,
    /// While only a share of the sends is repeated, the part of a copy that they have earned so far.
    credit: f64,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
}

impl Repeats {
    /// Begins to watch the path of an established connection. Earlier losses do not count.
    pub fn new(quic: &Connection) -> Self {
        Self {
            rule: Rule::new(Counts::of(&quic.stats().path)),
            peer: quic.remote_address(),
            credit: 0.0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
        }
    }

    /// Notes that `quic` sends `transmit`, whose packets are in `buffer`, and keeps a copy if the path calls for one.
    /// `path` is from the connection's statistics after it has built them. The peer's address must be validated.
    pub fn sent(
        &mut self,
        quic: &Connection,
        path: &PathStats,
        call: Call,
        transmit: &Transmit,
        buffer: &[u8],
        now: Instant,
    ) {
        if quic.remote_address() != self.peer {
            *self = Self::new(quic);
        }

        let delay = DELAY_MIN.max(path.rtt / 4 + DELAY_MARGIN);
        let (packet_bytes_max, delay_max) = match call {
            Call::Voice => (VOICE_PACKET_BYTES_MAX, VOICE_DELAY_MAX),
            // A packet above the MTU is a probe of it. After another round trip, a retransmission is ahead of the copy.
            Call::Video => (path.current_mtu.into(), delay + path.rtt),
        };
        let Some(share) = self
            .rule
            .judge(call, Counts::of(path), path.rtt, quic.min_rtt(), now)
        else {
            self.drop_copies();
            return;
        };

        self.credit += share;
        if self.credit < 1.0 {
            return;
        }
        self.credit -= 1.0;

        let is_repeated = delay <= delay_max
            && transmit.destination == self.peer
            && transmit.segment_size.unwrap_or(transmit.size) <= packet_bytes_max
            && self.waiting_bytes + transmit.size <= WAITING_BYTES_MAX;
        if is_repeated {
            self.waiting_bytes += transmit.size;
            self.waiting.push_back(Waiting {
                due_at: now + delay,
                expires_at: now + delay_max,
                transmit: Transmit { ..*transmit },
                bytes: buffer[..transmit.size].to_vec(),
            });
        }
    }

    /// Returns a copy that is due, and puts its packets into the empty `buffer`.
    pub fn transmit(&mut self, quic: &Connection, now: Instant, buffer: &mut Vec<u8>) -> Option<Transmit> {
        if quic.is_closed() || quic.remote_address() != self.peer {
            self.drop_copies();
        }

        while let Some(copy) = self.waiting.pop_front_if(|copy| copy.due_at <= now) {
            self.waiting_bytes -= copy.bytes.len();
            if now <= copy.expires_at {
                buffer.extend_from_slice(&copy.bytes);
                return Some(copy.transmit);
            }
        }
        None
    }

    /// When the next copy is due. `None` while none waits.
    pub fn timeout(&self) -> Option<Instant> {
        self.waiting.front().map(|copy| copy.due_at)
    }

    /// Stops repeating for some seconds, in which losses are no evidence, because this end may have caused them itself.
    pub fn suspend(&mut self, now: Instant) {
        self.rule.suspend(now);
        self.drop_copies();
    }

    fn drop_copies(&mut self) {
        self.waiting.clear();
        self.waiting_bytes = 0;
    }
}
