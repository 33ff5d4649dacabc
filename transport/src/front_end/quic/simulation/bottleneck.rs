//! Calls and downloads through a bottleneck with a drop-tail queue. The path usually has 20 ms each way.

mod calls;
mod camera;
mod link;
mod model;
mod repeats;
mod video;

use super::super::connection::read;
use super::*;
use crate::front_end::framing::{Framed, Framer};
use crate::front_end::multiplexer::TakenMedia;
use bytes::Bytes;
use camera::Camera;
use drover_engine::Inbound;
use drover_engine::core::outbox::{Outbound, Outbox, cost};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_media::{Drops, QueueLimit};
use drover_test_features::runs::usual_or_long;
use drover_wire::quic::{self, Features};
use drover_wire::weald::frame::Frame;
use link::Link;
use quinn_proto::{Dir, EcnCodepoint, StreamId};
use std::ops::Range;

const DELAY: Duration = Duration::from_millis(20);
const MS: Duration = Duration::from_millis(1);
/// The headers of IP and UDP.
const HEADER_BYTES: u64 = 28;
const DIP_KBIT_PER_S: u64 = 200;
const DETOUR_MS: u32 = 60;
const FRAME_BYTES: usize = 200;
/// A video's pictures are cut into MEDIA frames of this size.
const PIECE_BYTES: usize = 1100;
const CHAT_BYTES: usize = 300;
const ENVELOPE_BYTES: usize = 28_000;
const STREAMS: Features = Features::GROUP_STREAMS;

/// The way down, and what the relay sends over it. Times are ms since the start.
#[derive(Default)]
struct Setup {
    tuning: Tuning,
    features: Features,
    kbit_per_s: u64,
    queue_ms: u32,
    /// The delay of each direction, if it is not [`DELAY`].
    delay_ms: Option<u32>,
    /// The delay of each packet varies by up to this much in either direction.
    jitter_ms: u32,
    /// The share of packets that each direction loses at random, and how many in a row the way down loses.
    loss_percent: u32,
    burst: u32,
    seed: u64,
    /// Packets beyond this rate are dropped, without a queue.
    policer_kbit_per_s: Option<u64>,
    has_codel: bool,
    /// A bulk transfer shares the bottleneck.
    has_rival: bool,
    /// From this time on, the way down takes [`DETOUR_MS`] longer.
    detour_from_ms: Option<u64>,
    /// Every other packet takes this much longer.
    reorder_ms: u32,
    outage_ms: Range<u64>,
    /// During this time, the bottleneck passes only [`DIP_KBIT_PER_S`].
    dip_ms: Range<u64>,
    /// During this time a queue grows on the way back, by half a millisecond in each. It then stays.
    upload_ms: Range<u64>,
    /// The time between two frames, and the times in which there are none.
    frame_gap_ms: Option<u64>,
    pause_ms: Range<u64>,
    /// Once a second, there is also a frame that is too large for a datagram.
    has_large_frames: bool,
    /// A video of 2.8 Mbit/s is sent: see [`video_pieces`].
    has_video: bool,
    /// The video's frames have the mark, and are numbered.
    is_marked: bool,
    /// The video has only one piece for each picture, which is 220 kbit/s.
    is_light: bool,
    /// During this time, a [`Camera`] takes the place of that video.
    camera_ms: Range<u64>,
    /// Every so many packets, one is lost on the way down.
    loss_period: Option<u32>,
    /// During this time, the bottleneck marks packets as congested.
    congested_ms: Range<u64>,
    /// The time between two envelopes of a group, as far as it has room.
    envelope_gap_ms: Option<u64>,
    envelopes_from_ms: u64,
    /// The time between two short live messages of that group.
    chat_gap_ms: Option<u64>,
    /// The client does not read the group's stream.
    ignores_groups: bool,
    /// The relay keeps no model of the path.
    lacks_model: bool,
    /// The relay's shard is saturated.
    is_saturated: bool,
}

impl Setup {
    fn delay(&self) -> Duration {
        self.delay_ms.map_or(DELAY, |ms| MS * ms)
    }
}

