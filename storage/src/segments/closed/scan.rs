//! Inspects a log before it is opened: its content, any loss of acknowledged data, and the recovery it needs.
//! Read-only.
//!
//! Sealed segments are not read, since their indexes suffice. The few unsealed ones are parsed in full. Unparsable bytes
//! there are a torn tail, to be truncated, only if no intact commit follows and the writer's last acknowledged commit
//! ([`crate::segments::layout::synced`]) precedes them: a writer begins a commit only after syncing the previous one. Anything else is
//! damage, and the log does not open.

use crate::RealmId;
use crate::report::OpenError;
use crate::segments::layout::disk::DiskFile;
use crate::segments::layout::files::Files;
use crate::segments::layout::format::{SEGMENT_HEAD, SegmentKind};
use crate::segments::layout::index::{SegmentVersion, Summary};
use crate::segments::layout::manifest::{self, Change, State};
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::parse::{damaged, head_of, io_error, number_of, read_all, scan};
use crate::segments::layout::synced::Synced;
use crate::segments::read::view::{Hot, HotSegment, Usages, View};
use crate::zeros::is_zero;
use drover_common::process::pools::WRITERS_MAX;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A log's contents and the recovery steps that it needs. None of those steps has been applied yet.
pub(super) struct Scanned {
    pub(super) files: Arc<Files>,
    pub(super) store: [u8; 16],
    pub(super) synced: Synced,
    /// The unsealed segments and the usages that they record.
    pub(super) view: View,
    pub(super) sealed: Vec<ListedSegment>,
    pub(super) change: Change,
    pub(super) next_number: u64,
    pub(super) last_lsn: u64,
    pub(super) first_seq: u64,
    pub(super) is_copied: bool,
    /// Per writer: the number of the last commit found.
    pub(super) found: [u64; WRITERS_MAX],
    /// Per writer: the number of its last non-empty segment.
    pub(super) newest_segment: [u64; WRITERS_MAX],
    /// Per writer: the segment it was writing, unless that has a torn tail.
    pub(super) open: BTreeMap<usize, u64>,
    /// A segment without an intact header: either its creation was interrupted, or it lost its contents.
    pub(super) headless: Option<PathBuf>,
    /// Segments to remove.
    pub(super) obsolete: Vec<u64>,
    /// Partly written index files to remove.
    pub(super) leftovers: Vec<PathBuf>,
    pub(super) unacknowledged: Vec<Unacknowledged>,
    /// Torn tails to truncate: path, file and offset.
    pub(super) torn_tails: Vec<(PathBuf, Arc<dyn DiskFile>, u64)>,
}

/// A segment that the manifest lists as sealed.
pub(super) struct ListedSegment {
    pub(super) of: SegmentVersion,
    pub(super) is_rewritten: bool,
    /// `None` if its index must be rebuilt.
    pub(super) summary: Option<Summary>,
}

/// Intact commits that were not acknowledged. They may exist only in the page cache: their sync never ran, or it failed,
/// which can leave their pages marked clean.
pub(super) struct Unacknowledged {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: Vec<u8>,
    pub(super) at: u64,
}

/// A writer's last unsealed segment.
struct LastSegment {
    number: u64,
    path: PathBuf,
    /// The offset of the segment's torn tail, if it has one.
    torn_at: Option<usize>,
}

/// An unsealed segment that ends in unparsable bytes.
struct TornSegment {
    writer: usize,
    number: u64,
    path: PathBuf,
    /// The offset at which the unparsable bytes begin.
    at: usize,
}

/// The last unsealed segment of each writer.
type LastSegments = BTreeMap<usize, LastSegment>;

