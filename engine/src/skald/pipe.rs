//! Pipes: two members' sockets spliced together.
//!
//! As with media frames, a message is forwarded as a reference to the buffer it was read into. A pipe carries a byte
//! stream and must not shed, so a full outbox pauses the sender instead.

use super::context::{Context, NamespaceIdx};
use super::namespace::Namespace;
use super::session::{End, Stage};
use super::{PROTOCOL, Posted};
use crate::core::budget::TokenBucket;
use crate::core::outbox::{self, Outbound};
use crate::core::{Cause, CloseHow, ConnId, EngineMessage, Inbound};
use drover_media::time::MonoTime;
use drover_wire::id::PublicKey;
use drover_wire::skald::Code;
use drover_wire::skald::pipe::Hello;
use std::time::Duration;

/// The bytes that a forwarded message counts against the peer's outbox in addition to its length. The message shares
/// the buffer into which it was read, so that whole buffer stays allocated while the message is queued.
const READ_BUFFER_BYTES: usize = 128 << 10;
/// The rate limit allows a burst of as many bytes as it grants in this time.
const BURST_MS: u64 = 1000;

pub(super) struct PipeEnd {
    pub(super) index: NamespaceIdx,
    pub(super) hello: Hello,
    /// The other end, once it has arrived.
    pub(super) peer: Option<ConnId>,
    /// A message from this end that cannot be forwarded yet: the other end has not arrived, that end's outbox is full,
    /// or the rate limit is exceeded.
    pub(super) held: Option<Outbound>,
    /// The rate limit, charged with everything read so far.
    bucket: TokenBucket,
}

impl PipeEnd {
    /// When the rate limit lets the held message go.
    pub(super) fn release_at(&self) -> MonoTime {
        MonoTime::from_ms((self.bucket.full_at().as_millis() as u64).saturating_sub(BURST_MS))
    }
}

impl Namespace {
    /// Admits one end of a pipe. The first end waits for its peer, and the second starts the pipe.
    pub(super) fn open_pipe_end(&mut self, conn: ConnId, hello: Hello, cx: &mut Context) {
        let config = cx.shard.config.clone();
        let peer = cx.shard.rendezvous.get(&hello.connection_id).copied();
        let is_admitted = match peer.and_then(|peer| cx.pipe_end(peer)) {
            Some(waiting) => waiting.hello.matches(&hello),
            None => self.pipes.len() < config.pipes_max,
        };
        if !is_admitted {
            let cause = if peer.is_some() {
                Cause::PipeEndsMismatch
            } else {
                Cause::PipeLimit
            };
            // A pipe's client gets no error frame, so it never sees the code. The operator sees the cause.
            cx.close(conn, End::Error(Code::Unauthorized, cause), CloseHow::Flush);
            match peer {
                // A mismatch closes both ends. The waiting one may be listed in another namespace, which `self` cannot
                // update, so the shard posts itself a message to close it.
                Some(peer) => cx.fx.post(
                    cx.shard.index,
                    EngineMessage::new(PROTOCOL, Posted::PipeMismatch(peer)),
                ),
                None => cx.log_limit("pipes", "DROVER_SKALD_PIPE_MAX_PER_NS"),
            }
            return;
        }

        let end = PipeEnd {
            index: self.index,
            hello,
            peer,
            held: None,
            bucket: TokenBucket::default(),
        };
        cx.admit(
            conn,
            Stage::Pipe(Box::new(end)),
            config.pipe_pending_ttl_ms,
            config.pipe_frame_bytes_max,
        );

        let Some(peer) = peer else {
            self.pipes.push(vec![conn]);
            cx.shard.rendezvous.insert(hello.connection_id, conn);

            // The other shards are told of this end. If one of them has an end waiting under the same id, that end is
            // in another namespace, and both ends are closed.
            let from = cx.shard.index;
            for shard in (0..cx.shard.shards).filter(|shard| *shard != from) {
                cx.fx.post(
                    shard,
                    EngineMessage::new(
                        PROTOCOL,
                        Posted::PipeWaiting {
                            id: hello.connection_id,
                            shard: from,
                            conn,
                        },
                    ),
                );
            }
            return;
        };

        cx.shard.rendezvous.remove(&hello.connection_id);
        if let (Some(ends), Some(waiting)) = (
            self.pipes.iter_mut().find(|ends| ends[0] == peer),
            cx.pipe_end(peer),
        ) {
            ends.push(conn);
            waiting.peer = Some(conn);
        }

        // On both ends, the idle timeout replaces the rendezvous deadline. The first end may hold a message already.
        cx.pipe_activity(conn);
        cx.forward(peer);
    }

