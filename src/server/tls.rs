//! Where the relay's certificates come from (docs/operating/certificates.md): files, a folder, or an ACME authority. [`coverage`]
//! reports which workspaces have one.

#[cfg(feature = "acme")]
mod acme;
mod coverage;

use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::service::{Service, bind_failure};
use drover_engine::Directory;
use drover_transport::{Certificates, TlsError, TlsSource};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The longest time for which a request to renew waits for the outcome. An order usually takes a few seconds.
pub(crate) const RENEWAL_WAIT: Duration = Duration::from_secs(60);

/// The figures of ACME for `/metrics`. They are all 0 if ACME is off.
#[derive(Default)]
struct AcmeCounts {
    /// The certificates obtained since the start.
    issued: u64,
    /// The failed attempts since the start.
    failures: u64,
    /// The number of host names whose last attempt gave no certificate.
    failing_names: u64,
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// The file with the public key of the certificate that the relay served last. The next start compares against it, to
/// warn if the key has changed.
pub(super) fn last_key_path(config: &Config) -> PathBuf {
    config.data_dir().join("tls-public-key.der")
}

/// The source of the relay's own certificate. For ACME it creates the key if there is none, and a self-signed
/// certificate that is served until the authority has issued one.
pub(super) fn source(config: &Config) -> Result<TlsSource, Failure> {
    let path = |key| config.text(key).unwrap_or_default().into();
    Ok(match config.word(Key::Tls) {
        "file" => TlsSource::File {
            cert: path(Key::TlsCertFile),
            key: path(Key::TlsKeyFile),
        },
        "dev" => TlsSource::Dev {
            dir: config.data_dir(),
        },
        #[cfg(feature = "acme")]
        "acme" => acme::prepare(config)?,
        _ => TlsSource::Off,
    })
}

/// Serves the certificates in the operator's certificate folder too, if one is configured. Returns the service that
/// reports on all certificates, and that obtains them if ACME is on.
pub(super) fn attach(
    config: &Config,
    certificates: Option<Arc<Certificates>>,
    directory: &Arc<Directory>,
) -> Result<Box<dyn Service>, Failure> {
    if let (Some(certificates), Some(folder)) = (&certificates, config.text(Key::TlsCertDir)) {
        certificates
            .add_folder(folder.as_ref())
            .map_err(|error| folder_failure(folder, error))?;
    }
    Ok(Box::new(Arc::new(coverage::Coverage {
        #[cfg(feature = "acme")]
        acme: match &certificates {
            Some(certificates) if config.word(Key::Tls) == "acme" => Some(acme::Acme::attach(
                config,
                certificates.clone(),
                directory.clone(),
            )?),
            _ => None,
        },
        config: config.clone(),
        certificates,
        directory: directory.clone(),
    })))
}

/// Checks the configured files as a start would, and returns the warnings it would log.
pub(super) fn inspect(config: &Config) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    if let (Some(cert), Some(key)) = (config.text(Key::TlsCertFile), config.text(Key::TlsKeyFile)) {
        let inspected = Certificates::inspect(cert.as_ref(), key.as_ref(), config.hostname());
        warnings.extend(inspected.map_err(|error| bind_failure(error.into()))?);
    }
    if let Some(folder) = config.text(Key::TlsCertDir) {
        let inspected = Certificates::inspect_folder(folder.as_ref());
        warnings.extend(inspected.map_err(|error| folder_failure(folder, error))?);
    }
    Ok(warnings)
}

fn folder_failure(folder: &str, error: TlsError) -> Failure {
    let hint = crate::os::sandbox::hint(folder.as_ref()).unwrap_or_default();
    Failure::config(format!("{}: {error}{hint}", Key::TlsCertDir.name()))
}
