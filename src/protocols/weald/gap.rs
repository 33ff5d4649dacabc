//! Detects settings with which invite links and blob URLs do not lead straight to the relay's listener. These URLs
//! always begin with `https://HOSTNAME`, since clients accept nothing else. If the relay does not answer there itself,
//! the operator is told which proxy or port forwarding is needed.

use crate::config::sections::tls::{link_port, own_host};
use crate::config::{Config, Key};
use std::net::IpAddr;

/// A mismatch in the settings between the relay's public listener and the address in its invite links and blob URLs.
/// With such a mismatch, they work only through a proxy or port forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// The relay serves plain HTTP.
    NoTls,
    /// The relay listens on a different port from the one in its invite links and blob URLs.
    OtherPort,
    /// The relay listens on loopback, but the host in its invite links and blob URLs is not loopback.
    Loopback,
}

impl Gap {
    /// Finds the mismatch in these settings. Returns `None` if invite links and blob URLs lead to the public listener,
    /// or if the settings declare a proxy.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        if config.number(Key::TrustedProxyHops) > 0 || config.is_set(Key::ProxyProtocolFrom) {
            return None;
        }

        let listen = config.address(Key::Listen);
        if config.word(Key::Tls) == "off" {
            Some(Self::NoTls)
        } else if link_port(config)? != listen.port {
            Some(Self::OtherPort)
        } else if is_loopback(&listen.host) && !is_loopback(&own_host(config)) {
            Some(Self::Loopback)
        } else {
            None
        }
    }

    /// Says what is missing and how to supply it, with one sentence on each line.
    pub(crate) fn advice(self, config: &Config) -> String {
        let listen = config.address(Key::Listen);
        let port = link_port(config).unwrap_or(listen.port);
        match self {
            Self::NoTls => format!(
                "Links need TLS on port {port}, but the relay serves plain HTTP on {listen}.\n\
                 They work only with a TLS proxy in front; if you have one, set WEALD_RELAY_TRUSTED_PROXY_HOPS.\n\
                 Otherwise set WEALD_RELAY_TLS and WEALD_RELAY_LISTEN, as in docs/start/public-server.md."
            ),
            Self::OtherPort => format!(
                "Links name port {port}, but the relay listens on {listen}.\n\
                 They work only if something forwards that port to it, such as a container's port mapping.\n\
                 Otherwise give WEALD_RELAY_LISTEN and WEALD_RELAY_HOSTNAME the same port."
            ),
            Self::Loopback => format!(
                "The relay listens on {listen}, which other machines cannot reach.\n\
                 Links work only if a proxy on this machine forwards port {port} to it.\n\
                 Otherwise set WEALD_RELAY_LISTEN=[::]:{port}."
            ),
        }
    }
}

/// The advice to print with an invite link, if the link needs any.
pub(crate) fn link_advice(config: &Config) -> Option<String> {
    Gap::of(config).map(|gap| gap.advice(config))
}

/// At startup, logs advice if the scheme, port or host of the relay's URLs does not match its listener. This matters
/// even when no invite is printed, because blob URLs are affected too.
pub(crate) fn log(config: &Config) {
    let Some(gap) = Gap::of(config) else { return };
    let advice = gap.advice(config).replace('\n', " ");
    if gap == Gap::NoTls {
        tracing::warn!("{advice}");
    } else {
        // This is not a warning, because a forwarded port is usual in containers and no setting declares it, so the
        // operator would have no way to silence the warning.
        tracing::info!("{advice}");
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || host.ends_with(".localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap(settings: &str) -> Option<Gap> {
        let variable = |setting: &str| {
            let (name, value) = setting.split_once('=').unwrap();
            (format!("WEALD_RELAY_{name}").into(), value.into())
        };
        let environment = settings.split_whitespace().map(variable).collect();
        Gap::of(&Config::without_file(&environment).unwrap())
    }

    #[test]
    fn a_link_leads_to_the_listener_or_has_advice() {
        #[rustfmt::skip]
        let cases = [
            ("", Some(Gap::NoTls)),
            ("HOSTNAME=relay.example LISTEN=[::]:443", Some(Gap::NoTls)),
            ("HOSTNAME=relay.example TRUSTED_PROXY_HOPS=1", None),
            ("HOSTNAME=relay.example TLS=dev", Some(Gap::OtherPort)),
            ("HOSTNAME=relay.example:8443 TLS=dev", None),
            ("HOSTNAME=relay.example TLS=dev LISTEN=[::]:443", None),
            ("HOSTNAME=[2001:db8::1] TLS=dev LISTEN=[::]:443", None),
            ("HOSTNAME=relay.example TLS=dev LISTEN=127.0.0.1:443", Some(Gap::Loopback)),
            ("HOSTNAME=localhost:8443 TLS=dev LISTEN=127.0.0.1:8443", None),
        ];
        for (settings, expected) in cases {
            assert_eq!(gap(settings), expected, "{settings}");
        }
    }
}
