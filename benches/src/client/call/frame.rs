//! A piece as a MEDIA frame. Frames are written from a template and read at fixed offsets, without the codec, because the
//! generator must stay cheaper than the relay.

use super::message::{Kind, Label, Picture, Piece};
use crate::base::traffic::FRAME_BYTES_MAX;
use drover_wire::weald::video::Mark;

/// The first bytes of the CBOR encoding of every MEDIA frame sent here. They are followed by the call id, the byte
/// `0x44`, the stream id, the byte `0x1b` and the sequence number.
const MEDIA_HEAD: [u8; 5] = [0x82, 0x18, 0x18, 0x84, 0x50];
const CALL_AT: usize = 5;
const STREAM_AT: usize = 22;
const SEQ_AT: usize = 27;
/// The bytes that hold a frame's label. The length of the ciphertext follows them.
pub(super) const LABELLED_BYTES: usize = 35;
/// A bit that is set in every unmarked sequence number, so that it encodes as eight bytes, as a marked one does.
const SEQ_BASE: u64 = 1 << 62;
/// The longest head, in which the length of the ciphertext takes three bytes.
const HEAD_BYTES_MAX: usize = LABELLED_BYTES + 3;
/// The byte that ciphertexts are made of.
pub(super) const FILLER: u8 = 0x11;
const _: () = assert!(FRAME_BYTES_MAX <= u16::MAX as usize);

/// A MEDIA frame, which consists of its head, and of either filler or the content of a report.
pub(super) struct MediaFrame {
    head: [u8; HEAD_BYTES_MAX],
    head_bytes: usize,
    pub(super) filler_bytes: usize,
    pub(super) content: Vec<u8>,
}

impl MediaFrame {
    /// The frames of a picture's pieces, without marks.
    pub(super) fn all(picture: &Picture) -> impl Iterator<Item = Self> {
        (picture.sent_before..)
            .zip(picture.pieces())
            .map(|(sent, piece)| {
                let stream = (sent % picture.streams) as u8;
                let seq = SEQ_BASE | piece.label.counter();
                Self::new(picture, piece, stream, seq)
            })
    }

    /// The frames of a picture of a video, with the marks that tell the relay where its groups begin.
    pub(super) fn marked(picture: &Picture) -> impl Iterator<Item = Self> {
        picture.pieces().enumerate().map(|(index, piece)| {
            let mark = if picture.is_key && index == 0 {
                Mark::KeyFrame
            } else {
                Mark::Other
            };
            let seq = mark.seq(piece.label.counter());
            Self::new(picture, piece, 0, seq)
        })
    }

    fn new(picture: &Picture, piece: Piece, stream: u8, seq: u64) -> Self {
        let mut head = [0; HEAD_BYTES_MAX];
        head[..CALL_AT].copy_from_slice(&MEDIA_HEAD);
        head[CALL_AT..STREAM_AT - 1].copy_from_slice(&picture.call_id.0);
        let [kind, low, high] = piece.label.source();
        head[STREAM_AT - 1..SEQ_AT].copy_from_slice(&[0x44, kind, low, high, stream, 0x1b]);
        head[SEQ_AT..LABELLED_BYTES].copy_from_slice(&seq.to_be_bytes());

        // CBOR puts one byte before up to 23 bytes, two before up to 255, and three before more.
        let [high, low] = (piece.bytes as u16).to_be_bytes();
        let length: &[u8] = match piece.bytes {
            ..24 => &[0x40 | low],
            24..256 => &[0x58, low],
            _ => &[0x59, high, low],
        };
        let head_bytes = LABELLED_BYTES + length.len();
        head[LABELLED_BYTES..head_bytes].copy_from_slice(length);

        Self {
            head,
            head_bytes,
            filler_bytes: piece.bytes - piece.content.len(),
            content: piece.content,
        }
    }

    pub(super) fn head(&self) -> &[u8] {
        &self.head[..self.head_bytes]
    }

    pub(super) fn len(&self) -> usize {
        self.head_bytes + self.content.len() + self.filler_bytes
    }

    /// Appends the whole frame.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        static FILLING: [u8; FRAME_BYTES_MAX] = [FILLER; _];
        out.extend_from_slice(self.head());
        out.extend_from_slice(&self.content);
        out.extend_from_slice(&FILLING[..self.filler_bytes]);
    }
}

