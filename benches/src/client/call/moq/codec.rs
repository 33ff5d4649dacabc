//! The messages of moq-lite that the bench writes and reads, without any I/O.
//!
//! They follow what moq-relay speaks under the name [`ALPN`], which differs from the published draft of that number.
//! Numbers are QUIC's variable-length integers. A message or a string is preceded by its length.
//!
//! The payload of a moq-lite frame is the bench's own affair: see [`put_piece`].

use crate::client::call::message::{Kind, Label, Piece, Track};
use drover_wire::quic::{put_frame as put_sized, put_varint, varint};
use std::io;

/// The version of the protocol, as it is named in the TLS handshake.
pub(crate) const ALPN: &str = "moq-lite-06";

// The types with which unidirectional streams begin.
const GROUP_STREAM: u64 = 0;
const SETUP_STREAM: u64 = 1;
// The types with which bidirectional streams begin.
const ANNOUNCE_STREAM: u64 = 1;
const SUBSCRIBE_STREAM: u64 = 2;
const TRACK_STREAM: u64 = 6;
// The types of the answers on those streams.
const ANNOUNCE_START: u64 = 0;
const SUBSCRIBE_START: u64 = 0;

/// How long the relay may keep a group for late viewers. It is the default of moq's own library.
const RETENTION_MS: u64 = 5000;
/// The unit of time stamps is the microsecond.
const TICKS_PER_S: u64 = 1_000_000;
/// The longest control message or piece that is read. Real ones are far shorter.
const MESSAGE_BYTES_MAX: u64 = 64 << 10;
/// The bytes of a piece's label: its source and its counter.
const LABEL_BYTES: usize = 11;

fn name(track: Track) -> &'static str {
    match track {
        Track::Main => "call",
        Track::Voice => "voice",
        Track::Reports => "reports",
    }
}

/// The track with the higher priority is sent first. As in moq's own apps, audio goes before video.
pub(super) fn priority(track: Track) -> u8 {
    match track {
        Track::Main => 128,
        Track::Voice => 129,
        Track::Reports => 130,
    }
}

/// The body of a message that is being written.
#[derive(Default)]
struct Body(Vec<u8>);

impl Body {
    fn number(mut self, value: u64) -> Self {
        put_varint(value, &mut self.0);
        self
    }

    fn text(mut self, text: &str) -> Self {
        put_sized(text.as_bytes(), &mut self.0);
        self
    }

    /// Unlike other numbers, a priority is a single byte.
    fn priority(mut self, track: Track) -> Self {
        self.0.push(priority(track));
        self
    }

    fn message(self) -> Vec<u8> {
        let mut out = Vec::new();
        put_sized(&self.0, &mut out);
        out
    }

    /// The message, after the type of its stream or its own type.
    fn after(self, kind: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(kind, &mut out);
        put_sized(&self.0, &mut out);
        out
    }
}

/// The whole of the stream with which a session begins.
pub(super) fn setup() -> Vec<u8> {
    let parameters = 0;
    Body::default().number(parameters).after(SETUP_STREAM)
}

/// Asks for the broadcasts whose paths begin with the segment `prefix`, now and later.
pub(super) fn announce_request(prefix: &str) -> Vec<u8> {
    Body::default().text(prefix).after(ANNOUNCE_STREAM)
}

/// Answers a request for broadcasts with the one at `path`, or with none. `hop` identifies this client.
pub(super) fn announce_answer(hop: u64, path: Option<&str>) -> Vec<u8> {
    let count = u64::from(path.is_some());
    let mut out = Body::default().number(hop).number(count).message();

    if let Some(path) = path {
        let earlier_hops = 0;
        let cost = 0;
        // A route has one cost while it is in use, and another while it is not.
        let route = Body::default().text(path).number(earlier_hops);
        out.extend(route.number(cost).number(cost).after(ANNOUNCE_START));
    }
    out
}

