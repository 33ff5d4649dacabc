//! A QUIC connection behind the message interface of a WebSocket (docs/reference/quic.md).
//!
//! Frames from the control stream, the relay's streams and datagrams are merged in order of arrival. MEDIA is sent in
//! datagrams. LIVE is sent on the control stream, because an ERROR is matched to its request only by their order.

mod migration;
mod socket;

use std::collections::HashSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use drover_wire::id::GroupId;
use drover_wire::quic::{self as mapping, CloseCode, Features, StreamHeader, Violation};
use drover_wire::weald::frame::Frame;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{Sink, Stream, StreamExt, TryStreamExt, sink};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, RecvStream, SendStream};
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error as WsError, Message};

use crate::error::Error;
use crate::limits::{CONNECT_GROUPS_MAX, MESSAGE_BYTES_MAX, QUIC_IDLE_TIMEOUT, QUIC_KEEP_ALIVE};
use crate::net::dial;
use crate::net::slow_link::LastRead;
use crate::net::transport::Dialed;
use crate::net::transport::{Endpoint, Messages};

/// The most streams that the relay may have open: one per group, and as many again for MEDIA and for replacing streams
/// that it has reset.
const STREAMS_MAX: u32 = 2 * CONNECT_GROUPS_MAX as u32;
/// The most received but unread bytes on all streams together.
const RECEIVE_WINDOW_BYTES: u32 = 8 << 20;
/// The most bytes of unsent MEDIA. Beyond that the oldest frames are dropped, since late audio is useless.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;
/// How long to wait for the connection's close code after the control stream has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes a QUIC handshake for this ALPN protocol.
pub(crate) async fn connect(endpoint: &Endpoint, alpn: &[u8]) -> Result<quinn::Connection, Error> {
    let (_, connection) = handshake(endpoint, alpn).await?;
    Ok(connection)
}

/// As [`connect`], and also returns the local endpoint, which holds the connection's socket.
async fn handshake(endpoint: &Endpoint, alpn: &[u8]) -> Result<(quinn::Endpoint, quinn::Connection), Error> {
    let url = &endpoint.url;
    if !url.is_tls() {
        return Err(Error::Invalid("QUIC needs a quic:// or wss:// URL"));
    }

    let mut tls = Arc::unwrap_or_clone(endpoint.tls_config()?);
    tls.alpn_protocols = vec![alpn.to_vec()];
    // The TLS session cache is shared with TCP connections, whose session tickets are not valid for QUIC, so resumption
    // is turned off.
    tls.resumption = rustls::client::Resumption::disabled();

    let mut transport = quinn::TransportConfig::default();
    transport
        .keep_alive_interval(Some(QUIC_KEEP_ALIVE))
        .max_idle_timeout(QUIC_IDLE_TIMEOUT.try_into().ok())
        .max_concurrent_bidi_streams(0u8.into())
        .max_concurrent_uni_streams(STREAMS_MAX.into())
        .receive_window(RECEIVE_WINDOW_BYTES.into())
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES);

    let mut config = quinn::ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls).map_err(io::Error::other)?,
    ));
    config.transport_config(Arc::new(transport));

    let config = &config;
    let addresses = dial::resolve(url.host(), url.port()).await?;
    dial::first(addresses, |address| async move {
        let local = socket::endpoint(address)?;
        let connecting = local.connect_with(config.clone(), address, url.host());
        let connection = connecting.map_err(io::Error::other)?.await.map_err(failure)?;
        Ok((local, connection))
    })
    .await
}

