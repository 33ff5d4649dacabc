//! The handshake of Skald's pipe endpoint. A pipe is a pair of connections that the relay joins. The handshake consists
//! of two MessagePack maps with string keys and byte-string values: the relay's challenge, and the peer's [`Hello`].
//!
//! Deployed peers write byte strings as arrays of integers, so this module does too. It also reads the `bin` format.

use super::NamespaceId;
use super::login::is_signed;
use crate::id::{PublicKey, Signature};
use rmp::{Marker, decode, encode};
use sha2::{Digest, Sha256};

/// The WebSocket path of the pipe endpoint.
pub const PATH: &str = "/v1/pipe";

const HELLO_KEYS: [&str; 5] = ["connection_id", "pubkey", "dest", "namespace_id", "signature"];

/// Encodes the relay's challenge.
pub fn challenge(nonce: &[u8; 32]) -> Vec<u8> {
    write_map(["nonce"], [nonce])
}

/// The nonce of a challenge.
pub fn parse_challenge(message: &[u8]) -> Option<[u8; 32]> {
    let [nonce] = read_map(message, ["nonce"])?;
    nonce.try_into().ok()
}

/// How one end of a pipe names the other: the SHA-256 of its key.
pub fn dest(key: &PublicKey) -> [u8; 32] {
    Sha256::digest(key).into()
}

/// The message with which one end of a pipe (two connections that the relay joins) answers the relay's challenge, and
/// says which other end it wants to be joined with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The rendezvous id both ends agreed on.
    pub connection_id: [u8; 32],
    /// This end's key.
    pub key: PublicKey,
    /// The [`dest`] of the other end.
    pub dest: [u8; 32],
    /// The namespace that both ends belong to.
    pub namespace: NamespaceId,
}

impl Hello {
    /// The bytes that this end signs to answer the relay's challenge: a fixed label, the challenge's `nonce`, and
    /// `connection_id`.
    pub fn challenge_bytes(&self, nonce: &[u8; 32]) -> Vec<u8> {
        [b"skald-pipe-auth-v1\0".as_slice(), nonce, &self.connection_id].concat()
    }

    /// The encoded message.
    pub fn encode(&self, signature: &Signature) -> Vec<u8> {
        write_map(
            HELLO_KEYS,
            [
                &self.connection_id,
                &self.key.0,
                &self.dest,
                &self.namespace.0,
                &signature.0,
            ],
        )
    }

    /// Decodes a message and verifies its signature against the challenge.
    pub fn verify(message: &[u8], nonce: &[u8; 32]) -> Option<Self> {
        let [connection_id, key, dest, namespace, signature] = read_map(message, HELLO_KEYS)?;
        let hello = Self {
            connection_id: connection_id.try_into().ok()?,
            key: PublicKey::from_slice(&key)?,
            dest: dest.try_into().ok()?,
            namespace: NamespaceId(namespace.try_into().ok()?),
        };

        let signature = Signature::from_slice(&signature)?;
        is_signed(&hello.key, &hello.challenge_bytes(nonce), &signature).then_some(hello)
    }

    /// Whether this end and `other` are in one namespace and name each other.
    pub fn matches(&self, other: &Self) -> bool {
        self.namespace == other.namespace && self.dest == dest(&other.key) && other.dest == dest(&self.key)
    }
}

/// Encodes a map of `keys` and their `values`, each value as an array of integers.
fn write_map<const N: usize>(keys: [&str; N], values: [&[u8]; N]) -> Vec<u8> {
    let mut out = encode::ByteBuf::new();
    let Ok(_) = encode::write_map_len(&mut out, N as u32);
    for (key, value) in keys.into_iter().zip(values) {
        let Ok(()) = encode::write_str(&mut out, key);
        let Ok(_) = encode::write_array_len(&mut out, value.len() as u32);
        for &byte in value {
            let Ok(_) = encode::write_uint(&mut out, byte.into());
        }
    }
    out.into_vec()
}

/// The values of `keys`, empty where a key is missing. Other keys are ignored.
fn read_map<const N: usize>(mut input: &[u8], keys: [&str; N]) -> Option<[Vec<u8>; N]> {
    let mut values = [const { Vec::new() }; N];
    for _ in 0..decode::read_map_len(&mut input).ok()? {
        let len = decode::read_str_len(&mut input).ok()?;
        let key = input.split_off(..len as usize)?;
        match keys.iter().position(|known| known.as_bytes() == key) {
            Some(at) => values[at] = read_bytes(&mut input)?,
            None => skip_value(&mut input)?,
        }
    }
    Some(values)
}

/// Skips one value of any type, without recursion. rmp's own `MessageLen` panics on extension types.
fn skip_value(input: &mut &[u8]) -> Option<()> {
    use Marker::*;

    // The number of values that are still to be skipped, including those inside arrays and maps.
    let mut pending = 1u64;
    while pending > 0 {
        // For a fixed-size value, `bytes` includes the marker. For the others, reading the length consumes the marker.
        let (bytes, children) = match Marker::from_u8(*input.first()?) {
            FixPos(_) | FixNeg(_) | Null | True | False => (1, 0),
            U8 | I8 => (2, 0),
            U16 | I16 => (3, 0),
            U32 | I32 | F32 => (5, 0),
            U64 | I64 | F64 => (9, 0),
            FixStr(_) | Str8 | Str16 | Str32 => (decode::read_str_len(input).ok()?, 0),
            Bin8 | Bin16 | Bin32 => (decode::read_bin_len(input).ok()?, 0),
            FixArray(_) | Array16 | Array32 => (0, u64::from(decode::read_array_len(input).ok()?)),
            FixMap(_) | Map16 | Map32 => (0, 2 * u64::from(decode::read_map_len(input).ok()?)),
            _ => (decode::read_ext_meta(input).ok()?.size, 0),
        };
        input.split_off(..bytes as usize)?;
        pending = (pending - 1).checked_add(children)?;
    }
    Some(())
}

/// Reads a byte string, in the `bin` format or as an array of integers.
fn read_bytes(input: &mut &[u8]) -> Option<Vec<u8>> {
    if let Marker::Bin8 | Marker::Bin16 | Marker::Bin32 = Marker::from_u8(*input.first()?) {
        let len = decode::read_bin_len(input).ok()?;
        return input.split_off(..len as usize).map(<[u8]>::to_vec);
    }

    (0..decode::read_array_len(input).ok()?)
        .map(|_| decode::read_int(input).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_strings_are_written_as_arrays_and_read_in_both_formats() {
        let array = [&b"\x81\xa5nonce\xdc\x00\x20"[..], &b"\xcc\xf0".repeat(32)].concat();
        let bin_after_unknown_key = [&b"\x82\xa1v\x92\x01\xa1x\xa5nonce\xc4\x20"[..], &[0xf0; 32]].concat();
        assert_eq!(challenge(&[0xf0; 32]), array);
        let after_extensions = [&b"\x82\xa1v\x81\xd4\x01\x00\xc7\x02\x01ab"[..], &array[1..]].concat();
        for message in [array, bin_after_unknown_key, after_extensions] {
            assert_eq!(parse_challenge(&message), Some([0xf0; 32]));
            assert!((0..message.len()).all(|len| parse_challenge(&message[..len]).is_none()));
        }
        assert_eq!(parse_challenge(b"\x81\xa5nonce\xdd\xff\xff\xff\xff\x01"), None);
    }
}
