//! The relay's key file. Every installed device has the public key, so an existing file is never replaced.

use crate::config::sections::trueseal::error;
use crate::config::{Config, ConfigError, Key};
use drover_common::small_file;
use drover_wire::text_file;
use drover_wire::trueseal::Keypair;
use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

pub(crate) fn path(config: &Config) -> &Path {
    Path::new(config.text(Key::TrueSealKeypairPath).unwrap_or_default())
}

/// The key in the settings, or else the one in the file.
pub(crate) fn read(config: &Config) -> Result<Option<Keypair>, ConfigError> {
    match config.text(Key::TrueSealKeypairHex).map(str::parse) {
        Some(Ok(stated)) => Ok(Some(stated)),
        Some(Err(_)) => Err(error(
            config,
            Key::TrueSealKeypairHex,
            "must be 64 hexadecimal digits",
        )),
        None => read_file(config),
    }
}

fn read_file(config: &Config) -> Result<Option<Keypair>, ConfigError> {
    let read = small_file::read(path(config));
    match read.and_then(|bytes| text_file::decode(&bytes).parse().map_err(io::Error::other)) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        stored => stored.map(Some).map_err(|cause| unusable(config, "read", &cause)),
    }
}

/// Returns a warning if the key file holds a different key than `used`, which happens when `TRUESEAL_RELAY_KEYPAIR_HEX`
/// overrides the file.
pub(crate) fn overridden(config: &Config, used: &Keypair) -> Option<String> {
    let stored = read_file(config).ok()??;
    (stored.public() != used.public()).then(|| {
        format!(
            "TRUESEAL_RELAY_KEYPAIR_HEX overrides another key in {}: devices that trust that key cannot connect",
            path(config).display()
        )
    })
}

/// Returns the relay's key, after creating it if there is none. When this returns, the key file is synced to the disk,
/// unless the key itself is given in the settings.
pub(crate) fn read_or_create(config: &Config) -> Result<Keypair, ConfigError> {
    if read(config)?.is_none() {
        tracing::warn!(file = %path(config).display(),
            "no TrueSeal key found: creating a new one. If this relay has run before, stop it and restore the key that its devices trust");
        match create(path(config), &Keypair::generate()) {
            // Another process created the file first; use its key.
            Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.map_err(|cause| unusable(config, "created", &cause))?,
        }
    }
    read(config)?.ok_or_else(|| unusable(config, "read", &io::ErrorKind::NotFound.into()))
}

/// Creates the key file atomically, with mode 0600.
pub(crate) fn create(path: &Path, keypair: &Keypair) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().unwrap_or(&path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    writeln!(file, "{}", keypair.secret_hex())?;
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    drover_common::folder::sync_if_supported(folder)
}

fn unusable(config: &Config, how: &str, cause: &io::Error) -> ConfigError {
    error(
        config,
        Key::TrueSealKeypairPath,
        &format!(
            "names the key file {:?}, which cannot be {how}: {cause}{}{}",
            path(config),
            crate::os::owner::owner_hint(path(config), cause),
            crate::failure::write_hint(cause)
        ),
    )
}
