//! Strict JSON and its canonical form: RFC 8785 restricted to integers.
//!
//! The scanner refuses whatever two parsers could read differently: duplicate keys, lone surrogates, and numbers other than
//! integers of at most 53 bits. Strings without escapes borrow from the input.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt::{self, Write};

/// The nesting limit. The outermost container is level 1.
pub const DEPTH_MAX: usize = 32;
/// The largest magnitude of an integer, which has 53 bits.
const INTEGER_MAX: u64 = (1 << 53) - 1;

/// A JSON value. `Display` writes its canonical form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Integer(i64),
    /// A string, unescaped.
    String(Cow<'a, str>),
    /// An array.
    Array(Vec<Value<'a>>),
    /// An object, with its members in canonical order. [`Value::object`] sorts them.
    Object(Vec<(Cow<'a, str>, Value<'a>)>),
    /// JSON text that is kept and written byte for byte. See [`parse_except`].
    Raw(&'a str),
}

impl<'a> Value<'a> {
    /// An object of members with distinct keys, given in any order.
    pub fn object(members: impl IntoIterator<Item = (&'a str, Value<'a>)>) -> Self {
        let mut members: Vec<_> = members.into_iter().map(|(k, v)| (Cow::from(k), v)).collect();
        members.sort_unstable_by(|a, b| key_order(&a.0, &b.0));
        Self::Object(members)
    }

    /// A member of an object.
    pub fn get(&self, key: &str) -> Option<&Self> {
        self.as_object()?.iter().find(|(k, _)| k == key).map(|(_, v)| v)
    }

    /// The value of this object's member `key`, if it is a string.
    pub fn string(&self, key: &str) -> Option<Cow<'a, str>> {
        match self.get(key)? {
            Self::String(text) => Some(text.clone()),
            _ => None,
        }
    }

    /// The value of this object's member `key`, if it is a non-negative integer.
    pub fn unsigned(&self, key: &str) -> Option<u64> {
        match self.get(key)? {
            Self::Integer(n) => u64::try_from(*n).ok(),
            _ => None,
        }
    }

    /// The JSON text of this object's member `key`, if [`parse_except`] left it unparsed as a [`Value::Raw`].
    pub fn raw(&self, key: &str) -> Option<&'a str> {
        match self.get(key)? {
            Self::Raw(text) => Some(text),
            _ => None,
        }
    }

    /// The text of a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// The items of an array.
    pub fn as_array(&self) -> Option<&[Self]> {
        match self {
            Self::Array(items) => Some(items),
            _ => None,
        }
    }

    /// The members of an object.
    pub fn as_object(&self) -> Option<&[(Cow<'a, str>, Self)]> {
        match self {
            Self::Object(members) => Some(members),
            _ => None,
        }
    }

    /// Appends the canonical form.
    pub fn write(&self, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(value) => _ = write!(out, "{value}"),
            Self::Integer(n) => _ = write!(out, "{n}"),
            Self::String(text) => write_string(text, out),
            Self::Raw(text) => out.push_str(text),
            Self::Array(items) => {
                out.push('[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        out.push(',');
                    }
                    item.write(out);
                }
                out.push(']');
            }
            Self::Object(members) => write_object(members.iter().map(|(k, v)| (&**k, v)), out),
        }
    }
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::String(text.into())
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::String(text.into())
    }
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<u64> for Value<'_> {
    /// Saturates at the largest integer that the format allows.
    fn from(n: u64) -> Self {
        Self::Integer(n.min(INTEGER_MAX) as i64)
    }
}

impl<'a, T: Into<Value<'a>>> FromIterator<T> for Value<'a> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }
}

/// The canonical order of keys, which compares UTF-16 code units. It differs from byte order when a character above
/// U+FFFF meets one in U+E000..=U+FFFF.
fn key_order(a: &str, b: &str) -> Ordering {
    a.encode_utf16().cmp(b.encode_utf16())
}

/// Appends an object with its members in the given order.
pub(super) fn write_object<'v>(members: impl Iterator<Item = (&'v str, &'v Value<'v>)>, out: &mut String) {
    out.push('{');
    for (i, (key, value)) in members.enumerate() {
        if i > 0 {
            out.push(',');
        }
        write_string(key, out);
        out.push(':');
        value.write(out);
    }
    out.push('}');
}

