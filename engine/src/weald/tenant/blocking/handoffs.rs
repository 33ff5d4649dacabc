//! Finds *handoffs* in a shared store, from any node. A handoff is a workspace's bootstrap invite, encrypted to the
//! operator's key; it is deleted when the invite is redeemed, or by the collector after its expiry.

use crate::weald::realm::bootstrap::FIRST_WORKSPACE;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::records;
use crate::weald::realm::records::Handoff;
use bytes::Bytes;
use drover_storage::control::Names;
use drover_storage::{Partition, RealmId, Store, StoreError, wait};
use hashbrown::HashMap;
use std::sync::{Mutex, PoisonError, mpsc};

/// The most handoffs that a search by fingerprint reads from the store at once.
const READS_MAX: usize = 32;

/// Finds handoffs (encrypted bootstrap invites) in the store, by the fingerprint of the genesis key that signed them.
///
/// A new handoff's fingerprint becomes the value of its workspace's directory entry, so a search skips the workspaces
/// whose entry it has seen before. The exception is the relay's first workspace, whose entry must keep the value that
/// marks it as the first. Only the workspace of each fingerprint is cached; the handoff is always read afresh.
#[derive(Default)]
pub struct Handoffs(Mutex<Index>);

#[derive(Default)]
struct Index {
    /// The workspaces that have been examined, each with the value of its directory entry, which differs for a later
    /// workspace of the same name.
    examined: HashMap<RealmId, Bytes>,
    by_fingerprint: HashMap<String, RealmId>,
}

impl Handoffs {
    /// The handoff with this genesis key fingerprint, or the handoff of the relay's first workspace if `fingerprint` is
    /// `None`. It may have expired. Blocks.
    ///
    /// # Errors
    /// When the store does not answer, or a record cannot be read.
    pub fn find(
        &self,
        store: &dyn Store,
        directory: &Directory,
        fingerprint: Option<&str>,
    ) -> Result<Option<Handoff>, StoreError> {
        if fingerprint.is_none() && directory.first().is_none() {
            directory.read_workspaces(store)?;
        }
        let realm = match fingerprint {
            Some(fingerprint) => self.search(store, fingerprint)?,
            None => directory.first(),
        };

        let found = read(store, realm.as_slice()).pop();
        let handoff = found.map_or(Ok(None), |(_, handoff)| handoff)?;
        Ok(handoff.filter(|handoff| fingerprint.is_none_or(|wanted| wanted == handoff.fingerprint)))
    }

    /// Finds the workspace whose handoff (its encrypted bootstrap invite) has this genesis key fingerprint. If none is
    /// known, the workspaces not yet examined are read first.
    fn search(&self, store: &dyn Store, fingerprint: &str) -> Result<Option<RealmId>, StoreError> {
        let mut index = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut unexamined = Vec::new();
        if !index.by_fingerprint.contains_key(fingerprint) {
            unexamined = wait(|done| store.names(Names::Realms, done))?;
            // An entry's value is the fingerprint of the latest handoff, so a new handoff changes it. The first
            // workspace's entry has a fixed value instead, which reveals no change.
            unexamined.retain(|entry| {
                entry.value == FIRST_WORKSPACE || index.examined.get(&entry.realm) != Some(&entry.value)
            });
        }

        for some in unexamined.chunks(READS_MAX) {
            let realms = Vec::from_iter(some.iter().map(|entry| entry.realm.clone()));
            for ((realm, handoff), entry) in read(store, &realms).into_iter().zip(some) {
                match handoff {
                    Ok(Some(handoff)) => {
                        index.by_fingerprint.insert(handoff.fingerprint, realm.clone());
                    }
                    // One damaged workspace must not hide the others.
                    Ok(None) | Err(StoreError::Damaged) => {}
                    Err(error) => return Err(error),
                }
                index.examined.insert(realm, entry.value.clone());
            }
        }
        Ok(index.by_fingerprint.get(fingerprint).cloned())
    }
}

/// Reads the handoffs of these workspaces at once.
fn read(store: &dyn Store, realms: &[RealmId]) -> Vec<(RealmId, Result<Option<Handoff>, StoreError>)> {
    let ask = |realm: &RealmId| {
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |answer| drop(sender.send(answer)));
        store.get(Partition::main(realm.clone()), records::HANDOFF.to_vec(), done);
        receiver
    };
    let receivers = Vec::from_iter(realms.iter().map(ask));
    let handoffs = receivers.into_iter().map(|receiver| {
        let stored = receiver.recv().unwrap_or(Err(StoreError::NotCommitted))?;
        stored.map(|bytes| records::get(&bytes)).transpose()
    });
    realms.iter().cloned().zip(handoffs).collect()
}
