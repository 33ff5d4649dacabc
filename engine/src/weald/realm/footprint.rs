//! The size of each control record that a workspace has in the store. Their sum is its `control_bytes`.
//!
//! The sizes are not stored one by one, so they are also right for data that an earlier release wrote. They come from two sources:
//! a *census*, which reads the workspace's partitions when the sum is first needed, and every commit. A size that a
//! commit has noted is never older than the one that the census reads. So the census leaves known sizes alone, and the
//! two may run at the same time.

use bytes::Bytes;
use drover_storage::Partition;
use drover_storage::control::Write;
use drover_wire::id::Hash;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Bytes counted for a record beyond its key and value: the store's framing, and a name in the directory.
const RECORD_OVERHEAD_BYTES: u64 = 64;
/// Bytes counted for a group. It has no control record, but its id takes an entry in the store's directory.
const GROUP_BYTES: u64 = 32 + RECORD_OVERHEAD_BYTES;

/// A hash of a record's partition and key.
type RecordId = u128;

fn record_id(partition: &Partition, key: &[u8]) -> RecordId {
    let hash = Hash::of(&[partition.part.as_bytes(), &[0], key]);
    u128::from_le_bytes(std::array::from_fn(|at| hash.0[at]))
}

fn record_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES
}

/// The sizes that a commit gives to records; 0 for one that it deletes.
pub(crate) struct Sizes(BTreeMap<RecordId, u64>);

impl Sizes {
    pub(crate) fn of(partition: &Partition, writes: &[Write]) -> Self {
        let size = |write: &Write| {
            let value = write.value.as_ref();
            let bytes = value.map_or(0, |value| record_bytes(&write.key, value));
            (record_id(partition, &write.key), bytes)
        };
        Self(writes.iter().map(size).collect())
    }

    /// The bytes that the commit writes.
    pub(crate) fn written(&self) -> u64 {
        self.0.values().sum()
    }
}

/// How far the reading of a workspace's stored control records has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Census {
    #[default]
    NotBegun,
    Running,
    Complete,
}

/// The sizes of a workspace's control records, and their sum.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) census: Census,
    /// The size of each record. Until the census (the first read of all stored records) is complete, a deleted record
    /// stays here with a size of 0.
    sizes: BTreeMap<RecordId, u64>,
    bytes: u64,
    /// What the commits in flight will add.
    pub(crate) pending_bytes: u64,
}

impl Footprint {
    /// The bytes that count against the workspace's limit on control records: the size of those records, plus a fixed
    /// amount for each of its `groups`. `None` until all stored records have been measured.
    pub(crate) fn bytes(&self, groups: usize) -> Option<u64> {
        (self.census == Census::Complete).then(|| self.bytes + groups as u64 * GROUP_BYTES)
    }

    /// The bytes by which a commit would raise the total size of the control records.
    pub(crate) fn growth(&self, commit: &Sizes) -> u64 {
        let before = commit.0.keys().filter_map(|id| self.sizes.get(id));
        commit.written().saturating_sub(before.sum())
    }

    /// Notes a commit that is durable.
    pub(crate) fn committed(&mut self, commit: Sizes) {
        for (id, bytes) in commit.0 {
            // While the census is reading the stored records, it may still report one that this commit has deleted.
            // Such a record therefore keeps an entry of size 0, which makes `found` skip it.
            let before = if bytes == 0 && self.census == Census::Complete {
                self.sizes.remove(&id)
            } else {
                self.sizes.insert(id, bytes)
            };
            self.bytes = self.bytes + bytes - before.unwrap_or(0);
        }
    }

    /// Adds the sizes of records that were read from the store. A record whose size is already known is skipped.
    pub(crate) fn found(&mut self, partition: &Partition, records: &[(Vec<u8>, Bytes)]) {
        for (key, value) in records {
            if let Entry::Vacant(unknown) = self.sizes.entry(record_id(partition, key)) {
                let bytes = record_bytes(key, value);
                self.bytes += bytes;
                unknown.insert(bytes);
            }
        }
    }

    /// Discards the sizes of all control records, so that they have to be measured from the store again. It is called
    /// after a commit whose outcome is unknown.
    pub(crate) fn forget(&mut self) {
        *self = Self {
            pending_bytes: self.pending_bytes,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weald::realm::records::{put_raw, remove};
    use drover_storage::RealmId;

    #[test]
    fn a_commit_outranks_a_page_that_was_read_before_it() {
        let main = Partition::main(RealmId("ws:one".into()));
        let page = [b"a", b"b", b"c"].map(|key| (key.to_vec(), Bytes::from_static(&[0; 100])));
        let writes = [remove(b"a".to_vec()), put_raw(b"b".to_vec(), vec![0; 7])];
        let mut footprint = Footprint::default();
        footprint.committed(Sizes::of(&main, &writes));
        footprint.found(&main, &page);
        assert_eq!(footprint.bytes(0), None);
        footprint.census = Census::Complete;
        assert_eq!(footprint.bytes(0), Some(8 + 101 + 2 * RECORD_OVERHEAD_BYTES));
        let larger = Sizes::of(&main, &[put_raw(b"b".to_vec(), vec![0; 10])]);
        assert_eq!(footprint.growth(&larger), 3);
    }
}
