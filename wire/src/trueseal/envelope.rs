//! The outer layer of an envelope: a protobuf message that names its recipient in the clear.

use super::Key;

// Protobuf's wire types. A tag has the wire type in its low three bits, and the field number above them.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

const RECIPIENT_TAG: u64 = 3 << 3 | LENGTH_DELIMITED;
const PAYLOAD_TAG: u64 = 6 << 3 | LENGTH_DELIMITED;
const VERSION_TAG: u64 = 7 << 3 | VARINT;

/// Builds an envelope for `recipient` around a payload that is already encrypted. The envelope states version 1 of
/// TrueSeal's end-to-end format, and adds 38 to 40 bytes to the payload.
pub fn encode(recipient: Key, payload: &[u8]) -> Vec<u8> {
    let mut envelope = Vec::with_capacity(payload.len() + 40);
    for (tag, bytes) in [(RECIPIENT_TAG, &recipient.0[..]), (PAYLOAD_TAG, payload)] {
        envelope.push(tag as u8);
        put_varint(bytes.len(), &mut envelope);
        envelope.extend_from_slice(bytes);
    }
    envelope.extend_from_slice(&[VERSION_TAG as u8, 1]);
    envelope
}

/// The recipient that an envelope names. `None` unless well-framed protobuf fields fill the whole envelope and exactly
/// one of them is a recipient of 32 bytes. Reads no other field's content, and allocates nothing.
pub fn recipient(envelope: &[u8]) -> Option<Key> {
    field(envelope, RECIPIENT_TAG)?.try_into().ok().map(Key)
}

/// The sealed payload, if the envelope has exactly one. Only devices need this, since a relay never reads the payload.
pub fn payload(envelope: &[u8]) -> Option<&[u8]> {
    field(envelope, PAYLOAD_TAG)
}

/// The value of the field with the tag `wanted`. Returns `None` if it is absent or repeated, or the envelope is
/// malformed.
fn field(mut envelope: &[u8], wanted: u64) -> Option<&[u8]> {
    let mut found = None;
    while !envelope.is_empty() {
        // Protobuf has no field 0, and a device would reject the whole envelope.
        let tag = varint(&mut envelope).filter(|tag| tag >> 3 != 0)?;
        let length = match tag & 7 {
            VARINT => {
                // Reading a varint consumes it, so nothing is left to skip.
                varint(&mut envelope)?;
                0
            }
            FIXED_64 => 8,
            LENGTH_DELIMITED => usize::try_from(varint(&mut envelope)?).ok()?,
            FIXED_32 => 4,
            _ => return None,
        };
        let value = envelope.split_off(..length)?;

        if tag == wanted {
            if found.is_some() {
                return None;
            }
            found = Some(value);
        }
    }
    found
}

/// Appends a varint in its shortest form.
fn put_varint(mut value: usize, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Consumes a varint of at most 64 bits, which need not have its shortest form.
fn varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            // The tenth byte has room for only one more bit.
            return (shift < 63 || byte <= 1).then_some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([7; 32]);

    fn named() -> Vec<u8> {
        [&[0x1a, 32][..], &KEY.0].concat()
    }

    #[test]
    fn other_fields_are_skipped_in_any_order() {
        let widest = [&[0x08][..], &[0xff; 9], &[1]].concat();
        for field in [
            &b""[..],
            b"\x38\x63",
            b"\x18\x01",
            b"\x09abcdefgh",
            b"\x1dabcd",
            b"\xfa\x7f\x00",
            &widest,
            &[&[0x32, 34][..], &named()].concat(),
        ] {
            assert_eq!(recipient(&[field, &named()].concat()), Some(KEY), "{field:x?}");
            assert_eq!(recipient(&[&named(), field].concat()), Some(KEY), "{field:x?}");
            assert_eq!(recipient(field), None);
        }
        assert_eq!(recipient(&[&b"\x9a\x00\xa0\x00"[..], &KEY.0].concat()), Some(KEY));
        for bytes in [0, 127, 128, 16_384] {
            let envelope = encode(KEY, &vec![0; bytes]);
            assert_eq!(
                (recipient(&envelope), payload(&envelope)),
                (Some(KEY), Some(&vec![0; bytes][..]))
            );
        }
    }

    #[test]
    fn an_envelope_that_cannot_be_read_to_its_end_has_no_recipient() {
        for tail in [
            &named()[..],
            b"\x80",
            b"\x00\x00",
            b"\x38\x80",
            b"\x32\x05abcd",
            b"\x09abcdefg",
            b"\x0dabc",
            b"\x0b\x0c",
            b"\x0e\x00",
            b"\x0f\x00",
            &[&[0x38][..], &[0xff; 9], &[2]].concat(),
            &[&[0x38][..], &[0x80; 10], &[0]].concat(),
            &[&[0x32][..], &[0xff; 9], &[1]].concat(),
        ] {
            assert_eq!(recipient(&[&named(), tail].concat()), None, "{tail:x?}");
        }
        for length in [0, 31, 33] {
            assert_eq!(
                recipient(&[vec![0x1a, length], vec![7; length.into()]].concat()),
                None
            );
        }
    }
}
