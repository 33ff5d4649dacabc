//! SEND and HANDSHAKE: validated in memory, numbered, added to the open batch, and acknowledged once that is durable
//! ([`commit`]) (docs/internals/architecture.md).
//!
//! A shard has one *open* batch, which collects records, and at most one in flight to the store. A record that is already
//! stored or in a batch is a duplicate, and is acknowledged with the original's number; it still counts against the rate
//! limits. SEND is limited per minute by device, by device and group, and by workspace, and by the sender's undelivered
//! backlog; a frozen group refuses new envelopes. Both kinds count against the workspace's ingress and log limits, and get
//! `retry/backpressure` while the open batch holds 64 MiB, unless their workspace has only a small part of that. A *map
//! session* is one that uses the encoding of docs/reference/map-form.md.

pub(crate) mod commit;

use super::drops::Part;
use super::{Log, Pending};
use crate::core::effects::Effects;
use crate::core::event::ConnId;
use crate::core::index::Index;
use crate::core::outbox::{Outbound, cost};
use crate::core::wake::Category;
use crate::core::{Cause, Commits, Request};
use crate::weald::config::Config;
use crate::weald::connection::{Member, Queued, Waiting};
use crate::weald::context::charges::over_bytes;
use crate::weald::context::env::Env;
use crate::weald::ids::{DeviceIdx, GroupIdx, RealmIdx};
use crate::weald::limits::{HANDSHAKE_BYTES_MAX, UNCOMMITTED_BYTES_MAX, UNCOMMITTED_RESERVE_BYTES};
use crate::weald::message;
use crate::weald::metrics::Limit;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::group::{Group, Loaded, RunItem, SealedRun};
use crate::weald::realm::tables::GroupTable;
use crate::weald::realm::{Device, Realm};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::stream::{Kind, Stream};
use drover_wire::id::Hash;
use drover_wire::weald::envelope::{CT_BYTES_MAX, Envelope};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::map::MapFrame;

/// A handshake that waits for its commit.
pub(crate) struct NewHandshake {
    pub(crate) group: GroupIdx,
    pub(crate) seq: u64,
    id: Hash,
    message: Bytes,
    /// The HANDSHAKE frame, which is both the publisher's acknowledgement and what subscribers receive.
    pub(crate) out: Outbound,
    pub(crate) publisher: ConnId,
}

/// What one commit makes durable.
#[derive(Default)]
pub(crate) struct Batch {
    /// Groups with a run, in the order they were touched.
    groups: Vec<GroupIdx>,
    pub(crate) runs: Vec<SealedRun>,
    pub(crate) handshakes: Vec<NewHandshake>,
    /// Connections that wait for this batch, each with its realm.
    pub(crate) waiting: Vec<(ConnId, Option<RealmIdx>)>,
    /// The realm of each part that the store was given.
    realms: Vec<RealmIdx>,
    /// Log bytes added per realm, not counting deletions.
    usage: Vec<(RealmIdx, u64)>,
    /// The deletions of running DROPs.
    pub(crate) parts: Vec<Part>,
    /// Wakes to send after the commit, for realms that were dropped while the batch was in flight.
    orphaned_wakes: Vec<(RealmIdx, Category)>,
    /// How many envelopes each of those realms has in the batch. They are still acknowledged, and so count as usage.
    pub(crate) orphaned_envelopes: Vec<(RealmIdx, u64)>,
    bytes: usize,
}

