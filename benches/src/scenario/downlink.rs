//! Measures a call between a speaker and a listener, in which only the way from the relay to the listener crosses the
//! emulated network link. An operation is one frame at the listener.
//!
//! In the `media` scenario the senders cross the link too, so an outage also makes frames wait at their senders. Here a
//! frame can only wait in the relay or on its way to the listener.

use super::{Bench, Scenario, flag, row, stamped};
use crate::base::error::Error;
use crate::base::keys::random;
use crate::base::options::{Options, Transport};
use crate::client::blocking;
use crate::client::event_loop::{Load, Net};
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_wire::id::CallId;
use drover_wire::weald::frame::Frame;

#[rustfmt::skip]
pub(super) const CALL_DOWNLINK: Scenario = Scenario {
    name: "call-downlink",
    about: "The age of a call's frames when only the way to the listener crosses the link",
    example: "--spawn --seconds 14 --link delay=20,down.outage=4000,period=9000",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS],
    transports: Transport::FOR_CALLS,
    default_transports: &[Transport::Wss, Transport::QuicStreams, Transport::QuicDatagrams],
    run,
    ..Scenario::DEFAULT
};

const FRAME_NS: u64 = 20_000_000;
const FRAME_BYTES: usize = 160;
/// A frame above this age is of no use in a conversation.
const OLD_NS: u64 = 500_000_000;

/// Runs the scenario.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let bench = Bench::enter(args, 2)?;
    let runs = (0..args.runs)
        .map(|_| call(args, &bench))
        .collect::<Result<_, _>>()?;
    let what = "MEDIA to one listener, from a speaker beside the relay".into();
    Ok(vec![row("call-downlink", what, runs)])
}

/// Measures the frames that arrive while the speaker talks. Frames that are still under way at the end are not counted,
/// neither as older than `OLD_NS` nor as lost: a frame counts as lost only if a later one has arrived.
fn call(args: &Options, bench: &Bench) -> Result<MeasuredRun, Error> {
    let call_id = CallId(random());
    let mut net = Net::new()?;
    // The speaker connects from the relay's network namespace, so its frames do not cross the emulated link. Only the
    // listener uses the transport that is being measured.
    let speaker = net.add(link::at_relay(|| {
        bench.caller(&bench.target.websocket(), 0, &[], call_id)
    })?)?;
    net.add(bench.caller(&bench.target, 1, &[], call_id)?)?;
    let mut load = Listener {
        unrecorded_sent_ns: Vec::new(),
        latencies: latencies(),
        old: 0,
        expected: 0,
    };

    let window = Window::open(bench.server.as_ref())?;
    let began_ns = net.now_ns();
    for seq in 0..(args.seconds * 1e9 / FRAME_NS as f64).ceil() as u64 {
        let due_ns = began_ns + seq * FRAME_NS;
        let frame = Frame::Media {
            call_id,
            stream: [0; 4],
            seq,
            ct: &stamped::ciphertext(FRAME_BYTES, due_ns),
        };
        net.send(speaker, &encoded(&frame))?;

        while net.now_ns() < due_ns + FRAME_NS {
            net.turn_until(due_ns + FRAME_NS, &mut load)?;
        }
    }

    let arrived = load.latencies.len();
    let mut run = window.close(arrived, load.latencies)?;
    let lost_percent = 100.0 * load.expected.saturating_sub(arrived) as f64 / load.expected.max(1) as f64;
    run.extra.extend([
        (figure::LOST_PERCENT, lost_percent),
        (figure::OLDER_THAN_500_MS, load.old as f64),
    ]);
    Ok(run)
}

struct Listener {
    /// The scheduled send times of the frames from the current socket read. `settle` turns them into latencies.
    unrecorded_sent_ns: Vec<u64>,
    latencies: Latencies,
    /// The frames that were older than [`OLD_NS`] when they arrived.
    old: u64,
    /// How many frames should have arrived by now: the highest sequence number received, plus one.
    expected: u64,
}

impl Load for Listener {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        match blocking::decode(message)? {
            Frame::Media { ct, seq, .. } => {
                self.unrecorded_sent_ns.push(stamped::sent_ns(ct));
                self.expected = self.expected.max(seq + 1);
                Ok(())
            }
            frame => Err(blocking::unexpected(&frame)),
        }
    }

    fn settle(&mut self, _: usize, now_ns: u64, _: &mut Vec<u8>) -> Result<(), Error> {
        for due_ns in self.unrecorded_sent_ns.drain(..) {
            let age_ns = now_ns.saturating_sub(due_ns);
            record(&mut self.latencies, age_ns, 1);
            if age_ns > OLD_NS {
                self.old += 1;
            }
        }
        Ok(())
    }
}
