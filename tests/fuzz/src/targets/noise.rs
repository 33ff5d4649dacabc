//! The first bytes of a TrueSeal connection, and the records after its handshake.

use bytes::BytesMut;
use drover_wire::trueseal::accept::{Acceptor, Rejected, Responder};
use drover_wire::trueseal::noise::{Handshake, Role, whole_record};
use drover_wire::trueseal::{Keypair, Port, Variant};

use crate::allocation;
use crate::random::Rng;

fn responder(flags: u8) -> Responder {
    Responder {
        port: if flags & 1 == 0 { Port::Push } else { Port::Receive },
        keypair: Keypair::from_secret(std::array::from_fn(|at| at as u8 + 1)),
        allow_unversioned: flags & 2 != 0,
    }
}

/// Two bytes choose the listener and the size of a read. The result does not depend on that size, and a stream written
/// without seeing the relay's reply neither proves a device key nor holds a record that decrypts.
pub fn run(input: &[u8]) {
    let [flags, read_bytes, stream @ ..] = input else {
        return;
    };
    let responder = responder(*flags);
    let [whole, pieces] = [usize::MAX, usize::from(*read_bytes) + 1].map(|read_bytes| {
        allocation::within("Noise handshake", 8192 + 5 * stream.len(), || {
            accept(&responder, stream, read_bytes)
        })
    });
    assert_eq!(whole, pieces);
    let may_be = |prefix: &[u8]| prefix.starts_with(&stream[..stream.len().min(prefix.len())]);
    let is_supported =
        may_be(b"TSP\0\x01") || may_be(b"TSEAL\x01") || (responder.allow_unversioned && stream[0] == 0);
    assert_eq!(whole != Err(Rejected::Unsupported), is_supported);
}

/// How many bytes the relay replies with.
fn accept(responder: &Responder, stream: &[u8], read_bytes: usize) -> Result<usize, Rejected> {
    let (mut acceptor, mut input, mut reply) = (Acceptor::default(), BytesMut::new(), Vec::new());
    for read in stream.chunks(read_bytes) {
        input.extend_from_slice(read);
        if let Some(mut accepted) = acceptor.advance(responder, &mut input, &mut reply)? {
            assert_eq!(accepted.device, None);
            let size = whole_record(&input).unwrap_or(input.len());
            assert!(accepted.channel.open(&mut input[..size]).is_err());
            break;
        }
    }
    Ok(reply.len())
}

/// A device's first message, then a random record.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let mut input = rng.bytes(2);
    let Responder { port, keypair, .. } = responder(input[0]);
    let relay = keypair.public();
    let role = if port == Port::Push {
        Role::Pusher(&relay)
    } else {
        Role::Receiver(&keypair)
    };
    let variant = *rng.pick(&[Variant::Tsp, Variant::Tseal, Variant::Unversioned]);
    input.extend_from_slice(variant.prefix());
    Handshake::with_ephemeral(role, variant, Some(&[9; 32]), &mut input).expect("the keys are valid");
    let length = *rng.pick(&[0, 15, 16, 47, 48, 64, 90]);
    [input, vec![0, length], rng.bytes(length.into())].concat()
}
