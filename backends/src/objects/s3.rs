//! What `object_store` cannot do with a bucket: sign a content length, check the bucket, and copy objects into parts.

use super::{Access, CONCURRENCY, ObjectName, URL_LIFETIME_S, UploadId, location};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{HttpClient, HttpConnector as _, HttpRequest, HttpRequestBody, ReqwestConnector};
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path as Location;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use rusty_s3::{Credentials, S3Action as _, UrlStyle};
use std::io::{self, Error};
use std::sync::Arc;
use std::time::Duration;

/// S3's minimum for every part but the last.
pub(super) const PART_BYTES_MIN: u64 = 5 << 20;
const LIFETIME: Duration = Duration::from_secs(URL_LIFETIME_S);
const COPY_SOURCE: &str = "x-amz-copy-source";

pub(super) struct Bucket {
    store: AmazonS3,
    signer: rusty_s3::Bucket,
    http: HttpClient,
    prefix: Location,
}

impl Bucket {
    pub(super) fn new(
        name: &str,
        prefix: &str,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Self> {
        // No limit on a whole request: an export streams objects of 2 GiB.
        let mut options = ClientOptions::new()
            .with_allow_http(true)
            .with_timeout_disabled()
            .with_read_timeout(Duration::from_secs(60));
        let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
        for (name, value) in environment
            .into_iter()
            .filter(|(name, _)| name.starts_with("AWS_"))
        {
            match name.to_ascii_lowercase().parse() {
                Ok(Key::Client(key)) => options = options.with_config(key, value),
                Ok(key) => builder = builder.with_config(key, value),
                Err(_) => {}
            }
        }
        let setting = |key| builder.get_config_value(&key);
        let region = setting(Key::Region).unwrap_or_else(|| "us-east-1".into());
        let endpoint = setting(Key::S3Endpoint).or_else(|| setting(Key::Endpoint));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let endpoint = format!("{}/", endpoint.trim_end_matches('/'))
            .parse()
            .map_err(Error::other)?;
        // Clients retry too, so an outage is reported quickly.
        let retry = RetryConfig {
            max_retries: 2,
            ..RetryConfig::default()
        };
        let builder = builder
            .with_bucket_name(name)
            .with_virtual_hosted_style_request(false)
            .with_retry(retry);
        Ok(Self {
            signer: rusty_s3::Bucket::new(endpoint, UrlStyle::Path, name.to_owned(), region)
                .map_err(Error::other)?,
            http: ReqwestConnector::default().connect(&options)?,
            store: builder.with_client_options(options).build()?,
            prefix: location(prefix)?,
        })
    }

    pub(super) fn objects(&self) -> Arc<dyn ObjectStore> {
        Arc::new(PrefixStore::new(self.store.clone(), self.prefix.clone()))
    }

    fn key(&self, name: &ObjectName) -> io::Result<Location> {
        Ok(self
            .prefix
            .parts()
            .chain(location(name.as_str())?.parts())
            .collect())
    }

    async fn credentials(&self) -> io::Result<Credentials> {
        let current = self.store.credentials().get_credential().await?;
        Ok(match &current.token {
            Some(token) => Credentials::new_with_token(&current.key_id, &current.secret_key, token),
            None => Credentials::new(&current.key_id, &current.secret_key),
        })
    }

    pub(super) async fn url(&self, name: &ObjectName, access: Access) -> io::Result<String> {
        let (credentials, key) = (self.credentials().await?, self.key(name)?);
        let url = match access {
            Access::Get => self
                .signer
                .get_object(Some(&credentials), key.as_ref())
                .sign(LIFETIME),
            Access::Put(bytes) => {
                let mut put = self.signer.put_object(Some(&credentials), key.as_ref());
                put.headers_mut().insert("content-length", bytes.to_string());
                put.sign(LIFETIME)
            }
        };
        Ok(url.into())
    }

    pub(super) async fn probe(&self) -> io::Result<()> {
        let url = self
            .signer
            .head_bucket(Some(&self.credentials().await?))
            .sign(LIFETIME);
        self.send("HEAD", url.as_str(), &[]).await.map(drop)
    }

    /// Joins the parts inside the bucket; no object byte passes through the relay.
    pub(super) async fn assemble(
        &self,
        upload: UploadId,
        parts: &[(u32, u64)],
        target: &ObjectName,
    ) -> io::Result<()> {
        let key = self.key(target)?;
        let id = self.store.create_multipart(&key).await?;
        let copies = parts
            .iter()
            .zip(1..)
            .map(|(part, number)| self.copy(upload.part(part.0), &key, &id, number));
        let completed = async {
            let tags = stream::iter(copies).buffered(CONCURRENCY).try_collect().await?;
            Ok(self.store.complete_multipart(&key, &id, tags).await.map(drop)?)
        };
        let completed: io::Result<()> = completed.await;
        if completed.is_err() {
            let _ = self.store.abort_multipart(&key, &id).await;
        }
        completed
    }

    /// `UploadPartCopy`.
    async fn copy(&self, source: ObjectName, key: &Location, id: &str, number: u16) -> io::Result<PartId> {
        let credentials = self.credentials().await?;
        let source = self.signer.object_url(self.key(&source)?.as_ref());
        let source = format!(
            "{}/{}",
            self.signer.name(),
            &source.path()[self.signer.base_url().path().len()..]
        );
        let mut copy = self
            .signer
            .upload_part(Some(&credentials), key.as_ref(), number, id);
        copy.headers_mut().insert(COPY_SOURCE, &source);
        let headers = [(COPY_SOURCE, source.as_str()), ("content-length", "0")];
        let body = self.send("PUT", copy.sign(LIFETIME).as_str(), &headers).await?;
        // A copy can fail after status 200; the body then has no tag.
        let tag = body
            .split_once("<ETag>")
            .and_then(|(_, rest)| rest.split_once("</ETag>"));
        let (tag, _) = tag.ok_or_else(|| Error::other("the bucket did not copy a part"))?;
        Ok(PartId {
            content_id: tag.replace("&quot;", "\"").replace("&#34;", "\""),
        })
    }

    /// Sends a presigned request without a body. Errors leave out the URL, which is a credential.
    async fn send(&self, method: &str, url: &str, headers: &[(&'static str, &str)]) -> io::Result<String> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.parse().map_err(Error::other)?;
        *request.uri_mut() = url.parse().map_err(Error::other)?;
        for (name, value) in headers {
            request
                .headers_mut()
                .insert(*name, value.parse().map_err(Error::other)?);
        }
        let unreachable = |_| Error::other("the bucket is unreachable");
        let response = self.http.execute(request).await.map_err(unreachable)?;
        if !response.status().is_success() {
            return Err(Error::other(format!("the bucket answered {}", response.status())));
        }
        let body = response.into_body().bytes().await.map_err(unreachable)?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}
