//! Sorts the items of an archive by tenant. They wait in a scratch file, since a stream may come before or after the
//! record that names its owner. Memory holds only where each tenant's items lie.

use super::watch::Paced;
use crate::server::transfer::Tenant;
use drover_engine::internal::adding::inbox::FLOOR_REALM;
use drover_engine::internal::workspace_name;
use drover_engine::weald::removal::DELETING;
use drover_engine::weald::transfer::{SALT, UNFINISHED, partition_named};
use drover_engine::{skald, trueseal};
use drover_storage::RealmId;
use drover_storage::archive::Item;
use drover_storage::control::DirectoryKind;
use drover_storage::internal::frames;
use drover_storage::stream::{Kind, Stream};
use drover_wire::cbor::Reader;
use drover_wire::trueseal::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;

/// An extent ends with the item that takes it past this size.
const EXTENT_BYTES: u32 = 128 << 10;
/// Queues that identify a namespace: those of all members that it may have.
const QUEUES_MAX: usize = 4200;

/// Consecutive items in the scratch file.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    offset: u64,
    pub(super) bytes: u32,
}

/// What a workspace or a namespace has.
#[derive(Default)]
struct Found {
    records: Vec<Extent>,
    names: Vec<Extent>,
    streams: Vec<Stream>,
    /// A workspace's salt.
    salt: Option<Extent>,
    /// It has the record or the name that says that it exists.
    exists: bool,
    /// It was being added or deleted.
    is_partial: bool,
}

/// The items of one tenant.
pub(super) struct Items {
    pub(super) realm: RealmId,
    pub(super) names: Vec<Extent>,
    /// Its names come first.
    pub(super) all: Vec<Extent>,
}

impl Items {
    pub(super) fn bytes(&self) -> u64 {
        self.all.iter().map(|extent| u64::from(extent.bytes)).sum()
    }
}

pub(super) struct Sorter<'a> {
    file: BufWriter<Paced<'a>>,
    bytes: u64,
    /// The only workspaces that are wanted, if there are any.
    wanted: BTreeSet<RealmId>,
    realms: BTreeMap<RealmId, Found>,
    streams: Vec<(Stream, Extent)>,
    unfinished_inboxes: BTreeSet<Stream>,
    first_seq: u64,
    /// The highest blob id that the source has given out.
    inbox_floor: Option<u64>,
    /// Of all items: it identifies the source.
    hash: blake3::Hasher,
    pub(super) has_hub: bool,
}

fn extend(last: Option<&mut Extent>, next: Extent) -> Option<Extent> {
    match last.filter(|last| last.offset + u64::from(last.bytes) == next.offset && last.bytes < EXTENT_BYTES)
    {
        Some(last) => {
            last.bytes += next.bytes;
            None
        }
        None => Some(next),
    }
}

impl Drop for Sorter<'_> {
    fn drop(&mut self) {
        self.file.get_ref().discard();
    }
}

impl<'a> Sorter<'a> {
    pub(super) fn new(scratch: Paced<'a>, wanted: BTreeSet<RealmId>) -> Self {
        Self {
            file: BufWriter::with_capacity(256 << 10, scratch),
            bytes: 0,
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
            if self.sort(item, extent) {
                self.bytes += encoded.len() as u64;
                self.file.write_all(encoded)?;
            }
        }
        Ok(())
    }

    /// The tenant that a partition belongs to, if it is wanted.
    fn found(&mut self, partition: &str) -> Option<&mut Found> {
        self.has_hub |= partition.starts_with(drover_storage::cluster::HUB_REALM);
        let realm = partition_named(partition).map_or_else(|| RealmId(partition.into()), |it| it.realm);
        let is_wanted = matches!(Tenant::of(&realm), Some(Tenant::Workspace | Tenant::Namespace))
            && (self.wanted.is_empty() || self.wanted.contains(&realm));
        is_wanted.then(|| self.realms.entry(realm).or_default())
    }

