//! Commands on the store: `migrate`, `verify`, `snapshot` and `repair`. All but `migrate` work only on the embedded
//! store. `snapshot` has the running relay make the copy if that has locked the store, and then checks that the copy is
//! visible from here.

use super::context::Context;
use crate::base::file_user;
use crate::base::output::Output;
use crate::cli::store_check;
use crate::config::{Config, Database};
use crate::failure::Failure;
use crate::server;
use crate::server::opening::{self, Folder, Intent, Located, Place, store_failure};
use crate::server::remote::{ask_as_operator, unexpected};
use drover_backends::scylla::Scylla;
use drover_client::internal::operator::Request;
use drover_storage::Store as _;
use drover_storage::embedded::{Embedded, version_in};
use drover_storage::formats::{Version, rise_notice};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the relay may take to copy its store.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create the store, or raise it to the newest version, which earlier releases may not know. On ScyllaDB, also turn off compression dictionaries. An embedded store must be stopped
    Migrate,
    /// Check every byte of a stopped store's log. Exits 0 if it is intact, 78 if not
    Verify,
    /// Write a consistent copy of the store, without blobs, to a new folder. The relay may be running
    Snapshot {
        /// The folder to create, on the relay's machine
        folder: PathBuf,
    },
    /// Copy the intact data of a stopped, damaged store into a new store
    Repair {
        /// The folder to create
        folder: PathBuf,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let config = &context.config_for_data()?;
        match self {
            Self::Migrate => migrate(config, out),
            Self::Verify => verify(config, out),
            Self::Snapshot { folder } => snapshot(config, &folder, out),
            Self::Repair { folder } => repair(config, &folder, out),
        }
    }
}

/// The folder of the store, for a `command` that works only on the embedded one. `for_keyspace` is what to use instead
/// on ScyllaDB or Cassandra.
fn embedded_only<'a>(
    located: &'a Located<'_>,
    command: &str,
    for_keyspace: &str,
) -> Result<&'a Path, Failure> {
    match &located.place {
        Place::Folder(folder) => Ok(folder.path()),
        Place::Keyspace(_) => Err(Failure::config(format!(
            "{command} works only on the embedded store: for a database use {for_keyspace}"
        ))),
    }
}

/// Checks every byte of a stopped store's log.
fn verify(config: &Config, out: &mut Output) -> Result<(), Failure> {
    let located = opening::locate(config, Intent::Verify)?;
    let for_keyspace = "nodetool verify (Cassandra) or nodetool scrub --mode VALIDATE (ScyllaDB)";
    let store = embedded_only(&located, "verify", for_keyspace)?;

    // The verification holds the store while it runs.
    let findings = Embedded::verify(store).map_err(store_failure)?;
    located.check_once_held()?;
    store_check::tell_findings(&findings, out)
}

/// Copies the intact data of a stopped store into a new one.
fn repair(config: &Config, to: &Path, out: &mut Output) -> Result<(), Failure> {
    let located = opening::locate(config, Intent::Maintain)?;
    let for_keyspace = "nodetool repair (on tablets, nodetool cluster repair)";
    let store = embedded_only(&located, "repair", for_keyspace)?;
    store_check::repair(config, store, to, out)
}

/// Copies the store: through the running relay if that has locked it, otherwise directly.
fn snapshot(config: &Config, folder: &Path, out: &mut Output) -> Result<(), Failure> {
    let located = opening::locate(config, Intent::Inspect)?;
    let for_keyspace = "drover export. If you use nodetool snapshot, stop all nodes before you restore it, and run \
                        drover node raise-floors before you start them";
    embedded_only(&located, "snapshot", for_keyspace)?;

    // Make the path absolute, since the relay may have a different working directory.
    let folder =
        std::path::absolute(folder).map_err(|error| Failure::usage(format!("{folder:?}: {error}")))?;
    let is_complete = || {
        let _operator = file_user::for_operator(&folder, file_user::Intent::Read);
        Embedded::is_complete(&folder)
    };
    let existed = is_complete();

    let copied = match located.open()?.store() {
        None => {
            let body = serde_json::json!({ "folder": folder }).to_string();
            let request = Request::new("POST", "/snapshot", &body).waiting(SNAPSHOT_TIMEOUT);
            let answer = ask_as_operator(config, request)?;
            match (answer.status, serde_json::from_str(&answer.body)) {
                (201, Ok(copied)) => copied,
                _ => return Err(unexpected(&answer)),
            }
        }
        Some(store) => {
            let _writer = file_user::for_copy(&folder);
            server::snapshot::copy(store, &folder).map_err(store_failure)?
        }
    };

    // A copy never overwrites a store. If one was here before, the relay has written to a different folder that has the
    // same path in its view of the file system.
    if existed || !is_complete() {
        return Err(Failure::output(format!(
            "the relay wrote the copy, but it is not visible at {}: the relay has its own view of the file system \
             (PrivateTmp, a container). Choose a folder that both see: /var/lib/drover-snapshots/NAME with the supplied \
             unit, or {}",
            folder.display(),
            config.data_dir().join("snapshots/NAME").display()
        )));
    }
    store_check::warn_if_temporary(config, &folder);
    store_check::tell_snapshot(&copied, &folder, out)
}

fn migrate(config: &Config, out: &mut Output) -> Result<(), Failure> {
    // These are the versions of the store's format or schema, before and after the migration.
    let (before, after) = match opening::locate(config, Intent::Migrate)?.place {
        Place::Folder(folder) => migrate_embedded(&folder)?,
        Place::Keyspace(keyspace) => Scylla::migrate(keyspace.options()?)?,
    };

    let mut report = String::new();
    if after.current > before {
        report += &format!("{}\n", rise_notice(before, after.current));
    }
    report += &format!("the store in {} is up to date\n", config.store_location());
    // A keyspace of schema 1 or 2 keeps its version, because only a process that opens it for writing can upgrade it.
    if after.current < after.newest {
        report += &format!(
            "its tables are complete, but it keeps version {} until a relay of this release starts on it. Run drover \
             migrate again after that for version {}\n",
            after.current, after.newest
        );
    }
    // `Output::end` reports a failed write.
    let _ = out.print(&report);
    Ok(())
}

/// Returns the number of the version that the store had before, and its version now.
fn migrate_embedded(folder: &Folder<'_>) -> Result<(u32, Version), Failure> {
    if !Embedded::is_in(folder.path()) {
        crate::base::logging::complain(
            "warning: no store found: creating a new, empty one. If the relay has run before, check DROVER_DATA_DIR",
        );
    }

    let before = version_in(folder.path());
    let store = folder.open()?.map_err(store_failure)?;
    let migrated = store.migrate();
    migrated.map_err(|error| Failure::unavailable(format!("the store: {}", error.explain(&store))))?;

    let after = store.version().expect("the embedded store has a version");
    Ok((before.unwrap_or(after.current), after))
}

/// Runs `command`, and prints a warning if the embedded store's format version was raised meanwhile, even if the
/// command has failed. The version is read from the store's folder, so it does not matter whether the command or a
/// running relay has raised it.
pub(super) fn telling_of_rise<T>(config: &Config, command: impl FnOnce() -> T) -> T {
    let version = || match config.database() {
        Database::Embedded(folder) => version_in(&folder),
        // Only the database could tell a keyspace's version.
        Database::Scylla(..) => None,
    };

    let before = version();
    let result = command();
    let after = version();
    if let (Some(before), Some(after)) = (before, after)
        && after > before
    {
        crate::base::logging::complain(format_args!("warning: {}", rise_notice(before, after)));
    }
    result
}
