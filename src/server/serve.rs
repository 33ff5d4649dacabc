//! Startup and shutdown (docs/operating/install.md). The store opens before any port is bound, and the first invite's
//! one-time code is printed only when serving is about to begin. On a signal, readiness fails first, then other nodes
//! take over this node's slots, then the shards drain.
//!
//! A second signal exits at once, with 0. If a needed thread, the store or the private listener fails, the relay shuts
//! down under a deadline and exits with 69, for its supervisor to restart it. After a failure of a thread or the store it
//! hands no slots over. A protocol other than Weald can also run *alone*, without Weald's listener and workspace. This
//! file also converts the settings into the options of the transport and the engine.

mod first_invite;
mod id_files;
mod last_resort;
mod reload;
mod settings;

use crate::base::folder::{is_full, make_private, probe_folder};
use crate::base::http::listener::{self, listen_http};
use crate::base::limits;
use crate::base::logging::{self, Safe};
use crate::base::member::Member;
use crate::base::store_id::StoreId;
use crate::config::sections::connections;
use crate::config::{Config, HostPort, Key, Role, Storage};
use crate::failure::Failure;
use crate::os::owner::owner_hint;
use crate::os::purge;
use crate::os::runtime::runtime;
use crate::os::signals::Signals;
use crate::protocols::service::{Service, Setup, bind_failure, listen_failure};
use crate::protocols::weald::gap;
use crate::protocols::weald::handoff::HandoffPage;
use crate::protocols::weald::ringer::{Posting, Ringer};
use crate::server::digest::build_digest;
use crate::server::opening::{self, Intent, Place, store_failure};
use crate::server::running::Running;
use crate::server::tenants::Upkeep;
use crate::server::{node, operator_key, preflight, private, services, systemd, tls};
use drover_common::process::pools::Pools;
use drover_common::process::{resources, threads};
use drover_engine::Directory;
use drover_storage::embedded::Embedded;
use drover_storage::{Health, Store, StoreError};
use drover_transport::{Bound, Io, PublicListener, PublicPages, Relay, RelayOptions};
use first_invite::{first_workspace, invite_once_possible};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// How long the shards may take to drain, unless a served protocol has a setting for that. Shorter than the 10 s that
/// container runtimes allow by default.
const DRAIN: Duration = Duration::from_secs(5);
/// How long after the start of the drain the last push notifications may be sent. The whole shutdown still fits into
/// the 10 s that container runtimes allow by default.
const LAST_WAKES_TIMEOUT: Duration = Duration::from_secs(7);
/// The time allowed for each of the last three steps of a shutdown. First, the remaining push notifications get at least
/// this long, even if the shards were slow to drain. Then the `Upkeep` task gets this long to end. Finally, the private
/// listener's requests and other users of the store get this long.
const FINAL_STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its workspaces' usage totals to be saved before it hands its slots to other
/// nodes.
const LAST_SAVE: Duration = Duration::from_secs(1);
/// How often a stopped relay checks whether all other threads and tasks have dropped their references to the store.
const RELEASE_CHECK: Duration = Duration::from_millis(2);
/// How often a stopping relay checks whether its services have sent their last requests.
const BUSY_CHECK: Duration = Duration::from_millis(10);
/// The interval of the liveness check of the threads and the store.
const WATCH: Duration = Duration::from_millis(500);
/// How often the process's CPU quota is read.
const QUOTA_CHECK: Duration = Duration::from_secs(1);
/// The upper bound of a timeout: longer than any process runs, and short enough to be added to an `Instant`.
const FOREVER_MS: u64 = 1 << 48;

/// Serves until a signal or a failure.
///
/// # Errors
/// Fails with exit code 69 or 78 if the relay cannot start, and with 69 if a listener, a thread or the store dies.
pub(crate) fn serve(config: Config, out: &mut dyn Write) -> Result<(), Failure> {
    run(config, None, out)
}

/// As [`serve`], but serves only the protocol that the setting `switch` turns on. Weald gets no listener, no workspace
/// is created, and no invite is printed.
pub(crate) fn alone(config: Config, switch: Key) -> Result<(), Failure> {
    run(config, Some(switch), &mut io::sink())
}

