//! Chooses the scheduled passes that are listing passes.
//!
//! The choice goes by the wall clock and by a stored time, so that restarts and failovers make listings neither rarer
//! nor more frequent. The time is stored before the listing begins, so an interrupted listing is not repeated early.

use super::Collector;
use crate::core::{Answer, Request};
use crate::weald::context::Context;
use crate::weald::limits::INTERVALS_PER_LISTING;
use crate::weald::objects::blob::operator::{WAITING_SINCE, listing_partition};
use crate::weald::realm::records;
use drover_storage::control::{ControlBatch, Outcome};
use drover_storage::copied_at_ms;

impl Collector {
    /// Finds out whether the scheduled pass that has just been opened is a listing pass, and then runs it.
    pub(super) fn choose_listing(&mut self, cx: &mut Context<'_, Self>) {
        // Such a relay has nothing to delete, and its store must stay unchanged.
        let has_no_workspace = !cx.placement.is_shared() && cx.directory.realms().is_empty();
        if cx.config.read_only || has_no_workspace {
            self.run_pass(false, cx);
            return;
        }

        let request = Request::Get(listing_partition(), WAITING_SINCE.to_vec());
        cx.ask(request, |collector, answer, cx| {
            let Answer::Get(Ok(stored)) = answer else {
                collector.run_unchosen_pass(cx);
                return;
            };

            // A snapshot has the time of its original, by which a listing may be overdue. Its records are out of date, so
            // the operator gets a whole period in which to notice that.
            let since_ms = stored
                .and_then(|stored| records::get::<u64>(&stored).ok())
                .filter(|since_ms| *since_ms >= copied_at_ms(cx.config.first_seq));
            let period_ms = cx
                .config
                .janitor_interval_ms
                .saturating_mul(INTERVALS_PER_LISTING);
            match since_ms.and_then(|since_ms| cx.now.wall.as_ms().checked_sub(since_ms)) {
                Some(waited_ms) if waited_ms < period_ms => collector.run_pass(false, cx),
                Some(_) => collector.begin_wait(true, cx),
                // The store is new, restored or copied, or the clock was set back.
                None => collector.begin_wait(false, cx),
            }
        });
    }

    /// Stores the present time, and then runs the pass, as a listing pass if `listing` is set.
    fn begin_wait(&mut self, listing: bool, cx: &mut Context<'_, Self>) {
        let partition = listing_partition();
        let Some(generation) = cx.serving(&partition.realm) else {
            self.run_unchosen_pass(cx);
            return;
        };

        let batch = ControlBatch {
            writes: vec![records::put(WAITING_SINCE.to_vec(), &cx.now.wall.as_ms())],
            ..ControlBatch::default()
        };
        let request = Request::Commit(partition, generation, batch);
        cx.ask(request, move |collector, answer, cx| match answer {
            Answer::Commit(Ok(Outcome::Applied)) => collector.run_pass(listing, cx),
            _ => collector.run_unchosen_pass(cx),
        });
    }

    /// Runs an ordinary pass, because the time could not be read or stored. That counts as a failed step, so that a
    /// lasting failure raises an alert.
    fn run_unchosen_pass(&mut self, cx: &mut Context<'_, Self>) {
        if let Some(pass) = &mut self.pass {
            pass.sum.steps_failed += 1;
        }
        self.run_pass(false, cx);
    }
}
