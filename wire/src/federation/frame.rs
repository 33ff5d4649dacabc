//! The frames between an edge and its hub. Each is one JSON object; unknown fields are ignored.

use super::json::{self, Value};
use super::text::{hex, unhex};
use super::{Code, Uuid};
use std::borrow::Cow;
use std::fmt;

/// The most characters in the `id` of a `submit` frame.
const ID_CHARS_MAX: usize = 64;

/// The limits that a hub announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest size of an envelope's whole JSON text, as received.
    pub max_envelope_bytes: u64,
    /// The largest size of a frame.
    pub max_frame_bytes: u64,
    /// The most `submit` frames that an edge may have sent on one connection without an answer from the hub.
    pub submit_window: u64,
    /// The most `deliver` frames that the hub sends on one connection before the edge acknowledges them.
    pub deliver_window: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_envelope_bytes: 262_144,
            max_frame_bytes: 270_336,
            submit_window: 32,
            deliver_window: 64,
        }
    }
}

/// How far an edge has processed its outbox, which is the numbered queue of envelopes that the hub keeps for that edge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Identifies one numbering of the outbox's entries. Sequence numbers are comparable only within one epoch.
    pub epoch: String,
    /// The sequence number of the last outbox entry that the edge has processed, or 0 if there is none.
    pub seq: u64,
}

impl<'a> From<&'a Cursor> for Value<'a> {
    fn from(cursor: &'a Cursor) -> Self {
        Value::object([("epoch", text(&cursor.epoch)), ("seq", cursor.seq.into())])
    }
}

/// Why a frame could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is not a strict JSON object.
    #[error("the frame is not a JSON object")]
    Syntax,
    /// A field that the frame's type requires is missing or invalid.
    #[error("the frame has a missing or invalid field")]
    Field,
}

