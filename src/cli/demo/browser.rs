//! `drover demo --browser`: one page that listens to a call over WebTransport and WebSocket and plots the jitter of both.
//!
//! This process serves the page on loopback and speaks in the call. The page gets the keys of two throwaway devices.

use super::relay::{Listeners, Relay};
use crate::base::output::Output;
use aws_lc_rs::digest::{SHA256, digest};
use axum::routing::get;
use axum::{Json, Router, response::Html};
use drover_client::internal::launch::free_address;
use drover_client::wire::id::{CallId, GroupId};
use drover_client::{Call, Connection, Founding, Hello, Identity, call};
use std::io::Write;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

const FRAME_INTERVAL: Duration = Duration::from_millis(20);
const FRAME_BYTES: usize = 160;
/// The id of the speaker's only media stream.
const STREAM_ID: [u8; 4] = [0; 4];

/// Runs until SIGINT or SIGTERM.
pub(super) async fn show(out: &mut Output<'_>) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let serving = async {
        let failed = serve(out).await;
        // Ctrl-C stops the relay too, and the closed connection may be noticed before the signal. Wait briefly, so that
        // the signal wins the `select!` and no error is reported.
        tokio::time::sleep(Duration::from_millis(200)).await;
        failed
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        failed = serving => failed,
    }
}

async fn serve(out: &mut Output<'_>) -> anyhow::Result<()> {
    // A page can pin a self-signed certificate for WebTransport but not for WebSocket, which therefore goes without TLS.
    let plain = free_address()?;
    let relay = Relay::start(Listeners::TlsAndQuic, &[("DROVER_PLAIN_LISTEN", &plain)])?;
    let [speaker, recovery] = std::array::from_fn(|_| Identity::generate());
    let group = GroupId(random()?);
    let call_id = CallId(random()?);
    let seeds = [random()?, random()?];
    let listeners = seeds.map(|seed| Identity::from_seed(&seed).public());
    Founding::new(relay.endpoint.clone(), &relay.link.parse()?, &relay.code, group)
        .members(listeners)
        .found(&speaker, &recovery.public())
        .await?;
    let connection = Connection::connect(&relay.endpoint, &speaker, &Hello::groups([group])).await?;
    let epoch = 1;
    let offer_body = b"";
    let mut call = Call::join(connection, call_id, group, epoch, call::OFFER, offer_body).await?;

    let settings = serde_json::json!({
        "group": group.0,
        "call": call_id.0,
        "certificate": digest(&SHA256, &relay.certificate).as_ref(),
        "WebTransport": { "url": format!("https://{}/v1", relay.listen), "seed": seeds[0], "key": listeners[0].0 },
        "WebSocket": { "url": format!("ws://{plain}/relay"), "seed": seeds[1], "key": listeners[1].0 },
    });
    let pages = Router::new()
        .route("/", get(Html(include_str!("browser.html"))))
        .route("/settings.json", get(Json(settings)));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    writeln!(
        out,
        "Open http://{}/ in Chromium or Chrome. Ctrl-C stops the demo.",
        listener.local_addr()?
    )?;
    out.flush()?;
    tokio::spawn(axum::serve(listener, pages).into_future());

    let started = Instant::now();
    let mut seq = 0;
    let mut frames = tokio::time::interval(FRAME_INTERVAL);
    frames.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            event = call.next() => drop(event?),
            _ = frames.tick() => {
                // In place of audio, a frame holds its send time in milliseconds.
                let mut frame = (started.elapsed().as_secs_f64() * 1e3).to_be_bytes().to_vec();
                frame.resize(FRAME_BYTES, 0);
                call.send(STREAM_ID, seq, &frame).await?;
                seq += 1;
            }
        }
    }
}

fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}
