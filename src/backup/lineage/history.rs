//! A record, kept in the data folder, of which stores were exported with that folder. It distinguishes a relay that was
//! restored in its own data folder from a copy of the relay elsewhere.

use crate::backup::format::manifest::Label;
use crate::server::identity::Instance;
use crate::server::transfer::export::{last_backup_s, note_backup};
use drover_common::atomic_file::{self, IfExists};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

/// The file in the data folder that holds the [`History`], as JSON.
const FILE: &str = "backup-history";

/// The exports that have succeeded with a data folder.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// When the last export ended, in Unix seconds; 0 if there was none.
    pub(crate) last_backup_s: u64,
    /// The stores that were exported, as the archives' labels identify them. `None` stands for an export by an earlier
    /// release, which did not identify the store.
    pub(crate) writers: Vec<Option<Instance>>,
}

impl History {
    pub(crate) fn read(data_dir: &Path) -> Self {
        let text = fs::read(data_dir.join(FILE)).unwrap_or_default();
        let mut history: Self = serde_json::from_slice(&text).unwrap_or_default();

        // The time of the last backup is kept both in the history and in a file of its own. Earlier releases of Drover
        // update only that file, so if the two times differ, such a release has exported since.
        let noted_s = last_backup_s(data_dir);
        if noted_s != history.last_backup_s {
            history.last_backup_s = noted_s;
            history.add(None);
        }
        history
    }

    /// Notes that a backup has succeeded now. `writer` is the store that was exported, or `None` if that is unknown.
    /// `left_out` is the number of workspaces that the backup lacks.
    pub(crate) fn note(data_dir: &Path, writer: Option<Instance>, left_out: usize) -> io::Result<()> {
        let mut history = Self::read(data_dir);
        note_backup(data_dir, left_out)?;
        history.last_backup_s = last_backup_s(data_dir);
        history.add(writer);

        // This export may run as root, and a later one under the relay's Unix account must be able to read the file.
        let text = serde_json::to_vec(&history)?;
        atomic_file::write(&data_dir.join(FILE), &text, 0o644, IfExists::Replace)
    }

    fn add(&mut self, writer: Option<Instance>) {
        if !self.writers.contains(&writer) {
            self.writers.push(writer);
        }
    }

    /// Whether the archive may be one of the exports that this history records. The history must list the store that
    /// wrote it. An archive that is newer than the last recorded backup cannot be one of them.
    pub(crate) fn includes(&self, archive: &Label) -> bool {
        let is_recent = self.last_backup_s > 0 && self.last_backup_s >= archive.time_ms.unwrap_or(0) / 1000;
        is_recent && self.writers.contains(&archive.instance)
    }
}