impl Batch {
    /// Splits off what belongs to `realms`. Their waiting connections stay listed in both halves.
    fn split_off(&mut self, groups: &GroupTable, realms: &[RealmIdx]) -> Self {
        let of_realms = |group: GroupIdx| realms.contains(&groups[group].realm);
        let waiting = self.waiting.iter().copied();
        let share = Self {
            groups: self.groups.extract_if(.., |group| of_realms(*group)).collect(),
            runs: self.runs.extract_if(.., |run| of_realms(run.group)).collect(),
            handshakes: self.handshakes.extract_if(.., |h| of_realms(h.group)).collect(),
            parts: self.parts.extract_if(.., |part| of_realms(part.group)).collect(),
            usage: self
                .usage
                .extract_if(.., |(realm, _)| realms.contains(realm))
                .collect(),
            orphaned_envelopes: self
                .orphaned_envelopes
                .extract_if(.., |(realm, _)| realms.contains(realm))
                .collect(),
            waiting: waiting
                .filter(|(_, realm)| realm.is_some_and(|r| realms.contains(&r)))
                .collect(),
            ..Self::default()
        };
        if self.is_empty() {
            self.bytes = 0;
        }
        share
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.handshakes.is_empty()
    }

    /// Whether the batch takes no further record of this realm. A full one still takes those of the realms that hold less
    /// than the average, until its reserve is used up too.
    #[inline]
    fn is_full_for(&self, realm: RealmIdx) -> bool {
        if self.bytes < UNCOMMITTED_BYTES_MAX {
            return false;
        }
        if self.bytes >= UNCOMMITTED_BYTES_MAX + UNCOMMITTED_RESERVE_BYTES {
            return true;
        }

        let total: u64 = self.usage.iter().map(|(_, bytes)| bytes).sum();
        let own = self.usage.iter().find(|(holder, _)| *holder == realm);
        own.is_some_and(|(_, bytes)| bytes * self.usage.len() as u64 >= total)
    }
}

fn charge(usage: &mut Vec<(RealmIdx, u64)>, realm: RealmIdx, bytes: u64) {
    match usage.iter_mut().find(|(r, _)| *r == realm) {
        Some((_, sum)) => *sum += bytes,
        None => usage.push((realm, bytes)),
    }
}

/// The open batch and the one in flight.
pub(crate) type Ingest = Commits<Batch>;

impl Ingest {
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.in_flight().is_none()
    }

    /// The connections that wait for the open batch on behalf of these realms.
    pub(crate) fn writers(&self, is_wanted: impl Fn(RealmIdx) -> bool) -> Vec<ConnId> {
        let waiting = self
            .open
            .waiting
            .iter()
            .filter(|(_, realm)| realm.is_some_and(&is_wanted));
        waiting.map(|(conn, _)| *conn).collect()
    }

    /// Removes a dropped realm's records from both batches. Those in flight may still commit, and are then acknowledged
    /// and counted, but reach other devices only as wakes. Returns whether the batch in flight involves the realm.
    pub(crate) fn forget(&mut self, realm: RealmIdx, groups: &GroupTable) -> bool {
        self.open.split_off(groups, &[realm]);
        let Some(batch) = self.in_flight_mut() else {
            return false;
        };
        let share = batch.split_off(groups, &[realm]);
        if !share.runs.is_empty() {
            let envelopes = share.runs.iter().map(|run| run.items.len() as u64).sum();
            batch.orphaned_envelopes.push((realm, envelopes));
            batch.orphaned_wakes.push((realm, Category::Message));
        }
        if !share.handshakes.is_empty() {
            batch.orphaned_wakes.push((realm, Category::Handshake));
        }
        !share.usage.is_empty()
    }

    /// Ends an open batch that has waiters but no records, and returns them. It holds only duplicates of the batch that has
    /// just become durable.
    pub(crate) fn skip_duplicates(&mut self) -> Vec<(ConnId, Option<RealmIdx>)> {
        match self.open.is_empty() && !self.open.waiting.is_empty() {
            true => self.skip().waiting,
            false => Vec::new(),
        }
    }
}

