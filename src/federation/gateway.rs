//! `drover federation edge`: the edge library behind JSON lines on stdin and stdout, and behind HTTP.

mod api;

use super::reload::Watcher;
use super::settings;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::logging::{self, Safe};
use crate::private::listener;
use crate::serve::{self, Signals};
use api::Api;
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use drover_client::federation::{Edge, Event};
use drover_engine::core::budget::LogThrottle;
use drover_storage::folder::Anchor;
use rustix::fs::Access;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{self, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, oneshot};

/// How long the gateway keeps submitting after the end of its input. What is left stays queued for the next start.
const LINGER: Duration = Duration::from_secs(5);

pub(super) fn run(config: &Config, agents: Vec<String>) -> Result<(), Failure> {
    logging::install_on_stderr(config);
    for warning in config.warnings(false) {
        tracing::warn!("{warning}");
    }
    let runtime = serve::runtime()?;
    let ended = runtime.block_on(gateway(config, agents));
    // A read of stdin cannot be cancelled.
    runtime.shutdown_background();
    ended
}

async fn gateway(config: &Config, agents: Vec<String>) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let (identity, (watcher, trust)) = (settings::identity(config)?, Watcher::new(config)?);
    let mut options = settings::edge(config)?;
    options.agents = agents;
    // An escape such as \u00e9 is up to three times as long as its character.
    let command_bytes_max = 4 * options.envelope_bytes_max as usize;
    let http = config
        .is_set(Key::FederationEdgeListen)
        .then(|| serve::listen_http(settings::edge_listen(config)?));
    let (socket, address) = http.transpose()?.unzip();

    let id = identity.edge_id().to_owned();
    let folder = config.data_dir().join(format!("edge-{id}"));
    for (path, depth) in [(&config.data_dir(), 0), (&folder, 1)] {
        serve::preflight::check_owner(path, Access::READ_OK | Access::WRITE_OK, depth)?;
    }
    if !folder.exists() {
        tracing::warn!(folder = %config.data_dir().display(),
            "no journal found: starting empty. If this gateway has run before, stop it and check DROVER_DATA_DIR and its mount");
    }
    let edge = &Edge::start(identity, trust, &folder, options).await?;
    // The journal itself is replaced by each compaction.
    let witness = folder.join("anchor");
    let anchor = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&witness)
        .and_then(|_| Anchor::shown_as(&witness, &config.data_dir()))
        .map(Arc::new)
        .map_err(|error| Failure::unavailable(format!("{}: {error}", folder.display())))?;
    tokio::spawn(watch_folder(anchor.clone()));
    let listen = address.map_or("off".into(), |address| address.to_string());
    tracing::info!(id = %Safe(&id), listen = %Safe(listen), "federation gateway started");
    let api = Arc::new(Api::new(id, edge.clone()));
    let (_serving, ended) = oneshot::channel();
    if let Some(socket) = socket {
        tokio::spawn(listener::serve_bodies(
            socket,
            router(api.clone(), anchor),
            listener::HEADERS,
            command_bytes_max,
            ended,
        ));
    }

    // A blocked or closed stdout holds up only the stdio interface.
    let stdout = Stdout(Mutex::new(io::stdout()));
    let input = async {
        _ = read_commands(&api, &stdout, command_bytes_max).await;
        if address.is_some() {
            std::future::pending::<()>().await;
        }
        _ = tokio::time::timeout(LINGER, edge.wait_for(|status| status.pending == 0)).await;
    };
    let mut output = std::pin::pin!(async {
        tokio::join!(
            collect_events(&api),
            print_events(&api, &stdout),
            print_entries(edge, &stdout)
        )
    });
    let reload = watcher.run(|trust| async move {
        tracing::info!(
            "reading the trust file; changes to the key, the CA file and the settings need a restart"
        );
        edge.set_trust(trust?).await
    });
    let failed = tokio::select! {
        _ = signals.next() => false,
        () = input => false,
        () = reload => true,
        _ = edge.wait_for(|_| false) => true,
        _ = &mut output => return Err(Failure::unavailable("the edge's journal failed")),
    };
    edge.stop().await;
    _ = tokio::time::timeout(Duration::from_secs(1), output).await;
    if failed {
        Err(Failure::unavailable("the edge's journal failed"))
    } else {
        Ok(())
    }
}