fn run(config: Config, alone: Option<Key>, out: &mut dyn Write) -> Result<(), Failure> {
    let served = start_and_serve(config, alone, out);
    // A thread that dies during the start can make a later step fail, whose error would hide the cause.
    match threads::death() {
        Some(death) => Err(last_resort::failure(death)),
        None => served,
    }
}

fn start_and_serve(mut config: Config, alone: Option<Key>, out: &mut dyn Write) -> Result<(), Failure> {
    let sockets = systemd::Sockets::take()?;
    if alone.is_none() {
        sockets.supply_address(&mut config);
    }

    threads::watch(last_resort::begin);
    logging::install(&config)?;
    limits::raise_open_files(&config, alone)?;
    Pools::set_shards(config.shards());
    let has_purge_thread = Pools::of_process().has_purge_thread;
    if !has_purge_thread {
        purge::end_thread();
    }
    limits::avoid_huge_pages();
    crate::os::syscall_filter::report();
    let role = if alone.is_none() {
        Role::WealdRelay
    } else {
        Role::Other
    };
    preflight::before_start(&config, role)?;

    let runtime = runtime()?;
    let served = runtime.block_on(async {
        let mut signals = Signals::new()?;
        let mut server = Server::start_on(sockets, config, alone, out).await?;
        systemd::ready();
        let running = server.running.clone();
        let how = tokio::select! {
            how = signals.next() => how,
            // This future prints the first invite as soon as it can be created, and never completes.
            never = invite_once_possible(&running, out), if alone.is_none() => never,
            never = purge::for_ever(), if !has_purge_thread => never,
            never = follow_cpu_quota() => never,
            error = server.failure() => {
                last_resort::begin(&error);
                // Stop in order, so that clients are told to reconnect. The supervisor restarts us after the exit.
                server.stop().await;
                return Err(last_resort::failure(&error));
            }
        };

        // This clone refers to the store, and would keep `stop` from closing it.
        drop(running);
        tracing::info!("shutting down on {how}");
        tokio::spawn(async move {
            signals.next().await;
            // A second signal exits at once. Nothing that was acknowledged is lost.
            std::process::exit(0);
        });
        server.stop().await;
        tracing::info!("wealdrelay stopped");
        Ok(())
    });
    // Blocking tasks are not awaited, so a readiness check that hangs on the disk cannot keep the process alive.
    runtime.shutdown_background();
    served
}

/// A running relay, with its public listener for clients and its private listener for operators.
pub(crate) struct Server {
    pub(crate) running: Arc<Running>,
    /// The public listener's address.
    #[cfg_attr(not(test), expect(dead_code, reason = "asked for by tests"))]
    pub(crate) public: SocketAddr,
    /// The private listener's address.
    #[cfg_attr(not(test), expect(dead_code, reason = "asked for by tests"))]
    pub(crate) private: SocketAddr,
    /// The task that sends wakes to the push gateway. `None` with push off.
    wake_sender: Option<Posting>,
    sockets: systemd::Sockets,
    upkeep: Upkeep,
    /// The task that serves the private listener.
    private_task: JoinHandle<()>,
    /// Dropping this stops the private listener.
    stop_private: oneshot::Sender<()>,
}

impl Server {
    /// Opens the store, binds the listeners, joins the cluster, creates the first workspace and logs the start, in that
    /// order.
    ///
    /// # Errors
    /// See [`serve`].
    pub(crate) async fn start(
        config: Config,
        alone: Option<Key>,
        out: &mut dyn Write,
    ) -> Result<Self, Failure> {
        Self::start_on(systemd::Sockets::default(), config, alone, out).await
    }

