//! Parses and answers the one HTTP/1.1 request that precedes a WebSocket, incrementally and without I/O. Every response
//! except the upgrade closes the connection.
//!
//! The public listener's built-in pages are `/healthz` and the invite page `/join/TOKEN`; others come from
//! [`PublicPages`]. For an upgrade, this module also finds the client's *source*, the key of the per-source limits: the
//! peer's address, or an entry of `X-Forwarded-For` behind trusted proxies.

use super::sniff;
use crate::pages::{Page, PublicPages};
use bytes::Bytes;
use drover_engine::Cause;
use std::net::SocketAddr;
use std::sync::Once;
use std::time::SystemTime;
use tungstenite::handshake::derive_accept_key;

/// Longest request head. Browsers stay far below; a proxy's forwarded chain fits.
pub const HEAD_BYTES_MAX: usize = 16_384;
/// Maximum number of header lines, the same as tungstenite's.
const HEADERS_MAX: usize = 124;

/// The page behind an invite link. The same for every token, existing or not: nothing is looked up, and the secret
/// after `#` never leaves the browser.
const JOIN_PAGE: &str = include_str!("join.html");

/// The result of parsing a request head.
#[derive(Debug, PartialEq, Eq)]
pub enum Asked {
    /// More bytes are needed.
    Partial,
    /// A well-formed WebSocket upgrade.
    Upgrade {
        /// The 101 response.
        accept: Bytes,
        /// The client's address, in the form under which per-source limits count the connection.
        source: Box<str>,
        /// Length of the head. WebSocket frames follow it.
        head_bytes: usize,
    },
    /// An invalid upgrade: send this response, then close.
    Malformed(Bytes),
    /// Any other request: send this response, then close.
    Answer(Bytes),
}

/// The result of parsing a request head. It mirrors the public [`Asked`], and adds the cause to report for each answer
/// that closes the connection.
#[derive(Debug)]
pub(crate) enum Verdict {
    Partial,
    Upgrade {
        accept: Bytes,
        source: Box<str>,
        head_bytes: usize,
    },
    Malformed(Bytes, Cause),
    Answer(Bytes, Cause),
}

impl Verdict {
    fn without_cause(self) -> Asked {
        match self {
            Self::Partial => Asked::Partial,
            Self::Upgrade {
                accept,
                source,
                head_bytes,
            } => Asked::Upgrade {
                accept,
                source,
                head_bytes,
            },
            Self::Malformed(answer, _) => Asked::Malformed(answer),
            Self::Answer(answer, _) => Asked::Answer(answer),
        }
    }
}

/// Parses a request that may be incomplete. `seen` is its length at the last call, which returned [`Asked::Partial`].
/// `public` supplies pages in addition to the built-in ones.
pub fn ask(
    bytes: &[u8],
    seen: usize,
    peer: SocketAddr,
    trusted_proxy_hops: usize,
    public: Option<&dyn PublicPages>,
) -> Asked {
    parse(bytes, seen, |request, path, head_bytes| match path {
        "/relay" => upgrade(request, head_bytes, || {
            source(request.headers, peer, trusted_proxy_hops)
        }),
        _ => public_page(request, path, public),
    })
    .without_cause()
}

/// Parses a request head and, once it is complete, passes it to `respond` with its path and its length.
pub(crate) fn parse(
    bytes: &[u8],
    seen: usize,
    respond: impl FnOnce(&httparse::Request<'_, '_>, &str, usize) -> Verdict,
) -> Verdict {
    // Input that does not begin like a method is parsed at once, and so refused without waiting for the end of a head.
    let is_plausible = bytes.first().is_none_or(u8::is_ascii_uppercase);
    if is_plausible && bytes.len() < HEAD_BYTES_MAX && !may_be_complete(bytes, seen) {
        return Verdict::Partial;
    }

    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let head_bytes = match request.parse(bytes) {
        Ok(httparse::Status::Complete(head_bytes)) if head_bytes <= HEAD_BYTES_MAX => head_bytes,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return Verdict::Partial,
        Ok(_) => {
            return Verdict::Answer(
                answer("431 Request Header Fields Too Large", "", TEXT, ""),
                Cause::HttpHeadTooLarge,
            );
        }
        Err(error) => {
            let cause = match error {
                httparse::Error::TooManyHeaders => Cause::HttpHeadTooLarge,
                _ => sniff::instead_of_http(bytes).unwrap_or(Cause::HttpMalformed),
            };
            return Verdict::Answer(answer("400 Bad Request", "", TEXT, ""), cause);
        }
    };

    let path = target(&request);
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    respond(&request, path, head_bytes)
}

