//! Measures the Skald protocol: live and store-and-forward messages from agents to their phones, presence, and idle
//! connections.

use super::{DRAIN_TIMEOUT, Scenario, TICK, fanout, flag, ramp, row, turn_until};
use crate::base::error::Error;
use crate::base::options::heading::{LINK, SPAWNED, TRANSPORTS};
use crate::base::options::{Options, Transport};
use crate::client::blocking::{BlockingClient, open_all};
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::client::wsframe;
use crate::figure;
use crate::figure::inflight::{InFlight, Latencies, latencies, record};
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::process::Process;
use crate::server::resources::Demand;
use crate::server::spawn::Relay;
use drover_client::Identity;
use drover_wire::skald::{Device, Frame, Login, NamespaceId, PATH, Role, Sealed, challenge_bytes, proto};
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const SKALD: Scenario = Scenario {
    name: "skald",
    about: "Skald messages and presence, beside Weald",
    example: "--spawn",
    headings: &[TRANSPORTS, SPAWNED, LINK],
    flags: &[
        flag::SECONDS, flag::SIZE_1024, flag::WINDOW, flag::BASELINES, ("ca", ""), ("pid", ""),
        ("connections", "Pairs of an agent and a phone [default: 100]"),
        ("rate", "SENDs per second of the Weald pairs that it is compared with, in place of the window"),
        ("url", "A running relay: ws://HOST:PORT or wss://HOST:PORT"),
    ],
    transports: &[Transport::Ws, Transport::Wss],
    run,
    baselines: weald,
    rows: &[RowKind::named(&["skald-live", "skald-stored"]).compared_with("weald-pairs")],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const SKALD_IDLE: Scenario = Scenario {
    name: "skald-idle",
    about: "Memory of idle Skald connections",
    example: "--spawn --runs 1",
    headings: flag::OWN_RELAY,
    flags: &[("connections", "Idle connections [default: 10000]")],
    transports: &[Transport::Ws, Transport::Wss],
    run: idle,
    demand: idle_demand,
    ..Scenario::DEFAULT
};

const PAIRS: usize = 100;
const SIZE_BYTES: usize = 1024;
const IDLE_CONNECTIONS: usize = 10_000;
/// Asks for a pairing window of the relay's default length.
const RELAY_DEFAULT_TTL: u32 = 0;
const NO_PUSH_TOKEN: &str = "";
/// The relay only stores a phone's X25519 key and passes it to the agent, so any value will do.
const DUMMY_X25519: [u8; 32] = [9; 32];

/// Messages and presence between pairs of an agent and a phone.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let count = args.connections.unwrap_or(PAIRS).max(1);
    let size = args.size_or(SIZE_BYTES);
    let site = Site::enter(args)?;
    let pairs = site.pair(count)?;
    let mut net = Net::new()?;
    for session in site.connect(&pairs)? {
        net.add(session)?;
    }

    let ciphertext = vec![0x5a; size];
    let message = |pair: &Pair, live| Sealed {
        ciphertext: &ciphertext,
        nonce: [1; 12],
        peer: pair.phone.public(),
        live,
    };
    let mut rows = Vec::new();
    for (name, what, live) in [
        ("skald-live", format!("live message, {size} B"), Some(true)),
        ("skald-stored", format!("durable message, {size} B"), Some(false)),
        ("skald-presence", "presence request".to_owned(), None),
    ] {
        let flows = pairs.iter().map(|pair| {
            let frame = match live {
                Some(live) => message(pair, live).to_vec(),
                None => presence_request().to_vec(),
            };
            let mut flow = Flow::default();
            wsframe::put_message(&frame, &mut flow.request);
            flow
        });
        let mut load = Traffic {
            flows: flows.collect(),
            // Nothing is sent until `measure` opens the window.
            window: 0,
            finished: 0,
            latencies: latencies(),
        };

        let runs = (0..args.runs)
            .map(|_| load.measure(args, &site, &mut net))
            .collect::<Result<_, _>>()?;
        rows.push(row(
            name,
            format!("{what}, {count} pairs, window {}", args.window),
            runs,
        ));
    }

    let runs = (0..args.runs)
        .map(|_| transitions(args, &site))
        .collect::<Result<_, _>>()?;
    rows.push(row(
        "skald-login",
        "a phone's login, ONLINE, disconnect and OFFLINE".into(),
        runs,
    ));
    Ok(rows)
}

