//! Attaches TrueSeal to the relay process: its ports for receiving, pushing and health checks, and its metrics.

mod disk;
pub(crate) mod key_file;

use crate::base::database;
use crate::base::http::listener;
use crate::base::http::listener::listen_http;
use crate::base::logging::Safe;
use crate::base::member::Member;
use crate::config::{Config, ConfigError, HostPort, Key};
use crate::failure::Failure;
use crate::protocols::service::{Service, Setup, unraised};
use arc_swap::ArcSwapOption;
use axum::Router;
use axum::http::{StatusCode, header};
use drover_common::process::threads;
use drover_common::prometheus::{Page, counter, gauge};
use drover_engine::trueseal::{self, Metrics, StoreLimit, TrueSeal};
use drover_storage::stream::Kind;
use drover_storage::{Store, StoreError, wait};
use drover_transport::{ConnectionLimit, FramedListener, Relay, noise};
use drover_wire::trueseal::accept::Responder;
use drover_wire::trueseal::{Port, assigned};
use rustix::net::{self, AddressFamily, SocketType};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// The number of inboxes, or of one inbox's index entries, that are read per request when the stored blobs are counted
/// at startup.
const PAGE: usize = 4096;
/// A store that takes longer to answer the health check counts as unavailable.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

struct Attached {
    first_seq: u64,
    store_limit: Mutex<Option<StoreLimit>>,
    min_free_bytes: Arc<ArcSwapOption<u64>>,
    /// The metrics of each shard.
    metrics: Arc<[Arc<Metrics>]>,
    /// The connection limits of the receive port and of the push port.
    limits: [Arc<ConnectionLimit>; 2],
    drain: Duration,
    /// Dropping the sender closes the health port.
    health: Mutex<Option<oneshot::Sender<()>>>,
}

/// Checks the key file, if it exists.
pub(crate) fn check_files(config: &Config) -> Result<(), ConfigError> {
    key_file::read(config).map(drop)
}

/// Adds TrueSeal's engine to every shard, and opens its ports for receiving, pushing and health checks.
pub(crate) fn attach(setup: &mut Setup<'_>) -> Result<Box<dyn Service>, Failure> {
    let config = setup.config;
    let keypair = key_file::read_or_create(config)?;
    if let Some(warning) = key_file::overridden(config, &keypair) {
        tracing::warn!("{warning}");
    }

    let store = &**setup.store;
    // The limit tracks the bytes in use, so building it reads every inbox's index.
    let limit = config
        .limit(Key::TrueSealMaxStoreBytes)
        .map(|bytes| store_limit(bytes, store));
    let limit = limit.transpose().map_err(|error| error.explain(store));
    let limit = limit.map_err(|error| Failure::unavailable(format!("cannot read the inboxes: {error}")))?;
    let rules = Arc::new(rules(config, store.first_seq(), limit));
    let metrics: Arc<[Arc<Metrics>]> = (0..rules.shards).map(|_| Arc::default()).collect();
    let of_shard = metrics.clone();
    let shared = rules.clone();
    let min_free_bytes = Arc::new(ArcSwapOption::from_pointee(
        config.limit(Key::TrueSealMinFreeBytes),
    ));
    let disk_budget = disk::budget(config, min_free_bytes.clone())?;
    setup.relay.add_protocol(move |shard| {
        let shard = TrueSeal::new(shard, shared.clone(), of_shard[shard].clone());
        Box::new(match &disk_budget {
            Some(budget) => shard.with_disk_budget(budget.clone()),
            None => shard,
        })
    });

    // The setting counts connections per port, so each port gets the full limit, and the setting's name for its log
    // lines. There is no cap per source address, because docs/reference/trueseal.md promises that clients' addresses
    // are never used for a limit.
    let no_address_cap = None;
    let limits = [Key::TrueSealMaxConnections; 2]
        .map(|key| ConnectionLimit::with_share(config.limit(key), no_address_cap).set_by(key.name()));
    let listener = |port, address: &HostPort, limit: &Arc<_>| FramedListener {
        listen: address.to_string(),
        protocol: trueseal::PROTOCOL,
        limit: Arc::clone(limit),
        handshake_timeout_ms: millis(config, Key::TrueSealHandshakeDeadline),
        framing: noise::framing(Responder {
            port,
            keypair: keypair.clone(),
            allow_unversioned: config.on(Key::TrueSealAllowUnversioned),
        }),
    };
    let [receive_limit, push_limit] = &limits;
    let receive = listen(config.address(Key::TrueSealListenReceive), |address| {
        setup.listen(
            Key::TrueSealListenReceive.name,
            listener(Port::Receive, address, receive_limit),
        )
    })?;
    let push = listen(config.address(Key::TrueSealListenPush), |address| {
        setup.listen(
            Key::TrueSealListenPush.name,
            listener(Port::Push, address, push_limit),
        )
    })?;

    let mut sockets = Vec::new();
    let health = listen(config.address(Key::TrueSealListenHealth), |address| {
        let (more, bound) = listen_http(Key::TrueSealListenHealth, address)?;
        sockets.extend(more);
        Ok(bound)
    })?;
    let (end_health, ended) = oneshot::channel();
    let dev_mode = config.on(Key::TrueSealDev);
    let router = health_router(Arc::downgrade(setup.store), setup.member.cloned(), dev_mode);
    let serve_health = listener::serve(sockets, router, listener::HEADERS, ended);
    tokio::spawn(threads::needed_task("trueseal-health", serve_health));

    if dev_mode {
        tracing::warn!(
            "trueseal: DEV MODE logs key prefixes, sizes and blob ids; never use it in production"
        );
    }
    tracing::info!(
        listen_receive = %Safe(receive),
        listen_push = %Safe(push),
        listen_health = %Safe(health),
        pubkey = %Safe(keypair.public()),
        "trueseal listening"
    );

    Ok(Box::new(Attached {
        first_seq: rules.first_seq,
        store_limit: Mutex::new(rules.store_limit.clone()),
        min_free_bytes,
        metrics,
        limits,
        drain: config.duration(Key::TrueSealShutdownDrain),
        health: Mutex::new(Some(end_health)),
    }))
}

