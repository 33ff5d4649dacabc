//! What a kind of traffic provides, and the limits that all kinds keep.

use crate::base::columns::Column;
use std::path::Path;

/// The most ciphertext in a MEDIA frame.
pub(crate) const FRAME_BYTES_MAX: usize = 1500;
/// Payloads above [`FRAME_BYTES_MAX`] are split into frames of this size, which fit a QUIC datagram on any path.
pub(crate) const PIECE_BYTES: usize = 1100;
/// The most bytes of one video picture, or of one entry in a recorded traffic file.
pub(crate) const BURST_BYTES_MAX: usize = 1 << 20;
/// The highest frame rate that is accepted. No real audio or video has more, so a recording that does must have its
/// times in another unit than assumed.
pub(crate) const FRAMES_PER_S_MAX: f64 = 10_000.0;
/// The longest recording, and the longest time between two frames: a day.
pub(crate) const SPAN_S_MAX: f64 = 86_400.0;

/// The columns of a file of entries. Each is recognised by any of these substrings in its title.
pub(super) const TIME: Column = Column::time("time", &["time", "ms", "sec"]);
pub(super) const SIZE: Column = Column::whole("size", &["size", "len", "bytes"]);

/// The size of a key frame without `--key-frame`, as a multiple of the mean size of the other pictures.
pub(crate) const KEY_FRAME: usize = 10;

/// A kind of traffic.
pub(crate) trait Kind: Sync {
    /// Its name in reports and, unless it is a file, on the command line.
    fn name(&self) -> &str;

    fn content(&self) -> Content;

    fn defaults(&self) -> Defaults;

    /// The length of one frame, if the traffic is taken for speech at its default pace. `None` if it cannot be speech.
    fn frame_ms(&self) -> Option<f64> {
        Some(1e3 / self.defaults().frames_per_s)
    }

    /// The file that it was read from.
    fn file(&self) -> Option<&Path> {
        None
    }

    /// The mean rate at this pace, if a sender can lower it by making its entries smaller.
    fn adaptable_bits_per_s(&self, _pace: &Pace) -> Option<f64> {
        None
    }

    /// What one participant sends.
    fn source(&'static self, pace: Pace) -> Box<dyn Source>;
}

/// What one participant sends, without end.
pub(crate) trait Source: Send {
    /// When the next entry is due, in seconds since the start.
    fn next_due_s(&self) -> f64;

    /// Makes the entry that is due.
    fn take(&mut self) -> Entry;

    /// Tells the source that its entries are scored from this second on. The time of the next entry stays the same.
    fn measure_from(&mut self, _at_s: f64) {}
}

/// What a traffic's entries are, which decides how they are scored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Equal frames.
    Speech,
    /// Pictures, of which some are key frames.
    Pictures,
    /// Packets of which nothing more is known.
    Packets,
}

/// The load that a kind of traffic has unless the options state another.
pub(crate) struct Defaults {
    pub(crate) calls: usize,
    pub(crate) frames_per_s: f64,
    pub(crate) size_bytes: usize,
}

impl Defaults {
    pub(super) const AUDIO: Self = Self {
        calls: 80,
        frames_per_s: 50.0,
        size_bytes: 160,
    };
    /// Video of about 0.9 Mbit/s.
    pub(super) const VIDEO: Self = Self {
        calls: 10,
        frames_per_s: 30.0,
        size_bytes: 3300,
    };
}

/// The rate and the size that one sender is asked for.
pub(crate) struct Pace {
    pub(super) period_s: f64,
    pub(super) size_bytes: usize,
    /// See [`KEY_FRAME`].
    pub(super) key_frame: usize,
    /// When the first entry is due.
    pub(super) offset_s: f64,
    /// See [`Self::new`].
    pub(super) phase: f64,
    pub(super) rng: fastrand::Rng,
}

impl Pace {
    /// `phase`, from 0 to 1, delays the sender by that fraction of a period, so that senders do not all send at once. The
    /// same seed gives the same entries.
    pub(crate) fn new(frames_per_s: f64, size_bytes: usize, phase: f64, seed: u64) -> Self {
        Self {
            period_s: 1.0 / frames_per_s,
            size_bytes,
            key_frame: KEY_FRAME,
            offset_s: phase / frames_per_s,
            phase,
            rng: fastrand::Rng::with_seed(seed),
        }
    }

    pub(crate) fn with_key_frame(self, key_frame: usize) -> Self {
        Self { key_frame, ..self }
    }

    /// The time after this many periods.
    pub(super) fn at_s(&self, periods: u64) -> f64 {
        self.offset_s + periods as f64 * self.period_s
    }
}

/// What a sender sends at one time: a frame of audio, a picture, or a line of a recording.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Entry {
    /// The seconds since the start of the schedule or the recording.
    pub(crate) at_s: f64,
    pub(crate) bytes: usize,
    /// Whether it is a picture that can be shown without the earlier ones.
    pub(crate) is_key: bool,
}

/// The sizes of the MEDIA frames that carry this many bytes.
pub(crate) fn pieces(bytes: usize) -> impl ExactSizeIterator<Item = usize> {
    let piece = if bytes > FRAME_BYTES_MAX {
        PIECE_BYTES
    } else {
        FRAME_BYTES_MAX
    };
    (0..bytes.div_ceil(piece).max(1)).map(move |number| piece.min(bytes - number * piece))
}
