//! A video of 0.9 Mbit/s like that of the bench, and the share of time for which a viewer sees it frozen.

use super::video::marked_frame;
use drover_wire::weald::video::{COUNTER_MASK, Mark};
use fastrand::Rng;

const PICTURES_PER_S: u64 = 30;
const GROUP_PICTURES: u64 = 60;
const PICTURE_BYTES: usize = 3300;
const PIECE_BYTES: usize = 1100;
/// A picture that stays for longer than this is a freeze.
const FREEZE_MS: u64 = 190;

pub(super) struct Camera {
    rng: Rng,
    /// The place of the first picture in its group.
    phase: u64,
    pieces: u64,
    /// The number of each picture's last piece.
    ends: Vec<u64>,
}

impl Camera {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(!seed);
        Self {
            phase: rng.u64(..GROUP_PICTURES),
            rng,
            pieces: 0,
            ends: Vec::new(),
        }
    }

    /// The frames of the picture that is due at this time, if one is.
    pub(super) fn frames(&mut self, ms: u64) -> Vec<Vec<u8>> {
        let picture = self.ends.len() as u64;
        if ms < picture * 1000 / PICTURES_PER_S {
            return Vec::new();
        }

        let is_key = (self.phase + picture).is_multiple_of(GROUP_PICTURES);
        let bytes = if is_key {
            10 * PICTURE_BYTES
        } else {
            PICTURE_BYTES / 2 + self.rng.usize(..=PICTURE_BYTES)
        };
        let mut frames = Vec::new();
        for at in (0..bytes).step_by(PIECE_BYTES) {
            let mark = if is_key && at == 0 {
                Mark::KeyFrame
            } else {
                Mark::Other
            };
            frames.push(marked_frame(mark.seq(self.pieces), PIECE_BYTES.min(bytes - at)));
            self.pieces += 1;
        }
        self.ends.push(self.pieces - 1);
        frames
    }

    /// Whether the frame with this `seq` completes a picture.
    pub(super) fn ends_picture(&self, seq: u64) -> bool {
        self.ends.binary_search(&(seq & COUNTER_MASK)).is_ok()
    }
}

/// The share of the time after `from_ms` that was frozen, given when each picture was shown.
pub(super) fn frozen_percent(shown_ms: &[u64], from_ms: u64) -> f64 {
    let shown_ms = &shown_ms[shown_ms.partition_point(|at_ms| *at_ms < from_ms)..];
    let stays_ms = shown_ms.windows(2).map(|pair| pair[1] - pair[0]);
    let frozen_ms: u64 = stays_ms.clone().filter(|ms| *ms > FREEZE_MS).sum();
    100.0 * frozen_ms as f64 / stays_ms.sum::<u64>() as f64
}