    /// As [`Server::start`], with the sockets that systemd has bound.
    async fn start_on(
        sockets: systemd::Sockets,
        config: Config,
        alone: Option<Key>,
        out: &mut dyn Write,
    ) -> Result<Self, Failure> {
        let (store, member) = open_store(&config, alone)?;

        super::key_log::start(&config)?;
        prepare_blob_folder(&config)?;
        let directory = open_directory(&*store, member.is_some())?;
        if alone.is_none() {
            if member.is_none() || Pools::of_process().node_has_id_files {
                directory.set_id_files(id_files::start(&config, &store, member.as_ref())?);
            } else {
                id_files::discard(&config);
            }
        }
        if config.on(Key::Lab) {
            directory.calls().lift_caps();
            tracing::warn!(
                "DROVER_LAB is on: calls have no caps on participants or media, so any member can overload this relay. Use it for experiments only"
            );
        }
        let handoff = handoff_page(&config, &store, &directory)?;

        let digest = build_digest(config.image_digest());
        let ringer = Ringer::configured(&config)
            .map_err(|error| Failure::config(format!("the requests to WEALD_RELAY_PUSH_URL: {error}")))?;
        let mut options = relay_options(&config, &digest, &store, &directory);
        // The handoff page serves first invites, sealed to the operator's key. On the embedded store it answers from
        // memory, so the shards can serve it. On a database it blocks, so it is added as a bulk service below.
        if !directory.is_shared() {
            options.pages = handoff.clone().map(|page| page as Arc<dyn PublicPages>);
        }
        options.wakes = ringer.as_ref().map(Ringer::sink);
        let source = tls::source(&config)?;
        options.tls = source.clone();

        // The key and the token exist before any port is bound. A command that runs as soon as a port is open would
        // otherwise be refused, and conclude that this relay runs on another store.
        let store_id = StoreId::claim(&config);
        let key = hold_operator_key(&config)?;
        let mut bound = Bound::new(options).map_err(bind_failure)?;
        bound.inherit(sockets.0.clone().unwrap_or_default());

        if alone.is_none() {
            let public = PublicListener::new(sockets.address(config.address(Key::Listen)));
            if let Err(error) = bound.listen(public) {
                // If an unused socket from systemd occupies the port, report that as the cause.
                sockets.check_port(config.address(Key::Listen).port)?;
                return Err(listen_failure(Key::Listen.name, error));
            }
        }
        if let Some(member) = &member {
            node::attach(member, &config, &mut bound)?;
        }
        if let Some(page) = &handoff
            && directory.is_shared()
        {
            bound.serve_bulk(page.clone());
        }
        *bound.policy() = connections::policy(&config);

        let address = config.address(Key::ObservabilityListen).clone();
        let (listener, private) = match listen_http(Key::ObservabilityListen, &address) {
            // A protocol that runs alone is a drop-in replacement for a server that had no private listener. A busy
            // default port must therefore not stop it, and any free port is used instead.
            Err(_) if alone.is_some() && !config.is_stated(Key::ObservabilityListen) => {
                listen_http(Key::ObservabilityListen, &HostPort { port: 0, ..address })?
            }
            listening => listening?,
        };

        let public = bound.local_addr();
        let running = Arc::new(Running::new(
            config,
            digest,
            key,
            store.clone(),
            member,
            directory,
            ringer.clone(),
        ));

        let setup = Setup {
            config: &running.config,
            relay: &mut bound,
            store: &store,
            member: running.member.as_ref(),
            tls: source,
            alone,
        };
        let mut services = services::attach(&running, setup)?;
        sockets.check_used()?;
        services.push(tls::attach(
            &running.config,
            bound.public_certificates(),
            &running.directory,
        )?);
        let on_hangup = settings::reloader(&running, handoff.as_ref(), alone);
        services.push(reload::start(
            &running.config,
            bound.public_certificates(),
            on_hangup,
        )?);
        tokio::spawn(Running::report_clients(Arc::downgrade(&running)));

        let relay = bound.start();
        running.set_relay(
            relay.map_err(|error| Failure::unavailable(format!("cannot start a shard: {error}")))?,
            services,
        );
        settings::record(&running, &running.config);
        // The ringer is the push gateway's client. Its notices of lost wakes and unknown handles go back to the shards.
        let wake_sender = ringer.map(|ringer| {
            let running = running.clone();
            Posting::start(ringer, move |notice| running.pass_on(notice))
        });
        let wake_sender = wake_sender.transpose().map_err(|error| {
            Failure::unavailable(format!("cannot start the requests to the ringer: {error}"))
        })?;

        if let Some(member) = &running.member {
            node::join(member, running.with_relay(Relay::host).flatten()).await?;
        }
        // The store's identity is a random id that every backup includes. It is written before the first workspace,
        // because it also records whether the store was still empty. If so, a backup without an identity must be from
        // another store. After a failure `Upkeep` tries again, when the store may no longer be empty.
        super::identity::establish(&running).await;
        private::transfer::resume(&running).await;

        if alone.is_some() {
            tracing::info!(observability_listen = %Safe(private), "drover listening");
        } else {
            // Tell the operator if invite links need a proxy or port forwarding to reach the listener.
            gap::log(&running.config);
            first_workspace(&running, out).await;
            announce(&running, public, private);
        }
        logging::flush();

        // The private listener begins to answer only now, so any response from it implies that the "listening" line has
        // been logged.
        let router = private::router(running.clone(), &running.operator_key.key, store_id);
        let (stop_private, ended) = oneshot::channel();
        let read_timeout = listener::HEADERS;
        let private_task = tokio::spawn(listener::serve(listener, router, read_timeout, ended));
        Ok(Self {
            upkeep: Upkeep::start(running.clone()),
            running,
            public,
            private,
            wake_sender,
            sockets,
            private_task,
            stop_private,
        })
    }

