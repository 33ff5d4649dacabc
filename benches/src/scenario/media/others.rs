//! The same calls through servers other than the relay: the raw TCP and QUIC forwarders, coturn and NATS.

use super::crew::Crew;
use super::frames::Masking;
use super::plan::Plan;
use super::room::{forwarded, forwarded_crew, load_forwarder};
use super::saturate::{NotPrepared, Venue, saturate};
use super::with_settings;
use crate::baseline::forward::Forwarder;
use crate::baseline::quic;
use crate::connection::ByteStream;
use crate::connection::nats::Role;
use crate::cores::Split;
use crate::error::{Doing, Error};
use crate::measure::{MeasuredRun, Row};
use crate::options::tools::Stack;
use crate::options::{Options, Side, Transport};
use crate::peer::{Peer, open_all};
use crate::peers::nats::Nats;
use crate::peers::server::Server;
use crate::peers::{coturn, with_and_without_tls};
use std::time::Duration;

/// The row name of each raw TCP forwarder, and the shortest time between two iterations of its event loop, in µs.
const TCP: [(&str, u64); 2] = [("raw-forward", 0), ("raw-forward-turns", 500)];
const QUIC: [(&str, &str, Stack); 2] = [
    ("raw-quinn-proto", "bare quinn-proto", Stack::Proto),
    ("raw-quinn-tokio", "quinn on tokio", Stack::Tokio),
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
                rows.push(with_settings(Row::new(name, what, runs), plan.settings()));
            }
        }

        if args.has_transport(|transport| transport == Transport::QuicDatagrams) {
            for (name, what, stack) in QUIC {
                let (forwarder, target) = Forwarder::quic(stack)?;
                let peers = open_all(plan.connections(), |number| {
                    let (call, _) = plan.seat(number);
                    quic::join(&target, call)
                })?;
                // The bench builds its frames with a WebSocket mask, but over QUIC they travel without it.
                let runs = load_forwarder(args, plan, peers, Masking::Removed, &forwarder.process)?;
                let mut settings = plan.settings();
                settings.insert("transport".into(), Transport::QuicDatagrams.name().into());
                rows.push(with_settings(Row::new(name, plan.what(what), runs), settings));
            }
        }
    }
    Ok(rows)
}

/// Measures the calls on coturn, on NATS and on the raw forwarders.
pub(crate) fn peers(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = coturn(args)?;
    rows.extend(nats(args)?);
    rows.extend(baselines(args)?);
    Ok(rows)
}

/// Measures NATS, if it is installed. Each call is a subject, to which all its participants publish and subscribe.
fn nats(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    if !is_fixed_load_in_one_process(args) {
        return Ok(rows);
    }

    for plan in Plan::all(args)? {
        for (name, has_tls) in with_and_without_tls(args, ["nats-calls", "nats-calls-tls"]) {
            let Some(nats) = Nats::start(args, has_tls)? else {
                return Ok(rows);
            };
            let peers = open_all(plan.connections(), |number| {
                let (call, _) = plan.seat(number);
                nats.connect(call, Role::Subscriber).map(Peer::from)
            })?;

            let runs = load_forwarder(args, plan, peers, Masking::Kept, &nats.server.process()?)?;
            let row = Row::new(name, plan.what(&nats.what), runs);
            rows.push(with_settings(row, plan.settings()));
        }
    }
    Ok(rows)
}

/// Measures coturn, if it is installed and the traffic is audio, whose frames all have one size. With `--until-p99`, it
/// searches for the most calls, as it does on the relay.
fn coturn(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    if !has_equal_frames(args) {
        return Ok(rows);
    }

    for plan in Plan::all(args)? {
        let Some(server) = coturn::start(args)? else { break };
        let what = format!("coturn {} over UDP", server.version);
        if let Some(bound_ms) = args.until_p99 {
            // Each step of the search starts a coturn of its own. This one was needed only to read the version.
            drop(server);
            let mut venue = Coturn {
                args,
                plan,
                running: None,
            };
            let found = saturate(args, bound_ms, plan, &what, &mut venue)?;
            rows.push(Row {
                name: "coturn-saturated",
                ..found
            });
        } else {
            // coturn passes the bench's frames on unchanged, so they arrive with their WebSocket mask.
            let runs = load_forwarder(
                args,
                plan,
                join_coturn(&server, plan)?,
                Masking::Kept,
                &server.process()?,
            )?;
            rows.push(with_settings(
                Row::new("coturn", plan.what(&what), runs),
                plan.settings(),
            ));
        }
    }
    Ok(rows)
}

/// Measures coturn like [`coturn()`], but only if the relay is on this machine too. A comparison with another machine
/// would say nothing.
pub(crate) fn coturn_capacity(args: &Options) -> Result<Vec<Row>, Error> {
    if args.is_spawned() {
        coturn(args)
    } else {
        Ok(Vec::new())
    }
}

fn join_coturn(server: &Server, plan: Plan) -> Result<Vec<Peer>, Error> {
    let mut peers = Vec::new();
    for _ in 0..plan.calls {
        let call = crate::connection::turn::call(server.address, plan.participants)
            .doing("set up a call on coturn")?;
        peers.extend(call.into_iter().map(ByteStream::Turn).map(Peer::from));
    }
    Ok(peers)
}

/// The coturn server that [`saturate`] loads in its search for the most calls.
struct Coturn<'a> {
    args: &'a Options,
    plan: Plan,
    running: Option<(Server, Crew)>,
}

impl Venue for Coturn<'_> {
    /// Starts a new coturn and new clients for each load, because TURN's permissions expire after five minutes and the
    /// bench's client does not renew them.
    fn prepare(&mut self, load: usize) -> Result<(), NotPrepared> {
        self.running = None;
        let plan = self.plan.with_load(load)?;
        let server =
            coturn::start(self.args)?.ok_or_else(|| Error::Spawn("coturn does not start again".into()))?;
        let crew = forwarded_crew(self.args, plan, join_coturn(&server, plan)?, Masking::Kept)?;
        self.running = Some((server, crew));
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
    args.call.traffic.unwrap_or_default().is_audio()
}
