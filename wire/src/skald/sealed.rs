//! The `Message` frame on the hot path, read and written without allocation.

use super::{Code, fixed, proto};
use crate::id::PublicKey;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

// Protobuf tags, followed by the length or value where that is constant.
const MESSAGE: u8 = 0x62;
const CIPHERTEXT: u8 = 0x0a;
const NONCE: [u8; 2] = [0x12, 12];
const PEER: [u8; 2] = [0x1a, 32];
const LIVE: [u8; 2] = [0x20, 1];

/// Skald's `Message` frame, which carries one encrypted message, after the lengths of its fields have been checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sealed<'a> {
    /// The encrypted content, which is opaque to the relay and may be empty.
    pub ciphertext: &'a [u8],
    /// The nonce of the encryption, which is opaque to the relay.
    pub nonce: [u8; 12],
    /// The key of the other party: the recipient in a frame that is sent to the relay, and the sender in a frame that
    /// the relay delivers.
    pub peer: PublicKey,
    /// Whether the message is to be delivered immediately or not at all.
    pub live: bool,
}

impl<'a> Sealed<'a> {
    /// Reads a frame laid out as protobuf encoders write it: known fields only, once each, in numeric order.
    /// Anything else gives `None` and needs [`super::Frame::decode`].
    #[inline]
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (body, []) = delimited(frame.strip_prefix(&[MESSAGE])?)? else {
            return None;
        };

        // Protobuf omits a field with its default value, so the ciphertext and the `live` flag may be absent.
        let (ciphertext, rest) = match body {
            [CIPHERTEXT, field @ ..] => delimited(field)?,
            _ => (&[][..], body),
        };
        let (nonce, rest) = rest.strip_prefix(&NONCE)?.split_first_chunk()?;
        let (peer, rest) = rest.strip_prefix(&PEER)?.split_first_chunk()?;

        let live = rest == LIVE;
        (live || rest.is_empty()).then_some(Self {
            ciphertext,
            nonce: *nonce,
            peer: PublicKey(*peer),
            live,
        })
    }

    /// The length of the encoded frame.
    pub fn encoded_len(&self) -> usize {
        field_len(self.body_len())
    }

    /// Appends the encoded frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(MESSAGE);
        encode_varint(self.body_len() as u64, out);

        if !self.ciphertext.is_empty() {
            out.push(CIPHERTEXT);
            encode_varint(self.ciphertext.len() as u64, out);
            out.extend_from_slice(self.ciphertext);
        }
        out.extend_from_slice(&NONCE);
        out.extend_from_slice(&self.nonce);
        out.extend_from_slice(&PEER);
        out.extend_from_slice(&self.peer.0);
        if self.live {
            out.extend_from_slice(&LIVE);
        }
    }

    /// The encoded frame.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    fn body_len(&self) -> usize {
        let live_len = if self.live { LIVE.len() } else { 0 };
        field_len(self.ciphertext.len()) + field_len(self.nonce.len()) + field_len(PublicKey::LEN) + live_len
    }
}

impl<'a> TryFrom<&'a proto::Message> for Sealed<'a> {
    type Error = Code;

    fn try_from(message: &'a proto::Message) -> Result<Self, Code> {
        Ok(Self {
            ciphertext: &message.ciphertext,
            nonce: fixed(&message.nonce)?,
            peer: PublicKey(fixed(&message.peer)?),
            live: message.live,
        })
    }
}

/// Splits a length-prefixed value from what follows it.
fn delimited(mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = decode_varint(&mut bytes).ok()?;
    bytes.split_at_checked(len.try_into().ok()?)
}

/// The encoded size of a bytes field, with its tag and its length. An empty field is omitted.
fn field_len(bytes: usize) -> usize {
    match bytes {
        0 => 0,
        _ => 1 + encoded_len_varint(bytes as u64) + bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skald::Frame;

    fn sample(ciphertext: &[u8], live: bool) -> Sealed<'_> {
        Sealed {
            ciphertext,
            nonce: [2; 12],
            peer: PublicKey([3; 32]),
            live,
        }
    }

    fn decode_with_prost(bytes: &[u8]) -> proto::Message {
        match Frame::decode(bytes) {
            Ok(Some(Frame::Message(message))) => message,
            other => panic!("not a message: {other:?}"),
        }
    }

    #[test]
    fn encoding_equals_prost_at_every_varint_boundary() {
        for len in (0..200).chain(16_300..16_400) {
            let ciphertext = vec![1; len];
            for sealed in [sample(&ciphertext, false), sample(&ciphertext, true)] {
                let bytes = sealed.to_vec();
                assert_eq!(bytes.len(), sealed.encoded_len());
                assert_eq!(Frame::Message(decode_with_prost(&bytes)).to_vec(), bytes);
                assert_eq!(Sealed::parse(&bytes), Some(sealed));
            }
        }
    }

    #[test]
    fn a_changed_frame_is_read_as_prost_reads_it_or_not_at_all() {
        let good = sample(b"abc", true).to_vec();
        for at in 0..good.len() {
            assert_eq!(Sealed::parse(&good[..at]), None);
            for byte in 0..=255 {
                let mut bytes = good.clone();
                bytes[at] = byte;
                if let Some(sealed) = Sealed::parse(&bytes) {
                    assert_eq!(Sealed::try_from(&decode_with_prost(&bytes)), Ok(sealed));
                }
            }
        }
    }
}