/// Measures a comparable load on the Weald protocol: a group with one writer and one subscriber stands for each pair of
/// an agent and a phone.
fn weald(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.is_spawned() {
        return Ok(Vec::new());
    }
    let pairs = args.connections.or(Some(PAIRS));
    let args = Options {
        connections: pairs,
        groups: pairs,
        size: vec![args.size_or(SIZE_BYTES)],
        ..args.clone()
    };
    Ok(vec![Row {
        name: "weald-pairs".into(),
        ..fanout::run_alone(&args)?
    }])
}

/// The connections of `skald-idle`: those that are measured, and half as many again that warm the relay up.
fn idle_demand(args: &Options) -> Demand {
    let measured = args.connections.unwrap_or(IDLE_CONNECTIONS);
    Demand::with_own_sockets(measured.saturating_add(measured / 2))
}

/// Measures the resident memory per idle connection. An agent and its phone share a namespace, so the figure includes
/// half of a namespace's memory.
fn idle(args: &Options) -> Result<Vec<Row>, Error> {
    let pair_count = args.connections.unwrap_or(IDLE_CONNECTIONS).div_ceil(2).max(1);
    let measure = |_| {
        let mut site = Site::enter(args)?;
        let warm = site.pair(pair_count.div_ceil(2))?;
        let pairs = site.pair(pair_count)?;

        // Restart the relay, so that no namespace is in memory. The memory that the store needs for the pairings is
        // then already part of the first reading, and is not charged to the connections.
        let relay = site
            .relay
            .as_mut()
            .ok_or_else(|| Error::Usage("skald-idle needs --spawn".into()))?;
        relay.restart()?;
        let server = &Process::new(relay.pid())?;

        let settled = || {
            std::thread::sleep(Duration::from_secs(1));
            server.resident_bytes()
        };

        // These first connections absorb the relay's one-time allocations.
        let _warm = site.connect(&warm)?;
        let before = settled()?;
        let idle = site.connect(&pairs)?;

        let window = Window::open(Some(server))?;
        let each = settled()?.saturating_sub(before) as f64 / idle.len() as f64;
        let mut run = window.close(0, latencies())?;
        run.extra = vec![(figure::KIB_PER_CONNECTION, each / 1024.0)];
        Ok(run)
    };
    let runs = (0..args.runs).map(measure).collect::<Result<_, Error>>()?;
    Ok(vec![row(
        "skald-idle",
        format!("{} idle connections in {pair_count} namespaces", 2 * pair_count),
        runs,
    )])
}

/// Measures how long a phone takes to log in and disconnect, until its agent has had both presence events.
fn transitions(args: &Options, site: &Site) -> Result<MeasuredRun, Error> {
    let pair = &site.pair(1)?[0];
    let mut agent = site.login(pair, Role::Agent)?;
    let mut taken = latencies();

    let window = Window::open(site.server.as_ref())?;
    while window.elapsed().as_secs_f64() < args.seconds {
        let began = Instant::now();
        drop(site.login(pair, Role::Client(Device::ios(NO_PUSH_TOKEN)))?);
        for _ in ["ONLINE", "OFFLINE"] {
            wait_for(&mut agent, |frame| matches!(frame, Frame::PresenceEvent(_)))?;
        }
        record(&mut taken, began.elapsed().as_nanos() as u64, 1);
    }
    window.close(taken.len(), taken)
}

