//! qlog traces: one JSON-SEQ file per chosen connection, with packet and congestion events and no payload.
//!
//! A dedicated thread fixes up the events for the qvis viewer (see `qvis`) and writes the files, so a shard never waits
//! for the disk. Events are dropped when that thread falls behind.

use super::quinn_internals::qvis::Corrector;
use crossbeam::channel::{Sender, bounded};
use drover_common::process::threads::Thread;
use quinn_proto::{Connection, ConnectionEvent, QlogConfig, Side, TransportConfig};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fs, mem};

const PREFIX: &str = "drover-";
const SUFFIX: &str = ".sqlog";
/// A trace's buffered events are passed to the writing thread once they have this size.
const BATCH_BYTES: usize = 16 << 10;
/// A trace's buffered events are passed to the writing thread once the previous batch is this old, even if they are
/// smaller than `BATCH_BYTES`.
const BATCH_AGE: Duration = Duration::from_secs(1);
/// The most batches that wait for the thread. Further ones are dropped.
const BATCHES_MAX: usize = 512;

/// Consecutive events of one trace. A batch never ends in the middle of an event.
struct Batch {
    name: Arc<str>,
    is_first: bool,
    bytes: Vec<u8>,
}

/// The work for the writing thread: a batch of events, and the [`Corrector`] of its trace, which converts them before
/// they are written.
type Job = (Batch, Arc<Mutex<Corrector>>);

/// A directory of qlog traces with a size limit. The oldest traces are deleted to stay within the limit.
pub struct Qlog {
    /// The queue of the writing thread. Sending `None` ends the thread.
    batches: Sender<Option<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Qlog {
    /// Creates the directory if needed. Traces of earlier runs count towards `bytes_max`.
    ///
    /// # Errors
    /// The directory cannot be created or read.
    pub fn open(path: &Path, bytes_max: u64) -> io::Result<Arc<Self>> {
        let mut directory = Directory::open(path, bytes_max)?;
        let (batches, queue) = bounded::<Option<Job>>(BATCHES_MAX);
        let thread = Thread::needed("drover-qlog").spawn(move || {
            let mut warned = false;
            while let Ok(Some((mut batch, corrector))) = queue.recv() {
                batch.bytes = lock(&corrector).correct(&batch.bytes);
                if let Err(error) = directory.append(&batch)
                    && !mem::replace(&mut warned, true)
                {
                    tracing::warn!(%error, "cannot write a qlog file");
                }
            }
        })?;
        Ok(Arc::new(Self {
            batches,
            thread: Some(thread),
        }))
    }
}

impl Drop for Qlog {
    fn drop(&mut self) {
        let _ = self.batches.send(None);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The trace files on disk, as the writing thread keeps them.
struct Directory {
    path: PathBuf,
    /// The size of each file by its name. Names begin with the time, so the first is the oldest.
    sizes: BTreeMap<Arc<str>, u64>,
    bytes: u64,
    bytes_max: u64,
}

impl Directory {
    fn open(path: &Path, bytes_max: u64) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        let mut sizes = BTreeMap::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_str()
                && name.starts_with(PREFIX)
                && name.ends_with(SUFFIX)
            {
                sizes.insert(name.into(), entry.metadata()?.len());
            }
        }
        Ok(Self {
            path: path.into(),
            bytes: sizes.values().sum(),
            sizes,
            bytes_max,
        })
    }

    fn append(&mut self, batch: &Batch) -> io::Result<()> {
        let len = batch.bytes.len() as u64;
        if batch.is_first {
            self.sizes.insert(batch.name.clone(), 0);
        }

        // Drop the batch if its trace was deleted, or if that trace alone would then exceed the directory's limit.
        let Some(size) = self
            .sizes
            .get_mut(&batch.name)
            .filter(|size| **size + len <= self.bytes_max)
        else {
            return Ok(());
        };
        *size += len;
        self.bytes += len;

        // Names begin with the time, so the first is the oldest trace. A file that cannot be removed is forgotten all
        // the same.
        while self.bytes > self.bytes_max
            && let Some((name, size)) = self.sizes.pop_first()
        {
            self.bytes -= size;
            let _ = fs::remove_file(self.path.join(&*name));
        }
        if !self.sizes.contains_key(&batch.name) {
            return Ok(());
        }

        let file = fs::File::options()
            .append(true)
            .create(batch.is_first)
            .open(self.path.join(&*batch.name));
        file?.write_all(&batch.bytes)
    }
}

/// Which connections of a listener are traced, decided when they are accepted.
#[derive(Clone)]
pub struct QlogFilter {
    /// Where traces go.
    pub qlog: Arc<Qlog>,
    /// The percentage of connections that are traced, from 0 to 100.
    pub percent: u32,
    /// If set, only connections from this address are traced.
    pub source: Option<IpAddr>,
}

impl QlogFilter {
    /// Whether a new connection from `source` is traced.
    pub fn chooses(&self, source: IpAddr) -> bool {
        let is_other = self
            .source
            .is_some_and(|wanted| wanted.to_canonical() != source.to_canonical());
        !is_other && getrandom::u32().is_ok_and(|random| random % 100 < self.percent)
    }

