//! Framing of Weald over QUIC (docs/reference/quic.md): variable-length integers, the hello, stream headers and close codes.
//!
//! ```text
//! control stream   version, features, (length, frame)*
//! group stream     1, group id, (length, frame)*
//! media stream     2, (length, frame)*
//! datagram         frame
//! ```
//!
//! A decoder takes the bytes received so far and returns the value with the number of bytes it occupies, or `None` if
//! more bytes are needed.

use crate::id::GroupId;
use bytes::BufMut;
use std::ops::{BitAnd, BitOr};

/// The ALPN identifier of Weald over QUIC.
pub const ALPN: &[u8] = b"weald-relay/1";
/// The version of the framing of Weald over QUIC. Each side sends it in its hello, the first bytes of the control
/// stream.
pub const VERSION: u64 = 1;
/// The largest variable-length integer.
pub const VARINT_MAX: u64 = (1 << 62) - 1;

// The types of unidirectional streams.
const GROUP_STREAM: u64 = 1;
const MEDIA_STREAM: u64 = 2;

/// A way in which a peer has broken the framing rules of Weald over QUIC. The connection is closed with
/// [`CloseCode::Protocol`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// The hello has a version other than [`VERSION`].
    #[error("unknown mapping version {0}")]
    Version(u64),
    /// A unidirectional stream has an unknown type.
    #[error("unknown stream type {0}")]
    StreamType(u64),
    /// A length prefix exceeds the frame size limit.
    #[error("a frame of {0} bytes exceeds the limit")]
    TooLong(u64),
}

/// The length of the shortest encoding of `value`.
pub const fn varint_len(value: u64) -> usize {
    match value {
        0..0x40 => 1,
        0x40..0x4000 => 2,
        0x4000..0x4000_0000 => 4,
        _ => 8,
    }
}

/// Appends a variable-length integer (RFC 9000, section 16) in its shortest form.
///
/// # Panics
/// If `value` exceeds [`VARINT_MAX`].
pub fn put_varint(value: u64, out: &mut impl BufMut) {
    assert!(value <= VARINT_MAX, "{value} does not fit a varint");
    let len = varint_len(value);
    // The top two bits hold the base-2 logarithm of the length.
    let length_bits = u64::from(len.trailing_zeros()) << (8 * len - 2);
    out.put_uint(value | length_bits, len);
}

/// Decodes a variable-length integer. Longer encodings than necessary are valid.
pub fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let first = *bytes.first()?;
    let len = 1 << (first >> 6);

    let mut value = u64::from(first & 0x3f);
    for &byte in bytes.get(1..len)? {
        value = value << 8 | u64::from(byte);
    }
    Some((value, len))
}

/// Appends a frame with its length prefix.
pub fn put_frame(frame: &[u8], out: &mut impl BufMut) {
    put_varint(frame.len() as u64, out);
    out.put_slice(frame);
}

/// Decodes a length-prefixed frame.
///
/// # Errors
/// [`Violation::TooLong`] as soon as a prefix above `bytes_max` is complete.
pub fn frame(bytes: &[u8], bytes_max: usize) -> Result<Option<(&[u8], usize)>, Violation> {
    let Some((len, start)) = varint(bytes) else {
        return Ok(None);
    };
    if len > bytes_max as u64 {
        return Err(Violation::TooLong(len));
    }

    let frame = bytes[start..].get(..len as usize);
    Ok(frame.map(|frame| (frame, start + frame.len())))
}

/// The optional features that a client requests and the relay grants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Features(u8);

impl Features {
    /// No optional feature. All frames travel on the connection's one control stream, which then behaves like a
    /// WebSocket.
    pub const NONE: Self = Self(0);
    /// One relay-opened stream per subscribed group.
    pub const GROUP_STREAMS: Self = Self(1);
    /// MEDIA frames in datagrams.
    pub const MEDIA_DATAGRAMS: Self = Self(2);
    /// LIVE frames in datagrams.
    pub const LIVE_DATAGRAMS: Self = Self(4);
    /// Every feature.
    pub const ALL: Self = Self(7);

    /// The known features among `bits`. Unknown bits are ignored, and so never granted.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits as u8 & Self::ALL.0)
    }

    /// The bits on the wire.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Whether every feature of `other` is set.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether these features put the encoded `frame` in a datagram. Looks only at the frame's tag.
    pub const fn is_datagram(self, frame: &[u8]) -> bool {
        // A frame begins with the CBOR head of an array of two, and its tag: 21 for LIVE, or 24 for MEDIA, which takes
        // two bytes.
        match frame {
            [0x82, 0x18, 24, ..] => self.contains(Self::MEDIA_DATAGRAMS),
            [0x82, 21, ..] => self.contains(Self::LIVE_DATAGRAMS),
            _ => false,
        }
    }
}