/// Appends a string in quotes, with only the escapes that the canonical form requires.
fn write_string(mut text: &str, out: &mut String) {
    out.push('"');
    loop {
        let (plain, rest) = text.split_at(plain_len(text.as_bytes()));
        out.push_str(plain);
        match rest.as_bytes().first() {
            None => break,
            Some(b'"') => out.push_str("\\\""),
            Some(b'\\') => out.push_str("\\\\"),
            Some(0x08) => out.push_str("\\b"),
            Some(b'\t') => out.push_str("\\t"),
            Some(b'\n') => out.push_str("\\n"),
            Some(0x0c) => out.push_str("\\f"),
            Some(b'\r') => out.push_str("\\r"),
            Some(control) => _ = write!(out, "\\u{control:04x}"),
        }
        text = &rest[1..];
    }
    out.push('"');
}

/// The number of bytes before the first quote, backslash or control character. Tests eight bytes at a time.
fn plain_len(bytes: &[u8]) -> usize {
    // Multiplying a byte by this repeats it in all eight bytes of a word.
    const ONES: u64 = u64::MAX / 255;
    // Sets the top bit of each byte that is below `limit`. A borrow may also mark later bytes, but never an earlier one.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES * 0x80);
    let equal_to = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);

    let (words, tail) = bytes.as_chunks();
    for (i, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let hits = below(word, 0x20) | equal_to(word, b'"') | equal_to(word, b'\\');
        if hits != 0 {
            return i * 8 + hits.trailing_zeros() as usize / 8;
        }
    }

    let plain_tail = tail.iter().take_while(|b| !matches!(b, ..0x20 | b'"' | b'\\'));
    words.len() * 8 + plain_tail.count()
}

/// Parses one value. `None` if the text is not JSON or breaks one of the strict rules.
pub fn parse(text: &str) -> Option<Value<'_>> {
    Scanner::new(text).document()
}

/// As [`parse`], but the top-level member `key` is only checked for syntax and returned as [`Value::Raw`].
///
/// A frame is read this way, so that its envelope keeps its bytes and can be refused by size before it is parsed.
pub fn parse_except<'a>(text: &'a str, key: &'static str) -> Option<Value<'a>> {
    Scanner {
        text,
        at: 0,
        raw_key: Some(key),
    }
    .document()
}

/// Returns the value of the first top-level member named `key`, if it is a string. The members before it need only be
/// valid JSON, and may break this module's strict rules; those after it are not read.
pub fn peek<'a>(text: &'a str, key: &str) -> Option<Cow<'a, str>> {
    let mut scanner = Scanner::new(text);
    scanner.token(b'{')?;
    loop {
        if scanner.key(Rules::Syntax)? == key {
            return scanner.string(Rules::Strict);
        }
        scanner.skip()?;
        scanner.token(b',')?;
    }
}

/// The members of an object in their order, each value as its text. Values are only checked for syntax, and a key may repeat.
pub fn members(text: &str) -> Option<Vec<(Cow<'_, str>, &str)>> {
    let mut scanner = Scanner::new(text);
    if scanner.lookahead()? != b'{' {
        return None;
    }

    let members = scanner.list(b'}', |s| Some((s.key(Rules::Strict)?, s.skip()?)))?;
    scanner.lookahead().is_none().then_some(members)
}

/// A value that [`parse`] refuses, and the rule that it breaks.
pub(super) struct BrokenRule {
    /// The value's path, such as `event_body.tags[2]`. It is empty for the text as a whole.
    pub(super) path: String,
    /// The broken rule as text for an error message, such as "must appear only once". The path goes in front of it.
    pub(super) rule: &'static str,
}

/// Finds the first value that [`parse`] refuses. Returns `None` if the text is valid.
pub(super) fn first_fault(text: &str) -> Option<BrokenRule> {
    let mut fault = BrokenRule {
        path: String::new(),
        rule: "must be valid JSON",
    };
    if text.starts_with('\u{feff}') {
        fault.rule = "must not start with a byte order mark";
        return Some(fault);
    }

    let mut scanner = Scanner::new(text);
    let is_valid = scanner.locate(0, &mut fault).is_some() && scanner.lookahead().is_none();
    if is_valid { None } else { Some(fault) }
}

/// The rules that a string or a number has to obey.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// JSON's syntax, and the strict rules of this module.
    Strict,
    /// Only JSON's syntax. Escapes and numbers are not decoded.
    Syntax,
}

/// The bracket that closes the array or object which `open` begins.
fn closing_bracket(open: u8) -> u8 {
    if open == b'[' { b']' } else { b'}' }
}

