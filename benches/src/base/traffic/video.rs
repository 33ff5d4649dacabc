//! Video: pictures of varying size, and a large key frame at intervals.

use super::source::{Content, Defaults, Entry, Kind, Pace, Source};

/// The seconds between two key frames of video.
pub(super) const KEY_INTERVAL_S: f64 = 2.0;

pub(super) struct Video;

impl Kind for Video {
    fn name(&self) -> &str {
        "video"
    }

    fn content(&self) -> Content {
        Content::Pictures
    }

    fn defaults(&self) -> Defaults {
        Defaults::VIDEO
    }

    fn adaptable_bits_per_s(&self, pace: &Pace) -> Option<f64> {
        let pictures = key_interval(pace) as f64;
        let group_bytes = (pictures - 1.0 + pace.key_frame as f64) * pace.size_bytes as f64;
        Some(8.0 * group_bytes / (pictures * pace.period_s))
    }

    fn source(&'static self, mut pace: Pace) -> Box<dyn Source> {
        // Each sender begins at its own point between two key frames.
        let key_interval = key_interval(&pace);
        let number = pace.rng.u64(..key_interval);
        pace.offset_s -= number as f64 * pace.period_s;
        Box::new(Camera {
            pace,
            key_interval,
            number,
        })
    }
}

/// The pictures from one key frame to the next.
fn key_interval(pace: &Pace) -> u64 {
    (KEY_INTERVAL_S / pace.period_s).round().max(1.0) as u64
}

struct Camera {
    pace: Pace,
    key_interval: u64,
    /// The number of the next picture.
    number: u64,
}

impl Source for Camera {
    fn next_due_s(&self) -> f64 {
        self.pace.at_s(self.number)
    }

    fn take(&mut self) -> Entry {
        let at_s = self.next_due_s();
        let is_key = self.number.is_multiple_of(self.key_interval);
        self.number += 1;

        let mean_bytes = self.pace.size_bytes;
        let bytes = if is_key {
            mean_bytes * self.pace.key_frame
        } else {
            mean_bytes / 2 + self.pace.rng.usize(..=mean_bytes)
        };
        Entry { at_s, bytes, is_key }
    }
}
