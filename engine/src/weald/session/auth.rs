//! CONNECT and AUTH (docs/protocol/session.md). Admission is checked twice: first by asking the candidate realms, then
//! again on the chosen realm's shard, after the connection has migrated there.
//!
//! CONNECT names groups and is answered with a challenge, which AUTH must sign with the device's key. The *candidates*
//! are the owners of those groups or, if none has an owner, the workspace that the device is *founding*: one without an
//! access set, on whose bootstrap invite it holds a seat. The first candidate that has the device in its access set, or a
//! live grant for it, gets the connection; failing that, the first candidate does if the device is founding it. A refusal
//! closes the connection. A device in the access set also claims the named groups that have no owner, up to the
//! workspace's group limit. With access sets switched off, any valid signature is accepted, and the connection belongs to
//! no workspace.

use super::Sessions;
use super::incoming::{Incoming, Unserved, is_read_only};
use super::lookup::uncached;
use crate::core::effects::CloseReason;
use crate::core::event::ConnId;
use crate::core::outbox::Outbound;
use crate::core::refusal_log::FIXED;
use crate::core::{Cause, Effects, EngineMessage, Migration, Request, shard_of};
use crate::weald::connection::{AdmissionProgress, Session, State, Waiting};
use crate::weald::context::env::Env;
use crate::weald::control::keys::hash_device;
use crate::weald::ids::{PROTOCOL, RealmIdx};
use crate::weald::limits::{CLAIMS_MAX, GROUPS_PER_CONNECTION, PROVISIONAL_CHECK_MS};
use crate::weald::realm::names::group_key;
use crate::weald::realm::tenant_policy::{Intent, too_many_connections};
use crate::weald::realm::{Admission, Realm, Verdict};
use crate::weald::refusal::{FrameTag, Refusal};
use crate::weald::{Pending, Posted, Waiter, Weald, message, metrics};
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::{EntryHash, GroupId, PublicKey, Signature};
use drover_wire::weald::access::verify;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, List32, PROTOCOL_VERSION};
use drover_wire::weald::map::{AuthState, MapFrame, WriteMode};

/// The refusal of an AUTH when the node is nearly out of connections and the workspace already holds more than its
/// share of them. The client is told to wait as long as when the relay has no connection left at all.
const SHARE_TAKEN: Refusal = Refusal::plain(Code::RateLimited, Cause::ConnectionShareTaken).after(5);

/// Whether a CONNECT is encoded as a CBOR array or a CBOR map. The session keeps that encoding
/// (docs/reference/map-form.md).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Array,
    Map,
}

/// Handles CONNECT. Returns its acknowledgement and the challenge.
pub(super) fn connect(
    incoming: &mut Incoming<'_>,
    version: u16,
    groups: List32<'_>,
    form: Form,
) -> Result<[Outbound; 2], Unserved> {
    let session = &mut *incoming.session;
    let env = incoming.env;
    if groups.len() > GROUPS_PER_CONNECTION {
        env.log_limit("connection_groups", FIXED); // no setting raises this limit
        let refusal = Refusal::number(
            Code::RateLimited,
            GROUPS_PER_CONNECTION as u64,
            Cause::TooManyGroups,
        );
        return Err(Unserved::Fatal(refusal));
    }

    let version = version.min(PROTOCOL_VERSION);
    session.named = groups.iter().map(|g| GroupId(*g)).collect();
    let challenge = &challenge(version, &session.named, env);
    session.state = State::Challenged;
    session.version = version;
    session.challenge = Some(Box::new(*challenge));
    session.map = form == Form::Map;

    if session.map {
        // The map encoding has no frames of its own for these two. A CONNECT without groups is the acknowledgement, and
        // an AUTH carries the challenge in its `key` field. The device and its workspace are not known yet.
        let groups = List32::default();
        let realm = None;
        let key_packages_remaining = 0;
        let state = auth_state(realm, key_packages_remaining, env);
        let frames = [
            MapFrame::Connect { version, groups },
            MapFrame::Auth {
                key: challenge,
                state,
            },
        ];
        let payload_bytes = 0;
        return Ok(frames.map(|frame| message::map_frame(&frame, payload_bytes)));
    }
    let ack = Frame::ConnectAck {
        version,
        server_time_ms: env.now.wall.as_ms(),
        min_enc: u8::from(env.config.min_enc_mls),
    };
    Ok([ack, Frame::AuthChallenge { challenge }].map(|frame| message::frame(&frame)))
}

