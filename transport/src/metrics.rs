//! The transport's metrics. Each shard is the only writer of its own [`Metrics`], and these are summed into a
//! [`Snapshot`] on request. No label ever comes from a peer. [`histogram`] holds the distributions, and
//! [`connections`] the figures of each connection. All shards share one log of [`causes`].

pub(crate) mod causes;
pub(crate) mod connections;
pub(crate) mod histogram;
pub(crate) mod safe_text;

use crate::driver::Buffers;
use crate::limits::connections::{ConnectionLimit, Refusal};
use crate::metrics::histogram::{Buckets, Scale};
use causes::CauseLog;
use drover_engine::Cause;
use drover_engine::core::Counter;
use drover_engine::core::effects::CloseReason;
use drover_engine::core::refusal_log::{FIXED, RefusalLog};
use drover_media::time::MonoTime;
use drover_media::{Drops, Reason};
use std::sync::Arc;

/// The buckets of [`Metrics::turn_us`]: recorded in microseconds, reported in seconds.
pub(crate) const TURN_SCALE: Scale = Scale(
    [
        250, 500, 1_000, 2_000, 3_000, 5_000, 10_000, 25_000, 100_000, 500_000,
    ],
    1e6,
);

/// The buckets of [`Metrics::long_turn_cpu_us`]: recorded in microseconds, reported in seconds.
pub(crate) const LONG_TURN_SCALE: Scale = Scale(
    [
        1_000, 2_000, 3_000, 4_000, 5_000, 7_000, 10_000, 15_000, 25_000, 100_000,
    ],
    1e6,
);

/// What one shard counts.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) accepted: Counter,
    pub(crate) accept_errors: Counter,
    pub(crate) accept_descriptor_limit: Counter,
    pub(crate) accept_half_open: Counter,
    pub(crate) sockets: Counter,
    pub(crate) upgraded: Counter,
    pub(crate) refused_malformed: Counter,
    pub(crate) refused_share: Counter,
    pub(crate) refused_ceiling: Counter,
    pub(crate) refused_stopping: Counter,
    pub(crate) head_deadline: Counter,
    pub(crate) http_answers: Counter,
    pub(crate) tls_handshakes: Counter,
    pub(crate) tls_failures: Counter,
    pub(crate) bytes_in: Counter,
    pub(crate) bytes_out: Counter,
    pub(crate) messages_in: Counter,
    pub(crate) messages_out: Counter,
    media_shed: [Counter; Reason::ALL.len()],
    pub(crate) media_held: Counter,
    pub(crate) copied_bytes: Counter,
    pub(crate) migrated: Counter,
    pub(crate) closed: [Counter; CLOSE_REASONS],
    pub(crate) peer_lost: Counter,
    pub(crate) transport_failures: Counter,
    pub(crate) oversize: Counter,
    pub(crate) turns: Counter,
    pub(crate) turn_us: Buckets,
    pub(crate) long_turn_cpu_us: Buckets,
    pub(crate) receive_slots: Counter,
    pub(crate) receive_slots_renewed: Counter,
    pub(crate) receive_starved: Counter,
    pub(crate) deferred_fresh: Counter,
    pub(crate) deferred_slow: Counter,
    pub(crate) deferred_long: Counter,
    pub(crate) deferred_idle: Counter,
    refusals: RefusalLog,
    /// The log of causes, which all shards share.
    pub(crate) causes: Arc<CauseLog>,
}

impl Metrics {
    /// The counters of one shard.
    pub(crate) fn new(causes: Arc<CauseLog>) -> Self {
        Self {
            causes,
            ..Self::default()
        }
    }

    /// Counts and logs a refusal at a connection limit, and returns its cause.
    pub(crate) fn refused(&self, refusal: Refusal, limit: &ConnectionLimit, now: MonoTime) -> Cause {
        let (counter, name, cause) = match refusal {
            Refusal::Share => (
                &self.refused_share,
                "source_share",
                Cause::TooManyLoginsFromAddress,
            ),
            Refusal::Ceiling => (&self.refused_ceiling, "connections", Cause::ConnectionLimit),
        };
        counter.add(1);
        self.refusals.refused(now, name, limit.setting().unwrap_or(FIXED));
        cause
    }

    /// Counts and logs a refusal at the limit on half-open sockets, and returns its cause.
    pub(crate) fn refused_half_open(&self, now: MonoTime) -> Cause {
        self.accept_half_open.add(1);
        self.refusals.refused(now, "half_open", FIXED);
        Cause::TooManyHandshakes
    }

