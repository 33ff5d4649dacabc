//! HTTP requests to the signed upload or download URL of a media object. Each request uses a new connection.

use super::{NOT_THE_STORE, ServerText, Transfer, file_error};
use crate::error::Error;
use crate::limits::CONNECT_TIMEOUT;
use crate::net::transport::{self, Endpoint};
use crate::net::upgrade;
use bytes::{Bytes, BytesMut};
use futures_util::{TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::http::request::Builder;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use std::io::{self, ErrorKind, SeekFrom};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A connection that transfers no data for this long counts as broken.
const STALL: Duration = Duration::from_secs(90);
const CHUNK_BYTES: usize = 256 << 10;
const BAD_URL: Error = Error::Protocol("unusable object URL");

/// A signed URL of an object.
pub(super) struct Target {
    endpoint: Endpoint,
    path: String,
    server_text: ServerText,
}

impl Target {
    pub(super) fn new(url: &str, transfer: &Transfer) -> Result<Self, Error> {
        let uri: Uri = url.parse().map_err(|_| BAD_URL)?;
        let host = uri.authority().ok_or(BAD_URL)?.to_string();

        // `Endpoint` accepts no `http` or `https` URL. It is used here only to connect, so the matching WebSocket
        // scheme serves as well.
        let scheme = match uri.scheme_str() {
            Some("http") => "ws",
            Some("https") => "wss",
            _ => return Err(BAD_URL),
        };

        Ok(Self {
            endpoint: Endpoint {
                url: format!("{scheme}://{host}").parse()?,
                tls: transfer.tls.clone(),
            },
            server_text: transfer.server_text.clone(),
            path: uri.path_and_query().ok_or(BAD_URL)?.to_string(),
        })
    }

    /// Asks, with an empty PUT, how many bytes of this upload the server already has. Only Drover's own URLs, which
    /// carry a `len` parameter, are asked, because another server might store the empty body as the object. For other
    /// URLs the result is 0, as it is for a small upload, which is not worth the round trip.
    pub(super) async fn received(&self, length: u64) -> Result<u64, Error> {
        if length <= CHUNK_BYTES as u64 || !self.path.contains(&format!("&len={length}&")) {
            return Ok(0);
        }

        let request = Request::put(&self.path).header("content-range", format!("bytes */{length}"));
        let reply = self
            .send(request.header("content-length", 0), Empty::new(), &Notify::new())
            .await?;

        let last = reply
            .header("range")
            .and_then(|range| range.strip_prefix("bytes=0-")?.parse::<u64>().ok());
        match reply.status() {
            200 => Ok(if reply.has_tag() { length } else { 0 }),
            308 => Ok(last.filter(|last| *last < length - 1).map_or(0, |last| last + 1)),
            // Time cures these, and starting again would discard the bytes that the server has kept.
            408 | 429 | 499 => Err(self.refusal(reply).await),
            // A firewall may refuse only the header `Content-Range`, so the whole object is worth a try.
            400..500 => Ok(0),
            _ => Err(self.refusal(reply).await),
        }
    }

    /// Uploads `range` of the file, leaving out the first `skip` bytes of that range. `progress` is called with offsets
    /// in the file. Returns whether the answer has an `ETag` header, as an object store's answer does.
    pub(super) async fn put(
        &self,
        file: &Path,
        range: Range<u64>,
        skip: u64,
        progress: impl Fn(u64) + Send + 'static,
    ) -> Result<bool, Error> {
        let length = range.end - range.start;
        let mut offset = range.start + skip;
        let mut file = tokio::fs::File::open(file).await.map_err(file_error)?;
        file.seek(SeekFrom::Start(offset)).await.map_err(file_error)?;

        let chunks = stream::try_unfold(file.take(length - skip), |mut file| async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            match file.read_buf(&mut chunk).await? {
                0 if file.limit() > 0 => Err(io::Error::from(ErrorKind::UnexpectedEof)),
                0 => Ok(None),
                _ => Ok(Some((chunk.freeze(), file))),
            }
        });

        // Each chunk of the body restarts the stall timeout in `send`.
        let advanced = Arc::new(Notify::new());
        let notify = advanced.clone();
        let frames = chunks.map_ok(move |chunk| {
            offset += chunk.len() as u64;
            progress(offset);
            notify.notify_one();
            Frame::data(chunk)
        });

        let mut request = Request::put(&self.path).header("content-length", length - skip);
        if skip > 0 {
            request = request.header("content-range", format!("bytes {skip}-{}/{length}", length - 1));
        }

        let reply = self.send(request, StreamBody::new(frames), &advanced).await?;
        match reply.status() {
            // An object store answers a successful upload without a body, so a success that has one came from something
            // else, such as a proxy. An HTML page of undeclared length shows only by its content type.
            200..300 if reply.is_page() || reply.length() > 0 => Err(self.refusal(reply).await),
            200..300 => Ok(reply.has_tag()),
            _ => Err(self.refusal(reply).await),
        }
    }

    /// Requests the object from offset `from` on.
    pub(super) async fn get(&self, from: u64) -> Result<Reply, Error> {
        let mut request = Request::get(&self.path);
        if from > 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        self.send(request, Empty::new(), &Notify::new()).await
    }

    /// The error for an answer that is not the one wanted. Its text is kept for [`Transfer::server_text`].
    pub(super) async fn refusal(&self, mut reply: Reply) -> Error {
        let body = timeout(upgrade::BODY_TIMEOUT, reply.chunk()).await;
        let body = body.ok().and_then(Result::ok).flatten().unwrap_or_default();
        let text = String::from_utf8_lossy(&body[..body.len().min(upgrade::BODY_BYTES_MAX)]);
        *self.server_text.lock().unwrap_or_else(PoisonError::into_inner) = upgrade::one_line(&text);

        match reply.status() {
            200..300 => NOT_THE_STORE,
            status => Error::Http(status),
        }
    }

    /// Adds the address to a failure to connect, because the relay chose it and the caller has not seen it.
    fn unreachable(&self, error: Error) -> Error {
        let host = self.endpoint.url.host();
        let port = self.endpoint.url.port();
        let context = format!(
            "cannot reach {host} port {port}, where the relay's object URLs lead (check its DROVER_PUBLIC_URL or DROVER_S3_PUBLIC_ENDPOINT)"
        );
        match error {
            Error::Io(cause) => io::Error::new(cause.kind(), format!("{context}: {cause}")).into(),
            Error::Tls(cause) => Error::Tls(format!("{context}: {cause}")),
            other => other,
        }
    }

    /// Sends a request on a new connection and waits for the response. The caller notifies `advanced` whenever the
    /// upload advances, and the wait times out after `STALL` without a notification.
    async fn send<B>(&self, request: Builder, body: B, advanced: &Notify) -> Result<Reply, Error>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        // `Transfer::server_text` describes only the latest request, so the body of an earlier refusal is discarded.
        self.server_text
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();

        let request = request
            .header("host", self.endpoint.url.host_header())
            .body(body)
            .map_err(|_| BAD_URL)?;

        let stream = timeout(CONNECT_TIMEOUT, transport::connect(&self.endpoint))
            .await
            .unwrap_or_else(|_| Err(io::Error::from(ErrorKind::TimedOut).into()))
            .map_err(|error| self.unreachable(error))?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, driver) = handshake.await.map_err(io::Error::other)?;
        // A `JoinSet` aborts its task when it is dropped, which closes the connection.
        let mut connection = JoinSet::new();
        connection.spawn(driver);

        let stalled = async { while timeout(STALL, advanced.notified()).await.is_ok() {} };
        let response = tokio::select! {
            response = sender.send_request(request) => response.map_err(io::Error::other)?,
            () = stalled => return Err(Error::Timeout),
        };
        Ok(Reply {
            response,
            _connection: connection,
        })
    }
}

