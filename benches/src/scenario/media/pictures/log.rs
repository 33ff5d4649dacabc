//! The lines of `--pictures` on their way to the disk.
//!
//! A thread of its own formats and writes them, so that a worker never waits for the disk. They go to a file without a name,
//! because only the finished report knows the row of a run.

use crate::base::error::Error;
use crate::base::options::outputs::scratch_beside;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};

/// The lines that a worker hands over at once.
const BATCH_LINES: usize = 1024;
/// The most batches that wait for the disk. They take about 20 MiB.
const WAITING_BATCHES_MAX: usize = 256;

/// One picture at one viewer. The times count from the beginning of the measurement.
pub(super) struct Line {
    pub(super) call: usize,
    pub(super) sender: usize,
    pub(super) viewer: usize,
    pub(super) picture: usize,
    pub(super) bytes: u32,
    pub(super) is_key: bool,
    pub(super) due_ns: u64,
    /// When its last piece left the sender's pacer for the connection.
    pub(super) sent_ns: Option<u64>,
    /// When its last piece arrived.
    pub(super) arrived_ns: Option<u64>,
    pub(super) shown_ns: Option<u64>,
}

impl Line {
    /// Writes the fields of [`Pictures::COLUMNS`](crate::server::measure::Pictures::COLUMNS).
    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        write!(out, "{},{},{},", self.call, self.sender, self.viewer)?;
        write!(out, "{},{},{}", self.picture, self.bytes, self.is_key)?;
        for time_ns in [Some(self.due_ns), self.arrived_ns, self.shown_ns, self.sent_ns] {
            match time_ns.map(|ns| ns / 1000) {
                Some(us) => write!(out, ",{}.{:03}", us / 1000, us % 1000)?,
                None => write!(out, ",")?,
            }
        }
        writeln!(out)
    }
}

/// The thread that writes the lines of one run.
pub(in crate::scenario::media) struct Writer {
    /// The file of `--pictures`, for errors.
    path: PathBuf,
    /// The log from which those of the workers are made.
    log: Log,
    thread: JoinHandle<io::Result<File>>,
}

impl Writer {
    pub(in crate::scenario::media) fn start(path: &Path) -> Result<Self, Error> {
        let file = scratch_beside(path)?;
        let (sender, batches) = mpsc::sync_channel(WAITING_BATCHES_MAX);
        Ok(Self {
            path: path.into(),
            log: Log {
                lines: Vec::new(),
                sender,
                has_overflowed: Arc::default(),
                may_wait: false,
            },
            thread: thread::spawn(move || write_all(&batches, file)),
        })
    }

    /// A worker's end.
    pub(in crate::scenario::media) fn log(&self) -> Log {
        Log {
            lines: Vec::new(),
            sender: self.log.sender.clone(),
            has_overflowed: self.log.has_overflowed.clone(),
            may_wait: false,
        }
    }

    /// Waits until every [`Log`] is dropped and written, and returns the file.
    pub(in crate::scenario::media) fn finish(self) -> Result<File, Error> {
        let has_overflowed = self.log.has_overflowed.clone();
        drop(self.log);
        let mut written = self
            .thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));

        if written.is_ok() && has_overflowed.load(Ordering::Relaxed) {
            written = Err(io::Error::other(
                "the pictures came faster than their lines could be written",
            ));
        }
        written.map_err(|source| Error::Output {
            path: self.path,
            source,
        })
    }
}

fn write_all(batches: &Receiver<Vec<Line>>, file: File) -> io::Result<File> {
    let mut out = BufWriter::new(file);
    for line in batches.iter().flatten() {
        line.write(&mut out)?;
    }
    Ok(out.into_inner()?)
}

/// Takes the lines of one worker. The last of them are handed over when it is dropped.
pub(in crate::scenario::media) struct Log {
    lines: Vec<Line>,
    sender: SyncSender<Vec<Line>>,
    /// Whether lines were dropped, because the run could not wait for the disk.
    has_overflowed: Arc<AtomicBool>,
    /// It is set once the run is over.
    pub(super) may_wait: bool,
}

impl Log {
    pub(super) fn add(&mut self, line: Line) {
        self.lines.push(line);
        if self.lines.len() == BATCH_LINES {
            self.hand_over();
        }
    }

    /// A writer that has ended takes nothing, and reports its own error.
    fn hand_over(&mut self) {
        let batch = std::mem::replace(&mut self.lines, Vec::with_capacity(BATCH_LINES));
        if self.may_wait {
            let _ = self.sender.send(batch);
        } else if let Err(TrySendError::Full(_)) = self.sender.try_send(batch) {
            self.has_overflowed.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.may_wait = true;
        self.hand_over();
    }
}
