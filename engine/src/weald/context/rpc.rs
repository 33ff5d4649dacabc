//! The requests that one node makes of another, and their replies. Fields and variants keep their numbers in all releases.

use super::origin::{ControlResponse, ResponseBody};
use crate::core::{Cause, codec};
use crate::weald::limits::GROUPS_PER_CONNECTION;
use crate::weald::realm::meter::Totals;
use crate::weald::realm::sweep::Depth;
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_wire::id::GroupId;
use drover_wire::weald::error::{Code, Detail};
use minicbor::bytes::{ByteArray, ByteSlice};
use minicbor::{Decode, Encode};

/// The most bytes in a request to another node, or in its reply. The largest request carries a JOIN's body, which is
/// one client message, and the largest reply carries an invite's bundles.
pub(crate) const RPC_BYTES_MAX: usize = 8 << 20;

/// The longest realm id or source address that another node may name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1024;

/// A request to another node.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Rpc<'a> {
    /// Whether the realm admits the device. Answered by `VerdictReply`.
    #[n(0)]
    Admission {
        #[b(0)]
        realm: &'a str,
        #[n(1)]
        device: ByteArray<32>,
    },
    /// A client's JOIN, for the node that serves the realm. `source` is the client's address. Answered by
    /// `ControlReply`.
    #[n(1)]
    Join {
        #[b(0)]
        realm: &'a str,
        #[b(1)]
        source: &'a str,
        #[b(2)]
        body: &'a ByteSlice,
    },
    /// A client's ACCESS with an empty body, which asks for the state of the realm's access set. Answered by
    /// `ControlReply`.
    #[n(2)]
    Query {
        #[b(0)]
        realm: &'a str,
    },
    /// A client's ACCESS that publishes an access set. `groups` holds the ids that it named in CONNECT, back to back.
    /// Answered by `ControlReply`.
    #[n(3)]
    Publish {
        #[b(0)]
        realm: &'a str,
        #[b(1)]
        body: &'a ByteSlice,
        #[b(2)]
        groups: &'a ByteSlice,
    },
    /// Asks which of the receiving node's workspaces the device is founding, that is, joining as its first member.
    /// Answered by `FoundingReply`.
    #[n(4)]
    Founding {
        #[n(0)]
        device: ByteArray<32>,
    },
    /// Asks the realm's new owner to send push notifications to the devices that are not connected. The former owner
    /// sends this if it stopped serving the realm while the record that they are about was being committed.
    #[n(5)]
    Wake {
        #[b(0)]
        realm: &'a str,
        /// The kind of event that the wake is for, as returned by `Category::bit`.
        #[n(1)]
        category: u8,
    },
    /// Usage for the realm's owner to add to its totals, such as what the former owner had counted and not saved when
    /// it stopped serving the realm.
    #[n(6)]
    Used {
        #[b(0)]
        realm: &'a str,
        #[n(1)]
        totals: Totals,
    },
    /// The node that leads a collector pass asks the realm's owner to delete its expired records and media. The reply
    /// tells how far that sweep has come.
    #[n(16)]
    Sweep {
        #[b(0)]
        realm: &'a str,
        #[n(1)]
        depth: Depth,
    },
    /// Announces a collector pass that lists the object store, and asks for the restore marker. After a restore, the
    /// store may lack the records of media objects that are in use. The marker counts how many more passes must keep
    /// such objects. The receiving node decrements it, and replies whether it was set.
    #[n(17)]
    SpendRestoreMarker,
    /// The node that led a collector pass over all workspaces reports that the pass has ended.
    #[n(18)]
    PassEnded,
}

/// The ids of the groups that a connection has named, back to back.
pub(crate) fn encode_groups(groups: &[GroupId]) -> Vec<u8> {
    groups.iter().flat_map(|group| group.0).collect()
}

/// The inverse of [`encode_groups`]. Returns `None` for a partial id, or for more groups than a connection may name.
pub(crate) fn decode_groups(bytes: &[u8]) -> Option<Box<[GroupId]>> {
    let ids = bytes.chunks(GroupId::LEN);
    if ids.len() > GROUPS_PER_CONNECTION {
        return None;
    }
    ids.map(GroupId::from_slice).collect()
}

/// A [`ControlResponse`] as it travels between nodes.
#[derive(Encode, Decode)]
enum ControlReply<'a> {
    /// The body of a JOIN's answer. If the request was declined with an empty answer, the second field names the cause.
    #[n(0)]
    Join(#[b(0)] &'a ByteSlice, #[b(1)] Option<&'a str>),
    #[n(1)]
    Access(#[b(0)] &'a ByteSlice),
    /// The request was refused. The detail of a refusal of JOIN or ACCESS can only be a number or a hash, so other
    /// kinds of detail have no field here.
    #[n(2)]
    Refused {
        #[b(0)]
        class: &'a str,
        #[b(1)]
        code: &'a str,
        #[n(2)]
        retry_after_s: u32,
        #[n(3)]
        number: Option<u64>,
        #[n(4)]
        hash: Option<ByteArray<32>>,
        /// The name of the cause. Release 0.2 sends none.
        #[b(5)]
        cause: Option<&'a str>,
    },
}

pub(crate) fn encode_response(response: &ControlResponse) -> Bytes {
    codec::encode(&match response {
        Ok(ResponseBody::Join(body)) => ControlReply::Join(body[..].into(), None),
        Ok(ResponseBody::EmptyJoin(body, cause)) => ControlReply::Join(body[..].into(), Some(cause.name())),
        Ok(ResponseBody::Access(body)) => ControlReply::Access(body[..].into()),
        Err(refusal) => {
            let (number, hash) = match refusal.detail {
                Detail::Number(number) => (Some(number), None),
                Detail::Hash(hash) => (None, Some(hash.into())),
                _ => (None, None),
            };
            ControlReply::Refused {
                class: refusal.code.class().as_str(),
                code: refusal.code.as_str(),
                retry_after_s: refusal.retry_after_s,
                number,
                hash,
                cause: Some(refusal.cause.name()),
            }
        }
    })
}

pub(crate) fn decode_response(reply: &[u8]) -> Option<ControlResponse> {
    Some(match codec::decode(reply, RPC_BYTES_MAX)? {
        ControlReply::Join(body, None) => Ok(ResponseBody::Join(body.to_vec())),
        ControlReply::Join(body, cause) => Ok(ResponseBody::EmptyJoin(body.to_vec(), owners_cause(cause))),
        ControlReply::Access(body) => Ok(ResponseBody::Access(body.to_vec())),
        ControlReply::Refused {
            class,
            code,
            retry_after_s,
            number,
            hash,
            cause,
        } => {
            let hash = hash.map(|hash| Detail::Hash(*hash));
            let code = Code::lookup(class.as_bytes(), code.as_bytes())?;
            let detail = number.map(Detail::Number).or(hash).unwrap_or_default();
            Err(Refusal::plain(code, owners_cause(cause))
                .after(retry_after_s)
                .with(detail))
        }
    })
}

/// Turns the name of a cause, as another node has sent it, into a `Cause`. That node may run a release that has other
/// causes or sends none, so an unknown or missing name becomes `Cause::RefusedByOwner`.
pub(crate) fn owners_cause(name: Option<&str>) -> Cause {
    name.and_then(Cause::named).unwrap_or(Cause::RefusedByOwner)
}
