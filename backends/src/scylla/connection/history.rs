//! Noticing that the database has gone back in time, as it does when its own snapshot is restored.
//!
//! The version of the cluster's map and the beat number in a node's row only ever rise. A node remembers both, and
//! stops for good if a later read finds a lower value. Each beat is conditional on the previous one, so it cannot
//! overwrite that evidence, and the check after every write reads the beat number too. The node then marks the
//! keyspace. The mark stops the other nodes and refuses new ones until `drover node raise-floors` has run.
//!
//! The *witness* is a local file that keeps these numbers over a restart. It may be slightly out of date, which can
//! make the node miss a small step back, but never report a false one.

use drover_storage::cluster::NodeId;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// The message that says that the database has gone back in time, and what the operator has to do.
pub(crate) const WENT_BACK: &str = "the database has gone back in time, as after the restore of a snapshot: stop all nodes, \
                                    finish the restore, and run drover node raise-floors";

/// The number of the last successful beat that this process made under one node id. A process gets a new id each time
/// it joins the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastBeat {
    /// The node id under which the beat was made.
    pub(crate) id: u64,
    number: u64,
}

/// The highest values that this process has seen in the database. If a later read finds lower ones, the database has
/// lost writes, as after the restore of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The sequence number at which the keyspace's streams begin, which `drover node raise-floors` raises. It is 0
    /// until this node has passed its start-up checks and joined the cluster.
    pub(crate) first_seq: u64,
    pub(crate) map_version: u64,
    /// The last heartbeat under this process's newest node id. A process gets a new id each time it joins the cluster.
    pub(crate) newest: LastBeat,
    /// The last heartbeat under the node id that this process had before it rejoined. That id's row may still be read,
    /// and can then be checked for lost writes too.
    previous: LastBeat,
    /// Whether the running node has found that the database lost writes that it had seen there.
    pub(crate) went_back: bool,
}

impl Seen {
    /// The number of this process's last successful heartbeat under the id `node`, or 0 if `node` is neither its newest
    /// nor its previous id.
    pub(crate) fn beat_of(&self, node: NodeId) -> i64 {
        let own = [self.newest, self.previous]
            .into_iter()
            .find(|beat| beat.id == node.0);
        own.map_or(0, |beat| beat.number as i64)
    }

    /// Whether `beat`, as read from the row of `node`, is lower than the last beat that this process made under that
    /// id. If so, the database has lost writes. A missing or negative beat only shows a damaged row, and gives `false`.
    pub(crate) fn is_ahead_of(&self, node: NodeId, beat: Option<i64>) -> bool {
        beat.is_some_and(|beat| (0..self.beat_of(node)).contains(&beat))
    }

    /// The text of the witness file, which keeps these values over a restart. It always has the same length, so that it
    /// can be overwritten in place, also on a full disk.
    fn encode(&self) -> String {
        let LastBeat { id, number: beat } = self.newest;
        let numbers = [self.first_seq, self.map_version, id, beat, self.went_back.into()];
        numbers.map(|number| format!("{number:016x}\n")).concat()
    }

    /// Parses the text that `encode` produces. Returns `None` if it is truncated or malformed, or a number is too
    /// large.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let numbers = text.lines().map(|line| u64::from_str_radix(line, 16).ok());
        let [first_seq, map_version, id, beat, went_back] = numbers.collect::<Option<Vec<_>>>()?[..] else {
            return None;
        };
        let seen = Self {
            first_seq,
            map_version,
            newest: LastBeat { id, number: beat },
            previous: LastBeat::default(),
            went_back: went_back != 0,
        };

        // The database stores these numbers as `i64`. Allowing only half of its positive range leaves them room to
        // rise.
        (seen.encode() == text && first_seq.max(map_version) < 1 << 62).then_some(seen)
    }
}

/// Tracks the highest map version and heartbeat numbers that this process has seen in the database, in order to notice
/// a restored snapshot.
#[derive(Default)]
pub(crate) struct History {
    seen: watch::Sender<Seen>,
    /// The values last written to the witness file. The lock is held during a write, so that a write whose caller has
    /// stopped waiting cannot overwrite a later one.
    written: Arc<Mutex<Seen>>,
}

impl History {
    /// The highest map version and heartbeat numbers that this process has seen in the database. A read that returns
    /// lower ones shows that the database has lost writes. Call this before that read begins, because the numbers may
    /// rise while it runs.
    pub(crate) fn seen(&self) -> Seen {
        *self.seen.borrow()
    }

    pub(crate) fn note_first_seq(&self, first_seq: u64) {
        self.seen.send_modify(|seen| seen.first_seq = first_seq);
    }

    pub(crate) fn note_map(&self, version: u64) {
        self.seen
            .send_modify(|seen| seen.map_version = seen.map_version.max(version));
    }

    pub(crate) fn note_beat(&self, node: NodeId, beat: i64) {
        self.seen.send_modify(|seen| {
            if seen.newest.id != node.0 {
                seen.previous = seen.newest;
            }
            seen.newest = LastBeat {
                id: node.0,
                number: beat as u64,
            };
        });
    }

    pub(super) fn note_went_back(&self) {
        self.seen.send_modify(|seen| seen.went_back = true);
    }

    pub(crate) async fn until_went_back(&self) {
        let _ = self.seen.subscribe().wait_for(|seen| seen.went_back).await;
    }

    /// Saves the numbers of `History::seen` to the witness file at `path`, unless it is up to date. The next start
    /// checks the database against them.
    pub(crate) async fn write_witness(&self, path: &Path) -> io::Result<()> {
        let seen = self.seen.subscribe();
        let path = path.to_owned();
        let written = self.written.clone();
        let write = move || {
            let mut written = written.lock().unwrap_or_else(PoisonError::into_inner);
            let seen = *seen.borrow();
            if seen.first_seq > 0 && seen != *written {
                overwrite(&path, &seen)?;
                *written = seen;
            }
            Ok(())
        };
        tokio::task::spawn_blocking(write).await?
    }
}

fn overwrite(path: &Path, seen: &Seen) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;

    let text = seen.encode();
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)?;
    if seen.went_back { file.sync_all() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_that_is_cut_or_absurd_is_ignored() {
        let history = History::default();
        history.note_first_seq(1);
        history.note_beat(NodeId(u64::MAX), 7);
        let (mut seen, text) = (history.seen(), history.seen().encode());
        assert_eq!(Seen::decode(&text), Some(seen));
        assert!((0..text.len()).all(|length| Seen::decode(&text[..length]).is_none()));
        seen.map_version = u64::MAX;
        assert_eq!(Seen::decode(&seen.encode()), None);
    }
}
