//! Measures the relay on a CQL database (ScyllaDB or Cassandra). For comparison, it also measures the database driver
//! alone on the same tables, and the relay on its embedded store.

use super::{Bench, LOADERS, Scenario, flag, ingest, replay};
use crate::base::error::Error;
use crate::base::keys::random;
use crate::base::options::Options;
use crate::base::options::env::{self, URL};
use crate::base::options::heading::{SPAWNED, TRANSPORTS};
use crate::figure;
use crate::figure::inflight::latencies;
use crate::report::kind::RowKind;
use crate::server::keyspace::Keyspace;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::table::RAW;
use bytes::Bytes;
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::statement::batch::{Batch, BatchType};
use std::sync::Arc;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const DATABASE: Scenario = Scenario {
    name: "database",
    about: "Ingest and replay on ScyllaDB or Cassandra, beside the bare driver (needs --spawn)",
    example: "--spawn --env 'WEALD_RELAY_DATABASE_URL=scylla://127.0.0.1:9042/{name}'",
    headings: &[TRANSPORTS, SPAWNED],
    flags: &[
        flag::SECONDS, flag::WRITERS_GROUPS, flag::WINDOW, flag::STORED,
        ("connections", "Writers [default: 64]"),
        ("size", "Ciphertext of one envelope, bytes [default: 256; replay 1024]"),
    ],
    notes: &[DATABASE_NOTE],
    run,
    rows: &[RowKind::named(&["ingest-cql"]).compared_with("ingest-embedded")],
    ..Scenario::DEFAULT
};

pub(super) const DATABASE_NOTE: &str = "The database must need no login. The bench replaces {name} with a new keyspace whose name begins \
    with bench_, and drops that keyspace at the end.";

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// The approximate overhead of an envelope, in bytes.
const ENVELOPE_BYTES: usize = 90;
/// The length of a stream's name in the `records` table: one byte for its kind, and its 32-byte key.
const STREAM_NAME_BYTES: usize = 33;
/// How many rows of a log go into one bucket, which is a partition of the `records` table. The relay's store uses the
/// same number.
const BUCKET_ROWS: usize = 16_384;

fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let hosts = env::hosts(args)?;
    measure(args, hosts).map_err(|error| Error::Unexpected(error.to_string()))
}

fn measure(args: &Options, hosts: &str) -> Result<Vec<Row>, Failed> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let session = Arc::new(runtime.block_on(SessionBuilder::new().known_nodes(hosts.split(',')).build())?);

    // Without the setting that names the database, the relay uses its embedded store.
    let mut embedded = args.clone();
    embedded.env.retain(|pair| !pair.starts_with(URL));
    let mut rows = vec![Row {
        name: "ingest-embedded".into(),
        ..ingest::run_alone(&embedded)?
    }];

    let mut on_new_keyspace = |devices, run: &dyn Fn(Bench) -> Result<[Row; 2], Failed>| {
        let keyspace = Keyspace::new(args)?;
        let bench = Bench::enter(&keyspace.args, devices)?;
        let is_case_sensitive = false;
        runtime.block_on(session.use_keyspace(&keyspace.name, is_case_sensitive))?;
        rows.extend(run(bench)?);
        Ok::<_, Failed>(())
    };

    let connections = ingest::connections(args);
    on_new_keyspace(connections, &|bench| {
        let mut relay = ingest::run_on(args, &bench)?;
        relay.name = "ingest-cql".into();

        // If the page cannot be fetched, it counts as empty, and the first lookup below fails.
        let page = bench.metrics().unwrap_or_default();
        let metric = |name: &str| {
            let value = page.value(&format!("weald_relay_scylla_{name}"));
            value.ok_or("the relay has no database metrics")
        };
        let records = metric("batch_rows_sum")?;
        let batch_rows = records / metric("batches_total")?;
        let requests = metric("write_seconds_count")? + metric("conditional_seconds_count")?;
        for run in &mut relay.runs {
            run.extra.extend([
                (figure::ROWS_PER_BATCH, batch_rows),
                (figure::SENDS_PER_WRITE_REQUEST, records / requests),
            ]);
        }

        let bare = runtime.block_on(write(
            args,
            &session,
            args.groups.unwrap_or(connections),
            batch_rows.round() as usize,
        ))?;
        Ok([
            relay,
            Row::of(
                RAW.doing("cql-write"),
                "the bare driver writes batches of the same size".into(),
                vec![bare],
            ),
        ])
    })?;

    // `LOADERS` devices fill the log that is replayed. A backfill is the most that the relay sends for one SUB.
    on_new_keyspace(LOADERS, &|bench| {
        let mut relay = replay::run_on(args, &bench)?;
        relay.name = "replay-cql".into();
        let bare = runtime.block_on(read(args, &session))?;
        Ok([
            relay,
            Row::of(
                RAW.doing("cql-read"),
                "the bare driver reads the same rows in pages of one backfill".into(),
                vec![bare],
            ),
        ])
    })?;
    Ok(rows)
}

