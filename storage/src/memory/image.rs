//! The content of an in-memory store: plain data, to which each request is applied atomically. It also records a
//! *violation* when a caller appends a number that does not rise, or an envelope or handshake that the stream already
//! holds. Its accessors let tests and the simulator inspect the data directly.

use crate::control::{Check, ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use crate::embedded::memory_snapshot;
use crate::log::{IndexEntry, Record, Snapshot};
use crate::report::{Findings, OpenError};
use crate::segments::Batch;
use crate::store::take_bytes;
use crate::stream::{Append, Delete, Kind, Listed, Part, Stream};
use crate::{Partition, RealmId, Records};
use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::path::Path;

/// One record of a stream.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    /// The record's content address.
    pub id: Hash,
    /// The payload.
    pub bytes: Bytes,
    /// The bytes that the record adds to its realm's usage.
    pub budget_bytes: u32,
}

/// Streams, control records and the directory.
#[derive(Clone, Debug, Default)]
pub struct Image {
    streams: BTreeMap<Stream, BTreeMap<u64, StoredRecord>>,
    /// The highest sequence number that was deleted from each stream.
    deleted_max: BTreeMap<Stream, u64>,
    /// For each stream and record id, the number under which that id was last appended. It covers envelopes and
    /// handshakes, whose ids are content addresses, and serves to detect duplicates.
    addresses: BTreeMap<(Stream, Hash), u64>,
    violations: Vec<String>,
    usage: BTreeMap<RealmId, u64>,
    control: BTreeMap<RealmId, BTreeMap<Vec<u8>, Bytes>>,
    directory: BTreeMap<DirectoryKey, (RealmId, Bytes)>,
}

impl Image {
    /// A stream's records, ascending.
    pub fn stream(&self, stream: impl Into<Stream>) -> impl DoubleEndedIterator<Item = (u64, &StoredRecord)> {
        let records = self.streams.get(&stream.into()).into_iter().flatten();
        records.map(|(seq, record)| (*seq, record))
    }

    /// The record of this number.
    pub fn record(&self, stream: impl Into<Stream>, seq: u64) -> Option<&StoredRecord> {
        self.streams.get(&stream.into())?.get(&seq)
    }

    /// The number and content address of each record that is numbered above `above` and below `upto`.
    pub fn records_between(
        &self,
        stream: impl Into<Stream>,
        above: u64,
        upto: u64,
    ) -> impl Iterator<Item = (u64, Hash)> {
        let records = self.streams.get(&stream.into());
        let from = above.saturating_add(1);
        // `range` panics if its start is above its end.
        let records = if from < upto {
            records.map(|records| records.range(from..upto))
        } else {
            None
        };
        records
            .into_iter()
            .flatten()
            .map(|(seq, record)| (*seq, record.id))
    }

    /// As [`crate::Store::head`].
    pub fn head(&self, stream: impl Into<Stream>) -> Option<u64> {
        let stream = stream.into();
        let floor = stream.kind.floor().and_then(|floor| self.own_head(floor));
        self.own_head(stream).max(floor)
    }

    fn own_head(&self, stream: Stream) -> Option<u64> {
        let newest = self.stream(stream).next_back().map(|(seq, _)| seq);
        newest.max(self.deleted_max.get(&stream).copied())
    }

    /// Lists every stream that has used a sequence number, including streams whose records are all deleted.
    pub fn listing(&self) -> impl Iterator<Item = Listed> {
        self.listing_from(Unbounded)
    }

    fn listing_from(&self, from: Bound<Stream>) -> impl Iterator<Item = Listed> {
        self.streams
            .range((from, Unbounded))
            .filter_map(|(&stream, records)| {
                Some(Listed {
                    stream,
                    head: self.own_head(stream)?,
                    is_empty: records.is_empty(),
                })
            })
    }

    pub(super) fn streams_page(&self, kind: Option<Kind>, after: Option<Stream>, max: usize) -> Vec<Listed> {
        let from = match kind.map(|kind| Stream { kind, key: [0; 32] }) {
            Some(first) if Some(first) > after => Included(first),
            _ => after.map_or(Unbounded, Excluded),
        };
        let wanted = |listed: &Listed| kind.is_none_or(|kind| kind == listed.stream.kind);
        self.listing_from(from).take_while(wanted).take(max).collect()
    }

    /// Removes the empty queues and inboxes, and raises each kind's [floor](Kind::floor) to the highest number that
    /// they have used.
    pub fn remove_empty_streams(&mut self) {
        let empty: Vec<_> = self.listing().filter(|listed| listed.is_empty).collect();
        for Listed { stream, head, .. } in empty {
            let Some(floor) = stream.kind.floor() else {
                continue;
            };
            self.streams.remove(&stream);
            self.deleted_max.remove(&stream);
            self.streams.entry(floor).or_default();
            let highest = self.deleted_max.entry(floor).or_default();
            *highest = head.max(*highest);
        }
    }