/// Connects, opens the control stream, and exchanges the hello in which the client requests optional features and the
/// relay grants some of them. The connection migrates at each of the `network_changes`.
pub(crate) async fn open(
    endpoint: &Endpoint,
    requested: Features,
    network_changes: watch::Receiver<()>,
) -> Result<Dialed, Error> {
    let (local, connection) = handshake(endpoint, mapping::ALPN).await?;
    let (mut send, recv) = connection.open_bi().await.map_err(failure)?;

    let mut hello = Vec::new();
    mapping::put_hello(requested, &mut hello);
    // A write error is ignored, because the read below then fails too and reports the reason.
    let _ = send.write_all(&hello).await;

    let mut control = Reader::new(recv, LastRead::new());
    match control.take(mapping::hello).await {
        Ok(Some(granted)) if requested.contains(granted) => Ok(Dialed {
            stranded: migration::follow(local, connection.clone(), network_changes),
            socket: Box::new(Socket::new(connection, send, control, granted)),
            quic_features: Some(granted),
        }),
        Ok(None) => Err(failure(connection.closed().await)),
        _ => Err(Error::Protocol("invalid QUIC hello")),
    }
}

/// Converts the end of a QUIC connection into the error that the same event causes over WebSocket.
fn failure(error: ConnectionError) -> Error {
    const NORMAL_CLOSURE: u16 = 1000;
    const PROTOCOL_ERROR: u16 = 1002;
    const SERVICE_RESTART: u16 = 1012;

    // A full relay refuses a WebSocket upgrade with this status and `Retry-After`. QUIC's close carries neither, so
    // they are copied here.
    let full = Error::Unavailable {
        status: 503,
        retry_after_s: Some(5),
    };

    match error {
        ConnectionError::ApplicationClosed(close) => match CloseCode::from_code(close.error_code.into()) {
            Some(CloseCode::AtCapacity) => full,
            Some(CloseCode::Draining) => Error::Closed {
                code: Some(SERVICE_RESTART),
            },
            Some(CloseCode::Protocol) => Error::Closed {
                code: Some(PROTOCOL_ERROR),
            },
            Some(CloseCode::Bye) => Error::Closed {
                code: Some(NORMAL_CLOSURE),
            },
            // The relay ends the WebSocket of an evicted device without a close code.
            Some(CloseCode::Evicted) | None => Error::Closed { code: None },
        },
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            full
        }
        // TLS alerts are the transport errors 0x100 to 0x1ff.
        ConnectionError::TransportError(error) if u64::from(error.code) >> 8 == 1 => {
            crate::net::transport::tls_error(error.reason)
        }
        error => io::Error::from(error).into(),
    }
}

/// A stream and the bytes read from it that do not yet form a whole item.
struct Reader {
    stream: RecvStream,
    buffer: BytesMut,
    last_read: LastRead,
}

impl Reader {
    fn new(stream: RecvStream, last_read: LastRead) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            last_read,
        }
    }

    /// Reads until `decode` finds an item. Returns `None` when the stream has ended, in whatever way.
    async fn take<T>(
        &mut self,
        decode: impl Fn(&[u8]) -> Result<Option<(T, usize)>, Violation>,
    ) -> Result<Option<T>, Violation> {
        loop {
            if let Some((item, len)) = decode(&self.buffer)? {
                self.buffer.advance(len);
                return Ok(Some(item));
            }

            match self.stream.read_chunk(usize::MAX, true).await {
                Ok(Some(chunk)) => {
                    self.last_read.note(chunk.bytes.len());
                    self.buffer.extend_from_slice(&chunk.bytes);
                }
                _ => return Ok(None),
            }
        }
    }

    async fn frame(&mut self) -> Result<Option<Bytes>, Violation> {
        self.take(|bytes| {
            let frame = mapping::frame(bytes, MESSAGE_BYTES_MAX)?;
            Ok(frame.map(|(frame, len)| (Bytes::copy_from_slice(frame), len)))
        })
        .await
    }

    fn frames(self) -> impl Stream<Item = Result<Event, Violation>> {
        stream::try_unfold(self, |mut reader| async {
            Ok(reader.frame().await?.map(|frame| (Event::Frame(frame), reader)))
        })
    }

    /// Reads the header and first frame of a stream that the relay opened.
    async fn begin(mut self) -> Result<Event, Violation> {
        self.take(StreamHeader::decode).await?;
        Ok(Event::Begun(self.frame().await?, self))
    }
}