    /// Counts and logs sockets that were closed for lack of descriptors, and returns their cause.
    pub(crate) fn refused_open_files(&self, sockets: u64, now: MonoTime) -> Cause {
        self.accept_descriptor_limit.add(sockets);
        self.refusals.refused(now, "open_files", "ulimit -n");
        Cause::OutOfDescriptors
    }

    /// Logs a transfer that was closed because the system has refused its thread, and returns its cause.
    pub(crate) fn refused_tasks(&self, now: MonoTime) -> Cause {
        self.refusals
            .refused(now, "tasks", "TasksMax=, pids.max or ulimit -u");
        Cause::OutOfTasks
    }

    /// Counts MEDIA frames that were dropped for a recipient.
    #[inline]
    pub(crate) fn count_drops(&self, drops: &Drops) {
        for (reason, frames) in drops.iter() {
            self.media_shed[reason as usize].add(frames as u64);
        }
    }

    /// Copies the statistics of the driver's receive pool.
    pub(crate) fn count_buffers(&self, buffers: Buffers) {
        self.receive_slots.set(buffers.count);
        self.receive_slots_renewed.set(buffers.renewed);
        self.receive_starved.set(buffers.starved);
    }
}

const CLOSE_REASONS: usize = 7;

/// Labels of [`Snapshot::closed`], in its order.
pub const CLOSE_REASON_LABELS: [&str; CLOSE_REASONS] = [
    "client",
    "handshake_deadline",
    "idle_deadline",
    "evicted",
    "protocol",
    "slow_reader",
    "shutdown",
];

/// The index of a reason in [`CLOSE_REASON_LABELS`].
pub(crate) fn position(reason: CloseReason) -> usize {
    match reason {
        CloseReason::Client => 0,
        CloseReason::HandshakeDeadline => 1,
        CloseReason::IdleDeadline => 2,
        CloseReason::Evicted => 3,
        CloseReason::Protocol => 4,
        CloseReason::SlowReader => 5,
        CloseReason::Shutdown => 6,
    }
}

/// The sums over all shards at one moment. Fields are counters since the start, unless marked as gauges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Stream sockets accepted and not refused at once.
    pub accepted: u64,
    /// Failed accepts other than at the descriptor limit.
    pub accept_errors: u64,
    /// Connections closed at accept because no file descriptor was free, apart from those reserved for the store and
    /// other uses.
    pub accept_descriptor_limit: u64,
    /// Connections closed at accept because too many had not upgraded yet, in total or from their address.
    pub accept_half_open: u64,
    /// Gauge: connections on the shards in any phase, including the channels of multiplexers.
    pub sockets: u64,
    /// Gauge: connections that count against the relay's connection limit.
    pub connections: u64,
    /// WebSocket upgrades completed.
    pub upgraded: u64,
    /// Upgrade requests answered 400, 405 or 426, refused handshakes of other framings, and invalid PROXY headers.
    pub refused_malformed: u64,
    /// Connections refused because their client address already had too many unauthenticated connections.
    pub refused_share: u64,
    /// Connections refused at a connection limit.
    pub refused_ceiling: u64,
    /// Connections refused because the relay is stopping, or its node takes no clients.
    pub refused_stopping: u64,
    /// Connections closed because the request or handshake was not complete in time.
    pub head_deadline: u64,
    /// HTTP requests that were neither upgraded nor counted in one of the `refused_` fields, including bulk transfers.
    pub http_answers: u64,
    /// TLS handshakes completed.
    pub tls_handshakes: u64,
    /// TLS connections ended by an error, in the handshake or later.
    pub tls_failures: u64,
    /// Times a changed certificate or key could not be used and the old one was kept.
    pub tls_reload_failures: u64,
    /// Bytes read from sockets.
    pub bytes_in: u64,
    /// Bytes written to sockets.
    pub bytes_out: u64,
    /// Messages handed to the engine, or forwarded to another node.
    pub messages_in: u64,
    /// Messages the engine queued.
    pub messages_out: u64,
    /// MEDIA frames that were dropped for a recipient.
    pub media_shed: u64,
    /// The same frames by their reason, in the order of [`Reason::ALL`].
    pub media_shed_by_reason: [u64; Reason::ALL.len()],
    /// Bytes of queued messages that were copied on their way to a socket instead of being written in place.
    pub copied_bytes: u64,
    /// Connections moved to another shard.
    pub migrated: u64,
    /// Connections that were ended by the engine, for a dead peer or at shutdown, counted by reason
    /// ([`CLOSE_REASON_LABELS`]).
    pub closed: [u64; CLOSE_REASONS],
    /// Connections lost to a reset or a socket error.
    pub peer_lost: u64,
    /// Connections closed because the peer broke RFC 6455 or the rules of another framing.
    pub transport_failures: u64,
    /// Connections closed for an oversized message, or for buffering too much before authentication.
    pub oversize: u64,
    /// Turns of the shard loops.
    pub turns: u64,
    /// Gauge: buffers of the pools that bytes are received into (io_uring).
    pub receive_slots: u64,
    /// How often a receive buffer had to be allocated anew, because a message still referenced its old memory.
    pub receive_slots_renewed: u64,
    /// Receives that were restarted because no receive buffer was free.
    pub receive_starved: u64,
    /// The number of turns for which a handshake waited behind other handshakes, summed over all connections.
    pub deferred_fresh: u64,
    /// Times that a connection's input was deferred because its earlier input was slow to handle.
    pub deferred_slow: u64,
    /// Times that a connection's input was deferred in the middle of a long message.
    pub deferred_long: u64,
    /// Times that a connection's input was deferred because it sent mostly pings, pongs, tiny fragments or refused
    /// messages.
    pub deferred_idle: u64,
}

