//! The model of one subscription as its client sees it: what must arrive, in which order, and when the relay may skip
//! something (invariants 2 and 6). Envelopes arrive in rising order, and a skipped one must be announced by a *notice*,
//! after which the client reconciles. The exceptions are the connection's own envelopes, the end of a replay that stops
//! early, and any part of a replay in the map form. Handshakes arrive without gaps, except for the connection's own
//! and after a failed replay. The *head* is the highest number that a SUB_ACK reports.

use super::{Model, envelopes, handshakes};
use drover_wire::id::{GroupId, Hash};
use std::collections::BTreeSet;

/// A subscription, from its SUB_ACK to the next SUB or the end of the connection.
#[derive(Debug)]
pub struct Subscription {
    group: GroupId,
    /// The group's highest sequence number when the subscription began, as its SUB_ACK reported.
    head: u64,
    /// The sequence number of the last envelope pushed outside a RECON. It starts one below the number from which the
    /// SUB asked.
    last: u64,
    /// The numbers pushed since the SUB_ACK, by replay, fan-out or RECON.
    got: BTreeSet<u64>,
    /// Whether the relay has announced a gap, and has pushed nothing since. The next PUSH may then skip envelopes.
    excused: bool,
    /// The number of the next expected handshake.
    next_handshake: u64,
    /// `None` for an ordinary SUB. A SUB in the map form gets no SUB_ACK, so the group's highest sequence number is not
    /// known at first. For such a SUB this is `Some(true)` while stored envelopes are being replayed, and `Some(false)`
    /// afterwards.
    headless: Option<bool>,
    /// Whether the relay failed to read the handshakes, so that the client has to ask for them again.
    pub handshakes_cut: bool,
    /// Whether the client has to reconcile before it knows everything.
    pub behind: bool,
}

impl Subscription {
    /// Starts a subscription whose SUB from the cursor `from` was answered with this head.
    pub fn new(group: GroupId, from: u64, head: u64, model: &mut Model) -> Self {
        if head < from {
            model.fail("SUB_ACK covers the cursor", || {
                format!("{group:?}: SUB from {from} got head {head}")
            });
        }
        Self {
            group,
            head,
            last: from.saturating_sub(1),
            got: BTreeSet::new(),
            excused: false,
            next_handshake: 0,
            headless: None,
            handshakes_cut: false,
            behind: false,
        }
    }

    /// Starts a subscription whose SUB was sent in the map form (docs/reference/map-form.md). No SUB_ACK reports the
    /// group's highest sequence number then, and the replay may skip stored envelopes without notice.
    pub fn headless(group: GroupId, from: u64, model: &mut Model) -> Self {
        Self {
            headless: Some(true),
            ..Self::new(group, from, from, model)
        }
    }

    /// Called when the relay tells the client that the subscription has skipped envelopes. The relay does that with a
    /// SUB_ACK whose head is 0, or with an ERROR during the replay.
    pub fn notice(&mut self) {
        self.excused = true;
        self.behind = true;
    }

    /// Called when the relay has finished replaying stored envelopes. Sets `behind` if the replay stopped early. In the
    /// map form it always does, because without a SUB_ACK the client cannot tell whether the replay skipped envelopes.
    pub fn replayed(&mut self, model: &Model) {
        if self.headless.is_some() {
            let head = model.on_disk(|disk| disk.head(envelopes(self.group)));
            self.head = head.unwrap_or(0);
            self.headless = Some(false);
            self.behind = true;
            return;
        }

        let wanted = model.on_disk(|disk| {
            disk.records_between(envelopes(self.group), self.last, self.head.saturating_add(1))
                .count()
        });
        self.behind |= wanted > 0;
    }