/// The relay and device state that an AUTH frame in the CBOR map encoding carries. The relay sends that frame both as
/// its challenge and as its acknowledgement.
fn auth_state(realm: Option<&Realm>, key_packages_remaining: u32, env: &Env) -> AuthState<'static> {
    let write_mode = if is_read_only(realm, env) {
        WriteMode::ReadOnly {
            reason: Some(Code::ServiceReadOnly.as_str()),
        }
    } else {
        WriteMode::Full
    };
    AuthState {
        relay_time_ms: env.now.wall.as_ms(),
        key_packages_remaining,
        write_mode,
        min_enc: u8::from(env.config.min_enc_mls),
    }
}

/// Derives a unique challenge for AUTH to sign. The selected version is hashed into it. The hash also includes the
/// relay's secret, so a client cannot use the challenge to check which version was selected.
fn challenge(version: u16, groups: &[GroupId], env: &Env) -> [u8; 32] {
    let (secret, nonce) = env.challenges.next();
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(b"weald relay challenge v1")
        .update(secret)
        .update(&nonce.to_be_bytes());
    hasher
        .update(&env.now.wall.as_ms().to_be_bytes())
        .update(&version.to_be_bytes());
    for group in groups {
        hasher.update(&group.0);
    }
    *hasher.finalize().as_bytes()
}

/// Encodes the acknowledgement of AUTH, as a CBOR array or map according to the session.
fn auth_ack(session: &Session, realm: Option<&Realm>, env: &Env) -> Outbound {
    let packages = realm
        .zip(session.device)
        .and_then(|(realm, device)| realm.package_lists.get(&hash_device(&device)));
    let key_packages_remaining = packages.map_or(0, |list| list.live(env.now.wall) as u32);

    match session.device {
        Some(PublicKey(ref key)) if session.map => {
            let state = auth_state(realm, key_packages_remaining, env);
            message::map_frame(&MapFrame::Auth { key, state }, 0)
        }
        _ => message::frame(&Frame::AuthAck {
            key_packages_remaining,
            write_mode: u8::from(is_read_only(realm, env)),
            build_digest: env.config.build_digest.as_bytes(),
            access_set: u8::from(env.config.access_set),
            min_enc: u8::from(env.config.min_enc_mls),
        }),
    }
}