#[derive(Default)]
struct Outcome {
    /// When each frame arrived, and its age.
    frames_ms: Vec<(u64, u64)>,
    /// The `seq` of each marked frame that has arrived.
    marked: Vec<u64>,
    /// When each picture of the [`Camera`] was whole.
    shown_ms: Vec<u64>,
    envelopes: u64,
    /// The age of each short message that has arrived.
    chat_ms: Vec<u64>,
    /// The bytes that the bottleneck passed and dropped.
    passed: u64,
    dropped: u64,
    rival_bytes: u64,
    /// The packets that the relay has sent a second time.
    copies: u64,
    window: u64,
    /// The frames that the relay has dropped.
    shed: Drops,
    /// How often the timer of the path's model has fired.
    model_wakes: u64,
}

impl Outcome {
    fn age_ms(&self, percentile: usize) -> u64 {
        let mut ages_ms = Vec::from_iter(self.frames_ms.iter().map(|(_, age_ms)| *age_ms));
        ages_ms.sort_unstable();
        ages_ms[(ages_ms.len() - 1) * percentile / 100]
    }

    fn arrive(&mut self, message: &[u8], camera: &Camera, now_ms: u64) {
        if let Ok(Frame::Media { seq, .. }) = Frame::decode(message) {
            self.marked.push(seq);
            self.shown_ms.extend(camera.ends_picture(seq).then_some(now_ms));
            return;
        }

        let stamp = u64::from_be_bytes(message[3..11].try_into().unwrap());
        match message.len() {
            FRAME_BYTES | PIECE_BYTES => self.frames_ms.push((now_ms, now_ms - stamp)),
            CHAT_BYTES => self.chat_ms.push(now_ms - stamp),
            ENVELOPE_BYTES => {
                assert_eq!(stamp, self.envelopes, "an envelope is missing");
                self.envelopes += 1;
            }
            _ => {}
        }
    }
}

pub(super) fn framed(payload: &[u8]) -> Outbound {
    let (bytes, _) = Inbound::from(Bytes::copy_from_slice(payload)).into_framed();
    Outbound {
        cost: cost(bytes.len()) as u32,
        messages: 1,
        bytes,
    }
}

/// A message that begins like MEDIA.
pub(super) fn message(stamp: u64, bytes: usize) -> Vec<u8> {
    let mut message = [&[0x82, 0x18, 24][..], &stamp.to_be_bytes()].concat();
    message.resize(bytes, 0);
    message
}

/// The pieces of the picture that is due at this time. There are 25 pictures a second, and a key frame every 2 s.
fn video_pieces(ms: u64) -> usize {
    match ms {
        _ if ms.is_multiple_of(2000) => 91,
        _ if ms.is_multiple_of(40) => 11,
        _ => 0,
    }
}

struct World {
    setup: Setup,
    pair: Pair,
    outbox: Outbox,
    framed: Box<Framed>,
    /// The client's streams, with whether their header is still to come, and what is not parsed yet.
    streams: Vec<(StreamId, bool, Vec<u8>)>,
    link: Link,
    camera: Camera,
    /// The time since the start.
    ms: u64,
    pieces: u64,
    envelopes: u64,
    outcome: Outcome,
}