    /// Returns and clears the list of the contract's rules that users of the store have broken.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    /// Whether the realm exists as a workspace, that is, whether it owns a [`DirectoryKind::Realm`] entry in the
    /// directory.
    pub fn is_minted(&self, realm: &RealmId) -> bool {
        let of_realm = |(key, (owner, _)): (&DirectoryKey, &(RealmId, Bytes))| {
            key.kind == DirectoryKind::Realm && owner == realm
        };
        self.directory.iter().any(of_realm)
    }

    /// The ids of the groups that the realm owns, according to the directory.
    pub fn groups_of(&self, realm: &RealmId) -> Vec<GroupId> {
        let groups = self
            .directory
            .iter()
            .filter(|(key, (owner, _))| key.kind == DirectoryKind::Group && owner == realm);
        groups
            .filter_map(|(key, _)| GroupId::from_slice(&key.name))
            .collect()
    }

    /// Drops a record without a deletion, to simulate a store that loses data.
    pub fn forget(&mut self, stream: impl Into<Stream>, seq: u64) {
        if let Some(records) = self.streams.get_mut(&stream.into()) {
            records.remove(&seq);
        }
    }

    pub(super) fn append(&mut self, part: Part) {
        for append in part.appends {
            self.append_record(append);
        }
        for delete in &part.deletes {
            self.delete_records(delete);
        }
        if let Some(bytes) = part.usage {
            self.usage.insert(part.realm, bytes);
        }
    }

    /// Stores a record, and notes a violation if its number does not rise or the stream already holds its content.
    fn append_record(&mut self, append: Append) {
        let Append {
            stream,
            seq,
            id,
            bytes,
            budget_bytes,
        } = append;

        // `own_head` ignores the floor of the stream's kind, which reflects the numbers of other streams.
        if let Some(head) = self.own_head(stream).filter(|head| *head >= seq) {
            self.violations
                .push(format!("{stream:?}: number {seq} appended after {head}"));
        }
        // `addresses` keeps the ids of deleted records, whose content may be appended again.
        if matches!(stream.kind, Kind::ENVELOPES | Kind::HANDSHAKES)
            && let Some(first) = self.addresses.insert((stream, id), seq)
            && self.record(stream, first).is_some()
        {
            self.violations
                .push(format!("{stream:?}: {id:?} appended as {first} and as {seq}"));
        }

        let record = StoredRecord {
            id,
            bytes,
            budget_bytes,
        };
        self.streams.entry(stream).or_default().insert(seq, record);
    }

    fn delete_records(&mut self, delete: &Delete) {
        let records = self.streams.entry(delete.stream()).or_default();
        for range in delete.ranges() {
            // A deleted number counts as used, even if no record had it.
            let highest = self.deleted_max.entry(delete.stream()).or_default();
            *highest = (*highest).max(*range.end());

            while let Some((&seq, _)) = records.range(range.clone()).next() {
                records.remove(&seq);
            }
        }
    }

    pub(super) fn commit(&mut self, realm: &RealmId, batch: ControlBatch) -> Outcome {
        let empty = BTreeMap::new();
        let records = self.control.get(realm).unwrap_or(&empty);
        let checks_hold = batch.checks.iter().all(|check| match check {
            Check::Absent(key) => !records.contains_key(key),
            Check::Equals(key, value) => records.get(key) == Some(value),
        });
        let may_change_names = batch
            .directory
            .iter()
            .all(|(key, _)| self.directory.get(key).is_none_or(|(owner, _)| owner == realm));
        if !checks_hold || !may_change_names {
            return Outcome::Refused;
        }

        let records = self.control.entry(realm.clone()).or_default();
        for write in batch.writes {
            match write.value {
                Some(value) => records.insert(write.key, value),
                None => records.remove(&write.key),
            };
        }
        for (key, value) in batch.directory {
            match value {
                Some(value) => self.directory.insert(key, (realm.clone(), value)),
                None => self.directory.remove(&key),
            };
        }
        Outcome::Applied
    }

    pub(super) fn claim(&mut self, realm: &RealmId, keys: Vec<DirectoryKey>) -> Vec<RealmId> {
        let mut owners = Vec::with_capacity(keys.len());
        for key in keys {
            let (owner, _) = self.directory.entry(key).or_insert((realm.clone(), Bytes::new()));
            owners.push(owner.clone());
        }
        owners
    }

