//! A path that goes down and comes back, and a client that changes its address. As in the shard loop, the connection
//! acts only on a packet, on output or on its own timer.

use super::super::connection::read;
use super::super::tuning::Recovery;
use super::super::webtransport;
use super::bottleneck::{framed, message};
use super::*;
use crate::front_end::framing::{Framed, Framer};
use drover_engine::core::outbox::Outbox;
use drover_test_features::runs::usual_or_long;
use drover_wire::quic::{self, Features};
use quinn_proto::{Dir, StreamId};
use std::mem;

const DELAY: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);
const NEW_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);
/// A HEADERS frame that asks for a WebTransport session at `https://localhost/v1`, with QPACK's static table.
const SESSION_REQUEST: &[u8] =
    b"\x01\x2c\0\0\xcf\xd7\x50\x09localhost\x51\x03/v1\x27\x02:protocol\x0cwebtransport";
/// The stamp of the frames that a test waits for.
const FRESH: [u8; 8] = *b"is fresh";

struct World {
    pair: Pair,
    control: StreamId,
    outbox: Outbox,
    framed: Box<Framed>,
    /// If set, the relay forwards a frame with this stamp in each step, as in a call of five.
    speech: Option<[u8; 8]>,
    /// The path's delay each way.
    delay: Duration,
    /// The path drops larger packets, in both directions. It is 0 during an outage.
    mtu: usize,
    /// Which of the next packets on the path are lost, beginning with the lowest bit.
    losses: u32,
    relay_packets: usize,
    /// The times and sizes of the packets that the relay has sent to the client's present address.
    sent_to_client: Vec<(Instant, usize)>,
    /// What the client has read in the last step.
    received: Vec<u8>,
}

fn open_stream(client: &mut Connection, bytes: &[u8]) -> StreamId {
    let stream = client.streams().open(Dir::Bi).unwrap();
    client.send_stream(stream).write(bytes).unwrap();
    stream
}

impl World {
    fn new(alpn: &[u8], features: Features, delay: Duration) -> Self {
        Self::with_recovery(alpn, features, delay, Recovery::Calls)
    }

    fn with_recovery(alpn: &[u8], features: Features, delay: Duration, recovery: Recovery) -> Self {
        crate::clock::begin();
        let tuning = Tuning {
            mtu_max: 1400,
            recovery,
            ..Tuning::default()
        };
        let mut pair = Pair::start_tuned(alpn, TransportConfig::default(), &TLS.0, tuning);
        while !pair.inputs.contains(&Input::Connected) {
            pair.step_by(delay, &mut Script(&[]));
        }

        if alpn == webtransport::ALPN {
            open_stream(&mut pair.client, SESSION_REQUEST);
        }
        // This is WebTransport's header for a stream of the first session. Over plain QUIC, any bytes will do.
        let control = open_stream(&mut pair.client, &[0x40, 0x41, 0]);
        pair.connection.output.features = features;

        let Framer::Other(framed) = Framer::other((Application::weald().framing)()) else {
            unreachable!()
        };
        let mut world = Self {
            pair,
            control,
            outbox: Outbox::default(),
            framed,
            speech: None,
            delay,
            mtu: usize::MAX,
            losses: 0,
            relay_packets: 0,
            sent_to_client: Vec::new(),
            received: Vec::new(),
        };
        world.run(2 * SECOND);
        assert_eq!(world.pair.connection.output.control.id, Some(control));
        world
    }

    fn carry(&mut self, to: usize, transmit: &Transmit, packet: Vec<u8>) {
        if to == CLIENT {
            if transmit.destination != self.pair.client_address {
                return;
            }
            self.sent_to_client.push((self.pair.now, packet.len()));
        }
        if packet.len() > self.mtu || (to == CLIENT && (self.pair.drops)(transmit)) {
            return;
        }

        let is_lost = self.losses & 1 == 1;
        self.losses >>= 1;
        if !is_lost {
            self.pair
                .packets
                .push((self.pair.now + self.delay, to, transmit.ecn, packet[..].into()));
        }
    }

    /// What the shard loop does in a turn, and in the turns that follow it at once.
    fn serve(&mut self) {
        let now = self.pair.now;
        let now_ms = crate::clock::mono(now);
        let QuicConnection { output, quic, .. } = &mut *self.pair.connection;
        quic.handle_timeout(now);
        if let Some(stamp) = self.speech {
            let frame = framed(&message(u64::from_be_bytes(stamp), 200)).bytes;
            if output
                .datagram(quic, &frame, &mut Default::default(), now_ms)
                .is_none()
            {
                output.carry_media(quic, now_ms);
                self.outbox.push_media(now_ms, frame);
            }
        }

        let mut buffer = Vec::new();
        loop {
            let QuicConnection { output, quic, .. } = &mut *self.pair.connection;
            output.flush(
                quic,
                &mut self.outbox,
                &mut self.framed,
                &mut Default::default(),
                now_ms,
                false,
            );
            self.pair.connection.advance(now);
            while let Some(transmit) = self.pair.connection.transmit(now, 1, &mut buffer) {
                self.relay_packets += 1;
                self.carry(CLIENT, &transmit, mem::take(&mut buffer));
            }
            if !self.pair.connection.has_made_room() {
                return;
            }
        }
    }

