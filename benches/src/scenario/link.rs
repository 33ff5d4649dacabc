//! Measures the bench's emulated network link itself: evenly spaced UDP packets in each direction, and the same packets
//! over loopback for comparison. No relay takes part.
//!
//! `added_p99_ms` is the p99 latency over the link, minus its highest stated delay and minus the p99 over loopback. Without
//! a bottleneck or reordering, that is the error of the emulation.

use super::drain::WAIT_MAX;
use super::{Scenario, flag, joined, row};
use crate::base::error::{Doing, Error};
use crate::base::options::usage::Traits;
use crate::base::options::{Options, heading};
use crate::figure;
use crate::figure::inflight::{latencies, record};
use crate::link::{self, shape::Shapes};
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window, lateness};
use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const LINK: Scenario = Scenario {
    name: "link",
    about: "The delay, loss and rate that the emulated link delivers, without a relay",
    example: "--link delay=20,loss=1",
    headings: &[heading::LINK],
    flags: &[
        flag::SECONDS,
        ("size", "Bytes of one IP packet [default: 200]"),
        ("rate", "Packets per second [default: 20000]"),
        ("vary", "Compare values of a parameter of --link. Repeat it for every combination"),
    ],
    traits: Traits { measures_link: true, ..Traits::NONE },
    transports: &[],
    run,
    windows: |_, _| 3,
    rows: &[RowKind::named(&["link-up", "link-down", "loopback"]).showing(&[
        figure::P50_MS, figure::P99_MS, figure::ADDED_P99_MS, figure::LOST_PERCENT, figure::KBIT_PER_S,
    ])],
    ..Scenario::DEFAULT
};

/// Packets per second.
const RATE: f64 = 20_000.0;
/// The default size of an IP packet, including its headers.
const SIZE_BYTES: usize = 200;
/// The size of the IP and UDP headers together.
const IP_UDP_HEADER_BYTES: usize = 28;
/// The receiving socket's buffer is large, so that its own drops do not count as losses of the link.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
/// How often an idle receiver checks whether more packets can arrive.
const SILENCE: Duration = Duration::from_millis(50);

/// Measures the latency and loss of UDP packets. Each round sends them over loopback, then over the emulated link
/// towards the relay, and then towards the client.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let size = args.size_or(SIZE_BYTES);
    let rate = args.rate.unwrap_or(RATE);
    // The payload must hold a time stamp of eight bytes.
    if !(IP_UDP_HEADER_BYTES + 8..=1500).contains(&size) {
        return Err(Error::Usage(
            "--size is that of an IP packet here: 36 to 1500".into(),
        ));
    }
    let shapes = Shapes::parse(&args.network.link)?;
    if shapes.has_competitors() {
        return Err(Error::Usage(
            "link measures the link alone, without compete".into(),
        ));
    }

    let bind = |host: &str| UdpSocket::bind((host, 0)).doing("bind a UDP socket");
    let names = [
        ("link-up", "to the relay's end"),
        ("link-down", "to the client's end"),
        ("loopback", "over loopback"),
    ];
    let mut rows =
        names.map(|(name, way)| row(name, format!("{rate} packets/s of {size} B {way}"), Vec::new()));
    let [up, down, loopback] = &mut rows;

    for round in 0..args.runs {
        // The round only selects where the link's bandwidth traces begin, so `send` does not need it.
        let round_args = args.later(round);
        link::begin_run(&round_args);
        let no_delay_ms = 0.0;
        let plain = send(args, &bind("127.0.0.1")?, &bind("127.0.0.1")?, no_delay_ms)?;

        let client = bind(link::CLIENT)?;
        let relay = link::at_relay(|| bind(&link::relay_host()))?;
        for (direction, from, to, delay_ms) in [
            (&mut *up, &client, &relay, shapes.up.delay_ms.highest()),
            (&mut *down, &relay, &client, shapes.down.delay_ms.highest()),
        ] {
            let mut run = send(args, from, to, delay_ms)?;
            let p99s = run.latency_ms(0.99).zip(plain.latency_ms(0.99));
            run.extra
                .extend(p99s.map(|(linked, plain)| (figure::ADDED_P99_MS, linked - delay_ms - plain)));
            direction.runs.push(run);
        }
        loopback.runs.push(plain);
    }
    Ok(rows.into())
}

/// Sends evenly spaced packets from one socket to the other, and measures their latencies. `delay_ms` is the stated
/// delay of the link between them, which is left out of the run's duration so that it does not lower the rate.
fn send(args: &Options, from: &UdpSocket, to: &UdpSocket, delay_ms: f64) -> Result<MeasuredRun, Error> {
    let size = args.size_or(SIZE_BYTES);
    let rate = args.rate.unwrap_or(RATE);
    let packets = (rate * args.seconds).ceil() as u64;
    let connect = || {
        from.connect(to.local_addr()?)?;
        socket2::SockRef::from(to).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        to.set_read_timeout(Some(SILENCE))
    };
    connect().doing("set up a UDP socket")?;

    let no_server = None;
    let window = Window::open(no_server)?;
    let began = Instant::now();
    let ended = OnceLock::new();
    let now_ns = || began.elapsed().as_nanos() as u64;
    let mut transit_times = latencies();
    let mut last_ns = 0;
    let mut send_delays = latencies();
    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let mut packet = vec![0; size - IP_UDP_HEADER_BYTES];
            let sent = (0..packets).try_for_each(|number| {
                let due = Duration::from_secs_f64(number as f64 / rate);
                thread::sleep(due.saturating_sub(began.elapsed()));
                let late_ns = now_ns().saturating_sub(due.as_nanos() as u64);
                let samples = 1;
                record(&mut send_delays, late_ns, samples);
                packet[..8].copy_from_slice(&now_ns().to_le_bytes());
                from.send(&packet).map(drop)
            });
            ended.get_or_init(Instant::now);
            sent
        });

        let mut stamp = [0; 8];
        while transit_times.len() < packets {
            if ended.get().is_some_and(|time| time.elapsed() > WAIT_MAX) {
                link::discard_packets();
                break;
            }

            // No more can arrive once the sender has ended and all its packets have left the emulated link.
            let is_over = ended.get().is_some_and(|time| link::has_carried(*time));
            match to.recv(&mut stamp) {
                Ok(_) => {
                    last_ns = now_ns();
                    record(
                        &mut transit_times,
                        last_ns.saturating_sub(u64::from_le_bytes(stamp)),
                        1,
                    );
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock && is_over => break,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return Err(error),
            }
        }
        joined(sender)
    })
    .doing("send UDP packets")?;

    let received = transit_times.len();
    let mut run = window.close(received, transit_times)?;
    // Leave the emulator's own statistics out of the report. They cover both directions of the link, whereas this run's
    // packets used only one, or none if they went over loopback.
    run.link = None;
    // The run lasts until the last arrival, less the link's delay, but at least as long as the sending.
    run.elapsed_ns = last_ns
        .saturating_sub((delay_ms * 1e6) as u64)
        .max((args.seconds * 1e9) as u64);

    run.extra
        .extend(run.latency_ms(0.0).map(|ms| (figure::MIN_MS, ms)));
    run.extra.extend([
        (
            figure::LOST_PERCENT,
            100.0 * (packets - received) as f64 / packets as f64,
        ),
        (figure::KBIT_PER_S, run.rate() * size as f64 * 8.0 / 1e3),
    ]);
    run.extra.extend(lateness(&send_delays));
    Ok(run)
}
