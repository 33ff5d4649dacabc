//! The WRAP body (docs/protocol/keys.md): a group secret encrypted for recovery. The relay stores it and has no request
//! that returns it.

use crate::cbor::{self, Reader, Writer};
use crate::id::{GroupId, WrapTag};
use crate::weald::error::{Code, Refusal};

/// The largest ciphertext of a wrap.
pub const CT_BYTES_MAX: usize = 262_144;

/// The number of fields in a wrap.
const FIELDS: usize = 4;

/// A group's secret, encrypted for recovery, as a client sends it to the relay for storage. `ct` borrows from the
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wrap<'a> {
    /// The group whose secret is wrapped.
    pub group: GroupId,
    /// The MLS epoch; any value is valid.
    pub epoch: u64,
    /// The key under which the wrap is stored.
    pub tag: WrapTag,
    /// The encrypted secret, of 1 to [`CT_BYTES_MAX`] bytes.
    pub ct: &'a [u8],
}

impl<'a> Wrap<'a> {
    /// Decodes a whole body. The encoding is checked before the size of `ct`.
    ///
    /// # Errors
    /// `reject/malformed_header` for a bad encoding, a field of the wrong length or an empty `ct`;
    /// `reject/envelope_too_large`, with the limit as detail, for an oversized `ct`.
    pub fn decode(body: &'a [u8]) -> Result<Self, Refusal> {
        let wrap = Self::read(Reader::new(body)).map_err(|_| Code::MalformedHeader)?;
        match wrap.ct.len() {
            0 => Err(Code::MalformedHeader.into()),
            1..=CT_BYTES_MAX => Ok(wrap),
            _ => Err(Refusal::number(Code::EnvelopeTooLarge, CT_BYTES_MAX as u64)),
        }
    }

    fn read(mut r: Reader<'a>) -> Result<Self, cbor::Error> {
        r.array_of(FIELDS)?;
        let wrap = Self {
            group: GroupId(*r.fixed()?),
            epoch: r.uint()?,
            tag: WrapTag(*r.fixed()?),
            ct: r.bytes()?,
        };
        r.finish()?;
        Ok(wrap)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let overhead_bytes_max = 84;
        let mut out = Vec::with_capacity(self.ct.len() + overhead_bytes_max);
        Writer::new(&mut out)
            .array(FIELDS)
            .bytes(self.group)
            .uint(self.epoch)
            .bytes(self.tag)
            .bytes(self.ct);
        out
    }
}