    fn step(&mut self) {
        let now = self.pair.now;
        let is_due = self.pair.connection.timeout().is_some_and(|at| at <= now);
        if mem::take(&mut self.pair.connection.has_received) || is_due || self.speech.is_some() {
            self.serve();
        }

        let mut buffer = Vec::new();
        self.pair.client.handle_timeout(now);
        while let Some(transmit) = self.pair.client.poll_transmit(now, 1, &mut buffer) {
            self.carry(SERVER, &transmit, mem::take(&mut buffer));
        }
        self.pair.now += STEP;
        self.pair.deliver();

        self.received.clear();
        read(&mut self.pair.client, self.control, usize::MAX, |bytes| {
            self.received.extend_from_slice(bytes)
        });
        while let Some(datagram) = self.pair.client.datagrams().recv() {
            self.received.extend_from_slice(&datagram);
        }
    }

    fn run(&mut self, time: Duration) {
        let until = self.pair.now + time;
        while self.pair.now < until {
            self.step();
        }
    }

    /// Runs until `is_done`, or for a minute. Returns how long that took.
    fn time_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Duration {
        let began = self.pair.now;
        while !is_done(self) && self.pair.now < began + 60 * SECOND {
            self.step();
        }
        self.pair.now - began
    }

    fn fresh_frames(&self) -> usize {
        self.received
            .windows(FRESH.len())
            .filter(|bytes| *bytes == FRESH)
            .count()
    }

    fn send_to_client(&mut self, bytes: usize) {
        assert!(self.outbox.push(framed(&vec![0; bytes])));
        self.serve();
    }

    /// Has the client make a short request, and returns how long the answer took.
    fn ask(&mut self) -> Duration {
        self.pair.inputs.clear();
        self.pair.client.send_stream(self.control).write(b"ask").unwrap();
        let has_arrived = |world: &Self| {
            world
                .pair
                .inputs
                .iter()
                .any(|input| matches!(input, Input::Data(_)))
        };
        let way_up = self.time_until(has_arrived);

        self.send_to_client(10);
        self.received.clear();
        way_up + self.time_until(|world| !world.received.is_empty())
    }
}

/// The listener sends nothing by itself, so the relay alone has to find out that the path is back.
#[test]
fn speech_resumes_within_a_second_after_an_outage() {
    for alpn in [quic::ALPN, webtransport::ALPN] {
        for features in [Features::NONE, Features::ALL] {
            for seconds in usual_or_long(vec![6], vec![2, 6, 12]) {
                let mut world = World::new(alpn, features, DELAY);
                world.speech = Some([0; 8]);
                world.run(SECOND);
                world.mtu = 0;
                world.run(seconds * SECOND);

                world.mtu = usize::MAX;
                world.speech = Some(FRESH);
                let silence = world.time_until(|world| world.fresh_frames() > 0);
                let mut frames = 0;
                for _ in 0..200 {
                    world.step();
                    frames += world.fresh_frames();
                }
                println!("{features:?}, {seconds} s: {silence:?}, then {frames} of 200 frames");
                assert!(silence < SECOND && frames >= 180);
            }
        }
    }
}

#[test]
fn a_listener_that_has_gone_costs_a_few_packets_a_second() {
    // After a download, the congestion window has room for many seconds of speech.
    for (download_bytes, delay) in [(1, DELAY), (1_000_000, DELAY), (1_000_000, 6 * DELAY)] {
        let mut world = World::new(quic::ALPN, Features::ALL, delay);
        world.send_to_client(download_bytes);
        world.run(3 * SECOND);
        world.speech = Some([0; 8]);
        world.run(SECOND);
        world.mtu = 0;
        world.run(6 * SECOND);

        world.relay_packets = 0;
        world.run(10 * SECOND);
        assert!(world.relay_packets <= 60, "{} packets", world.relay_packets);

        // Without a call, only the library's ever rarer probes remain.
        world.speech = None;
        world.relay_packets = 0;
        world.run(20 * SECOND);
        assert!(world.relay_packets <= 20, "{} packets", world.relay_packets);
    }
}

#[test]
fn a_download_resumes_once_its_client_is_heard_even_if_the_mtu_has_shrunk() {
    for (seconds, mtu) in [(7, usize::MAX), (9, usize::MAX), (7, 1200), (9, 1200)] {
        let mut world = World::new(quic::ALPN, Features::NONE, DELAY);
        assert!(world.pair.connection.quic.current_mtu() > 1200);

        // The client must have nothing left to acknowledge, or its request would reset the library's timer.
        world.send_to_client(1);
        world.run(SECOND);
        world.mtu = 0;
        world.send_to_client(200_000);
        world.run(seconds * SECOND);

        world.mtu = mtu;
        let wait = world.ask();
        assert!(wait < SECOND, "{seconds} s, MTU {mtu}: {wait:?}");
    }
}

