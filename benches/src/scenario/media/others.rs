//! The same calls through servers other than the relay: the raw TCP and QUIC forwarders, coturn and NATS.

use super::crew::Crew;

use super::plan::Plan;
use super::room::{forwarded, forwarded_crew, load_forwarder};
use super::saturate::{NotPrepared, Venue, saturate};
use super::with_settings;
use crate::base::error::{Doing, Error};
use crate::base::options::tools::Stack;
use crate::base::options::{Options, Side, Transport};
use crate::client::blocking::{open_all, open_all_beside};
use crate::client::call::{Mapping, nats, turn};
use crate::client::connection::nats::Role;
use crate::scenario::repeat;
use crate::server::baseline::forward::Forwarder;
use crate::server::baseline::quic;
use crate::server::cores::Split;
use crate::server::measure::{MeasuredRun, Row};
use crate::server::peers::nats::Nats;
use crate::server::peers::server::Server;
use crate::server::peers::{coturn, with_and_without_tls};
use crate::server::table::{COTURN, Identity, NATS, RAW};
use std::time::Duration;

/// The work of each raw TCP forwarder, and the shortest time between two iterations of its event loop, in µs.
const TCP: [(&str, u64); 2] = [("forward", 0), ("forward-turns", 500)];
const QUIC: [(&str, &str, Stack); 2] = [
    ("quinn-proto", "bare quinn-proto", Stack::Proto),
    ("quinn-tokio", "quinn on tokio", Stack::Tokio),
];

/// Measures the forwarders that correspond to the selected transports.
pub(crate) fn baselines(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    // The forwarders parse nothing, so their frames must be of equal size.
    if !is_fixed_load_in_one_process(args) || !has_equal_frames(args) {
        return Ok(rows);
    }
    for plan in Plan::all(args)? {
        if args.has_transport(|transport| transport.quic().is_none()) {
            for (name, turn_us) in TCP {
                let runs = forwarded(args, plan, Duration::from_micros(turn_us))?;
                let what = plan.what(&format!("raw forwarding, turns of {turn_us} us"));
                rows.push(with_settings(
                    Row::of(RAW.doing(name), what, runs),
                    plan.settings(),
                ));
            }
        }

        if args.has_transport(|transport| transport == Transport::QuicDatagrams) {
            for (name, what, stack) in QUIC {
                let (forwarder, target) = Forwarder::quic(stack)?;
                let clients = open_all(plan.connections(), |number| {
                    let (call, _) = plan.participant(number);
                    quic::join(&target, call)
                })?;

                let runs = load_forwarder(args, plan, clients, &forwarder.process)?;
                let mut settings = plan.settings();
                settings.insert("transport".into(), Transport::QuicDatagrams.name().into());
                rows.push(with_settings(
                    Row::of(RAW.doing(name), plan.what(what), runs),
                    settings,
                ));
            }
        }
    }
    Ok(rows)
}

/// Measures NATS, if it is installed. Each call is a subject, to which all its participants publish and subscribe.
pub(crate) fn nats(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    if !is_fixed_load_in_one_process(args) {
        return Ok(rows);
    }

    for plan in Plan::all(args)? {
        for identity in with_and_without_tls(args, NATS.doing("calls")) {
            let has_tls = identity.server.is_encrypted;
            // Each load gets a server of its own. This one only shows that it starts, and its version.
            let Some(what) = Nats::start(args, has_tls)?.map(|server| server.what) else {
                return Ok(rows);
            };

            let set_up = |plan: Plan| {
                let started = Nats::start(args, has_tls)?
                    .ok_or_else(|| Error::Spawn("NATS does not start again".into()))?;
                let clients = connect_all(plan.connections(), &|number| {
                    let (call, _) = plan.participant(number);
                    Ok(Box::new(nats::Participant(
                        started.connect(call, Role::Subscriber)?,
                    )))
                })?;
                Ok((started.server, forwarded_crew(args, plan, clients)?))
            };
            rows.push(measure_peer(args, plan, identity, &what, &set_up)?);
        }
    }
    Ok(rows)
}

