//! Finds the paths in Rust source text.

/// A path, segment by segment.
pub(crate) type Segments = Vec<String>;

/// The words and punctuation of `text`, without comments. `::` is one token.
///
/// It works on bytes, because iterators over characters are many times slower in an unoptimised build.
pub(crate) fn tokens(text: &str) -> Vec<&str> {
    let (bytes, end) = (text.as_bytes(), text.len());
    let (mut tokens, mut at) = (Vec::new(), 0);
    while at < end {
        let (start, first) = (at, bytes[at]);
        at += 1;
        let is_doubled = at < end && bytes[at] == first;
        match first {
            b' ' | b'\t' | b'\r' | b'\n' => continue,
            b'/' if is_doubled => {
                while at < end && bytes[at] != b'\n' {
                    at += 1;
                }
                continue;
            }
            b':' if is_doubled => at += 1,
            _ if is_word_byte(first) => {
                while at < end && is_word_byte(bytes[at]) {
                    at += 1;
                }
            }
            _ => {}
        }
        tokens.push(&text[start..at]);
    }
    tokens
}

/// Every byte outside ASCII counts, so that no token ends within a character.
fn is_word_byte(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 0x80..)
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Every path of several segments, with groups such as `a::{b, c::d}` expanded.
pub(crate) fn paths(text: &str) -> Vec<Segments> {
    let (tokens, mut found, mut at) = (tokens(text), Vec::new(), 0);
    while at + 1 < tokens.len() {
        at = match tokens[at + 1] {
            "::" if tokens[at].starts_with(is_word) => expand(&tokens, at, Vec::new(), &mut found),
            _ => at + 1,
        };
    }
    found
}

/// Adds the paths that continue `path` from `tokens[at]`, and returns the position after them.
fn expand(tokens: &[&str], mut at: usize, mut path: Segments, found: &mut Vec<Segments>) -> usize {
    while let Some(word) = tokens.get(at).filter(|token| token.starts_with(is_word)) {
        path.push((*word).to_owned());
        if tokens.get(at + 1) != Some(&"::") {
            found.push(path);
            return at + 1;
        }
        at += 2;
    }
    if tokens.get(at) != Some(&"{") {
        found.push(path);
        return at;
    }
    while tokens.get(at).is_some_and(|token| *token != "}") {
        at = match tokens[at] {
            "{" | "," => expand(tokens, at + 1, path.clone(), found),
            _ => at + 1,
        };
    }
    at + 1
}

/// The module of a file, given relative to its crate's `src`.
pub(crate) fn module(file: &std::path::Path) -> Segments {
    let file = file.with_extension("");
    let parts = file.iter().map(|part| part.to_str().unwrap());
    parts
        .filter(|part| !["lib", "mod"].contains(part))
        .map(str::to_owned)
        .collect()
}

/// A path that starts with `crate` or `super` in `module`, from the root of the crate.
pub(crate) fn absolute(module: &[String], path: &[String]) -> Option<Segments> {
    match path.iter().take_while(|segment| *segment == "super").count() {
        0 => (path[0] == "crate").then(|| path[1..].to_vec()),
        ups => Some([&module[..module.len().saturating_sub(ups)], &path[ups..]].concat()),
    }
}
