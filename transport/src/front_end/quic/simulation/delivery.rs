//! Three groups are published to a client that stalls streams and withholds stream credit, over a lossy network.
//!
//! What must hold for each group:
//! - no message comes twice, and none overtakes another, even when the group moves from the control stream to its own;
//! - a message is left out only before a downgrade notice that arrives;
//! - an essential message that still waited in the queue at a restart arrives;
//! - a graceful close delivers everything, then the close code.

use super::super::connection::read;
use super::*;
use crate::front_end::framing::{Framed, Framer};
use drover_engine::Inbound;
use drover_engine::core::outbox::{Outbound, Outbox, cost};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_wire::quic::{self, Features, StreamHeader};
use quinn_proto::{Dir, StreamId};
use std::assert_matches;
use std::collections::BTreeSet;

const GROUPS: usize = 3;
const CODE: u32 = 3;
/// The kind of an ordinary message.
const DATA: u8 = 0;
/// The kind of a downgrade notice, which carries the number of the last message before it.
const NOTICE: u8 = 1;

/// Counts how often the runs reached each case of interest, such as a stream's restart, so that a test can check that
/// all cases were exercised.
#[derive(Debug, Default)]
pub struct Coverage {
    pub(super) restarts: usize,
    pub(super) on_control: usize,
    pub(super) on_streams: usize,
    pub(super) moves: usize,
}

#[derive(Default)]
struct Group {
    sent: u32,
    /// Essential messages since the last restart.
    essentials: Vec<u32>,
    /// Messages that must arrive in spite of a restart.
    required: Vec<u32>,
    /// The last message before each restart.
    restarts: Vec<u32>,
    received: BTreeSet<u32>,
    noticed: u32,
    stalled: bool,
    on_control: bool,
}

/// A stream at the client.
struct Incoming {
    id: StreamId,
    group: Option<usize>,
    buffer: Vec<u8>,
}

struct World<'a> {
    outbox: Outbox,
    framed: Box<Framed>,
    groups: [Group; GROUPS],
    /// The client's streams, beginning with the control stream.
    streams: Vec<Incoming>,
    coverage: &'a mut Coverage,
}

fn message(kind: u8, group: usize, number: u32) -> Outbound {
    let mut bytes = [&[kind, group as u8][..], &number.to_be_bytes()].concat();
    bytes.resize(100 + number as usize % 60, 0);
    let (bytes, _) = Inbound::from(bytes::Bytes::from(bytes)).into_framed();
    Outbound {
        cost: cost(bytes.len()) as u32,
        messages: 1,
        bytes,
    }
}

impl World<'_> {
    /// Sends a new message as the engine does: if the group's queue is full, its stream is restarted with a notice.
    fn publish(&mut self, connection: &mut QuicConnection, at: usize, class: TrafficClass) {
        let group = &mut self.groups[at];
        let stream = StreamNumber(at as u32);
        connection.output.capacity(&mut connection.quic, stream);

        if connection.output.send(
            &mut connection.quic,
            stream,
            class,
            message(DATA, at, group.sent + 1),
            &mut self.outbox,
            &mut Default::default(),
        ) {
            group.sent += 1;
            if class == TrafficClass::Essential {
                group.essentials.push(group.sent);
            }
        } else if connection.output.restart(
            &mut connection.quic,
            stream,
            message(NOTICE, at, group.sent),
            &mut self.outbox,
        ) {
            // The queue was full, so it held the newest messages. Those of an earlier restart may have been in flight.
            group.required = group
                .essentials
                .drain(..)
                .filter(|number| number + 200 > group.sent)
                .collect();
            group.restarts.push(group.sent);
            self.coverage.restarts += 1;
        }
    }

    fn write(&mut self, connection: &mut QuicConnection) {
        connection.output.write(
            &mut connection.quic,
            &mut self.outbox,
            &mut self.framed,
            &mut Default::default(),
            false,
        );
    }

    /// The client reads every stream that it does not stall.
    fn read(&mut self, client: &mut Connection) {
        while let Some(id) = client.streams().accept(Dir::Uni) {
            self.streams.push(Incoming {
                id,
                group: None,
                buffer: Vec::new(),
            });
        }

        for stream in &mut self.streams {
            if stream.group.is_some_and(|at| self.groups[at].stalled) {
                continue;
            }
            read(client, stream.id, usize::MAX, |bytes| stream.buffer.extend(bytes));
            if stream.id.dir() == Dir::Uni && stream.group.is_none() {
                let Ok(Some((StreamHeader::Group(id), len))) = StreamHeader::decode(&stream.buffer) else {
                    continue;
                };
                stream.group = Some(id.0[0].into());
                stream.buffer.drain(..len);
            }

            while let Some((frame, len)) = quic::frame(&stream.buffer, 200).expect("a frame") {
                let at = usize::from(frame[1]);
                let number = u32::from_be_bytes([frame[2], frame[3], frame[4], frame[5]]);
                assert!(
                    stream.group.is_none_or(|own| own == at),
                    "a message on another group's stream"
                );
                self.groups[at].receive(frame[0], number, stream.group.is_none(), self.coverage);
                stream.buffer.drain(..len);
            }
        }
    }
}

