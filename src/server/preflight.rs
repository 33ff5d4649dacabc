//! Checks before the store is opened, shared by the start and `--check-config`.
//!
//! Both refuse a folder setting that names a file, a relative path that would create a second key or data folder,
//! inaccessible data of another user, listeners that collide, and a cluster node that serves Weald without an
//! explicitly configured object store. `--check-config` also checks the certificate. It only warns of addresses that
//! cannot be bound and paths that cannot be created, since these may work where the service runs. For the same reason
//! it only warns of inaccessible data if the data folder belongs to neither root nor the current user, and of a
//! missed settings file or store.

use crate::base::settings_file;
use crate::config::sections::{federation, node};
use crate::config::{Config, HostPort, Key, Role, Storage, other_listeners};
use crate::failure::Failure;
use crate::os::owner::{owner_hint, user};
use drover_common::shell::quoted;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketType};
use std::net::ToSocketAddrs as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const ROOT_UID: u32 = 0;
/// The depth at which a path is checked for its owner, but none of its entries.
const PATH_ONLY: u8 = 0;
/// How many levels below the embedded store's folder are checked for files of another user.
const STORE_DEPTH: u8 = 6;
/// Only the blob folder's direct entries are checked for their owner, so the check does not visit every media object.
const BLOBS_DEPTH: u8 = 1;
/// The depth of the ACME folder's deepest files, which are in `hosts/HOST`.
const ACME_DEPTH: u8 = 3;

/// Everything a start would refuse or warn about, as far as that is known without opening the store or listening.
pub(crate) fn dry_run(config: &Config) -> Result<Vec<String>, Failure> {
    check_folders(config)?;
    check_duplicates(config)?;
    // The settings are checked for a relay that serves Weald, whose two listeners must not collide with any other.
    other_listeners(config, Role::WealdRelay)?;
    node::check_storage(config)?;

    let mut warnings = config.warnings(Role::WealdRelay);
    warnings.extend(settings_file::warning(config));
    // The service may be given a settings file or a store that this check was not.
    match config.check_for_dropped_settings() {
        Ok(dropped) => warnings.extend(dropped),
        Err(refusal) => {
            warnings.push(refusal.to_string());
            warnings.push("with these settings, drover serve would exit with 78 for that reason".to_owned());
        }
    }
    warnings.extend(super::tls::inspect(config)?);
    crate::protocols::weald::quic::check_ports(config)?;
    warnings.extend(federation::gateway_faults(config));
    warnings.extend(unbindable(config));

    // If the data folder belongs to an ordinary user other than the current one, the relay probably runs as that user.
    // In that case, files that are inaccessible to the current user cause only a warning.
    let owner = config
        .data_dir()
        .metadata()
        .map_or(ROOT_UID, |folder| folder.uid());
    match check_owners(config) {
        Err(failure) if ![ROOT_UID, rustix::process::geteuid().as_raw()].contains(&owner) => {
            warnings.push(failure.message)
        }
        checked => checked?,
    }

    if config.on(Key::TrueSeal)
        && !config.is_set(Key::TrueSealKeypairHex)
        && let Some(path) = config.text(Key::TrueSealKeypairPath)
    {
        warnings.extend(uncreatable(Key::TrueSealKeypairPath, path.as_ref()));
    }
    warnings.extend(uncreatable(Key::DataDir, &config.data_dir()));
    // The start creates the default blob folder, but one that the operator names must exist already.
    if let Storage::Folder(folder) = config.storage()
        && config.is_stated(Key::StorageUrl)
        && let Err(error) = access(folder.join("."), Access::WRITE_OK)
    {
        warnings.push(format!(
            "{}: the relay will not start until {} is a writable folder: {error}{}",
            Key::StorageUrl.name(),
            folder.display(),
            owner_hint(&folder, &error.into())
        ));
    }

    let blobs = match config.storage() {
        Storage::Folder(folder) => Some(folder),
        Storage::S3 { .. } => None,
    };
    for folder in blobs.into_iter().chain(config.store_dir()) {
        warnings.extend(lacks_directory_sync(&folder));
    }
    Ok(warnings)
}

/// Listeners that this user could not bind here. Only a warning: the service may run elsewhere, or with more rights.
fn unbindable(config: &Config) -> impl Iterator<Item = String> {
    config.listeners().filter_map(|key| {
        let address = config.address(key);
        let error = try_bind(address).err()?;
        let failure = Failure::cannot_listen(key.name, address, &error);
        Some(format!("{failure}{}", failure.hint))
    })
}

/// Tests whether the address can be bound. The socket never listens, so a running relay is not disturbed. A port that
/// is in use counts as a success, since the running relay probably has it.
fn try_bind(address: &HostPort) -> std::io::Result<()> {
    let mut result = Ok(());
    let host = if address.host.is_empty() {
        "0.0.0.0"
    } else {
        &address.host
    };
    for address in (host.trim_matches(['[', ']']), address.port).to_socket_addrs()? {
        let family = if address.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        result = net::socket(family, SocketType::STREAM, None).and_then(|socket| {
            net::sockopt::set_socket_reuseaddr(&socket, true)?;
            net::bind(&socket, &address)
        });
        if matches!(result, Ok(()) | Err(Errno::ADDRINUSE)) {
            return Ok(());
        }
    }
    Ok(result?)
}

