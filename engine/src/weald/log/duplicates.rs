//! Finds the original of a SEND or a HANDSHAKE in a stream's whole history.
//!
//! The index in memory usually knows the answer. If not, the frame is parked, the id files are searched, and the store
//! confirms what they have found. Meanwhile the connection is read ahead, so that one search covers all its SENDs of
//! that turn, and they still share a commit.

use super::indexes::filing::Occasion;
use super::{Log, Pending};
use crate::core::index::Index;
use crate::core::{ConnId, Connections, Effects, Request, RequestId};
use crate::weald::connection::{
    Finding, Member, Search, SearchStage, Searches, Session, Sought, sent_envelope,
};
use crate::weald::context::env::Env;
use crate::weald::ids::RealmIdx;
use crate::weald::realm::group::{Loaded, Need};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::ids::{Fault, Job, prefix};
use drover_storage::log::IndexEntry;
use drover_storage::stream::Kind;
use std::sync::atomic::Ordering::Relaxed;

/// Whether a stream has a record with some id.
pub(super) enum Original {
    /// The answer is not known yet, and the frame has been parked.
    Unknown,
    Absent,
    At {
        seq: u64,
        is_durable: bool,
    },
}

impl Session {
    /// The session's searches, if they have been waiting for the answer with this request id.
    fn answered_searches(&mut self, request_id: RequestId) -> Option<&mut Searches> {
        let searches = self.read_ahead.as_mut()?.searches.as_mut()?;
        if searches.stage != SearchStage::Asked(request_id) {
            return None;
        }
        searches.stage = SearchStage::Idle;
        Some(searches)
    }
}

