//! Two federation edges and a hub in one program: `cargo run --example federation`.

use drover_client::federation::{Edge, Options};
use drover_engine::federation::{Config, Hub};
use drover_storage::embedded::Embedded;
use drover_transport::{Bound, Relay, RelayOptions, TlsSource, federation};
use drover_wire::federation::{Envelope, Identity, Trust, body};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let hub = Identity::new("hub-main", &random())?;
    let alpha = Identity::new("alpha", &random())?;
    let beta = Identity::new("beta", &random())?;

    // The hub trusts both edges. Each edge trusts the other one and the hub.
    let edges = Trust::of([&alpha, &beta]);
    let (relay, url) = start_hub(hub.clone(), edges.clone(), &dir.path().join("hub"))?;
    let trust = edges.with_hub(hub.edge_id(), hub.public_key(), &url);

    let mut options = Options::default();
    options.agents = vec!["planner".into()];
    let alpha = Edge::start(alpha, trust.clone(), &dir.path().join("alpha"), options.clone()).await?;
    options.agents = vec!["builder".into()];
    let beta = Edge::start(beta, trust, &dir.path().join("beta"), options).await?;

    let message = body::message("Please build release 1.4", "request-1");
    alpha
        .send("planner", "builder@beta", "message_sent", &message, None)
        .await?;

    for entry in beta.receive(0, 10).await? {
        let envelope = Envelope::parse(&entry.envelope)?;
        println!(
            "{}@{}: {}",
            envelope.sender_agent,
            envelope.origin_edge,
            envelope.body()
        );
        // Until this call, the entry is offered again after every restart.
        beta.done(entry.n).await?;
    }

    alpha.stop().await;
    beta.stop().await;
    relay.drain(Duration::from_secs(5));
    Ok(())
}

/// A minimal `drover federation hub` on a free loopback port. Returns the hub and its URL.
fn start_hub(identity: Identity, trust: Trust, dir: &Path) -> anyhow::Result<(Relay, String)> {
    let store = Arc::new(Embedded::open(dir)?);
    let mut options = RelayOptions::new(store, Arc::default(), drover_engine::Config::default());
    options.max_connections = Some(64);
    let mut relay = Bound::new(options)?;

    let config = Arc::new(Config::new(identity));
    let trust = Arc::new(trust);
    let address = relay.listen(federation::websocket(
        "127.0.0.1:0".into(),
        TlsSource::Off,
        &config,
    ))?;
    relay.add_protocol(move |shard| {
        Box::new(Hub::new(
            config.clone(),
            trust.clone(),
            Arc::default(),
            shard,
            random(),
        ))
    });

    Ok((relay.start()?, format!("ws://{address}")))
}

fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the operating system has a random source");
    bytes
}
