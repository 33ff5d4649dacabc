//! Media objects: uploads and downloads that report progress and resume after a broken connection.
//!
//! ```no_run
//! # async fn example(mut client: drover_client::Client, group: drover_client::wire::id::GroupId)
//! # -> Result<(), drover_client::Error> {
//! let transfer = drover_client::blob::Transfer::new(group).on_progress(|done, total| println!("{done}/{total}"));
//! let hash = transfer.upload(&mut client, "video.sealed".as_ref()).await?;
//! transfer.download(&mut client, hash, "copy.sealed".as_ref()).await?;
//! # Ok(()) }
//! ```
//!
//! Files travel as they are, so encrypt them first. The relay deletes an object after a day unless a manifest names it
//! ([`crate::weald::retention::publish_manifest`]).

mod http;

use crate::error::Error;
use crate::net::backoff::Backoff;
use crate::net::tls::Tls;
use crate::threads::unless_refused;
use crate::weald::connection::Exchange;
use crate::weald::retention::{ask, response};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::error::Code;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::io::AsyncWriteExt as _;

const UNEXPECTED: Error = Error::Protocol("unexpected BLOB answer");
const NOT_THE_STORE: Error =
    Error::Protocol("the object's URL was answered by a proxy or a portal, not by the store");
/// A download that has the wrong hash is retried if it is no larger than this, because it may be a web page that a
/// proxy sent in place of the object.
const WEB_PAGE_BYTES_MAX: u64 = 1 << 20;
/// The most retries after a failure that is probably permanent.
const DOUBTFUL_RETRIES_MAX: u32 = 3;
/// The `workspace` field of a BLOB request, which the relay ignores.
const IGNORED_WORKSPACE: &[u8] = b"";
/// The entity tag of an uploaded part, which the relay ignores.
const IGNORED_ETAG: &[u8] = b"";

/// A workspace's media usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The total bytes of the objects that a retention manifest has listed as needed.
    pub stored_bytes: u64,
    /// The total bytes of the objects whose upload has been requested, and that no retention manifest has listed yet.
    pub reserved_bytes: u64,
    /// The most bytes that the workspace may store; `None` is unlimited.
    pub limit_bytes: Option<u64>,
}

/// The usage of the workspace that owns `group`. Cancel-safe.
///
/// # Errors
/// [`Error::Refused`]; connection failures.
pub async fn quota(exchange: &mut impl Exchange, group: GroupId) -> Result<Quota, Error> {
    match response(&ask(exchange, &Request::Quota { group }).await?)? {
        Response::Quota {
            stored_bytes,
            reserved_bytes,
            limit_bytes,
        } => Ok(Quota {
            stored_bytes,
            reserved_bytes,
            limit_bytes,
        }),
        _ => Err(UNEXPECTED),
    }
}

/// The first 4096 objects of a group with their lengths, ascending by hash. Cancel-safe.
///
/// # Errors
/// [`Error::Refused`]; connection failures.
pub async fn list(exchange: &mut impl Exchange, group: GroupId) -> Result<Vec<(Hash, u64)>, Error> {
    let request = Request::List {
        workspace: IGNORED_WORKSPACE,
        group,
    };
    let answer = ask(exchange, &request).await?;
    match response(&answer)? {
        Response::Listing(all) => Ok(all
            .iter()
            .filter_map(|(hash, bytes)| Some((Hash::from_slice(hash)?, *bytes)))
            .collect()),
        _ => Err(UNEXPECTED),
    }
}

type ServerText = Arc<Mutex<Option<String>>>;

/// Uploads and downloads objects of one group.
#[derive(Clone)]
pub struct Transfer {
    group: GroupId,
    tls: Option<Tls>,
    retries: u32,
    on_progress: Arc<dyn Fn(u64, u64) + Send + Sync>,
    server_text: ServerText,
}

impl Transfer {
    /// A transfer that trusts the system's root certificates and retries up to 8 times.
    pub fn new(group: GroupId) -> Self {
        Self {
            group,
            tls: None,
            retries: 8,
            on_progress: Arc::new(|_, _| {}),
            server_text: ServerText::default(),
        }
    }

    /// The start of the response body, if the latest HTTP request was refused. Clones of a `Transfer` share this text.
    /// It may come from a proxy, so treat it as untrusted.
    pub fn server_text(&self) -> Option<String> {
        self.server_text
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// How the certificate behind an `https` URL is verified; `None` for the system's roots.
    #[must_use]
    pub fn tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }

    /// Sets how many consecutive failures without progress are retried. The number is capped at 3 for HTTP 400, 411 and
    /// 413. Until the first byte has been transferred, that cap also applies to refused connections and TLS failures.
    #[must_use]
    pub fn retries(mut self, retries: u32) -> Self {
        self.retries = retries;
        self
    }

    /// Calls `callback` with the bytes done and the total as a transfer advances.
    #[must_use]
    pub fn on_progress(mut self, callback: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(callback);
        self
    }

    /// Uploads a file and returns its hash. Continues an interrupted upload of the same content.
    /// Cancel-safe: call it again to finish the transfer.
    ///
    /// # Errors
    /// [`Error::Refused`] for an empty file, one above 2 GiB or a full quota; file errors; the last failure when the retries
    /// are used up.
    pub async fn upload(&self, exchange: &mut impl Exchange, file: &Path) -> Result<Hash, Error> {
        let uploaded = unless_refused(self.upload_file(exchange, file)).await;
        uploaded.map_err(file_error)?
    }

    async fn upload_file(&self, exchange: &mut impl Exchange, file: &Path) -> Result<Hash, Error> {
        let (hash, total) = hash_file(file).await?;
        let mut attempts = Attempts::new(self);

        let mut multipart = MultipartUpload::default();
        while let Err(error) = attempts.upload(exchange, file, hash, total, &mut multipart).await {
            attempts.pause(error).await?;
        }

        (self.on_progress)(total, total);
        Ok(hash)
    }

    /// Downloads an object into `file` and verifies its hash. Returns its length, or `None` if the relay does not have it.
    /// Until then the bytes are in a hidden file beside `file`, from which a later call resumes.
    /// Cancel-safe: call it again to finish the transfer.
    ///
    /// # Errors
    /// [`Error::Protocol`] if the content does not match the hash; otherwise as [`Transfer::upload`].
    pub async fn download(
        &self,
        exchange: &mut impl Exchange,
        hash: Hash,
        file: &Path,
    ) -> Result<Option<u64>, Error> {
        let downloaded = unless_refused(self.download_file(exchange, hash, file)).await;
        downloaded.map_err(file_error)?
    }

    async fn download_file(
        &self,
        exchange: &mut impl Exchange,
        hash: Hash,
        file: &Path,
    ) -> Result<Option<u64>, Error> {
        let name = file.file_name().ok_or(Error::Invalid("not a file name"))?;
        // A partial file is resumed only by a download of the same object to the same destination.
        let id = Hash::of(&[&hash.0, name.as_encoded_bytes()]);
        let partial = file.with_file_name(format!(".{id:?}.partial"));

        let mut attempts = Attempts::new(self);
        // The attempts share one URL, because the relay charges for each that it issues.
        let mut url = None;
        let bytes = loop {
            let error = match attempts.download(exchange, hash, &partial, &mut url).await {
                // The relay does not have the object.
                Ok(false) => return Ok(None),
                Ok(true) => {
                    let (actual, bytes) = hash_file(&partial).await?;
                    if actual == hash {
                        break bytes;
                    }

                    tokio::fs::remove_file(&partial).await.map_err(file_error)?;
                    let error = Error::Protocol("the object does not match its hash");
                    // A small body may be a web page that a proxy sent in place of the object, so a retry can help.
                    if bytes > WEB_PAGE_BYTES_MAX {
                        return Err(error);
                    }
                    error
                }
                Err(error) => error,
            };
            attempts.pause(error).await?;
        };

        tokio::fs::rename(&partial, file).await.map_err(file_error)?;
        Ok(Some(bytes))
    }
}

/// How far a multipart upload has come. It is kept between attempts, so that a retry skips the finished parts.
#[derive(Default)]
struct MultipartUpload {
    session: [u8; 16],
    parts_done: u32,
}

/// A signed URL from which an object can be downloaded.
struct DownloadUrl {
    text: String,
    /// The expiry by the wall clock, which also runs while a device sleeps.
    expires_at: SystemTime,
}

/// One transfer across its retries.
struct Attempts<'a> {
    transfer: &'a Transfer,
    backoff: Backoff,
    /// The number of consecutive failures without progress.
    failures: u32,
    /// The furthest offset that any attempt has reached.
    reached: Arc<AtomicU64>,
    /// The value of `reached` at the last failure.
    reached_before: u64,
}

