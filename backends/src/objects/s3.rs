//! An S3-compatible bucket: its settings, its signed URLs, and single requests.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `http` | retries |
//! | `fault` | error answers as advice |
//! | `credentials` | how long temporary credentials last |
//! | `list` | listings |
//! | `incoming` | where uploads arrive, so that they replace nothing |
//! | `moves` | moving uploads to their names |
//! | `versions` | deleting uploads and parts for good |
//! | `assemble` | joining parts |
//! | `archives` | ranged reads, conditional writes and many objects at once, for backups |

pub(crate) mod archives;
mod assemble;
mod credentials;
pub(super) mod fault;
mod http;
mod incoming;
mod list;
mod moves;
mod versions;

pub(super) use http::METADATA_TIMEOUT;
pub(super) use moves::Found;

use super::threads::runtime;
use super::{Access, ObjectName, Reporter, URL_LIFETIME_S, found, location};
use credentials::Credentials;
use drover_common::small_file;
use fault::{Fault, to_io_error};
use http::Http;
use jiff::{SignedDuration, Timestamp};
use moves::Moves;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsAuthorizer};
use object_store::client::{HttpConnector as _, HttpRequest, HttpRequestBody, ReqwestConnector};
use object_store::prefix::PrefixStore;
use object_store::{
    Certificate, ClientOptions, GetResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, RetryConfig,
};
use rusty_s3::{S3Action as _, UrlStyle};
use std::collections::HashMap;
use std::io::{self, Error};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

type NameFilter = Box<dyn Fn(&ObjectName) -> bool + Send + Sync>;

pub(super) struct Bucket {
    store: AmazonS3,
    /// The same client as `store`, but it puts `prefix` before every key.
    pub(super) objects: Arc<dyn ObjectStore>,
    /// The bucket at the address where the relay reaches it.
    internal: rusty_s3::Bucket,
    /// The bucket at the address where clients reach it, if that differs.
    public: OnceLock<rusty_s3::Bucket>,
    credentials: Arc<Credentials>,
    http: Http,
    /// The start of all keys of this store. It is empty, or ends in a slash.
    prefix: String,
    /// The locks that [`Bucket::lock`] takes, one for each object in use.
    locks: Mutex<HashMap<ObjectName, Arc<tokio::sync::Mutex<()>>>>,
    moves: Moves,
    /// Set once a bucket with versioning has kept an object version that the relay tried to delete, so that the warning
    /// about it is logged only once.
    has_kept_version: AtomicBool,
    /// In a cluster, tells whether this node serves an object's workspace; see [`super::BlobStore::shared`].
    pub(super) is_own: OnceLock<NameFilter>,
}

/// A key in a listing.
struct Entry {
    key: String,
    bytes: u64,
    modified_ms: Option<u64>,
}

/// What the `AWS_*` variables configure.
struct Settings {
    options: ClientOptions,
    builder: AmazonS3Builder,
    /// When the credentials in the environment expire.
    credentials_end: Option<Timestamp>,
}

impl Settings {
    fn read(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        // By default the endpoint's URL decides whether TLS is used, so `http://` is allowed. A whole request has no
        // time limit, because an export streams objects of 2 GiB.
        let mut options = ClientOptions::new()
            .with_allow_http(true)
            .with_timeout_disabled()
            .with_read_timeout(Duration::from_secs(60));
        // Some providers lack `DeleteObjects`, whereas all support the DELETE of a single key.
        let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
        let mut credentials_end = None;

        for (name, value) in environment {
            if !name.starts_with("AWS_") {
                continue;
            }
            match name.to_ascii_lowercase().parse() {
                Ok(Key::Client(key)) => options = options.with_config(key, value),
                Ok(key) => builder = builder.with_config(key, value),
                // Without a valid expiry, the credentials are treated as permanent.
                Err(_) if name == "AWS_CREDENTIAL_EXPIRATION" => credentials_end = value.parse().ok(),
                Err(_) if name == "AWS_CA_BUNDLE" => {
                    match small_file::read(value).and_then(|pem| Ok(Certificate::from_pem_bundle(&pem)?)) {
                        Ok(roots) => {
                            for root in roots {
                                options = options.with_root_certificate(root);
                            }
                        }
                        // This is not fatal: other programs read the variable too, and the system's roots may be enough.
                        Err(error) => {
                            tracing::warn!(kind = %error.kind(), "AWS_CA_BUNDLE cannot be read and is ignored")
                        }
                    }
                }
                Err(_) => {}
            }
        }

        Self {
            options,
            builder,
            credentials_end,
        }
    }
}

