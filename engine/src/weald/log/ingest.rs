//! SEND and HANDSHAKE: validated in memory, numbered, added to the open batch, and acknowledged once that is durable
//! ([`commit`]) (docs/internals/architecture.md).
//!
//! A realm's [pipeline](PipelineId) has one *open* batch, which collects records, and at most one in flight to the store.
//! On the embedded store all realms of a shard share a pipeline, and on a database each has its own. A record that is
//! already stored or in a batch is a duplicate, and is acknowledged with the original's number; it still counts against the
//! rate limits. SEND is limited per minute by device, by device and group, and by workspace, and by the sender's
//! undelivered backlog; a frozen group refuses new envelopes. Both kinds count against the workspace's ingress and log
//! limits, and get `retry/backpressure` while too many bytes wait for their commit, unless their workspace has only a small
//! part of them. A *map session* is one that uses the encoding of docs/reference/map-form.md. A *run* is a group's
//! envelopes in one batch.

mod batch;
pub(crate) mod commit;

pub(crate) use batch::{Batch, Ingest, NewHandshake};

use super::duplicates::Original;
use super::{Log, Pending};
use crate::core::event::ConnId;
use crate::core::outbox::cost;
use crate::core::{Cause, Effects, PipelineId, Request};
use crate::weald::config::Config;
use crate::weald::connection::{Member, Queued, Sought, Waiting};
use crate::weald::context::charges::over_bytes;
use crate::weald::context::env::Env;
use crate::weald::ids::{DeviceIdx, GroupIdx, RealmIdx};
use crate::weald::limits::HANDSHAKE_BYTES_MAX;
use crate::weald::message;
use crate::weald::metrics::Limit;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::group::{Group, Loaded, RunItem};
use crate::weald::realm::{Device, Realm};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::stream::Kind;
use drover_wire::id::{Hash, PublicKey};
use drover_wire::weald::envelope::{CT_BYTES_MAX, Envelope};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::map::MapFrame;

/// The batch number for a reply that waits for no commit.
const ALREADY_DURABLE: u64 = 0;
/// When a sender should retry after it has exceeded a limit per minute.
const RATE_RETRY_AFTER_S: u32 = 60;
/// When a sender should retry after its undelivered bytes have reached their limit. This is short, because they can
/// fall at any moment, when another subscriber is sent them.
const BACKLOG_RETRY_AFTER_S: u32 = 5;

/// The purpose of an envelope for which the workspace has no ordinary room. A DROP can shrink a full log only after a
/// checkpoint envelope has been stored, and the relay cannot tell a checkpoint from other envelopes. So an envelope may
/// use an allowance (extra room above the limit) if it may be a checkpoint.
fn purpose_of(member: &Member<'_>, envelope: &Envelope<'_>, env: &Env) -> Purpose {
    let realm = &*member.realm;
    // A DROP has named this envelope as its checkpoint or as a snapshot.
    if realm.allowances.announced.contains(&envelope.hash) {
        return Purpose::Drop;
    }

    // An authorizer that was refused for lack of room knows that the log is full, so its next envelope may be the
    // checkpoint that it needs in order to delete.
    let was_refused = authorizer(member).is_some_and(|device| realm.allowances.refused.contains(&device));
    if was_refused && realm.may_delete_in(&envelope.group, env.now_s()) {
        Purpose::Retention
    } else {
        Purpose::Ordinary
    }
}

/// The member's device, if it is one of the workspace's authorizers.
fn authorizer(member: &Member<'_>) -> Option<PublicKey> {
    member
        .session
        .device
        .filter(|device| member.realm.is_authorizer(device))
}

/// Checks an envelope that exceeds the workspace's log limit, `exceeded_limit`, or arrives while the disk is nearly
/// full. One that a DROP may need gets some extra room, since only a DROP can shrink the log.
#[cold]
fn require_scarce_room(
    member: &mut Member<'_>,
    envelope: &Envelope<'_>,
    exceeded_limit: Option<u64>,
    env: &Env,
) -> Result<(), Refusal> {
    let purpose = purpose_of(member, envelope, env);
    let authorizer = authorizer(member);
    let realm = &mut *member.realm;
    let bytes = envelope.ct.len() as u64;

    let checked = match exceeded_limit {
        Some(limit) if !realm.allowances.log.fits(realm.log_bytes, bytes, limit, purpose) => {
            env.reached(realm.index, Limit::LogBytes);
            Err(Refusal::number(
                Code::LogBudgetExhausted,
                limit,
                Cause::WorkspaceLogFull,
            ))
        }
        _ => env.require_store_share(realm, bytes, purpose),
    };

    // A refused authorizer may send a checkpoint next, so it is noted for `purpose_of` to grant it the extra room.
    if checked.is_err() {
        realm.allowances.refused.extend(authorizer);
    }
    checked
}