/// Whether the bytes from `from` on may complete the head; earlier ones were already scanned. This avoids reparsing the
/// head for every byte of a slow sender.
fn may_be_complete(bytes: &[u8], from: usize) -> bool {
    // The blank line that ends the head may have begun in the bytes that were scanned.
    let bytes = &bytes[from.saturating_sub(3)..];
    bytes.windows(2).any(|pair| pair == b"\n\n") || bytes.windows(3).any(|three| three == b"\n\r\n")
}

/// The status and the body of `/healthz`. It fails once a thread that the relay needs has died.
pub(crate) fn liveness() -> (&'static str, &'static str) {
    match drover_common::process::threads::death() {
        None => ("200 OK", "ok\n"),
        Some(_) => ("503 Service Unavailable", "failed\n"),
    }
}

/// Answers with the public listener's built-in page for `path`, or else with a page that `public` supplies, or 404.
pub(crate) fn public_page(
    request: &httparse::Request<'_, '_>,
    path: &str,
    public: Option<&dyn PublicPages>,
) -> Verdict {
    let method = request.method.unwrap_or_default();
    match path {
        "/healthz" => {
            let (status, body) = liveness();
            page_with(status, method, "", TEXT, body)
        }
        _ if path.strip_prefix("/join/").is_some_and(|token| !token.is_empty()) => {
            let headers = "X-Robots-Tag: noindex\r\nReferrer-Policy: no-referrer\r\n";
            page(method, headers, "text/html; charset=utf-8", JOIN_PAGE)
        }
        _ => public_page_or_404(request, path, public),
    }
}

/// A page of `public`, or 404.
pub(crate) fn public_page_or_404(
    request: &httparse::Request<'_, '_>,
    path: &str,
    public: Option<&dyn PublicPages>,
) -> Verdict {
    let method = request.method.unwrap_or_default();
    let authorization = request
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("authorization"));
    let found = public.and_then(|pages| pages.page(path, authorization.map(|header| header.value)));
    match found {
        Some(Page {
            status,
            content_type,
            body,
        }) => page_with(status, method, "Cache-Control: no-store\r\n", content_type, &body),
        None => Verdict::Answer(
            answer("404 Not Found", "", TEXT, ""),
            why_not_found(request, path),
        ),
    }
}

/// Guesses what the client meant by a path that this listener does not serve, and returns that as the cause to report.
fn why_not_found(request: &httparse::Request<'_, '_>, path: &str) -> Cause {
    const PROTOCOL_PATHS: [&str; 4] = [
        "/relay",
        drover_wire::skald::PATH,
        drover_wire::skald::pipe::PATH,
        drover_wire::federation::PATH,
    ];
    const OPERATOR_PATHS: [&str; 4] = ["/console", "/metrics", "/readyz", "/workspaces"];

    if PROTOCOL_PATHS.contains(&path) {
        Cause::ProtocolNotOnThisPort
    } else if elements(request.headers, "sec-websocket-key").next().is_some() {
        Cause::UnknownPath
    } else if OPERATOR_PATHS.iter().any(|route| path.starts_with(route)) {
        Cause::OperatorRouteOnPublicPort
    } else if path.starts_with("/blob") {
        Cause::UrlMalformed
    } else {
        Cause::UnknownPage
    }
}

