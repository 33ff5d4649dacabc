//! The HTTP client below every request to a bucket. It retries, and turns error answers into [`Fault`]s.

use super::fault::{Fault, element};
use crate::objects::Reporter;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

/// The most retries of a request while serving clients. The number is low so that an outage is reported quickly, and
/// the clients retry anyway.
const RETRIES_SHORT: u32 = 2;
/// The most retries of a request in a command-line tool, such as a backup. The pauses between them add up to about
/// 50 s, so the tool outlasts throttling of that length.
const RETRIES_LONG: u32 = 15;
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Longest answer that is not an object. A page of a listing has about 1 MiB at most.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Time limit of a request that moves no object bytes.
pub(in crate::objects) const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The client for requests to a bucket. Clones share their state.
#[derive(Clone)]
pub(super) struct Http(Arc<Shared>);

struct Shared {
    client: HttpClient,
    /// A callback that is told the reason before each retry. Command-line tools set it, through `BlobStore::patient`,
    /// and setting it also raises the number of retries to `RETRIES_LONG`.
    long_retries: OnceLock<Reporter>,
    has_answered: AtomicBool,
    only_creates: AtomicBool,
    skew_s: AtomicI64,
}

impl Http {
    pub(super) fn new(client: HttpClient) -> Self {
        Self(Arc::new(Shared {
            client,
            long_retries: OnceLock::new(),
            has_answered: AtomicBool::new(false),
            only_creates: AtomicBool::new(false),
            skew_s: AtomicI64::new(0),
        }))
    }

    pub(super) fn enable_long_retries(&self, notice: Reporter) {
        let _ = self.0.long_retries.set(notice);
    }

    /// While this is on, uploads carry `If-None-Match: *`, which asks the service not to replace an object. The header
    /// is added here because `object_store` cannot add it to a multipart upload.
    pub(super) fn set_only_creates(&self, is_on: bool) {
        self.0.only_creates.store(is_on, Relaxed);
    }

    /// Returns the callback that announces each retry if `RETRIES_LONG` applies, and `None` if `RETRIES_SHORT` does.
    /// Long retries apply only in a command-line tool, and only once the endpoint has answered some request.
    fn long_retries(&self) -> Option<&Reporter> {
        let notice = self.0.long_retries.get()?;
        // An endpoint that has never answered is more likely wrong than busy, so it gets only the short retries.
        self.0.has_answered.load(Relaxed).then_some(notice)
    }

    /// How far the bucket's clock was ahead of ours in its latest answer.
    pub(super) fn skew_s(&self) -> i64 {
        self.0.skew_s.load(Relaxed)
    }

    /// Runs a request that transfers no object's content, and fails it after `METADATA_TIMEOUT`. There is no limit
    /// while long retries apply, as they do for command-line tools.
    pub(super) async fn timed<T>(
        &self,
        request: impl Future<Output = std::io::Result<T>>,
    ) -> std::io::Result<T> {
        let mut request = std::pin::pin!(request);
        match tokio::time::timeout(METADATA_TIMEOUT, &mut request).await {
            Ok(result) => result,
            Err(_) if self.long_retries().is_some() => request.await,
            Err(_) => Err(Fault::new("the bucket did not answer in time: check AWS_ENDPOINT_URL_S3, the credentials and the network").into()),
        }
    }

