//! An edge's state on disk: one append-only file, rewritten whenever it has doubled.
//!
//! A line is one transaction: a checksum, a space, and a JSON array of changes. Only the last line can be torn by a crash.

use super::{Change, Entry, State, Visibility};
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::text::{hex, unhex};
use drover_wire::federation::{Cursor, Uuid};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const JOURNAL: &str = "journal";
const REWRITE_BYTES_MIN: u64 = 4 << 20;

pub(super) struct Journal {
    path: PathBuf,
    /// The journal's directory, which is locked while the edge runs.
    directory: File,
    file: File,
    /// The length in bytes of the complete transactions in the file. Anything beyond it is left from a failed write.
    bytes: u64,
    /// The length at which the file is next replaced with a snapshot.
    rewrite_at: u64,
}

fn open_private(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

/// If `error` means that the file system does not support an operation, returns an error that says so with `what` and
/// gives advice. Any other error is returned unchanged.
fn explain(error: io::Error, what: &str) -> io::Error {
    // This is the Linux number of ENOLCK, for which `ErrorKind` has no variant.
    const NO_LOCKS: Option<i32> = Some(37);

    let is_unsupported = matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
        || error.raw_os_error() == NO_LOCKS;
    if !is_unsupported {
        return error;
    }
    io::Error::other(format!(
        "this file system {what} ({error}). Use a folder on a local disk or a block volume"
    ))
}

impl Journal {
    pub(super) fn open(dir: &Path) -> io::Result<(Self, State)> {
        let dir = std::path::absolute(dir)?;
        let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        // A new directory survives a crash only once its parent is synced, so the first ancestor that already existed
        // is synced too.
        for parent in dir.ancestors().take(missing + 1) {
            let synced = File::open(parent)?.sync_all();
            synced.map_err(|error| {
                explain(
                    error,
                    "cannot sync a directory, so a crash could lose queued envelopes",
                )
            })?;
        }

        let directory = File::open(&dir)?;
        directory.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another edge is using this directory"),
            TryLockError::Error(error) => explain(
                error,
                "has no file locks, so a second edge could corrupt the journal",
            ),
        })?;

        let path = dir.join(JOURNAL);
        let file = open_private(&path)?;
        let mut journal = Self {
            path,
            directory,
            bytes: file.metadata()?.len(),
            file,
            rewrite_at: REWRITE_BYTES_MIN,
        };
        let state = journal.recover()?;
        Ok((journal, state))
    }

    /// Removes a failed or torn transaction and reads the state.
    pub(super) fn recover(&mut self) -> io::Result<State> {
        // This removes a failed append, even if its line is complete. Just after opening, `self.bytes` is the whole
        // file, so a line that a crash has torn is found only by reading, and is cut off below.
        self.file.set_len(self.bytes)?;
        self.file.rewind()?;

        let mut reader = BufReader::new(&self.file);
        let mut state = State::default();
        let mut line = Vec::new();
        let mut bytes = 0;
        while reader.read_until(b'\n', &mut line)? > 0 {
            let payload = verified(&line);
            // Only the last line can be torn by a crash. A bad line before it is damage.
            if payload.is_none() && reader.fill_buf()?.is_empty() {
                break;
            }

            let changes: Option<Vec<_>> =
                payload.and_then(|text| json::parse(text)?.as_array()?.iter().map(decode).collect());
            let damaged = || io::Error::other(format!("the journal is damaged at byte {bytes}"));
            for change in changes.ok_or_else(damaged)? {
                state.apply(change);
            }
            bytes += line.len() as u64;
            line.clear();
        }

        self.bytes = bytes;
        self.file.set_len(bytes)?;
        self.file.sync_all()?;
        // `open` may have just created the file, which survives a crash only once its directory is synced.
        self.directory.sync_all()?;
        Ok(state)
    }

    /// Makes one transaction durable. After an error, call [`Journal::recover`].
    pub(super) fn append(&mut self, changes: &[Change]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        let line = line(changes);
        self.file.write_all(line.as_bytes())?;
        self.file.sync_data()?;
        self.check_in_place()?;
        self.bytes += line.len() as u64;
        Ok(())
    }

    /// Fails if the journal's path no longer leads to the open file. Writes to a moved or deleted file would still
    /// succeed, but the next start would not find them.
    fn check_in_place(&self) -> io::Result<()> {
        let identity = |file: fs::Metadata| (file.dev(), file.ino());
        let at_path = self.path.metadata().map(identity).ok();
        if at_path != Some(identity(self.file.metadata()?)) {
            return Err(io::Error::other(format!(
                "the journal was moved or replaced: {}",
                self.path.display()
            )));
        }
        Ok(())
    }

    /// Replaces the file with a snapshot of `state` once it has grown to `rewrite_at`. If the snapshot cannot be
    /// written, for example on a full disk, the old file stays in use.
    pub(super) fn compact(&mut self, state: &State) -> io::Result<()> {
        // If the file was moved or replaced, the rename must not overwrite what is now at its path. The next `append`
        // reports that error.
        if self.bytes < self.rewrite_at || self.check_in_place().is_err() {
            return Ok(());
        }

        let temporary = self.path.with_extension("new");
        let rewritten = open_private(&temporary).and_then(|file| {
            file.set_len(0)?;
            let mut writer = BufWriter::new(file);
            for change in state.snapshot() {
                writer.write_all(line(&[change]).as_bytes())?;
            }
            let file = writer.into_inner()?;
            file.sync_all()?;
            let bytes = file.metadata()?.len();
            fs::rename(&temporary, &self.path).map(|()| (file, bytes))
        });

        match rewritten {
            Ok((file, bytes)) => {
                self.file = file;
                self.bytes = bytes;
            }
            Err(_) => _ = fs::remove_file(&temporary),
        }
        self.rewrite_at = REWRITE_BYTES_MIN.max(2 * self.bytes);
        self.directory.sync_all()
    }
}