impl Weald {
    /// Handles AUTH: verifies the signature of the challenge, and starts to look for the realms that may admit the device.
    pub(crate) fn auth(
        &mut self,
        conn: ConnId,
        device: PublicKey,
        signature: &Signature,
        fx: &mut dyn Effects,
    ) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };

        let challenge = session.challenge.take();
        let named = session.named.clone();
        if !challenge.is_some_and(|c| verify(&device, &c[..], signature)) {
            // This only labels the connection, so that the operator sees the refusal under the intended workspace.
            if let Some(realm) = self.env.directory.owners(&named).first() {
                fx.belongs_to(conn, realm);
            }
            self.refuse_auth(conn, Refusal::denied(Cause::BadLoginSignature), fx);
            return;
        }
        session.device = Some(device);

        if !self.env.config.access_set {
            // With access sets switched off, any key may connect. The connection belongs to no workspace, so there is
            // no salt for the device's entry hash.
            session.entry = Some(EntryHash(*blake3::hash(&device.0).as_bytes()));
            self.become_ready(conn, State::Ready, fx);
            return;
        }

        session.state = State::Admitting;
        session.admitting = Some(Box::new(AdmissionProgress::new(device)));
        self.look_up(
            conn,
            uncached(&named, &self.env),
            fx,
            move |weald, looked_up, fx| {
                let owners = looked_up.map(|_| weald.env.directory.owners(&named));
                let has_no_owner = owners.as_ref().is_ok_and(Vec::is_empty);
                if !has_no_owner {
                    weald.candidates_found(conn, owners, fx);
                } else if weald.sessions.get(conn).is_some_and(|s| s.admitting.is_some()) {
                    // None of the named groups has an owner, so only a workspace that the device is founding can admit
                    // it. That search may ask every node, so it is skipped if the session has ended during the lookup.
                    weald.find_founding(conn, device, fx, move |weald, realm, fx| {
                        weald.candidates_found(conn, realm.map(Vec::from_iter), fx);
                    });
                }
            },
        );
    }

    /// Starts to ask the candidate realms whether they admit the device. They are the owners of the groups named in
    /// CONNECT, or else the realm that the device is founding.
    fn candidates_found(
        &mut self,
        conn: ConnId,
        realms: Result<Vec<RealmId>, Refusal>,
        fx: &mut dyn Effects,
    ) {
        let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) else {
            return;
        };
        match realms {
            Ok(realms) if realms.is_empty() => self.refuse_auth(
                conn,
                Refusal::plain(Code::GroupUnknown, Cause::NoWorkspaceForGroups),
                fx,
            ),
            Ok(realms) => {
                fx.belongs_to(conn, &realms[0]);
                admitting.candidates = realms.into();
                self.query_next_realm(conn, fx);
            }
            Err(refusal) => self.refuse_auth(conn, refusal, fx),
        }
    }

    /// Refuses AUTH, which closes the connection.
    fn refuse_auth(&mut self, conn: ConnId, refusal: Refusal, fx: &mut dyn Effects) {
        self.fail(conn, refusal.about(FrameTag::AUTH), CloseReason::Protocol, fx);
    }

    /// Asks the next candidate realm, on whichever shard or node serves it, whether it admits the device.
    fn query_next_realm(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) else {
            return;
        };

        let device = admitting.device;
        if let Some(realm) = admitting.candidates.pop_front() {
            let shard = shard_of(&realm, self.env.config.shards);
            let origin = self.env.origin(conn);
            if self.env.is_elsewhere(&realm) {
                self.pending.call_admission(conn, realm, device, fx);
            } else if shard == self.env.shard {
                self.when_loaded(&realm, Waiter::AdmissionQuery { origin, device }, fx);
            } else {
                fx.post(
                    shard,
                    EngineMessage::from(Posted::AdmissionQuery {
                        origin,
                        realm,
                        device,
                    }),
                );
            }
            return;
        }

        // No workspace that was asked has the device in its access set, or has admitted it through an invite. One that
        // could not be loaded, or whose node was not reached, might have done so, and the client must then retry.
        // Otherwise the verdict of the first workspace that was asked decides: it may admit the device as its founder.
        let is_answer_missing = admitting.load_failed;
        match admitting.first.take() {
            _ if is_answer_missing => self.refuse_auth(conn, Refusal::STORE_UNAVAILABLE, fx),
            Some((realm, Verdict::Decided(Admission::Founding, entry))) => {
                self.choose(conn, realm, entry, fx)
            }
            Some((_, Verdict::Refused(cause))) => self.refuse_auth(conn, Refusal::denied(cause), fx),
            _ => self.refuse_auth(conn, Refusal::denied(Cause::DeviceNotAMember), fx),
        }
    }

    /// Takes a candidate realm's answer: chooses the realm if it admits the device, and otherwise asks the next one.
    pub(crate) fn verdict(&mut self, conn: ConnId, realm: RealmId, verdict: Verdict, fx: &mut dyn Effects) {
        let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) else {
            return;
        };
        match verdict {
            Verdict::Decided(Admission::InSet | Admission::Provisional, entry) => {
                self.choose(conn, realm, entry, fx)
            }
            _ => {
                admitting.load_failed |= verdict == Verdict::StoreDown;
                if admitting.first.is_none() {
                    admitting.first = Some((realm, verdict));
                }
                self.query_next_realm(conn, fx);
            }
        }
    }

    /// Moves the connection to the shard or node of the realm that has admitted its device. Admission is checked a
    /// second time there, by [`Self::finish_auth`].
    fn choose(&mut self, conn: ConnId, realm: RealmId, entry: EntryHash, fx: &mut dyn Effects) {
        if self.env.is_lease_overdue() {
            self.refuse_auth(conn, Refusal::LAPSED, fx);
            return;
        }

        // From now on, the operator sees the connection's refusals and its end under this workspace.
        fx.belongs_to(conn, &realm);

        // The socket counts against this node's connection limit, whichever node serves the workspace. So this node
        // decides whether the workspace exceeds its share, which matters only if other workspaces need connections too.
        // Refusing the AUTH is left to the realm's shard, which can count the refusal for the workspace.
        let has_other_workspaces = self.env.directory.has_neighbours(&realm);
        let is_within_share = fx.count_for(conn, &realm, has_other_workspaces);
        if let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) {
            admitting.is_over_share = !is_within_share;
        }

        if self.env.is_elsewhere(&realm) {
            if let Err(refusal) = self.sessions.forward(conn, &realm, entry, &self.env, fx) {
                self.refuse_auth(conn, refusal, fx);
            }
            return;
        }

        let shard = shard_of(&realm, self.env.config.shards);
        if let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) {
            admitting.chosen = Some((realm, entry));
        }
        if shard == self.env.shard {
            self.finish_auth(conn, fx);
        } else if let Some(session) = self.sessions.table.remove(conn) {
            fx.migrate(conn, shard, Migration::new(PROTOCOL, session));
        }
    }

    /// Takes over a session from another shard or node.
    pub(crate) fn adopt(&mut self, conn: ConnId, session: Box<Session>, fx: &mut dyn Effects) {
        self.sessions.table.insert(conn, session);
        self.deadline(conn, fx);
        if self.env.draining {
            self.fail_over(conn, fx);
        } else {
            self.finish_auth(conn, fx);
        }
    }

    /// Checks admission again and registers the connection, in one step on the realm's shard. A concurrent removal
    /// therefore either fails this check or finds the connection in the registry and closes it.
    pub(crate) fn finish_auth(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_ref()) else {
            return;
        };
        let device = admitting.device;
        let claimed = admitting.claimed;
        let is_over_share = admitting.is_over_share;
        let Some((id, first_entry)) = admitting.chosen.clone() else {
            return;
        };
        fx.belongs_to(conn, &id);

        // This function is called again once the realm is loaded. A node whose lease is overdue may not serve the realm
        // even from memory, and `when_loaded` then fails the AUTH instead.
        let realm_idx = self.load_realm(&id, fx);
        let wall = self.env.now.wall;
        let realm = match self.realms.get_mut(realm_idx) {
            Some(realm) if !self.env.is_lease_overdue() => realm,
            _ => {
                self.when_loaded(&id, Waiter::Finish { conn }, fx);
                return;
            }
        };

        // An entry is the hash of the device's key with the workspace's salt. If it has changed since the first check,
        // the workspace has been replaced by another of the same name.
        let (admission, entry) = realm.admits(&device, wall);
        if entry != first_entry || admission == Admission::Refused {
            let cause = realm.why_not_admitted(&entry);
            self.refuse_auth(conn, Refusal::denied(cause), fx);
            return;
        }

        // Requests stay in the store's queue when their connection closes. Clients that give up and reconnect could
        // therefore lengthen it without end, if they were let in.
        if self.log.store_queue.is_long_for(realm_idx) {
            self.refuse_overloaded(conn, realm_idx, fx);
            return;
        }

        // `choose` has found out whether the workspace exceeds its share of the connections of the node that holds the
        // socket. That is acted on only here, where the workspace's other connections are known and one may give way.
        match self
            .sessions
            .make_room_for(realm, &entry, is_over_share, &self.env)
        {
            Ok(None) => {}
            Ok(Some((other, refusal))) => self.fail(other, refusal, CloseReason::Evicted, fx),
            Err(refusal) => {
                self.refuse_auth(conn, refusal, fx);
                return;
            }
        }
        let (Some(session), Some(realm)) = (self.sessions.get_mut(conn), self.realms.get_mut(realm_idx))
        else {
            return;
        };

        // A device in the access set first claims the named groups that have no owner. `groups_claimed` then calls this
        // function again, which must not make room within the workspace's share a second time.
        if admission == Admission::InSet && !claimed {
            if let Some(admitting) = &mut session.admitting {
                admitting.is_over_share = false;
            }
            let unknown = realm.unclaimed(&session.named, &self.env.directory, self.env.now.mono);
            if !unknown.is_empty() {
                self.claim_groups(conn, realm_idx, unknown, fx);
                return;
            }
        }

        let state = if admission == Admission::Founding {
            State::Bootstrapping
        } else {
            State::Ready
        };
        let device_idx = realm.device_idx(&device);
        realm.enter(entry, conn);
        self.tenants.meter(realm_idx).received(0, wall); // only sets the time of the last activity
        session.realm = Some(realm_idx);
        session.entry = Some(entry);
        session.provisional = admission == Admission::Provisional;
        session.device_idx = device_idx;
        session.admitting = None;
        self.become_ready(conn, state, fx);
    }

    /// Asks the store to make the realm the owner of these groups. `groups_claimed` takes the answer.
    fn claim_groups(
        &mut self,
        conn: ConnId,
        realm_idx: RealmIdx,
        groups: Vec<GroupId>,
        fx: &mut dyn Effects,
    ) {
        // A claim must not wait on the shard, or it could reach the store after the workspace has been deleted. So the
        // workspace's claims are limited by refusing logins instead.
        let is_own_claim =
            |pending: &&Pending| matches!(pending, Pending::Claim { realm, .. } if *realm == realm_idx);
        if self.pending.values().filter(is_own_claim).count() >= CLAIMS_MAX {
            self.refuse_overloaded(conn, realm_idx, fx);
            return;
        }

        let owner = Partition::main(self.realms[realm_idx].id.clone());
        let keys = groups.iter().map(group_key).collect();
        let claim = Pending::Claim {
            conn,
            realm: realm_idx,
            groups,
        };
        self.pending.request(claim, Request::Claim(owner, keys), fx);
    }

    /// Refuses AUTH because too many of the workspace's requests are waiting for the store.
    fn refuse_overloaded(&mut self, conn: ConnId, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        self.env.reached(realm_idx, metrics::Limit::StoreRequests);
        self.refuse_auth(
            conn,
            Refusal::plain(Code::Backpressure, Cause::StoreOverloaded),
            fx,
        );
    }

    /// Records the owners of the groups that an AUTH has tried to claim, and goes on with that AUTH.
    pub(crate) fn groups_claimed(
        &mut self,
        conn: ConnId,
        groups: &[GroupId],
        owners: Result<Vec<RealmId>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        match owners {
            Ok(owners) => {
                for (group, owner) in groups.iter().zip(&owners) {
                    self.env.directory.claimed_group(*group, owner);
                }
                if let Some(admitting) = self.sessions.get_mut(conn).and_then(|s| s.admitting.as_mut()) {
                    admitting.claimed = true;
                    self.finish_auth(conn, fx);
                }
            }
            Err(_) => self.refuse_auth(conn, Refusal::STORE_UNAVAILABLE, fx),
        }
    }

    /// Ends a successful AUTH: arms the session's timers, sends the acknowledgement, and resumes the connection.
    fn become_ready(&mut self, conn: ConnId, state: State, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let now = self.env.now.mono;
        session.state = state;
        session.active_at = now;
        let realm = session.realm.and_then(|realm_idx| self.realms.get(realm_idx));
        let ack = auth_ack(session, realm, &self.env);
        let provisional = session.provisional;

        // The other possible state is `Bootstrapping`, in which the device cannot use the workspace yet, so it does not
        // count as ready.
        if state == State::Ready {
            self.env.metrics.ready.add(1);
        }
        self.sessions.arm(conn, now + self.env.config.idle_timeout_ms);
        // A device that was admitted by an invite's grant is checked regularly for the grant's end. `arm` keeps the
        // earlier of the two times.
        if provisional {
            self.sessions.arm(conn, now + PROVISIONAL_CHECK_MS);
        }

        fx.authenticated(conn);
        self.reply(conn, ack, fx);
        if self
            .sessions
            .get(conn)
            .is_some_and(|s| matches!(s.waiting, Waiting::Parked(_)))
        {
            self.sessions.retry.push(conn); // a frame arrived during the admission checks
        }
        self.sessions.update_flow(conn, fx);
    }
}