/// A warning if the file system on which `folder` is, or would be created, cannot sync a directory.
fn lacks_directory_sync(folder: &Path) -> Option<String> {
    let path = std::path::absolute(folder).ok()?;
    let error = drover_common::folder::sync(path.ancestors().find(|path| path.exists())?).err()?;
    (error.kind() == std::io::ErrorKind::Unsupported).then(|| format!("{}: {error}", folder.display()))
}

/// A warning if `path` does not exist and this user could not create it.
fn uncreatable(key: Key, path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok().filter(|path| !path.exists())?;
    let parent = path.ancestors().find(|folder| folder.exists())?;
    let error = access(parent.join("."), Access::WRITE_OK).err()?.into();
    Some(format!(
        "{}: {} cannot be created: {error}{}",
        key.name(),
        path.display(),
        owner_hint(&path, &error)
    ))
}

/// Runs the checks of a start, and logs the settings file and the warnings about settings.
pub(super) fn before_start(config: &Config, role: Role) -> Result<(), Failure> {
    check_folders(config)?;
    check_duplicates(config)?;
    check_owners(config)?;
    other_listeners(config, role)?;
    if role == Role::WealdRelay {
        node::check_storage(config)?;
        crate::protocols::weald::quic::check_ports(config)?;
    }

    let mut warnings = config.warnings(role);
    warnings.extend(config.check_for_dropped_settings()?);
    settings_file::log(config);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Warns that a start has created the store in `folder`. Operators may filter their log for this module's warnings.
pub(super) fn warn_of_new_store(folder: &Path) {
    tracing::warn!(folder = %folder.display(),
        "no store found: created a new, empty one. If this relay has run before, stop it and check DROVER_DATA_DIR and its mount");
}

/// Fails if the data folder has inaccessible files of another user. They are typically left by a command that ran as
/// root.
pub(crate) fn check_owners(config: &Config) -> Result<(), Failure> {
    let data = config.data_dir();
    let write = Access::READ_OK | Access::WRITE_OK;
    // A relay on a database writes to the default store's folder too, to mark that it has left it.
    let store = config.store_dir().unwrap_or_else(|| config.default_store_dir());
    for (folder, depth) in [(&data, PATH_ONLY), (&store, STORE_DEPTH)] {
        if folder.is_dir() {
            check_owner(folder, write, depth)?;
        }
    }

    // By default, media objects are in the data folder. A blob folder that the operator names is checked separately.
    if !config.is_stated(Key::StorageUrl) {
        check_owner(&data.join("blobs"), write, BLOBS_DEPTH)?;
    }
    check_owner(
        &data.join(crate::protocols::weald::blob::KEY_FILE),
        Access::READ_OK,
        PATH_ONLY,
    )?;
    if let Some((_, keyspace)) = config.keyspace() {
        check_owner(
            &crate::base::store_lock::keyspace_path(config, &keyspace),
            write,
            PATH_ONLY,
        )?;
    }
    if config.word(Key::Tls) == "acme" {
        check_owner(&data.join("acme"), write, ACME_DEPTH)?;
    }
    if config.word(Key::Tls) == "dev" {
        check_owner(&data.join("dev-key.pem"), Access::READ_OK, PATH_ONLY)?;
    }
    Ok(())
}

/// Fails if `path`, or an entry up to `depth` levels below it, belongs to another user and denies the `needed` access.
pub(crate) fn check_owner(path: &Path, needed: Access, depth: u8) -> Result<(), Failure> {
    // Without metadata, as for a path that does not exist yet, there is no owner to report.
    let Ok(metadata) = path.metadata() else {
        return Ok(());
    };
    let us = rustix::process::geteuid().as_raw();
    if metadata.uid() != us && access(path, needed) == Err(Errno::ACCESS) {
        return Err(Failure::config(format!(
            "DROVER_DATA_DIR: {} is owned by {1}, and the relay runs as {2}: run chown -R {2} on the data folder",
            path.display(),
            user(metadata.uid()),
            quoted(user(us))
        )));
    }

    if depth > 0
        && let Ok(entries) = path.read_dir()
    {
        for entry in entries
            .flatten()
            .filter(|entry| entry.file_name() != "lost+found")
        {
            check_owner(&entry.path(), needed, depth - 1)?;
        }
    }
    Ok(())
}

/// Refuses to start if a relative path, resolved from this working directory, would create a second key or data folder
/// although one exists elsewhere.
fn check_duplicates(config: &Config) -> Result<(), Failure> {
    if config.on(Key::TrueSeal) && !config.is_set(Key::TrueSealKeypairHex) {
        config.refuse_duplicate(Key::TrueSealKeypairPath)?;
    }
    Ok(config.refuse_duplicate(Key::DataDir)?)
}

/// Refuses a folder setting that names a file, or a path below one.
fn check_folders(config: &Config) -> Result<(), Failure> {
    let qlog = config
        .text(Key::QuicQlogDir)
        .map(|folder| (Key::QuicQlogDir, folder.into()));
    let store = config.store_dir().map(|folder| (Key::DatabaseUrl, folder));
    for (key, folder) in [(Key::DataDir, config.data_dir())]
        .into_iter()
        .chain(store)
        .chain(qlog)
    {
        if let Some(file) = folder.ancestors().find(|path| path.is_file()) {
            return Err(Failure::config(format!(
                "{}: {} can't be used as a folder: {} is a file",
                key.name(),
                folder.display(),
                file.display()
            )));
        }
    }
    Ok(())
}