impl Bucket {
    pub(super) fn new(
        name: &str,
        prefix: &str,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Self> {
        let Settings {
            options,
            builder,
            credentials_end,
        } = Settings::read(environment);

        let setting = |key| builder.get_config_value(&key);
        let region = setting(Key::Region).unwrap_or_else(|| "us-east-1".into());
        let endpoint = setting(Key::S3Endpoint).or_else(|| setting(Key::Endpoint));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let internal = bucket_at(&endpoint, name, &region)?;

        let http = Http::new(ReqwestConnector::default().connect(&options)?);
        let builder = builder
            .with_bucket_name(name)
            .with_virtual_hosted_style_request(false)
            .with_client_options(options);

        // Credentials are not fetched through `Http`, so `object_store` retries for them. Its default of ten retries
        // would delay the report that there are none; any small number will do.
        let few_retries = RetryConfig {
            max_retries: 2,
            ..RetryConfig::default()
        };
        let credentials = Arc::new(Credentials::new(
            builder.clone().with_retry(few_retries),
            credentials_end,
        )?);

        // `Http` retries failed requests itself, and then fails with a kind of error that `object_store` does not
        // retry. The retries of `object_store` thus only continue a download that broke off. Their time limit is
        // lifted, because it counts from the start of the download, which may be long ago.
        let resumption = RetryConfig {
            retry_timeout: Duration::MAX,
            ..RetryConfig::default()
        };
        let store = builder
            .with_retry(resumption)
            .with_credentials(credentials.clone())
            .with_http_connector(http.clone())
            .build()?;

        let prefix = location(prefix)?;
        Ok(Self {
            objects: Arc::new(PrefixStore::new(store.clone(), prefix.clone())),
            store,
            internal,
            public: OnceLock::new(),
            credentials,
            http,
            prefix: prefix.parts().map(|part| format!("{}/", part.as_ref())).collect(),
            locks: Mutex::default(),
            moves: Moves::new(),
            has_kept_version: AtomicBool::new(false),
            is_own: OnceLock::new(),
        })
    }

    pub(super) fn set_public_endpoint(&self, endpoint: &str) -> io::Result<()> {
        // The bucket's name is appended to the endpoint. If the endpoint already ends in that name, the URL has it
        // twice. The service would take the second one for the start of the key, and store uploads where the relay
        // never looks.
        let name = self.internal.name();
        let path_components = endpoint.split('/').skip(3).filter(|part| !part.is_empty());
        if path_components.last() == Some(name) {
            return Err(io::Error::other(format!("leave out the bucket's name (/{name})")));
        }

        let public = bucket_at(endpoint, name, self.internal.region())?;
        let _ = self.public.set(public);
        Ok(())
    }

    pub(super) fn enable_long_retries(&self, notice: Reporter) {
        self.http.enable_long_retries(notice);
    }

    fn public_bucket(&self) -> &rusty_s3::Bucket {
        self.public.get().unwrap_or(&self.internal)
    }

    pub(super) fn url_host(&self) -> Option<&str> {
        self.public_bucket().base_url().host_str()
    }

    /// A key with the store's prefix.
    fn key(&self, relative: &str) -> String {
        format!("{}{relative}", self.prefix)
    }

    /// Signs a URL through which a client downloads or uploads the object.
    pub(super) async fn url(&self, name: &ObjectName, access: Access, now_s: u64) -> io::Result<String> {
        let relative_key = match access {
            Access::Get => {
                // If the URL leads to an upload in `_incoming/`, that must be kept while the URL is valid. The actual
                // lifetime depends on the credentials and is not known yet, so the longest one is assumed.
                let keep_until_s = now_s.saturating_add(URL_LIFETIME_S);
                self.download_key(name, keep_until_s).await?
            }
            Access::Put(_) => incoming::upload_key(name),
        };
        let key = self.key(&relative_key);

        let (current, lifetime_s) = self
            .http
            .timed(async { Ok(self.credentials.for_url().await?) })
            .await?;
        let credentials = match &current.token {
            Some(token) => rusty_s3::Credentials::new_with_token(&current.key_id, &current.secret_key, token),
            None => rusty_s3::Credentials::new(&current.key_id, &current.secret_key),
        };

        // The bucket checks a URL's expiry by its own clock. If that clock is ahead, the URL is signed with the
        // bucket's time, so that it does not expire early.
        let ahead = SignedDuration::from_secs(self.http.skew_s().max(0));
        let now = Timestamp::now().checked_add(ahead).map_err(Error::other)?;
        let lifetime = Duration::from_secs(lifetime_s);

        let bucket = self.public_bucket();
        let url = match access {
            Access::Get => bucket
                .get_object(Some(&credentials), &key)
                .sign_with_time(lifetime, &now),
            Access::Put(bytes) => {
                let mut put = bucket.put_object(Some(&credentials), &key);
                put.headers_mut().insert("content-length", bytes.to_string());
                put.sign_with_time(lifetime, &now)
            }
        };
        Ok(url.into())
    }

    /// Checks that the bucket is there by listing the prefix, which the relay must be allowed to do. `HeadBucket` would need
    /// the right to list the whole bucket, and its refusal has no error code.
    pub(super) async fn probe(&self) -> io::Result<()> {
        self.http.timed(self.page("", 1, None)).await.map(drop)
    }

    /// Every key that begins with `prefix`. Blocks for each page.
    fn entries(self: &Arc<Self>, prefix: String) -> impl Iterator<Item = io::Result<Entry>> + use<> {
        let bucket = self.clone();
        let mut token: Option<String> = None;
        let mut has_ended = false;
        let pages = std::iter::from_fn(move || {
            if has_ended {
                return None;
            }

            let after = token.take();
            let page = bucket.page(&prefix, list::PAGE_KEYS, after.as_deref());
            match runtime().and_then(|runtime| runtime.block_on(page)) {
                Ok((entries, next_token)) => {
                    has_ended = next_token.is_none();
                    token = next_token;
                    Some(Vec::from_iter(entries.into_iter().map(Ok)))
                }
                Err(error) => {
                    has_ended = true;
                    Some(vec![Err(error)])
                }
            }
        });
        pages.flatten()
    }

    /// The length of the object under `key`; `None` if there is none.
    async fn head(&self, key: &str) -> io::Result<Option<u64>> {
        Ok(self.meta(key).await?.map(|meta| meta.size))
    }

    async fn meta(&self, key: &str) -> io::Result<Option<ObjectMeta>> {
        let head = async {
            self.absent_if_unlisted(key, found(self.objects.head(&location(key)?).await))
                .await
        };
        self.http.timed(head).await
    }

    async fn get(&self, key: &str) -> io::Result<Option<GetResult>> {
        match self
            .absent_if_unlisted(key, found(self.objects.get(&location(key)?).await))
            .await?
        {
            // Any web server can answer 404, so a listing has to show that this one is a bucket.
            None => self.page(key, 1, None).await.map(|_| None),
            got => Ok(got),
        }
    }

    /// If the request for `key` was refused, lists the keys that begin with `key`, and returns `None` if the object is
    /// merely absent.
    ///
    /// S3 answers 403 for a missing object if the credentials may list only a prefix and not the whole bucket. Other
    /// refusals are followed by a listing too, because a refused HEAD has no error code, whereas a refused listing has
    /// one.
    async fn absent_if_unlisted<T>(&self, key: &str, result: io::Result<Option<T>>) -> io::Result<Option<T>> {
        let status = result
            .as_ref()
            .err()
            .and_then(|error| Fault::within(error)?.status);
        if !matches!(status, Some(300..500)) {
            return result;
        }

        let (entries, _) = self.page(key, 1, None).await?;
        let is_absent = status == Some(403) && entries.iter().all(|entry| entry.key != key);
        if is_absent { Ok(None) } else { result }
    }

    async fn remove(&self, key: &str) -> io::Result<()> {
        found(self.objects.delete(&location(key)?).await).map(drop)
    }

    /// Signs and sends a request that `object_store` cannot make, and returns the answer's body.
    async fn send_signed(&self, mut request: HttpRequest) -> io::Result<String> {
        let credential = self.credentials.get().await?.0;
        let authorizer = AwsAuthorizer::new(&credential, "s3", self.internal.region());
        authorizer
            .try_authorize(&mut request, None)
            .map_err(to_io_error)?;
        Ok(http::read(self.http.send(&request).await?.into_body()).await?)
    }
}

fn bucket_at(endpoint: &str, name: &str, region: &str) -> io::Result<rusty_s3::Bucket> {
    let endpoint = format!("{}/", endpoint.trim_end_matches('/'))
        .parse()
        .map_err(Error::other)?;
    rusty_s3::Bucket::new(endpoint, UrlStyle::Path, name.to_owned(), region.to_owned()).map_err(Error::other)
}

fn request(method: &str, url: &str) -> io::Result<HttpRequest> {
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.method_mut() = method.parse().map_err(Error::other)?;
    *request.uri_mut() = url.parse().map_err(Error::other)?;
    Ok(request)
}