/// Validates a WebSocket upgrade request, with the checks in the order that docs/protocol/session.md gives. Checks that
/// need more than the request, such as the connection limit, are left to the caller.
pub(crate) fn upgrade(
    request: &httparse::Request<'_, '_>,
    head_bytes: usize,
    source: impl FnOnce() -> Option<Box<str>>,
) -> Verdict {
    if request.method != Some("GET") {
        return Verdict::Malformed(
            answer("405 Method Not Allowed", "Allow: GET\r\n", TEXT, ""),
            Cause::WrongHttpMethod,
        );
    }

    let version = request
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("sec-websocket-version"));
    let is_http_1_1 = request.version == Some(1);
    if !is_http_1_1 || version.is_some_and(|version| version.value != b"13") {
        let headers = "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n";
        let cause = if is_http_1_1 {
            Cause::WebsocketVersionUnsupported
        } else {
            Cause::HttpVersionTooOld
        };
        return Verdict::Malformed(answer("426 Upgrade Required", headers, TEXT, ""), cause);
    }

    // Servers built on tungstenite also take `keep-alive Upgrade`, without the comma.
    let has = |name, token: &[u8]| {
        let mut words = elements(request.headers, name).flat_map(|item| item.split(|byte| *byte == b' '));
        words.any(|word| word.eq_ignore_ascii_case(token))
    };
    let asks_for_upgrade = has("connection", b"upgrade") && has("upgrade", b"websocket");
    let is_upgrade = asks_for_upgrade && version.is_some();
    let key = elements(request.headers, "sec-websocket-key").next();
    let Some(key) = key.filter(|key| is_upgrade && is_websocket_key(key)) else {
        let cause = if is_upgrade {
            Cause::WebsocketKeyInvalid
        } else if asks_for_upgrade {
            Cause::WebsocketVersionUnsupported
        } else {
            Cause::NotAWebsocketUpgrade
        };
        return Verdict::Malformed(
            answer("400 Bad Request", "", TEXT, "not a WebSocket upgrade\n"),
            cause,
        );
    };

    let accept = format!(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: {}\r\n\r\n",
        derive_accept_key(key)
    );
    match source() {
        Some(source) => Verdict::Upgrade {
            accept: accept.into(),
            source,
            head_bytes,
        },
        None => Verdict::Malformed(
            answer("400 Bad Request", "", TEXT, "forwarded chain is not trusted\n"),
            Cause::ForwardedForMissing,
        ),
    }
}

/// Whether `key` is the base64 of 16 bytes.
fn is_websocket_key(key: &[u8]) -> bool {
    key.len() == 24
        && key.ends_with(b"==")
        && key[..22]
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(byte))
}

/// The comma-separated elements of all header lines with this name.
fn elements<'a>(headers: &[httparse::Header<'a>], name: &str) -> impl Iterator<Item = &'a [u8]> {
    headers
        .iter()
        .filter(move |header| header.name.eq_ignore_ascii_case(name))
        .flat_map(|header| header.value.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|element| !element.is_empty())
}

/// Path and query of a request, also if it names them in absolute form (`GET http://host/path`).
pub(crate) fn target<'a>(request: &httparse::Request<'_, 'a>) -> &'a str {
    let target = request.path.unwrap_or_default();
    match target.split_once("://") {
        Some((_, rest)) if !target.starts_with('/') => rest.find(['/', '?']).map_or("/", |at| &rest[at..]),
        _ => target,
    }
}

