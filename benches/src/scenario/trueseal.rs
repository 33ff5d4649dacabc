//! TrueSeal through the client library: durable pushes, delivery of a full inbox, and idle receive sessions. Each is
//! measured on a fresh relay; Weald's SEND and replay over TLS are the baselines.

use super::{Scenario, WARM_UP, flag, ingest, replay};
use crate::base::error::{Doing, Error};
use crate::base::options::heading::SPAWNED;
use crate::base::options::{Options, Transport};
use crate::figure;
use crate::figure::inflight::{Latencies, latencies};
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::ports::free_address;
use crate::server::process::Process;
use crate::server::resources::Demand;
use crate::server::spawn::Relay;
use drover_client::trueseal::{Key, Keypair, PushSession, Reason, ReceiveSession, RelayAddress, envelope};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

#[rustfmt::skip]
pub(super) const TRUESEAL: Scenario = Scenario {
    name: "trueseal",
    about: "TrueSeal push, delivery and idle sessions, beside Weald (needs --spawn)",
    example: "--spawn",
    headings: &[SPAWNED],
    flags: &[
        flag::SECONDS, flag::SIZE_1024, flag::WINDOW, flag::BASELINES,
        ("connections", "Sessions [default: 64 that push; 10000 idle ones]"),
        ("groups", "Groups of the Weald writers that it is compared with [default: one for each]"),
        ("envelopes", "Blobs in the inbox that is delivered [default: 10000]"),
    ],
    transports: &[],
    run,
    baselines,
    demand,
    rows: &[
        RowKind::named(&["trueseal-push"]).compared_with("weald-send-wss"),
        RowKind::named(&["trueseal-deliver"]).compared_with("weald-replay-wss"),
    ],
    ..Scenario::DEFAULT
};

const SIZE_BYTES: usize = 1024;
const PUSHERS: usize = 64;
const INBOX_BLOBS: usize = 10_000;
const IDLE_SESSIONS: usize = 10_000;
const RAISED_LIMITS: &str = "PUSH_RATE_PER_SECOND=1000000000 PUSH_RATE_BURST=1000000000 MAX_BLOBS_PER_INBOX=1000000000 \
    MAX_BYTES_PER_INBOX=1000000000000 MIN_FREE_BYTES=0 MAX_CONNECTIONS=0 MAX_RECEIVE_SESSIONS_PER_DEVICE=1000 \
    PUSH_SESSION_DEADLINE=24h RECEIVE_IDLE_DEADLINE=24h";

/// Returns the most connections that are open at once. The peak is in the idle measurement, which opens the measured
/// sessions and half as many again to warm the relay up.
fn demand(args: &Options) -> Demand {
    let measured = args.connections.unwrap_or(IDLE_SESSIONS);
    Demand::with_own_sockets(measured.saturating_add(measured / 2))
}

