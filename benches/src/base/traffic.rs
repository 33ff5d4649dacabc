//! What a participant of a call sends, and when. A new kind of traffic is a file with a [`Kind`], and an entry in
//! [`BUILT_IN`].

mod audio;
mod ffprobe;
mod recording;
mod source;
mod video;

use crate::base::error::Error;
use recording::Recording;
pub(crate) use source::{
    BURST_BYTES_MAX, Entry, FRAME_BYTES_MAX, FRAMES_PER_S_MAX, KEY_FRAME, PIECE_BYTES, Pace, SPAN_S_MAX,
    Source, pieces,
};
use source::{Content, Defaults, Kind};
use std::fmt;
use std::path::Path;

/// The kinds that `--traffic` takes by name.
pub(crate) const BUILT_IN: &[Traffic] = &[Traffic::STEADY, Traffic::VOICE, Traffic::VIDEO];

/// The value of `--traffic`.
#[derive(Clone, Copy)]
pub(crate) struct Traffic(&'static dyn Kind);

impl Traffic {
    pub(crate) const STEADY: Self = Self(&audio::STEADY);
    pub(crate) const VOICE: Self = Self(&audio::VOICE);
    pub(crate) const VIDEO: Self = Self(&video::Video);

    /// Reads the name of a kind, or else a file.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if let Some(traffic) = BUILT_IN.iter().find(|traffic| traffic.name() == text) {
            return Ok(*traffic);
        }

        let why = match Recording::read(Path::new(text)) {
            // Leaking the recording is harmless: the file is read once per command, and is needed until the command ends.
            Ok(recording) => return Ok(Self(Box::leak(Box::new(recording)))),
            Err(error @ Error::File { .. }) => {
                let names = Vec::from_iter(BUILT_IN.iter().map(|traffic| traffic.name()));
                format!("{} or a file is expected: {error}", names.join(", "))
            }
            Err(error) => error.to_string(),
        };
        Err(format!(
            "{why}. To list the pictures of a clip, run `{}`",
            ffprobe::COMMAND
        ))
    }

    /// The traffic's name in reports.
    pub(crate) fn name(self) -> &'static str {
        self.0.name()
    }

    /// The file that the traffic was read from.
    pub(crate) fn file(self) -> Option<&'static Path> {
        self.0.file()
    }

    /// The load unless the options state another.
    pub(crate) fn defaults(self) -> Defaults {
        self.0.defaults()
    }

    /// The length of one frame, if the traffic is taken for speech at its default pace. `None` if it cannot be speech.
    pub(crate) fn frame_ms(self) -> Option<f64> {
        self.0.frame_ms()
    }

    /// Whether the traffic consists of equal frames, as speech does.
    pub(crate) fn is_audio(self) -> bool {
        self.0.content() == Content::Speech
    }

    /// Whether the traffic consists of pictures, of which some are known to be key frames.
    pub(crate) fn has_key_frames(self) -> bool {
        self.0.content() == Content::Pictures
    }

    /// The mean rate at this pace, if a sender can lower it by making its entries smaller.
    pub(crate) fn adaptable_bits_per_s(self, pace: &Pace) -> Option<f64> {
        self.0.adaptable_bits_per_s(pace)
    }

    /// What one participant sends.
    pub(crate) fn source(self, pace: Pace) -> Box<dyn Source> {
        self.0.source(pace)
    }

    /// Plays a sender's first minute. Returns the number of MEDIA frames in its busiest second, and the bytes of the whole
    /// minute.
    pub(crate) fn demand(self, pace: Pace) -> (usize, usize) {
        let mut source = self.source(pace);
        let mut frames = [0; 60];
        let mut bytes = 0;
        while let Some(second) = frames.get_mut(source.next_due_s() as usize) {
            let entry = source.take();
            *second += pieces(entry.bytes).len();
            bytes += entry.bytes;
        }
        (frames.into_iter().max().unwrap_or(0), bytes)
    }
}

impl Default for Traffic {
    fn default() -> Self {
        Self::STEADY
    }
}

impl PartialEq for Traffic {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name() && self.file() == other.file()
    }
}

impl fmt::Debug for Traffic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

#[cfg(test)]
mod tests;