impl Device {
    /// Counts one SEND against the device's frames per minute.
    pub(crate) fn charge_frame(&mut self, config: &Config, wall: WallTime) -> Result<(), Refusal> {
        let frames = config.send_frames_per_minute;
        if !self.frames.fits(wall, 1, frames) {
            return Err(Refusal::number(Code::RateLimited, frames, Cause::SendRate).after(RATE_RETRY_AFTER_S));
        }
        self.frames.add(wall, 1);
        Ok(())
    }

    /// Counts a SEND's ciphertext against the device's bytes per minute. [`Self::charge_frame`] has counted the frame.
    pub(crate) fn charge_bytes(
        &mut self,
        ct_bytes: u64,
        config: &Config,
        wall: WallTime,
    ) -> Result<(), Refusal> {
        let limit = config.send_bytes_per_minute;
        if !self.bytes.fits(wall, ct_bytes, limit) {
            self.frames.refund(wall, 1); // a SEND over the byte limit is not charged
            return Err(over_bytes(
                Code::RateLimited,
                limit,
                ct_bytes,
                RATE_RETRY_AFTER_S,
                Cause::SendByteRate,
            ));
        }
        self.bytes.add(wall, ct_bytes);
        Ok(())
    }
}

/// When the reply that the log has queued for a frame can be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acknowledge {
    /// The reply can be sent at once, so the caller must flush the connection's replies.
    Now,
    /// The reply waits for a commit, a store read or earlier replies, and is sent when that wait ends.
    Later,
}

impl Log {
    /// Hashes the SENDs at the front of `messages` together, and prefetches the memory that their duplicate checks read.
    pub(crate) fn preview_sends(&mut self, messages: &[&[u8]]) {
        let mut envelopes = Vec::with_capacity(messages.len());
        envelopes.extend(messages.iter().map_while(|message| match Frame::decode(message) {
            Ok(Frame::Send { envelope }) => Envelope::decode(envelope).ok(),
            _ => None,
        }));

        for neighbours in envelopes.chunk_by(|a, b| a.group == b.group) {
            if let Some(group_idx) = self.groups.find(&neighbours[0].group) {
                let group = &self.groups[group_idx];
                for envelope in neighbours {
                    group.prefetch_id(&envelope.hash);
                }
            }
        }

        self.hashes.expect(&envelopes);
    }

