//! Weald's media storage: the configured object store, its HTTP endpoints and its operator routes.
//!
//! The object store is a folder or an S3 bucket. Clients reach it through signed URLs, which lead either to the bucket
//! or, for a folder, to the relay's public listener ([`http`]). The key that signs a folder's URLs is in `blob.key`, or
//! is derived from the cluster's secret. [`Media`] passes the shards' jobs to the object store and posts the results
//! back to them. Commands open the same object store through [`open`].

mod http;
mod moved;
pub(crate) mod orphans;
mod places;
mod reach;
pub(crate) mod removal;
pub(crate) mod routes;

use crate::config::sections::{node, tls};
use crate::config::{Config, Key, Storage};
use crate::failure::Failure;
use crate::protocols::service::{Service, Setup};
use arc_swap::ArcSwapOption;
use drover_backends::objects::{BlobStore, cause};
use drover_common::atomic_file::{self, IfExists};
use drover_common::folder::Space;
use drover_common::prometheus::{Page, gauge};
use drover_engine::Directory;
use drover_engine::core::EngineMessage;
use drover_engine::weald::blob::{Blobs, References};
use drover_engine::weald::metrics::Limit;
use drover_storage::blob::{Job, ObjectName, Output, UrlSigner};
use drover_storage::{RealmId, Store};
use drover_transport::{Relay, TlsSource};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// The name of the file, in the data folder, that holds the key with which blob URLs are signed.
pub(crate) const KEY_FILE: &str = "blob.key";

/// Whether the blob folder is missing although `blob.key` shows that a relay has run on this data directory.
pub(crate) fn is_lost(config: &Config) -> bool {
    matches!(config.storage(), Storage::Folder(folder) if !folder.exists())
        && config.data_dir().join(KEY_FILE).exists()
}

/// The error message for [`lacks_claimed`].
pub(crate) const LACKS_CLAIMED: &str =
    "it lacks objects that workspaces have stored; check WEALD_RELAY_STORAGE_URL and its mount";

/// Samples the objects that workspaces' manifests list as in use, and returns `true` if the object store has none of
/// them. That suggests a wrong location, such as a mount point on which nothing is mounted.
pub(crate) fn lacks_claimed(records: &dyn Store, objects: &BlobStore) -> bool {
    lacks_all(objects, &References(records).some_claimed().unwrap_or_default())
}

/// Whether there are `names`, and the object store has none of them.
pub(crate) fn lacks_all(objects: &BlobStore, names: &[ObjectName]) -> bool {
    !names.is_empty()
        && objects
            .lengths(names)
            .is_ok_and(|lengths| lengths.iter().all(Option::is_none))
}

/// Counts the objects in `names` that the object store lacks. If the store cannot be queried, all of them count as
/// missing. A missing blob folder is not created.
pub(crate) fn count_missing(config: &Config, names: &[ObjectName]) -> usize {
    let exists = !matches!(config.storage(), Storage::Folder(folder) if !folder.exists());
    if exists
        && let Ok(store) = open_with(config, [0; 32])
        && let Ok(lengths) = store.lengths(names)
    {
        names.len() - lengths.iter().flatten().count()
    } else {
        names.len()
    }
}

/// As [`open`], but fails if the blob folder is missing although a relay has run here before. It is for commands that
/// must not mistake a lost folder for an empty one.
pub(crate) fn open_existing(config: &Config) -> Result<BlobStore, Failure> {
    if is_lost(config) {
        let error = io::Error::other("the folder is missing; check WEALD_RELAY_STORAGE_URL and its mount");
        return Err(unavailable(config, &error));
    }
    open(config)
}

/// Opens the configured object store for a command, and checks that it answers.
pub(crate) fn open(config: &Config) -> Result<BlobStore, Failure> {
    config.refuse_former_object_store()?;

    // Commands sign no URLs, so a key of zeros is enough.
    let store = for_command(open_with(config, [0; 32])?);
    store.probe().map_err(|error| unavailable(config, &error))?;
    Ok(store)
}

fn open_with(config: &Config, key: [u8; 32]) -> Result<BlobStore, Failure> {
    match config.storage() {
        Storage::S3 { bucket: name, prefix } => open_bucket(config, &name, &prefix),
        Storage::Folder(folder) => {
            // Only the default folder is created. A folder that the operator has configured must exist already, since
            // its absence may mean that a file system is not mounted.
            if !config.is_stated(Key::StorageUrl) {
                let _relay = crate::base::file_user::for_relay();
                crate::base::folder::make_private(Key::DataDir, &folder)?;
            }
            BlobStore::directory(&folder, UrlSigner::new(key)).map_err(|error| unavailable(config, &error))
        }
    }
}

