//! Accepts sockets and takes them through the handshake until a protocol owns the connection. The listener's front end
//! decides on admission and runs the handshake; this module does the I/O.

use super::causes::Reporting;
use super::connection::{Conn, PendingHandshake, Phase};
use super::deferred::ConnEvent;
use super::io::ShardIo;
use super::logins::Progress;
use super::sockets::Socket;
use super::timers::Deadline;
use super::turn::Turn;
use crate::driver::{self, Driver};
use crate::front_end::accept::Shards as _;
use crate::front_end::accept::{Admitted, Attempt, Listener, Outcome};
use crate::front_end::listen;
use crate::limits::source::ProxyHeader;
use crate::metrics::connections::Meter;
use bytes::BytesMut;
use drover_engine::Cause;
use drover_engine::core::{CloseHow, CloseReason, ConnId, ConnPhase};
use drover_media::time::MonoTime;
use std::net::{SocketAddr, TcpStream};
use std::{io, mem};

/// Connections accepted per listener and turn. Each costs at least 10 µs, even if it is closed at once.
const ACCEPTS_MAX: usize = 32;

/// Accepts one connection and gives its socket to the driver. `None` if none is waiting.
fn accept_one<D: Driver>(
    listener: &mut Listener,
    driver: &mut D,
) -> io::Result<Option<(D::Socket, SocketAddr)>> {
    let Some(acceptor) = &mut listener.acceptor else {
        return driver.accept();
    };
    match acceptor.accept() {
        Ok((socket, peer)) => {
            let stream = TcpStream::from(socket);
            stream.set_nonblocking(true)?;
            Ok(Some((driver.adopt_new(stream)?, peer)))
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

impl<D: Driver> ShardIo<D> {
    /// Adds a new connection and starts its handshake deadline. With `is_proxy`, its input must begin with a PROXY protocol
    /// header.
    pub(crate) fn insert(&mut self, socket: Socket<D::Socket>, admitted: Admitted, is_proxy: bool) -> ConnId {
        let deadline = admitted.accepted_at + admitted.timeout_ms;
        let progress = match socket {
            Socket::Stream(_) => Progress::Unanswered,
            // The multiplexer has paid for a handshake of its own already.
            Socket::Channel(_) => Progress::Begun,
        };
        let phase = Phase::Handshake(Box::new(PendingHandshake {
            handshaker: admitted.handshaker,
            accepted_at: admitted.accepted_at,
            deadline,
            wait_until: deadline + admitted.timeout_ms,
            progress,
            peer: admitted.peer,
            scanned_bytes: 0,
            proxy_header: is_proxy.then(BytesMut::new),
        }));
        let reporting = Reporting::new(self.metrics.causes.new_conn(None));
        let id = self.conns.insert(Conn {
            tls: admitted.tls,
            half_open: admitted.half_open,
            permit: admitted.permit,
            ..Conn::new(socket, admitted.framer, phase, reporting)
        });

        self.metrics.sockets.add(1);
        self.timers.start(Deadline::Handshake, deadline, id);
        id
    }
}

impl<D: Driver> Turn<D> {
    /// The monotonic time from which new sockets may be accepted; it is in the future during the back-off after an
    /// error. `None` on a node that has yet to join its cluster.
    pub(crate) fn accepts_from(&self) -> Option<MonoTime> {
        let has_joined = self.cluster.as_ref().is_none_or(|cluster| cluster.has_joined);
        has_joined.then_some(self.accept_suspended_until)
    }

    /// Accepts from every listener that is ready.
    pub(crate) fn accept(&mut self) {
        let mut listeners = mem::take(&mut self.listeners);
        for listener in &mut listeners {
            if listener.ready
                && self
                    .accepts_from()
                    .is_some_and(|from_ms| from_ms <= self.io.now.mono)
            {
                self.accept_from(listener);
            }
        }
        self.listeners = listeners;
    }

    /// Accepts up to [`ACCEPTS_MAX`] connections. An error that is not about one connection suspends accepting for a while.
    fn accept_from(&mut self, listener: &mut Listener) {
        for _ in 0..ACCEPTS_MAX {
            match accept_one(listener, &mut self.io.sockets.driver) {
                Ok(Some((socket, peer))) => {
                    if let Err(cause) = self.admit(listener, socket, peer) {
                        // Closed at once, so that a flood costs no descriptors.
                        self.io.sockets.driver.close(socket);
                        let cause = self.io.blame_overload(cause);
                        self.io.metrics.causes.turned_away(ConnPhase::Accept, cause);
                    }
                }
                Ok(None) => {
                    listener.ready = false;
                    return;
                }
                Err(error) if listen::is_per_connection(&error) => {}
                Err(error) => {
                    if driver::is_descriptor_limit(&error) {
                        // One descriptor is kept in reserve, so that waiting clients can still be accepted and closed.
                        self.turn_away_waiting(listener);
                    } else {
                        self.io.metrics.accept_errors.add(1);
                    }
                    self.accept_suspended_until = self.io.now.mono + listen::BACK_OFF_MS;
                    return;
                }
            }
        }
    }

    /// At the limit on open files, uses the spare descriptor to accept and close the connections that wait.
    fn turn_away_waiting(&mut self, listener: &mut Listener) {
        let driver = &mut self.io.sockets.driver;
        let accept_and_close = || {
            let Some((socket, _)) = accept_one(listener, driver)? else {
                return Ok(None);
            };
            driver.close(socket);
            Ok(Some(()))
        };
        let (turned_away, none_left) = self.spare.reject_pending(accept_and_close);
        listener.ready = !none_left;

        let cause = self.io.metrics.refused_open_files(turned_away, self.io.now.mono);
        for _ in 0..turned_away {
            self.io.metrics.causes.turned_away(ConnPhase::Accept, cause);
        }
    }

    /// Registers a new socket. If the socket is refused, increments the metric for that kind of refusal and returns the
    /// cause, which the caller must report to the cause log.
    fn admit(&mut self, listener: &Listener, socket: D::Socket, peer: SocketAddr) -> Result<(), Cause> {
        let proxies = &self.io.shared.policy.proxy_protocol_from;
        let is_proxy = proxies.iter().any(|network| network.contains(peer.ip()));
        let (context, sockets, conns) = self.io.split();
        let admitted = listener.admission.clone().admit(peer, is_proxy, &context)?;
        context.metrics.accepted.add(1);

        let watched = sockets.driver.watch(socket, conns.next_id().index);
        if watched.is_err() {
            context.metrics.accept_errors.add(1);
            return Err(Cause::InternalError);
        }
        self.io.insert(Socket::Stream(socket), admitted, is_proxy);
        Ok(())
    }

    /// Reads the PROXY protocol header, which precedes TLS. Once it is complete, returns the bytes that follow it.
    pub(crate) fn proxy_header(&mut self, id: ConnId, data: &[u8]) -> Option<BytesMut> {
        static WARNED: std::sync::Once = std::sync::Once::new();

        let conn = self.io.conns.get_mut(id)?;
        let Phase::Handshake(pending) = &mut conn.phase else {
            return None;
        };
        let header = pending.proxy_header.as_mut()?;
        header.extend_from_slice(data);

        let cause = match ProxyHeader::parse(header) {
            Some(ProxyHeader::Partial) => return None,
            Some(ProxyHeader::Complete(length, client)) => {
                pending.peer = client.unwrap_or(pending.peer);

                // From here on the half-open limit counts the socket against the client's address, not the proxy's.
                let shared = &self.io.shared;
                let entered = match conn.half_open.take() {
                    Some(proxy_permit) => {
                        drop(proxy_permit);
                        let limit = &shared.half_open_limit;
                        limit.enter(pending.peer.ip(), shared.sockets()).map(Some)
                    }
                    // A front end that takes the connection permit at admission does not use the half-open limit.
                    None => Ok(None),
                };
                if let Ok(permit) = entered {
                    conn.half_open = permit;
                    return Some(pending.proxy_header.take()?.split_off(length));
                }
                let cause = self.io.metrics.refused_half_open(self.io.now.mono);
                self.io.blame_overload(cause)
            }
            None => {
                self.io.metrics.refused_malformed.add(1);
                WARNED.call_once(|| {
                    tracing::warn!("an address in DROVER_PROXY_PROTOCOL_FROM sent no valid PROXY header")
                });
                Cause::ProxyHeaderMissing
            }
        };

        self.io.end(id, cause);
        None
    }

    /// Advances the handshake, which may arrive in pieces. Once the connection is open, returns the bytes that follow it.
    pub(crate) fn handshake(&mut self, id: ConnId, mut data: BytesMut) -> Option<BytesMut> {
        let (context, sockets, conns) = self.io.split();
        let conn = conns.get_mut(id)?;
        let Phase::Handshake(pending) = &mut conn.phase else {
            return None;
        };

        if conn.framer.buffered_bytes() > 0 {
            conn.framer.keep(&mut data);
            data = conn.framer.take_buffered();
        }

        let attempt = Attempt {
            peer: pending.peer,
            accepted_at: pending.accepted_at,
            scanned_bytes: mem::replace(&mut pending.scanned_bytes, data.len()),
            framer: &mut conn.framer,
        };
        match pending.handshaker.advance(attempt, &mut data, &context) {
            Outcome::Partial => {
                conn.framer.keep(&mut data);
                sockets.await_rest(conn.socket, &conn.framer);
                if conn.framer.has_unsent() {
                    self.io.mark_dirty(id);
                }
            }
            Outcome::Open {
                protocol,
                opening,
                reply,
                permit,
            } => {
                // The handshake brings no permit if the connection got one at admission.
                conn.permit = permit.or(conn.permit.take());
                // The half-open permit is released only after the connection permit was taken. The socket is thus
                // counted twice for a moment but never left uncounted, so no limit can be exceeded.
                conn.half_open = None;
                conn.phase = Phase::Open;
                conn.reporting.facts.protocol = Some(protocol);

                if let Some(reply) = reply {
                    // The reply belongs to the handshake, so it does not count towards the outbox's limit on messages.
                    let message_count = 0;
                    conn.force(reply, message_count);
                }
                if let Socket::Channel(channel) = conn.socket {
                    sockets.of(channel).opened(channel.id, &conn.framer);
                }

                let carrier = conn.client().carrier();
                self.io.meters.insert(id, Meter::new(carrier, self.io.now.mono));
                self.io.mark_dirty(id);
                self.shard.open(self.io.now, id, protocol, opening, &mut self.io);
                return Some(data);
            }
            Outcome::Close(reply, cause) => self.io.close_after_flush(id, reply, cause),
            Outcome::Stopping => {
                // A multiplexer can tell its peer why a channel closes even now, whereas a TCP socket is just closed.
                if let Socket::Channel(channel) = conn.socket {
                    let close_code = None;
                    sockets.of(channel).closing(
                        channel.id,
                        CloseHow::Restart,
                        CloseReason::Shutdown,
                        close_code,
                    );
                }
                self.io.end(id, self.io.why_draining());
            }
            Outcome::TakeOver(take_over) => {
                // The socket leaves the loop, as for a file transfer. `migrate_out` releases it and calls `take_over`.
                conn.framer.keep(&mut data);
                conn.phase = Phase::Detaching(Box::new(take_over));
                self.io.deferred.push(ConnEvent::Migrating, id);
            }
        }
        None
    }
}
