//! Advice on what the user can do about an error. One error code of the protocol can have several causes, so the advice
//! names the likely ones. Only the relay knows the actual cause, and it reports that to its operator
//! (docs/operating/troubleshooting.md).

use drover_wire::weald::error::Code;
use std::io;

/// Advice for a `quota/seats_exhausted` that names a limit, which answers an INVITE or a KEYS request.
pub(crate) const FOR_SEAT_LIMIT: &str = "remove a device, or ask the operator to raise the workspace's limit on devices \
    (for KEYS, publish fewer packages)";

/// Advice for the code of a Weald ERROR frame.
pub fn for_code(code: Code) -> &'static str {
    match code {
        Code::Backpressure | Code::LockTimeout | Code::PushBackpressure => {
            "try again, and if it goes on have the operator check the relay's store"
        }
        Code::Failover => "the relay is restarting or the workspace is moving, so connect again",
        Code::MalformedHeader | Code::NoncanonicalCbor | Code::UnknownRequiredField => {
            "the relay can never accept this request, and its console names the rule that it breaks"
        }
        Code::HashMismatch => {
            "the content does not match its hash or reserved size, so make the request anew"
        }
        Code::EnvelopeTooLarge => "send less at once, or upload the content as a media object",
        Code::PushHandleMalformed => {
            "register a handle that no other device has, with an expiry within 30 days"
        }
        Code::PlaintextRefused => "encrypt the envelope, since the relay has WEALD_RELAY_MIN_ENC=mls",
        Code::WriterNotInAccessSet => {
            "the device is no member or may not do this, so check its key or ask an administrator for an invite"
        }
        // CONNECT must list the new group together with an existing one, by which the relay finds the workspace.
        Code::GroupUnknown => {
            "name the group when connecting, beside one that the workspace has, and check that this is its relay"
        }
        Code::ServiceReadOnly => {
            "ask the operator to make the workspace active, or to set WEALD_RELAY_WRITE_MODE=full"
        }
        Code::GroupFrozen => "two retention controls conflict, so publish a resolution",
        Code::PushNotConfigured => "ask the operator to set WEALD_RELAY_PUSH=on",
        Code::WrapNotNewer => "send a wrap only for a later epoch",
        Code::StorageExhausted => {
            "delete media, or ask the operator to raise the workspace's media_bytes or WEALD_RELAY_MAX_STORAGE_GB"
        }
        Code::LogBudgetExhausted => {
            "delete history, or ask the operator to raise the workspace's log_bytes or WEALD_RELAY_MAX_LOG_GB"
        }
        Code::RateLimited => {
            "wait and try again, or ask the operator whether the workspace is suspended or at a limit"
        }
        Code::SeatsExhausted => {
            "check the invite's code, or ask for a new invite if it is used, expired or from another relay \
            (the workspace may also be at its limit on devices)"
        }
        Code::GroupIngressLimited => {
            "send more slowly, or ask the operator to raise the limit that the relay's log names"
        }
        Code::PushRegistrationRate => "register only when the handle changes or is about to expire",
        Code::ProtocolUnsupported => {
            "update the client, or ask the operator whether WEALD_RELAY_CALLS or WEALD_RELAY_LIVE is off"
        }
        // The relay has selected a version below the lowest that this client accepts.
        Code::BelowClientFloor => "ask the operator to update the relay",
    }
}

/// Advice for the HTTP status with which a WebSocket upgrade was refused.
pub fn for_upgrade(status: u16) -> &'static str {
    match status {
        200..=399 => {
            "a web server or a captive portal has answered, so check the address and the network's login page"
        }
        400 | 405 | 426 => {
            "a proxy must use HTTP/1.1 and pass Upgrade, Connection and X-Forwarded-For on, so check it and \
            WEALD_RELAY_TRUSTED_PROXY_HOPS"
        }
        401 | 403 | 407 => "connect with wss://, and check whether a proxy requires a login",
        404 => {
            "check the port and the path, which is /relay for Weald, and that the relay has the protocol turned on"
        }
        429 => "open fewer connections, or raise the proxy's limit or DROVER_SKALD_IP_NEW_CONN_PER_MIN",
        503 => {
            "the relay is stopping or full, so try again or raise WEALD_RELAY_MAX_CONNECTIONS, of which one address may hold \
            a quarter before it logs in"
        }
        _ => "check that the relay is running and that its proxy can reach it",
    }
}

/// Advice for the HTTP status with which an upload or a download was refused.
pub(crate) fn for_transfer(status: u16) -> &'static str {
    match status {
        403 => "the URL has expired or the workspace is suspended, so start again and check the clocks",
        404 => "the object is gone, or the relay's DROVER_PUBLIC_URL does not lead to it",
        413 => "have the operator allow bodies of 64 MiB in the proxy",
        500.. => "try again, and if it goes on have the operator check the relay's media store",
        _ => "have the operator check DROVER_PUBLIC_URL and the proxy",
    }
}

/// Advice for a failure of the network, if its kind suggests something.
pub fn for_io(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Some("check the host and port, and that the relay is running"),
        io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            Some("check the network, and any firewall before the relay")
        }
        io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => {
            Some("try again, and check that the address has the right port and scheme, ws:// or wss://")
        }
        _ => None,
    }
}

/// Advice for a failure of TLS. `reason` is the error text of rustls, because QUIC reports nothing else.
pub(crate) fn for_tls(reason: &str) -> Option<&'static str> {
    if reason.contains("not valid for name") || reason.contains("NotValidForName") {
        Some("connect with a hostname that the certificate lists")
    } else if reason.contains("xpired") || reason.contains("not valid yet") {
        Some("check this machine's clock, or have the operator renew the certificate")
    } else if reason.contains("InvalidContentType") {
        Some("the server does not speak TLS on this port, so check the port or connect with ws://")
    } else {
        None
    }
}

/// Advice for the code with which a Skald relay has refused a login.
pub(crate) fn for_skald_login(code: &str) -> &'static str {
    match code {
        "unauthorized" => {
            "have the agent authorize this phone, or give a new agent the relay's namespace token"
        }
        "not_found" => "let the agent connect to this relay first",
        "pairing_closed" => "start pairing again on the agent, and use its newest code",
        "invalid_signature" => "sign the challenge with the key that the login names",
        _ => "try again, and if it goes on look for the cause in the relay's console",
    }
}