pub(super) struct Reply {
    response: Response<Incoming>,
    /// Closes the connection when dropped.
    _connection: JoinSet<hyper::Result<()>>,
}

impl Reply {
    pub(super) fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    /// Whether the reply is a web page. An object store never sends one, so it came from something else, such as a proxy.
    pub(super) fn is_page(&self) -> bool {
        self.header("content-type")
            .is_some_and(|kind| kind.starts_with("text/html"))
    }

    /// Whether this 200 response to a download has a body that cannot be the requested object. Two things must hold.
    /// The response has no `ETag` header. And its body is a web page, or is shorter than the `from` bytes that have
    /// already been downloaded.
    pub(super) fn cannot_be_object(&self, from: u64) -> bool {
        let is_too_short = self
            .response
            .size_hint()
            .exact()
            .is_some_and(|length| length < from);
        self.header("etag").is_none() && (self.is_page() || is_too_short)
    }

    /// Whether the reply looks like a store's answer to an upload: it has an entity tag and no body.
    fn has_tag(&self) -> bool {
        self.header("etag").is_some() && self.length() == 0 && !self.is_page()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Bytes of the body that are still to come.
    pub(super) fn length(&self) -> u64 {
        self.response.size_hint().lower()
    }

    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let frame = timeout(STALL, self.response.frame())
            .await
            .map_err(|_| Error::Timeout)?;
        Ok(frame
            .transpose()
            .map_err(io::Error::other)?
            .and_then(|frame| frame.into_data().ok()))
    }
}