impl World {
    /// What the loop does in a turn, and the turns that follow it at once. Without output, it needs to be woken.
    fn send(&mut self, ms: u64, is_woken: bool) {
        let (QuicConnection { output, quic, .. }, setup) = (&mut *self.pair.connection, &self.setup);
        let (now, group) = (crate::clock::mono(self.pair.now), StreamNumber(0));
        let mut is_dirty = self.pair.inputs.drain(..).any(|input| input == Input::Writable);
        let mut messages = Vec::new();
        if setup.frame_gap_ms.is_some_and(|gap_ms| ms.is_multiple_of(gap_ms)) && !setup.pause_ms.contains(&ms)
        {
            messages.push(message(ms, FRAME_BYTES));
        }
        if setup.has_large_frames && ms.is_multiple_of(1000) {
            messages.push(message(ms, 1400));
        }
        let pieces = video_pieces(ms).min(if setup.is_light { 1 } else { usize::MAX });
        if setup.camera_ms.contains(&ms) {
            messages.extend(self.camera.frames(ms - setup.camera_ms.start));
        } else if setup.is_marked {
            messages.extend(video::marked_picture(ms, pieces, &mut self.pieces));
        } else if setup.has_video && setup.camera_ms.is_empty() {
            messages.extend(vec![message(ms, PIECE_BYTES); pieces]);
        }
        let is_woken = is_woken || !messages.is_empty();
        for message in messages {
            let frame = framed(&message).bytes;
            let taken = output.media(quic, &frame, &mut Default::default(), now);
            is_dirty |= !matches!(taken, Some(TakenMedia::Sent { .. }));
            self.outcome.shed += match taken {
                Some(TakenMedia::Sent { shed } | TakenMedia::Queued { shed }) => shed,
                None => {
                    let mut shed = self.outbox.push_media(now, frame);
                    output.note_shed(&mut shed, now);
                    shed
                }
            };
        }
        if setup
            .envelope_gap_ms
            .is_some_and(|gap_ms| ms.is_multiple_of(gap_ms))
            && ms >= setup.envelopes_from_ms
            && output
                .capacity(quic, group)
                .unwrap_or(self.outbox.capacity())
                .is_half()
        {
            let (envelope, last) = (
                framed(&message(self.envelopes, ENVELOPE_BYTES)),
                &mut Default::default(),
            );
            assert!(output.send(
                quic,
                group,
                TrafficClass::Replay,
                envelope,
                &mut self.outbox,
                last
            ));
            (self.envelopes, is_dirty) = (self.envelopes + 1, true);
        }
        if setup.chat_gap_ms.is_some_and(|gap_ms| ms.is_multiple_of(gap_ms)) {
            let chat = framed(&message(ms, CHAT_BYTES));
            assert!(output.send(
                quic,
                group,
                TrafficClass::Live,
                chat,
                &mut self.outbox,
                &mut Default::default()
            ));
            is_dirty = true;
        }
        if !is_woken && !is_dirty {
            return;
        }

        loop {
            let QuicConnection { output, quic, .. } = &mut *self.pair.connection;
            if is_dirty {
                let (_, shed) = output.flush(
                    quic,
                    &mut self.outbox,
                    &mut self.framed,
                    &mut Default::default(),
                    now,
                    false,
                );
                self.outcome.shed += shed;
            }
            self.transmit(ms);
            is_dirty = self.pair.connection.has_made_room();
            if !is_dirty {
                return;
            }
        }
    }

    fn transmit(&mut self, ms: u64) {
        let (pair, setup, buffer) = (&mut self.pair, &self.setup, &mut Vec::new());
        while let Some(transmit) = pair.connection.transmit(pair.now, 1, buffer) {
            let mut ecn = transmit.ecn;
            if ecn.is_some() && setup.congested_ms.contains(&ms) {
                ecn = Some(EcnCodepoint::Ce);
            }
            if let Some(at) = self.link.down(setup, transmit.size, pair.now, ms) {
                pair.packets.push((at, CLIENT, ecn, buffer[..].into()));
            }
            buffer.clear();
        }
    }

    fn transmit_from_client(&mut self, ms: u64) {
        let (pair, setup, buffer) = (&mut self.pair, &self.setup, &mut Vec::new());
        while let Some(transmit) = pair.client.poll_transmit(pair.now, 1, buffer) {
            if let Some(at) = self.link.up(setup, pair.now, ms) {
                pair.packets.push((at, SERVER, transmit.ecn, buffer[..].into()));
            }
            buffer.clear();
        }
    }

    /// Whether the relay has received a packet since the last call, or one of its timers is due.
    fn is_woken(&mut self) -> bool {
        let Pair { connection, now, .. } = &mut self.pair;
        let due_at = connection
            .output
            .scheduler
            .as_ref()
            .and_then(|scheduler| scheduler.due_at());
        std::mem::take(&mut connection.has_received)
            || connection.timeout().is_some_and(|at| at <= *now)
            || due_at.is_some_and(|at| at <= crate::clock::mono(*now))
    }

    fn handle_timeout(&mut self) {
        let Pair {
            connection,
            inputs,
            now,
            ..
        } = &mut self.pair;
        connection.handle_timeout(*now);
        let earlier = inputs.len();
        inputs.extend(std::iter::from_fn(|| connection.poll()));
        self.outcome.model_wakes += u64::from(inputs[earlier..].contains(&Input::Writable));
    }

    /// Runs on until so many ms after the start.
    fn run_until(&mut self, end_ms: u64) {
        for ms in self.ms..end_ms {
            let is_woken = self.is_woken();
            self.pair.connection.advance(self.pair.now);
            self.handle_timeout();
            self.pair.client.handle_timeout(self.pair.now);
            if self.setup.is_saturated {
                self.pair.connection.note_saturation(self.pair.now);
            }
            self.link.advance(&self.setup, self.pair.now, ms);
            self.send(ms, is_woken);
            self.transmit_from_client(ms);
            self.pair.now += MS;
            self.pair.deliver();
            self.receive(ms + 1);
        }
        self.ms = end_ms;
    }

