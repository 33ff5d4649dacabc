//! The HTTP client for push gateways and ACME. Connections are pooled and kept alive.
//!
//! A request is tried once more, on a new connection, if connecting failed, HTTP/2 reports it as not processed, or a
//! reused connection ended without an answer. A request that timed out after it was sent is not retried. Requests to
//! `https` URLs go through the proxy in `HTTPS_PROXY`.

#[cfg(test)]
mod tests;

use crate::config::Config;
use bytes::Bytes;
use drover_client::internal::Proxy;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, maybe_done},
};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::http::{Extensions, HeaderMap, Request, Response, Uri, header};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use hyper_util::client::legacy::connect::{HttpConnector, HttpInfo, capture_connection};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use std::collections::VecDeque;
use std::error::Error as _;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tower_service::Service;

/// Time to open a TCP connection, divided among the addresses of the host.
const CONNECT: Duration = Duration::from_secs(3);
/// Pause before connecting again, so that a gateway that is restarting can come back.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// Interval of HTTP/2 pings and TCP keep-alive probes.
const PING: Duration = Duration::from_secs(15);
/// An HTTP/2 connection is dropped when a ping is unanswered for this long.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest response body that is read.
const BODY_BYTES_MAX: usize = 64 << 10;
/// The most entries in `PushClient::answered`, the list by which a connection is recognised as reused.
const REMEMBERED: usize = 256;

/// Options for the connections to a push gateway.
#[derive(Default)]
pub(crate) struct Options {
    /// Use HTTP/2 without negotiation, also for `http://`.
    pub(crate) http2_only: bool,
    pub(crate) proxy: Option<Proxy>,
}

impl Options {
    /// The default options, with the proxy that the environment names.
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            http2_only: false,
            // An unusable proxy is ignored here, since the configuration's warnings report it.
            proxy: config.proxy().unwrap_or_default(),
        }
    }
}

/// Why there is no response.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("the server closed the connection before it took the request")]
    NotProcessed,
    #[error("no response")]
    NoResponse,
}

/// A response extension that marks a response whose body was too long, too slow or cut off. The body has been replaced
/// with an empty one.
#[derive(Clone)]
pub(crate) struct BodyLost;

type Http = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// A DNS resolver that rotates the system's list of addresses by one for each failure to connect. hyper's connector
/// tries the next address only if the TCP connection fails, so without the rotation an address that fails in the TLS
/// handshake would be chosen again.
#[derive(Clone, Default)]
struct Resolver {
    rotation: Arc<AtomicUsize>,
}

impl Resolver {
    fn rotate(&self, mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let first = self.rotation.load(Relaxed) % addresses.len().max(1);
        addresses.rotate_left(first);
        addresses
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = std::io::Error;
    type Future = BoxFuture<'static, std::io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        async move {
            let addresses = GaiResolver::new().call(name).await?.collect();
            Ok(resolver.rotate(addresses).into_iter())
        }
        .boxed()
    }
}

/// Opens the stream below TLS: a TCP connection, or a tunnel through the proxy.
#[derive(Clone)]
struct Connector {
    direct: HttpConnector<Resolver>,
    proxy: Option<Proxy>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let Self { mut direct, proxy } = self.clone();
        async move {
            if let (Some(proxy), Some("https"), Some(host)) = (proxy, url.scheme_str(), url.host())
                && let Some(tunnel) = proxy.tunnel(host, url.port_u16().unwrap_or(443)).await
            {
                return Ok(TokioIo::new(tunnel?));
            }
            Ok(direct.call(url).await?)
        }
        .boxed()
    }
}

/// A client with its connection pool. It runs on the caller's tokio runtime.
pub(crate) struct PushClient {
    pooled: Http,
    /// The client for retries. It opens a new connection each time, because after one pooled HTTP/1.1 connection has
    /// failed, the others may be stale too.
    ///
    /// It is `None` with `http2_only`. Retries then share one new pooled connection, because APNs treats many
    /// connections as an attack.
    unpooled: Option<Http>,
    resolver: Resolver,
    /// The local addresses of the connections that have returned a response, oldest first. When a request fails, this
    /// list tells whether its connection was a reused one.
    answered: Mutex<VecDeque<SocketAddr>>,
}

impl PushClient {
    /// A client that trusts the system's root certificates.
    pub(crate) fn new(options: Options) -> anyhow::Result<Self> {
        Self::with_ping(options, PING, PING_TIMEOUT)
    }

