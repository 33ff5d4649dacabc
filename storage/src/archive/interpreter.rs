//! What a dump has to be told about the meaning of a store's records, which only their protocol knows.

use super::Item;
use crate::control::{DirectoryEntry, Write};
use crate::stream::Stream;
use crate::{Partition, RealmId, Store, StoreError};
use drover_wire::id::Hash;

/// A function that says which control records of a partition are *independent*, as key prefixes in ascending order. An
/// archive may hold such records from a later moment than the rest of their realm, so the dump of a live store reads
/// them only once.
pub type Independent = fn(&Partition) -> &'static [&'static [u8]];

/// The protocols' knowledge that a dump uses.
pub struct Rules {
    /// Selects the control records that need not be from the same moment as the rest of their realm.
    pub independent: Independent,
    /// Recognises a *mark*, the control record which says that its realm is not whole. An increment repeats every mark,
    /// even an unchanged one, so that each archive shows by itself which realms it lacks.
    pub is_mark: fn(Item<'_>) -> bool,
    /// Used only for a live store. Without one, an increment reads the whole index of every stream.
    pub interpreter: Option<Box<dyn Interpreter>>,
}

impl Rules {
    /// Rules without marks or an interpreter.
    pub fn new(independent: Independent) -> Self {
        Self {
            independent,
            is_mark: |_| false,
            interpreter: None,
        }
    }
}

/// A protocol's word that no record of a stream from the number `kept_from` on was deleted or replaced between two
/// moments at which it gave this same promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promise {
    /// The lowest number that the promise covers. Records below it may be deleted at any time.
    pub kept_from: u64,
    /// A value that changes whenever the stream's realm is created anew or restored.
    pub incarnation: Hash,
}

/// Follows the dump of a live store, and draws conclusions from its control records.
pub trait Interpreter {
    /// Takes note of an item. Before any stream is read, it is called with the control records that are not
    /// [`Independent`], and with the directory's groups.
    fn note(&mut self, item: Item<'_>);

    /// What the noted items promise of a stream. `None` if any of its records may be deleted.
    fn promise(&self, stream: Stream) -> Option<Promise>;

    /// Keeps a restore from serving the realms that were rewritten while the dump read them. It is called once a whole
    /// store has been read. It may remove entries from `directory`, and returns further records for the main partitions
    /// of those realms. Blocks.
    ///
    /// # Errors
    /// Those of the store.
    fn withhold_rewritten(
        &self,
        store: &dyn Store,
        directory: &mut Vec<DirectoryEntry>,
    ) -> Result<Vec<(RealmId, Write)>, StoreError>;
}
