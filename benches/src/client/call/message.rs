//! What the participants of a call exchange, whichever protocol carries it.

use crate::base::traffic::pieces;
use drover_wire::id::CallId;

/// How many low bits of a [counter](Label::counter) hold the due time in µs, which is enough for 25 days. The 20 bits above
/// them hold [`Label::number`].
const DUE_BITS: u32 = 41;
const NUMBER_MASK: u64 = (1 << 20) - 1;

/// What a frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Audio or video.
    Plain,
    /// Audio or video that the last participant echoes.
    Probe,
    /// The last participant's echo of a [`Kind::Probe`] frame. It carries that frame's due time and number, so that the
    /// first participant can time the round trip.
    Answer,
    /// Audio that is sent beside a video.
    Voice,
    /// What a viewer has received of the videos of its call. It is always a single piece.
    Report,
}

/// One of the series of frames that a participant sends at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Track {
    /// The only traffic, or the video of two.
    Main,
    Voice,
    Reports,
}

impl Track {
    pub(crate) const ALL: [Self; 3] = [Self::Main, Self::Voice, Self::Reports];
}

impl Kind {
    const ALL: [Self; 5] = [Self::Plain, Self::Probe, Self::Answer, Self::Voice, Self::Report];

    pub(crate) fn track(self) -> Track {
        match self {
            Self::Plain | Self::Probe | Self::Answer => Track::Main,
            Self::Voice => Track::Voice,
            Self::Report => Track::Reports,
        }
    }
}

/// What a piece says of itself. It travels as three bytes that name the source, and a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) kind: Kind,
    /// The sender's index among the participants of its call.
    pub(crate) place: u16,
    /// The time at which the piece was due, by the sender's clock. It arrives rounded down to whole microseconds.
    pub(crate) due_ns: u64,
    /// Counts the sender's pieces. Only the low bits are sent: see [`Label::whole_number`].
    pub(crate) number: u64,
}

impl Label {
    pub(super) fn source(&self) -> [u8; 3] {
        let [low, high] = self.place.to_le_bytes();
        [self.kind as u8, low, high]
    }

    /// The due time and the number, in 61 bits.
    pub(super) fn counter(&self) -> u64 {
        ((self.number & NUMBER_MASK) << DUE_BITS) | (self.due_ns / 1000)
    }

    /// The label with this source and this counter, whose top bits are ignored.
    pub(super) fn read([kind, low, high]: [u8; 3], counter: u64) -> Option<Self> {
        Some(Self {
            kind: *Kind::ALL.get(usize::from(kind))?,
            place: u16::from_le_bytes([low, high]),
            due_ns: (counter & ((1 << DUE_BITS) - 1)) * 1000,
            number: (counter >> DUE_BITS) & NUMBER_MASK,
        })
    }

    /// Restores the full number, of which only the low 20 bits are transmitted. `sent` is how many pieces the sender has
    /// sent by now.
    pub(crate) fn whole_number(&self, sent: u64) -> u64 {
        sent.saturating_sub(sent.wrapping_sub(self.number) & NUMBER_MASK)
    }
}

/// What a participant sends at one time: a picture, a frame of audio, or a report. Except in a report, its bytes are
/// filler, which the mappings make.
#[derive(Clone, Debug)]
pub(crate) struct Picture {
    pub(crate) call_id: CallId,
    /// The label of its first piece. The others have the following numbers.
    pub(crate) label: Label,
    pub(crate) bytes: usize,
    /// The bytes of a [report](Kind::Report). It is empty for anything else.
    pub(crate) content: Vec<u8>,
    /// Whether it belongs to a video whose key frames are known.
    pub(crate) is_video: bool,
    /// Whether it can be shown without the earlier ones.
    pub(crate) is_key: bool,
    /// The pieces that its sender has sent before, over all runs.
    pub(crate) sent_before: u64,
    /// Over how many of Weald's streams its sender spreads the pieces, to stay within the cap on each.
    pub(crate) streams: u64,
}

impl Picture {
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece> {
        let first = self.label;
        let numbered = (first.number..).zip(pieces(self.bytes));
        numbered.map(move |(number, bytes)| Piece {
            label: Label { number, ..first },
            bytes,
            content: self.content.clone(),
        })
    }
}

/// A part of a picture that fits one MEDIA frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) label: Label,
    pub(crate) bytes: usize,
    /// As in its [`Picture`].
    pub(crate) content: Vec<u8>,
}

/// What a participant receives.
pub(crate) enum Message<'a> {
    Piece(Piece),
    /// The answer to a [probe](super::mapping::Mapping::probe).
    ProbeAnswer,
    /// Any other frame of the Weald protocol, such as a refusal.
    Frame(&'a [u8]),
}