    /// Sends a request, and retries it after transient faults. `Ok` holds a success, or a 404 for a missing object.
    /// Every other answer becomes a `Fault`.
    pub(super) async fn send(&self, request: &HttpRequest) -> Result<HttpResponse, Fault> {
        let mut retries = 0;
        loop {
            let fault = match self.attempt(request.clone()).await {
                Err(fault) if fault.is_transient => fault,
                result => return result,
            };

            // Command-line tools retry for longer, and announce each retry through a callback.
            let retries_max = if self.long_retries().is_some() {
                RETRIES_LONG
            } else {
                RETRIES_SHORT
            };
            if retries >= retries_max {
                return Err(fault);
            }

            let pause = PAUSE_MAX.min(PAUSE_FIRST * (1 << retries));
            retries += 1;
            if let Some(notice) = self.long_retries() {
                notice(&format!(
                    "retrying in {pause:?} ({retries} of {RETRIES_LONG}): {}",
                    fault.summary()
                ));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a request once, and turns an error answer into a fault.
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, Fault> {
        let is_listing = request.method() == "GET" && request.uri().query().is_some();
        let is_download = request.method() == "GET" && !is_listing;

        let response = self.0.client.execute(request).await;
        let response = response.map_err(|error| Fault::unanswered(&error))?;
        self.0.has_answered.store(true, Relaxed);

        let (head, body) = response.into_parts();
        let header = |name| head.headers.get(name)?.to_str().ok();
        if let Some(date) = header("date").and_then(|date| httpdate::parse_http_date(date).ok()) {
            let skew_s = match date.duration_since(SystemTime::now()) {
                Ok(ahead) => ahead.as_secs().cast_signed(),
                Err(behind) => -behind.duration().as_secs().cast_signed(),
            };
            self.0.skew_s.store(skew_s, Relaxed);
        }

        // An object's bytes are streamed. Every other answer is read whole, to look for an error in it.
        if is_download && head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, body));
        }
        let text = read(body).await?;
        let is_error = match head.status.as_u16() {
            // A copy, or the completion of a multipart upload, can fail after its status 200 has been sent.
            200..300 => text.contains("<Error>"),
            // A 404 for a missing object is passed on to the caller. It has the code `NoSuchKey`, or none if it answers
            // a HEAD. Any other 404, such as for a missing bucket, is a fault.
            404 => is_listing || element(&text, "Code").is_some_and(|code| code != "NoSuchKey"),
            _ => true,
        };
        if is_error {
            let region = header("x-amz-bucket-region");
            return Err(Fault::answered(
                head.status.as_u16(),
                &text,
                region,
                self.skew_s(),
            ));
        }
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}

/// A whole answer as text.
pub(super) async fn read(body: HttpResponseBody) -> Result<String, Fault> {
    let mut chunks = body.bytes_stream();
    let mut all = Vec::new();
    while let Some(chunk) = chunks.next().await {
        all.extend_from_slice(&chunk.map_err(|error| Fault::unanswered(&error))?);
        if all.len() > ANSWER_BYTES_MAX {
            return Err(Fault::new(
                "the bucket's answer is too long: check AWS_ENDPOINT_URL_S3",
            ));
        }
    }
    Ok(String::from_utf8_lossy(&all).into_owned())
}

/// Gives an upload its `Content-MD5`. A bucket with Object Lock refuses uploads without a checksum, and this is the one
/// that every provider knows. The signature need not cover the header.
async fn add_checksum(request: &mut HttpRequest) -> Result<(), HttpError> {
    let content = request.body().clone().collect().await?.to_bytes();
    let checksum = STANDARD.encode(Md5::digest(&content));
    let value = checksum.parse().expect("Base64 is a valid header value");
    request.headers_mut().insert("content-md5", value);
    Ok(())
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Http")
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == "PUT" && request.body().content_length() > 0 {
            add_checksum(&mut request).await?;
        }

        let is_multipart = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("uploadId="));
        // A multipart upload stores its object only with the POST that completes it.
        let storing_method = if is_multipart { "POST" } else { "PUT" };
        let stores_object = request.method() == storing_method;
        if stores_object && self.0.only_creates.load(Relaxed) {
            // Ask the service not to replace an object. The request is signed already, but the signature need not cover
            // this header.
            let mut conditional = request.clone();
            let any = "*".parse().expect("it is a valid header value");
            conditional.headers_mut().insert("if-none-match", any);
            match self.send(&conditional).await {
                // The service may lack conditional writes, so the request is sent again below without the condition.
                Err(fault) if matches!(fault.status, Some(400 | 501)) => {}
                answer => return Ok(answer?),
            }
        }
        Ok(self.send(&request).await?)
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
