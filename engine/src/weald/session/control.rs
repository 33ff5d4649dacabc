//! Checks the frames that are control requests against their session, and hands them to [`control`](crate::weald::control).
//! JOIN and ACCESS may be for a realm on another shard or node, so they and their responses can travel as engine messages
//! or as RPCs.

use super::incoming::{Incoming, Unserved};
use super::lookup::uncached;
use crate::core::event::ConnId;
use crate::core::outbox::Outbound;
use crate::core::{Cause, Effects, EngineMessage, Now, RefusedRequest, shard_of};
use crate::weald::connection::{FetchedPackages, Gate, Queued, Waiting};
use crate::weald::context::Operation;
use crate::weald::context::origin::cause_of;
use crate::weald::context::origin::{ControlResponse, Origin, ResponseBody};
use crate::weald::context::rpc::encode_response;
use crate::weald::control::join::writes;
use crate::weald::control::keys::{self, Fetch, Publish, Restore};
use crate::weald::control::wake::WakeOp;
use crate::weald::control::wrap::WrapRequest;
use crate::weald::control::{Control, Request, join_refused};
use crate::weald::ids::RealmIdx;
use crate::weald::limits::{WAKE_EXPIRY_AHEAD_MS, WAKE_REGISTRATIONS, WAKE_WINDOW_MS};
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{StoredWrap, WakeRow};
use crate::weald::realm::tables::GroupTable;
use crate::weald::refusal::{FrameTag, Refusal};
use crate::weald::{Posted, Waiter, Weald, message};
use drover_media::time::WallTime;
use drover_storage::RealmId;
use drover_wire::id::{PublicKey, Token};
use drover_wire::weald::access::AccessSet;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Keys};
use drover_wire::weald::join::Response;
use drover_wire::weald::wrap::Wrap;
use drover_wire::weald::{frame, join};
use std::sync::Arc;

/// The error for an ACCESS from a connection that is bound to no workspace, when neither its groups nor its device key
/// identify one.
const NO_WORKSPACE_FOUND: Refusal = Refusal::plain(Code::GroupUnknown, Cause::NoWorkspaceForGroups);

/// What the router is to do once a control frame, such as ACCESS, JOIN or KEYS, has passed its checks.
pub(super) enum Next {
    /// A reply that does not depend on the realm.
    Reply(Outbound),
    /// An answer that is known without queueing an operation. It is sent with `Weald::answered`, as an operation's
    /// answer is, which also resumes the connection.
    Answer(Outbound),
    /// An answer that turns the request down without being an ERROR, such as the empty list of bundles for an unknown
    /// invite, and the refusal to report to the operator.
    Declined(Outbound, RefusedRequest),
    /// An operation in the connection's own realm.
    Operation(RealmIdx, Box<dyn Operation<Part = Control>>),
    /// A request to a realm on any shard or node.
    Request(RealmId, Request),
    /// A request to the workspace that this device is founding (joining as its first member). The router must first
    /// search for that workspace.
    FindFounding(PublicKey, Request),
}

impl Weald {
    /// Carries out what the handler of a control frame has returned.
    pub(super) fn follow_up(&mut self, conn: ConnId, next: Next, fx: &mut dyn Effects) {
        match next {
            Next::Reply(out) => self.reply(conn, out, fx),
            Next::Answer(out) => self.answered(conn, out, fx),
            Next::Declined(out, request) => self.declined(conn, out, request, fx),
            Next::Operation(realm_idx, op) => self.begin_operation(conn, realm_idx, op, fx),
            Next::Request(realm, request) => self.request(conn, &realm, request, fx),
            Next::FindFounding(founder, request) => {
                if let Some(session) = self.sessions.get_mut(conn) {
                    session.waiting = Waiting::Working;
                }
                self.find_founding(conn, founder, fx, move |weald, realm, fx| {
                    match realm.and_then(|realm| realm.ok_or(NO_WORKSPACE_FOUND)) {
                        Ok(realm) => weald.request(conn, &realm, request, fx),
                        Err(refusal) => weald.answered_refusal(conn, refusal, fx),
                    }
                });
            }
        }
    }

