//! The control records of a namespace, as CBOR arrays in the main partition of the realm `skald:<hex id>`.
//!
//! | Key | Value |
//! | --- | --- |
//! | `h` | [`Header`] |
//! | `m` + Ed25519 key | [`Membership`] |
//! | `p` + queue key | one zero byte: the queue has lost its member and must be purged |

use drover_storage::RealmId;
use drover_storage::control::Write;
use drover_wire::hex;
use drover_wire::id::PublicKey;
use drover_wire::skald::NamespaceId;
use minicbor::{Decode, Encode};

pub(super) const REALM_PREFIX: &str = "skald:";

/// The key of a queue's stream. It is random and new with each pairing, so the one commit that changes a member's
/// record also gives the member an empty queue, atomically.
pub(super) type QueueKey = [u8; 32];

pub(super) fn realm_of(namespace: &NamespaceId) -> RealmId {
    RealmId(format!("{REALM_PREFIX}{}", hex::encode(&namespace.0)).into())
}

/// The namespace whose realm this is.
pub fn namespace_of(realm: &RealmId) -> Option<NamespaceId> {
    hex::decode(realm.0.strip_prefix(REALM_PREFIX)?)?
        .try_into()
        .ok()
        .map(NamespaceId)
}

/// The key of the record that exists for as long as its namespace does.
pub const HEADER_KEY: &[u8] = b"h";

/// Whether the realm is a namespace.
pub fn is_namespace(realm: &RealmId) -> bool {
    namespace_of(realm).is_some()
}

/// If `key` and `value` are a member's control record, returns the key of the stream that holds the member's queue.
pub fn queue_of(key: &[u8], value: &[u8]) -> Option<[u8; 32]> {
    match Change::decode(key, value)? {
        Change::Member(_, member) => Some(member?.queue),
        _ => None,
    }
}

/// Returns the write that sets or clears a queue's purge mark. A marked queue is emptied when its namespace is next
/// loaded.
pub fn purge_mark(queue: [u8; 32], is_set: bool) -> Write {
    let change = if is_set {
        Change::SetPurgeMark(queue)
    } else {
        Change::ClearPurgeMark(queue)
    };
    change.encode()
}

/// The record that exists for as long as its namespace does.
#[derive(Clone, Copy, PartialEq, Encode, Decode)]
pub(super) struct Header {
    #[n(0)]
    pub(super) created_ms: u64,
    /// When the last connection ended. `None` while one is open, so a crash never makes a namespace look idle.
    #[n(1)]
    pub(super) idle_since_ms: Option<u64>,
    #[n(2)]
    pub(super) window: Option<PairingWindow>,
}

#[derive(Clone, Copy, PartialEq, Encode, Decode)]
pub(super) struct PairingWindow {
    /// BLAKE3 of the token: a copy of the store cannot be used to pair.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(super) token_hash: [u8; 32],
    #[n(1)]
    pub(super) expires_ms: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Encode, Decode)]
#[cbor(index_only)]
pub(super) enum MemberKind {
    #[n(0)]
    #[default]
    Pending,
    #[n(1)]
    Authorized,
    #[n(2)]
    Agent,
}

/// The agent or a paired device. An agent's device fields are zero or empty.
#[derive(Clone, Default, PartialEq, Encode, Decode)]
pub(super) struct Membership {
    #[n(0)]
    pub(super) kind: MemberKind,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub(super) queue: QueueKey,
    /// The time of the device's last login, to within an hour, or of its pairing until it has logged in.
    #[n(2)]
    pub(super) seen_ms: u64,
    #[cbor(n(3), with = "minicbor::bytes")]
    pub(super) x25519: [u8; 32],
    #[n(4)]
    pub(super) platform: i32,
    #[n(5)]
    pub(super) push_token: String,
}

/// One record written or, with `None` or `false`, deleted.
pub(super) enum Change {
    Header(Option<Header>),
    Member(PublicKey, Option<Membership>),
    SetPurgeMark(QueueKey),
    ClearPurgeMark(QueueKey),
}

impl Change {
    pub(super) fn encode(&self) -> Write {
        let (tag, name, value): (u8, &[u8], _) = match self {
            Self::Header(header) => (b'h', &[], header.map(minicbor::to_vec)),
            Self::Member(key, member) => (b'm', &key.0, member.as_ref().map(minicbor::to_vec)),
            Self::SetPurgeMark(queue) => (b'p', queue, Some(minicbor::to_vec(0))),
            Self::ClearPurgeMark(queue) => (b'p', queue, None),
        };
        Write {
            key: [&[tag], name].concat(),
            value: value.map(|value| value.expect("writing to a vector").into()),
        }
    }

    /// The change that wrote this record; `None` if it is damaged.
    pub(super) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        Some(match key {
            b"h" => Self::Header(Some(minicbor::decode(value).ok()?)),
            [b'm', key @ ..] => {
                Self::Member(PublicKey::from_slice(key)?, Some(minicbor::decode(value).ok()?))
            }
            [b'p', queue @ ..] => Self::SetPurgeMark(queue.try_into().ok()?),
            _ => return None,
        })
    }
}
