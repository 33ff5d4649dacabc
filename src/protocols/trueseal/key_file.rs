//! The relay's key file. Every installed device has the public key, so an existing file is never replaced.

use crate::config::sections::trueseal::error;
use crate::config::{Config, ConfigError, Key};
use crate::os::private_file::write_private;
use drover_common::atomic_file::IfExists;
use drover_common::small_file;
use drover_wire::text_file;
use drover_wire::trueseal::Keypair;
use std::io;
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
        // If another process creates the file first, its key is used.
        write(path(config), &Keypair::generate(), IfExists::Keep)
            .map_err(|cause| unusable(config, "created", &cause))?;
    }
    read(config)?.ok_or_else(|| unusable(config, "read", &io::ErrorKind::NotFound.into()))
}

/// Creates a key file. Fails if there is one already.
pub(crate) fn create(path: &Path, keypair: &Keypair) -> io::Result<()> {
    write(path, keypair, IfExists::Refuse)
}

fn write(path: &Path, keypair: &Keypair, if_exists: IfExists) -> io::Result<()> {
    write_private(path, format!("{}\n", keypair.secret_hex()).as_bytes(), if_exists)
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
