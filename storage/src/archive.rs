//! The contents of any [`Store`](crate::Store) as a sequence of chunks, independent of protocol and store. [`dump()`]
//! writes them and [`Loader`] reads them into an empty store, which may be of another kind. They hold the control
//! records, the directory, the streams with their highest numbers, and each realm's usage.
//! [`dump_since`] writes one realm, or only what has changed.
//!
//! A chunk is a CBOR sequence of items. Each item is a number that gives its type, followed by its fields.
//!
//! | Type | Fields |
//! | --- | --- |
//! | 0 | lowest sequence number for new records; in an increment, 0 ends a run of control records or directory entries |
//! | 1, control record | partition, key, value |
//! | 2, directory entry | kind, name, owner, value |
//! | 3, stream record | sequence number, budget bytes, stream kind, stream key, id, payload |
//! | 4, head of a stream whose newest record is deleted | sequence number, stream kind, stream key |
//! | 5, usage | bytes, realm |

mod batch;
mod contents;
pub(crate) mod dump;
mod floors;
pub mod frames;
mod increment;
mod interpreter;
mod load;
pub(crate) mod state;
#[cfg(test)]
mod tests;

pub use contents::{Contents, contents};
pub use dump::{CHUNK_BYTES, Scope, Selection, Source, dump, dump_since};
pub use increment::{Merge, Tracker};
pub use interpreter::{Independent, Interpreter, Promise, Rules};
pub use load::{Loader, check, each_item};
pub use state::State;

use crate::control::DirectoryKind;
use crate::stream::{Append, Delete, Kind, Part, Stream};
use bytes::Bytes;
use drover_wire::cbor::{Reader, Writer};
use drover_wire::id::Hash;
use std::io;

/// The largest size of a chunk.
pub const CHUNK_BYTES_MAX: u64 = 32 << 20;

/// The number that begins each type of [`Item`] in a chunk.
mod tag {
    pub(super) const FIRST_SEQ: u64 = 0;
    pub(super) const CONTROL: u64 = 1;
    pub(super) const NAME: u64 = 2;
    pub(super) const RECORD: u64 = 3;
    pub(super) const HEAD: u64 = 4;
    pub(super) const USAGE: u64 = 5;
}

/// One item of a chunk.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Item<'a> {
    /// The source store's [`crate::Store::first_seq`]: the lowest number that it gives to a new record.
    FirstSeq(u64),
    /// A control record.
    Control {
        /// The [`crate::Partition::name`].
        partition: &'a str,
        /// The record's key.
        key: &'a [u8],
        /// The record's value.
        value: &'a [u8],
    },
    /// An entry of the directory.
    Name {
        /// The kind of name.
        kind: DirectoryKind,
        /// The name.
        name: &'a [u8],
        /// The [`crate::Partition::name`] of its owner.
        owner: &'a str,
        /// The entry's value.
        value: &'a [u8],
    },
    /// A record of a stream, with the fields of [`crate::stream::Append`].
    #[expect(missing_docs)]
    Record {
        stream: Stream,
        seq: u64,
        id: Hash,
        budget_bytes: u32,
        bytes: &'a [u8],
    },
    /// The highest sequence number that a stream has used. It is archived only if the record with that number has been
    /// deleted.
    Head(Stream, u64),
    /// A realm's name, and the bytes that it holds in its streams ([`crate::Store::usage`]).
    Usage(&'a str, u64),
}

