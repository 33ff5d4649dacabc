//! The task that attends to each name in turn: it asks for renewal information, and begins or continues an order if one is
//! due. It never sleeps through a name's pause, so one name's trouble does not hold up the others.

use super::authority::{Authority, Job};
use super::fault::{Fault, Kind, one_line};
use super::files::{self, ALL_NAMES, Issued, Pair};
use super::plan::{OpenOrder, Plan};
use super::{Acme, now_s};
use crate::base::logging::Safe;
use drover_transport::{Certificates, ChallengeAnswer};
use instant_acme::Account;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::block_in_place;
use tokio::time::timeout;

/// How often the list of workspaces and the plans are looked at.
const CHECK: Duration = Duration::from_secs(2);
/// How often to look whether the operator's folder still has a host's certificate, in seconds.
const SUPPLIED_CHECK_S: u64 = 60;
/// How long a new order is waited for. Most are finished by then.
const NEW_PATIENCE: Duration = Duration::from_secs(10);
/// How long a continued order is waited for. It has been slow before.
const RESUMED_PATIENCE: Duration = Duration::from_secs(1);

pub(super) struct Renewer {
    acme: Arc<Acme>,
    authority: Authority,
    certificates: Arc<Certificates>,
    /// The hosts that may have a certificate on disk, with the Unix time before which it is not removed.
    stored: HashMap<String, u64>,
    /// The open orders that this process has worked on, with the answers to their challenges.
    open: HashMap<String, Option<ChallengeAnswer>>,
}

impl Renewer {
    pub(super) fn new(acme: Arc<Acme>, authority: Authority, certificates: Arc<Certificates>) -> Self {
        let hosts = acme.files.hosts().filter(|host| *host != acme.own);
        Self {
            stored: hosts.map(|host| (host, 0)).collect(),
            open: HashMap::new(),
            acme,
            authority,
            certificates,
        }
    }

    pub(super) async fn run(mut self) {
        let acme = self.acme.clone();
        acme.started.notified().await;
        // Only the relay's own name is tried again, since a host may have thousands of workspaces whose names fail.
        self.note(&acme.own, |plan| plan.restarted(now_s()));
        block_in_place(|| self.log_pauses());

        loop {
            let hosts = acme.workspace_hosts();
            block_in_place(|| self.retire_all_but(&hosts));
            self.attend(&acme.own).await;
            for host in &hosts {
                self.attend(host).await;
                // Thousands of orders take hours, which the relay's own certificate may not have.
                self.attend(&acme.own).await;
            }
            let _ = timeout(CHECK, acme.forced.notified()).await;
        }
    }

    /// Tells of the pauses that an earlier run has begun. Otherwise this run's log would not say why nothing happens.
    fn log_pauses(&self) {
        let acme = &self.acme;
        let hosts = acme.workspace_hosts();
        for host in hosts.iter().chain([&acme.own]) {
            let has_certificate = host != &acme.own || !acme.serves_stand_in(host);
            let Some((cause, retry_at_s)) = acme.trouble(host, has_certificate) else {
                continue;
            };
            let retry_s = retry_at_s.saturating_sub(now_s());
            if retry_s > 0 {
                tracing::warn!(host = %Safe(host), cause = %Safe(cause), retry_s,
                    "waiting before the next attempt to obtain a certificate; once the cause is gone, run: drover certificate renew HOST");
            }
        }
    }

    /// Removes the certificate of a host without a workspace, but only once it is due: after a start on the wrong store,
    /// all of them would have to be ordered again. The key and the plan stay.
    fn retire_all_but(&mut self, hosts: &BTreeSet<String>) {
        let is_wanted = |host: &str| host == self.acme.own || hosts.contains(host);
        self.acme.plans.retain(is_wanted);
        self.open.retain(|host, _| is_wanted(host));
        self.stored.retain(|host, kept_s| {
            if is_wanted(host) || now_s() < *kept_s {
                return true;
            }
            let pair = self.acme.files.host(host);
            *kept_s = remove_if_due(&pair, pair.issued(host, self.authority.url()).as_ref());
            *kept_s > 0
        });
    }

