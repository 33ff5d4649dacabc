//! TLS connections through the HTTP proxy in `HTTPS_PROXY`, by `CONNECT`.

use std::error::Error as _;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::net::TcpStream;
use tower_service::Service as _;

/// Time to open a TCP connection to the proxy, divided among its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of TCP keep-alive probes to the proxy.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A proxy, and the hosts that bypass it.
#[derive(Clone)]
pub struct Proxy(Arc<Matcher>);

/// `HTTPS_PROXY` names nothing that can be used. The text does not quote it, since it may hold a password.
#[derive(Debug, thiserror::Error)]
#[error(
    "HTTPS_PROXY is ignored: it must be an http URL of a host and a port, with any user and password percent-encoded"
)]
#[non_exhaustive]
pub struct UnusableProxy;

impl Proxy {
    /// Reads `HTTPS_PROXY` and `NO_PROXY` through `variable`, falling back to `https_proxy` and `no_proxy`. Returns
    /// `None` if no proxy is set, or if `NO_PROXY` lists `*`.
    ///
    /// # Errors
    /// If the proxy's address is malformed, or of another kind, such as SOCKS.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, UnusableProxy> {
        let either = |names: [&str; 2]| {
            let mut values = names.into_iter().filter_map(&variable);
            values.find(|value| !value.trim().is_empty())
        };

        let exempt = either(["NO_PROXY", "no_proxy"]).unwrap_or_default();
        // `*` in `NO_PROXY` exempts every host. `Matcher` applies it only to host names and not to IP addresses, so it
        // is handled here.
        let is_off = exempt.split(',').any(|entry| entry.trim() == "*");
        let url = match either(["HTTPS_PROXY", "https_proxy"]) {
            Some(url) if !is_off => url,
            _ => return Ok(None),
        };

        let builder = || Matcher::builder().https(url.trim());
        // `Matcher` reports no parse errors. To see what it made of the URL, one without exemptions is asked for the
        // proxy of an arbitrary host.
        let proxy = builder()
            .build_lossy()
            .intercept(&Uri::from_static("https://any/"));
        let is_usable = proxy.is_some_and(|proxy| {
            // If the password contains an unescaped character such as `/`, a part of the credentials is parsed as the
            // proxy's host name. To catch that, the URL must have one `@` if credentials were found, and none otherwise.
            let separators = if proxy.basic_auth().is_some() { 1 } else { 0 };
            proxy.uri().scheme_str() == Some("http") && url.matches('@').count() == separators
        });
        if !is_usable {
            return Err(UnusableProxy);
        }

        let matcher = builder().no(exempt).build_lossy();
        Ok(Some(Self(Arc::new(matcher))))
    }

    /// Opens a tunnel to a name or an address. `None` if that host is reached directly.
    /// Cancel-safe: the unfinished connection is closed.
    pub async fn tunnel(&self, host: &str, port: u16) -> Option<io::Result<TcpStream>> {
        let (target, proxy) = self.route(host, port)?;

        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(KEEP_ALIVE));

        let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }

        Some(match tunnel.call(target).await {
            Ok(stream) => Ok(stream.into_inner()),
            Err(error) => {
                let root_cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
                let cause = root_cause.map_or_else(|| error.to_string(), ToString::to_string);
                Err(io::Error::other(format!(
                    "the proxy in HTTPS_PROXY failed: {cause}"
                )))
            }
        })
    }

    /// The target of the tunnel to a host, and the proxy to use. A loopback host is never tunnelled, since the proxy would
    /// connect to its own machine.
    fn route(&self, host: &str, port: u16) -> Option<(Uri, Intercept)> {
        let host = host.trim_matches(['[', ']']);
        let target = match host.parse::<IpAddr>() {
            Ok(address) if address.to_canonical().is_loopback() => return None,
            Ok(IpAddr::V6(_)) => format!("https://[{host}]:{port}/"),
            _ if host.eq_ignore_ascii_case("localhost") => return None,
            _ => format!("https://{host}:{port}/"),
        };

        let target = target.parse().ok()?;
        let proxy = self.0.intercept(&target)?;
        Some((target, proxy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(variables: &[(&str, &str)]) -> Result<Option<Proxy>, UnusableProxy> {
        Proxy::from_variables(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn loopback_and_the_hosts_in_no_proxy_are_reached_directly() {
        let variables = [
            ("HTTPS_PROXY", ""),
            ("https_proxy", "proxy.test:3128"),
            ("no_proxy", "corp.test, 192.0.2.0/24"),
        ];
        let proxy = proxy(&variables).ok().flatten().expect("a proxy");
        for host in [
            "corp.test",
            "a.corp.test",
            "192.0.2.7",
            "localhost",
            "127.0.0.2",
            "::1",
            "[::1]",
        ] {
            assert!(proxy.route(host, 443).is_none(), "{host}");
        }
        for (host, target) in [
            ("notcorp.test", "https://notcorp.test:8443/"),
            ("198.51.100.1", "https://198.51.100.1:8443/"),
            ("2001:db8::1", "https://[2001:db8::1]:8443/"),
        ] {
            let (found, through) = proxy.route(host, 8443).expect(host);
            assert_eq!(found, target);
            assert_eq!(through.uri(), "http://proxy.test:3128/");
        }
    }

    #[test]
    fn only_an_http_url_is_a_proxy() {
        assert!(matches!(proxy(&[]), Ok(None)));
        let all_exempt = [("HTTPS_PROXY", "http://proxy.test"), ("NO_PROXY", "a.test,*")];
        assert!(matches!(proxy(&all_exempt), Ok(None)));
        let encoded = [("HTTPS_PROXY", "http://user:p%40ss@proxy.test:3128/")];
        assert!(matches!(proxy(&encoded), Ok(Some(_))));
        for url in [
            "socks5://proxy.test:1080",
            "https://proxy.test",
            "http://user:p@ss@proxy.test",
            "http://user:1/2@proxy.test",
            "a proxy",
        ] {
            assert!(proxy(&[("HTTPS_PROXY", url)]).is_err(), "{url}");
        }
    }
}