    /// Sends an answer that turns a request down without being an ERROR, such as the empty list of bundles for an
    /// unknown invite. The operator still sees it as a refused request, with its cause.
    pub(super) fn declined(
        &mut self,
        conn: ConnId,
        out: Outbound,
        request: RefusedRequest,
        fx: &mut dyn Effects,
    ) {
        self.sessions.report(conn, request, fx);
        self.answered(conn, out, fx);
    }

    /// Routes a request to the realm's shard. The connection's next frame is not handled until the response arrives.
    pub(crate) fn request(&mut self, conn: ConnId, realm: &RealmId, request: Request, fx: &mut dyn Effects) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.waiting = Waiting::Working;
            session.awaited_realm = Some(realm.clone());
        }

        let origin = self.env.origin(conn);
        let shard = shard_of(realm, self.env.config.shards);
        if self.env.is_elsewhere(realm) {
            self.pending.call_control(conn, realm, &request, fx);
        } else if shard == self.env.shard {
            self.when_loaded(realm, Waiter::Remote { origin, request }, fx);
        } else {
            fx.post(
                shard,
                EngineMessage::from(Posted::Remote {
                    origin,
                    realm: realm.clone(),
                    request,
                }),
            );
        }
    }

    /// Routes a response back to the node or shard that its request came from.
    pub(crate) fn send_response(&mut self, origin: Origin, answer: ControlResponse, fx: &mut dyn Effects) {
        if let Some(caller) = origin.caller() {
            if let Some((realm, phase)) = self.sessions.calls_in_flight.remove(&caller)
                && let Some(cause) = cause_of(&answer)
            {
                fx.refused_elsewhere(&realm, phase, cause);
            }
            fx.reply(caller, encode_response(&answer));
        } else if origin.shard == self.env.shard {
            self.receive_response(origin.conn, answer, fx);
        } else {
            fx.post(
                origin.shard,
                EngineMessage::from(Posted::Response {
                    conn: origin.conn,
                    answer,
                }),
            );
        }
    }

    /// Answers a connection's JOIN or ACCESS with the response of the realm.
    pub(crate) fn receive_response(&mut self, conn: ConnId, answer: ControlResponse, fx: &mut dyn Effects) {
        if cause_of(&answer).is_none()
            && let Some(session) = self.sessions.get_mut(conn)
        {
            session.awaited_realm = None;
        }

        match answer {
            Ok(ResponseBody::EmptyJoin(body, cause)) => {
                let out = message::frame(&Frame::Join { body: &body });
                self.declined(conn, out, FrameTag::JOIN.declined(cause), fx)
            }
            Ok(ResponseBody::Join(body)) => {
                self.answered(conn, message::frame(&Frame::Join { body: &body }), fx)
            }
            Ok(ResponseBody::Access(body)) => {
                self.answered(conn, message::frame(&Frame::Access { body: &body }), fx)
            }
            Err(refusal) => self.answered_refusal(conn, refusal, fx),
        }
    }

    /// Queues the answer to a KEYS fetch. The fetched packages are deleted from the store once the answer reaches the
    /// outbox.
    pub(crate) fn queue_bundles(
        &mut self,
        conn: ConnId,
        out: Outbound,
        taken: Arc<FetchedPackages>,
        fx: &mut dyn Effects,
    ) {
        let Some(session) = self.sessions.get_mut(conn) else {
            self.put_back(taken, fx);
            return;
        };
        session.waiting = Waiting::No;
        session.replies.push(Queued::Bundles { out, taken });
        self.flush_replies(conn, fx);
    }

    /// Puts fetched key packages back into their device's stock, because they could not be read or their frame could
    /// not be queued.
    pub(crate) fn put_back(&mut self, taken: Arc<FetchedPackages>, fx: &mut dyn Effects) {
        let realm_idx = taken.realm;
        // A fetch takes packages off their device's list before it deletes their records. If another node has owned the
        // realm since the fetch, it may have deleted those records as unreferenced, so the packages are not put back.
        if taken.generation == self.loads.generation(realm_idx) {
            self.enqueue(realm_idx, Box::new(Restore(taken)), fx);
        }
    }
}

