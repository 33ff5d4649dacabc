//! Why an attempt to obtain a certificate has failed. The kind of fault decides how long to wait before the next
//! attempt, and whether the ACME order is kept.

use instant_acme::{Error, Problem};

/// The most characters of a reason that are kept.
const REASON_CHARS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The authority did not answer, or has an error of its own.
    Unavailable,
    /// The authority is still working on the order.
    Waiting,
    /// One of the authority's rate limits was reached.
    Limited,
    /// The authority refused a request, or the relay cannot use its files.
    Refused,
    /// The order has failed for good.
    Invalid,
    /// The order has failed for good, but perhaps only because the relay was restarted during the validation.
    Interrupted,
    /// The authority no longer knows the order.
    Lost,
}

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// One line that needs no escaping in the log.
    pub(super) reason: String,
    /// The HTTP status, if the authority refused a request.
    pub(super) status: Option<u16>,
    /// The seconds that `Retry-After` has asked for.
    pub(super) asked_s: Option<u64>,
}

impl Fault {
    pub(super) fn new(kind: Kind, reason: &str) -> Self {
        Self {
            kind,
            reason: one_line(reason),
            status: None,
            asked_s: None,
        }
    }
}

/// Shortens a text and replaces the characters that the log would escape. The log's scrubber spares a text marked as
/// `Safe` only if it finds that text unchanged in the line, so parts of an escaped text could be redacted.
pub(super) fn one_line(text: &str) -> String {
    let plain = |c| match c {
        '"' => '\'',
        '\\' => '/',
        c if char::is_control(c) => ' ',
        c => c,
    };
    text.chars().take(REASON_CHARS_MAX).map(plain).collect()
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Self {
        Self::new(Kind::Refused, &format!("{error:#}"))
    }
}

impl From<Problem> for Fault {
    fn from(problem: Problem) -> Self {
        let name = problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next());
        let kind = match (problem.status, name) {
            (Some(408 | 500..), _) | (_, Some("badNonce" | "accountDoesNotExist" | "orderNotReady")) => {
                Kind::Unavailable
            }
            (Some(429), _) | (_, Some("rateLimited")) => Kind::Limited,
            _ => Kind::Refused,
        };
        Self {
            status: problem.status,
            ..Self::new(kind, &problem.to_string())
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => problem.into(),
            Error::Other(_) | Error::Json(_) => Self::new(Kind::Unavailable, &error.to_string()),
            _ => Self::new(Kind::Refused, &error.to_string()),
        }
    }
}