impl<'a> Attempts<'a> {
    fn new(transfer: &'a Transfer) -> Self {
        Self {
            transfer,
            backoff: Backoff::default(),
            failures: 0,
            reached: Arc::default(),
            reached_before: 0,
        }
    }

    /// A callback that records the offset reached and reports it to the transfer's own callback.
    fn progress(&self, total: u64) -> impl Fn(u64) + Send + Sync + use<> {
        let reached = self.reached.clone();
        let callback = self.transfer.on_progress.clone();
        move |done| {
            reached.fetch_max(done, Relaxed);
            callback(done, total);
        }
    }

    /// Waits before the next attempt, or returns `error` if no further attempt is to be made.
    async fn pause(&mut self, error: Error) -> Result<(), Error> {
        let reached = self.reached.load(Relaxed);
        let has_advanced = self.reached_before < reached;
        self.reached_before = reached;
        if has_advanced {
            self.failures = 0;
            self.backoff.reset();
        }
        self.failures += 1;

        let is_transient = match error {
            // These statuses reject the request's form or size, which a retry does not change. They are still retried
            // three times, because they may have come from a proxy and not from the object store.
            Error::Http(400 | 411 | 413) => self.failures <= DOUBTFUL_RETRIES_MAX,
            // Any other status may be temporary: the URL may have expired, another request may have changed the
            // upload's offset, or a proxy may have answered.
            Error::Http(_) => true,
            // Once bytes have been transferred, TLS is known to work, so the failure may come from a captive portal.
            // Before that, the certificate or the trusted roots are more likely to be wrong.
            Error::Tls(_) => reached > 0 || self.failures <= DOUBTFUL_RETRIES_MAX,
            // If the connection is refused before any byte was transferred, the address is more likely to be wrong than
            // the server to be restarting.
            Error::Io(ref cause) if reached == 0 && cause.kind() == std::io::ErrorKind::ConnectionRefused => {
                self.failures <= DOUBTFUL_RETRIES_MAX
            }
            // Every quota error counts as transient, but full storage stays full until objects are deleted.
            _ => error.is_transient() && error.code() != Some(Code::StorageExhausted),
        };

        if !is_transient || self.failures > self.transfer.retries {
            return Err(error);
        }
        tokio::time::sleep(self.backoff.next(error.retry_after_s())).await;
        Ok(())
    }

    /// Makes one attempt to upload the file, in one request or in parts, as the relay decides.
    async fn upload(
        &self,
        exchange: &mut impl Exchange,
        file: &Path,
        hash: Hash,
        total: u64,
        multipart: &mut MultipartUpload,
    ) -> Result<(), Error> {
        let put = Request::Put {
            workspace: IGNORED_WORKSPACE,
            group: self.transfer.group,
            hash,
            ciphertext_bytes: total,
        };

        let (session, size) = match response(&ask(exchange, &put).await?)? {
            Response::Exists => return Ok(()),
            Response::Upload { url, .. } => {
                // A 200 without an entity tag may have come from a proxy and not from the object store. In that case
                // the relay is asked whether the object now exists.
                let whole_file = 0..total;
                let is_confirmed = self.put(url, file, whole_file, total).await?;
                let is_stored =
                    is_confirmed || matches!(response(&ask(exchange, &put).await?)?, Response::Exists);
                return if is_stored { Ok(()) } else { Err(NOT_THE_STORE) };
            }
            Response::Multipart {
                session,
                part_bytes: size @ 1..,
                ..
            } => (session, size),
            _ => return Err(UNEXPECTED),
        };

        // If the relay has begun a new multipart upload, the parts sent for the old one do not count, so start again
        // from the first part.
        if multipart.session != session {
            *multipart = MultipartUpload {
                session,
                parts_done: 0,
            };
        }

        let session = &session[..];
        while let start = u64::from(multipart.parts_done).saturating_mul(size)
            && start < total
        {
            let part_number = multipart.parts_done + 1;
            let part_bytes = size.min(total - start);
            let request = Request::MultipartPart {
                session,
                part_number,
                part_bytes,
            };
            let answer = ask(exchange, &request).await?;
            let Response::PartUpload { url, .. } = response(&answer)? else {
                return Err(UNEXPECTED);
            };

            // It does not matter here who answered, because the relay checks the parts when it completes the upload.
            self.put(url, file, start..start + part_bytes, total).await?;
            multipart.parts_done = part_number;
        }

        let parts = (1..=multipart.parts_done)
            .map(|number| (number, IGNORED_ETAG))
            .collect();
        match response(&ask(exchange, &Request::MultipartComplete { session, parts }).await?)? {
            Response::Completed => Ok(()),
            _ => Err(UNEXPECTED),
        }
    }

