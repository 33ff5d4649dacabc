//! Where a relay is: `ws://host[:port][/path]`, `wss://…` or `quic://…`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::error::Error;

/// A relay's address. The path defaults to `/relay`, the port to 80 (`ws`) or 443.
///
/// `quic://` prefers QUIC and falls back to `wss` with the same port and path; see [`crate::Dialer`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RelayUrl {
    tls: bool,
    quic: bool,
    /// The host name or address, without the brackets of an IPv6 literal.
    host: String,
    port: u16,
    path: String,
}

impl RelayUrl {
    /// Whether the connection is encrypted (`wss` or `quic`).
    pub fn is_tls(&self) -> bool {
        self.tls
    }

    /// Host name or address, an IPv6 literal without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// TCP or UDP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether the scheme is `quic`.
    pub fn is_quic(&self) -> bool {
        self.quic
    }

    /// The `Host` header. It omits a default port, because proxies match it literally.
    pub(crate) fn host_header(&self) -> String {
        let authority = self.authority();
        authority
            .strip_suffix(if self.tls { ":443" } else { ":80" })
            .unwrap_or(&authority)
            .to_owned()
    }

    /// The URL of the upgrade request.
    pub(crate) fn websocket(&self) -> String {
        let scheme = if self.tls { "wss" } else { "ws" };
        format!("{scheme}://{}{}", self.host_header(), self.path)
    }

    /// Host and port.
    pub(crate) fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for RelayUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (tls, rest) = match text.split_once("://") {
            Some(("ws", rest)) => (false, rest),
            Some(("wss" | "quic", rest)) => (true, rest),
            _ => {
                return Err(Error::Invalid(
                    "relay URL does not begin with ws://, wss:// or quic://",
                ));
            }
        };

        let (authority, path) = match rest.find('/') {
            Some(at) if &rest[at..] != "/" => (&rest[..at], rest[at..].to_owned()),
            Some(at) => (&rest[..at], "/relay".to_owned()),
            None => (rest, "/relay".to_owned()),
        };
        let (host, port) = split_authority(authority)?;
        let port = match port {
            Some(text) => text
                .parse()
                .map_err(|_| Error::Invalid("relay URL has a bad port"))?,
            None if tls => 443,
            None => 80,
        };

        let visible = |text: &str| text.bytes().all(|b| b.is_ascii_graphic());
        // An address may name its zone: fe80::1%eth0.
        let is_literal = host
            .split('%')
            .next()
            .is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
        let in_brackets = authority.starts_with('[');
        if in_brackets != is_literal
            || host.is_empty()
            || host.contains(['@', '?', '#', '[', ']'])
            || !visible(host)
        {
            return Err(Error::Invalid("relay URL has no proper host"));
        }
        if path.contains('#') || !visible(&path) {
            return Err(Error::Invalid("relay URL has no proper path"));
        }

        Ok(Self {
            tls,
            quic: text.starts_with("quic:"),
            host: host.to_owned(),
            port,
            path,
        })
    }
}

/// Splits `host[:port]` or `[host][:port]` into the host, without brackets, and the port's text.
fn split_authority(authority: &str) -> Result<(&str, Option<&str>), Error> {
    let Some(literal) = authority.strip_prefix('[') else {
        return Ok(match authority.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        });
    };

    let (host, after) = literal
        .split_once(']')
        .ok_or(Error::Invalid("relay URL has an unclosed bracket"))?;
    if after.is_empty() {
        return Ok((host, None));
    }

    let port = after
        .strip_prefix(':')
        .ok_or(Error::Invalid("relay URL has a bad port"))?;
    Ok((host, Some(port)))
}

impl fmt::Display for RelayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.quic {
            "quic"
        } else if self.tls {
            "wss"
        } else {
            "ws"
        };
        write!(f, "{scheme}://{}{}", self.authority(), self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_and_spellings() {
        for (text, full) in [
            ("ws://localhost:8443", "ws://localhost:8443/relay"),
            ("wss://relay.example", "wss://relay.example:443/relay"),
            ("wss://relay.example/", "wss://relay.example:443/relay"),
            ("ws://relay.example/other", "ws://relay.example:80/other"),
            ("quic://relay.example", "quic://relay.example:443/relay"),
            ("ws://[::1]:9/relay", "ws://[::1]:9/relay"),
            ("wss://[fe80::1]", "wss://[fe80::1]:443/relay"),
            ("ws://[fe80::1%eth0]", "ws://[fe80::1%eth0]:80/relay"),
        ] {
            let url: RelayUrl = text.parse().expect(text);
            assert_eq!(url.to_string(), full);
            assert_eq!(full.parse::<RelayUrl>().expect(full), url);
        }
    }

    #[test]
    fn the_host_header_has_no_default_port() {
        use tokio_tungstenite::tungstenite::client::IntoClientRequest;
        for (text, host) in [
            ("wss://a:443", "a"),
            ("quic://a", "a"),
            ("ws://[::80]", "[::80]"),
            ("ws://a:443", "a:443"),
            ("wss://a:8443", "a:8443"),
        ] {
            let request = text
                .parse::<RelayUrl>()
                .expect(text)
                .websocket()
                .into_client_request();
            assert_eq!(request.expect(text).headers()["host"], host);
        }
    }

    #[test]
    fn refuses_what_it_cannot_mean() {
        for text in [
            "relay.example",
            "http://a",
            "ws://",
            "ws://a:b",
            "ws://u@a",
            "ws://[::1",
            "ws://[[1]:343",
            "ws://[1]",
            "ws://a]",
            "ws://a b",
            "ws://a/#f",
        ] {
            assert!(text.parse::<RelayUrl>().is_err(), "{text}");
        }
    }
}
