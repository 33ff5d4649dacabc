//! Finds out soon when a path works again after an outage.
//!
//! An outage leaves the congestion window full of lost packets, and only the acknowledgement of a later packet shows that
//! they are lost. quinn-proto doubles the time between such packets, and sends nothing in between, not even its own
//! acknowledgements. So while the peer is heard or a call's output waits, the connection sends a *probe* at a fixed
//! interval. That is one packet which the window does not hold back.

use super::hooks::without_window;
use quinn_proto::{Connection, Transmit};
use std::time::{Duration, Instant};

/// The least time between a probe and the previous packet that called for an acknowledgement.
const INTERVAL: Duration = Duration::from_millis(250);
/// A path counts as down once an acknowledgement is overdue for this long. A shorter gap may be a stall on the way back,
/// during which the peer still hears its call.
const DOWN_AFTER: Duration = Duration::from_secs(4);
/// The size of the packets that every path carries (RFC 9000, section 14).
const SAFE_PACKET_BYTES: usize = 1200;
/// After this many larger probes to a peer that is heard and acknowledges none, the path's MTU is taken to have shrunk.
const LARGE_PROBES_MAX: u8 = 2;

/// Decides when one connection sends a probe.
#[derive(Default)]
pub(crate) struct Probes {
    /// The value of [`eliciting_frames`] after the last packet.
    eliciting_frames: u64,
    /// `None` if nothing that calls for an acknowledgement was sent since the last one arrived.
    wait: Option<Wait>,
}

/// The wait for the peer's next acknowledgement.
struct Wait {
    overdue_at: Instant,
    /// The earliest time for the next probe.
    probe_at: Instant,
    /// A packet has arrived since we last sent one that calls for an acknowledgement.
    is_peer_heard: bool,
    large_probes: u8,
}

/// Counts the frames sent that call for an acknowledgement, of the kinds that carry output or probe the path.
fn eliciting_frames(quic: &Connection) -> u64 {
    let sent = quic.stats().frame_tx;
    sent.stream + sent.datagram + sent.ping + sent.immediate_ack
}

impl Probes {
    /// Notes a packet from the peer, and whether it has acknowledged anything new.
    pub(crate) fn receive(&mut self, has_acknowledged: bool) {
        if has_acknowledged {
            self.wait = None;
        } else if let Some(wait) = &mut self.wait {
            wait.is_peer_heard = true;
        }
    }

    /// When the peer is due a probe because it was heard. A call needs no timer, since each frame leads to a send.
    pub(crate) fn timeout(&self) -> Option<Instant> {
        let wait = self.wait.as_ref()?;
        wait.is_peer_heard.then_some(wait.probe_at)
    }

    /// Whether an acknowledgement has been overdue for [`DOWN_AFTER`].
    pub(crate) fn is_path_down(&self, now: Instant) -> bool {
        self.wait
            .as_ref()
            .is_some_and(|wait| now >= wait.overdue_at + DOWN_AFTER)
    }

    /// Calls `poll` in place of [`Connection::poll_transmit`], and has it build a probe if one is due.
    pub(crate) fn transmit(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        segments: usize,
        does_call_wait: bool,
        poll: impl FnOnce(&mut Connection, usize) -> Option<Transmit>,
    ) -> Option<Transmit> {
        if quic.is_handshaking() || quic.is_closed() {
            self.wait = None;
            return poll(quic, segments);
        }

        let transmit = match &mut self.wait {
            Some(wait) if now >= wait.probe_at && (wait.is_peer_heard || does_call_wait) => {
                quic.ping();
                let probe = without_window(|| poll(quic, 1));
                wait.note_probe(quic, probe.as_ref().map_or(0, |probe| probe.size), now);
                probe
            }
            _ => poll(quic, segments),
        }?;

        let frames = eliciting_frames(quic);
        if frames > self.eliciting_frames {
            self.eliciting_frames = frames;
            self.wait.get_or_insert_with(|| Wait::new(quic, now)).put_off(now);
        }
        Some(transmit)
    }
}

impl Wait {
    fn new(quic: &Connection, now: Instant) -> Self {
        // Ordinary losses are left to quinn-proto, whose first probe comes sooner than this.
        let overdue_at = now + 3 * quic.rtt() + INTERVAL;
        Self {
            overdue_at,
            probe_at: overdue_at,
            is_peer_heard: false,
            large_probes: 0,
        }
    }

    fn put_off(&mut self, now: Instant) {
        self.probe_at = self.overdue_at.max(now + INTERVAL);
        self.is_peer_heard = false;
    }

    /// Notes a probe of `bytes`, which is 0 if none could be sent because the peer's address is not validated.
    fn note_probe(&mut self, quic: &mut Connection, bytes: usize, now: Instant) {
        // quinn-proto fills our probes with waiting data, and each of them puts off its own, which are small. So it
        // would not notice by itself that the path has come back with a smaller MTU.
        if self.is_peer_heard && bytes > SAFE_PACKET_BYTES {
            self.large_probes += 1;
            if self.large_probes == LARGE_PROBES_MAX {
                self.large_probes = 0;
                quic.path_changed(now);
            }
        }
        self.put_off(now);
    }
}
