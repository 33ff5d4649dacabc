//! Control requests, which read or change a realm's control records. The session has checked each against its connection.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `publish` | ACCESS: state queries and new access sets |
//! | `join` | JOIN: dispatch and seat reservation |
//! | `seats` | JOIN: commit and park |
//! | `bundles` | JOIN: reading an invite's record and bundles |
//! | `invites` | INVITE: answers and listing |
//! | `create_invite` | INVITE: create |
//! | `refresh_bundle` | INVITE: refresh |
//! | `revoke_invite` | INVITE: revoke |
//! | `orphaned_invites` | INVITE: revoke those of former authorizers |
//! | `keys` | KEYS: key packages |
//! | `wake` | WAKE: push registrations |
//! | `wrap` | WRAP: recovery secrets |

pub(crate) mod bundles;
pub(crate) mod create_invite;
pub(crate) mod invites;
pub(crate) mod join;
pub(crate) mod keys;
pub(crate) mod orphaned_invites;
pub(crate) mod publish;
pub(crate) mod refresh_bundle;
pub(crate) mod revoke_invite;
mod seats;
pub(crate) mod wake;
pub(crate) mod wrap;

use crate::core::budget::Sliding;
use crate::core::outbox::Outbound;
use crate::core::{Cause, ConnId, ConnPhase};
use crate::weald::connection::FetchedPackages;
use crate::weald::context::origin::{ControlResponse, Origin, ResponseBody};
use crate::weald::context::{Context, Part};
use crate::weald::ids::RealmIdx;
use crate::weald::limits::{WAKE_REGISTRATIONS, WAKE_WINDOW_MS};
use crate::weald::realm::Realm;
use crate::weald::realm::code::CodeCheck;
use crate::weald::realm::tenant_policy::Intent;
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_wire::id::{EntryHash, GroupId};
use drover_wire::weald::error::Code;
use drover_wire::weald::join as wire_join;
use hashbrown::HashMap;
use join::{CodeAttempt, serve_join};
use keys::TakenPackages;
use publish::enqueue_publication;
use std::sync::Arc;

/// A connection's request to a realm that may be on another shard.
#[derive(Debug)]
pub(crate) enum Request {
    /// A well-formed JOIN body and the client's source address.
    Join { source: Box<str>, body: Bytes },
    /// An ACCESS state query.
    Query,
    /// A well-formed ACCESS publication and the groups that the client named in CONNECT.
    Publish { body: Bytes, groups: Box<[GroupId]> },
}

impl Request {
    /// The connection phase under which a failure of the request is counted.
    pub(crate) fn phase(&self) -> ConnPhase {
        match self {
            Self::Join { .. } => ConnPhase::Join,
            Self::Query | Self::Publish { .. } => ConnPhase::Session,
        }
    }
}

/// The response when the embedded store cannot load the realm. A JOIN that asks for an invite's record gets an empty
/// record, as for an unknown invite. Any other request gets a retryable error.
pub(super) fn load_failure_response(request: &Request) -> ControlResponse {
    if let Request::Join { body, .. } = request
        && let Some(wire_join::Request::Record { .. }) = wire_join::Request::decode(body)
    {
        let empty = wire_join::Response::Record { record: &[] }.encode();
        return Ok(ResponseBody::EmptyJoin(empty, Cause::StoreUnavailable));
    }
    Err(Refusal::STORE_UNAVAILABLE)
}

/// Handles a request once its realm is loaded.
pub(crate) fn serve_request(realm: &Realm, origin: Origin, request: Request, cx: &mut Context<'_, Control>) {
    let intent = match &request {
        // A publication does not count as a write here, because a read-only workspace may still publish a set that
        // removes devices. That is checked once the set has been validated.
        Request::Query | Request::Publish { .. } => Intent::Read,
        Request::Join { body, .. } => match wire_join::Request::decode(body) {
            Some(request) if join::writes(&request) => Intent::Write,
            _ => Intent::Read,
        },
    };
    if let Some(refusal) = realm.tenant_policy.state.refusal(intent) {
        cx.respond(origin, Err(refusal));
        return;
    }

    match request {
        Request::Query => cx.respond(origin, Ok(ResponseBody::Access(publish::state(realm)))),
        Request::Publish { body, groups } => enqueue_publication(realm, origin, body, groups, cx),
        Request::Join { source, body } => serve_join(realm, origin, &source, &body, cx),
    }
}

/// The error for a JOIN that is malformed or that the invite does not allow. The client gets one code whatever the cause.
pub(crate) const fn join_refused(cause: Cause) -> Refusal {
    Refusal::plain(Code::SeatsExhausted, cause)
}

/// Rate limiter for one device's registrations in the last hour.
type RegistrationRate = Sliding<WAKE_REGISTRATIONS, WAKE_WINDOW_MS>;

/// The state that the handlers of control requests keep on a shard, outside the realms.
#[derive(Default)]
pub(crate) struct Control {
    pub(crate) taken: TakenPackages,
    /// Rate limits on wake registrations, by device. Reconnecting does not reset them.
    registered: HashMap<EntryHash, RegistrationRate>,
}

/// What the handlers of control requests ask the other parts of Weald to do.
pub(crate) enum Notice {
    /// Close this connection, because a request from the given origin has removed its device or revoked its invite.
    Evict(ConnId, Origin),
    /// The answer to a KEYS fetch. Its packages are deleted from the store once it reaches the outbox.
    Packages(ConnId, Outbound, Arc<FetchedPackages>),
    /// The store could not read these key packages. Put their ids back on their device's list, so that they can be
    /// fetched again.
    Unread(Arc<FetchedPackages>),
    /// A one-time code is to be hashed, off the shard.
    CheckCode(RealmIdx, CodeAttempt, CodeCheck),
}

impl Part for Control {
    type Notice = Notice;
    type Reads = ();
}

impl Control {
    /// Counts a wake registration. Returns whether it is within the device's limit.
    pub(crate) fn charge_registration(&mut self, entry: EntryHash, mono: MonoTime) -> bool {
        self.registered.entry(entry).or_default().charge(mono)
    }

    /// Drops the rate limiters of devices whose last wake registration was at least an hour ago.
    pub(crate) fn sweep_registered(&mut self, mono: MonoTime) {
        self.registered.retain(|_, registered| !registered.is_idle(mono));
    }
}