/// Opens a bucket that holds backups. It may be at another provider than the media.
pub(crate) fn bucket(config: &Config, name: &str, prefix: &str) -> Result<BlobStore, Failure> {
    let bucket = BlobStore::s3(name, prefix, config.backup_bucket_variables()?)
        .map_err(|error| Failure::config(format!("the AWS_* or BACKUP_AWS_* variables: {error}")))?;
    Ok(for_command(bucket))
}

/// A bucket, with the endpoint and credentials of the `AWS_*` variables.
fn open_bucket(config: &Config, name: &str, prefix: &str) -> Result<BlobStore, Failure> {
    let bucket = BlobStore::s3(name, prefix, config.variables())
        .map_err(|error| Failure::config(format!("the AWS_* variables: {error}")))?;
    match config.text(Key::S3PublicEndpoint) {
        Some(endpoint) => bucket
            .with_public_endpoint(endpoint)
            .map_err(|error| Failure::config(format!("DROVER_S3_PUBLIC_ENDPOINT: {error}"))),
        None => Ok(bucket),
    }
}

/// Prepares an object store for use by a command: requests that a bucket throttles or fails are retried for longer, and
/// retries and failures are printed on standard error.
fn for_command(store: BlobStore) -> BlobStore {
    let say = |text: &str| crate::base::logging::complain(format_args!("warning: {text}"));
    store.patient(say).on_failure(say)
}

pub(crate) fn unavailable(config: &Config, error: &io::Error) -> Failure {
    Failure::unavailable(format!("the object store {}: {error}", config.storage())).writing(error)
}

/// The keys for signed blob URLs, of which there is at least one. The first signs new URLs, and all are accepted. A
/// node of a cluster derives one key from each node secret; a single relay uses `blob.key`.
fn url_keys(config: &Config) -> Result<Vec<[u8; 32]>, Failure> {
    let derive = |secret: &String| blake3::derive_key("drover cluster blob URL key v1", secret.as_bytes());
    let derived = Vec::from_iter(node::secrets(config).iter().map(derive));
    if !derived.is_empty() {
        return Ok(derived);
    }

    let key = signing_key(&config.data_dir()).map(|key| vec![key]);
    key.map_err(|error| {
        Failure::unavailable(format!("{KEY_FILE} in DROVER_DATA_DIR: {error}")).writing(&error)
    })
}

/// Reads the key that signs blob URLs from `blob.key`, or creates it. A damaged key is replaced, which does no harm
/// beyond invalidating the URLs that have been issued and have not expired yet.
fn signing_key(data_dir: &Path) -> io::Result<[u8; 32]> {
    let path = data_dir.join(KEY_FILE);
    let if_exists = match std::fs::read(&path).map(<[u8; 32]>::try_from) {
        Ok(Ok(key)) if key != [0; 32] => return Ok(key),
        Ok(_damaged) => IfExists::Replace,
        Err(error) if error.kind() == ErrorKind::NotFound => IfExists::Keep,
        Err(error) => return Err(error),
    };

    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(io::Error::other)?;

    // The file is read again, because another process may have created it first.
    match atomic_file::write(&path, &key, 0o600, if_exists).and_then(|()| std::fs::read(&path)) {
        Ok(saved) => Ok(saved.try_into().unwrap_or(key)),
        Err(error) => {
            tracing::warn!(kind = %error.kind(), "blob.key could not be saved: object URLs end with this process");
            Ok(key)
        }
    }
}

/// The object store of a running relay, with its connection to the shards and its counters.
pub(crate) struct Media {
    pub(crate) objects: Arc<BlobStore>,
    records: Arc<dyn Store>,
    config: Config,
    /// The scheme and host with which the signed URLs of a blob folder begin. `None` for a bucket.
    url_base: Option<String>,
    shards: usize,
    post: OnceLock<Box<dyn Fn(usize, EngineMessage) + Send + Sync>>,
    objects_deleted: AtomicU64,
    uploads_aborted: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    /// The size of the objects without a record that the collector's last listing found.
    unrecorded_bytes: AtomicU64,
    /// The latest measurement of the blob folder's disk. A scrape makes none itself, since a network share can hang.
    disk_space: ArcSwapOption<Space>,
}

/// The media quota of a workspace that has none of its own, in bytes.
pub(crate) fn default_quota(config: &Config) -> Option<u64> {
    config.bytes(Key::MaxStorageGb)
}

