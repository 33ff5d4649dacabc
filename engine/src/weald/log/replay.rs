//! SUB (docs/protocol/session.md). Sends SUB_ACK with the head (or the client's cursor, if that is higher), every
//! handshake wanted, a bounded backfill, and whatever was committed meanwhile. Only then does the subscriber get the
//! group's live frames.
//!
//! The *head* is the group's highest sequence number. The *backfill* is the envelopes from the client's cursor on, as
//! many as fit in one batch (at most 255, and about 7 MiB); the client fetches the rest with RECON. Handshakes are never
//! skipped, so the replay waits for capacity for them. If there is no capacity for what was committed meanwhile, the subscriber
//! is *downgraded*: it is told to reconcile. A failed read ends the replay with `retry/backpressure`, but the
//! subscription stays. The connection's next frame waits until the replay ends. The store is read in
//! [pages](super::history).

use super::Log;
use super::history::{PageRequest, Selection};
use crate::core::Effects;
use crate::core::outbox::{COST_MAX, Capacity, cost};
use crate::core::streams::TrafficClass;
use crate::weald::connection::{Member, Phase, Replay, Session, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::limits::{BACKFILL_COST, BACKFILL_FRAMES, BACKFILL_RESERVE};
use crate::weald::message;
use crate::weald::realm::group::{Group, Subscriber};
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_wire::weald::frame::Frame;
use std::collections::VecDeque;

/// The most handshakes that a replay asks the store for in one read.
const PAGE_RECORDS: usize = 256;
/// Bytes of handshakes read at once, so that a replay to a slow reader holds little.
const PAGE_BYTES: usize = 1 << 20;

/// The frames and bytes of an outbox that one batch of PUSHes may use.
#[derive(Clone, Copy)]
pub(crate) struct BatchCapacity {
    pub(crate) frames: usize,
    pub(crate) bytes: usize,
}

/// How much of an outbox's free `capacity` one batch of PUSHes may use.
pub(crate) fn batch_capacity(capacity: Capacity) -> BatchCapacity {
    let queued = COST_MAX - capacity.cost;
    let frames = capacity.messages.saturating_sub(1).min(BACKFILL_FRAMES);
    let bytes = COST_MAX
        .saturating_sub(queued)
        .saturating_sub(BACKFILL_RESERVE)
        .min(BACKFILL_COST);
    BatchCapacity { frames, bytes }
}

/// Returns how much of the outbox's free `capacity` a batch of PUSHes may still use. One batch can take several store
/// reads. `allowance` is what remains of the batch's limit after the earlier reads, or `None` during the first read.
pub(super) fn within(capacity: Capacity, allowance: Option<Capacity>) -> Capacity {
    let left = allowance.unwrap_or(capacity);
    Capacity {
        messages: capacity.messages.min(left.messages),
        cost: capacity.cost.min(left.cost),
    }
}

/// How many of the `records` from one store read fit in a batch of PUSHes. `capacity` and `allowance` are as for `within`.
/// If there is any capacity, the first record of a batch's first read is taken whatever its size.
pub(super) fn batch_len(records: &[Record], capacity: Capacity, allowance: Option<Capacity>) -> usize {
    let BatchCapacity { frames, bytes } = batch_capacity(within(capacity, allowance));
    if bytes == 0 {
        return 0;
    }

    let mut total = 0;
    let mut count = 0;
    for record in records.iter().take(frames) {
        total += cost(record.bytes.len());
        let is_first_of_batch = count == 0 && allowance.is_none();
        if total > bytes && !is_first_of_batch {
            break;
        }
        count += 1;
    }
    count
}

/// What remains of a batch's `allowance` once these records are sent. Each uses one message, and its bytes plus a fixed
/// overhead.
pub(super) fn left_after(allowance: Capacity, sent: &[Record]) -> Capacity {
    let sent_cost = sent.iter().map(|record| cost(record.bytes.len())).sum();
    Capacity {
        messages: allowance.messages - sent.len(),
        cost: allowance.cost.saturating_sub(sent_cost),
    }
}

impl Group {
    pub(crate) fn head(&self) -> u64 {
        self.envelopes.head().unwrap_or(0)
    }

    fn handshake_count(&self) -> u64 {
        self.handshakes.head().map_or(0, |last| last + 1)
    }
}

/// The part of a group's history that a SUB asks for.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    /// The client's cursor, which is the number of the first envelope.
    pub(crate) from_seq: u64,
    /// The number of the first handshake. It is 0 unless the client uses Drover's extension.
    pub(crate) first_handshake: u64,
    /// Whether the stored envelopes are skipped, which only the map form can ask for. The handshakes are still sent.
    pub(crate) no_backfill: bool,
}