/// Decides about an envelope beyond the workspace's log limit. A checkpoint looks like any other envelope, so there is room
/// for those that a DROP has named, and for those of an authorizer that was refused before, in a group that may delete.
#[cold]
fn allow_checkpoint(
    member: &mut Member<'_>,
    envelope: &Envelope<'_>,
    limit: u64,
    env: &Env,
) -> Result<(), Refusal> {
    let realm = &mut *member.realm;
    let authorizer = member.session.device.filter(|device| realm.is_authorizer(device));
    let purpose = if realm.allowances.announced.contains(&envelope.hash) {
        Purpose::Drop
    } else if authorizer.is_some_and(|device| realm.allowances.refused.contains(&device))
        && realm.may_delete_in(&envelope.group, env.now_s())
    {
        Purpose::Retention
    } else {
        Purpose::Ordinary
    };
    let bytes = envelope.ct.len() as u64;
    if realm.allowances.log.fits(realm.log_bytes, bytes, limit, purpose) {
        return Ok(());
    }
    realm.allowances.refused.extend(authorizer);
    env.reached(realm.index, Limit::LogBytes);
    Err(Refusal::number(
        Code::LogBudgetExhausted,
        limit,
        Cause::WorkspaceLogFull,
    ))
}

impl Device {
    pub(crate) fn charge_frame(&mut self, config: &Config, wall_ms: u64) -> Result<(), Refusal> {
        let frames = config.send_frames_per_minute;
        if !self.frames.fits(wall_ms, 1, frames) {
            return Err(Refusal::number(Code::RateLimited, frames, Cause::SendRate).after(60));
        }
        self.frames.add(wall_ms, 1);
        Ok(())
    }

    pub(crate) fn charge_bytes(
        &mut self,
        ct_bytes: u64,
        config: &Config,
        wall_ms: u64,
    ) -> Result<(), Refusal> {
        let limit = config.send_bytes_per_minute;
        if !self.bytes.fits(wall_ms, ct_bytes, limit) {
            self.frames.refund(wall_ms, 1); // a SEND over the byte limit is not charged
            return Err(over_bytes(
                Code::RateLimited,
                limit,
                ct_bytes,
                60,
                Cause::SendByteRate,
            ));
        }
        self.bytes.add(wall_ms, ct_bytes);
        Ok(())
    }
}

/// When the reply that the log has queued for a frame can be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acknowledge {
    /// At once: the caller flushes the connection's replies.
    Now,
    /// After a commit, a read or earlier replies.
    Later,
}

impl Log {
    /// Hashes the SENDs at the front of `messages`  together.
    pub(crate) fn preview_sends(&mut self, messages: &[&[u8]]) {
        let mut envelopes = Vec::with_capacity(messages.len());
        envelopes.extend(messages.iter().map_while(|message| match Frame::decode(message) {
            Ok(Frame::Send { envelope }) => Envelope::decode(envelope).ok(),
            _ => None,
        }));
        for neighbours in envelopes.chunk_by(|a, b| a.group == b.group) {
            if let Some(group_idx) = self.groups.find(&neighbours[0].group) {
                let group = &self.groups[group_idx];
                neighbours
                    .iter()
                    .for_each(|envelope| group.prefetch_id(&envelope.hash));
            }
        }
        self.hashes.expect(&envelopes);
    }

