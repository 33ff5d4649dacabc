//! Delivers committed records (docs/protocol/session.md). Subscribers that use the usual array encoding of frames share
//! one buffer. A subscriber whose outbox is full is downgraded to reconciliation.
//!
//! *Downgraded* means that the envelopes that did not fit are skipped, and the subscriber gets a notice (SUB_ACK with
//! head 0) before any further frame of the group, upon which it fetches them with RECON. A HANDSHAKE cannot be skipped:
//! it is briefly *held* among the connection's replies if a replay or RECON answer filled the outbox, and otherwise the
//! connection is closed. A *run* is the envelopes that one commit adds to a group.
//!
//! Members apply handshakes in the order of arrival, so a group's numbers ascend on each connection, in deliveries and
//! acknowledgements together. A HANDSHAKE is therefore also held behind the acknowledgement of an earlier one.

use super::ingest::NewHandshake;
use crate::core::event::ConnId;
use crate::core::outbox::{COST_MAX, MESSAGES_MAX, Outbound};
use crate::core::streams::{StreamNumber, TrafficClass};
use crate::core::{Connections, Effects};
use crate::weald::connection::{Member, Queued, Session, Waiting};
use crate::weald::context::env::Env;
use crate::weald::limits::STALL_MS;
use crate::weald::message;
use crate::weald::realm::group::{Group, RunItem, SealedRun, Subscriber};
use crate::weald::realm::meter::Meter;
use drover_wire::id::GroupId;

/// The most HANDSHAKEs that may wait among one connection's replies because its outbox is full. It equals an outbox's
/// own limit on messages.
const HELD_COUNT_MAX: usize = MESSAGES_MAX;
/// The most bytes of HANDSHAKEs that may wait among one connection's replies because its outbox is full. It equals an
/// outbox's own size.
const HELD_BYTES_MAX: usize = COST_MAX;

/// If envelopes were skipped for this subscriber, tries to send it the notice that tells it to fetch them with RECON.
/// Returns whether the group's frames may be sent to it now: they must overtake neither that notice nor a waiting
/// HANDSHAKE.
pub(crate) fn notify_downgrade(
    subscriber: &mut Subscriber,
    group: GroupId,
    stream: StreamNumber,
    fx: &mut dyn Effects,
) -> bool {
    if subscriber.held {
        return false;
    }
    if subscriber.needs_recon {
        let conn = subscriber.conn;
        let notice = message::sub_ack(group, 0);
        let is_notified = fx.restart_stream(conn, stream, notice.clone())
            || fx.send_on(conn, stream, TrafficClass::Replay, notice);
        subscriber.needs_recon = !is_notified;
    }
    !subscriber.needs_recon
}

/// Pushes one commit's envelopes of a group to its live subscribers. The connection that wrote one is not sent it.
/// Returns the bytes that were queued.
pub(crate) fn deliver(group: &mut Group, run: &SealedRun, env: &Env, fx: &mut dyn Effects) -> usize {
    let tracks_backlog = env.config.group_backlog_bytes.is_some();
    let mut frames = 0;
    let mut bytes = 0;
    let mut downgrades = 0;
    // The length of the longest prefix of `run` that was sent to a subscriber that wrote nothing in `run`. It is taken
    // out of the backlog (the writers' undelivered bytes) after the loop. A subscriber that wrote is sent separate
    // stretches, which are taken out one by one.
    let mut reached = 0;
    // An envelope is delivered once anyone but its writer is sent it. The loop sends no connection its own envelopes,
    // so `backlog.sent` need not leave any writer's out.
    let except_writer = None;

    for subscriber in group.subscribers.iter_mut().filter(|s| !s.replaying) {
        let wrote = run.writers.contains(&subscriber.conn);
        let mut at = 0;
        while at < run.items.len() {
            // The next stretch of messages that are not the subscriber's own.
            let end = if wrote {
                let own = |i: usize| run.items[i].writer == subscriber.conn;
                if own(at) {
                    at += 1;
                    continue;
                }
                (at..run.items.len()).find(|&i| own(i)).unwrap_or(run.items.len())
            } else {
                run.items.len()
            };

            let sent = push_range(subscriber, group.id, run, at, end, fx);
            frames += sent;
            if sent > 0 {
                bytes += (run.items[at + sent - 1].end - run.items[at].start) as usize;
            }

            if !wrote {
                reached = reached.max(at + sent);
            } else if tracks_backlog && sent > 0 {
                let first = &run.items[at];
                let last = &run.items[at + sent - 1];
                group.backlog.sent(first.seq, last.seq, except_writer);
            }

            // The outbox is full. The subscriber misses the rest of this commit's envelopes, and is told to fetch them
            // with RECON.
            if sent < end - at {
                if !subscriber.needs_recon {
                    // A SUB_ACK with head 0 is the notice that tells the client to reconcile. If the group has its own
                    // QUIC stream, restarting that drops what is queued there and sends the notice at once. If that is
                    // not possible, or would overtake a held HANDSHAKE, `needs_recon` records that the notice is owed.
                    let notice = message::sub_ack(group.id, 0);
                    subscriber.needs_recon = subscriber.held
                        || !fx.restart_stream(subscriber.conn, run.group.stream_number(), notice);
                    downgrades += 1;
                }
                break;
            }
            at = end;
        }
    }

    if tracks_backlog && reached > 0 {
        group
            .backlog
            .sent(run.items[0].seq, run.items[reached - 1].seq, except_writer);
    }
    env.metrics.fanout_frames.add(frames as u64);
    env.metrics.subscriber_downgrades.add(downgrades);
    bytes
}