    fn records_from(&self, stream: Stream, from: u64) -> impl Iterator<Item = (u64, &StoredRecord)> {
        let records = self.streams.get(&stream).map(|records| records.range(from..));
        records.into_iter().flatten().map(|(seq, record)| (*seq, record))
    }

    pub(super) fn index(&self, stream: Stream, from: u64, max: usize) -> Vec<IndexEntry> {
        let entries = self.records_from(stream, from).map(|(seq, record)| IndexEntry {
            seq,
            id: record.id,
            bytes: record.bytes.len() as u32,
            budget_bytes: record.budget_bytes,
        });
        entries.take(max).collect()
    }

    pub(super) fn page(&self, stream: Stream, from: u64, max: usize, bytes_max: usize) -> Vec<Record> {
        cut(self.records_from(stream, from).take(max), bytes_max)
    }

    pub(super) fn seqs(&self, stream: Stream, seqs: &[u64], bytes_max: usize) -> Vec<Record> {
        cut(
            seqs.iter()
                .filter_map(|seq| Some((*seq, self.record(stream, *seq)?))),
            bytes_max,
        )
    }

    /// The realm's latest usage in bytes, or 0.
    pub fn usage(&self, realm: &RealmId) -> u64 {
        self.usage.get(realm).copied().unwrap_or_default()
    }

    pub(super) fn usages(&self, after: Option<&RealmId>, max: usize) -> Vec<(RealmId, u64)> {
        let rest = self
            .usage
            .range::<RealmId, _>((after.map_or(Unbounded, Excluded), Unbounded));
        rest.filter(|(_, bytes)| **bytes > 0)
            .take(max)
            .map(|(realm, bytes)| (realm.clone(), *bytes))
            .collect()
    }

    /// As [`crate::Store::scan`].
    pub fn scan(&self, partition: &Partition, from: Vec<u8>, bytes_max: usize) -> Records {
        let records = self.control.get(&partition.name()).map(|all| all.range(from..));
        let records = records.into_iter().flatten().map(|(k, v)| (k.clone(), v.clone()));
        take_bytes(records, bytes_max, |(key, value)| key.len() + value.len())
    }

    /// One control record.
    pub fn get(&self, partition: &Partition, key: &[u8]) -> Option<Bytes> {
        self.control.get(&partition.name())?.get(key).cloned()
    }

    pub(super) fn partitions(&self, prefix: &str, after: Option<Partition>, max: usize) -> Vec<Partition> {
        let after = after
            .map(|partition| partition.name())
            .filter(|name| *name.0 >= *prefix);
        let from = after.map_or_else(|| Included(RealmId(prefix.into())), Excluded);
        let rest = self
            .control
            .range((from, Unbounded))
            .take_while(|(name, _)| name.0.starts_with(prefix));
        let names = rest
            .filter(|(_, records)| !records.is_empty())
            .map(|(name, _)| name);
        names.take(max).cloned().map(Partition::from_name).collect()
    }

    pub(super) fn lookup(&self, key: &DirectoryKey) -> Option<DirectoryEntry> {
        self.directory.get_key_value(key).map(DirectoryEntry::from)
    }

    pub(super) fn directory(&self, kind: DirectoryKind) -> Vec<DirectoryEntry> {
        let entries = self.directory.iter().filter(|(key, _)| key.kind == kind);
        entries.map(DirectoryEntry::from).collect()
    }
}

/// Takes at least one record, and no further one once `bytes_max` is reached.
fn cut<'a>(records: impl Iterator<Item = (u64, &'a StoredRecord)>, bytes_max: usize) -> Vec<Record> {
    let records = records.map(|(seq, record)| Record {
        seq,
        bytes: record.bytes.clone(),
    });
    take_bytes(records, bytes_max, |record| record.bytes.len())
}

impl Snapshot for Image {
    fn copy(&self, to: &Path) -> Result<Findings, OpenError> {
        let mut log = Batch::default();
        for &stream in self.streams.keys() {
            log.appends
                .extend(self.stream(stream).map(|(seq, record)| Append {
                    stream,
                    seq,
                    id: record.id,
                    bytes: record.bytes.clone(),
                    budget_bytes: record.budget_bytes,
                }));
        }
        // A stream's head is the highest sequence number among its records and deletions. Repeating each stream's
        // highest deletion therefore gives the copy the same heads.
        log.deletes.extend(
            self.deleted_max
                .iter()
                .map(|(&stream, &seq)| Delete::Range(stream, seq..=seq)),
        );
        log.usage.extend(self.usage.clone());

        let records = self
            .control
            .iter()
            .flat_map(|(name, all)| all.iter().map(|(k, v)| (name.clone(), k.clone(), v.clone())));
        memory_snapshot::write(to, log, records, self.directory.iter().map(DirectoryEntry::from))
    }
}
