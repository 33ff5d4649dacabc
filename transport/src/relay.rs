//! Starting a relay's shards, and inspecting and stopping them.
//!
//! [`Bound::start`] creates what the shards share and spawns one thread per shard. Each thread sets up its driver and an
//! engine shard with Weald and the added protocols, and runs the loop. The resulting [`Relay`] sums the shards' metrics
//! and posts to their mailboxes. [`Relay::drain`] stops it gracefully; dropping it stops it at once.

use crate::clock;
use crate::config::RelayOptions;
use crate::driver::choice::IoDriver;
use crate::driver::epoll::Epoll;
use crate::driver::{Driver, Waker};
use crate::driver::{tokio_uring::TokioUring, uring::Uring};
use crate::front_end::accept::Shards as _;
use crate::front_end::bound::{Bound, FrontEnds};
use crate::front_end::quic::{PathReport, Posted, Profile, ProfileReport, Quic};
use crate::front_end::tls::Certificates;
use crate::limits::half_open::{self, Clients, HalfOpenLimit};
use crate::limits::outbound::OutboundLimit;
use crate::metrics::causes::CauseLog;
use crate::metrics::connections::{ConnectionPage, ConnectionQuery};
use crate::metrics::{Metrics, Snapshot};
use crate::shard::Shard;
use crate::shard::cluster::{ClusterState, ShardsHost};
use crate::shard::inspect::{Inspection, Rank};
use crate::shard::io::ShardIo;
use crate::shard::mailbox::{Mailbox, ShardEvent};
use crate::shard::offload::Offload;
use crate::shard::shared::Shared;
use crate::shard::sockets::Sockets;
use crate::shard::stop::Stop;
use crate::shard::turn::{self, Turn};
use drover_common::process::threads::{self, Thread};
use drover_common::prometheus::Histogram;
use drover_engine::core::{ConnId, EngineMessage, Protocol, RulesFactory};
use drover_engine::weald::metrics::Metrics as EngineMetrics;
use drover_engine::weald::{Challenges, Weald};
use drover_media::time::MonoTime;
use drover_storage::cluster::Host;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The io_uring driver's socket table cannot grow, so it is sized to let each connection limit be raised later: to
/// twice its value at the start, or to this value if that is more.
const RAISED_CEILING_MIN: u64 = 3000;

/// The inputs from which a shard creates its driver, on its own thread.
enum DriverInputs {
    Epoll(Box<Epoll>),
    Uring {
        listener: Option<TcpListener>,
        eventfd: Arc<std::os::fd::OwnedFd>,
        /// The capacity of the shard's socket table.
        sockets: u32,
    },
    TokioUring {
        listener: Option<TcpListener>,
        notify: Arc<tokio::sync::Notify>,
        /// Whether sockets may migrate to another shard.
        may_move: bool,
    },
}

impl DriverInputs {
    /// Returns the inputs and the waker for one of `shards` shards. `sockets` is the capacity of each shard's socket
    /// table, if the driver has one of fixed size.
    fn new(
        io: &str,
        listener: Option<TcpListener>,
        shards: usize,
        sockets: u32,
    ) -> io::Result<(Self, Waker)> {
        match io {
            "uring" => {
                let (waker, eventfd) = Waker::eventfd()?;
                let inputs = Self::Uring {
                    listener,
                    eventfd,
                    sockets,
                };
                Ok((inputs, waker))
            }
            "tokio-uring" => {
                let (waker, notify) = crate::driver::tokio_uring::waker();
                // This driver keeps a socket off its ring for as long as the socket may migrate to another shard.
                let inputs = Self::TokioUring {
                    listener,
                    notify,
                    may_move: shards > 1,
                };
                Ok((inputs, waker))
            }
            _ => Epoll::new(listener).map(|(epoll, waker)| (Self::Epoll(Box::new(epoll)), waker)),
        }
    }
}

