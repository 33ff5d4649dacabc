//! RECON: the relay's side of one reconciliation round. A request may cover every item of a long log, so the answer is
//! computed in steps that keep the shard responsive.
//!
//! The client describes the envelopes that it has of one group, by ranges and their fingerprints, and the relay compares
//! them with its index. It pushes those that the client lacks, as many as fit in the outbox but at most 255, and then
//! answers; the client continues with another round. Unfinished answers take steps in turn, and one that meets an evicted
//! page of the index waits until that is read. The envelopes are read in [pages](super::history).

use super::Log;
use super::history::{PageRequest, Selection};
use super::replay::{BatchCapacity, batch_capacity, batch_len, left_after, note_outbox_filled, within};
use crate::core::Effects;
use crate::core::index::{Evicted, Index};
use crate::core::outbox::Outbound;
use crate::core::streams::TrafficClass;
use crate::weald::connection::{Computation, Member, Recon, ReconJob, Round, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::message;
use crate::weald::realm::group::{Loaded, Need};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_wire::id::Hash;
use drover_wire::weald::map::MapFrame;
use drover_wire::weald::recon;
use drover_wire::weald::recon::Item;
use std::ops::Range;

/// The size that a RECON round assumes for envelopes until it has read some.
const USUAL_RECORD_BYTES: usize = 1 << 10;
/// An estimate of one encoded span: two bounds and a fingerprint. It sizes an answer's buffer and its outbox cost.
const SPAN_BYTES: usize = 56;

/// Adapts an index to [`recon::Items`], and remembers the evicted page that interrupted a step.
struct Paged<'a> {
    index: &'a mut Index,
    evicted: Option<Evicted>,
}

impl recon::Items for Paged<'_> {
    fn rank(&self, seq: u64) -> usize {
        self.index.rank(seq)
    }

    fn seq(&self, at: usize) -> u64 {
        self.index.seq(at)
    }

    fn run(&mut self, at: usize) -> Option<&[Item]> {
        match self.index.run(at) {
            Ok(items) => Some(items),
            Err(page) => {
                self.evicted = Some(page);
                None
            }
        }
    }

    fn cached(&self, positions: Range<usize>) -> Option<Hash> {
        self.index.digest(positions)
    }

    fn cache(&mut self, positions: Range<usize>, fingerprint: Hash) {
        self.index.cache_digest(positions, fingerprint);
    }
}

/// How far the answer to one RECON has come.
pub(crate) enum Reconciled {
    /// The answer is not ready. It waits for the store, or in the queue of answers that are computed step by step.
    Waiting,
    /// The encoded answer, to be sent on this group's outbound stream.
    Answer(GroupIdx, Outbound),
    /// The client is to be told `retry/backpressure`.
    Failed,
}

impl Log {
    /// Starts to answer a RECON. `begin` creates the computation from the group's highest sequence number and the most
    /// envelopes that the answer may push.
    pub(crate) fn begin_recon(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
        begin: impl FnOnce(u64, usize) -> Computation,
    ) -> Reconciled {
        if !self.has_index(member, group_idx, message, env, fx) {
            return Reconciled::Waiting;
        }

        env.metrics.recon_rounds.add(1);
        let sends = batch_capacity(fx.capacity_on(member.conn, group_idx.stream_number())).frames;
        let computation = begin(self.groups[group_idx].envelopes.head().unwrap_or(0), sends);

        // If other RECONs are waiting to be computed, they go first, and this one does no work yet. Otherwise its first
        // step is computed now, which is enough to complete most answers.
        let items_max = if self.answering.is_empty() {
            env.config.recon_piece_items
        } else {
            0
        };
        let job = Box::new(ReconJob {
            group: group_idx,
            computation,
        });
        self.step_recon(member, job, items_max, env, fx)
    }

