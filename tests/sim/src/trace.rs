//! A run's event trace. Every event goes into one hash, so two runs of a seed can be compared to show that they were
//! identical. On request the last lines are also kept as text.

use std::fmt::Write;
use xxhash_rust::xxh3::Xxh3;

/// The number of most recent lines that are kept as text.
const LINES_KEPT: usize = 4_000;

/// Whether a trace keeps its last lines as text, which slows a run down.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Text {
    /// The last lines can be printed afterwards.
    Kept,
    /// Only the hash remains.
    Dropped,
}

/// The running hash of all events, and the last lines of text.
pub struct Trace {
    hash: Xxh3,
    /// The number of entries so far.
    pub entries: u64,
    text: Option<std::collections::VecDeque<String>>,
}

impl Trace {
    /// An empty trace.
    pub fn new(text: Text) -> Self {
        Self {
            hash: Xxh3::new(),
            entries: 0,
            text: (text == Text::Kept).then(Default::default),
        }
    }

    /// Adds an entry. `data` is hashed, and `line` writes its text if text is kept.
    pub fn note(&mut self, at_us: u64, data: &[u8], line: impl FnOnce(&mut String)) {
        self.entries += 1;
        self.hash.update(&at_us.to_le_bytes());
        self.hash.update(&(data.len() as u32).to_le_bytes());
        self.hash.update(data);

        if let Some(text) = &mut self.text {
            let mut out = String::new();
            let _ = write!(out, "{:>12.6} ", at_us as f64 / 1e6);
            line(&mut out);
            if text.len() == LINES_KEPT {
                text.pop_front();
            }
            text.push_back(out);
        }
    }

    /// Adds more bytes to the hash.
    pub fn hash_bytes(&mut self, data: &[u8]) {
        self.hash.update(data);
    }

    /// The hash of everything so far.
    pub fn hash(&self) -> u64 {
        self.hash.digest()
    }

    /// The kept lines of text, oldest first.
    pub fn into_lines(self) -> Vec<String> {
        self.text.into_iter().flatten().collect()
    }
}
