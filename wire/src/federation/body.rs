//! The body schemas of the event types that agents exchange.

use super::json::Value;
use super::{Code, Fault};

/// The size limit, in bytes, of the `content`, `description` and `result` members of an event's body.
pub const CONTENT_BYTES_MAX: usize = 65_536;

/// The type of JSON value that a schema requires of one member of an event's body.
#[derive(Clone, Copy)]
enum Form {
    Text,
    Content,
    OptionalContent,
    OneOf(&'static [&'static str]),
    Texts,
}

impl Form {
    fn admits(self, value: &Value) -> bool {
        match (self, value) {
            (Self::Text, Value::String(_)) | (Self::OptionalContent, Value::Null) => true,
            (Self::Content | Self::OptionalContent, Value::String(text)) => text.len() <= CONTENT_BYTES_MAX,
            (Self::OneOf(words), Value::String(text)) => words.contains(&&**text),
            (Self::Texts, Value::Array(items)) => items.iter().all(|item| item.as_str().is_some()),
            _ => false,
        }
    }

    /// The requirement as text for an error message, such as "must be a string". The member's name goes in front of it.
    fn rule(self) -> String {
        match self {
            Self::Text => "must be a string".into(),
            Self::Content | Self::OptionalContent => {
                format!("must be a string of at most {CONTENT_BYTES_MAX} bytes")
            }
            Self::OneOf(words) => format!("must be one of {}", words.join(", ")),
            Self::Texts => "must be an array of strings".into(),
        }
    }
}

/// The members of a body of this event type, or `None` for a type without a schema.
fn schema(event_type: &str) -> Option<&'static [(&'static str, Form)]> {
    use Form::{Content, OneOf, OptionalContent, Text, Texts};
    Some(match event_type {
        "message_sent" | "broadcast_sent" => &[
            ("content", Content),
            ("priority", OneOf(&["normal", "high"])),
            ("idempotency_key", Text),
        ],
        "task_posted" => &[
            ("task_id", Text),
            ("title", Text),
            ("description", Content),
            ("priority", OneOf(&["low", "normal", "high", "critical"])),
            ("required_capabilities", Texts),
        ],
        "task_updated" => &[
            ("task_id", Text),
            (
                "action",
                OneOf(&["accept", "heartbeat", "complete", "reject", "cancel"]),
            ),
            ("result", OptionalContent),
        ],
        "agent_registered" => &[("role", Text), ("capabilities", Texts), ("session_id", Text)],
        "agent_unregistered" => &[],
        "channel_created" => &[
            ("channel_id", Text),
            ("name", Text),
            ("description", OptionalContent),
        ],
        "channel_message_posted" => &[("channel_id", Text), ("content", Content)],
        _ => return None,
    })
}

/// Whether `body` matches the schema of `event_type`, or `None` for a type without one. Extra keys are allowed.
pub fn matches(event_type: &str, body: &Value) -> Option<bool> {
    schema(event_type)?;
    Some(check(event_type, body).is_ok())
}

/// Checks that `body` is an object and, if `event_type` has a schema, that it matches.
///
/// # Errors
/// [`Code::BadBody`], with the first member that is missing or has the wrong form.
pub fn check(event_type: &str, body: &Value) -> Result<(), Fault> {
    if body.as_object().is_none() {
        return Err(Fault::new(Code::BadBody, "", "must be an object"));
    }

    for (key, form) in schema(event_type).unwrap_or_default() {
        // A missing member counts as null, which only an optional form admits.
        let member = body.get(key).unwrap_or(&Value::Null);
        if !form.admits(member) {
            return Err(Fault::new(Code::BadBody, key, form.rule()));
        }
    }
    Ok(())
}

/// The body of a `message_sent` or `broadcast_sent` of normal priority.
pub fn message<'a>(content: &'a str, idempotency_key: &'a str) -> Value<'a> {
    Value::object([
        ("content", content.into()),
        ("idempotency_key", idempotency_key.into()),
        ("priority", "normal".into()),
    ])
}
