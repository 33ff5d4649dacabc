//! Logs TLS secrets to the file that `SSLKEYLOGFILE` names. The variable is honoured only with `DROVER_LAB=on`, since a
//! shell may have exported it for a browser.

use crate::config::{Config, Key};
use crate::failure::Failure;

const VARIABLE: &str = "SSLKEYLOGFILE";

/// Starts to log TLS secrets, if the settings ask for it.
///
/// # Errors
/// Fails with exit code 78 if the file cannot be opened.
pub(super) fn start(config: &Config) -> Result<(), Failure> {
    let Some(path) = config.variable(VARIABLE) else {
        return Ok(());
    };
    if !config.on(Key::Lab) {
        tracing::warn!("SSLKEYLOGFILE is ignored without DROVER_LAB=on");
        return Ok(());
    }
    drover_transport::log_tls_secrets(path.as_ref())
        .map_err(|error| Failure::config(format!("{VARIABLE} cannot be written: {error}")).writing(&error))?;
    tracing::warn!(
        "TLS secrets are written to SSLKEYLOGFILE: whoever reads it can decrypt captured connections"
    );
    Ok(())
}