    /// Traces the one connection that will use `transport`. `label` and `serial` become part of the file's name.
    pub fn trace(
        &self,
        side: Side,
        label: &str,
        serial: u64,
        began: Instant,
        transport: &mut TransportConfig,
    ) -> Trace {
        let label = label.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let began_ms = crate::clock::now(began).wall.as_ms();
        let name = format!("{PREFIX}{began_ms}-{label}-{serial}");
        let trace = Trace(Arc::new(Mutex::new(Events {
            qlog: self.qlog.clone(),
            name: format!("{name}{SUFFIX}").into(),
            corrector: Arc::new(Mutex::new(Corrector::new(side, began_ms))),
            bytes: Vec::new(),
            flushed: None,
            // A server's connection begins with a received packet, whose size quinn does not log. Its first events wait
            // until the caller has supplied that size through `Trace::received`.
            awaits_size: side.is_server(),
        })));

        let mut config = QlogConfig::default();
        config
            .writer(Box::new(Writer(trace.0.clone())))
            .title(Some(name))
            .start_time(began);
        transport.qlog_stream(config.into_stream());
        trace
    }
}

/// The qlog trace of one connection. quinn does not log the sizes of received packets, so packets must be passed
/// through [`Trace::handle_event`], which adds them.
pub struct Trace(Arc<Mutex<Events>>);

impl Trace {
    /// Calls [`Connection::handle_event`], and notes the size of the packets received. Use it in place of that method.
    pub fn handle_event(&self, connection: &mut Connection, event: ConnectionEvent) {
        let before = connection.stats().udp_rx.bytes;
        lock(&self.0).awaits_size = true;
        connection.handle_event(event);
        self.received(connection.stats().udp_rx.bytes - before);
    }

    /// States the original destination connection id for the header. Call it before the first packet is reported.
    pub(super) fn identify(&self, id: &quinn_proto::ConnectionId) {
        lock(&lock(&self.0).corrector).original_id = Some(id.to_string());
    }

    /// Appends a record with `bytes`, the total size of the packets received since the last call. The `Corrector` moves
    /// that size into the events of those packets.
    pub(super) fn received(&self, bytes: u64) {
        let mut events = lock(&self.0);
        events.awaits_size = false;
        events.push(format!("\x1e{bytes}\n").as_bytes());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One connection's events that have not been passed to the writing thread yet.
struct Events {
    qlog: Arc<Qlog>,
    name: Arc<str>,
    corrector: Arc<Mutex<Corrector>>,
    bytes: Vec<u8>,
    flushed: Option<Instant>,
    /// Set while the events of received packets wait for `Trace::received` to add their size. Nothing is flushed
    /// meanwhile, so that the events and the size are in the same batch.
    awaits_size: bool,
}

impl Events {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        if bytes.ends_with(b"\n")
            && !self.awaits_size
            && (self.bytes.len() >= BATCH_BYTES || self.flushed.is_none_or(|at| at.elapsed() >= BATCH_AGE))
        {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let is_first = self.flushed.replace(Instant::now()).is_none();
        let batch = Batch {
            name: self.name.clone(),
            is_first,
            bytes: mem::take(&mut self.bytes),
        };
        let _ = self.qlog.batches.try_send(Some((batch, self.corrector.clone())));
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The sink to which quinn writes a connection's events.
struct Writer(Arc<Mutex<Events>>);

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_traces_make_room_and_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        let size = |name: &str| fs::metadata(dir.path().join(name)).ok().map(|file| file.len());
        fs::write(dir.path().join("drover-1.sqlog"), [0; 60]).unwrap();
        fs::write(dir.path().join("another.sqlog"), [0; 500]).unwrap();
        let mut directory = Directory::open(dir.path(), 100).unwrap();
        for (at, expected) in [(Some(60), 40), (None, 80), (None, 80)].into_iter().enumerate() {
            directory
                .append(&Batch {
                    name: "drover-2.sqlog".into(),
                    is_first: at == 0,
                    bytes: vec![0; 40],
                })
                .unwrap();
            assert_eq!(
                (size("drover-1.sqlog"), size("drover-2.sqlog").unwrap()),
                expected
            );
        }
        assert_eq!(size("another.sqlog"), Some(500));
    }
}
