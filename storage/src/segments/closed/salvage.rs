//! Finds the intact records of a damaged log, for a repair to import. It ignores the indexes and searches each segment
//! for commits, past any damage. It skips segments that a compaction replaced or left unfinished. An unsealed one
//! with a damaged header is lost. A record is kept if its commit's metadata and its own bytes pass their checksums, and no
//! readable deletion covers it; so the loss of a deletion can bring records back. The location of every record is held
//! in memory, and each workspace's usage is recomputed from them.

use super::import::{Origin, Records};
use crate::RealmId;
use crate::control::DirectoryKind;
use crate::report::OpenError;
use crate::segments::layout::disk::Disk;
use crate::segments::layout::files::Files;
use crate::segments::layout::format::{ALIGN, Commit, Entry, SEGMENT_HEAD, SegmentHead, SegmentKind};
use crate::segments::layout::manifest::{self, Manifest, State, Usage};
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::parse::{io_error, read_all, segment_paths};
use crate::segments::layout::ranges::Ranges;
use crate::stream::{Append, Kind, Stream};
use crate::zeros::is_zero;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

/// A stream's records by sequence number, each with the number of its segment and its index entry.
type Locations = BTreeMap<u64, (u64, Entry)>;

/// What to do with a compaction's output that the manifest does not list.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum UnlistedRewrites {
    /// Ignore the segment. The manifest is complete, so the compaction was interrupted, and its inputs still have the
    /// records.
    Skip,
    /// Search the unlisted output of a compaction for records. The latest changes to the manifest were lost, and one of
    /// them may have listed this output. The compaction's inputs were then deleted, and only the output has the
    /// records.
    Search,
}

/// The intact records of a log, found by reading its segments rather than their indexes.
pub(crate) struct Salvage {
    files: Arc<Files>,
    /// The location of each record.
    streams: BTreeMap<([u8; 32], Kind), Locations>,
    usage: HashMap<RealmId, Usage>,
    /// Number of damaged commits, damaged stretches and unreadable segments.
    pub(crate) lost: u64,
    pub(crate) records: u64,
    /// The old log's [`crate::segments::SegmentLog::first_seq`].
    first_seq: u64,
}

impl Salvage {
    /// Searches all segments for intact records. `control` is the control store that holds the log's manifest, and
    /// `store` is the store's id.
    ///
    /// # Errors
    /// Only if the folder cannot be listed. Damage is counted in `lost`.
    pub(crate) fn find(
        disk: Arc<dyn Disk>,
        folder: &Path,
        control: &dyn ManifestStore,
        store: &[u8; 16],
        unlisted: UnlistedRewrites,
    ) -> Result<Self, OpenError> {
        let files = Arc::new(Files::new(disk, folder));

        // If the manifest cannot be read, every segment counts as unlisted, and so none may be skipped for that reason.
        // `verify` reports the damage.
        let (list, unlisted) = match manifest::load(control) {
            Ok(list) => (list, unlisted),
            Err(_) => (Manifest::default(), UnlistedRewrites::Search),
        };
        let listed: BTreeMap<u64, State> = list.segments.into_iter().collect();
        let mut salvage = Self {
            files: files.clone(),
            streams: BTreeMap::new(),
            usage: list.usage,
            lost: 0,
            records: 0,
            first_seq: list.first_seq,
        };

        let mut deleted: HashMap<Stream, Ranges> = HashMap::new();
        for (number, path) in segment_paths(&files).map_err(|e| io_error(folder, e))? {
            let bytes = match files.disk.open(&path).and_then(|file| read_all(&*file)) {
                Ok(bytes) => bytes,
                Err(error) => {
                    tracing::error!(%error, file = %path.display(), "this segment can't be read");
                    salvage.lost += 1;
                    continue;
                }
            };

            let listed = listed.get(&number);
            let salt = match (SegmentHead::decode(&bytes), listed) {
                (Some(head), Some(State::Sealed { .. })) if head.store == *store => head.salt,
                // A writer thread appended to this segment, and it was not sealed yet.
                (Some(head), None) if head.store == *store && head.kind == SegmentKind::Written => head.salt,
                // This is the unlisted output of a compaction or an import.
                (Some(head), None) if head.store == *store && unlisted == UnlistedRewrites::Search => {
                    head.salt
                }
                // The manifest has the salt even if the header is damaged or names another store. No commit of another
                // store's segment matches that salt.
                (_, Some(State::Sealed { salt, .. })) => *salt,
                // Without the salt from the header or the manifest, no commit can be parsed, so any data after the
                // header is lost.
                (None, None) if !is_zero(bytes.get(SEGMENT_HEAD..).unwrap_or_default()) => {
                    tracing::error!(file = %path.display(), "this segment's header is damaged");
                    salvage.lost += 1;
                    continue;
                }
                // The other files are no loss: removed segments, skipped outputs of a compaction, segments of another
                // store, and files with only zeros after the header, whose creation was interrupted.
                _ => continue,
            };
            salvage.search_segment(number, &bytes, salt, &mut deleted);
        }

        // Deletions are applied last, since they can be in any segment.
        for ((key, kind), records) in &mut salvage.streams {
            let stream = Stream {
                kind: *kind,
                key: *key,
            };
            if let Some(ranges) = deleted.get(&stream) {
                records.retain(|seq, _| !ranges.contains(*seq));
            }
            salvage.records += records.len() as u64;
        }
        salvage.recompute_usage(control);
        Ok(salvage)
    }

