//! `trueseal://KEY@HOST[:RECEIVE_PORT][?push=PUSH_PORT]`: everything a device needs to reach and authenticate a relay.

use super::{Key, Port};
use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

const RECEIVE_PORT: u16 = 7700;
const PUSH_PORT: u16 = 7701;

/// A relay's address. `Display` leaves out default ports; its alternate form, `{:#}`, prints both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayAddress {
    /// The relay's static public key.
    pub key: Key,
    /// A name, an IPv4 address, or an IPv6 address in brackets.
    pub host: String,
    /// The TCP port on which a device reads its inbox. It is 7700 unless the address states another.
    pub receive_port: u16,
    /// The TCP port on which a device sends envelopes to other devices' inboxes. It is 7701 unless the address states
    /// another.
    pub push_port: u16,
}

/// The text is not a relay address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected trueseal://KEY@HOST[:PORT][?push=PORT] with a key of 64 hexadecimal digits")]
pub struct InvalidAddress;

impl RelayAddress {
    /// The host and TCP port to connect to.
    pub fn socket(&self, port: Port) -> (&str, u16) {
        let port = match port {
            Port::Push => self.push_port,
            Port::Receive => self.receive_port,
        };
        (self.host.trim_matches(['[', ']']), port)
    }

    fn parse(text: &str) -> Option<Self> {
        let port = |text: &str| {
            text.parse()
                .ok()
                .filter(|port| *port != 0 && !text.starts_with('+'))
        };

        let (key, rest) = text.strip_prefix("trueseal://")?.split_once('@')?;
        let (rest, push_port) = match rest.split_once("?push=") {
            Some((rest, number)) => (rest, port(number)?),
            None => (rest, PUSH_PORT),
        };
        let (host, receive_port) = match rest.rsplit_once(':') {
            // A colon inside the brackets of an IPv6 address does not begin a port.
            Some((host, number)) if !rest.ends_with(']') => (host, port(number)?),
            _ => (rest, RECEIVE_PORT),
        };

        let is_host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
            None => {
                !host.is_empty()
                    && host
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
            }
        };
        is_host.then_some(Self {
            key: key.parse().ok()?,
            host: host.to_owned(),
            receive_port,
            push_port,
        })
    }
}

impl FromStr for RelayAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        Self::parse(text).ok_or(InvalidAddress)
    }
}

impl fmt::Display for RelayAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "trueseal://{}@{}", self.key, self.host)?;
        if f.alternate() || self.receive_port != RECEIVE_PORT {
            write!(f, ":{}", self.receive_port)?;
        }
        if f.alternate() || self.push_port != PUSH_PORT {
            write!(f, "?push={}", self.push_port)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ports_are_left_out() {
        let text = |rest| format!("trueseal://{}@{rest}", Key([0xab; 32]));
        for (rest, host, receive, push) in [
            ("relay.example", "relay.example", 7700, 7701),
            ("[::1]?push=2", "::1", 7700, 2),
            ("[::1]:1", "::1", 1, 7701),
        ] {
            let address: RelayAddress = text(rest).parse().expect(rest);
            assert_eq!(
                (address.socket(Port::Receive), address.push_port),
                ((host, receive), push)
            );
            assert_eq!(address.to_string(), text(rest));
        }
        for rest in ["", ":1", "a:0", "a:65536", "a/b", "::1", "a?pull=1", "[a]"] {
            assert_eq!(text(rest).parse::<RelayAddress>(), Err(InvalidAddress), "{rest}");
        }
    }
}
