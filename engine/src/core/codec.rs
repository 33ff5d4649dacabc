//! The encoding of what a protocol sends to other nodes: a version byte, then one CBOR value.
//!
//! Consecutive releases share it. A release may add optional fields, which older ones skip, and variants, which older ones
//! refuse. The version changes only for what an older release would misread.

use bytes::Bytes;
use minicbor::{Decode, Encode};

const VERSION: u8 = 1;

/// Encodes a session, request or reply. The result is never empty.
pub(crate) fn encode(value: &impl Encode<()>) -> Bytes {
    let mut bytes = Vec::with_capacity(64);
    bytes.push(VERSION);
    minicbor::encode(value, &mut bytes).expect("writing to a vector");
    bytes.into()
}

/// Decodes a session, request or reply. Returns `None` if the input is longer than `bytes_max`, of another version, or
/// malformed.
pub(crate) fn decode<'a, T: Decode<'a, ()>>(bytes: &'a [u8], bytes_max: usize) -> Option<T> {
    match bytes {
        [VERSION, value @ ..] if bytes.len() <= bytes_max => minicbor::decode(value).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    enum Older {
        #[n(0)]
        Known(#[n(0)] u8),
    }

    #[derive(Debug, PartialEq, Encode, Decode)]
    enum Newer {
        #[n(0)]
        Known(#[n(0)] u8, #[n(1)] Option<Vec<u8>>),
        #[n(1)]
        Added,
    }

    #[test]
    fn added_fields_are_tolerated_in_both_directions() {
        let newer = encode(&Newer::Known(7, Some(vec![1, 2])));
        assert_eq!(decode(&newer, 99), Some(Older::Known(7)));
        assert_eq!(decode(&encode(&Older::Known(7)), 99), Some(Newer::Known(7, None)));
    }

    #[test]
    fn other_variants_versions_and_sizes_are_refused() {
        let valid = encode(&Older::Known(7));
        assert_eq!(decode::<Older>(&encode(&Newer::Added), 99), None);
        assert_eq!(decode::<Older>(&[&[VERSION + 1], &valid[1..]].concat(), 99), None);
        assert_eq!(decode::<Older>(&valid, valid.len() - 1), None);
        assert!((0..valid.len()).all(|len| decode::<Older>(&valid[..len], 99).is_none()));
    }
}
