//! Sorts the items of an archive by tenant. They wait in a scratch file, since a stream may come before or after the
//! record that names its owner. Memory holds only where each tenant's items lie.

use crate::backup::relay_watch::WatchedFile;
use crate::server::transfer::Tenant;
use drover_engine::trueseal::blocking::FLOOR_REALM;
use drover_engine::weald::removal::DELETING;
use drover_engine::weald::tenant::ArchivedTenantPolicy;
use drover_engine::weald::transfer::{SALT, UNFINISHED, partition_named, streams_of};
use drover_engine::weald::workspace_name;
use drover_engine::{skald, trueseal};
use drover_storage::RealmId;
use drover_storage::archive::{Item, frames};
use drover_storage::control::DirectoryKind;
use drover_storage::stream::{Kind, Stream};
use drover_wire::cbor::Reader;
use drover_wire::trueseal::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;

/// An [`Extent`] stops growing once it has reached this size, so it exceeds the size by one item at most.
const EXTENT_BYTES: u32 = 128 << 10;
/// The most queues that `Sorter::origin` lists to identify a Skald namespace. That is enough for all members that a
/// namespace may have.
const QUEUES_MAX: usize = 4200;

/// Consecutive items in the scratch file.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    offset: u64,
    pub(super) bytes: u32,
}

/// The items of a workspace or a namespace that have been found so far.
#[derive(Default)]
struct TenantExtents {
    records: Vec<Extent>,
    names: Vec<Extent>,
    streams: Vec<Stream>,
    /// Where the record with a workspace's salt is. The salt identifies the workspace when an import is resumed.
    salt: Option<Extent>,
    /// Whether the archive has the namespace's header record or the realm's directory entry, which shows that the
    /// tenant exists.
    exists: bool,
    /// Whether the tenant was being added or deleted when the archive was written.
    is_partial: bool,
}

impl TenantExtents {
    /// Notes where a control record lies, and what it says about the tenant.
    fn note_record(&mut self, partition: &str, key: &[u8], value: &[u8], extent: Extent) {
        append(&mut self.records, extent);

        if workspace_name(partition).is_some() {
            // This record marks a workspace that was still being imported.
            self.is_partial |= key == UNFINISHED;
            // The salt is in the main partition, which is the one with an empty `part`.
            if key == SALT && partition_named(partition).is_some_and(|it| it.part.is_empty()) {
                self.salt = Some(extent);
            }
        } else {
            // The tenant is a Skald namespace. Its header shows that it exists, and other records name its queues.
            self.exists |= key == skald::HEADER_KEY;
            if let Some(key) = skald::queue_of(key, value) {
                self.streams.push(Stream {
                    kind: Kind::QUEUE,
                    key,
                });
            }
        }
    }

    /// Notes where a directory entry lies, and what it says about the tenant.
    fn note_name(&mut self, kind: DirectoryKind, name: &[u8], value: &[u8], extent: Extent) {
        append(&mut self.names, extent);

        if kind == DirectoryKind::Realm {
            self.exists = true;
            self.is_partial |= value == DELETING;
        } else if kind == DirectoryKind::Group
            && let Ok(group) = name.try_into()
        {
            self.streams.extend(streams_of(group));
        }
    }
}

/// The items of one tenant.
pub(super) struct Items {
    pub(super) realm: RealmId,
    pub(super) names: Vec<Extent>,
    /// All of the tenant's extents, beginning with those of its directory entries (`names`).
    pub(super) all: Vec<Extent>,
}

impl Items {
    pub(super) fn bytes(&self) -> u64 {
        self.all.iter().map(|extent| u64::from(extent.bytes)).sum()
    }
}

/// Consecutive items of one stream.
struct StreamExtent {
    stream: Stream,
    extent: Extent,
}

/// Writes an archive's items to a scratch file, and notes where in that file each tenant's items are.
pub(super) struct Sorter<'a> {
    file: BufWriter<WatchedFile<'a>>,
    bytes: u64,
    /// The workspaces that `--replace-workspace` selects. An empty set means that the import takes all tenants.
    wanted: BTreeSet<RealmId>,
    /// The state and the limits that those workspaces have in the source.
    pub(super) tenant_policy: BTreeMap<RealmId, ArchivedTenantPolicy>,
    realms: BTreeMap<RealmId, TenantExtents>,
    streams: Vec<StreamExtent>,
    unfinished_inboxes: BTreeSet<Stream>,
    first_seq: u64,
    /// The highest TrueSeal blob id that the exported relay has assigned.
    inbox_floor: Option<u64>,
    /// The hash of all items, which identifies the source.
    hash: blake3::Hasher,
    /// Whether the source has data of the federation hub.
    pub(super) has_hub: bool,
}

impl Extent {
    /// Whether `next` begins where this extent ends, and this one may still grow.
    fn can_absorb(self, next: Self) -> bool {
        self.offset + u64::from(self.bytes) == next.offset && self.bytes < EXTENT_BYTES
    }
}

