//! Measures the federation hub. Each edge (a client of the hub) sends envelopes to the next one in a ring, and keeps as
//! many unacknowledged as its window allows. An operation is one envelope that is verified, made durable, delivered and
//! acknowledged. For comparison, the bench verifies the same signatures itself before each short burst.

use super::{Scenario, flag};
use crate::base::error::{Doing, Error};
use crate::base::keys::random;
use crate::base::options::heading::{SPAWNED, TRANSPORTS};
use crate::base::options::{Options, Transport};
use crate::figure;
use crate::figure::inflight::{InFlight, Latencies, latencies};
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::process::Process;
use crate::server::spawn::Relay;
use drover_client::federation::{self as client, Link, Machine, State};
use drover_wire::federation::text::unhex;
use drover_wire::federation::{Draft, Envelope, Frame, Identity, Limits, Trust, Uuid, body};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use std::io::Write;
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;
use tokio::task::JoinSet;

#[rustfmt::skip]
pub(super) const FEDERATION: Scenario = Scenario {
    name: "federation",
    about: "Envelopes through the federation hub, beside bare signature checks (needs --spawn)",
    example: "--spawn --transports wss,quic-control",
    headings: &[TRANSPORTS, SPAWNED],
    flags: &[flag::SECONDS, flag::SIZE_1024, flag::WINDOW, ("connections", "Edges [default: 16]")],
    transports: &[Transport::Ws, Transport::Wss, Transport::QuicControl],
    run,
    ..Scenario::DEFAULT
};

const EDGES: usize = 16;
const ENVELOPE_BYTES: usize = 1024;
/// A smaller `--size` is raised to this, because an envelope's fields and signature take room even without content.
const ENVELOPE_BYTES_MIN: usize = 512;
/// The total size of the envelopes of one burst, in bytes. They are signed before it starts.
const BURST_BYTES: usize = 8 << 20;
const BURST_TIMEOUT: Duration = Duration::from_secs(60);
/// An edge acknowledges this many deliveries at once. It is a quarter of the number that may be unacknowledged.
const ACK_EVERY: usize = 16;

fn unexpected(error: impl ToString) -> Error {
    Error::Unexpected(error.to_string())
}

