//! Counts the QUIC packets that the senders of video have sent twice.

use serde::{Deserialize, Serialize};

/// The packets of the connections that may repeat theirs.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Copies {
    pub(super) originals: u64,
    pub(super) copies: u64,
}

impl Copies {
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            originals: self.originals.saturating_sub(earlier.originals),
            copies: self.copies.saturating_sub(earlier.copies),
        }
    }

    /// The share of the packets that were sent twice.
    pub(crate) fn percent(self) -> f64 {
        100.0 * self.copies as f64 / self.originals.max(1) as f64
    }
}

impl std::iter::Sum for Copies {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            originals: sum.originals + part.originals,
            copies: sum.copies + part.copies,
        })
    }
}
