//! A single connection without reconnection, for tests and tools. [`crate::Client`] is built on it.
//!
//! Answers come in request order and carry no correlation id (docs/protocol/session.md). [`Connection::exchange`]
//! therefore allows only one outstanding request. A caller that wants several in flight uses [`Connection::send`] and
//! [`Connection::recv`], and matches answers to requests by their order.

mod media;
mod reconciling;
mod requests;

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use drover_wire::cbor::Reader;
use drover_wire::id::{GroupId, Hash};
use drover_wire::quic::Features;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{FRAME_BYTES_MAX, Frame, List32Buf, PROTOCOL_VERSION, Wake};
use futures_util::{SinkExt, StreamExt};
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::{Error as WsError, Message};

use crate::clock::{ClockSkew, now_ms};
use crate::error::{Error, Refusal};
use crate::identity::Identity;
use crate::limits::{ANSWER_TIMEOUT, CONNECT_GROUPS_MAX, INBOX_BYTES_MAX, INBOX_FRAMES_MAX};
use crate::net::dialer::{Dialer, Transport};
use crate::net::slow_link::upload_time;
use crate::net::transport::{Endpoint, Socket};
use crate::weald::envelope::SealedEnvelope;
use crate::weald::recon::Reconciled;
use crate::weald::store::Store;
use crate::weald::uplink::Uplink;

use requests::Awaited;

/// The first protocol version that has WAKE. A WAKE query is always answered, and in order, so the client can use it as
/// a barrier that shows when the relay has processed all earlier frames.
pub(crate) const BARRIER_VERSION: u16 = 4;

/// The length of every AUTH challenge.
const CHALLENGE_BYTES: usize = 32;

/// The tag of CONNECT_ACK frames.
const CONNECT_ACK: u64 = 2;

/// The parameters of CONNECT.
#[derive(Clone, Debug)]
pub struct Hello {
    /// Groups to name, at most 256. They decide which workspace the session is bound to, and unknown ones are created
    /// when the device is in that workspace's access set.
    pub groups: Vec<GroupId>,
    /// Newest protocol version offered, 1 to 4.
    pub version_max: u16,
    /// Oldest protocol version accepted. Authentication fails if the relay selects an older one.
    pub version_min: u16,
    /// Whether authentication fails if the relay accepts plaintext envelopes.
    pub require_encryption: bool,
}

impl Default for Hello {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            version_max: PROTOCOL_VERSION,
            version_min: 1,
            require_encryption: false,
        }
    }
}

impl Hello {
    /// Default parameters with these groups.
    pub fn groups(groups: impl IntoIterator<Item = GroupId>) -> Self {
        Self {
            groups: groups.into_iter().collect(),
            ..Self::default()
        }
    }
}

/// What the relay said about the session in CONNECT_ACK and AUTH_ACK.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// Selected protocol version.
    pub version: u16,
    /// The offset between the local clock and the relay's.
    pub clock: ClockSkew,
    /// Whether plaintext envelopes are refused. When not, a user interface must say so.
    pub encryption_enforced: bool,
    /// Whether durable writes are refused for now (`denied/service_read_only`).
    pub read_only: bool,
    /// Whether the relay enforces access sets.
    pub access_set_enforced: bool,
    /// How many unserved, unexpired key packages the relay holds for this device.
    pub key_packages_remaining: u32,
    /// The digest by which the relay identifies its build. The client does not verify it.
    pub build_digest: String,
}

/// The bytes of one received frame. [`Incoming::frame`] decodes them into a frame that borrows from this value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incoming(pub Bytes);

impl Incoming {
    /// Decodes the frame.
    ///
    /// # Errors
    /// [`Error::Protocol`] when the bytes are not a valid frame.
    pub fn frame(&self) -> Result<Frame<'_>, Error> {
        Frame::decode(&self.0).map_err(|_| Error::Protocol("undecodable frame"))
    }

    /// Returns `part` as `Bytes` without copying it. `part` must be a slice of this message, such as a field of
    /// [`Incoming::frame`].
    pub fn share(&self, part: &[u8]) -> Bytes {
        if part.is_empty() {
            Bytes::new()
        } else {
            self.0.slice_ref(part)
        }
    }
}

/// The relay's acknowledgement of a sent envelope. If the relay already had the envelope, `seq` is the number that it
/// got the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendAck {
    /// Content address of the envelope.
    pub hash: Hash,
    /// The envelope's sequence number (cursor) in its group's log.
    pub seq: u64,
}

