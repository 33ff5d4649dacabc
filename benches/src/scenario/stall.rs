//! A call whose listeners stop reading a busy group for half of each second. An operation is one frame at one listener.
//!
//! The speaker also writes to that group. The speaker is on the relay's side of the emulated network link, so a frame
//! crosses the link only once, on its way to a listener.

use super::drain::{Ending, drain};
use super::{Bench, Scenario, TICK, flag, row, stamped};
use crate::base::error::Error;
use crate::base::keys::random;
use crate::base::options::{Options, Transport};
use crate::client::blocking::{self, open_all};
use crate::client::call::weald::probe;
use crate::client::event_loop::{Load, Net};
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::measure::{MeasuredRun, Row, Window, lateness};
use drover_wire::id::CallId;
use drover_wire::weald::frame::{Frame, Wake};

#[rustfmt::skip]
pub(super) const CALL_BESIDE_STALL: Scenario = Scenario {
    name: "call-beside-stall",
    about: "A call whose listeners stop reading another group",
    example: "--spawn --link delay=20",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS],
    transports: Transport::FOR_CALLS,
    default_transports: &[Transport::Wss, Transport::QuicStreams, Transport::QuicDatagrams],
    run,
    ..Scenario::DEFAULT
};

const LISTENERS: usize = 4;
/// The time between two MEDIA frames of the speaker, who sends one envelope to the busy group with each frame.
const FRAME_NS: u64 = 20_000_000;
/// The listeners alternately read the busy group and stop reading it, each for this many frames, which is half a second.
const STALL_FRAMES: u64 = 25;
const FRAME_BYTES: usize = 160;
const ENVELOPE_BYTES: usize = 256;

/// Runs the scenario.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let bench = Bench::enter(args, LISTENERS + 1)?;
    let runs = super::repeat(args, |args| call(args, &bench))?;
    let what = format!("MEDIA to {LISTENERS} listeners whose other group is not read half of the time");
    Ok(vec![row("call-beside-stall", what, runs)])
}

/// Measures one run. A stall stops only the busy group's stream if it has one, and otherwise the whole connection.
fn call(args: &Options, bench: &Bench) -> Result<MeasuredRun, Error> {
    let group = bench.workspace.groups(1)[0];
    let call_id = CallId(random());

    // Only the listeners' transport is measured, so the speaker stays on WebSocket.
    let speaker = link::at_relay(|| bench.caller(&bench.target.websocket(), LISTENERS, &[group], call_id))?;
    let mut net = Net::new()?;
    for client in open_all(LISTENERS, |number| {
        let mut client = bench.caller(&bench.target, number, &[group], call_id)?;
        client.subscribe(group, 0)?;
        Ok(client)
    })? {
        net.add(client)?;
    }
    let speaker = net.add(speaker)?;
    let mut load = Listeners {
        unrecorded_sent_ns: Vec::new(),
        latencies: latencies(),
        unanswered_probes: 0,
    };

    let frames = (args.seconds * 1e9 / FRAME_NS as f64).ceil() as u64;
    let window = Window::open(bench.server.as_ref())?;
    let began_ns = net.now_ns();
    let mut late = latencies();
    for seq in 0..frames {
        let due_ns = began_ns + seq * FRAME_NS;
        while net.now_ns() < due_ns {
            net.turn_until(due_ns, &mut load)?;
        }

        if seq.is_multiple_of(STALL_FRAMES) {
            let stalled = (seq / STALL_FRAMES % 2 == 1).then_some(group);
            for number in 0..LISTENERS {
                net.stall(number, stalled, &mut load)?;
            }
        }

        record(&mut late, net.now_ns() - due_ns, 1);
        let frame = Frame::Media {
            call_id,
            stream: [0; 4],
            seq,
            ct: &stamped::ciphertext(FRAME_BYTES, due_ns),
        };
        net.send(speaker, &encoded(&frame))?;
        let unused_stamp_ns = 0;
        net.send(speaker, &stamped::send(group, ENVELOPE_BYTES, unused_stamp_ns))?;
    }
    for number in 0..LISTENERS {
        net.stall(number, None, &mut load)?;
    }

    let expected = frames * LISTENERS as u64;
    // The window closes before the drain, so that the wait is not measured. The operations and latencies are filled in
    // afterwards, to include late frames.
    let mut run = window.close(0, latencies())?;
    drain(&mut Ended {
        net: &mut net,
        listeners: &mut load,
        expected,
    })?;

    run.ops = load.latencies.len();
    run.latencies = load.latencies;
    run.extra.push((
        figure::LOST_PERCENT,
        100.0 * expected.saturating_sub(run.ops) as f64 / expected as f64,
    ));
    run.extra.extend(lateness(&late));
    Ok(run)
}

struct Listeners {
    /// The scheduled send times of the frames from the current socket read. `settle` turns them into latencies.
    unrecorded_sent_ns: Vec<u64>,
    latencies: Latencies,
    unanswered_probes: usize,
}

/// The call after its last frame was sent.
struct Ended<'a> {
    net: &'a mut Net,
    listeners: &'a mut Listeners,
    expected: u64,
}

impl Ending for Ended<'_> {
    fn turn(&mut self) -> Result<(), Error> {
        self.net.turn(Some(TICK), self.listeners)
    }

    fn missing(&self) -> u64 {
        self.expected.saturating_sub(self.listeners.latencies.len())
    }

    fn messages(&self) -> u64 {
        self.net.messages()
    }

    fn probe(&mut self) -> Result<bool, Error> {
        self.listeners.unanswered_probes = self.net.connections();
        (0..self.net.connections()).try_for_each(|number| self.net.send(number, &probe()))?;
        Ok(true)
    }

    fn has_unanswered_probes(&self) -> bool {
        self.listeners.unanswered_probes > 0
    }
}

impl Load for Listeners {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        match blocking::decode(message)? {
            Frame::Media { ct, .. } => self.unrecorded_sent_ns.push(stamped::sent_ns(ct)),
            Frame::Wake(Wake::Capability { .. }) if self.unanswered_probes > 0 => self.unanswered_probes -= 1,
            Frame::Push { .. } | Frame::SendAck { .. } | Frame::SubAck { .. } => {}
            frame => return Err(blocking::unexpected(&frame)),
        }
        Ok(())
    }

    fn settle(&mut self, _: usize, now_ns: u64, _: &mut Vec<u8>) -> Result<(), Error> {
        for due_ns in self.unrecorded_sent_ns.drain(..) {
            record(&mut self.latencies, now_ns.saturating_sub(due_ns), 1);
        }
        Ok(())
    }
}
