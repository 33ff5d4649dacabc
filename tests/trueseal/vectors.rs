//! `vectors/trueseal/transport.json`, reproduced by the relay's own codecs.

use crate::device::Socket;
use crate::fixture::{Fixture, hex};
use drover_wire::trueseal::noise::{Handshake, Role};
use drover_wire::trueseal::{
    Dialect, ENVELOPE_BYTES_MAX, Keypair, Port, Request, Response, assigned, message_id,
};
use serde_json::Value;

fn bytes(value: &Value) -> Vec<u8> {
    let text = value.as_str().unwrap_or_default();
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

/// TS.1: both sides produce every byte with the vectors' ephemeral keys. A running relay, whose ephemeral keys cannot be
/// fixed, completes the same handshakes and gives the same plaintext replies.
#[test]
fn vectors_are_reproduced_byte_for_byte() {
    let all: Value = serde_json::from_str(include_str!("../../vectors/trueseal/transport.json")).unwrap();
    let secret =
        |name: &str| -> [u8; 32] { bytes(&all["keys"][format!("{name}_private")]).try_into().unwrap() };
    let [relay, device] = ["relay_static", "device_static"].map(|name| Keypair::from_secret(secret(name)));
    let relay_key = relay.public();
    let mut running = Fixture::start(&format!(
        "ALLOW_UNVERSIONED=true KEYPAIR_HEX={}",
        relay.secret_hex()
    ));
    running.key = relay_key.0;

    for (name, pattern, port, role) in [
        ("push", "nk", Port::Push, Role::Pusher(&relay_key)),
        ("receive", "xx", Port::Receive, Role::Receiver(&device)),
    ] {
        for (suffix, dialect, prefix) in [
            ("", Dialect::Versioned, bytes(&all["prefix"])),
            ("_unversioned", Dialect::Unversioned, vec![]),
        ] {
            let vector = &all[format!("{name}_session_{pattern}{suffix}")];
            let start = |role, side, out: &mut Vec<u8>| {
                Handshake::start_with(
                    role,
                    dialect,
                    Some(&secret(&format!("{pattern}_{side}_ephemeral"))),
                    out,
                )
                .unwrap()
            };
            let [mut first, mut second, mut third] = [const { Vec::new() }; 3];
            let mut initiator = start(role, "device", &mut first);
            let mut responder = start(Role::Relay(port, &relay), "relay", &mut second);
            let first = first.strip_prefix(&prefix[..]).unwrap();
            let at_relay = responder.advance(first, &mut second).unwrap();
            let mut at_device = initiator.advance(&second, &mut third).unwrap().unwrap();
            let mut at_relay = at_relay
                .or_else(|| responder.advance(&third, &mut second).unwrap())
                .unwrap();
            assert_eq!(
                [1, 2, 3].map(|n| bytes(&vector[format!("message_{n}_wire")])),
                [first, &second, &third]
            );
            assert_eq!(hex(responder.hash()), vector["handshake_hash"]);

            let (mut socket, mut out) = (Socket::connect(running.port(name)), Vec::new());
            let mut live = start(role, "device", &mut out);
            socket.write(&std::mem::take(&mut out));
            let reply = crate::device::record(&socket.message().unwrap());
            let mut live = live.advance(&reply, &mut out).unwrap().unwrap();

            for step in vector["transport"].as_array().into_iter().flatten() {
                let (plaintext, mut encoded, mut wire) = (bytes(&step["plaintext"]), Vec::new(), Vec::new());
                let (sender, receiver) = if step["from"] == "device" {
                    match Request::decode(&plaintext, port, dialect) {
                        Ok(request) => request.encode(&mut encoded),
                        Err(_) => encoded.clone_from(&plaintext),
                    }
                    live.seal(&mut out, |out| out.extend(&plaintext));
                    (&mut at_device, &mut at_relay)
                } else {
                    Response::decode(&plaintext).unwrap().encode(&mut encoded);
                    socket.write(&std::mem::take(&mut out));
                    assert_eq!(
                        live.open(&mut crate::device::record(&socket.message().unwrap()))
                            .unwrap(),
                        plaintext
                    );
                    (&mut at_relay, &mut at_device)
                };
                sender.seal(&mut wire, |out| out.extend(encoded));
                assert_eq!(hex(&wire), step["wire"]);
                assert_eq!(receiver.open(&mut wire).unwrap(), plaintext);
            }
        }
    }
    assert_eq!(hex(assigned::UNSUPPORTED), all["unsupported_reply"]);
    assert_eq!(ENVELOPE_BYTES_MAX, all["sizes"]["max_envelope"]);
    let example = &all["message_id_example"];
    let author = bytes(&example["author_pub"]).try_into().unwrap();
    assert_eq!(
        message_id(&author, example["sequence"].as_u64().unwrap()),
        example["message_id"]
    );
}
