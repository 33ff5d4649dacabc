//! Accepting an envelope. The first check that fails decides the error code. The rate and size limits are checked
//! before the envelope is parsed.

use super::Hub;
use super::edge::EdgeId;
use super::outbox::{Entry, Source};
use super::records::{Change, Route};
use super::session::{NO_BATCH, Reply};
use crate::core::refusal_log::FIXED;
use crate::core::{Cause, ConnId, Now};
use drover_wire::federation::{CONTROL_PLANE, Code, Envelope, Frame, Uuid, close, json};

/// The most submits per minute that may be refused with an error that is not retryable. One more closes the connection.
const REFUSALS_PER_MINUTE_MAX: u32 = 100;
/// While a connected edge's outbox is smaller than this, new entries keep their journal record in memory, so that
/// delivery needs no read.
const CACHE_BYTES_MAX: u64 = 1 << 20;
/// A longer `event_id` is not echoed in a refusal.
const ECHO_BYTES_MAX: usize = 128;
/// A submit that the rate limit refuses adds at least this much to its edge's `excess_bytes`, which decides whether the
/// edge is flooding the hub.
const EXCESS_BYTES_MIN: usize = 1024;

/// An envelope that the hub acknowledges.
struct Acceptance {
    event_id: Uuid,
    /// Whether the envelope had been accepted before, and was not queued again.
    duplicate: bool,
}

/// Why a frame is refused on a connection that stays open.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    /// What the edge is told.
    pub(super) code: Code,
    /// What the operator is told.
    pub(super) cause: Cause,
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        let cause = usual_cause(code);
        Self { code, cause }
    }
}

/// The reply that refuses the submit `id`.
pub(super) fn submit_error(
    id: &str,
    event_id: Option<&str>,
    refusal: Refusal,
    retry_after_ms: Option<u64>,
) -> Reply {
    let code = refusal.code;
    let frame = Frame::SubmitErr {
        id: id.into(),
        event_id: event_id.map(Into::into),
        code: code.as_str().into(),
        retryable: code.is_retryable(),
        retry_after_ms,
    };
    Reply::Refused(frame.to_string(), refusal)
}

/// The cause that an error code has, unless its refusal names another.
fn usual_cause(code: Code) -> Cause {
    match code {
        Code::RateLimited => Cause::SubmitRate,
        Code::TooLarge => Cause::EventTooLarge,
        Code::OriginMismatch => Cause::EventOriginMismatch,
        Code::UntrustedOrigin => Cause::EdgeNotTrusted,
        Code::ExpiredKey => Cause::EdgeKeyExpired,
        Code::BadSignature | Code::BadSignatureEncoding => Cause::EventSignatureInvalid,
        Code::UnknownTarget => Cause::EventTargetUnknown,
        Code::OutboxFull => Cause::TargetOutboxFull,
        Code::Unavailable => Cause::EventNotTaken,
        Code::Internal => Cause::StoreUnavailable,
        Code::UnknownFrame => Cause::FrameMalformed,
        _ => Cause::EventMalformed,
    }
}

impl Hub {
    /// Handles a `submit` frame, and queues its acknowledgement or refusal. `id` is the request's id, and `after` names an
    /// envelope that must have been accepted before this one.
    pub(super) fn submit(
        &mut self,
        now: Now,
        conn: ConnId,
        origin: EdgeId,
        id: String,
        after: Option<Uuid>,
        text: &str,
    ) {
        let interval_ns = 1_000_000_000 / self.config.submit_rate.max(1);
        let token = self.edges[origin]
            .bucket
            .take(now.mono, interval_ns, self.config.submit_burst);
        let retry_after_ms = token.err();
        let verdict = if token.is_ok() {
            self.accept(now, origin, after, text)
        } else {
            self.refusals
                .refused(now.mono, "submit_rate", "DROVER_FEDERATION_SUBMIT_RATE");
            // An edge with too many excess bytes is no longer read. Even a short submit costs CPU to refuse, hence the
            // minimum.
            self.edges[origin].excess_bytes += text.len().max(EXCESS_BYTES_MIN);
            Err(Code::RateLimited.into())
        };

        let edge = &self.edges[origin];
        match verdict {
            Ok(Acceptance { event_id, duplicate }) => {
                if duplicate {
                    edge.metrics.duplicate.add(1);
                }
                // `accepted_in` is the batch of the edge's latest accepted envelope. A duplicate waits for it too,
                // because the original may not be durable yet.
                self.reply_after(
                    conn,
                    edge.accepted_in,
                    Reply::Ack {
                        id,
                        event_id,
                        duplicate,
                    },
                );
            }
            Err(refusal) => {
                edge.metrics.refused.add(1);
                let event_id = json::peek(text, "event_id").filter(|id| id.len() <= ECHO_BYTES_MAX);
                self.reply_after(
                    conn,
                    NO_BATCH,
                    submit_error(&id, event_id.as_deref(), refusal, retry_after_ms),
                );

                if !refusal.code.is_retryable()
                    && let Some(session) = self.sessions.get_mut(conn)
                    && !session.refusals.charge(now.wall, REFUSALS_PER_MINUTE_MAX)
                {
                    self.close(now, conn, close::FLOODING, Cause::TooManyRefusals);
                }
            }
        }
    }

