//! How much the streams of a connection in a call may hand over to quinn-proto.
//!
//! They may hand over one [quantum](crate::limits::unsent), which is what the path carries in a short time, whenever the
//! library has sent everything. Streams are grouped by priority into *classes*, and what a class may still hand over is
//! its *budget*. A *download* is any large transfer to the client, such as a replay of history.

use crate::limits::unsent::UnsentLimit;
use drover_media::Unconfirmed;
use std::mem;

/// Keeps media from starving the other streams. Each [`Class`] of streams has a budget of bytes, from which the
/// output of higher classes is deducted too. That deduction leaves each class 1/`RESERVED_SHARE` of a full budget.
const RESERVED_SHARE: usize = 8;
/// Output is held back while too many bytes are unconfirmed, that is, not followed by an acknowledged PING. A download
/// can use up that limit alone, which must not silence a voice call. So each byte of a download earns the streams of a
/// higher [`Class`] one byte of credit to spend beyond the limit. This is the most credit that can be saved up.
const CREDIT_BYTES_MAX: usize = 4096;

/// The kinds of stream, from the highest priority to the lowest. All streams of a class share one budget of bytes
/// that they may pass to quinn-proto.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(in crate::front_end::quic) enum Class {
    Media,
    Control,
    Groups,
}

/// The budgets of one connection's streams.
pub(super) struct Budgets {
    /// The bytes that the streams of each [`Class`] may still hand over. `None` while the streams are not limited.
    bytes: Option<[usize; 3]>,
    /// The highest-priority class that may carry a download. It is `Groups` if the connection has group streams.
    /// Otherwise it is `Control`, because the control stream then carries those too.
    downloads: Class,
    /// Whether quinn-proto may still hold data that it was given before the streams were limited, which can be a whole
    /// download. Budgets are usually renewed only once it has sent everything, and a call cannot wait so long. So while
    /// this is set, the classes with a higher priority than `downloads` get more budget whenever packets leave.
    is_overtaking: bool,
    /// See [`CREDIT_BYTES_MAX`].
    credit_bytes: usize,
    /// Set when stream data was handed over, until quinn-proto has built the next packet.
    awaits_packet: bool,
    /// Whether the limit on unconfirmed bytes held output back at the last [`Self::note_holding`].
    was_holding: bool,
    /// Set when streams that had to wait may write again.
    is_renewed: bool,
}

impl Budgets {
    pub(super) fn unlimited() -> Self {
        Self {
            bytes: None,
            downloads: Class::Groups,
            is_overtaking: false,
            credit_bytes: 0,
            awaits_packet: false,
            was_holding: false,
            is_renewed: false,
        }
    }

    /// Limits the streams from now on. `downloads` is the highest class that may carry a download.
    pub(super) fn limit(&mut self, downloads: Class) {
        if self.bytes.is_none() {
            self.bytes = Some([0; 3]);
            self.is_overtaking = true;
            self.downloads = downloads;
        }
    }

    /// Undoes [`Self::limit`].
    pub(super) fn release(&mut self) {
        self.bytes = None;
        self.is_overtaking = false;
    }

    pub(super) fn are_limited(&self) -> bool {
        self.bytes.is_some()
    }

    /// Whether `class` or a lower one has used up its budget.
    pub(super) fn is_spent_from(&self, class: Class) -> bool {
        self.bytes.is_some_and(|all| all[class as usize..].contains(&0))
    }

    /// Whether `class` or a lower one waits only for its next budget, and neither for an earlier download to leave
    /// nor for the peer to confirm earlier output.
    pub(super) fn awaits_renewal_from(&self, class: Class) -> bool {
        self.is_spent_from(class) && !self.is_overtaking && !self.was_holding
    }

    /// Whether stream data that was handed over has yet to leave in a packet.
    pub(super) fn awaits_packet(&self) -> bool {
        self.awaits_packet
    }

