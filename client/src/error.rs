//! Errors: refusals by the relay, connection failures and misuse.

use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use drover_wire::id::Hash;
use drover_wire::weald::error::{Class, Code};
use tokio_tungstenite::tungstenite;

use crate::advice;
use crate::limits::CONNECT_GROUPS_MAX;

/// The text of the [`Error::Protocol`] that ends a subscription whose handshake messages the relay has lost or replaced.
pub(crate) const HANDSHAKES_CHANGED: &str =
    "the relay no longer has handshake messages that it has delivered";

/// An ERROR frame as received.
#[derive(Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The error code.
    pub code: Code,
    /// Seconds to wait; 0 when the relay named none.
    pub retry_after_s: u32,
    /// The frame's detail field, whose meaning depends on its length. [`Refusal::limit`], [`Refusal::state`] and
    /// [`Refusal::version`] decode it.
    pub detail: Bytes,
}

impl Refusal {
    /// The error's class, which tells a client how to react.
    pub fn class(&self) -> Class {
        self.code.class()
    }

    /// The limit or count that the relay gave in the `detail` field. Returns `None` unless that field has 8 bytes.
    pub fn limit(&self) -> Option<u64> {
        Some(u64::from_be_bytes(self.detail.as_ref().try_into().ok()?))
    }

    /// The hash that the relay gave in the `detail` field, such as the digest of the newest access set. Returns `None`
    /// unless that field has 32 bytes.
    pub fn state(&self) -> Option<Hash> {
        Hash::from_slice(&self.detail)
    }

    /// The relay's highest protocol version, which it gives in the `detail` field when it refuses a CONNECT. Returns
    /// `None` unless that field has 2 bytes.
    pub fn version(&self) -> Option<u16> {
        Some(u16::from_be_bytes(self.detail.as_ref().try_into().ok()?))
    }

    /// Whether the refusal names the limit on groups per connection. Waiting does not help against that limit, so such
    /// a request is not retried. A rate limit may also happen to equal `CONNECT_GROUPS_MAX`, but its refusal has a
    /// retry time, and this one has none.
    pub(crate) fn names_group_limit(&self) -> bool {
        self.limit() == Some(CONNECT_GROUPS_MAX as u64) && self.retry_after_s == 0 && !self.names_seat_limit()
    }

    /// Whether the refusal names the workspace's limit on devices, or a device's limit on key packages. Their code is
    /// also that of a refused JOIN, which names no limit.
    fn names_seat_limit(&self) -> bool {
        self.code == Code::SeatsExhausted && self.limit().is_some()
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.class().as_str(), self.code.as_str())?;
        if self.retry_after_s > 0 {
            write!(f, ", retry after {} s", self.retry_after_s)?;
        }
        if let Some(limit) = self.limit() {
            write!(f, ", limit {limit}")?;
        } else if let Some(state) = self.state() {
            write!(f, ", state {state:?}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Refusal({self})")
    }
}

