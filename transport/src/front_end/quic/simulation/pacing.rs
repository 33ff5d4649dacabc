//! A controller that states a rate, on a path without a bottleneck. The relay's end runs only when a packet has arrived or
//! its timer is due, as on a shard.

use super::super::Congestion;
use super::super::connection::read;
use super::*;
use quinn_proto::congestion::{Controller, ControllerMetrics};
use quinn_proto::{Dir, StreamId};
use std::any::Any;

const MS: Duration = Duration::from_millis(1);
const DELAY: Duration = Duration::from_millis(5);

/// A controller whose window never limits, with a rate in bits per second.
#[derive(Clone)]
struct Fixed(u64);

impl Controller for Fixed {
    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = ControllerMetrics::default();
        metrics.pacing_rate = Some(self.0);
        metrics
    }

    fn window(&self) -> u64 {
        1 << 20
    }

    fn initial_window(&self) -> u64 {
        self.window()
    }

    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// A connection on which the relay has more to send than any rate here allows.
struct Download {
    pair: Pair,
    stream: StreamId,
    /// The bytes that the relay sent in each millisecond.
    sent: Vec<usize>,
}

impl Download {
    fn start(congestion: Congestion) -> Self {
        let tuning = Tuning {
            congestion,
            mtu_discovery: false,
            ..Tuning::default()
        };
        let mut pair = Pair::start_tuned(
            drover_wire::quic::ALPN,
            TransportConfig::default(),
            &TLS.0,
            tuning,
        );
        (0..10).for_each(|_| pair.step(&mut Script(&[])));
        assert!(pair.inputs.contains(&Input::Connected));

        let stream = pair.connection.quic.streams().open(Dir::Uni).unwrap();
        let written = pair
            .connection
            .quic
            .send_stream(stream)
            .write(&vec![0; 1_000_000]);
        assert_eq!(written, Ok(1_000_000));
        pair.connection.has_received = true;
        Self {
            pair,
            stream,
            sent: Vec::new(),
        }
    }

    fn run_for_ms(&mut self, ms: u64) {
        let Self { pair, stream, sent } = self;
        let buffer = &mut Vec::new();
        for _ in 0..ms {
            let mut bytes = 0;
            let is_due = pair.connection.timeout().is_some_and(|at| at <= pair.now);
            if std::mem::take(&mut pair.connection.has_received) || is_due {
                pair.connection.quic.handle_timeout(pair.now);
                while let Some(transmit) = pair.connection.transmit(pair.now, 40, buffer) {
                    bytes += transmit.size;
                    for packet in buffer.chunks(transmit.segment_size.unwrap_or(transmit.size)) {
                        pair.packets.push((pair.now + DELAY, 0, None, packet.into()));
                    }
                    buffer.clear();
                }
            }
            sent.push(bytes);

            pair.client.handle_timeout(pair.now);
            while pair.client.poll_transmit(pair.now, 1, buffer).is_some() {
                pair.packets.push((pair.now + DELAY, 1, None, buffer[..].into()));
                buffer.clear();
            }
            pair.now += MS;
            pair.deliver();
            read(&mut pair.client, *stream, usize::MAX, |_| ());
        }
    }
}

#[test]
fn packets_leave_evenly_at_the_controllers_rate() {
    let congestion = Congestion::register("8-mbit", |_, _| Box::new(Fixed(8_000_000)));
    let mut download = Download::start(congestion);
    download.run_for_ms(500);

    let total: usize = download.sent.iter().sum();
    assert!((495_000..505_000).contains(&total), "{total}");
    assert!(
        download.sent.iter().all(|bytes| *bytes <= 3600),
        "{:?}",
        download.sent
    );
}

#[test]
fn a_rate_of_zero_leaves_the_pace_to_the_window() {
    let mut download = Download::start(Congestion::register("no-rate", |_, _| Box::new(Fixed(0))));
    download.run_for_ms(100);
    assert!(download.sent.iter().sum::<usize>() > 1_000_000);
}

#[test]
fn the_lowest_rate_holds_back_neither_acknowledgements_nor_the_close() {
    let mut download = Download::start(Congestion::register("1-bit", |_, _| Box::new(Fixed(1))));
    download.run_for_ms(2500);
    let packets = download.sent.iter().filter(|bytes| **bytes > 1000).count();
    assert!((2..=3).contains(&packets), "{packets}");

    for _ in 0..3 {
        let acks_before = download.pair.client.stats().frame_rx.acks;
        download.pair.client.ping();
        // That is the round trip, the 25 ms that an acknowledgement may wait, and a step at each end.
        download.run_for_ms(37);
        assert!(download.pair.client.stats().frame_rx.acks > acks_before);
    }

    download.pair.connection.close_now(download.pair.now, 0);
    download.pair.connection.has_received = true;
    download.run_for_ms(6);
    assert!(download.pair.closed.is_some());
}
