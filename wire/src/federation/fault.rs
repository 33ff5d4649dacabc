//! Explains why an envelope or other JSON text was refused. The protocol carries only the error code; the command line
//! and the edge gateway also show the field and the rule that it breaks.

use super::{Code, json};
use std::borrow::Cow;

/// The most characters of a field's name that a fault keeps. The name comes from the input, so it may have any length.
const FIELD_CHARS_MAX: usize = 64;

/// Which field was refused, and the form it must have. It never quotes a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{rule}", if field.is_empty() { "the text ".into() } else { format!("`{}` ", field.escape_debug()) })]
#[non_exhaustive]
pub struct Fault {
    /// The protocol's code.
    pub code: Code,
    /// The field's name or path, such as `event_body.tags[2]`. Empty for the text as a whole.
    pub field: String,
    /// The broken rule as text for an error message, such as "must be a string". The field's name goes in front of it.
    pub rule: Cow<'static, str>,
}

impl Fault {
    /// Creates a fault that says which `rule` the `field` breaks.
    #[cold]
    pub fn new(code: Code, field: &str, rule: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            field: field.chars().take(FIELD_CHARS_MAX).collect(),
            rule: rule.into(),
        }
    }

    /// Why `text` is not an object by the rules of [`json::parse`].
    pub fn of_json(text: &str) -> Self {
        match json::first_fault(text) {
            Some(broken) => Self::new(Code::BadJson, &broken.path, broken.rule),
            None => Self::new(Code::BadJson, "", "must be a JSON object"),
        }
    }

    /// Puts `parent` in front of the field's path. Use it when the value that was checked is the member `parent` of a
    /// larger object.
    #[must_use]
    pub fn within(self, parent: &str) -> Self {
        let dot = if self.field.is_empty() || self.field.starts_with('[') {
            ""
        } else {
            "."
        };
        Self::new(self.code, &format!("{parent}{dot}{}", self.field), self.rule)
    }
}
