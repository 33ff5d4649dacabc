//! As much HTTP/3 as one WebTransport session needs (draft-ietf-webtrans-http3-02, which browsers speak).
//!
//! The client's first bidirectional stream is the CONNECT request and lives as long as the session. Its next one is the
//! control stream. Its unidirectional streams carry settings and QPACK state; without a dynamic table, neither matters.

use super::connection::read;
use crate::front_end::http;
use bytes::Bytes;
use drover_wire::quic::{put_frame, put_varint, varint};
use quinn_proto::{Connection, Dir, StreamId, VarInt};
use web_transport_proto::http::StatusCode;
use web_transport_proto::{ConnectRequest, ConnectResponse, Setting, Settings};

pub(super) const ALPN: &[u8] = b"h3";
/// How many streams a client must be allowed to open: two bidirectional ones (the CONNECT request and Drover's control
/// stream), and three unidirectional ones (HTTP/3's settings, and QPACK's encoder and decoder).
pub(super) const CLIENT_STREAMS: (u32, u32) = (2, 3);
/// The HTTP/3 error code H3_NO_ERROR, which closes a stream or connection without an error.
pub(super) const NO_ERROR: u32 = 0x100;

const DATA_FRAME: u64 = 0;
const HEADERS_FRAME: u64 = 1;
const BIDI_STREAM: u64 = 0x41;
const UNI_STREAM: u64 = 0x54;
const CLOSE_CAPSULE: u64 = 0x2843;
/// In QPACK (RFC 9204), this begins a field whose name is entry 6 of the static table, `date`. The value's length follows.
const DATE_FIELD: u8 = 0x50 | 6;
const REQUEST_BYTES_MAX: usize = http::HEAD_BYTES_MAX;

/// The result of [`WebTransport::advance`].
pub(super) enum Progress {
    Nothing,
    /// The control stream is open and its header read.
    Control {
        session: StreamId,
        stream: StreamId,
    },
    /// The client has closed the session.
    Ended,
    Violation,
}

/// The HTTP/3 state of one connection.
#[derive(Default)]
pub(super) struct WebTransport {
    path: &'static str,
    session: Option<StreamId>,
    has_control: bool,
    /// A request was answered with 404, and that is yet to be reported.
    pub(super) has_refused_path: bool,
    /// The bidirectional stream whose beginning is being collected in `buffer`.
    pending: Option<StreamId>,
    buffer: Vec<u8>,
    /// The client's unidirectional streams, each with its type as far as it was read.
    others: Vec<(StreamId, Vec<u8>)>,
}

/// Decodes the two varints at the start of `bytes`. Returns them, and the number of bytes that they take together.
fn two_varints(bytes: &[u8]) -> Option<(u64, u64, usize)> {
    let (first, at) = varint(bytes)?;
    let (second, len) = varint(&bytes[at..])?;
    Some((first, second, at + len))
}

/// The first HEADERS frame, once it is complete.
fn headers_frame(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        let (kind, len, at) = two_varints(bytes)?;
        let frame = bytes.split_off(..usize::try_from(len).ok()?.checked_add(at)?)?;
        if kind == HEADERS_FRAME {
            return Some(frame);
        }
    }
}

/// The beginning of the relay's HTTP/3 control stream, whose SETTINGS offer one session of draft 2 or 7.
///
/// The library's `enable_webtransport` would offer later drafts too. Those need credit for the session's flow control,
/// which the relay does not grant, so a client that chose one could not open a stream.
fn settings() -> Vec<u8> {
    let mut settings = Settings::default();
    for setting in [
        Setting::ENABLE_CONNECT_PROTOCOL,
        Setting::ENABLE_DATAGRAM,
        Setting::ENABLE_DATAGRAM_DEPRECATED,
        Setting::WEBTRANSPORT_ENABLE_DEPRECATED,
        Setting::WEBTRANSPORT_MAX_SESSIONS_DEPRECATED,
        Setting::WEBTRANSPORT_MAX_SESSIONS,
    ] {
        settings.insert(setting, 1_u32.into());
    }

    let mut bytes = Vec::new();
    settings.encode(&mut bytes);
    bytes
}

