//! The results of `drover verify` and `drover snapshot`, and the work of `drover repair`, which copies a store's intact data
//! into a new store and applies the clients' earlier DROP requests (deletions of messages) there again. This module also
//! warns if a copy is on a temporary file system.

use crate::base::folder::warning_if_temporary;
use crate::base::output::Output;
use crate::config::{Config, Key, file_url};
use crate::failure::Failure;
use crate::server::opening::store_failure;
use drover_common::shell::quoted;
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, set_restore_marker};
use drover_storage::embedded::{Damage, Embedded, Findings};
use serde_json::Value;
use std::path::Path;

/// What a repair tells the operator if the latest changes to the control records, which hold everything but messages,
/// were lost.
const LOST_CONTROL_COMMITS: &str = "the lost control commits were the newest changes to workspaces, access sets, invites, \
    key packages, claims of objects, limits and pairings; they held no messages\n\
    repeat what was done just before the failure, above all any removal of a device and any revocation of an invite\n";

/// What a repair tells the operator if the old store was damaged.
const GAPS_STAY: &str = "Drover's clients put lost envelopes back only at the end of a group's log: a gap below intact \
    envelopes looks like a DROP to them, and they leave it\n";

/// Prints the result of `drover verify`, with the location of any damage.
///
/// # Errors
/// Exit code 78 if the store is damaged.
pub(crate) fn tell_findings(findings: &Findings, out: &mut Output) -> Result<(), Failure> {
    let mut text = listed(&findings.damage);
    // Nothing has been changed: `mended` lists the faults that the relay will repair by itself.
    for fault in &findings.mended {
        text += &format!(
            "the relay puts this right itself: {}",
            listed(std::slice::from_ref(fault))
        );
    }
    text += &format!(
        "{} segments, {} records, {} bytes: {}\n",
        findings.segments,
        findings.records,
        findings.bytes,
        match findings.damage.len() {
            0 => "intact".to_owned(),
            n => format!("damaged in {n} places"),
        }
    );
    // `Output::end` reports a failed write.
    let _ = out.print(&text);

    if findings.damage.is_empty() {
        return Ok(());
    }
    Err(Failure::config(
        "the log is damaged: restore the folder from a backup, or save what is intact with `drover repair FOLDER`",
    ))
}

/// Formats one line per damaged place.
fn listed(damage: &[Damage]) -> String {
    let lines = damage.iter().map(|damage| {
        format!(
            "{}: byte {}: {}\n",
            damage.file.display(),
            damage.offset,
            damage.what
        )
    });
    lines.collect()
}

/// Copies the intact data of the store in `from` into a new store.
///
/// # Errors
/// Exit code 78 if a store is unusable, and 69 if it is in use or I/O fails.
pub(crate) fn repair(config: &Config, from: &Path, to: &Path, out: &mut Output) -> Result<(), Failure> {
    let _writer = crate::base::file_user::for_copy(to);
    let mut deleted = 0;
    let mut advice = "";
    let saved = Embedded::repair(from, to, |new, has_lost_control_commits| {
        // Commits that the damage has destroyed may have deleted envelopes, so repeat the deletions of all recorded
        // DROP requests.
        deleted = drover_engine::weald::repeat_drops(new)?;
        if has_lost_control_commits {
            // The control records are now older than they were, as after a restore, so mark the store as restored.
            // Among other things, that keeps the garbage collector from deleting objects whose records were lost.
            set_restore_marker(new, RESTORE_MARKER_PASSES)?;
            drover_engine::federation::mark_restored(new)?;
            advice = LOST_CONTROL_COMMITS;
        }
        Ok(())
    });
    let saved = saved.map_err(store_failure)?;
    warn_if_temporary(config, to);

    let damage = if saved.damage.is_empty() {
        String::new()
    } else {
        format!(
            "damaged or missing in the old store:\n{}a stretch that is unreadable or missing counts as one commit below, and may have held many\n{GAPS_STAY}",
            listed(&saved.damage)
        )
    };
    // `Output::end` reports a failed write.
    let _ = out.print(&format!(
        "{damage}saved {} records into {}; {} commits were damaged, wholly or in part\nnew envelopes are numbered far \
         beyond all that there were, in every group: no number that a lost one had is given again\nhandshakes are numbered \
         without gaps: where some were lost, their numbers are given again, and the group's members have to be added \
         anew\n{advice}{}",
        saved.records - deleted,
        to.display(),
        saved.damaged_commits,
        how_to_start(to)
    ));
    Ok(())
}

/// Warns if `copy`, a snapshot or a repaired store, is on a file system that does not last.
pub(crate) fn warn_if_temporary(config: &Config, copy: &Path) {
    if let Some(warning) = warning_if_temporary(config, copy) {
        crate::base::logging::complain(warning);
    }
}

/// A line that explains how to start a relay on the store in this folder.
fn how_to_start(store: &Path) -> String {
    let key = Key::DatabaseUrl.name();
    format!("start a relay on it with {key}={}\n", quoted(file_url(store)))
}

/// Prints the result of `drover snapshot`. `copied` is the JSON summary of the copy that was written to `to`.
///
/// # Errors
/// Exit code 78 if the copy is damaged, which means that the original store is damaged too.
pub(crate) fn tell_snapshot(copied: &Value, to: &Path, out: &mut Output) -> Result<(), Failure> {
    let number = |name: &str| copied.get(name).and_then(Value::as_u64).unwrap_or_default();
    let _ = out.print(&format!(
        "copied {} segments, {} records, {} bytes into {}\n",
        number("segments"),
        number("records"),
        number("bytes"),
        to.display(),
    ));
    match number("damaged") {
        0 => {
            let _ = out.print(&how_to_start(to));
            Ok(())
        }
        n => Err(Failure::config(format!(
            "the copy is damaged in {n} places, as the store is: stop the relay and run `drover verify`"
        ))),
    }
}
