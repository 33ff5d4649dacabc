//! What a protocol provides in order to carry a call.

use super::drops::Drops;
use super::message::{Message, Picture};
use crate::base::adapt::Connection;
use crate::base::error::Error;
use crate::client::connection::Target;
use crate::client::connection::copies::Copies;
use crate::link::Port;
use std::io;
use std::time::Instant;

/// Takes each message that has arrived.
pub(crate) type Each<'a> = &'a mut dyn FnMut(Message<'_>);

/// What it means if pieces of a video are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gaps {
    /// The video travels on streams, so the sender or the server has skipped to a newer key frame.
    AreSkips,
    /// The video travels in datagrams.
    AreLoss,
}

/// The connection of one participant who has joined its call. Nothing blocks once it is registered.
pub(crate) trait Mapping: Send {
    /// Has `poll` watch the connection's socket under this number.
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error>;

    /// The local port, by which the emulated link knows the connection.
    fn port(&self) -> io::Result<Port>;

    /// What it means if pieces of a video do not arrive.
    fn gaps(&self) -> Gaps {
        Gaps::AreSkips
    }

    /// The state of the transport's congestion control, if it has any.
    fn connection(&self) -> Option<Connection> {
        None
    }

    /// Queues a picture for the others in the call.
    fn send(&mut self, picture: &Picture) -> Result<(), Error>;

    /// Sends as much of what is queued as the connection takes.
    fn flush(&mut self) -> Result<(), Error>;

    /// The bytes that are queued, and that the connection has not taken yet.
    fn backlog_bytes(&self) -> usize;

    /// Reads all that has arrived, and runs the timers that are due. `buffer` is room to read into.
    fn receive(&mut self, buffer: &mut [u8], each: Each<'_>) -> Result<(), Error>;

    /// When the connection has to be read and flushed even if its socket is not ready.
    fn deadline(&mut self) -> Option<Instant> {
        None
    }

    /// Queues a request that changes nothing, and that the server answers after what it has received before. Returns
    /// `false` if the protocol has none.
    fn probe(&mut self) -> Result<bool, Error> {
        Ok(false)
    }

    /// Queues a frame of the Weald protocol, which only Drover understands.
    fn send_frame(&mut self, _frame: &[u8]) {}

    /// Moves to a new socket at the source address of `target`. Returns `false` if the transport cannot do that.
    fn migrate(&mut self, _target: &Target) -> Result<bool, Error> {
        Ok(false)
    }

    /// What this machine has dropped of the connection's traffic so far. TCP sends all of that again.
    fn drops(&self) -> Drops {
        Drops::default()
    }

    /// The packets that the connection has sent twice so far. Only QUIC does that.
    fn copies(&self) -> Copies {
        Copies::default()
    }
}