    /// Validates a decoded envelope, and adds it to the open batch, which collects the records for the next commit.
    pub(crate) fn accept_envelope(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        envelope: &Envelope<'_>,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<Acknowledge, Refusal> {
        let wall = env.now.wall;
        let ct_bytes = envelope.ct.len() as u64;
        let device = member.session.device_idx;
        let is_map_session = member.session.map;

        check_envelope(envelope, &env.config)?;

        // The hash is known already if `preview_sends` has seen this SEND, and the duplicate filter was then prefetched
        // into the CPU cache too. `prefetch_run` does the same for the buffer that the envelope will be written to.
        let hash = self.hashes.take(envelope).unwrap_or_else(|| {
            self.groups[group_idx].prefetch_id(&envelope.hash);
            envelope.content_hash()
        });
        self.groups[group_idx].prefetch_run();
        if hash != envelope.hash {
            return Err(Refusal::plain(Code::HashMismatch, Cause::HashMismatch));
        }

        // A frame that has to wait for the index is later handled again from the start. So that it counts only once,
        // the limits on incoming bytes are charged after the index has answered. They are charged for a duplicate too.
        let sought = Sought {
            group: group_idx,
            kind: Kind::ENVELOPES,
            id: envelope.hash,
        };
        let original = self.original(member, sought, message, env, fx)?;
        if matches!(original, Original::Unknown) {
            return Ok(Acknowledge::Later);
        }
        self.charge_ingress(member.realm, group_idx, device, ct_bytes, env)?;

        let pipeline = PipelineId::of(member.realm.index, &env.placement);
        let open = self.ingest.open_number(pipeline);
        if let Original::At { seq, is_durable } = original {
            env.metrics.envelopes_duplicate.add(1);
            // A duplicate of an uncommitted envelope is acknowledged with the open batch. If the original's commit fails,
            // the open batch fails with it.
            let batch = if is_durable { ALREADY_DURABLE } else { open };
            if is_map_session {
                return Ok(self.ack_duplicate(member, group_idx, seq, (pipeline, batch), message, fx));
            }
            let ack = Queued::Ack {
                hash: envelope.hash,
                seq,
            };
            return Ok(self.reply_after(member, pipeline, batch, ack));
        }

        // The remaining checks refuse only new envelopes.
        if let Some(refusal) = member.realm.frozen_refusal(&envelope.group) {
            return Err(refusal);
        }
        if self.ingest.is_full_for(pipeline, member.realm.index) {
            env.reached(member.realm.index, Limit::UncommittedBytes);
            return Err(Refusal::plain(Code::Backpressure, Cause::StoreOverloaded));
        }
        let log_limit = member.realm.tenant_policy.log_bytes.or(env.config.max_log_bytes);
        let exceeded_limit =
            log_limit.filter(|limit| member.realm.log_bytes.saturating_add(ct_bytes) > *limit);
        if exceeded_limit.is_some() || env.is_store_short() {
            // An envelope that may be a DROP's checkpoint can still pass.
            require_scarce_room(member, envelope, exceeded_limit, env)?;
        }

        // The envelope is accepted. If its commit fails, `roll_back` undoes these changes.
        member.realm.log_bytes += ct_bytes;
        env.metrics.log_bytes.add(ct_bytes);
        let tracks_backlog = env.config.group_backlog_bytes.is_some();
        let group = &mut self.groups[group_idx];
        // If this fails, the realm is dropped from memory, and its raised `log_bytes` with it.
        let Some(seq) = add_to_run(group, envelope, wall, member.conn) else {
            return Err(self.broken_group(group_idx, "a loaded index is gone"));
        };
        if tracks_backlog {
            group.backlog.add(seq, ct_bytes as u32, device, wall);
        }
        let is_first_of_run = group.run.items.len() == 1;
        let batch = self
            .ingest
            .count_record(pipeline, member.realm.index, envelope.encoded_len(), ct_bytes);
        if is_first_of_run {
            batch.groups.push(group_idx);
        }

        if is_map_session {
            // In the alternative encoding of frames as CBOR maps (docs/reference/map-form.md), a SEND is acknowledged
            // with a PUSH of the accepted envelope, not with SEND_ACK.
            let accepted = Envelope {
                seq,
                ts_ms: wall.as_ms(),
                ..*envelope
            };
            let out = message::map_frame(&MapFrame::Push(accepted), accepted.encoded_len());
            return Ok(self.reply_after(member, pipeline, open, Queued::Ready(out)));
        }
        let ack = Queued::Ack {
            hash: envelope.hash,
            seq,
        };
        Ok(self.reply_after(member, pipeline, open, ack))
    }

    /// Counts a SEND against the bytes per minute of the device in this group and of the workspace, and checks the
    /// limit on the device's undelivered bytes. All three limits are checked before anything is counted.
    fn charge_ingress(
        &mut self,
        realm: &mut Realm,
        group: GroupIdx,
        device: DeviceIdx,
        ct_bytes: u64,
        env: &Env,
    ) -> Result<(), Refusal> {
        let wall = env.now.wall;
        let over = |limit: u64, retry_after_s: u32, cause| {
            over_bytes(Code::GroupIngressLimited, limit, ct_bytes, retry_after_s, cause)
        };
        let group_limit = env.config.group_ingress_bytes_per_minute;
        let own_limit = realm.tenant_policy.ingress_bytes_per_minute;
        let realm_limit = own_limit.or(env.config.workspace_ingress_bytes_per_minute);
        let backlog_limit = env.config.group_backlog_bytes;

        let state = &mut self.groups[group];
        if let Some(limit) = group_limit
            && !state
                .ingress
                .entry(device)
                .or_default()
                .fits(wall, ct_bytes, limit)
        {
            env.reached(realm.index, Limit::GroupIngress);
            return Err(over(limit, RATE_RETRY_AFTER_S, Cause::GroupByteRate));
        }
        // Each minute forgives a tenth of the limit, so that a writer to a group which nobody reads is not refused for
        // good. A full backlog is reported only if neither rate limit is exceeded.
        let backlog_reached =
            backlog_limit.filter(|limit| state.backlog.of(device, wall, *limit) + ct_bytes > *limit);
        if let Some(limit) = realm_limit
            && !realm.ingress.fits(wall, ct_bytes, limit)
        {
            env.reached(realm.index, Limit::WorkspaceIngress);
            return Err(over(limit, RATE_RETRY_AFTER_S, Cause::WorkspaceByteRate));
        }
        if let Some(limit) = backlog_reached {
            env.reached(realm.index, Limit::GroupBacklog);
            return Err(over(limit, BACKLOG_RETRY_AFTER_S, Cause::GroupBacklogFull));
        }

        if realm_limit.is_some() {
            realm.ingress.add(wall, ct_bytes);
        }
        if group_limit.is_some()
            && let Some(sum) = self.groups[group].ingress.get_mut(&device)
        {
            sum.add(wall, ct_bytes);
        }
        Ok(())
    }

