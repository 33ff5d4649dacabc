//! Validates a CBOR map in one pass, and then gives access to its values by key.

use crate::cbor::{self, Reader};
use crate::weald::error::Code;
use crate::weald::frame::DecodeError;

/// An error in decoding a frame that is encoded as a CBOR map. It has its own type because a byte string of the wrong
/// length is `reject/malformed_header` here, but `reject/noncanonical_cbor` in a frame that is encoded as an array.
pub(super) struct MapError(pub(super) DecodeError);

impl From<DecodeError> for MapError {
    fn from(error: DecodeError) -> Self {
        Self(error)
    }
}

impl From<Code> for MapError {
    fn from(code: Code) -> Self {
        Self(code.into())
    }
}

impl From<cbor::Error> for MapError {
    fn from(error: cbor::Error) -> Self {
        match error {
            cbor::Error::WrongLength => Code::MalformedHeader.into(),
            _ => Self(error.into()),
        }
    }
}

/// The values of a CBOR map whose keys are integers below `N`. Each value is kept as a reader that is positioned at it.
pub(super) struct Fields<'a, const N: usize> {
    values: [Option<Reader<'a>>; N],
    /// Whether the map has a key of `N` or above.
    has_higher_key: bool,
    /// The code for an unknown or missing key.
    refusal: Code,
}

impl<'a, const N: usize> Fields<'a, N> {
    /// Validates a map's encoding and locates its values. `refusal` is the code for an unknown or missing key.
    ///
    /// An unknown integer key is reported only by [`Self::require`], so that an encoding error after it takes
    /// precedence. A key that is a byte string, an array or a simple value fails with `refusal` at once; the protocol's
    /// test vectors have such a case. A key of any other type fails as a CBOR error.
    pub(super) fn read(r: &mut Reader<'a>, refusal: Code) -> Result<Self, MapError> {
        let mut fields = Self {
            values: [None; N],
            has_higher_key: false,
            refusal,
        };

        let mut last = None;
        for _ in 0..r.map()? {
            let key = match r.uint() {
                // The reader reports a negative integer, text, a map or a tag as `UnsupportedMajor` instead.
                Err(cbor::Error::WrongType) => return Err(refusal.into()),
                key => key?,
            };
            if last.is_some_and(|last| key <= last) {
                return Err(cbor::Error::KeyOrder.into());
            }
            last = Some(key);

            let index = usize::try_from(key).ok();
            match index.and_then(|index| fields.values.get_mut(index)) {
                Some(value) => *value = Some(*r),
                None => fields.has_higher_key = true,
            }
            r.skip()?;
        }
        Ok(fields)
    }

    /// Fails if a required key is missing, or a key is neither required nor optional.
    pub(super) fn require(&self, required: &[usize], optional: &[usize]) -> Result<(), MapError> {
        if self.has_keys(required, optional) {
            Ok(())
        } else {
            Err(self.refusal.into())
        }
    }

    /// Whether all required keys are present, and all other keys are optional ones.
    pub(super) fn has_keys(&self, required: &[usize], optional: &[usize]) -> bool {
        let fits = |(key, value): (usize, &Option<Reader<'a>>)| match value {
            Some(_) => required.contains(&key) || optional.contains(&key),
            None => !required.contains(&key),
        };
        !self.has_higher_key && self.values.iter().enumerate().all(fits)
    }

    /// The value of a required key.
    pub(super) fn value(&mut self, key: usize) -> Result<&mut Reader<'a>, Code> {
        self.values
            .get_mut(key)
            .and_then(Option::as_mut)
            .ok_or(self.refusal)
    }

    /// Reads the value of an optional key.
    pub(super) fn optional<T>(
        &mut self,
        key: usize,
        read: impl FnOnce(&mut Reader<'a>) -> Result<T, cbor::Error>,
    ) -> Result<Option<T>, cbor::Error> {
        self.values
            .get_mut(key)
            .and_then(Option::as_mut)
            .map(read)
            .transpose()
    }
}