/// An item from one of the sources that a [`Socket`] merges.
enum Event {
    Frame(Bytes),
    /// The local answer to a ping, which never goes to the relay.
    Pong(Bytes),
    /// The relay has opened a stream, of which nothing is read yet.
    Accepted(RecvStream),
    /// A stream's first frame; `None` if it was reset before that.
    Begun(Option<Bytes>, Reader),
    Closed(Error),
}

/// A QUIC connection that sends and receives WebSocket messages.
struct Socket {
    connection: quinn::Connection,
    /// The control stream, the relay's streams and the datagrams, merged. Empty once the connection has ended.
    events: SelectAll<BoxStream<'static, Result<Event, Violation>>>,
    writer: Pin<Box<dyn Sink<Message, Error = WsError> + Send>>,
    /// The groups for which the relay has opened a stream before. A second stream for a group can announce a downgrade,
    /// which means that the relay has skipped envelopes because this client read too slowly.
    groups: HashSet<GroupId>,
    /// Set once a stream was reset before its first frame could be read. That stream's group is unknown, so `groups`
    /// may be incomplete from then on.
    has_lost_unread_stream: bool,
    is_closing: bool,
    last_read: LastRead,
}

impl Socket {
    fn new(connection: quinn::Connection, send: SendStream, control: Reader, features: Features) -> Self {
        // `closed` is chained after the control stream below, so that the end of the connection is reported only after
        // that stream's last frame. The timeout likewise starts only when that stream has ended.
        let closing = connection.clone();
        let closed = stream::once(async move {
            let reason = tokio::time::timeout(CLOSE_TIMEOUT, closing.closed()).await;
            Ok(Event::Closed(
                reason.map_or(Error::Closed { code: None }, failure),
            ))
        });

        let streams = stream::unfold(connection.clone(), |connection| async {
            let stream = connection.accept_uni().await.ok()?;
            Some((Ok(Event::Accepted(stream)), connection))
        });
        let datagrams = stream::unfold(connection.clone(), |connection| async {
            let frame = connection.read_datagram().await.ok()?;
            Some((Ok(Event::Frame(frame)), connection))
        });

        let writer = sink::unfold(
            (connection.clone(), send),
            move |(connection, mut send), message| async move {
                // The sink never fails. If the connection has ended, the reading side reports that.
                write(&connection, &mut send, features, message).await;
                Ok((connection, send))
            },
        );

        Self {
            connection,
            last_read: control.last_read.clone(),
            events: stream::select_all([
                control.frames().chain(closed).boxed(),
                streams.boxed(),
                datagrams.boxed(),
            ]),
            writer: Box::pin(writer),
            // These two tell a group's first stream from a later one, which can mean that envelopes were skipped.
            groups: HashSet::new(),
            has_lost_unread_stream: false,
            is_closing: false,
        }
    }

    /// Whether the first frame of a group's stream should be dropped as a duplicate. If that frame is a SUB_ACK, it is
    /// normally a copy of one that also comes on the control stream. The exception is a SUB_ACK whose `head_seq` is 0.
    /// On any stream but the group's first, it announces that the relay has skipped envelopes. So it is dropped only if
    /// the stream is known to be the first.
    fn is_copy_of_sub_ack(&mut self, frame: &[u8]) -> bool {
        let Ok(Frame::SubAck { group, head_seq }) = Frame::decode(frame) else {
            return false;
        };

        let is_new_group = self.groups.insert(group);
        let is_first_stream = is_new_group && !self.has_lost_unread_stream;
        is_first_stream || head_seq > 0
    }
}

/// Whether this is a SUB_ACK that cannot announce skipped envelopes. In the middle of a group's stream, it is a copy of
/// the control stream's answer to a repeated SUB.
fn answers_sub(event: &Event) -> bool {
    let Event::Frame(frame) = event else { return false };
    matches!(Frame::decode(frame), Ok(Frame::SubAck { head_seq: 1.., .. }))
}

