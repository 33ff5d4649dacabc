//! The deterministic CBOR subset (docs/protocol/frames.md): a strict reader over a borrowed message, and a writer.
//!
//! A "head" is an item's major type and argument (RFC 8949 §3). The reader is our own because minicbor accepts heads
//! that are not in their shortest form. The order of the reader's checks matters, because a WAKE frame gets different
//! error codes for different CBOR errors. Nothing allocates: strings are slices of the message, and every length is
//! checked against the remaining bytes.
//!
//! The writer always uses the shortest head. It encodes integers, byte strings and arrays itself, and the rest with
//! minicbor.

use std::convert::Infallible;
use std::ops::Deref;

use minicbor::Encoder;
use minicbor::encode::Write;

// The major types, which are the top three bits of an item's first byte.
const UINT: u8 = 0;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
pub(crate) const ARRAY: u8 = 4;
const MAP: u8 = 5;
const SIMPLE: u8 = 7;

// The simple values that the subset allows.
const FALSE: u64 = 20;
const TRUE: u64 = 21;
const NULL: u64 = 22;
/// The whole encoding of null.
const NULL_BYTE: u8 = 0xf6;

/// Why bytes are not valid in the deterministic CBOR subset that Weald uses. The variants are in the order of
/// docs/protocol/frames.md. Most frames and bodies map all of them to one error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input ends where an item should begin or within an item's head, or is too short for the length or count that
    /// the head declares.
    #[error("truncated")]
    Truncated,
    /// The low five bits of an item's first byte are 28 to 31, which CBOR reserves or uses for an indefinite length.
    #[error("reserved or indefinite head")]
    Reserved,
    /// An integer, length or count is encoded in more bytes than it needs.
    #[error("head is not in its shortest form")]
    NonShortest,
    /// An unsigned integer, byte string, array or simple value (major type 0, 2, 4 or 7) stands where another type is
    /// expected.
    #[error("wrong type")]
    WrongType,
    /// A negative integer, text string, map or tag (major type 1, 3, 5 or 6) stands where another type is expected.
    #[error("unsupported major type")]
    UnsupportedMajor,
    /// A byte string does not have the fixed length that its field requires.
    #[error("wrong length")]
    WrongLength,
    /// An array does not have the required number of elements, or has more than are allowed.
    #[error("wrong count")]
    WrongCount,
    /// An integer too large for its field.
    #[error("integer out of range")]
    OutOfRange,
    /// A text string that is not UTF-8.
    #[error("text is not UTF-8")]
    InvalidText,
    /// Bytes after the last field.
    #[error("trailing bytes")]
    Trailing,
    /// A map key that is not greater than the previous one.
    #[error("map keys do not ascend")]
    KeyOrder,
}

