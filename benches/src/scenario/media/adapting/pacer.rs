//! The sender of one video that adapts: its queue of pieces, what it has sent, and a controller for each viewer.

use super::feedback::Block;
use crate::base::adapt::{Connection, Controller, Delivery, Piece, Report, Sender};
use crate::base::traffic::PIECE_BYTES;
use crate::client::call::{Backlog, Gaps, Label, Picture};
use std::collections::VecDeque;
use std::time::Duration;

/// The longest wait between two pieces, whatever the limits are. If a whole window is lost, only a further piece makes the viewer
/// report that.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// By how much the pacer catches up if its thread wakes late. It is about one picture, which bounds the burst.
const CATCH_UP_MAX: Duration = Duration::from_millis(30);
/// For how long a piece that all viewers have reported is remembered, since one that was missing may still arrive.
const REPORTED_AGE_MAX: Duration = Duration::from_secs(2);
/// For how long any piece is remembered. It bounds the memory if a viewer does not report.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The sizes of the pieces of a picture. They are about equal, as an RTP packetizer makes them. A short last piece would cross
/// a bottleneck sooner than the others, which would then seem to have queued.
pub(in crate::scenario::media) fn even_pieces(bytes: usize) -> impl ExactSizeIterator<Item = usize> {
    let count = bytes.div_ceil(PIECE_BYTES).max(1);
    (0..count).map(move |index| (bytes + index) / count)
}

/// A piece that has left.
struct Sent {
    piece: Piece,
    /// The bytes of this piece and of all before it.
    total_bytes: u64,
}

/// What the sender keeps for one viewer.
struct Viewer {
    place: usize,
    controller: Box<dyn Controller>,
    /// The [`Sent::total_bytes`] of the newest piece that the viewer has reported.
    reported_bytes: u64,
}

pub(super) struct Pacer {
    gaps: Gaps,
    viewers: Vec<Viewer>,
    /// Each entry is a single piece.
    queue: Backlog,
    /// When the pacer is meant to go on. Only the time since then is caught up with, and not that for which the queue was empty
    /// or the window full.
    resumes: Duration,
    /// When the last piece was due to leave.
    released: Duration,
    /// The recent pieces, oldest first. It always has the last one.
    history: VecDeque<Sent>,
    /// The pieces that wait in `queue`, or that it has skipped.
    pub(super) unsent_pieces: u64,
    pub(super) connection: Option<Connection>,
}

impl Pacer {
    /// `controllers` come with the places of their viewers.
    pub(super) fn new(controllers: impl Iterator<Item = (usize, Box<dyn Controller>)>, gaps: Gaps) -> Self {
        let viewers = controllers.map(|(place, controller)| Viewer {
            place,
            controller,
            reported_bytes: 0,
        });
        Self {
            gaps,
            viewers: viewers.collect(),
            queue: Backlog::default(),
            resumes: Duration::ZERO,
            released: Duration::ZERO,
            history: VecDeque::new(),
            unsent_pieces: 0,
            connection: None,
        }
    }

    fn sent_bytes(&self) -> u64 {
        self.history.back().map_or(0, |sent| sent.total_bytes)
    }

    /// What the controller of this viewer is told of the sender.
    fn state(&self, viewer: &Viewer, now: Duration) -> Sender {
        Sender {
            now,
            queued_bytes: self.queue.bytes() as u64,
            in_flight_bytes: self.sent_bytes() - viewer.reported_bytes,
            connection: self.connection,
        }
    }

    /// Tells the controller of each viewer of an event.
    fn tell_all(&mut self, now: Duration, event: impl Fn(&mut dyn Controller, &Sender)) {
        for index in 0..self.viewers.len() {
            let state = self.state(&self.viewers[index], now);
            event(&mut *self.viewers[index].controller, &state);
        }
    }

    pub(super) fn on_timer(&mut self, now: Duration) {
        self.tell_all(now, |controller, state| controller.on_timer(state));
    }

    /// The lowest of the controllers' targets.
    pub(super) fn encoder_bits_per_s(&self, now: Duration) -> f64 {
        let targets = self.viewers.iter().map(|viewer| {
            let limits = viewer.controller.limits(&self.state(viewer, now));
            // This also makes 0 of what is not a number.
            limits.encoder_bits_per_s.max(0.0)
        });
        targets.fold(f64::INFINITY, f64::min)
    }

