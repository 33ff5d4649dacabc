//! The work that effects leave for the loop, because an effect never calls back into the engine.

use super::forward::PeerEffect;
use drover_engine::ConnId;
use std::collections::VecDeque;

/// What has happened to a connection.
#[derive(Clone, Copy)]
pub(crate) enum ConnEvent {
    /// It has written all its output.
    Written,
    Closed,
    /// It leaves this shard: for another shard, or for a service that takes the socket over, as for a file transfer.
    Migrating,
    /// The engine has resumed it.
    Resumed,
    /// Its peer is alive, since it has sent part of a message or is taking output.
    Progressed,
    /// Its outbox has capacity again.
    HasCapacity,
}

impl ConnEvent {
    /// All events, in the order in which the loop handles them. Written output comes before a close, while the engine
    /// still knows the connection.
    const IN_ORDER: [Self; 6] = [
        Self::Written,
        Self::Closed,
        Self::Migrating,
        Self::Resumed,
        Self::Progressed,
        Self::HasCapacity,
    ];
}

/// One piece of deferred work.
pub(crate) enum Task {
    Peer(PeerEffect),
    Conn(ConnEvent, ConnId),
}

/// A shard's deferred work, with a queue for each kind.
#[derive(Default)]
pub(crate) struct Deferred {
    peer_effects: VecDeque<PeerEffect>,
    conns: [VecDeque<ConnId>; ConnEvent::IN_ORDER.len()],
}

impl Deferred {
    pub(crate) fn push(&mut self, event: ConnEvent, conn: ConnId) {
        self.conns[event as usize].push_back(conn);
    }

    pub(crate) fn push_peer_effect(&mut self, effect: PeerEffect) {
        self.peer_effects.push_back(effect);
    }

    /// If the connection is about to be forwarded, whether it starts out paused on the node that will serve it.
    pub(crate) fn forwarded_pause_of(&mut self, conn: ConnId) -> Option<&mut bool> {
        self.peer_effects
            .iter_mut()
            .rev()
            .find_map(|effect| effect.pause_of(conn))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peer_effects.is_empty() && self.conns.iter().all(VecDeque::is_empty)
    }

    /// Takes the most urgent work. Effects for other nodes come first, so that the events of a newly forwarded connection
    /// go to the forwarder.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Task> {
        if let Some(effect) = self.peer_effects.pop_front() {
            return Some(Task::Peer(effect));
        }
        let mut events = ConnEvent::IN_ORDER.into_iter();
        events.find_map(|event| Some(Task::Conn(event, self.conns[event as usize].pop_front()?)))
    }
}
