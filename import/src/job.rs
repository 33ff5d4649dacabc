//! The state that all steps of a conversion share: its options, its output and its report.

use crate::options::Options;
use crate::report::Report;
use crate::sort::Sorter;
use crate::source::Progress;
use crate::spool::Spool;

/// A conversion in progress.
pub(crate) struct Job<'a> {
    pub(crate) options: &'a Options,
    pub(crate) progress: Progress<'a>,
    pub(crate) spool: Spool,
    pub(crate) report: Report,
    pub(crate) object_bytes: u64,
}

impl Job<'_> {
    pub(crate) fn sorter(&self) -> Sorter {
        Sorter::new(self.options)
    }
}