/// Calls `bind` for `address`, and returns the socket address that was bound last. An empty host means all IPv4 and
/// IPv6 addresses that the machine has, which takes two sockets if IPv6 sockets do not accept IPv4.
fn listen(
    address: &HostPort,
    mut bind: impl FnMut(&HostPort) -> Result<SocketAddr, Failure>,
) -> Result<SocketAddr, Failure> {
    if !address.host.is_empty() {
        return bind(address);
    }
    let mut bind = |host: &str, port| {
        bind(&HostPort {
            host: host.to_owned(),
            port,
        })
    };

    let is_ipv6_only = net::socket(AddressFamily::INET6, SocketType::STREAM, None).and_then(|probe| {
        net::bind(&probe, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)))?;
        net::sockopt::ipv6_v6only(&probe)
    });
    match is_ipv6_only {
        Ok(false) => bind("[::]", address.port),
        Ok(true) => bind("0.0.0.0", address.port).and_then(|ipv4| bind("[::]", ipv4.port())),
        Err(_) => bind("0.0.0.0", address.port),
    }
}

fn millis(config: &Config, key: Key) -> u64 {
    config.duration(key).as_millis().max(1) as u64
}

fn rules(config: &Config, first_seq: u64, store_limit: Option<StoreLimit>) -> trueseal::Config {
    trueseal::Config {
        shards: config.shards(),
        first_seq,
        ttl_ms: millis(config, Key::TrueSealTtl),
        reap_interval_ms: millis(config, Key::TrueSealReapInterval),
        envelope_bytes_max: config.number(Key::TrueSealMaxEnvelopeBytes) as usize,
        inbox_blobs_max: config.number(Key::TrueSealMaxInboxBlobs),
        inbox_bytes_max: config.number(Key::TrueSealMaxInboxBytes),
        store_limit,
        push_rate: config.fraction(Key::TrueSealPushRate),
        push_burst: config.number(Key::TrueSealPushBurst),
        receive_sessions_max: config.number(Key::TrueSealMaxReceiveSessions) as usize,
        push_deadline_ms: millis(config, Key::TrueSealPushDeadline),
        receive_idle_ms: millis(config, Key::TrueSealReceiveIdle),
        write_stall_ms: millis(config, Key::TrueSealWriteStall),
        heartbeat_interval_ms: millis(config, Key::TrueSealHeartbeatInterval),
        dev_mode: config.on(Key::TrueSealDev),
    }
}