    /// Notes the intact records and usages of one segment, and adds its deletions to `deleted`.
    fn search_segment(
        &mut self,
        number: u64,
        bytes: &[u8],
        salt: u64,
        deleted: &mut HashMap<Stream, Ranges>,
    ) {
        let mut at = SEGMENT_HEAD;
        // A stretch of unparsable bytes counts as one loss, when it ends.
        let mut is_lost = false;
        while at < bytes.len() {
            let Some((commit, is_whole)) = Commit::parse_any(bytes, at, salt) else {
                // Zeros are unused preallocated space, not a loss.
                is_lost |= !is_zero(&bytes[at..bytes.len().min(at + ALIGN)]);
                at += ALIGN;
                continue;
            };
            if is_lost {
                self.lost += 1;
                is_lost = false;
            }
            if !is_whole {
                self.lost += 1;
            }

            // `parse_any` has already left out the records that fail their checksums.
            let mut entries = commit.contents.entries.iter();
            for (stream, count) in &commit.contents.runs {
                let records = self.streams.entry((stream.key, stream.kind)).or_default();
                let run = entries.by_ref().take(*count);
                records.extend(run.map(|entry| (entry.seq, (number, *entry))));
            }
            for (stream, ranges) in &commit.contents.deletes {
                deleted.entry(*stream).or_default().add_all(ranges);
            }
            for (realm, bytes) in commit.contents.usage {
                let known = self.usage.entry(realm).or_default();
                known.update(commit.contents.lsn, bytes);
            }
            at += commit.bytes;
        }

        if is_lost {
            self.lost += 1;
        }
    }

    /// Recomputes each workspace's usage, since the stored value includes the lost records.
    ///
    /// A read error does not stop the repair. Without the directory, the stored usages stay as they are. Without the
    /// renames, the records of streams that were reset are not counted.
    fn recompute_usage(&mut self, control: &dyn ManifestStore) {
        let groups = control.directory(DirectoryKind::Group).unwrap_or_default();
        let mut usage: HashMap<RealmId, u64> = HashMap::new();
        let mut counted = BTreeSet::new();
        let renames = crate::segments::layout::renames::Renames::load(control).unwrap_or_default();
        for entry in groups {
            let Ok(key) = <[u8; 32]>::try_from(entry.key.name) else {
                continue;
            };
            let used = usage.entry(entry.realm).or_default();
            for kind in [Kind::ENVELOPES, Kind::HANDSHAKES] {
                // A stream that was reset has another key in the log than in the directory.
                let key = renames.other(crate::stream::Stream { kind, key }).key;
                let records = self.streams.get(&(key, kind)).into_iter().flatten();
                *used += records.map(|(_, (_, e))| u64::from(e.budget_bytes)).sum::<u64>();
                counted.insert((key, kind));
            }
        }

        // The two kinds that groups have, `ENVELOPES` and `HANDSHAKES`, have the lowest numbers.
        let is_of_group = |kind: Kind| kind <= Kind::HANDSHAKES;
        // The groups of a deleted or replaced workspace still have streams, which are empty.
        let strangers = self
            .streams
            .iter()
            .filter(|(stream, records)| {
                is_of_group(stream.1) && !records.is_empty() && !counted.contains(stream)
            })
            .count();
        if strangers > 0 {
            tracing::warn!(strangers, "there are records of groups that no workspace has");
        }

        // The `lsn` of these usages is never read, because the import assigns new commit numbers.
        for (realm, bytes) in usage {
            self.usage.insert(realm, Usage { lsn: u64::MAX, bytes });
        }
    }
}

impl Origin for Salvage {
    fn records(&self, cursor: Option<&[u8]>) -> Records<'_> {
        let streams = self.streams.iter();
        let all = streams.flat_map(|((key, kind), records)| {
            records.values().map(move |place| {
                let stream = Stream {
                    kind: *kind,
                    key: *key,
                };
                (stream, place)
            })
        });

        // A repair imports these records into an empty store and is never resumed, so each record's resume cursor is
        // empty. A cursor is passed in only if a finished import is run again, and then nothing is left to import.
        let skipped = if cursor.is_some() { usize::MAX } else { 0 };
        Box::new(all.skip(skipped).map(|(stream, (number, entry))| {
            let path = self.files.segment_path(*number);
            let mut bytes = vec![0; entry.bytes as usize];
            let file = self.files.open(&path).map_err(|e| io_error(&path, e))?;
            file.read_at(&mut bytes, entry.offset.into())
                .map_err(|e| io_error(&path, e))?;
            let append = Append {
                stream,
                seq: entry.seq,
                id: entry.id,
                bytes: Bytes::from(bytes),
                budget_bytes: entry.budget_bytes,
            };
            let resume_cursor = Vec::new();
            Ok((append, resume_cursor))
        }))
    }

    fn usage(&self) -> Result<Vec<(RealmId, u64)>, OpenError> {
        Ok(self
            .usage
            .iter()
            .map(|(realm, usage)| (realm.clone(), usage.bytes))
            .collect())
    }

    fn lost_from(&self) -> Option<u64> {
        Some(self.first_seq)
    }
}
