//! A participant of a call on moq-relay. It speaks moq-lite, the relay's dialect of Media over QUIC, on the bench's own
//! [QUIC connection](Quic).
//!
//! A sender publishes a broadcast with its tracks, at the path `CALL/PLACE`. Each participant asks for the broadcasts of
//! its call, and subscribes to those of the others. A track is a series of *groups*, each on a stream of its own, and a
//! group is a series of frames.
//!
//! Each picture is one frame of moq-lite. Behind a pacer, each piece is.

mod codec;
mod playback;
mod track;

use super::drops::Drops;
use super::mapping::{Each, Mapping};
use super::message::{Message, Picture, Track};
use crate::base::adapt;
use crate::base::error::{Doing as _, Error};
use crate::client::connection::copies::Copies;
use crate::client::connection::inbound::read_stream;
use crate::client::connection::quic::{self, IncomingStreams, Protocol, Quic};
use crate::client::connection::{Target, unchecked_tls_in_one_packet};
use crate::link::Port;
pub(crate) use codec::ALPN;
use codec::{Expected, Item};
use std::time::Instant;

use playback::Playback;
use quinn_proto::{Connection, Dir, Event, ReadError, StreamEvent, StreamId, VarInt, WriteError};
use std::collections::BTreeMap;
use std::io;
use track::Published;

/// The bytes of UDP payload in a packet. The io_uring workers of moq-relay allow no other size.
pub(crate) const PACKET_BYTES: u16 = 1350;
/// How long after its successor began a group is given up.
pub(crate) const AGE_MS_MAX: u64 = 200;
/// The requests that the relay may have open. It needs one for the broadcasts, and two for each track.
const REQUESTS_MAX: u32 = 16;
/// The groups that the relay may have open for each subscription. Speech has a group for each frame, so this is over
/// five seconds of it.
const GROUPS_MAX: u32 = 256;
/// The error code of a stream that is given up.
const CANCELLED: VarInt = VarInt::from_u32(0);
/// A path below which nobody publishes.
const UNUSED_PREFIX: &str = "probe";

/// How a sender divides its frames into groups.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Grouping {
    /// Each key frame begins a group.
    KeyFrames,
    /// Each frame is a group. moq's own apps send audio in this way, since none of its frames depends on another.
    EachFrame,
    /// Each frame is a group, which travels in a datagram if it fits.
    Datagrams,
}

/// What a participant does in its call.
#[derive(Clone, Debug)]
pub(crate) struct Role {
    pub(crate) call: usize,
    /// The participant's index within its call.
    pub(crate) place: usize,
    /// The participant's own tracks, in ascending priority.
    pub(crate) sends: Vec<(Track, Grouping)>,
    /// The tracks of the call's other participants, each with the place of its sender.
    pub(crate) hears: Vec<(usize, Track)>,
}

/// A connection to moq-relay.
pub(crate) struct Participant {
    quic: Quic,
    session: Session,
}

impl Participant {
    /// Connects, and blocks until the handshake is done.
    pub(crate) fn open(target: &Target, role: Role) -> Result<Self, Error> {
        let protocol = Protocol {
            config: quic::config(&unchecked_tls_in_one_packet(), ALPN.as_bytes()),
            packet_bytes_max: PACKET_BYTES,
            incoming: Some(IncomingStreams {
                bidirectional: REQUESTS_MAX,
                // One of them begins the session.
                unidirectional: 1 + GROUPS_MAX * role.hears.len() as u32,
            }),
        };
        let quic = Quic::connect(target, protocol, None).doing("connect")?;
        let mut this = Self {
            quic,
            session: Session::new(role),
        };

        let began = Instant::now();
        this.flush()?;
        while this.quic.is_handshaking() {
            this.quic.wait(began).doing("connect")?;
            this.acknowledge()?;
        }
        this.quic.check().doing("connect")?;
        Ok(this)
    }

    /// Answers what the relay has sent, before the call begins.
    pub(crate) fn acknowledge(&mut self) -> Result<(), Error> {
        self.receive(&mut [], &mut |_| ())?;
        self.flush()
    }

