//! What changes while the relay runs: the certificate, and the log level at SIGHUP.

use super::signals;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::logging;
use crate::private::metrics::Page;
use crate::service::Service;
use drover_transport::Certificates;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::SignalKind;

/// How often the certificate's files and expiry are checked, whether or not clients connect.
const CHECK: Duration = Duration::from_secs(3);

/// Starts the task that reloads. The result reports the certificate's expiry.
pub(super) fn start(
    config: &Config,
    certificates: Option<Arc<Certificates>>,
) -> Result<Box<dyn Service>, Failure> {
    let mut hangup = signals::listen(SignalKind::hangup())?;
    let (config, expiry) = (Arc::new(config.clone()), Expiry(certificates.clone()));
    tokio::spawn(async move {
        loop {
            let is_hangup = tokio::select! {
                _ = hangup.recv() => true,
                () = tokio::time::sleep(CHECK), if certificates.is_some() => false,
            };
            let (config, certificates) = (config.clone(), certificates.clone());
            let work = move || {
                if let Some(certificates) = certificates {
                    certificates.check();
                    if is_hangup {
                        tracing::info!("SIGHUP: read the TLS certificate again");
                    }
                }
                if is_hangup {
                    reload(&config);
                }
            };
            let _ = tokio::task::spawn_blocking(work).await;
        }
    });
    Ok(Box::new(expiry))
}

fn reload(config: &Config) {
    let (new, changed) = match config.reload() {
        Ok(reloaded) => reloaded,
        Err(error) => return tracing::warn!(%error, "SIGHUP: the settings are invalid and were not reloaded"),
    };
    logging::set_level(&new);
    for key in changed.into_iter().filter(|key| *key != Key::LogLevel) {
        tracing::warn!("SIGHUP: {} has changed and needs a restart", key.name);
    }
    tracing::info!(
        log_level = new.word(Key::LogLevel),
        "SIGHUP: reloaded the log level"
    );
}

struct Expiry(Option<Arc<Certificates>>);

impl Service for Expiry {
    fn metrics(&self, page: &mut Page) {
        if let Some(days) = self.0.as_ref().and_then(|certificates| certificates.days_left()) {
            page.gauge(
                "drover_tls_certificate_days_left",
                "Days until the TLS certificate expires.",
                days,
            );
        }
    }
}
