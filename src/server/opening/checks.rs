//! Which checks a command gets on the way to its store.
//!
//! They keep a command with the wrong settings, or in the wrong working directory, from using or creating a store that
//! the operator did not mean. Whether the store itself is usable is checked by opening it, for every command alike.

use crate::base::logging::complain;
use crate::base::store_lock;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::server::operator_key;
use crate::server::preflight::check_owners;
use crate::server::remote::{a_relay_answers, runs_on_another_store};
use drover_storage::embedded::Embedded;
use std::path::{Path, PathBuf};

/// The data folder of `drover.service`.
const SERVICE_DATA_DIR: &str = "/var/lib/drover";

/// What a command is about to do with the store.
#[derive(Clone, Copy)]
pub(crate) enum Intent {
    /// Look at it or copy it: `workspace list`, `show` and `log`, and `snapshot`.
    Inspect,
    /// Read the hub's log: `federation log`.
    ReadHubLog,
    /// Read all of it, where an empty store in its place would do harm: `export` and `blob orphans`.
    ReadAll,
    /// Check its files: `verify`.
    Verify,
    /// Add to it, and create it if need be: `workspace new`.
    Create,
    /// Change what it holds: `workspace remove`.
    Change,
    /// Raise its version, and create it if need be: `migrate`. Scripts run that before each start, so it must not put an
    /// empty store where the start would miss one.
    Migrate,
    /// Work on it as a whole, which may be a second store beside a running relay's: `import` and `repair`.
    Maintain,
    /// Find out whether an archive's tenants could be added to it: `import --add --check`.
    TryAdding,
    /// Import into it later. This refuses early what would otherwise be refused only after a long read of the archive.
    PrepareImport,
    /// As `PrepareImport`, for an import that is to replace data.
    PrepareReplacement,
    /// Steer the nodes that serve it: `node`.
    Steer,
    /// Serve it. A start has its own checks, which it shares with `--check-config` ([`crate::server::preflight`]).
    Serve,
}

/// Whether a command may write. One that does not can open a shared store beside its relays.
pub(super) enum Access {
    Read,
    Write,
}

/// A check of the store in this folder.
type FolderCheck = fn(&Config, &Path) -> Result<(), Failure>;
/// A check for any kind of store.
type Check = fn(&Config) -> Result<(), Failure>;

/// A row of the table in [`Intent::rules`].
pub(super) struct Rules {
    pub(super) access: Access,
    /// The checks before a store is opened, for every kind that has a [folder](Config::store_dir).
    pub(super) of_folder: &'static [FolderCheck],
    /// The checks once the command has had the store for itself.
    pub(super) once_held: &'static [Check],
}

impl Intent {
    /// The table of checks. They run from left to right, and the first that fails decides the message and the exit code.
    #[rustfmt::skip]
    pub(super) fn rules(self) -> Rules {
        use Access::{Read, Write};
        let row = |access, of_folder: &'static [FolderCheck], once_held: &'static [Check]| Rules { access, of_folder, once_held };

        match self {
            Self::Inspect =>            row(Read,  &[not_former, has_store],                     &[no_relay]),
            Self::ReadHubLog =>         row(Read,  &[not_former, has_store, not_stray],          &[]),
            Self::ReadAll =>            row(Read,  &[not_former, not_stray, has_store],          &[]),
            Self::Verify =>             row(Read,  &[not_former],                                &[no_relay_if_default]),
            Self::Create =>             row(Write, &[not_former, not_stray_if_new, not_missing], &[no_relay]),
            Self::Change =>             row(Write, &[not_former, has_store],                     &[no_relay]),
            Self::Migrate =>            row(Write, &[not_former, default_is_meant, not_missing], &[]),
            Self::Maintain =>           row(Write, &[not_former, default_is_meant],              &[]),
            Self::TryAdding =>          row(Write, &[not_former, default_is_meant, has_store],   &[]),
            Self::PrepareImport =>      row(Write, &[not_former],                                &[]),
            Self::PrepareReplacement => row(Write, &[not_former, no_store_only_nearby],          &[]),
            Self::Steer | Self::Serve => row(Write, &[],                                         &[]),
        }
    }
}