    /// Cuts a picture that was `due` then into its [`even_pieces`], and queues them.
    pub(super) fn push(&mut self, picture: &Picture, due: Duration) {
        if self.is_empty() {
            self.resumes = due;
        }

        let first = picture.label.number;
        for (number, bytes) in (first..).zip(even_pieces(picture.bytes)) {
            self.unsent_pieces += 1;
            self.queue.push(Picture {
                label: Label {
                    number,
                    ..picture.label
                },
                bytes,
                is_key: picture.is_key && number == first,
                ..picture.clone()
            });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// When the next piece may leave under the present limits of all controllers. `None` if no piece waits.
    fn next_release(&self, now: Duration) -> Option<Duration> {
        if self.is_empty() {
            return None;
        }

        let last_bits = self.history.back().map_or(0, |sent| 8 * sent.piece.bytes) as f64;
        let mut wait = Duration::ZERO;
        for viewer in &self.viewers {
            let state = self.state(viewer, now);
            let limits = viewer.controller.limits(&state);
            if limits
                .window_bytes
                .is_some_and(|bytes| state.in_flight_bytes >= bytes)
            {
                wait = WAIT_MAX;
            }
            if let Some(bits_per_s) = limits.pacing_bits_per_s {
                wait = wait.max(Duration::try_from_secs_f64(last_bits / bits_per_s).unwrap_or(WAIT_MAX));
            }
        }
        Some(self.released + wait.min(WAIT_MAX))
    }

    /// Appends the pieces that may leave by now to `out`. Returns when the next one may, if one waits.
    pub(super) fn release(&mut self, now: Duration, out: &mut Vec<Picture>) -> Option<Duration> {
        let earliest = self.resumes.clamp(now.saturating_sub(CATCH_UP_MAX), now);
        loop {
            let due = self.next_release(now)?;
            if due > now {
                self.resumes = due;
                return Some(due);
            }

            let picture = self.queue.pop()?;
            let piece = Piece {
                number: picture.label.number,
                bytes: picture.bytes as u64,
                sent: now,
            };
            out.push(picture);
            self.unsent_pieces -= 1;
            self.released = due.max(earliest);
            self.remember(piece);
            self.tell_all(now, |controller, state| controller.on_sent(piece, state));
        }
    }

    /// Adds a piece to the history, and forgets the old ones.
    fn remember(&mut self, piece: Piece) {
        let total_bytes = self.sent_bytes() + piece.bytes;
        self.history.push_back(Sent { piece, total_bytes });

        let is_old = |sent: &mut Sent| {
            let is_reported = self
                .viewers
                .iter()
                .all(|it| it.reported_bytes >= sent.total_bytes);
            piece.sent - sent.piece.sent > if is_reported { REPORTED_AGE_MAX } else { AGE_MAX }
        };
        while self.history.pop_front_if(is_old).is_some() {}
    }

    /// Takes the blocks on this video from a report that the viewer at `place` has `made`.
    pub(super) fn take_report(&mut self, place: usize, blocks: &[Block], made: Duration, now: Duration) {
        let Some(index) = self.viewers.iter().position(|viewer| viewer.place == place) else {
            return;
        };

        let mut deliveries = Vec::new();
        for block in blocks {
            let before = |number| self.history.partition_point(|sent| sent.piece.number < number);
            let end = before(block.first + block.arrivals.len() as u64);
            for &Sent { piece, .. } in self.history.range(before(block.first)..end) {
                let arrived = block.arrivals[(piece.number - block.first) as usize];
                if arrived.is_some() || self.gaps == Gaps::AreLoss {
                    deliveries.push(Delivery { piece, arrived });
                }
            }

            if let Some(newest) = self.history.range(..end).next_back() {
                let viewer = &mut self.viewers[index];
                viewer.reported_bytes = viewer.reported_bytes.max(newest.total_bytes);
            }
        }

        let state = self.state(&self.viewers[index], now);
        let report = Report { made, deliveries };
        self.viewers[index].controller.on_report(&report, &state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::adapt::Limits;
    use crate::client::call::frame::tests::picture;

    /// Lets a piece of 1100 bytes leave every 10 ms, within this window.
    struct Steady(u64);

    impl Controller for Steady {
        fn on_report(&mut self, _report: &Report, _sender: &Sender) {}

        fn limits(&self, _sender: &Sender) -> Limits {
            Limits {
                pacing_bits_per_s: Some(880e3),
                window_bytes: Some(self.0),
                ..Limits::default()
            }
        }
    }

    fn pacer(window_bytes: u64) -> Pacer {
        let controller: Box<dyn Controller> = Box::new(Steady(window_bytes));
        let mut pacer = Pacer::new([(1, controller)].into_iter(), Gaps::AreLoss);
        pacer.push(&picture(50 * 1100), Duration::from_millis(100));
        pacer
    }

    /// How many pieces leave at this time.
    fn released(pacer: &mut Pacer, ms: u64) -> usize {
        let mut out = Vec::new();
        pacer.release(Duration::from_millis(ms), &mut out);
        out.len()
    }

    #[test]
    fn a_late_pacer_catches_up_by_a_bounded_burst() {
        let mut pacer = pacer(u64::MAX);
        let counts = [100, 109, 135, 141, 1000].map(|ms| released(&mut pacer, ms));
        assert_eq!(counts, [1, 0, 3, 1, 4]);
    }

    #[test]
    fn the_wait_for_a_window_earns_no_burst() {
        let mut pacer = pacer(3300);
        assert_eq!([100, 125, 200].map(|ms| released(&mut pacer, ms)), [1, 2, 0]);

        let now = Duration::from_millis(300);
        let block = Block {
            sender: 0,
            first: picture(0).label.number,
            arrivals: vec![Some(now); 3],
        };
        pacer.take_report(1, &[block], now, now);
        assert_eq!([300, 311].map(|ms| released(&mut pacer, ms)), [1, 1]);
    }
}
