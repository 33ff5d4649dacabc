//! The expected state of a Weald relay, against which the invariants of docs/internals/architecture.md are checked. The model
//! sees the frames and requests that enter and leave the engine, what clients read, and the disk. Of the engine's own
//! state it sees only counters. The first broken rule fails the run.
//!
//! | Invariant | Checked in |
//! | --- | --- |
//! | 1: an acknowledged SEND survives, a duplicate gets its first seq | [`Model::acknowledged`], [`Model::reconciled`], [`Model::missing`] |
//! | 2: seq rises, handshakes are dense | [`Model::number`], [`Subscription`] |
//! | 3: nothing to or from a removed device | [`Model::leaves`], [`Model::taken`], [`Model::number`] |
//! | 4: no class of frames starves another | [`Calls`] |
//! | 6: everything after the cursor, or a notice | [`Subscription`] |
//! | 7: no identifying data in log lines | [`Host::secret`](crate::harness::Host::secret) |
//! | a key package is handed out once (docs/protocol/keys.md) | [`KeyPackages`] |
//! | a recovery wrap never goes back | [`Wraps`] |
//! | registered offline devices are woken, and no others (docs/protocol/wake.md) | [`Wakes`] |

mod access;
mod calls;
mod key_packages;
mod subscription;
mod wakes;
mod wraps;

pub use access::Access;
pub use calls::{Calls, Counts, stream};
pub use key_packages::KeyPackages;
pub use subscription::Subscription;
pub use wakes::{Row, WINDOW_MS, Wakes};
pub use wraps::Wraps;

use crate::harness::{Line, Violation};
use crate::store::{Image, SimStore};
use crate::weald::codes::{CODE, realm};
use crate::weald::tag;
use drover_storage::stream::{Kind, Stream};
use drover_wire::id::{GroupId, Hash, PublicKey};
use drover_wire::weald::drop::Request as DropRequest;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::join;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The stream that stores a group's envelopes.
pub const fn envelopes(group: GroupId) -> Stream {
    Stream {
        kind: Kind::ENVELOPES,
        key: group.0,
    }
}

/// The stream that stores a group's handshake messages.
pub const fn handshakes(group: GroupId) -> Stream {
    Stream {
        kind: Kind::HANDSHAKES,
        key: group.0,
    }
}

/// The streams on `disk` that are not empty.
pub fn streams(disk: &Image) -> impl Iterator<Item = Stream> {
    disk.listing()
        .filter(|listed| !listed.is_empty)
        .map(|listed| listed.stream)
}

/// The expected state of one stream.
#[derive(Default)]
struct StreamState {
    by_seq: BTreeMap<u64, Hash>,
    by_id: BTreeMap<Hash, u64>,
    acknowledged: BTreeSet<Hash>,
    /// Records that the engine received from a device that was allowed to write them.
    authorized: BTreeSet<Hash>,
    /// The records that some DROP has possibly deleted.
    droppable: BTreeSet<Hash>,
    /// The checkpoints and snapshots of completed DROPs. No later DROP may delete these records.
    anchors: BTreeSet<Hash>,
    /// The checkpoints and snapshots of all DROPs that the engine has received, completed or not. An unfinished DROP
    /// has possibly protected them, so the model tolerates their surviving a later DROP that covers them.
    named: BTreeSet<Hash>,
}

/// The expected state of the relay.
pub struct Model {
    store: Arc<SimStore>,
    /// The first broken rule.
    pub violation: Option<Violation>,
    streams: BTreeMap<Stream, StreamState>,
    /// Each connection's DROP that has no answer yet.
    dropping: BTreeMap<Line, DropRequest>,
    /// The access rights in each workspace.
    pub access: Vec<Access>,
    /// The payloads of the LIVE frames that clients have sent. No other may be delivered.
    pub beats: BTreeSet<(GroupId, Vec<u8>)>,
    /// The number of acknowledgements of envelopes and handshakes that clients have received, duplicates included.
    pub acks: u64,
    /// The expected calls and their recipients.
    pub calls: Calls,
    /// The expected key packages.
    pub key_packages: KeyPackages,
    /// The expected recovery wraps.
    pub wraps: Wraps,
    /// The expected push registrations and wakes.
    pub wakes: Wakes,
}