    /// Returns only if the private listener, a needed thread or the store fails.
    async fn failure(&mut self) -> String {
        loop {
            tokio::select! {
                ended = &mut self.private_task => return match ended {
                    Ok(()) => "the private listener ended".to_owned(),
                    Err(error) => format!("the private listener: {error}"),
                },
                () = tokio::time::sleep(WATCH) => if let Some(what) = self.running.failure() {
                    return match self.running.store.health() {
                        Health::Failed(cause) => format!("{what}: {cause}"),
                        _ => what.to_owned(),
                    };
                },
            }
        }
    }

    /// Makes the readiness checks fail, and hands the slots to other nodes unless a thread or the store has failed. Then
    /// drains the shards, leaves the cluster, sends the last push notifications, stops the private listener and closes
    /// the store.
    pub(crate) async fn stop(self) {
        self.stop_and_close(FINAL_STEP_TIMEOUT).await;
    }

    /// As [`Server::stop`], but at the end waits up to `close_within` for the tasks that still use the store, so that
    /// the store can be closed.
    pub(crate) async fn stop_and_close(self, close_within: Duration) {
        self.running.begin_stopping();
        // On sockets from systemd, leave new connections to the next process, and let accepted ones be answered.
        self.sockets.leave(&self.running).await;
        // This tells each service that shutdown has begun. A service may answer with its own timeout for the drain.
        let drain_timeout = self.running.services().filter_map(Service::stopping).max();

        let node = self.running.member.as_ref().map(|member| &member.node);
        // Handing the slots to other nodes needs the database and every shard, so it is skipped after a failure.
        if let Some(node) = node
            && self.running.failure().is_none()
        {
            // Save the usage totals now. Unsaved totals would be passed to the slot's next owner, and that node may be
            // stopping too.
            self.running.save_totals_within(LAST_SAVE).await;
            node.drain().await;
        }

        let drain_began = Instant::now();
        if let Some(relay) = self.running.stop() {
            // Draining joins threads, which blocks.
            let _ = tokio::task::spawn_blocking(move || relay.drain(drain_timeout.unwrap_or(DRAIN))).await;
        }
        if let Some(node) = node {
            node.leave().await;
        }

        // The drain and the last push notifications share one timeout, so that the shutdown ends before a container
        // runtime kills the process. The notifications still get a little time after a slow drain.
        let wakes_timeout = LAST_WAKES_TIMEOUT
            .saturating_sub(drain_began.elapsed())
            .max(FINAL_STEP_TIMEOUT);
        let deadline = Instant::now() + wakes_timeout;
        if let Some(wake_sender) = self.wake_sender {
            wake_sender.finish(wakes_timeout).await;
        }
        while self.running.services().any(Service::is_busy) && Instant::now() < deadline {
            tokio::time::sleep(BUSY_CHECK).await;
        }

        self.upkeep.stop(&self.running, FINAL_STEP_TIMEOUT).await;
        drop(self.stop_private);

        let store = self.running.store.clone();
        // A node has left its cluster, and has nothing else to close.
        let must_close = self.running.member.is_none();
        drop(self.running);
        let closed = async {
            if !self.private_task.is_finished() {
                let _ = self.private_task.await;
            }
            if must_close {
                close(store).await;
            }
        };
        // Nothing that was acknowledged is lost if the store is not closed in time.
        let _ = tokio::time::timeout(close_within, closed).await;
    }
}