/// The length of the MEDIA frame that carries this many bytes.
pub(crate) fn frame_bytes(piece_bytes: usize) -> usize {
    let length_bytes = match piece_bytes {
        ..24 => 1,
        24..256 => 2,
        _ => 3,
    };
    LABELLED_BYTES + length_bytes + piece_bytes
}

/// The piece in a MEDIA frame that a bench has sent. `None` for any other frame.
pub(super) fn read(frame: &[u8]) -> Option<Piece> {
    let mut piece = read_head(frame.first_chunk()?, frame.len())?;
    if piece.label.kind == Kind::Report {
        piece.content = frame[frame.len() - piece.bytes..].to_vec();
    }
    Some(piece)
}

/// As [`read`], given the beginning and the length of a frame that is no report.
pub(super) fn read_head(head: &[u8; LABELLED_BYTES], frame_bytes: usize) -> Option<Piece> {
    if !head.starts_with(&MEDIA_HEAD) {
        return None;
    }

    let label = Label::read(
        *head[STREAM_AT..].first_chunk()?,
        u64::from_be_bytes(*head.last_chunk()?),
    )?;
    let bytes = match frame_bytes - LABELLED_BYTES {
        rest @ ..=24 => rest.saturating_sub(1),
        rest @ ..=257 => rest - 2,
        rest => rest - 3,
    };
    Some(Piece {
        label,
        bytes,
        content: Vec::new(),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use drover_wire::id::CallId;
    use drover_wire::weald::frame::Frame;
    use std::assert_matches;

    pub(crate) fn picture(bytes: usize) -> Picture {
        let label = Label {
            kind: Kind::Probe,
            place: 300,
            due_ns: 123_456_000,
            number: 3 << 20 | 77,
        };
        Picture {
            call_id: CallId([7; 16]),
            label,
            bytes,
            content: Vec::new(),
            is_video: false,
            is_key: false,
            sent_before: 4,
            streams: 3,
        }
    }

    pub(in crate::client::call) fn report(bytes: usize) -> Picture {
        let mut report = picture(bytes);
        report.label.kind = Kind::Report;
        report.content = (0..bytes).map(|at| at as u8).collect();
        report
    }

    #[test]
    fn a_report_carries_its_content_as_its_ciphertext() {
        for report in [0, 23, 24, 256, 1100].map(report) {
            let mut out = Vec::new();
            MediaFrame::all(&report).for_each(|frame| frame.put(&mut out));
            assert_matches!(Frame::decode(&out), Ok(Frame::Media { ct, .. }) if ct == report.content);
            assert_eq!(read(&out).map(|piece| piece.content), Some(report.content));
        }
    }

    #[test]
    fn only_the_first_piece_of_a_key_frame_is_marked_as_one() {
        let mark = |frame: MediaFrame| {
            let mut out = Vec::new();
            frame.put(&mut out);
            let Ok(Frame::Media { seq, .. }) = Frame::decode(&out) else {
                panic!("no MEDIA")
            };
            assert_eq!(read(&out).map(|piece| piece.label.due_ns), Some(123_456_000));
            Mark::of(seq)
        };
        let other = picture(2000);
        let key = Picture {
            is_key: true,
            ..other.clone()
        };

        assert_eq!(
            Vec::from_iter(MediaFrame::marked(&key).map(mark)),
            [Some(Mark::KeyFrame), Some(Mark::Other)]
        );
        assert_eq!(
            Vec::from_iter(MediaFrame::marked(&other).map(mark)),
            [Some(Mark::Other); 2]
        );
        assert_eq!(Vec::from_iter(MediaFrame::all(&key).map(mark)), [None; 2]);
    }

    #[test]
    fn the_codec_reads_a_frame_which_says_what_it_is_and_when_it_was_due() {
        for bytes in [0, 23, 24, 160, 255, 256, 1500] {
            let picture = picture(bytes);
            let mut out = Vec::new();
            MediaFrame::all(&picture).for_each(|frame| frame.put(&mut out));

            let Ok(Frame::Media {
                call_id, ct, stream, ..
            }) = Frame::decode(&out)
            else {
                panic!("no MEDIA")
            };
            assert_eq!((call_id, ct.len(), stream[3]), (picture.call_id, bytes, 1));
            assert_eq!(frame_bytes(bytes), out.len());

            let piece = read(&out).expect("a piece");
            let number = piece.label.whole_number(picture.label.number + 9);
            assert_eq!(
                (
                    Label {
                        number,
                        ..piece.label
                    },
                    piece.bytes
                ),
                (picture.label, bytes)
            );
        }
    }
}
