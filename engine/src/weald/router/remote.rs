//! RPCs to the node that serves a workspace, their replies, and the encoding of both ([`codec`]).
//!
//! RPCs carry admission queries, JOIN and ACCESS requests, the search for a founder's workspace, late wakes, unsaved
//! totals and the collector's orders. An RPC that is malformed, or names a realm that is not served here, gets an empty
//! reply.
//!
//! Fields and variants keep their numbers in all releases. A caller that expects a result takes an empty reply, or
//! none, as a temporary failure.

use crate::core::wake::Category;
use crate::core::{Caller, ConnId, Destination, Effects, PendingRequests, RpcError, codec};
use crate::weald::context::origin::Origin;
use crate::weald::context::rpc::owners_cause;
use crate::weald::context::rpc::{
    NAME_BYTES_MAX, RPC_BYTES_MAX, Rpc, decode_groups, decode_response, encode_groups,
};
use crate::weald::control::Request;
use crate::weald::objects::blob::operator::spend_restore_marker;
use crate::weald::objects::collector::leader::pass_ended_elsewhere;
use crate::weald::objects::collector::{Collector, orders};
use crate::weald::realm::{Admission, Verdict};
use crate::weald::refusal::Refusal;
use crate::weald::session::founders::Asker;
use crate::weald::{Pending, Waiter, Weald};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_wire::id::{EntryHash, PublicKey};
use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};

/// The reply to another node's admission query. It encodes [`Verdict::Decided`] or [`Verdict::Refused`].
#[derive(Encode, Decode)]
struct VerdictReply<'a> {
    #[n(0)]
    admission: Admission,
    #[n(1)]
    entry: ByteArray<32>,
    /// The name of the cause of a refusal. Release 0.2 sends none.
    #[b(2)]
    cause: Option<&'a str>,
}

/// Encodes the reply to an admission query. [`Verdict::StoreDown`] is the empty reply, which means a temporary failure.
pub(crate) fn encode_verdict(verdict: Verdict) -> Bytes {
    match verdict {
        Verdict::Decided(admission, entry) => codec::encode(&VerdictReply {
            admission,
            entry: entry.0.into(),
            cause: None,
        }),
        Verdict::Refused(cause) => codec::encode(&VerdictReply {
            admission: Admission::Refused,
            entry: [0; 32].into(),
            cause: Some(cause.name()),
        }),
        Verdict::StoreDown => Bytes::new(),
    }
}

fn decode_verdict(reply: &[u8]) -> Option<Verdict> {
    let reply: VerdictReply<'_> = codec::decode(reply, RPC_BYTES_MAX)?;
    if reply.admission == Admission::Refused {
        return Some(Verdict::Refused(owners_cause(reply.cause)));
    }
    Some(Verdict::Decided(reply.admission, EntryHash(*reply.entry)))
}

impl PendingRequests<Pending> {
    /// Sends an RPC to another node. `then` gets the reply, or why none came.
    pub(crate) fn send_rpc(
        &mut self,
        to: Destination,
        rpc: Bytes,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Weald, Result<Bytes, RpcError>, &mut dyn Effects) + Send + 'static,
    ) {
        let request_id = self.issue(Pending::Rpc(Box::new(then)));
        fx.rpc(request_id, to, rpc);
    }

    /// Asks the realm's owner whether it admits the connection's device.
    pub(crate) fn call_admission(
        &mut self,
        conn: ConnId,
        realm: RealmId,
        device: PublicKey,
        fx: &mut dyn Effects,
    ) {
        let rpc = Rpc::Admission {
            realm: &realm.0,
            device: device.0.into(),
        };
        let asked = realm.clone();
        self.send_rpc(
            Destination::owner(&realm),
            codec::encode(&rpc),
            fx,
            move |weald, reply, fx| {
                let verdict = reply.ok().and_then(|reply| decode_verdict(&reply));
                weald.verdict(conn, asked, verdict.unwrap_or(Verdict::StoreDown), fx);
            },
        );
    }

    /// Sends a connection's JOIN or ACCESS to the node that owns the realm, and answers the connection with the reply.
    pub(crate) fn call_control(
        &mut self,
        conn: ConnId,
        id: &RealmId,
        request: &Request,
        fx: &mut dyn Effects,
    ) {
        let ids;
        let realm = &*id.0;
        let rpc = match request {
            Request::Join { source, body } => Rpc::Join {
                realm,
                source,
                body: body[..].into(),
            },
            Request::Query => Rpc::Query { realm },
            Request::Publish { body, groups } => {
                ids = encode_groups(groups);
                Rpc::Publish {
                    realm,
                    body: body[..].into(),
                    groups: ids[..].into(),
                }
            }
        };

        self.send_rpc(
            Destination::owner(id),
            codec::encode(&rpc),
            fx,
            move |weald, reply, fx| {
                let response = reply.ok().and_then(|reply| decode_response(&reply));
                weald.receive_response(conn, response.unwrap_or(Err(Refusal::OWNER_UNREACHABLE)), fx);
            },
        );
    }

    /// Asks the node that now serves the realm to wake the realm's absent devices.
    pub(crate) fn call_wake(&mut self, realm: &RealmId, category: Category, fx: &mut dyn Effects) {
        let rpc = Rpc::Wake {
            realm: &realm.0,
            category: category.bit(),
        };
        self.send_rpc(Destination::owner(realm), codec::encode(&rpc), fx, |_, _, _| {});
    }
}

