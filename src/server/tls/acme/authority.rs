//! The exchanges with an ACME authority: orders (RFC 8555) and renewal information (RFC 9773). The relay proves a name with
//! the TLS-ALPN-01 challenge, on its own TLS port. One request is under way at a time.

use super::fault::{Fault, Kind};
use super::now_s;
use crate::base::push_client::{BodyLost, Options, PushClient, retry_after};
use crate::config::{self, Config};
use bytes::Bytes;
use drover_transport::{Certificates, ChallengeAnswer};
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, StatusCode, header};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeStatus,
    ChallengeType, Error, HttpClient, Identifier, Key, NewOrder, Order, OrderStatus, Problem,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::Value;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the authority may take to answer one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The first pause between two polls of an order's status. Each further pause is 1.5 times the one before.
const POLL: Duration = Duration::from_millis(250);
/// How long the URL for renewal information, read from the authority's ACME directory, is cached, in seconds.
const DIRECTORY_KEPT_S: u64 = 6 * 3600;
const USER_AGENT: &str = concat!("drover/", env!("CARGO_PKG_VERSION"));

/// Details of the last HTTP response that the ACME library does not expose.
#[derive(Clone, Copy, Default)]
struct LastResponse {
    is_success: bool,
    retry_after: Option<Duration>,
}

#[derive(Clone)]
struct Http {
    client: Arc<PushClient>,
    last: Arc<Mutex<LastResponse>>,
}

impl Http {
    fn last(&self) -> MutexGuard<'_, LastResponse> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        *self.last() = LastResponse::default();
        let sent = self.client.post(request, REQUEST_TIMEOUT).await;
        let mut response = sent.map_err(|error| Error::Other(error.into()))?;
        let status = response.status();
        *self.last() = LastResponse {
            is_success: status.is_success(),
            retry_after: retry_after(response.headers()),
        };

        // The library would add this header's value to the current time without a check for overflow, so it must not
        // see the header.
        response.headers_mut().remove(header::RETRY_AFTER);

        // Status 400 is passed on to the library, because a refused nonce has that status and the library then repeats
        // the request.
        if !status.is_success() && status != StatusCode::BAD_REQUEST {
            return Err(problem(&response).into());
        }
        match response.extensions().get::<BodyLost>() {
            Some(_) => Err(Error::Other("the answer is incomplete or too long".into())),
            None => Ok(response),
        }
    }

    async fn get(&self, url: &str) -> Result<Value, Error> {
        let request = Request::get(url).header(header::USER_AGENT, USER_AGENT);
        let response = self.send(request.body(Bytes::new())?).await?;
        if response.status().is_success() {
            Ok(serde_json::from_slice(response.body())?)
        } else {
            Err(problem(&response).into())
        }
    }
}

/// Parses an error response as an ACME problem document. A response from a proxy or a load balancer has no such
/// document, and is described by its HTTP status alone.
fn problem(response: &Response<Bytes>) -> Problem {
    let stated = serde_json::from_slice::<Problem>(response.body()).ok();
    let (r#type, detail, subproblems) = stated
        .map(|it| (it.r#type, it.detail, it.subproblems))
        .unwrap_or_default();
    Problem {
        r#type,
        detail: detail.or_else(|| Some(format!("HTTP {}", response.status()))),
        status: Some(response.status().as_u16()),
        subproblems,
    }
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let http = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let response = http.send(Request::from_parts(head, body.to_bytes())).await?;
            Ok(response.map(Full::new).into())
        })
    }
}

/// When the authority wants a certificate to be renewed.
pub(super) struct Advice {
    /// The start and the end of the time in which to renew, in Unix seconds.
    pub(super) window: [u64; 2],
    /// The address of a page on which the authority explains this window.
    pub(super) explanation: Option<String>,
}