/// Builds the limit on the total size of all inboxes. It reads every inbox's index, to count the blobs that are already
/// stored against the limit.
fn store_limit(bytes_max: u64, store: &dyn Store) -> Result<StoreLimit, StoreError> {
    let limit = StoreLimit::new(bytes_max);
    let mut after = None;
    loop {
        let inboxes = wait(|done| store.streams(Some(Kind::INBOX), after, PAGE, done))?;
        for inbox in inboxes.iter().filter(|inbox| !inbox.is_empty) {
            let mut next = Some(0);
            while let Some(from) = next {
                let entries = wait(|done| store.index(inbox.stream, from, PAGE, done))?;
                for entry in &entries {
                    limit.restore(entry);
                }
                next = entries.get(PAGE - 1).map(|last| last.seq + 1);
            }
        }

        // Only a full page can be followed by another.
        after = inboxes.get(PAGE - 1).map(|last| last.stream);
        if after.is_none() {
            return Ok(limit);
        }
    }
}

fn health_router(store: Weak<dyn Store>, member: Option<Member>, dev_mode: bool) -> Router {
    let health = move || async move {
        let is_usable = match store.upgrade() {
            Some(store) if threads::death().is_none() && member.as_ref().is_none_or(Member::is_ready) => {
                tokio::time::timeout(HEALTH_TIMEOUT, database::probe(&*store)).await == Ok(Ok(()))
            }
            _ => false,
        };
        let status = if is_usable {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        (
            status,
            [(header::CONTENT_TYPE, "application/json")],
            assigned::health_body(is_usable, dev_mode),
        )
    };
    Router::new().fallback(health)
}

impl Service for Attached {
    fn reconfigure(&self, relay: &Relay, config: &Config) -> Vec<Key> {
        let key = Key::TrueSealMaxConnections;
        let outcome = self
            .limits
            .iter()
            .try_for_each(|limit| relay.set_ceiling(limit, config.limit(key)));
        // These settings keep their old value until a restart, as a connection limit does if it cannot rise that far.
        let mut not_applied = Vec::from_iter(unraised(key, outcome));

        let mut store_limit = self.store_limit.lock().unwrap_or_else(PoisonError::into_inner);
        match (&mut *store_limit, config.limit(Key::TrueSealMaxStoreBytes)) {
            (Some(limit), Some(bytes)) => *limit = limit.resized(bytes),
            (None, None) => {}
            // The blobs that are already stored are counted only at startup, so the limit can be resized, but not
            // turned on or off, while the relay runs.
            _ => {
                tracing::warn!("SIGHUP: setting or removing DROVER_TRUESEAL_MAX_STORE_BYTES needs a restart");
                not_applied.push(Key::TrueSealMaxStoreBytes);
            }
        }

        let rules = Arc::new(rules(config, self.first_seq, store_limit.clone()));
        for shard in 0..rules.shards {
            relay.post(shard, trueseal::reconfigure(rules.clone()));
        }
        self.min_free_bytes
            .store(config.limit(Key::TrueSealMinFreeBytes).map(Arc::new));
        not_applied
    }

    fn metrics(&self, page: &mut Page) {
        let sum = |count: fn(&Metrics) -> u64| self.metrics.iter().map(|shard| count(shard)).sum::<u64>();
        let open: u64 = self.limits.iter().map(|limit| limit.taken()).sum();

        #[rustfmt::skip]
        page.add([
            counter("drover_trueseal_blobs_stored_total", sum(|m| m.stored.get()), "Blobs stored durably."),
            counter("drover_trueseal_blobs_delivered_total", sum(|m| m.delivered.get()), "Deliver frames sent."),
            counter("drover_trueseal_blobs_acknowledged_total", sum(|m| m.acknowledged.get()), "Blobs deleted by their device."),
            counter("drover_trueseal_blobs_expired_total", sum(|m| m.expired.get()), "Blobs deleted at their TTL."),
            counter("drover_trueseal_frames_refused_total", sum(|m| m.refused.get()), "Frames refused."),
            counter("drover_trueseal_store_failures_total", sum(|m| m.store_failures.get()), "Failed store requests."),
            gauge("drover_trueseal_connections", open, "Open connections on both ports."),
        ]);
    }

    fn stopping(&self) -> Option<Duration> {
        if let Ok(mut health) = self.health.lock() {
            *health = None;
        }
        Some(self.drain)
    }
}
