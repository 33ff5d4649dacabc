//! A queue for connections that used too much of a turn. Together they get a bounded time per turn, followed by a pause.
//! Tenants take turns, and each one's connections are served in the order they came.

use super::Tenant;
use drover_common::shares::Shares;
use drover_engine::ConnId;
use std::time::{Duration, Instant};

/// The longest pause after a round. A round's time is read from the clock, so it includes any time for which the process
/// stood still, as in the migration of a virtual machine.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// An entry of a [`FairQueue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// A share of this connection's input.
    Input(ConnId),
    /// Steps of the engine's long computations, such as the answers to RECONs. The engine gives those to its tenants in
    /// turn.
    Answers,
}

/// Who takes turns in a [`FairQueue`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Tenant(Tenant),
    Engine,
}

/// A queue of connections with a shared time budget.
pub(crate) struct FairQueue {
    waiting: Shares<Party, Job>,
    /// The end of the pause that follows each round.
    from: Instant,
    /// The time from which nobody needs the queue to pause. `None` if it always pauses.
    pauses_until: Option<Instant>,
    /// Time budget per turn for the whole queue. At least one connection is served, even if it exceeds the budget.
    turn: Duration,
    /// Length of the pause after a round, as a multiple of the time that the round took.
    pause_factor: u32,
}

impl FairQueue {
    pub(crate) fn new(turn: Duration, pause_factor: u32) -> Self {
        Self {
            waiting: Shares::default(),
            from: Instant::now(),
            pauses_until: None,
            turn,
            pause_factor,
        }
    }

    pub(crate) fn join(&mut self, tenant: Tenant, id: ConnId) {
        self.waiting.push(Party::Tenant(tenant), Job::Input(id));
    }

    /// Queues [`Job::Answers`], unless it waits already.
    pub(crate) fn join_answers(&mut self) {
        if self.waiting.len_of(&Party::Engine) == 0 {
            self.waiting.push(Party::Engine, Job::Answers);
        }
    }

    /// Lets no pause last beyond this time, until the next call.
    pub(crate) fn limit_pauses(&mut self, until: Instant) {
        self.pauses_until = Some(until);
    }

    /// When the current pause ends.
    fn opens_at(&self) -> Instant {
        self.pauses_until.map_or(self.from, |until| until.min(self.from))
    }

    /// The time that the whole queue gets in one turn.
    pub(crate) fn budget(&self) -> Duration {
        self.turn
    }

    /// The number of waiting connections.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Starts this turn's round of serving the queue. Returns `None` if there is nothing to do, or if the pause after
    /// the last round is not over.
    pub(crate) fn open(&self) -> Option<Round> {
        if self.waiting.is_empty() {
            return None;
        }

        let began = Instant::now();
        // Connections that join during the round wait for the next turn.
        let left = self.waiting.len();
        (began >= self.opens_at()).then_some(Round {
            began,
            left,
            served: false,
        })
    }

    /// The next job. Returns `None` once all that waited when the round began are served, or the time
    /// budget for this turn is spent. The queue is then not served for `pause_factor` times as long as the round took,
    /// and at most for [`PAUSE_MAX`].
    pub(crate) fn next(&mut self, round: &mut Round) -> Option<Job> {
        let ended = Instant::now();
        let spent = ended - round.began;
        if round.left > 0 && (spent < self.turn || !round.served) {
            round.left -= 1;
            round.served = true;
            return self.waiting.pop().map(|(_, job)| job);
        }

        self.from = ended + PAUSE_MAX.min(spent * self.pause_factor);
        None
    }

    /// The time until the next round may start, or `None` if there is nothing to do.
    pub(crate) fn opens_in(&self) -> Option<Duration> {
        let has_work = !self.waiting.is_empty();
        has_work.then(|| self.opens_at().saturating_duration_since(Instant::now()))
    }
}

/// The part of a turn in which a [`FairQueue`] is served.
pub(crate) struct Round {
    began: Instant,
    /// How many more connections this round may serve.
    left: usize,
    /// This round has served a job. Until then the time budget is ignored, so that every round makes progress.
    served: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn(index: u32) -> ConnId {
        ConnId { index, generation: 0 }
    }

    /// Connections are served in arrival order, and one that rejoins waits for the next turn.
    #[test]
    fn in_the_order_they_came() {
        let mut queue = FairQueue::new(Duration::from_secs(3600), 0);
        assert!(queue.open().is_none());
        assert_eq!(queue.opens_in(), None);
        for index in 0..3 {
            queue.join(None, conn(index));
        }
        let mut round = queue.open().expect("three wait");
        for index in 0..3 {
            assert_eq!(queue.next(&mut round), Some(Job::Input(conn(index))));
            queue.join(None, conn(index));
        }
        assert_eq!(queue.next(&mut round), None);
        assert!(queue.open().is_some(), "the three came back");
    }

    /// One connection is served however small the budget is; then the whole queue pauses.
    #[test]
    fn a_rest_follows() {
        let mut queue = FairQueue::new(Duration::from_nanos(1), u32::MAX);
        queue.join(None, conn(0));
        queue.join(None, conn(1));
        let mut round = queue.open().expect("two wait");
        assert_eq!(queue.next(&mut round), Some(Job::Input(conn(0))));
        assert_eq!(queue.next(&mut round), None);
        assert!(queue.from > round.began + PAUSE_MAX, "the rest has begun");

        queue.from += Duration::from_secs(3600);
        assert!(queue.open().is_none());
        assert!(queue.opens_in() > Some(Duration::ZERO));
    }

    #[test]
    fn a_round_in_which_the_process_stood_still_is_followed_by_a_short_rest() {
        let mut queue = FairQueue::new(Duration::from_micros(500), 19);
        queue.join(None, conn(0));
        let mut round = queue.open().expect("one waits");
        assert_eq!(queue.next(&mut round), Some(Job::Input(conn(0))));

        round.began -= Duration::from_secs(11);
        assert_eq!(queue.next(&mut round), None);
        queue.join(None, conn(0));
        assert!(queue.opens_in() <= Some(PAUSE_MAX));
    }

    #[test]
    fn answers_take_turns_with_the_tenants() {
        let mut queue = FairQueue::new(Duration::ZERO, 0);
        queue.join_answers();
        queue.join(None, conn(0));
        queue.join(None, conn(1));

        let served = [(); 4].map(|()| {
            let mut round = queue.open().expect("there is work");
            let job = queue.next(&mut round).expect("one job in each round");
            queue.join_answers();
            job
        });
        assert_eq!(
            served,
            [
                Job::Answers,
                Job::Input(conn(0)),
                Job::Answers,
                Job::Input(conn(1))
            ]
        );
    }

    #[test]
    fn a_pause_lasts_only_while_somebody_needs_it() {
        let mut queue = FairQueue::new(Duration::ZERO, 3);
        queue.join_answers();
        queue.from += Duration::from_secs(3600);

        queue.limit_pauses(Instant::now());
        assert!(queue.open().is_some());
        queue.limit_pauses(Instant::now() + Duration::from_secs(1800));
        assert!(queue.open().is_none());
        assert!(queue.opens_in() <= Some(Duration::from_secs(1800)));
    }
}