fn run(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.is_spawned() {
        return Err(Error::Usage("federation needs --spawn".into()));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.doing("start a runtime")?.block_on(measure(args))
}

async fn measure(args: &Options) -> Result<Vec<Row>, Error> {
    let count = args.connections.unwrap_or(EDGES).max(2);
    let size = args.size_or(ENVELOPE_BYTES).max(ENVELOPE_BYTES_MIN);

    let identity = |id: &str| Identity::new(id, &random()).map_err(unexpected);
    let hub = identity("main")?;
    let edges = (0..count)
        .map(|i| identity(&format!("edge-{i}")))
        .collect::<Result<Vec<_>, _>>()?;
    let (relay, url, _files) = start(args, &hub, &edges)?;
    let server = Process::new(relay.pid())?;

    let mut options = client::Options::default();
    // A relay without TLS has written no certificate.
    if let Ok(pem) = std::fs::read(relay.data_dir().join("dev-cert.pem")) {
        options.tls = Some(drover_client::Tls::ca_pem(&pem).map_err(unexpected)?);
    }
    let mut connections = Vec::new();
    for edge in &edges {
        connections.push(connect(edge, &hub, &url, &options).await.map_err(unexpected)?);
    }

    let window = args.window.clamp(1, Limits::default().submit_window as usize);
    // A run of less than a second gets a smaller burst in proportion, so that it does not last much longer than asked.
    let burst_bytes = (BURST_BYTES as f64 * args.seconds.min(1.0)) as usize;
    let envelopes_per_edge = (burst_bytes / size / count).max(window);
    let mut runs = Vec::new();
    for _ in 0..args.runs {
        let mut bursts = Vec::new();
        let mut bare_ns = 0;
        let mut seconds = 0.0;
        while seconds <= args.seconds {
            let mut tasks = JoinSet::new();
            for (i, connection) in connections.drain(..).enumerate() {
                let envelopes = sign(
                    &edges[i],
                    edges[(i + 1) % count].edge_id(),
                    size,
                    envelopes_per_edge,
                );
                bare_ns += verify(&edges[i], &envelopes)?;
                tasks.spawn(async move { (i, exchange(connection, envelopes, window).await) });
            }

            let measured = Window::open(Some(&server))?;
            let mut all = latencies();
            let mut results = tokio::time::timeout(BURST_TIMEOUT, tasks.join_all())
                .await
                .map_err(unexpected)?;
            // Restore the order of the edges, because the next burst expects `connections[i]` to be the connection of
            // `edges[i]`.
            results.sort_by_key(|(edge, _)| *edge);
            for (_, result) in results {
                let (connection, latencies) = result?;
                connections.push(connection);
                all += latencies;
            }
            seconds += measured.elapsed().as_secs_f64();
            bursts.push(measured.close((envelopes_per_edge * count) as u64, all)?);
        }

        let mut run = MeasuredRun::merged(bursts).expect("at least one burst");
        let bare_us = bare_ns as f64 / 1000.0 / run.ops as f64;
        run.extra.push((figure::BARE_VERIFY_US, bare_us));
        // `cpu_ms` is in ms per 1000 operations, which is the same as µs per operation.
        run.extra.extend(
            run.cpu_ms()
                .map(|cpu_us| (figure::CPU_PER_BARE_VERIFY, cpu_us / bare_us)),
        );
        runs.push(run);
    }

    let what = format!("envelope accepted and delivered, {count} edges, {size} B, window {window}");
    Ok(vec![Row::new("federation", what, runs)])
}

/// Starts a relay as the hub of these edges. Returns it, the hub's URL, and its key and trust files.
fn start(
    args: &Options,
    hub: &Identity,
    edges: &[Identity],
) -> Result<(Relay, String, [NamedTempFile; 2]), Error> {
    let file = |text: String| {
        NamedTempFile::new()
            .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file))
            .doing("write a temporary file")
    };
    let record =
        |edge: &Identity| json!({ "edge_id": edge.edge_id(), "public_key": edge.public_key().to_string() });
    let records: Vec<_> = edges.iter().map(record).collect();
    let key = file(hub.key_file())?;
    let trust = file(json!({ "version": 1, "edges": records }).to_string())?;

    let address = crate::server::ports::public_address()?;
    let scheme = args
        .transport()
        .quic()
        .map_or(args.transport().name(), |_| "quic");
    let settings = [
        "DROVER_FEDERATION=on".into(),
        format!("DROVER_FEDERATION_LISTEN={address}"),
        format!(
            "DROVER_FEDERATION_LISTEN_QUIC={}",
            if scheme == "quic" { &address } else { "off" }
        ),
        format!("DROVER_FEDERATION_KEY_FILE={}", key.path().display()),
        format!("DROVER_FEDERATION_TRUST_FILE={}", trust.path().display()),
        "DROVER_FEDERATION_SUBMIT_RATE=1000000000".into(),
        "DROVER_FEDERATION_SUBMIT_BURST=1000000000".into(),
    ];

    let mut args = args.clone();
    // Later settings win, so these go first and `--env` can override them.
    args.env.splice(..0, settings);
    Ok((
        Relay::start(&args)?,
        format!("{scheme}://{address}"),
        [key, trust],
    ))
}

async fn connect(
    edge: &Identity,
    hub: &Identity,
    url: &str,
    options: &client::Options,
) -> Result<Link, drover_client::Error> {
    let trust = Trust::default().with_hub(hub.edge_id(), hub.public_key(), url);
    let mut machine = Machine::new(edge.clone(), trust, options.clone(), State::default());
    let mut connection = Link::connect(url, options).await?;
    machine.dialed(random());
    while !machine.is_connected() {
        machine.receive(&connection.receive().await?);
        connection.send(machine.poll().frames).await?;
    }
    Ok(connection)
}

