//! HTTP requests with large bodies. The shard that read the request's head gives the connection to a new thread, which
//! uses blocking I/O at a low priority, so a transfer never delays the shard's event loop. The connection stays counted
//! against the limit on unfinished handshakes (its half-open permit), which bounds the number of threads. It closes
//! after one response.
//!
//! The program supplies the [`BulkService`] that answers. [`HttpExchange`] gives it the body, sized or chunked, and sends
//! `100 Continue` at the first read if the client expects it. A request whose body length is ambiguous gets 400. While
//! the relay is busy with messages, [`pacer`] limits the rate of transfers. Beside a call, the [`brake`] keeps a
//! transfer within a [`window`], so that it does not fill the queues on its path.

mod brake;
mod pacer;
mod stream;
mod window;

pub(crate) use pacer::Pacer;

use crate::front_end::accept::{Detached, TakeOver};
use crate::front_end::http;
use crate::metrics::causes::{CauseLog, ConnFacts};
use brake::{Brake, HasMediaAt};
use drover_common::process::threads::Thread;
use drover_engine::Cause;
use drover_engine::core::ConnPhase;
use drover_storage::RealmId;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Write as _};
use std::net::Shutdown;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use stream::Stream;

/// Longest line in a chunked body.
const LINE_BYTES_MAX: u64 = 1024;

/// Serves some paths of the public listener with blocking I/O.
pub trait BulkService: Send + Sync {
    /// Whether this service answers `path`. Called on a shard's thread.
    fn serves(&self, path: &str) -> bool;

    /// Answers one request, on a thread of its own.
    ///
    /// # Errors
    /// If the connection fails.
    fn serve(&self, head: &RequestHead, exchange: &mut HttpExchange) -> io::Result<()>;
}

/// A request line and its headers.
pub struct RequestHead {
    /// The method.
    pub method: String,
    /// Path and query, not decoded.
    pub target: String,
    /// Each header's lower-case name and its value.
    headers: Vec<(String, String)>,
}

impl RequestHead {
    fn new(request: &httparse::Request<'_, '_>) -> Self {
        let header = |h: &httparse::Header<'_>| {
            (
                h.name.to_ascii_lowercase(),
                String::from_utf8_lossy(h.value).into(),
            )
        };
        Self {
            method: request.method.unwrap_or_default().into(),
            target: http::target(request).into(),
            headers: request.headers.iter().map(header).collect(),
        }
    }

    /// The first header with this lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.values(name).next()
    }

    fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.headers
            .iter()
            .filter(move |(key, _)| key == name)
            .map(|(_, value)| value.trim())
    }

    /// How the body is delimited; `None` if the headers are ambiguous.
    fn body(&self) -> Option<Body> {
        let lengths: Vec<_> = self.values("content-length").collect();
        let codings: Vec<_> = self.values("transfer-encoding").collect();
        match (&lengths[..], &codings[..]) {
            ([], []) => Some(Body::Sized(0)),
            ([length], []) if !length.starts_with('+') => length.parse().ok().map(Body::Sized),
            ([], [coding]) if coding.eq_ignore_ascii_case("chunked") => Some(Body::Chunked(0)),
            _ => None,
        }
    }
}

/// How a request's body is delimited, and how far it has been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Body {
    /// The unread bytes of the whole body.
    Sized(u64),
    /// The unread bytes of the current chunk. 0 means that the next chunk's size line has yet to be read.
    Chunked(u64),
}

/// Reads a request's body and writes its response. Reading fails with `UnexpectedEof` if the body is cut short and with
/// `InvalidData` if its chunks are malformed.
pub struct HttpExchange {
    stream: BufReader<Stream>,
    body: Body,
    expects_continue: bool,
    /// Why the service has refused the request, and the workspace that it was for.
    refusal: Option<(Cause, Option<RealmId>)>,
}

impl HttpExchange {
    /// Unread bytes of the body; `None` if it is chunked.
    pub fn body_bytes(&self) -> Option<u64> {
        match self.body {
            Body::Sized(bytes) => Some(bytes),
            Body::Chunked(_) => None,
        }
    }

    /// Whether the rate of transfers is limited at the moment, because the relay is busy with messages.
    pub fn is_paced(&self) -> bool {
        self.stream.get_ref().pacer.is_limiting()
    }

