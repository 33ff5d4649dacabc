//! Request bodies of the operator routes. A body that is not understood is refused with its cause, and fields that a
//! route does not know are named in its response, so that a typing mistake never passes in silence.

use axum::Json;
use axum::http::StatusCode;
use serde::de::{self, DeserializeOwned, Deserializer as _, MapAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// An error response: a status and one line of text.
pub(crate) type Refusal = (StatusCode, String);

/// The bound, 2^53, below which a JSON float is accepted as an integer. From there on, a float may differ from the
/// integer that was written.
const EXACT_FLOAT_MAX: f64 = (1u64 << 53) as f64;

/// The fields of a JSON object.
pub(crate) struct Body {
    fields: Map<String, Value>,
    /// The names of the body's fields that the route does not know or use. The response lists them.
    ignored: Vec<String>,
}

impl Body {
    /// Parses the body of a route that has the fields `known`. An empty body has no fields.
    pub(crate) fn parse(bytes: &[u8], known: &[&str]) -> Result<Self, Refusal> {
        let bytes = bytes
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(bytes)
            .trim_ascii();
        let mut json = serde_json::Deserializer::from_slice(if bytes.is_empty() { b"{}" } else { bytes });

        let fields = json
            .deserialize_map(UniqueFields)
            .and_then(|fields| json.end().map(|()| fields))
            .map_err(|error| bad_request(format_args!("the body must be one JSON object: {error}")))?;

        let ignored = fields.keys().filter(|name| !known.contains(&name.as_str()));
        Ok(Self {
            ignored: ignored.cloned().collect(),
            fields,
        })
    }

    /// As [`Self::parse`], but an unknown field is refused.
    pub(crate) fn strict(bytes: &[u8], known: &[&str]) -> Result<Self, Refusal> {
        let body = Self::parse(bytes, known)?;
        if !body.ignored.is_empty() {
            return Err(body.refuse(format_args!("the fields are {known:?}")));
        }
        Ok(body)
    }

    /// Whether the field is present, even as `null`.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    /// A field that must be present. `null` is accepted only if `T` is an `Option`. `form` describes valid values.
    pub(crate) fn required<T: DeserializeOwned>(&self, name: &str, form: &str) -> Result<T, Refusal> {
        let Some(value) = self.fields.get(name) else {
            return Err(self.refuse(format_args!("{name:?} is missing; it must be {form}")));
        };

        // Some JSON writers have only floats, and write 5000 as 5000.0 or 5e3.
        let value = match value.as_f64() {
            Some(n) if value.is_f64() && n.fract() == 0.0 && n.abs() < EXACT_FLOAT_MAX => (n as i64).into(),
            _ => value.clone(),
        };
        serde_json::from_value(value).map_err(|_| self.refuse(format_args!("{name:?} must be {form}")))
    }

    /// A field that may be absent or `null`.
    pub(crate) fn optional<T: DeserializeOwned>(&self, name: &str, form: &str) -> Result<Option<T>, Refusal> {
        if self.has(name) {
            self.required(name, form)
        } else {
            Ok(None)
        }
    }

    /// Adds a field to those that the response lists as ignored, if the body has it.
    pub(crate) fn ignore(&mut self, name: &str) {
        if self.has(name) {
            self.ignored.push(name.to_owned());
        }
    }

    /// A 400 response. It also names the unknown fields, which are a likely cause.
    pub(crate) fn refuse(&self, cause: impl fmt::Display) -> Refusal {
        if self.ignored.is_empty() {
            bad_request(cause)
        } else {
            bad_request(format_args!("{cause}; unknown fields: {:?}", self.ignored))
        }
    }

    /// Returns `object` as a JSON response. If fields of the request were ignored, their names are added under the key
    /// `ignored_fields`.
    pub(crate) fn reply(self, mut object: Value) -> Json<Value> {
        if !self.ignored.is_empty() {
            object["ignored_fields"] = self.ignored.into();
        }
        super::sorted(object)
    }

    /// A text response: `lines`, and one more that names the ignored fields if there are any.
    pub(crate) fn reply_text(self, lines: String) -> String {
        if self.ignored.is_empty() {
            lines
        } else {
            format!("{lines}ignored fields: {:?}\n", self.ignored)
        }
    }
}

fn bad_request(cause: impl fmt::Display) -> Refusal {
    (StatusCode::BAD_REQUEST, format!("{cause}\n"))
}

/// Reads an object and refuses a repeated name, of which [`Value`] would keep only the last.
struct UniqueFields;

impl<'de> Visitor<'de> for UniqueFields {
    type Value = Map<String, Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, value)) = entries.next_entry::<String, Value>()? {
            if fields.contains_key(&name) {
                return Err(de::Error::custom(format_args!("{name:?} is given twice")));
            }
            fields.insert(name, value);
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(body: &str) -> Result<Option<u64>, String> {
        let limit = Body::parse(body.as_bytes(), &["n"]).and_then(|body| body.required("n", "a count"));
        limit.map_err(|(_, text)| text)
    }

    #[test]
    fn numbers_are_read_as_programs_write_them() {
        for body in [
            r#"{"n":5000}"#,
            r#"{"n":5000.0}"#,
            r#"{"n":5e3}"#,
            "\u{feff}{\"n\":5000}\r\n",
        ] {
            assert_eq!(limit(body), Ok(Some(5000)), "{body}");
        }
        assert_eq!(limit(r#"{"n":18446744073709551615}"#), Ok(Some(u64::MAX)));
        assert_eq!(limit(r#"{"n":null}"#), Ok(None));
    }

    #[test]
    fn a_refusal_names_its_cause() {
        for (body, cause) in [
            ("", r#""n" is missing; it must be a count"#),
            (r#"{"m\u001b":1}"#, r#"unknown fields: ["m\u{1b}"]"#),
            (r#"{"n":"5"}"#, r#""n" must be a count"#),
            (r#"{"n":0.5}"#, r#""n" must be a count"#),
            (r#"{"n":-1.0}"#, r#""n" must be a count"#),
            (r#"{"n":1e19}"#, r#""n" must be a count"#),
            (r#"{"n":5,"n":null}"#, r#""n" is given twice"#),
            (r#"{"n":5} {}"#, "one JSON object"),
            ("[5]", "one JSON object"),
            ("n=5", "one JSON object"),
        ] {
            let refusal = limit(body).unwrap_err();
            assert!(refusal.contains(cause), "{body}: {refusal}");
        }
    }
}