    fn receive(&mut self, ms: u64) {
        let client = &mut self.pair.client;
        while let Some(datagram) = client.datagrams().recv() {
            self.outcome.arrive(&datagram, &self.camera, ms);
        }
        while let Some(id) = client.streams().accept(Dir::Uni) {
            // The group's stream is opened first.
            if !(self.setup.ignores_groups && id.index() == 0) {
                self.streams.push((id, true, Vec::new()));
            }
        }
        for (id, awaits_header, buffer) in &mut self.streams {
            read(client, *id, usize::MAX, |bytes| buffer.extend_from_slice(bytes));
            if *awaits_header {
                // A group's stream names its group, and the media stream only its kind.
                let header_bytes = if buffer.first() == Some(&2) { 1 } else { 33 };
                if buffer.len() < header_bytes {
                    continue;
                }
                buffer.drain(..header_bytes);
                *awaits_header = false;
            }
            while let Some((len, at)) = quic::varint(buffer)
                && let Some(message) = buffer.get(at..at + len as usize)
            {
                self.outcome.arrive(message, &self.camera, ms);
                buffer.drain(..at + len as usize);
            }
        }
    }
}

/// Connects a client over the path of a setup.
fn start(setup: Setup) -> World {
    let mut pair = Pair::start_tuned(
        quic::ALPN,
        TransportConfig::default(),
        &TLS.0,
        setup.tuning.clone(),
    );
    let control = loop {
        // The handshake's packets are delayed too, or the connection would take the path's delay for queueing.
        pair.step_by(setup.delay(), &mut Script(&[]));
        if let Some(control) = pair.connection.output.control.id {
            break control;
        } else if !pair.client.is_handshaking() && pair.client.streams().send_streams() == 0 {
            let control = pair.client.streams().open(Dir::Bi).unwrap();
            pair.client.send_stream(control).write(&[1]).unwrap();
        }
    };
    let QuicConnection { output, quic, .. } = &mut *pair.connection;
    output.features = setup.features;
    output.models_path &= !setup.lacks_model;
    output.open(quic, StreamNumber(0), [0; 32], framed(&message(0, 20)));
    let Framer::Other(framed) = Framer::other((Application::weald().framing)()) else {
        unreachable!()
    };
    let mut world = World {
        link: Link::new(&setup, pair.now),
        camera: Camera::new(setup.seed),
        ms: 0,
        setup,
        pair,
        outbox: Outbox::default(),
        framed,
        streams: vec![(control, false, Vec::new())],
        pieces: 0,
        envelopes: 0,
        outcome: Outcome::default(),
    };
    if world.setup.has_video {
        world.outbox.limit_media(QueueLimit::Lab);
        world.pair.connection.output.queue_limit = QueueLimit::Lab;
    }
    world
}

/// Runs a setup for so long.
fn run(seconds: u64, setup: Setup) -> Outcome {
    let mut world = start(setup);
    world.run_until(seconds * 1000);
    Outcome {
        passed: world.link.passed,
        dropped: world.link.dropped,
        rival_bytes: world.link.rival_bytes,
        copies: world.pair.connection.copies_sent,
        window: world.pair.connection.quic.congestion_state().window(),
        ..world.outcome
    }
}

fn call(features: Features, kbit_per_s: u64, frame_gap_ms: u64) -> Setup {
    Setup {
        features,
        kbit_per_s,
        queue_ms: 100,
        frame_gap_ms: Some(frame_gap_ms),
        ..Setup::default()
    }
}

fn download(kbit_per_s: u64) -> Setup {
    Setup {
        features: STREAMS,
        kbit_per_s,
        queue_ms: 64,
        envelope_gap_ms: Some(5),
        ..Setup::default()
    }
}

/// A video with the buffers of `DROVER_LAB=on`.
fn video(features: Features, kbit_per_s: u64) -> Setup {
    Setup {
        tuning: Tuning {
            datagram_send_bytes: 4 << 20,
            ..Tuning::default()
        },
        features,
        kbit_per_s,
        queue_ms: 100,
        has_video: true,
        ..Setup::default()
    }
}
