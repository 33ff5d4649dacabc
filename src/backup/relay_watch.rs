//! How a command watches a relay that is running on this machine. While that relay has clients, the command writes its
//! own files slowly, so that they do not hold up the relay's disk syncs. The command asks whether there are clients by
//! sending an import step, so `import --add` sends its real steps through this module too.

use crate::config::Config;
use crate::failure::Failure;
use crate::server::remote::{a_relay_answers, ask_as_operator, unexpected};
use crate::server::transfer::IDLE;
use crate::server::transfer::export::check_room;
use crate::server::transfer::steps::{self, Action, Ended, Step};
use drover_client::internal::operator::Request;
use drover_common::pace::{Pace, PacedWriter};
use drover_import::Scratch;
use drover_storage::RealmId;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long the relay may take to answer a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long an import caches the relay's answer that it has no clients.
const IDLE_FOR: Duration = Duration::from_millis(100);
/// How long a command caches the relay's answer that it has clients. An export caches every answer for this long.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// Whether a relay is running on this machine and has clients, as far as the command knows.
#[derive(Clone, Copy, PartialEq)]
enum Relay {
    Absent,
    Idle,
    Busy,
    /// The relay does not say whether it has clients, so it counts as busy.
    Unknown,
}

/// Sends an import's steps to the running relay, and keeps track of whether that relay has clients.
pub(super) struct RelayWatch<'a> {
    config: &'a Config,
    /// The relay's last answer, and when it came.
    last: Cell<(Relay, Instant)>,
    /// How long this watch caches the relay's answer that it has no clients.
    idle_for: Duration,
}

impl<'a> RelayWatch<'a> {
    /// A watch for an import, which notices a new client quickly.
    pub(super) fn for_import(config: &'a Config) -> Self {
        let watch = Self::new(config, IDLE_FOR);
        // If the relay seems idle, ask again after a pause. Clients that connect only briefly are easily missed by the
        // first request, but the relay can report those that came between two requests.
        if watch.last.get().0 == Relay::Idle {
            std::thread::sleep(IDLE_FOR);
            watch.last.set((watch.ask(), Instant::now()));
        }
        watch
    }

    /// A watch for an export, which asks only once a second. The relay slows the records down by itself as soon as a
    /// client comes, so the answer only decides the size of the command's syncs.
    pub(super) fn for_export(config: &'a Config) -> Self {
        Self::new(config, BUSY_FOR)
    }

    fn new(config: &'a Config, idle_for: Duration) -> Self {
        let watch = Self {
            config,
            last: Cell::new((Relay::Absent, Instant::now())),
            idle_for,
        };
        if a_relay_answers(config) {
            watch.last.set((watch.ask(), Instant::now()));
        }
        watch
    }

    /// Sends these import steps to the running relay, and returns how each of them ended.
    pub(super) fn request(&self, steps: &[Step]) -> Result<Vec<Ended>, Failure> {
        let request = Request::cbor("POST", "/import", steps::encode(steps)).waiting(REQUEST_TIMEOUT);
        let answer = ask_as_operator(self.config, request)?;
        match (answer.status, serde_json::from_str::<Vec<Ended>>(&answer.body)) {
            (200, Ok(ended)) if ended.len() == steps.len() => Ok(ended),
            _ => Err(unexpected(&answer)),
        }
    }

    /// Asks the running relay whether it has clients.
    fn ask(&self) -> Relay {
        let question = Step::new(&RealmId(IDLE.into()), Action::Check, Vec::new());
        match self.request(&[question]).as_deref() {
            Ok([Some(Ok(()))]) => Relay::Idle,
            Ok(_) => Relay::Busy,
            Err(_) => Relay::Unknown,
        }
    }

    /// The relay's state. The relay is asked again if its last answer is too old.
    fn relay(&self) -> Relay {
        let (relay, at) = self.last.get();
        let is_outdated = match relay {
            Relay::Idle => at.elapsed() > self.idle_for,
            Relay::Busy => at.elapsed() > BUSY_FOR,
            Relay::Absent | Relay::Unknown => false,
        };
        if !is_outdated {
            return relay;
        }

        let relay = self.ask();
        self.last.set((relay, Instant::now()));
        relay
    }

    /// Whether the watched relay has clients now. A relay that does not say counts as having some.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.relay(), Relay::Busy | Relay::Unknown)
    }

    /// Wraps `file`, which is open for writing and lies in `folder`, so that writes to it slow down while the relay has
    /// clients.
    pub(super) fn file(&'a self, file: File, folder: PathBuf) -> WatchedFile<'a> {
        WatchedFile {
            watch: self,
            file: PacedWriter::new(file, Scratch::SYNCED_BYTES),
            shares_disk: folder.starts_with(self.config.data_dir()).then_some(folder),
        }
    }
}

/// A file that is written slowly while the [`RelayWatch`] reports that the running relay has clients, so that the writes do
/// not hold up the relay's disk syncs.
pub(super) struct WatchedFile<'a> {
    watch: &'a RelayWatch<'a>,
    file: PacedWriter<File>,
    /// The file's folder, if that is within the data folder. In that case each write first checks that the disk will
    /// still have the free space that the store needs.
    shares_disk: Option<PathBuf>,
}

impl WatchedFile<'_> {
    pub(super) fn file(&self) -> &File {
        &self.file.file
    }

    /// Frees the file's disk blocks. If the relay has clients, that is done gradually, because freeing them all at once
    /// would delay the relay.
    pub(super) fn discard(&self) {
        if let Ok(file) = self.file().try_clone() {
            drop(Scratch::of(file, self.watch.is_busy()));
        }
    }
}

impl Write for WatchedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(folder) = &self.shares_disk {
            check_room(folder, bytes.len())?;
        }
        if self.watch.relay() == Relay::Absent {
            return self.file.file.write(bytes);
        }
        self.file.write(bytes, Pace::beside(self.watch.is_busy()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
