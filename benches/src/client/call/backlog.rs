//! The pictures of a video that wait for its sender's connection, or in its pacer.
//!
//! What a stream has taken cannot be given up. So pictures wait here instead, and a sender on a slow path skips to its newest
//! key frame, as a sender of Media over QUIC does.

use super::message::Picture;
use super::moq::AGE_MS_MAX;
use std::collections::VecDeque;

#[derive(Default)]
pub(crate) struct Backlog {
    /// From the oldest to the newest.
    pictures: VecDeque<Picture>,
    bytes: usize,
}

impl Backlog {
    /// Adds a picture. If the oldest one has waited too long by now, all before the newest key frame are given up.
    pub(crate) fn push(&mut self, picture: Picture) {
        let due_ns = picture.label.due_ns;
        self.bytes += picture.bytes;
        self.pictures.push_back(picture);

        let waited_ns = due_ns.saturating_sub(self.pictures[0].label.due_ns);
        if waited_ns < AGE_MS_MAX * 1_000_000 {
            return;
        }
        let stale = self
            .pictures
            .iter()
            .rposition(|picture| picture.is_key)
            .unwrap_or(0);
        for picture in self.pictures.drain(..stale) {
            self.bytes -= picture.bytes;
        }
    }

    /// Takes the oldest picture.
    pub(crate) fn pop(&mut self) -> Option<Picture> {
        let picture = self.pictures.pop_front()?;
        self.bytes -= picture.bytes;
        Some(picture)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pictures.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::call::frame::tests::picture;

    /// The due times of what is left of these pictures, none of which was sent. All times are in ms.
    fn left(due: &[u64], keys: &[u64]) -> Vec<u64> {
        let mut backlog = Backlog::default();
        for due_ms in due {
            let mut picture = Picture {
                is_key: keys.contains(due_ms),
                ..picture(100)
            };
            picture.label.due_ns = due_ms * 1_000_000;
            backlog.push(picture);
        }

        let bytes = backlog.bytes();
        let left = Vec::from_iter(
            std::iter::from_fn(|| backlog.pop()).map(|picture| picture.label.due_ns / 1_000_000),
        );
        assert_eq!((bytes, backlog.bytes()), (100 * left.len(), 0));
        left
    }

    #[test]
    fn a_stale_group_is_given_up_only_for_a_newer_key_frame() {
        assert_eq!(left(&[0, 100, 900], &[0]), [0, 100, 900]);
        assert_eq!(left(&[0, 100, 199], &[100]), [0, 100, 199]);
        assert_eq!(left(&[0, 100, 200], &[100]), [100, 200]);
        assert_eq!(left(&[0, 100, 900], &[0, 900]), [900]);
    }
}
