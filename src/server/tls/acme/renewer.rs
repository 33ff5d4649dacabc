//! The task that goes through the host names in turn. For each it asks the authority when to renew, and begins or
//! continues an ACME order if one is due. A host name that is backing off is skipped, not waited for, so its trouble
//! does not hold up the others.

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

/// How often the renewer checks the list of workspaces and each host name's renewal state.
const CHECK: Duration = Duration::from_secs(2);
/// How often to look whether the operator's folder still has a host's certificate, in seconds.
const SUPPLIED_CHECK_S: u64 = 60;
/// How long an attempt waits for an order that it has just begun. Most are finished by then. A slower one stays open,
/// and a later attempt resumes it.
const NEW_ORDER_WAIT: Duration = Duration::from_secs(10);
/// How long to wait for an order that is continued from an earlier attempt. The wait is short, since that order has
/// already been slow.
const RESUMED_ORDER_WAIT: Duration = Duration::from_secs(1);

pub(super) struct Renewer {
    acme: Arc<Acme>,
    authority: Authority,
    certificates: Arc<Certificates>,
    /// The host names that may have a certificate on disk. Each has a Unix time until which its certificate is kept,
    /// even if no workspace has that host name any more.
    keep_until_s: HashMap<String, u64>,
    /// An entry for each host name whose open order this process has worked on, with the answer to its challenge.
    challenge_answers: HashMap<String, Option<ChallengeAnswer>>,
}

impl Renewer {
    pub(super) fn new(acme: Arc<Acme>, authority: Authority, certificates: Arc<Certificates>) -> Self {
        let hosts = acme.files.hosts().filter(|host| *host != acme.own);
        Self {
            keep_until_s: hosts.map(|host| (host, 0)).collect(),
            challenge_answers: HashMap::new(),
            acme,
            authority,
            certificates,
        }
    }

    pub(super) async fn run(mut self) {
        let acme = self.acme.clone();
        acme.started.notified().await;
        // A restart ends the back-off only for the relay's own host name, since a relay may have thousands of
        // workspaces whose host names fail validation.
        self.update_plan(&acme.own, |plan| plan.restarted(now_s()));
        block_in_place(|| self.log_pauses());

        loop {
            let hosts = acme.workspace_hosts();
            block_in_place(|| self.retire_all_but(&hosts));
            self.attend(&acme.own).await;
            for host in &hosts {
                self.attend(host).await;
                // The relay's own host name is checked again after each single workspace, because thousands of orders
                // take hours, and its certificate could expire meanwhile.
                self.attend(&acme.own).await;
            }
            let _ = timeout(CHECK, acme.forced.notified()).await;
        }
    }

    /// Logs the back-off periods that an earlier process began and that have not ended. Otherwise this process's log
    /// would not say why no certificate is ordered.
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

    /// Removes the certificates of host names that no longer have a workspace, but each only once it is due for
    /// renewal. If they were removed at once, a start on the wrong store would force all of them to be ordered again.
    /// The key and the saved renewal state stay.
    fn retire_all_but(&mut self, hosts: &BTreeSet<String>) {
        let is_wanted = |host: &str| host == self.acme.own || hosts.contains(host);
        self.acme.plans.retain(is_wanted);
        self.challenge_answers.retain(|host, _| is_wanted(host));
        self.keep_until_s.retain(|host, kept_s| {
            if is_wanted(host) || now_s() < *kept_s {
                return true;
            }
            let pair = self.acme.files.host(host);
            *kept_s = remove_if_renewal_due(&pair, pair.issued(host, self.authority.url()).as_ref());
            *kept_s > 0
        });
    }

    /// Changes a host name's renewal state and saves it. A failure to save is only logged, so this is for changes that
    /// need not be on disk before the work goes on.
    fn update_plan(&self, host: &str, change: impl FnOnce(&mut Plan)) {
        if let Err(error) = block_in_place(|| self.acme.plans.update(host, change)) {
            tracing::warn!(error = %format!("{error:#}"), "cannot save the state of ACME");
        }
    }

    fn are_all_names_paused(&self) -> bool {
        self.acme
            .plans
            .read(ALL_NAMES, |plan| plan.pause_end_s(now_s()) > 0)
    }

