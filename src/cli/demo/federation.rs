//! `drover demo federation`: a hub and two edges in a temporary folder.

use crate::base::output::Output;
use crate::base::random;
use crate::config::{Config, Key};
use crate::protocols::federation::report;
use crate::server::serve::Server;
use anyhow::Context;
use drover_client::federation::{Edge, Options};
use drover_wire::federation::{Envelope, Identity, Trust, body};
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The position before the first entry of an inbox or of the routing log.
const FROM_START: u64 = 0;

pub(crate) async fn show(out: &mut Output<'_>) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let identity = |id| Identity::new(id, &random());
    let hub = identity("hub-main")?;
    let alpha = identity("alpha")?;
    let beta = identity("beta")?;
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let config = hub_config(dir.path(), &address, &hub, [&alpha, &beta])?;
    let trust =
        Trust::of([&alpha, &beta]).with_hub(hub.edge_id(), hub.public_key(), &format!("ws://{address}"));
    let start = async |identity: &Identity, agent: &str| {
        let mut options = Options::default();
        options.agents.push(agent.into());
        Edge::start(
            identity.clone(),
            trust.clone(),
            &dir.path().join(identity.edge_id()),
            options,
        )
        .await
    };

    let only_protocol = Some(Key::Federation);
    let server = Server::start(config, only_protocol, &mut io::sink()).await?;
    writeln!(
        out,
        "1. A hub listens on ws://{address} and trusts the edges alpha and beta.\n"
    )?;

    let planner = start(&alpha, "planner").await?;
    let request = body::message("Please build release 1.4", "request-1");
    for _ in 0..2 {
        planner
            .send("planner", "builder@beta", "message_sent", &request, None)
            .await?;
    }
    planner.wait_for(|status| status.pending == 0).await?;
    writeln!(
        out,
        "2. planner@alpha sent the same request twice. beta is offline, so the hub queued both.\n"
    )?;

    let builder = start(&beta, "builder").await?;
    builder
        .wait_for(|status| status.cursor.as_ref().is_some_and(|cursor| cursor.seq == 2))
        .await?;
    let entries_max = 10;
    let entries = builder.inbox(FROM_START, entries_max).await?;
    let received = &entries.first().context("nothing arrived")?.envelope;
    writeln!(
        out,
        "3. beta connected and verified both. They share an idempotency key, so it kept {}:",
        entries.len()
    )?;
    writeln!(out, "     {received}\n")?;

    let reply = body::message("Release 1.4 is built", "reply-1");
    let cause = Envelope::parse(received)?.event_id;
    builder
        .send(
            "builder",
            "planner@alpha",
            "message_sent",
            &reply,
            Some(vec![cause]),
        )
        .await?;
    // Unlike `inbox`, `receive` waits until there is an entry.
    let replies_max = 1;
    for entry in planner.receive(FROM_START, replies_max).await? {
        writeln!(
            out,
            "4. builder@beta replied:\n     {}\n",
            Envelope::parse(&entry.envelope)?.body()
        )?;
    }

    let altered =
        Envelope::parse(&received.replace("release 1.4", "release 6.6"))?.verify(&alpha.public_key());
    let code = altered.err().context("an altered envelope verified")?;
    writeln!(
        out,
        "5. The hub can read bodies but cannot change them: an altered copy fails with {code}.\n"
    )?;

    writeln!(out, "6. The hub's routing log has no bodies and no agent names:")?;
    planner.stop().await;
    builder.stop().await;
    let rows = routing_log(&server)?;
    server.stop().await;
    for row in rows {
        writeln!(out, "     {row}")?;
    }
    Ok(())
}

/// All rows of the hub's routing log. Even a few rows can span several pages, since a page ends where the hub last
/// compacted its journal.
fn routing_log(server: &Server) -> anyhow::Result<Vec<Value>> {
    let retention_ms = u64::MAX;
    let mut rows = Vec::new();
    let mut next = Some(FROM_START);
    while let Some(after) = next {
        let page = report::log_page(&*server.running.store, after, retention_ms)?;
        rows.extend(page["rows"].as_array().into_iter().flatten().cloned());
        next = page["next"].as_u64();
    }
    Ok(rows)
}

fn hub_config(dir: &Path, address: &str, hub: &Identity, edges: [&Identity; 2]) -> anyhow::Result<Config> {
    let [key, trust, settings] = ["hub.key", "hub.trust", "relay.toml"].map(|name| dir.join(name));
    fs::write(&key, hub.key_file())?;
    fs::set_permissions(&key, Permissions::from_mode(0o600))?;
    let edges =
        edges.map(|edge| json!({ "edge_id": edge.edge_id(), "public_key": edge.public_key().to_string() }));
    fs::write(&trust, json!({ "version": 1, "edges": edges }).to_string())?;
    fs::write(
        &settings,
        format!("[relay]\nobservability_listen = '127.0.0.1:0'\n[federation]\nlisten = '{address}'\n"),
    )?;
    let paths = [
        (Key::FederationKeyFile, key),
        (Key::FederationTrustFile, trust),
        (Key::DataDir, dir.join("hub")),
    ];
    let environment = paths
        .into_iter()
        .map(|(key, path)| (key.name().into(), path.into()))
        .collect();
    Ok(Config::load(&environment, Some(&settings))?)
}
