//! What the store is asked for, and who gets its answers.

use super::{Reply, Weald, control};
use crate::core::effects::Effects;
use crate::core::event::{ConnId, Ticket};
use crate::core::invariant;
use crate::core::{Answer, Request};
use crate::weald::group::Loaded;
use crate::weald::inspect::TransparencyLog;
use crate::weald::session::{Session, Waiting};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::stream::Kind;
use drover_storage::stream::Stream;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;

/// What to do with a result once it has arrived.
pub(super) type Then<T> = Box<dyn FnOnce(&mut Weald, T, &mut dyn Effects) + Send>;

/// What a ticket stands for.
pub(super) enum Pending {
    /// The batch under way.
    Batch,
    /// A group's index.
    Index { group: u32, kind: Kind },
    /// A realm's records, for its transparency log.
    Log { reply: Reply<Option<TransparencyLog>> },
    /// A realm's byte count.
    Usage { realm: u32 },
    /// A page of a connection's replay.
    Replay { conn: ConnId },
    /// The envelopes of a connection's RECON.
    Recon { conn: ConnId },
    /// The accepted envelope a duplicate of a map session is answered with.
    Again { conn: ConnId },
    /// Groups named by a member.
    Claim { conn: ConnId, groups: Vec<GroupId> },
    /// A stage of a group's DROP.
    Drop { group: u32 },
    /// A request that carries its own continuation.
    Then(Then<Answer>),
    /// A record or an index the collector counts by.
    Overdue,
    /// A one-time code being hashed.
    Code { realm: u32, check: control::CodeTry },
}

impl Weald {
    /// Sends a request to the store and calls `then` with the answer.
    pub(super) fn ask(
        &mut self,
        request: Request,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Answer, &mut dyn Effects) + Send + 'static,
    ) {
        self.pending.ask(Pending::Then(Box::new(then)), request, fx);
    }

    /// Whether a stream's index is in memory; if not, it is asked for and the frame parked.
    pub(super) fn has_index(
        &mut self,
        conn: ConnId,
        group: u32,
        kind: Kind,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> bool {
        let id = self.groups[group as usize].id;
        let loaded = self.loaded(group, kind);
        match loaded {
            Loaded::Warm(_) => return true,
            // A frame handled again for another reason waits already.
            Loaded::Loading { waiters, .. } if waiters.contains(&conn) => {}
            Loaded::Loading { waiters, .. } => waiters.push(conn),
            Loaded::Cold => {
                let ticket = self.pending.issue(Pending::Index { group, kind });
                let waiters = vec![conn];
                *self.loaded(group, kind) = Loaded::Loading { ticket, waiters };
                fx.request(
                    ticket,
                    Request::Index {
                        stream: Stream { kind, key: id.0 },
                        from: 0,
                        max: usize::MAX,
                    },
                );
            }
        }
        self.park(conn, message);
        false
    }

    pub(super) fn loaded(&mut self, group: u32, kind: Kind) -> &mut Loaded {
        let group = &mut self.groups[group as usize];
        match kind {
            Kind::ENVELOPES => &mut group.envelopes,
            _ => &mut group.handshakes,
        }
    }

    pub(super) fn on_stored(&mut self, ticket: Ticket, answer: Answer, fx: &mut dyn Effects) {
        match (self.pending.redeem(ticket), answer) {
            (Some(Pending::Batch), Answer::Append(result)) => self.batch_done(&result, fx),
            (Some(Pending::Index { group, kind }), Answer::Index(result)) => {
                self.index_read(ticket, group, kind, result, fx);
            }
            (Some(Pending::Log { reply }), Answer::Load(result)) => Self::log_read(reply, &result),
            (Some(Pending::Usage { realm }), Answer::Usage(result)) => {
                self.realm_read(realm, result.map(|u| (None, Some(u))), fx);
            }
            (Some(Pending::Replay { conn }), Answer::Read(result)) => self.replay_read(conn, result, fx),
            (Some(Pending::Recon { conn }), Answer::Read(result)) => self.recon_read(conn, result, fx),
            (Some(Pending::Again { conn }), Answer::Read(result)) => self.again_read(conn, result, fx),
            (Some(Pending::Claim { conn, groups }), Answer::Claim(result)) => {
                self.groups_claimed(conn, &groups, result, fx);
            }
            (Some(Pending::Drop { group }), answer) => self.drop_stored(ticket, group, answer, fx),
            (Some(Pending::Overdue), answer) => self.overdue_read(answer, fx),
            (Some(Pending::Then(then)), answer) => then(self, answer, fx),
            (Some(_), _) => invariant::violated("an answer of another shape than its request"),
            (None, _) => {}
        }
    }

    fn index_read(
        &mut self,
        asked: Ticket,
        group: u32,
        kind: Kind,
        result: Result<Vec<drover_storage::log::IndexEntry>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        let (secret, first_seq) = (self.secret, self.config.first_seq);
        let loaded = self.loaded(group, kind);
        let waiters = match std::mem::take(loaded) {
            Loaded::Loading { ticket, waiters } if ticket == asked => waiters,
            other => {
                *loaded = other; // the realm was dropped meanwhile, and perhaps loaded again
                return;
            }
        };
        match result {
            Ok(entries) => {
                let first = match kind {
                    Kind::ENVELOPES => first_seq,
                    _ => 0,
                };
                *loaded = Loaded::Warm(crate::core::index::Index::new(&entries, first, secret));
                self.retry.extend(waiters);
            }
            Err(_) => {
                for conn in waiters {
                    let waits = |s: &mut Session| matches!(s.waiting, Waiting::Parked(_));
                    if self.session(conn).is_some_and(waits) {
                        self.answered_refusal(conn, Code::Backpressure.into(), fx);
                    }
                }
            }
        }
    }
}
