//! What TrueSeal exchanges with other nodes: receive sessions, pushes, and the visits of the sweep.

use super::push::{Origin, Outcome, Push, RefusedPush, ReplyTo};
use super::session::{SHARD_UNANSWERED_BYTES_MAX, Session};
use super::{Pending, TrueSeal, placement};
use crate::core::{Caller, Cause, CloseHow, CloseReason, ConnId, Effects, Now, RpcError, codec, outbox};
use bytes::Bytes;
use drover_storage::cluster::Slot;
use drover_wire::trueseal::{Key, Reason, Variant};
use minicbor::bytes::{ByteArray, ByteSlice};
use minicbor::{Decode, Encode};

/// The size limit of a message between nodes, not counting the pushed envelope that it may carry. It leaves room for
/// fields of later releases.
const FIELDS_BYTES_MAX: usize = 4 << 10;
/// The variants of the protocol. Between nodes, each is named by its index here.
const VARIANTS: [Variant; 3] = [Variant::Tseal, Variant::Tsp, Variant::Unversioned];

/// A receive session that is forwarded after its handshake. The handshake's state stays on the accepting node.
#[derive(Encode, Decode)]
struct Forwarded {
    #[n(0)]
    device: ByteArray<32>,
    #[n(1)]
    variant: usize,
}

/// A request to the owner of an inbox.
#[derive(Encode, Decode)]
enum Rpc<'a> {
    #[n(0)]
    Push {
        #[n(0)]
        recipient: ByteArray<32>,
        #[b(1)]
        envelope: &'a ByteSlice,
    },
    /// Asks the owner to delete the expired blobs of this device's inbox.
    #[n(1)]
    Sweep(#[n(0)] ByteArray<32>),
}

#[derive(Encode, Decode)]
enum Reply<'a> {
    #[n(0)]
    Done,
    /// A refusal, with its [`Reason`] and the name of its cause. Release 0.2 sends no cause.
    #[n(1)]
    Refused(#[n(0)] u8, #[b(1)] Option<&'a str>),
}

pub(super) fn reply(outcome: Outcome) -> Bytes {
    codec::encode(&match outcome {
        Ok(()) => Reply::Done,
        Err(refused) => Reply::Refused(refused.reason.0, Some(refused.cause.name())),
    })
}

/// Turns another node's reply into what the pusher is told. [`Reason::UNAVAILABLE`] promises that the blob is not stored.
pub(super) fn outcome(reply: Result<Bytes, RpcError>) -> Outcome {
    match reply {
        Err(RpcError::NotDelivered) => Err(RefusedPush::new(Reason::UNAVAILABLE, Cause::OwnerUnreachable)),
        Err(RpcError::Unknown) => Err(RefusedPush::new(Reason::INTERNAL, Cause::OwnerUnreachable)),
        Ok(reply) if reply.is_empty() => Err(RefusedPush::new(Reason::UNAVAILABLE, Cause::OwnerUnreachable)),
        Ok(reply) => match codec::decode(&reply, FIELDS_BYTES_MAX) {
            Some(Reply::Done) => Ok(()),
            Some(Reply::Refused(reason, cause)) => {
                let cause = cause.and_then(Cause::named).unwrap_or(Cause::RefusedByOwner);
                Err(RefusedPush::new(Reason(reason), cause))
            }
            None => Err(RefusedPush::new(Reason::INTERNAL, Cause::OwnerUnreachable)),
        },
    }
}

pub(super) fn forward(conn: ConnId, device: Key, variant: Variant, fx: &mut dyn Effects) {
    let session = codec::encode(&Forwarded {
        device: device.0.into(),
        variant: VARIANTS.iter().take_while(|known| **known != variant).count(),
    });
    fx.forward(
        conn,
        placement::destination(device, placement::slot_of(device)),
        session,
    );
}

impl TrueSeal {
    /// Sends a push to the node that serves its inbox. Until the reply comes, the push still counts against the limits
    /// of its session and of this shard on unanswered pushes.
    pub(super) fn call_push(&mut self, push: Push, slot: Slot, fx: &mut dyn Effects) {
        let request = codec::encode(&Rpc::Push {
            recipient: push.recipient.0.into(),
            envelope: push.envelope[..].into(),
        });
        self.remote_pushes.add(slot);
        let request_id = self
            .pending_requests
            .issue(Pending::RemotePush(push.origin, slot));
        fx.rpc(request_id, placement::destination(push.recipient, slot), request);
    }

    pub(super) fn call_sweep(&mut self, key: Key, fx: &mut dyn Effects) {
        let request_id = self.pending_requests.issue(Pending::RemoteSweep);
        let request = Rpc::Sweep(key.0.into());
        fx.rpc(
            request_id,
            placement::destination(key, placement::slot_of(key)),
            codec::encode(&request),
        );
    }

    /// Takes on a receive session that another node has forwarded. Closes `conn` if `session` is not an encoded
    /// `Forwarded` with a known variant, or if its inbox belongs to another shard.
    pub(super) fn join(&mut self, now: Now, conn: ConnId, session: &[u8], fx: &mut dyn Effects) {
        let session = codec::decode(session, FIELDS_BYTES_MAX).and_then(|forwarded: Forwarded| {
            let device = Key(*forwarded.device);
            let variant = *VARIANTS.get(forwarded.variant)?;
            (self.config.shard_of(device) == self.shard)
                .then(|| Session::new(now, variant, Some(device), 0, &self.config))
        });
        match session {
            Some(mut session) => {
                session.is_forwarded = true;
                self.establish(now, conn, Box::new(session), fx);
            }
            None => fx.close(
                conn,
                CloseHow::Evict,
                CloseReason::Shutdown,
                Cause::OwnerUnreachable,
            ),
        }
    }

    /// Handles another node's request to store a push or to delete an inbox's expired blobs. An RPC that is malformed
    /// or for another shard gets an empty reply.
    pub(super) fn serve_call(&mut self, now: Now, caller: Caller, request: &Bytes, fx: &mut dyn Effects) {
        let is_mine = |key: &ByteArray<32>| self.config.shard_of(Key(**key)) == self.shard;
        match codec::decode(request, self.config.envelope_bytes_max + FIELDS_BYTES_MAX) {
            Some(Rpc::Push { recipient, envelope }) if is_mine(&recipient) => {
                if envelope.len() > self.config.envelope_bytes_max {
                    let refused = RefusedPush::new(Reason::TOO_LARGE, Cause::PushTooLarge);
                    fx.reply(caller, reply(Err(refused)));
                    return;
                }
                if self.draining || self.unanswered_bytes >= SHARD_UNANSWERED_BYTES_MAX {
                    let cause = if self.draining {
                        Cause::RelayStopping
                    } else {
                        Cause::StoreOverloaded
                    };
                    fx.reply(caller, reply(Err(RefusedPush::new(Reason::UNAVAILABLE, cause))));
                    return;
                }

                let origin = Origin {
                    to: ReplyTo::Node(caller),
                    cost: outbox::cost(request.len()),
                };
                self.unanswered_bytes += origin.cost;
                let push = Push {
                    origin,
                    recipient: Key(*recipient),
                    envelope: request.slice_ref(envelope),
                };
                self.admit(now, push, fx);
            }
            Some(Rpc::Sweep(key)) if is_mine(&key) => {
                // If the inbox has to be loaded first, the visit ends later, and `visited` replies.
                let is_over = self.visit(now, Key(*key), Some(caller), fx);
                if is_over {
                    fx.reply(caller, reply(Ok(())));
                }
            }
            _ => fx.reply(caller, Bytes::new()),
        }
    }
}
