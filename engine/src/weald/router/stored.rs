//! Routes the store's answers to the code that asked. Each request has a ticket, under which a [`Pending`] says what to
//! do with its answer; calls to other nodes and code hashes use the same tickets. An answer with an unknown ticket is
//! ignored.

use super::counting::Submitted;
use super::loading::LoadHalf;
use crate::core::event::Ticket;
use crate::core::{Answer, Effects, Request, Tickets, invariant};
use crate::weald::log::duplicates;
use crate::weald::realm::tables::RealmTable;
use crate::weald::{Pending, Then, Waiter, Weald};
use drover_storage::ids::Output;

impl Tickets<Pending> {
    /// Sends a request that commits nothing to the store, and calls `then` with the answer.
    pub(crate) fn read(
        &mut self,
        request: Request,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Weald, Answer, &mut dyn Effects) + Send + 'static,
    ) {
        debug_assert!(!matches!(request, Request::Commit(..)), "a commit is counted");
        self.request(Pending::Then(Box::new(then)), request, fx);
    }

    /// Sends any request to the store, and calls `then` with the answer. A commit is counted in the total size of its
    /// realm's control records.
    pub(crate) fn submit(
        &mut self,
        realms: &mut RealmTable<Waiter>,
        request: Request,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Weald, Answer, &mut dyn Effects) + Send + 'static,
    ) {
        let then: Then<Answer> = match Submitted::note(&request, realms) {
            None => Box::new(then),
            Some(commit) => Box::new(move |weald, answer, fx| {
                let realm_idx = commit.realm;
                commit.end(&answer, &mut weald.realms);
                weald.meter_footprint(realm_idx);
                then(weald, answer, fx);
            }),
        };
        self.request(Pending::Then(then), request, fx);
    }
}

impl Weald {
    /// Hands a store's answer to the code that asked.
    pub(crate) fn on_stored(&mut self, ticket: Ticket, answer: Answer, fx: &mut dyn Effects) {
        self.log.store_queue.answered(ticket, fx);
        // These frames are dispatched after this answer has been handled, which may be the one that they wait for.
        self.sessions.retry.append(&mut self.log.awaiting_rebuild);

        // There are two tables of tickets: `self.pending` is the first, and `self.log.tickets` is the second.
        if ticket.is_of_second() {
            self.log_stored(ticket, answer, fx);
            return;
        }

        match (self.pending.redeem(ticket), answer) {
            (Some(Pending::Usage { realm }), Answer::Usage(result)) => {
                self.realm_read(realm, result.map(LoadHalf::Usage), fx)
            }
            (Some(Pending::Claim { conn, groups, .. }), Answer::Claim(result)) => {
                self.groups_claimed(conn, &groups, result, fx)
            }
            (Some(Pending::Then(then)), answer) => then(self, answer, fx),
            (Some(_), _) => invariant::violated("an answer of another shape than its request"),
            (None, _) => {}
        }
    }

    /// Hands the store's answer to a request that the log has made to the code that waits for it.
    fn log_stored(&mut self, ticket: Ticket, answer: Answer, fx: &mut dyn Effects) {
        use crate::weald::log::Pending;
        match (self.log.tickets.redeem(ticket), answer) {
            (Some(Pending::Batch(track)), Answer::Append(result)) => self.batch_done(track, &result, fx),
            (Some(Pending::Index { group } | Pending::Files { group }), answer) => {
                self.index_read(ticket, group, answer, fx)
            }
            (Some(Pending::Replay { conn, charge }), Answer::Read(result)) => {
                self.log.page_read(charge);
                self.replay_read(conn, result, fx)
            }
            (Some(Pending::Recon { conn, charge }), Answer::Read(result)) => {
                self.log.page_read(charge);
                self.recon_read(conn, result, fx)
            }
            (Some(Pending::Duplicate { conn }), Answer::Read(result)) => {
                self.duplicate_read(conn, result, fx)
            }
            (Some(Pending::Search { conn, searches }), Answer::Ids(Output::Find(found))) => {
                self.files_searched(conn, ticket, searches.into_iter().zip(found), fx)
            }
            (Some(Pending::Candidate { conn }), Answer::Index(result)) => {
                duplicates::candidate_read(&mut self.sessions.table, conn, ticket, result);
                self.sessions.retry.push(conn);
            }
            (Some(Pending::Drop { group }), answer) => self.drop_stored(ticket, group, Ok(answer), fx),
            (Some(_), _) => invariant::violated("an answer of another shape than its request"),
            (None, _) => {}
        }
    }
}
