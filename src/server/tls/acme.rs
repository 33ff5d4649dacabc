//! Obtains and renews certificates by ACME (RFC 8555): the relay's own, and those of workspaces with a host name. Each
//! host name keeps its private key across renewals, and the relay goes on serving the certificates that it has while
//! the certificate authority is down. This file is the interface to the rest of the server.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`renewer`] | the task that orders and renews the certificate of each host name |
//! | [`plan`] | a host name's open order, retry delays and renewal time, which outlast a restart |
//! | [`authority`] | the exchanges with the authority |
//! | [`fault`] | why an attempt has not given a certificate |
//! | [`files`] | keys and certificates in the data folder |
//! | [`rename`] | moving keys and certificates when the relay's host name has changed |

mod authority;
mod fault;
mod files;
mod plan;
mod rename;
mod renewer;

use super::{AcmeCounts, RENEWAL_WAIT, now_s};
use crate::base::folder::make_private;
use crate::base::http::body::Refusal;
use crate::config::sections::tls::{dns_name, is_in_folder, own_host};
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::service::bind_failure;
use authority::Authority;
use axum::http::StatusCode;
use drover_common::process::threads::needed_task;
use drover_engine::Directory;
use drover_transport::{Certificates, TlsSource};
use files::{ALL_NAMES, Files};
use plan::{Plan, Plans};
use renewer::Renewer;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often a request that waits for a renewal looks for the outcome.
const OUTCOME_CHECK: Duration = Duration::from_millis(100);

fn unusable(error: anyhow::Error) -> Failure {
    Failure::config(format!("WEALD_RELAY_TLS=acme: {error:#}")).writing(&*error)
}

/// Makes sure that the relay has a private key for its own host name, and a certificate to start with, self-signed if
/// need be.
pub(super) fn prepare(config: &Config) -> Result<TlsSource, Failure> {
    let files = Files::of(config);
    let own = own_host(config);
    make_private(Key::DataDir, &files.hosts_folder())?;
    if rename::follow(&files, &own).map_err(unusable)? {
        // The public key recorded by the last run belonged to another host name. Forget it, so that this start does not
        // warn that clients will see a changed key.
        let _ = std::fs::remove_file(super::last_key_path(config));
    }
    let pair = files.own();
    pair.ensure_usable(&own).map_err(unusable)?;
    Ok(TlsSource::File {
        cert: pair.cert,
        key: pair.key,
    })
}

/// What the [`Renewer`] shares with the private listener.
pub(super) struct Acme {
    config: Config,
    own: String,
    files: Files,
    directory: Arc<Directory>,
    plans: Plans,
    /// Whether the relay's own certificate is still the self-signed one.
    is_standing_in: AtomicBool,
    started: Notify,
    forced: Notify,
    issued: AtomicU64,
    failures: AtomicU64,
}

impl Acme {
    /// Serves the certificates that were obtained earlier, and spawns the [`Renewer`], which waits for [`Self::start`].
    pub(super) fn attach(
        config: &Config,
        certificates: Arc<Certificates>,
        directory: Arc<Directory>,
    ) -> Result<Arc<Self>, Failure> {
        let files = Files::of(config);
        let added = certificates.add_folder(&files.hosts_folder());
        added.map_err(|error| bind_failure(error.into()))?;
        let authority = Authority::new(config).map_err(unusable)?;

        let acme = Arc::new(Self {
            config: config.clone(),
            own: own_host(config),
            directory,
            plans: Plans::new(files.clone(), authority.url()),
            is_standing_in: (!files.own().is_issued()).into(),
            files,
            started: Notify::new(),
            forced: Notify::new(),
            issued: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        });
        let renewer = Renewer::new(acme.clone(), authority, certificates);
        tokio::spawn(needed_task("acme", renewer.run()));
        Ok(acme)
    }

    /// Lets orders begin. The shards must be running, since they answer the challenges.
    pub(super) fn start(&self) {
        self.started.notify_one();
    }