    /// Whether the participant has subscribed to the others' tracks, and the relay to its own.
    pub(crate) fn is_in_call(&self) -> bool {
        let Session {
            tracks,
            subscriptions,
            role,
            ..
        } = &self.session;
        let is_heard = tracks.iter().all(|track| track.subscription.is_some());
        is_heard && subscriptions.len() >= role.hears.len()
    }
}

impl Mapping for Participant {
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        self.quic.register(poll, number)
    }

    fn port(&self) -> io::Result<Port> {
        self.quic.port()
    }

    fn connection(&self) -> Option<adapt::Connection> {
        Some(self.quic.congestion())
    }

    fn send(&mut self, picture: &Picture) -> Result<(), Error> {
        if picture.is_video {
            self.quic.carry_video();
        }
        self.session.send(picture, &mut self.quic).doing("send")
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.session.flush(&mut self.quic.connection);
        self.quic.transmit();
        Ok(())
    }

    fn backlog_bytes(&self) -> usize {
        self.session.tracks.iter().map(Published::unwritten_bytes).sum()
    }

    fn receive(&mut self, _: &mut [u8], each: Each<'_>) -> Result<(), Error> {
        let Self { quic, session } = self;
        quic.receive(&mut |event, connection| session.handle(event, connection, each))
            .doing("receive")?;
        session.give_up_old_groups(&mut quic.connection);

        for datagram in quic.datagrams.drain(..) {
            codec::read_datagram(&datagram, |piece| each(Message::Piece(piece))).doing("receive")?;
        }
        quic.check().doing("receive")
    }

    fn deadline(&mut self) -> Option<Instant> {
        self.quic.timeout()
    }

    /// Asks for broadcasts that do not exist. The answer has to wait until the connection can send again.
    fn probe(&mut self) -> Result<bool, Error> {
        let request = codec::announce_request(UNUSED_PREFIX);
        self.session
            .request(&mut self.quic.connection, Purpose::Probe, request)
            .doing("send")?;
        Ok(true)
    }

    fn drops(&self) -> Drops {
        Drops::of_quic(&self.quic)
    }

    fn copies(&self) -> Copies {
        self.quic.copies()
    }
}

/// The bytes that wait for a stream.
struct Outgoing {
    bytes: Vec<u8>,
    /// Whether the stream ends after them.
    ends: bool,
    /// Whether the stream has been ended, or refused by the relay.
    is_closed: bool,
}

impl Outgoing {
    fn new(bytes: Vec<u8>) -> Self {
        Self {
            bytes,
            ends: false,
            is_closed: false,
        }
    }

    /// Hands QUIC as many bytes as its flow control allows.
    fn write(&mut self, connection: &mut Connection, id: StreamId) {
        let mut stream = connection.send_stream(id);
        if !self.is_closed && !self.bytes.is_empty() {
            match stream.write(&self.bytes) {
                Ok(count) => drop(self.bytes.drain(..count)),
                Err(WriteError::Blocked) => (),
                Err(WriteError::Stopped(_) | WriteError::ClosedStream) => {
                    let _ = stream.reset(CANCELLED);
                    self.is_closed = true;
                }
            }
        }

        if self.is_closed {
            self.bytes.clear();
        } else if self.ends && self.bytes.is_empty() {
            let _ = stream.finish();
            self.is_closed = true;
        }
    }
}

/// A stream that is being read.
struct Incoming {
    purpose: Purpose,
    expected: Expected,
    /// Received bytes that do not make a whole item yet.
    partial: Vec<u8>,
    /// The group that the stream carries, if it does.
    group: Option<IncomingGroup>,
}

struct IncomingGroup {
    /// An index into [`Session::subscriptions`].
    subscription: usize,
    sequence: u64,
    /// The time stamp of the latest frame, if there has been one.
    latest_us: Option<i64>,
}

/// Why a stream was opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The relay has opened it.
    Unknown,
    Announcements,
    Subscription,
    /// It asks for broadcasts that do not exist, only to get an answer.
    Probe,
}

