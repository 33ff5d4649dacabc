//! The key of stateless resets (RFC 9000, section 10.3). A restarted relay needs the same key as the previous process,
//! so that it can tell that process's clients to reconnect.

use crate::config::TlsSource;
use crate::front_end::tls::dev;
use drover_common::atomic_file::IfExists;
use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

/// The name of the file that holds the secret, in the relay's state folder.
const FILE: &str = "quic-reset.key";

/// The stateless reset key for the UDP port at `address`. The key depends on the machine's hostname and on the address.
/// If another server had the same key, it could send valid resets for this port's live connections.
pub(super) fn of(address: SocketAddr, tls: &TlsSource, state_dir: Option<&Path>) -> io::Result<[u8; 32]> {
    let mut material = secret(tls, state_dir)?.to_vec();
    material.extend(fs::read("/proc/sys/kernel/hostname").unwrap_or_default());
    material.extend(address.to_string().bytes());
    Ok(blake3::derive_key("drover QUIC stateless reset", &material))
}

/// Returns the secret from which the reset keys are derived. It is stored in `state_dir`, so it survives renewals of
/// the TLS key. If none is stored yet, it is derived from the TLS key. A relay that loses its state folder at each
/// restart therefore still gets the same secret.
fn secret(tls: &TlsSource, state_dir: Option<&Path>) -> io::Result<[u8; 32]> {
    let path = state_dir.map(|dir| dir.join(FILE));
    if let Some(stored) = path
        .as_ref()
        .and_then(|path| fs::read(path).ok()?.try_into().ok())
    {
        return Ok(stored);
    }

    let tls_key = match tls {
        TlsSource::File { key, .. } => fs::read(key)?,
        TlsSource::Dev { dir } => fs::read(dir.join(dev::KEY_FILE))?,
        TlsSource::Off => return Err(io::ErrorKind::NotFound.into()),
    };
    let secret = blake3::derive_key("drover QUIC stateless reset secret", &tls_key);
    if let Some(path) = path
        && let Err(error) = dev::save(&path, &secret, 0o600, IfExists::Replace)
    {
        tracing::warn!(%error, "cannot store the QUIC reset key: after a TLS key renewal and a crash, clients will have to time out");
    }
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn the_key_outlives_either_the_tls_key_or_the_state_folder() {
        let dir = tempfile::tempdir().unwrap();
        let (tls_key, stored) = (dir.path().join("key.pem"), dir.path().join(FILE));
        let tls = TlsSource::File {
            cert: "unused".into(),
            key: tls_key.clone(),
        };
        let key = |port| of(([127, 0, 0, 1], port).into(), &tls, Some(dir.path())).unwrap();
        fs::write(&tls_key, "first").unwrap();
        let first = key(1);
        assert_ne!(key(2), first);
        assert_eq!(fs::metadata(&stored).unwrap().mode() & 0o777, 0o600);

        fs::write(&stored, "damaged").unwrap();
        assert_eq!(key(1), first);
        fs::write(&tls_key, "renewed").unwrap();
        assert_eq!(key(1), first);
        fs::remove_file(&stored).unwrap();
        assert_ne!(key(1), first);
    }
}