/// Sends a binary message as a datagram or on the control stream. Any other message closes the connection.
///
/// Failures are left to the reading side, which reports them after the frames that arrived before.
async fn write(connection: &quinn::Connection, send: &mut SendStream, features: Features, message: Message) {
    let Message::Binary(frame) = message else {
        // Closing a QUIC connection discards unacknowledged data, so first wait until the relay has received the whole
        // stream.
        let _ = send.finish();
        let _ = send.stopped().await;
        connection.close(CloseCode::Bye.code().into(), b"");
        return;
    };

    let is_datagram = (features & Features::MEDIA_DATAGRAMS).is_datagram(&frame);
    if is_datagram && connection.send_datagram(frame.clone()).is_ok() {
        return;
    }

    let mut length = Vec::new();
    mapping::put_varint(frame.len() as u64, &mut length);
    let _ = send.write_all_chunks(&mut [length.into(), frame]).await;
}

impl Messages for Socket {
    fn last_read(&self) -> LastRead {
        self.last_read.clone()
    }
}

impl Stream for Socket {
    type Item = Result<Message, WsError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Ordinary messages are returned from inside the loop. The loop breaks only when the connection ends, and `end`
        // is then the last item that this `Stream` yields.
        let end = loop {
            match ready!(self.events.poll_next_unpin(cx)) {
                None => return Poll::Ready(None),
                Some(Ok(Event::Frame(frame))) => return Poll::Ready(Some(Ok(Message::Binary(frame)))),
                Some(Ok(Event::Pong(payload))) => return Poll::Ready(Some(Ok(Message::Pong(payload)))),
                Some(Ok(Event::Accepted(stream))) => {
                    let reader = Reader::new(stream, self.last_read.clone());
                    self.events.push(stream::once(reader.begin()).boxed());
                }
                // The stream was reset before its group was known, so no later stream is known to be a group's first.
                Some(Ok(Event::Begun(None, _))) => self.has_lost_unread_stream = true,
                Some(Ok(Event::Begun(Some(frame), reader))) => {
                    let frames = reader
                        .frames()
                        .try_filter(|event| std::future::ready(!answers_sub(event)));
                    self.events.push(frames.boxed());
                    // A group's stream may begin with a copy of the SUB_ACK that also comes on the control stream.
                    if !self.is_copy_of_sub_ack(&frame) {
                        return Poll::Ready(Some(Ok(Message::Binary(frame))));
                    }
                }
                Some(Ok(Event::Closed(Error::Closed { code }))) => {
                    break Ok(Message::Close(code.map(|code| CloseFrame {
                        code: code.into(),
                        reason: "".into(),
                    })));
                }
                Some(Ok(Event::Closed(error))) => break Err(io::Error::other(error)),
                Some(Err(violation)) => {
                    self.connection.close(CloseCode::Protocol.code().into(), b"");
                    break Err(io::Error::new(io::ErrorKind::InvalidData, violation));
                }
            }
        };

        self.events.clear();
        Poll::Ready(Some(end.map_err(WsError::Io)))
    }
}

impl Sink<Message> for Socket {
    type Error = WsError;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), WsError>> {
        self.writer.as_mut().poll_ready(cx)
    }

    fn start_send(mut self: Pin<&mut Self>, message: Message) -> Result<(), WsError> {
        match message {
            _ if self.events.is_empty() => Err(WsError::AlreadyClosed),
            Message::Binary(_) | Message::Close(_) => self.writer.as_mut().start_send(message),
            // A ping is answered locally, because QUIC's own keep-alive and idle timeout already detect a dead relay.
            Message::Ping(payload) => {
                self.events.push(stream::iter([Ok(Event::Pong(payload))]).boxed());
                Ok(())
            }
            _ => Err(WsError::Utf8("QUIC has no text messages".into())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), WsError>> {
        self.writer.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), WsError>> {
        ready!(self.as_mut().poll_ready(cx))?;
        if !self.is_closing {
            self.is_closing = true;
            self.as_mut().start_send(Message::Close(None))?;
        }
        self.poll_flush(cx)
    }
}

impl Drop for Socket {
    /// Closes the connection before its streams are dropped. Dropping a stream stops it, which the relay would treat as
    /// a protocol violation.
    fn drop(&mut self) {
        self.connection.close(CloseCode::Bye.code().into(), b"");
    }
}