impl Log {
    /// Looks for the record that `message` would duplicate.
    #[inline]
    pub(super) fn original(
        &mut self,
        member: &mut Member<'_>,
        sought: Sought,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<Original, Refusal> {
        let Sought { group, kind, id } = sought;
        if self.waits_for_files(member.conn, group, kind, env, fx) {
            member.session.park(message);
            return Ok(Original::Unknown);
        }

        let find = |index: &Index| {
            let version = index.files_to_search(&id).map(|files| files.version());
            Ok((index.find(&id)?, version))
        };
        match self.with_index(member, (group, kind), message, env, fx, find) {
            None => Ok(Original::Unknown),
            Some((Some((seq, is_durable)), _)) => Ok(Original::At { seq, is_durable }),
            Some((None, None)) => Ok(Original::Absent),
            Some((None, Some(version))) => {
                self.filed_original(member, Search { sought, version }, message, fx)
            }
        }
    }

    /// Returns what the connection's search of the files has found, or takes the next step towards that.
    #[cold]
    fn filed_original(
        &mut self,
        member: &mut Member<'_>,
        search: Search,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<Original, Refusal> {
        let read_ahead = member.session.read_ahead.get_or_insert_default();
        let searches = read_ahead.searches.get_or_insert_default();
        // A parked frame is also dispatched again when earlier replies leave.
        if searches.stage != SearchStage::Idle {
            member.session.park(message);
            return Ok(Original::Unknown);
        }

        // Findings are in the order of the frames, so those before this one are of no more use.
        let mut findings = std::iter::from_fn(|| searches.findings.pop_front());
        match findings
            .find(|(done, _)| *done == search)
            .map(|(_, finding)| finding)
        {
            Some(Finding::Confirmed(seq)) => {
                return Ok(Original::At {
                    seq,
                    is_durable: true,
                });
            }
            Some(Finding::StoreFailed) => return Err(Refusal::STORE_UNAVAILABLE),
            Some(Finding::Candidates(seqs)) => {
                let Some(&from) = seqs.last() else {
                    return Ok(Original::Absent);
                };
                let stream = self.groups[search.sought.group].stream_name(search.sought.kind);
                let request = Request::Index { stream, from, max: 1 };
                let request_id = self
                    .pending_requests
                    .issue(Pending::Candidate { conn: member.conn });
                self.store_queue
                    .submit(member.realm.index, request_id, request, fx);
                searches.stage = SearchStage::Asked(request_id);
                searches.findings.push_front((search, Finding::Candidates(seqs)));
            }
            None => {
                searches.stage = SearchStage::Due(search.sought);
                self.searching.push(member.conn);
            }
        }
        member.session.park(message);
        Ok(Original::Unknown)
    }

    /// Starts a search for each connection that has asked for one in this turn. It covers the parked frame, and the
    /// SENDs that have been read behind it.
    pub(crate) fn submit_searches(
        &mut self,
        sessions: &mut Connections<Session>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        for conn in std::mem::take(&mut self.searching) {
            if let Some(files) = env.directory.id_files.get()
                && let Some(read_ahead) = sessions
                    .get_mut(conn)
                    .and_then(|session| session.read_ahead.as_deref_mut())
                && let Some(Searches { stage, .. }) = &mut read_ahead.searches
                && let SearchStage::Due(parked) = *stage
            {
                let realm = self.groups[parked.group].realm;
                let mut all = vec![parked];
                all.extend(
                    read_ahead
                        .held
                        .iter()
                        .filter_map(|message| self.sought_by(message, realm)),
                );

                let mut searches = Vec::new();
                let mut prefixes = Vec::new();
                for sought in all {
                    let index = self.groups[sought.group].stream(sought.kind).index();
                    if let Some(summary) = index.and_then(|index| index.files_to_search(&sought.id)) {
                        let version = summary.version();
                        searches.push(Search { sought, version });
                        prefixes.push((summary.clone(), prefix(&sought.id)));
                    }
                }

                env.directory
                    .index_counts
                    .searches
                    .fetch_add(searches.len() as u64, Relaxed);
                let request_id = self.pending_requests.issue(Pending::Search { conn, searches });
                let request = Request::Ids(files.task(Job::Find(prefixes)));
                self.store_queue.submit(realm, request_id, request, fx);
                *stage = SearchStage::Asked(request_id);
            }
        }
    }

    /// The id that a message states, if it is a SEND to one of the realm's groups.
    fn sought_by(&self, message: &[u8], realm: RealmIdx) -> Option<Sought> {
        let envelope = sent_envelope(message)?;
        let group = self.groups.find(&envelope.group)?;
        (self.groups[group].realm == realm).then_some(Sought {
            group,
            kind: Kind::ENVELOPES,
            id: envelope.hash,
        })
    }

    /// Takes the results of a connection's search. Returns whether its parked frame is to be dispatched now.
    pub(crate) fn files_searched(
        &mut self,
        member: &mut Member<'_>,
        request_id: RequestId,
        results: impl Iterator<Item = (Search, Result<Vec<u64>, Fault>)>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let Some(searches) = member.session.answered_searches(request_id) else {
            return false;
        };

        for (search, result) in results {
            let Sought {
                group: group_idx,
                kind,
                ..
            } = search.sought;
            let group = &mut self.groups[group_idx];
            // A merge deletes the files that it replaces, so the search is repeated once the new ones are known.
            if result.is_err()
                && let Some(filing) = group.read(kind, Need::Filing)
            {
                filing.waiters.push(member.conn);
                return false;
            }

            let Loaded::Warm(index) = group.stream(kind) else {
                continue;
            };
            if index
                .files()
                .is_none_or(|files| files.version() != search.version)
            {
                continue;
            }
            index.searched(result.is_ok());
            if let Ok(seqs) = result {
                group.has_lost_files = false;
                searches.findings.push_back((search, Finding::Candidates(seqs)));
                self.file_if_due(group_idx, kind, Occasion::Search, env, fx);
            }
        }
        true
    }
}

/// Takes the store's entry for the number at which the files have found the prefix of a parked frame's id. The record
/// may have another id, or have been deleted.
pub(crate) fn candidate_read(
    sessions: &mut Connections<Session>,
    conn: ConnId,
    request_id: RequestId,
    result: Result<Vec<IndexEntry>, StoreError>,
) {
    let searches = sessions
        .get_mut(conn)
        .and_then(|session| session.answered_searches(request_id));
    let Some((search, finding)) = searches.and_then(|searches| searches.findings.front_mut()) else {
        return;
    };
    let Finding::Candidates(seqs) = finding else {
        return;
    };

    let candidate = seqs.pop();
    match result.as_deref() {
        Ok([entry]) if Some(entry.seq) == candidate && entry.id == search.sought.id => {
            *finding = Finding::Confirmed(entry.seq);
        }
        Ok(_) => {}
        Err(_) => *finding = Finding::StoreFailed,
    }
}
