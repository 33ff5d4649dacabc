//! A connection to a hub, frame by frame, over WebSocket or QUIC.

use super::Options;
use crate::net::upgrade::WebSocket;
use crate::{Endpoint, Error, RelayUrl};
use bytes::{Buf, Bytes, BytesMut};
use drover_wire::federation::{ALPN, FRAME_BYTES_MAX, PATH, SUBPROTOCOL};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use quinn::ConnectionError;
use std::net::IpAddr;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

/// The largest frame that is read from the hub. It exceeds the protocol's limit, because a `deliver` frame is slightly
/// longer than the `submit` frame that brought its envelope. The hub may also have accepted that envelope under a
/// higher limit than its current one.
const RECEIVE_BYTES_MAX: usize = FRAME_BYTES_MAX + 4096;

pub(super) struct Address {
    url: RelayUrl,
    quic: bool,
}

impl Address {
    pub(super) fn parse(text: &str, allow_insecure: bool) -> Result<Self, Error> {
        let Some((scheme @ ("ws" | "wss" | "quic"), rest)) = text.trim_end_matches('/').split_once("://")
        else {
            return Err(Error::Invalid("it must start with wss://, quic:// or ws://"));
        };

        let quic = scheme == "quic";
        let path = if rest.contains('/') { "" } else { PATH };
        let url: RelayUrl = format!("{}://{rest}{path}", if quic { "wss" } else { scheme }).parse()?;

        let loopback =
            url.host() == "localhost" || url.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if !(url.is_tls() || loopback || allow_insecure) {
            return Err(Error::Invalid("ws:// beyond loopback needs allow_insecure"));
        }
        Ok(Self { url, quic })
    }
}

pub(super) enum Reader {
    WebSocket(SplitStream<WebSocket>),
    Quic {
        stream: quinn::RecvStream,
        connection: quinn::Connection,
        /// The bytes that have been read and not yet returned as a frame.
        input: BytesMut,
    },
}

pub(super) enum Writer {
    WebSocket(SplitSink<WebSocket, Message>),
    Quic {
        stream: quinn::SendStream,
        connection: quinn::Connection,
        /// The bytes that a cancelled call has left unwritten.
        output: BytesMut,
    },
}

/// A connection to a hub. It only carries frames, and leaves the protocol to the caller, starting with the
/// handshake, in which the hub sends the first frame.
pub struct Link {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

impl Link {
    /// Checks the form of a hub's URL.
    ///
    /// # Errors
    /// [`Error::Invalid`] if [`Link::connect`] would refuse the URL whatever the options.
    pub fn check_url(url: &str) -> Result<(), Error> {
        Address::parse(url, true).map(drop)
    }

    /// Connects to `wss://host[:port][/path]`, `quic://host:port` or `ws://…`.
    /// Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// If the URL is unusable, or the hub is not reached within [`Options::hello_timeout`].
    pub async fn connect(url: &str, options: &Options) -> Result<Self, Error> {
        Self::dial(url, options, &mut None).await
    }

    pub(super) async fn dial(
        url: &str,
        options: &Options,
        server_text: &mut Option<String>,
    ) -> Result<Self, Error> {
        let Address { url, quic } = Address::parse(url, options.allow_insecure)?;
        let endpoint = Endpoint {
            url,
            tls: options.tls.clone(),
        };

        let open = async {
            if quic {
                Self::quic(&endpoint).await
            } else {
                Self::websocket(&endpoint, server_text).await
            }
        };
        tokio::time::timeout(options.hello_timeout, open)
            .await
            .map_err(|_| Error::Timeout)?
    }

    async fn websocket(endpoint: &Endpoint, server_text: &mut Option<String>) -> Result<Self, Error> {
        let uri = endpoint
            .url
            .websocket()
            .parse()
            .map_err(|_| Error::Invalid("the hub's URL"))?;
        let request = ClientRequestBuilder::new(uri).with_sub_protocol(SUBPROTOCOL);
        let limit = Some(RECEIVE_BYTES_MAX);
        let config = WebSocketConfig::default()
            .max_message_size(limit)
            .max_frame_size(limit);

        let (writer, reader) = crate::net::upgrade::open(endpoint, request, config, server_text)
            .await?
            .split();
        Ok(Self {
            reader: Reader::WebSocket(reader),
            writer: Writer::WebSocket(writer),
        })
    }