impl Group {
    fn receive(&mut self, kind: u8, number: u32, on_control: bool, coverage: &mut Coverage) {
        if kind == NOTICE {
            self.noticed = self.noticed.max(number);
            return;
        }

        assert!(self.received.insert(number), "{number} came twice");
        let restarted = self.restarts.last().copied().unwrap_or(0);
        assert!(
            number <= restarted + 1 || self.received.contains(&(number - 1)),
            "{number} overtook another"
        );

        if on_control {
            coverage.on_control += 1;
        } else {
            coverage.on_streams += 1;
            if self.on_control {
                coverage.moves += 1;
            }
        }
        self.on_control = on_control;
    }
}

/// Runs one scenario of publishing to the client. The bytes of `script` decide everything that happens.
///
/// # Panics
/// If the relay breaks one of the rules that this module's documentation lists.
pub fn delivery(script: &[u8], coverage: &mut Coverage) {
    let script = &mut Script(&script[..script.len().min(2000)]);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_uni_streams((script.below(4) as u32).into())
        .stream_receive_window((1000_u32 << script.below(6)).into());
    let mut pair = Pair::connect(quic::ALPN, transport);
    let control = pair.client.streams().open(Dir::Bi).expect("credit");
    pair.client.send_stream(control).write(&[1]).expect("room");
    pair.run_undisturbed(3);

    let Framer::Other(framed) = Framer::other((Application::weald().framing)()) else {
        unreachable!()
    };
    let streams = vec![Incoming {
        id: control,
        group: None,
        buffer: Vec::new(),
    }];
    let mut world = World {
        outbox: Outbox::default(),
        framed,
        groups: Default::default(),
        streams,
        coverage,
    };
    pair.connection.output.features = Features::ALL;
    for at in 0..GROUPS {
        pair.connection.output.open(
            &mut pair.connection.quic,
            StreamNumber(at as u32),
            [at as u8; 32],
            message(NOTICE, at, 0),
        );
    }
    world.write(&mut pair.connection);

    while !script.0.is_empty() || !world.outbox.is_empty() {
        let action = script.below(12);
        let at = script.below(GROUPS);
        match action {
            1..=3 => {
                for _ in 0..script.below(100) {
                    world.publish(&mut pair.connection, at, TrafficClass::Live);
                }
            }
            4 => world.publish(&mut pair.connection, at, TrafficClass::Essential),
            5 => world.publish(&mut pair.connection, at, TrafficClass::Replay),
            6 => world.groups[at].stalled ^= true,
            7 => pair
                .client
                .set_max_concurrent_streams(Dir::Uni, (script.below(5) as u32).into()),
            _ => {}
        }

        // As in the loop, output is written only after a send, or when the connection asks for it.
        if pair.inputs.drain(..).any(|input| input == Input::Writable) || (1..=5).contains(&action) {
            world.write(&mut pair.connection);
        }
        pair.step(script);
        world.read(&mut pair.client);
        assert!(pair.closed.is_none(), "stalled until the idle timeout");
    }

    for group in &mut world.groups {
        group.stalled = false;
    }
    pair.connection.code = CODE;
    pair.connection.grace = Duration::from_secs(100);
    pair.close(|pair| world.read(&mut pair.client));
    assert_matches!(&pair.closed, Some(ConnectionError::ApplicationClosed(close)) if close.error_code == CODE.into(),
        "{:?}",
        pair.closed
    );
    for group in world.groups {
        for number in group.required.into_iter().chain(group.noticed + 1..=group.sent) {
            assert!(group.received.contains(&number), "{number} is lost");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_media::time::MonoTime;

    /// Whether a connection may wait for its turn after so many messages of about 130 bytes.
    fn may_wait(messages: u32, stream_window: u32, carries_media: bool) -> bool {
        let mut transport = TransportConfig::default();
        transport.stream_receive_window(stream_window.into());
        let mut pair = Pair::connect(quic::ALPN, transport);
        let Framer::Other(mut framed) = Framer::other((Application::weald().framing)()) else {
            unreachable!()
        };
        let (QuicConnection { output, quic, .. }, outbox) = (&mut *pair.connection, &mut Outbox::default());
        output.features = Features::ALL;
        if carries_media {
            output.carry_media(quic, MonoTime::ZERO);
            pair.step(&mut Script(&[]));
        }
        let QuicConnection { output, quic, .. } = &mut *pair.connection;
        output.open(quic, StreamNumber(0), [0; 32], message(NOTICE, 0, 0));
        for number in 1..=messages {
            let (out, last) = (message(DATA, 0, number), &mut Default::default());
            assert!(output.send(quic, StreamNumber(0), TrafficClass::Live, out, outbox, last));
            output.write(quic, outbox, &mut framed, &mut Default::default(), false);
        }
        output.may_wait()
    }

    #[test]
    fn only_a_burst_that_can_grow_waits_for_its_turn() {
        assert!(may_wait(50, 1 << 20, false));
        assert!(!may_wait(3, 1 << 20, false), "less than a packet");
        assert!(!may_wait(600, 1 << 20, false), "a full send");
        assert!(!may_wait(50, 4000, false), "a backlog");
        assert!(!may_wait(50, 1 << 20, true), "a call");
    }
}