impl<'a> Item<'a> {
    /// Appends the item to a chunk.
    pub fn write(self, out: &mut Vec<u8>) {
        // Every item is encoded as its numbers, the tag first, followed by its byte strings.
        let (numbers, strings): (&[u64], &[&[u8]]) = match &self {
            Self::FirstSeq(seq) => (&[tag::FIRST_SEQ, *seq], &[]),
            Self::Control {
                partition,
                key,
                value,
            } => (&[tag::CONTROL], &[partition.as_bytes(), key, value]),
            Self::Name {
                kind,
                name,
                owner,
                value,
            } => (&[tag::NAME, *kind as u64], &[name, owner.as_bytes(), value]),
            Self::Record {
                stream,
                seq,
                id,
                budget_bytes,
                bytes,
            } => (
                &[tag::RECORD, *seq, (*budget_bytes).into(), stream.kind.0.into()],
                &[&stream.key, &id.0, bytes],
            ),
            Self::Head(stream, seq) => (&[tag::HEAD, *seq, stream.kind.0.into()], &[&stream.key]),
            Self::Usage(realm, bytes) => (&[tag::USAGE, *bytes], &[realm.as_bytes()]),
        };

        let mut writer = Writer::new(out);
        for number in numbers {
            writer.uint(*number);
        }
        for string in strings {
            writer.bytes(string);
        }
    }

    /// Adds a [`Self::Record`] or a [`Self::Head`] to `part`, for [`crate::Store::append`], and ignores other items.
    /// `chunk` is the buffer that the item was read from; the record's payload becomes a slice of it.
    ///
    /// # Panics
    /// If a record does not lie in `chunk`.
    pub fn add_to(self, part: &mut Part, chunk: &Bytes) {
        match self {
            Self::Record {
                stream,
                seq,
                id,
                budget_bytes,
                bytes,
            } => part.appends.push(Append {
                stream,
                seq,
                id,
                bytes: chunk.slice_ref(bytes),
                budget_bytes,
            }),
            // A deletion raises the stream's head to the deleted number, even if no record has it. None does here,
            // since a head is archived only when its record is gone.
            Self::Head(stream, seq) => part.deletes.push(Delete::Range(stream, seq..=seq)),
            _ => {}
        }
    }

    /// The next item of a chunk; `None` if it is malformed.
    pub fn read(r: &mut Reader<'a>) -> Option<Self> {
        let text = |r: &mut Reader<'a>| std::str::from_utf8(r.bytes().ok()?).ok();
        let stream = |r: &mut Reader<'a>| {
            // Kind 0 is reserved, so no archived stream has it.
            let kind = Kind(r.uint().ok()?.try_into().ok().filter(|kind| *kind > 0)?);
            Some(Stream {
                kind,
                key: *r.fixed().ok()?,
            })
        };

        let item_tag = r.uint().ok()?;
        if item_tag == tag::CONTROL {
            return Some(Self::Control {
                partition: text(r)?,
                key: r.bytes().ok()?,
                value: r.bytes().ok()?,
            });
        }

        // All remaining types of item have a number after their tag.
        let number = r.uint().ok()?;
        Some(match item_tag {
            tag::FIRST_SEQ => Self::FirstSeq(number),
            tag::NAME => Self::Name {
                kind: DirectoryKind::ALL
                    .into_iter()
                    .find(|kind| *kind as u64 == number)?,
                name: r.bytes().ok()?,
                owner: text(r)?,
                value: r.bytes().ok()?,
            },
            tag::RECORD => Self::Record {
                seq: number,
                budget_bytes: r.u32().ok()?,
                stream: stream(r)?,
                id: Hash(*r.fixed().ok()?),
                bytes: r.bytes().ok()?,
            },
            tag::HEAD => Self::Head(stream(r)?, number),
            tag::USAGE => Self::Usage(text(r)?, number),
            _ => return None,
        })
    }
}

/// [`crate::wait`] with an I/O error that names the cause.
fn wait_io<T: Send + 'static>(
    store: &dyn crate::Store,
    request: impl FnOnce(crate::Done<T>),
) -> io::Result<T> {
    crate::wait(request).map_err(|error| io_error(store, error))
}

/// The I/O error for a failed request. Its kind is [`io::ErrorKind::InvalidData`] only for damage.
fn io_error(store: &dyn crate::Store, error: crate::StoreError) -> io::Error {
    match error {
        crate::StoreError::Damaged => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => io::Error::other(error.explain(store)),
    }
}
