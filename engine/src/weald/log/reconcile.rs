//! RECON: the relay's side of one reconciliation round. A request may cover every item of a long log, so the answer is
//! computed in steps that keep the shard responsive.
//!
//! The client describes the envelopes that it has of one group, by ranges and their fingerprints, and the relay compares
//! them with its index. It pushes those that the client lacks, as many as fit in the outbox but at most 255, and then
//! answers; the client continues with another round. Unfinished answers take steps in turn, and one that meets an evicted
//! page of the index waits until that is read.

use super::replay::{batch_len, batch_room, note_outbox_filled};
use super::{Log, Pending};
use crate::core::Request;
use crate::core::effects::Effects;
use crate::core::index::{Evicted, Index};
use crate::core::outbox::Outbound;
use crate::core::streams::Lane;
use crate::weald::connection::{Computation, Member, Recon, ReconJob, Round, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::message;
use crate::weald::realm::group::{Loaded, Need};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_storage::stream::{Kind, Stream};
use drover_wire::id::Hash;
use drover_wire::weald::map::MapFrame;
use drover_wire::weald::recon;
use drover_wire::weald::recon::Item;
use std::ops::Range;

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
        self.index
            .run(at)
            .inspect_err(|page| self.evicted = Some(*page))
            .ok()
    }

    fn cached(&self, positions: Range<usize>) -> Option<Hash> {
        self.index.digest(positions)
    }

    fn cache(&mut self, positions: Range<usize>, fingerprint: Hash) {
        self.index.cache_digest(positions, fingerprint);
    }
}

/// How far a round has come.
pub(crate) enum Reconciled {
    /// It waits for its next turn or for the store.
    Waiting,
    /// The answer, for this group's stream.
    Answer(GroupIdx, Outbound),
    /// The client is to be told `retry/backpressure`.
    Failed,
}

impl Log {
    /// Starts a round. `begin` receives the group's head and the most envelopes that the round may push.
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
        let (sends, _) = batch_room(fx.room_on(member.conn, group_idx.stream_number()));
        let computation = begin(self.groups[group_idx].envelopes.head().unwrap_or(0), sends);
        // Earlier requests go first. If there are none, take a step now, which completes most answers.
        let items_max = if self.answering.is_empty() {
            env.config.recon_piece_items
        } else {
            0
        };
        self.step_recon(
            member,
            Box::new(ReconJob {
                group: group_idx,
                computation,
            }),
            items_max,
            env,
            fx,
        )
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
        group.used_ms = env.now.mono_ms;
        let (Loaded::Warm(index), false) = (&mut group.envelopes, env.is_lease_overdue()) else {
            return Reconciled::Failed;
        };
        let mut items = Paged { index, evicted: None };
        if job.computation.step(&mut items, items_max) {
            return self.read_missing(member, job.group, job.computation.finish(), env, fx);
        }
        match items.evicted {
            Some(page) => self.wait_for(member, job.group, Kind::ENVELOPES, Need::Page(page), env, fx),
            None => self.answering.push_back(member.conn),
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
        let (frames, bytes) = batch_room(fx.room_on(member.conn, group_idx.stream_number()));
        // When memory is short the round is smaller, down to one envelope.
        let bytes = if missing.is_empty() {
            bytes
        } else {
            fx.reserve(member.conn, bytes).max(1).min(bytes)
        };
        let round = Recon {
            group: group_idx,
            round,
            requested: missing.len().min(frames),
            missing,
            bytes_max: bytes,
        };
        if round.requested == 0 || bytes == 0 {
            return self.finish_recon(member, round, &[], env, fx);
        }
        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: self.groups[group_idx].id.0,
        };
        let request = Request::ReadSeqs {
            stream,
            seqs: round.missing[..round.requested].to_vec(),
            bytes_max: bytes,
        };
        member.session.waiting = Waiting::Recon(Box::new(round));
        self.tickets
            .ask(Pending::Recon { conn: member.conn }, request, fx);
        Reconciled::Waiting
    }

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
        match result {
            Ok(records) => self.finish_recon(member, *round, &records, env, fx),
            Err(_) => {
                fx.reserve(member.conn, 0);
                Reconciled::Failed
            }
        }
    }

    /// Pushes the envelopes that still fit (room may have shrunk during the read), then answers. Ranges with unsent
    /// envelopes are reopened.
    fn finish_recon(
        &mut self,
        member: &mut Member<'_>,
        mut round: Recon,
        records: &[Record],
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Reconciled {
        let group_idx = round.group;
        fx.reserve(member.conn, 0);
        let fits = batch_len(records.iter(), fx.room_on(member.conn, group_idx.stream_number()));
        let sent = &records[..fits];
        let map = member.session.map;
        let pushes = |sent: &[Record]| {
            let out = message::pushes(sent.iter().map(|r| r.bytes.as_ref()), map);
            env.metrics.check_sizes(out)
        };
        if !sent.is_empty() && fx.send_on(member.conn, group_idx.stream_number(), Lane::Replay, pushes(sent))
        {
            for record in sent {
                self.was_sent(member, group_idx, record.seq, record.seq, env);
                member.meter.sent(record.bytes.len());
            }
        }
        note_outbox_filled(member, group_idx, env, fx);
        // Every number up to the last one sent is settled: sent, or absent from the store. If the read stayed below its
        // byte limit and all of it fitted, so is every number requested.
        let read: usize = records.iter().map(|r| r.bytes.len()).sum();
        let settled = if fits == records.len() && read < round.bytes_max {
            round.requested
        } else {
            sent.last()
                .and_then(|last| round.missing.iter().position(|&seq| seq == last.seq))
                .map_or(0, |at| at + 1)
        };
        if self.is_unreadable(group_idx, &round.missing[..settled], sent) {
            // The client has the readable envelopes, but must not conclude that it is in sync.
            self.distrust_index(group_idx, Kind::ENVELOPES, env);
            return Reconciled::Failed;
        }
        let id = self.groups[group_idx].id;
        let out = match &mut round.round {
            Round::Payload(answer) => {
                answer.reopen(settled);
                let mut payload = Vec::new();
                recon::encode(&answer.ranges, &mut payload);
                message::recon(id, &payload, map)
            }
            // Unsent envelopes lie in a range of the answer, so the client asks for them again.
            Round::List(spans) => {
                let spans = std::mem::take(spans);
                let bytes = spans.len() * 56;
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