fn run(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.is_spawned() {
        return Err(Error::Usage("trueseal needs --spawn".into()));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .doing("start the runtime")?;
    LocalSet::new().block_on(&runtime, async {
        Ok(vec![push(args).await?, deliver(args).await?, idle(args).await?])
    })
}

fn baselines(args: &Options) -> Result<Vec<Row>, Error> {
    let args = Options {
        transports: vec![Transport::Wss],
        size: vec![args.size_or(SIZE_BYTES)],
        envelopes: args.envelopes.or(Some(INBOX_BLOBS)),
        ..args.clone()
    };
    Ok(vec![
        Row {
            name: "weald-send-wss".into(),
            ..ingest::run_alone(&args)?
        },
        Row {
            name: "weald-replay-wss".into(),
            ..replay::run(&args)?
        },
    ])
}

struct Spawned {
    address: RelayAddress,
    process: Process,
    _relay: Relay,
}

fn spawn(args: &Options) -> Result<Spawned, Error> {
    let keypair = Keypair::generate();
    let folder = tempfile::tempdir().doing("make a temporary directory")?;
    let receive = free_address()?;
    let push = free_address()?;

    let own = [
        // Setting a path turns TrueSeal on. With `KEYPAIR_HEX` no file is needed there, so `folder` may be deleted.
        format!("KEYPAIR_PATH={}", folder.path().join("key").display()),
        format!("KEYPAIR_HEX={}", keypair.secret_hex()),
        format!("LISTEN_RECEIVE={receive}"),
        format!("LISTEN_PUSH={push}"),
        "LISTEN_HEALTH=127.0.0.1:0".to_owned(),
    ];
    let settings = own.iter().map(String::as_str).chain(RAISED_LIMITS.split(' '));
    let env = settings
        .map(|setting| format!("TRUESEAL_RELAY_{setting}"))
        .chain(args.env.clone())
        .collect();
    let relay = Relay::start(&Options { env, ..args.clone() })?;

    let push_port = push.rsplit(':').next().unwrap_or_default();
    let address = format!("trueseal://{}@{receive}?push={push_port}", keypair.public())
        .parse()
        .map_err(failed)?;
    Ok(Spawned {
        address,
        process: Process::new(relay.pid())?,
        _relay: relay,
    })
}

fn failed(error: impl ToString) -> Error {
    Error::Unexpected(error.to_string())
}

fn refused(reason: Reason) -> Error {
    failed(format!("a push was refused with reason {:#04x}", reason.0))
}

/// The largest envelope of at most `bytes`, or one without a payload if even that is larger.
fn random_envelope(to: Key, bytes: usize) -> Vec<u8> {
    let mut payload = vec![0; bytes];
    fastrand::fill(&mut payload);
    loop {
        let envelope = envelope::encode(to, &payload);
        if envelope.len() <= bytes || payload.pop().is_none() {
            return envelope;
        }
    }
}

/// Pushes `count` envelopes with `args.window` in flight, and reports the latency of each.
async fn pusher(
    args: &Options,
    relay: &RelayAddress,
    to: Key,
    count: usize,
    mut acknowledged: impl FnMut(Duration),
) -> Result<(), Error> {
    let mut session = PushSession::connect(relay).await.map_err(failed)?;
    let envelope = random_envelope(to, args.size_or(SIZE_BYTES));

    let mut sent = VecDeque::new();
    let mut now = Instant::now();
    for left in (1..=count).rev() {
        while sent.len() < args.window.clamp(1, left) {
            session.queue(to, &envelope).map_err(refused)?;
            sent.push_back(now);
        }

        session.reply().await.map_err(failed)?.map_err(refused)?;
        now = Instant::now();
        acknowledged(now - sent.pop_front().unwrap_or(now));
    }
    Ok(())
}

/// The acknowledgements that all pushers have received.
struct Tally {
    count: Cell<u64>,
    latencies: RefCell<Latencies>,
}

async fn push(args: &Options) -> Result<Row, Error> {
    let relay = spawn(args)?;
    let connections = args.connections.unwrap_or(PUSHERS).max(1);

    let mut pushers = JoinSet::new();
    let tally = Rc::new(Tally {
        count: Cell::new(0),
        latencies: RefCell::new(latencies()),
    });
    for _ in 0..connections {
        let args = args.clone();
        let address = relay.address.clone();
        let tally = tally.clone();
        let acknowledged = move |latency: Duration| {
            tally.count.update(|count| count + 1);
            tally
                .latencies
                .borrow_mut()
                .saturating_record(latency.as_nanos() as u64);
        };
        pushers.spawn_local(async move {
            let recipient = Keypair::generate().public();
            let unlimited_pushes = usize::MAX;
            pusher(&args, &address, recipient, unlimited_pushes, acknowledged).await
        });
    }

    sleep(WARM_UP).await;
    tally.count.set(0);
    tally.latencies.borrow_mut().reset();

    let window = Window::open(Some(&relay.process))?;
    sleep(Duration::from_secs_f64(args.seconds)).await;
    let run = window.close(tally.count.get(), tally.latencies.replace(latencies()))?;
    if let Some(ended) = pushers.try_join_next() {
        ended.map_err(failed)??;
    }

    let what = format!(
        "durable push, {connections} connections and inboxes, {} B, window {}",
        args.size_or(SIZE_BYTES),
        args.window
    );
    Ok(Row::new("trueseal-push", what, vec![run]))
}

/// Measures the delivery of a full inbox. Each pass is a new session, handshake included. Nothing is acknowledged, so
/// the inbox stays full.
async fn deliver(args: &Options) -> Result<Row, Error> {
    let relay = spawn(args)?;
    let device = Keypair::generate();
    let blobs = args.envelopes.unwrap_or(INBOX_BLOBS);
    let ignore_latency = |_: Duration| ();
    pusher(args, &relay.address, device.public(), blobs, ignore_latency).await?;

    let window = Window::open(Some(&relay.process))?;
    let mut passes = latencies();
    while window.elapsed().as_secs_f64() < args.seconds {
        let began = Instant::now();
        let mut session = ReceiveSession::connect(&relay.address, &device)
            .await
            .map_err(failed)?;
        for _ in 0..blobs {
            session.next().await.map_err(failed)?;
        }
        passes.saturating_record(began.elapsed().as_nanos() as u64);
    }

    let what = format!(
        "delivery of an inbox of {blobs} blobs of {} B",
        args.size_or(SIZE_BYTES)
    );
    Ok(Row::new(
        "trueseal-deliver",
        what,
        vec![window.close(passes.len() * blobs as u64, passes)?],
    ))
}

async fn idle(args: &Options) -> Result<Row, Error> {
    let relay = spawn(args)?;
    let count = args.connections.unwrap_or(IDLE_SESSIONS).max(1);

    let mut sessions = Vec::new();
    let mut resident = Vec::new();
    // The first batch of sessions causes the relay's one-time allocations, and reuses the memory that it has freed
    // since it started. Only what the second batch adds is reported.
    for more in [count / 2, count] {
        for _ in 0..more {
            sessions.push(
                ReceiveSession::connect(&relay.address, &Keypair::generate())
                    .await
                    .map_err(failed)?,
            );
        }
        sleep(WARM_UP).await;
        resident.push(relay.process.resident_bytes()? as f64);
    }

    // This window measures the relay's CPU use while the sessions idle. The row is about memory, so it is kept short.
    let window = Window::open(Some(&relay.process))?;
    sleep(Duration::from_secs_f64(args.seconds.min(1.0))).await;
    let extra = vec![(
        figure::KIB_PER_CONNECTION,
        (resident[1] - resident[0]) / count as f64 / 1024.0,
    )];
    let run = MeasuredRun {
        extra,
        ..window.close(0, latencies())?
    };
    Ok(Row::new(
        "trueseal-idle",
        format!("{count} idle receive sessions, each with its own inbox"),
        vec![run],
    ))
}