/// Answers a request for the properties of a track.
pub(super) fn track_info(track: Track) -> Vec<u8> {
    let body = Body::default().priority(track);
    body.number(RETENTION_MS).number(TICKS_PER_S).message()
}

/// Subscribes to a track of the broadcast at `path`. The relay gives up a group that is `age_ms` behind the newest frame.
pub(super) fn subscribe(id: u64, path: &str, track: Track, age_ms: u64) -> Vec<u8> {
    let named = Body::default().number(id).text(path).text(name(track));
    let mut body = named.priority(track).number(age_ms);

    // A first and a last group follow, and a first and a last frame. 0 leaves each of them open.
    for _ in 0..4 {
        body = body.number(0);
    }
    body.after(SUBSCRIBE_STREAM)
}

/// Tells a subscriber with which group its subscription begins.
pub(super) fn subscribe_start(sequence: u64) -> Vec<u8> {
    Body::default().number(sequence).after(SUBSCRIBE_START)
}

/// The beginning of a group's stream.
pub(super) fn group_header(subscription: u64, sequence: u64) -> Vec<u8> {
    let first_frame = 0;
    let group = Body::default().number(subscription).number(sequence);
    group.number(first_frame).after(GROUP_STREAM)
}

/// Appends a frame to a group's stream. `elapsed_us` counts from the group's previous frame, or else from 0.
pub(super) fn put_frame(elapsed_us: u64, payload: &[u8], out: &mut Vec<u8>) {
    // The lowest bit of the difference is its sign.
    put_varint(2 * elapsed_us, out);
    put_sized(payload, out);
}

/// A group of one frame, as a datagram.
pub(super) fn datagram(subscription: u64, sequence: u64, at_us: u64, payload: &[u8]) -> Vec<u8> {
    let Body(mut out) = Body::default()
        .number(subscription)
        .number(sequence)
        .number(at_us);
    out.extend_from_slice(payload);
    out
}

/// Appends a piece to the payload of a moq-lite frame: its size, its label, and either filler or the content of a report.
///
/// The bench needs the size and the label to score the piece, but moq-relay should not pay for them. So they take the
/// place of filler, and the whole is about as long as the piece.
pub(super) fn put_piece(piece: Piece, payload: &mut Vec<u8>) {
    put_varint(piece.bytes as u64, payload);
    payload.extend_from_slice(&piece.label.source());
    payload.extend_from_slice(&piece.label.counter().to_be_bytes());
    if piece.label.kind == Kind::Report {
        payload.extend_from_slice(&piece.content);
    } else {
        payload.resize(payload.len() + filler_bytes(piece.bytes), 0);
    }
}

/// The length of a piece's filler. Its size usually takes two bytes.
fn filler_bytes(piece_bytes: usize) -> usize {
    piece_bytes.saturating_sub(2 + LABEL_BYTES)
}

/// Passes the pieces of a datagram to `take`.
pub(super) fn read_datagram(datagram: &[u8], mut take: impl FnMut(Piece)) -> io::Result<()> {
    let mut read = || {
        let mut input = Input(datagram);
        let _subscription = input.number()?;
        let _sequence = input.number()?;
        let _time_stamp = input.number()?;
        while !input.0.is_empty() {
            take(input.piece()?);
        }
        Ok(())
    };
    read().map_err(|_: Unread| malformed())
}

/// What comes next on a stream from the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// The beginning of a unidirectional stream.
    Header,
    Frame,
    /// The rest of a frame. Its pieces are read as they arrive, as those from Drover are.
    Pieces {
        bytes: usize,
    },
    /// The beginning of a bidirectional stream that the relay has opened.
    Request,
    /// The first answer to [`announce_request`].
    AnnounceOk,
    Announcement,
    /// Nothing that matters to the bench.
    Rest,
}

