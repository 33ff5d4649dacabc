//! Matches answers to requests by their order, since errors carry no correlation id (docs/protocol/session.md).
//!
//! LIVE and CALL frames, called *beats* here, are answered only when they are refused. So if a beat was sent before
//! another request, an ERROR may belong to either. The ledger attributes it to the beat, and also keeps it as a
//! *suspicion* against the request. The session then sends a *fence*, a WAKE query that is always answered. If the
//! request is still unanswered when a later one is answered, it was the request that the ERROR refused.

use std::collections::VecDeque;

use drover_wire::id::GroupId;
use tokio::sync::oneshot;

use crate::error::{Error, Refusal};
use crate::weald::connection::{Incoming, may_answer_live};

/// The most consecutive LIVE or CALL frames that the ledger records. Accepted ones are never answered, so they
/// would otherwise pile up. The price is that refusals beyond this number are wrongly attributed to later requests.
const BEATS_MAX: usize = 64;

/// One request in flight.
#[derive(Debug)]
pub(super) enum Due {
    /// A reliable write, by its number in the outbox.
    Write(u64),
    /// A SUB for this group.
    Sub(GroupId),
    /// A RECON for this group.
    Recon(GroupId),
    /// The WAKE query that is sent after a SUB for this group. The relay answers in order, so this query's answer marks
    /// the end of the stored envelopes that the SUB replays.
    Barrier(GroupId),
    /// A WAKE query that serves only as a marker. The relay answers in order, so a request that is still unanswered
    /// when this query is answered must be the one that an ERROR refused.
    Fence,
    /// Any other request, with its answer's tag and the reply channel.
    Request {
        tag: u8,
        done: oneshot::Sender<Result<Incoming, Error>>,
    },
    /// LIVE or CALL: answered only when refused.
    Beat,
}

/// The result of matching a successful answer to the requests in flight.
#[derive(Debug)]
pub(super) enum Settled {
    /// The answered request, and the earlier unanswered ones. Answers come in order, so those must have been refused.
    Hit(Due, Vec<(Due, Refusal)>),
    /// The answer matches no pending request.
    Unsolicited,
}

/// The result of matching an ERROR frame to the frames in flight.
#[derive(Debug)]
pub(super) enum Refused {
    /// The refusal belongs to this request.
    Request(Due),
    /// The refusal is attributed to a LIVE or CALL frame. `fence` is set if the refusal may belong to a later request
    /// instead. The session must then send a WAKE query: if its answer comes before that request's, the request was
    /// refused.
    Beat { fence: bool },
    /// No request was pending, so the error concerns the connection.
    Nobody,
}

/// The requests in flight, oldest first.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    due: VecDeque<Due>,
    /// The refusals that were attributed to a LIVE or CALL frame but may belong to a later request, oldest first.
    suspicions: VecDeque<Refusal>,
}

impl Ledger {
    /// Records that a frame was sent.
    pub(super) fn push(&mut self, due: Due) {
        let trailing_beats = self
            .due
            .iter()
            .rev()
            .take_while(|due| matches!(due, Due::Beat))
            .count();
        if matches!(due, Due::Beat) && trailing_beats >= BEATS_MAX {
            return;
        }
        self.due.push_back(due);
    }

    /// Whether any frame in flight must be answered. LIVE and CALL frames do not count, since they are answered only
    /// when refused.
    pub(super) fn awaits_answer(&self) -> bool {
        self.due.iter().any(|due| !matches!(due, Due::Beat))
    }

    /// How many requests are in flight.
    pub(super) fn len(&self) -> usize {
        self.due.len()
    }

    /// Matches a successful answer to the oldest request for which `hit` returns `true`. Removes that request, and
    /// everything that was sent before it.
    pub(super) fn settle(&mut self, hit: impl Fn(&Due) -> bool) -> Settled {
        let Some(at) = self.due.iter().position(hit) else {
            return Settled::Unsolicited;
        };

        // Answers come in order, so each unanswered request before this one must have been refused, by an ERROR that
        // was attributed to a LIVE or CALL frame and kept in `suspicions`. If there are too few of those, the answer
        // cannot belong to this request.
        let skipped = self
            .due
            .iter()
            .take(at)
            .filter(|due| !matches!(due, Due::Beat))
            .count();
        if skipped > self.suspicions.len() {
            return Settled::Unsolicited;
        }

        let mut refused = Vec::new();
        for due in self.due.drain(..at) {
            if !matches!(due, Due::Beat)
                && let Some(refusal) = self.suspicions.pop_front()
            {
                refused.push((due, refusal));
            }
        }

        // The relay answers in order, and the requests still in flight were sent after this one. So the remaining
        // errors, which arrived before this answer, did belong to LIVE or CALL frames.
        self.suspicions.clear();
        match self.due.pop_front() {
            Some(due) => Settled::Hit(due, refused),
            None => Settled::Unsolicited,
        }
    }