/// A running relay.
pub struct Relay {
    address: SocketAddr,
    io: IoDriver,
    shared: Arc<Shared>,
    /// Whether other nodes use the same store. See [`Bound::share_store`].
    shares_store: bool,
    /// For each connection limit, the highest value that it can be raised to, given the size of the driver's socket
    /// table. `None` if the driver sets no such bound.
    ceilings_max: Option<Vec<u64>>,
    certificates: Option<Arc<Certificates>>,
    stop: Arc<Stop>,
    metrics: Vec<Arc<Metrics>>,
    engine_metrics: Vec<Arc<EngineMetrics>>,
    threads: Vec<JoinHandle<()>>,
    /// The index of QUIC among a shard's multiplexers, and the profile of each QUIC listener. They are used for
    /// reports.
    quic: Option<(u8, Vec<Arc<Profile>>)>,
}

impl Relay {
    /// The address of the public listener.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The I/O driver in use, and why it was chosen.
    pub fn io(&self) -> &IoDriver {
        &self.io
    }

    /// The transport's metrics, summed over all shards.
    pub fn metrics(&self) -> Snapshot {
        let mut snapshot = Snapshot {
            connections: self.shared.connection_limit.taken(),
            tls_reload_failures: self
                .certificates
                .as_ref()
                .map_or(0, |certificates| certificates.failures()),
            ..Snapshot::default()
        };
        for metrics in &self.metrics {
            snapshot.add(metrics);
        }
        snapshot
    }

    /// How long the turns of the shard loops took, in seconds.
    pub fn turn_durations(&self) -> Histogram {
        crate::metrics::TURN_SCALE.sum(self.metrics.iter().map(|metrics| &metrics.turn_us))
    }

    /// For each shard, the seconds that it has spent in turns.
    pub fn busy_seconds(&self) -> Vec<f64> {
        let shards = self.metrics.iter();
        shards
            .map(|metrics| metrics.turn_us.total() as f64 / 1e6)
            .collect()
    }

    /// How long the store took to answer each batch of appends, in seconds.
    pub fn commit_durations(&self) -> Histogram {
        self.shared.commits.read()
    }

    /// Asks every shard for its connections that rank highest in `query`. Each shard calls `reply` once, on its own
    /// thread, unless it has stopped.
    pub fn connections(
        &self,
        query: &ConnectionQuery,
        reply: impl FnOnce(ConnectionPage) + Clone + Send + 'static,
    ) {
        for mailbox in &self.shared.mailboxes {
            let rank = Rank::new(query.clone(), Box::new(reply.clone()));
            mailbox.post(ShardEvent::Inspect(Box::new(Inspection::Rank(rank))));
        }
    }

    /// Closes a connection that [`Relay::connections`] would report for `protocols`. Its client is told to connect
    /// again, as at a shutdown. `reply` is told whether the connection was found, and is not called if the shard has
    /// stopped.
    pub fn close_connection(
        &self,
        shard: usize,
        id: ConnId,
        protocols: Vec<Protocol>,
        reply: impl FnOnce(bool) + Send + 'static,
    ) {
        let Some(mailbox) = self.shared.mailboxes.get(shard) else {
            reply(false);
            return;
        };
        let close = Inspection::Close(id, protocols, Box::new(reply));
        mailbox.post(ShardEvent::Inspect(Box::new(close)));
    }

    /// Changes [`RelayOptions::max_connections`]. A lower limit closes no connection.
    ///
    /// # Errors
    /// If `limit` is above the highest limit that is possible without a restart, returns that highest limit. Only the
    /// io_uring driver has such a bound: twice the limit at the start, and at least 3000.
    pub fn set_max_connections(&self, limit: Option<u64>) -> Result<(), u64> {
        self.set_ceiling(&self.shared.connection_limit, limit)
    }

    /// As [`Self::set_max_connections`], for the limit of a route or a listener.
    ///
    /// # Errors
    /// The highest ceiling that the driver has room for, if this one is above it. Nothing is changed.
    pub fn set_ceiling(&self, limit: &Arc<crate::ConnectionLimit>, ceiling: Option<u64>) -> Result<(), u64> {
        let mut limits = self.shared.limits.iter().zip(self.ceilings_max.iter().flatten());
        match limits.find(|(known, _)| Arc::ptr_eq(known, limit)) {
            Some((_, &most)) if ceiling.is_none_or(|ceiling| ceiling > most) => Err(most),
            _ => {
                limit.set_ceiling(ceiling);
                Ok(())
            }
        }
    }

