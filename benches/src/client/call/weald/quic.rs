//! A participant over QUIC or WebTransport.

use super::{Server, message, probe};
use crate::base::adapt::Connection;
use crate::base::error::{Doing as _, Error};
use crate::client::call::backlog::Backlog;
use crate::client::call::drops::Drops;
use crate::client::call::frame::MediaFrame;
use crate::client::call::mapping::{Each, Gaps, Mapping};
use crate::client::call::message::Picture;
use crate::client::connection::Target;
use crate::client::connection::copies::Copies;
use crate::client::connection::weald_quic::WealdQuic;
use crate::client::wsframe::{self, Inbound};
use crate::link::Port;
use std::io;

use std::time::Instant;

pub(super) struct OverQuic {
    stream: WealdQuic,
    server: Server,
    video: Backlog,
    /// The frames that arrived while the client was joining.
    early: Vec<Vec<u8>>,
}

impl OverQuic {
    /// `unread` is what the blocking client has read of `stream`, and has not used.
    pub(super) fn new(mut stream: WealdQuic, mut unread: Vec<u8>, server: Server) -> Result<Self, Error> {
        unread.extend(stream.take_unread());
        let mut early = Vec::new();
        let mut rest = &unread[..];
        while let Some((Inbound::Message(frame), length)) = wsframe::first(rest)? {
            early.push(frame.to_vec());
            rest = &rest[length..];
        }
        Ok(Self {
            stream,
            server,
            video: Backlog::default(),
            early,
        })
    }

    /// Queues the oldest picture that waits for the control stream. Returns `false` if there is none.
    fn release_picture(&mut self) -> bool {
        let Some(picture) = self.video.pop() else {
            return false;
        };
        for frame in MediaFrame::marked(&picture) {
            self.stream.send_on_stream(frame.len(), |out| frame.put(out));
        }
        true
    }
}

impl Mapping for OverQuic {
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        self.stream.quic.register(poll, number)
    }

    fn port(&self) -> io::Result<Port> {
        self.stream.quic.port()
    }

    fn gaps(&self) -> Gaps {
        if self.stream.transport.has_video_in_datagrams() {
            Gaps::AreLoss
        } else {
            Gaps::AreSkips
        }
    }

    fn connection(&self) -> Option<Connection> {
        Some(self.stream.quic.congestion())
    }

    fn send(&mut self, picture: &Picture) -> Result<(), Error> {
        if picture.is_video {
            self.stream.quic.carry_video();
        }

        if picture.is_video && !self.stream.transport.has_video_in_datagrams() {
            // QUIC takes what is under way and as much again. More would wait there, where it cannot be given up.
            let connection = &mut self.stream.quic.connection;
            connection.set_send_window(2 * connection.congestion_state().window());
            self.video.push(picture.clone());
        } else {
            for frame in MediaFrame::all(picture) {
                self.stream.send(frame.len(), |out| frame.put(out));
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        while self.stream.write_outbound() && self.release_picture() {}
        self.stream.quic.transmit();
        Ok(())
    }

    fn backlog_bytes(&self) -> usize {
        self.stream.unwritten_bytes() + self.video.bytes()
    }

    fn receive(&mut self, _: &mut [u8], each: Each<'_>) -> Result<(), Error> {
        for frame in self.early.drain(..) {
            each(message(&frame));
        }

        self.stream
            .receive_frames(&mut |frame| each(message(frame)))
            .doing("receive")?;
        if self.stream.has_ended().doing("receive")? {
            return Err(Error::Unexpected("the relay ended a connection".into()));
        }
        Ok(())
    }

    fn deadline(&mut self) -> Option<Instant> {
        if self.early.is_empty() {
            self.stream.quic.timeout()
        } else {
            Some(Instant::now())
        }
    }

    fn probe(&mut self) -> Result<bool, Error> {
        while self.release_picture() {}
        if self.server == Server::Relay {
            self.send_frame(&probe());
        }
        Ok(self.server == Server::Relay)
    }

    fn send_frame(&mut self, frame: &[u8]) {
        self.stream.send(frame.len(), |out| out.extend_from_slice(frame));
    }

    fn migrate(&mut self, target: &Target) -> Result<bool, Error> {
        self.stream
            .quic
            .migrate(target)
            .doing("move to another address")?;
        Ok(true)
    }

    fn drops(&self) -> Drops {
        Drops::of_quic(&self.stream.quic)
    }

    fn copies(&self) -> Copies {
        self.stream.quic.copies()
    }
}
