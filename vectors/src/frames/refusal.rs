//! Parses and prints ERROR frames, in both wire forms.

use super::Form;
use crate::cbor::{Item, PRINTED_CHARS_MAX};

// The tag of an ERROR frame in each wire form.
const ARRAY_ERROR_TAG: u64 = 15;
const MAP_ERROR_TAG: u64 = 8;

/// An ERROR frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The wire form that the frame arrived in.
    pub form: Form,
    /// The error, as `class/code`.
    pub code: String,
    /// The retry delay in seconds; 0 if absent.
    pub retry_after_s: u64,
    /// The error's detail; empty if absent. The map form omits every detail but a state hash, which is the 32-byte hash
    /// of the state that the client must catch up with.
    pub detail: Vec<u8>,
}

impl Refusal {
    /// Parses a message as an ERROR; `None` if it is something else.
    pub fn of(got: &Item, form: Form) -> Option<Self> {
        match (form, got) {
            (Form::Array, Item::Array(frame)) => {
                let [Item::Uint(ARRAY_ERROR_TAG), Item::Array(body)] = &frame[..] else {
                    return None;
                };
                let [
                    Item::Bytes(class),
                    Item::Bytes(code),
                    Item::Uint(retry),
                    Item::Bytes(detail),
                ] = &body[..]
                else {
                    return None;
                };

                let class = String::from_utf8_lossy(class);
                let code = String::from_utf8_lossy(code);
                Some(Self {
                    form,
                    code: format!("{class}/{code}"),
                    retry_after_s: *retry,
                    detail: detail.clone(),
                })
            }
            (Form::Map, Item::Map(frame)) => {
                let [(0, Item::Uint(MAP_ERROR_TAG)), (1, Item::Map(body))] = &frame[..] else {
                    return None;
                };
                let [(1, Item::Text(class)), (2, Item::Text(code)), rest @ ..] = &body[..] else {
                    return None;
                };

                // The state hash and the retry delay are both optional.
                let (detail, rest) = match rest {
                    [(3, Item::Bytes(state)), rest @ ..] => (state.clone(), rest),
                    rest => (Vec::new(), rest),
                };

                // The map form states in milliseconds what the array form states in seconds, and omits a delay of zero.
                // Any other value makes the frame malformed.
                let retry_after_s = match rest {
                    [] => 0,
                    [(4, Item::Uint(ms))] if *ms > 0 && ms % 1000 == 0 => ms / 1000,
                    _ => return None,
                };
                Some(Self {
                    form,
                    code: format!("{class}/{code}"),
                    retry_after_s,
                    detail,
                })
            }
            _ => None,
        }
    }

    /// The limit in the refusal's detail, if that is a big-endian number of 8 bytes.
    pub fn limit(&self) -> Option<u64> {
        Some(u64::from_be_bytes(self.detail[..].try_into().ok()?))
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The relay's text is untrusted and goes to a terminal, so truncate it and escape control characters.
        let code: String = self.code.chars().take(PRINTED_CHARS_MAX).collect();
        write!(f, "ERROR {}", code.escape_debug())?;
        if self.retry_after_s > 0 {
            write!(f, ", retry after {} s", self.retry_after_s)?;
        }
        if !self.detail.is_empty() {
            write!(f, ", detail {}", Item::Bytes(self.detail.clone()))?;
        }
        Ok(())
    }
}
