//! Reloading the trust file when it changes and on SIGHUP.

use crate::config::sections::federation as settings;
use crate::config::{Config, Key};
use crate::failure::Failure;
use drover_client::federation::{Error, files};
use drover_wire::federation::Trust;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

const POLL: Duration = Duration::from_millis(500);

/// The metadata that changes when a file is written or replaced.
#[derive(PartialEq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    changed_s: i64,
    changed_ns: i64,
}

fn stamp(path: &Path) -> Option<Stamp> {
    let file = path.metadata().ok()?;
    Some(Stamp {
        inode: file.ino(),
        bytes: file.len(),
        changed_s: file.ctime(),
        changed_ns: file.ctime_nsec(),
    })
}

pub(crate) struct Watcher {
    path: PathBuf,
    stamp: Option<Stamp>,
    hangup: Signal,
}

impl Watcher {
    /// Starts watching the trust file, and returns the watcher with the file's current list of trusted peers. The
    /// watcher notices every change that is made after this read.
    pub(crate) fn new(config: &Config) -> Result<(Self, Trust), Failure> {
        let path = settings::path(config, Key::FederationTrustFile)?.to_owned();
        let hangup = signal(SignalKind::hangup()).map_err(|error| Failure::unavailable(error.to_string()))?;

        // The file's metadata is recorded before its content is read, so that a change in between causes a reload.
        let watcher = Self {
            stamp: stamp(&path),
            path,
            hangup,
        };
        Ok((watcher, settings::trust(config)?))
    }

    /// Reloads the trust file whenever its metadata changes or SIGHUP arrives. Passes the new list of peers, or the
    /// error from loading it, to `apply`, and logs the result.
    pub(crate) async fn run<F: Future<Output = Result<(), Error>>>(
        mut self,
        apply: impl Fn(Result<Trust, Error>) -> F,
    ) {
        loop {
            let signalled = tokio::time::timeout(POLL, self.hangup.recv()).await.is_ok();
            let previous = std::mem::replace(&mut self.stamp, stamp(&self.path));
            if signalled || previous != self.stamp {
                match apply(files::read_trust(&self.path)).await {
                    Ok(()) => tracing::info!("reloaded the trust file"),
                    Err(error) => {
                        tracing::error!(%error, "the trust file was not reloaded; keeping the previous set")
                    }
                }
            }
        }
    }
}
