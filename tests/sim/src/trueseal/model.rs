//! What TrueSeal's pushers and devices may expect. An acknowledged push stays on disk until it expires or is *handled*
//! (acknowledged by its device), and is deleted after that. Every receive session gets every live blob, no blob id is
//! reused, and quotas are exact. Pushes race, so a quota is checked against the least and the most that the inbox can
//! have held. Every payload starts with the number of its push, which identifies it in frames and on disk.

use crate::harness::{Host, Violation};
use drover_engine::trueseal::Config;
use drover_storage::stream::{Append, Kind, Stream};
use drover_wire::trueseal::{BlobId, Key, Reason, Variant, envelope};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The index of the device that never connects.
pub(super) const ABSENT: usize = 0;
pub(super) const DURABLE: &str = "an acknowledged push is on disk until it is handled or expires";
pub(super) const QUOTA: &str = "quotas are exact";

/// An inbox's usage: its number of blobs, and their bytes.
type Usage = [i64; 2];

const EMPTY: Usage = [0, 0];
/// The size of the push number with which every payload starts.
const PUSH_NUMBER_BYTES: u64 = 8;

fn add([blobs, total]: Usage, bytes: usize) -> Usage {
    [blobs + 1, total + bytes as i64]
}

#[derive(Default)]
struct Push {
    device: usize,
    /// The size of the whole envelope.
    bytes: usize,
    payload_bytes: usize,
    /// Whether the push's envelope names another key than its recipient's.
    is_misaddressed: bool,
    seq: u64,
    expires_ms: u64,
    /// The inbox's usage on disk when the push was sent, minus the running total `Inbox::answered` at that time.
    ///
    /// Adding the current `Inbox::sent` gives the most that the inbox can hold with this push: what was on disk, plus
    /// every push that was unanswered then or has been sent since. If that fits, `INBOX_FULL` is a wrong answer.
    disk_minus_answered: Usage,
    is_refused: bool,
    is_handled: bool,
}

#[derive(Default)]
struct Inbox {
    key: [u8; 32],
    /// The running total of all pushes sent to this inbox.
    sent: Usage,
    /// The running total of the pushes to this inbox that the relay has acknowledged or refused.
    answered: Usage,
    /// The pushes that the relay has acknowledged to the pusher, and that the device has not acknowledged yet. They
    /// must stay on disk until they expire.
    owed: BTreeSet<usize>,
    ids: BTreeMap<BlobId, usize>,
}

pub(super) struct Model {
    config: Arc<Config>,
    inboxes: Vec<Inbox>,
    pushes: Vec<Push>,
    /// The latest time that the relay's clock has shown.
    highest_wall_ms: u64,
}

pub(super) fn envelope(recipient: Key, push: usize, payload_bytes: usize) -> Vec<u8> {
    let mut payload = vec![push as u8; payload_bytes];
    payload[..8].copy_from_slice(&(push as u64).to_be_bytes());
    envelope::encode(recipient, &payload)
}

fn push_of(envelope: &[u8]) -> usize {
    leading_number(envelope::payload(envelope).expect("the model made it"))
}

fn leading_number(bytes: &[u8]) -> usize {
    u64::from_be_bytes(bytes.as_chunks().0[0]) as usize
}

/// Whether the device never acknowledges this push, however often it is delivered.
fn is_never_acknowledged(push: usize) -> bool {
    push.is_multiple_of(7)
}

impl Model {
    pub(super) fn new(config: Arc<Config>, host: &mut Host) -> Self {
        let inboxes = (0..=host.plan.members).map(|_| {
            let key = host.rng.bytes();
            host.secret(format!("{:?}", Key(key)));
            Inbox {
                key,
                ..Inbox::default()
            }
        });
        Self {
            config,
            inboxes: inboxes.collect(),
            pushes: Vec::new(),
            highest_wall_ms: 0,
        }
    }

    pub(super) fn key(&self, device: usize) -> Key {
        Key(self.inboxes[device].key)
    }

    pub(super) fn stream(&self, device: usize) -> Stream {
        Stream {
            kind: Kind::INBOX,
            key: self.inboxes[device].key,
        }
    }

    pub(super) fn observe_clock(&mut self, host: &mut Host) {
        self.highest_wall_ms = self.highest_wall_ms.max(host.now().wall.as_ms());
    }

