//! The map form: a second encoding of Weald's frames, as CBOR maps with integer keys (docs/reference/map-form.md). The
//! usual encoding, as CBOR arrays, is called the array form. A message's first byte shows which form it has.
//!
//! A map is read in two passes. The first finds non-canonical encodings and keys out of order; the second reads the
//! values by key. So an encoding error takes precedence over an unknown key, and that over a wrong value, wherever they
//! are in the map. In PUSH and SEND, only the envelope is read twice.
//!
//! | What | Code |
//! | --- | --- |
//! | any CBOR error but a wrong length; keys that do not ascend | `reject/noncanonical_cbor` |
//! | a key of an envelope that is unknown or missing | `reject/unknown_required_field` |
//! | a tag without a map form, any other unknown or missing key, a wrong length or value | `reject/malformed_header` |

mod answer;
mod auth;
mod envelope;
mod fields;
mod spans;

pub use answer::{ListAnswer, ListAnswering, answer_list};
pub use auth::{AuthState, WriteMode};
pub use envelope::push_head;
pub use spans::Span;

use fields::{Fields, MapError};

use crate::cbor::{self, Reader, Writer};
use crate::id::{GroupId, Hash, PublicKey, Signature};
use crate::weald::envelope::Envelope;
use crate::weald::error::{Code, Refusal};
use crate::weald::frame::{DecodeError, FRAME_BYTES_MAX, Frame, List32, offer};

/// The tags that identify frames that are encoded as maps. The protocol's grammar also has 7 (BLOB) and 9 (ACCESS), but
/// those frames are sent as arrays, so they have no constant here.
mod tag {
    pub(super) const CONNECT: u64 = 1;
    pub(super) const AUTH: u64 = 2;
    pub(super) const SUB: u64 = 3;
    pub(super) const RECON: u64 = 4;
    pub(super) const PUSH: u64 = 5;
    pub(super) const SEND: u64 = 6;
    pub(super) const ERROR: u64 = 8;
}

/// The key under which every frame has its tag.
const TAG_KEY: u8 = 0;

/// Whether a message is in the map form, which begins with the head of a map of two to four keys. No frame of the array
/// form begins with such a byte.
pub const fn is_map(message: &[u8]) -> bool {
    matches!(message, [0xa2..=0xa4, ..])
}

/// Whether a message starts like a CONNECT in map form. The rest is not checked.
pub fn is_connect(message: &[u8]) -> bool {
    is_map(message) && message.get(1..3) == Some(&[TAG_KEY, tag::CONNECT as u8])
}

