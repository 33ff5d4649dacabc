//! The running relay, as the operator's routes see it: counters, workspace queries and readiness.
//!
//! Requests about a workspace are posted to its shard's mailbox, and fail if no answer comes in time or the shards have
//! begun to drain. [`Running`] also probes the store and the object store, starts snapshots and collector passes, and
//! reports a failure that only a restart can fix.

use crate::base::database;
use crate::base::folder::probe_folder;
use crate::base::member::Member;
use crate::config::sections::tls::link_hostname;
use crate::config::{Config, Key, Storage};
use crate::protocols::service::Service;
use crate::protocols::weald::ringer::{self, Ringer};
use crate::protocols::weald::workspace::{self, Banner};
use crate::server::snapshot;
use arc_swap::ArcSwap;
use drover_common::folder::Space;
use drover_common::process::threads;
use drover_engine::Directory;
use drover_engine::core::EngineMessage;
use drover_engine::weald::Reply;
use drover_engine::weald::bootstrap::Minted;
use drover_engine::weald::collector::Collected;
use drover_engine::weald::inspect::RealmReport;
use drover_engine::weald::metrics::Metrics as EngineMetrics;
use drover_engine::weald::tenant::{Answered, Limit, Refused, Request, Tenant};
use drover_engine::weald::transfer::is_unfinished;
use drover_storage::embedded::{Embedded, OpenError};
use drover_storage::{RealmId, Store};
use drover_transport::link::Link;
use drover_transport::{CLOSE_REASON_LABELS, IoDriver, Relay, Snapshot};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::oneshot;

/// How long the blob folder may take to answer a probe, and a shard to answer the operator.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The most exports that stream at once. Each has a thread, keeps its own view of the catalog, and takes its share of the
/// time from the clients.
pub(super) const EXPORTS_MAX: usize = 4;
/// How often the store is told that clients are being served. It remembers that for a few seconds.
const CLIENTS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for a garbage collection pass.
const PASS_TIMEOUT: Duration = Duration::from_secs(600);

/// Handles to the shards, the store and the settings.
pub(crate) struct Running {
    /// The settings at the start.
    pub(crate) config: Config,
    current: ArcSwap<Config>,
    /// The build's digest.
    pub(crate) digest: String,
    /// The lock on `operator.key`. It is declared before the store so that it is dropped first: the next relay to open
    /// the store must not find the key still in use.
    pub(crate) operator_key: crate::server::operator_key::Held,
    /// When the relay started.
    pub(crate) started: SystemTime,
    /// The shards. `None` before they start and once they drain.
    relay: RwLock<Option<Relay>>,
    services: OnceLock<Vec<Box<dyn Service>>>,
    /// Weald's media objects. Set before the shards start, if Weald is served.
    pub(crate) media: OnceLock<Arc<crate::protocols::weald::blob::Media>>,
    stopping: AtomicBool,
    /// Set once [`Self::failure`] has found that the store has failed.
    failed: AtomicBool,
    pub(crate) store: Arc<dyn Store>,
    /// The relay's membership in its cluster. `None` on the embedded store.
    pub(crate) member: Option<Member>,
    /// Held while a snapshot of the store is written.
    pub(crate) copying: Arc<tokio::sync::Mutex<()>>,
    /// Has a permit for each export that may stream at once.
    pub(super) exports: Arc<tokio::sync::Semaphore>,
    /// Held while a listing reads workspaces from the store.
    pub(super) listing: Arc<tokio::sync::Mutex<()>>,
    pub(crate) directory: Arc<Directory>,
    /// The requests for the task that removes the workspaces that are being deleted.
    pub(super) deletions: super::deletions::Deletions,
    /// When those removals have ended, which decides whether an erasure pass has covered them.
    pub(super) removals: super::removals::Removals,
    /// Tracks whether clients are active, which decides whether an import may run at full speed.
    traffic: super::traffic::Traffic,
    /// The client of the push gateway. `None` with push off.
    pub(crate) ringer: Option<Arc<Ringer>>,
}

/// The outcome of creating a workspace.
#[derive(Debug)]
pub(crate) enum Mint {
    /// The workspace was created. The banner describes its bootstrap invite, and is to be shown only once.
    Minted(Banner),
    /// The workspace already existed.
    Existed,
}