struct Pair {
    agent: Identity,
    phone: Identity,
}

/// The relay under load.
struct Site {
    relay: Option<Relay>,
    target: Target,
    server: Option<Process>,
}

impl Site {
    /// Spawns a relay with Skald on and its limits out of reach, or finds the one at `--url`.
    fn enter(args: &Options) -> Result<Self, Error> {
        let mut args = args.clone();
        let limits = ["IP_NEW_CONN_PER_MIN", "CONN_MSG_PER_MIN", "IDLE_TIMEOUT_SECS"]
            .map(|name| format!("DROVER_SKALD_{name}=1000000000"));
        // These go first, so that the user's `--env` overrides them.
        args.env
            .splice(..0, limits.into_iter().chain(["DROVER_SKALD=on".into()]));

        let relay = if args.is_spawned() {
            Some(Relay::start(&args)?)
        } else {
            None
        };
        let url = match (&relay, &args.url) {
            (Some(relay), _) => format!("{}://{}", args.transport().name(), relay.address),
            (None, Some(url)) => url.trim_end_matches('/').to_owned(),
            (None, None) => return Err(Error::Usage("--spawn or --url is needed".into())),
        };
        let path = if url.contains(PATH) { "" } else { PATH };
        let target = Target::parse(&format!("{url}{path}"))?;

        // A spawned relay's certificate is self-signed, so only that of another relay is verified. `handshake` tries
        // the system's roots with a connection that ends after the upgrade, so it suits any protocol.
        let target = if relay.is_some() {
            target
        } else {
            target.verified(&args, crate::client::blocking::handshake)?
        };

        let pid = relay.as_ref().map(Relay::pid).or(args.pid);
        let server = pid.map(Process::new).transpose()?;
        Ok(Self {
            relay,
            target,
            server,
        })
    }

    /// Creates namespaces with one authorized phone each.
    fn pair(&self, count: usize) -> Result<Vec<Pair>, Error> {
        let pairs: Vec<_> = (0..count)
            .map(|_| Pair {
                agent: Identity::generate(),
                phone: Identity::generate(),
            })
            .collect();

        open_all(count, |number| {
            let pair = &pairs[number];
            let token = crate::base::keys::random::<32>();
            let mut agent = self.login(pair, Role::Agent)?;

            let start = proto::PairingStart {
                pairing_token: token.into(),
                ttl: RELAY_DEFAULT_TTL,
            };
            agent.send(&Frame::PairingStart(start).to_vec())?;
            wait_for(&mut agent, |frame| matches!(frame, Frame::PairingReady(_)))?;

            // The login itself pairs the phone, so its connection is not needed afterwards.
            self.login(
                pair,
                Role::Pairing {
                    device: Device::ios(NO_PUSH_TOKEN),
                    x25519: DUMMY_X25519,
                    token,
                },
            )?;

            let authorize = proto::Authorize {
                clients: vec![pair.phone.public().0.into()],
            };
            agent.send(&Frame::Authorize(authorize).to_vec())?;
            wait_for(&mut agent, |frame| matches!(frame, Frame::AuthorizeOk(_)))?;
            Ok(agent)
        })?;
        Ok(pairs)
    }

    /// Logs both ends of each pair in. Connection `2n` is the agent of pair `n`, and `2n + 1` its phone.
    fn connect(&self, pairs: &[Pair]) -> Result<Vec<BlockingClient>, Error> {
        let roles = [Role::Agent, Role::Client(Device::ios(NO_PUSH_TOKEN))];
        open_all(2 * pairs.len(), |number| {
            self.login(&pairs[number / 2], roles[number % 2].clone())
        })
    }