    /// Validates a decoded envelope of either form and adds it to the open batch.
    pub(crate) fn accept_envelope(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        envelope: &Envelope<'_>,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<Acknowledge, Refusal> {
        let (wall_ms, ct_bytes) = (env.now.wall_ms, envelope.ct.len() as u64);
        let (device, map) = (member.session.device_idx, member.session.map);
        if envelope.v != 1 {
            return Err(Refusal::plain(
                Code::ProtocolUnsupported,
                Cause::EnvelopeVersionUnsupported,
            ));
        }
        if envelope.enc == 0 && env.config.min_enc_mls {
            return Err(Refusal::plain(Code::PlaintextRefused, Cause::PlaintextRefused));
        }
        if envelope.ct.len() > CT_BYTES_MAX {
            return Err(Refusal::plain(Code::EnvelopeTooLarge, Cause::CiphertextTooLarge));
        }
        if envelope.ct.is_empty() && !env.config.allow_empty_ct {
            return Err(Refusal::malformed(Cause::CiphertextEmpty));
        }
        let hash = self.hashes.take(envelope).unwrap_or_else(|| {
            self.groups[group_idx].prefetch_id(&envelope.hash);
            envelope.content_hash()
        });
        self.groups[group_idx].prefetch_run();
        if hash != envelope.hash {
            return Err(Refusal::plain(Code::HashMismatch, Cause::HashMismatch));
        }
        let find = |index: &Index| index.find(&envelope.hash);
        let Some(original) = self.with_index(member, (group_idx, Kind::ENVELOPES), message, env, fx, find)
        else {
            return Ok(Acknowledge::Later);
        };
        self.charge_ingress(member.realm, group_idx, device, ct_bytes, env)?;

        let open = self.ingest.open_number();
        if let Some((seq, durable)) = original {
            env.metrics.envelopes_duplicate.add(1);
            // A duplicate of an uncommitted envelope is acknowledged with the open batch. If the original's commit fails,
            // the open batch fails with it.
            let batch = if durable { 0 } else { open };
            if map {
                return Ok(self.ack_duplicate(member, group_idx, seq, batch, message, fx));
            }
            return Ok(self.reply_after(
                member,
                batch,
                Queued::Ack {
                    hash: envelope.hash,
                    seq,
                },
            ));
        }
        let frozen = member.realm.frozen_refusal(&envelope.group);
        if let Some(refusal) = frozen {
            return Err(refusal);
        }
        if self.ingest.open.is_full_for(member.realm.index) {
            env.reached(member.realm.index, Limit::UncommittedBytes);
            return Err(Refusal::plain(Code::Backpressure, Cause::StoreOverloaded));
        }
        let limit = env.config.max_log_bytes;
        if let Some(limit) = member.realm.terms.log_bytes.or(limit)
            && member.realm.log_bytes.saturating_add(ct_bytes) > limit
        {
            allow_checkpoint(member, envelope, limit, env)?;
        }
        member.realm.log_bytes += ct_bytes;
        env.metrics.log_bytes.add(ct_bytes);
        let track = env.config.group_backlog_bytes.is_some();
        let group = &mut self.groups[group_idx];
        let Some(seq) = add_to_run(group, envelope, wall_ms, member.conn) else {
            return Err(self.broken_group(group_idx, "a loaded index is gone"));
        };
        if track {
            group.backlog.add(seq, ct_bytes as u32, device, wall_ms);
        }
        if group.run.items.len() == 1 {
            self.ingest.open.groups.push(group_idx);
        }
        charge(&mut self.ingest.open.usage, member.realm.index, ct_bytes);
        self.ingest.open.bytes += envelope.encoded_len();
        if map {
            // A map session's acknowledgement is the accepted envelope itself.
            let accepted = Envelope {
                seq,
                ts_ms: wall_ms,
                ..*envelope
            };
            let out = message::map_frame(&MapFrame::Push(accepted), accepted.encoded_len());
            return Ok(self.reply_after(member, open, Queued::Ready(out)));
        }
        Ok(self.reply_after(
            member,
            open,
            Queued::Ack {
                hash: envelope.hash,
                seq,
            },
        ))
    }