/// One frame; slices borrow from the message it was decoded from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapFrame<'a> {
    /// CONNECT in either direction. The client sends the protocol version that it offers, and its groups. The relay
    /// replies with the selected version and no groups.
    Connect {
        /// The protocol version, which is at least 1.
        version: u16,
        /// Groups the client will ask for.
        groups: List32<'a>,
    },
    /// AUTH from the client: its proof that it holds the device key.
    Proof {
        /// The authenticating device.
        device_key: PublicKey,
        /// The device's signature over the relay's challenge, the same as in [`Frame::Auth`].
        signature: Signature,
    },
    /// AUTH from the relay: the challenge, or the acknowledgement of the proof.
    Auth {
        /// The challenge for the client to sign. In the frame that acknowledges the client's proof, this is the
        /// device's public key instead.
        key: &'a [u8],
        /// The relay's clock, write mode and minimum encryption, and the number of the device's stored key packages.
        state: AuthState<'a>,
    },
    /// SUB: subscribes to several groups, all from the same sequence number.
    Sub {
        /// The groups to subscribe to; at least one.
        groups: List32<'a>,
        /// The position from which the client wants each group's envelopes, like `from_seq` of [`Frame::Sub`]. `None`
        /// means 0.
        from_seq: Option<u64>,
        /// Whether to skip stored envelopes, because the client will reconcile; absent is `false`.
        no_backfill: Option<bool>,
    },
    /// A RECON (reconciliation) frame that carries the same payload as [`Frame::Recon`].
    Recon {
        /// The group that is being reconciled.
        group: GroupId,
        /// The encoded ranges; see [`recon`](crate::weald::recon).
        payload: &'a [u8],
    },
    /// RECON with a list of fingerprints.
    ReconList {
        /// The group that is being reconciled.
        group: GroupId,
        /// The ranges with their fingerprints, ascending and disjoint; see [`answer_list`].
        spans: Vec<Span>,
    },
    /// An envelope from the relay. It also acknowledges a SEND, by echoing the envelope with `seq` and `ts` filled in.
    Push(Envelope<'a>),
    /// An envelope from the client.
    Send(Envelope<'a>),
    /// A refusal.
    Error {
        /// The error code, which also determines the class.
        code: Code,
        /// The hash of the state that the client must catch up with.
        state: Option<Hash>,
        /// How many milliseconds the client should wait before a retry.
        retry_after_ms: Option<u64>,
    },
}

impl<'a> MapFrame<'a> {
    /// Decodes one whole message.
    ///
    /// # Errors
    /// `reject/noncanonical_cbor`, `reject/unknown_required_field` or `reject/malformed_header`, as the table in the
    /// module's documentation says. Two other errors close the connection, as they do in [`Frame::decode`]:
    /// `reject/envelope_too_large` for a message over [`FRAME_BYTES_MAX`], and `version/protocol_unsupported` for a
    /// CONNECT that offers version 0.
    pub fn decode(message: &'a [u8]) -> Result<Self, DecodeError> {
        if message.len() > FRAME_BYTES_MAX {
            return Err(DecodeError::closing(Refusal::plain(Code::EnvelopeTooLarge)));
        }
        Self::read(message).map_err(|MapError(error)| error)
    }

    fn read(message: &'a [u8]) -> Result<Self, MapError> {
        if !is_map(message) {
            return Err(cbor::Error::WrongType.into());
        }

        let mut r = Reader::new(message);
        let count = r.map()?;
        let starts_with_tag = r.uint() == Ok(u64::from(TAG_KEY));
        if starts_with_tag {
            // As in the array form, a bad tag is reported before the rest is read.
            let tag = r.uint()?;
            let has_map_form = matches!(tag, tag::CONNECT..=tag::SEND | tag::ERROR);
            if !has_map_form {
                return Err(Code::MalformedHeader.into());
            }

            // A PUSH or SEND has the form `{0: tag, 1: envelope}`, and is read here directly. The general path below
            // reads a map twice, to find its keys and then to decode the values. This way, only the envelope's own map
            // is read twice.
            if matches!(tag, tag::PUSH | tag::SEND) && count == 2 && r.uint() == Ok(1) {
                let envelope = envelope::read_last(r)?;
                return Ok(match tag {
                    tag::PUSH => Self::Push(envelope),
                    _ => Self::Send(envelope),
                });
            }
        }
        Self::read_by_key(message)
    }

    /// Reads any frame but a well-formed PUSH or SEND, which [`Self::read`] decodes itself. It validates the whole
    /// map's encoding, then its keys, then its values, and reports the first error in that order.
    fn read_by_key(message: &'a [u8]) -> Result<Self, MapError> {
        // A frame has at most four map keys: 0 for the tag, and 1 to 3 for the fields that are read below.
        let mut r = Reader::new(message);
        let mut fields = Fields::<4>::read(&mut r, Code::MalformedHeader)?;
        r.finish()?;

        let tag = fields.value(usize::from(TAG_KEY))?.uint()?;
        let (required, optional): (&[usize], &[usize]) = match tag {
            tag::CONNECT | tag::RECON => (&[0, 1, 2], &[]),
            tag::AUTH | tag::SUB => (&[0, 1], &[2, 3]),
            _ => (&[0, 1], &[]),
        };
        fields.require(required, optional)?;

        Ok(match tag {
            tag::CONNECT => Self::Connect {
                version: offer(fields.value(1)?)?,
                groups: List32::read(fields.value(2)?)?,
            },
            tag::AUTH => auth::read(&mut fields)?,
            tag::SUB => {
                let groups = List32::read(fields.value(1)?)?;
                if groups.is_empty() {
                    return Err(Code::MalformedHeader.into());
                }
                Self::Sub {
                    groups,
                    from_seq: fields.optional(2, Reader::uint)?,
                    no_backfill: fields.optional(3, Reader::bool)?,
                }
            }
            tag::RECON => {
                let group = GroupId(*fields.value(1)?.fixed()?);
                let body = fields.value(2)?;
                if spans::are_next(body) {
                    let spans = spans::read(body)?;
                    Self::ReconList { group, spans }
                } else {
                    let payload = body.bytes()?;
                    Self::Recon { group, payload }
                }
            }
            tag::ERROR => error(fields.value(1)?)?,
            // A PUSH or SEND gets here only if its map keys are wrong, since `read` decodes all others.
            _ => return Err(Code::MalformedHeader.into()),
        })
    }

    /// Appends the frame to `out`, as a canonical CBOR map.
    pub fn encode(&self, out: &mut Vec<u8>) {
        // After the head of a map, keys and values alternate. Each `u8` literal below is a key.
        let w = &mut Writer::new(out);
        match self {
            Self::Connect { version, groups } => {
                w.map(3).uint(TAG_KEY).uint(tag::CONNECT);
                w.uint(1u8).uint(*version).uint(2u8);
                groups.write(w);
            }
            // AUTH has a signature under key 2 if the client sends it, and a state under key 3 if the relay does.
            Self::Proof {
                device_key,
                signature,
            } => {
                w.map(3).uint(TAG_KEY).uint(tag::AUTH);
                w.uint(1u8).bytes(device_key).uint(2u8).bytes(signature);
            }
            Self::Auth { key, state } => {
                w.map(3).uint(TAG_KEY).uint(tag::AUTH);
                w.uint(1u8).bytes(key).uint(3u8);
                state.write(w);
            }
            Self::Sub {
                groups,
                from_seq,
                no_backfill,
            } => {
                let count = 2 + count_present([from_seq.is_some(), no_backfill.is_some()]);
                groups.write(w.map(count).uint(TAG_KEY).uint(tag::SUB).uint(1u8));
                if let Some(seq) = from_seq {
                    w.uint(2u8).uint(*seq);
                }
                if let Some(flag) = no_backfill {
                    w.uint(3u8).bool(*flag);
                }
            }
            // The two kinds of RECON differ in the type of the value under key 2: a byte string or an array.
            Self::Recon { group, payload } => {
                w.map(3).uint(TAG_KEY).uint(tag::RECON);
                w.uint(1u8).bytes(group).uint(2u8).bytes(payload);
            }
            Self::ReconList { group, spans } => {
                w.map(3).uint(TAG_KEY).uint(tag::RECON);
                spans::write(w.uint(1u8).bytes(group).uint(2u8), spans);
            }
            Self::Push(envelope) => {
                envelope::write(w.map(2).uint(TAG_KEY).uint(tag::PUSH).uint(1u8), envelope);
            }
            Self::Send(envelope) => {
                envelope::write(w.map(2).uint(TAG_KEY).uint(tag::SEND).uint(1u8), envelope);
            }
            Self::Error {
                code,
                state,
                retry_after_ms,
            } => {
                let count = 2 + count_present([state.is_some(), retry_after_ms.is_some()]);
                w.map(2).uint(TAG_KEY).uint(tag::ERROR).uint(1u8).map(count);
                w.uint(1u8).text(code.class().as_str());
                w.uint(2u8).text(code.as_str());
                if let Some(hash) = state {
                    w.uint(3u8).bytes(hash);
                }
                if let Some(ms) = retry_after_ms {
                    w.uint(4u8).uint(*ms);
                }
            }
        }
    }

    /// The frame's name as in docs/reference/map-form.md, for metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Connect { .. } => "CONNECT",
            Self::Proof { .. } | Self::Auth { .. } => "AUTH",
            Self::Sub { .. } => "SUB",
            Self::Recon { .. } | Self::ReconList { .. } => "RECON",
            Self::Push(_) => "PUSH",
            Self::Send(_) => "SEND",
            Self::Error { .. } => "ERROR",
        }
    }

    /// Converts a client's `Connect`, `Proof` or `Recon` to the equivalent [`Frame`]. `Connect` gets a `sent_at_ms` of
    /// 0, because a map has no such field. Returns `None` for the other frames, which have no exact equivalent.
    pub fn to_frame(&self) -> Option<Frame<'a>> {
        match *self {
            Self::Connect { version, groups } => Some(Frame::Connect {
                version,
                groups,
                sent_at_ms: 0,
            }),
            Self::Proof {
                device_key,
                signature,
            } => Some(Frame::Auth {
                device_key,
                signature,
            }),
            Self::Recon { group, payload } => Some(Frame::Recon { group, payload }),
            _ => None,
        }
    }

    /// Converts a relay's CONNECT_ACK, RECON, PUSH or ERROR to the map form. Other frames give `None`: AUTH_CHALLENGE and
    /// AUTH_ACK need an [`AuthState`], SEND_ACK becomes a [`MapFrame::Push`], SUB_ACK is omitted, and the rest are sent
    /// as arrays.
    pub fn of(frame: &Frame<'a>) -> Option<Self> {
        match *frame {
            Frame::ConnectAck { version, .. } => Some(Self::Connect {
                version,
                groups: List32::default(),
            }),
            Frame::Recon { group, payload } => Some(Self::Recon { group, payload }),
            Frame::Push { envelope } => Envelope::decode(envelope).ok().map(Self::Push),
            Frame::Error {
                code,
                retry_after_s,
                detail,
            } => Some(Self::error(code, retry_after_s, detail)),
            _ => None,
        }
    }

    /// Builds an ERROR. The delay is converted to milliseconds, and any detail but a state hash is dropped.
    fn error(code: Code, retry_after_s: u32, detail: &[u8]) -> Self {
        Self::Error {
            code,
            state: Hash::from_slice(detail),
            retry_after_ms: (retry_after_s > 0).then_some(u64::from(retry_after_s) * 1000),
        }
    }
}