    /// Changes [`ConnectionPolicy::outbound_bytes_max`](crate::ConnectionPolicy::outbound_bytes_max).
    pub fn set_outbound_bytes_max(&self, bytes_max: usize) {
        self.shared.outbound_limit.set_max(bytes_max);
    }

    /// The statistics of each QUIC listener.
    pub fn quic_profiles(&self) -> Vec<ProfileReport> {
        let profiles = self.quic.iter().flat_map(|(_, profiles)| profiles);
        profiles.map(|profile| profile.report()).collect()
    }

    /// Asks for the state of every QUIC connection. Each shard answers once; then the channel closes.
    pub fn quic_paths(&self) -> mpsc::Receiver<Vec<PathReport>> {
        let (reply, replies) = mpsc::channel();
        for shard in 0..self.shared.mailboxes.len() {
            match self.quic {
                Some((index, _)) => self
                    .shared
                    .post(shard, index, Box::new(Posted::Paths(reply.clone()))),
                None => drop(reply.send(Vec::new())),
            }
        }
        replies
    }

    /// The engine's metrics, by shard.
    pub fn engine_metrics(&self) -> &[Arc<EngineMetrics>] {
        &self.engine_metrics
    }

    /// Posts a message to a shard. A number beyond the last shard is ignored.
    pub fn post(&self, shard: usize, message: EngineMessage) {
        if let Some(mailbox) = self.shared.mailboxes.get(shard) {
            mailbox.post(ShardEvent::Posted(message));
        }
    }

    /// Returns a function with which other threads can call [`Relay::post`]. It does nothing once the relay is gone.
    pub fn poster(&self) -> impl Fn(usize, EngineMessage) + Clone + Send + Sync + use<> {
        let shared = Arc::downgrade(&self.shared);
        move |shard, message| {
            if let Some(shared) = shared.upgrade()
                && let Some(mailbox) = shared.mailboxes.get(shard)
            {
                mailbox.post(ShardEvent::Posted(message));
            }
        }
    }

    /// The handle through which the cluster's membership controls this relay's shards and its links to other nodes.
    /// `None` without [`Bound::share_store`]. Once the relay has stopped, the callbacks given to the handle's `publish`
    /// and `survey` are never called.
    pub fn host(&self) -> Option<Arc<dyn Host>> {
        let host = ShardsHost(Arc::downgrade(&self.shared));
        self.shares_store.then(|| Arc::new(host) as Arc<dyn Host>)
    }

    /// The TCP connections that have been accepted and have not completed their handshake or HTTP request.
    pub fn handshakes(&self) -> u64 {
        self.shared.half_open_limit.taken()
    }

    /// Whether a shard has exited unexpectedly. Its realms are no longer served, so the process should exit.
    pub fn has_failed(&self) -> bool {
        self.stop.has_failed()
    }

    /// Shuts down gracefully: refuses upgrades with 503, finishes requests in flight, notifies clients and closes the
    /// sockets. Returns when all shards have exited, at the latest shortly after `deadline`.
    pub fn drain(mut self, deadline: Duration) {
        self.stop
            .set_deadline(clock::mono(Instant::now()) + deadline.as_millis() as u64);
        self.end(|| ShardEvent::Drain);
    }

    /// Posts `event` to every shard, waits for their threads to exit, and stops the links to other nodes.
    fn end(&mut self, event: fn() -> ShardEvent) {
        for mailbox in &self.shared.mailboxes {
            mailbox.post(event());
        }
        for thread in self.threads.drain(..) {
            // A panic was reported when it happened.
            let _ = thread.join();
        }
        if let Some(peers) = &self.shared.peers {
            peers.stop();
        }
    }

    /// Why connections have ended and requests were refused.
    pub fn causes(&self) -> Arc<CauseLog> {
        self.metrics[0].causes.clone()
    }

    /// The CPU time of the turns that took a millisecond or more, in seconds.
    pub fn long_turn_cpu(&self) -> Histogram {
        crate::metrics::LONG_TURN_SCALE.sum(self.metrics.iter().map(|metrics| &metrics.long_turn_cpu_us))
    }

