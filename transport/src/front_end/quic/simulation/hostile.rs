//! A client that does anything with streams and datagrams, over QUIC or HTTP/3.
//!
//! What must hold: no panic; the relay reads exactly what was written to the control stream and only well-formed
//! datagrams; a forbidden stream is reported; the connection ends within its deadlines.

use super::super::webtransport;
use super::*;
use crate::front_end::framing::Handshake;
use drover_wire::quic::{self, Features};
use drover_wire::weald::frame::Frame;
use quinn_proto::{Dir, Side, StreamId};
use std::assert_matches;

/// Runs the scenario that the bytes of `script` describe. The first byte chooses QUIC or WebTransport. Each action of
/// the client that follows is a byte for its kind, a byte for the stream, a length byte, and that many bytes of data.
///
/// # Panics
/// If the relay breaks one of the rules that this module's documentation lists.
pub fn hostile(script: &[u8]) {
    let script = &mut Script(&script[..script.len().min(4000)]);
    let is_web = script.below(2) == 1;
    let mut pair = Pair::connect(
        if is_web { webtransport::ALPN } else { quic::ALPN },
        TransportConfig::default(),
    );
    pair.connection.output.features = Features::ALL;
    let mut streams = [Dir::Bi, Dir::Bi, Dir::Uni, Dir::Uni, Dir::Uni]
        .map(|dir| (pair.client.streams().open(dir).expect("credit"), Vec::new()));

    while !script.0.is_empty() {
        let action = script.below(16);
        let (id, written) = &mut streams[script.below(5)];
        let bytes = script.bytes();
        match action {
            1 | 2 => drop(pair.client.datagrams().send(bytes.to_vec().into(), true)),
            3 => drop(pair.client.send_stream(*id).finish()),
            4 => drop(pair.client.send_stream(*id).reset(0_u32.into())),
            5 if id.dir() == Dir::Bi => drop(pair.client.recv_stream(*id).stop(0_u32.into())),
            5 => drop(
                pair.client
                    .recv_stream(StreamId::new(Side::Server, Dir::Uni, 0))
                    .stop(0_u32.into()),
            ),
            6 => pair.connection.paused ^= true,
            _ => written.extend(&bytes[..pair.client.send_stream(*id).write(bytes).unwrap_or(0)]),
        }
        pair.step(&mut Script(&[]));
    }
    pair.connection.paused = false;
    pair.run_undisturbed(20);

    let mut framing = (Application::weald().framing)();
    let mut is_open = false;
    let mut read = Vec::<u8>::new();
    let mut unparsed = BytesMut::new();
    for input in &pair.inputs {
        match input {
            Input::Datagram(frame) => {
                assert_matches!(Frame::decode(frame), Ok(Frame::Media { .. } | Frame::Live { .. }))
            }
            Input::Data(data) => {
                read.extend(data);
                unparsed.extend(data);
                is_open = is_open
                    || matches!(
                        framing.handshake(&mut unparsed, &mut Vec::new()),
                        Handshake::Open { .. }
                    );
                while is_open && matches!(framing.next(&mut unparsed), Ok(Some(_))) {}
            }
            _ => {}
        }
    }

    // Over WebTransport the first stream is the request, and the control stream begins with a header of two varints.
    let control_stream = if is_web { 1 } else { 0 };
    let header_fields = if is_web { 2 } else { 0 };
    let (_, written) = &streams[control_stream];
    let mut control: &[u8] = written;
    for _ in 0..header_fields {
        control = quic::varint(control).map_or(&[], |(_, len)| &control[len..]);
    }
    assert!(control.starts_with(&read), "read what was not written");

    // A client that stops a stream which the relay has not opened breaks QUIC's own rules. That ends the connection, so
    // the relay sees no later stream.
    if !is_web && !pair.client.is_closed() && streams[1..].iter().any(|(_, written)| !written.is_empty()) {
        assert!(
            pair.inputs.contains(&Input::Violation),
            "a forbidden stream went unnoticed"
        );
    }
    pair.close(|_| {});
}