    /// Changes a plan that need not be on disk before the work goes on.
    fn note(&self, host: &str, change: impl FnOnce(&mut Plan)) {
        if let Err(error) = block_in_place(|| self.acme.plans.update(host, change)) {
            tracing::warn!(error = %format!("{error:#}"), "cannot save the state of ACME");
        }
    }

    fn is_paused(&self) -> bool {
        self.acme
            .plans
            .read(ALL_NAMES, |plan| plan.pause_end_s(now_s()) > 0)
    }

    /// Does whatever is due for one name: a request for renewal information, an attempt at a certificate, or nothing.
    async fn attend(&mut self, host: &str) {
        if self.acme.plans.read(host, |plan| plan.is_resting(now_s())) || self.is_paused() {
            return;
        }

        let pair = if host == self.acme.own {
            self.acme.files.own()
        } else {
            self.stored.insert(host.to_owned(), 0);
            self.acme.files.host(host)
        };
        let issued = block_in_place(|| pair.issued(host, self.authority.url()));

        // No certificate is ordered for a name that the operator supplies one for.
        if self.acme.is_supplied(host) {
            remove_if_due(&pair, issued.as_ref());
            self.note(host, |plan| plan.suspend(SUPPLIED_CHECK_S, now_s()));
            return;
        }

        if let Some(issued) = &issued {
            self.note(host, |plan| plan.observe(issued));
            self.inquire(host, issued).await;
        }
        // A failed inquiry may have paused all names.
        if self.is_paused() {
            return;
        }

        let mut is_due = false;
        self.note(host, |plan| {
            is_due = plan.rest_unless_due(issued.as_ref(), now_s())
        });
        if is_due {
            self.attempt(host, &pair, issued).await;
        }
    }

    /// Asks when to renew the certificate, if it is time for that.
    async fn inquire(&mut self, host: &str, issued: &Issued) {
        let is_wanted = self
            .acme
            .plans
            .read(host, |plan| plan.wants_advice(issued, now_s()));
        if !is_wanted {
            return;
        }
        let Some(id) = &issued.id else { return };

        let url = match self.authority.advice_url().await {
            Ok(url) => url,
            Err(fault) => {
                self.inquiry_failed(host, ALL_NAMES, &fault);
                return;
            }
        };
        self.note(ALL_NAMES, Plan::recovered);
        let Some(url) = url else { return };

        let advice = match self.authority.advice(&url, id).await {
            Ok(advice) => advice,
            Err(fault) => {
                self.inquiry_failed(host, host, &fault);
                return;
            }
        };
        if let Some(explanation) = advice.explanation.as_deref().map(one_line) {
            tracing::info!(host = %Safe(host), explanation = %Safe(explanation),
                "the ACME authority explains when it wants a certificate renewed");
        }

        let asked_s = self.authority.asked_s();
        let random = u64::from_le_bytes(crate::base::random());
        self.note(host, |plan| plan.advised(advice.window, asked_s, random, now_s()));
    }

    /// Logs a failed inquiry about `host`, and begins a pause in the plan of `name`, which is `host` or [`ALL_NAMES`].
    fn inquiry_failed(&self, host: &str, name: &str, fault: &Fault) {
        self.note(name, |plan| match name {
            ALL_NAMES => _ = plan.failed(fault, now_s()),
            _ => plan.unadvised(fault, now_s()),
        });
        tracing::warn!(host = %Safe(host), cause = %Safe(&fault.reason), "cannot get renewal information by ACME");
    }

