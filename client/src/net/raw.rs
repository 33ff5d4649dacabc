//! A connection without protocol logic, for tools that send arbitrary bytes and inspect the replies.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use drover_wire::quic::Features;
use futures_util::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::{self, Message};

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
pub struct RawConnection {
    socket: Socket,
    /// Whether the socket may hold a message that it has not written yet.
    needs_flush: bool,
}

impl RawConnection {
    /// Connects and upgrades. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// No connection, a certificate that is not accepted, or a refused upgrade.
    pub async fn open(endpoint: &Endpoint) -> Result<Self, Error> {
        Self::open_explained(endpoint).await.map_err(|(error, _)| error)
    }

    /// Like [`RawConnection::open`], but a failure comes with a text for people to read.
    /// Cancel-safe: the unfinished connection is closed.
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
            Ok(dialed) => Ok(Self {
                socket: dialed.socket,
                needs_flush: false,
            }),
            Err(error) => Err((error.clone(), dialer.explain(&error))),
        }
    }

    /// Sends one message. A connection that the relay has closed is not an error here: [`receive`](Self::receive) reports
    /// it after any remaining messages. Cancel-safe: the message is sent whole or not at all.
    ///
    /// # Errors
    /// Only local failures, such as a message larger than the write buffer.
    pub async fn send(&mut self, message: Outgoing) -> Result<(), Error> {
        ignore_end(self.write(message).await)
    }

    /// Sends one message, and fails if the connection has ended.
    pub(crate) async fn write(&mut self, message: Outgoing) -> Result<(), Error> {
        self.feed(message).await?;
        self.socket.flush().await?;
        self.needs_flush = false;
        Ok(())
    }

    /// Hands a message to the socket, which writes it during the next `send` or `receive`. If this is cancelled, the
    /// socket has not taken the message.
    pub(crate) async fn feed(&mut self, message: Outgoing) -> Result<(), Error> {
        let message = match message {
            Outgoing::Binary(bytes) => Message::Binary(bytes),
            Outgoing::Text(text) => Message::Text(text.into()),
            Outgoing::Ping(payload) => Message::Ping(payload),
            Outgoing::Close => Message::Close(None),
        };

        self.needs_flush = true;
        Ok(self.socket.feed(message).await?)
    }

    /// Polls for a message, and meanwhile writes what the socket still holds.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Message, tungstenite::Error>>> {
        // A failure to write is ignored, because reading reports the end after the remaining messages.
        if self.needs_flush && self.socket.poll_flush_unpin(cx).is_ready() {
            self.needs_flush = false;
        }
        self.socket.poll_next_unpin(cx)
    }

    /// Returns the next message. Pings are answered automatically. After a close, every call reports the close.
    /// Cancel-safe.
    ///
    /// # Errors
    /// A breach of the WebSocket protocol by the relay.
    pub async fn receive(&mut self) -> Result<Received, Error> {
        loop {
            let received = match poll_fn(|cx| self.poll_message(cx)).await {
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

/// Ignores that a write has met the end of the connection, for a caller that learns of it by reading.
pub(crate) fn ignore_end(written: Result<(), Error>) -> Result<(), Error> {
    match written {
        Err(Error::Io(_) | Error::Closed { .. }) => Ok(()),
        other => other,
    }
}
