//! Decodes one connection's bytes into WebSocket messages (RFC 6455). Unfragmented messages of the route's kind
//! (binary, or text on a text route), which are nearly all traffic, are unmasked in place and returned as slices.
//! Everything else goes through tungstenite ([`super::slow`]).
//!
//! An incomplete frame is moved to the connection's own buffer, which grows with the bytes received and never by the
//! length that a peer declares.

use super::head::{HEAD_BYTES_MAX, Head, KEY_BYTES, Parsed, WHOLE_BINARY, WHOLE_PONG, WHOLE_TEXT};
use super::mask::unmask;
use super::slow::Fallback;
use crate::front_end::framing::{Failure, Item, MESSAGE_BYTES_MAX, PEEKED_BYTES_MAX};
use bytes::BytesMut;
use drover_engine::Inbound;
use drover_wire::ws;

/// The first byte of the payload of a numbered ping, whose pong can be told from all others. The second byte is the
/// number.
pub(crate) const NUMBERED: u8 = b'#';

/// The state of one connection's inbound direction.
pub struct Codec {
    /// The size of the largest message.
    bytes_max: u32,
    /// Whether the protocol's messages are text frames. Binary frames are then the unexpected kind.
    text: bool,
    /// Set if decoding failed because a text frame was not UTF-8, which has a close status of its own.
    pub(crate) saw_invalid_utf8: bool,
    /// The number that the last pong echoed from one of the relay's `NUMBERED` pings. The public [`Item::Pong`] has no
    /// field for it.
    pub(crate) pong_number: Option<u8>,
    /// An incomplete frame, or input that was buffered while the connection was paused.
    pub(crate) tail: BytesMut,
    /// The tungstenite decoder that reassembles a fragmented message. It is present only while such a message is
    /// incomplete.
    slow: Option<Box<Fallback>>,
}

impl Default for Codec {
    fn default() -> Self {
        Self::new(MESSAGE_BYTES_MAX, false)
    }
}

impl Codec {
    pub(crate) fn new(bytes_max: usize, text: bool) -> Self {
        let mut codec = Self {
            bytes_max: 0,
            text,
            tail: BytesMut::new(),
            slow: None,
            saw_invalid_utf8: false,
            pong_number: None,
        };
        codec.set_limit(bytes_max);
        codec
    }

    /// Sets the size of the largest message.
    pub(crate) fn set_limit(&mut self, bytes_max: usize) {
        self.bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
    }

    /// Parses the header at the front of `bytes`, under this connection's limit and state.
    #[inline]
    fn parse_head(&self, bytes: &[u8]) -> Result<Parsed, Failure> {
        Head::parse(bytes, self.bytes_max, self.slow.is_some())
    }

    /// The next item of `data`. `None` once `data` is consumed; an incomplete frame is buffered.
    ///
    /// # Errors
    /// On a [`Failure`] the connection must close, and this must not be called again.
    #[inline]
    pub fn next(&mut self, data: &mut BytesMut) -> Result<Option<Item>, Failure> {
        let (head, frame) = if self.tail.is_empty() {
            match self.parse_head(data)? {
                Parsed::Head(head) if data.len() >= head.frame_bytes() => {
                    (head, data.split_to(head.frame_bytes()))
                }
                _ => {
                    self.keep(data);
                    return Ok(None);
                }
            }
        } else {
            match self.complete(data)? {
                Some(whole) => whole,
                None => return Ok(None),
            }
        };

        let item = self.frame(head, frame)?;
        Ok(Some(item.unwrap_or(Item::Part(head.payload_bytes))))
    }

    /// Fills `messages` with the short, whole binary messages at the front of `data`, and returns their number. They are unmasked
    /// in place, which leaves valid frames with a masking key of zero.
    #[inline]
    pub(crate) fn peek<'a>(&self, mut data: &'a mut [u8], messages: &mut [&'a [u8]]) -> usize {
        let mut count = 0;
        while count < messages.len()
            && self.tail.is_empty()
            && let Ok(Parsed::Head(head)) = self.parse_head(data)
            && head.first == WHOLE_BINARY
            && head.payload_bytes <= PEEKED_BYTES_MAX
            && let Some(frame) = data.split_off_mut(..head.frame_bytes())
        {
            let (header, payload) = frame.split_at_mut(head.head_bytes);
            let key = header.last_chunk_mut().map(std::mem::take).unwrap_or_default();
            unmask(payload, key);
            messages[count] = payload;
            count += 1;
        }
        count
    }

