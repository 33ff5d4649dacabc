//! The HTTP client of a relay's private listener, for the commands of `drover` and for the bench.
//!
//! The functions block, and run hyper on the calling thread, so that a health check needs no further thread. They must
//! therefore not be called from an async task.
//!
//! An error's kind says what went wrong. It is `TimedOut` if the other side was silent, `UnexpectedEof` if it closed the
//! connection before the end of its response, and `InvalidData` if it does not speak HTTP as a relay does.

use crate::net::proxy::Proxy;
use crate::net::tls::Tls;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::http::{request, response};
use hyper::{StatusCode, Uri, Version};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use std::error::Error;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{future, iter, vec};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{self, Runtime};
use tokio_rustls::TlsConnector;
use tower_service::Service;

/// The timeout of [`connect`], and the default for a response. A relay normally needs no longer than one commit to its
/// store.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// The time to open a TCP connection to the host of a URL, divided among its addresses.
const URL_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of TCP keep-alive probes to the host of a URL, so that a NAT keeps a connection whose answer takes minutes.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A request to the private listener.
pub struct Request {
    head: request::Builder,
    body: Bytes,
    timeout: Duration,
}

impl Request {
    /// A request whose body is JSON, or empty. `target` is the path with any query.
    pub fn new(method: &str, target: &str, json: &str) -> Self {
        Self::with_body(method, target, "application/json", json.to_owned().into())
    }

    /// A request whose body is a CBOR sequence.
    pub fn cbor(method: &str, target: &str, items: Vec<u8>) -> Self {
        Self::with_body(method, target, "application/cbor-seq", items.into())
    }

    fn with_body(method: &str, target: &str, content_type: &str, body: Bytes) -> Self {
        let mut head = request::Builder::new()
            .method(method)
            .uri(target)
            .header("content-type", content_type);
        // hyper states no length for an empty body, and some load balancers answer such a POST with 411.
        if method == "POST" {
            head = head.header("content-length", body.len());
        }
        Self {
            head,
            body,
            timeout: TIMEOUT,
        }
    }

    /// Adds a header. Its value may have letters outside ASCII, as a token may.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        // `http` takes such letters only as bytes.
        self.head = self.head.header(name, value.as_bytes());
        self
    }

    /// Authorises the request with a token or the operator key, if there is one.
    pub fn bearer(self, token: Option<&str>) -> Self {
        match token {
            Some(token) => self.header("authorization", &format!("Bearer {token}")),
            None => self,
        }
    }

    /// Sets how long to wait for the response's head, and then for each piece of its body.
    pub fn waiting(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

/// A response that has been read whole.
#[derive(Debug)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The body, with any bytes that are not UTF-8 replaced.
    pub body: String,
}

/// Connects to the first of the addresses that accepts. A wildcard address, on which a relay may listen, stands for
/// loopback.
///
/// # Errors
/// If the name has no address, or else the error of the last one.
pub fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut outcome = Err(io::Error::new(ErrorKind::NotFound, "the name has no address"));
    for address in address.to_socket_addrs()? {
        outcome = outcome.or_else(|_| TcpStream::connect_timeout(&reachable(address), TIMEOUT));
    }
    outcome
}

/// Replaces a wildcard address with the loopback address.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

/// Sends a request straight to a relay, which `stream` is [connected](connect) to, and reads the whole answer.
///
/// # Errors
/// As [`Connection::send`] and [`Response::read_answer`].
pub fn ask(stream: TcpStream, host: &str, request: Request, bytes_max: u64) -> io::Result<Answer> {
    let request = request.header("connection", "close");
    let mut response = Connection::over(stream, host)?.send(request)?;
    // A relay answers in the version of the request.
    if response.head.version != Version::HTTP_11 {
        return Err(not_a_relay());
    }
    response.read_answer(bytes_max)
}

/// A connection that can take a request.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The value of the `Host` header.
    host: String,
    /// Does the connection's I/O, but only while a call waits on it.
    runtime: Runtime,
}

