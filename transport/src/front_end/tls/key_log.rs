//! The secrets of TLS and QUIC connections in the format of `SSLKEYLOGFILE`, with which Wireshark decrypts a capture.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

static FILE: OnceLock<File> = OnceLock::new();

/// From now on, every listener of this process appends its clients' TLS secrets to this file. A new file is readable
/// only by its owner. Later calls change nothing.
///
/// # Errors
/// The file cannot be opened.
pub fn log_tls_secrets(path: &Path) -> io::Result<()> {
    let _ = FILE.set(File::options().append(true).create(true).mode(0o600).open(path)?);
    Ok(())
}

/// Writes secrets to the key log. It does nothing until [`log_tls_secrets`] is called.
#[derive(Debug)]
pub(super) struct Secrets;

impl rustls::KeyLog for Secrets {
    fn will_log(&self, _: &str) -> bool {
        FILE.get().is_some()
    }

    fn log(&self, label: &str, client_random: &[u8], secret: &[u8]) {
        let Some(mut file) = FILE.get() else { return };
        let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        // One write, so that lines of several shards or processes do not mix.
        let _ = file.write_all(format!("{label} {} {}\n", hex(client_random), hex(secret)).as_bytes());
    }
}