/// A cursor over JSON text. A method that reads something returns `None` if the text has anything else at the cursor.
struct Scanner<'a> {
    text: &'a str,
    /// The offset of the next byte to read.
    at: usize,
    /// The key of the top-level member that is kept as a [`Value::Raw`].
    raw_key: Option<&'static str>,
}

impl<'a> Scanner<'a> {
    fn new(text: &'a str) -> Self {
        Self {
            text,
            at: 0,
            raw_key: None,
        }
    }

    /// Checks one value by the same rules as [`Self::value`], without building it. On failure, `fault` holds the path
    /// of the offending value and the rule that it breaks.
    fn locate(&mut self, depth: usize, fault: &mut BrokenRule) -> Option<()> {
        let open = self.lookahead()?;
        if !matches!(open, b'[' | b'{') {
            return self.locate_in_scalar(fault);
        }
        if depth == DEPTH_MAX {
            fault.rule = "must not be nested more than 32 levels deep";
            return None;
        }

        let parent_path_len = fault.path.len();
        let mut keys = BTreeSet::new();
        let mut indices = 0usize..;
        self.list(closing_bracket(open), |s| {
            if open == b'[' {
                _ = write!(fault.path, "[{}]", indices.next()?);
            } else {
                let key = s.key(Rules::Strict)?;
                if depth > 0 {
                    fault.path.push('.');
                }
                fault.path.push_str(&key);
                if !keys.insert(key) {
                    fault.rule = "must appear only once";
                    return None;
                }
            }

            // After a failure the path stays as it is, so that it names the refused value.
            s.locate(depth + 1, fault)?;
            fault.path.truncate(parent_path_len);
            Some(())
        })?;
        Some(())
    }

    /// The part of [`Self::locate`] for a value that is neither an array nor an object.
    fn locate_in_scalar(&mut self, fault: &mut BrokenRule) -> Option<()> {
        let start = self.at;
        if self.scalar(Rules::Strict).is_some() {
            return Some(());
        }

        // Read the value again, checking only JSON's syntax. If that succeeds, the value must have broken this module's
        // stricter rule for strings or for numbers.
        self.at = start;
        fault.rule = match self.scalar(Rules::Syntax)? {
            Value::String(_) => "must not contain half of a surrogate pair",
            _ => "must be an integer of at most 53 bits, without a fraction or an exponent",
        };
        None
    }