/// A cursor over one whole document. After an error its position has no meaning.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Starts at the first byte of `document`.
    pub const fn new(document: &'a [u8]) -> Self {
        Self { rest: document }
    }

    /// The bytes that have not been read yet.
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Checks that the whole document was read.
    ///
    /// # Errors
    /// [`Error::Trailing`] if any byte is left.
    #[inline]
    pub const fn finish(self) -> Result<(), Error> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(Error::Trailing)
        }
    }

    /// An unsigned integer of any width.
    ///
    /// # Errors
    /// The head is truncated, reserved, not in its shortest form, or of another major type.
    #[inline(always)]
    pub fn uint(&mut self) -> Result<u64, Error> {
        self.expect(UINT)
    }

    /// An unsigned integer up to 2^8 - 1.
    ///
    /// # Errors
    /// As [`Self::uint`], or [`Error::OutOfRange`].
    #[inline(always)]
    pub fn u8(&mut self) -> Result<u8, Error> {
        self.uint()?.try_into().map_err(|_| Error::OutOfRange)
    }

    /// An unsigned integer up to 2^16 - 1.
    ///
    /// # Errors
    /// As [`Self::uint`], or [`Error::OutOfRange`].
    #[inline]
    pub fn u16(&mut self) -> Result<u16, Error> {
        self.uint()?.try_into().map_err(|_| Error::OutOfRange)
    }

    /// An unsigned integer up to 2^32 - 1.
    ///
    /// # Errors
    /// As [`Self::uint`], or [`Error::OutOfRange`].
    #[inline]
    pub fn u32(&mut self) -> Result<u32, Error> {
        self.uint()?.try_into().map_err(|_| Error::OutOfRange)
    }

    /// A byte string of any length, borrowed.
    ///
    /// # Errors
    /// As [`Self::uint`], or [`Error::Truncated`] if the length exceeds the remaining input.
    #[inline(always)]
    pub fn bytes(&mut self) -> Result<&'a [u8], Error> {
        let len = self.sized(BYTES)?;
        self.take(len)
    }

    /// A byte string of exactly `N` bytes, borrowed.
    ///
    /// # Errors
    /// As [`Self::bytes`], or [`Error::WrongLength`].
    #[inline(always)]
    pub fn fixed<const N: usize>(&mut self) -> Result<&'a [u8; N], Error> {
        self.bytes()?.try_into().map_err(|_| Error::WrongLength)
    }

    /// A text string, borrowed.
    ///
    /// # Errors
    /// As [`Self::bytes`], or [`Error::InvalidText`].
    pub fn text(&mut self) -> Result<&'a str, Error> {
        let len = self.sized(TEXT)?;
        std::str::from_utf8(self.take(len)?).map_err(|_| Error::InvalidText)
    }

    /// The count of an array. It is never more than the bytes left, because an element takes at least one.
    ///
    /// # Errors
    /// As [`Self::bytes`].
    #[inline(always)]
    pub fn array(&mut self) -> Result<usize, Error> {
        self.sized(ARRAY)
    }

    /// The head of an array of exactly `count` elements.
    ///
    /// # Errors
    /// As [`Self::array`], or [`Error::WrongCount`].
    #[inline(always)]
    pub fn array_of(&mut self, count: usize) -> Result<(), Error> {
        if self.array()? == count {
            Ok(())
        } else {
            Err(Error::WrongCount)
        }
    }

    /// The count of an array of at most `max` elements. Use it to bound a list before allocating for it.
    ///
    /// # Errors
    /// As [`Self::array`], or [`Error::WrongCount`].
    #[inline]
    pub fn array_up_to(&mut self, max: usize) -> Result<usize, Error> {
        match self.array()? {
            count if count <= max => Ok(count),
            _ => Err(Error::WrongCount),
        }
    }

    /// The elements of an array of 32-byte strings whose head has been read. The buffer is sized by what the input
    /// can hold, so a large `count` alone allocates nothing.
    ///
    /// # Errors
    /// Those of the first element that fails.
    pub fn ids<T: From<[u8; 32]>>(&mut self, count: usize) -> Result<Vec<T>, Error> {
        let encoded_len = head_len(32) + 32;
        let mut ids = Vec::with_capacity(count.min(self.rest.len() / encoded_len));
        for _ in 0..count {
            ids.push(T::from(*self.fixed()?));
        }
        Ok(ids)
    }

    /// Reads the head of a map, and returns its number of key-value pairs, which is never more than the bytes left.
    /// Maps occur only in the map form of frames, `weald::map`.
    ///
    /// # Errors
    /// As [`Self::bytes`].
    #[inline]
    pub fn map(&mut self) -> Result<usize, Error> {
        self.sized(MAP)
    }

    /// Skips one whole item of any type that the map form uses, nested items included, without recursion. The key order
    /// of nested maps is not checked.
    ///
    /// # Errors
    /// As [`Self::text`].
    pub fn skip(&mut self) -> Result<(), Error> {
        // `items` counts the items that are still to be skipped. It cannot overflow, because the count of each array or
        // map was checked against the remaining input.
        let mut items = 1u64;
        while items > 0 {
            items -= 1;
            match self.rest.first().map(|first| first >> 5) {
                Some(BYTES) => drop(self.bytes()?),
                Some(TEXT) => drop(self.text()?),
                Some(ARRAY) => items += self.array()? as u64,
                Some(MAP) => items += 2 * self.map()? as u64,
                Some(SIMPLE) if self.rest.first() == Some(&NULL_BYTE) => self.null()?,
                Some(SIMPLE) => drop(self.bool()?),
                _ => drop(self.uint()?),
            }
        }
        Ok(())
    }

    /// `false` or `true`.
    ///
    /// # Errors
    /// As [`Self::uint`]; another simple value is [`Error::WrongType`].
    pub fn bool(&mut self) -> Result<bool, Error> {
        match self.expect(SIMPLE)? {
            FALSE => Ok(false),
            TRUE => Ok(true),
            _ => Err(Error::WrongType),
        }
    }

    /// Null.
    ///
    /// # Errors
    /// As [`Self::uint`]; another simple value is [`Error::WrongType`].
    pub fn null(&mut self) -> Result<(), Error> {
        // Only the byte `f6` yields this argument: `f8 16` is not the shortest form, and a float's argument is larger.
        if self.expect(SIMPLE)? == NULL {
            Ok(())
        } else {
            Err(Error::WrongType)
        }
    }

    /// Returns `None` for null, and otherwise calls `read`.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn nullable<T, E>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<Option<T>, E> {
        match self.rest.split_first() {
            Some((&NULL_BYTE, rest)) => {
                self.rest = rest;
                Ok(None)
            }
            _ => read(self).map(Some),
        }
    }

    /// Reads one head, and returns its major type and its argument.
    #[inline(always)]
    fn head(&mut self) -> Result<(u8, u64), Error> {
        let (&first, rest) = self.rest.split_first().ok_or(Error::Truncated)?;
        self.rest = rest;

        // The low five bits are the argument itself, or say how many bytes it has. `least` is the smallest argument
        // that needs so many.
        let (argument, least) = match first & 0x1f {
            value @ 0..=23 => return Ok((first >> 5, u64::from(value))),
            24 => (u64::from(u8::from_be_bytes(self.argument()?)), 24),
            25 => (u64::from(u16::from_be_bytes(self.argument()?)), 1 << 8),
            26 => (u64::from(u32::from_be_bytes(self.argument()?)), 1 << 16),
            27 => (u64::from_be_bytes(self.argument()?), 1 << 32),
            _ => return Err(Error::Reserved),
        };

        if argument < least {
            return Err(Error::NonShortest);
        }
        Ok((first >> 5, argument))
    }

    #[inline]
    fn argument<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(Error::Truncated)?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// The argument of a head that must be of this major type.
    #[inline(always)]
    fn expect(&mut self, expected: u8) -> Result<u64, Error> {
        match self.head()? {
            (major, argument) if major == expected => Ok(argument),
            (UINT | BYTES | ARRAY | SIMPLE, _) => Err(Error::WrongType),
            _ => Err(Error::UnsupportedMajor),
        }
    }

    /// Reads a length or count, and checks it against the remaining input before it is used.
    #[inline(always)]
    fn sized(&mut self, expected: u8) -> Result<usize, Error> {
        match usize::try_from(self.expect(expected)?) {
            Ok(size) if size <= self.rest.len() => Ok(size),
            _ => Err(Error::Truncated),
        }
    }

    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Error> {
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(Error::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }
}

