//! The identity of a store, which tells which store a backup was taken from (docs/operating/backup.md).
//!
//! It is a random value in a control record, so it is in every archive and survives a restore or a move. The first relay
//! that starts on a store without one writes it. Earlier releases copy the record and do not read it.
//!
//! A restored store has the identity of its original, which may still be running. The [`Instance`] tells the two apart.

use super::running::Running;
use crate::protocols::weald::workspace::{hex, now_ms};
use drover_engine::weald::transfer::{FIRST_SEQ, SALT};
use drover_storage::archive::Item;
use drover_storage::control::{Check, ControlBatch, Write};
use drover_storage::{Generation, Partition, RealmId, Store, StoreError, wait};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const REALM: &str = "store";
/// The key of the identity's record. Its value is one byte, which is 1 if the store was empty when the record was written
/// and otherwise 0, followed by the random bytes.
const KEY: &[u8] = b"identity";
const ID_BYTES: usize = 16;
/// The key of the record with the time of the import that made the store, in Unix milliseconds, as 8 bytes big-endian.
const RESTORED: &[u8] = b"restored";

/// Identifies the store or workspace whose data an archive holds.
#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) id: String,
    /// Whether the store or workspace has had this identity since it was created. If so, an archive that has no
    /// identity cannot have been taken from it.
    pub(crate) is_original: bool,
    /// Which store holds the data now: the original, or one of its copies. `None` if the identity was reported by a
    /// relay of an earlier release.
    pub(crate) instance: Option<Instance>,
}

/// One of the stores that share an identity: the original, or a copy of it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Instance {
    /// The store's identity, which every store that is restored or copied from it has too.
    pub(crate) store: String,
    /// When an import made this store, in Unix milliseconds; 0 if none did.
    pub(crate) restored_ms: u64,
    /// The store's [`Store::first_seq`]. It changes when a snapshot or a repaired store is first opened, and so tells
    /// apart the copies that no import has made.
    pub(crate) first_seq: u64,
}

impl Instance {
    fn read(store: &dyn Store, id: &str) -> Result<Self, StoreError> {
        let restored = wait(|done| store.get(partition(), RESTORED.into(), done))?;
        let restored = restored.and_then(|value| value.first_chunk().copied());
        Ok(Self {
            store: id.to_owned(),
            restored_ms: restored.map_or(0, u64::from_be_bytes),
            first_seq: store.first_seq(),
        })
    }

    /// Records the current time in a store that an import has just filled, so that its `Instance` differs from that of
    /// the original. Blocks.
    pub(crate) fn begin(store: &dyn Store) -> Result<(), StoreError> {
        // A store without an identity gets a new one at its first start, so it cannot be mistaken for another store and
        // needs no record of the time of the import.
        if Identity::read(store, None)?.is_none() {
            return Ok(());
        }

        let batch = ControlBatch {
            writes: vec![Write {
                key: RESTORED.into(),
                value: Some(now_ms().to_be_bytes().to_vec().into()),
            }],
            ..ControlBatch::default()
        };
        wait(|done| store.commit(partition(), Generation::FIRST, batch, done)).map(drop)
    }
}

fn partition() -> Partition {
    Partition::main(RealmId(REALM.into()))
}

impl Identity {
    fn decode(value: &[u8]) -> Option<Self> {
        let (was_empty, id) = value.split_first()?;
        Some(Self {
            id: hex(id.get(..ID_BYTES)?),
            is_original: *was_empty == 1,
            instance: None,
        })
    }

    /// The identity of `workspace`, or of the store if that is `None`. A workspace keeps its identity when it moves to
    /// another store. Blocks.
    pub(crate) fn read(store: &dyn Store, workspace: Option<&RealmId>) -> Result<Option<Self>, StoreError> {
        let get = |partition, key: &[u8]| wait(|done| store.get(partition, key.into(), done));
        let mut own = get(partition(), KEY)?.and_then(|value| Self::decode(&value));
        if let Some(own) = &mut own {
            own.instance = Some(Instance::read(store, &own.id)?);
        }

        let Some(main) = workspace.cloned().map(Partition::main) else {
            return Ok(own);
        };
        let was_imported = get(main.clone(), FIRST_SEQ)?.is_some();
        Ok(get(main, SALT)?.map(|salt| Self {
            id: hex(&blake3::derive_key("drover workspace identity v1", &salt)[..ID_BYTES]),
            is_original: !was_imported && own.as_ref().is_some_and(|own| own.is_original),
            instance: own.and_then(|own| own.instance),
        }))
    }

    /// The store's identity, if this item of an archive is its record.
    pub(crate) fn in_item(item: Item<'_>) -> Option<Self> {
        match item {
            Item::Control {
                partition: REALM,
                key: KEY,
                value,
            } => Self::decode(value),
            _ => None,
        }
    }
}

/// Gives the store an identity unless it has one. Returns `false` if the caller should try again later. In a cluster
/// only the node that owns the record's realm can write it. A read-only relay never writes it, and returns `true`.
pub(super) async fn establish(running: &Arc<Running>) -> bool {
    let running = running.clone();
    let establish = move || match Identity::read(&*running.store, None) {
        Ok(None) if running.writes() => match running.generation(&partition().realm) {
            Some(generation) => create(&*running.store, generation).is_ok(),
            None => false,
        },
        read => read.is_ok(),
    };
    tokio::task::spawn_blocking(establish).await.unwrap_or(false)
}

fn create(store: &dyn Store, generation: Generation) -> Result<(), StoreError> {
    let is_empty = wait(|done| store.partitions(String::new(), None, 1, done))?.is_empty()
        && wait(|done| store.streams(None, None, 1, done))?.is_empty();
    let value = [&[is_empty.into()][..], &crate::base::random::<ID_BYTES>()].concat();

    let batch = ControlBatch {
        checks: vec![Check::Absent(KEY.into())],
        writes: vec![Write {
            key: KEY.into(),
            value: Some(value.into()),
        }],
        directory: Vec::new(),
    };
    wait(|done| store.commit(partition(), generation, batch, done)).map(drop)
}
