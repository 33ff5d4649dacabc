//! What the operator is told about a refused request. It holds nothing that a client has chosen.

use crate::cause::Cause;
use drover_storage::RealmId;

/// How far a connection had come when it ended, or when its request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnPhase {
    /// The socket was just accepted, or its PROXY header was being read.
    Accept,
    /// The TLS handshake, also that of QUIC.
    Tls,
    /// The HTTP request, or whatever else precedes the first message.
    Handshake,
    /// The connection is open and has not authenticated.
    Login,
    /// An invite is being redeemed.
    Join,
    /// The connection has authenticated.
    Session,
    /// An object is being uploaded or downloaded.
    Transfer,
}

impl ConnPhase {
    /// Its name in the log and in the operator's routes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Tls => "tls",
            Self::Handshake => "handshake",
            Self::Login => "login",
            Self::Join => "join",
            Self::Session => "session",
            Self::Transfer => "transfer",
        }
    }
}

/// A request that was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRequest {
    /// Why it was refused.
    pub cause: Cause,
    /// The type of the request, if it is known.
    pub frame: Option<&'static str>,
    /// The error code that the client got, if it got one.
    pub code: Option<&'static str>,
    /// The phase to report, if it differs from the connection's current phase.
    pub phase: Option<ConnPhase>,
    /// The tenant that the request was for, if it is not that of the connection.
    pub tenant: Option<RealmId>,
}

impl RefusedRequest {
    /// A request of which only the cause is known.
    pub fn new(cause: Cause) -> Self {
        Self {
            cause,
            frame: None,
            code: None,
            phase: None,
            tenant: None,
        }
    }

    /// A request that was answered with an error code.
    pub fn with_code(cause: Cause, code: &'static str) -> Self {
        Self {
            code: Some(code),
            ..Self::new(cause)
        }
    }
}
