//! From an address to an open stream, and the limits of a WebSocket on it.

use drover_wire::quic::Features;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Sink, Stream};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{self, Message};

use crate::error::Error;
use crate::limits::{MESSAGE_BYTES_MAX, WRITE_BUFFER_BYTES_MAX};
use crate::net::dial;
use crate::net::proxy::Proxy;
use crate::net::slow_link::LastRead;
use crate::net::tls::Tls;
use crate::net::url::RelayUrl;

/// A relay's address and how its certificate is verified.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The address.
    pub url: RelayUrl,
    /// How the certificate is verified for `wss` and `quic`; `None` means [`Tls::system`].
    pub tls: Option<Tls>,
}

impl From<RelayUrl> for Endpoint {
    fn from(url: RelayUrl) -> Self {
        Self { url, tls: None }
    }
}

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// Messages in both directions, over WebSocket or QUIC.
pub(crate) trait Messages:
    Stream<Item = Result<Message, tungstenite::Error>> + Sink<Message, Error = tungstenite::Error> + Unpin + Send
{
    fn last_read(&self) -> LastRead;
}

pub(crate) type Socket = Box<dyn Messages>;

/// An open connection.
pub(crate) struct Dialed {
    pub(crate) socket: Socket,
    /// The features that the relay granted, if the transport is QUIC.
    pub(crate) quic_features: Option<Features>,
    /// Is notified when the connection could not follow a change of network. A WebSocket can never follow one.
    pub(crate) stranded: watch::Receiver<()>,
}

impl Endpoint {
    pub(crate) fn tls_config(&self) -> Result<Arc<rustls::ClientConfig>, Error> {
        match &self.tls {
            Some(tls) => Ok(tls.config()),
            None => Ok(Tls::system()?.config()),
        }
    }
}

/// Opens a TCP connection, with TLS if the URL asks for it. Only TLS connections go through the proxy in `HTTPS_PROXY`.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Box<dyn Duplex>, Error> {
    let url = &endpoint.url;
    let tunnel = match Proxy::from_variables(|name| std::env::var(name).ok()) {
        Ok(Some(proxy)) if url.is_tls() => proxy.tunnel(url.host(), url.port()).await,
        _ => None,
    };
    let tcp = match tunnel {
        Some(tunnel) => tunnel?,
        None => dial::tcp(url.host(), url.port()).await?,
    };
    if !url.is_tls() {
        return Ok(Box::new(tcp));
    }

    let name = ServerName::try_from(url.host().to_owned())
        .map_err(|_| Error::Tls("host is no valid server name".into()))?;
    let connector = tokio_rustls::TlsConnector::from(endpoint.tls_config()?);
    Ok(Box::new(connector.connect(name, tcp).await.map_err(tls_or_io)?))
}

/// The size limits of a WebSocket.
pub(crate) fn limits() -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_write_buffer_size(WRITE_BUFFER_BYTES_MAX)
}

/// Makes an [`Error::Tls`] from the error text of rustls, with advice if the certificate is not trusted. It takes text
/// because that is all that QUIC reports of a TLS failure.
pub(crate) fn tls_error(reason: String) -> Error {
    let cause = if reason.contains("CaUsedAsEndEntity") {
        "self-signed, CaUsedAsEndEntity"
    } else if reason.contains("UnknownIssuer") {
        "UnknownIssuer"
    } else {
        return Error::Tls(reason);
    };
    Error::Tls(format!(
        "the server's certificate is not trusted ({cause}): name it or its authority with --ca FILE, or for a gateway \
         in DROVER_FEDERATION_CA_FILE. Any other program that uses this library can name it in SSL_CERT_FILE"
    ))
}

/// Separates TLS failures from network failures.
fn tls_or_io(error: std::io::Error) -> Error {
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(inner) => tls_error(inner.to_string()),
        None => error.into(),
    }
}

/// Returns a WebSocket message's frame bytes, `None` for a control message, or an error if the connection ended.
pub(crate) fn payload(message: Option<Result<Message, tungstenite::Error>>) -> Result<Option<Bytes>, Error> {
    match message {
        None => Err(Error::Closed { code: None }),
        Some(Err(error)) => Err(error.into()),
        Some(Ok(Message::Binary(bytes))) => Ok(Some(bytes)),
        Some(Ok(Message::Close(frame))) => Err(Error::Closed {
            code: frame.map(|frame| frame.code.into()),
        }),
        Some(Ok(Message::Text(_))) => Err(Error::Protocol("text message")),
        Some(Ok(_)) => Ok(None),
    }
}