    /// The bytes that streams of `class` may hand over now.
    pub(super) fn of(&self, class: Class, unconfirmed: &Unconfirmed) -> usize {
        let own = self.bytes.map_or(usize::MAX, |all| all[class as usize]);
        own.min(self.unconfirmed_of(class, unconfirmed))
    }

    /// The bytes that `class` may send before it must wait for the peer to confirm earlier output. Once none are left,
    /// the classes above downloads may still spend the credit that downloads have earned, except in a pause, which has
    /// to stop all output.
    pub(super) fn unconfirmed_of(&self, class: Class, unconfirmed: &Unconfirmed) -> usize {
        match unconfirmed.budget() {
            0 if class < self.downloads && !unconfirmed.is_pausing() => self.credit_bytes,
            budget => budget,
        }
    }

    /// Counts bytes that were handed over as unconfirmed. They earn or spend [credit](CREDIT_BYTES_MAX).
    pub(super) fn note_unconfirmed(&mut self, class: Class, bytes: usize, unconfirmed: &mut Unconfirmed) {
        if class >= self.downloads {
            self.credit_bytes = (self.credit_bytes + bytes).min(CREDIT_BYTES_MAX);
        } else if unconfirmed.is_holding() {
            self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
        }
        unconfirmed.sent(bytes);
    }

    /// Deducts bytes that a stream has handed over from the budget of `class`, and from those of the lower classes.
    pub(super) fn spend(&mut self, class: Class, bytes: usize, limit: &mut UnsentLimit) {
        self.note_unconfirmed(class, bytes, &mut limit.unconfirmed);

        let reserved = limit.quantum_bytes() / RESERVED_SHARE;
        if let Some([own, lower @ ..]) = self.bytes.as_mut().map(|all| &mut all[class as usize..]) {
            *own = own.saturating_sub(bytes);
            for budget in lower {
                *budget = budget.saturating_sub(bytes).max(reserved.min(*budget));
            }
            self.awaits_packet |= bytes > 0;
        }
    }

    /// Notes whether the limit on unconfirmed bytes holds output back. When that ends, the streams may write again.
    pub(super) fn note_holding(&mut self, is_holding: bool) {
        self.is_renewed |= self.was_holding && !is_holding;
        self.was_holding = is_holding;
    }

    /// Notes that quinn-proto has built packets of `bytes` in all.
    pub(super) fn note_packets(&mut self, bytes: usize, quantum_bytes: usize) {
        self.awaits_packet = false;
        if self.is_overtaking {
            // Up to two classes write while the download leaves. Each gets half of what has just left, so they add
            // data no faster than it is sent.
            self.add(self.downloads as usize, bytes / 2, quantum_bytes);
        }
    }

    /// Takes all budgets away, after quinn-proto has built packets for a peer that is silent.
    pub(super) fn withdraw(&mut self) {
        self.awaits_packet = false;
        if let Some(all) = &mut self.bytes {
            *all = [0; 3];
        }
    }

    /// Gives each class a full quantum, once quinn-proto has sent everything.
    pub(super) fn renew(&mut self, quantum_bytes: usize) {
        self.is_overtaking = false;
        let all_classes = usize::MAX;
        self.add(all_classes, quantum_bytes, quantum_bytes);
    }

    /// Adds `bytes` to the budgets of so many of the highest classes. No budget grows beyond one quantum.
    fn add(&mut self, classes: usize, bytes: usize, quantum_bytes: usize) {
        for budget in self.bytes.iter_mut().flatten().take(classes) {
            self.is_renewed |= *budget == 0;
            *budget = (*budget + bytes).min(quantum_bytes);
        }
    }

    /// Notes that streams which waited for something other than their budget may write again.
    pub(super) fn note_renewed(&mut self) {
        self.is_renewed = true;
    }

    /// Whether streams that had to wait may write again, since the last call.
    pub(super) fn take_renewed(&mut self) -> bool {
        mem::take(&mut self.is_renewed)
    }
}
