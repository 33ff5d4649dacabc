//! `drover federation edge`, the edge gateway: offers the edge library as JSON lines on stdin and stdout, and over HTTP.

mod api;
mod command;
mod stdio;

use crate::base::http::listener;
use crate::base::logging::{self, Safe};
use crate::base::settings_file;
use crate::config::sections::federation as settings;
use crate::config::{Config, Key, Role};
use crate::failure::Failure;
use crate::os::runtime::runtime;
use crate::os::signals::Signals;
use crate::protocols::federation::reload::Watcher;
use crate::server::preflight;
use api::Api;
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use command::Refusal;
use drover_client::federation::{Edge, Event, Outcome, Status};
use drover_engine::core::budget::LogThrottle;
use drover_media::time::MonoTime;
use drover_storage::anchor::Anchor;
use rustix::fs::Access;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};
use stdio::Stdout;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::oneshot;

/// How long the gateway goes on sending queued envelopes to the hub after standard input has ended. Any that are left
/// stay queued for the next start.
const LINGER: Duration = Duration::from_secs(5);
/// How often the log repeats that the hub refuses the envelopes for an edge.
const DELAY_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// HTTP connections beyond those that long polls may hold, so that other requests are always served.
const SPARE_CONNECTIONS: u32 = 256;
/// The file descriptors that the gateway needs besides its HTTP connections: for the journal, the connection to the hub
/// and the runtime.
const OWN_FILES: u32 = 64;

pub(super) fn run(config: &Config, agents: Vec<String>) -> Result<(), Failure> {
    logging::install_on_stderr(config)?;
    settings_file::log(config);
    for warning in config.warnings(Role::Other) {
        tracing::warn!("{warning}");
    }
    let runtime = runtime()?;
    let ended = runtime.block_on(gateway(config, agents));
    // Do not wait for the runtime's tasks: a pending read of stdin cannot be cancelled, and would block the exit.
    runtime.shutdown_background();
    ended
}

