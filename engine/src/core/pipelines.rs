//! Which realms share their commits. A *pipeline* is a sequence of batches, of which one is in flight while the next fills.
//!
//! On the embedded store all realms of a shard are on one pipeline, because one sync covers them all. A database writes
//! each realm to replicas of its own, any of which may be slow or down. There each realm has its own pipeline, so that its
//! commit waits for, and fails with, only its own writes.

use super::{Commits, Placement};
use hashbrown::HashMap;
use std::hash::Hash;
use std::mem;

/// Names a pipeline. `K` is what the protocol knows its realms by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PipelineId<K> {
    /// The pipeline of all realms.
    Common,
    /// The pipeline of this realm alone.
    Own(K),
}

impl<K> PipelineId<K> {
    /// The pipeline that a realm's writes take.
    #[inline]
    pub(crate) fn of(realm: K, placement: &Placement) -> Self {
        if placement.is_shared() {
            Self::Own(realm)
        } else {
            Self::Common
        }
    }
}

/// What a protocol collects for one commit.
pub(crate) trait Batched: Default {
    /// Whether the batch has nothing to submit.
    fn is_empty(&self) -> bool;
}

impl<T> Batched for Vec<T> {
    fn is_empty(&self) -> bool {
        Vec::is_empty(self)
    }
}

/// A realm's own pipeline, while it has a batch.
struct OwnPipeline<B> {
    commits: Commits<B>,
    open_bytes: usize,
    in_flight_bytes: usize,
    /// Whether the realm is in [`CommitPipelines::listed`].
    is_listed: bool,
}

/// The batches of one protocol on one shard. Each pipeline numbers its batches by itself, in ascending order, so a number
/// means something only together with its pipeline.
pub(crate) struct CommitPipelines<K, B> {
    common: Commits<B>,
    own: HashMap<K, OwnPipeline<B>>,
    /// The realms that [`Self::due`] has to look at, in the order in which they came. They include all in `own`
    /// that have no batch in flight.
    listed: Vec<K>,
    /// No pipeline that was removed from `own` has used a higher number. A realm that is not in `own` continues from here,
    /// so its numbers keep ascending although nothing is remembered of it.
    retired: u64,
    /// The bytes that were charged to the batches in `own`.
    bytes: usize,
}

impl<K, B: Default> Default for CommitPipelines<K, B> {
    fn default() -> Self {
        Self {
            common: Commits::default(),
            own: HashMap::new(),
            listed: Vec::new(),
            retired: 0,
            bytes: 0,
        }
    }
}

impl<K: Copy + Eq + Hash, B: Batched> CommitPipelines<K, B> {
    /// The pipeline's batches. `None` if it is a realm's own, and has none.
    #[inline]
    pub(crate) fn get(&self, pipeline: PipelineId<K>) -> Option<&Commits<B>> {
        match pipeline {
            PipelineId::Common => Some(&self.common),
            PipelineId::Own(realm) => self.own.get(&realm).map(|own| &own.commits),
        }
    }

    /// The number of the pipeline's last batch that has ended, committed or not. All its earlier ones have ended too.
    #[inline]
    pub(crate) fn done(&self, pipeline: PipelineId<K>) -> u64 {
        self.get(pipeline).map_or(self.retired, Commits::done)
    }

    /// The number of the pipeline's open batch.
    #[inline]
    pub(crate) fn open_number(&self, pipeline: PipelineId<K>) -> u64 {
        self.get(pipeline).map_or(self.retired + 1, Commits::open_number)
    }

    /// The pipeline's batch that the store has not answered yet.
    pub(crate) fn in_flight(&self, pipeline: PipelineId<K>) -> Option<&B> {
        self.get(pipeline)?.in_flight()
    }

    /// The pipeline's batch in flight, mutably.
    pub(crate) fn in_flight_mut(&mut self, pipeline: PipelineId<K>) -> Option<&mut B> {
        match pipeline {
            PipelineId::Common => self.common.in_flight_mut(),
            PipelineId::Own(realm) => self.own.get_mut(&realm)?.commits.in_flight_mut(),
        }
    }

