//! The WebSocket upgrade, and what a server says when it refuses one.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio_tungstenite::WebSocketStream;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::error::ProtocolError::{HandshakeIncomplete, HttparseError};
use tokio_tungstenite::tungstenite::handshake::client::Response;
use tokio_tungstenite::tungstenite::{self, protocol::WebSocketConfig};

use crate::error::Error;
use crate::net::slow_link::LastRead;
use crate::net::transport::{self, Duplex, Endpoint, Messages};

pub(crate) type WebSocket = WebSocketStream<LentStream>;

impl Messages for WebSocket {
    fn last_read(&self) -> LastRead {
        self.get_ref().last_read.clone()
    }
}

/// The most bytes that are kept of the body of an HTTP error response.
pub(crate) const BODY_BYTES_MAX: usize = 512;
/// How long to wait for the body of an HTTP error response.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// Connects and upgrades. A refusal with any HTTP status becomes [`Error::Unavailable`], which has no field for its
/// text, so that is left in `server_text`.
pub(crate) async fn open(
    endpoint: &Endpoint,
    request: impl IntoClientRequest + Unpin,
    config: WebSocketConfig,
    server_text: &mut Option<String>,
) -> Result<WebSocket, Error> {
    let (owner, returned) = oneshot::channel();
    let stream = LentStream {
        stream: transport::connect(endpoint).await?,
        owner: Some(owner),
        has_read: false,
        last_read: LastRead::new(),
    };

    let error = match tokio_tungstenite::client_async_with_config(request, stream, Some(config)).await {
        Ok((socket, _)) => return Ok(socket),
        Err(error) => error,
    };

    // The failed handshake has dropped the `LentStream`, whose `Drop` sends the inner stream to `returned`. So the rest
    // of the response can still be read.
    match (&error, returned.await) {
        (tungstenite::Error::Http(response), Ok(stream)) => *server_text = text(response, stream).await,
        // A TLS listener answers a plain request with nothing, or with bytes that are not HTTP.
        (tungstenite::Error::Protocol(HandshakeIncomplete | HttparseError(_)), _)
            if !endpoint.url.is_tls() =>
        {
            let hint = io::Error::other("no HTTP response; if the server uses TLS, connect with wss://");
            return Err(Error::WebSocket(tungstenite::Error::from(hint).into()));
        }
        _ => {}
    }
    Err(error.into())
}

/// The text of an error, followed by what the server said about it.
pub(crate) fn explain(error: impl std::fmt::Display, server_text: Option<String>) -> String {
    server_text.map_or_else(|| error.to_string(), |text| format!("{error}: {text}"))
}

/// Reads the start of a refusal's body, and returns it as one line.
async fn text(response: &Response, stream: Box<dyn Duplex>) -> Option<String> {
    let mut body = response.body().clone().unwrap_or_default();
    let length = response
        .headers()
        .get("content-length")
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let length = length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX);

    let mut rest = stream.take(length.saturating_sub(body.len()) as u64);
    let _ = tokio::time::timeout(BODY_TIMEOUT, rest.read_to_end(&mut body)).await;
    body.truncate(length);

    // In a chunked body, a line that is a hexadecimal number gives the size of a chunk.
    let is_chunked = response.headers().contains_key("transfer-encoding");
    let body = String::from_utf8_lossy(&body);
    let lines: Vec<_> = body
        .split("\r\n")
        .filter(|line| !is_chunked || usize::from_str_radix(line, 16).is_err())
        .collect();
    one_line(&lines.join(" "))
}

/// A server's text without control characters; `None` if it is blank.
pub(crate) fn one_line(text: &str) -> Option<String> {
    Some(text.trim().replace(char::is_control, " ")).filter(|text| !text.is_empty())
}

/// A stream that sends its inner stream back through `owner` when it is dropped. A failed WebSocket handshake drops its
/// stream, and this lets the caller still read the body of the error response.
pub(crate) struct LentStream {
    stream: Box<dyn Duplex>,
    owner: Option<oneshot::Sender<Box<dyn Duplex>>>,
    has_read: bool,
    pub(crate) last_read: LastRead,
}

impl Drop for LentStream {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            let _ = owner.send(std::mem::replace(&mut self.stream, Box::new(tokio::io::empty())));
        }
    }
}

impl AsyncRead for LentStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.last_read.note(buffer.filled().len());

        // Captive portals answer in HTTP/1.0, and the handshake would then report only the wrong version. Rewriting it
        // to 1.1 lets the handshake report the response's status.
        let is_first_read = !self.has_read;
        self.has_read = true;
        if is_first_read && buffer.filled().starts_with(b"HTTP/1.0") {
            let minor_version_at = "HTTP/1.".len();
            buffer.filled_mut()[minor_version_at] = b'1';
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LentStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
