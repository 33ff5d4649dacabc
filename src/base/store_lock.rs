//! Waiting for the process that holds the store.
//!
//! A relay holds its store from early in its start, some time before it listens, and a command holds the store of a
//! stopped relay while it runs. Both states usually pass within seconds, so whoever meets one waits.

use crate::config::{Config, Database, Key};
use drover_client::internal::operator;
use drover_storage::embedded::Embedded;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a start or a command waits for the store's holder.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(10);
/// A wait that lasts longer than this is announced on standard error.
const SILENCE: Duration = Duration::from_millis(500);

/// One wait for the store's holder.
pub(crate) struct Wait {
    began: Instant,
    is_announced: bool,
}

impl Wait {
    pub(crate) fn begin() -> Self {
        Self {
            began: Instant::now(),
            is_announced: false,
        }
    }

    /// Sleeps until the next attempt. Returns `false` at once if the time is up.
    pub(crate) fn pause(&mut self) -> bool {
        let waited = self.began.elapsed();
        if waited >= PATIENCE {
            return false;
        }

        if waited >= SILENCE && !self.is_announced {
            self.is_announced = true;
            super::logging::complain("waiting for the process that holds the store");
        }
        std::thread::sleep(PAUSE);
        true
    }
}

/// The file in the data folder that a process locks while it may write to the keyspace.
pub(crate) fn keyspace_path(config: &Config, keyspace: &str) -> PathBuf {
    config
        .data_dir()
        .join(format!("{}.lock", keyspace.to_ascii_lowercase()))
}

/// Whether a process on this machine holds the store. While one does, a command waits for it to listen.
pub(crate) fn is_held(config: &Config) -> bool {
    match config.database() {
        Database::Embedded(folder) => Embedded::is_held(&folder),
        Database::Scylla(_hosts, keyspace) => File::open(keyspace_path(config, &keyspace))
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))),
    }
}

/// Connects to the private listener.
pub(crate) fn connect(config: &Config) -> io::Result<TcpStream> {
    let listener = config.address(Key::ObservabilityListen);
    operator::connect((listener.host.trim_matches(['[', ']']), listener.port))
}

/// Connects to the private listener, and waits for a relay that holds the store but does not listen yet.
pub(crate) fn connect_to_holder(config: &Config) -> io::Result<TcpStream> {
    let mut wait = Wait::begin();
    loop {
        match connect(config) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && is_held(config) && wait.pause() => {
            }
            connected => return connected,
        }
    }
}

/// Whether the private listener accepts a connection.
pub(crate) fn is_listening(config: &Config) -> bool {
    connect(config).is_ok()
}
