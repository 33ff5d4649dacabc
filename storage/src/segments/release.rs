//! Frees the files of replaced segments in small steps. A file system that discards freed blocks makes every sync wait
//! while it does so, which takes tens of milliseconds for a whole segment.

use super::view::Sealed;
use super::{Core, Purpose, compact};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// Bytes freed in one step.
const STEP_BYTES: u64 = 1 << 20;

/// Drops the inputs of a compaction, and shrinks their files step by step. A segment that somebody still reads is left
/// alone, and is freed all at once when its last reader lets go.
pub(super) fn release(core: &Arc<Core>, inputs: Vec<Arc<Sealed>>) {
    let first_number = core.next_number.load(Relaxed);
    let first_lsn = core.next_lsn.load(Relaxed);
    for (released, segment) in (0..).zip(inputs.into_iter().filter_map(Arc::into_inner)) {
        if segment
            .hot_file
            .as_ref()
            .is_some_and(|file| file.strong_count() > 0)
        {
            continue;
        }

        // Space must be freed as fast as the log takes it. So the gradual shrinking stops, and the rest of the file is
        // freed at once, if new segments are created faster than old ones are released, the log is closing, or the disk
        // is full.
        let is_urgent = || {
            core.next_number.load(Relaxed) > first_number + released + 1
                || core.tasks_closed()
                || !core.has_room(Purpose::Records)
        };

        // Dropping a replaced segment unlinks its files, so open them first.
        let files = [segment.index(), segment.segment()];
        drop(segment);
        for file in files.into_iter().flatten().filter(|file| file.is_unlinked()) {
            let mut length = file.length().unwrap_or(0);
            while length > 0 && !is_urgent() {
                let began = Instant::now();
                length = length.saturating_sub(STEP_BYTES);
                if file.set_length(length).is_err() {
                    break;
                }
                // Pause only if the log has had commits meanwhile: otherwise no sync needs the disk.
                if core.next_lsn.load(Relaxed) > first_lsn {
                    compact::throttle(core, began);
                }
            }
        }
    }
}
