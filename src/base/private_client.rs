//! A minimal client of the private listener, for commands such as `healthcheck`, `status` and `workspace`: one HTTP
//! request per plain TCP connection.

use crate::base::store_id::StoreId;
use crate::config::HostPort;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

/// The timeout for connecting and for sending a request. Most callers also use it as the timeout for the response,
/// since the relay normally needs no longer than one commit to the store.
pub(crate) const STEP: Duration = Duration::from_secs(10);
/// The size limit of a response: one that reaches it is refused. It is enough for a workspace's transparency log of a
/// few hundred thousand entries.
pub(crate) const ANSWER_BYTES_MAX: u64 = 32 << 20;

/// What authorises a request.
pub(crate) struct Credentials {
    /// A token, or the operator key.
    pub(crate) bearer: Option<String>,
    /// The store that the request is meant for.
    pub(crate) store: Option<StoreId>,
}

impl Credentials {
    /// Credentials for a relay on any store.
    pub(crate) fn of(bearer: Option<&str>) -> Self {
        Self {
            bearer: bearer.map(str::to_owned),
            store: None,
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Response {
    /// HTTP status.
    pub(crate) status: u16,
    /// Body.
    pub(crate) body: String,
}

/// A request body and its content type. A string is sent as JSON, and a `Vec<u8>` as a CBOR sequence.
pub(crate) trait Payload: AsRef<[u8]> {
    const TYPE: &'static str = "application/json";
}

impl Payload for str {}
impl Payload for String {}
impl Payload for Vec<u8> {
    const TYPE: &'static str = "application/cbor-seq";
}

/// Sends a request to the private listener, and waits up to `timeout` for each piece of the response.
///
/// # Errors
/// If a step times out, or the response is not HTTP.
pub(crate) fn ask(
    mut stream: TcpStream,
    method: &str,
    path: &str,
    credentials: &Credentials,
    body: &(impl Payload + ?Sized),
    timeout: Duration,
) -> io::Result<Response> {
    stream.set_read_timeout(Some(timeout))?;
    send(
        &mut stream,
        &format!("{method} {path} HTTP/1.1"),
        credentials,
        body,
    )?;
    receive(stream)
}

/// A response whose body is still to be read.
pub(crate) struct Download {
    head: String,
    pub(crate) body: BufReader<TcpStream>,
}

impl Download {
    pub(crate) fn has_header(&self, name: &str) -> bool {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.any(|(found, _)| found.eq_ignore_ascii_case(name))
    }
}

/// Posts a request whose response may have any length, and reads that response's head. Returns `None` unless the
/// response has status 200 and this `content_type`. The body ends with the connection, so it has to mark its own end.
///
/// # Errors
/// If a step times out.
pub(crate) fn download(
    mut stream: TcpStream,
    path: &str,
    credentials: &Credentials,
    body: &str,
    content_type: &str,
    timeout: Duration,
) -> io::Result<Option<Download>> {
    stream.set_read_timeout(Some(timeout))?;
    // HTTP/1.0 has no chunked encoding.
    send(&mut stream, &format!("POST {path} HTTP/1.0"), credentials, body)?;

    let mut response = BufReader::new(stream);
    let mut head = String::new();
    let mut limited = response.by_ref().take(ANSWER_BYTES_MAX);
    while !head.ends_with("\r\n\r\n") {
        if limited.read_line(&mut head)? == 0 {
            return Ok(None);
        }
    }

    let has_type = head
        .lines()
        .any(|line| line.eq_ignore_ascii_case(&format!("content-type: {content_type}")));
    let is_wanted = head.split(' ').nth(1) == Some("200") && has_type;
    Ok(is_wanted.then_some(Download { head, body: response }))
}

/// Opens the connection for one request, to the first of the listener's addresses that accepts it.
pub(crate) fn connect(listener: &HostPort) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in (listener.host.trim_matches(['[', ']']), listener.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&reachable(address), STEP) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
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

fn send<P: Payload + ?Sized>(
    stream: &mut TcpStream,
    request_line: &str,
    credentials: &Credentials,
    body: &P,
) -> io::Result<()> {
    stream.set_write_timeout(Some(STEP))?;

    let mut authorization = String::new();
    if let Some(token) = &credentials.bearer {
        authorization += &format!("Authorization: Bearer {token}\r\n");
    }
    if let Some(store) = &credentials.store {
        authorization += &store.header_lines();
    }
    let head = format!(
        "{request_line}\r\nHost: localhost\r\nConnection: close\r\n{authorization}\
         Content-Type: {}\r\nContent-Length: {}\r\n\r\n",
        P::TYPE,
        body.as_ref().len()
    );
    stream.write_all(&[head.as_bytes(), body.as_ref()].concat())
}

/// Reads a response until the relay closes the connection.
fn receive(stream: TcpStream) -> io::Result<Response> {
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
    if answer.len() as u64 == ANSWER_BYTES_MAX {
        let what = "the relay's response exceeds 32 MiB: ask its private listener with an HTTP client";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    if answer.is_empty() {
        let what = "the relay went away before it had answered; what was asked for may be half done";
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, what));
    }

    parse(&answer)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "what answers there is not this relay"))
}

/// Parses a response. Our listener sends a text without chunked encoding, and closes the connection after the body.
fn parse(answer: &str) -> Option<Response> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    Some(Response {
        status,
        body: body.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_status_and_a_body() {
        let answer = parse("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\nno").unwrap();
        assert_eq!((answer.status, answer.body.as_str()), (503, "no"));
        for wrong in [
            "",
            "SSH-2.0-x\r\n\r\n",
            "HTTP/1.1 x\r\n\r\n",
            "HTTP/1.1 200 OK\r\n",
        ] {
            assert!(parse(wrong).is_none(), "{wrong:?}");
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
