//! CALL, MEDIA and LIVE, which are never stored, and the wakes of devices that may have missed something.

mod call_index;
pub(crate) mod calls;
pub(crate) mod live;
mod wakes;

use crate::core::wake::Wake;
use crate::core::{ConnId, Timers};
use crate::weald::ids::RealmIdx;
use call_index::CallIndex;
use drover_media::{CallTable, Calls};
use drover_wire::id::EntryHash;
use std::sync::Arc;

/// A shard's calls, and the wakes (push notifications) that it has not yet passed to the transport.
pub(crate) struct Realtime {
    pub(crate) calls: Calls<ConnId>,
    call_index: CallIndex,
    /// Devices to be woken at the end of this turn.
    woken: Vec<Wake>,
    /// For each connected device, when it is due for a ping or its pong is overdue. The pong shows that it has read the
    /// earlier messages, handshakes and calls. Without one, the device gets a push notification although it is
    /// connected.
    receipt_timers: Timers<(RealmIdx, EntryHash)>,
}

impl Realtime {
    pub(crate) fn new(table: Arc<CallTable>) -> Self {
        Self {
            calls: Calls::new(table),
            call_index: CallIndex::default(),
            woken: Vec::new(),
            receipt_timers: Timers::default(),
        }
    }
}
