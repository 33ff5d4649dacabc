//! Why an attempt to send a notification failed, and whether another one could succeed.

use crate::base::push_client;
use hyper::{Response, StatusCode};
use serde_json::Value;
use std::time::Duration;

/// What a failure says about the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The same request would be refused again.
    Final,
    /// The service answered 429.
    Throttled,
    /// The service answered 5xx.
    ServerError,
    NoResponse,
    /// Any other failure. It gets a few quick retries, but is not treated as an outage that is worth waiting out.
    Other,
}

/// A failed attempt. Its texts hold no token, so they may be logged.
#[derive(Clone)]
pub(super) struct Fault {
    /// The status and the service's name for the error, or why there was no response.
    pub(super) why: String,
    /// The likely cause and what to do; empty if unknown.
    pub(super) advice: &'static str,
    pub(super) kind: Kind,
    /// The pause that the service asks for.
    pub(super) retry_after: Option<Duration>,
}

impl Fault {
    /// Builds the fault for an error response of a push service. The statuses 400, 403 and 413 are final, since APNs
    /// and Google use them for requests that they will never accept.
    pub(super) fn refusal(response: &Response<Value>, reason: &str, advice: &'static str) -> Self {
        // Only a plain error name is logged: a longer text might quote the token.
        let is_name = reason.len() <= 40 && reason.bytes().all(|b| b.is_ascii_alphabetic() || b == b'_');
        let status = response.status();
        let why = format!("{} {}", status.as_u16(), if is_name { reason } else { "" });
        Self {
            why: why.trim_end().to_owned(),
            advice,
            kind: match status {
                StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::PAYLOAD_TOO_LARGE => {
                    Kind::Final
                }
                StatusCode::TOO_MANY_REQUESTS => Kind::Throttled,
                _ if status.is_server_error() => Kind::ServerError,
                _ => Kind::Other,
            },
            retry_after: push_client::retry_after(response.headers()),
        }
    }

    /// Reclassifies this fault as `Kind::Other`, so that it gets a few quick retries whatever its HTTP status was.
    pub(super) fn transient(self) -> Self {
        Self {
            kind: Kind::Other,
            ..self
        }
    }

    /// Whether the service wants no request for this phone for a while.
    pub(super) fn asks_for_pause(&self) -> bool {
        self.kind == Kind::Throttled || self.retry_after.is_some()
    }
}

/// Converts an error from sending the request, such as a failed connection, to a fault of the kind `NoResponse`.
impl<E: std::error::Error> From<E> for Fault {
    fn from(error: E) -> Self {
        Self {
            why: error.to_string(),
            advice: "",
            kind: Kind::NoResponse,
            retry_after: None,
        }
    }
}