    /// Charges the group and workspace ingress budgets and checks the backlog limit. All three are checked before any is
    /// charged.
    fn charge_ingress(
        &mut self,
        realm: &mut Realm,
        group: GroupIdx,
        device: DeviceIdx,
        ct_bytes: u64,
        env: &Env,
    ) -> Result<(), Refusal> {
        let wall_ms = env.now.wall_ms;
        let over = |limit: u64, after: u32, cause| {
            over_bytes(Code::GroupIngressLimited, limit, ct_bytes, after, cause)
        };
        let own_limit = realm.terms.ingress_bytes_per_minute;
        let (group_limit, realm_limit, backlog_limit) = (
            env.config.group_ingress_bytes_per_minute,
            own_limit.or(env.config.workspace_ingress_bytes_per_minute),
            env.config.group_backlog_bytes,
        );
        let place = &mut self.groups[group];
        if let Some(limit) = group_limit
            && !place
                .ingress
                .entry(device)
                .or_default()
                .fits(wall_ms, ct_bytes, limit)
        {
            env.reached(realm.index, Limit::GroupIngress);
            return Err(over(limit, 60, Cause::GroupByteRate));
        }
        let backlog_reached =
            backlog_limit.filter(|limit| place.backlog.of(device, wall_ms, *limit) + ct_bytes > *limit);
        if let Some(limit) = realm_limit
            && !realm.ingress.fits(wall_ms, ct_bytes, limit)
        {
            env.reached(realm.index, Limit::WorkspaceIngress);
            return Err(over(limit, 60, Cause::WorkspaceByteRate));
        }
        if let Some(limit) = backlog_reached {
            env.reached(realm.index, Limit::GroupBacklog);
            return Err(over(limit, 5, Cause::GroupBacklogFull));
        }
        if realm_limit.is_some() {
            realm.ingress.add(wall_ms, ct_bytes);
        }
        if group_limit.is_some()
            && let Some(sum) = self.groups[group].ingress.get_mut(&device)
        {
            sum.add(wall_ms, ct_bytes);
        }
        Ok(())
    }

    /// The encoding of an envelope that is not durable yet.
    fn uncommitted(&self, group_idx: GroupIdx, seq: u64) -> Option<Vec<u8>> {
        let find = |items: &[RunItem], bytes: &[u8]| {
            let item = items.iter().find(|i| i.seq == seq)?;
            bytes
                .get(item.envelope as usize..item.end as usize)
                .map(<[u8]>::to_vec)
        };
        let run = &self.groups[group_idx].run;
        find(&run.items, &run.buffer).or_else(|| {
            let under_way = self.ingest.in_flight()?;
            under_way
                .runs
                .iter()
                .filter(|r| r.group == group_idx)
                .find_map(|r| find(&r.items, &r.bytes))
        })
    }

    /// Queues a reply that is sent once `batch` is durable.
    fn reply_after(&mut self, member: &mut Member<'_>, batch: u64, reply: Queued) -> Acknowledge {
        let (open, done) = (self.ingest.open_number(), self.ingest.done());

        member.session.replies.push_after(batch, reply);
        if batch > done {
            if member.session.listed_in != open {
                member.session.listed_in = open;
                let waiter = (member.conn, member.session.realm);
                self.ingest.open.waiting.push(waiter);
            }
        } else if member.session.replies.len() == 1 {
            return Acknowledge::Now;
        }
        Acknowledge::Later
    }

