//! A QUIC or HTTP/3 client that does anything with streams and datagrams, against a real link of the relay.

use crate::allocation;
use crate::random::Rng;

/// A HEADERS frame that opens a WebTransport session on `/v1`.
const CONNECT: &[u8] = b"\x01\x2c\0\0\xcf\xd7\x50\x09localhost\x51\x03/v1\x27\x02:protocol\x0cwebtransport";

/// Both ends together take at most 1 MiB of heap.
pub fn run(input: &[u8]) {
    allocation::within("quic", 1 << 20, || {
        drover_transport::quic::simulation::hostile(input)
    });
}

/// A session that opens correctly, then frames on any stream or in datagrams.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let control = rng.below(2);
    let mut script = vec![control as u8];
    let mut act = |action: usize, stream: usize, bytes: &[u8]| {
        let bytes = &bytes[..bytes.len().min(255)];
        script.extend([&[action as u8, stream as u8, bytes.len() as u8], bytes].concat());
    };
    if control == 1 {
        CONNECT
            .chunks(rng.within(10..60))
            .for_each(|piece| act(0, 0, piece));
        act(0, 1, &[0x40, 0x41, 0]);
    }
    act(0, control, &[1, 7]);
    for _ in 0..rng.below(12) {
        let (action, frame, mut bytes) = (rng.below(16), super::frame::generate(rng), Vec::new());
        match action {
            1 | 2 => bytes = [vec![0; control], frame].concat(),
            _ => drover_wire::quic::put_frame(&frame, &mut bytes),
        }
        act(
            action,
            if rng.once_in(6) { rng.below(5) } else { control },
            &bytes,
        );
    }
    script
}