    /// Checks a PUSH outside a RECON. `own` holds what this connection sent, which is not pushed back to it.
    pub fn pushed(&mut self, seq: u64, own: &BTreeSet<Hash>, model: &mut Model) {
        if seq <= self.last {
            let last = self.last;
            model.fail("a subscription's PUSHes rise", || {
                format!("{:?}: {seq} after {last}", self.group)
            });
        }

        // A notice excuses one gap, the one before the next PUSH. A replay in the map form, the alternative frame
        // encoding, may skip envelopes anywhere. Only that form sets `headless`: true during its replay, then false.
        let is_gap_announced = std::mem::take(&mut self.excused);
        let is_map_form = self.headless.is_some();
        let is_in_map_replay = self.headless == Some(true);
        if !is_gap_announced && !is_in_map_replay {
            // Every envelope numbered between `lower` and `seq` must have arrived already. The replay, which runs up to
            // `head`, must have no holes but may stop early. So a PUSH after the replay is checked only above `head`.
            // In the map form, this point is reached only after the replay.
            let is_replayed = seq <= self.head && !is_map_form;
            let lower = if is_replayed {
                self.last
            } else {
                self.last.max(self.head)
            };
            let left_out = model.on_disk(|disk| {
                disk.records_between(envelopes(self.group), lower, seq)
                    .find(|(seq, id)| !self.got.contains(seq) && !own.contains(id))
            });
            if let Some((left_out, id)) = left_out {
                model.fail("everything after the cursor, or a notice", || {
                    format!(
                        "{:?}: {seq} was pushed, {left_out} ({id:?}) was not, and no notice came",
                        self.group
                    )
                });
            }
        }

        self.got.insert(seq);
        self.last = seq;
    }

    /// Notes a PUSH during a RECON. It may belong to the answer, so its order is not checked.
    pub fn pushed_meanwhile(&mut self, seq: u64) {
        self.got.insert(seq);
    }

    /// Checks a delivered HANDSHAKE. `own` holds what this connection published. Those handshakes come back as
    /// acknowledgements, which do not pass through here, so they may be missing or out of order.
    pub fn handshake(&mut self, seq: u64, id: Hash, own: &BTreeSet<Hash>, model: &mut Model) {
        if seq < self.next_handshake {
            if !own.contains(&id) {
                let next = self.next_handshake;
                model.fail("handshakes rise", || {
                    format!("{:?}: handshake {seq}, {next} was next", self.group)
                });
            }
            return;
        }

        let left_out = model.on_disk(|disk| {
            (self.next_handshake..seq).find(|&n| {
                let record = disk.record(handshakes(self.group), n);
                record.is_none_or(|r| !own.contains(&r.id))
            })
        });
        // If the replay failed with an ERROR (`handshakes_cut`), the client knows that handshakes may be missing.
        if let Some(left_out) = left_out
            && !self.handshakes_cut
        {
            model.fail("handshakes are dense", || {
                format!("{:?}: handshake {seq} came, {left_out} did not", self.group)
            });
        }
        self.next_handshake = seq + 1;
    }

    /// Checks at the end of the run that the subscription has missed nothing. The client must have received every
    /// envelope that is numbered above both `head` and the last PUSH, and every handshake unless the replay failed with
    /// an ERROR (`handshakes_cut`). The records in `own`, which it sent itself, are exempt. Nothing is checked if the
    /// client knows that it has to reconcile.
    pub fn settled(&self, who: &str, own: &BTreeSet<Hash>, model: &mut Model) {
        if self.behind {
            return;
        }

        let lower = self.last.max(self.head);
        let left_out = model.on_disk(|disk| {
            disk.records_between(envelopes(self.group), lower, u64::MAX)
                .find(|(seq, id)| !self.got.contains(seq) && !own.contains(id))
        });
        if let Some((seq, id)) = left_out {
            model.fail("everything after the cursor, or a notice", || {
                format!(
                    "{who}, {:?}: {seq} ({id:?}) was never pushed, and no notice came",
                    self.group
                )
            });
        }

        let count = model.on_disk(|disk| disk.head(handshakes(self.group)).map_or(0, |last| last + 1));
        let missing = model.on_disk(|disk| {
            (self.next_handshake..count).find(|&n| {
                let record = disk.record(handshakes(self.group), n);
                record.is_none_or(|r| !own.contains(&r.id))
            })
        });
        if let Some(missing) = missing
            && !self.handshakes_cut
        {
            model.fail("handshakes are dense", || {
                format!("{who}, {:?}: handshake {missing} never came", self.group)
            });
        }
    }
}