    /// Checks an envelope and, unless it is a duplicate, adds it to the open batch. `after` is the id of an earlier
    /// envelope of `origin` that must have been accepted already.
    fn accept(
        &mut self,
        now: Now,
        origin: EdgeId,
        after: Option<Uuid>,
        text: &str,
    ) -> Result<Acceptance, Refusal> {
        // While this node's cluster lease is overdue, another node may have taken over the hub.
        if self.placement.is_lapsed() {
            return Err(Code::Unavailable.into());
        }
        if text.len() as u64 > self.config.limits.max_envelope_bytes {
            self.refusals
                .refused(now.mono, "envelope_bytes", "DROVER_FEDERATION_MAX_ENVELOPE_BYTES");
            return Err(Code::TooLarge.into());
        }

        let envelope = Envelope::parse(text)?;
        let edge = &self.edges[origin];
        if *envelope.origin_edge != *edge.name {
            return Err(Code::OriginMismatch.into());
        }
        let key = self.trust.origin_key(&edge.name, now.wall.as_ms())?;
        if self.config.verify_signatures {
            edge.metrics.verifications.add(1);
            envelope.verify(key)?;
        }

        let seen = |id: Uuid| edge.seen.contains(&id.0, self.seen_since(now).as_ms());
        if seen(envelope.event_id) {
            return Ok(Acceptance {
                event_id: envelope.event_id,
                duplicate: true,
            });
        }
        let in_order = after.is_none_or(seen);
        let target = self.target(now, &envelope, text.len() as u64)?;
        // A missing predecessor and the back-off after a failed commit only ask for a retry, so an error of the target,
        // which may be permanent, takes precedence.
        if !in_order || self.backing_off {
            return Err(Code::Unavailable.into());
        }

        // Edges are trusted, so a connected one is expected to empty its outbox.
        if target.is_some_and(|target| self.edges[target].conn.is_none())
            && let Some(budget) = &self.disk_budget
            && !self.journal.commits.open.disk.add(budget, text.len())
        {
            self.refusals.refused(now.mono, "hub_disk_share", FIXED);
            return Err(Refusal {
                code: Code::OutboxFull,
                cause: Cause::DiskShareTaken,
            });
        }

        let edge = &mut self.edges[origin];
        edge.seen.insert(envelope.event_id.0, now.wall.as_ms());
        // The acknowledgement waits for this batch.
        edge.accepted_in = self.journal.commits.open_number();
        let route = Route {
            event_id: envelope.event_id.0,
            origin_edge: envelope.origin_edge.to_string(),
            target_edge: envelope.target_edge.to_string(),
            created_at: envelope.created_at.to_string(),
            logged_ms: now.wall.as_ms(),
        };
        match target {
            Some(target) => self.enqueue(now, target, Source::Edge(origin), Some(route), text),
            // The envelope is addressed to the hub itself.
            None => self.control(now, origin, route, &envelope),
        }
        Ok(Acceptance {
            event_id: envelope.event_id,
            duplicate: false,
        })
    }

    /// Returns the envelope's target edge, or `None` if the target is `CONTROL_PLANE`, the hub's only address. The
    /// hub's own edge id serves only as an origin. Fails if the target may not receive the envelope, or has no room.
    fn target(&mut self, now: Now, envelope: &Envelope, bytes: u64) -> Result<Option<EdgeId>, Code> {
        let name = &*envelope.target_edge;
        if name == CONTROL_PLANE {
            return Ok(None);
        }
        let receives = self.trust.active(name).is_some_and(|peer| peer.receive);
        // The protocol has one code for a target that is no trusted receiver and for one that is the origin itself.
        if !receives || name == envelope.origin_edge || name == self.config.identity.edge_id() {
            return Err(Code::UnknownTarget);
        }

        let id = self.edges.intern(name, &self.metrics);
        self.expire(now, id);
        let outbox = &self.edges[id].outbox;
        if outbox.bytes + bytes > self.config.outbox_bytes_max {
            self.refusals
                .refused(now.mono, "outbox_bytes", "DROVER_FEDERATION_OUTBOX_MAX_BYTES");
            // An envelope that would not fit even into an empty outbox is refused for good.
            let may_fit = bytes <= self.config.outbox_bytes_max;
            return Err(if may_fit { Code::OutboxFull } else { Code::TooLarge });
        }
        if outbox.entries.len() as u64 >= self.config.outbox_count_max {
            self.refusals
                .refused(now.mono, "outbox_count", "DROVER_FEDERATION_OUTBOX_MAX_COUNT");
            return Err(Code::OutboxFull);
        }
        Ok(Some(id))
    }

    /// Appends an envelope to `target`'s outbox. `route` is its row for the routing log, and is `None` for an event
    /// that the hub itself originates. Such an event replaces an unsent one of the same type.
    pub(super) fn enqueue(
        &mut self,
        now: Now,
        target: EdgeId,
        source: Source,
        route: Option<Route>,
        envelope: &str,
    ) {
        // The protocol calls the hub's own events hints. The record keeps the type, so that a load can restore
        // `source`.
        let mut hint = None;
        let mut replaces = None;
        if let Source::Hub(kind) = source {
            hint = Some(kind);
            let outbox = &self.edges[target].outbox;
            if let Some(index) = outbox
                .entries
                .iter()
                .rposition(|entry| entry.source == source && entry.seq > outbox.ever_sent)
            {
                replaces = Some(outbox.entries[index].position);
                self.drop_entry(target, index);
            }
        }

        let edge = &mut self.edges[target];
        let seq = edge.outbox.numbering.last + 1;
        let at = now.wall;
        let change = Change::Enqueue {
            edge: &edge.name,
            seq,
            at_ms: at.as_ms(),
            envelope,
            hint,
            replaces,
        };
        let (position, record) = self.journal.push(route, Some(change));

        // An entry that does not keep its record is read from the journal when its turn comes.
        let record = (edge.conn.is_some() && edge.outbox.bytes < CACHE_BYTES_MAX).then_some(record);
        edge.outbox.push(Entry {
            seq,
            position,
            source,
            at,
            bytes: envelope.len() as u64,
            record,
        });
        self.awaiting_commit.extend(edge.conn);
    }
}