impl BitOr for Features {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Features {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

/// Appends the hello that starts the control stream in each direction.
pub fn put_hello(features: Features, out: &mut impl BufMut) {
    put_varint(VERSION, out);
    put_varint(features.bits().into(), out);
}

/// Decodes the hello with which the control stream begins: the version, and then the feature bits. Returns the features
/// and the hello's length, or `None` if more bytes are needed.
///
/// # Errors
/// [`Violation::Version`] if the version is unsupported, even before the feature bits have arrived.
pub fn hello(bytes: &[u8]) -> Result<Option<(Features, usize)>, Violation> {
    match varint(bytes) {
        None => Ok(None),
        Some((VERSION, at)) => {
            Ok(varint(&bytes[at..]).map(|(bits, len)| (Features::from_bits(bits), at + len)))
        }
        Some((version, _)) => Err(Violation::Version(version)),
    }
}

/// The header of a unidirectional stream opened by the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamHeader {
    /// The frames of one subscribed group.
    Group(GroupId),
    /// MEDIA frames too large for a datagram.
    Media,
}

impl StreamHeader {
    /// Appends the header.
    pub fn encode(&self, out: &mut impl BufMut) {
        match self {
            Self::Group(group) => {
                put_varint(GROUP_STREAM, out);
                out.put_slice(&group.0);
            }
            Self::Media => put_varint(MEDIA_STREAM, out),
        }
    }

    /// Decodes the header at the start of `bytes`. Returns it with its length, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`Violation::StreamType`].
    pub fn decode(bytes: &[u8]) -> Result<Option<(Self, usize)>, Violation> {
        match varint(bytes) {
            None => Ok(None),
            Some((GROUP_STREAM, at)) => Ok(bytes[at..]
                .first_chunk()
                .map(|id| (Self::Group(GroupId(*id)), at + id.len()))),
            Some((MEDIA_STREAM, at)) => Ok(Some((Self::Media, at))),
            Some((other, _)) => Err(Violation::StreamType(other)),
        }
    }
}

/// The application error code of a closed connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCode {
    /// An orderly end, after BYE.
    Bye = 0,
    /// A protocol error.
    Protocol = 1,
    /// The device was removed from the access set.
    Evicted = 2,
    /// The relay is shutting down; the client should reconnect.
    Draining = 3,
    /// The relay is at its connection limit; the equivalent of HTTP 503.
    AtCapacity = 4,
}

impl CloseCode {
    /// The code with this number, if it is known.
    pub const fn from_code(code: u64) -> Option<Self> {
        Some(match code {
            0 => Self::Bye,
            1 => Self::Protocol,
            2 => Self::Evicted,
            3 => Self::Draining,
            4 => Self::AtCapacity,
            _ => return None,
        })
    }

    /// The number on the wire.
    pub const fn code(self) -> u32 {
        self as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_match_the_examples_of_rfc_9000() {
        let examples: [(&[u8], u64); 4] = [
            (
                &[0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c],
                151_288_809_941_952_652,
            ),
            (&[0x9d, 0x7f, 0x3e, 0x7d], 494_878_333),
            (&[0x7b, 0xbd], 15_293),
            (&[0x25], 37),
        ];
        for (bytes, value) in examples {
            let mut out = Vec::new();
            put_varint(value, &mut out);
            assert_eq!(out, bytes);
            assert_eq!(varint(bytes), Some((value, bytes.len())));
            assert_eq!(varint(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(varint(&[0x40, 0x25]), Some((37, 2)));
    }

    #[test]
    fn varints_round_trip_around_every_power_of_two() {
        for value in (0..62).flat_map(|bit| [1 << bit, (2 << bit) - 1]) {
            let mut out = Vec::new();
            put_varint(value, &mut out);
            assert_eq!(varint(&out), Some((value, out.len())));
        }
    }

    #[test]
    fn a_hello_drops_unknown_bits_and_refuses_unknown_versions() {
        assert_eq!(
            hello(&[1, 0x41, 0x0a, 9]),
            Ok(Some((Features::MEDIA_DATAGRAMS, 3)))
        );
        assert_eq!(hello(&[1]), Ok(None));
        assert_eq!(hello(&[2]), Err(Violation::Version(2)));
    }

    #[test]
    fn an_oversized_frame_is_refused_by_its_prefix() {
        assert_eq!(frame(&[3, 1, 2, 3, 4], 3), Ok(Some((&[1, 2, 3][..], 4))));
        assert_eq!(frame(&[3, 1, 2], 3), Ok(None));
        assert_eq!(frame(&[4], 3), Err(Violation::TooLong(4)));
    }

    #[test]
    fn stream_headers_round_trip() {
        for header in [StreamHeader::Group(GroupId([7; 32])), StreamHeader::Media] {
            let mut out = Vec::new();
            header.encode(&mut out);
            assert_eq!(StreamHeader::decode(&out), Ok(Some((header, out.len()))));
            assert_eq!(StreamHeader::decode(&out[..out.len() - 1]), Ok(None));
        }
        assert_eq!(StreamHeader::decode(&[3]), Err(Violation::StreamType(3)));
    }
}