async fn gateway(config: &Config, agents: Vec<String>) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let identity = settings::identity(config)?;
    let (watcher, trust) = Watcher::new(config)?;
    let mut options = settings::edge(config)?;
    options.agents = agents;
    // A command may be longer than the envelope that it becomes, because a JSON escape such as \u00e9 is up to three
    // times as long as its character.
    let command_bytes_max = 4 * options.envelope_bytes_max as usize;

    let http = config
        .is_set(Key::FederationEdgeListen)
        .then(|| listener::listen_http(Key::FederationEdgeListen, settings::edge_listen(config)?));
    let (socket, address) = http.transpose()?.unzip();
    let polls_max = config.number(Key::FederationEdgeMaxPolls) as u32;
    let connections_max = polls_max + SPARE_CONNECTIONS;
    let needed = u64::from(connections_max + OWN_FILES);
    if let Some(open_files) = crate::base::limits::raise()
        && socket.is_some()
        && open_files < needed
    {
        tracing::warn!(
            open_files,
            needed,
            "the limit on open files (ulimit -n) is too low for DROVER_FEDERATION_EDGE_MAX_POLLS"
        );
    }

    let id = identity.edge_id().to_owned();
    // The data folder is the only configured path that the gateway creates. If that relative path is missing here but
    // exists beside the settings file, this is the wrong working directory, and the start is refused.
    config.refuse_duplicate(Key::DataDir)?;
    let folder = config.data_dir().join(format!("edge-{id}"));
    // Check the data folder itself, and the edge's folder together with the files directly in it.
    for (path, levels_below) in [(&config.data_dir(), 0), (&folder, 1)] {
        preflight::check_owner(path, Access::READ_OK | Access::WRITE_OK, levels_below)?;
    }
    if !folder.exists() {
        tracing::warn!(folder = %config.data_dir().display(),
            "no journal found: starting empty. If this gateway has run before, stop it and check DROVER_DATA_DIR and its mount");
    }
    let edge = &Edge::start(identity, trust, &folder, options).await?;

    // To notice when the folder is moved or replaced, the gateway watches a permanent file in it. The journal cannot
    // serve for that, because each compaction replaces it. Log messages name the data folder, not this file.
    let witness = folder.join("anchor");
    let anchor = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&witness)
        .and_then(|_| Anchor::shown_as(&witness, &config.data_dir()))
        .map(Arc::new)
        .map_err(|error| Failure::unavailable(format!("{}: {error}", folder.display())).writing(&error))?;
    tokio::spawn(watch_folder(anchor.clone()));

    let listen = address.map_or("off".into(), |address| address.to_string());
    tracing::info!(id = %Safe(&id), listen = %Safe(listen), "federation gateway started");
    let api = Arc::new(Api::new(id, edge.clone(), polls_max as usize));
    // The HTTP server stops when `_serving` is dropped at the end of this function.
    let (_serving, ended) = oneshot::channel();
    if let Some(socket) = socket {
        tokio::spawn(listener::serve_with_limits(
            socket,
            router(api.clone(), anchor),
            listener::HEADERS,
            command_bytes_max,
            connections_max,
            listener::Audit::Off,
            ended,
        ));
    }

    // A blocked or closed stdout holds up only the stdio interface.
    let stdout = Stdout::new();
    let input = async {
        // A failure of stdin or stdout counts as the end of the input.
        _ = stdio::read_commands(&api, &stdout, command_bytes_max).await;
        // A gateway that also serves HTTP keeps running after the end of its input.
        if address.is_some() {
            std::future::pending::<()>().await;
        }
        _ = tokio::time::timeout(LINGER, edge.wait_for(|status| status.pending == 0)).await;
    };
    let entries = async {
        // Without an input, the program can only be using HTTP. The output is then a service's log, which must not get
        // the messages' text.
        if address.is_some() && stdio::is_input_null() {
            return Ok(());
        }
        stdio::print_entries(edge, &stdout).await
    };
    let mut output = std::pin::pin!(async {
        tokio::join!(
            collect_events(&api),
            log_delayed_targets(edge),
            stdio::print_events(&api, &stdout),
            entries
        )
    });
    let reload = watcher.run(|trust| async move {
        tracing::info!(
            "reading the trust file; changes to the key, the CA file and the settings need a restart"
        );
        edge.set_trust(trust?).await
    });

    // `reload` never ends. A wait for a condition that is never true ends only when the edge has stopped by itself.
    // So does `output`, whose arm returns at once because a finished future must not be awaited again below.
    let failed = tokio::select! {
        _ = signals.next() => false,
        () = input => false,
        () = reload => true,
        _ = edge.wait_for(|_| false) => true,
        _ = &mut output => return Err(Failure::unavailable("the edge's journal failed")),
    };

    edge.stop().await;
    // Print the last events, but do not let a blocked stdout prevent the exit.
    _ = tokio::time::timeout(Duration::from_secs(1), output).await;
    if failed {
        Err(Failure::unavailable("the edge's journal failed"))
    } else {
        Ok(())
    }
}

/// Checks twice a second that the journal's folder is still at its path, so that a move is logged even while nothing is
/// written.
async fn watch_folder(anchor: Arc<Anchor>) {
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        anchor.is_in_place();
    }
}