    /// Does whatever is due for one name: a request for renewal information, an attempt at a certificate, or nothing.
    async fn attend(&mut self, host: &str) {
        let has_nothing_due = self.acme.plans.read(host, |plan| plan.is_resting(now_s()));
        if has_nothing_due || self.are_all_names_paused() {
            return;
        }

        let pair = if host == self.acme.own {
            self.acme.files.own()
        } else {
            // If the workspace goes away, `retire_all_but` must find its certificate. A time of 0 makes it read from
            // the certificate how long to keep it.
            self.keep_until_s.insert(host.to_owned(), 0);
            self.acme.files.host(host)
        };
        let issued = block_in_place(|| pair.issued(host, self.authority.url()));

        // No certificate is ordered for a name that the operator supplies one for. One that was ordered earlier stays
        // until its renewal time, so it need not be ordered again if the operator's is withdrawn before then.
        if self.acme.is_supplied(host) {
            remove_if_renewal_due(&pair, issued.as_ref());
            self.update_plan(host, |plan| plan.suspend(SUPPLIED_CHECK_S, now_s()));
            return;
        }

        if let Some(issued) = &issued {
            self.update_plan(host, |plan| plan.observe(issued));
            self.inquire(host, issued).await;
        }
        // A failed request for renewal information may have begun a back-off for all host names.
        if self.are_all_names_paused() {
            return;
        }

        let mut is_due = false;
        self.update_plan(host, |plan| {
            is_due = plan.rest_unless_due(issued.as_ref(), now_s())
        });
        if is_due {
            self.attempt(host, &pair, issued).await;
        }
    }

    /// Asks the authority when to renew the certificate (RFC 9773), if such a request is due.
    async fn inquire(&mut self, host: &str, issued: &Issued) {
        let is_wanted = self
            .acme
            .plans
            .read(host, |plan| plan.wants_advice(issued, now_s()));
        if !is_wanted {
            return;
        }
        // A certificate without an Authority Key Identifier cannot be asked about, and is renewed at the usual time.
        let Some(id) = &issued.id else { return };

        // The URL comes from the authority's directory, so a failure to get it affects all host names.
        let url = match self.authority.advice_url().await {
            Ok(url) => url,
            Err(fault) => {
                self.inquiry_failed(host, ALL_NAMES, &fault);
                return;
            }
        };
        self.update_plan(ALL_NAMES, Plan::recovered);
        // Not every authority offers renewal information.
        let Some(url) = url else { return };

        let advice = match self.authority.advice(&url, id).await {
            Ok(advice) => advice,
            Err(fault) => {
                let name_to_pause = host;
                self.inquiry_failed(host, name_to_pause, &fault);
                return;
            }
        };
        if let Some(explanation) = advice.explanation.as_deref().map(one_line) {
            tracing::info!(host = %Safe(host), explanation = %Safe(explanation),
                "the ACME authority explains when it wants a certificate renewed");
        }

        let retry_after_s = self.authority.asked_s();
        // The time of the renewal is chosen at random within the advised window.
        let random = u64::from_le_bytes(crate::base::random());
        self.update_plan(host, |plan| {
            plan.advised(advice.window, retry_after_s, random, now_s())
        });
    }

    /// Logs a failed request for renewal information about `host`, and begins a back-off for `name`, which is either
    /// `host` or, if the failure affects every host, [`ALL_NAMES`].
    fn inquiry_failed(&self, host: &str, name: &str, fault: &Fault) {
        self.update_plan(name, |plan| match name {
            ALL_NAMES => _ = plan.failed(fault, now_s()),
            _ => plan.unadvised(fault, now_s()),
        });
        tracing::warn!(host = %Safe(host), cause = %Safe(&fault.reason), "cannot get renewal information by ACME");
    }

