//! TrueSeal frames, relay addresses and the unsupported reply.

use drover_wire::trueseal::assigned::parse_unsupported;
use drover_wire::trueseal::{Dialect, Key, Port, Reason, RelayAddress, Request, Response};

use crate::allocation;
use crate::random::Rng;

/// Decoding a frame allocates nothing and agrees with a table; what decodes encodes to the same bytes.
pub fn run(input: &[u8]) {
    for port in [Port::Push, Port::Receive] {
        for dialect in [Dialect::Versioned, Dialect::Unversioned] {
            let decoded = allocation::within("TrueSeal request", 0, || Request::decode(input, port, dialect));
            assert_eq!(decoded.err(), refusal(input, port, dialect));
            if let Ok(request @ (Request::Push(..) | Request::DeliverAck(_))) = decoded {
                let mut encoded = Vec::new();
                request.encode(&mut encoded);
                assert!(input.starts_with(&encoded));
            }
        }
    }
    if let Some(response) = Response::decode(input) {
        let mut encoded = Vec::new();
        response.encode(&mut encoded);
        assert_eq!((&encoded[..], response.encoded_len()), (input, input.len()));
    }
    if let Ok(address) = String::from_utf8_lossy(input).parse::<RelayAddress>() {
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    if let Some((min, max)) = parse_unsupported(input) {
        assert!(min.max(max) < 1000 && input.len() <= "unsupported 999..999\n".len());
    }
}

fn refusal(frame: &[u8], port: Port, dialect: Dialect) -> Option<Reason> {
    if frame.len() < 5 {
        return Some(Reason::GENERIC);
    }
    let stated = frame[1..5].iter().fold(0, |sum, byte| sum * 256 + u64::from(*byte));
    let actual = frame.len() as u64 - 5;
    let fits = stated == actual || (stated < actual && dialect == Dialect::Unversioned);
    match (port, frame[0], stated) {
        (Port::Push, 1, 32..) | (Port::Receive, 3, _) | (Port::Receive, 6, 8) if fits => None,
        (Port::Push, 1, _) => Some(Reason::MALFORMED),
        _ => Some(Reason::GENERIC),
    }
}

/// A frame with a body near one of the limits, an address or a reply.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    match rng.below(6) {
        0 => format!("trueseal://{}@{}", Key([7; 32]), rng.pick(&["a.b", "[::1]:9", "a:1?push=2"])).into(),
        1 => format!("unsupported {}..{}", rng.below(9), rng.below(1200)).into(),
        _ => {
            let length = *rng.pick(&[0, 1, 7, 8, 9, 31, 32, 200]);
            [vec![rng.below(8) as u8, 0, 0, 0, length], rng.bytes(length.into())].concat()
        }
    }
}