/// Inspects a log without changing it. `control` is the control store that holds its manifest, and `store` is the
/// store's id.
///
/// # Errors
/// [`OpenError::Unusable`] if anything that cannot be rebuilt is damaged or missing.
pub(super) fn scan_log(
    files: &Arc<Files>,
    control: &dyn ManifestStore,
    store: [u8; 16],
) -> Result<Scanned, OpenError> {
    let disk = &*files.disk;
    let folder = &*files.folder;
    let (synced, acknowledged) = Synced::open(disk, folder, &store)?;
    let listed = manifest::load(control).map_err(|error| {
        damaged(
            folder.into(),
            format_args!("the list of segments can't be read ({error})"),
        )
    })?;
    let mut paths = disk.list(folder).map_err(|e| io_error(folder, e))?;
    paths.sort();

    let mut scanned = Scanned {
        files: files.clone(),
        store,
        synced,
        view: View::default(),
        sealed: Vec::new(),
        change: Change::default(),
        next_number: 1,
        last_lsn: acknowledged.iter().copied().max().unwrap_or_default(),
        first_seq: listed.first_seq,
        is_copied: listed.is_copied,
        found: [0; WRITERS_MAX],
        newest_segment: [0; WRITERS_MAX],
        open: BTreeMap::new(),
        headless: None,
        obsolete: Vec::new(),
        leftovers: Vec::new(),
        unacknowledged: Vec::new(),
        torn_tails: Vec::new(),
    };

    // Every segment file counts as unlisted until it is found in the manifest.
    let mut unlisted: BTreeMap<u64, PathBuf> = BTreeMap::new();
    for path in paths.iter().filter(|path| has_extension(path, "seg")) {
        let number =
            number_of(path).ok_or_else(|| damaged(path.clone(), "this is not a valid segment file name"))?;
        unlisted.insert(number, path.clone());
    }

    // Sealed segments are not read, so the manifest supplies each writer's newest segment and last commit (`found`).
    for (writer, (number, last_lsn)) in &listed.writers {
        let writer = *writer as usize;
        // Sealing records only valid writer numbers, so this test merely keeps the indexing from panicking.
        if writer < WRITERS_MAX {
            scanned.newest_segment[writer] = *number;
            scanned.found[writer] = *last_lsn;
        }
        // The writer's newest segment may have been replaced and removed from the manifest. Its segment number and its
        // commit numbers must still not be used again.
        scanned.next_number = scanned.next_number.max(number + 1);
        scanned.last_lsn = scanned.last_lsn.max(*last_lsn);
    }

    for (number, state) in listed.segments {
        scanned.next_number = scanned.next_number.max(number + 1);
        let path = unlisted.remove(&number);
        match state {
            State::Removed => {
                scanned.obsolete.push(number);
                scanned.change.forget(number);
            }
            State::Sealed {
                salt,
                length,
                last_lsn,
                ..
            } => {
                let of = SegmentVersion {
                    store,
                    number,
                    salt,
                    length,
                };
                let path =
                    path.ok_or_else(|| damaged(files.segment_path(number), "this segment is missing"))?;
                let summary = scanned.summary(&of, &path)?;
                scanned.sealed.push(ListedSegment {
                    of,
                    is_rewritten: state.is_rewritten(),
                    summary,
                });
                scanned.last_lsn = scanned.last_lsn.max(last_lsn);
            }
        }
    }

    // The manifest lists a segment only once it is sealed, so the unsealed ones are among the remaining files.
    scanned.unsealed(unlisted, &acknowledged)?;

    // A realm's usage (its total stored bytes) is read from the manifest unless the view has one. So the view may keep
    // only those usages that are from a later commit than the manifest's.
    let is_newer = |realm: &RealmId, lsn: u64| listed.usage.get(realm).is_none_or(|saved| saved.lsn < lsn);
    for hot in &scanned.view.hot {
        hot.write()
            .usage
            .retain(|realm, usage| is_newer(realm, usage.lsn));
    }
    let saved = listed.usage.values().map(|usage| usage.lsn).max();
    scanned.last_lsn = scanned.last_lsn.max(saved.unwrap_or_default());

    // An index is written to a `.new` file and then renamed, so a crash can leave such a file behind.
    scanned.leftovers = paths
        .into_iter()
        .filter(|path| has_extension(path, "new"))
        .collect();
    Ok(scanned)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|e| e == extension)
}

impl Scanned {
    /// Segments whose index must be rebuilt.
    pub(super) fn unindexed(&self) -> impl Iterator<Item = u64> {
        let missing = self.sealed.iter().filter(|listed| listed.summary.is_none());
        missing.map(|listed| listed.of.number)
    }

    /// Checks a sealed segment's length and reads its index summary. Returns `None` if the index is missing or invalid.
    fn summary(&self, of: &SegmentVersion, path: &Path) -> Result<Option<Summary>, OpenError> {
        let disk = &*self.files.disk;
        let file = disk.open(path).map_err(|e| io_error(path, e))?;
        let length = file.length().map_err(|e| io_error(path, e))?;
        if length != of.length {
            return Err(damaged(
                path.into(),
                format_args!("this segment has {length} bytes and should have {}", of.length),
            ));
        }

        let index_path = self.files.index_path(of.number);
        match disk
            .open(&index_path)
            .and_then(|index| Summary::read(&*index, of))
        {
            Ok(summary) => Ok(summary),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(io_error(&index_path, e)),
        }
    }