/// One frame. `Display` writes its JSON text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs)] // Fields have their names on the wire.
pub enum Frame<'a> {
    /// The hub's challenge, and the first frame of a connection.
    HubHello {
        hub_edge: Cow<'a, str>,
        hub_nonce: [u8; 32],
        limits: Limits,
    },
    /// The edge's proof of identity.
    EdgeHello {
        edge_id: Cow<'a, str>,
        edge_nonce: [u8; 32],
        signature: [u8; 64],
        cursor: Option<Cursor>,
    },
    /// The hub's proof of identity, and the state of the edge's outbox.
    Welcome {
        session_id: Cow<'a, str>,
        signature: [u8; 64],
        epoch: Cow<'a, str>,
        acked_seq: u64,
        next_seq: u64,
    },
    /// An edge hands an envelope to the hub. If `after` is set, the hub accepts the envelope only if it has accepted
    /// the event with that id from the same edge, so that a pipelined envelope cannot overtake one that must be
    /// retried.
    Submit {
        id: Cow<'a, str>,
        after: Option<Uuid>,
        envelope: &'a str,
    },
    /// The hub's answer to the `Submit` with this `id`: the envelope is stored durably.
    SubmitAck {
        id: Cow<'a, str>,
        event_id: Cow<'a, str>,
        duplicate: bool,
    },
    /// The hub's answer to the `Submit` with this `id`: the envelope was refused.
    SubmitErr {
        id: Cow<'a, str>,
        event_id: Option<Cow<'a, str>>,
        code: Cow<'a, str>,
        retryable: bool,
        retry_after_ms: Option<u64>,
    },
    /// The hub sends an edge the next envelope from the edge's outbox, the queue that the hub keeps for it.
    Deliver {
        epoch: Cow<'a, str>,
        seq: u64,
        envelope: &'a str,
    },
    /// An edge acknowledges all deliveries up to the sequence number `up_to`. `rejected` lists those that it refused,
    /// each with its sequence number and error code.
    DeliverAck {
        epoch: Cow<'a, str>,
        up_to: u64,
        rejected: Vec<(u64, Cow<'a, str>)>,
    },
    /// A liveness probe.
    Ping { n: Value<'a> },
    /// Echoes a ping.
    Pong { n: Value<'a> },
    /// Reports an error. If it is fatal, the connection is closed next.
    Error { code: Cow<'a, str>, fatal: bool },
    /// Announces that the sender will close the connection cleanly.
    Bye { reason: Cow<'a, str> },
    /// A frame of a type that this version does not know.
    Unknown,
}

fn text(text: &str) -> Value<'_> {
    text.into()
}

/// Reads a member that holds exactly `N` bytes in hex.
fn binary<const N: usize>(frame: &Value, key: &str) -> Option<[u8; N]> {
    unhex(frame.string(key)?.as_bytes())
}

impl<'a> Frame<'a> {
    /// An `error` frame. Every code but [`Code::UnknownFrame`] is fatal.
    pub fn error(code: Code) -> Self {
        Self::Error {
            code: code.as_str().into(),
            fatal: code != Code::UnknownFrame,
        }
    }

    /// Reads a frame. An envelope in it is only checked for JSON syntax.
    ///
    /// # Errors
    /// See [`FrameError`].
    pub fn parse(bytes: &'a [u8]) -> Result<Self, FrameError> {
        let text = str::from_utf8(bytes).map_err(|_| FrameError::Syntax)?;
        let Some(value @ Value::Object(_)) = json::parse_except(text, "envelope") else {
            return Err(FrameError::Syntax);
        };
        Self::from_object(&value).ok_or(FrameError::Field)
    }

    /// Reads the frame that the object `f` holds. Returns `None` if a required field is missing or invalid.
    fn from_object(f: &Value<'a>) -> Option<Self> {
        let flag = |key| f.get(key) == Some(&Value::Bool(true));
        let n = || f.get("n").cloned().unwrap_or(Value::Null);

        Some(match &*f.string("type").unwrap_or_default() {
            "hub_hello" | "edge_hello" if f.unsigned("v") != Some(1) => return None,
            "hub_hello" => {
                let limit = |key| f.get("limits")?.unsigned(key).filter(|n| *n > 0);
                Self::HubHello {
                    hub_edge: f.string("hub_edge")?,
                    hub_nonce: binary(f, "hub_nonce")?,
                    limits: Limits {
                        max_envelope_bytes: limit("max_envelope_bytes")?,
                        max_frame_bytes: limit("max_frame_bytes")?,
                        submit_window: limit("submit_window")?,
                        deliver_window: limit("deliver_window")?,
                    },
                }
            }
            "edge_hello" => Self::EdgeHello {
                edge_id: f.string("edge_id")?,
                edge_nonce: binary(f, "edge_nonce")?,
                signature: binary(f, "signature")?,
                cursor: match f.get("cursor")? {
                    Value::Null => None,
                    cursor => Some(Cursor {
                        epoch: cursor.string("epoch")?.into(),
                        seq: cursor.unsigned("seq")?,
                    }),
                },
            },
            "welcome" => Self::Welcome {
                session_id: f.string("session_id")?,
                signature: binary(f, "signature")?,
                epoch: f.get("outbox")?.string("epoch")?,
                acked_seq: f.get("outbox")?.unsigned("acked_seq")?,
                next_seq: f.get("outbox")?.unsigned("next_seq")?,
            },
            "submit" => Self::Submit {
                id: f
                    .string("id")
                    .filter(|id| (1..=ID_CHARS_MAX).contains(&id.chars().count()))?,
                after: f.string("after").and_then(|id| Uuid::parse(&id)),
                envelope: f.raw("envelope")?,
            },
            "submit_ack" => Self::SubmitAck {
                id: f.string("id")?,
                event_id: f.string("event_id")?,
                duplicate: f.string("status")? == "duplicate",
            },
            "submit_err" => Self::SubmitErr {
                id: f.string("id")?,
                event_id: f.string("event_id"),
                code: f.string("code")?,
                retryable: flag("retryable"),
                retry_after_ms: f.unsigned("retry_after_ms"),
            },
            "deliver" => Self::Deliver {
                epoch: f.string("epoch")?,
                seq: f.unsigned("seq")?,
                envelope: f.raw("envelope")?,
            },
            "deliver_ack" => {
                let rejected = f
                    .get("rejected")
                    .and_then(Value::as_array)
                    .unwrap_or_default()
                    .iter();
                Self::DeliverAck {
                    epoch: f.string("epoch")?,
                    up_to: f.unsigned("up_to")?,
                    rejected: rejected
                        .filter_map(|r| r.unsigned("seq").zip(r.string("code")))
                        .collect(),
                }
            }
            "ping" => Self::Ping { n: n() },
            "pong" => Self::Pong { n: n() },
            "error" => Self::Error {
                code: f.string("code").unwrap_or_default(),
                fatal: flag("fatal"),
            },
            "bye" => Self::Bye {
                reason: f.string("reason").unwrap_or_default(),
            },
            _ => Self::Unknown,
        })
    }

    /// Appends the frame's JSON text.
    pub fn write(&self, out: &mut String) {
        // Writes one frame: its type, its required fields, and those optional fields that have a value.
        let mut put = |kind: &str, required: &[(&str, Value)], optional: &[(&str, Option<Value>)]| {
            let kind = [("type", text(kind))];
            let required = kind.iter().chain(required).map(|(key, value)| (*key, value));
            let optional = optional
                .iter()
                .filter_map(|(key, value)| Some((*key, value.as_ref()?)));
            json::write_object(required.chain(optional), out);
        };
        let number = |n: &u64| Value::from(*n);

        match self {
            Self::HubHello {
                hub_edge,
                hub_nonce,
                limits,
            } => {
                let limits = Value::object([
                    ("max_envelope_bytes", limits.max_envelope_bytes.into()),
                    ("max_frame_bytes", limits.max_frame_bytes.into()),
                    ("submit_window", limits.submit_window.into()),
                    ("deliver_window", limits.deliver_window.into()),
                ]);
                let fields = [
                    ("v", 1.into()),
                    ("hub_edge", text(hub_edge)),
                    ("hub_nonce", hex(hub_nonce).into()),
                    ("limits", limits),
                ];
                put("hub_hello", &fields, &[]);
            }
            Self::EdgeHello {
                edge_id,
                edge_nonce,
                signature,
                cursor,
            } => {
                let fields = [
                    ("v", 1.into()),
                    ("edge_id", text(edge_id)),
                    ("edge_nonce", hex(edge_nonce).into()),
                    ("signature", hex(signature).into()),
                    ("cursor", cursor.as_ref().map_or(Value::Null, Value::from)),
                ];
                put("edge_hello", &fields, &[]);
            }
            Self::Welcome {
                session_id,
                signature,
                epoch,
                acked_seq,
                next_seq,
            } => {
                let outbox = Value::object([
                    ("epoch", text(epoch)),
                    ("acked_seq", number(acked_seq)),
                    ("next_seq", number(next_seq)),
                ]);
                let fields = [
                    ("session_id", text(session_id)),
                    ("signature", hex(signature).into()),
                    ("outbox", outbox),
                ];
                put("welcome", &fields, &[]);
            }
            Self::Submit { id, after, envelope } => {
                let after = [("after", after.map(|id| id.to_string().into()))];
                put(
                    "submit",
                    &[("id", text(id)), ("envelope", Value::Raw(envelope))],
                    &after,
                );
            }
            Self::SubmitAck {
                id,
                event_id,
                duplicate,
            } => {
                let status = text(if *duplicate { "duplicate" } else { "accepted" });
                let fields = [("id", text(id)), ("event_id", text(event_id)), ("status", status)];
                put("submit_ack", &fields, &[]);
            }
            Self::SubmitErr {
                id,
                event_id,
                code,
                retryable,
                retry_after_ms,
            } => {
                let fields = [
                    ("id", text(id)),
                    ("code", text(code)),
                    ("retryable", (*retryable).into()),
                ];
                let optional = [
                    ("event_id", event_id.as_deref().map(text)),
                    ("retry_after_ms", retry_after_ms.map(Value::from)),
                ];
                put("submit_err", &fields, &optional);
            }
            Self::Deliver { epoch, seq, envelope } => {
                let fields = [
                    ("epoch", text(epoch)),
                    ("seq", number(seq)),
                    ("envelope", Value::Raw(envelope)),
                ];
                put("deliver", &fields, &[]);
            }
            Self::DeliverAck {
                epoch,
                up_to,
                rejected,
            } => {
                let list = rejected
                    .iter()
                    .map(|(seq, code)| Value::object([("seq", (*seq).into()), ("code", text(code))]));
                let optional = [("rejected", (!rejected.is_empty()).then(|| list.collect()))];
                put(
                    "deliver_ack",
                    &[("epoch", text(epoch)), ("up_to", number(up_to))],
                    &optional,
                );
            }
            Self::Ping { n } => put("ping", &[("n", n.clone())], &[]),
            Self::Pong { n } => put("pong", &[("n", n.clone())], &[]),
            Self::Error { code, fatal } => {
                put("error", &[("code", text(code)), ("fatal", (*fatal).into())], &[])
            }
            Self::Bye { reason } => put("bye", &[("reason", text(reason))], &[]),
            Self::Unknown => put("unknown", &[], &[]),
        }
    }
}

impl fmt::Display for Frame<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}