    /// The pipeline's batch that is filling.
    #[inline]
    pub(crate) fn open(&mut self, pipeline: PipelineId<K>) -> &mut B {
        match pipeline {
            PipelineId::Common => &mut self.common.open,
            PipelineId::Own(realm) => &mut self.list(realm).commits.open,
        }
    }

    /// The pipeline's open batch, after counting `bytes` more in it for [`Self::has_used_its_share`].
    #[inline]
    pub(crate) fn charge(&mut self, pipeline: PipelineId<K>, bytes: usize) -> &mut B {
        let PipelineId::Own(realm) = pipeline else {
            return &mut self.common.open;
        };

        self.bytes += bytes;
        let own = self.list(realm);
        own.open_bytes += bytes;
        &mut own.commits.open
    }

    /// Whether a realm's own pipeline holds as many bytes as all such pipelines leave free of `bytes_max`. Realms whose
    /// writes hang therefore stop short of the limit. Since a few of them leave next to nothing, a pipeline with less than
    /// a 64th of `bytes_max` may go on until all hold twice the limit.
    ///
    /// The common pipeline has no share, since the size of its one open batch is the only limit that it needs.
    #[inline]
    pub(crate) fn has_used_its_share(&self, pipeline: PipelineId<K>, bytes_max: usize) -> bool {
        let PipelineId::Own(realm) = pipeline else {
            return false;
        };
        // No pipeline holds more than all do together, so the usual case needs no lookup.
        if self.bytes < bytes_max / 2 {
            return false;
        }

        let own = self.own.get(&realm);
        let held = own.map_or(0, |own| own.open_bytes + own.in_flight_bytes);
        if held < bytes_max / 64 {
            return self.bytes >= 2 * bytes_max;
        }
        held + self.bytes >= bytes_max
    }

    /// Puts the pipeline's open batch in flight and returns it. `None` if one is in flight already.
    pub(crate) fn submit(&mut self, pipeline: PipelineId<K>) -> Option<&mut B> {
        let PipelineId::Own(realm) = pipeline else {
            return self.common.submit();
        };

        let own = self.list(realm);
        let batch = own.commits.submit()?;
        own.in_flight_bytes = mem::take(&mut own.open_bytes);
        Some(batch)
    }

    /// Ends the pipeline's batch in flight, as [`Commits::finish`] does.
    pub(crate) fn finish(&mut self, pipeline: PipelineId<K>) -> Option<B> {
        let PipelineId::Own(realm) = pipeline else {
            return self.common.finish();
        };

        let own = self.list(realm);
        let batch = own.commits.finish();
        let freed = mem::take(&mut own.in_flight_bytes);
        self.bytes -= freed;
        batch
    }

    /// Ends the pipeline's open batch without submitting it, as [`Commits::skip`] does.
    pub(crate) fn skip(&mut self, pipeline: PipelineId<K>) -> B {
        let PipelineId::Own(realm) = pipeline else {
            return self.common.skip();
        };

        let own = self.list(realm);
        let batch = own.commits.skip();
        let freed = mem::take(&mut own.open_bytes);
        self.bytes -= freed;
        batch
    }

    /// The open batches that can be submitted, because they are not empty and have none in flight before them.
    pub(crate) fn ready(&self) -> impl Iterator<Item = &B> {
        let listed = self
            .listed
            .iter()
            .filter_map(|realm| self.get(PipelineId::Own(*realm)));
        let pipelines = [&self.common].into_iter().chain(listed);
        pipelines.filter(|it| is_ready(it)).map(|it| &it.open)
    }

    /// The pipelines of those [ready](Self::ready) batches that satisfy `is_due`. This also frees the pipelines that have
    /// nothing left, so it is to be called in every turn.
    pub(crate) fn due(&mut self, is_due: impl Fn(&B) -> bool) -> Vec<PipelineId<K>> {
        let mut due = Vec::new();
        if is_ready(&self.common) && is_due(&self.common.open) {
            due.push(PipelineId::Common);
        }

        self.listed.retain(|realm| {
            let Some(own) = self.own.get_mut(realm) else {
                return false;
            };
            if own.commits.in_flight().is_some() {
                // `finish` lists the realm again.
                own.is_listed = false;
                return false;
            }
            if own.commits.open.is_empty() {
                // The open batch's number counts as used, because a session may have noted it.
                self.retired = self.retired.max(own.commits.open_number());
                self.bytes -= own.open_bytes;
                self.own.remove(realm);
                return false;
            }

            if is_due(&own.commits.open) {
                due.push(PipelineId::Own(*realm));
            }
            true
        });
        due
    }