/// Like [`source`], for a listener other than the public one, which clients may reach without passing the proxies. If
/// `X-Forwarded-For` has fewer than `hops` entries, this returns the socket's peer where `source` returns `None`.
pub(crate) fn source_or_peer(
    headers: &[httparse::Header<'_>],
    peer: SocketAddr,
    hops: usize,
) -> Option<Box<str>> {
    let entries = elements(headers, "x-forwarded-for").count();
    if (1..=entries).contains(&hops) {
        source(headers, peer, hops)
    } else {
        Some(crate::limits::source::of_address(peer.ip()))
    }
}

/// The source of a request: the peer, or the `X-Forwarded-For` entry that `hops` trusted proxies vouch for. `None` if
/// there are too few entries.
pub(crate) fn source(headers: &[httparse::Header<'_>], peer: SocketAddr, hops: usize) -> Option<Box<str>> {
    // Each of the two warnings about a wrong number of `hops` is logged once per process.
    static TOO_LOW: Once = Once::new();
    static TOO_HIGH: Once = Once::new();

    let forwarded: Vec<_> = elements(headers, "x-forwarded-for").collect();
    let entries = forwarded.len();
    if hops == 0 {
        if entries > 0 {
            TOO_LOW.call_once(|| {
                tracing::warn!(
                    "a request came with X-Forwarded-For, but WEALD_RELAY_TRUSTED_PROXY_HOPS is 0: all clients behind that \
                     proxy count as one source"
                );
            });
        }
        return Some(crate::limits::source::of_address(peer.ip()));
    }

    if entries < hops {
        TOO_HIGH.call_once(|| {
            tracing::warn!(
                entries,
                hops,
                "refused a request with fewer X-Forwarded-For entries than WEALD_RELAY_TRUSTED_PROXY_HOPS"
            )
        });
        return None;
    }

    // Each proxy appends an entry, so the trusted ones are counted from the end.
    Some(crate::limits::source::of_forwarded(forwarded[entries - hops]))
}

/// The response to an upgrade at the connection limit.
pub(crate) fn refusal() -> Bytes {
    answer(
        "503 Service Unavailable",
        "Retry-After: 5\r\n",
        TEXT,
        "at capacity\n",
    )
}

/// The response to an upgrade while the relay is stopping.
pub(crate) fn stopping() -> Bytes {
    answer(
        "503 Service Unavailable",
        "Retry-After: 5\r\n",
        TEXT,
        "stopping\n",
    )
}

pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

fn page(method: &str, headers: &str, content_type: &str, body: &str) -> Verdict {
    page_with("200 OK", method, headers, content_type, body)
}

/// Answers a GET or HEAD request with a page, and any other method with 405.
fn page_with(status: &str, method: &str, headers: &str, content_type: &str, body: &str) -> Verdict {
    let cause = match status.as_bytes() {
        [b'4', b'0', b'4', ..] => Cause::UnknownPage,
        [b'4', ..] => Cause::PageRefused,
        _ => Cause::RequestServed,
    };

    match method {
        "GET" => Verdict::Answer(answer(status, headers, content_type, body), cause),
        "HEAD" => {
            let whole = answer(status, headers, content_type, body);
            Verdict::Answer(whole.slice(..whole.len() - body.len()), cause)
        }
        _ => Verdict::Answer(
            answer("405 Method Not Allowed", "Allow: GET, HEAD\r\n", TEXT, ""),
            Cause::WrongHttpMethod,
        ),
    }
}

/// A whole response that closes the connection. Each line of `headers` ends with CRLF.
pub(crate) fn answer(status: &str, headers: &str, content_type: &str, body: &str) -> Bytes {
    let last = match status.get(..3) {
        Some("401") => "WWW-Authenticate: Bearer\r\nConnection: close",
        Some("426") => "Connection: Upgrade, close",
        _ => "Connection: close",
    };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{headers}{last}\r\n\r\n{body}",
        body.len()
    )
    .into()
}

/// The present time, as the value of a `Date` header. RFC 9110 asks for one in every final response.
pub(crate) fn date() -> String {
    // The library panics at a time before 1970.
    httpdate::fmt_http_date(SystemTime::now().max(SystemTime::UNIX_EPOCH))
}

/// Adds `Date` to a response that is about to be sent. The rest of this module reads no clock, so that equal requests
/// have equal answers.
pub(crate) fn dated(response: &[u8]) -> Bytes {
    let status_line = response.split_inclusive(|byte| *byte == b'\n').next();
    let (status_line, rest) = response.split_at(status_line.map_or(0, <[u8]>::len));
    [status_line, b"Date: ", date().as_bytes(), b"\r\n", rest]
        .concat()
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: &str = "192.0.2.7:1234";
    const GOOD: &str = "Host: relay\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

    fn asked(head: &str, hops: usize) -> Asked {
        ask(head.as_bytes(), 0, PEER.parse().unwrap(), hops, None)
    }

    fn status(head: &str, hops: usize) -> String {
        match asked(head, hops) {
            Asked::Answer(bytes) | Asked::Malformed(bytes) => {
                String::from_utf8(bytes[9..12].to_vec()).unwrap()
            }
            Asked::Upgrade { source, .. } => format!("101 {source}"),
            Asked::Partial => "partial".into(),
        }
    }

    #[test]
    fn an_upgrade_is_accepted_and_what_it_offers_is_ignored() {
        let head = format!(
            "GET /relay?x=1 HTTP/1.1\r\n{GOOD}Sec-WebSocket-Protocol: chat\r\n\
             Sec-WebSocket-Extensions: permessage-deflate\r\n\r\n"
        );
        let Asked::Upgrade {
            accept,
            source,
            head_bytes,
        } = asked(&format!("{head}rest"), 0)
        else {
            panic!("not accepted")
        };
        let accept = String::from_utf8(accept.to_vec()).unwrap().to_ascii_lowercase();
        assert!(accept.starts_with("http/1.1 101 "));
        assert!(accept.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo="));
        assert!(!accept.contains("protocol:") && !accept.contains("extensions"));
        assert_eq!((&*source, head_bytes), ("192.0.2.7", head.len()));
    }

    #[test]
    fn http_as_proxies_write_it() {
        let lines = GOOD.replace("keep-alive, ", "keep-alive\r\nConnection: ");
        assert_eq!(
            status(&format!("GET http://relay:80/relay?a HTTP/1.1\r\n{lines}\r\n"), 0),
            "101 192.0.2.7"
        );
        assert_eq!(
            status("GET /x?to=http://relay/healthz HTTP/1.1\r\n\r\n", 0),
            "404"
        );
        let old = format!("{:?}", asked("GET /relay HTTP/1.0\r\n\r\n", 0));
        assert!(old.contains("Upgrade: websocket") && old.contains("Connection: Upgrade"));
    }

    #[test]
    fn malformed_upgrades_are_refused_with_the_reason() {
        assert_eq!(status(&format!("POST /relay HTTP/1.1\r\n{GOOD}\r\n"), 0), "405");
        assert_eq!(status(&format!("GET /relay HTTP/1.0\r\n{GOOD}\r\n"), 0), "426");
        assert_eq!(
            status(
                &format!("GET /relay HTTP/1.1\r\n{}\r\n", GOOD.replace("13", "8")),
                0
            ),
            "426"
        );
        assert_eq!(status("GET /relay HTTP/1.1\r\nHost: relay\r\n\r\n", 0), "400");
        assert_eq!(
            status(
                &format!("GET /relay HTTP/1.1\r\n{}\r\n", GOOD.replace("dGhl", "")),
                0
            ),
            "400"
        );
        assert_eq!(status("nonsense\r\n\r\n", 0), "400");
        assert_eq!(status("GET /relay HTTP/1.1\r\n", 0), "partial");
    }

    #[test]
    fn the_forwarded_chain_is_counted_from_its_end() {
        let with = |chain: &str, hops| status(&format!("GET /relay HTTP/1.1\r\n{GOOD}{chain}\r\n"), hops);
        let two = "X-Forwarded-For: 203.0.113.1, ,  203.0.113.2\r\nx-forwarded-for:203.0.113.3 ,\r\n";
        assert_eq!(with(two, 0), "101 192.0.2.7");
        assert_eq!(with(two, 1), "101 203.0.113.3");
        assert_eq!(with(two, 2), "101 203.0.113.2");
        assert_eq!(with(two, 3), "101 203.0.113.1");
        assert_eq!(with(two, 4), "400");
        assert_eq!(with("", 1), "400");
        assert_eq!(with("X-Forwarded-For: unknown\r\n", 1), "101 unknown");
        // A malformed upgrade is refused before the chain is checked, and other paths ignore the chain.
        assert_eq!(status("POST /relay HTTP/1.1\r\n\r\n", 1), "405");
        assert_eq!(status("GET /healthz HTTP/1.1\r\n\r\n", 1), "200");
    }

    /// The built-in pages. The join page is the same for every token.
    #[test]
    fn pages() {
        let body = |head: &str| match asked(head, 0) {
            Asked::Answer(bytes) => String::from_utf8(bytes.to_vec())
                .unwrap()
                .split_once("\r\n\r\n")
                .unwrap()
                .1
                .to_owned(),
            other => panic!("{other:?}"),
        };
        assert_eq!(body("GET /healthz HTTP/1.1\r\n\r\n"), "ok\n");
        assert_eq!(body("HEAD /healthz HTTP/1.1\r\n\r\n"), "");
        assert_eq!(status("POST /healthz HTTP/1.1\r\n\r\n", 0), "405");
        assert_eq!(status("GET /download HTTP/1.1\r\n\r\n", 0), "404");
        assert_eq!(status("GET /readyz HTTP/1.1\r\n\r\n", 0), "404");
        assert_eq!(status("GET /join HTTP/1.1\r\n\r\n", 0), "404");
        assert_eq!(
            asked("GET /join/aa HTTP/1.1\r\n\r\n", 0),
            asked("GET /join/bb/c?d HTTP/1.1\r\n\r\n", 0)
        );
        assert!(body("GET /join/aa HTTP/1.1\r\n\r\n").contains("weald://join/"));
    }

    /// Serves one page, which requires a bearer token.
    struct OnePage;

    impl PublicPages for OnePage {
        fn page(&self, path: &str, authorization: Option<&[u8]>) -> Option<Page> {
            let (status, body) = match authorization {
                Some(b"Bearer right") => ("200 OK", "the page"),
                _ => ("401 Unauthorized", "who are you\n"),
            };
            (path == "/one").then(|| Page {
                status,
                content_type: TEXT,
                body: body.to_owned(),
            })
        }
    }

    #[test]
    fn other_paths_go_to_the_public_pages() {
        let asked = |line: &str, bearer: &str| {
            let head = format!("{line} HTTP/1.1\r\nauthorization: Bearer {bearer}\r\n\r\n");
            match ask(head.as_bytes(), 0, PEER.parse().unwrap(), 0, Some(&OnePage)) {
                Asked::Answer(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        assert!(asked("GET /one?x=y", "right").ends_with("\r\n\r\nthe page"));
        let head = asked("HEAD /one", "right");
        assert!(head.contains("Content-Length: 8\r\n") && head.ends_with("\r\n\r\n"));
        assert!(asked("GET /one", "wrong").starts_with("HTTP/1.1 401 "));
        assert!(asked("GET /one", "wrong").contains("WWW-Authenticate: Bearer\r\n"));
        assert!(asked("POST /one", "right").starts_with("HTTP/1.1 405 "));
        assert!(asked("GET /two", "right").starts_with("HTTP/1.1 404 "));
        assert!(asked("GET /healthz", "wrong").ends_with("ok\n"));
    }

    #[test]
    fn a_head_is_parsed_only_when_it_may_be_complete() {
        let head = b"GET / HTTP/1.1\r\nA: b\r\n\r\n";
        let at = (1..=head.len()).find(|end| may_be_complete(&head[..*end], end - 1));
        assert_eq!(at, Some(head.len()));
    }

    #[test]
    fn an_endless_head_is_cut_off() {
        let head = format!("GET /relay HTTP/1.1\r\nA: {}", "b".repeat(HEAD_BYTES_MAX));
        assert_eq!(status(&head, 0), "431");
    }
}