impl Weald {
    /// Serves an RPC from another node. Returns `None`, without having answered, if the RPC is malformed or not for this
    /// shard.
    pub(crate) fn on_called(&mut self, caller: Caller, bytes: &Bytes, fx: &mut dyn Effects) -> Option<()> {
        let origin = Origin::of_call(caller);
        let control = |request| Waiter::Remote { origin, request };

        // Admission queries and control requests yield a waiter, which answers once the realm is loaded. The other
        // RPCs are dealt with in their arms. `PassEnded`, `Used` and `Wake` have no result, so their reply is empty
        // even on success.
        let (realm, waiter) = match codec::decode(bytes, RPC_BYTES_MAX)? {
            Rpc::Admission { realm, device } => {
                let device = PublicKey(*device);
                (realm, Waiter::AdmissionQuery { origin, device })
            }
            Rpc::Join { realm, source, body } => {
                if source.len() > NAME_BYTES_MAX {
                    return None;
                }
                let source = source.into();
                let body = bytes.slice_ref(body);
                (realm, control(Request::Join { source, body }))
            }
            Rpc::Query { realm } => (realm, control(Request::Query)),
            Rpc::Publish { realm, body, groups } => {
                let body = bytes.slice_ref(body);
                let groups = decode_groups(groups)?;
                (realm, control(Request::Publish { body, groups }))
            }
            Rpc::Founding { device } => {
                let asker = Asker::Node(caller);
                let device = PublicKey(*device);
                self.sessions
                    .founders
                    .asked(asker, device, &mut self.pending, &self.env, fx);
                return Some(());
            }
            Rpc::Sweep { realm, depth } => {
                let realm = self.env.own_realm(realm)?;
                let asker = orders::Asker::Node(caller);
                self.run(fx, |collector: &mut Collector, cx| {
                    collector.take_order(realm, depth, asker, cx)
                });
                return Some(());
            }
            // The marker counts the collector passes that must still keep objects without a record after a restore.
            // Only the node that owns it may decrement it.
            Rpc::SpendRestoreMarker => {
                self.run(fx, |_: &mut Collector, cx| {
                    spend_restore_marker(cx, move |_, was_set, cx| {
                        cx.effect(move |fx| fx.reply(caller, codec::encode(&was_set)))
                    })
                });
                return Some(());
            }
            Rpc::PassEnded => {
                pass_ended_elsewhere(&self.env);
                fx.reply(caller, Bytes::new());
                return Some(());
            }
            Rpc::Used { realm, totals } => {
                // If the realm is not in memory, it is loaded to add the totals, and then unloaded again.
                self.while_loaded(&self.env.own_realm(realm)?, Waiter::Used(totals), fx);
                fx.reply(caller, Bytes::new());
                return Some(());
            }
            Rpc::Wake { realm, category } => {
                // Another node passes on a wake only after a commit, and voice calls are never stored.
                let stored_categories = [Category::Message, Category::Handshake];
                let category = stored_categories
                    .into_iter()
                    .find(|known| known.bit() == category)?;
                let realm = self.env.own_realm(realm)?;
                self.when_loaded(&realm, Waiter::Wake(category), fx);
                fx.reply(caller, Bytes::new());
                return Some(());
            }
        };

        let realm = self.env.own_realm(realm)?;
        // If a control request fails, `send_response` counts that under the workspace and the phase of the client's
        // connection, so both are kept until then.
        if let Waiter::Remote { request, .. } = &waiter {
            self.sessions
                .calls_in_flight
                .insert(caller, (realm.clone(), request.phase()));
        }
        self.when_loaded(&realm, waiter, fx);
        Some(())
    }
}
