//! Writes the chunks of an archive into an empty store, through its ordinary requests. A chunk's control records and
//! directory names are committed in small batches by partition, many at once, and then its log items in one append.
//! Loading is not atomic: a failure leaves what was written so far.

use super::batch::wait_all;
use super::{Item, wait_io};
use crate::control::{ControlBatch, DirectoryKey, Outcome, Write};
use crate::stream::Part;
use crate::{Generation, Partition, RealmId, Store};
use bytes::Bytes;
use drover_wire::cbor::Reader;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

/// The most items in one control commit. It and [`COMMIT_BYTES`], the most bytes of values, are well below a database's
/// limits. A value above `COMMIT_BYTES` gets a commit of its own.
const COMMIT_ITEMS: usize = 256;
const COMMIT_BYTES: usize = 128 << 10;
/// The most commits that are in flight at once. The embedded store syncs them together, and a database works on them in
/// parallel.
const COMMITS_AT_ONCE: usize = 128;

/// Visits the items of a chunk.
///
/// # Errors
/// If the chunk is malformed, and those of `visit`.
pub fn each_item<'a>(chunk: &'a [u8], mut visit: impl FnMut(Item<'a>) -> io::Result<()>) -> io::Result<()> {
    let mut reader = Reader::new(chunk);
    while !reader.rest().is_empty() {
        visit(Item::read(&mut reader).ok_or(ErrorKind::InvalidData)?)?;
    }
    Ok(())
}

/// Whether a chunk is well-formed.
pub fn check(chunk: &[u8]) -> bool {
    each_item(chunk, |_| Ok(())).is_ok()
}

/// Sorts a chunk's control records and names into commits that keep to [`COMMIT_ITEMS`] and [`COMMIT_BYTES`].
#[derive(Default)]
struct Commits<'a> {
    /// The batches that are full, each with the name of its partition.
    full: Vec<(&'a str, ControlBatch)>,
    /// For each partition, the batch that is being filled and the bytes of its values.
    open: BTreeMap<&'a str, (ControlBatch, usize)>,
}

impl<'a> Commits<'a> {
    /// Returns the partition's open batch, or a new one if an item with a value of this size would not fit. The size is
    /// counted already, so the caller must add exactly that item.
    fn batch_for(&mut self, partition: &'a str, value_bytes: usize) -> &mut ControlBatch {
        let (batch, bytes) = self.open.entry(partition).or_default();
        let items = batch.writes.len() + batch.directory.len();
        if items == COMMIT_ITEMS || (items > 0 && *bytes + value_bytes > COMMIT_BYTES) {
            *bytes = 0;
            self.full.push((partition, std::mem::take(batch)));
        }

        *bytes += value_bytes;
        batch
    }

    /// All batches, the full ones first.
    fn finish(mut self) -> Vec<(&'a str, ControlBatch)> {
        let rest = self.open.into_iter().map(|(name, (batch, _))| (name, batch));
        self.full.extend(rest);
        self.full
    }
}

/// Loads the chunks of a [`dump`](super::dump()), in order.
pub struct Loader<'a> {
    store: &'a dyn Store,
    first_seq: u64,
}

impl<'a> Loader<'a> {
    /// A loader into an empty store.
    pub fn new(store: &'a dyn Store) -> Self {
        Self { store, first_seq: 1 }
    }

    /// The [`Store::first_seq`] of the store that was dumped.
    pub fn first_seq(&self) -> u64 {
        self.first_seq
    }

    /// Makes one chunk durable.
    ///
    /// # Errors
    /// If the chunk is malformed or the store fails.
    pub fn load(&mut self, chunk: &Bytes) -> io::Result<()> {
        let part = |realm: &str| Part::new(RealmId(realm.into()), Generation::FIRST);
        // The archive does not say which realm a stream belongs to, and a stream's name is unique in the whole store.
        // So all records go into one part under a made-up realm. That part sets no usage, so the name does not matter.
        let mut parts = vec![part("import")];
        let mut commits = Commits::default();
        // Values are copied, because a store may keep a value, and a slice would keep the whole chunk in memory.
        let copied = |value: &[u8]| Some(Bytes::copy_from_slice(value));
        each_item(chunk, |item| {
            match item {
                // The source's lowest number for new records is not stored here, only kept for `Loader::first_seq`.
                Item::FirstSeq(seq) => self.first_seq = seq,
                Item::Record { .. } | Item::Head(..) => item.add_to(&mut parts[0], chunk),
                Item::Usage(realm, bytes) => parts.push(Part {
                    usage: Some(bytes),
                    ..part(realm)
                }),
                Item::Control {
                    partition,
                    key,
                    value,
                } => {
                    let write = Write {
                        key: key.to_vec(),
                        value: copied(value),
                    };
                    commits.batch_for(partition, value.len()).writes.push(write);
                }
                Item::Name {
                    kind,
                    name,
                    owner,
                    value,
                } => {
                    let key = DirectoryKey {
                        kind,
                        name: name.to_vec(),
                    };
                    let batch = commits.batch_for(owner, value.len());
                    batch.directory.push((key, copied(value)));
                }
            }
            Ok(())
        })?;

        self.commit(commits.finish())?;

        parts.retain(|part| !part.is_empty());
        if parts.is_empty() {
            return Ok(());
        }
        wait_io(self.store, |done| {
            self.store
                .append(parts, Box::new(|outcomes| done(outcomes.into_iter().collect())))
        })
    }

    fn commit(&self, commits: Vec<(&str, ControlBatch)>) -> io::Result<()> {
        let mut commits = commits.into_iter();
        while !commits.as_slice().is_empty() {
            let some = commits.by_ref().take(COMMITS_AT_ONCE);
            let outcomes = wait_all(self.store, some, |(name, batch), done| {
                let partition = Partition::from_name(RealmId(name.into()));
                self.store.commit(partition, Generation::FIRST, batch, done);
            })?;
            if outcomes.contains(&Outcome::Refused) {
                return Err(io::Error::other("the store refused a record: it is not empty"));
            }
        }
        Ok(())
    }
}
