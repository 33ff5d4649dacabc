//! Binds and serves the HTTP/1 listeners outside the shards. It limits the number of connections, the time for a
//! request's head and body, and the body's size. `axum::serve` is not used because it limits neither connections nor
//! idle time, so idle connections could use up the file descriptors that the public listener needs.

use crate::config::{HostPort, Key};
use crate::failure::Failure;
use axum::Router;
use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use http_body_util::LengthLimitError;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use std::error::Error as _;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot, watch};

/// Maximum concurrent connections. Further ones wait in the accept backlog.
const CONNECTIONS_MAX: u32 = 64;
/// How long a connection may take to send the head of its next request, and its body after that.
pub(crate) const HEADERS: Duration = Duration::from_secs(10);
/// The request body limit. Bodies hold only a few short fields.
const BODY_BYTES_MAX: usize = 16 << 10;
/// The one route that takes bulk data, and so has a body limit of its own.
const IMPORT_PATH: &str = "/import";
/// The request body limit of [`IMPORT_PATH`].
const IMPORT_BYTES_MAX: usize = 1 << 20;
/// The pause after a failed accept. The usual cause is a lack of file descriptors, which an immediate retry does not
/// cure.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A request extension that marks a request whose body was refused, for example as too large or too slow. It holds the
/// status of the refusal. The request's body has been replaced with an empty one.
#[derive(Clone, Copy)]
pub(crate) struct RefusedBody(pub(crate) StatusCode);

/// Serves `router` on `sockets` until the sender of `ended` is dropped, then lets requests in progress finish.
///
/// A request other than GET or HEAD reaches `router` even if its body was refused, so that it can be written to the
/// audit log. It is then marked with [`RefusedBody`], and the router must not carry it out.
pub(crate) async fn serve(
    sockets: Vec<TcpListener>,
    router: Router,
    headers: Duration,
    ended: oneshot::Receiver<()>,
) {
    serve_with_limits(
        sockets,
        router,
        headers,
        BODY_BYTES_MAX,
        CONNECTIONS_MAX,
        Audit::On,
        ended,
    )
    .await;
}

/// Whether a router writes requests to the audit log, refused ones included.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audit {
    /// A request whose body was refused still reaches the router, marked with [`RefusedBody`].
    On,
    Off,
}

/// As [`serve`], with the given limits on request bodies and connections. `read_timeout` applies to a request's
/// head, and again to its body.
pub(crate) async fn serve_with_limits(
    sockets: Vec<TcpListener>,
    router: Router,
    read_timeout: Duration,
    bytes_max: usize,
    connections_max: u32,
    audit: Audit,
    mut stop_requested: oneshot::Receiver<()>,
) {
    // HTTP/1 only: detecting HTTP/2 would wait for the first bytes without a deadline.
    let mut builder = Builder::new(TokioExecutor::new()).http1_only();
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(read_timeout);
    let router = router.layer(from_fn(move |request, next| {
        buffer_body(request, next, read_timeout, bytes_max, audit)
    }));

    // Each connection holds a permit. Dropping `shutdown_tx` tells all connections to shut down.
    let permits = Arc::new(Semaphore::new(connections_max as usize));
    let (shutdown_tx, shutdown_rx) = watch::channel(());
    loop {
        // The permit is taken first, so that connections beyond the limit wait in the accept backlog.
        let accept = async {
            let permit = permits.clone().acquire_owned().await;
            let any = std::future::poll_fn(|cx| {
                sockets
                    .iter()
                    .map(|socket| socket.poll_accept(cx))
                    .find(Poll::is_ready)
                    .unwrap_or(Poll::Pending)
            });
            (permit, any.await)
        };
        let (permit, accepted) = tokio::select! {
            accepted = accept => accepted,
            _ = &mut stop_requested => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(error = %error.kind(), "the private listener could not accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
                continue;
            }
        };

        let builder = builder.clone();
        let mut shutdown_rx = shutdown_rx.clone();
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
            tokio::select! {
                _ = &mut connection => return,
                _ = shutdown_rx.changed() => {}
            }
            connection.as_mut().graceful_shutdown();
            // Connection errors concern only the client, and are not logged.
            let _ = connection.await;
        });
    }

    // Close the listeners, tell the connections to shut down, and wait for them: once all permits are back, every
    // connection has ended.
    drop(sockets);
    drop(shutdown_tx);
    let _ = permits.acquire_many(connections_max).await;
}

/// Buffers the request body within a time and size limit, then runs the handler. hyper's own deadline covers only the
/// head.
async fn buffer_body(
    request: Request,
    next: Next,
    timeout: Duration,
    bytes_max: usize,
    audit: Audit,
) -> Response {
    let (mut head, body) = request.into_parts();
    let bytes_max = if head.uri.path() == IMPORT_PATH {
        bytes_max.max(IMPORT_BYTES_MAX)
    } else {
        bytes_max
    };
    let refused = match read(body, timeout, bytes_max).await {
        Ok(body) => return next.run(Request::from_parts(head, body)).await,
        Err(status) => status,
    };

    // A refused request that may change something still reaches the router, so that it is audited. The audit layer
    // sees `RefusedBody` and does not run the handler.
    if audit == Audit::On && !matches!(head.method, Method::GET | Method::HEAD) {
        head.extensions.insert(RefusedBody(refused));
        next.run(Request::from_parts(head, Body::empty())).await;
    }

    // Close the connection, because the unread rest of the body would otherwise be parsed as the next request.
    (refused, [(header::CONNECTION, "close")]).into_response()
}

