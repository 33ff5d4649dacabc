//! Converts envelopes as they are read. They make up most of a file, so they do not pass through the external sort as
//! the other rows do. Instead, one batch at a time is sorted in memory and written to the spool, the scratch file for
//! the output. Only one small [`Span`] for each stretch of consecutive sequence numbers goes through the external sort.

use super::schema::{Id, Place, Row};
use crate::error::Result;
use crate::spool::{EXTENT_BYTES, Spool};
use drover_engine::weald::import;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::{CT_BYTES_MAX, Envelope};
use std::ops::Range;

/// How many bytes of converted envelopes a [`Batch`] collects in memory before it is sorted and written out. The last
/// envelope may take it past this size.
const BATCH_BYTES: usize = 2 << 20;

/// Describes envelopes of one group that have consecutive sequence numbers and lie next to each other in the spool, the
/// scratch file for the output.
pub(super) struct Span {
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    /// Which row of the source table held the last envelope, for error messages.
    pub(super) last_place: Place,
    pub(super) ct_bytes: u64,
    /// The byte range of the spool's file that holds the converted envelopes.
    pub(super) extent: Range<u64>,
}

impl Span {
    pub(super) fn encode(&self) -> [[u8; 8]; 6] {
        let Range { start, end } = self.extent;
        let row = self.last_place.number;
        [self.first_seq, self.last_seq, row, self.ct_bytes, start, end].map(u64::to_be_bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let [first_seq, last_seq, number, ct_bytes, start, end] =
            std::array::from_fn(|at| u64::from_be_bytes(bytes.as_chunks().0[at]));
        Self {
            first_seq,
            last_seq,
            last_place: place(number),
            ct_bytes,
            extent: start..end,
        }
    }
}

fn place(number: u64) -> Place {
    Place {
        id: Id::Envelope,
        number,
    }
}

/// Describes one envelope of a `Batch`: what it is sorted by, and where its converted item lies in `Batch::items`.
struct Entry {
    /// The group's id in big-endian halves, which compare faster than bytes.
    group: [u128; 2],
    seq: u64,
    row: u64,
    ct_bytes: u32,
    item: Range<u32>,
}

/// Converted envelopes that are not ordered yet.
#[derive(Default)]
pub(super) struct Batch {
    items: Vec<u8>,
    entries: Vec<Entry>,
    encoded: Vec<u8>,
}

impl Batch {
    /// Checks a row of the envelope table, converts it and adds it to the batch. Returns the envelope's hash.
    pub(super) fn push(&mut self, row: &Row<'_>) -> Result<Hash> {
        // The columns are read by position, which avoids looking up their names again for each row.
        let [group, hash, v, enc, epoch, seq, ts, ct] = std::array::from_fn(|at| at);
        let envelope = Envelope {
            hash: Hash(row.fixed(hash)?),
            group: GroupId(row.fixed(group)?),
            v: row.number(v)?,
            enc: row.number(enc)?,
            // `wealdrelay` cast the epoch and the time from `u64` to `i64` to store them, which `cast` undoes.
            epoch: row.cast(epoch)?,
            seq: row.number(seq)?,
            ts_ms: row.cast(ts)?,
            ct: &row.bytes(ct, CT_BYTES_MAX)?,
        };
        row.place.require(
            envelope.content_hash() == envelope.hash,
            "hash is not that of the envelope",
        )?;
        row.place.require(envelope.enc <= 1, "enc is neither 0 nor 1")?;

        if self.items.capacity() == 0 {
            // The last envelope takes the batch past `BATCH_BYTES`. The margin usually saves a reallocation for it,
            // and its exact size does not matter.
            self.items.reserve(BATCH_BYTES + EXTENT_BYTES as usize);
        }
        let start = self.items.len() as u32;
        self.encoded.clear();
        envelope.encode(&mut self.encoded);
        import::envelope(&envelope, &self.encoded).write(&mut self.items);
        self.entries.push(Entry {
            group: std::array::from_fn(|at| u128::from_be_bytes(envelope.group.0.as_chunks().0[at])),
            seq: envelope.seq,
            row: row.place.number,
            ct_bytes: envelope.ct.len() as u32,
            item: start..self.items.len() as u32,
        });
        Ok(envelope.hash)
    }

    pub(super) fn is_full(&self) -> bool {
        self.items.len() >= BATCH_BYTES
    }

    /// Sorts the batch by group and sequence number, and moves it to `spool`. For each [`Span`] of consecutive
    /// envelopes, calls `visit` with the group's id, the source row of the first envelope, and the span. The span
    /// holds the source row of the last one, so that an error about either sequence number can name its row.
    pub(super) fn drain(
        &mut self,
        spool: &mut Spool,
        mut visit: impl FnMut(&[u8], Place, Span) -> Result<()>,
    ) -> Result<()> {
        self.entries.sort_unstable_by_key(|it| (it.group, it.seq, it.row));
        let mut entries = self.entries.drain(..).peekable();
        while let Some(first) = entries.next() {
            let mut keep =
                |Range { start, end }: Range<u32>| spool.keep(&self.items[start as usize..end as usize]);
            let mut span = Span {
                first_seq: first.seq,
                last_seq: first.seq,
                last_place: place(first.row),
                ct_bytes: first.ct_bytes.into(),
                extent: keep(first.item),
            };
            while span.extent.end - span.extent.start < EXTENT_BYTES
                && let Some(next) =
                    entries.next_if(|it| (it.group, it.seq) == (first.group, span.last_seq + 1))
            {
                span.last_seq = next.seq;
                span.last_place = place(next.row);
                span.ct_bytes += u64::from(next.ct_bytes);
                span.extent.end = keep(next.item).end;
            }

            let group_id = first.group.map(u128::to_be_bytes);
            visit(group_id.as_flattened(), place(first.row), span)?;
        }
        self.items.clear();
        Ok(())
    }
}
