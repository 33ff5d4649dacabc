//! The operator token and the read token as comma-separated lists, so that they can be rotated.
//!
//! A single token may contain a comma too. So the whole text is always a token, and a part of it only if it is too long to
//! be guessed.

use super::{Config, Key};

/// The shortest part of a list that is a token by itself.
const LISTED_CHARS_MIN: usize = 16;

/// The parts between the commas; none if there is no comma.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.contains(',').then(|| text.split(','));
    parts.into_iter().flatten().map(str::trim)
}

fn is_long(part: &&str) -> bool {
    part.chars().count() >= LISTED_CHARS_MIN
}

impl Config {
    /// The bearer tokens that a setting accepts. Commands send the first.
    pub(crate) fn tokens(&self, key: Key) -> Vec<&str> {
        let Some(text) = self.text(key) else {
            return Vec::new();
        };

        // The whole text is always accepted. It comes first, and so is sent by commands, unless it is a list of long parts.
        let mut tokens = Vec::from_iter(parts(text).filter(is_long));
        let is_list = tokens.len() == parts(text).count();
        if is_list {
            tokens.push(text);
        } else {
            tokens.insert(0, text);
        }
        tokens
    }

    /// A warning for each token setting that has a comma and a part too short to be a token by itself.
    pub(super) fn token_warnings(&self) -> impl Iterator<Item = String> {
        let has_short_part = |key: &Key| !self.text(*key).into_iter().flat_map(parts).all(|it| is_long(&it));
        [Key::OperatorToken, Key::ReadToken].into_iter().filter(has_short_part).map(|key| {
            format!(
                "{} has a comma: the whole text is accepted as a token, but no part of fewer than {LISTED_CHARS_MIN} characters",
                key.name()
            )
        })
    }
}