/// A way to send one request to the relay and await its answer. [`Connection`] and [`crate::Client`] implement it.
pub trait Exchange: Send {
    /// Sends an encoded frame and waits for the answer with this tag.
    ///
    /// Cancel-safe on a [`Connection`] and on a [`crate::Client`]: a request that was cancelled or has timed out may still
    /// take effect, but its answer is never taken for that of a later one.
    ///
    /// # Errors
    /// [`Error::Refused`] when the relay answers with ERROR; connection failures.
    fn exchange(
        &mut self,
        frame: Bytes,
        answer_tag: u8,
    ) -> impl Future<Output = Result<Incoming, Error>> + Send;

    /// The offset between the local clock and the relay's, as of the last CONNECT_ACK; `None` before the first.
    fn clock(&self) -> Option<ClockSkew>;
}

/// Encodes a frame.
pub fn encode(frame: &Frame<'_>) -> Bytes {
    let mut out = Vec::new();
    frame.encode(&mut out);
    out.into()
}

/// All that it takes to open an authenticated connection.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) dialer: Dialer,
    pub(crate) identity: Identity,
    pub(crate) hello: Hello,
}

/// One connection to a relay. End it with [`Connection::close`]: dropping a QUIC connection discards unsent frames.
pub struct Connection {
    socket: Socket,
    dialer: Dialer,
    /// The granted features, if the transport is QUIC.
    quic: Option<Features>,
    opened_at: Instant,
    /// Is notified when this connection could not follow a change of network.
    stranded: watch::Receiver<()>,
    info: Option<SessionInfo>,
    /// How this connection has authenticated, so that a call can open another like it.
    login: Option<Box<Login>>,
    /// Frames that arrived while a method waited for another frame. [`Connection::recv`] returns them first.
    inbox: VecDeque<Incoming>,
    /// The total length of the frames in `inbox`.
    inbox_bytes: usize,
    /// The length of the latest message sent.
    sent_bytes: usize,
    /// The answer to the latest request, until it has arrived.
    awaited: Option<Awaited>,
    /// Tracks the MEDIA frames that may still be on their way to the relay, so that audio can be dropped when the
    /// uplink is too slow. `None` until the connection is used for a call.
    uplink: Option<Box<Uplink>>,
}

impl Connection {
    /// Connects and upgrades, without authenticating. Only JOIN, CONNECT and BYE are legal now, and the relay
    /// allows 10 s until AUTH_ACK. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the upgrade is refused; network and TLS failures.
    pub async fn open(endpoint: &Endpoint) -> Result<Self, Error> {
        Self::open_with(&Dialer::new(endpoint.clone())).await
    }

    /// Like [`Connection::open`], with the dialer's choice of transport. Over QUIC, MEDIA and received LIVE frames use
    /// datagrams; all other frames keep their order on one stream. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// As [`Connection::open`].
    pub async fn open_with(dialer: &Dialer) -> Result<Self, Error> {
        Self::dial(dialer, Features::MEDIA_DATAGRAMS | Features::LIVE_DATAGRAMS).await
    }

    /// What carries this connection.
    pub fn transport(&self) -> Transport {
        self.quic.map_or(Transport::WebSocket, |_| Transport::Quic)
    }

    /// When the connection was opened, if its transport is QUIC.
    pub(crate) fn quic_since(&self) -> Option<Instant> {
        self.quic.map(|_| self.opened_at)
    }

    pub(crate) fn has_group_streams(&self) -> bool {
        self.quic
            .is_some_and(|features| features.contains(Features::GROUP_STREAMS))
    }

    pub(crate) async fn dial(dialer: &Dialer, features: Features) -> Result<Self, Error> {
        let dialed = dialer.dial(features).await?;
        Ok(Self {
            socket: dialed.socket,
            dialer: dialer.clone(),
            quic: dialed.quic_features,
            opened_at: Instant::now(),
            stranded: dialed.stranded,
            info: None,
            login: None,
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            sent_bytes: 0,
            awaited: None,
            uplink: None,
        })
    }

    /// [`Connection::open`] and [`Connection::authenticate`]. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// The errors of those two functions.
    pub async fn connect(endpoint: &Endpoint, identity: &Identity, hello: &Hello) -> Result<Self, Error> {
        let mut connection = Self::open(endpoint).await?;
        connection.authenticate(identity, hello).await?;
        Ok(connection)
    }

