//! The report on what a conversion imported and what it left out.

use drover_storage::blob::ObjectName;
use std::fmt;

/// The most notes that are kept. Further ones are only counted.
const NOTES_MAX: usize = 1000;
/// The most object names that [`Report::some_claimed`] returns.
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

    /// The names of up to 100 media objects that the imported data records as stored and in use, whether or not the
    /// imported file has their contents.
    pub fn some_claimed(&self) -> &[ObjectName] {
        &self.claimed
    }

    /// Adds the name of a media object that is in use to the sample that [`Self::some_claimed`] returns, unless the
    /// sample is full.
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

    /// Adds `count` to the number of imported things with the label `what`. The report lists the labels in the order of
    /// their first use, even those whose count is 0.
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
