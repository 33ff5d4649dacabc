//! Calls in the Weald protocol: on Drover, and on the raw forwarders, which pass its frames on without reading them.

mod quic;
mod websocket;

use super::frame;
use super::mapping::Mapping;
use super::message::Message;
use crate::base::error::Error;
use crate::client::blocking::BlockingClient;
use crate::client::connection::ByteStream;
use crate::client::wsframe::encoded;
use drover_wire::weald::frame::{Frame, Wake};

/// What a client is connected to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    Relay,
    /// It answers nothing, and leaves a WebSocket's mask on what it forwards.
    Forwarder,
}

/// Takes over a client that has joined its call.
pub(crate) fn mapping(client: BlockingClient, server: Server) -> Result<Box<dyn Mapping>, Error> {
    Ok(match client.into_parts() {
        (ByteStream::Quic(stream), unread) => Box::new(quic::OverQuic::new(*stream, unread, server)?),
        (stream, unread) => Box::new(websocket::OverWebSocket::new(stream, unread, server)),
    })
}

/// A request that changes nothing, and that the relay answers after handling the connection's earlier frames.
pub(crate) fn probe() -> Vec<u8> {
    encoded(&Frame::Wake(Wake::Query))
}

/// Whether a frame is the answer to a [`probe`].
pub(crate) fn is_answer(frame: &[u8]) -> bool {
    matches!(Frame::decode(frame), Ok(Frame::Wake(Wake::Capability { .. })))
}

/// What a frame means to a participant.
fn message(frame: &[u8]) -> Message<'_> {
    match frame::read(frame) {
        Some(piece) => Message::Piece(piece),
        None if is_answer(frame) => Message::ProbeAnswer,
        None => Message::Frame(frame),
    }
}