/// Something that was read from a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item<'a> {
    Group {
        subscription: u64,
        sequence: u64,
    },
    /// A frame begins. Its time counts as in [`put_frame`].
    Frame {
        elapsed_us: i64,
    },
    Piece(Piece),
    AnnounceRequest {
        prefix: &'a str,
    },
    TrackRequest(Track),
    Subscribe {
        id: u64,
        track: Track,
    },
    /// A request that the bench does not serve, such as one for an old group.
    OtherRequest,
    AnnounceOk,
    /// A broadcast has begun. Its path is relative to the prefix that was asked for.
    Announced {
        suffix: &'a str,
    },
    /// Bytes that call for no action.
    Skipped,
}

impl Expected {
    /// Takes the next item from the front of `bytes`, and moves on to what follows it. If the item is incomplete, this
    /// returns `None` and changes nothing.
    pub(super) fn read<'a>(&mut self, bytes: &mut &'a [u8]) -> io::Result<Option<Item<'a>>> {
        let mut input = Input(bytes);
        match self.parse(&mut input) {
            Ok((item, next)) => {
                *bytes = input.0;
                *self = next;
                Ok(Some(item))
            }
            Err(Unread::Incomplete) => Ok(None),
            Err(Unread::Malformed) => Err(malformed()),
        }
    }

    fn parse<'a>(self, input: &mut Input<'a>) -> Result<(Item<'a>, Self), Unread> {
        let within_frame = |bytes| {
            if bytes == 0 {
                Self::Frame
            } else {
                Self::Pieces { bytes }
            }
        };
        match self {
            Self::Header => {
                if input.number()? != GROUP_STREAM {
                    return Ok((Item::Skipped, Self::Rest));
                }
                let group = input.first_fields(|fields| {
                    Ok(Item::Group {
                        subscription: fields.number()?,
                        sequence: fields.number()?,
                    })
                })?;
                Ok((group, Self::Frame))
            }
            Self::Frame => {
                // The lowest bit of the difference is its sign.
                let difference = input.number()? as i64;
                let elapsed_us = (difference >> 1) ^ -(difference & 1);
                Ok((Item::Frame { elapsed_us }, within_frame(input.number()? as usize)))
            }
            Self::Pieces { bytes } => {
                let before = input.0.len();
                let piece = input.piece()?;
                let left = bytes.checked_sub(before - input.0.len());
                Ok((Item::Piece(piece), within_frame(left.ok_or(Unread::Malformed)?)))
            }
            Self::Request => {
                let request = match input.number()? {
                    ANNOUNCE_STREAM => Item::AnnounceRequest {
                        prefix: input.first_fields(Input::text)?,
                    },
                    SUBSCRIBE_STREAM => input.first_fields(|fields| {
                        Ok(Item::Subscribe {
                            id: fields.number()?,
                            track: fields.track()?,
                        })
                    })?,
                    TRACK_STREAM => Item::TrackRequest(input.first_fields(Input::track)?),
                    _ => Item::OtherRequest,
                };
                Ok((request, Self::Rest))
            }
            Self::AnnounceOk => {
                input.sized()?;
                Ok((Item::AnnounceOk, Self::Announcement))
            }
            Self::Announcement => {
                if input.number()? != ANNOUNCE_START {
                    input.sized()?;
                    return Ok((Item::Skipped, self));
                }
                let suffix = input.first_fields(Input::text)?;
                Ok((Item::Announced { suffix }, self))
            }
            Self::Rest => {
                input.bytes(input.0.len().max(1))?;
                Ok((Item::Skipped, self))
            }
        }
    }
}

fn malformed() -> io::Error {
    io::Error::other(format!("the server has sent something that is not {ALPN}"))
}

/// Why something could not be read.
enum Unread {
    Incomplete,
    Malformed,
}

