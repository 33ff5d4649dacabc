//! One HTTP request per connection, written and read without a library, so that tests see the bytes as they are.

use crate::wait::TIMEOUT;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::net::{TcpStream, ToSocketAddrs};

/// The headers that ask for a WebSocket.
pub const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                           Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// The header that presents a token.
pub fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n")
}

/// The bytes of a request. `line` is a method, a target and optionally a version, and each of `headers` ends in CRLF.
/// `Connection: close` and the length of a body are added unless `headers` say otherwise.
pub fn request(host: &str, line: &str, headers: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    let version = if line.contains(" HTTP/") { "" } else { " HTTP/1.1" };
    let (mut head, body) = (
        format!("{line}{version}\r\nHost: {host}\r\n{headers}"),
        body.as_ref(),
    );
    if !headers.contains("Connection:") {
        head += "Connection: close\r\n";
    }
    if !(body.is_empty() || headers.contains("Content-Length:") || headers.contains("Transfer-Encoding:")) {
        head += &format!("Content-Length: {}\r\n", body.len());
    }
    [head.as_bytes(), b"\r\n", body].concat()
}

/// Connects and sends any bytes, without waiting for the answer.
pub fn send_raw(address: impl ToSocketAddrs, bytes: &[u8]) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    // A node of a cluster may hold a request during a failover.
    stream.set_read_timeout(Some(2 * TIMEOUT))?;
    stream.write_all(bytes)?;
    Ok(stream)
}

/// Connects and sends a [`request`], without waiting for the answer.
pub fn send(
    address: impl ToString,
    line: &str,
    headers: &str,
    body: impl AsRef<[u8]>,
) -> io::Result<TcpStream> {
    let address = address.to_string();
    send_raw(&address, &request(&address, line, headers, body))
}

/// Sends a [`request`] and reads its answer.
pub fn ask(address: impl ToString, line: &str, headers: &str, body: impl AsRef<[u8]>) -> io::Result<Answer> {
    Answer::read(send(address, line, headers, body)?)
}

/// A response. Chunks are not decoded: to get a streamed body in one piece, ask with `HTTP/1.0`.
#[derive(Debug)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The status line, the headers and the empty line.
    pub head: String,
    /// The content type, without parameters.
    pub media_type: String,
    /// The body as text.
    pub body: String,
    /// The body as it came.
    pub bytes: Vec<u8>,
}

impl Answer {
    /// Reads until the server closes the connection or has upgraded it.
    pub fn read(stream: impl Read) -> io::Result<Self> {
        let (mut stream, mut head, mut bytes) = (BufReader::new(stream), String::new(), Vec::new());
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let status = head
            .strip_prefix("HTTP/1.")
            .and_then(|rest| rest.get(2..5)?.parse().ok());
        let status = status.ok_or_else(|| io::Error::other(format!("not HTTP: {head}")))?;
        if status != 101 {
            stream.read_to_end(&mut bytes)?;
        }
        let lower = head.to_lowercase();
        let media_type = lower
            .lines()
            .find_map(|line| line.strip_prefix("content-type: ")?.split(';').next());
        Ok(Self {
            status,
            head,
            media_type: media_type.unwrap_or_default().into(),
            body: String::from_utf8_lossy(&bytes).into(),
            bytes,
        })
    }

    /// Like [`Self::read`], from a server that may reset the connection after a refusal, or close it without a TLS alert.
    #[track_caller]
    pub fn read_despite_reset(mut stream: impl Read) -> Self {
        let mut all = Vec::new();
        let _ = stream.read_to_end(&mut all);
        Self::read(&all[..]).expect("a response")
    }

    /// The head and the body.
    pub fn text(self) -> String {
        self.head + &self.body
    }

    /// The body, which must be JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        self.body.parse().expect(&self.body)
    }
}