impl Media {
    /// Opens the object store, and connects it to the shards. If it is a local folder, its upload and download
    /// endpoints are also added to the public listener. Unless `may_delete` is set, the shards' requests to delete
    /// objects fail.
    pub(crate) fn attach(
        setup: &mut Setup<'_>,
        directory: &Directory,
        may_delete: bool,
    ) -> Result<Arc<Self>, Failure> {
        let config = setup.config;
        let keys = url_keys(config)?;
        // The first key signs new URLs. The others, from a cluster's further secrets, are only accepted.
        let mut objects = open_with(config, keys[0])?.on_failure(|cause| {
            tracing::warn!(cause = %crate::base::logging::Safe(cause), "an object store request failed");
        });
        // Only one process at a time may move or delete an object. In a cluster, each node therefore cleans up only the
        // uploads of the workspaces that it owns, and leaves an upload alone if it cannot find out whose it is. A
        // member has no link if it has no node secret, and is then the only node.
        if let Some(member) = setup.member.filter(|member| member.link.is_some()).cloned() {
            let records = setup.store.clone();
            objects = objects.shared(move |name| {
                let realm = References(&*records).realm_of(name).ok().flatten();
                realm.is_some_and(|realm| member.is_ready() && member.owns(&realm))
            });
        }
        let objects = Arc::new(objects);
        if let Some(warning) = reach::warning(config, objects.url_host()) {
            tracing::warn!("{}", crate::base::logging::Safe(warning));
        }

        let media = Arc::new(Self {
            config: config.clone(),
            url_base: objects.as_directory().map(|_| url_base(setup)),
            objects: objects.clone(),
            records: setup.store.clone(),
            shards: config.shards(),
            post: OnceLock::new(),
            objects_deleted: AtomicU64::new(0),
            uploads_aborted: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            unrecorded_bytes: AtomicU64::new(0),
            disk_space: ArcSwapOption::empty(),
        });
        // A job for which no worker of the object store became free counts as a refusal for its workspace.
        let counter = Arc::downgrade(&media);
        objects.on_no_worker(move |realm| {
            if let Some(media) = counter.upgrade() {
                media.count_refusal(realm, Limit::ObjectJobs);
            }
        });

        if let Some(served) = objects.as_directory() {
            if let Err(error) = served.check_durable() {
                // The error ends with the advice to use a folder on a local disk, which this message continues.
                tracing::error!(storage = %crate::base::logging::Safe(config.storage()),
                    "the blob folder refuses uploads: {error}, or an s3:// bucket, for WEALD_RELAY_STORAGE_URL");
            }
            served.signer().set_base(&url_base(setup));
            let is_read_only = config.word(Key::WriteMode) != "full";
            // The endpoints skip their lookups of workspaces while a database is down. The embedded store answers reads
            // even when it is unhealthy, as on a full disk.
            let is_local = config.store_dir().is_some();
            setup.relay.serve_bulk(Arc::new(http::Endpoints::new(
                Arc::downgrade(&media),
                objects.clone(),
                setup.store.clone(),
                &keys,
                is_read_only,
                is_local,
                directory.calls().clone(),
            )));
        } else {
            let objects = objects.clone();
            tokio::task::spawn_blocking(move || {
                if let Err(error) = objects.probe() {
                    tracing::warn!(error = %crate::base::logging::Safe(cause(&error)),
                        "the S3 storage is unavailable; BLOB requests get retry/backpressure until it answers");
                }
            });
        }

        // Look for a sample of the objects that workspaces use. If all are missing, the location is probably wrong.
        let records = setup.store.clone();
        let sampled = objects.clone();
        let storage = config.storage();
        tokio::task::spawn_blocking(move || {
            if lacks_claimed(&*records, &sampled) {
                tracing::warn!(storage = %crate::base::logging::Safe(storage), "the object store: {LACKS_CLAIMED}");
            }
        });

        directory.attach_blobs(media.clone().for_shards(config, may_delete));
        Ok(media)
    }

