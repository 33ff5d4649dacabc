//! Noticing that the database has gone back in time, as it does when its own snapshot is restored.
//!
//! The map's version and a node's beat only rise. A node remembers both, and stops for good if a read that began afterwards
//! finds less. Beats are conditional on the last one, so none covers the evidence, and every confirmation reads the beat.
//! The node then marks the keyspace, which stops and refuses the others until the floors have been raised.
//!
//! A *witness* file carries the same knowledge over a restart. It may lag, which only makes it notice less.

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

/// The last successful beat of one membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastBeat {
    /// The membership's node id.
    pub(crate) id: u64,
    number: u64,
}

/// What the database is known to have held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The keyspace's first sequence number. It is 0 until the node has passed the checks of its start.
    pub(crate) first_seq: u64,
    pub(crate) map_version: u64,
    /// The last beat of this process's newest membership.
    pub(crate) newest: LastBeat,
    /// The last beat of the membership before that, whose row may still be there.
    previous: LastBeat,
    /// The database went back under the running node.
    pub(crate) went_back: bool,
}

impl Seen {
    /// The last successful beat of this membership; 0 for another node's.
    pub(crate) fn beat_of(&self, node: NodeId) -> i64 {
        let own = [self.newest, self.previous]
            .into_iter()
            .find(|beat| beat.id == node.0);
        own.map_or(0, |beat| beat.number as i64)
    }

    /// Whether the row of `node` holds an earlier beat than was seen. A missing or negative beat is damage, and does not count.
    pub(crate) fn is_ahead_of(&self, node: NodeId, beat: Option<i64>) -> bool {
        beat.is_some_and(|beat| (0..self.beat_of(node)).contains(&beat))
    }

    /// The text of the witness. It always has the same length, so that it can be overwritten in place, also on a full disk.
    fn encode(&self) -> String {
        let LastBeat { id, number: beat } = self.newest;
        let numbers = [self.first_seq, self.map_version, id, beat, self.went_back.into()];
        numbers.map(|number| format!("{number:016x}\n")).concat()
    }

    /// Reads the text of a witness. `None` if it is cut off or absurd.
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

        // The stored numbers are signed, and must have room to rise.
        (seen.encode() == text && first_seq.max(map_version) < 1 << 62).then_some(seen)
    }
}

/// What this process has seen.
#[derive(Default)]
pub(crate) struct History {
    seen: watch::Sender<Seen>,
    /// What the witness holds. Locked during a write, so that an abandoned one cannot follow a later one.
    written: Arc<Mutex<Seen>>,
}

impl History {
    /// What has been seen so far. Call this before the read that is compared with it.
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

    /// Writes what has been seen to the witness at `path`, unless that holds it already.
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