/// The HEADERS frame of a response.
fn response(status: StatusCode) -> Vec<u8> {
    let mut undated = Vec::new();
    let _ = ConnectResponse::new(status).encode(&mut undated);
    let frame_header_bytes = two_varints(&undated).map_or(0, |(_, _, bytes)| bytes);

    // The library takes no further header, so `Date` is appended to its fields.
    let date = http::date();
    let mut fields = undated.split_off(frame_header_bytes);
    fields.extend([DATE_FIELD, date.len() as u8]);
    fields.extend(date.as_bytes());

    let mut frame = Vec::new();
    put_varint(HEADERS_FRAME, &mut frame);
    put_frame(&fields, &mut frame);
    frame
}

impl WebTransport {
    /// Starts HTTP/3 by sending the server's SETTINGS. The write is not retried: a client whose flow control does not
    /// admit these few bytes runs into the handshake deadline.
    pub(super) fn start(quic: &mut Connection, path: &'static str) -> Box<Self> {
        if let Some(id) = quic.streams().open(Dir::Uni) {
            let _ = quic.send_stream(id).write(&settings());
        }

        Box::new(Self {
            path,
            ..Self::default()
        })
    }

    /// The number of streams on which the relay sends HTTP/3 itself. They stay open when the application's streams are
    /// finished, so closing must not wait for them.
    pub(super) fn open_streams(&self) -> usize {
        let settings_streams = 1;
        settings_streams + [self.session, self.pending].iter().flatten().count()
    }

    /// Reads every stream but the control stream.
    pub(super) fn advance(&mut self, quic: &mut Connection) -> Progress {
        let are_allowed = self.discard_unidirectional(quic);
        if !are_allowed {
            return Progress::Violation;
        }

        loop {
            // Discard what arrives on the session's CONNECT stream, and only watch for its end. A client closes the
            // session with a message on that stream (a close capsule), but always ends the stream after it, so nothing
            // needs parsing.
            if let Some(session) = self.session {
                let has_ended = read(quic, session, usize::MAX, |_| {});
                if has_ended {
                    return Progress::Ended;
                }
            }

            self.pending = self.pending.or_else(|| quic.streams().accept(Dir::Bi));
            let Some(stream) = self.pending else {
                return Progress::Nothing;
            };

            // Without a session, the stream is an HTTP request. With one, it is Drover's control stream, whose header
            // is read byte by byte, to leave what follows it in the stream.
            let had = self.buffer.len();
            let wanted = self.session.map_or(REQUEST_BYTES_MAX - had, |_| 1);
            let ended = read(quic, stream, wanted, |bytes| self.buffer.extend(bytes));

            if let Some(session) = self.session
                && let Some((kind, session_id, _header_bytes)) = two_varints(&self.buffer)
            {
                self.clear_pending();
                if (kind, session_id) != (BIDI_STREAM, session.into()) || self.has_control {
                    return Progress::Violation;
                }
                self.has_control = true;
                return Progress::Control { session, stream };
            } else if let Some(request) = headers_frame(&self.buffer) {
                // There is no session yet, since a frame begins with two varints, which the branch above would take.
                self.session = self.respond(quic, stream, request).then_some(stream);
                // Every refused request gets a 404, so the connection reports each as `Input::UnknownPath`.
                self.has_refused_path |= self.session.is_none();
                self.clear_pending();
            } else if ended || wanted == 0 {
                return Progress::Violation;
            } else if self.buffer.len() == had {
                return Progress::Nothing;
            }
        }
    }

    /// Forgets the stream whose beginning was being collected.
    fn clear_pending(&mut self) {
        self.pending = None;
        self.buffer = Vec::new();
    }