/// Measures writes through the bare driver. Each of `streams` writers keeps one batch of `rows` rows in flight.
async fn write(
    args: &Options,
    session: &Arc<Session>,
    streams: usize,
    rows: usize,
) -> Result<MeasuredRun, Failed> {
    let insert =
        "INSERT INTO records (stream, bucket, position, id, size, budget, data) VALUES (?, ?, ?, ?, ?, ?, ?)";
    let batch = Batch::new_with_statements(
        BatchType::Unlogged,
        vec![session.prepare(insert).await?.into(); rows],
    );
    let size = args.size_or(ingest::SIZE_BYTES) + ENVELOPE_BYTES;
    let data: Bytes = std::iter::repeat_with(random::<32>)
        .flatten()
        .take(size * rows)
        .collect();

    let no_server_cpu = None;
    let window = Window::open(no_server_cpu)?;
    let end = Instant::now() + Duration::from_secs_f64(args.seconds);
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..streams {
        let session = session.clone();
        let batch = batch.clone();
        let data = data.clone();
        let stream = random::<STREAM_NAME_BYTES>();
        writers.spawn(async move {
            let mut written = 0;
            while Instant::now() < end {
                let bucket = (written / BUCKET_ROWS) as i64;
                // The data's first 32 bytes stand in for the envelope's id, and its size for the bytes charged to the
                // workspace (`budget`).
                let values: Vec<_> = data
                    .chunks(size)
                    .zip(written as i32..)
                    .map(|(data, at)| (&stream, bucket, at, &data[..32], size as i32, size as i32, data))
                    .collect();
                session.batch(&batch, values).await?;
                written += rows;
            }
            Ok::<_, Failed>(written as u64)
        });
    }

    let written = writers.join_all().await.into_iter().sum::<Result<u64, _>>()?;
    let no_latencies = latencies();
    Ok(window.close(written, no_latencies)?)
}

/// Measures reads through the bare driver, which reads every bucket of the `records` table over and over. A page has as
/// many rows as the relay sends at most in answer to one SUB.
async fn read(args: &Options, session: &Session) -> Result<MeasuredRun, Failed> {
    let buckets = session
        .query_unpaged("SELECT DISTINCT stream, bucket FROM records", ())
        .await?
        .into_rows_result()?;
    let select = session
        .prepare(
            "SELECT position, data FROM records WHERE stream = ? AND bucket = ? AND position > ? LIMIT ?",
        )
        .await?;

    let no_server_cpu = None;
    let window = Window::open(no_server_cpu)?;
    let mut count = 0;
    while window.elapsed().as_secs_f64() < args.seconds {
        for bucket in buckets.rows::<(&[u8], i64)>()? {
            let (stream, bucket) = bucket?;
            // The position after which the next page starts. It stays `None` once this partition has no more rows.
            let mut after = Some(-1);
            while let Some(position) = after.take() {
                let page = session
                    .execute_unpaged(
                        &select,
                        (stream, bucket, position, replay::BACKFILL_ENVELOPES as i32),
                    )
                    .await?;
                for row in page.into_rows_result()?.rows::<(i32, &[u8])>()? {
                    let (last_position, _) = row?;
                    after = Some(last_position);
                    count += 1;
                }
            }
        }
    }
    let no_latencies = latencies();
    Ok(window.close(count, no_latencies)?)
}
