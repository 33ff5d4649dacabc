//! Group commit: one batch is in flight while the next one fills.

/// The open batch and the one in flight. Batches are numbered from 1; [`super::Replies`] wait for these numbers.
#[derive(Debug, Default)]
pub struct Commits<B> {
    /// The batch that is filling.
    pub open: B,
    in_flight: Option<B>,
    done: u64,
}

impl<B: Default> Commits<B> {
    /// Begins without a batch in flight, and numbers the open batch `done + 1`.
    pub(super) fn after(done: u64) -> Self {
        Self {
            done,
            ..Self::default()
        }
    }

    /// The number of the last batch that has ended, committed or not. All earlier batches have ended too.
    pub fn done(&self) -> u64 {
        self.done
    }

    /// The number of the open batch.
    pub fn open_number(&self) -> u64 {
        if self.in_flight.is_some() {
            self.done + 2
        } else {
            self.done + 1
        }
    }

    /// The batch that the store has not answered yet.
    pub fn in_flight(&self) -> Option<&B> {
        self.in_flight.as_ref()
    }

    /// The batch in flight, mutably.
    pub fn in_flight_mut(&mut self) -> Option<&mut B> {
        self.in_flight.as_mut()
    }

    /// Puts the open batch in flight and returns it. `None` if one is in flight already.
    pub fn submit(&mut self) -> Option<&mut B> {
        match self.in_flight {
            Some(_) => None,
            None => Some(self.in_flight.insert(std::mem::take(&mut self.open))),
        }
    }

    /// Ends the batch in flight, which makes the replies that were queued for it due. If the batch failed, the caller
    /// must replace them with errors (`Replies::fail_after`) before it sends any.
    pub fn finish(&mut self) -> Option<B> {
        let batch = self.in_flight.take()?;
        self.done += 1;
        Some(batch)
    }

    /// Ends the open batch without submitting it, because it is empty or depends on a batch that failed.
    pub fn skip(&mut self) -> B {
        debug_assert!(self.in_flight.is_none(), "batches end in order");
        self.done += 1;
        std::mem::take(&mut self.open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_batch_is_in_flight_and_each_keeps_its_number() {
        let mut commits = Commits::<Vec<u64>>::default();
        commits.open.push(commits.open_number());
        assert!(commits.submit().is_some());
        commits.open.push(commits.open_number());
        assert!(commits.submit().is_none());
        assert_eq!((commits.finish(), commits.done()), (Some(vec![1]), 1));
        assert_eq!((commits.finish(), commits.done()), (None, 1));
        assert_eq!((commits.skip(), commits.done()), (vec![2], 2));
    }
}
