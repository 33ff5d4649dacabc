//! The first bytes of CBOR items, for messages that the real encoders cannot or must not write.

/// With a length below 24 in the low bits: `ARRAY | 2` begins an array of two items.
pub const ARRAY: u8 = 0x80;
pub const MAP: u8 = 0xa0;
pub const BYTES: u8 = 0x40;
pub const EMPTY_ARRAY: u8 = ARRAY;
pub const EMPTY_MAP: u8 = MAP;
pub const EMPTY_BYTES: u8 = BYTES;
/// A byte string whose length is in the next byte.
pub const LONG_BYTES: u8 = 0x58;
/// A number in the next byte, or in the next eight.
pub const U8: u8 = 0x18;
pub const U64: u8 = 0x1b;
pub const NULL: u8 = 0xf6;
/// No item begins with this byte.
pub const NOT_CBOR: u8 = 0xff;