    /// Discards what the client's unidirectional streams carry. Returns `false` if one of them is a WebTransport
    /// stream, which clients may not open.
    fn discard_unidirectional(&mut self, quic: &mut Connection) -> bool {
        while let Some(id) = quic.streams().accept(Dir::Uni) {
            self.others.push((id, Vec::new()));
        }

        let mut allowed = true;
        self.others.retain_mut(|(id, kind)| {
            // A stream's type is a varint, which has at most 8 bytes.
            let ended = read(quic, *id, usize::MAX, |bytes| {
                kind.extend(bytes.iter().take(8 - kind.len()))
            });
            allowed &= !matches!(varint(kind), Some((UNI_STREAM, _)));
            !ended
        });
        allowed
    }

    /// Answers a request. Returns whether it opens the session.
    fn respond(&self, quic: &mut Connection, stream: StreamId, mut request: &[u8]) -> bool {
        let found = ConnectRequest::decode(&mut request).is_ok_and(|request| request.url.path() == self.path);
        let status = if found {
            StatusCode::OK
        } else {
            StatusCode::NOT_FOUND
        };

        let _ = quic.send_stream(stream).write(&response(status));
        if !found {
            let _ = quic.send_stream(stream).finish();
            let _ = quic.recv_stream(stream).stop(NO_ERROR.into());
        }
        found
    }

    /// Ends the session with a close code. `false` if there is no session.
    pub(super) fn close(&self, quic: &mut Connection, code: u32) -> bool {
        let Some(session) = self.session else { return false };

        let mut capsule = Vec::new();
        put_varint(CLOSE_CAPSULE, &mut capsule);
        put_frame(&code.to_be_bytes(), &mut capsule);
        let mut frame = Vec::new();
        put_varint(DATA_FRAME, &mut frame);
        put_frame(&capsule, &mut frame);

        let _ = quic.send_stream(session).write(&frame);
        let _ = quic.send_stream(session).finish();
        true
    }
}

/// What a unidirectional stream of the session begins with.
pub(super) fn stream_header(session: StreamId) -> Vec<u8> {
    let mut header = Vec::new();
    put_varint(UNI_STREAM, &mut header);
    put_varint(session.into(), &mut header);
    header
}

/// The HTTP/3 error code for an application's stream error.
pub(super) fn stream_error(code: u32) -> VarInt {
    VarInt::from_u64(web_transport_proto::error_to_http3(code)).unwrap_or_default()
}

/// A datagram of the session (RFC 9297).
pub(super) fn datagram(session: StreamId, message: &[u8]) -> Bytes {
    let mut datagram = Vec::with_capacity(1 + message.len());
    put_varint(session.index(), &mut datagram);
    datagram.extend(message);
    datagram.into()
}

/// The message in a datagram, if it belongs to the session.
pub(super) fn open_datagram(session: StreamId, datagram: &Bytes) -> Option<Bytes> {
    let (index, at) = varint(datagram)?;
    (index == session.index()).then(|| datagram.slice(at..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_offer_drafts_2_and_7_and_no_later_one() {
        let bytes = settings();
        let sent = Settings::decode(&mut &bytes[..]).unwrap();
        let mut sent = Vec::from_iter(
            sent.iter()
                .map(|(id, value)| (id.0.into_inner(), value.into_inner())),
        );
        sent.sort_unstable();

        let ids = [0x08, 0x33, 0xff_d277, 0x2b60_3742, 0x2b60_3743, 0xc671_706a];
        assert_eq!(sent, ids.map(|id| (id, 1)));
    }

    #[test]
    fn a_response_is_well_formed_and_ends_with_its_date() {
        let frame = response(StatusCode::OK);
        assert_eq!(
            ConnectResponse::decode(&mut &frame[..]).unwrap().status,
            StatusCode::OK
        );

        let (fields, date) = frame.split_at(frame.len() - 29);
        assert!(fields.ends_with(&[DATE_FIELD, 29]));
        httpdate::parse_http_date(str::from_utf8(date).unwrap()).unwrap();
    }
}