    fn workspace_hosts(&self) -> BTreeSet<String> {
        if !self.config.on(Key::WorkspaceHostnames) {
            return BTreeSet::new();
        }
        let realms = self.directory.realms();
        let hosts = realms.iter().filter_map(|realm| dns_name(&self.config, realm));
        hosts.map(str::to_owned).collect()
    }

    /// Whether `host` is a workspace's host name for which the operator's certificate folder has a certificate. The
    /// relay then orders none for it.
    fn is_supplied(&self, host: &str) -> bool {
        host != self.own && is_in_folder(&self.config, host)
    }

    pub(super) fn serves_stand_in(&self, host: &str) -> bool {
        host == self.own && self.is_standing_in.load(Relaxed) && !is_in_folder(&self.config, host)
    }

    /// Why the last attempt for `host` gave no certificate, and the Unix time of the next attempt. A failure that
    /// affects all host names is reported only if this host has no valid certificate (`is_valid` is false).
    pub(super) fn trouble(&self, host: &str, is_valid: bool) -> Option<(String, u64)> {
        let now_s = now_s();
        let look = |plan: &Plan| (plan.reason.clone(), plan.pause_end_s(now_s));
        let [(own, own_s), (common, common_s)] = [host, ALL_NAMES].map(|name| self.plans.read(name, look));
        let common = if is_valid { None } else { common };
        let reason = own.or(common)?;
        Some((reason, own_s.max(common_s).max(now_s)))
    }

    /// Requests that the certificate of `host` be renewed as soon as the authority allows. The request survives a
    /// restart. Blocks until it is saved, and does not wait for the renewal.
    pub(super) fn force(&self, host: &str) -> Result<(), Refusal> {
        let conflict = |why: &str| Err((StatusCode::CONFLICT, format!("{why}\n")));
        if host != self.own && (!self.workspace_hosts().contains(host) || self.is_supplied(host)) {
            return conflict("the relay does not order certificates for this name");
        }

        let held_s = self.plans.read(host, |plan| plan.hold_end_s(now_s()));
        if held_s > now_s() {
            return conflict(&format!(
                "this name has had several certificates within a week, and more could lock it out: try again in {} hours",
                held_s.saturating_sub(now_s()).div_ceil(3600)
            ));
        }

        let saved = self.plans.update(ALL_NAMES, Plan::end_back_off);
        let saved = saved.and(self.plans.update(host, Plan::force));
        self.forced.notify_one();
        saved.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")))
    }

    /// As [`Self::force`], and then waits until the attempt has ended, at most for [`RENEWAL_WAIT`]. Returns whether a new
    /// certificate is served. Blocks.
    pub(super) fn renew(&self, host: &str) -> Result<bool, Refusal> {
        let issued_before = self.issued.load(Relaxed);
        let deadline = Instant::now() + RENEWAL_WAIT;
        self.force(host)?;

        while Instant::now() < deadline {
            // The plan's `is_forced` flag is cleared before the new certificate is served. So also wait for the counter
            // `issued`, which is incremented only once the certificate is being served.
            if !self.plans.read(host, Plan::is_forced) && self.issued.load(Relaxed) > issued_before {
                return Ok(true);
            }
            // An order that is still open is continued after a short pause, so keep waiting for it. A pause without an
            // open order means that the attempt has failed.
            let has_order = self.plans.read(host, |plan| plan.order.is_some());
            let is_paused = |name| self.plans.read(name, |plan| plan.pause_end_s(now_s()) > 0);
            if !has_order && (is_paused(host) || is_paused(ALL_NAMES)) {
                break;
            }
            std::thread::sleep(OUTCOME_CHECK);
        }
        Ok(false)
    }

    pub(super) fn counts(&self) -> AcmeCounts {
        AcmeCounts {
            issued: self.issued.load(Relaxed),
            failures: self.failures.load(Relaxed),
            failing_names: self.plans.failing() as u64,
        }
    }
}