fn checksum(payload: &str) -> String {
    hex(&blake3::hash(payload.as_bytes()).as_bytes()[..8])
}

fn line(changes: &[Change]) -> String {
    let payload = changes.iter().map(encode).collect::<Value>().to_string();
    format!("{} {payload}\n", checksum(&payload))
}

/// The payload of a line, if the line is complete and its checksum matches.
fn verified(line: &[u8]) -> Option<&str> {
    let (sum, payload) = str::from_utf8(line).ok()?.strip_suffix('\n')?.split_once(' ')?;
    (sum == checksum(payload)).then_some(payload)
}

fn encode<'a>(change: &'a Change) -> Value<'a> {
    let text = |text: &'a str| Value::from(text);
    let number = |n: &u64| Value::from(*n);

    Value::Array(match change {
        Change::Agent(name, None) => vec![text("removed"), text(name)],
        Change::Agent(name, Some(Visibility::Local)) => vec![text("local"), text(name)],
        Change::Agent(name, Some(Visibility::Federated)) => vec![text("federated"), text(name)],
        Change::Pending(n, target, id, envelope) => vec![
            text("pending"),
            number(n),
            text(target),
            id.to_string().into(),
            text(envelope),
        ],
        Change::Answered(n, target) => vec![text("answered"), number(n), text(target)],
        Change::Seen(key, ms) => vec![text("seen"), hex(key).into(), number(ms)],
        Change::Idempotent(key, ms) => vec![text("idempotent"), hex(key).into(), number(ms)],
        Change::Entry(Entry { n, agents, envelope }) => {
            vec![text("entry"), number(n), agents.join(" ").into(), text(envelope)]
        }
        Change::Done(n) => vec![text("done"), number(n)],
        Change::Cursor(hub, at) => vec![text("cursor"), text(hub), text(&at.epoch), number(&at.seq)],
    })
}