/// Writes items in their shortest form to an infallible sink, such as a buffer.
pub struct Writer<W>(Encoder<W>);

impl<W: Write<Error = Infallible>> Writer<W> {
    /// Appends to `out`.
    pub fn new(out: W) -> Self {
        Self(Encoder::new(out))
    }

    /// An unsigned integer.
    #[inline(always)]
    pub fn uint(&mut self, value: impl Into<u64>) -> &mut Self {
        self.head(UINT, value.into())
    }

    /// Writes the shortest head that carries `argument`. Once inlined, a constant head is a single store.
    #[inline(always)]
    fn head(&mut self, major: u8, argument: u64) -> &mut Self {
        let first = major << 5;
        let [.., a, b, c, d] = argument.to_be_bytes();
        match argument {
            0..24 => self.raw(&[first | d]),
            24..0x100 => self.raw(&[first | 24, d]),
            0x100..0x1_0000 => self.raw(&[first | 25, c, d]),
            0x1_0000..0x1_0000_0000 => self.raw(&[first | 26, a, b, c, d]),
            _ => self.raw(&[first | 27]).raw(&argument.to_be_bytes()),
        }
    }

    /// A byte string.
    #[inline(always)]
    pub fn bytes(&mut self, bytes: impl AsRef<[u8]>) -> &mut Self {
        self.bytes_head(bytes.as_ref().len()).raw(bytes.as_ref())
    }

