//! A connection without protocol logic, for tools that send arbitrary bytes and inspect the replies.

use bytes::Bytes;
use drover_wire::quic::Features;
use futures_util::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;

use crate::error::Error;
use crate::net::dialer::{Dialer, Transport};
use crate::net::transport::{Endpoint, Socket};

/// A message to send unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outgoing {
    /// A binary message, which need not be a valid frame.
    Binary(Bytes),
    /// A text message, which is never a valid frame.
    Text(String),
    /// A WebSocket ping.
    Ping(Bytes),
    /// The closing handshake, without a status.
    Close,
}

/// What the relay sent, or that it ended the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// A binary message.
    Binary(Bytes),
    /// A text message; a relay sends none.
    Text,
    /// The answer to a ping.
    Pong(Bytes),
    /// The connection ended. Holds the status of the close frame, if there was one.
    Closed(Option<u16>),
}

/// A connection that carries arbitrary messages, without authentication or other protocol logic. With a `quic://` URL
/// it uses only the QUIC control stream, and never falls back to WebSocket.
pub struct RawConnection(Socket);

impl RawConnection {
    /// Connects and upgrades.
    ///
    /// # Errors
    /// No connection, a certificate that is not accepted, or a refused upgrade.
    pub async fn open(endpoint: &Endpoint) -> Result<Self, Error> {
        Self::open_explained(endpoint).await.map_err(|(error, _)| error)
    }

    /// Like [`RawConnection::open`], but a failure comes with a text for people to read.
    ///
    /// # Errors
    /// The error, and [`Dialer::explain`] of it.
    pub async fn open_explained(endpoint: &Endpoint) -> Result<Self, (Error, String)> {
        let transport = if endpoint.url.is_quic() {
            Transport::Quic
        } else {
            Transport::WebSocket
        };
        let dialer = Dialer::new(endpoint.clone()).force(transport);

        match dialer.dial(Features::NONE).await {
            Ok(dialed) => Ok(Self(dialed.socket)),
            Err(error) => Err((error.clone(), dialer.explain(&error))),
        }
    }

    /// Sends one message. A connection that the relay has closed is not an error here: [`receive`](Self::receive) reports
    /// it after any remaining messages.
    ///
    /// # Errors
    /// Only local failures, such as a message larger than the write buffer.
    pub async fn send(&mut self, message: Outgoing) -> Result<(), Error> {
        let message = match message {
            Outgoing::Binary(bytes) => Message::Binary(bytes),
            Outgoing::Text(text) => Message::Text(text.into()),
            Outgoing::Ping(payload) => Message::Ping(payload),
            Outgoing::Close => Message::Close(None),
        };

        match self.0.send(message).await.map_err(Error::from) {
            Err(Error::Io(_) | Error::Closed { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the next message. Pings are answered automatically. After a close, every call reports the close.
    ///
    /// # Errors
    /// A breach of the WebSocket protocol by the relay.
    pub async fn receive(&mut self) -> Result<Received, Error> {
        loop {
            let received = match self.0.next().await {
                Some(Ok(Message::Binary(bytes))) => Received::Binary(bytes),
                Some(Ok(Message::Text(_))) => Received::Text,
                Some(Ok(Message::Pong(payload))) => Received::Pong(payload),
                Some(Ok(Message::Ping(_) | Message::Frame(_))) => continue,
                Some(Ok(Message::Close(frame))) => Received::Closed(frame.map(|frame| frame.code.into())),
                None => Received::Closed(None),
                Some(Err(error)) => match Error::from(error) {
                    Error::Io(_) | Error::Closed { .. } => Received::Closed(None),
                    error => return Err(error),
                },
            };
            return Ok(received);
        }
    }
}
