//! What all threads of an open log share.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `options` | the settings of a log |
//! | `agenda` | the messages to the compactor |
//! | `pins` | the segments that backups are reading |
//! | `clients` | whether clients are being served |

pub(crate) mod agenda;
pub(crate) mod clients;
mod options;
pub(crate) mod pins;

use self::agenda::Agenda;
use self::clients::Clients;
pub(crate) use self::options::Options;
use self::pins::Pins;
use super::layout::files::Files;
use super::layout::manifest_store::ManifestStore;
use super::read::reader::Reader;
use super::read::view::{Sealed, Shared};
use crate::RealmId;
use crate::space::{Gauge, Refusals};
use drover_common::pace::Pace;
use drover_wire::id::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// State shared by the log's threads.
pub(crate) struct Core {
    pub(crate) options: Options,
    /// The store's id.
    pub(crate) store: [u8; 16],
    pub(crate) files: Arc<Files>,
    pub(crate) control: Arc<dyn ManifestStore>,
    pub(crate) view: Arc<Shared>,
    pub(crate) reader: Reader,
    pub(crate) agenda: Arc<Agenda>,
    pub(crate) pins: Arc<Pins>,
    pub(crate) refusals: Refusals,
    pub(crate) clients: Clients,
    /// Whether an import is filling the log, which then saves memory.
    pub(crate) is_importing: AtomicBool,
    pub(crate) next_number: AtomicU64,
    pub(crate) next_lsn: AtomicU64,
    /// The name of the [timeline](super::layout::timeline) that this opening has begun.
    pub(crate) timeline: RealmId,
    /// The lowest sequence number for a new envelope in any stream.
    pub(crate) first_seq: u64,
    /// Tells the writer threads to end.
    pub(crate) closed: AtomicBool,
    /// Tells the sealers and the compactor to end.
    pub(crate) tasks_closed: AtomicBool,
}

impl Core {
    pub(crate) fn closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn tasks_closed(&self) -> bool {
        self.tasks_closed.load(Ordering::Acquire)
    }

    pub(crate) fn next_lsn(&self) -> u64 {
        self.next_lsn.fetch_add(1, Ordering::Relaxed)
    }

    /// The sealed segments. The files of one that is replaced stay until the result is dropped.
    pub(crate) fn sealed(&self) -> Arc<Vec<Arc<Sealed>>> {
        self.view.read().sealed.clone()
    }

    /// Identifies this log's numbering. An imported, copied or repaired log may give the same sequence numbers to other
    /// records. Its origin differs, because it has another id or another first number.
    pub(crate) fn origin(&self) -> Hash {
        Hash::of(&[&self.store, &self.first_seq.to_le_bytes()])
    }

    /// Reads the gauge of the log's disk.
    pub(crate) fn gauge(&self) -> Gauge {
        let free_bytes = self.files.disk.free_bytes(&self.files.folder);
        Gauge::new(free_bytes, self.options.reserve_bytes)
    }

    /// The pace for background work at this moment.
    pub(crate) fn pace(&self, is_urgent: impl FnOnce() -> bool) -> Pace {
        if !self.options.is_paced || self.closed() {
            return Pace::Urgent;
        }
        match Pace::beside(self.clients.are_active()) {
            Pace::Shared if is_urgent() => Pace::Urgent,
            pace => pace,
        }
    }
}