/// The health of a dependency. The error text contains no path or address.
pub(crate) type Health = Result<(), String>;

/// The counters of the transport and the engines.
pub(crate) struct Counters {
    /// A snapshot of the transport's counters.
    pub(crate) transport: Snapshot,
    /// The engine's counters, one set per shard.
    pub(crate) engines: Vec<Arc<EngineMetrics>>,
}

/// The number of connections closed for a reason in [`CLOSE_REASON_LABELS`].
pub(super) fn closed(transport: &Snapshot, reason: &str) -> u64 {
    let place = CLOSE_REASON_LABELS.iter().position(|label| *label == reason);
    place.map_or(0, |place| transport.closed[place])
}

impl Running {
    /// Whether no client is active, so that an import may run at full speed. Always `false` on a database, where other
    /// nodes may have clients.
    pub(super) fn is_idle(&self) -> bool {
        let now = std::time::Instant::now();
        let Some(counts) = self.with_relay(Relay::metrics) else {
            return false;
        };
        if self.member.is_some() {
            return false;
        }

        let messages = counts.messages_in + counts.messages_out;
        self.traffic.is_idle(now, messages, counts.sockets)
    }

    /// Tells the store whenever messages have moved, for as long as the relay runs. Calls make no requests to the store,
    /// and its background work must spare them too.
    pub(super) async fn report_clients(running: Weak<Self>) {
        let mut last_messages = 0;
        loop {
            tokio::time::sleep(CLIENTS_INTERVAL).await;
            let Some(running) = running.upgrade() else {
                return;
            };
            let counts = running.with_relay(Relay::metrics);
            let messages = counts.map_or(0, |counts| counts.messages_in + counts.messages_out);
            if std::mem::replace(&mut last_messages, messages) != messages {
                running.store.note_clients();
            }
        }
    }

    /// Creates the state before the shards start. `digest` identifies the build. `config` is kept unchanged, and SIGHUP
    /// replaces only the copy in `current`.
    pub(crate) fn new(
        config: Config,
        digest: String,
        operator_key: crate::server::operator_key::Held,
        store: Arc<dyn Store>,
        member: Option<Member>,
        directory: Arc<Directory>,
        ringer: Option<Arc<Ringer>>,
    ) -> Self {
        Self {
            current: ArcSwap::from_pointee(config.clone()),
            config,
            digest,
            operator_key,
            started: SystemTime::now(),
            relay: RwLock::new(None),
            services: OnceLock::new(),
            media: OnceLock::new(),
            stopping: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            store,
            member,
            copying: Arc::default(),
            exports: Arc::new(tokio::sync::Semaphore::new(EXPORTS_MAX)),
            listing: Arc::default(),
            directory,
            deletions: super::deletions::Deletions::default(),
            removals: super::removals::Removals::default(),
            traffic: super::traffic::Traffic::default(),
            ringer,
        }
    }

    /// The settings in effect: those at the start, with what SIGHUP has changed.
    pub(crate) fn current(&self) -> Arc<Config> {
        self.current.load_full()
    }

    pub(crate) fn set_current(&self, config: Arc<Config>) {
        self.current.store(config);
    }

    /// The optional parts of the relay: the protocols other than Weald, Weald's media objects, and the certificate
    /// services. Empty until the shards have started.
    pub(crate) fn services(&self) -> impl Iterator<Item = &dyn Service> {
        self.services.get().into_iter().flatten().map(Box::as_ref)
    }

    /// Stores the started relay, and notifies the services.
    pub(crate) fn set_relay(&self, relay: Relay, services: Vec<Box<dyn Service>>) {
        for service in self.services.get_or_init(|| services) {
            service.started(&relay);
        }
        *self.relay.write().unwrap_or_else(PoisonError::into_inner) = Some(relay);
    }

