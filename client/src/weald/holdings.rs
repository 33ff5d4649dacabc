//! What a client holds: the app's [`Store`], and the envelopes that wait in its subscriptions.
//!
//! Whatever is in the store is never delivered again. So an event is written there only when the app takes it. Until
//! then its envelope counts as held, so that the client does not fetch it twice.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::recon::{self, Item};

use crate::error::Error;
use crate::weald::envelope::SealedEnvelope;
use crate::weald::store::{Store, StoreError};

type Unread = HashMap<GroupId, HashMap<Hash, SealedEnvelope>>;

/// The store and the unread envelopes of one client. Its task shares them with its subscriptions.
pub(crate) struct Holdings {
    store: Arc<dyn Store>,
    /// The lock is held across each call of the store. An envelope is thus always found in exactly one of the two, and
    /// the store gets a client's calls one at a time.
    unread: Mutex<Unread>,
    failure: OnceLock<Error>,
}

impl fmt::Debug for Holdings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holdings").finish_non_exhaustive()
    }
}

impl Holdings {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            unread: Mutex::default(),
            failure: OnceLock::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Unread> {
        self.unread.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The store's first failure, on whichever task. It has to stop the client.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.failure.get().cloned()
    }

    fn note_failure(&self, written: Result<(), StoreError>) -> Result<(), Error> {
        written.map_err(|error| self.failure.get_or_init(|| Error::Store(error)).clone())
    }

    /// As [`Store::items`], with the unread envelopes.
    pub(crate) fn items(&self, group: GroupId) -> Vec<Item> {
        let unread = self.lock();
        let mut items = self.store.items(group);
        if let Some(unread) = unread.get(&group) {
            let numbered = unread.values().filter(|envelope| envelope.seq() > 0);
            items.extend(numbered.map(|envelope| recon::item(envelope.seq(), &envelope.hash())));
            items.sort();
            // The app may have put an unread envelope into the store itself.
            items.dedup();
        }
        items
    }

    /// As [`Store::seq_of`], with the unread envelopes.
    pub(crate) fn seq_of(&self, group: GroupId, hash: &Hash) -> Option<u64> {
        let unread = self.lock();
        match unread.get(&group).and_then(|unread| unread.get(hash)) {
            Some(envelope) => Some(envelope.seq()),
            None => self.store.seq_of(group, hash),
        }
    }

    /// As [`Store::envelope`], with the unread envelopes.
    pub(crate) fn envelope(&self, group: GroupId, hash: &Hash) -> Option<SealedEnvelope> {
        let unread = self.lock();
        match unread.get(&group).and_then(|unread| unread.get(hash)) {
            Some(envelope) => Some(envelope.clone()),
            None => self.store.envelope(group, hash),
        }
    }

    /// As [`Store::put`], but an unread envelope only gets its new number.
    pub(crate) fn put(&self, envelope: SealedEnvelope) -> Result<(), Error> {
        let mut unread = self.lock();
        if let Some(unread) = unread.get_mut(&envelope.group())
            && let Some(held) = unread.get_mut(&envelope.hash())
        {
            *held = envelope;
            return Ok(());
        }
        self.note_failure(self.store.put(envelope))
    }

    /// As [`Store::cursor`]. Unread envelopes do not count.
    pub(crate) fn cursor(&self, group: GroupId) -> u64 {
        let _turn = self.lock();
        self.store.cursor(group)
    }

    /// As [`Store::handshakes`].
    pub(crate) fn handshakes(&self, group: GroupId) -> u64 {
        let _turn = self.lock();
        self.store.handshakes(group)
    }

    /// As [`Store::set_handshakes`].
    pub(crate) fn set_handshakes(&self, group: GroupId, next: u64) -> Result<(), Error> {
        let _turn = self.lock();
        self.note_failure(self.store.set_handshakes(group, next))
    }

    /// Holds an envelope that is about to be queued for the app.
    pub(crate) fn add_unread(&self, envelope: SealedEnvelope) {
        let mut unread = self.lock();
        unread
            .entry(envelope.group())
            .or_default()
            .insert(envelope.hash(), envelope);
    }

    /// Stores an envelope that the app is taking.
    pub(crate) fn mark_read(&self, envelope: &SealedEnvelope) -> Result<(), Error> {
        let group = envelope.group();
        let hash = envelope.hash();
        let mut unread = self.lock();

        let latest = match unread.get_mut(&group).and_then(|unread| unread.remove(&hash)) {
            Some(held) => held,
            None if self.store.contains(group, &hash) => return Ok(()),
            // The subscription has ended, and the app is taking its last events.
            None => envelope.clone(),
        };
        self.note_failure(self.store.put(latest))
    }

    /// Stores the group's unread envelopes now.
    pub(crate) fn store_unread(&self, group: GroupId) -> Result<(), Error> {
        let mut unread = self.lock();
        let mut envelopes = Vec::from_iter(unread.remove(&group).unwrap_or_default().into_values());
        envelopes.sort_by_key(SealedEnvelope::seq);
        self.note_failure(
            envelopes
                .into_iter()
                .try_for_each(|envelope| self.store.put(envelope)),
        )
    }

    /// Forgets the group's unread envelopes, so that its next subscription fetches them again.
    pub(crate) fn forget_unread(&self, group: GroupId) {
        self.lock().remove(&group);
    }
}
