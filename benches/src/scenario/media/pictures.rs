//! Scores video as its viewers see it: by whole pictures, and not by the pieces that carry them.
//!
//! A picture can be shown once it, and every picture of its sender since the last key frame, has arrived whole. Nobody
//! asks for a new key frame. The scoring knows only the number of each piece and the time of its arrival, so it is the
//! same for every server and transport.

mod flows;
mod freezes;
pub(super) mod log;
mod seen;
#[cfg(test)]
mod tests;

use super::plan::Plan;
pub(super) use flows::Flow;
use freezes::{Screen, Stay};
use log::{Line, Log};
pub(super) use seen::Seen;
use std::collections::VecDeque;

/// A picture is forgotten once its sender is this far ahead, and is then never shown. That bounds the memory of a long
/// run, in which a damaged picture would otherwise be waited for until the end.
const REMEMBERED_NS: u64 = 60_000_000_000;

/// A picture that was sent.
#[derive(Clone, Copy)]
pub(super) struct Picture {
    pub(super) due_ns: u64,
    /// The number of its first piece among those of its sender. The others follow without a gap.
    pub(super) first_piece: u64,
    pub(super) pieces: u16,
    pub(super) bytes: u32,
    pub(super) is_key: bool,
    /// When its last piece was handed to the sender's connection.
    pub(super) sent_ns: Option<u64>,
}

/// The recent pictures of one sender. They are numbered from 0, which is its first key frame in the measured window.
#[derive(Clone, Default)]
struct Sent {
    /// When picture 0 was due.
    began_ns: Option<u64>,
    /// The number of the first picture in `recent`.
    first: usize,
    recent: VecDeque<Picture>,
}

impl Sent {
    /// A picture that is still remembered.
    fn picture(&self, number: usize) -> &Picture {
        &self.recent[number - self.first]
    }

    /// The index in `recent` of the picture that a piece belongs to.
    fn place_of(&self, piece: u64) -> Option<usize> {
        let pictures_begun = self.recent.partition_point(|it| it.first_piece <= piece);
        pictures_begun.checked_sub(1)
    }

    /// When the picture with this number was due. `None` if it has not been sent, and 0 if it is forgotten.
    fn due_ns(&self, number: usize) -> Option<u64> {
        let Some(at) = number.checked_sub(self.first) else {
            return Some(0);
        };
        Some(self.recent.get(at)?.due_ns)
    }
}

/// What a viewer has of one picture.
#[derive(Clone, Copy, Default)]
struct Progress {
    pieces: u16,
    is_shown: bool,
    /// How long after the picture was due its latest piece arrived.
    latest_us: u32,
}

/// One sender's pictures at one viewer.
#[derive(Clone, Default)]
struct View {
    /// The number of the first picture in `arrived`. The earlier ones were shown or forgotten.
    first: usize,
    /// Whether the picture before `first` was shown.
    follows_shown: bool,
    /// Without loss it has at most one entry.
    arrived: VecDeque<Progress>,
    /// The number of the picture after the one on the screen.
    awaited: usize,
    /// It is created for the first picture that is shown.
    screen: Option<Screen>,
    /// The time that the screen has been watched, and the part of it for which it was frozen.
    watched_ns: u64,
    frozen_ns: u64,
}

impl View {
    /// Moves past the picture with the number `first`, and returns what had arrived of it.
    fn forget_first(&mut self) -> Progress {
        let progress = self.arrived.pop_front().unwrap_or_default();
        self.follows_shown = progress.is_shown;
        self.first += 1;
        progress
    }

    /// Counts a piece of the picture with this number, and calls `show` for each picture that can be shown as a result.
    fn arrive(
        &mut self,
        sent: &Sent,
        number: usize,
        now_ns: u64,
        mut show: impl FnMut(&mut Self, usize, Progress),
    ) {
        let Some(place) = number.checked_sub(self.first) else {
            return;
        };
        if place >= self.arrived.len() {
            self.arrived.resize(place + 1, Progress::default());
        }
        let progress = &mut self.arrived[place];
        progress.pieces = progress.pieces.saturating_add(1);
        progress.latest_us = (now_ns.saturating_sub(sent.picture(number).due_ns) / 1000) as u32;

        // The piece may complete a picture for which later ones have been waiting.
        for at in place..self.arrived.len() {
            let picture = sent.picture(self.first + at);
            let follows_shown = match at {
                0 => self.follows_shown,
                _ => self.arrived[at - 1].is_shown,
            };
            let progress = self.arrived[at];
            if progress.is_shown || progress.pieces != picture.pieces || !(picture.is_key || follows_shown) {
                break;
            }
            self.arrived[at].is_shown = true;
            show(self, self.first + at, progress);
        }

        while self.arrived.front().is_some_and(|progress| progress.is_shown) {
            self.forget_first();
        }
    }

