//! The segments that backups are reading. The files of such a *pinned* segment stay until those backups have ended, so a
//! rewrite takes space at first, and frees it only then.

use super::agenda::{Agenda, Waiters};
use crate::segments::read::view::{Sealed, View};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What an operator is told of a backup that the log has ended.
pub(crate) const ENDED: &str = "the relay has ended this backup, because the deleted data that it kept on the disk made \
                                the relay refuse writes. Run it again, to a faster destination or with more free space";

/// The segments of one backup.
struct Pinned {
    sealed: Arc<Vec<Arc<Sealed>>>,
    /// The numbers of the segments that were hot when the backup began.
    hot: Vec<u64>,
    /// The pinned segments that compactions have replaced since. These references keep the files of those that were hot.
    replaced: Mutex<Vec<Arc<Sealed>>>,
    is_ended: AtomicBool,
}

impl Pinned {
    fn contains(&self, number: u64) -> bool {
        let sealed = self
            .sealed
            .binary_search_by_key(&number, |segment| segment.of.number);
        sealed.is_ok() || self.hot.contains(&number)
    }
}

/// The replaced segments that these backups keep on the disk, each once.
fn replaced(backups: &[Arc<Pinned>]) -> impl Iterator<Item = Arc<Sealed>> {
    let mut by_number = HashMap::new();
    for pinned in backups {
        for segment in lock(&pinned.replaced).iter() {
            by_number.insert(segment.of.number, segment.clone());
        }
    }
    by_number.into_values()
}

/// The bytes that these backups keep from being freed. `sealed` are the log's segments now.
fn bytes_of(backups: &[Arc<Pinned>], sealed: &[Arc<Sealed>]) -> u64 {
    let is_pinned = |segment: &&Arc<Sealed>| backups.iter().any(|pinned| pinned.contains(segment.of.number));
    let dead = sealed
        .iter()
        .filter(is_pinned)
        .map(|segment| segment.freeable_bytes());
    dead.chain(replaced(backups).map(|segment| segment.of.length))
        .sum()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The running backups, oldest first.
pub(crate) struct Pins {
    all: Mutex<Vec<Arc<Pinned>>>,
    agenda: Arc<Agenda>,
}

impl Pins {
    pub(crate) fn new(agenda: Arc<Agenda>) -> Self {
        Self {
            all: Mutex::default(),
            agenda,
        }
    }

    /// Pins all segments of the view, until the result is dropped.
    pub(crate) fn pin(self: &Arc<Self>, view: &View) -> PinGuard {
        let pinned = Arc::new(Pinned {
            sealed: view.sealed.clone(),
            hot: view.hot.iter().map(|hot| hot.number).collect(),
            replaced: Mutex::default(),
            is_ended: AtomicBool::new(false),
        });
        lock(&self.all).push(pinned.clone());
        PinGuard {
            pinned,
            pins: self.clone(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.all).is_empty()
    }

    pub(crate) fn contains(&self, segment: &Sealed) -> bool {
        lock(&self.all)
            .iter()
            .any(|pinned| pinned.contains(segment.of.number))
    }

    /// Notes that a compaction has taken these segments out of the view.
    pub(crate) fn note_replaced(&self, segments: &[Arc<Sealed>]) {
        for pinned in self.running() {
            let own = segments.iter().filter(|it| pinned.contains(it.of.number));
            lock(&pinned.replaced).extend(own.cloned());
        }
    }

    /// The bytes of the live records that are on the disk twice, because a backup keeps their former segment.
    pub(crate) fn copied_bytes(&self) -> u64 {
        replaced(&self.running())
            .map(|segment| segment.live_bytes())
            .sum()
    }

    /// The bytes that could be freed if no backup ran. `sealed` are the log's segments now.
    pub(crate) fn bytes(&self, sealed: &[Arc<Sealed>]) -> u64 {
        bytes_of(&self.running(), sealed)
    }

    /// Makes backups fail, so that the others pin at most `bytes_max` together. Returns how many it has ended.
    pub(crate) fn end_beyond(&self, bytes_max: u64, sealed: &[Arc<Sealed>]) -> usize {
        let mut spared = Vec::new();
        let mut ended = 0;
        for pinned in self.running().iter().filter(|it| !it.is_ended.load(Relaxed)) {
            spared.push(pinned.clone());
            if bytes_of(&spared, sealed) > bytes_max {
                spared.pop();
                pinned.is_ended.store(true, Relaxed);
                ended += 1;
            }
        }
        ended
    }

    /// A copy of the list. A backup begins under the view's lock, and must not wait there while segments are counted.
    fn running(&self) -> Vec<Arc<Pinned>> {
        lock(&self.all).clone()
    }
}

/// One backup's pin on its segments.
pub(crate) struct PinGuard {
    pinned: Arc<Pinned>,
    pins: Arc<Pins>,
}

impl PinGuard {
    /// Whether the log needs the space back. The backup must then fail with [`ENDED`], and drop this guard.
    pub(crate) fn is_ended(&self) -> bool {
        self.pinned.is_ended.load(Relaxed)
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        lock(&self.pins.all).retain(|pinned| !Arc::ptr_eq(pinned, &self.pinned));
        self.pins.agenda.wake(Waiters::default());
    }
}
