//! TrueSeal frames, envelopes, relay addresses and the unsupported reply.

use drover_wire::trueseal::assigned::parse_unsupported;
use drover_wire::trueseal::{Key, Port, Reason, RelayAddress, Request, Response, Variant, envelope};

use crate::allocation;
use crate::random::Rng;

/// Decoding a frame allocates nothing and agrees with a table; what decodes encodes to the same bytes.
pub fn run(input: &[u8]) {
    for port in [Port::Push, Port::Receive] {
        for variant in [Variant::Tsp, Variant::Tseal, Variant::Unversioned] {
            let decoded = allocation::within("TrueSeal request", 0, || Request::parse(input, port, variant));
            assert_eq!(decoded.err(), refusal(input, port, variant));
            if let Ok(request @ (Request::Push(..) | Request::DeliverAck(_))) = decoded {
                let mut encoded = Vec::new();
                request.encode(&mut encoded);
                // The length differs for a DeliverAck with more than its id.
                assert!(input[0] == encoded[0] && input[5..].starts_with(&encoded[5..]));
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
    if parse_unsupported(input).is_some() {
        assert!(input.len() <= "unsupported 65535..65535\n".len());
    }
    // A recipient is a part of the input, and a second one spoils it. What is in a payload never counts.
    if let Some(key) = allocation::within("TrueSeal envelope", 0, || envelope::recipient(input)) {
        assert!(input.windows(32).any(|window| window == key.0));
        assert_eq!(
            envelope::recipient(&[input, &envelope::encode(key, b"")].concat()),
            None
        );
    }
    let wrapped = envelope::encode(Key([7; 32]), input);
    assert_eq!(
        (envelope::recipient(&wrapped), envelope::payload(&wrapped)),
        (Some(Key([7; 32])), Some(input))
    );
}

fn refusal(frame: &[u8], port: Port, variant: Variant) -> Option<Reason> {
    if frame.len() < 5 {
        return Some(Reason::GENERIC);
    }
    let stated = frame[1..5]
        .iter()
        .fold(0, |sum, byte| sum * 256 + u64::from(*byte));
    let actual = frame.len() as u64 - 5;
    let fits = stated == actual || (stated < actual && variant != Variant::Tseal);
    match (port, frame[0], stated) {
        (Port::Push, 1, 32..) | (Port::Receive, 3, _) | (Port::Receive, 6, 8) if fits => None,
        (Port::Receive, 6, 9..) if fits && variant != Variant::Tseal => None,
        (Port::Push, 1, _) => Some(Reason::MALFORMED),
        _ => Some(Reason::GENERIC),
    }
}

/// A frame with a body near one of the limits, an address, a reply or an envelope.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    match rng.below(7) {
        0 => format!(
            "trueseal://{}@{}",
            Key([7; 32]),
            rng.pick(&["a.b", "[::1]:9", "a:1?push=2"])
        )
        .into(),
        1 => format!("unsupported {}..{}", rng.below(9), rng.below(1200)).into(),
        2 => envelope::encode(Key([7; 32]), &rng.bytes(130)),
        _ => {
            let length = *rng.pick(&[0, 1, 7, 8, 9, 31, 32, 200]);
            [
                vec![rng.below(8) as u8, 0, 0, 0, length],
                rng.bytes(length.into()),
            ]
            .concat()
        }
    }
}