    /// Notes where an item will lie. Returns whether it is needed.
    fn sort(&mut self, item: Item<'_>, extent: Extent) -> bool {
        match item {
            Item::FirstSeq(seq) => self.first_seq = seq,
            Item::Head(stream, seq) if Some(stream) == Kind::INBOX.floor() => {
                self.inbox_floor = self.inbox_floor.max(Some(seq));
            }
            Item::Record { stream, seq, id, .. }
                if stream.kind == Kind::INBOX && (seq, id) == trueseal::transfer::UNFINISHED =>
            {
                self.unfinished_inboxes.insert(stream);
            }
            Item::Record { stream, seq, .. } | Item::Head(stream, seq) => {
                if stream.kind == Kind::INBOX {
                    self.inbox_floor = self.inbox_floor.max(Some(seq));
                }
                let last = self.streams.last_mut().filter(|last| last.0 == stream);
                let next = extend(last.map(|last| &mut last.1), extent);
                self.streams.extend(next.map(|next| (stream, next)));
                return true;
            }
            Item::Control {
                partition,
                key,
                value,
            } => {
                let Some(found) = self.found(partition) else {
                    return false;
                };
                if workspace_name(partition).is_some() {
                    found.is_partial |= key == UNFINISHED;
                    if key == SALT && partition_named(partition).is_some_and(|it| it.part.is_empty()) {
                        found.salt = Some(extent);
                    }
                } else {
                    found.exists |= key == skald::HEADER_KEY;
                    found
                        .streams
                        .extend(skald::queue_of(key, value).map(|key| Stream {
                            kind: Kind::QUEUE,
                            key,
                        }));
                }
                let next = extend(found.records.last_mut(), extent);
                found.records.extend(next);
                return true;
            }
            Item::Name {
                kind,
                name,
                owner,
                value,
            } => {
                let Some(found) = self.found(owner) else {
                    return false;
                };
                match (kind, name.try_into()) {
                    (DirectoryKind::Realm, _) => {
                        (found.exists, found.is_partial) = (true, found.is_partial || value == DELETING)
                    }
                    (DirectoryKind::Group, Ok(group)) => found
                        .streams
                        .extend(drover_engine::weald::transfer::streams_of(group)),
                    _ => {}
                }
                let next = extend(found.names.last_mut(), extent);
                found.names.extend(next);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Ends the sorting. The methods below may be used from now on.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.streams
            .sort_unstable_by_key(|(stream, extent)| (*stream, extent.offset));
        self.file.flush()
    }

    /// The same for the same items and the same choice of workspaces.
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
        let rest = &self.streams[self.streams.partition_point(|it| it.0 < stream)..];
        rest.iter().take_while(move |it| it.0 == stream).map(|it| it.1)
    }

    pub(super) fn tenants(&self) -> impl Iterator<Item = Items> {
        let realms = self
            .realms
            .iter()
            .filter(|(realm, _)| self.has(realm))
            .map(|(realm, found)| {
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
        let inboxes = self.streams.chunk_by(|a, b| a.0 == b.0).filter(|run| {
            run[0].0.kind == Kind::INBOX
                && self.wanted.is_empty()
                && !self.unfinished_inboxes.contains(&run[0].0)
        });
        realms.chain(inboxes.map(|run| Items {
            realm: trueseal::transfer::realm_of(Key(run[0].0.key)),
            names: Vec::new(),
            all: run.iter().map(|it| it.1).collect(),
        }))
    }

    /// Appends an extent to `out`, as a frame.
    pub(super) fn read(&self, extent: Extent, out: &mut Vec<u8>) -> io::Result<()> {
        let mut chunk = vec![0; extent.bytes as usize];
        self.file
            .get_ref()
            .file()
            .read_exact_at(&mut chunk, extent.offset)?;
        frames::write(out, &chunk)
    }

    /// The frame by which a relay can tell that a workspace or namespace came from this source.
    pub(super) fn origin(&self, realm: &RealmId) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        match (self.realms.get(realm), Tenant::of(realm)) {
            (Some(found), Some(Tenant::Namespace)) => {
                let queues = BTreeSet::from_iter(&found.streams).into_iter().take(QUEUES_MAX);
                out = frames::of(queues.map(|queue| Item::Head(*queue, 0)));
            }
            (Some(Found { salt: Some(salt), .. }), _) => self.read(*salt, &mut out)?,
            _ => {}
        }
        Ok(out)
    }

    /// The frame that each tenant begins with.
    pub(super) fn preamble(&self) -> Vec<u8> {
        frames::of([Item::FirstSeq(self.first_seq)])
    }

    /// The realm and the frame that raise the floor of the inboxes, if the source has one.
    pub(super) fn floor(&self) -> Option<(RealmId, Vec<u8>)> {
        let floor = Kind::INBOX
            .floor()
            .zip(self.inbox_floor)
            .filter(|_| self.wanted.is_empty());
        floor.map(|(stream, seq)| (RealmId(FLOOR_REALM.into()), frames::of([Item::Head(stream, seq)])))
    }
}
