//! The sequence numbers of a stream, as runs of consecutive numbers. A stream without gaps is one run.

use std::ops::Range;

/// An ascending set of numbers that converts between a number and its position.
#[derive(Debug, Default)]
pub(super) struct Seqs {
    /// Each range of consecutive numbers, with the position of its first number within the whole set.
    runs: Vec<(Range<u64>, usize)>,
    len: usize,
}

impl Seqs {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// One more than the highest number.
    pub(super) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |(run, _)| run.end)
    }

    /// Adds `seqs`, which must be higher than every number in the set.
    pub(super) fn push(&mut self, seqs: Range<u64>) {
        if seqs.is_empty() {
            return;
        }

        match self.runs.last_mut() {
            Some((last, _)) if last.end == seqs.start => last.end = seqs.end,
            _ => self.runs.push((seqs.clone(), self.len)),
        }
        self.len += (seqs.end - seqs.start) as usize;
    }

    /// The ranges of consecutive numbers, ascending.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.runs.iter().map(|(run, _)| run.clone())
    }

    /// Removes the highest number.
    pub(super) fn pop(&mut self) {
        let Some((last, _)) = self.runs.last_mut() else {
            return;
        };

        last.end -= 1;
        self.len -= 1;
        if last.start == last.end {
            self.runs.pop();
        }
    }

    /// How many numbers are below `seq`.
    pub(super) fn rank(&self, seq: u64) -> usize {
        let runs_below = self.runs.partition_point(|(run, _)| run.end <= seq);
        match self.runs.get(runs_below) {
            Some((run, first)) => first + seq.saturating_sub(run.start) as usize,
            None => self.len,
        }
    }

    /// The number at this position.
    pub(super) fn at(&self, position: usize) -> u64 {
        let runs_begun = self.runs.partition_point(|(_, first)| *first <= position);
        let (run, first) = &self.runs[runs_begun - 1];
        run.start + (position - first) as u64
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.rank(seq) < self.rank(seq + 1)
    }

    /// Removes numbers, given in ascending order.
    pub(super) fn remove(&mut self, gone: impl Iterator<Item = u64>) {
        let mut gone = gone.peekable();
        // Rebuilds the set from the pieces of each run that lie between the removed numbers.
        for (mut run, _) in std::mem::take(self).runs {
            while let Some(seq) = gone.next_if(|seq| *seq < run.end) {
                self.push(run.start..seq);
                run.start = run.start.max(seq + 1);
            }
            self.push(run);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.runs.capacity() * size_of::<(Range<u64>, usize)>()
    }
}
