//! What changes while the relay runs: the certificate, and the settings at SIGHUP. The certificate's files are checked
//! every few seconds. SIGHUP also has [`super::settings`] apply the settings file.
//! The certificate's public key is saved, so that the next start can warn if it has changed.

use crate::config::Config;
use crate::failure::Failure;
use crate::os::signals;
use crate::protocols::service::Service;
use drover_common::process::threads::needed_task;
use drover_common::prometheus::{Page, gauge};
use drover_transport::Certificates;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::SignalKind;

/// How often the certificate's files and expiry are checked, whether or not clients connect.
const CHECK: Duration = Duration::from_secs(3);

/// Starts a task that checks the TLS certificate's files every few seconds, and reloads the settings on SIGHUP. The
/// returned service reports on `/metrics` how many days the certificate is still valid.
pub(super) fn start(
    config: &Config,
    certificates: Option<Arc<Certificates>>,
    reload_settings: Arc<dyn Fn() + Send + Sync>,
) -> Result<Box<dyn Service>, Failure> {
    let mut hangup = signals::listen(SignalKind::hangup())?;
    let has_new_key = certificates
        .as_ref()
        .is_some_and(|certificates| record_key(config, certificates));
    if has_new_key {
        tracing::warn!(
            "the TLS certificate has a new key since the last run: clients that pinned the old one will refuse it"
        );
    }

    let config = Arc::new(config.clone());
    let expiry = Expiry(certificates.clone());
    tokio::spawn(needed_task("reload", async move {
        loop {
            let is_hangup = tokio::select! {
                _ = hangup.recv() => true,
                () = tokio::time::sleep(CHECK), if certificates.is_some() => false,
            };

            let config = config.clone();
            let certificates = certificates.clone();
            let reload_settings = reload_settings.clone();
            let work = move || {
                if let Some(certificates) = certificates {
                    // The check itself warns of a new key, so the key is only recorded for the next start.
                    certificates.check();
                    record_key(&config, &certificates);
                    if is_hangup {
                        tracing::info!("SIGHUP: read the TLS certificate again");
                    }
                }
                if is_hangup {
                    reload_settings();
                }
            };
            // A panic in one round is ignored, so that later checks and reloads still happen.
            let _ = tokio::task::spawn_blocking(work).await;
        }
    }));
    Ok(Box::new(expiry))
}

/// Saves the certificate's public key in the data folder for the next start. Returns whether it replaces a different key.
fn record_key(config: &Config, certificates: &Certificates) -> bool {
    let path = crate::server::tls::last_key_path(config);
    let key = certificates.public_key();
    let old = std::fs::read(&path).unwrap_or_default();
    if old != key {
        // The saved key only lets the next start warn of a new one, so a failed write, as on a full disk, is ignored.
        let _ = std::fs::write(path, &key);
    }
    old != key && !old.is_empty()
}

struct Expiry(Option<Arc<Certificates>>);

impl Service for Expiry {
    fn metrics(&self, page: &mut Page) {
        if let Some(days) = self.0.as_ref().and_then(|certificates| certificates.days_left()) {
            #[rustfmt::skip]
            page.add([
                gauge("drover_tls_certificate_days_left", days, "Days until the TLS certificate expires."),
            ]);
        }
    }
}
