//! Commands on the store: `migrate`, `verify`, `snapshot` and `repair`. All but `migrate` work only on the embedded
//! store. `snapshot` has the running relay make the copy if that has locked the store, and then checks that the copy is
//! visible from here.

use super::context::Context;
use crate::base::database;
use crate::base::file_user;
use crate::base::output::Output;
use crate::cli::store_check;
use crate::config::Config;
use crate::failure::Failure;
use crate::server;
use crate::server::remote::{
    ask_as_operator, no_store, refuse_a_stray_default_store, refuse_beside_a_relay, unexpected,
};
use drover_backends::scylla::Scylla;
use drover_client::internal::operator::Request;
use drover_storage::Store as _;
use drover_storage::embedded::{Embedded, OpenError, version_in};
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
        let config = context.config_for_data()?;
        config.refuse_former_store()?;

        let embedded_only = |name: &str, instead: &str| {
            Err(Failure::config(format!(
                "{name} works only on the embedded store: for a database use {instead}"
            )))
        };
        match self {
            Self::Migrate => migrate(&config, out),
            Self::Verify if !config.is_embedded() => embedded_only(
                "verify",
                "nodetool verify (Cassandra) or nodetool scrub --mode VALIDATE (ScyllaDB)",
            ),
            Self::Snapshot { .. } if !config.is_embedded() => embedded_only(
                "snapshot",
                "drover export. If you use nodetool snapshot, stop all nodes before you restore it, and run \
                 drover node raise-floors before you start them",
            ),
            Self::Repair { .. } if !config.is_embedded() => {
                embedded_only("repair", "nodetool repair (on tablets, nodetool cluster repair)")
            }
            Self::Verify => store_check::verify(&config, out),
            Self::Snapshot { folder } => snapshot(&config, &folder, out),
            Self::Repair { folder } => store_check::repair(&config, &folder, out),
        }
    }
}

/// Copies the store: through the running relay if that has locked it, otherwise directly.
fn snapshot(config: &Config, folder: &Path, out: &mut Output) -> Result<(), Failure> {
    if !config.store_dir().exists() {
        return Err(no_store(config));
    }
    // Make the path absolute, since the relay may have a different working directory.
    let folder =
        std::path::absolute(folder).map_err(|error| Failure::usage(format!("{folder:?}: {error}")))?;
    let is_complete = || {
        let _operator = file_user::for_operator(&folder, file_user::Intent::Read);
        Embedded::is_complete(&folder)
    };
    let existed = is_complete();

    let copied = match database::open_embedded(config)? {
        Err(OpenError::Locked(_)) => {
            let body = serde_json::json!({ "folder": folder }).to_string();
            let request = Request::new("POST", "/snapshot", &body).waiting(SNAPSHOT_TIMEOUT);
            let answer = ask_as_operator(config, request)?;
            match (answer.status, serde_json::from_str(&answer.body)) {
                (201, Ok(copied)) => copied,
                _ => return Err(unexpected(&answer)),
            }
        }
        opened => {
            let store = opened.map_err(database::store_failure)?;
            // The store was not locked, so a relay that answers runs on another one, which the operator probably meant.
            refuse_beside_a_relay(config)?;
            let _writer = file_user::for_copy(&folder);
            server::snapshot::copy(&store, &folder).map_err(database::store_failure)?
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
    refuse_a_stray_default_store(config)?;
    if config.is_embedded() && !Embedded::is_in(&config.store_dir()) {
        crate::base::logging::complain(
            "warning: no store found: creating a new, empty one. If the relay has run before, check DROVER_DATA_DIR",
        );
    }
    // These are the versions of the store's format or schema, before and after the migration.
    let (before, after) = match database::cluster(config)? {
        Some(options) => Scylla::migrate(options)?,
        None => migrate_embedded(config)?,
    };

    let mut report = String::new();
    if after.current > before {
        report += &format!("{}\n", rise_notice(before, after.current));
    }
    report += &format!("the store in {} is up to date\n", database::location(config));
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
fn migrate_embedded(config: &Config) -> Result<(u32, Version), Failure> {
    let before = version_in(&config.store_dir());
    let store = database::open_embedded(config)?.map_err(database::store_failure)?;
    let migrated = store.migrate();
    migrated.map_err(|error| Failure::unavailable(format!("the store: {}", error.explain(&store))))?;

    let after = store.version().expect("the embedded store has a version");
    Ok((before.unwrap_or(after.current), after))
}

/// Runs `command`, and prints a warning if the embedded store's format version was raised meanwhile, even if the
/// command has failed. The version is read from the store's folder, so it does not matter whether the command or a
/// running relay has raised it.
pub(super) fn telling_of_rise<T>(config: &Config, command: impl FnOnce() -> T) -> T {
    if !config.is_embedded() {
        return command();
    }

    let before = version_in(&config.store_dir());
    let result = command();
    let after = version_in(&config.store_dir());
    if let (Some(before), Some(after)) = (before, after)
        && after > before
    {
        crate::base::logging::complain(format_args!("warning: {}", rise_notice(before, after)));
    }
    result
}
