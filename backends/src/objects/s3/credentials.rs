//! The bucket's credentials, and when they expire. A signed URL stops working when the credentials that signed it
//! expire.
//!
//! `object_store` fetches temporary credentials, keeps them until five minutes before they expire, and does not tell
//! when that is. So this module reads the expiry from the credential service's HTTP answers. If the credentials would
//! expire before a URL does, it builds a new provider, which fetches fresh ones.

use super::fault::{Fault, element, root_cause};
use super::http::read;
use drover_storage::blob::URL_LIFETIME_S;
use jiff::Timestamp;
use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, CredentialProvider};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::RwLock;

/// The least time between two attempts to renew credentials, since their source may have nothing newer yet.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// The expiry of the credentials that were fetched last.
type Expiry = Arc<Mutex<Option<Timestamp>>>;

pub(super) struct Credentials {
    builder: AmazonS3Builder,
    current: RwLock<CurrentProvider>,
    expiry: Expiry,
}

struct CurrentProvider {
    provider: AwsCredentialProvider,
    /// When the last attempt to replace the provider began.
    renewed_at: Option<Instant>,
}

impl Credentials {
    /// Creates the source of credentials that `builder` configures. If the credentials come from environment variables
    /// and expire, `expiry` says when.
    pub(super) fn new(builder: AmazonS3Builder, expiry: Option<Timestamp>) -> object_store::Result<Self> {
        let expiry = Arc::new(Mutex::new(expiry));
        let builder = builder.with_http_connector(Connector(expiry.clone()));
        let provider = builder.clone().build()?.credentials().clone();
        Ok(Self {
            current: RwLock::new(CurrentProvider {
                provider,
                renewed_at: None,
            }),
            builder,
            expiry,
        })
    }

    /// The current credentials, and the seconds for which a URL that they sign is valid.
    pub(super) async fn get(&self) -> Result<(Arc<AwsCredential>, u64), Fault> {
        self.fetch(&self.current.read().await.provider).await
    }

    /// As [`Credentials::get`], but first tries to renew credentials that would expire before a new URL's usual
    /// lifetime ends.
    pub(super) async fn for_url(&self) -> Result<(Arc<AwsCredential>, u64), Fault> {
        let (mut credential, mut lifetime_s) = self.get().await?;
        if lifetime_s < URL_LIFETIME_S {
            (credential, lifetime_s) = self.renew().await?;
        }

        if lifetime_s == 0 {
            return Err(Fault::new(
                "the bucket's temporary credentials have expired: renew them, and check this machine's clock",
            ));
        }
        Ok((credential, lifetime_s))
    }

    /// Replaces the provider with a new one, which fetches fresh credentials, unless that was tried recently or fails. Then
    /// answers as [`Credentials::get`].
    async fn renew(&self) -> Result<(Arc<AwsCredential>, u64), Fault> {
        let mut current = self.current.write().await;
        let is_due = current
            .renewed_at
            .is_none_or(|at| at.elapsed() > RENEWAL_INTERVAL);
        if is_due {
            current.renewed_at = Some(Instant::now());
            if let Ok(new) = self.builder.clone().build()
                && self.fetch(new.credentials()).await.is_ok()
            {
                current.provider = new.credentials().clone();
            }
        }

        self.fetch(&current.provider).await
    }

    async fn fetch(&self, provider: &AwsCredentialProvider) -> Result<(Arc<AwsCredential>, u64), Fault> {
        let credential = provider.get_credential().await.map_err(|error| {
            Fault::new(format!(
                "there are no credentials for the bucket ({}): set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or check the role",
                root_cause(&error)
            ))
        })?;

        let expiry = *self.expiry.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(expiry) = expiry else {
            return Ok((credential, URL_LIFETIME_S));
        };

        // One second is taken off, because the URL is signed a moment later.
        let left_s = u64::try_from(expiry.as_second() - Timestamp::now().as_second() - 1).unwrap_or(0);
        Ok((credential, left_s.min(URL_LIFETIME_S)))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (credential, _) = self.get().await.map_err(|fault| object_store::Error::Generic {
            store: "S3",
            source: Box::new(fault),
        })?;
        Ok(credential)
    }
}

/// Makes `object_store` fetch credentials through a [`Source`], which records in this `Expiry` when they expire.
#[derive(Debug)]
struct Connector(Expiry);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Source {
            client: ReqwestConnector::default().connect(options)?,
            expiry: self.0.clone(),
        }))
    }
}

/// A client of STS, which answers in XML, or of a container's or an instance's metadata service, which answer in JSON.
/// It notes the expiry of the credentials in each answer.
#[derive(Debug)]
struct Source {
    client: HttpClient,
    expiry: Expiry,
}

#[async_trait::async_trait]
impl HttpService for Source {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.client.execute(request).await?.into_parts();
        let text = read(body).await?;

        let in_json = || text.split_once("\"Expiration\"")?.1.split('"').nth(1);
        if let Some(expiry) = element(&text, "Expiration")
            .or_else(in_json)
            .and_then(|expiry| expiry.parse().ok())
        {
            *self.expiry.lock().unwrap_or_else(PoisonError::into_inner) = Some(expiry);
        }
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}