/// How far a replay has come.
pub(crate) enum Replayed {
    /// The replay waits for a store read, for outbound memory to read into, or for capacity in the connection's outbox.
    Waiting,
    /// The replay has begun to wait for outbox capacity. The caller starts the timeout after which a slow reader is closed.
    Stalled,
    /// The replay is over: the caller calls [`Log::end_replay`].
    Ended { group: GroupIdx, needs_recon: bool },
    /// The replay has failed: the caller tells the client `retry/backpressure`, and then calls [`Log::end_replay`].
    Failed(GroupIdx),
}

impl Log {
    /// Subscribes to a group, and prepares to send its history. The highest sequence numbers of its envelopes and
    /// handshakes must be in memory.
    pub(crate) fn subscribe(&mut self, member: &mut Member<'_>, group_idx: GroupIdx, wanted: Wanted) {
        let head = self.groups[group_idx].head();
        let as_cbor_map = member.session.map;
        let version = member.session.version;

        member.session.waiting = Waiting::Replay(Box::new(Replay {
            group: group_idx,
            // A client that asks from beyond the end must still get the handshakes that are stored during its replay.
            next_handshake: wanted
                .first_handshake
                .min(self.groups[group_idx].handshake_count()),
            phase: if wanted.no_backfill {
                Phase::CatchUp { above: head }
            } else {
                Phase::Handshakes {
                    from_seq: wanted.from_seq,
                    head,
                }
            },
            read: VecDeque::new(),
            reading: None,
            page_bytes: None,
            was_page_full: false,
            allowance: None,
        }));

        if !member.session.subscribed.contains(&group_idx) {
            member.session.subscribed.push(group_idx);
        }
        let group = &mut self.groups[group_idx];
        match group.subscriber(member.conn) {
            Some(subscriber) => {
                subscriber.replaying = true;
                subscriber.needs_recon = false; // this SUB_ACK replaces a pending downgrade notice
            }
            None => group.subscribers.push(Subscriber {
                conn: member.conn,
                replaying: true,
                needs_recon: false,
                held: false,
                map: as_cbor_map,
                version,
            }),
        }
    }

    /// Sends what fits and requests the next page. Called when the replay begins, a page was read, or the outbox has
    /// capacity.
    pub(crate) fn advance_replay(
        &mut self,
        member: &mut Member<'_>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Replayed {
        loop {
            let now = env.now.mono;
            if !member.session.replies.is_empty() {
                return Replayed::Waiting; // the SUB_ACK itself waits for capacity; flushing it comes back here
            }
            let Waiting::Replay(replay) = &mut member.session.waiting else {
                return Replayed::Waiting;
            };
            if replay.reading.is_some() {
                return Replayed::Waiting;
            }
            let group_idx = replay.group;
            let phase = replay.phase;
            let next_handshake = replay.next_handshake;
            // A node that has not renewed its lease may no longer own the workspace, so it serves not even reads.
            if env.is_lease_overdue() {
                return Replayed::Failed(group_idx);
            }

            // Handshakes come first and are never skipped: send those that were read, then read the rest.
            if let Some(record) = replay.read.front().cloned() {
                let group = self.groups[group_idx].id;
                let seq = record.seq;
                let out = message::frame(&Frame::Handshake {
                    group,
                    seq,
                    message: &record.bytes,
                });
                let capacity = fx.capacity_on(member.conn, group_idx.stream_number());
                let fits = capacity.messages > 0
                    && capacity.cost >= out.cost as usize
                    && fx.send_on(
                        member.conn,
                        group_idx.stream_number(),
                        TrafficClass::Essential,
                        out,
                    );
                if !fits {
                    fx.watch_capacity(member.conn);
                    // The timeout for a slow reader starts when a frame first finds no capacity, and is reset by each frame
                    // sent.
                    if member.session.stalled_since.is_none() {
                        member.session.stalled_since = Some(now);
                        return Replayed::Stalled;
                    }
                    return Replayed::Waiting;
                }

                member.session.stalled_since = None;
                let Waiting::Replay(replay) = &mut member.session.waiting else {
                    return Replayed::Waiting;
                };
                replay.read.pop_front();
                replay.next_handshake = seq + 1;
                member.meter.sent(record.bytes.len());
                continue;
            }
            if next_handshake < self.groups[group_idx].handshake_count() {
                let page = BatchCapacity {
                    frames: PAGE_RECORDS,
                    bytes: PAGE_BYTES,
                };
                self.read_for_replay(member, Kind::HANDSHAKES, next_handshake, page);
                return Replayed::Waiting;
            }

            // The backfill is next, from the client's cursor up to the head at the time of the SUB.
            let above = match phase {
                Phase::Handshakes { from_seq, head } | Phase::Backfill { from_seq, head } => {
                    // Envelopes are numbered from 1, so a head of 0 means that there are none.
                    if from_seq.max(1) <= head {
                        member.session.set_phase(Phase::Backfill { from_seq, head });
                        // Without capacity the backfill ends silently, since SUB_ACK has told the client what it lacks.
                        let has_room = self.read_envelopes(member, group_idx, from_seq, fx);
                        if has_room {
                            return Replayed::Waiting;
                        }
                    }
                    // Envelopes that were committed since the SUB are sent even if they are below the client's cursor.
                    member.session.set_phase(Phase::CatchUp { above: head });
                    continue;
                }
                Phase::CatchUp { above } => above,
            };

            // The replay ends once it has caught up with the envelopes that were committed while it ran.
            if self.groups[group_idx].head() <= above {
                return Replayed::Ended {
                    group: group_idx,
                    needs_recon: false,
                };
            }
            if !self.read_envelopes(member, group_idx, above + 1, fx) {
                // There is no capacity for the envelopes committed meanwhile, so the subscriber is told to fetch them with
                // RECON.
                return Replayed::Ended {
                    group: group_idx,
                    needs_recon: true,
                };
            }
            return Replayed::Waiting;
        }
    }