/// Opens the store for this relay, and warns if that created it. A store that several relays can share comes with this
/// relay's place in their cluster.
fn open_store(config: &Config, alone: Option<Key>) -> Result<(Arc<dyn Store>, Option<Member>), Failure> {
    match opening::locate(config, Intent::Serve)?.place {
        Place::Folder(folder) => {
            let is_new = !Embedded::is_in(folder.path());
            let store = folder.open()?.map_err(store_failure)?;
            if is_new {
                preflight::warn_of_new_store(folder.path());
            }
            Ok((Arc::new(store), None))
        }
        Place::Keyspace(keyspace) => {
            let (store, member) = node::open(config, &keyspace, alone)?;
            Ok((store, Some(member)))
        }
    }
}

/// Keeps the CPU quota up to date, against which the shards measure their load. It never completes.
async fn follow_cpu_quota<T>() -> T {
    loop {
        resources::refresh_cpu_quota();
        tokio::time::sleep(QUOTA_CHECK).await;
    }
}

/// Creates or reads `operator.key`, and locks the file. Warns if another relay runs on the same data folder.
fn hold_operator_key(config: &Config) -> Result<operator_key::Held, Failure> {
    let key = operator_key::hold(&config.data_dir()).map_err(|error| {
        Failure::unavailable(format!("operator.key in DROVER_DATA_DIR: {error}")).writing(&error)
    })?;
    if key.is_shared && !config.is_set(Key::NodeSecret) {
        tracing::warn!(folder = %config.data_dir().display(),
            "another relay is running on this DROVER_DATA_DIR: give each its own. This one deletes no media objects, since they may be the other's");
    }
    Ok(key)
}

/// Waits until this is the last reference to the store, and then drops it, which closes the store. Work on blocking
/// threads, such as the checks that run after a start, cannot be cancelled. If such a thread held the last reference,
/// the store's folder would stay locked after the stop, or the process would exit while the store was still closing.
async fn close(store: Arc<dyn Store>) {
    while Arc::strong_count(&store) > 1 {
        tokio::time::sleep(RELEASE_CHECK).await;
    }
}

fn announce(running: &Running, public: SocketAddr, private: SocketAddr) {
    let config = &running.config;
    tracing::info!(
        listen = %Safe(public),
        observability_listen = %Safe(private),
        storage = %Safe(config.storage()),
        access_set = %Safe(config.word(Key::AccessSet)),
        min_enc = %Safe(config.word(Key::MinEnc)),
        "wealdrelay listening"
    );
}

/// Opens the `Directory`, the index of relay-wide names such as workspace names and group ids. On the embedded store it
/// is loaded whole. On a database (`is_shared`) it is only a cache, so just the list of workspaces is read into it.
fn open_directory(store: &dyn Store, is_shared: bool) -> Result<Arc<Directory>, Failure> {
    let explain = |error: StoreError| format!("the directory: {}", error.explain(store));
    if !is_shared {
        let directory = Directory::load(store).map(Arc::new);
        return directory.map_err(|error| Failure::config(explain(error)));
    }
    let directory = Directory::shared();
    let read = directory.read_workspaces(store);
    read.map_err(|error| Failure::unavailable(explain(error)))?;
    Ok(Arc::new(directory))
}

/// Prepares the blob folder. One that is configured explicitly must exist: otherwise a missing mount would go unnoticed,
/// and blobs would be written to the disk beneath it.
fn prepare_blob_folder(config: &Config) -> Result<(), Failure> {
    let Storage::Folder(folder) = config.storage() else {
        return Ok(());
    };
    if !config.is_stated(Key::StorageUrl) {
        if crate::protocols::weald::blob::is_lost(config) {
            tracing::warn!(folder = %folder.display(),
                "no blob folder found: created a new, empty one. If this relay has stored media, stop it and check WEALD_RELAY_STORAGE_URL and its mount");
        }
        make_private(Key::DataDir, &folder)?;
    }
    let probed = probe_folder(&folder);
    // A full disk still serves downloads, and the readiness check reports it.
    if probed.as_ref().is_err_and(is_full) {
        return Ok(());
    }
    probed.map_err(|error| {
        Failure::unavailable(format!(
            "the blob folder {} can't be written: {error}{}",
            folder.display(),
            owner_hint(&folder, &error)
        ))
        .writing(&error)
    })
}

