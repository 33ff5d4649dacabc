//! The order in which connections go on sending when their port's socket has room again.

use super::ConnectionKey;
use std::collections::VecDeque;

/// The connections that wait for room in a socket.
///
/// Those that send little go first, as in Linux's `fq_codel`. Otherwise speech would wait for a whole round of downloads
/// and key frames whenever the server's own link is the bottleneck.
#[derive(Default)]
pub(in crate::front_end::quic) struct Stalled {
    sparse: VecDeque<ConnectionKey>,
    bulk: VecDeque<ConnectionKey>,
}

impl Stalled {
    pub(in crate::front_end::quic) fn is_empty(&self) -> bool {
        self.sparse.is_empty() && self.bulk.is_empty()
    }

    pub(super) fn push(&mut self, id: ConnectionKey, is_bulk: bool) {
        if is_bulk {
            self.bulk.push_back(id);
        } else {
            self.sparse.push_back(id);
        }
    }

    pub(super) fn pop(&mut self) -> Option<ConnectionKey> {
        self.sparse.pop_front().or_else(|| self.bulk.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_send_little_go_on_first() {
        let key = |handle| ConnectionKey {
            handle,
            ..ConnectionKey::default()
        };
        let mut stalled = Stalled::default();
        for (handle, is_bulk) in [(1, true), (2, false), (3, true), (4, false)] {
            stalled.push(key(handle), is_bulk);
        }
        assert_eq!(
            Vec::from_iter(std::iter::from_fn(|| stalled.pop())),
            [2, 4, 1, 3].map(key)
        );
    }
}
