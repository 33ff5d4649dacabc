//! Noticing that the database has gone back in time, as it does when its own snapshot is restored.
//!
//! The map's version and a node's beat only rise. A node remembers both, and stops for good if a read that began afterwards
//! finds less. Beats are conditional on the last one, so none covers the evidence, and every confirmation reads the beat.
//! The node then marks the keyspace, which stops and refuses the others until the floors have been raised.
//!
//! A *witness* file carries the same knowledge over a restart. It may lag, which only makes it notice less.

use super::lease::RETRY_EVERY;
use super::origin::Import;
use super::schema::Query;
use super::session::Cql;
use super::{ConnectError, Result};
use drover_storage::StoreError;
use drover_storage::cluster::NodeId;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The cause, and what helps.
pub(super) const WENT_BACK: &str = "the database has gone back in time, as after the restore of a snapshot: stop all nodes, \
                                    finish the restore, and run drover node raise-floors";
/// How often the witness is brought up to date.
const WITNESS_EVERY: Duration = Duration::from_secs(1);
/// How long a node that ends tries to write its witness, and then to mark the keyspace.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the database is known to have held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// 0 until the node has passed the checks of its start.
    pub(super) first_seq: u64,
    pub(super) map_version: u64,
    /// The id and last successful beat of the newest membership, and of the one before, whose row may still be there.
    pub(super) beats: [(u64, u64); 2],
    /// The database went back under the running node.
    pub(super) went_back: bool,
}

impl Seen {
    /// The last successful beat of this membership; 0 for another node's.
    pub(super) fn beat_of(&self, node: NodeId) -> i64 {
        let own = self.beats.iter().find(|(id, _)| *id == node.0);
        own.map_or(0, |(_, beat)| *beat as i64)
    }

    /// Whether this beat, which the row of `node` holds, is an earlier one. A missing or negative one is damage.
    pub(super) fn is_ahead_of(&self, node: NodeId, beat: Option<i64>) -> bool {
        beat.is_some_and(|beat| (0..self.beat_of(node)).contains(&beat))
    }

    /// Always of one length, so that it can be overwritten in place, also on a full disk.
    fn encode(&self) -> String {
        let [(id, beat), _] = self.beats;
        let numbers = [self.first_seq, self.map_version, id, beat, self.went_back.into()];
        numbers.map(|number| format!("{number:016x}\n")).concat()
    }

    fn decode(text: &str) -> Option<Self> {
        let numbers = text.lines().map(|line| u64::from_str_radix(line, 16).ok());
        let [first_seq, map_version, id, beat, went_back] = numbers.collect::<Option<Vec<_>>>()?[..] else {
            return None;
        };
        let seen = Self {
            first_seq,
            map_version,
            beats: [(id, beat), (0, 0)],
            went_back: went_back != 0,
        };
        // The stored numbers are signed, and must have room to rise.
        (seen.encode() == text && first_seq.max(map_version) < 1 << 62).then_some(seen)
    }
}

/// What this process has seen.
#[derive(Default)]
pub(super) struct History {
    seen: watch::Sender<Seen>,
    /// What the witness holds. Locked during a write, so that an abandoned one cannot follow a later one.
    written: Arc<Mutex<Seen>>,
}

impl History {
    /// Take it before the read that is compared with it.
    pub(super) fn seen(&self) -> Seen {
        *self.seen.borrow()
    }

    pub(super) fn note_first_seq(&self, first_seq: u64) {
        self.seen.send_modify(|seen| seen.first_seq = first_seq);
    }

    pub(super) fn note_map(&self, version: u64) {
        self.seen
            .send_modify(|seen| seen.map_version = seen.map_version.max(version));
    }

    pub(super) fn note_beat(&self, node: NodeId, beat: i64) {
        self.seen.send_modify(|seen| {
            if seen.beats[0].0 != node.0 {
                seen.beats[1] = seen.beats[0];
            }
            seen.beats[0] = (node.0, beat as u64);
        });
    }

    pub(super) async fn until_went_back(&self) {
        let _ = self.seen.subscribe().wait_for(|seen| seen.went_back).await;
    }
}

impl Cql {
    /// Fails if the database `is_behind`, or has been. The store accepts nothing from then on.
    pub(super) fn check_history(&self, is_behind: bool) -> Result<()> {
        if is_behind {
            self.history.seen.send_modify(|seen| seen.went_back = true);
            self.lease.note_went_back();
        }
        match self.history.seen().went_back {
            true => Err(StoreError::Unknown),
            false => Ok(()),
        }
    }

    /// What an earlier process with this data folder has seen.
    pub(super) fn read_witness(&self) -> Option<Seen> {
        Seen::decode(&fs::read_to_string(self.options.witness.as_ref()?).ok()?)
    }

    /// Keeps the witness up to date. Never ends.
    pub(super) async fn keep_witness(&self) {
        let mut has_warned = false;
        while self.options.witness.is_some() {
            sleep(WITNESS_EVERY).await;
            if let Err(error) = self.write_witness().await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(%error, "cannot write to DROVER_DATA_DIR, so the next start may not notice a restored database");
            }
        }
        std::future::pending().await
    }

    async fn write_witness(&self) -> io::Result<()> {
        let seen = self.history.seen.subscribe();
        let Some(path) = self.options.witness.clone() else {
            return Ok(());
        };
        let written = self.history.written.clone();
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

    /// Records what an ending node knows. Returns the cause if the database has gone back.
    pub(super) async fn close_history(&self) -> Option<ConnectError> {
        let _ = timeout(CLOSE_TIMEOUT, self.write_witness()).await;
        let seen = Some(self.history.seen()).filter(|seen| seen.went_back)?;
        let mark = async {
            while self.mark(seen).await.is_err() {
                sleep(RETRY_EVERY).await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, mark).await;
        Some(ConnectError::Unusable(WENT_BACK.into()))
    }

    /// Marks the keyspace, unless its floors have been raised since or an import will raise them.
    async fn mark(&self, seen: Seen) -> Result<()> {
        let (origin, first_cell) = self.stored_origin().await?;
        if origin.import == Import::None && origin.first_seq <= seen.first_seq {
            let mark = Query::MarkOrigin.with((Import::WentBack as i8, first_cell));
            self.conditional(&[mark]).await?;
        }
        Ok(())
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