#[test]
fn one_lost_packet_after_a_change_of_address_costs_less_than_a_second() {
    for address in [NEW_ADDRESS, SocketAddr::new(ADDRESS.ip(), 2)] {
        for lost in 0..6 {
            let mut world = World::new(quic::ALPN, Features::NONE, DELAY);
            world.pair.client_address = address;
            world.losses = 1 << lost;

            // The first answer can leave with the challenge, and only the second needs the response.
            let wait = world.ask() + world.ask();
            println!("{address}, packet {lost} lost: {wait:?}");
            assert!(wait < SECOND);
            world.run(5 * SECOND);
            assert_eq!(world.pair.connection.quic.remote_address(), address);
        }
    }
}

/// The client's probes double their waits too, and only a packet from it can begin another attempt.
#[test]
fn three_lost_packets_after_a_change_of_address_cost_less_than_two_seconds() {
    for address in [NEW_ADDRESS, SocketAddr::new(ADDRESS.ip(), 2)] {
        let assert_resumes = |mut world: World, what: &str| {
            world.pair.client_address = address;
            let wait = world.ask() + world.ask();
            println!("{address}, {what}: {wait:?}");
            assert!(wait < 2 * SECOND);
            world.run(5 * SECOND);
            assert_eq!(world.pair.connection.quic.remote_address(), address);
            assert!(world.pair.connection.quic.current_mtu() > 1200);
        };

        let patterns = (0..1_u32 << 6).filter(|losses| losses.count_ones() == 3);
        for losses in patterns.step_by(usual_or_long(4, 1)) {
            let mut world = World::new(quic::ALPN, Features::NONE, DELAY);
            world.losses = losses;
            assert_resumes(world, &format!("packets {losses:06b}"));
        }

        let mut world = World::new(quic::ALPN, Features::NONE, DELAY);
        let mut challenges = 0;
        world.pair.drops = Box::new(move |_| {
            challenges += 1;
            challenges <= 3
        });
        assert_resumes(world, "three challenges");
    }
}

/// The times between the packets that the relay sends in 2.8 s to a new address which answers none of them.
fn waits_between_challenges(recovery: Recovery, is_client_heard_again: bool) -> Vec<Duration> {
    let mut world = World::with_recovery(quic::ALPN, Features::NONE, DELAY, recovery);
    world.pair.client_address = NEW_ADDRESS;
    world.pair.drops = Box::new(|_| true);
    world.sent_to_client.clear();
    world.pair.client.ping();
    world.step();
    if !is_client_heard_again {
        world.mtu = 0;
    }

    world.send_to_client(100_000);
    world.run(Duration::from_millis(2800));
    let sent = &world.sent_to_client;
    assert!(!sent.is_empty());
    sent.windows(2).map(|pair| pair[1].0 - pair[0].0).collect()
}

#[test]
fn a_challenge_is_repeated_with_doubling_waits_and_only_to_an_address_that_sends() {
    let waits = waits_between_challenges(Recovery::Calls, true);
    assert!((3..=5).contains(&waits.len()), "{waits:?}");
    for (attempt, wait) in waits.iter().enumerate() {
        assert!(*wait >= (4 * DELAY) * (1 << attempt), "{waits:?}");
    }

    assert!(waits_between_challenges(Recovery::Calls, false).is_empty());
    // The library sends a probe of the MTU beside its one challenge.
    assert_eq!(
        waits_between_challenges(Recovery::Rfc9002, true),
        [Duration::ZERO]
    );
}

/// Nothing reaches the client during a download, while its own packets still arrive.
#[test]
fn with_the_rfcs_recovery_probes_back_off_and_the_controller_is_left_alone() {
    let outage = |recovery| {
        let mut world = World::with_recovery(quic::ALPN, Features::NONE, DELAY, recovery);
        let round_trip = world.pair.connection.quic.rtt();
        world.pair.drops = Box::new(|_| true);
        world.send_to_client(200_000);
        world.run(2 * SECOND);

        world.sent_to_client.clear();
        for _ in 0..20 {
            world.pair.client.ping();
            world.run(SECOND / 5);
        }
        let with_data = world.sent_to_client.iter().filter(|(_, bytes)| *bytes > 1000);
        (with_data.count(), world.pair.connection.quic.rtt() == round_trip)
    };

    let (probes, has_kept_its_state) = outage(Recovery::Rfc9002);
    assert!((1..=4).contains(&probes) && has_kept_its_state, "{probes} probes");
    let (probes, has_kept_its_state) = outage(Recovery::Calls);
    assert!(probes > 8 && !has_kept_its_state, "{probes} probes");
}

#[test]
fn a_client_can_move_to_a_much_longer_path() {
    let mut world = World::new(quic::ALPN, Features::NONE, DELAY);
    world.pair.client_address = NEW_ADDRESS;
    world.delay = 20 * DELAY;

    let wait = world.ask() + world.ask();
    assert!(wait <= 6 * world.delay, "{wait:?}");
    world.run(5 * SECOND);
    assert_eq!(world.pair.connection.quic.remote_address(), NEW_ADDRESS);
}