impl Connection {
    /// Plain HTTP on a stream that is [connected](connect) to `host`.
    ///
    /// # Errors
    /// If the process has no file descriptors left.
    pub fn over(stream: TcpStream, host: &str) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let runtime = new_runtime()?;
        let sender =
            runtime.block_on(async { start_http(tokio::net::TcpStream::from_std(stream)?).await })?;
        Ok(Self {
            sender,
            host: host.to_owned(),
            runtime,
        })
    }

    /// Connects to the host of an `http` or `https` URL. The latter trusts the system's roots, and goes through `proxy`.
    /// Each of the caller's `failed_attempts` makes this begin with the host's next address, since the failure may have come
    /// only in the TLS handshake.
    ///
    /// # Errors
    /// If connecting or the TLS handshake fails, or takes longer than `timeout`.
    pub fn to_url(
        url: &Uri,
        proxy: Option<&Proxy>,
        timeout: Duration,
        failed_attempts: usize,
    ) -> io::Result<Self> {
        let authority = url.authority().ok_or(ErrorKind::InvalidInput)?;
        let host = authority.host().trim_matches(['[', ']']);

        let runtime = new_runtime()?;
        let sender = wait(&runtime, timeout, async {
            if url.scheme_str() != Some("https") {
                return start_http(connect_directly(url, failed_attempts).await?).await;
            }

            let tunnel = match proxy {
                Some(proxy) => proxy.tunnel(host, url.port_u16().unwrap_or(443)).await,
                None => None,
            };
            let stream = match tunnel {
                Some(tunnel) => tunnel?,
                None => connect_directly(url, failed_attempts).await?,
            };

            let tls = TlsConnector::from(Tls::system().map_err(io::Error::other)?.config());
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            start_http(tls.connect(name, stream).await?).await
        })?;
        Ok(Self {
            sender,
            host: host_header(url),
            runtime,
        })
    }

    /// Sends the request, and waits for the head of the response.
    ///
    /// # Errors
    /// See [the module](self). The kind is `InvalidInput` if HTTP cannot carry the request's target or a header.
    pub fn send(mut self, request: Request) -> io::Result<Response> {
        let Request { head, body, timeout } = request;
        let request = head.header("host", &self.host).body(Full::new(body));
        let request = request.map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))?;

        let response = self.sender.send_request(request);
        let response = wait(&self.runtime, timeout, async {
            response.await.map_err(to_io_error)
        })?;
        let (head, body) = response.into_parts();
        Ok(Response {
            head,
            body,
            unread: Bytes::new(),
            timeout,
            connection: self,
        })
    }
}

/// A response whose body is still to be [read](Read). The body may have any length, and arrives only as fast as it is
/// read.
pub struct Response {
    head: response::Parts,
    body: Incoming,
    /// The rest of the piece of the body that came last.
    unread: Bytes,
    /// How long to wait for each piece.
    timeout: Duration,
    connection: Connection,
}

impl Response {
    /// The HTTP status.
    pub fn status(&self) -> StatusCode {
        self.head.status
    }

    /// The value of a header. `None` if it is absent, or is not ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// See [the module](self). The kind is `FileTooLarge` if the body is longer than `bytes_max`.
    pub fn read_answer(&mut self, bytes_max: u64) -> io::Result<Answer> {
        let status = self.status().as_u16();
        let mut body = Vec::new();
        self.take(bytes_max + 1).read_to_end(&mut body)?;

        if body.len() as u64 > bytes_max {
            let what = format!(
                "the relay's response exceeds {} MiB: ask its private listener with an HTTP client",
                bytes_max >> 20
            );
            return Err(io::Error::new(ErrorKind::FileTooLarge, what));
        }
        Ok(Answer {
            status,
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }

    /// The connection, for a further request. Call it once the body has been read. `None` if the other side has closed it.
    pub fn into_connection(self) -> Option<Connection> {
        let mut connection = self.connection;
        let ready = async { connection.sender.ready().await.map_err(to_io_error) };
        wait(&connection.runtime, self.timeout, ready).ok()?;
        Some(connection)
    }
}

impl Read for Response {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let next = async { self.body.frame().await.transpose().map_err(to_io_error) };
            let Some(frame) = wait(&self.connection.runtime, self.timeout, next)? else {
                return Ok(0);
            };
            // A frame without data holds trailers, which a relay does not send.
            self.unread = frame.into_data().unwrap_or_default();
        }

        let length = buffer.len().min(self.unread.len());
        buffer[..length].copy_from_slice(&self.unread.split_to(length));
        Ok(length)
    }
}

/// The `Host` header for a URL. It leaves out the scheme's default port, since a proxy may compare it with a bare name.
fn host_header(url: &Uri) -> String {
    let host = url.host().unwrap_or_default();
    let default_port = if url.scheme_str() == Some("https") {
        443
    } else {
        80
    };
    match url.port_u16() {
        Some(port) if port != default_port => format!("{host}:{port}"),
        _ => host.to_owned(),
    }
}

fn new_runtime() -> io::Result<Runtime> {
    runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs `work` on this thread, for at most `timeout`.
fn wait<T>(runtime: &Runtime, timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let ended = runtime.block_on(async { tokio::time::timeout(timeout, work).await });
    ended.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Starts the task that speaks HTTP on `stream`. It ends with its runtime, and its errors reach the request or the body.
async fn start_http<S>(stream: S) -> io::Result<SendRequest<Full<Bytes>>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(to_io_error)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Opens a TCP connection to the host of `url`. Unlike [`connect`], it tries IPv4 while IPv6 has yet to answer.
async fn connect_directly(url: &Uri, rotation: usize) -> io::Result<tokio::net::TcpStream> {
    let mut connector = HttpConnector::new_with_resolver(BlockingResolver { rotation });
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEP_ALIVE));
    connector.set_connect_timeout(Some(URL_CONNECT_TIMEOUT));

    match connector.call(url.clone()).await {
        Ok(stream) => Ok(stream.into_inner()),
        // The connector's own text says only which step has failed.
        Err(error) => Err(io::Error::other(error.source().unwrap_or(&error).to_string())),
    }
}