fn decode(value: &Value) -> Option<Change> {
    let items = value.as_array()?;
    let text = |i: usize| items.get(i)?.as_str();
    let number = |i: usize| match items.get(i)? {
        Value::Integer(n) => u64::try_from(*n).ok(),
        _ => None,
    };

    Some(match text(0)? {
        "removed" => Change::Agent(text(1)?.into(), None),
        "local" => Change::Agent(text(1)?.into(), Some(Visibility::Local)),
        "federated" => Change::Agent(text(1)?.into(), Some(Visibility::Federated)),
        "pending" => {
            let outgoing_number = number(1)?;
            let target = text(2)?.into();
            let id = Uuid::parse(text(3)?)?;
            let envelope = text(4)?.into();
            Change::Pending(outgoing_number, target, id, envelope)
        }
        "answered" => {
            let outgoing_number = number(1)?;
            let target = text(2)?.into();
            Change::Answered(outgoing_number, target)
        }
        "seen" => {
            let event_digest = unhex(text(1)?.as_bytes())?;
            let at_ms = number(2)?;
            Change::Seen(event_digest, at_ms)
        }
        "idempotent" => {
            let key_digest = unhex(text(1)?.as_bytes())?;
            let at_ms = number(2)?;
            Change::Idempotent(key_digest, at_ms)
        }
        // `entry` and `done` refer to the inbox, which has a numbering of its own.
        "entry" => Change::Entry(Entry {
            n: number(1)?,
            agents: text(2)?.split(' ').map(Into::into).collect(),
            envelope: text(3)?.into(),
        }),
        "done" => Change::Done(number(1)?),
        "cursor" => Change::Cursor(
            text(1)?.into(),
            Cursor {
                epoch: text(2)?.into(),
                seq: number(3)?,
            },
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes() -> Vec<Change> {
        let pending = |n| Change::Pending(n, "beta".into(), Uuid::new(n, [7; 16]), "{\n}".into());
        let entry = |n| {
            Change::Entry(Entry {
                n,
                agents: vec!["a".into(), "b".into()],
                envelope: "\"é\"".into(),
            })
        };
        vec![
            Change::Agent("a".into(), Some(Visibility::Federated)),
            Change::Agent("b".into(), Some(Visibility::Local)),
            Change::Agent("c".into(), None),
            pending(1),
            pending(2),
            Change::Answered(1, "beta".into()),
            Change::Seen([1; 16], 5),
            Change::Idempotent([2; 16], 6),
            entry(1),
            entry(2),
            Change::Done(1),
            Change::Cursor(
                "main".into(),
                Cursor {
                    epoch: "e".into(),
                    seq: 9,
                },
            ),
        ]
    }

    #[test]
    fn nothing_is_acknowledged_while_the_folder_is_away() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let [dir, away] = ["edge", "away"].map(|name| parent.path().join(name));
        let (mut journal, _) = Journal::open(&dir)?;
        fs::rename(&dir, &away)?;
        assert!(journal.append(&[Change::Done(1)]).is_err());
        journal.recover()?;
        fs::rename(&away, &dir)?;
        journal.append(&[Change::Done(2)])?;
        assert_eq!(fs::read_to_string(&journal.path)?, line(&[Change::Done(2)]));
        Ok(())
    }

    #[test]
    fn the_state_survives_reopening_and_compaction() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (mut journal, mut state) = Journal::open(dir.path())?;
        assert!(Journal::open(dir.path()).is_err(), "the directory is locked");
        journal.append(&changes())?;
        changes().into_iter().for_each(|change| state.apply(change));
        assert!(journal.recover()?.snapshot().eq(state.snapshot()));
        journal.rewrite_at = 0;
        journal.compact(&state)?;
        assert!(!fs::read_to_string(&journal.path)?.contains("answered"));
        journal.append(&[Change::Done(2)])?;
        state.apply(Change::Done(2));
        drop(journal);
        assert!(Journal::open(dir.path())?.1.snapshot().eq(state.snapshot()));
        Ok(())
    }

    #[test]
    fn a_torn_tail_is_dropped_and_earlier_damage_is_refused() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, first, second) = (
            dir.path().join(JOURNAL),
            line(&changes()),
            line(&[Change::Done(2)]),
        );
        for cut in [1, 17, second.len() - 1] {
            fs::write(&path, first.clone() + &second[..cut])?;
            assert_eq!(Journal::open(dir.path())?.1.inbox(0).count(), 1);
            assert_eq!(fs::read_to_string(&path)?, first);
        }
        fs::write(&path, first.replace("beta", "bets") + &second)?;
        assert!(Journal::open(dir.path()).is_err());
        Ok(())
    }
}