/// Why an operation failed. Its text ends with what the user can do, if there is something. Cheap to clone: one failure may answer many callers.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The relay answered with an ERROR frame.
    #[error("refused: {0}{advice}", advice = self.advice_after_text())]
    Refused(Refusal),
    /// The relay refused the WebSocket upgrade, usually 503 at capacity.
    #[error("upgrade refused with HTTP status {status}{advice}", advice = self.advice_after_text())]
    Unavailable {
        /// HTTP status.
        status: u16,
        /// The seconds in the response's `Retry-After` header, if it had one.
        retry_after_s: Option<u32>,
    },
    /// The socket ended. `code` is the WebSocket close code, if a close frame carried one; 1012 means a restart.
    #[error("the relay closed the connection{advice}", advice = self.advice_after_text())]
    Closed {
        /// WebSocket close code.
        code: Option<u16>,
    },
    /// The connection was lost before the answer came; whether the request took effect is unknown.
    #[error("connection lost before the answer{advice}", advice = self.advice_after_text())]
    Lost,
    /// No answer in time.
    #[error("timed out{advice}", advice = self.advice_after_text())]
    Timeout,
    /// Network failure.
    #[error("i/o: {0}{advice}", advice = self.advice_after_text())]
    Io(#[source] Arc<io::Error>),
    /// The TLS configuration or the relay's certificate is not acceptable.
    #[error("tls: {0}{advice}", advice = self.advice_after_text())]
    Tls(String),
    /// The WebSocket layer failed.
    #[error("websocket: {0}")]
    WebSocket(#[source] Arc<tungstenite::Error>),
    /// The relay selected a protocol version that this client does not accept: `version/below_client_floor`. The
    /// connection was closed to prevent a downgrade.
    #[error("relay speaks protocol version {selected}, {problem}{advice}", problem = version_problem(*.selected, *.floor), advice = self.advice_after_text())]
    BelowClientFloor {
        /// The protocol version that the relay selected.
        selected: u16,
        /// The oldest protocol version that this client accepts.
        floor: u16,
    },
    /// The relay accepts plaintext envelopes although the client was told to insist on encryption.
    #[error("the relay does not enforce encryption{advice}", advice = self.advice_after_text())]
    PlaintextAllowed,
    /// The relay broke the protocol.
    #[error("protocol violation: {0}{advice}", advice = self.advice_after_text())]
    Protocol(&'static str),
    /// An invalid argument; nothing was sent.
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    /// Another access set was accepted first. Obtain it from its publisher, [`crate::Workspace::adopt`] it, retry.
    #[error("another access set came first: version {version}{advice}", advice = self.advice_after_text())]
    SetConflict {
        /// The version of the newest access set that the relay has accepted.
        version: u64,
        /// The digest of the newest access set that the relay has accepted.
        digest: Hash,
    },
    /// The local clock is too far from the relay's to issue anything that expires; everything else works.
    #[error("local clock is {skew_ms} ms from the relay's{advice}", advice = self.advice_after_text())]
    ClockSkew {
        /// Local minus relay time, milliseconds.
        skew_ms: i64,
    },
    /// The group already has a subscription on this client.
    #[error("already subscribed")]
    AlreadySubscribed,
    /// The application's [`crate::Store`] failed. The client has stopped, since it could not keep anything that it
    /// receives.
    #[error("store: {0}")]
    Store(#[source] Arc<dyn std::error::Error + Send + Sync>),
    /// The client was closed, or stopped earlier for the reason given.
    #[error("client stopped")]
    Stopped(#[source] Option<Arc<Error>>),
    /// The server behind a media object's upload or download URL answered with this HTTP status.
    #[error("the object store answered with HTTP status {0}{advice}", advice = self.advice_after_text())]
    Http(u16),
    /// A local file could not be read or written.
    #[error("file: {0}")]
    File(#[source] Arc<io::Error>),
}

/// Says why the client does not accept the `selected` version. One that is not below the `floor` is too high.
fn version_problem(selected: u16, floor: u16) -> String {
    if selected < floor {
        format!("below the floor {floor}")
    } else {
        "which this client did not offer".into()
    }
}

impl Error {
    /// What the user can do about this error.
    fn advice(&self) -> Option<&'static str> {
        match self {
            Error::Refused(refusal) if refusal.names_seat_limit() => Some(advice::FOR_SEAT_LIMIT),
            Error::Refused(refusal) => Some(advice::for_code(refusal.code)),
            Error::Unavailable { status, .. } => Some(advice::for_upgrade(*status)),
            Error::Http(status) => Some(advice::for_transfer(*status)),
            Error::Io(error) => advice::for_io(error),
            Error::Tls(reason) => advice::for_tls(reason),
            Error::Closed { code: Some(1012) } => Some("it is restarting, so connect again"),
            Error::Closed { code: Some(1009) } => Some("a message was too large, so send less at once"),
            Error::Closed { .. } => {
                Some("connect again, and if it goes on look for the cause in the relay's console")
            }
            Error::Lost => Some("connect again and repeat the request, which may have taken effect"),
            Error::Timeout => Some("check the address, the network and the relay's load"),
            Error::BelowClientFloor { selected, floor } if selected < floor => {
                Some(advice::for_code(Code::BelowClientFloor))
            }
            Error::PlaintextAllowed => Some("ask the operator to set WEALD_RELAY_MIN_ENC=mls"),
            Error::Protocol(HANDSHAKES_CHANGED) => {
                Some("it may have been restored, so subscribe again for those that take their numbers")
            }
            Error::BelowClientFloor { .. } | Error::Protocol(_) => {
                Some("check that the address leads to a relay of this protocol")
            }
            Error::SetConflict { .. } => Some("get that set from its publisher, adopt it, and try again"),
            Error::ClockSkew { .. } => {
                Some("correct this machine's clock, or have the operator correct the relay's")
            }
            _ => None,
        }
    }

    /// The advice with its separator, to be appended to the error's text. Empty if there is no advice.
    fn advice_after_text(&self) -> String {
        self.advice()
            .map(|advice| format!("; {advice}"))
            .unwrap_or_default()
    }

    /// The refusal, if the relay answered with one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Refused(refusal) => Some(refusal),
            Error::Stopped(Some(why)) => why.refusal(),
            _ => None,
        }
    }

    /// The protocol error code of this failure, whether the relay or the client raised it.
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::BelowClientFloor { .. } => Some(Code::BelowClientFloor),
            _ => self.refusal().map(|refusal| refusal.code),
        }
    }

    /// Whether a [`crate::Client`] stops reconnecting: the relay itself refused, or the fault is local. HTTP and TLS
    /// failures are never final, because a proxy or a captive portal may have caused them.
    pub fn is_final(&self) -> bool {
        !self.is_transient() && !matches!(self, Error::Unavailable { .. } | Error::Tls(_))
    }

    /// Whether the failure usually clears by itself soon. See also [`Error::is_final`].
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Refused(refusal) => {
                matches!(refusal.class(), Class::Retry | Class::Quota | Class::Limit)
                    && !refusal.names_group_limit()
                    && !refusal.names_seat_limit()
            }
            Error::Unavailable { status, .. } => *status >= 500 || matches!(status, 408 | 429),
            Error::Closed { .. } | Error::Lost | Error::Timeout | Error::Io(_) | Error::WebSocket(_) => true,
            Error::Protocol(_) => true,
            _ => false,
        }
    }

    /// Seconds the relay asked to wait, if it did.
    pub fn retry_after_s(&self) -> Option<u32> {
        match self {
            Error::Refused(refusal) => Some(refusal.retry_after_s).filter(|s| *s > 0),
            Error::Unavailable { retry_after_s, .. } => *retry_after_s,
            _ => None,
        }
    }

    /// The error's text with `server_text` added. It goes before any advice to the user that ends the text.
    pub fn explain(&self, server_text: Option<String>) -> String {
        let text = self.to_string();
        let Some(server_text) = server_text else {
            return text;
        };

        let advice = self.advice_after_text();
        let problem = text.strip_suffix(&advice).unwrap_or(&text);
        format!("{problem}: {server_text}{advice}")
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Error::Io(Arc::new(error))
    }
}

