//! Reports whether each workspace's host name has a valid certificate, in the workspace's JSON document and in the
//! metrics. Also has the route that forces a renewal.

#[cfg(feature = "acme")]
use super::acme::Acme;
use super::{AcmeCounts, now_s};
use crate::base::http::body::{Body, Refusal};
use crate::config::Config;
use crate::config::sections::tls::{own_host, workspace_host};
use crate::protocols::service::Service;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use drover_common::prometheus::{Page, counter, gauge};
use drover_engine::Directory;
use drover_storage::RealmId;
use drover_transport::Certificates;
use serde_json::{Value, json};
use std::sync::Arc;

/// The state of the certificate that a client is shown when it connects to a host name.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Standing {
    Valid,
    Missing,
    Expired,
    NotYetValid,
}

pub(super) struct Coverage {
    pub(super) config: Config,
    /// The certificates that the relay serves. `None` without TLS.
    pub(super) certificates: Option<Arc<Certificates>>,
    pub(super) directory: Arc<Directory>,
    #[cfg(feature = "acme")]
    pub(super) acme: Option<Arc<Acme>>,
}

impl Coverage {
    /// Whether the certificate for `host` is valid, missing, expired or not yet valid, and its expiry in Unix seconds.
    fn standing(&self, host: &str) -> (Standing, Option<u64>) {
        #[cfg(feature = "acme")]
        if self.acme.as_ref().is_some_and(|acme| acme.serves_stand_in(host)) {
            return (Standing::Missing, None);
        }
        let certificates = self.certificates.as_ref();
        match certificates.and_then(|all| all.validity_for(host)) {
            None => (Standing::Missing, None),
            Some([_, until_s]) if until_s < now_s() => (Standing::Expired, Some(until_s)),
            Some([from_s, until_s]) if now_s() < from_s => (Standing::NotYetValid, Some(until_s)),
            Some([_, until_s]) => (Standing::Valid, Some(until_s)),
        }
    }

    fn document(&self, host: &str) -> Value {
        let (standing, until_s) = self.standing(host);
        #[cfg(feature = "acme")]
        let trouble = self
            .acme
            .as_ref()
            .and_then(|acme| acme.trouble(host, standing == Standing::Valid));
        #[cfg(not(feature = "acme"))]
        let trouble: Option<(String, u64)> = None;
        let (error, retry_s) = trouble.unzip();
        let [expires, retry_at] = [until_s, retry_s].map(|at_s| at_s.map(|at_s| at_s.saturating_mul(1000)));
        json!({ "hostname": host, "state": standing, "expires": expires, "error": error, "retry_at": retry_at })
    }

    /// The number of workspaces whose host name has no valid certificate.
    fn workspaces_without(&self) -> usize {
        let lacks = |host: &str| !matches!(self.standing(host), (Standing::Valid, _));
        let own_lacks = lacks(&own_host(&self.config));
        let realms = self.directory.realms();
        let hosts = realms.iter().map(|realm| workspace_host(&self.config, realm));
        hosts.filter(|host| host.map_or(own_lacks, lacks)).count()
    }

    /// Forces a renewal of `host`'s certificate, and returns the certificate's state as JSON. With `waits`, it first
    /// waits for the attempt, and adds the field `renewed`. Blocks.
    #[cfg_attr(not(feature = "acme"), expect(unused_variables, reason = "only ACME renews"))]
    fn force(&self, host: &str, waits: bool) -> Result<Value, Refusal> {
        #[cfg(feature = "acme")]
        if let Some(acme) = &self.acme {
            if !waits {
                return acme.force(host).map(|()| self.document(host));
            }
            let is_renewed = acme.renew(host)?;
            let mut document = self.document(host);
            document["renewed"] = is_renewed.into();
            return Ok(document);
        }
        Err((
            StatusCode::CONFLICT,
            "the relay renews certificates only with WEALD_RELAY_TLS=acme\n".to_owned(),
        ))
    }
}

/// Forces the renewal of the certificate for the host name in the request's body, `{"hostname": …}`.
async fn renew(
    State(coverage): State<Arc<Coverage>>,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    let body = Body::strict(&body, &["hostname", "wait"])?;
    let host: String = body.required("hostname", "a string")?;
    let waits = body.optional("wait", "true or false")?.unwrap_or(false);
    let forced = tokio::task::spawn_blocking(move || coverage.force(&host.to_ascii_lowercase(), waits)).await;
    let forced = forced.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")))?;
    Ok((StatusCode::ACCEPTED, body.reply(forced?)))
}

impl Service for Arc<Coverage> {
    #[cfg(feature = "acme")]
    fn started(&self, _relay: &drover_transport::Relay) {
        if let Some(acme) = &self.acme {
            acme.start();
        }
    }

    fn operator_routes(&self) -> Option<Router> {
        Some(
            Router::new()
                .route("/certificates/renew", post(renew))
                .with_state(self.clone()),
        )
    }

    fn describe_workspace(&self, realm: &RealmId, document: &mut Value) {
        if self.certificates.is_some() {
            let own = own_host(&self.config);
            document["certificate"] = self.document(workspace_host(&self.config, realm).unwrap_or(&own));
        }
    }

    fn metrics(&self, page: &mut Page) {
        let Some(certificates) = &self.certificates else {
            return;
        };

        #[cfg(feature = "acme")]
        let acme: AcmeCounts = self.acme.as_ref().map(|acme| acme.counts()).unwrap_or_default();
        #[cfg(not(feature = "acme"))]
        let acme = AcmeCounts::default();

        #[rustfmt::skip]
        page.add([
            gauge("drover_tls_certificates_expiring", certificates.expiring(), "Certificates that have expired or are in their last 14 days (their last fifth, if that is shorter)."),
            gauge("drover_tls_workspaces_without_certificate", self.workspaces_without(), "Workspaces whose host name has no valid certificate."),
            counter("drover_acme_certificates_total", acme.issued, "Certificates obtained by ACME."),
            counter("drover_acme_failures_total", acme.failures, "Failed attempts to obtain a certificate by ACME."),
            gauge("drover_acme_names_failing", acme.failing_names, "Host names whose last attempt by ACME gave no certificate."),
        ]);
    }
}
