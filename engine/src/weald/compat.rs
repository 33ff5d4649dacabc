//! Keeps the public functions of earlier releases, which take a separate log store and control store. Each wraps the
//! function that takes today's single `Store`.

use crate::core::effects::Stores;
use crate::weald::log::blocking::repeat_drops;
use crate::weald::realm::blocking::{read_log, read_report};
use crate::weald::realm::directory::Directory;
use crate::weald::realm::inspect::{RealmReport, TransparencyLog};
use drover_storage::control::ControlStore;
use drover_storage::{RealmId, StoreError};

impl Directory {
    /// Like [`Directory::load`], with the same errors, but takes the separate control store of earlier releases' API.
    pub fn open(control: &dyn ControlStore) -> Result<Self, StoreError> {
        Self::from_entries(|kind| control.directory(kind))
    }

    /// Like [`Directory::load_handoffs`], with the same errors, but takes the separate control store of earlier
    /// releases' API.
    pub fn read_handoffs(&self, control: &dyn ControlStore) -> Result<(), StoreError> {
        self.fill_handoffs(|realm, key, done| control.get(realm, key, done))
    }
}

/// Like [`read_report`], with the same errors, but takes the separate stores of earlier releases' API.
pub fn report(stores: &Stores, directory: &Directory, realm: &RealmId) -> Result<RealmReport, StoreError> {
    read_report(&stores.joined(), directory, realm)
}

/// Like [`read_log`], with the same errors, but takes the separate stores of earlier releases' API.
pub fn log(stores: &Stores, realm: &RealmId) -> Result<TransparencyLog, StoreError> {
    read_log(&stores.joined(), realm)
}

/// Like [`repeat_drops`], with the same errors, but takes the separate stores of earlier releases' API.
pub fn reapply_drops(stores: &Stores) -> Result<u64, StoreError> {
    repeat_drops(&stores.joined())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weald::realm::bootstrap;
    use drover_storage::memory::Memory;
    use std::sync::Arc;

    #[test]
    fn the_earlier_forms_read_a_workspace() {
        let (log_store, control) = drover_storage::compat::split(Arc::new(Memory::default()));
        let stores = Stores {
            log: log_store,
            control,
        };
        let realm = RealmId("ws:a".into());
        let batch = bootstrap::mint(&realm, 1, true).expect("randomness").into_batch();
        drover_storage::wait(|done| stores.control.commit(realm.clone(), batch, done)).expect("commits");
        let directory = Directory::open(&*stores.control).expect("opens");
        assert_eq!(directory.first(), Some(realm.clone()));
        assert_eq!(directory.read_handoffs(&*stores.control), Ok(()));
        assert!(
            report(&stores, &directory, &realm)
                .expect("reads")
                .unredeemed
                .is_some()
        );
        assert_eq!(log(&stores, &realm).expect("reads").broken_at, None);
        assert_eq!(reapply_drops(&stores), Ok(0));
    }
}