/// The moq-lite side of one connection.
struct Session {
    role: Role,
    tracks: Vec<Published>,
    /// The index of a subscription is its id.
    subscriptions: Vec<Playback>,
    incoming: BTreeMap<StreamId, Incoming>,
    /// The control messages that wait for their streams.
    outgoing: Vec<(StreamId, Outgoing)>,
}

impl Session {
    fn new(role: Role) -> Self {
        let tracks = role
            .sends
            .iter()
            .map(|(track, grouping)| Published::new(*track, *grouping));
        Self {
            tracks: tracks.collect(),
            role,
            subscriptions: Vec::new(),
            incoming: BTreeMap::new(),
            outgoing: Vec::new(),
        }
    }

    /// Handles an event of the connection, and passes on the messages that it brings.
    fn handle(&mut self, event: &Event, connection: &mut Connection, each: Each<'_>) -> io::Result<()> {
        match *event {
            Event::Connected => {
                let id = open(connection, Dir::Uni)?;
                self.send_last(id, codec::setup());
                if !self.role.hears.is_empty() {
                    let request = codec::announce_request(&self.role.call.to_string());
                    self.request(connection, Purpose::Announcements, request)?;
                }
            }
            Event::Stream(StreamEvent::Opened { dir }) => {
                while let Some(id) = connection.streams().accept(dir) {
                    let stream = Incoming {
                        purpose: Purpose::Unknown,
                        expected: if dir == Dir::Uni {
                            Expected::Header
                        } else {
                            Expected::Request
                        },
                        partial: Vec::new(),
                        group: None,
                    };
                    self.read(id, stream, connection, each)?;
                }
            }
            Event::Stream(StreamEvent::Readable { id }) => {
                if let Some(stream) = self.incoming.remove(&id) {
                    self.read(id, stream, connection, each)?;
                }
            }
            _ => (),
        }
        Ok(())
    }

    /// Acts on what has arrived on a stream, and keeps the stream if more can follow.
    fn read(
        &mut self,
        id: StreamId,
        mut stream: Incoming,
        connection: &mut Connection,
        each: Each<'_>,
    ) -> io::Result<()> {
        let end = read_stream(connection, id, &mut stream.partial);

        let mut unread = &stream.partial[..];
        while let Some(item) = stream.expected.read(&mut unread)? {
            match item {
                Item::Group {
                    subscription,
                    sequence,
                } => {
                    if subscription >= self.subscriptions.len() as u64 {
                        return Err(io::Error::other("moq-relay has sent a group of no subscription"));
                    }
                    stream.group = Some(IncomingGroup {
                        subscription: subscription as usize,
                        sequence,
                        latest_us: None,
                    });
                }
                Item::Frame { elapsed_us } => {
                    let group = stream.group.as_mut().expect("frames follow a group's header");
                    let at_us = group.latest_us.unwrap_or(0).saturating_add(elapsed_us);
                    let is_first = group.latest_us.replace(at_us).is_none();
                    self.subscriptions[group.subscription].note(group.sequence, at_us, is_first);
                }
                Item::Piece(piece) => each(Message::Piece(piece)),
                Item::AnnounceOk if stream.purpose == Purpose::Probe => {
                    each(Message::ProbeAnswer);
                    self.send_last(id, Vec::new());
                }
                Item::Announced { suffix } => self.subscribe(suffix, connection)?,
                Item::AnnounceRequest { prefix } => self.announce(id, prefix),
                Item::TrackRequest(track) => self.send_last(id, codec::track_info(track)),
                Item::Subscribe {
                    id: subscription,
                    track,
                } => {
                    if let Some(own) = self.tracks.iter_mut().find(|own| own.track == track) {
                        own.subscription = Some(subscription);
                        own.unanswered = Some(id);
                    }
                }
                Item::OtherRequest => drop(connection.send_stream(id).reset(CANCELLED)),
                Item::AnnounceOk | Item::Skipped => (),
            }
        }
        let read_bytes = stream.partial.len() - unread.len();
        stream.partial.drain(..read_bytes);

        // The relay resets the stream of a group that it gives up, which only loses frames. But a listener whose
        // subscription has ended would hear nothing more, and its silence would pass for the relay's loss.
        if end == Some(ReadError::Blocked) {
            self.incoming.insert(id, stream);
        } else if matches!(stream.purpose, Purpose::Announcements | Purpose::Subscription) {
            return Err(io::Error::other("moq-relay has ended a subscription"));
        }
        Ok(())
    }

