//! Why a call's frame waits or is dropped, and counts of dropped frames by that reason (docs/internals/frame-path.md).

use std::ops::AddAssign;

/// What has kept a MEDIA frame from its recipient. A frame that grows too old during a wait counts for that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// It grew too old during none of the waits below, for example because the client did not read its stream.
    TooOld,
    /// Newer frames needed its place in the queue.
    QueueFull,
    /// It waited for the congestion window, or for room in a TCP socket.
    Window,
    /// It waited under the cap on the congestion window of a very slow path.
    SlowPath,
    /// It waited for the peer to [confirm](crate::Unconfirmed) earlier bytes.
    Unconfirmed,
    /// It waited for a QUIC peer that had stopped acknowledging packets.
    Outage,
    /// It waited because the shard had no time, or the relay's UDP socket no room.
    Overload,
    /// It made way for stored messages that had waited too long.
    GaveWay,
    /// It belonged to a group of pictures that its video has skipped.
    SkippedGroup,
    /// The link to the recipient's node was behind.
    NodeLink,
    /// Its connection was closing, or it no longer fitted the path's packets.
    Undeliverable,
}

impl Reason {
    /// All reasons, in the order of their declaration.
    pub const ALL: [Self; 11] = [
        Self::TooOld,
        Self::QueueFull,
        Self::Window,
        Self::SlowPath,
        Self::Unconfirmed,
        Self::Outage,
        Self::Overload,
        Self::GaveWay,
        Self::SkippedGroup,
        Self::NodeLink,
        Self::Undeliverable,
    ];

    /// The reason's label in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooOld => "too_old",
            Self::QueueFull => "queue_full",
            Self::Window => "window",
            Self::SlowPath => "slow_path",
            Self::Unconfirmed => "unconfirmed",
            Self::Outage => "outage",
            Self::Overload => "overload",
            Self::GaveWay => "gave_way",
            Self::SkippedGroup => "skipped_group",
            Self::NodeLink => "node_link",
            Self::Undeliverable => "undeliverable",
        }
    }
}

/// Counts of dropped frames by their [`Reason`].
///
/// Every frame's way returns one of these, and nearly all are empty. So an empty one is a single word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drops(Option<Box<[usize; Reason::ALL.len()]>>);

impl Drops {
    /// No dropped frame.
    pub const NONE: Self = Self(None);

    /// So many `frames`, which may be none, that were dropped for one reason.
    #[inline]
    pub fn of(reason: Reason, frames: usize) -> Self {
        let mut drops = Self::NONE;
        drops.count(reason, frames);
        drops
    }

    /// Adds so many `frames`, which may be none.
    #[inline]
    pub fn count(&mut self, reason: Reason, frames: usize) {
        if frames > 0 {
            self.0.get_or_insert_default()[reason as usize] += frames;
        }
    }

    /// The number of frames, whatever their reason.
    #[inline]
    pub fn total(&self) -> usize {
        self.0.as_ref().map_or(0, |counts| counts.iter().sum())
    }

    /// The reasons and their numbers of frames. Some of those may be 0.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Reason, usize)> {
        let counts = self.0.as_deref().map_or(&[][..], |counts| counts);
        Reason::ALL.iter().copied().zip(counts.iter().copied())
    }

    /// Counts the frames that have grown too old for the `wait` in which they did. A queue cannot know that wait.
    #[inline]
    pub fn blame(&mut self, wait: Reason) {
        if let Some(counts) = &mut self.0 {
            let frames = std::mem::take(&mut counts[Reason::TooOld as usize]);
            counts[wait as usize] += frames;
        }
    }
}

impl AddAssign for Drops {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        for (reason, frames) in other.iter() {
            self.count(reason, frames);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_reasons_is_in_the_order_of_the_counts() {
        for (place, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, place);
        }
    }

    #[test]
    fn a_wait_is_blamed_only_for_the_frames_that_grew_too_old() {
        let mut drops = Drops::of(Reason::TooOld, 3);
        drops += Drops::of(Reason::QueueFull, 2);
        drops.blame(Reason::Window);

        let mut expected = Drops::of(Reason::Window, 3);
        expected.count(Reason::QueueFull, 2);
        assert_eq!((drops.total(), drops), (5, expected));
        assert_eq!(Drops::of(Reason::Window, 0), Drops::NONE);
    }
}
