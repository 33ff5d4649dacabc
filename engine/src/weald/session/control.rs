//! Checks the frames that are control requests against their session, and hands them to [`control`](crate::weald::control).
//! JOIN and ACCESS may be for a realm on another shard or node, so they and their responses can travel by mail or as calls.

use crate::core::effects::Effects;
use crate::core::event::ConnId;
use crate::core::outbox::Outbound;
use crate::core::{Mail, shard_of};
use crate::weald::connection::{Gate, Queued, Taken, Waiting};
use crate::weald::context::call::encode_response;
use crate::weald::context::origin::{ControlResponse, Origin, ResponseBody};
use crate::weald::control::join::writes;
use crate::weald::control::keys::{self, Fetch, Publish, Restore};
use crate::weald::control::wake::WakeOp;
use crate::weald::control::wrap::WrapRequest;
use crate::weald::control::{JOIN_REFUSED, Request};
use crate::weald::limits::{WAKE_EXPIRY_AHEAD_MS, WAKE_REGISTRATIONS, WAKE_WINDOW_MS};
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{StoredWrap, WakeRow};
use crate::weald::{Posted, Waiter, Weald, message};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_wire::id::Token;
use drover_wire::weald::access::AccessSet;
use drover_wire::weald::error::{Code, Refusal};
use drover_wire::weald::frame::{Frame, Keys};
use drover_wire::weald::join::Response;
use drover_wire::weald::wrap::Wrap;
use drover_wire::weald::{frame, join};
use std::sync::Arc;