    /// All batches that are open or in flight, in no order.
    pub(crate) fn batches(&self) -> impl Iterator<Item = &B> {
        let own = self.own.values().map(|own| &own.commits);
        let pipelines = [&self.common].into_iter().chain(own);
        pipelines.flat_map(|it| it.in_flight().into_iter().chain([&it.open]))
    }

    /// The realm's own pipeline, which is added if there is none, and is listed for the next [`Self::due`].
    fn list(&mut self, realm: K) -> &mut OwnPipeline<B> {
        let own = self.own.entry(realm).or_insert_with(|| OwnPipeline {
            commits: Commits::after(self.retired),
            open_bytes: 0,
            in_flight_bytes: 0,
            is_listed: false,
        });
        if !mem::replace(&mut own.is_listed, true) {
            self.listed.push(realm);
        }
        own
    }
}

fn is_ready<B: Batched>(commits: &Commits<B>) -> bool {
    commits.in_flight().is_none() && !commits.open.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PipelineId<char> = PipelineId::Own('a');
    const B: PipelineId<char> = PipelineId::Own('b');

    /// Submits what is due, as at the end of a turn, and returns its pipelines.
    fn end_turn(pipelines: &mut CommitPipelines<char, Vec<u8>>) -> Vec<PipelineId<char>> {
        let due = pipelines.due(|_| true);
        for pipeline in &due {
            assert!(pipelines.submit(*pipeline).is_some());
        }
        due
    }

    #[test]
    fn a_batch_in_flight_holds_up_only_its_own_pipeline() {
        let mut pipelines = CommitPipelines::<char, Vec<u8>>::default();
        pipelines.open(A).push(1);
        assert_eq!(end_turn(&mut pipelines), [A]);

        pipelines.open(A).push(2);
        pipelines.open(B).push(3);
        assert_eq!(end_turn(&mut pipelines), [B]);
        assert_eq!(pipelines.ready().count(), 0);

        assert_eq!(pipelines.finish(A), Some(vec![1]));
        assert_eq!(end_turn(&mut pipelines), [A]);
    }

    #[test]
    fn an_idle_pipeline_is_freed_and_repeats_no_number() {
        let mut pipelines = CommitPipelines::<char, Vec<u8>>::default();
        let mut last = 0;
        for _ in 0..3 {
            let number = pipelines.open_number(A);
            pipelines.charge(A, 10).push(1);
            end_turn(&mut pipelines);
            assert!(last <= pipelines.done(A) && pipelines.done(A) < number);

            pipelines.finish(A);
            end_turn(&mut pipelines);
            assert!(number <= pipelines.done(A));
            assert_eq!(
                (pipelines.own.len(), pipelines.listed.len(), pipelines.bytes),
                (0, 0, 0)
            );
            last = number;
        }
    }

    #[test]
    fn pipelines_that_hang_leave_room_for_the_next() {
        let mut pipelines = CommitPipelines::<char, Vec<u8>>::default();
        let mut fill = |pipeline| {
            let mut held = 0;
            while !pipelines.has_used_its_share(pipeline, 64) {
                pipelines.charge(pipeline, 1).push(0);
                end_turn(&mut pipelines);
                held += 1;
            }
            held
        };
        assert_eq!(
            ['a', 'b', 'c', 'a'].map(|it| fill(PipelineId::Own(it))),
            [32, 16, 8, 0]
        );
    }

    #[test]
    fn twenty_pipelines_that_hang_leave_room_and_no_number_of_them_exceeds_twice_the_limit() {
        let mut pipelines = CommitPipelines::<usize, Vec<u8>>::default();
        let held = Vec::from_iter((0..200).map(|realm| {
            let mut held = 0;
            while !pipelines.has_used_its_share(PipelineId::Own(realm), 640) {
                pipelines.charge(PipelineId::Own(realm), 1);
                held += 1;
            }
            held
        }));
        assert_eq!(held[20], 10);
        assert_eq!(held.iter().sum::<usize>(), 1280);
    }
}
