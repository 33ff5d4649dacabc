//! Routes the store's answers to the code that asked. Each request has an id, under which a [`Pending`] says what to
//! do with its answer; RPCs and code hashes take their ids from the same table. An answer with an unknown id is
//! ignored.

use super::counting::Submitted;
use super::loading::LoadHalf;
use crate::core::event::RequestId;
use crate::core::{Answer, Effects, PendingRequests, Request, invariant};
use crate::weald::log::duplicates;
use crate::weald::realm::tables::RealmTable;
use crate::weald::{Pending, Then, Waiter, Weald};
use drover_storage::ids::Output;

impl PendingRequests<Pending> {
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
    pub(crate) fn on_stored(&mut self, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        self.log.store_queue.answered(request_id, fx);
        // These frames are dispatched after this answer has been handled, which may be the one that they wait for.
        self.sessions.retry.append(&mut self.log.awaiting_rebuild);

        // There are two tables of pending requests: `self.pending` is the first, and `self.log.pending_requests` is the
        // second.
        if request_id.is_of_second() {
            self.log_stored(request_id, answer, fx);
            return;
        }

        match (self.pending.redeem(request_id), answer) {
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
    fn log_stored(&mut self, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        use crate::weald::log::Pending;
        match (self.log.pending_requests.redeem(request_id), answer) {
            (Some(Pending::Batch(pipeline)), Answer::Append(result)) => {
                self.batch_done(pipeline, &result, fx)
            }
            (Some(Pending::Index { group } | Pending::Files { group }), answer) => {
                self.index_read(request_id, group, answer, fx)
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
                self.files_searched(conn, request_id, searches.into_iter().zip(found), fx)
            }
            (Some(Pending::Candidate { conn }), Answer::Index(result)) => {
                duplicates::candidate_read(&mut self.sessions.table, conn, request_id, result);
                self.sessions.retry.push(conn);
            }
            (Some(Pending::Drop { group }), answer) => self.drop_stored(request_id, group, Ok(answer), fx),
            (Some(_), _) => invariant::violated("an answer of another shape than its request"),
            (None, _) => {}
        }
    }
}