impl Model {
    pub(crate) fn new(store: Arc<SimStore>, workspaces: usize, calls_max: usize) -> Self {
        Self {
            store,
            violation: None,
            streams: BTreeMap::new(),
            dropping: BTreeMap::new(),
            access: (0..workspaces).map(|_| Access::default()).collect(),
            beats: BTreeSet::new(),
            acks: 0,
            calls: Calls::new(calls_max),
            key_packages: KeyPackages::default(),
            wraps: Wraps::default(),
            wakes: Wakes::default(),
        }
    }

    /// Records a broken rule, unless there is an earlier one.
    pub fn fail(&mut self, rule: &'static str, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { rule, what: what() });
        }
    }

    /// Records the result of a check in another part of the model.
    pub(crate) fn judge(&mut self, judged: Result<(), Violation>) {
        if let Err(violation) = judged {
            self.violation.get_or_insert(violation);
        }
    }

    /// Inspects the durable state.
    pub fn on_disk<R>(&self, look: impl FnOnce(&Image) -> R) -> R {
        self.store.on_disk(look)
    }

    /// Called when a client is told that the record `id` has the sequence number `seq`. Checks that the record is
    /// durable and came from an allowed device. Also checks that no client was told another number for this record, or
    /// another record for this number. A record that a DROP may have deleted is allowed to be gone, or to have a new
    /// number.
    pub fn number(&mut self, stream: Stream, seq: u64, id: Hash) {
        let durable = self.on_disk(|disk| disk.record(stream, seq).map(|r| r.id));
        let droppable = self
            .streams
            .get(&stream)
            .is_some_and(|k| k.droppable.contains(&id));
        if durable != Some(id) && !(droppable && durable.is_none()) {
            self.fail("durable before sent", || {
                format!("{stream:?} {seq} was sent as {id:?}, on disk is {durable:?}")
            });
        }

        let known = self.streams.entry(stream).or_default();
        let other = known.by_seq.insert(seq, id);
        let before = known.by_id.insert(id, seq);
        let authorized = known.authorized.contains(&id);
        if other.is_some_and(|other| other != id) {
            self.fail("one number, one record", || {
                format!("{stream:?} {seq} was {other:?} and is {id:?}")
            });
        }
        if before.is_some_and(|before| before != seq) && !droppable {
            self.fail("a duplicate gets its first seq", || {
                format!("{stream:?} {id:?} was {before:?} and is {seq}")
            });
        }
        if !authorized {
            self.fail("nothing from a removed device", || {
                format!("{stream:?} {seq}: {id:?} came from no authorized writer")
            });
        }
    }

    /// Checks that a delivered envelope equals the stored one in every field, if that is still stored.
    pub fn same(&mut self, envelope: &Envelope<'_>) {
        let stream = envelopes(envelope.group);
        let bytes = self.on_disk(|disk| disk.record(stream, envelope.seq).map(|r| r.bytes.clone()));
        let stored = bytes.as_deref().and_then(|bytes| Envelope::decode(bytes).ok());
        if let Some(stored) = stored.filter(|stored| stored != envelope) {
            self.fail("an envelope is the same in either form", || {
                format!("{stored:?} is stored, {envelope:?} came")
            });
        }
    }

    /// A client was told that its record is stored.
    pub fn acknowledged(&mut self, stream: Stream, seq: u64, id: Hash) {
        self.number(stream, seq, id);
        self.acks += 1;
        self.streams.entry(stream).or_default().acknowledged.insert(id);
    }

    /// Called when the engine receives the record `id` from this device. Marks the record as one that may be stored,
    /// unless the device has been removed from the workspace.
    pub fn taken(&mut self, workspace: usize, device: &PublicKey, stream: Stream, id: Hash) {
        if !self.access[workspace].is_cut(device) {
            self.streams.entry(stream).or_default().authorized.insert(id);
        }
    }

    /// The engine receives a JOIN from this device. Only a reservation with the right code has an effect.
    pub fn joins(&mut self, workspace: usize, device: &PublicKey, body: &[u8]) {
        if let Some(join::Request::Reserve { code: CODE, .. }) = join::Request::decode(body) {
            self.access[workspace].seats(device);
        }
    }

    /// Called when a frame of the type `tag` is queued for a device. Checks that a removed device gets only the frames
    /// that anyone may get, such as ERROR or those of the login.
    pub fn leaves(&mut self, workspace: usize, device: &PublicKey, tag: u8) {
        if matches!(tag, tag::ERROR | tag::JOIN) {
            self.access[workspace].seat_answered(device);
        }

        let needs_access = !matches!(
            tag,
            tag::CONNECT_ACK | tag::AUTH_CHALLENGE | tag::BYE | tag::ERROR | tag::JOIN
        );
        if needs_access && self.access[workspace].is_cut(device) {
            self.fail("nothing to a removed device", || {
                format!("a frame of tag {tag} left for {device:?} after its removal was acknowledged")
            });
        }
    }

    /// Checks a reconciliation that has ended. `held`, the client's envelopes, must include all of `owed`, the
    /// envelopes that were on disk when it began, except those that a DROP may have deleted.
    pub fn reconciled(&mut self, group: GroupId, owed: &BTreeSet<Hash>, held: &BTreeMap<Hash, u64>) {
        let droppable = self.streams.get(&envelopes(group)).map(|k| &k.droppable);
        let gone = |id: &Hash| droppable.is_some_and(|droppable| droppable.contains(id));
        if let Some(missing) = owed.iter().find(|id| !held.contains_key(*id) && !gone(id)) {
            self.fail("reconciliation leaves nothing out", || {
                format!("{group:?}: {missing:?} was there when it began and not held when it ended")
            });
        }
    }

    /// Checks envelopes that a client holds and that a reconciliation shows the relay to lack. Fails the run unless a
    /// DROP may have deleted each of them.
    pub fn missing(&mut self, group: GroupId, ids: &[Hash]) {
        let droppable = self.streams.get(&envelopes(group)).map(|k| &k.droppable);
        let lost = ids
            .iter()
            .find(|id| droppable.is_none_or(|droppable| !droppable.contains(*id)));
        if let Some(lost) = lost.copied() {
            self.fail("an acknowledged SEND survives", || {
                format!("{group:?}: the relay lacks {lost:?}")
            });
        }
    }

    /// The engine receives a DROP. From now on the records that it covers may be gone.
    pub fn drops(&mut self, line: Line, request: DropRequest) {
        let known = self.streams.entry(envelopes(request.group)).or_default();
        known
            .named
            .extend(request.snapshots.iter().chain([&request.checkpoint]));
        self.dropping.insert(line, request);
        self.mark_droppable();
    }

    /// Marks the envelopes that the unanswered DROPs may delete: those numbered below each DROP's checkpoint envelope,
    /// except the ones to be kept. Called after each append too, because a checkpoint may be stored again under a
    /// higher number, and the DROP then covers everything below that.
    pub fn mark_droppable(&mut self) {
        for request in self.dropping.values() {
            let stream = envelopes(request.group);
            let known = self.streams.entry(stream).or_default();
            let named = |id: &Hash| *id == request.checkpoint || request.snapshots.contains(id);
            self.store.on_disk(|disk| {
                let barrier = disk.stream(stream).find(|(_, r)| r.id == request.checkpoint);
                let Some((barrier, _)) = barrier else { return };
                let below = disk.records_between(stream, 0, barrier).map(|(_, id)| id);
                let taken = below.filter(|id| !named(id) && !known.anchors.contains(id));
                known.droppable.extend(taken);
            });
        }
    }

    /// Forgets the connection's pending DROP, because it was answered or the connection has ended. From then on,
    /// `mark_droppable` no longer extends what the DROP covers when its checkpoint is stored under a higher number.
    pub fn drop_ends(&mut self, line: Line) {
        self.dropping.remove(&line);
    }

    /// The process has crashed, which ends all pending requests.
    pub fn restarts(&mut self) {
        self.dropping.clear();
        self.calls.restarts();
        self.wakes.restarts();
    }

    /// Called when a client learns that its DROP has run. Checks that the envelopes below the checkpoint are gone, and
    /// records that no later DROP may delete the checkpoint or the snapshots.
    pub fn dropped(&mut self, request: &DropRequest, who: &str) {
        let stream = envelopes(request.group);
        let known = self.streams.entry(stream).or_default();
        known
            .anchors
            .extend(request.snapshots.iter().chain([&request.checkpoint]));

        let left = self.store.on_disk(|disk| {
            let barrier = disk.stream(stream).find(|(_, r)| r.id == request.checkpoint);
            let (barrier, _) = barrier?;
            disk.records_between(stream, 0, barrier)
                .find(|(_, id)| known.droppable.contains(id) && !known.named.contains(id))
        });

        if let Some((seq, id)) = left {
            self.fail("a DROP deletes the envelopes below its checkpoint", || {
                format!("{who}: {stream:?} still holds {seq}, {id:?}")
            });
        }
    }

    /// The final check: every record on disk came from an allowed writer, every acknowledged one is on disk unless a
    /// DROP covered it, handshakes have no gaps, and each workspace's usage equals what it holds.
    pub fn settle(&mut self) {
        let mut lost = None;
        // A record from a writer without access, or a handshake that follows a gap. Both are reported under one rule.
        let mut illegal_record = None;
        self.store.on_disk(|disk| {
            for (stream, known) in &self.streams {
                for id in &known.acknowledged {
                    let held = known.by_id.get(id).and_then(|seq| disk.record(*stream, *seq));
                    if held.is_none_or(|r| r.id != *id) && !known.droppable.contains(id) {
                        lost = Some((*stream, *id));
                    }
                }
            }

            for stream in streams(disk) {
                let mut last = None;
                for (seq, record) in disk.stream(stream) {
                    let known = self.streams.get(&stream);
                    if !known.is_some_and(|k| k.authorized.contains(&record.id)) {
                        illegal_record = Some((stream, seq, record.id));
                    }
                    let next_seq = last.map_or(0, |last| last + 1);
                    if stream.kind == Kind::HANDSHAKES && seq != next_seq {
                        illegal_record = Some((stream, seq, record.id));
                    }
                    last = Some(seq);
                }
            }
        });

        self.check_usage();
        if let Some((stream, id)) = lost {
            self.fail("an acknowledged SEND survives", || {
                format!("{stream:?}: {id:?} is not on disk")
            });
        }
        if let Some((stream, seq, id)) = illegal_record {
            self.fail("nothing from a removed device", || {
                format!("{stream:?} holds {seq}, {id:?}, unauthorized or out of order")
            });
        }
    }

    /// Checks that each workspace's usage equals the bytes that its groups hold.
    fn check_usage(&mut self) {
        for workspace in 0..self.access.len() {
            let realm = realm(workspace);
            let (counted, held) = self.on_disk(|disk| {
                let groups = disk.groups_of(&realm);
                let held = streams(disk).filter(|s| groups.contains(&GroupId(s.key)));
                let bytes = held.flat_map(|s| disk.stream(s).map(|(_, r)| u64::from(r.budget_bytes)));
                (disk.usage(&realm), bytes.sum::<u64>())
            });
            if counted != held {
                self.fail("the log budget counts what is held", || {
                    format!("{realm:?}: {counted} bytes are counted, {held} are held")
                });
            }
        }
    }

    /// The final check of a reader: it must hold exactly the group's envelopes that the disk holds.
    pub fn compare(&mut self, who: &str, group: GroupId, held: &BTreeMap<Hash, u64>) {
        let stored: BTreeMap<Hash, u64> = self.on_disk(|disk| {
            disk.stream(envelopes(group))
                .map(|(seq, record)| (record.id, seq))
                .collect()
        });
        let lacks: Vec<_> = stored.iter().filter(|(id, _)| !held.contains_key(*id)).collect();
        let more: Vec<_> = held.iter().filter(|(id, _)| !stored.contains_key(*id)).collect();

        // An envelope that a DROP deleted and that was sent again has a new number. RECON does not tell that to a
        // client which still holds the envelope, so a different number is tolerated for it.
        let droppable = self.streams.get(&envelopes(group)).map(|known| &known.droppable);
        let renumbered = |id: &Hash| droppable.is_some_and(|droppable| droppable.contains(id));
        let other = stored.iter().find(|(id, seq)| {
            let known = held.get(*id);
            known.is_some_and(|known| known != *seq) && !renumbered(id)
        });

        if !lacks.is_empty() || !more.is_empty() || other.is_some() {
            let what = format!(
                "{who}, {group:?}: missing {lacks:?}, extra {more:?}, numbered differently {other:?}"
            );
            self.fail("every reader holds the acknowledged set", || what);
        }
    }
}