    /// Computes one step of an answer. An unfinished answer waits for its next turn or for an index page.
    pub(crate) fn step_recon(
        &mut self,
        member: &mut Member<'_>,
        mut job: Box<ReconJob>,
        items_max: usize,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let group = &mut self.groups[job.group];
        group.used_at = env.now.mono;
        // A node that has not renewed its lease serves nothing, because another node may own the realm by now.
        if env.is_lease_overdue() {
            return Reconciled::Failed;
        }
        // The whole index may have been discarded since the last step, as by `distrust_index`. The computation cannot
        // go on with another index, so the client has to retry.
        let index = match &mut group.envelopes {
            Loaded::Warm(index) if index.is_complete() => index,
            _ => return Reconciled::Failed,
        };

        let mut items = Paged { index, evicted: None };
        let is_complete = job.computation.step(&mut items, items_max);
        if is_complete {
            return self.read_missing(member, job.group, job.computation.finish(), env, fx);
        }

        match items.evicted {
            Some(page) => self.wait_for(member, job.group, Kind::ENVELOPES, Need::Page(page), env, fx),
            None => self.answering.push(member.realm.index, member.conn),
        }
        member.session.waiting = Waiting::ReconJob(job);
        Reconciled::Waiting
    }

    /// Reads as many of the envelopes that the client lacks as fit in the outbox, then answers.
    fn read_missing(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        answer: (Round, Vec<u64>),
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let (round, missing) = answer;
        let frames = batch_capacity(fx.capacity_on(member.conn, group_idx.stream_number())).frames;
        let round = Box::new(Recon {
            group: group_idx,
            round,
            requested: missing.len().min(frames),
            missing,
            settled: 0,
            allowance: None,
            page_bytes: 0,
            page_records: 0,
            record_bytes: USUAL_RECORD_BYTES,
            is_last_page: false,
        });
        self.continue_round(member, round, env, fx)
    }

    /// Queues the next store read of envelopes that the client lacks, or answers the RECON if there is nothing more to
    /// push or no room for it. A page that lacked outbound memory or made no progress is also the round's last.
    fn continue_round(
        &mut self,
        member: &mut Member<'_>,
        round: Box<Recon>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        // `allowance` is what earlier pages have left of the outbox capacity that the round began with. It keeps the round
        // from growing as the outbox drains.
        let capacity = fx.capacity_on(member.conn, round.group.stream_number());
        let BatchCapacity {
            frames,
            bytes: bytes_max,
        } = batch_capacity(within(capacity, round.allowance));
        // This round may push the first `requested` envelopes, and earlier pages have dealt with the first `settled`.
        let seqs = &round.missing[round.settled..round.requested];
        if seqs.is_empty() || frames == 0 || bytes_max == 0 || round.is_last_page {
            return self.finish_recon(member, *round, env, fx);
        }

        let request = PageRequest {
            conn: member.conn,
            stream: self.groups[round.group].stream_name(Kind::ENVELOPES),
            records: Selection::Exactly(seqs.to_vec()),
            bytes_max,
            // If envelopes are left after an earlier page, that page was full, and the next one may be larger.
            follows_full_page: round.settled > 0,
        };
        self.history.push(member.realm.index, request);
        member.session.waiting = Waiting::Recon(round);
        Reconciled::Waiting
    }

    /// Continues a RECON with the envelopes that the store has read for it.
    pub(crate) fn recon_read(
        &mut self,
        member: &mut Member<'_>,
        result: Result<Vec<Record>, StoreError>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let round = match std::mem::take(&mut member.session.waiting) {
            Waiting::Recon(round) => round,
            other => {
                member.session.waiting = other;
                return Reconciled::Waiting;
            }
        };

        // The read is over, so its reservation of outbound memory is released.
        fx.reserve(member.conn, 0);
        match result {
            Ok(records) => self.push_page(member, round, &records, env, fx),
            Err(_) => Reconciled::Failed,
        }
    }