    /// Tries to obtain a certificate. A failure begins a back-off for this host name, or for all host names if it
    /// affects them all.
    async fn attempt(&mut self, host: &str, pair: &Pair, old: Option<Issued>) {
        let (fault, is_common) = match self.sign_in().await {
            // A failure to sign in has nothing to do with this host name, so it counts as an outage that affects all of
            // them.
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
                    let has_retry_after = fault.asked_s.is_some();
                    // An authority that is too busy to begin an order would turn away the other host names too. With
                    // an open order, the trouble may be that order's alone.
                    let is_busy = !has_order && fault.status == Some(503) && has_retry_after;
                    (fault, is_busy)
                }
            },
        };

        let mut retry_s = 0;
        if is_common {
            self.update_plan(ALL_NAMES, |plan| retry_s = plan.failed(&fault, now_s()));
            self.update_plan(host, |plan| plan.reason = Some(fault.reason.clone()));
        } else {
            self.update_plan(host, |plan| retry_s = plan.failed(&fault, now_s()));
        }
        // If the fault has ended the order, the answer to its challenge is no longer needed.
        if self.acme.plans.read(host, |plan| plan.order.is_none()) {
            self.challenge_answers.remove(host);
        }

        match fault.kind {
            Kind::Waiting => {
                tracing::info!(host = %Safe(host), retry_s, "an ACME order is not finished yet");
                return;
            }
            // After an outage the authority may have lost the account or changed its URLs.
            Kind::Unavailable => self.authority.sign_out(),
            _ => {}
        }
        self.acme.failures.fetch_add(1, Relaxed);
        tracing::warn!(host = %Safe(host), cause = %Safe(&fault.reason), retry_s, "cannot obtain a certificate by ACME");
    }

    /// Finds or registers the relay's account at the authority. Returns it with its private key, as PKCS #8.
    async fn sign_in(&mut self) -> Result<(Account, Vec<u8>), Fault> {
        let key = block_in_place(|| self.acme.files.account_key())?;
        let account = self.authority.sign_in(key.clone()).await?;
        self.update_plan(ALL_NAMES, Plan::recovered);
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

        // An open order is continued only if neither the account's key nor the host name's key has changed.
        let kept = self.acme.plans.read(host, |plan| plan.order.clone());
        let kept = kept.filter(|order| order.keys == keys);
        // A saved order that this process has not worked on was cut off by a restart, which lost the answer to its
        // challenge. If its validation fails, that may be the only cause.
        let was_interrupted = kept.is_some() && !self.challenge_answers.contains_key(host);
        let (order, kept, order_timeout) = match kept {
            Some(kept) => (
                self.authority.resume(account, &kept.url).await?,
                kept,
                RESUMED_ORDER_WAIT,
            ),
            None => {
                self.challenge_answers.remove(host);
                // An order that names the certificate it replaces (RFC 9773) is exempt from most rate limits.
                let replaces = old.and_then(|old| old.id);
                let order = self.authority.begin(account, host, replaces).await?;
                let url = order.url().to_owned();
                let begun_s = now_s();
                (order, OpenOrder { url, keys, begun_s }, NEW_ORDER_WAIT)
            }
        };

        // The order is saved before it goes on, and a failure to save ends the attempt, so that no certificate is
        // issued for an order that a restart would forget.
        block_in_place(|| self.acme.plans.update(host, |plan| plan.order = Some(kept)))?;
        let job = Job {
            host,
            request: &request,
            certificates: &self.certificates,
            answer: self.challenge_answers.entry(host.to_owned()).or_default(),
            order_timeout,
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
        self.challenge_answers.remove(host);
        self.update_plan(host, |plan| plan.obtained(&issued, now_s()));
        // The check reloads the certificate files, which puts the new certificate in use.
        block_in_place(|| self.certificates.check());
        if host == self.acme.own {
            // The self-signed certificate of the first start, if there was one, is now replaced.
            self.acme.is_standing_in.store(false, Relaxed);
        }
        self.acme.issued.fetch_add(1, Relaxed);
        tracing::info!(host = %Safe(host), "obtained a certificate by ACME");
        Ok(())
    }
}

/// Removes a certificate that the relay will not renew, once its renewal time has come. Returns that time if it is
/// still ahead, or 0 if the certificate is gone.
fn remove_if_renewal_due(pair: &Pair, issued: Option<&Issued>) -> u64 {
    let due_s = issued.map_or(0, |issued| files::renewal_s(issued.validity));
    if due_s > now_s() {
        return due_s;
    }
    let _ = std::fs::remove_file(&pair.cert);
    0
}