/// Adds `next` to a list, as a part of the last extent if possible.
fn append(extents: &mut Vec<Extent>, next: Extent) {
    match extents.last_mut() {
        Some(last) if last.can_absorb(next) => last.bytes += next.bytes,
        _ => extents.push(next),
    }
}

impl Drop for Sorter<'_> {
    fn drop(&mut self) {
        self.file.get_ref().discard();
    }
}

impl<'a> Sorter<'a> {
    pub(super) fn new(scratch: WatchedFile<'a>, wanted: BTreeSet<RealmId>) -> Self {
        Self {
            file: BufWriter::with_capacity(256 << 10, scratch),
            bytes: 0,
            tenant_policy: wanted
                .iter()
                .map(|realm| (realm.clone(), ArchivedTenantPolicy::default()))
                .collect(),
            wanted,
            realms: BTreeMap::new(),
            streams: Vec::new(),
            unfinished_inboxes: BTreeSet::new(),
            first_seq: 1,
            inbox_floor: None,
            hash: blake3::Hasher::new(),
            has_hub: false,
        }
    }

    pub(super) fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.hash.update(chunk);
        let mut reader = Reader::new(chunk);
        while !reader.rest().is_empty() {
            let rest = reader.rest();
            let item = Item::read(&mut reader).ok_or(io::ErrorKind::InvalidData)?;
            let encoded = &rest[..rest.len() - reader.rest().len()];
            let extent = Extent {
                offset: self.bytes,
                bytes: encoded.len() as u32,
            };
            let is_needed = self.note(item, extent);
            if is_needed {
                self.bytes += encoded.len() as u64;
                self.file.write_all(encoded)?;
            }
        }
        Ok(())
    }

    /// Takes note of an item that would lie at `extent` in the scratch file. Returns whether it has to be written there.
    fn note(&mut self, item: Item<'_>, extent: Extent) -> bool {
        match item {
            Item::FirstSeq(seq) => {
                self.first_seq = seq;
                false
            }
            // The head of the floor stream is at least the highest blob id of any inbox that has been removed.
            Item::Head(stream, seq) if Some(stream) == Kind::INBOX.floor() => {
                self.raise_inbox_floor(seq);
                false
            }
            // This record marks an inbox that was still being imported when the archive was written.
            Item::Record { stream, seq, id, .. }
                if stream.kind == Kind::INBOX && (seq, id) == trueseal::transfer::UNFINISHED =>
            {
                self.unfinished_inboxes.insert(stream);
                false
            }
            // A stream's owner may come later in the archive, so every stream is kept.
            Item::Record { stream, seq, .. } | Item::Head(stream, seq) => {
                self.note_stream_item(stream, seq, extent);
                true
            }
            Item::Control {
                partition,
                key,
                value,
            } => {
                let Some(tenant) = self.tenant_of(partition) else {
                    return false;
                };
                tenant.note_record(partition, key, value, extent);

                // Only the main partition has the realm's own name.
                if let Some(tenant_policy) = self.tenant_policy.get_mut(&RealmId(partition.into())) {
                    tenant_policy.note(key, value);
                }
                true
            }
            Item::Name {
                kind,
                name,
                owner,
                value,
            } => {
                let Some(tenant) = self.tenant_of(owner) else {
                    return false;
                };
                tenant.note_name(kind, name, value, extent);
                true
            }
            _ => false,
        }
    }

    fn raise_inbox_floor(&mut self, blob_id: u64) {
        self.inbox_floor = self.inbox_floor.max(Some(blob_id));
    }

    /// Notes where a record or the head of a stream lies.
    fn note_stream_item(&mut self, stream: Stream, seq: u64, extent: Extent) {
        if stream.kind == Kind::INBOX {
            self.raise_inbox_floor(seq);
        }

        match self.streams.last_mut() {
            Some(last) if last.stream == stream && last.extent.can_absorb(extent) => {
                last.extent.bytes += extent.bytes;
            }
            _ => self.streams.push(StreamExtent { stream, extent }),
        }
    }

    /// The entry of the workspace or namespace that owns `partition`, created if necessary. `None` if the owner is
    /// another kind of realm, or is not selected for the import. Also notes whether the partition is the federation
    /// hub's.
    fn tenant_of(&mut self, partition: &str) -> Option<&mut TenantExtents> {
        self.has_hub |= partition.starts_with(drover_storage::cluster::HUB_REALM);
        let realm = partition_named(partition).map_or_else(|| RealmId(partition.into()), |it| it.realm);
        let is_wanted = matches!(Tenant::of(&realm), Some(Tenant::Workspace | Tenant::Namespace))
            && (self.wanted.is_empty() || self.wanted.contains(&realm));
        is_wanted.then(|| self.realms.entry(realm).or_default())
    }

    /// Ends the sorting and flushes the scratch file. It must be called before the tenants are listed or their extents
    /// are read.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.streams
            .sort_unstable_by_key(|it| (it.stream, it.extent.offset));
        self.file.flush()
    }

    /// Identifies the import: a hash of the source's items and of the choice of workspaces.
    pub(super) fn identity(&self) -> blake3::Hash {
        self.hash
            .clone()
            .update(format!("{:?}", self.wanted).as_bytes())
            .finalize()
    }

    /// Whether this workspace or namespace is among [`Self::tenants`].
    pub(super) fn has(&self, realm: &RealmId) -> bool {
        self.realms
            .get(realm)
            .is_some_and(|found| found.exists && !found.is_partial)
    }

    /// The workspaces that were being added or deleted when the archive was written.
    pub(super) fn partial(&self) -> impl Iterator<Item = &RealmId> {
        self.realms
            .iter()
            .filter(|(_, found)| found.is_partial)
            .map(|(realm, _)| realm)
    }

    fn extents(&self, stream: Stream) -> impl Iterator<Item = Extent> {
        let rest = &self.streams[self.streams.partition_point(|it| it.stream < stream)..];
        rest.iter()
            .take_while(move |it| it.stream == stream)
            .map(|it| it.extent)
    }

    /// The tenants that can be added: first the workspaces and namespaces, then the inboxes. A workspace or namespace
    /// counts only if the archive shows that it exists and was not being added or deleted.
    pub(super) fn tenants(&self) -> impl Iterator<Item = Items> {
        let realms = self
            .realms
            .iter()
            .filter(|(realm, _)| self.has(realm))
            .map(|(realm, found)| {
                // The set puts the streams in order, and yields each only once.
                let streams = BTreeSet::from_iter(&found.streams)
                    .into_iter()
                    .flat_map(|stream| self.extents(*stream));
                Items {
                    realm: realm.clone(),
                    names: found.names.clone(),
                    all: found
                        .names
                        .iter()
                        .chain(&found.records)
                        .copied()
                        .chain(streams)
                        .collect(),
                }
            });

        // A TrueSeal inbox consists of a single stream. So the extents are grouped by stream, and each group that
        // belongs to an inbox is one tenant. Inboxes whose import had not finished are left out, and so are all inboxes
        // if only chosen workspaces are imported.
        let inboxes = self.streams.chunk_by(|a, b| a.stream == b.stream).filter(|run| {
            let stream = run[0].stream;
            stream.kind == Kind::INBOX && self.wanted.is_empty() && !self.unfinished_inboxes.contains(&stream)
        });
        realms.chain(inboxes.map(|run| Items {
            realm: trueseal::transfer::realm_of(Key(run[0].stream.key)),
            names: Vec::new(),
            all: run.iter().map(|it| it.extent).collect(),
        }))
    }

    /// Reads an extent from the scratch file, and appends it to `out` as a length-prefixed frame. The data of an import
    /// step, as the relay receives it, is a sequence of such frames.
    pub(super) fn read(&self, extent: Extent, out: &mut Vec<u8>) -> io::Result<()> {
        let mut chunk = vec![0; extent.bytes as usize];
        self.file
            .get_ref()
            .file()
            .read_exact_at(&mut chunk, extent.offset)?;
        frames::write(out, &chunk)
    }

    /// Returns the data that identifies a tenant: a workspace's salt, or the keys of a namespace's queues. When an
    /// interrupted import is repeated, the relay recognises by it the tenants that it has already added.
    pub(super) fn origin(&self, realm: &RealmId) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        match (self.realms.get(realm), Tenant::of(realm)) {
            (Some(found), Some(Tenant::Namespace)) => {
                let queues = BTreeSet::from_iter(&found.streams).into_iter().take(QUEUES_MAX);
                out = frames::of(queues.map(|queue| Item::Head(*queue, 0)));
            }
            (Some(TenantExtents { salt: Some(salt), .. }), _) => self.read(*salt, &mut out)?,
            _ => {}
        }
        Ok(out)
    }

    /// The frame that begins each tenant's data. It carries the exported store's first sequence number.
    pub(super) fn preamble(&self) -> Vec<u8> {
        frames::of([Item::FirstSeq(self.first_seq)])
    }

    /// Returns the realm and the data of the import step that raises the *floor* of the TrueSeal inboxes. The relay
    /// assigns new blob ids above that floor, and the step raises it to the source's highest blob id. Returns `None` if
    /// the source has no blob id, or if only chosen workspaces are imported.
    pub(super) fn floor(&self) -> Option<(RealmId, Vec<u8>)> {
        // An import of chosen workspaces takes no inboxes.
        if !self.wanted.is_empty() {
            return None;
        }
        let head = Item::Head(Kind::INBOX.floor()?, self.inbox_floor?);
        Some((RealmId(FLOOR_REALM.into()), frames::of([head])))
    }
}
