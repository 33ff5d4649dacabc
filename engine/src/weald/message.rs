//! Builds outbound messages: frames with their WebSocket headers, and their outbox cost (docs/protocol/session.md).
//!
//! The *cost* is what a message counts against its outbox's limit: the bytes of its variable field plus a fixed overhead.
//! A *run* is several messages back to back in one buffer. Frames are CBOR arrays, or CBOR maps for a session in the *map
//! form*.

use crate::core::Replies;
use crate::core::outbox::{Outbound, cost};
use crate::weald::connection::Queued;
use crate::weald::limits::PUSH_HEADS_BYTES_MAX;
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_wire::cbor::head_len;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::{Frame, Keys, Wake, encode_refusal, push_head};
use drover_wire::weald::map;
use drover_wire::weald::map::MapFrame;
use drover_wire::ws;

/// Space for the longest WebSocket header, which is written once the frame's length is known.
const HEADROOM: usize = 10;

/// Builds one WebSocket message from the frame that `encode` appends. `capacity` estimates the frame's size.
/// `payload_cost` is the size of its variable-length field, which counts against the outbox's limit.
fn framed(payload_cost: usize, capacity: usize, encode: impl FnOnce(&mut Vec<u8>)) -> Outbound {
    let mut buffer = Vec::with_capacity(HEADROOM + capacity);
    buffer.resize(HEADROOM, 0);
    encode(&mut buffer);

    // The header ends where the frame begins, and the headroom before it is sliced off.
    let mut head = Vec::with_capacity(HEADROOM);
    ws::binary_head(buffer.len() - HEADROOM, &mut head);
    let start = HEADROOM - head.len();
    buffer[start..HEADROOM].copy_from_slice(&head);

    Outbound {
        bytes: Bytes::from(buffer).slice(start..),
        messages: 1,
        cost: cost(payload_cost) as u32,
    }
}

/// The length of the frame's variable-length field, or 0 if it has none. This is what docs/protocol/session.md counts
/// against an outbox's limit.
fn payload(frame: &Frame<'_>) -> usize {
    match frame {
        Frame::Push { envelope: bytes }
        | Frame::Handshake { message: bytes, .. }
        | Frame::Recon { payload: bytes, .. }
        | Frame::Access { body: bytes }
        | Frame::Wrap { body: bytes }
        | Frame::Join { body: bytes }
        | Frame::Invite { body: bytes }
        | Frame::Blob { payload: bytes }
        | Frame::Live { ct: bytes, .. }
        | Frame::Call { body: bytes, .. }
        | Frame::Media { ct: bytes, .. } => bytes.len(),
        Frame::Keys(Keys::Bundles { packages } | Keys::Publish { packages }) => {
            packages.iter().map(<[u8]>::len).sum()
        }
        Frame::Wake(Wake::Capability { register_url, .. }) => register_url.len(),
        Frame::Wake(Wake::Register { handle, .. }) => handle.len(),
        _ => 0,
    }
}

/// Encodes one frame as a CBOR array, which is the usual encoding.
pub(crate) fn frame(frame: &Frame<'_>) -> Outbound {
    let bytes = payload(frame);
    framed(bytes, bytes + 64, |buffer| frame.encode(buffer))
}

/// Encodes an ERROR, in the map form if `map` is set.
pub(crate) fn refusal(refusal: &Refusal, map: bool) -> Outbound {
    framed(0, 96, |buffer| {
        if map {
            map::encode_refusal(&refusal.for_client(), buffer)
        } else {
            encode_refusal(&refusal.for_client(), buffer)
        }
    })
}

/// Encodes one frame as a CBOR map. `payload_bytes` is the size of its variable-length field.
pub(crate) fn map_frame(frame: &MapFrame<'_>, payload_bytes: usize) -> Outbound {
    framed(payload_bytes, payload_bytes + 96, |buffer| frame.encode(buffer))
}

/// Encodes a stored envelope as a PUSH in the CBOR map encoding. It counts as much against the outbox's limit as in the
/// array encoding. Returns `None` if the envelope cannot be decoded.
pub(crate) fn map_push(envelope: &[u8]) -> Option<Outbound> {
    let push = MapFrame::Push(Envelope::decode(envelope).ok()?);
    Some(map_frame(&push, envelope.len()))
}

/// Encodes a RECON, as a CBOR map if `map` is set and otherwise as an array.
pub(crate) fn recon(group: GroupId, payload: &[u8], map: bool) -> Outbound {
    if map {
        map_frame(&MapFrame::Recon { group, payload }, payload.len())
    } else {
        frame(&Frame::Recon { group, payload })
    }
}