    /// Moves just enough bytes from `data` to complete the buffered frame.
    fn complete(&mut self, data: &mut BytesMut) -> Result<Option<(Head, BytesMut)>, Failure> {
        loop {
            let start = &self.tail[..self.tail.len().min(HEAD_BYTES_MAX)];
            let (needs, head) = match self.parse_head(start)? {
                Parsed::Incomplete(bytes) => (bytes, None),
                Parsed::Head(head) => (head.frame_bytes(), Some(head)),
            };

            let missing = needs.saturating_sub(self.tail.len());
            if missing == 0 {
                // There is always a head here, since an incomplete one needs more bytes than `tail` has.
                if let Some(head) = head {
                    let frame = self.tail.split_to(head.frame_bytes());
                    // An empty tail would keep the frame's buffer alive.
                    if self.tail.is_empty() {
                        self.tail = BytesMut::new();
                    }
                    return Ok(Some((head, frame)));
                }
            } else if data.is_empty() {
                return Ok(None);
            } else {
                let piece = data.split_to(missing.min(data.len()));
                self.tail.extend_from_slice(&piece);
            }
        }
    }

    /// Decodes one whole frame. `None` if it is a fragment that completes no message.
    #[inline]
    fn frame(&mut self, head: Head, mut frame: BytesMut) -> Result<Option<Item>, Failure> {
        let whole = if self.text { WHOLE_TEXT } else { WHOLE_BINARY };
        if head.first == whole && head.masked && self.slow.is_none() {
            let key_at = head.head_bytes - KEY_BYTES;
            let key = [
                frame[key_at],
                frame[key_at + 1],
                frame[key_at + 2],
                frame[key_at + 3],
            ];
            let (space, payload) = frame.split_at_mut(head.head_bytes);
            unmask(payload, key);

            // An outbound header has no masking key, so it fits where the inbound one was. Forwarding then needs no copy.
            // `head_before` therefore always succeeds. `Inbound` requires a binary header, even on a text route.
            let head_at = ws::head_before(payload.len(), space).unwrap_or(head.head_bytes);
            bytes::Buf::advance(&mut frame, head_at);
            let message = Inbound::framed(frame.freeze(), head.head_bytes - head_at);
            return Ok(Some(Item::Message(message)));
        }

        // Every connection in a voice or video call answers numbered pings, so those pongs are decoded here too,
        // without tungstenite. The frame is two header bytes, the masking key, and the masked `NUMBERED` and number.
        if let [WHOLE_PONG, _, key_0, key_1, _, _, tag, number] = frame[..]
            && head.payload_bytes == 2
            && tag ^ key_0 == NUMBERED
        {
            self.pong_number = Some(number ^ key_1);
            return Ok(Some(Item::Pong));
        }

        let mut slow = self
            .slow
            .take()
            .unwrap_or_else(|| Fallback::new(self.bytes_max as usize));
        let item = slow.frame(head, &frame, self.text, &mut self.saw_invalid_utf8)?;
        if slow.in_message() {
            self.slow = Some(slow);
        }
        Ok(item)
    }

    /// Copies `data` to the connection's own buffer, so that it does not pin a shared one.
    pub fn keep(&mut self, data: &mut BytesMut) {
        if !data.is_empty() {
            self.tail.extend_from_slice(data);
        }
        *data = BytesMut::new();
    }

    /// Takes the input that [`Self::keep`] buffered, to parse it again.
    pub fn take_buffered(&mut self) -> BytesMut {
        std::mem::take(&mut self.tail)
    }

    /// Bytes buffered, including an incomplete fragmented message.
    pub fn buffered_bytes(&self) -> usize {
        self.tail.len() + self.slow.as_ref().map_or(0, |slow| slow.open_bytes())
    }
}
