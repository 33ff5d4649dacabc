//! What the store remembers of an unfinished *run*: one `drover import --add` and its repetitions.
//!
//! A repeated import must recognise what it has already added. A Weald workspace shows by its salt that it came from
//! the file, and a Skald namespace by the keys of its queues. An inbox shows nothing once its device has emptied it. So
//! inboxes are added in the order of their keys, and the run has a realm of its own that notes the last inbox added.
//! The note is in the store, because it must not outlive the inboxes if the store is replaced.

use crate::core::blocking::{Problem, Target, invalid};
use bytes::Bytes;
use drover_storage::archive::Item;
use drover_storage::control::{ControlBatch, Write};
use drover_storage::stream::Kind;
use drover_storage::{Partition, RealmId};
use drover_wire::trueseal::Key;

const PREFIX: &str = "import:";
/// The keys of the records that hold the fields of [`ImportProgress`].
const FLOOR: &[u8] = b"floor";
const LAST_INBOX: &[u8] = b"inbox";

/// The first byte of an encoded [`Note`].
const NOTE_BEGIN: u8 = 0;
const NOTE_ADDED: u8 = 1;
const NOTE_END: u8 = 2;

/// The realm in which the import run of this name notes its progress.
pub fn realm(name: &str) -> RealmId {
    RealmId(format!("{PREFIX}{name}").into())
}

/// Whether this realm holds the progress of an import run, as opposed to a tenant.
pub fn is_run(realm: &str) -> bool {
    realm.starts_with(PREFIX)
}

/// The archive item that is sent with an inbox's data to say which import run it belongs to. `run` is the realm in
/// which that run notes its progress, which is not a tenant. Earlier releases ignore the item.
pub fn item(run: &RealmId) -> Item<'_> {
    Item::Control {
        partition: &run.0,
        key: &[],
        value: &[],
    }
}

/// A report of an import run's progress. `drover import --add` sends it to the relay as the data of an `Add` step, the
/// request that otherwise adds a tenant. In place of a tenant, the step names the realm that holds the run's progress.
/// A relay of an earlier release does not know such realms, and refuses the step.
#[derive(Clone, Copy)]
pub enum Note {
    /// The import run begins. The first such note saves the relay's floor for blob ids before the import raises it, to
    /// tell later which ids devices may have seen. A repeated note changes nothing.
    Begin,
    /// This inbox, and all inboxes of the import with lower keys, have been added.
    Added(Key),
    /// The import run has ended, and its stored progress is deleted.
    End,
}

impl Note {
    /// Encodes the note as the data of an `Add` step, which [`note()`] stores.
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Begin => vec![NOTE_BEGIN],
            Self::Added(key) => [&[NOTE_ADDED][..], &key.0].concat(),
            Self::End => vec![NOTE_END],
        }
    }
}

/// Stores an encoded [`Note`].
pub fn note(target: &Target<'_>, data: &[u8]) -> Result<(), Problem> {
    let write = |key: &[u8], value: Option<&[u8]>| Write {
        key: key.into(),
        value: value.map(Bytes::copy_from_slice),
    };

    let mut batch = ControlBatch::default();
    match data {
        [NOTE_BEGIN] => {
            let known = target.read(|store, done| store.get(target.main(), FLOOR.into(), done))?;
            if let (None, Some(floor)) = (known, Kind::INBOX.floor()) {
                let floor = target.read(|store, done| store.head(floor, done))?.unwrap_or(0);
                batch.writes.push(write(FLOOR, Some(&floor.to_be_bytes())));
            }
        }
        [NOTE_ADDED, key @ ..] if key.len() == 32 => batch.writes.push(write(LAST_INBOX, Some(key))),
        [NOTE_END] => batch.writes = vec![write(FLOOR, None), write(LAST_INBOX, None)],
        _ => return Err(invalid("it is not a note of an import").into()),
    }
    target.commit(target.main(), batch)
}

/// The stored progress of an unfinished import.
#[derive(Default)]
pub(super) struct ImportProgress {
    /// The store's lower bound for new blob ids, as it was before the import raised it. Any device may have seen ids up
    /// to and including this one from this relay, so an imported blob can keep its id only if that is higher.
    pub(super) floor: u64,
    last_inbox: Option<[u8; 32]>,
}

impl ImportProgress {
    /// Loads the progress of the import run that an [`item`] names. Returns `None` for any other archive item.
    pub(super) fn named_by(item: Item<'_>, target: &Target<'_>) -> Result<Option<Self>, Problem> {
        let partition = match item {
            Item::Control { partition, .. } if is_run(partition) => {
                Partition::main(RealmId(partition.into()))
            }
            _ => return Ok(None),
        };

        let mut run = Self::default();
        for (key, value) in target.read(|store, done| store.load(partition, done))? {
            match &key[..] {
                FLOOR => run.floor = value[..].try_into().map_or(u64::MAX, u64::from_be_bytes),
                LAST_INBOX => run.last_inbox = value[..].try_into().ok(),
                _ => {}
            }
        }
        Ok(Some(run))
    }

    pub(super) fn has_added(&self, inbox: Key) -> bool {
        Some(inbox.0) <= self.last_inbox
    }
}