/// Builds the public page that serves bootstrap invites sealed to the operator's public key (the *handoff key*).
/// Returns `None` if no such key is configured. The page answers only while an operator token is set.
fn handoff_page(
    config: &Config,
    store: &Arc<dyn Store>,
    directory: &Arc<Directory>,
) -> Result<Option<Arc<HandoffPage>>, Failure> {
    let tokens = &config.tokens(Key::OperatorToken);
    let Some(key) = config.handoff_key() else {
        return Ok(None);
    };

    if directory.is_shared() {
        let page = HandoffPage::shared(key.clone(), tokens, directory.clone(), store.clone());
        return Ok(Some(Arc::new(page)));
    }

    let read = directory.load_handoffs(&**store);
    read.map_err(|error| Failure::config(format!("the sealed handoff: {}", error.explain(&**store))))?;
    let store = store.clone();
    let page = HandoffPage::new(key.clone(), tokens, directory.clone(), move || {
        store.health().problem().is_none()
    });
    Ok(Some(Arc::new(page)))
}

fn relay_options(
    config: &Config,
    digest: &str,
    store: &Arc<dyn Store>,
    directory: &Arc<Directory>,
) -> RelayOptions {
    let engine = engine_config(config, digest, store.first_seq());
    let mut options = RelayOptions::new(store.clone(), directory.clone(), engine);
    options.turn_us_max = config.number(Key::TurnUsMax);
    options.io = Io::of_word(config.word(Key::Io)).unwrap_or_default();
    options.copy_below = config.number(Key::CopyBelow) as usize;
    options.max_connections = config.limit(Key::MaxConnections);
    options.trusted_proxy_hops = usize::try_from(config.number(Key::TrustedProxyHops)).unwrap_or(usize::MAX);
    options
}

/// The engine's settings. `first_seq` is the lowest sequence number for a new envelope, which the store dictates.
///
/// Timeouts are capped at `FOREVER_MS`, so that deadlines do not overflow. The window for coalescing wakes needs no
/// cap, since it is added with saturation.
fn engine_config(config: &Config, digest: &str, first_seq: u64) -> drover_engine::Config {
    drover_engine::Config {
        hostname: config.hostname().into(),
        min_enc_mls: config.word(Key::MinEnc) == "mls",
        read_only: config.word(Key::WriteMode) == "read_only",
        access_set: config.word(Key::AccessSet) == "enforce",
        live: config.on(Key::Live),
        max_concurrent_calls: config
            .on(Key::Calls)
            .then(|| usize::try_from(config.number(Key::MaxConcurrentCalls)).unwrap_or(usize::MAX)),
        live_frames_per_minute: u32::try_from(config.number(Key::LiveFramesPerMinute)).unwrap_or(u32::MAX),
        send_frames_per_minute: config.number(Key::SendFramesPerMinute),
        send_bytes_per_minute: config.number(Key::SendBytesPerMinute),
        group_ingress_bytes_per_minute: config.limit(Key::GroupIngressBytesPerMinute),
        workspace_ingress_bytes_per_minute: config.limit(Key::WorkspaceIngressBytesPerMinute),
        group_backlog_bytes: config.limit(Key::GroupBacklogBytes),
        max_log_bytes: config.bytes(Key::MaxLogGb),
        workspace_connections: config.limit(Key::WorkspaceConnections),
        workspace_calls: config.limit(Key::WorkspaceCalls),
        workspace_control_bytes: config.limit(Key::WorkspaceControlBytes),
        all_index_bytes_max: config.all_index_bytes(),
        // Whether frames may be encoded as CBOR maps instead of arrays.
        map_dialect: config.on(Key::MapDialect),
        allow_empty_ct: config.on(Key::AllowEmptyCt),
        handshake_timeout_ms: config.number(Key::HandshakeTimeoutMs).min(FOREVER_MS),
        idle_timeout_ms: config.number(Key::IdleTimeoutMs).min(FOREVER_MS),
        build_digest: digest.into(),
        push: config
            .push_register_url()
            .map(|register_url| drover_engine::weald::config::Push {
                register_url: register_url.into(),
                coalesce_ms: config.number(Key::PushCoalesceMs),
            }),
        janitor_interval_ms: config.number(Key::JanitorIntervalMs).min(FOREVER_MS),
        retention_days: config.limit(Key::RetentionDays),
        first_seq,
        shards: config.shards(),
        index_bytes_max: config.number(Key::IndexBytes) as usize,
        ..drover_engine::Config::default()
    }
}
