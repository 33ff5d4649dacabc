//! The object store: a directory or an S3-compatible bucket. Its methods block; shards use [`BlobStore::submit`].

pub(crate) mod directory;
pub(crate) mod s3;
pub(crate) mod threads;
pub(crate) mod worker;

pub use directory::{Directory, Upload};
pub use threads::keep_priority;

use crate::permits::Permits;
use bytes::{Buf as _, Bytes};
use drover_common::process::pools::Pools;
use drover_storage::blob::{
    Access, Grant, Job, Object, ObjectName, Output, PART_BYTES, URL_LIFETIME_S, UploadId, UrlSigner,
};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path as Location;
use object_store::{ObjectStore, ObjectStoreExt as _};
use s3::fault::{Fault, to_io_error};
use s3::{Found, METADATA_TIMEOUT};
use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use threads::runtime;

/// Requests that one call keeps in flight.
const CONCURRENCY: usize = 16;
/// After this many failed deletions, a call takes the store to be out of order and skips the remaining objects. The
/// exact number does not matter.
const DELETE_FAILURES_MAX: usize = 16;
/// The smallest part size of a multipart upload by the relay, which holds one part in memory at a time. S3 requires at
/// least 5 MiB.
const WRITE_BYTES: u64 = 8 << 20;
/// The most parts that S3 allows in one upload.
const PARTS_MAX: u64 = 10_000;
/// The size that [`BlobStore::write`] assumes at most for content of unknown length that is not a media object.
const UNKNOWN_BYTES_MAX: u64 = 512 << 30;

/// Receives a message for the operator, which names no object and no credential.
type Reporter = Box<dyn Fn(&str) + Send + Sync>;

enum Backend {
    Directory(Box<Directory>),
    S3(Arc<s3::Bucket>),
}

/// An object store. An error always means that the state of an object is unknown, never that it is absent.
pub struct BlobStore {
    objects: Arc<dyn ObjectStore>,
    backend: Backend,
    workers: Arc<Permits>,
    on_no_worker: OnceLock<worker::NoWorker>,
    on_failure: Reporter,
}

impl BlobStore {
    /// Opens a directory whose objects the relay serves itself, at the URLs of `signer`.
    ///
    /// # Errors
    /// If the directory does not exist.
    pub fn directory(root: &Path, signer: UrlSigner) -> io::Result<Self> {
        let directory = Directory::open(root, signer)?;
        Ok(Self::new(
            directory.objects.clone(),
            Backend::Directory(Box::new(directory)),
        ))
    }

