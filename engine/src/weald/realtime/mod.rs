//! CALL, MEDIA and LIVE, which are never stored, and the wakes of devices that may have missed something.

pub(crate) mod calls;
pub(crate) mod live;
mod wakes;

use crate::core::wake::Wake;
use crate::core::{ConnId, Timers};
use crate::weald::ids::RealmIdx;
use drover_media::{CallTable, Calls};
use drover_wire::id::EntryHash;
use std::sync::Arc;

/// A shard's calls, and the wakes that it has yet to hand over.
pub(crate) struct Realtime {
    pub(crate) calls: Calls<ConnId>,
    /// Devices to be woken at the end of this turn.
    woken: Vec<Wake>,
    /// When a connected device is due for a ping, or its pong is overdue.
    receipt_timers: Timers<(RealmIdx, EntryHash)>,
}

impl Realtime {
    pub(crate) fn new(table: Arc<CallTable>) -> Self {
        Self {
            calls: Calls::new(table),
            woken: Vec::new(),
            receipt_timers: Timers::default(),
        }
    }
}
