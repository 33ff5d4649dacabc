//! Keeps the command's files from holding up the syncs of a relay on the same disk, for as long as that has clients.

use super::sender::request;
use crate::base::config::Config;
use crate::cli::remote::refuse_beside_a_relay;
use crate::server::transfer::IDLE;
use crate::server::transfer::export::check_room;
use crate::server::transfer::steps::{Action, Step};
use drover_import::Scratch;
use drover_storage::RealmId;
use drover_storage::internal::pace::{Pace, PacedFile};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long the relay's answer holds if it is idle, and if it is not.
const IDLE_FOR: Duration = Duration::from_millis(100);
const BUSY_FOR: Duration = Duration::from_secs(1);
/// What a file writes with one sync beside an idle relay. The first client that returns may have to wait for it.
const IDLE_SYNCED_BYTES: usize = 8 << 20;
/// Beside a busy relay, a file has the disk for a third of the time at most.
const BUSY_PACE: Pace = Pace::pausing(2);

/// What the command knows of the relay on this machine.
#[derive(Clone, Copy, PartialEq)]
enum Relay {
    Absent,
    Idle,
    Busy,
    /// It does not say, so it counts as busy.
    Unknown,
}

/// Watches whether the relay has clients.
pub(in crate::cli::archive) struct Watch<'a> {
    config: &'a Config,
    last: Cell<(Relay, Instant)>,
}

impl<'a> Watch<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        let mut relay = refuse_beside_a_relay(config).map_or_else(|_| ask(config), |()| Relay::Absent);
        // Clients that connect for a moment show only between two questions.
        if relay == Relay::Idle {
            std::thread::sleep(IDLE_FOR);
            relay = ask(config);
        }
        Self {
            config,
            last: Cell::new((relay, Instant::now())),
        }
    }

    fn relay(&self) -> Relay {
        let (relay, at) = self.last.get();
        match (relay, at.elapsed()) {
            (Relay::Idle, age) if age > IDLE_FOR => {}
            (Relay::Busy, age) if age > BUSY_FOR => {}
            _ => return relay,
        }
        let relay = ask(self.config);
        self.last.set((relay, Instant::now()));
        relay
    }

    /// Whether a relay has clients now.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.relay(), Relay::Busy | Relay::Unknown)
    }

    /// Takes a file that is open for writing, and lies in this folder.
    pub(super) fn file(&'a self, file: File, folder: PathBuf) -> Paced<'a> {
        Paced {
            watch: self,
            file: PacedFile::new(file),
            shares_disk: folder.starts_with(self.config.data_dir()).then_some(folder),
        }
    }
}

fn ask(config: &Config) -> Relay {
    let question = Step::new(&RealmId(IDLE.into()), Action::Check, &[]);
    match request(config, &[question]).as_deref() {
        Ok([Some(Ok(()))]) => Relay::Idle,
        Ok(_) => Relay::Busy,
        Err(_) => Relay::Unknown,
    }
}

/// A file that is written at the pace that the [`Watch`] calls for.
pub(in crate::cli::archive) struct Paced<'a> {
    watch: &'a Watch<'a>,
    file: PacedFile,
    /// Its folder, if it must leave the store's reserve alone.
    shares_disk: Option<PathBuf>,
}

impl Paced<'_> {
    pub(in crate::cli::archive) fn file(&self) -> &File {
        &self.file.file
    }

    /// Frees the file's blocks, if doing that at once would delay the relay.
    pub(in crate::cli::archive) fn discard(&self) {
        if let Ok(file) = self.file().try_clone() {
            drop(Scratch::of(file, self.watch.is_busy()));
        }
    }
}

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (step_bytes, pace) = match self.watch.relay() {
            Relay::Absent => (usize::MAX, Pace::FULL_SPEED),
            Relay::Idle => (IDLE_SYNCED_BYTES, Pace::FULL_SPEED),
            Relay::Busy | Relay::Unknown => (Scratch::SYNCED_BYTES, BUSY_PACE),
        };
        if let Some(folder) = &self.shares_disk {
            check_room(folder, bytes.len().min(step_bytes))?;
        }
        self.file.write(bytes, step_bytes, pace)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