/// The bytes that are left to read.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Unread> {
        self.0.split_off(..count).ok_or(Unread::Incomplete)
    }

    fn number(&mut self) -> Result<u64, Unread> {
        let (value, length) = varint(self.0).ok_or(Unread::Incomplete)?;
        self.bytes(length)?;
        Ok(value)
    }

    fn length(&mut self) -> Result<usize, Unread> {
        match self.number()? {
            length @ ..=MESSAGE_BYTES_MAX => Ok(length as usize),
            _ => Err(Unread::Malformed),
        }
    }

    fn sized(&mut self) -> Result<&'a [u8], Unread> {
        let length = self.length()?;
        self.bytes(length)
    }

    fn text(&mut self) -> Result<&'a str, Unread> {
        str::from_utf8(self.sized()?).map_err(|_| Unread::Malformed)
    }

    /// Reads the path of a broadcast, and the name of one of its tracks.
    fn track(&mut self) -> Result<Track, Unread> {
        let _path = self.text()?;
        let wanted = self.text()?;
        let found = Track::ALL.into_iter().find(|track| name(*track) == wanted);
        found.ok_or(Unread::Malformed)
    }

    fn piece(&mut self) -> Result<Piece, Unread> {
        let bytes = self.length()?;
        let rest = self.bytes(LABEL_BYTES)?;
        let label = || {
            let (source, rest) = rest.split_first_chunk()?;
            Label::read(*source, u64::from_be_bytes(*rest.first_chunk()?))
        };
        let label = label().ok_or(Unread::Malformed)?;

        let mut content = Vec::new();
        if label.kind == Kind::Report {
            content = self.bytes(bytes)?.to_vec();
        } else {
            self.bytes(filler_bytes(bytes))?;
        }
        Ok(Piece {
            label,
            bytes,
            content,
        })
    }

    /// Takes a whole message, and reads its first fields with `read`.
    fn first_fields<T>(&mut self, read: fn(&mut Self) -> Result<T, Unread>) -> Result<T, Unread> {
        read(&mut Self(self.sized()?)).map_err(|_| Unread::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::call::frame::tests::{picture, report};

    /// Reads a stream that arrives `step` bytes at a time, and describes the items that call for an action.
    fn items(mut expected: Expected, stream: &[u8], step: usize) -> io::Result<Vec<String>> {
        let mut described = Vec::new();
        let mut partial = Vec::new();
        for arrived in stream.chunks(step) {
            partial.extend_from_slice(arrived);
            let mut unread = &partial[..];
            while let Some(item) = expected.read(&mut unread)? {
                match item {
                    Item::Skipped => (),
                    Item::Piece(piece) => described.push(format!("{} x {}", piece.bytes, piece.label.number)),
                    other => described.push(format!("{other:?}")),
                }
            }
            partial = unread.to_vec();
        }
        assert!(partial.is_empty(), "{partial:?} is left");
        Ok(described)
    }

    /// A payload of pieces of these lengths. Each has its position as its number.
    fn payload(lengths: &[usize]) -> Vec<u8> {
        let mut payload = Vec::new();
        for (position, length) in (0..).zip(lengths) {
            let label = Label {
                number: position,
                ..picture(0).label
            };
            put_piece(
                Piece {
                    label,
                    bytes: *length,
                    content: Vec::new(),
                },
                &mut payload,
            );
        }
        payload
    }

    #[test]
    fn control_messages_have_the_layout_of_version_6() {
        assert_eq!(setup(), [1, 1, 0]);
        assert_eq!(announce_request("c7"), b"\x01\x03\x02c7");
        assert_eq!(announce_answer(9, None), [2, 9, 0]);
        assert_eq!(
            announce_answer(9, Some("c/1")),
            b"\x02\x09\x01\x00\x07\x03c/1\0\0\0"
        );
        assert_eq!(
            track_info(Track::Main),
            [7, 128, 0x53, 0x88, 0x80, 0x0f, 0x42, 0x40]
        );
        assert_eq!(
            subscribe(3, "c/1", Track::Main, 200),
            b"\x02\x11\x03\x03c/1\x04call\x80\x40\xc8\0\0\0\0"
        );
        assert_eq!(subscribe_start(64), [0, 2, 0x40, 64]);
    }

    #[test]
    fn frames_carry_signed_differences_and_datagrams_whole_times() {
        let mut stream = group_header(3, 5);
        put_frame(20, b"ab", &mut stream);
        assert_eq!(stream, b"\0\x03\x03\x05\0\x28\x02ab");
        assert_eq!(datagram(3, 5, 20, b"ab"), b"\x03\x05\x14ab");
    }

    #[test]
    fn a_group_gives_the_same_pieces_however_its_stream_is_cut() {
        let mut stream = group_header(1, 70_000);
        put_frame(1 << 40, &payload(&[1138, 1138, 36]), &mut stream);
        put_frame(0, &[], &mut stream);
        put_frame(33_333, &payload(&[197]), &mut stream);

        for step in [1, 2, 7, 1200, stream.len()] {
            let read = items(Expected::Header, &stream, step).expect("a group");
            assert_eq!(
                read.join(", "),
                "Group { subscription: 1, sequence: 70000 }, Frame { elapsed_us: 1099511627776 }, 1138 x 0, 1138 x 1, \
                 36 x 2, Frame { elapsed_us: 0 }, Frame { elapsed_us: 33333 }, 197 x 0"
            );
        }
    }

    #[test]
    fn a_piece_is_as_long_as_its_payload_and_arrives_with_its_label_and_length() {
        assert_eq!(payload(&[1100]).len(), 1100);

        for bytes in [0, 12, 13, 160, 1500] {
            let mut pieces = Vec::new();
            read_datagram(&datagram(1, 2, 3, &payload(&[bytes])), |piece| pieces.push(piece)).expect("read");
            let label = Label {
                number: 0,
                ..picture(0).label
            };
            assert_eq!(
                pieces,
                [Piece {
                    label,
                    bytes,
                    content: Vec::new()
                }]
            );
        }
    }

    #[test]
    fn a_report_arrives_with_its_content() {
        let reports = [0, 9, 1100].map(report);
        let mut payload = Vec::new();
        for piece in reports.iter().flat_map(|report| report.pieces()) {
            put_piece(piece, &mut payload);
        }

        let mut contents = Vec::new();
        read_datagram(&datagram(1, 2, 3, &payload), |piece| contents.push(piece.content)).expect("read");
        assert_eq!(contents, reports.map(|report| report.content));
    }

    #[test]
    fn each_kind_of_item_is_recognised() {
        let broadcast_has_ended = [1, 1, 0];
        let announcements = [&announce_answer(9, Some("4"))[..], &broadcast_has_ended].concat();
        for (expected, stream, described) in [
            (Expected::Header, setup(), ""),
            (Expected::Frame, vec![5, 0], "Frame { elapsed_us: -3 }"),
            (
                Expected::Request,
                announce_request(""),
                r#"AnnounceRequest { prefix: "" }"#,
            ),
            (
                Expected::Request,
                subscribe(70, "c/1", Track::Voice, 0),
                "Subscribe { id: 70, track: Voice }",
            ),
            (
                Expected::Request,
                b"\x06\x06\0\x04call".to_vec(),
                "TrackRequest(Main)",
            ),
            (Expected::Request, vec![3, 1, 0], "OtherRequest"),
            (
                Expected::AnnounceOk,
                announcements,
                r#"AnnounceOk, Announced { suffix: "4" }"#,
            ),
        ] {
            assert_eq!(
                items(expected, &stream, 1).expect(described).join(", "),
                described
            );
        }
    }

    #[test]
    fn malformed_input_is_refused_without_waiting_for_more() {
        let huge_message = [0, 0xbf, 0xff, 0xff, 0xff];
        let field_beyond_its_message = [1, 1, 5];
        let piece_beyond_its_frame = [&[0, 2][..], &payload(&[3])].concat();

        assert!(items(Expected::Header, &huge_message, 1).is_err());
        assert!(items(Expected::Request, &field_beyond_its_message, 1).is_err());
        assert!(items(Expected::Frame, &piece_beyond_its_frame, 1).is_err());
        for datagram in [&[1, 2][..], &[1, 2, 3, 9, 0]] {
            assert!(read_datagram(datagram, |_| ()).is_err());
        }
    }
}
