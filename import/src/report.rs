//! What a conversion took and what it left out.

use drover_storage::blob::ObjectName;
use std::fmt;

/// The most notes that are kept. Further ones are only counted.
const NOTES_MAX: usize = 1000;
/// The size of the sample of claimed objects.
const CLAIMED_MAX: usize = 100;

/// The account of a conversion. It displays as lines for the operator.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub(crate) source: String,
    pub(crate) relay_version: String,
    taken: Vec<(&'static str, u64)>,
    left_out: Vec<(&'static str, u64)>,
    notes: Vec<String>,
    further_notes: u64,
    claimed: Vec<ObjectName>,
}

fn add(counts: &mut Vec<(&'static str, u64)>, what: &'static str, count: u64) {
    match counts.iter_mut().find(|(known, _)| *known == what) {
        Some((_, sum)) => *sum += count,
        None => counts.push((what, count)),
    }
}

impl Report {
    /// The version of the program that wrote the file; empty if the file does not say.
    pub fn relay_version(&self) -> &str {
        &self.relay_version
    }

    /// Some of the objects that workspaces have stored, whether or not the file holds them.
    pub fn some_claimed(&self) -> &[ObjectName] {
        &self.claimed
    }

    /// Adds an object to the sample of claimed ones, while that has room.
    pub(crate) fn claim(&mut self, name: Option<ObjectName>) {
        if self.claimed.len() < CLAIMED_MAX {
            self.claimed.extend(name);
        }
    }

    /// Whether the file holds any object.
    pub fn has_objects(&self) -> bool {
        self.taken
            .iter()
            .any(|(what, count)| *what == "objects" && *count > 0)
    }

    /// Counts things that are imported. They are listed in the order of first mention, also if there are none.
    pub(crate) fn take(&mut self, what: &'static str, count: u64) {
        add(&mut self.taken, what, count);
    }

    /// Counts one thing that is not imported.
    pub(crate) fn leave(&mut self, what: &'static str) {
        add(&mut self.left_out, what, 1);
    }

    pub(crate) fn note(&mut self, note: String) {
        if self.notes.len() < NOTES_MAX {
            self.notes.push(note);
        } else {
            self.further_notes += 1;
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.source)?;
        for (heading, counts) in [("taken", &self.taken), ("left out", &self.left_out)] {
            writeln!(f, "{heading}:{}", if counts.is_empty() { " nothing" } else { "" })?;
            for (what, count) in counts {
                writeln!(f, "{count:>10} {what}")?;
            }
        }

        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        match self.further_notes {
            0 => Ok(()),
            count => writeln!(f, "note: {count} more notes are not shown"),
        }
    }
}