    /// Configures a bucket from the `AWS_*` variables in `environment`. Sends no request.
    ///
    /// # Errors
    /// If the variables are inconsistent or the endpoint is not a URL.
    pub fn s3(
        bucket: &str,
        prefix: &str,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Self> {
        let bucket = s3::Bucket::new(bucket, prefix, environment)?;
        Ok(Self::new(bucket.objects.clone(), Backend::S3(Arc::new(bucket))))
    }

    fn new(objects: Arc<dyn ObjectStore>, backend: Backend) -> Self {
        Self {
            objects,
            backend,
            workers: Permits::fixed(Pools::of_process().object_workers),
            on_no_worker: OnceLock::new(),
            on_failure: Box::new(|cause| tracing::warn!(cause, "an object store request failed")),
        }
    }

    /// Signs a bucket's URLs for `endpoint`, where clients reach it. The relay's own requests are not affected.
    ///
    /// # Errors
    /// If `endpoint` is not a URL.
    pub fn with_public_endpoint(self, endpoint: &str) -> io::Result<Self> {
        if let Some(bucket) = self.as_bucket() {
            bucket.set_public_endpoint(endpoint)?;
        }
        Ok(self)
    }

    /// Makes the store retry for longer, as suits a command-line tool such as a backup. Once a bucket has answered,
    /// each request that it throttles or fails is retried for about 50 s. `on_retry` receives the reason for each
    /// retry.
    #[must_use]
    pub fn patient(self, on_retry: impl Fn(&str) + Send + Sync + 'static) -> Self {
        if let Some(bucket) = self.as_bucket() {
            bucket.enable_long_retries(Box::new(on_retry));
        }
        self
    }

    /// Passes the [`cause`] of each failed [`Job`] to `report` instead of logging it.
    #[must_use]
    pub fn on_failure(mut self, report: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_failure = Box::new(report);
        self
    }

    /// Tells the store that other nodes of a cluster share its bucket. `is_own` says whether this node serves an
    /// object's workspace. [`Job::ExpireStaged`] then skips the uploads for which `is_own` is false, since only one
    /// process at a time may move or delete an object.
    #[must_use]
    pub fn shared(self, is_own: impl Fn(&ObjectName) -> bool + Send + Sync + 'static) -> Self {
        if let Some(bucket) = self.as_bucket() {
            let _ = bucket.is_own.set(Box::new(is_own));
        }
        self
    }

    /// The host that a bucket's URLs lead to.
    pub fn url_host(&self) -> Option<&str> {
        self.as_bucket()?.url_host()
    }

    fn as_bucket(&self) -> Option<&Arc<s3::Bucket>> {
        match &self.backend {
            Backend::Directory(_) => None,
            Backend::S3(bucket) => Some(bucket),
        }
    }

    /// The directory, unless this is a bucket.
    pub fn as_directory(&self) -> Option<&Directory> {
        match &self.backend {
            Backend::Directory(directory) => Some(directory),
            Backend::S3(_) => None,
        }
    }

    /// Checks that the directory or the bucket is there. Without it, every object would look absent.
    ///
    /// # Errors
    /// If it is missing or unreachable.
    pub fn probe(&self) -> io::Result<()> {
        match &self.backend {
            Backend::Directory(directory) => directory.probe(),
            Backend::S3(bucket) => runtime()?.block_on(bucket.probe()),
        }
    }

    /// The length of each object; `None` for one that is known to be absent.
    ///
    /// In a bucket, clients upload to a staging key. Those of `names` that are still there are moved to their final
    /// keys before this call returns, so no upload URL can replace an object whose length has been returned.
    ///
    /// # Errors
    /// If the state of any of the objects is unknown, or an upload cannot be moved.
    pub fn lengths(&self, names: &[ObjectName]) -> io::Result<Vec<Option<u64>>> {
        if let Some(bucket) = self.as_bucket() {
            return runtime()?
                .block_on(async { Found::moved(&bucket.find_all(names.to_vec()).await?).await });
        }

        let head = async |name: &ObjectName| {
            let key = location(name.as_str())?;
            let meta = tokio::time::timeout(METADATA_TIMEOUT, self.objects.head(&key)).await?;
            io::Result::Ok(found(meta)?.map(|meta| meta.size))
        };
        let lengths: Vec<_> =
            runtime()?.block_on(stream::iter(names).map(head).buffered(CONCURRENCY).try_collect())?;

        // A missing directory must be an error, or every object would look absent.
        if lengths.contains(&None) {
            self.probe()?;
        }
        Ok(lengths)
    }

    /// Returns a URL that allows `access` to the object. It is valid for [`URL_LIFETIME_S`], or for less if a bucket's
    /// credentials expire sooner (see [`drover_storage::blob::url_lifetime_s`]). An upload through the URL never
    /// replaces a stored object.
    ///
    /// # Errors
    /// If the bucket's credentials are unavailable.
    pub fn url(&self, name: &ObjectName, access: Access, now_s: u64) -> io::Result<String> {
        match &self.backend {
            Backend::Directory(directory) => Ok(directory.signer().url(&Grant {
                name: name.clone(),
                access,
                expires_s: now_s + URL_LIFETIME_S,
            })),
            Backend::S3(bucket) => runtime()?.block_on(bucket.url(name, access, now_s)),
        }
    }

    /// The objects whose names begin with the components in `prefix`, in no particular order. Files that do not have the
    /// form of an [`ObjectName`] are left out.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn list(&self, prefix: &str) -> io::Result<impl Iterator<Item = io::Result<Object>> + use<>> {
        let prefix = location(prefix)?;
        let listing: Box<dyn Iterator<Item = io::Result<Object>> + Send> = match &self.backend {
            Backend::Directory(directory) => Box::new(directory.list(prefix.as_ref())?),
            Backend::S3(bucket) => Box::new(bucket.list(prefix.as_ref())?),
        };
        Ok(listing)
    }

    /// Deletes objects and reports for each whether it is now known to be gone. Stops trying after several failures.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn delete(&self, names: &[ObjectName]) -> io::Result<Vec<bool>> {
        self.probe()?;

        // A bucket may also hold the object under a staging key, so it has its own way to delete. An object that is not
        // found counts as deleted.
        let remove = async |name: &ObjectName| match self.as_bucket() {
            Some(bucket) => bucket.delete(name).await,
            None => found(self.objects.delete(&location(name.as_str())?).await).map(drop),
        };
        let failures = Cell::new(0);
        let delete = async |name: &ObjectName| {
            if failures.get() >= DELETE_FAILURES_MAX {
                return false;
            }
            let removed = remove(name).await;
            if let Err(error) = &removed {
                self.report(error);
                failures.set(failures.get() + 1);
            }
            removed.is_ok()
        };

