//! LIVE: a small ephemeral message, forwarded unchanged to the group's other subscribers and never stored
//! (docs/protocol/calls.md). It is limited in size and in rate per connection, and is not acknowledged. Subscribers that
//! are still replaying, have no room, or speak protocol version 1 miss it.

use crate::core::outbox::Outbound;
use crate::core::{Cause, Effects};
use crate::weald::config::Config;
use crate::weald::connection::Member;
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::limits::LIVE_BYTES_MAX;
use crate::weald::log::fanout::notify_downgrade;
use crate::weald::message;
use crate::weald::realm::group::{Group, Subscriber};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;

/// The lowest protocol version whose clients receive LIVE.
const LIVE_VERSION: u16 = 2;

/// Sends a frame that may be dropped, and returns whether it was sent. If an earlier PUSH did not fit in the
/// subscriber's outbox, the downgrade notice that tells it to reconcile goes first. Dropping this frame never causes
/// such a notice.
pub(crate) fn send_sheddable(
    subscriber: &mut Subscriber,
    group: GroupId,
    group_idx: GroupIdx,
    out: &Outbound,
    fx: &mut dyn Effects,
) -> bool {
    if !notify_downgrade(subscriber, group, group_idx.stream_number(), fx) {
        return false;
    }
    // Try a datagram, then the outbox. If that is full, `capacity` makes the transport flush it, so try once more.
    fx.datagram(subscriber.conn, &out.bytes)
        || fx.send(subscriber.conn, out.clone())
        || (fx.capacity(subscriber.conn).messages > 0 && fx.send(subscriber.conn, out.clone()))
}

/// Checks that LIVE is switched on, and that the ciphertext is neither empty nor too large. This comes before any check
/// that needs state.
pub(crate) fn check(ct: &[u8], config: &Config) -> Result<(), Refusal> {
    if !config.live {
        return Err(Refusal::plain(Code::ProtocolUnsupported, Cause::LiveOff));
    }
    if ct.is_empty() {
        return Err(Refusal::malformed(Cause::CiphertextEmpty));
    }
    if ct.len() > LIVE_BYTES_MAX {
        return Err(Refusal::number(
            Code::EnvelopeTooLarge,
            LIVE_BYTES_MAX as u64,
            Cause::CiphertextTooLarge,
        ));
    }
    Ok(())
}

/// Forwards a LIVE that has passed [`check`] to the group's other subscribers. `ct_bytes` is the length of its
/// ciphertext, which counts against the limit of each outbox.
pub(crate) fn forward(
    member: &mut Member<'_>,
    (group_idx, group): (GroupIdx, &mut Group),
    ct_bytes: usize,
    message: &Bytes,
    env: &Env,
    fx: &mut dyn Effects,
) {
    let mut out = None;
    let mut sent = 0;
    let mut shed = 0;
    for subscriber in &mut group.subscribers {
        if subscriber.conn == member.conn || subscriber.replaying || subscriber.version < LIVE_VERSION {
            continue;
        }
        let out = out.get_or_insert_with(|| message::forwarded(message, ct_bytes));
        if send_sheddable(subscriber, group.id, group_idx, out, fx) {
            sent += 1;
        } else {
            shed += 1;
        }
    }

    env.metrics.live_shed.add(shed);
    member.meter.sent(sent * message.len());
}