    /// Tries to obtain a certificate. A fault pauses this name, or all names if it is common to them.
    async fn attempt(&mut self, host: &str, pair: &Pair, old: Option<Issued>) {
        let (fault, is_common) = match self.sign_in().await {
            // Whatever keeps the relay from signing in, it has nothing to do with this name.
            Err(fault) => (
                Fault {
                    kind: Kind::Unavailable,
                    ..fault
                },
                true,
            ),
            Ok((account, account_key)) => match self.obtain(host, pair, old, &account, &account_key).await {
                Ok(()) => return,
                Err(fault) => {
                    let has_order = self.acme.plans.read(host, |plan| plan.order.is_some());
                    let is_busy = !has_order && fault.status == Some(503) && fault.asked_s.is_some();
                    (fault, is_busy)
                }
            },
        };

        let mut retry_s = 0;
        if is_common {
            self.note(ALL_NAMES, |plan| retry_s = plan.failed(&fault, now_s()));
            self.note(host, |plan| plan.reason = Some(fault.reason.clone()));
        } else {
            self.note(host, |plan| retry_s = plan.failed(&fault, now_s()));
        }
        if self.acme.plans.read(host, |plan| plan.order.is_none()) {
            self.open.remove(host);
        }

        match fault.kind {
            Kind::Waiting => {
                tracing::info!(host = %Safe(host), retry_s, "an ACME order is not finished yet");
                return;
            }
            Kind::Unavailable => self.authority.sign_out(),
            _ => {}
        }
        self.acme.failures.fetch_add(1, Relaxed);
        tracing::warn!(host = %Safe(host), cause = %Safe(&fault.reason), retry_s, "cannot obtain a certificate by ACME");
    }

    /// The account, and its key.
    async fn sign_in(&mut self) -> Result<(Account, Vec<u8>), Fault> {
        let key = block_in_place(|| self.acme.files.account_key())?;
        let account = self.authority.sign_in(key.clone()).await?;
        self.note(ALL_NAMES, Plan::recovered);
        Ok((account, key))
    }

    /// Continues the name's order or begins one, and puts its certificate in use.
    async fn obtain(
        &mut self,
        host: &str,
        pair: &Pair,
        old: Option<Issued>,
        account: &Account,
        account_key: &[u8],
    ) -> Result<(), Fault> {
        let (request, public_key) = block_in_place(|| pair.request(host))?;
        let keys = blake3::hash(&[account_key, &public_key].concat()).to_string();

        // An open order is of no use if the account's key or the name's has changed.
        let kept = self.acme.plans.read(host, |plan| plan.order.clone());
        let kept = kept.filter(|order| order.keys == keys);
        let was_interrupted = kept.is_some() && !self.open.contains_key(host);
        let (order, kept, patience) = match kept {
            Some(kept) => (
                self.authority.resume(account, &kept.url).await?,
                kept,
                RESUMED_PATIENCE,
            ),
            None => {
                self.open.remove(host);
                let order = self
                    .authority
                    .begin(account, host, old.and_then(|old| old.id))
                    .await?;
                let url = order.url().to_owned();
                let begun_s = now_s();
                (order, OpenOrder { url, keys, begun_s }, NEW_PATIENCE)
            }
        };

        // Nothing is issued for an order that a restart would forget.
        block_in_place(|| self.acme.plans.update(host, |plan| plan.order = Some(kept)))?;
        let job = Job {
            host,
            request: &request,
            certificates: &self.certificates,
            answer: self.open.entry(host.to_owned()).or_default(),
            patience,
        };
        let chain = self
            .authority
            .finish(order, job)
            .await
            .map_err(|fault| match fault.kind {
                Kind::Invalid if was_interrupted => Fault {
                    kind: Kind::Interrupted,
                    ..fault
                },
                _ => fault,
            })?;

        let issued = block_in_place(|| pair.store(host, self.authority.url(), &chain))?;
        self.open.remove(host);
        self.note(host, |plan| plan.obtained(&issued, now_s()));
        block_in_place(|| self.certificates.check());
        if host == self.acme.own {
            self.acme.is_standing_in.store(false, Relaxed);
        }
        self.acme.issued.fetch_add(1, Relaxed);
        tracing::info!(host = %Safe(host), "obtained a certificate by ACME");
        Ok(())
    }
}

/// Removes a certificate that will not be renewed, once it is due. Returns when that will be, or 0 if it is gone.
fn remove_if_due(pair: &Pair, issued: Option<&Issued>) -> u64 {
    let due_s = issued.map_or(0, |issued| files::renewal_s(issued.validity));
    if due_s > now_s() {
        return due_s;
    }
    let _ = std::fs::remove_file(&pair.cert);
    0
}