    /// Inspects the segments that the manifest does not list.
    fn unsealed(&mut self, unlisted: BTreeMap<u64, PathBuf>, acknowledged: &[u64]) -> Result<(), OpenError> {
        let mut last = LastSegments::new();
        let mut torn: Vec<TornSegment> = Vec::new();
        for (number, path) in unlisted {
            self.next_number = self.next_number.max(number + 1);
            let file = self.files.disk.open(&path).map_err(|e| io_error(&path, e))?;
            let bytes = read_all(&*file).map_err(|e| io_error(&path, e))?;

            let Some(head) = head_of(&path, &bytes, &self.store, number)? else {
                // A segment's header is synced before any commit is written. So if data follows an invalid header, the
                // header was damaged later. If nothing follows, the segment's creation may only have been interrupted.
                if bytes.get(SEGMENT_HEAD..).is_some_and(|rest| !is_zero(rest)) {
                    return Err(damaged(path, "this segment's header, from byte 0 on, is damaged"));
                }
                self.obsolete.push(number);
                // If acknowledged commits turn out to be missing, the error names one such file as the likely place.
                self.headless = Some(path);
                continue;
            };
            let writer = head.writer as usize;
            if head.kind == SegmentKind::Rewritten {
                // This is the output of a compaction that was interrupted before it could list it in the manifest.
                self.obsolete.push(number);
                continue;
            }
            if writer >= WRITERS_MAX {
                return Err(damaged(path, "this segment has an invalid writer number"));
            }

            let scan = scan(&bytes, head.salt);
            let at = scan.end;
            if scan.is_broken {
                return Err(damaged(
                    path,
                    format_args!("this segment is damaged at byte {at}"),
                ));
            }
            if scan.is_torn {
                torn.push(TornSegment {
                    writer,
                    number,
                    path: path.clone(),
                    at,
                });
            }
            if scan.held.last_lsn == 0 {
                // A segment without commits is obsolete. It is still noted in `last`, so that `check_acknowledged` can
                // name it if acknowledged commits are missing.
                last.entry(writer).or_insert(LastSegment {
                    number,
                    path,
                    torn_at: None,
                });
                self.obsolete.push(number);
                continue;
            }

            // The segment must continue from the last commit that was found for its writer so far. `previous` is `None`
            // if the distance to that commit was too large to record.
            let before = self.found[writer];
            // If an earlier segment of this writer ends in unparsable bytes, that damage is reported below, instead of
            // the missing commits.
            let follows_torn_segment = torn
                .iter()
                .any(|other| other.writer == writer && other.number != number);
            if let Some(previous) = scan.previous
                && previous != before
                && !follows_torn_segment
            {
                return Err(damaged(
                    path,
                    format_args!(
                        "commits are missing: {previous} comes before those of this segment, and the last one of earlier \
                         segments is {before}"
                    ),
                ));
            }

            // Unacknowledged commits may exist only in the page cache, so recovery writes and syncs their bytes again.
            if let Some((_, from)) = scan.commits.iter().find(|(lsn, _)| *lsn > acknowledged[writer]) {
                self.unacknowledged.push(Unacknowledged {
                    path: path.clone(),
                    file: file.clone(),
                    bytes: bytes[*from..at].to_vec(),
                    at: *from as u64,
                });
            }

            self.newest_segment[writer] = self.newest_segment[writer].max(number);
            self.found[writer] = self.found[writer].max(scan.held.last_lsn);
            self.last_lsn = self.last_lsn.max(scan.held.last_lsn);
            let torn_at = scan.is_torn.then_some(at);
            last.insert(
                writer,
                LastSegment {
                    number,
                    path,
                    torn_at,
                },
            );
            let mut usage = Usages::new();
            for (lsn, realm, bytes) in scan.usage {
                usage.entry(realm).or_default().update(lsn, bytes);
            }

            let of = SegmentVersion {
                store: self.store,
                number,
                salt: head.salt,
                length: at as u64,
            };
            self.view.hot.push(HotSegment::new(Hot {
                of,
                writer,
                file,
                held: Arc::new(scan.held),
                usage,
            }));
        }

        // Only a writer's last commit can be torn, so no later segment of that writer, sealed or not, may hold commits.
        for segment in torn {
            if self.newest_segment[segment.writer] > segment.number {
                let at = segment.at;
                return Err(damaged(
                    segment.path,
                    format_args!("this segment is damaged at byte {at}"),
                ));
            }
        }
        self.check_acknowledged(&last, acknowledged)?;
        self.resume_or_truncate(last);
        Ok(())
    }

    /// Lists each writer's last segment as open for further commits, or for truncation if its tail is torn.
    fn resume_or_truncate(&mut self, last: LastSegments) {
        for (writer, segment) in last {
            let Some(hot) = self.view.hot.iter().find(|hot| hot.number == segment.number) else {
                continue;
            };
            if let Some(at) = segment.torn_at {
                self.torn_tails
                    .push((segment.path, hot.read().file.clone(), at as u64));
            } else {
                self.open.insert(writer, segment.number);
            }
        }
    }

    /// Checks that each writer's last acknowledged commit was found.
    fn check_acknowledged(&self, last: &LastSegments, acknowledged: &[u64]) -> Result<(), OpenError> {
        for (writer, (acknowledged, found)) in acknowledged.iter().zip(self.found).enumerate() {
            if found >= *acknowledged {
                continue;
            }

            let (path, at) = match last.get(&writer) {
                Some(segment) => (segment.path.clone(), segment.torn_at.unwrap_or(SEGMENT_HEAD)),
                None => (
                    self.headless.clone().unwrap_or_else(|| self.files.folder.clone()),
                    0,
                ),
            };
            return Err(damaged(
                path,
                format_args!(
                    "commits are missing: {acknowledged} was acknowledged, the last one found is {found}. This segment \
                     is damaged or cut short at byte {at}, or a later one is gone"
                ),
            ));
        }
        Ok(())
    }
}