    /// The encoding of an envelope that is not durable yet.
    fn uncommitted(&self, pipeline: PipelineId<RealmIdx>, group_idx: GroupIdx, seq: u64) -> Option<Vec<u8>> {
        let find = |items: &[RunItem], bytes: &[u8]| {
            let item = items.iter().find(|i| i.seq == seq)?;
            bytes
                .get(item.envelope as usize..item.end as usize)
                .map(<[u8]>::to_vec)
        };

        let run = &self.groups[group_idx].run;
        find(&run.items, &run.buffer).or_else(|| {
            let in_flight = self.ingest.in_flight(pipeline)?;
            in_flight
                .runs
                .iter()
                .filter(|r| r.group == group_idx)
                .find_map(|r| find(&r.items, &r.bytes))
        })
    }

    /// Queues a reply that is sent once `batch` is durable. That is the pipeline's open batch, or `ALREADY_DURABLE`.
    fn reply_after(
        &mut self,
        member: &mut Member<'_>,
        pipeline: PipelineId<RealmIdx>,
        batch: u64,
        reply: Queued,
    ) -> Acknowledge {
        member.session.pipeline = pipeline;
        member.session.replies.push_after(batch, reply);
        if batch != ALREADY_DURABLE {
            // When the open batch ends, the replies of the connections in its `waiting` list are flushed. `listed_in`
            // keeps this connection from being added to that list twice.
            if member.session.listed_in != batch {
                member.session.listed_in = batch;
                let waiter = (member.conn, member.session.realm);
                self.ingest.open(pipeline).waiting.push(waiter);
            }
        } else if member.session.replies.len() == 1 {
            // The reply waits for no commit, and no other reply is ahead of it.
            return Acknowledge::Now;
        }
        Acknowledge::Later
    }

    /// Validates a HANDSHAKE's `body` and adds it to the open batch. A duplicate is acknowledged with its first number.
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
        let pipeline = PipelineId::of(member.realm.index, &env.placement);
        let open_batch = self.ingest.open_number(pipeline);
        let sought = Sought {
            group: group_idx,
            kind: Kind::HANDSHAKES,
            id,
        };
        let original = self.original(member, sought, message, env, fx)?;
        if matches!(original, Original::Unknown) {
            return Ok(Acknowledge::Later);
        }

        let delivery = |seq| {
            message::frame(&Frame::Handshake {
                group,
                seq,
                message: body,
            })
        };
        if let Original::At { seq, is_durable } = original {
            // An uncommitted original is in the open batch or in the one in flight, and the open batch ends after both.
            // If it has no records, `skip_duplicates` ends it.
            let batch = if is_durable { ALREADY_DURABLE } else { open_batch };
            return Ok(self.reply_after(member, pipeline, batch, Queued::Ready(delivery(seq))));
        }

        if self.ingest.is_full_for(pipeline, member.realm.index) {
            env.reached(member.realm.index, Limit::UncommittedBytes);
            return Err(Refusal::plain(Code::Backpressure, Cause::StoreOverloaded));
        }

        // While a device is being removed, an authorizer's handshakes may exceed the limits by a margin, so that a full
        // workspace can still remove a device.
        let realm = &mut *member.realm;
        let bytes = body.len() as u64;
        let is_authorizer = |device| realm.is_authorizer(&device);
        let is_for_removal =
            realm.allowances.is_removing(env.now.mono) && member.session.device.is_some_and(is_authorizer);
        let purpose = if is_for_removal {
            Purpose::Removal
        } else {
            Purpose::Ordinary
        };
        if let Some(limit) = realm.tenant_policy.log_bytes.or(env.config.max_log_bytes)
            && !realm.allowances.log.fits(realm.log_bytes, bytes, limit, purpose)
        {
            env.reached(realm.index, Limit::LogBytes);
            return Err(Refusal::number(
                Code::LogBudgetExhausted,
                limit,
                Cause::WorkspaceLogFull,
            ));
        }
        // On a nearly full disk, each workspace is held to its share of it.
        env.require_store_share(realm, bytes, purpose)?;
        env.require_ingress(realm, bytes, purpose)?;

        realm.ingress.add(env.now.wall, bytes);
        realm.log_bytes += bytes;
        env.metrics.log_bytes.add(bytes);