impl From<tungstenite::Error> for Error {
    fn from(error: tungstenite::Error) -> Self {
        use tungstenite::Error as Ws;
        match error {
            Ws::Io(error) => error.into(),
            Ws::ConnectionClosed | Ws::AlreadyClosed => Error::Closed { code: None },
            // A relay that crashes, or that evicts this client, ends the stream without a close frame. That is reported
            // as an ordinary close.
            Ws::Protocol(tungstenite::error::ProtocolError::ResetWithoutClosingHandshake) => {
                Error::Closed { code: None }
            }
            Ws::Http(response) => Error::Unavailable {
                status: response.status().as_u16(),
                retry_after_s: response
                    .headers()
                    .get("retry-after")
                    .and_then(|value| value.to_str().ok())
                    .and_then(|text| text.trim().parse().ok()),
            },
            other => Error::WebSocket(Arc::new(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(detail: &[u8]) -> Refusal {
        Refusal {
            code: Code::RateLimited,
            retry_after_s: 60,
            detail: Bytes::copy_from_slice(detail),
        }
    }

    #[test]
    fn detail_is_told_apart_by_length() {
        assert_eq!(refusal(&6000u64.to_be_bytes()).limit(), Some(6000));
        assert_eq!(refusal(&[0, 4]).version(), Some(4));
        assert_eq!(refusal(&[7; 32]).state(), Some(Hash([7; 32])));
        assert_eq!(refusal(&[]).limit(), None);
        assert_eq!(refusal(&[]).state(), None);
    }

    #[test]
    fn admission_refusals_are_final_and_outages_are_not() {
        let denied = Refusal {
            code: Code::WriterNotInAccessSet,
            retry_after_s: 0,
            detail: Bytes::new(),
        };
        assert!(!Error::Refused(denied).is_transient());
        assert!(Error::Refused(refusal(&[])).is_transient());
        assert!(
            Error::Unavailable {
                status: 503,
                retry_after_s: Some(5)
            }
            .is_transient()
        );
        assert!(
            !Error::Unavailable {
                status: 404,
                retry_after_s: None
            }
            .is_transient()
        );
    }

    #[test]
    fn a_limit_of_256_devices_is_not_the_limit_on_groups() {
        let refusal = Refusal {
            code: Code::SeatsExhausted,
            retry_after_s: 0,
            detail: 256_u64.to_be_bytes().to_vec().into(),
        };
        assert!(!refusal.names_group_limit());
        assert!(Error::Refused(refusal).is_final());
    }

    #[test]
    fn a_rate_of_256_is_not_the_limit_on_groups() {
        let refusal = |retry_after_s| Refusal {
            code: Code::RateLimited,
            retry_after_s,
            detail: 256_u64.to_be_bytes().to_vec().into(),
        };
        assert!(!Error::Refused(refusal(0)).is_transient());
        assert!(Error::Refused(refusal(60)).is_transient());
    }
}