    /// Closes one end of a pipe. The other end is closed once everything that was forwarded to it has been written.
    pub(super) fn close_pipe_end(&mut self, conn: ConnId, end: End, cx: &mut Context) {
        let how = if matches!(end, End::Evicted(_)) {
            CloseHow::Evict
        } else {
            CloseHow::Flush
        };
        let Some(Stage::Pipe(closed)) = cx.close(conn, end, how).map(|session| session.stage) else {
            return;
        };

        self.pipes.retain_mut(|ends| {
            ends.retain(|open| *open != conn);
            !ends.is_empty()
        });
        match closed.peer {
            Some(peer) => cx.fx.watch_written(peer),
            None => {
                cx.shard.rendezvous.remove(&closed.hello.connection_id);
            }
        }
    }

    pub(super) fn close_pipes_of(&mut self, key: &PublicKey, cx: &mut Context) {
        for conn in self.pipes.concat() {
            if cx.pipe_end(conn).is_some_and(|end| end.hello.key == *key) {
                self.close_pipe_end(conn, End::Evicted(Cause::DeviceRemoved), cx);
            }
        }
    }
}

impl Context<'_> {
    pub(super) fn pipe_end(&mut self, conn: ConnId) -> Option<&mut PipeEnd> {
        match &mut self.shard.sessions.get_mut(conn)?.stage {
            Stage::Pipe(end) => Some(end),
            _ => None,
        }
    }

    /// Restarts the idle timer of both ends of a running pipe.
    pub(super) fn pipe_activity(&mut self, conn: ConnId) -> Option<()> {
        let peer = self.pipe_end(conn)?.peer?;
        // The idle time starts only when the rate limit has released both ends, so that a throttled pipe is not closed
        // as idle.
        let busy_until = self
            .pipe_end(conn)?
            .release_at()
            .max(self.pipe_end(peer)?.release_at());
        for end in [peer, conn] {
            self.shard.sessions.get_mut(end)?.deadline =
                busy_until.max(self.now.mono) + self.shard.config.pipe_idle_timeout_ms;
            self.arm(end);
        }
        Some(())
    }

    /// Charges a message from a pipe end to its rate limit, and forwards it or holds it until it can go.
    pub(super) fn pipe_message(&mut self, conn: ConnId, message: Inbound) {
        let len = message.payload().len();
        let rate = self.shard.config.pipe_bytes_per_sec;
        let now = Duration::from_millis(self.now.mono.as_ms());
        self.shard.metrics.pipe_bytes.add(len as u64);

        let Some(end) = self.pipe_end(conn) else { return };
        if rate > 0 {
            let cost = Duration::from_micros((len as u64 * 1_000_000).div_ceil(rate));
            end.bucket.spend(now, cost);
        }

        // The cost is the message's charge against the peer's outbox, and includes the read buffer that it keeps
        // allocated. `watch_capacity` waits only for a quarter of the outbox, so a higher cost might still not fit then.
        let cost = (len + READ_BUFFER_BYTES).min(outbox::COST_MAX / 4) as u32;
        end.held = Some(Outbound {
            bytes: message.into_framed().0,
            messages: 1,
            cost,
        });
        self.pipe_activity(conn);
        self.forward(conn);
    }

    /// Forwards the message held for `conn`, if it can go now.
    pub(super) fn forward(&mut self, conn: ConnId) -> Option<()> {
        let now = self.now.mono;
        let end = self.pipe_end(conn).filter(|end| end.release_at() <= now)?;
        let peer = end.peer?;
        let message = end.held.clone()?;

        if !self.fx.send(peer, message) {
            self.fx.watch_capacity(peer);
            return None;
        }
        self.pipe_end(conn)?.held = None;
        self.resume(conn);
        Some(())
    }
}