    /// Marks the relay as stopping, so that its readiness checks fail from now on.
    pub(crate) fn begin_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Removes the `Relay` from this struct and returns it, so that the caller can shut its shards down. Readiness checks
    /// fail from now on.
    pub(crate) fn stop(&self) -> Option<Relay> {
        self.begin_stopping();
        self.relay.write().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn with_relay<R>(&self, f: impl FnOnce(&Relay) -> R) -> Option<R> {
        self.relay
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .map(f)
    }

    /// Whether shutdown has begun.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Describes a failure that only a restart can fix, if there is one.
    pub(crate) fn failure(&self) -> Option<&'static str> {
        if let drover_storage::Health::Failed(_) = self.store.health() {
            self.failed.store(true, Ordering::Release);
            return Some("the store refuses writes until it is reopened");
        }
        threads::death()
    }

    /// Whether there is a [`Self::failure`]. This does not ask the store, whose disk may hang, so it learns of the store's
    /// failure only when that method is next called.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire) || threads::death().is_some()
    }

    /// The shards' I/O driver; `None` during startup and shutdown.
    pub(crate) fn io(&self) -> Option<IoDriver> {
        self.with_relay(|relay| relay.io().clone())
    }

    /// The current counters; `None` during startup and shutdown.
    pub(crate) fn counters(&self) -> Option<Counters> {
        self.with_relay(|relay| Counters {
            transport: relay.metrics(),
            engines: relay.engine_metrics().to_vec(),
        })
    }

    /// Creates a workspace with these limits, unless it exists. `first` is set for the workspace that the relay creates
    /// for itself at its first start.
    ///
    /// # Errors
    /// When the store or the system's randomness fails, or the relay is stopping.
    pub(crate) async fn mint(
        &self,
        realm: &RealmId,
        first: bool,
        limits: &[(Limit, Option<u64>)],
    ) -> anyhow::Result<Mint> {
        let (minted, banner) = self.new_invite(realm, first).await?;
        let minted = minted.with_limits(limits);
        let build_message = |reply| {
            Request::Create(Box::new(minted), reply).into_message(realm.clone(), self.config.shards())
        };

        match self.post(TIMEOUT, build_message).await? {
            Ok(Some(_)) => Ok(Mint::Minted(banner)),
            Ok(None) => Ok(Mint::Existed),
            Err(_) => match self.store.cause() {
                Some(cause) if self.config.store_dir().is_none() => {
                    anyhow::bail!("the store refused the write: {cause}")
                }
                Some(cause) => anyhow::bail!("the store refused the write{} ({cause})", self.room()),
                None => anyhow::bail!("the store refused the write{}", self.room()),
            },
        }
    }

    /// Generates the records of a new workspace with its bootstrap invite, and the banner that shows that invite to the
    /// operator. Nothing is stored yet.
    ///
    /// # Errors
    /// When the system's randomness fails.
    pub(crate) async fn new_invite(&self, realm: &RealmId, first: bool) -> anyhow::Result<(Minted, Banner)> {
        let hostname = link_hostname(&self.config, realm);
        let id = realm.clone();
        let linked = hostname.clone();
        let handoff = self.config.handoff_key().cloned();
        let is_sealed = handoff.is_some();
        let minted = tokio::task::spawn_blocking(move || {
            workspace::mint(&id, workspace::now_ms(), first, &linked, handoff.as_ref())
        });

        let minted = minted.await??;
        let banner = Banner::fresh(&hostname, &minted.banner, is_sealed).with_advice(&self.config, realm);
        Ok((minted, banner))
    }

    /// The free space on the store's disk, as a suffix for an error message. A full disk is the likeliest cause of a
    /// refused write, and is easy to overlook while some space is left.
    fn room(&self) -> String {
        Space::of(&self.store_dir()).map_or_else(String::new, |space| room(space.free_bytes))
    }

    /// The workspace that the relay created for itself at its first start, if there is one.
    pub(crate) fn first(&self) -> Option<RealmId> {
        self.directory.first()
    }

    /// The number of calls in progress.
    pub(crate) fn calls_open(&self) -> usize {
        self.directory.calls().open()
    }

    /// The statistics of a workspace.
    ///
    /// # Errors
    /// When its state can't be read, or the relay is stopping.
    pub(crate) async fn report(&self, realm: &RealmId) -> anyhow::Result<RealmReport> {
        let report = self.ask(realm, Request::Report).await;
        report.map_err(|_| anyhow::anyhow!("its state can't be read"))
    }

    /// The link to the other nodes. `None` for a relay that serves alone.
    pub(crate) fn link(&self) -> Option<&Link> {
        self.member.as_ref()?.link.as_ref()
    }

    /// Whether this relay may delete media objects. It may not if another relay runs on this data folder, since that
    /// relay may keep objects in the same blob folder. A node of a cluster always may: its object store does not depend
    /// on the data folder, and no other node deletes the objects of its workspaces.
    pub(crate) fn may_delete_objects(&self) -> bool {
        !self.operator_key.is_shared || self.link().is_some()
    }

    /// All workspaces, also those of other nodes, ordered by name.
    ///
    /// # Errors
    /// When a shared store does not answer.
    pub(crate) async fn realms(&self) -> anyhow::Result<Vec<RealmId>> {
        let directory = self.directory.clone();
        let store = self.store.clone();
        let read = tokio::task::spawn_blocking(move || {
            if directory.is_shared() {
                directory.read_workspaces(&*store)?;
            }
            Ok(directory.realms())
        });
        read.await?
    }

    /// Whether there is such a workspace.
    ///
    /// # Errors
    /// As [`Running::realms`].
    pub(crate) async fn exists(&self, realm: &RealmId) -> anyhow::Result<bool> {
        let directory = self.directory.clone();
        let store = self.store.clone();
        let realm = realm.clone();
        Ok(tokio::task::spawn_blocking(move || directory.find_workspace(&*store, &realm)).await??)
    }

    /// Whether an import has begun to write this workspace, and has not finished.
    ///
    /// # Errors
    /// As [`Running::realms`].
    pub(crate) async fn is_importing(&self, realm: &RealmId) -> anyhow::Result<bool> {
        let store = self.store.clone();
        let realm = realm.clone();
        Ok(tokio::task::spawn_blocking(move || is_unfinished(&*store, &realm)).await??)
    }

    /// Makes a request about a workspace that this node serves.
    ///
    /// # Errors
    /// See [`Refused`].
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        realm: &RealmId,
        request: impl FnOnce(Answered<T>) -> Request,
    ) -> Result<T, Refused> {
        let build_message = |reply| request(reply).into_message(realm.clone(), self.config.shards());
        self.post(TIMEOUT, build_message)
            .await
            .unwrap_or(Err(Refused::Unavailable))
    }

    /// The state, limits and usage of a workspace that this node serves.
    ///
    /// # Errors
    /// See [`Refused`].
    pub(crate) async fn show(&self, realm: &RealmId) -> Result<Tenant, Refused> {
        let began = Instant::now();
        match self.ask(realm, Request::Show).await {
            // The last step of a deletion fails the requests that are reading the workspace just then. A second request
            // learns that it is gone. After a timeout, a second one would only double the wait.
            Err(Refused::Unavailable) if began.elapsed() < TIMEOUT => self.ask(realm, Request::Show).await,
            shown => shown,
        }
    }

    /// Sends a message to a shard, and waits up to `timeout` for the reply. The closure `build_message` is given the reply
    /// callback, and returns the shard's index and the message.
    pub(super) async fn post<T: Send + 'static>(
        &self,
        timeout: Duration,
        build_message: impl FnOnce(Reply<T>) -> (usize, EngineMessage),
    ) -> anyhow::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let (shard, build_message) = build_message(Box::new(move |answer| drop(sender.send(answer))));
        if self
            .with_relay(|relay| relay.post(shard, build_message))
            .is_none()
        {
            anyhow::bail!("the relay is not serving");
        }
        Ok(tokio::time::timeout(timeout, receiver).await??)
    }

    /// Copies the store into a folder, while it is in use. One at a time: `None` if another copy is being made.
    ///
    /// # Errors
    /// As [`snapshot::copy`].
    pub(crate) async fn snapshot(&self, folder: PathBuf) -> anyhow::Result<Option<Result<Value, OpenError>>> {
        let Ok(permit) = self.copying.clone().try_lock_owned() else {
            return Ok(None);
        };
        self.save_totals().await;

        let store = self.store.clone();
        // The copy runs to completion even if the operator's request is cancelled.
        let copied = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            snapshot::copy(&*store, &folder)
        });
        Ok(Some(copied.await?))
    }

    /// Runs one garbage collection pass now. With `listing`, the pass also lists the object store to find leftovers.
    ///
    /// # Errors
    /// When the relay is stopping, or the pass does not end within `PASS_TIMEOUT`.
    pub(crate) async fn collect(&self, listing: bool) -> anyhow::Result<Collected> {
        self.post(PASS_TIMEOUT, |reply| EngineMessage::collect(listing, reply))
            .await
    }

    /// Tells a workspace's shard that some of its wakes (push notifications) were lost, or that the push gateway does
    /// not know one of its devices' handles.
    pub(crate) fn pass_on(&self, notice: ringer::Notice) {
        let (shard, message) = notice.into_message(self.config.shards());
        self.with_relay(|relay| relay.post(shard, message));
    }

    /// The frozen groups, each as the first twelve hex digits of its id. A group is frozen when its clients have sent
    /// conflicting control records for the retention of its media objects.
    ///
    /// If `may_read` is set, the frozen groups of workspaces that are not loaded are read from the store, once. A
    /// workspace that cannot be read is left out, since the database's health check reports that failure.
    ///
    /// A node of a cluster never reads the store for this. It reports only the groups of its own workspaces that it has
    /// served or garbage-collected.
    pub(crate) async fn frozen(&self, may_read: bool) -> Vec<String> {
        if may_read && self.link().is_none() {
            let directory = self.directory.clone();
            let store = self.store.clone();
            let _ = tokio::task::spawn_blocking(move || directory.read_frozen_groups(&*store)).await;
        }
        let groups = self.directory.all_frozen_groups();
        groups.iter().map(|group| workspace::hex(&group.0[..6])).collect()
    }

    /// Whether records can be written and read.
    pub(crate) async fn database(&self) -> Health {
        database::probe(&*self.store).await
    }

    /// Whether the blob folder can be written, or the bucket passes its probe.
    pub(crate) async fn storage(&self) -> Health {
        let Storage::Folder(folder) = self.config.storage() else {
            // A relay that does not serve Weald has no media objects, and does not use the bucket.
            let Some(media) = self.media.get().cloned() else {
                return Ok(());
            };
            // The bucket's client applies its own timeout.
            let probe = tokio::task::spawn_blocking(move || media.objects.probe()).await;
            return probe.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
                format!(
                    "the bucket is unavailable: {}",
                    drover_backends::objects::cause(&error)
                )
            });
        };

        let media = self.media.get().cloned();
        let probe = tokio::task::spawn_blocking(move || {
            // The first probe notices a folder that was moved or replaced, and the second writes a file in it.
            if let Some(media) = media {
                media.objects.probe()?;
            }
            probe_folder(&folder)
        });
        match tokio::time::timeout(TIMEOUT, probe).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(error))) => Err(format!("the blob folder can't be written: {}", error.kind())),
            _ => Err("the blob folder does not answer".to_owned()),
        }
    }

    /// Whether durable writes are accepted, that is, the relay is not in read-only mode.
    pub(crate) fn writes(&self) -> bool {
        self.config.word(Key::WriteMode) == "full"
    }

    /// The folder the store is in. With a database it is the default store's, which is usually missing.
    pub(crate) fn store_dir(&self) -> PathBuf {
        let config = &self.config;
        config.store_dir().unwrap_or_else(|| config.default_store_dir())
    }
}

fn room(free_bytes: u64) -> String {
    let reserve = Embedded::RESERVE_BYTES;
    let verdict = if free_bytes < reserve {
        ", which is too little"
    } else {
        ""
    };
    format!(
        ": {} MiB are free on its disk{verdict}; it always leaves {} MiB free",
        free_bytes >> 20,
        reserve >> 20
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_free_and_the_reserved_space() {
        assert_eq!(
            room(200 << 20),
            ": 200 MiB are free on its disk, which is too little; it always leaves 256 MiB free"
        );
        assert!(!room(256 << 20).contains("too little"));
    }
}
