//! Two measurements of JOIN, the request that redeems an invite. In the first, many devices race for an invite that can
//! be used only once (it has one seat), and an operation is one answered JOIN. In the second, the relay hashes invite
//! codes while the same shard serves SENDs, and an operation is one acknowledged SEND.
//!
//! The relay limits attempts per token and source, so every connection claims its own address in a proxy
//! header. A relay that is not spawned needs `WEALD_RELAY_TRUSTED_PROXY_HOPS=1` for that. JOINs are also
//! limited per connection and minute.

use super::steady::{self, Steady};
use super::{Bench, RAMP, Scenario, flag, row, turn_until};
use crate::base::error::Error;
use crate::base::keys::random;
use crate::base::options::Options;
use crate::client::authority::Invite;
use crate::client::blocking::BlockingClient;
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::client::wsframe;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::report::kind::{RowKind, at_most};
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_wire::id::Token;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join::{Request, Response};
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const JOIN: Scenario = Scenario {
    name: "join",
    about: "JOINs racing for one seat, and SENDs while invite codes are hashed",
    example: "--spawn",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, ("connections", "Devices that race for one seat [default: 64]")],
    run,
    rows: &[
        // An upper bound is enough here, since the scenario itself fails if a race has no winner or several.
        RowKind::named(&["join-race"])
            .reaching(&[at_most(1.0, figure::WINNERS_EACH, "winners of a race for one seat")]),
        RowKind::named(&["join-send"])
            .showing(&[figure::P99_RATIO, figure::P99_MS, figure::RATE_PER_S])
            .reaching(&[at_most(3.0, figure::P99_RATIO, "p99 of SEND beside 8 hashes / idle")]),
    ],
    ..Scenario::DEFAULT
};

/// The default number of racing connections.
const RACERS: usize = 64;
/// The most races for a single-use invite in one run. Each costs every racer a JOIN, and the relay allows a connection
/// 20 JOINs per minute.
const RACES: usize = 18;
/// The number of devices that keep the relay hashing invite codes while SENDs are measured.
const JOINERS: usize = 8;
/// How many JOINs a [`Joiner`] sends before it moves on to its next connection. This is below the relay's limit on
/// JOINs per connection and minute.
const PER_CONNECTION: usize = 18;
/// The number of connections that each [`Joiner`] has. It uses them in turn, for [`PER_CONNECTION`] JOINs each.
const SPARES: usize = 24;
/// How long the relay may be silent while JOINs await their answers.
const RACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying after a retryable error.
const AGAIN: Duration = Duration::from_millis(20);

/// Runs both measurements.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let mut args = args.clone();
    args.env.push("WEALD_RELAY_TRUSTED_PROXY_HOPS=1".into());
    let racers = args.connections.unwrap_or(RACERS).max(1);
    let devices = racers.max(steady::WRITERS);
    // The founder and the writers share this address. Racers and joiners get their own from `source`.
    let with_proxy_header = |target: Target| target.forwarded_for("192.0.2.1".into());
    let mut bench = Bench::enter_adjusted(&args, devices, with_proxy_header)?;

    let mut races = Vec::new();
    let mut hashing = Vec::new();
    for _ in 0..args.runs {
        races.push(race(&args, &mut bench, racers)?);
    }
    for _ in 0..args.runs {
        hashing.push(beside_hashes(&args, &mut bench)?);
    }

    Ok(vec![
        row("join-race", format!("{racers} JOINs racing for one seat"), races),
        row(
            "join-send",
            format!(
                "SEND, {} per s, while {JOINERS} one-time codes are hashed",
                steady::RATE
            ),
            hashing,
        ),
    ])
}

/// Returns a target whose connections claim to be forwarded for a client address made from `number`. The relay thus
/// sees a different source address for each number.
fn source(bench: &Bench, number: usize) -> Target {
    let [high, low] = (number as u16).to_be_bytes();
    bench.target.forwarded_for(format!("10.0.{high}.{low}"))
}

/// The relay's answer to a JOIN that asks to reserve one use of an invite.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Reserved,
    Refused,
    /// The relay was busy hashing too many invite codes, and asked the client to retry.
    HasherBusy,
}