    /// The MEDIA frames that were held back to share a write.
    pub fn media_held(&self) -> u64 {
        self.metrics.iter().map(|metrics| metrics.media_held.get()).sum()
    }
}

impl Drop for Relay {
    /// Without [`Relay::drain`], the shards exit at once.
    fn drop(&mut self) {
        self.stop.set_deadline(MonoTime::ZERO);
        self.end(|| ShardEvent::CheckStop);
    }
}

impl Bound {
    /// Starts one thread per shard.
    ///
    /// # Errors
    /// If a thread or a shard's driver cannot be created.
    pub fn start(mut self) -> io::Result<Relay> {
        let shards = self.shards();
        let causes = Arc::new(CauseLog::default());
        let metrics = Vec::from_iter((0..shards).map(|_| Arc::new(Metrics::new(causes.clone()))));
        // No more routes can be added, so finish setting up the routes and pages of the public listener.
        self.finish(&metrics);
        let mut by_shard = std::mem::take(self.front_ends());
        let options = &self.options;
        let certificates = self.public_certificates();

        // A limit's ceiling is the most connections that it allows. Both sums of the ceilings are `None` if any limit
        // has none, and the socket table is then sized by the limit on open files.
        let connections_max = self
            .limits
            .iter()
            .try_fold(0, |sum, limit| limit.ceiling()?.checked_add(sum));
        // A driver's socket table cannot grow later, so it is sized for the highest values to which `set_ceiling` may
        // raise the connection limits while the relay runs. Doubling trades the table's size against that headroom.
        let raised = |ceiling: u64| ceiling.saturating_mul(2).max(RAISED_CEILING_MIN);
        let ceilings_max: Option<Vec<u64>> = self
            .limits
            .iter()
            .map(|limit| limit.ceiling().map(raised))
            .collect();
        let raised_connections_max = ceilings_max.iter().flatten().copied().reduce(u64::saturating_add);
        let socket_table_size = half_open::sockets_at_once(raised_connections_max);
        // Only the io_uring driver has a socket table of fixed size, so with the others a limit can be raised freely.
        let ceilings_max = if self.io.name == "uring" {
            ceilings_max
        } else {
            None
        };

        let mut driver_inputs = Vec::new();
        let mut mailboxes = Vec::new();
        for front_ends in &mut by_shard {
            let (inputs, waker) = DriverInputs::new(
                self.io.name,
                front_ends.driver_socket.take(),
                shards,
                socket_table_size,
            )?;
            driver_inputs.push(inputs);
            mailboxes.push(Arc::new(Mailbox::new(waker)));
        }

        let clients = if options.trusted_proxy_hops > 0 {
            Clients::BehindProxy
        } else {
            Clients::Direct
        };
        let sockets_max = half_open::client_sockets_max(self.sockets_max, shards, self.is_shared);
        let shared = Arc::new(Shared {
            mailboxes: mailboxes.into(),
            store: options.store.clone(),
            commits: Arc::default(),
            offload: Offload::start(shards)?,
            half_open_limit: HalfOpenLimit::new(connections_max, clients, sockets_max),
            // The first limit is the relay's own, `RelayOptions::max_connections`.
            connection_limit: self.limits[0].clone(),
            limits: self.limits,
            wakes: options.wakes.clone(),
            outbound_limit: OutboundLimit::new(self.policy.outbound_bytes_max),
            policy: self.policy,
            queue_limit: options.queue_limit(),
            peers: self.peers,
        });
        let auth_challenges = Arc::new(Challenges::new().map_err(io::Error::other)?);
        let stop = Stop::new(driver_inputs.len());
        let mut relay = Relay {
            address: self.address,
            io: self.io,
            shared,
            shares_store: self.is_shared,
            ceilings_max,
            certificates,
            stop,
            metrics,
            engine_metrics: Vec::new(),
            threads: Vec::new(),
            quic: Quic::find(&by_shard[0].multiplexers),
        };

        let (started, start_results) = mpsc::channel();
        for (index, (inputs, front_ends)) in driver_inputs.into_iter().zip(by_shard).enumerate() {
            let metrics = relay.metrics[index].clone();
            let engine_metrics = Arc::new(EngineMetrics::default());
            relay.engine_metrics.push(engine_metrics.clone());
            let thread = ShardThread {
                index,
                options: options.clone(),
                shares_store: self.is_shared,
                shared: relay.shared.clone(),
                front_ends,
                protocols: self.protocols.clone(),
                challenges: auth_challenges.clone(),
                stop: relay.stop.clone(),
                metrics,
                engine_metrics,
                started: started.clone(),
            };
            let thread = Thread::needed(format!("drover-shard-{index}"))
                .dying_at_panic()
                .spawn(move || thread.run(inputs))?;
            relay.threads.push(thread);
        }

        // Drop this sender, so that the loop below ends once every shard has reported and dropped its own.
        drop(started);
        for result in start_results {
            result?;
        }
        if let Some(peers) = &relay.shared.peers {
            peers.start(relay.shared.clone())?;
        }
        Ok(relay)
    }
}