    async fn quic(endpoint: &Endpoint) -> Result<Self, Error> {
        let connection = crate::net::quic::connect(endpoint, ALPN).await?;
        let (writer, reader) = connection.open_bi().await.map_err(std::io::Error::from)?;
        let mut link = Self {
            reader: Reader::Quic {
                stream: reader,
                connection: connection.clone(),
                input: BytesMut::new(),
            },
            writer: Writer::Quic {
                stream: writer,
                connection,
                output: BytesMut::new(),
            },
        };
        // A QUIC server learns of a stream only when something is written to it, so an empty frame is sent to let the
        // hub begin the handshake.
        link.send(vec![String::new()]).await?;
        Ok(link)
    }

    /// Sends frames in one write.
    /// Cancel-safe: each frame is sent whole or not at all, at the latest with the next call.
    ///
    /// # Errors
    /// If the connection has ended.
    pub async fn send(&mut self, frames: Vec<String>) -> Result<(), Error> {
        self.writer.send(frames).await
    }

    /// The next frame. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Closed`] with the hub's close code, or a network error.
    pub async fn receive(&mut self) -> Result<Bytes, Error> {
        self.reader.receive(&mut None).await
    }

    /// Closes with a code, after what was sent. Not cancel-safe: the last frames and the code may be lost.
    pub async fn close(self, code: u16) {
        match self.writer {
            Writer::WebSocket(mut sink) => {
                _ = sink
                    .send(Message::Close(Some(CloseFrame {
                        code: code.into(),
                        reason: "".into(),
                    })))
                    .await;
            }
            Writer::Quic {
                mut stream,
                connection,
                output,
            } => {
                _ = stream.write_all(&output).await;
                _ = stream.finish();
                _ = stream.stopped().await;
                connection.close(code.into(), b"");
            }
        }
    }
}

impl Reader {
    /// Reads the next frame. If the hub closes the WebSocket with a reason, that is left in `server_text`.
    pub(super) async fn receive(&mut self, server_text: &mut Option<String>) -> Result<Bytes, Error> {
        match self {
            Self::WebSocket(stream) => loop {
                match stream.next().await.ok_or(Error::Closed { code: None })?? {
                    Message::Text(text) => return Ok(text.into()),
                    Message::Binary(_) => return Err(Error::Protocol("binary message")),
                    Message::Close(frame) => {
                        *server_text = frame
                            .as_ref()
                            .and_then(|frame| crate::net::upgrade::one_line(&frame.reason));
                        return Err(Error::Closed {
                            code: frame.map(|frame| frame.code.into()),
                        });
                    }
                    _ => {}
                }
            },
            Self::Quic {
                stream,
                connection,
                input,
            } => {
                loop {
                    if let Some(frame) = take_frame(input)? {
                        return Ok(frame);
                    }
                    let Ok(Some(chunk)) = stream.read_chunk(usize::MAX, true).await else {
                        break;
                    };
                    input.extend_from_slice(&chunk.bytes);
                }

                // The stream has ended. The hub's close code arrives only afterwards, with the close of the connection.
                Err(match connection.closed().await {
                    ConnectionError::ApplicationClosed(close) => Error::Closed {
                        code: close.error_code.into_inner().try_into().ok(),
                    },
                    error => std::io::Error::from(error).into(),
                })
            }
        }
    }
}

/// Removes the first frame from the bytes of a QUIC stream, if all of it has arrived.
fn take_frame(input: &mut BytesMut) -> Result<Option<Bytes>, Error> {
    let Some((prefix, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*prefix) as usize;
    if length > RECEIVE_BYTES_MAX {
        return Err(Error::Protocol("oversized frame"));
    }
    if rest.len() < length {
        return Ok(None);
    }

    input.advance(size_of::<u32>());
    Ok(Some(input.split_to(length).freeze()))
}

impl Writer {
    pub(super) async fn send(&mut self, frames: Vec<String>) -> Result<(), Error> {
        match self {
            Self::WebSocket(sink) => {
                for frame in frames {
                    sink.feed(Message::text(frame)).await?;
                }
                Ok(sink.flush().await?)
            }
            Self::Quic { stream, output, .. } => {
                for frame in frames {
                    output.extend_from_slice(&(frame.len() as u32).to_be_bytes());
                    output.extend_from_slice(frame.as_bytes());
                }

                while !output.is_empty() {
                    let written = stream.write(output).await.map_err(std::io::Error::from)?;
                    output.advance(written);
                }
                // An idle link keeps no buffer of the size of its largest write.
                *output = BytesMut::new();
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_websocket_needs_loopback_or_permission() {
        for (url, usable) in [
            ("ws://[::1]:1", true),
            ("ws://localhost", true),
            ("quic://hub.example:1", true),
            ("ws://hub.example", false),
        ] {
            assert_eq!(Address::parse(url, false).is_ok(), usable, "{url}");
            assert!(Address::parse(url, true).is_ok_and(|address| address.url.to_string().ends_with(PATH)));
        }
    }
}