fn outcome(message: &[u8]) -> Result<Outcome, Error> {
    match Frame::decode(message) {
        Ok(Frame::Join { body }) if matches!(Response::decode(0, body), Some(Response::Reserved { .. })) => {
            Ok(Outcome::Reserved)
        }
        Ok(Frame::Error {
            code: Code::SeatsExhausted,
            ..
        }) => Ok(Outcome::Refused),
        Ok(Frame::Error {
            code: Code::Backpressure,
            ..
        }) => Ok(Outcome::HasherBusy),
        _ => Err(Error::Unexpected("no answer to a JOIN".into())),
    }
}

/// Builds a JOIN that reserves one use of `invite`, with a random device key and nonce.
fn reservation(invite: &Invite) -> Vec<u8> {
    let Invite {
        token: Token(token),
        code,
    } = invite;
    let nonce: [u8; 16] = random();
    let device: [u8; 32] = random();
    let body = Request::Reserve {
        token,
        code,
        nonce: &nonce,
        device: &device,
    }
    .encode();
    encoded(&Frame::Join { body: &body })
}

/// Measures one run: up to [`RACES`] races, in each of which `racers` connections try to reserve the same single-use
/// invite.
fn race(args: &Options, bench: &mut Bench, racers: usize) -> Result<MeasuredRun, Error> {
    let root = bench.workspace.root();
    let other_groups = [];
    let mut founder = bench.workspace.connect_founder(&bench.target, &other_groups)?;
    let seats = 1;
    let mut invites = Vec::new();
    for _ in 0..RACES {
        invites.push(bench.workspace.authority()?.invite(&mut founder, root, seats)?);
    }

    let mut net = Net::new()?;
    for number in 0..racers {
        let target = source(bench, number);
        net.add(BlockingClient::authenticated(
            &target,
            bench.workspace.device(number),
            &[root],
        )?)?;
    }

    let mut windows = Vec::new();
    let mut again = 0;
    let mut winners_sum = 0;
    let started = Instant::now();
    for invite in &invites {
        if !windows.is_empty() && started.elapsed().as_secs_f64() > args.seconds {
            break;
        }

        let mut load = Race {
            requests: (0..racers).map(|_| Some(reservation(invite))).collect(),
            outcomes: Vec::new(),
            started_ns: net.now_ns(),
            latencies: latencies(),
        };
        let window = Window::open(bench.server.as_ref())?;
        for racer in 0..racers {
            net.nudge(racer, &mut load)?;
        }
        turn_until(&mut net, &mut load, RACE_TIMEOUT, "answer to a JOIN", |load| {
            load.outcomes.len() == racers
        })?;
        windows.push(window.close(racers as u64, load.latencies)?);

        let count = |wanted| load.outcomes.iter().filter(|outcome| **outcome == wanted).count();
        let winners = count(Outcome::Reserved);
        // Fail at once: a median over the runs would hide a single wrong result.
        if winners != 1 {
            return Err(Error::Unexpected(format!("{winners} winners of one seat")));
        }
        winners_sum += winners;
        again += count(Outcome::HasherBusy);
    }

    let races = windows.len() as f64;
    // `merged` fails only without any window, which cannot happen because the first race always takes place.
    let mut run =
        MeasuredRun::merged(windows).ok_or_else(|| Error::Usage("--runs has to be above 0".into()))?;
    run.extra = vec![
        (figure::WINNERS_EACH, winners_sum as f64 / races),
        (figure::RACES, races),
        (figure::TOLD_TO_COME_AGAIN, again as f64 / races),
    ];
    Ok(run)
}

struct Race {
    /// The request that each connection has not sent yet.
    requests: Vec<Option<Vec<u8>>>,
    outcomes: Vec<Outcome>,
    started_ns: u64,
    latencies: Latencies,
}

impl Load for Race {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        self.outcomes.push(outcome(message)?);
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        match self.requests[connection].take() {
            Some(request) => wsframe::put_message(&request, out),
            None => record(&mut self.latencies, now_ns.saturating_sub(self.started_ns), 1),
        }
        Ok(())
    }
}

