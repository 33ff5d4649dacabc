//! The addresses from which the participants of calls are connected, for all shards. A file that is sent to or from such
//! an address probably shares a queue with the call.

use crate::activity::LastActivity;
use crate::time::MonoTime;
use hashbrown::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// For each address, the call of each participant there, by the number of its [`Presence`].
type CallsBySource = HashMap<Box<str>, HashMap<u64, Arc<LastActivity>>>;

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// Where the participants are. An address has the form under which per-source limits count it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources(Arc<Mutex<CallsBySource>>);

/// One participant's entry in [`Sources`]. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct Presence {
    sources: Sources,
    source: Box<str>,
    number: u64,
}

impl Sources {
    fn lock(&self) -> MutexGuard<'_, CallsBySource> {
        // No change can be left half done, so a poisoned map is still consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that `call` has a participant at `source`.
    pub(crate) fn enter(&self, source: &str, call: &Arc<LastActivity>) -> Presence {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        self.lock()
            .entry(source.into())
            .or_default()
            .insert(number, call.clone());
        Presence {
            sources: self.clone(),
            source: source.into(),
            number,
        }
    }

    /// Whether somebody at `source` is in a call whose frames flow.
    pub(crate) fn has_media_at(&self, source: &str, now: MonoTime) -> bool {
        let sources = self.lock();
        sources
            .get(source)
            .into_iter()
            .flat_map(HashMap::values)
            .any(|call| call.has_media(now))
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let mut sources = self.sources.lock();
        let Some(calls) = sources.get_mut(&self.source) else {
            return;
        };

        calls.remove(&self.number);
        if calls.is_empty() {
            sources.remove(&self.source);
        }
    }
}