    fn for_shards(self: Arc<Self>, config: &Config, may_delete: bool) -> Blobs {
        let media = self.clone();
        let mut blobs = Blobs::new(move |job, completion| {
            let poster = media.clone();
            let tenant = completion.realm().cloned();

            // Deleting is forbidden if another relay may use the same blob folder, as when this relay runs on a copy of
            // that relay's store. The copy knows nothing of the objects that were uploaded or put to use after it was
            // made, and would delete them as garbage.
            if !may_delete && matches!(job, Job::Delete(_) | Job::DeleteIdleParts(_)) {
                poster.post(completion.into_message(Output::Failed));
                return;
            }

            // An upload to a bucket arrives under a temporary key, and is then moved to its final one. A prompt job
            // looks up objects' lengths, waits only briefly for such moves, and tells the shard if one is unfinished.
            // It yields no URL whose host would need changing.
            if completion.is_prompt() {
                media
                    .objects
                    .submit_prompt(tenant, job, move |output, has_unmoved| {
                        let message = if has_unmoved {
                            completion.post_unmoved(output)
                        } else {
                            completion.into_message(output)
                        };
                        poster.post(message);
                    });
                return;
            }

            media.objects.submit_for(tenant, job, move |mut output| {
                if let (Output::Url(url), Some(realm)) = (&mut output, completion.realm()) {
                    poster.use_own_hostname(url, realm);
                }
                poster.post(completion.into_message(output));
            });
        });

        blobs.may_delete = may_delete;
        blobs.limit_bytes = default_quota(config);
        blobs.unclaimed_grace_ms = config
            .number(Key::MediaUnclaimedGraceSeconds)
            .saturating_mul(1000);
        blobs.stray_age_ms = config
            .limit(Key::GcMinObjectAgeSeconds)
            .map(|seconds| seconds.saturating_mul(1000));
        // This runs after each pass of the garbage collector.
        blobs.on_pass = Box::new(move |collected| {
            self.objects_deleted.fetch_add(collected.blobs_deleted, Relaxed);
            self.uploads_aborted
                .fetch_add(collected.multipart_aborted, Relaxed);
            if let Some(bytes) = collected.unrecorded_bytes {
                self.unrecorded_bytes.store(bytes, Relaxed);
            }
            // This cleans up only uploads that have not become objects, and empty directories. It does not go by the
            // store's records, so it needs no `may_delete`.
            self.objects.submit_for(None, Job::ExpireStaged, drop);
        });
        blobs
    }

    /// Rewrites a signed URL of the blob folder to use the workspace's own host name, if it has one. The URL stays
    /// valid, because the signature does not cover the host.
    fn use_own_hostname(&self, url: &mut String, realm: &RealmId) {
        if let Some(path) = self.url_base.as_ref().and_then(|base| url.strip_prefix(base))
            && let Some(hostname) = tls::workspace_hostname(&self.config, realm)
        {
            *url = format!("https://{hostname}{path}");
        }
    }

    /// Returns the number of objects that garbage collection has deleted, and of multipart uploads that it has aborted.
    pub(crate) fn collected(&self) -> (u64, u64) {
        (
            self.objects_deleted.load(Relaxed),
            self.uploads_aborted.load(Relaxed),
        )
    }

    /// Measures the blob folder's disk, and returns how many more bytes of objects fit on it. `None` for a bucket, or if
    /// the file system reports no size. Blocks.
    pub(super) fn measure_disk(&self) -> Option<u64> {
        let folder = self.objects.as_directory()?;
        self.disk_space.store(Space::of(folder.path()).map(Arc::new));
        folder.room_bytes()
    }

    /// Bytes of objects that this node has received, and that it has sent.
    pub(crate) fn moved(&self) -> (u64, u64) {
        (self.bytes_in.load(Relaxed), self.bytes_out.load(Relaxed))
    }

    /// Tells the workspace's shard that a request was refused because of `limit`. The shard counts that in the metrics
    /// and in the workspace's statistics, and logs it.
    fn count_refusal(&self, realm: Option<RealmId>, limit: Limit) {
        self.post(EngineMessage::refused(realm, limit, self.shards));
    }

    fn post(&self, (shard, message): (usize, EngineMessage)) {
        self.post.wait()(shard, message);
    }
}

impl Service for Arc<Media> {
    fn started(&self, relay: &Relay) {
        self.post.get_or_init(|| Box::new(relay.poster()));
    }

    fn metrics(&self, page: &mut Page) {
        #[rustfmt::skip]
        page.add([
            gauge("drover_objects_unrecorded_bytes", self.unrecorded_bytes.load(Relaxed), "Bytes of objects without a record that the collector's last listing found. It is 0 until the first listing after a start, and on the nodes that do not lead the collector."),
        ]);

        if let Some(space) = self.disk_space.load_full() {
            #[rustfmt::skip]
            page.add([
                gauge("drover_objects_disk_free_bytes", space.free_bytes, "Free bytes on the file system of the folder of objects. Absent with a bucket."),
                gauge("drover_objects_disk_size_bytes", space.total_bytes, "Size of the file system of the folder of objects. Absent with a bucket."),
            ]);
        }
    }
}

/// The address with which the URLs of the blob folder's objects begin.
pub(super) fn url_base(setup: &Setup<'_>) -> String {
    let config = setup.config;
    if let Some(url) = config.text(Key::PublicUrl) {
        return url.to_owned();
    }
    if config.is_stated(Key::Hostname) {
        return format!("https://{}", config.hostname());
    }

    let mut address = setup.relay.local_addr();
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }
    let scheme = if setup.tls == TlsSource::Off {
        "http"
    } else {
        "https"
    };
    format!("{scheme}://{address}")
}