    fn login(&self, pair: &Pair, role: Role) -> Result<BlockingClient, Error> {
        let mut session = BlockingClient::open(&self.target)?;
        let nonce = match wait_for(&mut session, |_| true)? {
            Frame::Challenge(challenge) => challenge.nonce.try_into().ok(),
            _ => None,
        };
        let nonce = nonce.ok_or_else(|| Error::Unexpected("the relay sent no challenge".into()))?;

        let identity = if role == Role::Agent {
            &pair.agent
        } else {
            &pair.phone
        };
        let login = Login {
            namespace: NamespaceId::of(&pair.agent.public()),
            key: identity.public(),
            role,
        };
        session.send(&login.frame(identity.sign(&challenge_bytes(&nonce))).to_vec())?;
        wait_for(&mut session, |frame| matches!(frame, Frame::AuthOk(_)))?;
        Ok(session)
    }
}

fn presence_request() -> Frame {
    Frame::PresenceRequest(proto::PresenceRequest {})
}

/// Decodes a frame; a refusal of any kind is an error.
fn decode(message: &[u8]) -> Result<Frame, Error> {
    let refusal = match Frame::decode(message) {
        Ok(Some(Frame::Error(error))) => error.code,
        Ok(Some(Frame::AuthError(error))) => error.code,
        Ok(Some(Frame::PeerOffline(_))) => "PeerOffline".into(),
        Ok(Some(frame)) => return Ok(frame),
        _ => "an unknown frame".into(),
    };
    Err(Error::Unexpected(format!("the relay sent {refusal}")))
}

fn wait_for(session: &mut BlockingClient, is_awaited: fn(&Frame) -> bool) -> Result<Frame, Error> {
    loop {
        let frame = session.message(decode)?;
        if is_awaited(&frame) {
            return Ok(frame);
        }
    }
}

/// The requests of one agent, which keeps a fixed number in flight. An operation ends when the message reaches the
/// phone, or when the presence list reaches the agent.
#[derive(Default)]
struct Flow {
    request: Vec<u8>,
    in_flight: InFlight,
    arrived: usize,
}

struct Traffic {
    flows: Vec<Flow>,
    window: usize,
    finished: u64,
    latencies: Latencies,
}

impl Traffic {
    fn measure(&mut self, args: &Options, site: &Site, net: &mut Net) -> Result<MeasuredRun, Error> {
        self.window = args.window.max(1);
        crate::link::ramp_begins();
        self.drive(net, ramp())?;
        self.finished = 0;
        self.latencies = latencies();

        let window = Window::open(site.server.as_ref())?;
        self.drive(net, Duration::from_secs_f64(args.seconds))?;
        let mut run = window.close(self.finished, latencies())?;

        self.window = 0;
        turn_until(net, self, DRAIN_TIMEOUT, "delivery", |load| {
            load.flows.iter().all(|flow| flow.in_flight.count() == 0)
        })?;
        run.latencies = self.latencies.clone();
        Ok(run)
    }

    fn drive(&mut self, net: &mut Net, length: Duration) -> Result<(), Error> {
        let began = Instant::now();
        while began.elapsed() < length {
            for pair in 0..self.flows.len() {
                net.nudge(2 * pair, self)?;
            }
            net.turn(Some(TICK), self)?;
        }
        Ok(())
    }
}

impl Load for Traffic {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        if Sealed::parse(message).is_some()
            || matches!(decode(message)?, Frame::Message(_) | Frame::PresenceList(_))
        {
            self.flows[connection / 2].arrived += 1;
        }
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        let flow = &mut self.flows[connection / 2];
        let arrived = std::mem::take(&mut flow.arrived);
        if !flow.in_flight.finished(arrived, now_ns, &mut self.latencies) {
            return Err(Error::Unexpected("more arrived than was sent".into()));
        }
        self.finished += arrived as u64;

        let is_agent = connection.is_multiple_of(2);
        if is_agent {
            let count = self.window.saturating_sub(flow.in_flight.count());
            for _ in 0..count {
                out.extend_from_slice(&flow.request);
            }
            flow.in_flight.sent(count, now_ns);
        }
        Ok(())
    }
}