/// Resolves names on the calling thread. hyper's resolver starts a thread, and panics if the system refuses that.
#[derive(Clone)]
struct BlockingResolver {
    /// How many of a name's addresses are moved from the front to the end.
    rotation: usize,
}

impl Service<Name> for BlockingResolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = future::Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let rotate = |found| {
            let mut addresses = Vec::from_iter(found);
            let first = self.rotation % addresses.len().max(1);
            addresses.rotate_left(first);
            addresses.into_iter()
        };
        // The connector fills in the port.
        future::ready((name.as_str(), 0).to_socket_addrs().map(rotate))
    }
}

/// Converts hyper's error to one of the kinds that the module describes, or to the system's error behind it.
fn to_io_error(error: hyper::Error) -> io::Error {
    let mut causes = iter::successors(error.source(), |cause| (*cause).source());
    let system_code = causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error());

    if let Some(code) = system_code {
        io::Error::from_raw_os_error(code)
    } else if error.is_parse() {
        not_a_relay()
    } else {
        let what = "the relay went away before it had answered; what was asked for may be half done";
        io::Error::new(ErrorKind::UnexpectedEof, what)
    }
}

fn not_a_relay() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "what answers there is not this relay")
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;
    use std::sync::mpsc;
    use std::thread;

    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";

    /// A stream to a server that reads a request, then writes each text that it is given, and closes with the channel.
    fn server() -> (TcpStream, mpsc::Sender<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = connect(listener.local_addr().unwrap()).unwrap();
        let (sender, texts) = mpsc::channel::<String>();
        thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            for text in texts {
                let _ = client.write_all(text.as_bytes());
            }
        });
        (stream, sender)
    }

    /// Asks a server that writes `response` and closes. A body may have four bytes.
    fn ask_one_that_says(response: &str) -> io::Result<Answer> {
        let (stream, says) = server();
        says.send(response.to_owned()).unwrap();
        drop(says);
        ask(stream, "localhost", Request::new("GET", "/", ""), 4)
    }

    #[test]
    fn an_answer_is_a_status_and_a_body() {
        let answer =
            ask_one_that_says("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\nno").unwrap();
        assert_eq!((answer.status, answer.body.as_str()), (503, "no"));

        let answer = ask_one_that_says(&format!("{CHUNKED}2\r\nfo\r\n2\r\nur\r\n0\r\n\r\n")).unwrap();
        assert_eq!((answer.status, answer.body.as_str()), (200, "four"));
    }

    #[test]
    fn a_response_that_is_foreign_cut_or_too_long_is_no_answer() {
        for (response, kind) in [
            ("SSH-2.0-x\r\n\r\n", ErrorKind::InvalidData),
            ("HTTP/1.1 x\r\n\r\n", ErrorKind::InvalidData),
            ("HTTP/1.0 200 OK\r\n\r\n", ErrorKind::InvalidData),
            ("", ErrorKind::UnexpectedEof),
            ("HTTP/1.1 200 OK\r\n", ErrorKind::UnexpectedEof),
            (
                "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nno",
                ErrorKind::UnexpectedEof,
            ),
            (&format!("{CHUNKED}2\r\nno\r\n"), ErrorKind::UnexpectedEof),
            ("HTTP/1.1 200 OK\r\n\r\nfive!", ErrorKind::FileTooLarge),
        ] {
            assert_eq!(
                ask_one_that_says(response).unwrap_err().kind(),
                kind,
                "{response:?}"
            );
        }
    }

    #[test]
    fn a_body_is_read_as_it_comes_and_each_read_has_a_timeout() {
        let (stream, says) = server();
        says.send(CHUNKED.to_owned()).unwrap();
        let connection = Connection::over(stream, "localhost").unwrap();
        let mut response = connection.send(Request::new("GET", "/", "")).unwrap();

        let mut piece = [0; 2];
        says.send("2\r\nok\r\n".to_owned()).unwrap();
        response.read_exact(&mut piece).unwrap();
        assert_eq!(&piece, b"ok");

        response.timeout = Duration::ZERO;
        assert_eq!(response.read(&mut piece).unwrap_err().kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn the_host_header_has_a_port_only_if_that_is_not_the_default() {
        for (url, host) in [
            ("https://ops.example:443/drover", "ops.example"),
            ("http://ops.example:80", "ops.example"),
            ("https://[::1]:443", "[::1]"),
            ("https://ops.example", "ops.example"),
            ("https://ops.example:80", "ops.example:80"),
            ("http://[::1]:443", "[::1]:443"),
        ] {
            assert_eq!(host_header(&url.parse().unwrap()), host);
        }
    }

    #[test]
    fn a_listener_on_all_addresses_is_asked_at_home() {
        for (bound, asked) in [
            ("0.0.0.0:1", "127.0.0.1:1"),
            ("[::]:1", "[::1]:1"),
            ("192.0.2.1:1", "192.0.2.1:1"),
        ] {
            assert_eq!(reachable(bound.parse().unwrap()), asked.parse().unwrap());
        }
    }
}