/// Appends an ERROR frame.
pub fn encode_refusal(refusal: &Refusal, out: &mut Vec<u8>) {
    let frame = refusal
        .detail
        .with_bytes(|detail| MapFrame::error(refusal.code, refusal.retry_after_s, detail));
    frame.encode(out);
}

/// The number of optional keys that a map has, given whether each is present.
fn count_present<const N: usize>(optional_keys: [bool; N]) -> usize {
    optional_keys.into_iter().filter(|&is_present| is_present).count()
}

/// Reads the body of an ERROR: `{1: class, 2: code, ?3: state hash, ?4: milliseconds}`.
fn error<'a>(r: &mut Reader<'a>) -> Result<MapFrame<'a>, MapError> {
    let mut fields = Fields::<5>::read(r, Code::MalformedHeader)?;
    fields.require(&[1, 2], &[3, 4])?;

    let class = fields.value(1)?.text()?;
    let word = fields.value(2)?.text()?;
    Ok(MapFrame::Error {
        code: Code::lookup(class.as_bytes(), word.as_bytes()).ok_or(Code::MalformedHeader)?,
        state: fields.optional(3, |r| r.fixed().map(|bytes| Hash(*bytes)))?,
        retry_after_ms: fields.optional(4, Reader::uint)?,
    })
}
