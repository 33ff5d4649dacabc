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
use minicbor::{Decode, Encode};

/// The stored wait for the next listing pass.
#[derive(Clone, Copy, Encode, Decode)]
struct Wait {
    /// When it began, in Unix milliseconds.
    #[n(0)]
    since_ms: u64,
    /// Whether it began in place of a listing that was long overdue. That happens only once in a row, so that a relay
    /// which seldom runs still lists.
    #[n(1)]
    is_deferred: bool,
}

/// Why a new [`Wait`] begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// This pass lists.
    Listing,
    /// A listing is overdue by a whole period. The relay was stopped for that long, or its disk was rolled back.
    LongOverdue,
    /// The store is new, restored or copied, or the clock was set back.
    NoValidTime,
}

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

            // A snapshot or a rolled-back disk has an old time, by which a listing may be overdue. Its records are out of
            // date, so the operator gets a whole period in which to notice that.
            let now_ms = cx.now.wall.as_ms();
            let valid_ms = copied_at_ms(cx.config.first_seq)..=now_ms;
            let wait = stored
                .and_then(|stored| records::get::<Wait>(&stored).ok())
                .filter(|wait| valid_ms.contains(&wait.since_ms));
            let Some(wait) = wait else {
                collector.begin_wait(Reason::NoValidTime, cx);
                return;
            };

            let period_ms = cx
                .config
                .janitor_interval_ms
                .saturating_mul(INTERVALS_PER_LISTING);
            let waited_ms = now_ms - wait.since_ms;
            if waited_ms < period_ms {
                collector.run_pass(false, cx);
            } else if waited_ms < period_ms.saturating_mul(2) || wait.is_deferred {
                collector.begin_wait(Reason::Listing, cx);
            } else {
                collector.begin_wait(Reason::LongOverdue, cx);
            }
        });
    }

    /// Stores the present time, and then runs the pass.
    fn begin_wait(&mut self, reason: Reason, cx: &mut Context<'_, Self>) {
        let partition = listing_partition();
        let Some(generation) = cx.serving(&partition.realm) else {
            self.run_unchosen_pass(cx);
            return;
        };

        let wait = Wait {
            since_ms: cx.now.wall.as_ms(),
            is_deferred: reason == Reason::LongOverdue,
        };
        let batch = ControlBatch {
            writes: vec![records::put(WAITING_SINCE.to_vec(), &wait)],
            ..ControlBatch::default()
        };
        let request = Request::Commit(partition, generation, batch);
        cx.ask(request, move |collector, answer, cx| match answer {
            Answer::Commit(Ok(Outcome::Applied)) => collector.run_pass(reason == Reason::Listing, cx),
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
