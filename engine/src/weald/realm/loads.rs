//! The progress of loading a shard's realms from the store.

use super::ledger::Ledger;
use super::records;
use crate::core::RequestId;
use crate::weald::ids::{RealmIdx, Table};
use bytes::Bytes;
use drover_storage::cluster::Slot;
use drover_storage::{Generation, RealmId, StoreError};
use hashbrown::HashSet;

/// The keys and values read from a control partition.
type Records = Vec<(Vec<u8>, Bytes)>;

/// The state of a realm's loads, and of the writes that they have to wait for. It outlives the realm's stay in memory,
/// because the next load depends on it.
#[derive(Default)]
pub(crate) struct RealmIo {
    /// Whether the load has been requested.
    pub(crate) requested: bool,
    /// The number of loads that have ended. Each load remembers the value that it began with. If the value has changed
    /// when a page of records arrives, that load was abandoned, and it reads no further.
    pub(crate) loads: u64,
    /// How often the realm was taken out of service so that an import could write to it.
    pub(crate) locks: u32,
    /// The records that the running load has read so far.
    pub(crate) records: Option<Pages>,
    /// The log's count of the realm's bytes, once the store has answered. A load needs both this and `records`.
    pub(crate) usage: Option<u64>,

    /// Set if the realm was dropped from memory with a control operation in flight. The realm is not reloaded before
    /// that operation ends.
    pub(crate) is_committing: bool,
    /// The number of the log batch that was in flight when the realm was dropped from memory. The realm is not reloaded
    /// before that batch ends.
    pub(crate) after_batch: u64,
    /// The generation of the last load. `None` on the embedded store.
    pub(crate) generation: Option<Generation>,
    /// The realm's slot in the cluster. It is set from the realm's first load until this node stops serving the realm.
    pub(crate) slot: Option<Slot>,
    /// Set if this node has stopped serving the realm, and has not loaded it since.
    pub(crate) is_stopped: bool,

    /// Set if the realm was last loaded not for a client, but for an operator's request or to add the usage totals that
    /// its former owner sent.
    pub(crate) is_visited: bool,

    /// The last load found a record that cannot be read.
    pub(crate) is_damaged: bool,
    /// The last load found no record at all: the workspace has been removed.
    pub(crate) is_gone: bool,
}

/// Bytes of a realm's records that are decoded in one turn.
pub(crate) const PAGE_BYTES: usize = 96 << 10;

/// What a load has read so far of a realm's main partition, which holds the control records that are kept in memory.
/// Media records are numerous, so they are decoded page by page. The others are decoded after the last page.
#[derive(Default)]
pub(crate) struct Pages {
    pub(crate) load: u64,
    /// Where the next page starts.
    pub(crate) from: Vec<u8>,
    pub(crate) ledger: Ledger,
    pub(crate) others: Records,
    /// The key of the newest access set. It comes from the `HEAD` record, which sorts before the sets, so the load can
    /// skip the older ones.
    pub(crate) newest_set: Vec<u8>,
}

impl Pages {
    /// Takes the next page of the partition. Returns whether another page may follow.
    pub(crate) fn add(&mut self, mut page: Records) -> Result<bool, StoreError> {
        // A store without paging returns the whole partition each time.
        page.retain(|(key, _)| *key >= self.from);
        if let Some((last, _)) = page.last() {
            self.from = records::key_after(last);
        }

        let mut bytes = 0;
        for (key, value) in page {
            bytes += key.len() + value.len();
            if key == records::HEAD {
                self.newest_set = records::key(records::SET, &[&value]);
            }
            if !self.ledger.apply(&key, Some(&value))? {
                self.others.push((key, value));
            }
        }

        // Skip ahead to the newest access set. The older ones are not used, and a workspace may have had thousands.
        if self.from.starts_with(records::SET) && self.from < self.newest_set {
            self.from.clone_from(&self.newest_set);
        }
        Ok(bytes >= PAGE_BYTES)
    }
}

/// The state of loading a shard's realms from the store.
pub(crate) struct Loads {
    /// Each realm's pending store I/O.
    pub(crate) io: Table<RealmIdx, RealmIo>,
    /// Realms to load once their writes in flight, or other loads, have ended.
    pub(crate) deferred: Vec<RealmIdx>,
    /// Loads in flight.
    pub(crate) running: usize,
    /// The unanswered store requests that were sent before this shard stopped serving some of its realms. Those realms
    /// may not be loaded again until this set is empty.
    pub(crate) unsettled: HashSet<RequestId>,
    /// The realms without groups. They are loaded at start, so that a device that was founding such a realm is
    /// recognised when it reconnects. The list is empty on a shared store, where that realm is searched for on demand.
    pub(crate) preload: Vec<RealmId>,
}

impl Loads {
    pub(crate) fn new(preload: Vec<RealmId>) -> Self {
        Self {
            io: Table::default(),
            deferred: Vec::new(),
            running: 0,
            unsettled: HashSet::new(),
            preload,
        }
    }

    /// The generation under which the realm was last loaded. All its writes carry it.
    pub(crate) fn generation(&self, realm_idx: RealmIdx) -> Generation {
        self.io[realm_idx].generation.unwrap_or(Generation::FIRST)
    }

    /// Ends the realm's load, if one is in flight. Later answers to its store requests are ignored.
    pub(crate) fn end(&mut self, realm_idx: RealmIdx) {
        let io = &mut self.io[realm_idx];
        if io.requested {
            self.running -= 1;
        }

        io.loads += 1;
        io.requested = false;
        io.records = None;
        io.usage = None;
        io.is_damaged = false;
        io.is_gone = false;
    }
}