    fn add(&mut self, stay: &Stay) {
        self.watched_ns += stay.length_ns;
        self.frozen_ns += stay.frozen_ns.end - stay.frozen_ns.start;
    }
}

/// A viewer and a sender of one call.
#[derive(Clone, Copy)]
struct Pair {
    /// The call's index among those of the thread.
    call: usize,
    from: usize,
    to: usize,
}

/// The lines of `--pictures` for one measured window.
struct Lines {
    log: Log,
    /// The numbers of the thread's calls.
    calls: Vec<usize>,
    opens_ns: u64,
}

impl Lines {
    fn add(
        &mut self,
        pair: Pair,
        number: usize,
        picture: &Picture,
        progress: Progress,
        shown_ns: Option<u64>,
    ) {
        let due_ns = picture.due_ns - self.opens_ns;
        let is_whole = progress.pieces >= picture.pieces;
        self.log.add(Line {
            call: self.calls[pair.call],
            sender: pair.from,
            viewer: pair.to,
            picture: number,
            bytes: picture.bytes,
            is_key: picture.is_key,
            due_ns,
            sent_ns: picture.sent_ns.map(|ns| ns.saturating_sub(self.opens_ns)),
            arrived_ns: is_whole.then(|| due_ns + 1000 * u64::from(progress.latest_us)),
            // It is rounded as the arrival is, so that both are equal unless the picture has waited.
            shown_ns: shown_ns.map(|ns| due_ns + ns.saturating_sub(picture.due_ns) / 1000 * 1000),
        });
    }
}

/// The pictures of one thread's calls in one measured window. The connections of a call are adjacent, senders first.
pub(super) struct Audience {
    plan: Plan,
    opens_ns: u64,
    /// Each sender, at the index `call * senders + place`.
    sent: Vec<Sent>,
    /// What each viewer has of each sender of its call, at the index `connection * senders + place`.
    views: Vec<View>,
    seen: Seen,
    lines: Option<Lines>,
}

impl Audience {
    /// `calls` are the numbers of the thread's calls.
    pub(super) fn new(
        plan: Plan,
        calls: Vec<usize>,
        opens_ns: u64,
        length_ns: u64,
        log: Option<Log>,
    ) -> Self {
        Self {
            plan,
            opens_ns,
            sent: vec![Sent::default(); calls.len() * plan.senders],
            views: vec![View::default(); calls.len() * plan.participants * plan.senders],
            seen: Seen::new(length_ns),
            lines: log.map(|log| Lines { log, calls, opens_ns }),
        }
    }

    /// The viewer on `connection`, and the sender at the place `from` of its call.
    fn pair(&self, connection: usize, from: usize) -> Pair {
        Pair {
            call: connection / self.plan.participants,
            from,
            to: connection % self.plan.participants,
        }
    }

    /// Notes a picture that the sender on `connection` sends to all others in its call.
    pub(super) fn send(&mut self, connection: usize, picture: Picture) {
        let call = connection / self.plan.participants;
        let from = connection % self.plan.participants;
        let sender = call * self.plan.senders + from;
        let sent = &mut self.sent[sender];
        if sent.began_ns.is_none() && !picture.is_key {
            return;
        }
        sent.began_ns.get_or_insert(picture.due_ns);
        sent.recent.push_back(picture);

        while self.sent[sender].recent[0].due_ns + REMEMBERED_NS < picture.due_ns {
            self.forget_oldest(call, from);
        }
        self.seen
            .expect(picture.due_ns - self.opens_ns, self.plan.recipients(from));
    }

    /// Notes that the sender on `connection` has handed its pieces up to this one to its connection.
    pub(super) fn leave(&mut self, connection: usize, piece: u64, now_ns: u64) {
        let call = connection / self.plan.participants;
        let sent = &mut self.sent[call * self.plan.senders + connection % self.plan.participants];
        let Some(at) = sent.place_of(piece) else {
            return;
        };

        let picture = &mut sent.recent[at];
        if piece + 1 == picture.first_piece + u64::from(picture.pieces) {
            picture.sent_ns = Some(now_ns);
            let waited_ns = now_ns.saturating_sub(picture.due_ns);
            self.seen.leave(picture.due_ns - self.opens_ns, waited_ns);
        }
    }

