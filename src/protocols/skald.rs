//! Attaches Skald to the relay process: its routes, push notifications and metrics. The protocol's logic is in
//! `drover_engine::skald`.

mod gate;
mod push;

use crate::base::random;
use crate::config::sections::skald as settings;
use crate::config::{Config, ConfigError, Key};
use crate::failure::Failure;
use crate::protocols::disks::{self, Held};
use crate::protocols::service::{Service, Setup, unraised};
use drover_common::prometheus::{self, counter, gauge};
use drover_engine::core::Counter;
use drover_engine::skald::{self, Metrics, PROTOCOL, Skald};
use drover_transport::{ConnectionLimit, Page, PublicPages, Relay, Route, WebSocketListener};
use drover_wire::skald::{PATH, pipe};
use push::Pusher;
use std::sync::Arc;

/// Time for TLS and the upgrade request on Skald's own listener.
const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;

struct SkaldService {
    shards: Vec<Arc<Metrics>>,
    pusher: Arc<Pusher>,
    policy: Arc<gate::Policy>,
    limit: Arc<ConnectionLimit>,
}

/// Checks the credentials of the push services.
pub(crate) fn check_files(config: &Config) -> Result<(), ConfigError> {
    push::check_files(config)
}

/// Adds Skald's engine to every shard, and its WebSocket routes to Weald's listener or to a listener of its own.
pub(crate) fn attach(setup: &mut Setup<'_>) -> Result<Box<dyn Service>, Failure> {
    let config = setup.config;
    // `RELAY_DB` is the path of the database of Skald's original relay.
    if config.variable("RELAY_DB").is_some() {
        tracing::warn!(
            "skald: RELAY_DB is ignored; namespaces are kept in the relay's store, and drover import moves them there"
        );
    }

    let pusher = Pusher::new(config)?;
    let shards: Vec<Arc<Metrics>> = (0..config.shards()).map(|_| Arc::default()).collect();
    let metrics = shards.clone();
    let disk_budget = disks::budget_for_queues(config, move || held(&metrics))?;

    let engine = Arc::new(settings::engine_config(config));
    let metrics = shards.clone();
    let sink = pusher.sink();
    setup.relay.add_protocol(move |index| {
        let shard_count = metrics.len();
        let secret_seed = random();
        let skald = Skald::new(
            engine.clone(),
            index,
            shard_count,
            secret_seed,
            sink.clone(),
            metrics[index].clone(),
        );
        Box::new(skald.with_disk_budget(disk_budget.clone()))
    });

    let listen = settings::listen_address(config)?;
    // The policy admits connections by their source address and their use of TLS. Skald's own listener has its own list
    // of trusted proxies. On the common one, Weald's setting for proxies applies.
    let has_own_listener = listen.is_some();
    let policy = gate::policy(config, has_own_listener);
    // The limit is given its setting's name for the log line about a refused connection.
    let limit =
        ConnectionLimit::new(config.limit(Key::SkaldMaxConnections)).set_by(Key::SkaldMaxConnections.name());
    let route = Route {
        gate: Some(policy.clone().gate()),
        limit: Some(limit.clone()),
        ..Route::new(PATH, PROTOCOL)
    };
    let pipes = config.on(Key::SkaldPipe).then(|| Route {
        path: pipe::PATH,
        ..route.clone()
    });
    let routes = [route].into_iter().chain(pipes);

    let setting = if config.is_set(Key::SkaldListen) {
        Key::SkaldListen.name
    } else {
        "PORT"
    };
    let address = match listen {
        Some(listen) => setup.listen(
            setting,
            WebSocketListener {
                listen,
                tls: setup.tls.clone(),
                routes: routes.collect(),
                pages: Some(Arc::new(Health)),
                handshake_timeout_ms: HANDSHAKE_TIMEOUT_MS,
            },
        )?,
        None => {
            for route in routes {
                setup.relay.route(route);
            }
            setup.relay.local_addr()
        }
    };
    tracing::info!(%address, "skald listening");

    Ok(Box::new(SkaldService {
        shards,
        pusher,
        policy,
        limit,
    }))
}

fn held(shards: &[Arc<Metrics>]) -> Held {
    Held {
        messages: shards.iter().map(|shard| shard.queued_messages.get()).sum(),
        bytes: shards.iter().map(|shard| shard.queued_bytes.get()).sum(),
    }
}

impl Service for SkaldService {
    fn started(&self, relay: &Relay) {
        let post = relay.poster();
        let shards = self.shards.len();
        self.pusher.on_unregistered(move |notification| {
            let (shard, message) = skald::forget_token(
                notification.namespace,
                notification.recipient,
                notification.device.token,
                shards,
            );
            post(shard, message);
        });
    }

    fn reconfigure(&self, relay: &Relay, config: &Config) -> Vec<Key> {
        let engine = Arc::new(settings::engine_config(config));
        for shard in 0..self.shards.len() {
            relay.post(shard, skald::reconfigure(engine.clone()));
        }

        self.policy
            .set_per_minute(config.number(Key::SkaldIpNewConnPerMin));
        let key = Key::SkaldMaxConnections;
        Vec::from_iter(unraised(key, relay.set_ceiling(&self.limit, config.limit(key))))
    }

    fn is_busy(&self) -> bool {
        self.pusher.is_busy()
    }

    fn metrics(&self, page: &mut prometheus::Page) {
        let sum = |field: fn(&Metrics) -> &Counter| -> u64 {
            self.shards.iter().map(|shard| field(shard).get()).sum()
        };
        let queued = held(&self.shards);

        #[rustfmt::skip]
        page.add([
            gauge("drover_skald_members", sum(|m| &m.members), "Agents and clients that are logged in."),
            gauge("drover_skald_queued_messages", queued.messages, "Stored messages that wait for their recipients."),
            gauge("drover_skald_queued_bytes", queued.bytes, "Bytes of the stored messages."),
            counter("drover_skald_stored_messages_total", sum(|m| &m.stored), "Store-and-forward messages accepted."),
            counter("drover_skald_live_messages_total", sum(|m| &m.live), "Live messages accepted."),
            counter("drover_skald_delivered_messages_total", sum(|m| &m.delivered), "Messages written to a recipient."),
            counter("drover_skald_errors_total", sum(|m| &m.errors), "Logins and frames refused."),
            counter("drover_skald_pipe_bytes_total", sum(|m| &m.pipe_bytes), "Bytes sent into pipes."),
            counter("drover_skald_namespaces_removed_total", sum(|m| &m.namespaces_removed), "Namespaces removed for inactivity."),
            counter("drover_skald_pushes_total", sum(|m| &m.pushes), "Push notifications requested for offline clients."),
        ]);
        self.pusher.metrics(page);
    }
}

struct Health;

impl PublicPages for Health {
    fn page(&self, path: &str, _: Option<&[u8]>) -> Option<Page> {
        (path == "/healthz").then(|| match drover_common::process::threads::death() {
            None => text_page("200 OK", "ok"),
            Some(_) => text_page("503 Service Unavailable", "failed"),
        })
    }
}

fn text_page(status: &'static str, body: &str) -> Page {
    Page {
        status,
        content_type: "text/plain; charset=utf-8",
        body: body.to_owned(),
    }
}
