//! The same calls through servers other than the relay: the raw TCP and QUIC forwarders, and coturn.

use super::plan::Plan;
use super::room::{forwarded, load_forwarder};
use super::with_settings;
use crate::baseline::forward::Forwarder;
use crate::baseline::quic;
use crate::error::{Doing, Error};
use crate::link::Link;
use crate::measure::Row;
use crate::options::tools::Stack;
use crate::options::{Options, Side, Transport};
use crate::peer::{Peer, open_all};
use crate::peers::coturn;
use std::time::Duration;

/// The TCP forwarders, with the shortest time between two turns in µs.
const TCP: [(&str, u64); 2] = [("raw-forward", 0), ("raw-forward-turns", 500)];
const QUIC: [(&str, &str, Stack); 2] = [
    ("raw-quinn-proto", "bare quinn-proto", Stack::Proto),
    ("raw-quinn-tokio", "quinn on tokio", Stack::Tokio),
];

/// Measures the forwarders that correspond to the selected transports.
pub(crate) fn baselines(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    if args.side != Side::Both || args.until_p99.is_some() || !has_equal_frames(args) {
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
                    quic::join(&target, plan.seat(number).0)
                })?;
                let runs = load_forwarder(args, plan, peers, false, &forwarder.process)?;
                let mut settings = plan.settings();
                settings.insert("transport".into(), Transport::QuicDatagrams.name().into());
                rows.push(with_settings(Row::new(name, plan.what(what), runs), settings));
            }
        }
    }
    Ok(rows)
}

/// Measures coturn, if it is installed.
pub(crate) fn coturn(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    for plan in Plan::all(args)?.into_iter().filter(|_| has_equal_frames(args)) {
        let Some(server) = coturn::start(args)? else { break };
        let mut peers = Vec::new();
        for _ in 0..plan.calls {
            let call = crate::link::turn::call(server.address, plan.participants)
                .doing("set up a call on coturn")?;
            peers.extend(call.into_iter().map(Link::Turn).map(Peer::from));
        }
        let runs = load_forwarder(args, plan, peers, true, &server.process()?)?;
        let what = plan.what(&format!("coturn {} over UDP", server.version));
        rows.push(with_settings(Row::new("coturn", what, runs), plan.settings()));
    }
    Ok(rows)
}

/// The forwarders parse nothing, so they need frames of one size.
fn has_equal_frames(args: &Options) -> bool {
    args.call.traffic.unwrap_or_default().is_audio()
}