    /// Gives up on the oldest picture of a sender, at all its viewers.
    fn forget_oldest(&mut self, call: usize, from: usize) {
        let Plan {
            participants,
            senders,
            ..
        } = self.plan;
        let sent = &mut self.sent[call * senders + from];
        let Some(picture) = sent.recent.pop_front() else {
            return;
        };
        let number = sent.first;
        sent.first += 1;

        for to in (0..participants).filter(|to| *to != from) {
            let view = &mut self.views[(call * participants + to) * senders + from];
            if view.first > number {
                continue;
            }
            let progress = view.forget_first();
            if let Some(lines) = self.lines.as_mut().filter(|_| !progress.is_shown) {
                lines.add(Pair { call, from, to }, number, &picture, progress, None);
            }
        }
    }

    /// Counts a piece that has arrived on `connection` from the sender at the place `from`. `path_ns` is the shortest
    /// latency of the run, which no viewer perceives as a freeze.
    pub(super) fn arrive(&mut self, connection: usize, from: usize, piece: u64, now_ns: u64, path_ns: u64) {
        let pair = self.pair(connection, from);
        if from == pair.to {
            return;
        }
        let sent = &self.sent[pair.call * self.plan.senders + from];
        let (Some(at), Some(began_ns)) = (sent.place_of(piece), sent.began_ns) else {
            return;
        };

        let path = self.plan.path(from, pair.to);
        let view = &mut self.views[connection * self.plan.senders + from];
        view.arrive(sent, sent.first + at, now_ns, |view, number, progress| {
            let picture = sent.picture(number);
            self.seen.show(
                path,
                picture.due_ns - self.opens_ns,
                now_ns.saturating_sub(picture.due_ns),
            );
            if let Some(lines) = &mut self.lines {
                lines.add(pair, number, picture, progress, Some(now_ns));
            }

            // A player does not go back to a picture that a newer key frame has overtaken, so that ends no freeze.
            if number >= view.awaited {
                let screen = view
                    .screen
                    .get_or_insert_with(|| Screen::blank(began_ns, path_ns));
                let next_due_ns = sent.due_ns(view.awaited).unwrap_or(picture.due_ns);
                let stay = screen.stay(next_due_ns, now_ns, path_ns);
                screen.show(picture.due_ns, now_ns);
                view.add(&stay);
                self.seen.add(path, stay, self.opens_ns + path_ns);
                view.awaited = number + 1;
            }
        });
    }

    /// Returns the totals, given that the window has ended at `ends_ns` and no more pieces can arrive.
    pub(super) fn close(mut self, ends_ns: u64, path_ns: u64) -> Seen {
        let senders = self.plan.senders;
        for connection in 0..self.views.len() / senders {
            for from in 0..senders {
                self.close_screen(connection, from, ends_ns, path_ns);
            }
            let views = self.views[connection * senders..][..senders].iter();
            let frozen_ns = views.clone().map(|view| view.frozen_ns).sum();
            self.seen
                .note_viewer(frozen_ns, views.map(|view| view.watched_ns).sum());
        }

        // The pictures that were never shown have no line yet.
        if let Some(lines) = &mut self.lines {
            lines.log.may_wait = true;
            for sender in 0..self.sent.len() {
                while !self.sent[sender].recent.is_empty() {
                    self.forget_oldest(sender / senders, sender % senders);
                }
            }
        }
        self.seen
    }

    /// Counts the stay of the last picture that the viewer on `connection` was shown of one sender.
    fn close_screen(&mut self, connection: usize, from: usize, ends_ns: u64, path_ns: u64) {
        let pair = self.pair(connection, from);
        let sent = &self.sent[pair.call * self.plan.senders + from];
        let Some(began_ns) = sent.began_ns.filter(|_| from != pair.to) else {
            return;
        };

        // WebRTC counts a freeze only when it ends, by which a viewer who never gets another picture would have none.
        let view = &mut self.views[connection * self.plan.senders + from];
        let screen = view.screen.clone().unwrap_or(Screen::blank(began_ns, path_ns));
        let next_due_ns = sent.due_ns(view.awaited).unwrap_or(ends_ns);
        let mut stay = screen.stay(next_due_ns, ends_ns + path_ns, path_ns);
        if view.screen.is_none() {
            // A viewer who was shown nothing is frozen throughout, however short the run is.
            stay.frozen_ns.start = stay.frozen_ns.end - stay.length_ns;
        }

        view.add(&stay);
        self.seen
            .add(self.plan.path(from, pair.to), stay, self.opens_ns + path_ns);
        self.seen.screens += 1;
    }
}
