//! Moves a session to the node that serves its workspace, between the two admission checks of its AUTH.
//!
//! The client's socket stays on this node. The session is encoded, removed here, and rebuilt on the owner, with its
//! handshake deadline and JOIN budget still running. A connection that cannot be served there, or loses its owner,
//! gets `retry/failover` and is closed.

use super::Sessions;
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Destination, Effects, Peer, codec};
use crate::weald::connection::{AdmissionProgress, Session, State, Waiting};
use crate::weald::context::env::Env;
use crate::weald::context::rpc::{NAME_BYTES_MAX, decode_groups, encode_groups};
use crate::weald::limits::JOIN_PER_MINUTE;
use crate::weald::refusal::Refusal;
use crate::weald::{Weald, message};
use drover_storage::RealmId;
use drover_wire::id::{EntryHash, PublicKey};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::PROTOCOL_VERSION;
use minicbor::bytes::{ByteArray, ByteSlice};
use minicbor::{Decode, Encode};

/// The longest encoding of a session. Its groups take 8 KiB at most.
const SESSION_BYTES_MAX: usize = 64 << 10;

/// A session as it is sent to the node that serves its workspace, after AUTH's signature has been verified. Fields keep
/// their numbers in all releases.
#[derive(Encode, Decode)]
struct Forwarded<'a> {
    #[b(0)]
    realm: &'a str,
    #[b(1)]
    source: &'a str,
    #[n(2)]
    device: ByteArray<32>,
    /// The hash that identified the device in the workspace at the first admission check, which the forwarding node
    /// asked for.
    #[n(3)]
    entry: ByteArray<32>,
    #[n(4)]
    version: u16,
    /// Whether the session encodes frames as CBOR maps.
    #[n(5)]
    map: bool,
    /// Whether an oversized message is answered with an ERROR before the connection closes.
    #[n(6)]
    answers_oversize: bool,
    /// The ids of the groups named in CONNECT, back to back.
    #[b(7)]
    groups: &'a ByteSlice,
    /// How long ago the connection was accepted, so that the deadline for authenticating keeps running.
    #[n(8)]
    age_ms: u64,
    /// The JOIN frames sent in the current minute. No other rate limit can be used up before AUTH, so only this count
    /// is passed on.
    #[n(9)]
    joins: u32,
    /// `Some(true)` if the workspace exceeds its share of the forwarding node's connections, and otherwise `None`. The
    /// owner then refuses the AUTH, unless another connection gives way. Releases before 0.3.0 neither send nor read
    /// this field.
    #[n(10)]
    is_over_share: Option<bool>,
}

impl Sessions {
    /// Hands the connection to the realm's owner, which checks its admission again.
    pub(crate) fn forward(
        &mut self,
        conn: ConnId,
        realm: &RealmId,
        entry: EntryHash,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let Some(session) = self.get(conn) else {
            return Ok(());
        };

        // Queued replies and waiting frames are not sent to the realm's owner, so a session that has any is refused,
        // with the cause for frames that were sent before AUTH_ACK. Replies stay queued only if the client has stopped
        // reading. The device is always known here, since its signature has been verified.
        let is_idle = session.replies.is_empty() && matches!(session.waiting, Waiting::No);
        let device = match session.device {
            Some(device) if is_idle => device,
            _ => return Err(Refusal::plain(Code::Backpressure, Cause::FrameBeforeLogin)),
        };

        let budgets = session.budgets.as_ref();
        // The owner needs to know whether the workspace exceeds its share of this node's connections. The field is
        // optional, because older releases lack it.
        let is_over_share = session
            .admitting
            .as_ref()
            .is_some_and(|admitting| admitting.is_over_share);
        let encoded = codec::encode(&Forwarded {
            realm: &realm.0,
            source: &session.peer.source,
            device: device.0.into(),
            entry: entry.0.into(),
            version: session.version,
            map: session.map,
            answers_oversize: session.answers_oversize,
            groups: encode_groups(&session.named)[..].into(),
            age_ms: env.now.mono.ms_since(session.opened_at),
            joins: budgets.map_or(0, |budgets| budgets.join.used(env.now.wall)),
            is_over_share: is_over_share.then_some(true),
        });

        // If the connection loses its owner later, this node must still send its ERROR in the session's encoding.
        if session.map {
            self.forwarded_maps.insert(conn, ());
        }
        self.table.remove(conn);
        fx.forward(conn, Destination::owner(realm), encoded);
        Ok(())
    }
}

/// The session that another node has forwarded. `None` if it is malformed, or its realm is not served here.
pub(crate) fn forwarded_session(bytes: &[u8], env: &Env) -> Option<Session> {
    let forwarded: Forwarded<'_> = codec::decode(bytes, SESSION_BYTES_MAX)?;
    if forwarded.version > PROTOCOL_VERSION || forwarded.source.len() > NAME_BYTES_MAX {
        return None;
    }

    let source = forwarded.source.into();
    let mut session = Session::new(Peer { source }, env.now.mono.saturating_sub(forwarded.age_ms));
    let device = PublicKey(*forwarded.device);
    session.admitting = Some(Box::new(AdmissionProgress {
        chosen: Some((env.own_realm(forwarded.realm)?, EntryHash(*forwarded.entry))),
        // The forwarding node holds the socket, so it has judged the workspace's share of its connections.
        is_over_share: forwarded.is_over_share == Some(true),
        ..AdmissionProgress::new(device)
    }));
    session.state = State::Admitting;
    session.device = Some(device);
    session.version = forwarded.version;
    session.map = forwarded.map;
    session.answers_oversize = forwarded.answers_oversize;
    session.named = decode_groups(forwarded.groups)?;
    // No connection is read during the admission checks. `become_ready` resumes this one.
    session.paused = true;

    // The JOINs that the first node has counted are charged again, so that the move does not reset the budget.
    for _ in 0..forwarded.joins.min(JOIN_PER_MINUTE) {
        let budgets = session.budgets.get_or_insert_default();
        budgets.join.charge(env.now.wall, JOIN_PER_MINUTE);
    }
    Some(session)
}

impl Weald {
    /// Sends `retry/failover` and closes the connection at once. Used when the node that serves its workspace is lost,
    /// or when this node gives up its clients.
    pub(crate) fn close_for_retry(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        match self
            .sessions
            .get(conn)
            .map(|session| (session.state, session.pipeline))
        {
            Some((state, pipeline)) => {
                self.detach(conn);
                // The connection closes now, so replies that wait for a batch after the last ended one become errors.
                let last_ended_batch = self.log.ingest.done(pipeline);
                self.fail_waiting(conn, last_ended_batch, fx);
                // A closed session has had its last frame queued already, so it gets no further error.
                if state != State::Closed {
                    self.refuse(conn, Refusal::OWNER_UNREACHABLE, fx);
                }
            }
            // The session was forwarded to another node. All that is known here is whether it encodes frames as CBOR
            // maps.
            None => {
                let map = self.sessions.forwarded_maps.remove(conn).is_some();
                let refusal = self.sessions.jitter.apply(Refusal::OWNER_UNREACHABLE);
                self.env.metrics.count_error(refusal.code);
                fx.send(conn, message::refusal(&refusal, map));
            }
        }
        // The client sees the same close status as at a shutdown, since it has to reconnect in both cases. The cause is
        // for the operator.
        fx.close(
            conn,
            CloseHow::Restart,
            CloseReason::Shutdown,
            Cause::OwnerUnreachable,
        );
    }
}
