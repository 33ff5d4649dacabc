//! CBOR items as a tree, and their canonical encoding (docs/protocol/frames.md). It shares no code with `wire`, so that
//! it can detect bugs there. Unlike `wire` it needs no schema: it reads any canonical item that [`Item`] can hold,
//! nested up to 32 deep.

use std::fmt;

/// The deepest nesting that is accepted. No frame comes close.
const DEPTH_MAX: usize = 32;

// The major types, which are the top three bits of an item's first byte.
const MAJOR_UINT: u8 = 0;
const MAJOR_BYTES: u8 = 2;
const MAJOR_TEXT: u8 = 3;
const MAJOR_ARRAY: u8 = 4;
const MAJOR_MAP: u8 = 5;
const MAJOR_SIMPLE: u8 = 7;

// The low five bits of the simple values.
const SIMPLE_FALSE: u8 = 20;
const SIMPLE_TRUE: u8 = 21;
const SIMPLE_NULL: u8 = 22;

/// A CBOR data item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An unsigned integer (major type 0).
    Uint(u64),
    /// A byte string (major type 2).
    Bytes(Vec<u8>),
    /// A text string (major type 3).
    Text(String),
    /// An array (major type 4).
    Array(Vec<Item>),
    /// A map (major type 5), with integer keys only.
    Map(Vec<(u64, Item)>),
    /// False or true (`f4`, `f5`).
    Bool(bool),
    /// Null (`f6`).
    Null,
    /// Bytes that are written unchanged. Decoding never produces this.
    Raw(Vec<u8>),
}

/// Why bytes are not a canonical item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs)]
pub enum Fault {
    #[error("the bytes end early")]
    Truncated,
    #[error("a head that is indefinite or reserved")]
    Reserved,
    #[error("a head that is not the shortest")]
    NotShortest,
    #[error("a negative number, a tag or a float")]
    Unsupported,
    #[error("text that is not UTF-8")]
    NotText,
    #[error("map keys that do not ascend")]
    Unordered,
    #[error("nested too deeply")]
    Deep,
    #[error("bytes follow the item")]
    Trailing,
}

impl Item {
    /// Reads a whole document.
    ///
    /// # Errors
    /// If the input is not exactly one canonical item.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        let mut input = Input(bytes);
        let item = input.item(DEPTH_MAX)?;
        match input.0 {
            [] => Ok(item),
            _ => Err(Fault::Trailing),
        }
    }

    /// The item's canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Item::Uint(value) => head(MAJOR_UINT, *value, out),
            Item::Bytes(bytes) => {
                head(MAJOR_BYTES, bytes.len() as u64, out);
                out.extend_from_slice(bytes);
            }
            Item::Text(text) => {
                head(MAJOR_TEXT, text.len() as u64, out);
                out.extend_from_slice(text.as_bytes());
            }
            Item::Array(items) => {
                head(MAJOR_ARRAY, items.len() as u64, out);
                for item in items {
                    item.write(out);
                }
            }
            Item::Map(pairs) => {
                head(MAJOR_MAP, pairs.len() as u64, out);
                for (key, item) in pairs {
                    head(MAJOR_UINT, *key, out);
                    item.write(out);
                }
            }
            Item::Bool(false) => out.push(0xf4),
            Item::Bool(true) => out.push(0xf5),
            Item::Null => out.push(0xf6),
            Item::Raw(bytes) => out.extend_from_slice(bytes),
        }
    }
}

/// The most characters of a text that are printed.
pub(crate) const PRINTED_CHARS_MAX: usize = 80;
/// The most items of an array or a map that are printed.
const PRINTED_ITEMS_MAX: usize = 12;
/// The most bytes of a byte string that are printed.
const PRINTED_BYTES_MAX: usize = 40;

/// CBOR diagnostic notation, with long strings truncated.
impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn list<T>(
            f: &mut fmt::Formatter<'_>,
            items: &[T],
            each: impl Fn(&mut fmt::Formatter<'_>, &T) -> fmt::Result,
        ) -> fmt::Result {
            for (index, item) in items.iter().take(PRINTED_ITEMS_MAX).enumerate() {
                if index > 0 {
                    f.write_str(", ")?;
                }
                each(f, item)?;
            }
            match items.len() {
                0..=PRINTED_ITEMS_MAX => Ok(()),
                len => write!(f, ", … {} more", len - PRINTED_ITEMS_MAX),
            }
        }

        match self {
            Item::Uint(value) => write!(f, "{value}"),
            Item::Bytes(bytes) | Item::Raw(bytes) => {
                f.write_str("h'")?;
                for byte in bytes.iter().take(PRINTED_BYTES_MAX) {
                    write!(f, "{byte:02x}")?;
                }
                match bytes.len() {
                    0..=PRINTED_BYTES_MAX => f.write_str("'"),
                    len => write!(f, "…' ({len} bytes)"),
                }
            }
            Item::Text(text) => match text.char_indices().nth(PRINTED_CHARS_MAX) {
                None => write!(f, "{text:?}"),
                Some((at, _)) => write!(f, "{:?}… ({} bytes)", &text[..at], text.len()),
            },
            Item::Array(items) => {
                f.write_str("[")?;
                list(f, items, |f, item| item.fmt(f))?;
                f.write_str("]")
            }
            Item::Map(pairs) => {
                f.write_str("{")?;
                list(f, pairs, |f, (key, item)| write!(f, "{key}: {item}"))?;
                f.write_str("}")
            }
            Item::Bool(value) => write!(f, "{value}"),
            Item::Null => f.write_str("null"),
        }
    }
}