    /// Whether a fence (a WAKE query that serves as a marker) has to be sent now, on a connection with group streams.
    /// There a RECON's answer comes out of order, so only its place between two fences ties an ERROR to the RECON.
    ///
    /// A fence must directly follow every RECON, and precede one if other frames are in flight. `before_recon` says
    /// that the next frame would be a RECON.
    pub(super) fn needs_fence(&self, before_recon: bool) -> bool {
        match self.due.back() {
            Some(Due::Recon(_)) => true,
            Some(Due::Fence) | None => false,
            Some(_) => before_recon,
        }
    }

    /// Removes the oldest request in flight if it is a RECON. This is called when a WAKE query is answered. The query
    /// was sent after the RECON, and no ERROR came in between, so the relay has accepted the RECON. The answer to the
    /// RECON itself comes separately, on the group's QUIC stream.
    pub(super) fn pass_recon(&mut self) {
        self.due.pop_front_if(|due| matches!(due, Due::Recon(_)));
    }

    /// Attributes an ERROR to a frame in flight.
    pub(super) fn refuse(&mut self, refusal: &Refusal) -> Refused {
        let first_request = self.due.iter().position(|due| !matches!(due, Due::Beat));
        let beats_first = matches!(self.due.front(), Some(Due::Beat));
        if beats_first && (may_answer_live(refusal.code) || first_request.is_none()) {
            self.due.pop_front();
            let fence = first_request.is_some();
            if fence {
                self.suspicions.push_back(refusal.clone());
            }
            return Refused::Beat { fence };
        }

        match first_request {
            Some(at) => {
                self.due.drain(..at);
                self.due.pop_front().map_or(Refused::Nobody, Refused::Request)
            }
            None => Refused::Nobody,
        }
    }

    /// Removes and returns everything in flight, after a lost connection.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = Due> + '_ {
        self.suspicions.clear();
        self.due.drain(..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_wire::weald::error::Code;
    use std::assert_matches;

    fn refusal(code: Code) -> Refusal {
        Refusal {
            code,
            retry_after_s: 0,
            detail: Default::default(),
        }
    }

    fn ledger(dues: impl IntoIterator<Item = Due>) -> Ledger {
        let mut ledger = Ledger::default();
        dues.into_iter().for_each(|due| ledger.push(due));
        ledger
    }

    fn is(id: u64) -> impl Fn(&Due) -> bool {
        move |due| matches!(due, Due::Write(n) if *n == id)
    }

    #[test]
    fn answers_settle_in_order_only() {
        let mut ledger = ledger([Due::Write(1), Due::Write(2)]);
        assert_matches!(ledger.settle(is(2)), Settled::Unsolicited);
        assert_matches!(ledger.settle(is(1)), Settled::Hit(Due::Write(1), refused) if refused.is_empty());
        assert_matches!(
            ledger.refuse(&refusal(Code::HashMismatch)),
            Refused::Request(Due::Write(2))
        );
        assert_matches!(ledger.refuse(&refusal(Code::RateLimited)), Refused::Nobody);
    }

    #[test]
    fn a_beat_that_was_accepted_does_not_hide_a_refused_write() {
        let mut ledger = ledger([Due::Beat, Due::Write(1), Due::Fence]);
        assert_matches!(
            ledger.refuse(&refusal(Code::RateLimited)),
            Refused::Beat { fence: true }
        );
        let Settled::Hit(Due::Fence, refused) = ledger.settle(|due| matches!(due, Due::Fence)) else {
            panic!("the fence is answered")
        };
        assert_matches!(&refused[..], [(Due::Write(1), why)] if why.code == Code::RateLimited);
    }

    #[test]
    fn a_refused_beat_leaves_the_write_alone() {
        let mut ledger = ledger([Due::Beat, Due::Write(1), Due::Write(2)]);
        ledger.refuse(&refusal(Code::RateLimited));
        assert_matches!(ledger.settle(is(1)), Settled::Hit(_, refused) if refused.is_empty());
        // The suspicion is over: a skipped answer is a violation again.
        assert_matches!(ledger.settle(is(3)), Settled::Unsolicited);
    }

    #[test]
    fn a_code_no_beat_can_cause_belongs_to_the_write() {
        let mut ledger = ledger([Due::Beat, Due::Write(1)]);
        assert_matches!(
            ledger.refuse(&refusal(Code::GroupFrozen)),
            Refused::Request(Due::Write(1))
        );
    }

    #[test]
    fn beats_do_not_pile_up() {
        let ledger = ledger(std::iter::repeat_with(|| Due::Beat).take(1000));
        assert_eq!((ledger.len(), ledger.awaits_answer()), (BEATS_MAX, false));
    }
}