    /// Handles HANDSHAKE.
    pub(crate) fn handshake(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        body: &[u8],
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<Acknowledge, Refusal> {
        let group = self.groups[group_idx].id;
        if body.is_empty() {
            return Err(Refusal::malformed(Cause::CiphertextEmpty));
        }
        if body.len() > HANDSHAKE_BYTES_MAX {
            return Err(Refusal::number(
                Code::EnvelopeTooLarge,
                HANDSHAKE_BYTES_MAX as u64,
                Cause::CiphertextTooLarge,
            ));
        }

        let id = Hash::of(&[&group.0, body]);
        let open = self.ingest.open_number();
        let find = |index: &Index| index.find(&id);
        let Some(original) = self.with_index(member, (group_idx, Kind::HANDSHAKES), message, env, fx, find)
        else {
            return Ok(Acknowledge::Later);
        };
        let delivery = |seq| {
            message::frame(&Frame::Handshake {
                group,
                seq,
                message: body,
            })
        };
        if let Some((seq, durable)) = original {
            let batch = if durable { 0 } else { open };
            return Ok(self.reply_after(member, batch, Queued::Ready(delivery(seq))));
        }
        if self.ingest.open.is_full_for(member.realm.index) {
            env.reached(member.realm.index, Limit::UncommittedBytes);
            return Err(Refusal::plain(Code::Backpressure, Cause::StoreOverloaded));
        }
        let (realm, bytes) = (&mut *member.realm, body.len() as u64);
        let is_authorizer = |device| realm.is_authorizer(&device);
        let purpose = match realm.allowances.is_removing(env.now.mono_ms) {
            true if member.session.device.is_some_and(is_authorizer) => Purpose::Removal,
            _ => Purpose::Ordinary,
        };
        if let Some(limit) = realm.terms.log_bytes.or(env.config.max_log_bytes)
            && !realm.allowances.log.fits(realm.log_bytes, bytes, limit, purpose)
        {
            env.reached(realm.index, Limit::LogBytes);
            return Err(Refusal::number(
                Code::LogBudgetExhausted,
                limit,
                Cause::WorkspaceLogFull,
            ));
        }
        env.require_ingress(realm, bytes, purpose)?;
        realm.ingress.add(env.now.wall_ms, bytes);
        realm.log_bytes += bytes;
        env.metrics.log_bytes.add(bytes);
        let Loaded::Warm(index) = &mut self.groups[group_idx].handshakes else {
            return Err(self.broken_group(group_idx, "a loaded index is gone"));
        };
        let seq = index.next_seq();
        index.push(seq, &id);
        let out = delivery(seq);
        let batch = &mut self.ingest.open;
        charge(&mut batch.usage, realm.index, bytes);
        batch.bytes += body.len();
        batch.handshakes.push(NewHandshake {
            group: group_idx,
            seq,
            id,
            message: message.slice_ref(body),
            out: out.clone(),
            publisher: member.conn,
        });
        Ok(self.reply_after(member, open, Queued::Ready(out)))
    }

    /// Acknowledges a duplicate in a map session, with the envelope as it was first accepted.
    fn ack_duplicate(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        seq: u64,
        batch: u64,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Acknowledge {
        if let Some(envelope) = self.uncommitted(group_idx, seq)
            && let Some(out) = message::map_push(&envelope)
        {
            return self.reply_after(member, batch, Queued::Ready(out));
        }
        if member.session.park_behind_replies(message) {
            return Acknowledge::Later;
        }
        member.session.waiting = Waiting::Working;
        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: self.groups[group_idx].id.0,
        };
        self.tickets.ask(
            Pending::Duplicate { conn: member.conn },
            Request::ReadSeqs {
                stream,
                seqs: vec![seq],
                bytes_max: 1,
            },
            fx,
        );
        Acknowledge::Later
    }
}

/// Numbers the envelope and appends its framed PUSH to the group's run; returns the number.
fn add_to_run(group: &mut Group, envelope: &Envelope<'_>, wall_ms: u64, writer: ConnId) -> Option<u64> {
    let Loaded::Warm(index) = &mut group.envelopes else {
        return None;
    };
    let seq = index.next_seq();
    index.push(seq, &envelope.hash);
    let accepted = Envelope {
        seq,
        ts_ms: wall_ms,
        ..*envelope
    };
    let encoded = accepted.encoded_len();
    let run = &mut group.run;
    run.reserve(encoded);
    let start = run.buffer.len();
    message::push_heads(encoded, &mut run.buffer);
    let from = run.buffer.len();
    accepted.encode(&mut run.buffer);
    debug_assert_eq!(run.buffer.len() - from, encoded);
    run.items.push(RunItem {
        seq,
        id: envelope.hash,
        start: start as u32,
        envelope: from as u32,
        end: run.buffer.len() as u32,
        ct_bytes: envelope.ct.len() as u32,
        cost: cost(encoded) as u32,
        writer,
    });
    if !run.writers.contains(&writer) {
        run.writers.push(writer);
    }
    Some(seq)
}