    /// Performs the CONNECT and AUTH handshake. Not cancel-safe: after cancelling it, open another connection.
    ///
    /// # Errors
    /// [`Error::Refused`], after which the relay has closed the socket: `denied/writer_not_in_access_set` (not
    /// admitted), `denied/group_unknown` (no named group is known), `retry/backpressure`. [`Error::BelowClientFloor`]
    /// and [`Error::PlaintextAllowed`] when the relay is not acceptable.
    pub async fn authenticate(&mut self, identity: &Identity, hello: &Hello) -> Result<&SessionInfo, Error> {
        if hello.groups.len() > CONNECT_GROUPS_MAX {
            return Err(Error::Invalid("more than 256 groups in CONNECT"));
        }

        let groups: List32Buf = hello.groups.iter().map(|group| group.0).collect();
        let sent_at_ms = now_ms();
        self.send(&Frame::Connect {
            version: hello.version_max,
            groups: groups.as_list(),
            sent_at_ms,
        })
        .await?;

        let answer = self.answer().await?;
        // A frame with an invalid version does not decode, so the version is read first. A version above the one
        // offered has no error of its own, and is reported like one that is too old.
        if let Some(selected) = selected_version(&answer.0)
            && !(hello.version_min.into()..=hello.version_max.into()).contains(&selected)
        {
            let selected = selected.try_into().unwrap_or(u16::MAX);
            return Err(Error::BelowClientFloor {
                selected,
                floor: hello.version_min,
            });
        }
        let Frame::ConnectAck {
            version,
            server_time_ms,
            ..
        } = answer.frame()?
        else {
            return Err(Error::Protocol("CONNECT not acknowledged"));
        };
        let clock = ClockSkew::between(now_ms(), server_time_ms);

        let challenge = self.answer().await?;
        let Frame::AuthChallenge { challenge } = challenge.frame()? else {
            return Err(Error::Protocol("no challenge"));
        };
        // The device key also signs payloads, access sets and MLS messages, all of which are longer than a challenge.
        // Signing whatever the relay sends would let it forge those.
        if challenge.len() != CHALLENGE_BYTES {
            return Err(Error::Protocol("a challenge that is not 32 bytes long"));
        }
        let signature = identity.sign(challenge);
        self.send(&Frame::Auth {
            device_key: identity.public(),
            signature,
        })
        .await?;

        let ack = self.answer().await?;
        let Frame::AuthAck {
            key_packages_remaining,
            write_mode,
            build_digest,
            access_set,
            min_enc,
        } = ack.frame()?
        else {
            return Err(Error::Protocol("AUTH not acknowledged"));
        };
        if hello.require_encryption && min_enc == 0 {
            return Err(Error::PlaintextAllowed);
        }

        self.login = Some(Box::new(Login {
            dialer: self.dialer.clone(),
            identity: identity.clone(),
            hello: hello.clone(),
        }));
        Ok(self.info.insert(SessionInfo {
            version,
            clock,
            encryption_enforced: min_enc != 0,
            read_only: write_mode != 0,
            access_set_enforced: access_set != 0,
            key_packages_remaining,
            build_digest: String::from_utf8_lossy(build_digest).into_owned(),
        }))
    }

