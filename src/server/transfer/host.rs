//! What the import of a tenant needs from this process: a *lock*, which keeps the realm's shard from loading or
//! changing the realm meanwhile, and a throttle on the import's writes that spares the relay's clients.

use super::Tenant;
use crate::server::running::Running;
use drover_common::pace::Pace;
use drover_engine::core::blocking::{Host, Problem};
use drover_engine::core::{EngineMessage, Protocol, shard_of};
use drover_engine::{skald, trueseal, weald};
use drover_storage::RealmId;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

/// How long an import waits for the writes that the realm's shard still has in flight, before it gives up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a shard is asked again to stop using a realm that is being imported.
const LOCK_RETRY: Duration = Duration::from_millis(5);

/// This operating-system process as the `Host` of an import: either a running relay or the import command itself.
#[derive(Clone, Copy)]
pub(super) struct Process<'a> {
    /// The running relay. `None` in a command that has the store to itself.
    pub(super) running: Option<&'a Running>,
    /// Whether the import writes without pauses even while the relay has clients.
    pub(super) is_hurried: bool,
}

impl Process<'_> {
    /// Returns the running relay, the index of the realm's shard, and the realm's protocol. Returns `None` if no relay
    /// runs in this process, or if the realm is not a workspace, a Skald namespace or a TrueSeal inbox.
    fn place(&self, realm: &RealmId) -> Option<(&Running, usize, Protocol)> {
        let running = self.running?;
        let shards = running.config.shards();
        Some(match Tenant::of(realm)? {
            Tenant::Workspace => (running, shard_of(realm, shards), weald::PROTOCOL),
            Tenant::Namespace => (running, shard_of(realm, shards), skald::PROTOCOL),
            Tenant::Inbox(key) => (
                running,
                trueseal::transfer::shard_of(key, shards),
                trueseal::PROTOCOL,
            ),
        })
    }
}

impl Host for Process<'_> {
    fn lock(&self, realm: &RealmId) -> Result<(), Problem> {
        let Some((running, shard, protocol)) = self.place(realm) else {
            return Ok(());
        };

        let began = Instant::now();
        while began.elapsed() < LOCK_TIMEOUT && !running.is_stopping() {
            let (sender, receiver) = mpsc::channel();
            let reply = Box::new(move |is_locked| _ = sender.send(is_locked));
            running
                .with_relay(|relay| relay.post(shard, EngineMessage::lock(protocol, realm.clone(), reply)));
            match receiver.recv_timeout(LOCK_TIMEOUT) {
                // A shard that does not serve the protocol drops the request without a reply. Nothing uses the realm
                // then, so it counts as locked.
                Ok(true) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(false) | Err(RecvTimeoutError::Timeout) => std::thread::sleep(LOCK_RETRY),
            }
        }
        Err(Problem::Failed("the relay keeps using it".into()))
    }

    fn release(&self, realm: &RealmId) {
        if let Some((running, shard, protocol)) = self.place(realm) {
            running.with_relay(|relay| relay.post(shard, EngineMessage::release(protocol, realm.clone())));
        }
    }

    fn pace(&self) -> Pace {
        Pace::beside(!self.is_hurried && self.running.is_some_and(|running| !running.is_idle()))
    }

    fn is_stopping(&self) -> bool {
        self.running.is_some_and(Running::is_stopping)
    }

    fn now(&self) -> SystemTime {
        SystemTime::now()
    }
}
