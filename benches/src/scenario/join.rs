//! Two measurements of JOIN, the request that redeems an invite. In the first, many devices race for an invite that can
//! be used only once (it has one seat), and an operation is one answered JOIN. In the second, the relay hashes invite
//! codes while the same shard serves SENDs, and an operation is one acknowledged SEND.
//!
//! The relay limits attempts per token and source, so every connection claims its own address in a proxy
//! header. A relay that is not spawned needs `WEALD_RELAY_TRUSTED_PROXY_HOPS=1` for that. JOINs are also
//! limited per connection and minute.

use super::steady::{self, Carries, Steady};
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

    let groups = bench.workspace.groups(steady::WRITERS);
    let mut net = Net::new()?;
    for (number, &group) in groups.iter().enumerate() {
        net.add(bench.workspace.connect(&bench.target, number, group)?)?;
    }
    let mut load = Beside {
        steady: Steady::new(groups.into_iter()),
        joiners: Vec::new(),
        hashed: 0,
        busy_answers: 0,
    };

    for joiner in 0..JOINERS {
        // Each joiner needs its own source address. It may be a racer's, since attempts are also counted by token.
        let target = source(bench, RACERS + joiner);
        // The relay limits JOINs per connection and minute, so each joiner needs many connections.
        for _ in 0..SPARES {
            net.add(BlockingClient::authenticated(
                &target,
                bench.workspace.device(joiner),
                &[root],
            )?)?;
        }
        load.joiners.push(Joiner {
            request: reservation(&invite),
            asked: 0,
            state: State::Idle { until_ns: 0 },
        });
    }

    let half = Duration::from_secs_f64(args.seconds / 2.0);
    steady::turn_for(&mut net, &mut load, RAMP)?;
    load.steady.latencies.reset();
    steady::turn_for(&mut net, &mut load, half)?;
    let idle = load.steady.take_latencies();

    let deadline = Instant::now() + RAMP;
    load.hash_until(&mut net, deadline)?;
    load.steady.latencies.reset();
    load.hashed = 0;
    load.busy_answers = 0;
    let window = Window::open(bench.server.as_ref())?;
    load.hash_until(&mut net, Instant::now() + half)?;

    let busy = load.steady.take_latencies();
    let sent = busy.len();
    let hashed = load.hashed;
    let busy_answers = load.busy_answers;
    let p99_ms = |latencies: &Latencies| latencies.value_at_quantile(0.99) as f64 / 1e6;
    let idle_ms = p99_ms(&idle);
    let busy_ms = p99_ms(&busy);
    let mut run = window.close(sent, busy)?;
    run.extra = vec![
        (figure::P99_MS_IDLE, idle_ms),
        (figure::P99_RATIO, busy_ms / idle_ms),
        (figure::HASHES_PER_S, hashed as f64 / half.as_secs_f64()),
        (figure::TOLD_TO_COME_AGAIN, busy_answers as f64),
    ];

    turn_until(&mut net, &mut load, RACE_TIMEOUT, "answer to a JOIN", |load| {
        load.steady.is_quiet()
            && load
                .joiners
                .iter()
                .all(|joiner| !matches!(joiner.state, State::Asked))
    })?;
    Ok(run)
}

/// The load that measures steady SENDs beside JOINs. The relay hashes the invite code of each JOIN to verify it.
struct Beside {
    steady: Steady,
    joiners: Vec<Joiner>,
    hashed: u64,
    busy_answers: u64,
}

/// A device that repeats the same JOIN to reserve an invite. The repetitions do not use the invite up, but the relay
/// hashes the invite code each time.
struct Joiner {
    request: Vec<u8>,
    /// JOINs sent so far, which selects the connection for the next one.
    asked: usize,
    state: State,
}

enum State {
    /// The joiner waits until this time on the loop's clock before its next JOIN.
    Idle { until_ns: u64 },
    /// The relay was busy and has asked the joiner to retry. `Load::settle`, which knows the time, schedules the retry.
    ToldToComeAgain,
    /// The JOIN is due, and the next call of `Load::settle` for the joiner's connection writes it.
    Asking,
    /// The JOIN awaits its answer.
    Asked,
}

impl Beside {
    fn joiner_of(&self, connection: usize) -> Option<usize> {
        (!self.steady.has(connection)).then(|| (connection - steady::WRITERS) / SPARES)
    }

    /// Runs the event loop until `deadline`, sending the steady SENDs and a new JOIN for each joiner that is ready for
    /// one.
    fn hash_until(&mut self, net: &mut Net, deadline: Instant) -> Result<(), Error> {
        while Instant::now() < deadline {
            let now_ns = net.now_ns();
            for number in 0..self.joiners.len() {
                let joiner = &mut self.joiners[number];
                if matches!(joiner.state, State::Idle { until_ns } if until_ns <= now_ns) {
                    let spare = joiner.asked / PER_CONNECTION % SPARES;
                    joiner.asked += 1;
                    joiner.state = State::Asking;
                    net.nudge(steady::WRITERS + number * SPARES + spare, self)?;
                }
            }
            steady::turn(net, self)?;
        }
        Ok(())
    }
}

impl Load for Beside {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        let Some(number) = self.joiner_of(connection) else {
            return self.steady.message(connection, message);
        };

        self.joiners[number].state = match outcome(message)? {
            Outcome::Reserved => {
                self.hashed += 1;
                State::Idle { until_ns: 0 }
            }
            Outcome::HasherBusy => {
                self.busy_answers += 1;
                State::ToldToComeAgain
            }
            Outcome::Refused => return Err(Error::Unexpected("a joiner with a seat was refused".into())),
        };
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        let Some(number) = self.joiner_of(connection) else {
            return self.steady.settle(connection, now_ns, out);
        };
        let joiner = &mut self.joiners[number];
        match joiner.state {
            State::Asking => {
                joiner.state = State::Asked;
                wsframe::put_message(&joiner.request, out);
            }
            State::ToldToComeAgain => {
                joiner.state = State::Idle {
                    until_ns: now_ns + AGAIN.as_nanos() as u64,
                }
            }
            State::Idle { .. } | State::Asked => (),
        }
        Ok(())
    }
}

impl Carries for Beside {
    fn steady(&mut self) -> &mut Steady {
        &mut self.steady
    }
}
