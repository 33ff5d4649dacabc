//! The operator token and the read token as comma-separated lists, so that they can be rotated.
//!
//! A single token may contain a comma too. The whole text is therefore always accepted as a token, and a part between
//! commas is accepted by itself only if it is too long to be guessed.

use super::{Config, Key};

/// The fewest characters that an item of a comma-separated list needs to be accepted as a token. A shorter item is
/// valid only as part of the setting's whole text, which is always a token too.
const LISTED_CHARS_MIN: usize = 16;

/// Splits a token setting's `text` at its commas. A text without a comma has no parts, since the whole text counts as a
/// token anyway.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.contains(',').then(|| text.split(','));
    parts.into_iter().flatten().map(str::trim)
}

fn is_long(part: &&str) -> bool {
    part.chars().count() >= LISTED_CHARS_MIN
}

impl Config {
    /// The bearer tokens that the setting `key` makes valid. CLI commands send the first one to the relay.
    pub(crate) fn tokens(&self, key: Key) -> Vec<&str> {
        let Some(text) = self.text(key) else {
            return Vec::new();
        };

        // The text may be one token that contains commas, so it is always valid as a whole. So is each part that is
        // long enough. CLI commands authenticate to the relay with the first token. If all parts are long enough, the
        // text is probably a list and the parts go first. Otherwise the whole text goes first.
        let mut tokens = Vec::from_iter(parts(text).filter(is_long));
        let is_list = tokens.len() == parts(text).count();
        if is_list {
            tokens.push(text);
        } else {
            tokens.insert(0, text);
        }
        tokens
    }

    /// A warning for each token setting that looks like a comma-separated list, but has an item which is too short and
    /// so is not accepted as a token.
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
