//! CALL, MEDIA and LIVE, which are never stored, and the wakes of absent devices.

pub(crate) mod calls;
pub(crate) mod live;

use crate::core::wake::{Category, Wake};
use crate::core::{ConnId, Effects};
use crate::weald::context::env::Env;
use crate::weald::realm::Realm;
use drover_media::{CallTable, Calls};
use drover_wire::id::EntryHash;
use std::sync::Arc;

/// A shard's calls, and the wakes that it has yet to hand over.
pub(crate) struct Realtime {
    pub(crate) calls: Calls<ConnId>,
    /// Devices to be woken at the end of this turn.
    woken: Vec<Wake>,
}

impl Realtime {
    pub(crate) fn new(table: Arc<CallTable>) -> Self {
        Self {
            calls: Calls::new(table),
            woken: Vec::new(),
        }
    }

    /// Queues wakes for the realm's offline members that registered for `category`. Call it only once the event is
    /// durable, unless the event is never stored.
    pub(crate) fn wake_absent(&mut self, realm: &mut Realm, category: Category, env: &Env) {
        let (Some(push), Some(head)) = (&env.config.push, &realm.chain.head) else {
            return;
        };
        let (id, registry) = (&realm.id, &realm.registry);
        let is_absent = |entry: &EntryHash| head.entries.contains(entry) && !registry.contains_key(entry);
        realm
            .wakes
            .wake(category, env.now, push.coalesce_ms, is_absent, |handle| {
                self.woken.push(Wake {
                    realm: id.clone(),
                    handle,
                    category,
                });
            });
    }

    /// Hands the turn's wakes to the transport.
    pub(crate) fn hand_over_wakes(&mut self, fx: &mut dyn Effects) {
        if !self.woken.is_empty() {
            fx.wake(std::mem::take(&mut self.woken));
        }
    }
}
