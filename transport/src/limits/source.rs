//! Determines a connection's *source*, the key of every per-source limit, from its address, `X-Forwarded-For` or a PROXY
//! protocol header.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// Normalises an address for counting: an IPv4 address stays itself, also when embedded in IPv6, and IPv6 is cut to its
/// /64.
pub(crate) fn site(address: IpAddr) -> IpAddr {
    /// 64:ff9b::/96, under which a translator presents IPv4 clients.
    const NAT64: u128 = 0x0064_ff9b << 64;
    match address.to_canonical() {
        IpAddr::V6(v6) if v6.to_bits() >> 32 == NAT64 => (v6.to_bits() as u32).to_be_bytes().into(),
        IpAddr::V6(v6) if !v6.is_loopback() => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// The source of a client with this address, which is the key that per-source limits count it under. All IPv6 addresses
/// of one /64 have the same source.
pub fn of_address(address: IpAddr) -> Box<str> {
    site(address).to_string().into()
}

/// The source (the key for per-source limits) of the client in an `X-Forwarded-For` entry. If the entry is not an
/// address, such as `unknown`, its text is the source.
pub fn of_forwarded(entry: &[u8]) -> Box<str> {
    forwarded_address(entry).map_or_else(|| String::from_utf8_lossy(entry.trim_ascii()).into(), of_address)
}

/// The address in an `X-Forwarded-For` entry, which may have blanks, quotes, brackets, a zone and a port.
pub fn forwarded_address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim().trim_start_matches(['"', '[']);
    let text = text.split(['"', ']', '%']).next()?.trim();
    text.parse()
        .ok()
        .or_else(|| text.rsplit_once(':')?.0.trim().parse().ok())
}

/// An IP address or a CIDR range, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    host_bits: u32,
}

impl Network {
    /// Whether `address` is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        let difference = match (self.address, address.to_canonical()) {
            (IpAddr::V4(ours), IpAddr::V4(theirs)) => (ours.to_bits() ^ theirs.to_bits()).into(),
            (IpAddr::V6(ours), IpAddr::V6(theirs)) => ours.to_bits() ^ theirs.to_bits(),
            _ => return false,
        };
        difference.unbounded_shr(self.host_bits) == 0
    }

    /// Parses a comma-separated list.
    ///
    /// # Errors
    /// A description of the expected format.
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        text.split(',').map(|item| item.trim().parse()).collect()
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let mut parts = text.splitn(2, '/');
            let address = parts.next()?.parse::<IpAddr>().ok()?.to_canonical();
            let bits: u32 = if address.is_ipv4() { 32 } else { 128 };
            let prefix = parts.next().map_or(Ok(bits), str::parse).ok()?;
            Some(Self {
                address,
                host_bits: bits.checked_sub(prefix)?,
            })
        };
        parse().ok_or_else(|| "must list IP addresses or ranges: 127.0.0.1, 10.0.0.0/8".to_owned())
    }
}

/// The start of a connection from a proxy that uses the PROXY protocol.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    Partial,
    /// The header's length, and the client's address. `None` if it names none, as for a proxy's health check.
    Complete(usize, Option<SocketAddr>),
}

impl ProxyHeader {
    const V1: &[u8] = b"PROXY ";
    const V1_BYTES_MAX: usize = 107;
    const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
    /// The fixed part of version 2: the signature, the command, the address family and the length of the rest.
    const V2_HEAD_BYTES: usize = 16;
    /// The command of a connection that the proxy makes for itself.
    const V2_LOCAL: u8 = 0x20;
    /// The command of a connection that the proxy makes for a client.
    const V2_PROXY: u8 = 0x21;
    /// The longest version 2 header that is accepted. It leaves room for the extensions that load balancers add.
    const V2_BYTES_MAX: usize = 4096;