/// The state that moves to a shard's thread.
struct ShardThread {
    index: usize,
    shares_store: bool,
    options: RelayOptions,
    shared: Arc<Shared>,
    front_ends: FrontEnds,
    protocols: Vec<RulesFactory>,
    challenges: Arc<Challenges>,
    stop: Arc<Stop>,
    metrics: Arc<Metrics>,
    engine_metrics: Arc<EngineMetrics>,
    /// Reports once whether the driver could be set up.
    started: mpsc::Sender<io::Result<()>>,
}

impl ShardThread {
    /// Creates the driver, which has to happen on the shard's own thread, and serves with it.
    fn run(self, inputs: DriverInputs) {
        match inputs {
            DriverInputs::Epoll(epoll) => self.serve(Ok(*epoll)),
            DriverInputs::Uring {
                listener,
                eventfd,
                sockets,
            } => self.serve(Uring::new(listener, eventfd, sockets)),
            DriverInputs::TokioUring {
                listener,
                notify,
                may_move,
            } => self.serve(TokioUring::new(listener, notify, may_move)),
        }
    }

    /// Runs the shard's loop until the relay stops.
    fn serve<D: Driver>(self, driver: io::Result<D>) {
        let Self {
            index,
            options,
            mut front_ends,
            ..
        } = self;

        let driver = driver.and_then(|mut driver| {
            turn::watch_front_ends(&mut driver, &mut front_ends)?;
            Ok(driver)
        });
        // Sending may fail: `start` stops listening at the first error of any shard.
        let driver = match driver {
            Ok(driver) => {
                let _ = self.started.send(Ok(()));
                driver
            }
            Err(error) => {
                let _ = self.started.send(Err(error));
                return;
            }
        };
        // `start` waits until every shard has dropped its sender.
        drop(self.started);

        let mut shard = Shard::default();
        let weald = Weald::new(
            index,
            options.engine,
            options.directory,
            self.engine_metrics,
            self.challenges,
        );
        shard.add(Box::new(weald));
        for make_rules in &self.protocols {
            shard.add(make_rules(index));
        }

        let now = clock::now(Instant::now());
        let sockets = Sockets {
            driver,
            multiplexers: front_ends.multiplexers,
        };
        let io = ShardIo::new(sockets, index, options.copy_below, self.metrics, self.shared, now);
        let turn_max = Duration::from_micros(options.turn_us_max);

        let failure = FailureGuard(Some(self.stop.clone()));
        let mut turn = Turn::new(shard, io, front_ends.listeners, self.stop, turn_max);
        turn.cluster = self.shares_store.then(ClusterState::new);
        turn.forwarder = front_ends.forwarder;
        match turn.run() {
            Ok(()) => failure.disarm(),
            Err(error) => {
                tracing::error!(%error, shard = index, "a shard can't go on");
                threads::report_death();
            }
        }
    }
}

/// A guard that reports a shard that exits through an error or a panic.
struct FailureGuard(Option<Arc<Stop>>);

impl FailureGuard {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for FailureGuard {
    fn drop(&mut self) {
        if let Some(stop) = &self.0 {
            stop.fail();
        }
    }
}