    /// Creates a push to a random device, and records it. Returns its number, its recipient and its envelope.
    pub(super) fn push(&mut self, variant: Variant, host: &mut Host) -> (usize, Key, Vec<u8>) {
        let push = self.pushes.len();
        let device = host.rng.below(self.inboxes.len());
        let payload_bytes = host.rng.between(PUSH_NUMBER_BYTES, host.plan.ct_bytes as u64) as usize;
        // Only the protocol variant `Tsp` requires an envelope to name its recipient, and refuses one that does not.
        let is_misaddressed = variant == Variant::Tsp && host.rng.chance(0.02);
        let named = if is_misaddressed {
            Key([0; 32])
        } else {
            self.key(device)
        };
        let envelope = envelope(named, push, payload_bytes);
        let bytes = envelope.len();

        // `answered` and `sent` are running totals of blobs and bytes. `refused` adds the later `sent` to this
        // difference, and so bounds the inbox by what is on disk now plus every push that is not answered by now.
        let minus_answered = self.inboxes[device].answered.map(|amount| -amount);
        let disk_minus_answered = host.store.on_disk(|disk| {
            disk.stream(self.stream(device))
                .map(|(_, record)| record.bytes.len())
                .fold(minus_answered, add)
        });

        self.inboxes[device].sent = add(self.inboxes[device].sent, bytes);
        self.pushes.push(Push {
            device,
            bytes,
            payload_bytes,
            is_misaddressed,
            disk_minus_answered,
            ..Push::default()
        });
        (push, self.key(device), envelope)
    }

    pub(super) fn written(&mut self, append: &Append) {
        let push = &mut self.pushes[push_of(&append.bytes)];
        push.seq = append.seq;
        push.expires_ms = leading_number(&append.id.0) as u64;
    }

    fn answered(&mut self, push: usize) {
        let Push { device, bytes, .. } = self.pushes[push];
        self.inboxes[device].answered = add(self.inboxes[device].answered, bytes);
    }

    fn fits(&self, [blobs, bytes]: Usage) -> bool {
        blobs as u64 <= self.config.inbox_blobs_max && bytes as u64 <= self.config.inbox_bytes_max
    }

    /// The pushes that must be in an inbox now.
    fn owed(&self, device: usize) -> impl Iterator<Item = usize> {
        self.inboxes[device]
            .owed
            .iter()
            .copied()
            .filter(|push| self.pushes[*push].expires_ms > self.highest_wall_ms)
    }

    fn check_on_disk(&self, push: usize, host: &mut Host) {
        let Push {
            device,
            seq,
            payload_bytes,
            ..
        } = self.pushes[push];
        let is_on_disk = host.store.on_disk(|disk| {
            disk.record(self.stream(device), seq)
                .is_some_and(|record| record.bytes == envelope(self.key(device), push, payload_bytes))
        });
        if !is_on_disk {
            host.fail(DURABLE, format!("push {push} is missing from inbox {device}"));
        }
    }

    /// Checks a push that the relay has acknowledged. It is then *owed*: on disk until it is handled or expires.
    pub(super) fn stored(&mut self, push: usize, host: &mut Host) {
        host.coverage.add("stored", 1);
        self.answered(push);
        let Push {
            device,
            seq,
            expires_ms,
            is_handled,
            ..
        } = self.pushes[push];

        if self.pushes[push].is_misaddressed {
            host.fail(
                "an envelope names its recipient",
                format!("push {push} was stored"),
            );
        }

        // A push that was acknowledged without ever being written has no expiry to go by. It is looked up all the
        // same, so that the check reports it as missing.
        let was_written = seq != 0;
        let may_have_expired = expires_ms <= self.highest_wall_ms;
        if !was_written || (!is_handled && !may_have_expired) {
            self.inboxes[device].owed.insert(push);
            self.check_on_disk(push, host);
        }

        // The inbox holds at least the owed pushes, so their number and their bytes must be within its quota.
        let least = self
            .owed(device)
            .map(|push| self.pushes[push].bytes)
            .fold(EMPTY, add);
        if !self.fits(least) {
            host.fail(
                QUOTA,
                format!("inbox {device} took push {push} and holds at least {least:?}"),
            );
        }
    }