        let Loaded::Warm(index) = &mut self.groups[group_idx].handshakes else {
            return Err(self.broken_group(group_idx, "a loaded index is gone"));
        };
        let seq = index.next_seq();
        index.push(seq, &id);

        let out = delivery(seq);
        let batch = self.ingest.count_record(pipeline, realm.index, body.len(), bytes);
        batch.handshakes.push(NewHandshake {
            group: group_idx,
            seq,
            id,
            message: message.slice_ref(body),
            out: out.clone(),
            publisher: member.conn,
        });
        let ack = Queued::Published {
            out,
            group: group_idx,
            seq,
        };
        Ok(self.reply_after(member, pipeline, open_batch, ack))
    }

    /// Acknowledges a duplicate SEND to a session that encodes frames as CBOR maps. Such a session expects a PUSH of
    /// the whole envelope, with the sequence number and timestamp that it got when it was first accepted. If the
    /// original is not durable yet, the PUSH waits for `batch`, the open one of `pipeline`.
    fn ack_duplicate(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        seq: u64,
        (pipeline, batch): (PipelineId<RealmIdx>, u64),
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Acknowledge {
        // An uncommitted original is still in memory. The relay has encoded it itself, so `map_push` can decode it.
        if let Some(envelope) = self.uncommitted(pipeline, group_idx, seq)
            && let Some(out) = message::map_push(&envelope)
        {
            return self.reply_after(member, pipeline, batch, Queued::Ready(out));
        }

        // The original is durable, so it has to be read from the store to be pushed. That PUSH must not overtake
        // earlier replies, so the SEND is parked and handled again if there are any.
        if member.session.park_behind_replies(message) {
            return Acknowledge::Later;
        }
        member.session.waiting = Waiting::Working;
        let request = Request::ReadSeqs {
            stream: self.groups[group_idx].stream_name(Kind::ENVELOPES),
            seqs: vec![seq],
            bytes_max: 1, // a read returns its first record whatever the limit
        };
        let request_id = self
            .pending_requests
            .issue(Pending::Duplicate { conn: member.conn });
        self.store_queue
            .submit(member.realm.index, request_id, request, fx);
        Acknowledge::Later
    }
}

/// Checks an envelope's version, its encryption and the size of its ciphertext.
#[inline]
fn check_envelope(envelope: &Envelope<'_>, config: &Config) -> Result<(), Refusal> {
    if envelope.v != 1 {
        return Err(Refusal::plain(
            Code::ProtocolUnsupported,
            Cause::EnvelopeVersionUnsupported,
        ));
    }
    if envelope.enc == 0 && config.min_enc_mls {
        return Err(Refusal::plain(Code::PlaintextRefused, Cause::PlaintextRefused));
    }
    if envelope.ct.len() > CT_BYTES_MAX {
        return Err(Refusal::plain(Code::EnvelopeTooLarge, Cause::CiphertextTooLarge));
    }
    if envelope.ct.is_empty() && !config.allow_empty_ct {
        return Err(Refusal::malformed(Cause::CiphertextEmpty));
    }
    Ok(())
}

/// Gives the envelope its sequence number, and appends its encoded PUSH to the group's run: the buffer of its envelopes
/// for the next commit. Returns the number, or `None` if the group's index is not in memory.
fn add_to_run(group: &mut Group, envelope: &Envelope<'_>, wall: WallTime, writer: ConnId) -> Option<u64> {
    let Loaded::Warm(index) = &mut group.envelopes else {
        return None;
    };
    let seq = index.next_seq();
    index.push(seq, &envelope.hash);

    // The PUSH is encoded once: the store and all subscribers share the run's buffer.
    let accepted = Envelope {
        seq,
        ts_ms: wall.as_ms(),
        ..*envelope
    };
    let encoded_len = accepted.encoded_len();
    let run = &mut group.run;
    run.reserve(encoded_len);
    let start = run.buffer.len();
    message::push_heads(encoded_len, &mut run.buffer);
    let envelope_start = run.buffer.len();
    accepted.encode(&mut run.buffer);
    debug_assert_eq!(run.buffer.len() - envelope_start, encoded_len);

    run.items.push(RunItem {
        seq,
        id: envelope.hash,
        start: start as u32,
        envelope: envelope_start as u32,
        end: run.buffer.len() as u32,
        ct_bytes: envelope.ct.len() as u32,
        cost: cost(encoded_len) as u32, // what the PUSH counts against a subscriber's outbox
        writer,
    });
    if !run.writers.contains(&writer) {
        run.writers.push(writer);
    }
    Some(seq)
}
