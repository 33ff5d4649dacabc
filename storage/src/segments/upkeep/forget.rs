//! Removes the manifest's entries that are no longer needed: the usages of 0, which keep the names of deleted tenants,
//! and the marks of replaced segments whose files are gone.

use super::steps::Stopped;
use crate::RealmId;
use crate::segments::layout::manifest::{self, Change, Manifest, State};
use crate::segments::layout::parse::segment_paths;
use crate::segments::read::view::Sealed;
use crate::segments::state::Core;
use crate::segments::write::Writing;
use crate::segments::write::maintenance::lock;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The most entries that one commit of the manifest removes.
const COMMIT_ENTRIES_MAX: usize = 4096;

/// The realms that store nothing, and whose names an erasure pass removes.
#[derive(Default)]
pub(super) struct EmptyRealms {
    /// Each realm, with the number of the commit that has set its usage to 0.
    realms: Vec<(RealmId, u64)>,
    /// The numbers of the segments that may hold those commits.
    segments: HashSet<u64>,
}

impl EmptyRealms {
    /// Finds the realms whose usage is 0, except those for which a hot segment may still hold an earlier usage. Once
    /// the manifest's entry is removed, a restart would take that earlier usage for the latest.
    pub(super) fn find(core: &Core) -> Result<Self, Stopped> {
        let Manifest { usage, segments, .. } = manifest::load(&*core.control)?;
        let hot = core.view.read().hot.clone();
        let first_hot_lsn = hot.iter().filter_map(|hot| hot.read().held.first_lsn).min();

        let mut found = Self::default();
        for (realm, usage) in usage {
            if usage.bytes == 0 && first_hot_lsn.is_none_or(|first| usage.lsn < first) {
                found.realms.push((realm, usage.lsn));
            }
        }

        // Find the segments that may hold the commits which set those usages to 0. For each writer, that is the first
        // segment whose last commit has the same number or a higher one.
        let mut by_writer = HashMap::<u64, BTreeMap<u64, u64>>::new();
        for (number, state) in segments {
            if let State::Sealed { writer, last_lsn, .. } = state
                && !state.is_rewritten()
            {
                by_writer.entry(writer).or_default().insert(last_lsn, number);
            }
        }
        for (_, lsn) in &found.realms {
            let holding = by_writer.values().filter_map(|by_lsn| by_lsn.range(lsn..).next());
            found.segments.extend(holding.map(|(_, number)| *number));
        }
        Ok(found)
    }

    /// Whether a segment without deleted records may still name one of the realms. A writer's commits name the realms
    /// whose usage they change, and a rewritten segment names none.
    pub(super) fn may_be_named_in(&self, segment: &Sealed) -> bool {
        let has_any_deletions = segment.has_deletions && !self.realms.is_empty();
        !segment.is_rewritten && (has_any_deletions || self.segments.contains(&segment.of.number))
    }

    /// Removes the realms' usages from the manifest, except those that have changed since they were found.
    pub(super) fn forget(&self, writing: &Writing) -> Result<(), Stopped> {
        if self.realms.is_empty() {
            return Ok(());
        }
        // A start derives the next commit number from the manifest's usages too. `SYNCED` is made durable before they
        // are removed, so that it still accounts for their commit numbers after a power cut.
        writing.synced.sync()?;

        let control = &*writing.core.control;
        let _listing = lock(&writing.listing);
        let saved = manifest::load(control)?.usage;
        for realms in self.realms.chunks(COMMIT_ENTRIES_MAX) {
            let mut change = Change::default();
            for (realm, lsn) in realms {
                if saved.get(realm).is_some_and(|usage| usage.lsn == *lsn) {
                    change.forget_usage(realm);
                }
            }
            change.commit(control)?;
        }
        Ok(())
    }
}

/// Makes the removal of the replaced segments' files durable, and then removes their marks from the manifest.
pub(super) fn replaced_segments(core: &Core) -> Result<(), Stopped> {
    let mut gone = manifest::load(&*core.control)?.segments;
    // A segment file without its mark would be taken for an unsealed segment, so a mark may go only once the file's
    // removal is durable. Listing the files before the sync ensures that for every file that is missing from the list.
    let files = segment_paths(&core.files)?;
    core.files.disk.sync_folder(&core.files.folder)?;
    gone.retain(|(number, state)| *state == State::Removed && !files.contains_key(number));

    for segments in gone.chunks(COMMIT_ENTRIES_MAX) {
        let mut change = Change::default();
        for (number, _) in segments {
            change.forget(*number);
        }
        change.commit(&*core.control)?;
    }
    Ok(())
}