/// Handles ACCESS. An empty body is a state query, and any other publishes an access set.
pub(super) fn access(incoming: &Incoming<'_>, body: &[u8]) -> Result<Next, Unserved> {
    let set = if body.is_empty() {
        None
    } else {
        Some(AccessSet::decode(body).map_err(|code| Refusal::of(code, Cause::AccessSetMalformed))?)
    };
    let groups = incoming.session.named.clone();
    // The device that may be founding a workspace is the connection's own for a query, and the set's only authorizer
    // for a publication. A set with several authorizers names no founder.
    let founder = match &set {
        None => incoming.session.device,
        Some(set) if set.authorizers.len() == 1 => set.authorizers.first().copied(),
        Some(_) => None,
    };

    // The request goes to the connection's own workspace. If there is none, it goes to the first workspace that owns a
    // group named in CONNECT, which is also the first that AUTH asks. Failing that, it goes to the workspace that
    // `founder` is founding.
    let target = match &incoming.realm {
        Some(realm) => Some(realm.id.clone()),
        None => {
            // In a cluster, the frame may have to wait here until the store has looked up the groups' owners.
            incoming.require_names(uncached(&groups, incoming.env))?;
            incoming.env.directory.owners(&groups).into_iter().next()
        }
    };

    let request = match set {
        None => Request::Query,
        Some(_) => Request::Publish {
            body: incoming.message.slice_ref(body),
            groups,
        },
    };
    Ok(match target {
        Some(target) => Next::Request(target, request),
        None => Next::FindFounding(founder.ok_or(NO_WORKSPACE_FOUND)?, request),
    })
}

/// Handles JOIN, which goes to the workspace that owns the invite's token.
pub(super) fn join(incoming: &mut Incoming<'_>, body: &[u8]) -> Result<Next, Unserved> {
    let request = join::Request::decode(body).ok_or(join_refused(Cause::JoinMalformed))?;
    // Checked before the token lookup, so the result does not reveal whether the token exists. The gate covers the
    // relay and the session's own workspace, if it has one, and not the token's.
    if writes(&request) {
        incoming.pass(&[Gate::Writable])?;
    }

    let token = match request {
        join::Request::Reserve { token, .. }
        | join::Request::Bundles { token, .. }
        | join::Request::Commit { token, .. }
        | join::Request::Record { token }
        | join::Request::Park { token, .. } => token,
    };
    let token = Token::from_slice(token);
    // In a cluster, the frame waits here until the store has looked up the token's owner.
    incoming.require_names(token.iter().map(token_key).collect())?;
    let Some(realm) = token.and_then(|token| incoming.lookups.token_owner(&token, incoming.env)) else {
        let cause = if token.is_some() {
            Cause::InviteUnknown
        } else {
            Cause::JoinMalformed
        };
        // An unknown token gets the same response as an expired or revoked one.
        let body = match request {
            join::Request::Bundles { .. } => Response::Bundles(Vec::new()).encode(),
            join::Request::Record { .. } => Response::Record { record: &[] }.encode(),
            _ => return Err(join_refused(cause).into()),
        };
        let out = message::frame(&Frame::Join { body: &body });
        return Ok(Next::Declined(out, FrameTag::JOIN.declined(cause)));
    };

    let source = incoming.session.peer.source.clone();
    let body = incoming.message.slice_ref(body);
    Ok(Next::Request(realm, Request::Join { source, body }))
}