    /// What the relay said about this session; `None` before [`Connection::authenticate`].
    pub fn info(&self) -> Option<&SessionInfo> {
        self.info.as_ref()
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    pub(crate) fn stranded(&self) -> watch::Receiver<()> {
        self.stranded.clone()
    }

    pub(crate) fn login(&self) -> Option<&Login> {
        self.login.as_deref()
    }

    /// Sends one frame. Cancel-safe: the message is sent whole or not at all, at the latest with the next one.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a frame over 1 052 672 bytes; connection failures.
    pub async fn send(&mut self, frame: &Frame<'_>) -> Result<(), Error> {
        self.send_bytes(encode(frame)).await
    }

    /// Sends one message of any bytes, legal or not.
    /// Cancel-safe: the message is sent whole or not at all, at the latest with the next one.
    ///
    /// # Errors
    /// Connection failures.
    pub async fn send_bytes(&mut self, message: Bytes) -> Result<(), Error> {
        self.feed(message).await?;
        Ok(self.socket.flush().await?)
    }

    /// Hands a message to the socket without flushing it. If this is cancelled, the socket has not taken the message.
    pub(crate) async fn feed(&mut self, message: Bytes) -> Result<(), Error> {
        if message.len() > FRAME_BYTES_MAX {
            return Err(Error::Invalid("frame over 1 052 672 bytes"));
        }
        self.sent_bytes = message.len();
        self.feed_waiting_media().await?;
        Ok(self.socket.feed(Message::Binary(message)).await?)
    }

    /// Returns the frame in a message from the socket. Returns `None` for a WebSocket control message. It also returns
    /// `None` for an answer that `uplink` is waiting for, to learn how much of a call's audio has reached the relay.
    fn accept(&mut self, message: Option<Result<Message, WsError>>) -> Result<Option<Incoming>, Error> {
        let Some(incoming) = self.dialer.payload(message)?.map(Incoming) else {
            return Ok(None);
        };
        if let Some(uplink) = &mut self.uplink
            && uplink.take_answer(&incoming.0)
        {
            return Ok(None);
        }

        self.settle_request(&incoming);
        Ok(Some(incoming))
    }

    /// Returns the next frame, from the inbox or else from the socket. Has no timeout. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Closed`] when the relay ends the socket; connection failures.
    pub async fn recv(&mut self) -> Result<Incoming, Error> {
        if let Some(incoming) = self.inbox.pop_front() {
            self.inbox_bytes -= incoming.0.len();
            return Ok(incoming);
        }
        self.next().await
    }

    /// Reads the next frame from the socket, bypassing the inbox.
    async fn next(&mut self) -> Result<Incoming, Error> {
        loop {
            if let Some(incoming) = self.read_message().await? {
                return Ok(incoming);
            }
        }
    }

    /// Waits for one message of the socket, and returns its frame if that is for the caller. Cancel-safe.
    async fn read_message(&mut self) -> Result<Option<Incoming>, Error> {
        let message = match self.uplink.as_ref().and_then(|uplink| uplink.deadline()) {
            Some(deadline) => tokio::time::timeout_at(deadline.into(), self.socket.next()).await,
            None => Ok(self.socket.next().await),
        };
        let Ok(message) = message else {
            // Audio frames were held back, and no further frame has come to take them along, so send them now.
            self.feed_waiting_media().await?;
            self.socket.flush().await?;
            return Ok(None);
        };
        self.accept(message)
    }

    /// Reads the next frame from the socket with a timeout. An ERROR frame becomes an `Err`.
    async fn answer(&mut self) -> Result<Incoming, Error> {
        let timeout = ANSWER_TIMEOUT + upload_time(self.sent_bytes);
        let incoming = self
            .socket
            .last_read()
            .timeout(timeout, self.next())
            .await
            .flatten();
        let incoming = incoming.inspect_err(|error| self.dialer.note_failure(self.quic_since(), error))?;
        match refusal(&incoming) {
            Some(refusal) => Err(Error::Refused(refusal)),
            None => Ok(incoming),
        }
    }

    /// Sets a frame aside for [`Connection::recv`].
    fn keep(&mut self, incoming: Incoming) -> Result<(), Error> {
        self.inbox_bytes += incoming.0.len();
        self.inbox.push_back(incoming);
        if self.inbox.len() > INBOX_FRAMES_MAX || self.inbox_bytes > INBOX_BYTES_MAX {
            return Err(Error::Protocol("too many frames before an answer"));
        }
        Ok(())
    }

    /// Sends an envelope and waits for its acknowledgement. Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of docs/protocol/session.md; connection failures.
    pub async fn send_envelope(&mut self, envelope: &SealedEnvelope) -> Result<SendAck, Error> {
        let ack = self
            .request(envelope.send_frame(), Awaited::SendAck(envelope.hash()))
            .await?;
        match ack.frame()? {
            Frame::SendAck { hash, seq } => Ok(SendAck { hash, seq }),
            _ => Err(Error::Protocol("SEND not acknowledged")),
        }
    }

    /// Publishes a HANDSHAKE and returns its number in the group.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Refused`]; connection failures.
    pub async fn publish_handshake(&mut self, group: GroupId, message: &[u8]) -> Result<u64, Error> {
        let frame = encode(&Frame::Handshake {
            group,
            seq: 0,
            message,
        });
        let digest = Hash::of(&[message]);

        let ack = self.request(frame, Awaited::Handshake { group, digest }).await?;
        match ack.frame()? {
            Frame::Handshake { seq, .. } => Ok(seq),
            _ => Err(Error::Protocol("HANDSHAKE not acknowledged")),
        }
    }

    /// Sends SUB and returns the highest sequence number in the group's log. The stored frames from `from_seq` on, and
    /// then new ones, follow through [`Connection::recv`]. Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Refused`]; connection failures.
    pub async fn subscribe(&mut self, group: GroupId, from_seq: u64) -> Result<u64, Error> {
        let frame = encode(&Frame::Sub { group, from_seq });
        let ack = self.request(frame, Awaited::SubAck(group)).await?;
        match ack.frame()? {
            Frame::SubAck { head_seq, .. } => Ok(head_seq),
            _ => Err(Error::Protocol("SUB not acknowledged")),
        }
    }

    /// Returns once the relay has processed everything sent so far, including any replay. It sends a WAKE query, which is
    /// answered in order in every configuration. Needs protocol version 4. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Refused`] with a refusal of something sent earlier; connection failures.
    pub async fn sync(&mut self) -> Result<(), Error> {
        let query = encode(&Frame::Wake(Wake::Query));
        self.request(query, Awaited::Barrier).await.map(drop)
    }

    /// Reconciles one group with `store`: afterwards each side holds what the other held. Pushed envelopes are
    /// stored; envelopes that the relay has lost are sent when the store still has their bytes, but not those that a DROP
    /// has deleted. At the relay's limit of rounds in a minute, it waits as long as the relay asks.
    /// Cancel-safe: what has been stored stays, and the next call does the rest.
    ///
    /// The envelopes of other subscribed groups wait for [`Connection::recv`], as during any request.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Store`], connection failures. [`Error::Protocol`] after 64 rounds without progress,
    /// or if too many frames wait for `recv`.
    pub async fn reconcile(&mut self, group: GroupId, store: &dyn Store) -> Result<Reconciled, Error> {
        self.run_reconciliation(group, store).await
    }

    /// Sends BYE and closes, ignoring errors. Not cancel-safe: the last frames may be lost.
    pub async fn close(mut self) {
        let bye = async {
            self.send(&Frame::Bye { reason: b"" }).await?;
            self.socket.close().await.map_err(Error::from)
        };
        let _ = tokio::time::timeout(std::time::Duration::from_secs(2), bye).await;
    }

    pub(crate) fn into_socket(self) -> Socket {
        self.socket
    }
}

impl Exchange for Connection {
    async fn exchange(&mut self, frame: Bytes, answer_tag: u8) -> Result<Incoming, Error> {
        self.request(frame, Awaited::Tag(answer_tag)).await
    }

