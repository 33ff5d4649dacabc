//! Finds which numbers a stream holds without reading its entries, so that an increment of a backup does not cost more
//! as the stream's history grows.

use super::SegmentLog;
use super::ranges::Ranges;
use super::reader::Reader;
use crate::StoreError;
use crate::log::internal::Outline;
use crate::stream::Stream;
use drover_wire::id::Hash;

impl SegmentLog {
    /// Tells this log from those that may give its numbers to other records: an imported one has another id, and a
    /// copied or repaired one has another first number.
    pub(super) fn origin(&self) -> Hash {
        Hash::of(&[&self.core.store, &self.first_seq().to_le_bytes()])
    }
}

impl Reader {
    /// The outline of a stream's records up to the number `last`. `origin` is [`SegmentLog::origin`].
    pub(super) fn outline(&self, origin: &Hash, stream: Stream, last: u64) -> Result<Outline, StoreError> {
        let all = self.runs(stream)?;
        let wanted = all.as_slice().iter().take_while(|(from, _)| *from <= last);
        let runs = Vec::from_iter(wanted.map(|&(from, to)| from..=to.min(last)));

        let newest = match runs.last() {
            Some(run) => self.index(stream, *run.end(), 1)?.pop(),
            None => None,
        };
        Ok(Outline {
            runs,
            newest,
            // A stream that was reset has a new key in the log.
            origin: Hash::of(&[&origin.0, &[stream.kind.0], &stream.key]),
        })
    }

    /// The numbers of the stream's records that are not deleted.
    fn runs(&self, stream: Stream) -> Result<Ranges, StoreError> {
        let mut written = Ranges::default();
        let mut deleted = Ranges::default();
        let rows = self.with_route(stream, |route, view| {
            deleted.add_all(&route.deleted);
            for hot in &view.hot {
                for entry in hot.held.streams.get(&stream).into_iter().flatten() {
                    written.add(entry.seq, entry.seq);
                }
                if let Some(ranges) = hot.held.deletes.get(&stream) {
                    deleted.add_all(ranges);
                }
            }
            route.rows.clone()
        })?;

        for (segment, row) in rows {
            let has_gaps = row.last - row.first >= u64::from(row.count);
            if has_gaps {
                for entry in segment.read_index(|index| row.entries(index, 0, row.blocks()))? {
                    written.add(entry.seq, entry.seq);
                }
            } else {
                written.add(row.first, row.last);
            }
        }

        let mut live = Ranges::default();
        for &(first, last) in written.as_slice() {
            for (from, to) in deleted.gaps(first, last) {
                live.add(from, to);
            }
        }
        Ok(live)
    }
}
