//! Moving a connection to the shard that owns its realm, with everything not yet parsed or not yet written.
//!
//! The old shard releases the socket from its driver and posts it to the new shard's mailbox, with its TLS state,
//! framing, outbox, permit and session. The new shard gives it a new id, tells its engine, and handles the buffered
//! input. If either driver fails, the connection is dropped. A socket that a front end takes over, as for a file
//! transfer, leaves the loop by the same path.

use super::causes::Reporting;
use crate::driver::Driver;
use crate::front_end::accept::Detached;
use crate::front_end::framing::Framer;
use crate::front_end::tls::TlsSession;
use crate::limits::connections::Permit;
use crate::metrics::connections::Meter;
use crate::shard::connection::{Conn, Node, Phase};
use crate::shard::mailbox::ShardEvent;
use crate::shard::schedule::InputUsage;
use crate::shard::sockets::Released;
use crate::shard::turn::Turn;
use drover_engine::core::outbox::Outbox;
use drover_engine::core::{ConnPhase, Migration};
use drover_engine::{Cause, ConnId, Event};

/// A connection in transit between two shards.
pub(crate) struct MigratingConn {
    stream: Released,
    tls: Option<Box<TlsSession>>,
    framer: Framer,
    outbox: Outbox,
    permit: Option<Permit>,
    meter: Meter,
    reporting: Reporting,
    session: Box<Migration>,
    /// A paused connection stays paused on the new shard, until the engine resumes it.
    paused: bool,
    /// A multiplexer reports the end of the input only once, so the new shard can learn it only from this flag.
    has_eof: bool,
    client_node: Node,
}

impl<D: Driver> Turn<D> {
    /// Sends a connection to the shard that the engine chose. If its handshake has asked to take the socket over from
    /// the loop, as for a file transfer, hands the socket over instead.
    pub(crate) fn migrate_out(&mut self, id: ConnId) {
        // Copy the traffic meter before `remove` ends it. A socket that is taken over has none, and needs none.
        let meter = self
            .io
            .meters
            .0
            .get(id.index as usize)
            .copied()
            .unwrap_or_default();
        let Some(mut conn) = self.io.remove(id) else {
            return;
        };

        let shard = match &conn.phase {
            Phase::Migrating(migrating) => migrating.shard,
            _ => self.io.me,
        };
        let (stream, mut unhandled_input) = match self.io.sockets.release(conn.socket, shard) {
            Ok(released) => released,
            Err(error) => {
                // Protocols move a connection during its login. A failed take-over is counted under that phase too.
                self.io
                    .metrics
                    .causes
                    .ended(&conn.reporting.facts, ConnPhase::Login, Cause::InternalError);
                tracing::error!(%error, "a connection can't be moved");
                return;
            }
        };
        conn.keep(&mut unhandled_input);

        let (migrating, stream) = match (conn.phase, stream) {
            (Phase::Migrating(migrating), stream) => (migrating, stream),
            (Phase::Detaching(take_over), Released::Stream(socket)) => {
                let taken = take_over(Detached {
                    socket,
                    tls: conn.tls,
                    received: conn.framer.take_buffered(),
                    half_open: conn.half_open,
                    facts: conn.reporting.facts,
                    causes: self.io.metrics.causes.clone(),
                });
                if taken.is_err() {
                    let cause = self.io.metrics.refused_tasks(self.io.now.mono);
                    self.io.metrics.causes.turned_away(ConnPhase::Transfer, cause);
                }
                return;
            }
            // This does not occur: only these two phases queue a connection here, and a channel is never taken over.
            _ => return,
        };

        self.io.metrics.migrated.add(1);
        let migrant = MigratingConn {
            stream,
            tls: conn.tls,
            framer: conn.framer,
            outbox: conn.outbox,
            permit: conn.permit,
            meter,
            reporting: conn.reporting,
            session: migrating.session,
            paused: conn.paused,
            has_eof: conn.has_eof,
            client_node: conn.client_node,
        };
        self.io.shared.mailboxes[migrating.shard].post(ShardEvent::MigratingConn(Box::new(migrant)));
    }

    /// Registers a connection that arrives from another shard.
    pub(crate) fn migrate_in(&mut self, migrant: MigratingConn) {
        let id = self.io.conns.next_id();
        let socket = match self.io.sockets.adopt(migrant.stream, id) {
            Ok(socket) => socket,
            Err(error) => {
                self.io.metrics.causes.ended(
                    &migrant.reporting.facts,
                    ConnPhase::Login,
                    Cause::InternalError,
                );
                tracing::error!(%error, "cannot adopt a connection from another shard");
                return;
            }
        };
        if migrant.paused {
            self.io.sockets.pause(socket);
        }

        self.io.conns.insert(Conn {
            tls: migrant.tls,
            outbox: migrant.outbox,
            permit: migrant.permit,
            paused: migrant.paused,
            has_eof: migrant.has_eof,
            client_node: migrant.client_node,
            ..Conn::new(socket, migrant.framer, Phase::Open, migrant.reporting)
        });
        self.io.meters.insert(id, migrant.meter);
        self.io.metrics.sockets.add(1);
        self.io.mark_dirty(id);

        let arrived = Event::Arrived {
            conn: id,
            session: migrant.session,
        };
        self.shard.handle(self.io.now, arrived, &mut self.io);
        // The node may have stopped taking clients while this one was between shards.
        if self.io.refuses_clients && migrant.client_node == Node::This {
            self.close_for_retry(id, Cause::NodeNotServing);
        }

        // `used` still counts the input of the connection that was served last. This one starts with a full budget.
        self.used = InputUsage::default();
        self.resume(id);
    }
}
