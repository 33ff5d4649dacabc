//! A participant on NATS. Each call is a subject, and each piece is a message that holds a MEDIA frame.

use super::frame::{self, MediaFrame};
use super::mapping::{Each, Mapping};
use super::message::{Message, Picture};
use super::tcp;
use crate::base::adapt::Connection;
use crate::base::error::{Doing as _, Error};
use crate::client::connection::nats::Client;
use crate::link::Port;
use std::io;

/// A client that has subscribed to its call.
pub(crate) struct Participant(pub(crate) Client);

impl Mapping for Participant {
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        self.0.stream.register(poll, number)
    }

    fn port(&self) -> io::Result<Port> {
        self.0.stream.port()
    }

    fn connection(&self) -> Option<Connection> {
        tcp::connection(&self.0.stream)
    }

    fn send(&mut self, picture: &Picture) -> Result<(), Error> {
        for frame in MediaFrame::all(picture) {
            self.0.publish(frame.len(), |out| frame.put(out));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.0.flush_unless_blocked().doing("send")
    }

    fn backlog_bytes(&self) -> usize {
        self.0.unwritten_bytes()
    }

    fn receive(&mut self, buffer: &mut [u8], each: Each<'_>) -> Result<(), Error> {
        let mut deliver =
            |payload: &[u8]| each(frame::read(payload).map_or(Message::Frame(payload), Message::Piece));
        self.0.receive_all(buffer, &mut deliver).doing("receive")
    }
}