/// Handles KEYS, which publishes or fetches key packages.
pub(super) fn keys(incoming: &Incoming<'_>, keys: &Keys<'_>) -> Result<Next, Unserved> {
    keys::check_count(keys)?;
    let session = &incoming.session;
    let origin = incoming.origin();
    let wall = incoming.env.now.wall;
    let (realm_idx, device) = session.realm.zip(session.device).ok_or(Refusal::NO_WORKSPACE)?;

    match keys {
        Keys::Publish { packages } => {
            let packages = packages.iter().map(|p| incoming.message.slice_ref(p)).collect();
            let publish = Publish::checked(origin, &device, packages)?;
            Ok(Next::Operation(realm_idx, Box::new(publish)))
        }
        Keys::Fetch { device, count } => {
            let realm = incoming.realm.as_deref().ok_or(Refusal::STORE_UNAVAILABLE)?;
            let fetch = Fetch::checked(origin, realm, device, usize::from(*count), wall)?;
            Ok(Next::Operation(realm_idx, Box::new(fetch)))
        }
        // The table of frames allowed in each session state has already rejected these.
        Keys::Published { .. } | Keys::Bundles { .. } | Keys::None => Err(Unserved::Ignored),
    }
}

/// Handles a WAKE frame. Runs the checks that do not depend on other registrations.
pub(super) fn wake(
    incoming: &mut Incoming<'_>,
    control: &mut Control,
    wake: &frame::Wake<'_>,
) -> Result<Next, Unserved> {
    let config = &incoming.env.config;
    let Now { mono, wall } = incoming.env.now;

    if let frame::Wake::Query = wake {
        let register_url = config.push.as_ref().map(|push| &*push.register_url);
        let capability = frame::Wake::Capability {
            enabled: register_url.is_some(),
            register_url: register_url.unwrap_or_default(),
        };
        return Ok(Next::Reply(message::frame(&Frame::Wake(capability))));
    }

    // A bad expiry makes the frame malformed, as a bad handle does, and gets the same code (docs/protocol/wake.md). It
    // is therefore refused whether or not push is on.
    if let frame::Wake::Register { expires_at_ms, .. } = wake
        && !(wall + 1..=wall + WAKE_EXPIRY_AHEAD_MS).contains(&WallTime::from_ms(*expires_at_ms))
    {
        return Err(Refusal::plain(Code::PushHandleMalformed, Cause::WakeExpiryInvalid).into());
    }
    if config.push.is_none() {
        return Err(Refusal::plain(Code::PushNotConfigured, Cause::PushOff).into());
    }
    let bound = incoming.session.realm.zip(incoming.session.entry);
    let (realm_idx, entry) = bound.ok_or(Refusal::NO_WORKSPACE)?;
    // `Granted` turns away an invited device whose temporary admission has ended.
    incoming.pass(&[Gate::Granted])?;

    let origin = incoming.origin();
    let op = match *wake {
        frame::Wake::Register {
            handle,
            categories,
            expires_at_ms,
        } => {
            if !control.charge_registration(entry, mono) {
                let limit = WAKE_REGISTRATIONS as u64;
                let retry_after_s = (WAKE_WINDOW_MS / 1000) as u32;
                return Err(
                    Refusal::number(Code::PushRegistrationRate, limit, Cause::WakeRegistrationRate)
                        .after(retry_after_s)
                        .into(),
                );
            }
            let row = WakeRow {
                handle,
                categories,
                expires_ms: expires_at_ms,
                updated_ms: wall.as_ms(),
            };
            WakeOp::Register { origin, entry, row }
        }
        frame::Wake::Clear => WakeOp::Clear { origin, entry },
        // Handled above, or rejected by the table of frames allowed in each session state.
        _ => return Err(Unserved::Ignored),
    };
    Ok(Next::Operation(realm_idx, Box::new(op)))
}

/// Handles WRAP, which stores a group's secret for recovery.
pub(super) fn wrap(incoming: &Incoming<'_>, groups: &mut GroupTable, body: &[u8]) -> Result<Next, Unserved> {
    let Wrap {
        group,
        epoch,
        tag,
        ct,
    } = Wrap::decode(body).map_err(Refusal::undecodable)?;
    let group_idx = incoming.authorize_or_wait(&group, groups)?;

    let wrap = StoredWrap {
        group: group.0,
        epoch,
        ct: ct.to_vec(),
        prior: None,
    };
    let wrap_request = WrapRequest {
        origin: incoming.origin(),
        group,
        tag,
        wrap,
    };
    Ok(Next::Operation(groups[group_idx].realm, Box::new(wrap_request)))
}