    /// Parses a PROXY protocol header of version 1 or 2. Returns `None` if `bytes` cannot be the start of either.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let begins = |signature: &[u8]| bytes.starts_with(signature) || signature.starts_with(bytes);
        if begins(Self::V1) {
            Self::text(bytes)
        } else if begins(Self::V2) {
            Self::binary(bytes)
        } else {
            None
        }
    }

    /// Parses version 1, a line such as `PROXY TCP4 <client> <server> <client port> <server port>`.
    fn text(bytes: &[u8]) -> Option<Self> {
        let Some(end) = bytes
            .iter()
            .take(Self::V1_BYTES_MAX)
            .position(|byte| *byte == b'\n')
        else {
            return (bytes.len() < Self::V1_BYTES_MAX).then_some(Self::Partial);
        };

        let words: Vec<_> = str::from_utf8(&bytes[..end])
            .ok()?
            .strip_suffix('\r')?
            .split(' ')
            .collect();
        let client = match words[1..] {
            ["TCP4" | "TCP6", address, _, port, _] => {
                Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
            }
            ["UNKNOWN", ..] => None,
            _ => return None,
        };
        Some(Self::Complete(end + 1, client))
    }

    /// Parses version 2.
    fn binary(bytes: &[u8]) -> Option<Self> {
        let Some(&[command, family, high, low]) = bytes.get(Self::V2.len()..Self::V2_HEAD_BYTES) else {
            return Some(Self::Partial);
        };
        let length = Self::V2_HEAD_BYTES + usize::from(u16::from_be_bytes([high, low]));
        if length > Self::V2_BYTES_MAX {
            return None;
        }
        let Some(body) = bytes.get(Self::V2_HEAD_BYTES..length) else {
            return Some(Self::Partial);
        };

        // The body has the client's address, the server's, and then their ports. The families are 0 for unspecified, 1 for
        // IPv4, 2 for IPv6 and 3 for Unix sockets.
        let port = |at: usize| Some(u16::from_be_bytes(*body.get(at..at + 4)?.first_chunk()?));
        let client = match (command, family >> 4) {
            (Self::V2_PROXY, 1) => Some((*body.first_chunk::<4>()?, port(8)?).into()),
            (Self::V2_PROXY, 2) => Some((*body.first_chunk::<16>()?, port(32)?).into()),
            (Self::V2_LOCAL, _) | (Self::V2_PROXY, 0 | 3) => None,
            _ => return None,
        };
        Some(Self::Complete(length, client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_client_is_one_source() {
        for (source, entries) in [
            (
                "192.0.2.7",
                "192.0.2.7:80| 192.0.2.7 |::ffff:192.0.2.7|[::ffff:c000:207]:1|64:ff9b::c000:207",
            ),
            (
                "2001:db8::",
                "2001:DB8::7|[2001:db8::8]|\"[2001:db8::9]:443\"|2001:db8::1%eth0|2001:db8::7:40000",
            ),
            ("2001:db8:0:1::", "2001:db8:0:1::7"),
        ] {
            for entry in entries.split('|') {
                assert_eq!(&*of_forwarded(entry.as_bytes()), source, "{entry}");
            }
        }
    }

    #[test]
    fn a_network_contains_its_addresses_only() {
        let contains = |network: &str, address: &str| {
            network
                .parse::<Network>()
                .unwrap()
                .contains(address.parse().unwrap())
        };
        assert!(contains("10.0.0.0/8", "::ffff:10.9.9.9") && contains("::/0", "2001:db8::1"));
        assert!(
            !contains("10.0.0.0/8", "11.0.0.0")
                && !contains("10.0.0.1", "10.0.0.0")
                && !contains("::/0", "10.0.0.1")
        );
        assert!(Network::list("10.0.0.0/33").is_err());
    }

    #[test]
    fn proxy_headers_are_parsed_as_they_arrive() {
        let v2 = |rest: &[u8]| [ProxyHeader::V2, rest].concat();
        for (header, client) in [
            (
                b"PROXY TCP4 192.0.2.7 192.0.2.1 5 443\r\n".to_vec(),
                "192.0.2.7:5",
            ),
            (
                b"PROXY TCP6 2001:db8::7 ::1 5 443\r\n".to_vec(),
                "[2001:db8::7]:5",
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            (
                v2(&[
                    0x21, 0x11, 0, 15, 192, 0, 2, 7, 192, 0, 2, 1, 0, 5, 1, 187, 4, 0, 0,
                ]),
                "192.0.2.7:5",
            ),
            (v2(&[0x20, 0, 0, 0]), ""),
        ] {
            for end in 0..header.len() {
                assert_eq!(ProxyHeader::parse(&header[..end]), Some(ProxyHeader::Partial));
            }
            assert_eq!(
                ProxyHeader::parse(&[&header[..], b"GET"].concat()),
                Some(ProxyHeader::Complete(header.len(), client.parse().ok()))
            );
        }
        for bad in [
            b"GET /".to_vec(),
            b"PROXY TCP4 x\r\n".to_vec(),
            b"PROXY ".repeat(20),
            v2(&[0x21, 0x11, 0, 0]),
            v2(&[0x21, 0x11, 255, 0]),
        ] {
            assert_eq!(ProxyHeader::parse(&bad), None);
        }
    }
}
