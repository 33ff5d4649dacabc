//! The partitions of the table `records`, and the key under which a stream is stored.

use drover_storage::stream::{Kind, Stream};
use std::ops::RangeInclusive;

/// The 33 bytes that identify a stream in partition keys: one byte for its kind, then its 32-byte key.
pub(crate) type Name = [u8; 33];

pub(crate) fn name(stream: Stream) -> Name {
    let mut name = [stream.kind.0; 33];
    name[1..].copy_from_slice(&stream.key);
    name
}

/// The inverse of [`name`].
pub(crate) fn stream(name: &[u8]) -> Option<Stream> {
    let (kind, key) = name.split_first()?;
    Some(Stream {
        kind: Kind(*kind),
        key: key.try_into().ok()?,
    })
}

/// One partition of the table `records`. It holds a range of one stream's records, each in the row whose position is
/// the record's sequence number minus `first`.
#[derive(Clone, Copy)]
pub(crate) struct Bucket {
    pub(crate) id: i64,
    pub(crate) first: u64,
    /// The position of the bucket's last record, or -1 if it has none. Rows beyond it are not part of the stream.
    pub(crate) last: i32,
}

impl Bucket {
    /// The sequence number of the record at this position, which is an offset from `first`.
    pub(crate) fn seq(&self, position: i32) -> u64 {
        self.first + position as u64
    }

    /// The sequence number of the bucket's last record, or `None` if the bucket is empty.
    pub(crate) fn head(&self) -> Option<u64> {
        (self.last >= 0).then(|| self.seq(self.last))
    }

    /// The positions in this bucket of the sequence numbers `seqs`. `None` if the bucket covers none of those numbers.
    pub(crate) fn clip(&self, seqs: &RangeInclusive<u64>) -> Option<Span> {
        let from = self.first.max(*seqs.start());
        let to = self.head()?.min(*seqs.end());
        (from <= to).then(|| Span {
            first: (from - self.first) as i32,
            last: (to - self.first) as i32,
        })
    }
}

/// Consecutive positions in a bucket, including both ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: i32,
    pub(crate) last: i32,
}
