//! Parses and validates the header of a client's WebSocket frame (RFC 6455 §5.2).

use crate::front_end::framing::Failure;

/// Longest frame header: two fixed bytes, eight of length and four of masking key.
pub(super) const HEAD_BYTES_MAX: usize = 14;
/// The size of the masking key, which ends the header.
pub(super) const KEY_BYTES: usize = 4;
/// The longest payload of a control frame.
pub(super) const CONTROL_PAYLOAD_BYTES_MAX: usize = 125;

// The fields of a frame's first byte.
pub(super) const FIN: u8 = 0x80;
const RESERVED: u8 = 0x70;
pub(super) const OPCODE: u8 = 0x0f;
/// The bit of the opcode that all control frames have.
const CONTROL: u8 = 0x08;

// The fields of a frame's second byte.
const MASKED: u8 = 0x80;
const LENGTH: u8 = 0x7f;

/// The kinds of frame.
pub(crate) mod opcode {
    pub(super) const CONTINUATION: u8 = 0x0;
    pub(super) const TEXT: u8 = 0x1;
    pub(super) const BINARY: u8 = 0x2;
    pub(crate) const CLOSE: u8 = 0x8;
    pub(crate) const PING: u8 = 0x9;
    pub(crate) const PONG: u8 = 0xa;
}

/// First byte of nearly every frame: FIN, no reserved bit, binary.
pub(super) const WHOLE_BINARY: u8 = FIN | opcode::BINARY;
pub(super) const WHOLE_TEXT: u8 = FIN | opcode::TEXT;
pub(super) const WHOLE_PONG: u8 = FIN | opcode::PONG;

/// A frame header.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    /// FIN, reserved bits and opcode.
    pub(super) first: u8,
    pub(super) masked: bool,
    pub(super) head_bytes: usize,
    pub(super) payload_bytes: usize,
}

/// The result of parsing a header.
pub(super) enum Parsed {
    Head(Head),
    /// At least this many bytes in total are needed.
    Incomplete(usize),
}

impl Head {
    /// Parses the header at the front of `bytes`. `in_message` says that a fragmented message is incomplete.
    #[inline]
    pub(super) fn parse(bytes: &[u8], bytes_max: u32, in_message: bool) -> Result<Parsed, Failure> {
        let [first, second, rest @ ..] = bytes else {
            return Ok(Parsed::Incomplete(2));
        };
        let masked = second & MASKED != 0;
        // Skip the validation for the usual frame, a whole masked binary message, which is known to be valid.
        if *first != WHOLE_BINARY || !masked || in_message {
            validate(*first, *second, in_message)?;
        }

        // 126 and 127 say that the length follows in 2 or 8 bytes.
        let (length_bytes, payload_bytes) = match second & LENGTH {
            126 => match rest {
                [a, b, ..] => (2, u64::from(u16::from_be_bytes([*a, *b]))),
                _ => return Ok(Parsed::Incomplete(4)),
            },
            127 => match rest.first_chunk::<8>() {
                Some(length) => (8, u64::from_be_bytes(*length)),
                None => return Ok(Parsed::Incomplete(10)),
            },
            short => (0, u64::from(short)),
        };
        if payload_bytes > u64::from(bytes_max) {
            return Err(Failure::Oversize);
        }
        if first & CONTROL != 0 && payload_bytes > CONTROL_PAYLOAD_BYTES_MAX as u64 {
            return Err(Failure::Protocol);
        }

        // `validate` has refused unmasked frames, so `masked` is always true here and in every `Head`.
        let head_bytes = 2 + length_bytes + if masked { KEY_BYTES } else { 0 };
        if bytes.len() < head_bytes {
            return Ok(Parsed::Incomplete(head_bytes));
        }
        Ok(Parsed::Head(Head {
            first: *first,
            masked,
            head_bytes,
            payload_bytes: payload_bytes as usize,
        }))
    }

    #[inline]
    pub(super) fn frame_bytes(&self) -> usize {
        self.head_bytes + self.payload_bytes
    }
}

/// Validates a frame's first two bytes, so that an invalid frame is refused before its payload is buffered.
fn validate(first: u8, second: u8, in_message: bool) -> Result<(), Failure> {
    let is_expected = match first & OPCODE {
        opcode::CONTINUATION => in_message,
        opcode::TEXT | opcode::BINARY => !in_message,
        // Control frames may come between fragments, but are never fragmented themselves.
        opcode::CLOSE | opcode::PING | opcode::PONG => first & FIN != 0,
        _ => false,
    };

    if is_expected && first & RESERVED == 0 && second & MASKED != 0 {
        Ok(())
    } else {
        Err(Failure::Protocol)
    }
}
