//! A participant over WebSocket.

use super::{Server, message, probe};
use crate::base::adapt::Connection;
use crate::base::error::{Doing as _, Error};
use crate::base::traffic::FRAME_BYTES_MAX;
use crate::client::buffered::Buffered;
use crate::client::call::backlog::Backlog;
use crate::client::call::frame::{self, FILLER, MediaFrame};
use crate::client::call::mapping::{Each, Mapping};
use crate::client::call::message::{Message, Picture};
use crate::client::call::tcp;
use crate::client::connection::ByteStream;
use crate::client::wsframe::{self, MASK};
use crate::link::Port;
use std::io;

/// Filler with the mask already applied. A frame takes its own from the offset that continues its head's mask.
static MASKED_FILLING: [[u8; 4]; FRAME_BYTES_MAX / 4 + 2] = [[
    FILLER ^ MASK[0],
    FILLER ^ MASK[1],
    FILLER ^ MASK[2],
    FILLER ^ MASK[3],
]; _];

/// The bytes of video that the kernel may hold unsent. More would wait there, where it cannot be given up.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

pub(super) struct OverWebSocket {
    socket: Buffered,
    server: Server,
    video: Backlog,
    /// Whether the socket has [`UNSENT_BYTES_MAX`].
    is_limited: bool,
}

impl OverWebSocket {
    pub(super) fn new(stream: ByteStream, unread: Vec<u8>, server: Server) -> Self {
        Self {
            socket: Buffered::new(stream, unread),
            server,
            video: Backlog::default(),
            is_limited: false,
        }
    }

    /// Queues the oldest picture that waits. Returns `false` if there is none.
    fn release_picture(&mut self) -> bool {
        let Some(picture) = self.video.pop() else {
            return false;
        };
        MediaFrame::marked(&picture).for_each(|frame| put(&frame, &mut self.socket.out));
        true
    }
}

/// Appends a frame as a masked message.
fn put(frame: &MediaFrame, out: &mut Vec<u8>) {
    wsframe::put_message_head(frame.len(), out);
    let start = out.len();
    out.extend_from_slice(frame.head());
    out.extend_from_slice(&frame.content);
    wsframe::mask(&mut out[start..], 0);

    let offset = frame.head().len() % MASK.len();
    out.extend_from_slice(&MASKED_FILLING.as_flattened()[offset..][..frame.filler_bytes]);
}

/// What a message of the raw forwarder means.
fn still_masked(masked: &[u8]) -> Message<'_> {
    let piece = masked
        .first_chunk()
        .copied()
        .and_then(|mut head: [u8; frame::LABELLED_BYTES]| {
            wsframe::mask(&mut head, 0);
            frame::read_head(&head, masked.len())
        });
    piece.map_or(Message::Frame(masked), Message::Piece)
}

impl Mapping for OverWebSocket {
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        self.socket.stream.register(poll, number)
    }

    fn port(&self) -> io::Result<Port> {
        self.socket.stream.port()
    }

    fn connection(&self) -> Option<Connection> {
        tcp::connection(&self.socket.stream)
    }

    fn send(&mut self, picture: &Picture) -> Result<(), Error> {
        if !picture.is_video {
            MediaFrame::all(picture).for_each(|frame| put(&frame, &mut self.socket.out));
            return Ok(());
        }

        if !self.is_limited {
            self.socket
                .stream
                .limit_unsent(UNSENT_BYTES_MAX)
                .doing("limit a socket's unsent bytes")?;
            self.is_limited = true;
        }
        self.video.push(picture.clone());
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        while self.socket.flush()? && self.release_picture() {}
        Ok(())
    }

    fn backlog_bytes(&self) -> usize {
        self.socket.unwritten_bytes() + self.video.bytes()
    }

    fn receive(&mut self, buffer: &mut [u8], each: Each<'_>) -> Result<(), Error> {
        let server = self.server;
        self.socket.receive(buffer, |frame| {
            each(match server {
                Server::Relay => message(frame),
                Server::Forwarder => still_masked(frame),
            });
            Ok(())
        })
    }

    fn probe(&mut self) -> Result<bool, Error> {
        while self.release_picture() {}
        if self.server == Server::Relay {
            self.send_frame(&probe());
        }
        Ok(self.server == Server::Relay)
    }

    fn send_frame(&mut self, frame: &[u8]) {
        wsframe::put_message(frame, &mut self.socket.out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::call::frame::tests::{picture, report};

    #[test]
    fn the_template_gives_what_masking_the_whole_frame_gives() {
        let pictures = [0, 23, 24, 255, 256, 1500].map(picture);
        for picture in pictures.into_iter().chain([report(30)]) {
            let frame = MediaFrame::all(&picture).next().expect("a frame");
            let [mut plain, mut masked, mut templated] = [Vec::new(), Vec::new(), Vec::new()];
            frame.put(&mut plain);
            wsframe::put_message(&plain, &mut masked);
            put(&frame, &mut templated);
            assert_eq!(templated, masked, "{picture:?}");
        }
    }
}
