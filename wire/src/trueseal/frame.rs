//! Frames: a type byte, a 32-bit big-endian length, a body. Decoding borrows and never allocates.

use super::{BlobId, Key, Port, Reason, Variant};

/// The size of a frame's header, which holds its type and its length.
pub const HEADER_BYTES: usize = 5;
/// Where the envelope starts in a Push frame.
pub const ENVELOPE_OFFSET: usize = HEADER_BYTES + 32;

// The frame types.
const PUSH: u8 = 1;
const DELIVER: u8 = 2;
const HEARTBEAT: u8 = 3;
const ACK: u8 = 4;
const ERROR: u8 = 5;
const DELIVER_ACK: u8 = 6;

/// A frame from a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Stores an envelope for a recipient.
    Push(Key, &'a [u8]),
    /// Keeps a receive session open.
    Heartbeat,
    /// Deletes a blob from the device's own inbox.
    DeliverAck(BlobId),
}

/// A frame from the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response<'a> {
    /// A stored envelope.
    Deliver(BlobId, &'a [u8]),
    /// The echo of a heartbeat.
    Heartbeat,
    /// The relay has durably stored the envelope of the device's oldest Push that had no answer yet.
    Ack,
    /// The relay refuses the device's oldest frame that had no answer yet. If no reason is given, the refusal is
    /// permanent.
    Error(Option<Reason>),
}

impl<'a> Request<'a> {
    /// Decodes a frame that arrived on `port`. The envelope in a Push is not checked here;
    /// [`Variant::accepts_envelope`] does that.
    ///
    /// # Errors
    /// The reason to pass to [`Variant::refusal`].
    pub fn parse(frame: &'a [u8], port: Port, variant: Variant) -> Result<Self, Reason> {
        let trailing = if variant.allows_trailing_bytes() {
            Trailing::Ignored
        } else {
            Trailing::Refused
        };
        match (port, split(frame, trailing)) {
            (Port::Push, Some((PUSH, body))) => {
                let (recipient, envelope) = body
                    .and_then(<[u8]>::split_first_chunk)
                    .ok_or(Reason::MALFORMED)?;
                Ok(Self::Push(Key(*recipient), envelope))
            }
            (Port::Receive, Some((HEARTBEAT, Some(_)))) => Ok(Self::Heartbeat),
            (Port::Receive, Some((DELIVER_ACK, Some(body)))) => {
                let (id, rest) = body.split_first_chunk().ok_or(Reason::GENERIC)?;
                if !rest.is_empty() && !variant.allows_trailing_bytes() {
                    return Err(Reason::GENERIC);
                }
                Ok(Self::DeliverAck(BlobId(u64::from_be_bytes(*id))))
            }
            _ => Err(Reason::GENERIC),
        }
    }

    /// Appends the frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Push(recipient, envelope) => join(PUSH, &recipient.0, envelope, out),
            Self::Heartbeat => join(HEARTBEAT, &[], &[], out),
            Self::DeliverAck(id) => join(DELIVER_ACK, &id.0.to_be_bytes(), &[], out),
        }
    }
}

impl<'a> Response<'a> {
    /// Decodes a frame; `None` if no relay may send it.
    pub fn decode(frame: &'a [u8]) -> Option<Self> {
        let (kind, body) = split(frame, Trailing::Refused)?;
        match (kind, body?) {
            (DELIVER, body) => {
                let (id, envelope) = body.split_first_chunk()?;
                Some(Self::Deliver(BlobId(u64::from_be_bytes(*id)), envelope))
            }
            (HEARTBEAT, []) => Some(Self::Heartbeat),
            (ACK, []) => Some(Self::Ack),
            (ERROR, body @ ([] | [_])) => Some(Self::Error(body.first().copied().map(Reason))),
            _ => None,
        }
    }

    /// How many bytes [`Response::encode`] appends.
    pub fn encoded_len(&self) -> usize {
        match self {
            Self::Deliver(_, envelope) => HEADER_BYTES + 8 + envelope.len(),
            Self::Error(Some(_)) => HEADER_BYTES + 1,
            _ => HEADER_BYTES,
        }
    }

    /// Appends the frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Deliver(id, envelope) => join(DELIVER, &id.0.to_be_bytes(), envelope, out),
            Self::Heartbeat => join(HEARTBEAT, &[], &[], out),
            Self::Ack => join(ACK, &[], &[], out),
            Self::Error(reason) => join(ERROR, reason.map(|reason| reason.0).as_slice(), &[], out),
        }
    }
}

/// What becomes of bytes that follow a frame's stated length.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trailing {
    Ignored,
    Refused,
}

/// Splits a frame into its type and, if the stated length is right, its body. Returns `None` without a whole header.
fn split(frame: &[u8], trailing: Trailing) -> Option<(u8, Option<&[u8]>)> {
    let (&[kind, length @ ..], rest) = frame.split_first_chunk::<HEADER_BYTES>()?;
    let body = rest.get(..u32::from_be_bytes(length) as usize);
    let body = body.filter(|body| body.len() == rest.len() || trailing == Trailing::Ignored);
    Some((kind, body))
}

/// Appends a frame whose body is `field` followed by `envelope`.
#[inline]
fn join(kind: u8, field: &[u8], envelope: &[u8], out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(&((field.len() + envelope.len()) as u32).to_be_bytes());
    out.extend_from_slice(field);
    out.extend_from_slice(envelope);
}