    /// As `new`, with the given interval and timeout of HTTP/2 pings. TCP keep-alive always uses `PING`.
    fn with_ping(options: Options, ping: Duration, ping_timeout: Duration) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            tracing::warn!("this system has no root certificates: its https requests will fail");
        }
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();

        let resolver = Resolver::default();
        let mut tcp = HttpConnector::new_with_resolver(resolver.clone());
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT));
        tcp.set_keepalive(Some(PING));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_all_versions()
            .wrap_connector(Connector {
                direct: tcp,
                proxy: options.proxy,
            });

        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .http2_only(options.http2_only)
            .http2_keep_alive_interval(ping)
            .http2_keep_alive_timeout(ping_timeout)
            .http2_keep_alive_while_idle(true);
        if options.http2_only {
            // APNs asks providers to keep their connection.
            builder.pool_idle_timeout(None);
            // APNs allows one stream until it has seen a valid token, and refuses streams that arrive before its
            // SETTINGS frame. A new connection therefore starts with a single stream.
            builder.http2_initial_max_send_streams(1);
        }

        let pooled = builder.build(connector.clone());
        // A retry gets a connection of its own, since other pooled ones may be stale too. With `http2_only` it goes
        // through the pool again, because APNs treats many connections as an attack.
        let unpooled = if options.http2_only {
            None
        } else {
            Some(builder.pool_max_idle_per_host(0).build(connector))
        };
        Ok(Self {
            pooled,
            unpooled,
            resolver,
            answered: Mutex::default(),
        })
    }

    /// Sends the request. Once connected, waits `deadline` for the response's head and as long again for its body.
    pub(crate) async fn post(
        &self,
        request: Request<Bytes>,
        deadline: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let attempt = async |client| {
            let rotation = self.resolver.rotation.load(Relaxed);
            let result = self.attempt(client, request.clone(), deadline).await;
            if matches!(result, Err(Error::Connect(_))) {
                // Make the next attempt start at the host's next address. Several requests may have failed on the same
                // address at once. With `fetch_max` they advance the rotation by one in total, not by one each.
                self.resolver.rotation.fetch_max(rotation + 1, Relaxed);
            }
            result
        };

        // A second try is made only if the server cannot have processed the request.
        match attempt(&self.pooled).await {
            Err(Error::Connect(_)) => sleep(RECONNECT_PAUSE).await,
            Err(Error::NotProcessed) => {}
            done => return done,
        }
        attempt(self.unpooled.as_ref().unwrap_or(&self.pooled)).await
    }

    /// Sends the request once through `client`, with the deadlines of [`Self::post`].
    async fn attempt(
        &self,
        client: &Http,
        mut request: Request<Bytes>,
        deadline: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let mut connection = capture_connection(&mut request);
        let mut response = pin!(maybe_done(client.request(request.map(Full::new))));

        // Poll the request once. If it then already has a connection, that connection was idle in the pool, and the
        // server may have closed it meanwhile. `classify` also recognises connections that have answered before, but
        // an idle one may never have been used, if the request for which it was opened got another one first.
        _ = response.as_mut().now_or_never();
        let was_idle = connection.connection_metadata().is_some();

        // `retire` takes this request's connection out of the pool, so that later requests do not use a connection that
        // may be dead.
        let captured = connection.clone();
        let retire = || {
            if let Some(connected) = &*captured.connection_metadata() {
                connected.poison();
            }
        };

        // The deadline for the response's head starts once there is a connection. `CONNECT` covers only TCP, so
        // connecting gets `deadline` on top for the rest, such as the TLS handshake.
        let expired = async {
            let connected = async { drop(connection.wait_for_connection_metadata().await) };
            if timeout(CONNECT + deadline, connected).await.is_err() {
                return Error::Connect("timed out".to_owned());
            }
            sleep(deadline).await;
            retire();
            Error::NoResponse
        };
        tokio::select! {
            biased;
            () = &mut response => {}
            error = expired => return Err(error),
        }

        let response = response.take_output().ok_or(Error::NoResponse)?;
        let response = response.map_err(|error| self.classify(&error, was_idle));
        if matches!(response, Err(Error::NotProcessed)) {
            retire();
        }
        let (mut head, body) = response?.into_parts();
        // If a later request fails on this connection, `classify` recognises it as reused by its local address.
        if let Some(local) = local_address(&head.extensions) {
            self.remember_answered(local);
        }

        // The status is still of use without the body. Callers that need the body check for `BodyLost`.
        let body = match timeout(deadline, Limited::new(body, BODY_BYTES_MAX).collect()).await {
            Ok(Ok(body)) => body.to_bytes(),
            _ => {
                head.extensions.insert(BodyLost);
                Bytes::new()
            }
        };
        Ok(Response::from_parts(head, body))
    }

    fn answered(&self) -> MutexGuard<'_, VecDeque<SocketAddr>> {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the connection with this local address has answered, so that [`Self::classify`] knows it as reused.
    fn remember_answered(&self, local: SocketAddr) {
        let mut answered = self.answered();
        answered.retain(|other| *other != local);
        if answered.len() == REMEMBERED {
            answered.pop_front();
        }
        answered.push_back(local);
    }

    /// Decides whether a failed request had no connection, was not processed, or may have been processed. `was_idle`
    /// says that its connection was already waiting in the pool when the request began.
    fn classify(&self, error: &legacy::Error, was_idle: bool) -> Error {
        let Some(connected) = error.connect_info() else {
            let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
            return Error::Connect(cause.map_or_else(|| error.to_string(), ToString::to_string));
        };

        let mut extras = Extensions::new();
        connected.get_extras(&mut extras);
        // If a reused connection ends without an answer, the server is assumed to have closed it as idle while the
        // request was on its way. The request then counts as not processed, and may be retried. `answered` also
        // covers a connection that another request returned to the pool after this one began.
        let is_reused =
            was_idle || local_address(&extras).is_some_and(|local| self.answered().contains(&local));

        let not_processed = std::iter::successors(error.source(), |cause| (*cause).source()).any(|cause| {
            if let Some(error) = cause.downcast_ref::<h2::Error>() {
                error.is_remote()
                    && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
            } else if let Some(error) = cause.downcast_ref::<hyper::Error>() {
                error.is_canceled() || (is_reused && error.is_incomplete_message())
            } else {
                is_reused && cause.is::<std::io::Error>()
            }
        });
        if not_processed {
            Error::NotProcessed
        } else {
            Error::NoResponse
        }
    }
}

fn local_address(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().map(HttpInfo::local_addr)
}

/// The pause that `Retry-After` asks for, given in seconds or as a future date.
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(header::RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }

    // A date is compared with the response's own `Date`, since the gateway's clock may differ from ours.
    let now = date(header::DATE).unwrap_or_else(SystemTime::now);
    date(header::RETRY_AFTER)?.duration_since(now).ok()
}