    pub(super) fn refused(&mut self, push: usize, reason: Reason, host: &mut Host) {
        host.coverage
            .add("inbox full", (reason == Reason::INBOX_FULL).into());
        host.coverage
            .add("rate limited", (reason == Reason::RATE_LIMITED).into());

        self.answered(push);
        // After `INTERNAL` the blob may have been stored all the same, and may then be delivered.
        self.pushes[push].is_refused = reason != Reason::INTERNAL;
        let Push {
            device,
            bytes,
            disk_minus_answered,
            is_misaddressed,
            ..
        } = self.pushes[push];

        // The inbox has held at most what was on disk when the push was sent, plus every push that was unanswered then
        // or has been sent since, including this one. Those pushes are `sent` now minus `answered` then.
        let [blobs_offset, bytes_offset] = disk_minus_answered;
        let [sent_blobs, sent_bytes] = self.inboxes[device].sent;
        let most = [blobs_offset + sent_blobs, bytes_offset + sent_bytes];
        if reason == Reason::INBOX_FULL && self.fits(most) {
            host.fail(
                QUOTA,
                format!("inbox {device} refused push {push} and would hold at most {most:?}"),
            );
        }

        host.coverage.add("misaddressed", is_misaddressed.into());
        let permanent = if bytes > self.config.envelope_bytes_max {
            Some(Reason::TOO_LARGE)
        } else {
            is_misaddressed.then_some(Reason::MALFORMED)
        };
        // Replies do not name their push. A permanent reason follows from the push alone, so a mismatch suggests that
        // the reply belongs to another push.
        if Some(reason).filter(|reason| !reason.is_temporary()) != permanent {
            host.fail(
                "replies come in the order of the pushes",
                format!("{reason:?} for push {push}"),
            );
        }
    }

    /// Checks a Deliver that the relay queues: its blob must be on disk and not expired.
    pub(super) fn leaves(&self, envelope: &[u8], host: &mut Host) {
        let push = push_of(envelope);
        if self.pushes[push].expires_ms <= host.now().wall.as_ms() {
            host.fail("an expired blob is not delivered", format!("push {push}"));
        }
        self.check_on_disk(push, host);
    }

    /// A device reads a Deliver. Returns whether it acknowledges it.
    pub(super) fn delivered(&mut self, device: usize, id: BlobId, bytes: &[u8], host: &mut Host) -> bool {
        host.coverage.add("delivered", 1);
        let number = push_of(bytes);
        let push = &mut self.pushes[number];
        let inbox = &mut self.inboxes[device];

        if push.device != device
            || push.is_refused
            || bytes != envelope(Key(inbox.key), number, push.payload_bytes)
        {
            host.fail(
                "a device gets what was stored for it",
                format!("push {number} at device {device}"),
            );
        }
        if *inbox.ids.entry(id).or_insert(number) != number {
            host.fail("a blob id is never reused", format!("{id:?} of inbox {device}"));
        }

        push.is_handled = !is_never_acknowledged(number);
        if push.is_handled {
            inbox.owed.remove(&number);
        }
        push.is_handled
    }

    /// Checks an inbox at the end of the run. Every accepted blob must stay on disk until it expires or its device
    /// acknowledges it, and must be deleted after that. `session`, if given, holds the blobs that the device received
    /// on one connection. It must include every blob that is still in the inbox.
    pub(super) fn settled(
        &self,
        device: usize,
        session: Option<&BTreeSet<BlobId>>,
        host: &mut Host,
    ) -> Result<(), Violation> {
        for push in self.owed(device) {
            self.check_on_disk(push, host);
        }

        let wall_ms = host.now().wall.as_ms();
        host.store.on_disk(|disk| {
            disk.stream(self.stream(device)).try_for_each(|(seq, record)| {
                let push = &self.pushes[push_of(&record.bytes)];
                let rule = if push.is_handled || push.expires_ms <= wall_ms {
                    "handled and expired blobs are deleted"
                } else if session.is_some_and(|delivered| !delivered.contains(&BlobId(seq))) {
                    "every session gets every live blob"
                } else {
                    return Ok(());
                };
                Err(Violation {
                    rule,
                    what: format!("blob {seq} of inbox {device}"),
                })
            })
        })
    }
}