/// Measures coturn, if it is installed.
pub(crate) fn coturn(args: &Options) -> Result<Vec<Row>, Error> {
    // Each load gets a coturn of its own. This one only shows that it starts, and its version.
    let Some(version) = coturn::start(args)?.map(|server| server.version.clone()) else {
        return Ok(Vec::new());
    };

    let set_up = |plan| {
        let server =
            coturn::start(args)?.ok_or_else(|| Error::Spawn("coturn does not start again".into()))?;

        let crew = forwarded_crew(args, plan, join_coturn(&server, plan)?)?;
        Ok((server, crew))
    };
    let what = format!("coturn {version} over UDP");
    let measure = |plan| measure_peer(args, plan, COTURN.doing(""), &what, &set_up);
    Plan::all(args)?.into_iter().map(measure).collect()
}

fn join_coturn(server: &Server, plan: Plan) -> Result<Vec<Box<dyn Mapping>>, Error> {
    const DOING: &str = "set up a call on coturn";
    let count = plan.calls * plan.participants;
    let sockets = turn::Sockets::bind(server.address, count).doing(DOING)?;

    connect_all(count, &|number| {
        // A channel takes a round trip to set up, so listeners get none.
        let place = number % plan.participants;
        let mut recipients = Vec::new();
        if plan.tracks(place).next().is_some() {
            let call = number - place..number - place + plan.participants;
            recipients.extend(call.filter(|other| *other != number));
        }

        let participant = sockets.join(number, &recipients).doing(DOING)?;
        Ok(Box::new(participant))
    })
}

/// Connects the participant with this number to another server.
type Connect<'a> = &'a (dyn Fn(usize) -> Result<Box<dyn Mapping>, Error> + Sync);

/// Connects participants that need no attention until the call begins.
fn connect_all(count: usize, connect: Connect<'_>) -> Result<Vec<Box<dyn Mapping>>, Error> {
    open_all_beside(&mut [], count, connect, |_| Ok(()))
}

/// Starts another server, and connects a plan's participants to it.
type SetUp<'a> = &'a dyn Fn(Plan) -> Result<(Server, Crew), Error>;

/// Measures a plan on another server. With `--until-p99`, it searches for the highest load, as it does on the relay.
/// `what` describes the server.
pub(super) fn measure_peer(
    args: &Options,
    plan: Plan,
    identity: Identity,
    what: &str,
    set_up: SetUp<'_>,
) -> Result<Row, Error> {
    if let Some(bound_ms) = args.until_p99 {
        let mut venue = Restarted {
            args,
            plan,
            set_up,
            running: None,
        };
        return saturate(args, bound_ms, plan, identity, what, &mut venue);
    }

    let (server, mut crew) = set_up(plan)?;
    let process = server.process()?;
    let runs = repeat(args, |args| crew.measure(args, plan.calls, Some(&process)))?;
    Ok(with_settings(
        Row::of(identity, plan.what(what), runs),
        plan.settings(),
    ))
}

/// Another server, as [`saturate`] loads it in its search.
struct Restarted<'a> {
    args: &'a Options,
    plan: Plan,
    set_up: SetUp<'a>,
    running: Option<(Server, Crew)>,
}

impl Venue for Restarted<'_> {
    /// Starts a new server and new clients for each load. TURN's permissions expire after five minutes, and the bench's
    /// client does not renew them. moq-relay would still hold the groups of the last load.
    fn prepare(&mut self, load: usize) -> Result<(), NotPrepared> {
        self.running = None;
        let plan = self
            .plan
            .with_load(load)
            .map_err(|why| NotPrepared::by_generator(&why))?;
        self.running = Some((self.set_up)(plan)?);
        Ok(())
    }

    fn shares_cores(&self) -> bool {
        Split::of(self.args).is_none()
    }

    fn measure(&mut self, args: &Options, _load: usize) -> Result<MeasuredRun, Error> {
        let (server, crew) = self.running.as_mut().expect("a search prepares each load");
        crew.measure(args, crew.plan.calls, Some(&server.process()?))
    }
}

/// Whether the load is a stated one, not a search, and this process plays all participants.
fn is_fixed_load_in_one_process(args: &Options) -> bool {
    args.side == Side::Both && args.until_p99.is_none()
}

/// Whether all frames of the selected traffic have the same size. The raw forwarders parse nothing, so they can only be
/// measured with such traffic.
fn has_equal_frames(args: &Options) -> bool {
    args.call.main_traffic().is_audio()
}