/// Measures SENDs at a fixed rate: alone for half of `--seconds`, and for the other half while JOINs keep the relay
/// hashing invite codes.
fn beside_hashes(args: &Options, bench: &mut Bench) -> Result<MeasuredRun, Error> {
    let root = bench.workspace.root();
    let mut founder = bench.workspace.connect_founder(&bench.target, &[])?;
    let invite = bench
        .workspace
        .authority()?
        .invite(&mut founder, root, JOINERS as u8)?;

    let mut steady = Steady::connect(bench)?;
    let mut joiners = Vec::new();
    for number in 0..JOINERS {
        // Each joiner needs its own source address. It may be a racer's, since attempts are also counted by token.
        let target = source(bench, RACERS + number);
        // The relay limits JOINs per connection and minute, so each joiner needs many connections.
        let mut connections = Vec::new();
        for _ in 0..SPARES {
            let client = BlockingClient::authenticated(&target, bench.workspace.device(number), &[root])?;
            connections.push(steady.add(client)?);
        }
        joiners.push(Joiner {
            request: reservation(&invite),
            connections,
            asked: 0,
            due: Some(Instant::now()),
        });
    }

    let half = Duration::from_secs_f64(args.seconds / 2.0);
    let idle = steady.alone(half)?;

    hash_for(RAMP, &mut joiners, &mut steady)?;
    steady.discard_latencies();
    let window = Window::open(bench.server.as_ref())?;
    let answers = hash_for(half, &mut joiners, &mut steady)?;

    let busy = steady.take_latencies();
    let mut run = window.close(busy.len(), busy)?;
    run.extra = steady::p99_figures(&idle, &run.latencies, figure::P99_MS_IDLE, figure::P99_RATIO);
    run.extra.extend([
        (figure::HASHES_PER_S, answers.hashed as f64 / half.as_secs_f64()),
        (figure::TOLD_TO_COME_AGAIN, answers.busy as f64),
    ]);

    steady.drain(RACE_TIMEOUT)?;
    Ok(run)
}

/// A device that repeats the same JOIN to reserve an invite. The repetitions do not use the invite up, but the relay
/// hashes the invite code each time.
struct Joiner {
    request: Vec<u8>,
    /// The numbers of the joiner's connections.
    connections: Vec<usize>,
    /// JOINs sent so far, which selects the connection for the next one.
    asked: usize,
    /// When the next JOIN is due. `None` while one awaits its answer.
    due: Option<Instant>,
}

/// How the relay has answered the joiners.
#[derive(Default)]
struct Answers {
    hashed: u64,
    /// The JOINs that it was too busy for.
    busy: u64,
}

/// Has the joiners repeat their JOINs for this long, beside the SENDs of `steady`.
fn hash_for(length: Duration, joiners: &mut [Joiner], steady: &mut Steady) -> Result<Answers, Error> {
    let mut answers = Answers::default();
    let started = Instant::now();
    while started.elapsed() < length {
        let now = Instant::now();
        for joiner in joiners.iter_mut() {
            if joiner.due.is_some_and(|due| due <= now) {
                let connection = joiner.connections[joiner.asked / PER_CONNECTION % SPARES];
                steady.request(connection, &joiner.request)?;
                joiner.asked += 1;
                joiner.due = None;
            }
        }

        steady.turn()?;

        for answer in steady.take_answers() {
            let is_asker = |joiner: &&mut Joiner| joiner.connections.contains(&answer.connection);
            let joiner = joiners
                .iter_mut()
                .find(is_asker)
                .expect("only joiners send requests");
            match outcome(&answer.frame)? {
                Outcome::Reserved => {
                    answers.hashed += 1;
                    joiner.due = Some(now);
                }
                Outcome::HasherBusy => {
                    answers.busy += 1;
                    joiner.due = Some(Instant::now() + AGAIN);
                }
                Outcome::Refused => return Err(Error::Unexpected("a joiner with a seat was refused".into())),
            }
        }
    }
    Ok(answers)
}