/// Returns `count` envelopes from `origin` to `target_edge`, signed and padded to exactly `size` bytes.
fn sign(origin: &Identity, target_edge: &str, size: usize, count: usize) -> Vec<String> {
    let envelope = |content: &str| {
        let id = Uuid::new(0, fastrand::u128(..).to_le_bytes());
        let key = id.to_string();
        let body = body::message(content, &key);
        Draft {
            target_edge,
            sender_agent: "a",
            recipient_agent: "b",
            event_type: "message_sent",
            body,
            causal_refs: None,
        }
        .sign(origin, id, 0)
    };

    let content: String = (envelope("").len()..size)
        .map(|_| fastrand::alphanumeric())
        .collect();
    (0..count).map(|_| envelope(&content)).collect()
}

/// Verifies the envelopes' signatures, and returns the CPU time in ns of ed25519-dalek's `verify_strict` alone. Parsing
/// the key and the envelopes is not counted.
fn verify(origin: &Identity, envelopes: &[String]) -> Result<u64, Error> {
    let prepared = envelopes
        .iter()
        .map(|text| Envelope::parse(text).map(|e| (e.signed_bytes(), e.signature)));
    let prepared = prepared.collect::<Result<Vec<_>, _>>().map_err(unexpected)?;
    let key = unhex(origin.public_key().to_string().as_bytes()).unwrap_or_default();
    let key = ed25519_dalek::VerifyingKey::from_bytes(&key).map_err(unexpected)?;

    let before = clock_gettime(ClockId::ThreadCPUTime);
    if !prepared
        .iter()
        .all(|(message, signature)| key.verify_strict(message, &signature.into()).is_ok())
    {
        return Err(unexpected("a signature did not verify"));
    }
    let used = clock_gettime(ClockId::ThreadCPUTime) - before;
    Ok(Duration::try_from(used).map_err(unexpected)?.as_nanos() as u64)
}

/// Submits the envelopes and receives as many. The latency is that from submit to acknowledgement.
async fn exchange(
    mut connection: Link,
    envelopes: Vec<String>,
    window: usize,
) -> Result<(Link, Latencies), Error> {
    let started = Instant::now();
    let now_ns = || started.elapsed().as_nanos() as u64;
    let mut in_flight = InFlight::default();
    let mut latencies = latencies();

    let mut unsent = envelopes.iter();
    let mut undelivered = envelopes.len();
    let mut frames = Vec::new();
    loop {
        for envelope in unsent.by_ref().take(window - in_flight.count()) {
            // The id can be the same every time, because acknowledgements are matched by their order alone.
            let submit = Frame::Submit {
                id: "0".into(),
                after: None,
                envelope,
            };
            frames.push(submit.to_string());
            in_flight.sent(1, now_ns());
        }
        if !frames.is_empty() {
            connection
                .send(std::mem::take(&mut frames))
                .await
                .map_err(unexpected)?;
        }

        if in_flight.count() + undelivered == 0 {
            return Ok((connection, latencies));
        }

        match Frame::parse(&connection.receive().await.map_err(unexpected)?).map_err(unexpected)? {
            Frame::SubmitAck { duplicate: false, .. } => _ = in_flight.finished(1, now_ns(), &mut latencies),
            Frame::Deliver { epoch, seq, .. } if undelivered > 0 => {
                undelivered -= 1;
                if undelivered.is_multiple_of(ACK_EVERY) {
                    let acknowledgement = Frame::DeliverAck {
                        epoch,
                        up_to: seq,
                        rejected: Vec::new(),
                    };
                    frames.push(acknowledgement.to_string());
                }
            }
            Frame::Ping { .. } => {}
            other => return Err(unexpected(other)),
        }
    }
}
