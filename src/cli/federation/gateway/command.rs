//! Parses the edge gateway's commands leniently; a refusal names the field. Only `body` is signed, so only it must be
//! strict JSON.

use drover_wire::federation::json::{self, Value};
use drover_wire::federation::{Code, Fault};
use std::borrow::Cow;

pub(super) const BAD_COMMAND: &str = "BAD_COMMAND";
/// The longest `ref` that is echoed from a command that cannot be parsed.
const REF_BYTES_MAX: usize = 64 << 10;

/// Why a command failed.
pub(super) struct Refusal {
    pub(super) code: &'static str,
    field: Option<String>,
    message: String,
}

impl Refusal {
    pub(super) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            field: None,
            message: message.into(),
        }
    }

    /// A field of the command is missing or has the wrong form.
    pub(super) fn of_field(field: &str, rule: &'static str) -> Self {
        Self {
            code: BAD_COMMAND,
            ..Fault::new(Code::BadField, field, rule).into()
        }
    }

    pub(super) fn answer(&self, reference: Option<&str>) -> String {
        let fields = [
            ("code", self.code.into()),
            ("message", self.message.as_str().into()),
        ];
        let field = self.field.as_deref().map(|field| ("field", field.into()));
        answer(reference, Verdict::Refused, fields.into_iter().chain(field))
    }
}

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Self {
        Self {
            code: fault.code.as_str(),
            message: fault.to_string(),
            field: Some(fault.field).filter(|field| !field.is_empty()),
        }
    }
}

/// Whether a command was carried out, which an answer's `ok` field says.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Ok,
    Refused,
}

/// Builds the JSON answer to a command. `reference` is the JSON text of the command's `ref`, a value that the caller
/// chooses and the answer echoes.
pub(super) fn answer<'a>(
    reference: Option<&'a str>,
    verdict: Verdict,
    fields: impl IntoIterator<Item = (&'a str, Value<'a>)>,
) -> String {
    let reference = reference.map(|text| ("ref", json::parse(text).unwrap_or(Value::Raw(text))));
    let ok = verdict == Verdict::Ok;
    Value::object(fields.into_iter().chain([("ok", ok.into())]).chain(reference)).to_string()
}

pub(super) fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

/// The members of a command, each as its JSON text.
pub(super) struct Command<'a>(Vec<(Cow<'a, str>, &'a str)>);

impl<'a> Command<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, Refusal> {
        let members = str::from_utf8(without_bom(bytes)).ok().and_then(json::members);
        let mut members =
            members.ok_or_else(|| Refusal::new(BAD_COMMAND, "a command must be one JSON object in UTF-8"))?;
        members.sort_unstable();

        for ((name, _), (next_name, _)) in members.iter().zip(members.iter().skip(1)) {
            if name == next_name {
                return Err(Refusal::of_field(name, "must appear only once"));
            }
        }
        Ok(Self(members))
    }

    /// The JSON text of the command's field `key`. Unlike `given`, this does not treat `null` as absent.
    pub(super) fn raw(&self, key: &str) -> Option<&'a str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, text)| *text)
    }

    /// The JSON text of the command's field `key`. `null` counts as absent.
    pub(super) fn given(&self, key: &str) -> Option<&'a str> {
        self.raw(key).filter(|text| *text != "null")
    }

    pub(super) fn string(&self, key: &str) -> Result<Cow<'a, str>, Refusal> {
        match self.given(key).and_then(json::parse) {
            Some(Value::String(text)) => Ok(text),
            _ => Err(Refusal::of_field(key, "must be a string of valid Unicode")),
        }
    }

    /// Reads the field `key` as a non-negative number in any JSON notation. A number beyond 53 bits is rounded, which
    /// is harmless for the positions and limits that commands carry.
    pub(super) fn number(&self, key: &str) -> Result<Option<f64>, Refusal> {
        let Some(text) = self.given(key) else {
            return Ok(None);
        };
        match text.parse::<f64>() {
            Ok(number) if number >= 0.0 => Ok(Some(number)),
            _ => Err(Refusal::of_field(key, "must be a number, 0 or more")),
        }
    }

    /// A whole number, such as `100`, `100.0` or `1e2`. Without a `default` it is required.
    pub(super) fn whole_number_or(&self, key: &str, default: Option<u64>) -> Result<u64, Refusal> {
        let number = match self.number(key) {
            Ok(None) => default,
            Ok(Some(number)) if number.fract() == 0.0 => Some(number as u64),
            _ => None,
        };
        number.ok_or_else(|| Refusal::of_field(key, "must be a whole number, 0 or more"))
    }
}

/// Scans a command that is too large to keep, or is not valid JSON, for its `ref` member, so that the refusal can still
/// echo it.
#[derive(Default)]
pub(super) struct RefFinder {
    depth: usize,
    in_string: bool,
    escaped: bool,
    /// The text of the top-level JSON member that is being scanned, cut off at [`REF_BYTES_MAX`].
    member: Vec<u8>,
    /// The JSON text of the `ref`.
    pub(super) found: Option<String>,
}

impl RefFinder {
    /// Scans the next part of a command, keeping track of strings and nesting.
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if self.depth == 1 && !self.in_string && matches!(byte, b',' | b'}') {
                self.end_member();
            } else if self.depth > 0 && self.member.len() < REF_BYTES_MAX {
                self.member.push(byte);
            }
            match byte {
                _ if self.escaped => self.escaped = false,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => self.escaped = byte == b'\\',
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
        }
    }

    fn end_member(&mut self) {
        if self.member.len() < REF_BYTES_MAX && self.member.trim_ascii_start().starts_with(b"\"ref\"") {
            let object = [b"{", &self.member[..], b"}"].concat();
            self.found = Command::parse(&object)
                .ok()
                .and_then(|command| command.raw("ref").map(Into::into));
        }
        self.member.clear();
    }
}

pub(super) fn find_ref(bytes: &[u8]) -> Option<String> {
    let mut finder = RefFinder::default();
    finder.feed(bytes);
    finder.found
}