    /// Reads one value, which only whitespace may follow.
    fn document(mut self) -> Option<Value<'a>> {
        let value = self.value(0)?;
        self.lookahead().is_none().then_some(value)
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }

    /// Skips whitespace and returns the next byte without consuming it.
    fn lookahead(&mut self) -> Option<u8> {
        loop {
            match *self.rest().first()? {
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    /// Skips whitespace, and consumes `byte` if it comes next.
    fn token(&mut self, byte: u8) -> Option<()> {
        if self.lookahead()? != byte {
            return None;
        }
        self.at += 1;
        Some(())
    }

    /// Consumes `word` if it stands directly at the cursor, and returns whether it did.
    fn eat(&mut self, word: &str) -> bool {
        let is_next = self.rest().starts_with(word.as_bytes());
        if is_next {
            self.at += word.len();
        }
        is_next
    }

    /// Reads a value by the strict rules. `depth` is the number of arrays and objects around it.
    fn value(&mut self, depth: usize) -> Option<Value<'a>> {
        match self.lookahead()? {
            b'[' | b'{' if depth == DEPTH_MAX => None,
            b'[' => self.list(b']', |s| s.value(depth + 1)).map(Value::Array),
            b'{' => {
                let mut members = self.list(b'}', |s| {
                    let key = s.key(Rules::Strict)?;
                    let stays_raw = depth == 0 && s.raw_key == Some(&*key);
                    let value = if stays_raw {
                        Value::Raw(s.skip()?)
                    } else {
                        s.value(depth + 1)?
                    };
                    Some((key, value))
                })?;

                // In canonical order, duplicate keys are neighbours.
                members.sort_unstable_by(|a, b| key_order(&a.0, &b.0));
                let distinct = members.windows(2).all(|pair| pair[0].0 != pair[1].0);
                distinct.then_some(Value::Object(members))
            }
            _ => self.scalar(Rules::Strict),
        }
    }

    /// The comma-separated items between the bracket at the cursor and `close`.
    fn list<T>(&mut self, close: u8, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        self.at += 1;
        let mut items = Vec::new();
        while self.token(close).is_none() {
            if !items.is_empty() {
                self.token(b',')?;
            }
            items.push(item(self)?);
        }
        Some(items)
    }

    /// Checks the syntax of a value of any depth, without recursion, and returns its text.
    fn skip(&mut self) -> Option<&'a str> {
        self.lookahead()?;
        let start = self.at;

        // The closing brackets of the arrays and objects that are still open, innermost last.
        let mut closers = Vec::new();
        loop {
            if closers.last() == Some(&b'}') {
                self.key(Rules::Syntax)?;
            }

            if let open @ (b'[' | b'{') = self.lookahead()? {
                self.at += 1;
                let close = closing_bracket(open);
                if self.token(close).is_none() {
                    closers.push(close);
                    continue;
                }
            } else {
                self.scalar(Rules::Syntax)?;
            }

            // A value has ended, and with it perhaps some of the containers around it.
            while let Some(&close) = closers.last()
                && self.token(close).is_some()
            {
                closers.pop();
            }
            if closers.is_empty() {
                return Some(&self.text[start..self.at]);
            }
            self.token(b',')?;
        }
    }

    /// Reads the key of a member, and the colon after it.
    fn key(&mut self, rules: Rules) -> Option<Cow<'a, str>> {
        let key = self.string(rules)?;
        self.token(b':')?;
        Some(key)
    }

    /// Reads a value that is neither an array nor an object.
    fn scalar(&mut self, rules: Rules) -> Option<Value<'a>> {
        match self.lookahead()? {
            b'"' => self.string(rules).map(Value::String),
            b'n' => self.eat("null").then_some(Value::Null),
            b't' => self.eat("true").then_some(Value::Bool(true)),
            b'f' => self.eat("false").then_some(Value::Bool(false)),
            _ if rules == Rules::Strict => {
                let n: i64 = self.number().filter(|text| *text != "-0")?.parse().ok()?;
                (n.unsigned_abs() <= INTEGER_MAX).then_some(Value::Integer(n))
            }
            _ => self.number().map(Value::Raw),
        }
    }

    /// Reads one number in any form that JSON allows, and returns its text.
    fn number(&mut self) -> Option<&'a str> {
        let start = self.at;
        self.eat("-");
        if !self.eat("0") {
            self.digits()?;
        }
        if self.eat(".") {
            self.digits()?;
        }
        if self.eat("e") || self.eat("E") {
            _ = self.eat("+") || self.eat("-");
            self.digits()?;
        }
        Some(&self.text[start..self.at])
    }

    /// Consumes one or more decimal digits.
    fn digits(&mut self) -> Option<()> {
        let count = self.rest().iter().take_while(|b| b.is_ascii_digit()).count();
        if count == 0 {
            return None;
        }
        self.at += count;
        Some(())
    }

    /// Reads a string. With [`Rules::Syntax`], escapes are only checked for syntax and stay in the result.
    fn string(&mut self, rules: Rules) -> Option<Cow<'a, str>> {
        self.token(b'"')?;

        // `unescaped` holds the text before `start`. It stays empty until an escape is decoded, so that a string
        // without one is borrowed.
        let mut start = self.at;
        let mut unescaped = String::new();
        loop {
            self.at += plain_len(self.rest());
            let plain = &self.text[start..self.at];
            if self.eat("\"") {
                return Some(if unescaped.is_empty() {
                    plain.into()
                } else {
                    (unescaped + plain).into()
                });
            }

            // What remains is a backslash, a control character or the end of the input. `escape` refuses the last two.
            let unit = self.escape()?;
            if rules == Rules::Strict {
                // A high surrogate needs a low one as the next escape. The decoder refuses a lone half.
                let low = if (0xd800..0xdc00).contains(&unit) {
                    self.escape()?
                } else {
                    0
                };
                unescaped.push_str(plain);
                unescaped.push(char::decode_utf16([unit, low]).next()?.ok()?);
                start = self.at;
            }
        }
    }

    /// One escape sequence, as a UTF-16 code unit.
    fn escape(&mut self) -> Option<u16> {
        let [b'\\', letter, ..] = *self.rest() else {
            return None;
        };
        self.at += 2;
        Some(match letter {
            b'"' | b'\\' | b'/' => letter.into(),
            b'b' => 0x08,
            b't' => 0x09,
            b'n' => 0x0a,
            b'f' => 0x0c,
            b'r' => 0x0d,
            b'u' => {
                let unit = super::text::unhex(self.rest().get(..4)?)?;
                self.at += 4;
                u16::from_be_bytes(unit)
            }
            _ => return None,
        })
    }
}
