//! A partition of the table `control`: its header, and its records.

use crate::scylla::connection::{Bound, Cql, Query};
use crate::scylla::error::Result;
use bytes::Bytes;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use drover_storage::{RealmId, StoreError};
use drover_wire::cbor;

/// A partition's static columns.
#[derive(Clone, Default)]
pub(crate) struct Header {
    /// A random value on which every conditional write to the partition depends. `None` if the partition does not
    /// exist.
    pub(crate) version: Option<i64>,
    /// The generation of the realm's slot under the partition's last owner; see
    /// [`Stamp::slot_generation`](super::stamp::Stamp::slot_generation).
    pub(crate) slot_generation: i64,
    /// The highest generation of the realm's ownership that a caller has passed with a commit. Only a store from
    /// `Scylla::open`, which has no cluster `Host`, goes by it, and refuses commits with an older generation. A store
    /// with a host checks `slot_generation` instead.
    pub(crate) generation: i64,
    /// The version that the last commit was conditional on. It identifies that commit.
    pub(crate) committed_on: Option<i64>,
    /// The keys of the directory entries that the last commit changes. Their new values were written to `directory` as
    /// pending before the commit, and being listed here is what makes those values count.
    pub(crate) prepared: Vec<DirectoryKey>,
    /// Whether the owner knows that the partition holds a workspace's totals. This is not stored. Only a commit can
    /// delete that record, and each commit makes a new header.
    pub(crate) has_totals: bool,
}

impl Header {
    /// The statement that stores `version` and this header's `slot_generation`, on the condition that
    /// the partition still has this header's version. A new `version` fences off every delayed write that is
    /// conditional on the old one. Passing the header's own version, which may be `None`, keeps it.
    pub(crate) fn fence<'a>(&self, name: &'a RealmId, version: Option<i64>) -> Bound<'a> {
        Query::Fence.with((version, self.slot_generation, &*name.0, self.version))
    }
}

/// A key as it is stored. It gets a leading byte, so that no bound of a range is empty.
pub(crate) fn stored_key(key: &[u8]) -> Vec<u8> {
    [&[0], key].concat()
}

/// The key of a directory entry, given the number of its kind.
pub(crate) fn directory_key(kind: u64, name: &[u8]) -> Result<DirectoryKey> {
    let kind = DirectoryKind::ALL.into_iter().find(|it| *it as u64 == kind);
    Ok(DirectoryKey {
        kind: kind.ok_or(StoreError::Damaged)?,
        name: name.to_vec(),
    })
}

/// Encodes [`Header::prepared`], as a CBOR sequence of kinds and names.
pub(crate) fn encode_prepared(keys: &[DirectoryKey]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = cbor::Writer::new(&mut bytes);
    for key in keys {
        writer.uint(key.kind as u64);
        writer.bytes(&key.name);
    }
    bytes
}

/// The inverse of [`encode_prepared`].
fn decode_prepared(bytes: &[u8]) -> Option<Vec<DirectoryKey>> {
    let mut reader = cbor::Reader::new(bytes);
    let mut keys = Vec::new();
    while !reader.rest().is_empty() {
        keys.push(directory_key(reader.uint().ok()?, reader.bytes().ok()?).ok()?);
    }
    Some(keys)
}

/// Reads a partition's header. Returns `None` if the partition starts with too many tombstones: to read static columns,
/// Cassandra looks for the first live row, and gives up on the way.
async fn try_header(cql: &Cql, name: &RealmId) -> Result<Option<Header>> {
    type Row = (Option<i64>, Option<i64>, Option<i64>, Option<i64>, Option<Bytes>);
    let Some(mut rows) = cql.try_rows::<Row>(Query::Header.with((&*name.0,))).await? else {
        return Ok(None);
    };

    let (version, slot_generation, generation, committed_on, prepared) = rows.pop().unwrap_or_default();
    Ok(Some(Header {
        version,
        slot_generation: slot_generation.unwrap_or(0),
        generation: generation.unwrap_or(0),
        committed_on,
        prepared: decode_prepared(&prepared.unwrap_or_default()).ok_or(StoreError::Damaged)?,
        has_totals: false,
    }))
}

/// Reads a partition's header, and changes nothing. It fails if the partition starts with too many tombstones, so use
/// it only after an owner has called [`first_header`], which repairs that.
pub(crate) async fn header(cql: &Cql, name: &RealmId) -> Result<Header> {
    try_header(cql, name).await?.ok_or(StoreError::NotCommitted)
}

/// As [`header`], for an owner's first read of a partition, which an earlier release may have filled with tombstones.
/// If they make the read fail, this inserts a live row before them and reads again.
pub(crate) async fn first_header(cql: &Cql, name: &RealmId) -> Result<Header> {
    if let Some(header) = try_header(cql, name).await? {
        return Ok(header);
    }

    // To read the header, Cassandra looks for the first live row, and gives up after too many tombstones. So insert a
    // row with the empty key, which sorts before them all. No record has that key, so the write does no harm even if it
    // arrives late.
    let front = Query::PutFront.with((&*name.0, Vec::<u8>::new()));
    cql.conditional(&[front])
        .await
        .or(Err(StoreError::NotCommitted))?;
    header(cql, name).await
}

/// Replaces the partition's version, so that no commit that is conditional on `header`'s version can apply from now on.
/// Returns the new version, or `None` if the partition had another version already.
pub(crate) async fn fence(cql: &Cql, name: &RealmId, header: &Header) -> Result<Option<i64>> {
    let version = cql.unique()?;
    let is_applied = cql.conditional(&[header.fence(name, Some(version))]).await;
    Ok(is_applied.or(Err(StoreError::NotCommitted))?.then_some(version))
}

/// Reads a record's value from the table `control`. For a workspace's totals, the table `names` may hold a newer value,
/// which this ignores.
pub(crate) async fn stored_value(cql: &Cql, name: &RealmId, key: &[u8]) -> Result<Option<Bytes>> {
    let row: Option<(Bytes,)> = cql.row(Query::Get.with((&*name.0, stored_key(key)))).await?;
    Ok(row.map(|(value,)| value))
}