    /// Uploads `range` of the file, skipping the bytes that the server already has. Returns whether the upload is
    /// confirmed. A success without an `ETag` header is not, because a proxy may have sent it and stored nothing.
    async fn put(&self, url: &str, file: &Path, range: Range<u64>, total: u64) -> Result<bool, Error> {
        let target = http::Target::new(url, self.transfer)?;
        let length = range.end - range.start;
        let received = target.received(length).await?;
        if received == length {
            return Ok(true);
        }
        target.put(file, range, received, self.progress(total)).await
    }

    /// Makes one attempt to download the rest of the object into `partial`. Returns whether the object exists.
    ///
    /// `url` is kept between attempts, because the relay charges each download URL that it issues to a daily download
    /// budget.
    async fn download(
        &self,
        exchange: &mut impl Exchange,
        hash: Hash,
        partial: &Path,
        url: &mut Option<DownloadUrl>,
    ) -> Result<bool, Error> {
        let get = Request::Get {
            workspace: IGNORED_WORKSPACE,
            group: self.transfer.group,
            hash,
        };

        url.take_if(|url| SystemTime::now() >= url.expires_at);
        let current = match url {
            Some(url) => url,
            None => match response(&ask(exchange, &get).await?)? {
                Response::Download {
                    url: new,
                    expires_in_s,
                } => {
                    // The cap keeps the addition to `SystemTime` from overflowing.
                    let lifetime = Duration::from_secs(expires_in_s.min(u32::MAX.into()));
                    url.insert(DownloadUrl {
                        text: new.to_owned(),
                        expires_at: SystemTime::now() + lifetime,
                    })
                }
                Response::NotFound => return Ok(false),
                _ => return Err(UNEXPECTED),
            },
        };

        let mut done = tokio::fs::metadata(partial).await.map_or(0, |meta| meta.len());
        let target = http::Target::new(&current.text, self.transfer)?;
        let mut reply = target.get(done).await?;
        match reply.status() {
            200 if reply.cannot_be_object(done) => return Err(target.refusal(reply).await),
            // Status 200 means that the body is the whole object, even if a range was asked for.
            200 => done = 0,
            206 => {}
            // The object has no bytes beyond those in the partial file, so the download is complete. The caller checks
            // the file's hash.
            416 if done > 0 => return Ok(true),
            status => {
                let is_web_page = reply.is_page();
                // This also stores the start of the body, which `server_text` returns below.
                let error = target.refusal(reply).await;

                // Object stores report an expired URL with 400, 401 or 403. The URL is dropped, also after a 404, so
                // that the next attempt asks the relay, which knows whether the object still exists.
                let is_s3_error = self
                    .transfer
                    .server_text()
                    .is_some_and(|text| text.contains("<Error"));
                let may_have_expired = matches!(status, 401 | 403 | 404) || (status == 400 && is_s3_error);
                // A web page comes from a proxy and not from the store, so it says nothing about the URL.
                if may_have_expired && !is_web_page {
                    *url = None;
                }
                return Err(error);
            }
        }

        let file = tokio::fs::File::options()
            .append(true)
            .create(true)
            .open(partial)
            .await;
        let mut file = file.map_err(file_error)?;
        file.set_len(done).await.map_err(file_error)?;

        let progress = self.progress(done.saturating_add(reply.length()));
        while let Some(chunk) = reply.chunk().await? {
            file.write_all(&chunk).await.map_err(file_error)?;
            // Tokio writes in the background. A retry resumes at the file's length, so no write may be pending.
            file.flush().await.map_err(file_error)?;
            done += chunk.len() as u64;
            progress(done);
        }
        file.sync_data().await.map_err(file_error)?;
        Ok(true)
    }
}

/// Returns the hash and the length of a file.
async fn hash_file(file: &Path) -> Result<(Hash, u64), Error> {
    let file = PathBuf::from(file);
    let hashed = tokio::task::spawn_blocking(move || {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(std::fs::File::open(file)?)?;
        Ok((Hash(hasher.finalize().into()), hasher.count()))
    });
    hashed
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(file_error)
}

fn file_error(error: io::Error) -> Error {
    Error::File(Arc::new(error))
}