impl Snapshot {
    /// Adds one shard's counts.
    pub(crate) fn add(&mut self, shard: &Metrics) {
        let Metrics {
            accepted,
            accept_errors,
            accept_descriptor_limit,
            accept_half_open,
            sockets,
            upgraded,
            refused_malformed,
            refused_share,
            refused_ceiling,
            refused_stopping,
            head_deadline,
            http_answers,
            tls_handshakes,
            tls_failures,
            bytes_in,
            bytes_out,
            messages_in,
            messages_out,
            media_shed,
            media_held: _,
            copied_bytes,
            migrated,
            closed,
            peer_lost,
            transport_failures,
            oversize,
            turns,
            // `Relay` sums the histograms separately.
            turn_us: _,
            long_turn_cpu_us: _,
            receive_slots,
            receive_slots_renewed,
            receive_starved,
            deferred_fresh,
            deferred_slow,
            deferred_long,
            deferred_idle,
            // These are logs, not counters.
            refusals: _,
            causes: _,
        } = shard;

        for (sum, counter) in [
            (&mut self.accepted, accepted),
            (&mut self.accept_errors, accept_errors),
            (&mut self.accept_descriptor_limit, accept_descriptor_limit),
            (&mut self.accept_half_open, accept_half_open),
            (&mut self.sockets, sockets),
            (&mut self.upgraded, upgraded),
            (&mut self.refused_malformed, refused_malformed),
            (&mut self.refused_share, refused_share),
            (&mut self.refused_ceiling, refused_ceiling),
            (&mut self.refused_stopping, refused_stopping),
            (&mut self.head_deadline, head_deadline),
            (&mut self.http_answers, http_answers),
            (&mut self.tls_handshakes, tls_handshakes),
            (&mut self.tls_failures, tls_failures),
            (&mut self.bytes_in, bytes_in),
            (&mut self.bytes_out, bytes_out),
            (&mut self.messages_in, messages_in),
            (&mut self.messages_out, messages_out),
            (&mut self.copied_bytes, copied_bytes),
            (&mut self.migrated, migrated),
            (&mut self.peer_lost, peer_lost),
            (&mut self.transport_failures, transport_failures),
            (&mut self.oversize, oversize),
            (&mut self.turns, turns),
            (&mut self.receive_slots, receive_slots),
            (&mut self.receive_slots_renewed, receive_slots_renewed),
            (&mut self.receive_starved, receive_starved),
            (&mut self.deferred_fresh, deferred_fresh),
            (&mut self.deferred_slow, deferred_slow),
            (&mut self.deferred_long, deferred_long),
            (&mut self.deferred_idle, deferred_idle),
        ] {
            // This wraps as `Counter` itself does. No sum is expected to: a shard lowers only gauges that it raised.
            *sum = sum.wrapping_add(counter.get());
        }

        for (sum, counter) in self.closed.iter_mut().zip(closed) {
            *sum += counter.get();
        }
        for (sum, counter) in self.media_shed_by_reason.iter_mut().zip(media_shed) {
            *sum += counter.get();
        }
        self.media_shed = self.media_shed_by_reason.iter().sum();
    }
}