impl Sessions {
    /// Checks that the workspace's state, its connection limit and its share of the node's connections allow the device
    /// one more. If the workspace can have no more, the device with the most connections gives up its least recently
    /// active one, provided that it has at least two more than this device. So no device can keep the others out.
    /// Returns the connection to close, if any, and its error.
    fn make_room_for(
        &self,
        realm: &Realm,
        entry: &EntryHash,
        is_over_share: bool,
        env: &Env,
    ) -> Result<Option<(ConnId, Refusal)>, Refusal> {
        // A read-only workspace still accepts logins.
        if let Some(refusal) = realm.tenant_policy.state.refusal(Intent::Read) {
            return Err(refusal);
        }

        let workspace_limit = realm
            .tenant_policy
            .connections
            .or(env.config.workspace_connections);
        let refusal = match workspace_limit {
            Some(limit) if realm.connections().count() as u64 >= limit => {
                env.reached(realm.index, metrics::Limit::WorkspaceConnections);
                too_many_connections(limit)
            }
            _ if is_over_share => {
                env.reached(realm.index, metrics::Limit::ConnectionShare);
                SHARE_TAKEN
            }
            _ => return Ok(None),
        };

        // With a difference of only one, two devices could evict each other in turn.
        let device_connections = realm.registry.get(entry).map_or(0, Vec::len);
        let (_, conns) = (realm.registry.iter())
            .filter(|(_, conns)| conns.len() >= device_connections + 2)
            .max_by_key(|(entry, conns)| (conns.len(), **entry))
            .ok_or(refusal)?;
        let last_active = |conn: &ConnId| self.get(*conn).map(|session| session.active_at);
        let conn = conns.iter().copied().min_by_key(last_active).ok_or(refusal)?;
        Ok(Some((conn, refusal)))
    }
}
