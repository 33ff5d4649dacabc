//! The object store: a directory or an S3-compatible bucket. Its methods block; shards use [`BlobStore::submit`].

mod directory;
mod s3;
mod worker;

pub use directory::{Directory, Upload};

use bytes::{Buf as _, Bytes};
use drover_storage::blob::{
    Access, Grant, Job, Object, ObjectName, Output, PART_BYTES, URL_LIFETIME_S, UploadId, UrlSigner,
};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path as Location;
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

/// Requests that one call keeps in flight.
const CONCURRENCY: usize = 16;
/// Time limit of a request that moves no object bytes.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that [`BlobStore::write`] holds at a time. S3 requires at least 5 MiB per part.
const WRITE_BYTES: u64 = 8 << 20;

/// Drives `object_store`. Starts at first use.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .thread_name("drover-objects")
        .enable_all();
    // The collector deletes on many threads at once, which must not preempt the shards.
    #[cfg(target_os = "linux")]
    builder.on_thread_start(|| _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), 10));
    builder
        .build()
        .expect("the system provides a thread for the object store")
});

enum Backend {
    Directory(Box<Directory>),
    S3(Box<s3::Bucket>),
}

/// An object store. An error always means that the state of an object is unknown, never that it is absent.
pub struct BlobStore {
    objects: Arc<dyn ObjectStore>,
    backend: Backend,
    workers: Semaphore,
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
        Ok(Self::new(bucket.objects(), Backend::S3(Box::new(bucket))))
    }

    fn new(objects: Arc<dyn ObjectStore>, backend: Backend) -> Self {
        Self {
            objects,
            backend,
            workers: Semaphore::new(worker::WORKERS_MAX),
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
            Backend::S3(bucket) => RUNTIME.block_on(timed(bucket.probe())),
        }
    }

    /// The length of each object; `None` for one that is known to be absent.
    ///
    /// # Errors
    /// If any of them is unknown.
    pub fn lengths(&self, names: &[ObjectName]) -> io::Result<Vec<Option<u64>>> {
        let head = async |name: &ObjectName| {
            Ok(found(self.objects.head(&location(name.as_str())?).await)?.map(|meta| meta.size))
        };
        let heads = stream::iter(names).map(|name| timed(head(name)));
        let lengths: Vec<_> = RUNTIME.block_on(heads.buffered(CONCURRENCY).try_collect())?;
        if lengths.contains(&None) {
            self.probe()?;
        }
        Ok(lengths)
    }

    /// A URL that allows `access` for [`URL_LIFETIME_S`].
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
            Backend::S3(bucket) => RUNTIME.block_on(timed(bucket.url(name, access))),
        }
    }

    /// The objects whose names begin with the components in `prefix`, in no particular order. Files that do not have the
    /// form of an [`ObjectName`] are left out.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn list(&self, prefix: &str) -> io::Result<impl Iterator<Item = io::Result<Object>> + use<>> {
        self.probe()?;
        let mut listing = self.objects.list(Some(&location(prefix)?));
        let entries = std::iter::from_fn(move || RUNTIME.block_on(listing.next()));
        Ok(entries.filter_map(|entry| match entry {
            Ok(meta) => Some(Ok(Object {
                name: ObjectName::parse(meta.location.as_ref())?,
                bytes: meta.size,
                modified_ms: u64::try_from(meta.last_modified.timestamp_millis())
                    .ok()
                    .filter(|ms| *ms > 0),
            })),
            Err(error) => Some(Err(error.into())),
        }))
    }

    /// Deletes objects and reports for each whether it is now known to be gone. Stops trying after several failures.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn delete(&self, names: &[ObjectName]) -> io::Result<Vec<bool>> {
        self.probe()?;
        let remove = async |name: &ObjectName| found(self.objects.delete(&location(name.as_str())?).await);
        let failures = Cell::new(0);
        let delete = async |name: &ObjectName| {
            let gone = failures.get() < CONCURRENCY && remove(name).await.is_ok();
            failures.set(failures.get() + usize::from(!gone));
            gone
        };
        // Parallel deletions in one directory only contend for its lock.
        let concurrency = self.as_directory().map_or(CONCURRENCY, |_| 1);
        Ok(RUNTIME.block_on(stream::iter(names).map(delete).buffered(concurrency).collect()))
    }

    /// Joins parts, given in order as (number, length), into `target`. Nothing partial becomes visible. Idempotent.
    ///
    /// # Errors
    /// If a part is missing or the store fails.
    pub fn assemble(&self, upload: UploadId, parts: &[(u32, u64)], target: &ObjectName) -> io::Result<()> {
        match &self.backend {
            Backend::Directory(directory) => directory.assemble(upload, parts, target),
            Backend::S3(bucket) => match parts
                .iter()
                .rev()
                .skip(1)
                .all(|part| part.1 >= s3::PART_BYTES_MIN)
            {
                true => RUNTIME.block_on(bucket.assemble(upload, parts, target)),
                false => self.copy_parts(upload, parts, target),
            },
        }
    }

    /// Joins parts that are too short for the bucket to join them itself.
    fn copy_parts(&self, upload: UploadId, parts: &[(u32, u64)], target: &ObjectName) -> io::Result<()> {
        let names: Vec<_> = parts
            .iter()
            .map(|part| (self.objects.clone(), upload.part(part.0)))
            .collect();
        let bodies = stream::iter(names).then(|(objects, name)| async move {
            objects
                .get(&Location::parse(name.as_str())?)
                .await
                .map(|got| got.into_stream())
        });
        self.write(
            target.as_str(),
            &mut Body(Bytes::new(), bodies.try_flatten().boxed()),
        )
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
        match self
            .delete(&parts.collect::<io::Result<Vec<_>>>()?)?
            .contains(&false)
        {
            true => Err(io::Error::other("a part could not be deleted")),
            false => Ok(()),
        }
    }

    /// The length and content stored under `key`; `None` if there is none.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub fn read(&self, key: &str) -> io::Result<Option<(u64, Box<dyn Read>)>> {
        let Some(got) = found(RUNTIME.block_on(self.objects.get(&location(key)?)))? else {
            return self.probe().map(|()| None);
        };
        let content: Box<dyn Read> = match got.payload {
            object_store::GetResultPayload::File(file, _) => Box::new(file),
            object_store::GetResultPayload::Stream(stream) => Box::new(Body(Bytes::new(), stream)),
        };
        Ok(Some((got.meta.size, content)))
    }

    /// Stores `content` under `key`, atomically and durably.
    ///
    /// # Errors
    /// If reading or the store fails.
    pub fn write(&self, key: &str, content: &mut dyn Read) -> io::Result<()> {
        self.as_directory().map_or(Ok(()), Directory::check_durable)?;
        let key = location(key)?;
        let mut next = |bytes: u64| {
            let mut chunk = Vec::with_capacity(bytes as usize);
            (&mut *content).take(bytes).read_to_end(&mut chunk).map(|_| chunk)
        };
        let mut chunk = next(WRITE_BYTES)?;
        if (chunk.len() as u64) < WRITE_BYTES {
            return Ok(RUNTIME.block_on(self.objects.put(&key, chunk.into())).map(drop)?);
        }
        let mut upload = RUNTIME.block_on(self.objects.put_multipart(&key))?;
        let written = (|| {
            let mut parts = 0;
            while !chunk.is_empty() {
                RUNTIME.block_on(upload.put_part(chunk.into()))?;
                parts += 1;
                // S3 accepts 10 000 parts, so they grow with the object.
                chunk = next(WRITE_BYTES * (1 + parts / 1000))?;
            }
            Ok(RUNTIME.block_on(upload.complete()).map(drop)?)
        })();
        written.inspect_err(|_| drop(RUNTIME.block_on(upload.abort())))
    }
}

/// A response body as a blocking reader: the current chunk and the rest.
struct Body(Bytes, BoxStream<'static, object_store::Result<Bytes>>);

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.0.is_empty() {
            let Some(chunk) = RUNTIME.block_on(self.1.next()) else {
                self.1 = stream::empty().boxed();
                return Ok(0);
            };
            self.0 = chunk?;
        }
        (&mut self.0).reader().read(buffer)
    }
}

fn location(key: &str) -> io::Result<Location> {
    Location::parse(key).map_err(io::Error::other)
}

fn found<T>(result: object_store::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn timed<T>(request: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(METADATA_TIMEOUT, request).await?
}