/// Sends a HANDSHAKE to the group's live subscribers, except its publisher. Returns those that have no room, or
/// are still owed an earlier frame.
pub(crate) fn deliver_handshake(
    meter: &mut Meter,
    group: &mut Group,
    handshake: &NewHandshake,
    sessions: &Connections<Session>,
    env: &Env,
    fx: &mut dyn Effects,
) -> Vec<ConnId> {
    let id = group.id;
    let stream = handshake.group.stream_number();
    let mut not_reached: Vec<ConnId> = Vec::new();
    let mut frames = 0;
    for subscriber in &mut group.subscribers {
        if subscriber.replaying || subscriber.conn == handshake.publisher {
            continue;
        }
        // This HANDSHAKE must not overtake what the subscriber is still owed: the acknowledgement of an earlier one, a
        // notice that it has missed envelopes, or an earlier HANDSHAKE for which its outbox had no room.
        let session = sessions.get(subscriber.conn);
        let is_owed_ack = session.is_some_and(|session| last_earlier_ack(session, handshake).is_some());
        let may_send = !is_owed_ack && notify_downgrade(subscriber, id, stream, fx);
        if may_send
            && offer(
                subscriber.conn,
                stream,
                TrafficClass::Essential,
                &handshake.out,
                fx,
            )
        {
            frames += 1;
        } else {
            not_reached.push(subscriber.conn);
        }
    }

    env.metrics.fanout_frames.add(frames);
    meter.sent(frames as usize * handshake.out.bytes.len());
    not_reached
}

/// The place among the session's queued replies of the last one that acknowledges an earlier HANDSHAKE of the same group.
fn last_earlier_ack(session: &Session, handshake: &NewHandshake) -> Option<usize> {
    let mut last = None;
    for (place, reply) in session.replies.iter().enumerate() {
        if let Queued::Published { group, seq, .. } = *reply
            && group == handshake.group
            && seq < handshake.seq
        {
            last = Some(place);
        }
    }
    last
}