        // Parallel deletions in one directory only contend for its lock.
        let concurrency = if self.as_directory().is_some() {
            1
        } else {
            CONCURRENCY
        };
        Ok(runtime()?.block_on(stream::iter(names).map(delete).buffered(concurrency).collect()))
    }

    /// Joins parts, given in order as (number, length), into `target`. Nothing partial becomes visible, and an
    /// object that exists stays as it is.
    ///
    /// # Errors
    /// If a part is missing or the store fails.
    pub fn assemble(&self, upload: UploadId, parts: &[(u32, u64)], target: &ObjectName) -> io::Result<()> {
        match &self.backend {
            Backend::Directory(directory) => directory.assemble(upload, parts, target),
            Backend::S3(bucket) => runtime()?.block_on(bucket.assemble(upload, parts, target)),
        }
    }

    /// Deletes all parts of a multipart upload.
    ///
    /// # Errors
    /// If some may be left.
    pub fn delete_parts(&self, upload: UploadId) -> io::Result<()> {
        if let Some(directory) = self.as_directory() {
            return directory.delete_parts(upload);
        }

        let parts = self.list(&upload.prefix())?.map(|part| Ok(part?.name));
        let are_gone = self.delete(&parts.collect::<io::Result<Vec<_>>>()?)?;
        if are_gone.contains(&false) {
            return Err(io::Error::other("a part could not be deleted"));
        }
        Ok(())
    }

    /// The length and content stored under `key`; `None` if there is none.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn read(&self, key: &str) -> io::Result<Option<(u64, Box<dyn Read>)>> {
        let got = match &self.backend {
            Backend::S3(bucket) => runtime()?.block_on(bucket.read(key))?,
            Backend::Directory(directory) => {
                let got = found(runtime()?.block_on(self.objects.get(&location(key)?)))?;
                // A missing directory must be an error, or every object would look absent.
                if got.is_none() {
                    directory.probe()?;
                }
                got
            }
        };
        let Some(got) = got else { return Ok(None) };

        let content: Box<dyn Read> = match got.payload {
            object_store::GetResultPayload::File(file, _) => Box::new(file),
            object_store::GetResultPayload::Stream(stream) => Box::new(Body::new(stream)),
        };
        Ok(Some((got.meta.size, content)))
    }

    /// Stores `content` under `key`, atomically and durably.
    ///
    /// # Errors
    /// If reading or the store fails.
    pub fn write(&self, key: &str, content: &mut dyn Read) -> io::Result<()> {
        let is_object = ObjectName::parse(key).is_some_and(|name| name.split().is_some());
        // `bytes` only decides the part size of a multipart upload. Passing 0 selects the smallest part size, which is
        // enough for any media object.
        let bytes = if is_object { 0 } else { UNKNOWN_BYTES_MAX };
        self.write_sized(key, content, bytes)
    }

    /// As [`BlobStore::write`], for content of at most `bytes`. That allows smaller parts, and so less memory.
    ///
    /// # Errors
    /// If reading or the store fails.
    pub fn write_sized(&self, key: &str, content: &mut dyn Read, bytes: u64) -> io::Result<()> {
        if let Some(directory) = self.as_directory() {
            directory.check_durable()?;
        }
        write(&*self.objects, &location(key)?, content, bytes)
    }

    fn report(&self, error: &io::Error) {
        (self.on_failure)(&cause(error));
    }
}

/// Describes an error of a [`BlobStore`] for the log: a bucket's error code and what to do, or else only the error's
/// kind. The error's own message is left out, because it may name objects.
pub fn cause(error: &io::Error) -> String {
    Fault::within(error).map_or_else(|| error.kind().to_string(), Fault::to_string)
}

/// Writes `content`, which has at most `bytes`. All parts but the last have the same size, because Cloudflare R2
/// refuses unequal ones.
fn write(objects: &dyn ObjectStore, key: &Location, content: &mut dyn Read, bytes: u64) -> io::Result<()> {
    let runtime = runtime()?;
    let part_bytes = bytes.div_ceil(PARTS_MAX).max(WRITE_BYTES);
    let mut next = || {
        let mut chunk = Vec::with_capacity(part_bytes as usize);
        (&mut *content)
            .take(part_bytes)
            .read_to_end(&mut chunk)
            .map(|_| chunk)
    };

    // Content that is smaller than a part takes a single request.
    let mut chunk = next()?;
    if (chunk.len() as u64) < part_bytes {
        return runtime
            .block_on(objects.put(key, chunk.into()))
            .map(drop)
            .map_err(to_io_error);
    }

    let mut upload = runtime
        .block_on(objects.put_multipart(key))
        .map_err(to_io_error)?;
    let written = (|| {
        while !chunk.is_empty() {
            runtime
                .block_on(upload.put_part(chunk.into()))
                .map_err(to_io_error)?;
            chunk = next()?;
        }
        runtime.block_on(upload.complete()).map(drop).map_err(to_io_error)
    })();
    if written.is_err() {
        let _ = runtime.block_on(upload.abort());
    }
    written
}

/// A response body as a blocking reader.
struct Body {
    /// The unread bytes of the current chunk.
    current: Bytes,
    rest: BoxStream<'static, object_store::Result<Bytes>>,
}

impl Body {
    fn new(chunks: BoxStream<'static, object_store::Result<Bytes>>) -> Self {
        Self {
            current: Bytes::new(),
            rest: chunks,
        }
    }
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = runtime()?.block_on(self.rest.next()) else {
                // A reader may be called again at its end, but a stream that has ended must not be polled again.
                self.rest = stream::empty().boxed();
                return Ok(0);
            };
            self.current = chunk.map_err(to_io_error)?;
        }
        (&mut self.current).reader().read(buffer)
    }
}

fn location(key: &str) -> io::Result<Location> {
    Location::parse(key).map_err(io::Error::other)
}

/// Turns the error "not found" into `None`.
fn found<T>(result: object_store::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(to_io_error(error)),
    }
}