/// Has a moved journal logged even while nothing is written.
async fn watch_folder(anchor: Arc<Anchor>) {
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        anchor.is_in_place();
    }
}

fn router(api: Arc<Api>, anchor: Arc<Anchor>) -> Router {
    let json = |status, body: String| {
        (status, [(header::CONTENT_TYPE, "application/json")], body + "\n").into_response()
    };
    let command = async move |State(api): State<Arc<Api>>, headers: HeaderMap, body: Bytes| {
        // Browsers send Origin with every POST. A web page must not be able to use the edge's key.
        if headers.contains_key(header::ORIGIN) {
            return json(StatusCode::FORBIDDEN, api::refusal("FORBIDDEN"));
        }
        match api.execute(&body).await {
            Some(answer) => json(StatusCode::OK, answer),
            None => json(StatusCode::BAD_REQUEST, api::refusal(api::BAD_COMMAND)),
        }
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
        .fallback(async move || json(StatusCode::NOT_FOUND, api::refusal(api::BAD_COMMAND)))
        .layer(DefaultBodyLimit::disable())
        .with_state(api)
}

struct Stdout(Mutex<io::Stdout>);

impl Stdout {
    async fn print(&self, lines: impl IntoIterator<Item = String>) -> io::Result<()> {
        let text: String = lines.into_iter().map(|line| line + "\n").collect();
        let mut stdout = self.0.lock().await;
        stdout.write_all(text.as_bytes()).await?;
        stdout.flush().await
    }
}

async fn read_commands(api: &Api, stdout: &Stdout, bytes_max: usize) -> io::Result<()> {
    let (mut stdin, mut oversized) = (BufReader::new(io::stdin()), false);
    loop {
        let mut line = Vec::new();
        (&mut stdin)
            .take(bytes_max as u64)
            .read_until(b'\n', &mut line)
            .await?;
        if line.len() == bytes_max && !line.ends_with(b"\n") {
            oversized = true;
        } else if std::mem::take(&mut oversized) {
            stdout.print([api::refusal("TOO_LARGE")]).await?;
        } else if line.is_empty() {
            return Ok(());
        } else if !line.trim_ascii().is_empty() {
            stdout
                .print([api
                    .execute(&line)
                    .await
                    .unwrap_or_else(|| api::refusal(api::BAD_COMMAND))])
                .await?;
        }
    }
}

/// Prints every entry that is not done, including those from before this start.
async fn print_entries(edge: &Edge, stdout: &Stdout) -> io::Result<()> {
    let mut after = 0;
    while let Ok(entries) = edge.receive(after, 64).await {
        after = entries.last().map_or(after, |entry| entry.n);
        stdout
            .print(
                entries
                    .iter()
                    .map(|entry| api::entry(entry, Some("entry")).to_string()),
            )
            .await?;
    }
    Ok(())
}

async fn print_events(api: &Api, stdout: &Stdout) -> io::Result<()> {
    let mut after = 0;
    while let Some((last, lines)) = api.events(after).await {
        after = last;
        stdout.print(lines).await?;
    }
    Ok(())
}

async fn collect_events(api: &Api) {
    let (mut events, started) = (api.edge.events(), Instant::now());
    let (mut last_reason, mut throttle) = (String::new(), LogThrottle::default());
    loop {
        let event = match events.recv().await {
            Ok(event) => event,
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return api.end_events(),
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
            Event::Rejected(seq, code) => {
                if let Some(suppressed) = throttle.due(started.elapsed().as_millis() as u64) {
                    tracing::warn!(seq, code = %Safe(code), suppressed, "rejected a delivery");
                }
            }
            _ => {}
        }
        api.record(&event);
    }
}