    /// Asks the relay to stop sending the groups that are too old. Call it after all events, so that what has arrived
    /// is read first.
    fn give_up_old_groups(&mut self, connection: &mut Connection) {
        self.incoming.retain(|id, stream| {
            let group = stream.group.as_ref();
            let is_too_old =
                group.is_some_and(|group| self.subscriptions[group.subscription].is_too_old(group.sequence));
            if is_too_old {
                let _ = connection.recv_stream(*id).stop(CANCELLED);
            }
            !is_too_old
        });
    }

    /// Answers the relay's request for broadcasts. The participant's own lies below the root only.
    fn announce(&mut self, id: StreamId, prefix: &str) {
        let path = format!("{}/{}", self.role.call, self.role.place);
        let is_offered = !self.tracks.is_empty() && prefix.is_empty();
        let hop = fastrand::u64(1..1 << 53);
        let answer = codec::announce_answer(hop, is_offered.then_some(&path));
        self.outgoing.push((id, Outgoing::new(answer)));
    }

    /// Subscribes to the tracks of the participant at `place`, unless that is this one.
    fn subscribe(&mut self, place: &str, connection: &mut Connection) -> io::Result<()> {
        let path = format!("{}/{place}", self.role.call);
        let place = place.parse().ok();
        let heard = self
            .role
            .hears
            .iter()
            .filter(|(sender, _)| Some(*sender) == place);

        for (_, track) in Vec::from_iter(heard.copied()) {
            let request = codec::subscribe(self.subscriptions.len() as u64, &path, track, AGE_MS_MAX);
            self.subscriptions.push(Playback::default());
            self.request(connection, Purpose::Subscription, request)?;
        }
        Ok(())
    }

    /// Sends a request on a new stream. The request lasts for as long as that stays open.
    fn request(&mut self, connection: &mut Connection, purpose: Purpose, request: Vec<u8>) -> io::Result<()> {
        let id = open(connection, Dir::Bi)?;
        self.outgoing.push((id, Outgoing::new(request)));

        let expected = match purpose {
            Purpose::Announcements | Purpose::Probe => Expected::AnnounceOk,
            Purpose::Subscription | Purpose::Unknown => Expected::Rest,
        };
        let stream = Incoming {
            purpose,
            expected,
            partial: Vec::new(),
            group: None,
        };
        self.incoming.insert(id, stream);
        Ok(())
    }

    /// Queues the bytes with which a stream ends.
    fn send_last(&mut self, id: StreamId, bytes: Vec<u8>) {
        let mut last = Outgoing::new(bytes);
        last.ends = true;
        self.outgoing.push((id, last));
    }

    fn send(&mut self, picture: &Picture, quic: &mut Quic) -> io::Result<()> {
        let track = self
            .tracks
            .iter_mut()
            .find(|own| own.track == picture.label.kind.track());
        let track = track.ok_or(io::ErrorKind::InvalidInput)?;
        if let Some(id) = track.unanswered.take() {
            let start = codec::subscribe_start(track.next_sequence);
            self.outgoing.push((id, Outgoing::new(start)));
        }
        track.send(picture, quic)
    }

    /// Hands all that waits to QUIC.
    fn flush(&mut self, connection: &mut Connection) {
        self.outgoing.retain_mut(|(id, outgoing)| {
            outgoing.write(connection, *id);
            !outgoing.bytes.is_empty()
        });

        for track in self.tracks.iter_mut().rev() {
            track.flush(connection);
        }
    }
}

fn open(connection: &mut Connection, dir: Dir) -> io::Result<StreamId> {
    let opened = connection.streams().open(dir);
    opened.ok_or_else(|| io::Error::other("moq-relay allows too few streams"))
}
