//! What carries a connection's bytes: a stream socket of the driver, or a *channel*, which is one connection of a
//! multiplexer.

use crate::driver::{Driver, tcp_state};
use crate::front_end::framing::Framer;
use crate::front_end::multiplexer::{ChannelId, Guests, Multiplexer};
use bytes::BytesMut;
use drover_engine::ConnId;
use std::any::Any;
use std::io;
use std::net::TcpStream;

/// A handle to a socket of this shard.
#[derive(Clone, Copy)]
pub(crate) enum Socket<S> {
    Stream(S),
    Channel(Channel),
}

/// One connection of a multiplexer, with the index of that multiplexer.
#[derive(Clone, Copy)]
pub(crate) struct Channel {
    pub(crate) multiplexer: u8,
    pub(crate) id: ChannelId,
}

/// A socket or channel that its shard has given up, on its way to another shard or to a front end that takes it over.
pub(crate) enum Released {
    Stream(TcpStream),
    Channel(Channel, Box<dyn Any + Send>),
}

/// All sockets of one shard. Its methods mirror those of [`Driver`], and also work for the channels of multiplexers.
pub(crate) struct Sockets<D> {
    pub(crate) driver: D,
    pub(crate) multiplexers: Vec<Box<dyn Multiplexer>>,
}

impl<D: Driver> Sockets<D> {
    /// The multiplexer of a channel.
    #[inline]
    pub(crate) fn of(&mut self, channel: Channel) -> &mut dyn Multiplexer {
        &mut *self.multiplexers[usize::from(channel.multiplexer)]
    }

    pub(crate) fn pause(&mut self, socket: Socket<D::Socket>) {
        match socket {
            Socket::Stream(socket) => self.driver.pause(socket),
            Socket::Channel(channel) => self.of(channel).set_paused(channel.id, true),
        }
    }

    pub(crate) fn resume(&mut self, socket: Socket<D::Socket>) {
        match socket {
            Socket::Stream(socket) => self.driver.resume(socket),
            Socket::Channel(channel) => self.of(channel).set_paused(channel.id, false),
        }
    }

    pub(crate) fn mark_authenticated(&mut self, socket: Socket<D::Socket>) {
        match socket {
            Socket::Stream(socket) => self.driver.mark_authenticated(socket),
            Socket::Channel(channel) => self.of(channel).authenticated(channel.id),
        }
    }

    /// The interface for guests, if this socket is the channel of one.
    pub(crate) fn guest(&mut self, socket: Socket<D::Socket>) -> Option<(&mut dyn Guests, ChannelId)> {
        let Socket::Channel(channel) = socket else {
            return None;
        };
        Some((self.of(channel).guests()?, channel.id))
    }

    /// Whether the output that has left the outbox has reached the client's socket. Only a guest's may not have.
    pub(crate) fn is_written(&mut self, socket: Socket<D::Socket>) -> bool {
        self.guest(socket)
            .is_none_or(|(guests, id)| guests.is_written(id))
    }

    /// Undoes [`Driver::keep_unsent_short`] for a stream socket by raising its `TCP_NOTSENT_LOWAT`. A closing connection needs
    /// this so that the kernel accepts its last frames while earlier bytes are still unsent.
    pub(crate) fn allow_unsent(&mut self, socket: Socket<D::Socket>) {
        if let Socket::Stream(socket) = socket {
            let allow = |socket| tcp_state::limit_unsent(socket, tcp_state::AMPLE_UNSENT);
            self.driver.with_descriptor(socket, allow);
        }
    }

    /// The shortest round-trip time of a TCP socket. Asking for it costs system calls.
    pub(crate) fn rtt_ms(&mut self, socket: Socket<D::Socket>) -> Option<u64> {
        let Socket::Stream(socket) = socket else {
            return None;
        };
        Some(self.driver.with_descriptor(socket, tcp_state::of)??.rtt_ms)
    }

    /// Sends a TCP acknowledgement at once if only a record's length prefix may have arrived. A peer that writes length
    /// and body separately, with Nagle's algorithm on, holds the body back until the length is acknowledged, and the
    /// kernel would delay that by 40 ms.
    #[inline]
    pub(crate) fn await_rest(&mut self, socket: Socket<D::Socket>, framer: &Framer) {
        if framer.has_only_a_length()
            && let Socket::Stream(socket) = socket
        {
            self.driver.acknowledge(socket);
        }
    }

    /// Deregisters a socket that moves to `shard`. Returns the socket, and any bytes that the driver has received from
    /// it but has not passed to this shard yet.
    pub(crate) fn release(
        &mut self,
        socket: Socket<D::Socket>,
        shard: usize,
    ) -> io::Result<(Released, BytesMut)> {
        match socket {
            Socket::Stream(socket) => {
                let (stream, rest) = self.driver.release(socket)?;
                Ok((Released::Stream(stream), rest))
            }
            Socket::Channel(channel) => {
                let state = self.of(channel).release(channel.id, shard);
                let state = state.ok_or(io::ErrorKind::NotConnected)?;
                Ok((Released::Channel(channel, state), BytesMut::new()))
            }
        }
    }

    /// Registers a released socket and reports its events for `conn`.
    pub(crate) fn adopt(&mut self, released: Released, conn: ConnId) -> io::Result<Socket<D::Socket>> {
        match released {
            Released::Stream(stream) => {
                let socket = self.driver.adopt(stream)?;
                if let Err(error) = self.driver.watch(socket, conn.index) {
                    self.driver.close(socket);
                    return Err(error);
                }
                Ok(Socket::Stream(socket))
            }
            Released::Channel(channel, state) => {
                self.of(channel).adopt(channel.id, state, conn);
                Ok(Socket::Channel(channel))
            }
        }
    }
}