/// Adds a HANDSHAKE that cannot be sent yet to the connection's queue of replies, where the timeout for slow readers
/// applies. `previous_batch` is the number of the batch before the handshake's own.
///
/// This is allowed if the queue holds an earlier HANDSHAKE or its acknowledgement. It is also allowed if a replay or RECON
/// answer is running or has recently filled the outbox, which does not mean that the client reads slowly. Returns `false`
/// in any other case, and when `HELD_COUNT_MAX` or `HELD_BYTES_MAX` is reached.
pub(crate) fn hold_live(
    member: &mut Member<'_>,
    group: &mut Group,
    handshake: &NewHandshake,
    previous_batch: u64,
    env: &Env,
) -> bool {
    let conn = member.conn;
    let session = &mut *member.session;
    let now = env.now.mono;

    let mut held_count = 0;
    let mut held_bytes = 0;
    for reply in session.replies.iter() {
        if let Queued::Live { out, .. } = reply {
            held_count += 1;
            held_bytes += out.bytes.len();
        }
    }

    let awaits_history = matches!(
        session.waiting,
        Waiting::Replay(_) | Waiting::ReconJob(_) | Waiting::Recon(_)
    );
    let is_full_of_history = awaits_history || session.filled_at.is_some_and(|at| now < at + STALL_MS);
    let earlier_ack = last_earlier_ack(session, handshake);
    let may_hold = is_full_of_history || held_count > 0 || earlier_ack.is_some();
    if !may_hold || held_count >= HELD_COUNT_MAX || held_bytes >= HELD_BYTES_MAX {
        return false;
    }

    let group_id = group.id;
    let group_idx = handshake.group;
    let mut is_notice_pending = false;
    if let Some(subscriber) = group.subscriber(conn) {
        // The group's other frames must not overtake the HANDSHAKE. `release_live` clears the flag once it is sent.
        subscriber.held = true;
        is_notice_pending = std::mem::take(&mut subscriber.needs_recon);
    }

    // Of the replies that have waited for this batch, only those up to the earlier acknowledgement go first. The others
    // may acknowledge later handshakes.
    if let Some(place) = earlier_ack {
        session.replies.release(place + 1);
    }
    // If the subscriber is still owed the notice that envelopes were skipped, that goes first, as before any frame of
    // the group.
    if is_notice_pending {
        let notice = Queued::OfGroup {
            out: message::sub_ack(group_id, 0),
            group: group_idx,
        };
        session.replies.insert_behind_due(previous_batch, notice);
    }
    // `Queued::Live` is a HANDSHAKE that is delivered as it is published. It has nothing to do with the LIVE frame.
    let delivery = Queued::Live {
        out: handshake.out.clone(),
        group: group_idx,
    };
    session.replies.insert_behind_due(previous_batch, delivery);

    env.metrics.fanout_frames.add(1);
    member.meter.sent(handshake.out.bytes.len());
    true
}

/// Queues `out` in the connection's outbox, and returns whether it fitted.
fn offer(
    conn: ConnId,
    stream: StreamNumber,
    class: TrafficClass,
    out: &Outbound,
    fx: &mut dyn Effects,
) -> bool {
    // Asking for the capacity makes a transport that is short of it write to the socket first.
    fx.capacity_on(conn, stream);
    fx.send_on(conn, stream, class, out.clone())
}

/// Queues the messages `from..to` as far as they fit; returns how many.
fn push_range(
    subscriber: &mut Subscriber,
    group: GroupId,
    run: &SealedRun,
    from: usize,
    to: usize,
    fx: &mut dyn Effects,
) -> usize {
    let stream = run.group.stream_number();
    // Envelopes must not overtake what this subscriber is still owed: a notice that it has missed some, or a HANDSHAKE
    // for which its outbox had no room.
    let may_send = notify_downgrade(subscriber, group, stream, fx);
    if !may_send {
        return 0;
    }

    // The shared buffer holds frames encoded as CBOR arrays, so each envelope is encoded again for a subscriber that
    // uses maps. `map_push` skips none: it fails only to decode, and the relay has encoded these envelopes itself.
    if subscriber.map {
        let envelope = |item: &RunItem| &run.bytes[item.envelope as usize..item.end as usize];
        let mut sent = 0;
        for out in run.items[from..to]
            .iter()
            .filter_map(|item| message::map_push(envelope(item)))
        {
            if !offer(subscriber.conn, stream, TrafficClass::Live, &out, fx) {
                break;
            }
            sent += 1;
        }
        return sent;
    }

    let mut at = from;
    while at < to {
        let out = run.slice(at, to);
        if fx.send_on(subscriber.conn, stream, TrafficClass::Live, out) {
            return to - from;
        }

        // Not all of it fits. `capacity_on` lets the transport write to the socket first. Then send as much as fits.
        let capacity = fx.capacity_on(subscriber.conn, stream);
        let mut cost = 0;
        let mut fits = 0;
        for item in run.items[at..to].iter().take(capacity.messages) {
            cost += item.cost as usize;
            if cost > capacity.cost {
                break;
            }
            fits += 1;
        }
        if fits == 0
            || !fx.send_on(
                subscriber.conn,
                stream,
                TrafficClass::Live,
                run.slice(at, at + fits),
            )
        {
            break;
        }
        at += fits;
    }
    at - from
}