/// The inputs that are needed to take an open ACME order through to a certificate.
pub(super) struct Job<'a> {
    pub(super) host: &'a str,
    /// The signing request, as DER.
    pub(super) request: &'a [u8],
    pub(super) certificates: &'a Certificates,
    /// The answer to the challenge, which must be served for as long as the order is open.
    pub(super) answer: &'a mut Option<ChallengeAnswer>,
    /// How long to wait for the authority before moving on to other host names.
    pub(super) order_timeout: Duration,
}

/// An authority, and our account there.
pub(super) struct Authority {
    url: String,
    http: Http,
    account: Option<Account>,
    /// The URL for renewal information in the authority's ACME directory, if it has one, and the Unix time at which
    /// that was read.
    advice_url: Option<(Option<String>, u64)>,
}

impl Authority {
    /// The authority that the settings name. Nothing is sent yet.
    pub(super) fn new(config: &Config) -> anyhow::Result<Self> {
        let url = config.text(config::Key::AcmeDirectoryUrl).unwrap_or_default();
        Ok(Self {
            url: url.to_owned(),
            http: Http {
                client: Arc::new(PushClient::new(Options::of(config))?),
                last: Arc::default(),
            },
            account: None,
            advice_url: None,
        })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// The seconds that the last response has asked for with `Retry-After`.
    pub(super) fn asked_s(&self) -> Option<u64> {
        let asked = self.http.last().retry_after?;
        let whole_s = asked.as_secs();
        Some(if asked.subsec_nanos() > 0 {
            whole_s.saturating_add(1)
        } else {
            whole_s
        })
    }

    fn fault(&self, fault: impl Into<Fault>) -> Fault {
        Fault {
            asked_s: self.asked_s(),
            ..fault.into()
        }
    }

    /// Finds the account of this key (PKCS #8), or creates it.
    pub(super) async fn sign_in(&mut self, key: Vec<u8>) -> Result<Account, Fault> {
        if let Some(account) = &self.account {
            return Ok(account.clone());
        }
        let key = PrivatePkcs8KeyDer::from(key);
        let key = (Key::from_pkcs8_der(key.clone_key())?, key.into());
        let builder = Account::builder_with_http(Box::new(self.http.clone()));
        let created = builder.create_from_key(key, self.url.clone()).await;
        let (account, _) = created.map_err(|error| self.fault(error))?;
        Ok(self.account.insert(account).clone())
    }

    /// Drops the cached account, so that the next attempt signs in again. After an outage the authority may have lost
    /// the account, or changed its URLs.
    pub(super) fn sign_out(&mut self) {
        self.account = None;
    }

    /// Begins an order for `host`. `replaces` identifies the certificate that is being renewed. An order that names
    /// such a certificate is exempt from most rate limits.
    pub(super) async fn begin(
        &self,
        account: &Account,
        host: &str,
        replaces: Option<CertificateIdentifier<'static>>,
    ) -> Result<Order, Fault> {
        let names = [Identifier::Dns(host.to_owned())];
        if let Some(replaces) = replaces {
            let ordered = account.new_order(&NewOrder::new(&names).replaces(replaces)).await;
            match ordered.map_err(|error| self.fault(error)) {
                // The authority lacks the `replaces` extension, ignores it, or does not accept that predecessor, so
                // order again without it.
                Err(fault) if fault.kind == Kind::Refused || self.http.last().is_success => {}
                ordered => return ordered,
            }
        }

        let ordered = account.new_order(&NewOrder::new(&names)).await;
        ordered.map_err(|error| self.fault(error))
    }

    /// Looks up an order that was begun earlier.
    pub(super) async fn resume(&self, account: &Account, url: &str) -> Result<Order, Fault> {
        account
            .order(url.to_owned())
            .await
            .map_err(|error| match self.fault(error) {
                fault if fault.kind == Kind::Refused && matches!(fault.status, Some(404 | 410)) => Fault {
                    kind: Kind::Lost,
                    ..fault
                },
                fault => fault,
            })
    }

    /// Takes an order from whatever state it is in to its end, and returns the chain in PEM.
    pub(super) async fn finish(&self, mut order: Order, job: Job<'_>) -> Result<String, Fault> {
        self.advance(&mut order, job)
            .await
            .map_err(|fault| self.fault(fault))
    }

    /// Polls an order and does what each new status asks for, until it ends or the job's timeout has passed.
    async fn advance(&self, order: &mut Order, mut job: Job<'_>) -> Result<String, Fault> {
        let deadline = Instant::now() + job.order_timeout;
        let mut poll = POLL;
        let mut handled = None;

        loop {
            let status = order.state().status;
            let is_new = handled.replace(status) != Some(status);
            match status {
                OrderStatus::Pending if is_new => prove(order, &mut job).await?,
                OrderStatus::Ready if is_new => {
                    order.finalize_csr(job.request).await?;
                    // Finalizing has updated the order's status, so there is no need to poll for it.
                    continue;
                }
                // `certificate` returns `None` only while the order is being processed, so never for a valid one.
                OrderStatus::Valid => return Ok(order.certificate().await?.unwrap_or_default()),
                OrderStatus::Invalid => return Err(Fault::new(Kind::Invalid, &why_invalid(order).await)),
                _ => {}
            }

            let pause = poll.max(self.http.last().retry_after.unwrap_or_default());
            if pause > deadline.saturating_duration_since(Instant::now()) {
                return Err(Fault::new(
                    Kind::Waiting,
                    "the authority has not finished the order",
                ));
            }
            sleep(pause).await;
            poll = poll.mul_f32(1.5);
            order.refresh().await?;
        }
    }

    /// The URL of the authority's renewal information (RFC 9773), if it offers any.
    pub(super) async fn advice_url(&mut self) -> Result<Option<String>, Fault> {
        if let Some((url, read_s)) = &self.advice_url
            && read_s.abs_diff(now_s()) < DIRECTORY_KEPT_S
        {
            return Ok(url.clone());
        }

        let directory = self
            .http
            .get(&self.url)
            .await
            .map_err(|error| self.fault(error))?;
        let url = directory["renewalInfo"].as_str().map(str::to_owned);
        self.advice_url = Some((url.clone(), now_s()));
        Ok(url)
    }

    /// The renewal information of a certificate. It needs no account.
    pub(super) async fn advice(&self, url: &str, id: &CertificateIdentifier<'_>) -> Result<Advice, Fault> {
        let url = format!("{}/{id}", url.trim_end_matches('/'));
        let answer = self.http.get(&url).await.map_err(|error| self.fault(error))?;

        let time = |name: &str| {
            answer["suggestedWindow"][name]
                .as_str()?
                .parse::<jiff::Timestamp>()
                .ok()
        };
        match (time("start"), time("end")) {
            (Some(start), Some(end)) if start < end => Ok(Advice {
                window: [start, end].map(|time| time.as_second().try_into().unwrap_or(0)),
                explanation: answer["explanationURL"].as_str().map(str::to_owned),
            }),
            _ => Err(Fault::new(Kind::Refused, "the answer has no valid window")),
        }
    }
}

/// Answers the order's TLS-ALPN-01 challenge. The order is for one host name, and so has one authorization. Nothing
/// needs to be done if that is still valid from a recent validation.
async fn prove(order: &mut Order, job: &mut Job<'_>) -> Result<(), Fault> {
    if let Some(mut authorization) = order.authorizations().next().await.transpose()?
        && authorization.status == AuthorizationStatus::Pending
    {
        let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
        let mut challenge = challenge.ok_or(Error::Unsupported("the TLS-ALPN-01 challenge"))?;
        if job.answer.is_none() {
            let answer = job
                .certificates
                .answer_challenge(job.host, challenge.key_authorization().as_str());
            *job.answer = Some(answer.map_err(anyhow::Error::from)?);
        }
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
    }
    Ok(())
}

/// The authority's reason for a failed order. The challenge's reason is preferred, since it says more than the order's.
async fn why_invalid(order: &mut Order) -> String {
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
        && let Some(problem) = state
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
    {
        return problem.to_string();
    }
    let problem = order.state().error.as_ref();
    problem.map_or("the order has failed or expired".to_owned(), Problem::to_string)
}