/// Writes an item's head in its shortest form.
fn head(major: u8, argument: u64, out: &mut Vec<u8>) {
    let major = major << 5;
    let bytes = argument.to_be_bytes();
    match argument {
        0..24 => out.push(major | argument as u8),
        24..0x100 => out.extend_from_slice(&[major | 24, bytes[7]]),
        0x100..0x1_0000 => out.extend_from_slice(&[major | 25, bytes[6], bytes[7]]),
        0x1_0000..0x1_0000_0000 => {
            out.push(major | 26);
            out.extend_from_slice(&bytes[4..]);
        }
        _ => {
            out.push(major | 27);
            out.extend_from_slice(&bytes);
        }
    }
}

/// The head of a CBOR item: its first byte, and the argument that may follow it.
struct Head {
    major: u8,
    /// The low five bits of the first byte.
    low: u8,
    /// The value, length or count.
    argument: u64,
}

/// The bytes that have not been read yet.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: u64) -> Result<&'a [u8], Fault> {
        let count = usize::try_from(count).map_err(|_| Fault::Truncated)?;
        let (taken, rest) = self.0.split_at_checked(count).ok_or(Fault::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    fn head(&mut self) -> Result<Head, Fault> {
        let first = self.take(1)?[0];
        let major = first >> 5;
        let low = first & 0x1f;
        let (width, least) = match low {
            0..24 => {
                let argument = u64::from(low);
                return Ok(Head { major, low, argument });
            }
            24 => (1, 24),
            25 => (2, 0x100),
            26 => (4, 0x1_0000),
            27 => (8, 0x1_0000_0000),
            _ => return Err(Fault::Reserved),
        };

        let argument = self
            .take(width)?
            .iter()
            .fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
        if argument < least {
            return Err(Fault::NotShortest);
        }
        Ok(Head { major, low, argument })
    }

    /// Checks a length or count against the remaining input.
    fn count(&self, argument: u64) -> Result<usize, Fault> {
        usize::try_from(argument)
            .ok()
            .filter(|count| *count <= self.0.len())
            .ok_or(Fault::Truncated)
    }

    fn item(&mut self, depth: usize) -> Result<Item, Fault> {
        let depth = depth.checked_sub(1).ok_or(Fault::Deep)?;
        let Head { major, low, argument } = self.head()?;
        Ok(match major {
            MAJOR_UINT => Item::Uint(argument),
            MAJOR_BYTES => Item::Bytes(self.take(argument)?.to_vec()),
            MAJOR_TEXT => {
                let text = std::str::from_utf8(self.take(argument)?).map_err(|_| Fault::NotText)?;
                Item::Text(text.to_owned())
            }
            MAJOR_ARRAY => {
                let mut items = Vec::new();
                for _ in 0..self.count(argument)? {
                    items.push(self.item(depth)?);
                }
                Item::Array(items)
            }
            MAJOR_MAP => {
                let mut pairs: Vec<(u64, Item)> = Vec::new();
                for _ in 0..self.count(argument)? {
                    let key_head = self.head()?;
                    if key_head.major != MAJOR_UINT {
                        return Err(Fault::Unsupported);
                    }
                    let key = key_head.argument;
                    if pairs.last().is_some_and(|(last, _)| *last >= key) {
                        return Err(Fault::Unordered);
                    }
                    pairs.push((key, self.item(depth)?));
                }
                Item::Map(pairs)
            }
            MAJOR_SIMPLE => match low {
                SIMPLE_FALSE => Item::Bool(false),
                SIMPLE_TRUE => Item::Bool(true),
                SIMPLE_NULL => Item::Null,
                _ => return Err(Fault::Unsupported),
            },
            _ => return Err(Fault::Unsupported),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_items_round_trip_and_other_encodings_are_classified() {
        for bytes in [
            "00",
            "17",
            "1818",
            "190100",
            "1a00010000",
            "1b0000000100000000",
            "40",
            "4161",
            "6161",
            "80",
            "8201f6",
            "a2000a0180",
            "f4",
            "f5",
        ] {
            let bytes = crate::hex::decode(bytes).unwrap();
            assert_eq!(Item::decode(&bytes).unwrap().encode(), bytes);
        }
        for (bytes, fault) in [
            ("", Fault::Truncated),
            ("1817", Fault::NotShortest),
            ("1c", Fault::Reserved),
            ("5fff", Fault::Reserved),
            ("42ff", Fault::Truncated),
            ("9bffffffffffffffff", Fault::Truncated),
            ("20", Fault::Unsupported),
            ("c100", Fault::Unsupported),
            ("f93c00", Fault::Unsupported),
            ("61ff", Fault::NotText),
            ("a201000000", Fault::Unordered),
            ("a200000000", Fault::Unordered),
            ("0000", Fault::Trailing),
        ] {
            assert_eq!(
                Item::decode(&crate::hex::decode(bytes).unwrap()),
                Err(fault),
                "{bytes}"
            );
        }
        assert_eq!(Item::decode(&[0x81; 64]), Err(Fault::Deep));
    }
}