    /// Sends the head of the response. Each line of `headers` ends with CRLF. `Date` is added unless they have it.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn respond(&mut self, status: &str, headers: &str, body_bytes: u64) -> io::Result<()> {
        let head = format!(
            "HTTP/1.1 {status}\r\n{headers}Content-Length: {body_bytes}\r\nConnection: close\r\n\r\n"
        );
        if head.to_ascii_lowercase().contains("\r\ndate:") {
            return self.send(head.as_bytes());
        }
        self.send(&http::dated(head.as_bytes()))
    }

    /// Sends bytes as the response body.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn send(&mut self, body: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(body)
    }

    /// Sends a range of a file as the response body.
    ///
    /// # Errors
    /// If the connection or the file fails.
    pub fn send_file(&mut self, file: &File, range: Range<u64>) -> io::Result<()> {
        self.stream.get_mut().send_file(file, range)
    }

    /// Reads one line of a chunked body, with its line ending. A longer one is cut off at [`LINE_BYTES_MAX`].
    fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stream).take(LINE_BYTES_MAX);
        limited.read_until(b'\n', &mut line)?;
        if line.ends_with(b"\n") || limited.limit() == 0 {
            Ok(line)
        } else {
            Err(ErrorKind::UnexpectedEof.into())
        }
    }

    /// Puts this transfer in a group with all others that are given the same `turn` mutex. While the rate of transfers
    /// is limited, the whole group gets the bandwidth of a single transfer.
    pub fn pace_in(&mut self, turn: Arc<Mutex<()>>) {
        self.stream.get_mut().pacing_turn = turn;
    }

    /// Keeps the rest of this transfer from filling the queues on its path, whenever that would delay a call.
    /// `has_media_at` is given the client's source and the shards' monotonic time in ms, and tells whether it would.
    pub fn keep_queues_short(&mut self, has_media_at: HasMediaAt) {
        let stream = self.stream.get_mut();
        stream.brake = Brake::new(&stream.socket, has_media_at);
    }

    /// A function with which another thread can break the connection. Reads then end, and writes fail.
    pub fn interrupter(&self) -> impl FnOnce() + Send + use<> {
        let socket = Arc::downgrade(&self.stream.get_ref().socket);
        move || {
            if let Some(socket) = socket.upgrade() {
                // This fails only if the connection is broken already.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
    }

    /// Records why the request is refused, and which workspace it was for. Both are reported to the operator when the
    /// exchange ends.
    pub fn refuse(&mut self, cause: Cause, tenant: Option<RealmId>) {
        self.refusal = Some((cause, tenant));
    }
}

impl Read for HttpExchange {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if std::mem::take(&mut self.expects_continue) {
            self.stream
                .get_mut()
                .write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }

        // Between chunks, read the next one's size. A size of 0 ends the body.
        if self.body == Body::Chunked(0) {
            self.body = match httparse::parse_chunk_size(&self.line()?) {
                Ok(httparse::Status::Complete((_, 0))) => Body::Sized(0),
                Ok(httparse::Status::Complete((_, bytes))) => Body::Chunked(bytes),
                _ => return Err(ErrorKind::InvalidData.into()),
            };
        }

        let (Body::Sized(left) | Body::Chunked(left)) = &mut self.body;
        // Read a bounded piece at a time, so that the rate limit can pause between pieces.
        let most = self.stream.get_ref().piece(*left);
        let read = (&mut self.stream).take(most as u64).read(buffer)?;
        // Uploaded bytes count twice against the rate limit, since they occupy the disk as well as the network.
        self.stream.get_ref().pace(2 * read);
        if read == 0 && *left > 0 && !buffer.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        *left -= read as u64;

        // A CRLF follows each chunk's data.
        if self.body == Body::Chunked(0) && self.line()? != b"\r\n" {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(read)
    }
}

/// An HTTP request for a [`BulkService`]. Its head is parsed, and its connection is about to move from the shard to a
/// transfer thread.
pub(crate) struct BulkRequest {
    service: Arc<dyn BulkService>,
    head: RequestHead,
    head_bytes: usize,
}

impl BulkRequest {
    pub(crate) fn new(
        service: Arc<dyn BulkService>,
        request: &httparse::Request<'_, '_>,
        head_bytes: usize,
    ) -> Self {
        Self {
            service,
            head: RequestHead::new(request),
            head_bytes,
        }
    }

    /// Answers the request on the calling thread, reports how it has ended, and closes the connection.
    fn serve(&self, stream: Stream, mut facts: ConnFacts, causes: &CauseLog) -> io::Result<()> {
        let unambiguous_body = self.head.body();
        let mut exchange = HttpExchange {
            stream: BufReader::new(stream),
            body: unambiguous_body.unwrap_or(Body::Sized(0)),
            expects_continue: self
                .head
                .header("expect")
                .is_some_and(|value| value.eq_ignore_ascii_case("100-continue")),
            refusal: None,
        };

        let served = match unambiguous_body {
            Some(_) => self.service.serve(&self.head, &mut exchange),
            None => {
                // The refusal is only recorded for the operator. The client learns of it from the response.
                let tenant = None;
                exchange.refuse(Cause::BodyMalformed, tenant);

                let extra_headers = "";
                let body_bytes = 0;
                exchange.respond("400 Bad Request", extra_headers, body_bytes)
            }
        };

        let cause = match exchange.refusal.take() {
            Some((cause, tenant)) => {
                facts.tenant = tenant;
                cause
            }
            None if served.is_ok() => Cause::RequestServed,
            None => Cause::TransferInterrupted,
        };
        causes.ended(&facts, ConnPhase::Transfer, cause);

        served?;
        exchange.stream.into_inner().close()
    }

    /// Serves the request on a thread of its own. If no thread can be started, the connection is closed.
    pub(crate) fn take_over(self, pacer: Arc<Pacer>) -> TakeOver {
        Box::new(move |mut detached: Detached| {
            let received = detached.received.split_off(self.head_bytes);
            let Detached {
                socket,
                tls,
                half_open,
                facts,
                causes,
                ..
            } = detached;

            let spawned = Thread::for_job("drover-transfer")
                .in_background(true)
                .spawn(move || {
                    // The permit is held until the transfer ends, which bounds the number of these threads.
                    let _permit = half_open;
                    match Stream::new(socket, tls, received, pacer) {
                        Ok(stream) => _ = self.serve(stream, facts, &causes),
                        Err(_) => causes.ended(&facts, ConnPhase::Transfer, Cause::TransferInterrupted),
                    }
                });
            spawned.map(drop)
        })
    }
}