async fn read(body: Body, timeout: Duration, bytes_max: usize) -> Result<Body, StatusCode> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }
    match tokio::time::timeout(timeout, to_bytes(body, bytes_max)).await {
        Ok(Ok(body)) => Ok(body.into()),
        Ok(Err(error))
            if error
                .source()
                .is_some_and(|source| source.is::<LengthLimitError>()) =>
        {
            Err(StatusCode::PAYLOAD_TOO_LARGE)
        }
        // Malformed chunked encoding, or the client disconnected and will not see the response.
        Ok(Err(_)) => Err(StatusCode::BAD_REQUEST),
        Err(_) => Err(StatusCode::REQUEST_TIMEOUT),
    }
}

/// Binds a TCP listener on every address to which the host resolves, since a name such as `localhost` may have several.
/// Addresses that cannot be bound are skipped. If none can be bound, it fails with exit code 69 and names `key`.
pub(crate) fn listen_http(key: Key, address: &HostPort) -> Result<(Vec<TcpListener>, SocketAddr), Failure> {
    let host = address.host.trim_matches(['[', ']']);
    let bind = || -> io::Result<_> {
        let first = std::net::TcpListener::bind((host, address.port))?;
        let local = first.local_addr()?;

        // The other addresses take the first one's port, which the system may have chosen.
        let others = (host, local.port())
            .to_socket_addrs()?
            .filter(|other| *other != local)
            .flat_map(std::net::TcpListener::bind);
        let all = [first].into_iter().chain(others).map(|socket| {
            socket.set_nonblocking(true)?;
            TcpListener::from_std(socket)
        });
        Ok((all.collect::<io::Result<_>>()?, local))
    };
    bind().map_err(|error| Failure::cannot_listen(key.name, address, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::task::JoinHandle;

    const LONG: Duration = Duration::from_secs(600);

    async fn start(headers: Duration) -> (SocketAddr, oneshot::Sender<()>, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", get(async || "ok"));
        let (end, ended) = oneshot::channel();
        (
            address,
            end,
            tokio::spawn(serve(vec![listener], router, headers, ended)),
        )
    }

    /// Reads until the peer closes.
    async fn rest(stream: &mut TcpStream) -> String {
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    }

    #[tokio::test]
    async fn who_never_finishes_a_head_is_let_go_of() {
        let (address, _end, _task) = start(Duration::from_millis(50)).await;
        for begun in ["", "GET / HTTP/1.1\r\nHost: x\r\n"] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(begun.as_bytes()).await.unwrap();
            let ended = tokio::time::timeout(Duration::from_secs(20), rest(&mut stream)).await;
            assert!(!ended.expect("it is closed").contains(" 200 "), "{begun:?}");
        }
    }

    #[tokio::test]
    async fn who_never_finishes_a_body_is_let_go_of() {
        let (address, _end, _task) = start(Duration::from_millis(50)).await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        let begun = b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf";
        stream.write_all(begun).await.unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(20), rest(&mut stream)).await;
        assert!(ended.expect("it is closed").starts_with("HTTP/1.1 408 "));

        let (address, _end, _task) = start(LONG).await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        let long = format!(
            "GET / HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
            BODY_BYTES_MAX + 1
        );
        stream.write_all(long.as_bytes()).await.unwrap();
        assert!(rest(&mut stream).await.starts_with("HTTP/1.1 413 "));
    }

    #[tokio::test]
    async fn a_body_in_chunks_is_too_long_or_broken() {
        let (address, _end, _task) = start(LONG).await;
        let chunk = format!(
            "{:x}\r\n{}\r\n0\r\n\r\n",
            BODY_BYTES_MAX,
            "x".repeat(BODY_BYTES_MAX)
        );
        let longer = format!(
            "{:x}\r\n{}\r\n",
            BODY_BYTES_MAX + 1,
            "x".repeat(BODY_BYTES_MAX + 1)
        );
        for (body, status) in [
            (chunk.as_str(), "200"),
            (&longer, "413"),
            ("zz\r\nhello\r\n0\r\n\r\n", "400"),
            ("ffffffffffffffffff\r\nhello\r\n0\r\n\r\n", "400"),
            ("5\r\nhelloX\r\n0\r\n\r\n", "400"),
            ("", "400"),
        ] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let head = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
            let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
            stream.shutdown().await.unwrap();
            let answer = rest(&mut stream).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{body:.20}: {answer}"
            );
        }
    }

    #[tokio::test]
    async fn one_more_than_it_holds_waits_for_a_place() {
        let (address, _end, _task) = start(LONG).await;
        let mut silent = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut late = TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        late.write_all(request).await.unwrap();
        let early = tokio::time::timeout(Duration::from_millis(200), late.readable()).await;
        assert!(early.is_err(), "nobody has room for it");
        silent.pop();
        assert!(rest(&mut late).await.starts_with("HTTP/1.1 200 "));
    }

    #[tokio::test]
    async fn it_ends_though_a_connection_is_idle() {
        let (address, end, task) = start(LONG).await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .unwrap();
        stream.readable().await.unwrap();
        drop(end);
        let ended = tokio::time::timeout(Duration::from_secs(20), task).await;
        ended.expect("it ended").unwrap();
    }
}
