//! The slow path of RFC 6455: control frames, fragmented messages, and messages of the wrong kind. tungstenite reads
//! them from memory, one frame at a time. Its context is created for such a frame and dropped unless a fragmented
//! message is incomplete, so an ordinary connection holds none.

use super::head::{CONTROL_PAYLOAD_BYTES_MAX, FIN, Head, KEY_BYTES, OPCODE, opcode};
use crate::front_end::framing::{Failure, Item};
use bytes::{BufMut, Bytes, BytesMut};
use std::io::{self, Read, Write};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

/// Initial size of tungstenite's read buffer, which grows for larger frames.
const READ_BUFFER_BYTES: usize = 512;

/// tungstenite's settings for messages of at most `bytes_max`.
fn config(bytes_max: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max))
}

/// A tungstenite context and whether a fragmented message is open in it.
pub(super) struct Fallback {
    context: WebSocketContext,
    in_message: bool,
    /// Payload bytes of the open fragmented message so far.
    open_bytes: usize,
}

impl Fallback {
    pub(super) fn new(bytes_max: usize) -> Box<Self> {
        Box::new(Self {
            context: WebSocketContext::new(Role::Server, Some(config(bytes_max))),
            in_message: false,
            open_bytes: 0,
        })
    }

    /// Reads one whole frame. `text` says that the protocol uses text frames instead of binary ones. `invalid_utf8` is
    /// set if the failure is text that is not UTF-8.
    pub(super) fn frame(
        &mut self,
        head: Head,
        frame: &[u8],
        text: bool,
        invalid_utf8: &mut bool,
    ) -> Result<Option<Item>, Failure> {
        let kind = head.first & OPCODE;
        let is_data = kind < opcode::CLOSE;
        if is_data {
            self.in_message = head.first & FIN == 0;
            // This sum of the message's fragments needs no reset: the codec drops `self` when the message is complete.
            self.open_bytes += head.payload_bytes;
        }
        if kind == opcode::CLOSE && !close_code_is_allowed(head, frame) {
            // Refuse an invalid close code here, because tungstenite would answer it with a code of its own instead of
            // failing.
            return Err(Failure::Protocol);
        }

        match self.context.read(&mut Frame { bytes: frame }) {
            Ok(Message::Binary(bytes)) if !text => Ok(Some(Item::Message(bytes.into()))),
            Ok(Message::Text(bytes)) if text => Ok(Some(Item::Message(Bytes::from(bytes).into()))),
            // `Item::Text` stands for any message of the wrong kind, which includes binary on a text route.
            Ok(Message::Text(_) | Message::Binary(_)) => Ok(Some(Item::Text)),
            Ok(Message::Ping(payload)) => Ok(Some(Item::Ping(payload))),
            Ok(Message::Pong(_)) => Ok(Some(Item::Pong)),
            Ok(Message::Close(close)) => {
                let mut echo = BytesMut::new();
                if let Some(close) = close {
                    echo.put_u16(close.code.into());
                    echo.extend_from_slice(close.reason.as_bytes());
                }
                Ok(Some(Item::Close(echo.freeze())))
            }
            // tungstenite has consumed a fragment that does not end its message, and asks for more input.
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(Error::Utf8(_)) => {
                *invalid_utf8 = true;
                Err(Failure::Protocol)
            }
            Err(Error::Capacity(_)) => Err(Failure::Oversize),
            Ok(Message::Frame(_)) | Err(_) => Err(Failure::Protocol),
        }
    }

    /// Bytes buffered of an incomplete fragmented message.
    pub(super) fn open_bytes(&self) -> usize {
        self.open_bytes
    }

    /// Whether a fragmented message is incomplete.
    pub(super) fn in_message(&self) -> bool {
        self.in_message
    }
}

fn close_code_is_allowed(head: Head, frame: &[u8]) -> bool {
    // Unmasked frames and payloads too short to hold a code are left for tungstenite to validate.
    if !head.masked || head.payload_bytes < 2 {
        return true;
    }

    let key = &frame[head.head_bytes - KEY_BYTES..];
    let payload = &frame[head.head_bytes..];
    let code = u16::from_be_bytes([payload[0] ^ key[0], payload[1] ^ key[1]]);
    CloseCode::from(code).is_allowed()
}

/// An in-memory stream through which tungstenite reads one frame. After the frame, reads return `WouldBlock`. The pongs
/// that tungstenite writes are discarded, since the shard loop sends the replies itself.
struct Frame<'a> {
    bytes: &'a [u8],
}

impl Read for Frame<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.bytes.read(into)
    }
}

impl Write for Frame<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An unmasked control frame (what a server sends): opcode with FIN, payload of at most 125 bytes.
pub fn control_frame(opcode: u8, payload: &[u8]) -> Bytes {
    debug_assert!(payload.len() <= CONTROL_PAYLOAD_BYTES_MAX && opcode >= opcode::CLOSE);
    let mut frame = BytesMut::with_capacity(2 + payload.len());
    frame.put_u8(FIN | opcode);
    frame.put_u8(payload.len() as u8);
    frame.extend_from_slice(payload);
    frame.freeze()
}