    fn clock(&self) -> Option<ClockSkew> {
        self.info.as_ref().map(|info| info.clock)
    }
}

/// The refusal in an ERROR frame; `None` for any other frame.
pub(crate) fn refusal(incoming: &Incoming) -> Option<Refusal> {
    match Frame::decode(&incoming.0) {
        Ok(Frame::Error {
            code,
            retry_after_s,
            detail,
        }) => Some(Refusal {
            code,
            retry_after_s,
            detail: incoming.share(detail),
        }),
        _ => None,
    }
}

/// The version in a CONNECT_ACK, whatever its value; `None` for any other frame.
fn selected_version(message: &[u8]) -> Option<u64> {
    let mut reader = Reader::new(message);
    reader.array_of(2).ok()?;

    if reader.uint().ok()? != CONNECT_ACK {
        return None;
    }

    reader.array_of(3).ok()?;
    reader.uint().ok()
}

/// Whether an ERROR with this code may be the refusal of an earlier LIVE or CALL frame, and not of the awaited request.
/// Those frames are answered only when they are refused (docs/protocol/session.md).
pub(crate) fn may_answer_live(code: Code) -> bool {
    matches!(
        code,
        Code::ProtocolUnsupported
            | Code::RateLimited
            | Code::EnvelopeTooLarge
            | Code::GroupUnknown
            | Code::WriterNotInAccessSet
            | Code::Backpressure
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_selected_version_is_read_even_when_it_is_impossible() {
        assert_eq!(selected_version(&[0x82, 0x02, 0x83, 0x04, 0x00, 0x01]), Some(4));
        assert_eq!(selected_version(&[0x82, 0x02, 0x83, 0x00, 0x00, 0x01]), Some(0));
        assert_eq!(selected_version(&[0x82, 0x03, 0x81, 0x40]), None);
    }
}