    /// Pushes the envelopes of a page that still fit. The outbox's capacity may have shrunk during the read.
    fn push_page(
        &mut self,
        member: &mut Member<'_>,
        mut round: Box<Recon>,
        records: &[Record],
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let group_idx = round.group;
        let capacity = fx.capacity_on(member.conn, group_idx.stream_number());
        let sent = &records[..batch_len(records, capacity, round.allowance)];
        let as_cbor_map = member.session.map;
        let pushes = |sent: &[Record]| {
            let out = message::pushes(sent.iter().map(|r| r.bytes.as_ref()), as_cbor_map);
            // This only counts oversized frames, and returns `out` unchanged.
            env.metrics.check_sizes(out)
        };
        // `sent` was cut to the capacity that was just measured, so the send is not expected to fail.
        if !sent.is_empty()
            && fx.send_on(
                member.conn,
                group_idx.stream_number(),
                TrafficClass::Replay,
                pushes(sent),
            )
        {
            for record in sent {
                // The numbers need not be consecutive, so each is noted as a range of its own.
                self.was_sent(member, group_idx, record.seq, record.seq, env);
                member.meter.sent(record.bytes.len());
            }
        }

        // Count the requested sequence numbers that are settled, which means sent or absent from the store. All are
        // settled if the read stayed below its byte limit and every record fitted in the outbox. Otherwise only those
        // up to the last one sent are.
        let asked = &round.missing[round.settled..][..round.page_records];
        let read_bytes: usize = records.iter().map(|r| r.bytes.len()).sum();
        let has_fitted = sent.len() == records.len();
        let settled = if has_fitted && read_bytes < round.page_bytes {
            asked.len()
        } else {
            sent.last()
                .and_then(|last| asked.iter().position(|&seq| seq == last.seq))
                .map_or(0, |at| at + 1)
        };
        if self.is_unreadable(group_idx, &asked[..settled], sent) {
            // The store has left out an envelope that the index lists, and the client has been sent the others. It gets
            // an error in place of the answer, so that it does not conclude that it is in sync. The round ends here,
            // and its pushes may have filled the outbox, which `note_outbox_filled` checks.
            note_outbox_filled(member, group_idx, env, fx);
            self.distrust_index(group_idx, Kind::ENVELOPES, env);
            return Reconciled::Failed;
        }

        if let Some(average) = read_bytes.checked_div(records.len()) {
            round.record_bytes = average.max(1);
        }
        round.settled += settled;
        // The round as a whole may push only what the outbox had room for at its first page.
        round.allowance = Some(left_after(round.allowance.unwrap_or(capacity), sent));
        // A page that has settled nothing would only be read again.
        round.is_last_page |= !has_fitted || settled == 0;
        self.continue_round(member, round, env, fx)
    }

    /// Encodes the answer to a RECON. A range with envelopes that the round had no room for is answered with the
    /// relay's fingerprint. The client then sees a difference, and asks for that range again.
    fn finish_recon(
        &mut self,
        member: &mut Member<'_>,
        mut round: Recon,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let group_idx = round.group;
        // This records nothing unless the round's pushes have left the outbox nearly full.
        note_outbox_filled(member, group_idx, env, fx);

        let map = member.session.map;
        let id = self.groups[group_idx].id;
        let out = match &mut round.round {
            Round::Payload(answer) => {
                let first_unsettled = round.settled;
                answer.reopen(first_unsettled);
                let mut payload = Vec::new();
                recon::encode(&answer.ranges, &mut payload);
                message::recon(id, &payload, map)
            }
            // A list of fingerprints needs no `reopen`. Each envelope that the round had no room for lies within one of
            // `spans`, so the client asks for it again.
            Round::List(spans) => {
                let spans = std::mem::take(spans);
                let bytes = spans.len() * SPAN_BYTES;
                message::map_frame(&MapFrame::ReconList { group: id, spans }, bytes)
            }
        };
        Reconciled::Answer(group_idx, out)
    }

    /// Whether the read lacks an envelope that the index still lists. The store omits damaged envelopes.
    fn is_unreadable(&self, group_idx: GroupIdx, requested: &[u64], read: &[Record]) -> bool {
        let Loaded::Warm(index) = &self.groups[group_idx].envelopes else {
            return false;
        };
        // During a DROP, an envelope may be deleted from the store but still in the index.
        if read.len() >= requested.len() || self.drops.is_running(group_idx) {
            return false;
        }

        let mut read = read.iter().map(|record| record.seq).peekable();
        let mut missing = requested.iter().filter(|&&seq| read.next_if_eq(&seq).is_none());
        missing.any(|seq| index.contains(*seq))
    }
}