impl Weald {
    /// Routes a request to the realm's shard. The connection's next frame is not handled until the response arrives.
    pub(crate) fn request(&mut self, conn: ConnId, realm: &RealmId, request: Request, fx: &mut dyn Effects) {
        if let Some(session) = self.session(conn) {
            session.waiting = Waiting::Working;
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
                Mail::from(Posted::Remote {
                    origin,
                    realm: realm.clone(),
                    request,
                }),
            );
        }
    }

    pub(crate) fn send_response(&mut self, origin: Origin, answer: ControlResponse, fx: &mut dyn Effects) {
        if let Some(caller) = origin.caller() {
            fx.reply(caller, encode_response(&answer));
        } else if origin.shard == self.env.shard {
            self.receive_response(origin.conn, answer, fx);
        } else {
            fx.post(
                origin.shard,
                Mail::from(Posted::Response {
                    conn: origin.conn,
                    answer,
                }),
            );
        }
    }

    pub(crate) fn receive_response(&mut self, conn: ConnId, answer: ControlResponse, fx: &mut dyn Effects) {
        match answer {
            Ok(ResponseBody::Join(body)) => {
                self.answered(conn, message::frame(&Frame::Join { body: &body }), fx)
            }
            Ok(ResponseBody::Access(body)) => {
                self.answered(conn, message::frame(&Frame::Access { body: &body }), fx)
            }
            Err(refusal) => self.answered_refusal(conn, refusal, fx),
        }
    }

    pub(crate) fn access(
        &mut self,
        conn: ConnId,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let set = if body.is_empty() {
            None
        } else {
            Some(AccessSet::decode(body)?)
        };
        let Some(session) = self.session(conn) else {
            return Ok(());
        };
        let (bound, groups) = (session.realm, session.named.clone());
        let founder = match &set {
            None => session.device,
            Some(set) => set
                .authorizers
                .first()
                .copied()
                .filter(|_| set.authorizers.len() == 1),
        };
        // The request is for the connection's own workspace, else for the owner of a group named in CONNECT, else for the
        // one that the device (for a publication, the set's only authorizer) is founding.
        let target = match bound {
            Some(realm_idx) => Some(self.realms[realm_idx].id.clone()),
            None if self.has_names(conn, self.uncached(&groups), message, fx) => {
                self.env.directory.owners(&groups).into_iter().next()
            }
            None => return Ok(()),
        };
        let request = match set {
            None => Request::Query,
            Some(_) => Request::Publish {
                body: message.slice_ref(body),
                groups,
            },
        };
        if let Some(target) = target {
            self.request(conn, &target, request, fx);
            return Ok(());
        }
        let founder = founder.ok_or(Code::GroupUnknown)?;
        if let Some(session) = self.session(conn) {
            session.waiting = Waiting::Working;
        }
        self.find_founding(conn, founder, fx, move |weald, realm, fx| {
            match realm.and_then(|realm| realm.ok_or(Code::GroupUnknown.into())) {
                Ok(realm) => weald.request(conn, &realm, request, fx),
                Err(refusal) => weald.answered_refusal(conn, refusal, fx),
            }
        });
        Ok(())
    }

    pub(crate) fn is_founded(&mut self, conn: ConnId) -> bool {
        let bound = self.session(conn).and_then(|s| s.realm);
        bound
            .and_then(|realm_idx| self.realms.get_mut(realm_idx))
            .is_some_and(|realm| realm.chain.head.is_some())
    }

    pub(crate) fn join(
        &mut self,
        conn: ConnId,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let request = join::Request::decode(body).ok_or(JOIN_REFUSED)?;
        // Checked before the token lookup, so the result does not reveal whether the token exists.
        if writes(&request) && !self.passes(conn, &[Gate::Writable], message, fx) {
            return Ok(());
        }
        let token = match request {
            join::Request::Reserve { token, .. }
            | join::Request::Bundles { token, .. }
            | join::Request::Commit { token, .. }
            | join::Request::Record { token }
            | join::Request::Park { token, .. } => token,
        };
        let token = Token::from_slice(token);
        if !self.has_names(conn, token.iter().map(token_key).collect(), message, fx) {
            return Ok(());
        }
        let Some(realm) = token.and_then(|token| self.token_owner(&token)) else {
            // An unknown token gets the same response as an expired or revoked one.
            let body = match request {
                join::Request::Bundles { .. } => Response::Bundles(Vec::new()).encode(),
                join::Request::Record { .. } => Response::Record { record: &[] }.encode(),
                _ => return Err(JOIN_REFUSED.into()),
            };
            self.receive_response(conn, Ok(ResponseBody::Join(body)), fx);
            return Ok(());
        };
        let source = self
            .session(conn)
            .map(|s| s.peer.source.clone())
            .unwrap_or_default();
        self.request(
            conn,
            &realm,
            Request::Join {
                source,
                body: message.slice_ref(body),
            },
            fx,
        );
        Ok(())
    }

    pub(crate) fn keys(
        &mut self,
        conn: ConnId,
        keys: &Keys<'_>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        keys::check_count(keys)?;
        let wall_ms = self.env.now.wall_ms;
        let session = self.session(conn);
        let (realm_idx, device) = session
            .and_then(|s| s.realm.zip(s.device))
            .ok_or(Code::WriterNotInAccessSet)?;
        let origin = self.env.origin(conn);
        match keys {
            Keys::Publish { packages } => {
                let packages = packages.iter().map(|p| message.slice_ref(p)).collect();
                let publish = Publish::checked(origin, &device, packages)?;
                self.begin_operation(conn, realm_idx, publish, fx);
            }
            Keys::Fetch { device, count } => {
                let realm = self.realms.get_mut(realm_idx).ok_or(Code::Backpressure)?;
                let fetch = Fetch::checked(origin, realm, device, usize::from(*count), wall_ms)?;
                self.begin_operation(conn, realm_idx, fetch, fx);
            }
            // The table of frames allowed in each session state has already rejected these.
            Keys::Published { .. } | Keys::Bundles { .. } | Keys::None => {}
        }
        Ok(())
    }

    /// Adds the response to the session's replies. The packages are deleted from the store once it reaches the outbox.
    pub(crate) fn queue_bundles(
        &mut self,
        conn: ConnId,
        out: Outbound,
        taken: Arc<Taken>,
        fx: &mut dyn Effects,
    ) {
        let Some(session) = self.session(conn) else {
            return self.put_back(taken, fx);
        };
        session.waiting = Waiting::No;
        session.replies.push(Queued::Bundles { out, taken });
        self.flush_replies(conn, fx);
    }

    /// Handles a WAKE frame. Runs the checks that do not depend on other registrations, then queues the change.
    pub(crate) fn wake(
        &mut self,
        conn: ConnId,
        wake: &frame::Wake<'_>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let (mono_ms, wall_ms) = (self.env.now.mono_ms, self.env.now.wall_ms);
        if let frame::Wake::Query = wake {
            let config = self.env.config.clone();
            let register_url = config.push.as_ref().map(|push| &*push.register_url);
            let capability = frame::Wake::Capability {
                enabled: register_url.is_some(),
                register_url: register_url.unwrap_or_default(),
            };
            self.reply(conn, message::frame(&Frame::Wake(capability)), fx);
            return Ok(());
        }

        if let frame::Wake::Register { expires_at_ms, .. } = wake
            && !(wall_ms + 1..=wall_ms + WAKE_EXPIRY_AHEAD_MS).contains(expires_at_ms)
        {
            return Err(Code::PushHandleMalformed.into());
        }
        if self.env.config.push.is_none() {
            return Err(Code::PushNotConfigured.into());
        }
        let session = self.session(conn);
        let bound = session.and_then(|s| s.realm.zip(s.entry));
        let (realm_idx, entry) = bound.ok_or(Code::WriterNotInAccessSet)?;
        if !self.passes(conn, &[Gate::Granted], message, fx) {
            return Ok(());
        }
        let origin = self.env.origin(conn);
        let op = match *wake {
            frame::Wake::Register {
                handle,
                categories,
                expires_at_ms,
            } => {
                if !self.control.charge_registration(entry, mono_ms) {
                    let limit = WAKE_REGISTRATIONS as u64;
                    let retry_after_s = (WAKE_WINDOW_MS / 1000) as u32;
                    return Err(Refusal::number(Code::PushRegistrationRate, limit).after(retry_after_s));
                }
                let row = WakeRow {
                    handle,
                    categories,
                    expires_ms: expires_at_ms,
                    updated_ms: wall_ms,
                };
                WakeOp::Register { origin, entry, row }
            }
            frame::Wake::Clear => WakeOp::Clear { origin, entry },
            // Handled above, or rejected by the table of frames allowed in each session state.
            _ => return Ok(()),
        };
        self.begin_operation(conn, realm_idx, op, fx);
        Ok(())
    }

    pub(crate) fn wrap(
        &mut self,
        conn: ConnId,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let Wrap {
            group,
            epoch,
            tag,
            ct,
        } = Wrap::decode(body)?;
        let Some(place) = self.authorize_or_wait(conn, &group, message, fx)? else {
            return Ok(());
        };
        let realm = self.log.groups[place].realm;
        let wrap = StoredWrap {
            group: group.0,
            epoch,
            ct: ct.to_vec(),
            prior: None,
        };
        let wrap_request = WrapRequest {
            origin: self.env.origin(conn),
            group,
            tag,
            wrap,
        };
        self.begin_operation(conn, realm, wrap_request, fx);
        Ok(())
    }

    /// Returns packages to their shelf because they could not be read or their frame could not be queued.
    pub(crate) fn put_back(&mut self, taken: Arc<Taken>, fx: &mut dyn Effects) {
        let realm_idx = taken.realm;
        // Another owner may have deleted them since, because they were on no shelf.
        if taken.generation == self.loads.generation(realm_idx) {
            self.enqueue(realm_idx, Box::new(Restore(taken)), fx);
        }
    }
}
