//! The operator token and the read token as comma-separated lists, so that they can be rotated.
//!
//! A single token may contain a comma too. The whole text is therefore always accepted as a token, and a part between
//! commas is accepted by itself only if it is too long to be guessed.

use super::{Config, Key};

/// The fewest characters that an item of a comma-separated list needs to be accepted as a token by itself.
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
    /// The bearer tokens that the setting `key` makes valid. CLI commands send the first one to the relay.
    pub(crate) fn tokens(&self, key: Key) -> Vec<&str> {
        let Some(text) = self.text(key) else {
            return Vec::new();
        };

        // The whole text is always a valid token, and so is each comma-separated part that is long enough. The order
        // matters, because commands send the first token. If all parts are long enough, the text is taken for a list
        // and the parts go first. Otherwise the whole text goes first.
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
