//! AUTH in the map form, where one tag serves for the challenge, the proof and the acknowledgement (docs/reference/map-form.md).

use crate::cbor::{Reader, Writer};
use crate::id::{PublicKey, Signature};
use crate::weald::error::Code;

use super::MapFrame;
use super::fields::{Fields, MapError};

/// Whether the relay accepts durable writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode<'a> {
    /// Writes are accepted.
    Full,
    /// Writes are refused.
    ReadOnly {
        /// A short reason, which contains no user content.
        reason: Option<&'a str>,
    },
}

impl WriteMode<'_> {
    const fn as_str(&self) -> &'static str {
        match self {
            WriteMode::Full => "full",
            WriteMode::ReadOnly { .. } => "read_only",
        }
    }
}

/// The state that the relay reports in an AUTH frame that is encoded as a CBOR map. It is a subset of what CONNECT_ACK
/// and AUTH_ACK carry when frames are encoded as arrays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthState<'a> {
    /// The relay's clock, unix milliseconds.
    pub relay_time_ms: u64,
    /// The number of MLS key packages that the relay stores for this device. It is 0 until the device has
    /// authenticated.
    pub key_packages_remaining: u32,
    /// Whether writes are accepted, and if not, why.
    pub write_mode: WriteMode<'a>,
    /// The minimum encryption: 0 if plaintext is accepted, 1 if it is refused.
    pub min_enc: u8,
}

/// Reads an AUTH frame. One from the client has a signature under map key 2, and one from the relay has an
/// [`AuthState`] under key 3. A frame with both or neither is an error.
pub(super) fn read<'a>(fields: &mut Fields<'a, 4>) -> Result<MapFrame<'a>, MapError> {
    if fields.has_keys(&[0, 1, 2], &[]) {
        Ok(MapFrame::Proof {
            device_key: PublicKey(*fields.value(1)?.fixed()?),
            signature: Signature(*fields.value(2)?.fixed()?),
        })
    } else if fields.has_keys(&[0, 1, 3], &[]) {
        Ok(MapFrame::Auth {
            key: fields.value(1)?.bytes()?,
            state: AuthState::read(fields.value(3)?)?,
        })
    } else {
        Err(Code::MalformedHeader.into())
    }
}

impl<'a> AuthState<'a> {
    fn read(r: &mut Reader<'a>) -> Result<Self, MapError> {
        // `Fields` is indexed by key, so the keys 1 to 5 need six places.
        let mut fields = Fields::<6>::read(r, Code::MalformedHeader)?;
        let optional_keys = &[5];
        fields.require(&[1, 2, 3, 4], optional_keys)?;

        let relay_time_ms = fields.value(1)?.uint()?;
        let key_packages_remaining = fields.value(2)?.u32()?;
        let mode = fields.value(3)?.text()?;
        let min_enc = fields.value(4)?.u8()?;
        let reason = fields.optional(5, Reader::text)?;

        let write_mode = match (mode, reason) {
            ("full", None) => WriteMode::Full,
            ("read_only", reason) => WriteMode::ReadOnly { reason },
            _ => return Err(Code::MalformedHeader.into()),
        };
        // `min_enc` is the least encryption that envelopes must have: 0 accepts plaintext, and 1 refuses it.
        if min_enc > 1 {
            return Err(Code::MalformedHeader.into());
        }

        Ok(Self {
            relay_time_ms,
            key_packages_remaining,
            write_mode,
            min_enc,
        })
    }

    pub(super) fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
        let reason = match self.write_mode {
            WriteMode::Full => None,
            WriteMode::ReadOnly { reason } => reason,
        };
        let count = if reason.is_some() { 5 } else { 4 };

        w.map(count);
        w.uint(1u8).uint(self.relay_time_ms);
        w.uint(2u8).uint(self.key_packages_remaining);
        w.uint(3u8).text(self.write_mode.as_str());
        w.uint(4u8).uint(self.min_enc);
        if let Some(reason) = reason {
            w.uint(5u8).text(reason);
        }
    }
}