    /// The head of a byte string. The caller writes the content.
    #[inline(always)]
    pub fn bytes_head(&mut self, len: usize) -> &mut Self {
        self.head(BYTES, len as u64)
    }

    /// A text string.
    pub fn text(&mut self, text: &str) -> &mut Self {
        written(self.0.str(text));
        self
    }

    /// The head of an array; its elements follow.
    #[inline]
    pub fn array(&mut self, count: usize) -> &mut Self {
        self.head(ARRAY, count as u64)
    }

    /// The head of a map; keys, ascending, and values follow in turn.
    pub fn map(&mut self, count: usize) -> &mut Self {
        written(self.0.map(count as u64));
        self
    }

    /// An array of byte strings.
    pub fn bytes_array<I>(&mut self, items: I) -> &mut Self
    where
        I: IntoIterator<IntoIter: ExactSizeIterator>,
        I::Item: AsRef<[u8]>,
    {
        let items = items.into_iter();
        self.array(items.len());
        for item in items {
            self.bytes(item);
        }
        self
    }

    /// `false` or `true`.
    pub fn bool(&mut self, value: bool) -> &mut Self {
        written(self.0.bool(value));
        self
    }

    /// Null.
    pub fn null(&mut self) -> &mut Self {
        written(self.0.null());
        self
    }

    /// Copies bytes that are CBOR already.
    #[inline(always)]
    pub fn raw(&mut self, encoded: &[u8]) -> &mut Self {
        let Ok(()) = self.0.writer_mut().write_all(encoded);
        self
    }
}

/// Discards minicbor's result: writing a definite-length item to an infallible sink cannot fail.
fn written<T>(result: Result<T, minicbor::encode::Error<Infallible>>) {
    debug_assert!(result.is_ok(), "minicbor refused a definite item");
}

/// Bytes of the shortest head that carries `argument`: 1, 2, 3, 5 or 9.
#[inline]
pub const fn head_len(argument: u64) -> usize {
    match argument {
        0..=23 => 1,
        24..=0xff => 2,
        0x100..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    }
}

/// A small stack buffer for heads and fixed fields, so that they can be written or hashed before a payload without
/// copying it.
#[derive(Clone, Debug)]
pub struct HeadBuf {
    bytes: [u8; Self::CAPACITY],
    len: usize,
}

impl HeadBuf {
    /// The buffer's size in bytes. Its largest use is for the 109 bytes that can precede an envelope's ciphertext.
    pub const CAPACITY: usize = 128;

    /// An empty buffer.
    pub const fn new() -> Self {
        Self {
            bytes: [0; Self::CAPACITY],
            len: 0,
        }
    }
}

impl Default for HeadBuf {
    fn default() -> Self {
        Self::new()
    }
}

impl Deref for HeadBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// A sink that appends to a vector. Unlike minicbor's own sink for `Vec`, it is inlined, so that writing a CBOR head
/// compiles to a store instead of two function calls.
pub(crate) struct Appender<'a>(pub(crate) &'a mut Vec<u8>);

impl Write for Appender<'_> {
    type Error = Infallible;

    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// # Panics
/// If more than [`HeadBuf::CAPACITY`] bytes are written. That is a bug in the caller; no input can cause it.
impl Write for HeadBuf {
    type Error = Infallible;

    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        let end = self.len + bytes.len();
        self.bytes[self.len..end].copy_from_slice(bytes);
        self.len = end;
        Ok(())
    }
}