    /// Asks for one batch of envelopes; `false` if there is no capacity for any.
    fn read_envelopes(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        from: u64,
        fx: &mut dyn Effects,
    ) -> bool {
        let capacity = fx.capacity_on(member.conn, group_idx.stream_number());
        // The allowance is what earlier reads have left of the backfill's limit, so the first read has none.
        let allowance = member
            .session
            .replay()
            .and_then(|replay| replay.backfill_allowance());
        let BatchCapacity { frames, bytes } = batch_capacity(within(capacity, allowance));
        if frames == 0 || bytes == 0 {
            return false;
        }

        // The SUB_ACK and the handshakes still take up outbox capacity, but are normally written by the time that the store
        // answers. So a batch's first read asks for the full number of frames, unless the outbox is more than half
        // full, which suggests a slow reader. `replay_read` sends only those that fit by then.
        let is_first_read = allowance.is_none();
        let is_half_free = capacity.is_half();
        let frames = if is_first_read && is_half_free {
            BACKFILL_FRAMES
        } else {
            frames
        };
        self.read_for_replay(member, Kind::ENVELOPES, from, BatchCapacity { frames, bytes });
        true
    }

    /// Queues the replay's next store read: handshakes or envelopes from the sequence number `from` on, within `capacity`.
    fn read_for_replay(&mut self, member: &mut Member<'_>, kind: Kind, from: u64, capacity: BatchCapacity) {
        let Some(replay) = member.session.replay() else {
            return;
        };
        replay.reading = Some(kind);

        let request = PageRequest {
            conn: member.conn,
            stream: self.groups[replay.group].stream_name(kind),
            records: Selection::From {
                seq: from,
                records_max: capacity.frames,
            },
            bytes_max: capacity.bytes,
            follows_full_page: replay.was_page_full,
        };
        self.history.push(member.realm.index, request);
    }

