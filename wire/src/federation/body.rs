//! The body schemas of the event types that agents exchange.

use super::json::Value;

/// The size limit of `content`, `description` and `result`.
pub const CONTENT_BYTES_MAX: usize = 65_536;

/// Whether `body` matches the schema of `event_type`, or `None` for a type without one. Extra keys are allowed.
pub fn matches(event_type: &str, body: &Value) -> Option<bool> {
    let get = |key| body.get(key).and_then(Value::as_str);
    let string = |key| get(key).is_some();
    let content = |key| get(key).is_some_and(|text| text.len() <= CONTENT_BYTES_MAX);
    let optional = |key| matches!(body.get(key), None | Some(Value::Null)) || content(key);
    let one_of = |key, values: &[&str]| get(key).is_some_and(|text| values.contains(&text));
    let strings = |key| {
        let items = body.get(key).and_then(Value::as_array);
        items.is_some_and(|items| items.iter().all(|item| item.as_str().is_some()))
    };
    Some(match event_type {
        "message_sent" | "broadcast_sent" => {
            content("content") && one_of("priority", &["normal", "high"]) && string("idempotency_key")
        }
        "task_posted" => {
            string("task_id")
                && string("title")
                && content("description")
                && one_of("priority", &["low", "normal", "high", "critical"])
                && strings("required_capabilities")
        }
        "task_updated" => {
            string("task_id")
                && one_of("action", &["accept", "heartbeat", "complete", "reject", "cancel"])
                && optional("result")
        }
        "agent_registered" => string("role") && strings("capabilities") && string("session_id"),
        "agent_unregistered" => body.as_object().is_some(),
        "channel_created" => string("channel_id") && string("name") && optional("description"),
        "channel_message_posted" => string("channel_id") && content("content"),
        _ => return None,
    })
}

/// The body of a `message_sent` or `broadcast_sent` of normal priority.
pub fn message<'a>(content: &'a str, idempotency_key: &'a str) -> Value<'a> {
    Value::object([
        ("content", content.into()),
        ("idempotency_key", idempotency_key.into()),
        ("priority", "normal".into()),
    ])
}