/// Encodes a SUB_ACK. One with `head_seq` 0 that answers no SUB is the downgrade notice, which tells a subscriber to
/// fetch skipped envelopes with RECON. A client that subscribes from 1 or above never gets 0 as an answer.
pub(crate) fn sub_ack(group: GroupId, head_seq: u64) -> Outbound {
    frame(&Frame::SubAck { group, head_seq })
}

/// An inbound frame forwarded byte for byte.
pub(crate) fn forwarded(bytes: &[u8], payload_bytes: usize) -> Outbound {
    framed(payload_bytes, bytes.len(), |buffer| {
        buffer.extend_from_slice(bytes)
    })
}

/// Encodes stored envelopes as PUSH frames, back to back in one buffer. They are CBOR maps if `map` is set.
pub(crate) fn pushes<'a>(envelopes: impl ExactSizeIterator<Item = &'a [u8]> + Clone, map: bool) -> Outbound {
    if map {
        return map_pushes(envelopes);
    }

    let bytes: usize = envelopes.clone().map(|e| e.len() + PUSH_HEADS_BYTES_MAX).sum();
    let mut buffer = Vec::with_capacity(bytes);
    let mut messages = 0;
    let mut total = 0;
    for envelope in envelopes {
        push_heads(envelope.len(), &mut buffer);
        buffer.extend_from_slice(envelope);
        messages += 1;
        total += cost(envelope.len());
    }

    Outbound {
        bytes: Bytes::from(buffer),
        messages,
        cost: total as u32,
    }
}

/// Encodes stored envelopes as PUSH frames in the CBOR map encoding, back to back in one buffer. An envelope that
/// cannot be decoded is left out.
fn map_pushes<'a>(envelopes: impl Iterator<Item = &'a [u8]>) -> Outbound {
    let mut buffer = Vec::new();
    let mut messages = 0;
    let mut total = 0;
    for out in envelopes.filter_map(map_push) {
        buffer.extend_from_slice(&out.bytes);
        messages += 1;
        total += out.cost;
    }

    Outbound {
        bytes: Bytes::from(buffer),
        messages,
        cost: total,
    }
}

/// Appends the WebSocket and frame headers of a PUSH for an envelope of this length.
#[inline]
pub(crate) fn push_heads(envelope_bytes: usize, buffer: &mut Vec<u8>) {
    // A PUSH begins with the three bytes 82 0a 81, which the head of the envelope's byte string follows.
    let frame_bytes = 3 + head_len(envelope_bytes as u64) + envelope_bytes;
    ws::binary_head(frame_bytes, buffer);
    push_head(envelope_bytes, buffer);
}

/// Pops up to `capacity` SEND_ACKs from the front of the queue, and encodes them back to back in one buffer. It takes only
/// those whose write batch has ended, that is, has a number of at most `done`.
pub(crate) fn acks(replies: &mut Replies<Queued>, done: u64, capacity: usize) -> Outbound {
    let due_acks = || {
        replies.due(done).take(capacity).map_while(|reply| match reply {
            Queued::Ack { hash, seq } => Some((hash, *seq)),
            _ => None,
        })
    };

    let count = due_acks().count();
    let mut buffer = Vec::with_capacity(count * 48);
    for (hash, seq) in due_acks() {
        push_ack(hash, seq, &mut buffer);
    }
    replies.remove_first(count);

    Outbound {
        bytes: Bytes::from(buffer),
        messages: count as u32,
        cost: (count * cost(0)) as u32,
    }
}

/// Appends one SEND_ACK with its WebSocket header.
fn push_ack(hash: &Hash, seq: u64, buffer: &mut Vec<u8>) {
    const FINAL_BINARY: u8 = 0x82;

    // A SEND_ACK is never longer than 125 bytes, so the header has two bytes. The second, its length, is filled in last.
    let start = buffer.len();
    buffer.extend_from_slice(&[FINAL_BINARY, 0]);
    Frame::SendAck { hash: *hash, seq }.encode(buffer);
    buffer[start + 1] = (buffer.len() - start - 2) as u8;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_of_a_push_match_the_frame_codec() {
        for len in [1, 23, 24, 255, 256, 65_535, 65_536, 1_048_700] {
            let envelope = vec![7; len];
            let whole = frame(&Frame::Push { envelope: &envelope });
            let run = pushes([envelope.as_slice()].into_iter(), false);
            assert_eq!(whole.bytes, run.bytes, "{len}");
            assert_eq!(whole.cost, run.cost);
        }
    }
}