/// Refuses the default store if the relay has moved to another.
fn not_former(config: &Config, _folder: &Path) -> Result<(), Failure> {
    Ok(config.refuse_former_store()?)
}

/// Refuses to create a store in the place of the one that the relay last served.
fn not_missing(config: &Config, _folder: &Path) -> Result<(), Failure> {
    Ok(config.refuse_missing_store()?)
}

/// Fails unless the folder holds a store, or a relay is creating one there.
fn has_store(config: &Config, _folder: &Path) -> Result<(), Failure> {
    if !store_lock::is_held(config) && !config.database().is_on_disk() {
        return Err(no_store(config));
    }
    Ok(())
}

/// The failure of a command that needs a store and finds none. It names the likeliest cause, and has exit code 78.
fn no_store(config: &Config) -> Failure {
    if let Err(cause) = check_owners(config).and_then(|()| no_relay(config)) {
        return Failure::config(cause.message);
    }
    if let Err(missing) = config.refuse_missing_store() {
        return missing.into();
    }
    Failure::config(format!(
        "there is no store yet in {}: check {}",
        config.store_location(),
        Key::DataDir.name()
    ))
}

/// Fails if a relay answers. It is for a store on which no relay runs, so the operator has probably meant that relay's.
fn no_relay(config: &Config) -> Result<(), Failure> {
    if a_relay_answers(config) {
        return Err(runs_on_another_store(config));
    }
    Ok(())
}

/// As [`no_relay`], but accepts a store that the settings name.
fn no_relay_if_default(config: &Config) -> Result<(), Failure> {
    if config.names_store() {
        return Ok(());
    }
    no_relay(config)
}

/// Refuses a *stray* store: one that nobody holds, although a relay answers.
fn not_stray(config: &Config, _folder: &Path) -> Result<(), Failure> {
    if a_relay_answers(config) && !store_lock::is_held(config) {
        // Another user's store seems not to be held if its lock cannot be read.
        check_owners(config)?;
        return Err(runs_on_another_store(config));
    }
    Ok(())
}

/// As [`not_stray`], but only if opening would create the store.
fn not_stray_if_new(config: &Config, folder: &Path) -> Result<(), Failure> {
    if !Embedded::is_vacant(folder) {
        return Ok(());
    }
    not_stray(config, folder)
}

/// Refuses the default store if it is stray, or if the working directory is a relay's data folder. Warns if it is missing
/// while there is one nearby. A store that the settings name is accepted, so that an operator can prepare a second one
/// beside a running relay.
fn default_is_meant(config: &Config, folder: &Path) -> Result<(), Failure> {
    if config.names_store() {
        return Ok(());
    }
    not_stray(config, folder)?;

    if let Ok(here) = std::env::current_dir()
        && operator_key::read(&here).is_ok()
    {
        return Err(Failure::config(data_is_elsewhere(config, &here)));
    }
    if let Some(nearby) = store_nearby(config, folder) {
        complain(format_args!("warning: {}", data_is_elsewhere(config, &nearby)));
    }
    Ok(())
}

/// Fails if the default store is missing while there is one nearby, which the operator probably wants to replace.
fn no_store_only_nearby(config: &Config, folder: &Path) -> Result<(), Failure> {
    let Some(nearby) = store_nearby(config, folder) else {
        return Ok(());
    };
    not_stray(config, folder)?;
    Err(Failure::config(data_is_elsewhere(config, &nearby)))
}

/// Looks for a store that the operator may have meant, if the settings name none and the default `folder` has none.
/// Returns the working directory or the systemd service's data folder, whichever first has a relay's data.
fn store_nearby(config: &Config, folder: &Path) -> Option<PathBuf> {
    if config.names_store() || Embedded::is_in(folder) {
        return None;
    }
    let mut candidates = std::env::current_dir()
        .into_iter()
        .chain([SERVICE_DATA_DIR.into()]);
    candidates.find(|data| Embedded::is_complete(&data.join("store")) || operator_key::read(data).is_ok())
}

fn data_is_elsewhere(config: &Config, found: &Path) -> String {
    format!(
        "{} is not set, which means {}, but a relay's data is in {}. Set it to the folder that you mean, or for the \
         systemd service run the command with drover-admin",
        Key::DataDir.name(),
        config.data_dir().display(),
        found.display(),
    )
}