    /// Continues a replay with the store's answer to its request for a page.
    pub(crate) fn replay_read(
        &mut self,
        member: &mut Member<'_>,
        result: Result<Vec<Record>, StoreError>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Replayed {
        let Waiting::Replay(replay) = &mut member.session.waiting else {
            return Replayed::Waiting;
        };
        let kind = replay.reading.take();
        let allowance = replay.backfill_allowance();
        let group_idx = replay.group;
        let phase = replay.phase;

        // The read is over, so its reservation of outbound memory is released.
        fx.reserve(member.conn, 0);
        let Ok(mut records) = result else {
            // The client is told to retry. It stays subscribed, and can send RECON or repeat the SUB.
            return Replayed::Failed(group_idx);
        };
        let read_bytes: usize = records.iter().map(|record| record.bytes.len()).sum();
        let is_full_page = replay.page_bytes.is_some_and(|page| read_bytes >= page);
        replay.was_page_full = is_full_page;

        // A read can return records whose commit the store has not confirmed yet. They are left out here, and delivered
        // once it has. Handshakes are numbered from 0, and envelopes from 1.
        if kind == Some(Kind::HANDSHAKES) {
            records.retain(|record| record.seq < self.groups[group_idx].handshake_count());
            if records.is_empty() {
                // The store lacks handshakes that it acknowledged. Report an error instead of skipping them.
                return Replayed::Failed(group_idx);
            }
            for record in &records {
                self.cache_handshake(group_idx, record.seq, &record.bytes, env);
            }
            replay.read.extend(records);
            return self.advance_replay(member, env, fx);
        }
        records.retain(|record| record.seq <= self.groups[group_idx].head());

        let catch_up_above = match phase {
            Phase::Backfill { head, .. } => head,
            Phase::CatchUp { above } => above,
            // This does not happen, because envelopes are read only in the two phases above.
            Phase::Handshakes { .. } => return Replayed::Waiting,
        };

        // The outbox's capacity may have shrunk during the read, so only the envelopes that still fit are pushed. The send is
        // therefore not expected to fail, and the replay takes them as sent.
        let capacity = fx.capacity_on(member.conn, group_idx.stream_number());
        let fits = batch_len(&records, capacity, allowance);
        let sent = &records[..fits];
        if let (Some(first), Some(last)) = (sent.first(), sent.last()) {
            let as_cbor_map = member.session.map;
            let out = message::pushes(sent.iter().map(|r| r.bytes.as_ref()), as_cbor_map);
            if fx.send_on(
                member.conn,
                group_idx.stream_number(),
                TrafficClass::Replay,
                env.metrics.check_sizes(out),
            ) {
                self.was_sent(member, group_idx, first.seq, last.seq, env);
                member
                    .meter
                    .sent(sent.iter().map(|record| record.bytes.len()).sum());
            }
        }

        // The backfill goes on only if the page was full and all of it has fitted.
        let last = sent.last().map(|r| r.seq);
        let may_continue = is_full_page && fits > 0 && fits == records.len();
        match phase {
            Phase::Backfill { head, .. } if may_continue && last < Some(head) => {
                if let (Some(replay), Some(last)) = (member.session.replay(), last) {
                    // The whole backfill is one batch, so it is limited to the capacity that its first page found.
                    replay.allowance = Some(left_after(allowance.unwrap_or(capacity), sent));
                    replay.phase = Phase::Backfill {
                        from_seq: last + 1,
                        head,
                    };
                }
            }
            // The backfill ends here. If it did not all fit, the client can tell from the head in SUB_ACK. The client
            // does not know of envelopes above that head, so `CatchUp` either sends them or tells it to reconcile.
            Phase::Backfill { .. } => member.session.set_phase(Phase::CatchUp {
                above: catch_up_above.max(last.unwrap_or(0)),
            }),
            Phase::CatchUp { .. } => match last {
                Some(last) => member.session.set_phase(Phase::CatchUp { above: last }),
                // No new envelope was read, or none fits in the outbox, so the subscriber is told to use RECON.
                None => {
                    return Replayed::Ended {
                        group: group_idx,
                        needs_recon: true,
                    };
                }
            },
            Phase::Handshakes { .. } => {}
        }
        self.advance_replay(member, env, fx)
    }

    /// Notes that the envelopes `from..=to` were sent to a subscriber. An envelope counts against its writer's limit on
    /// undelivered bytes until it has been sent to any one other device.
    pub(crate) fn was_sent(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        from: u64,
        to: u64,
        env: &Env,
    ) {
        if env.config.group_backlog_bytes.is_some() {
            let reader = Some(member.session.device_idx);
            self.groups[group_idx].backlog.sent(from, to, reader);
        }
    }

    /// Ends the replay and switches the subscriber to live delivery.
    pub(crate) fn end_replay(
        &mut self,
        member: &mut Member<'_>,
        group_idx: GroupIdx,
        needs_recon: bool,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        if let Some(subscriber) = self.groups[group_idx].subscriber(member.conn) {
            subscriber.replaying = false;
            if needs_recon && !subscriber.needs_recon {
                subscriber.needs_recon = true;
                env.metrics.subscriber_downgrades.add(1);
            }
        }

        member.session.waiting = Waiting::No;
        member.session.stalled_since = None;
        note_outbox_filled(member, group_idx, env, fx);
    }
}

impl Replay {
    /// What the backfill's earlier store reads have left of its batch's limit. `None` if only the outbox's free capacity
    /// limits the next read, as in the backfill's first read and in the other phases.
    fn backfill_allowance(&self) -> Option<Capacity> {
        match self.phase {
            Phase::Backfill { .. } => self.allowance,
            _ => None,
        }
    }
}

impl Session {
    fn replay(&mut self) -> Option<&mut Replay> {
        match &mut self.waiting {
            Waiting::Replay(replay) => Some(replay),
            _ => None,
        }
    }

    fn set_phase(&mut self, phase: Phase) {
        if let Some(replay) = self.replay() {
            replay.phase = phase;
        }
    }
}

/// Records the time if a replay or RECON answer has left less than a quarter of the outbox free. For a while,
/// `fanout::hold_live` then lets a HANDSHAKE wait for capacity instead of having the connection closed as a slow reader.
pub(super) fn note_outbox_filled(member: &mut Member<'_>, group: GroupIdx, env: &Env, fx: &mut dyn Effects) {
    if !fx.capacity_on(member.conn, group.stream_number()).is_quarter() {
        member.session.filled_at = Some(env.now.mono);
    }
}