fn router(api: Arc<Api>, anchor: Arc<Anchor>) -> Router {
    let json = |(status, answer): (StatusCode, String)| {
        let body = api::line(&answer);
        let mut response = (status, [(header::CONTENT_TYPE, "application/json")], body).into_response();
        if status == StatusCode::SERVICE_UNAVAILABLE {
            // Close the connection of a refused long poll, so that it does not occupy one of the `SPARE_CONNECTIONS`
            // that are kept for other requests.
            response.headers_mut().extend([
                (header::CONNECTION, HeaderValue::from_static("close")),
                (header::RETRY_AFTER, HeaderValue::from_static("1")),
            ]);
        }
        response
    };

    let command = async move |State(api): State<Arc<Api>>, headers: HeaderMap, body: Bytes| {
        // A web page must not be able to have envelopes signed with the edge's key. Browsers send `Origin` with every
        // POST, so requests with that header are refused.
        if headers.contains_key(header::ORIGIN) {
            let refusal = Refusal::new("FORBIDDEN", "requests with an Origin header are refused");
            return json((
                StatusCode::FORBIDDEN,
                refusal.answer(command::find_ref(&body).as_deref()),
            ));
        }
        json(api.execute(&body).await)
    };
    let not_found = async move || {
        let refusal = Refusal::new(command::BAD_COMMAND, "send commands with POST /v1");
        json((StatusCode::NOT_FOUND, refusal.answer(None)))
    };

    let ready = async move |State(api): State<Arc<Api>>| {
        if !anchor.is_in_place() {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "the data folder was moved or replaced\n",
            )
        } else if api.edge.status().connected {
            (StatusCode::OK, "ok\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not connected\n")
        }
    };

    Router::new()
        .route("/v1", post(command))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .fallback(not_found)
        // `serve_with_limits` already limits a body to the size of a command, which may exceed axum's default.
        .layer(DefaultBodyLimit::disable())
        .with_state(api)
}

/// Logs for which target edges the hub refuses envelopes for now, until this edge stops.
async fn log_delayed_targets(edge: &Edge) {
    let mut logged = BTreeSet::new();
    let mut logged_since = Instant::now();
    loop {
        // A refusal is news once in each interval, so those that last are logged again.
        let is_news = |status: &Status| {
            if logged_since.elapsed() >= DELAY_LOG_INTERVAL {
                logged.clear();
                logged_since = Instant::now();
            }
            status.delayed_targets.iter().any(|delay| !logged.contains(delay))
        };
        if edge.wait_for(is_news).await.is_err() {
            return;
        }

        for (target, code) in edge.status().delayed_targets {
            if logged.insert((target.clone(), code.clone())) {
                tracing::warn!(edge = %Safe(target.escape_debug()), code = %Safe(code.escape_debug()),
                    "the hub refuses envelopes for this edge for now; they stay queued");
            }
        }
    }
}

/// Records the edge's events for the stdio and HTTP interfaces, and logs those that matter to an operator.
async fn collect_events(api: &Api) {
    let mut events = api.edge.events();
    let started = Instant::now();
    let mut last_reason = String::new();
    let mut rejections = LogThrottle::default();
    let mut refusals = LogThrottle::default();

    loop {
        let event = match events.recv().await {
            Ok(event) => event,
            // The edge has dropped events that were not fetched in time. Inbox entries are not events, so none is lost.
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => {
                api.end_events();
                return;
            }
        };
        match &event {
            Event::Connected => {
                last_reason.clear();
                tracing::info!("connected to the hub");
            }
            Event::Disconnected(reason) if *reason == last_reason => continue,
            Event::Disconnected(reason) => {
                last_reason.clone_from(reason);
                tracing::warn!(%reason, "not connected to the hub");
            }
            Event::Ignored(id) => {
                tracing::info!(event_id = %Safe(id), "dropped an event of an unknown type or with an opaque body")
            }
            Event::WaitingForAgent => {
                tracing::warn!(
                    "envelopes wait at the hub until this gateway has an agent; see --agent and the agent command"
                )
            }
            Event::Rejected(seq, code) => {
                if let Some(suppressed) =
                    rejections.due(MonoTime::from_ms(started.elapsed().as_millis() as u64))
                {
                    tracing::warn!(seq, code = %Safe(code), suppressed, "rejected a delivery");
                }
            }
            Event::Outcome(id, Outcome::Refused(code)) => {
                if let Some(suppressed) =
                    refusals.due(MonoTime::from_ms(started.elapsed().as_millis() as u64))
                {
                    tracing::warn!(event_id = %Safe(id), code = %Safe(code.escape_debug()), suppressed,
                        "the hub refused an envelope for good");
                }
            }
            _ => {}
        }
        api.record(&event);
    }
}
