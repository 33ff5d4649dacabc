//! The choice between QUIC and WebSocket.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_wire::quic::Features;
use futures_util::future::{Either, select};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{self, protocol::Role};

use crate::error::Error;
use crate::limits::{CONNECT_TIMEOUT, QUIC_HEAD_START};
use crate::quic;
use crate::transport::{self, Endpoint, Socket};

/// How long QUIC may still take once WebSocket has failed. The relay is probably down, which UDP does not report.
const QUIC_GRACE: Duration = Duration::from_secs(2);
/// How much of a refusal's body is kept, and how long it is waited for.
const BODY_BYTES_MAX: usize = 512;
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// What carries a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// WebSocket over TCP, with or without TLS.
    WebSocket,
    /// QUIC.
    Quic,
}

/// Opens connections to one relay and remembers what worked. Clones share that memory.
///
/// `ws://` and `wss://` URLs use WebSocket. `quic://` URLs choose automatically: QUIC gets a 300 ms head start, then
/// `wss` on the same port races it and the loser is closed. After WebSocket has won, both start together until QUIC wins
/// again, so a network that blocks UDP costs the wait only once.
#[derive(Clone, Debug)]
pub struct Dialer {
    endpoint: Endpoint,
    forced: Option<Transport>,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Debug, Default)]
struct Memory {
    chosen: Option<Transport>,
    server_text: Option<String>,
}

/// An open connection, and the QUIC features that were granted if it is QUIC.
pub(crate) type Dialed = (Socket, Option<Features>);

impl Dialer {
    /// A dialer that follows the URL's scheme.
    pub fn new(endpoint: impl Into<Endpoint>) -> Self {
        let endpoint = endpoint.into();
        Self {
            forced: (!endpoint.url.is_quic()).then_some(Transport::WebSocket),
            endpoint,
            memory: Arc::default(),
        }
    }

    /// Uses only this transport. QUIC needs a `quic://` or `wss://` URL.
    #[must_use]
    pub fn force(mut self, transport: Transport) -> Self {
        self.forced = Some(transport);
        self
    }

    /// The transport of the latest connection.
    pub fn transport(&self) -> Option<Transport> {
        self.memory().chosen
    }

    /// How long the next automatic choice waits for QUIC before it tries WebSocket too.
    pub fn head_start(&self) -> Duration {
        match self.transport() {
            Some(Transport::WebSocket) => Duration::ZERO,
            _ => QUIC_HEAD_START,
        }
    }

    /// The start of the response body, if the latest attempt ended in [`Error::Unavailable`]. It may come from a proxy
    /// or a captive portal, so treat it as untrusted. Control characters are replaced by spaces.
    pub fn server_text(&self) -> Option<String> {
        self.memory().server_text.clone()
    }

    /// A copy with a memory of its own.
    pub(crate) fn detached(self) -> Self {
        Self {
            memory: Arc::default(),
            ..self
        }
    }

    /// Connects, requesting `features` if the transport is QUIC.
    pub(crate) async fn dial(&self, features: Features) -> Result<Dialed, Error> {
        self.memory().server_text = None;
        let dialed = timeout(CONNECT_TIMEOUT, Box::pin(self.choose(features)))
            .await
            .map_err(|_| Error::Timeout)??;
        let chosen = Some(dialed.1.map_or(Transport::WebSocket, |_| Transport::Quic));
        *self.memory() = Memory {
            chosen,
            server_text: None,
        };
        Ok(dialed)
    }

    async fn choose(&self, features: Features) -> Result<Dialed, Error> {
        let (mut quic, websocket) = (pin!(quic::open(&self.endpoint, features)), pin!(self.websocket()));
        match self.forced {
            Some(Transport::Quic) => return quic.await,
            Some(Transport::WebSocket) => return websocket.await,
            None => {}
        }
        let first = match timeout(self.head_start(), &mut quic).await {
            Ok(result) => Either::Left((result, websocket)),
            Err(_) => select(quic, websocket).await,
        };
        match first {
            Either::Left((Ok(dialed), _)) | Either::Right((Ok(dialed), _)) => Ok(dialed),
            Either::Left((Err(full @ Error::Unavailable { .. }), _)) => Err(full),
            Either::Left((Err(_), websocket)) => websocket.await,
            Either::Right((Err(error), quic)) => timeout(QUIC_GRACE, quic).await.unwrap_or(Err(error)),
        }
    }

    /// The handshake only borrows the stream, so that a refusal's body can be read afterwards. No message is lost with
    /// the handshake's buffer, because a Weald relay never speaks first.
    async fn websocket(&self) -> Result<Dialed, Error> {
        let mut stream = transport::connect(&self.endpoint).await?;
        let upgrade = tokio_tungstenite::client_async(self.endpoint.url.websocket(), &mut stream);
        let Err(error) = upgrade.await.map(drop) else {
            let socket =
                WebSocketStream::from_raw_socket(stream, Role::Client, Some(transport::limits())).await;
            return Ok((Box::new(socket), None));
        };
        if let tungstenite::Error::Http(response) = &error {
            let mut body = response.body().clone().unwrap_or_default();
            let length = response
                .headers()
                .get("content-length")
                .and_then(|value| value.to_str().ok()?.parse().ok());
            let length = length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX);
            let mut rest = stream.take(length.saturating_sub(body.len()) as u64);
            let _ = timeout(BODY_TIMEOUT, rest.read_to_end(&mut body)).await;
            body.truncate(length);
            let text = String::from_utf8_lossy(&body)
                .trim()
                .replace(char::is_control, " ");
            self.memory().server_text = Some(text).filter(|text| !text.is_empty());
        }
        Err(transport::upgrade_error(&self.endpoint, error))
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
