//! What another node sends to Skald, TrueSeal and the hub: any bytes as a call, and as a forwarded session.
//!
//! What must hold: nothing panics, every call is answered, the heap is bounded, and the node can hand its slots over.

use crate::allocation;
use crate::random::Rng;
use bytes::Bytes;
use drover_engine::{Shard, federation, skald, trueseal};
use drover_test_host::Host;
use drover_wire::federation::{Identity, Trust};
use std::sync::Arc;

/// Heap of one node without realms.
const HEAP_BYTES: usize = 1 << 20;
const HOUR_MS: u64 = 3_600_000;

/// One valid message of each kind, after the version byte. `*` stands for a key or an id.
const MESSAGES: [&[u8]; 9] = [
    // Skald's logins of a client and of a pairing device, and a pipe's hello.
    b"\x83**\x82\x01\x81\x82\x01\x61t",
    b"\x83**\x82\x02\x83\x82\x01\x61t**",
    b"\x83**\x82\x03\x82**",
    // Its sweep, and a dead push token.
    b"\x82\x00\x81*",
    b"\x82\x01\x83**\x61t",
    // TrueSeal's receive session, push and sweep.
    b"\x82*\x00",
    b"\x82\x00\x82*\x41e",
    b"\x82\x01\x81*",
    // A connection to the hub.
    b"\x80",
];

fn shard() -> Shard {
    let mut shard = Shard::default();
    let (config, push) = (Arc::default(), Arc::new(|_: skald::Push<'_>| {}));
    shard.add(Box::new(skald::Skald::new(
        config,
        0,
        1,
        [0; 32],
        push,
        Arc::default(),
    )));
    let config = Arc::new(trueseal::Config {
        shards: 1,
        first_seq: 1,
        ttl_ms: HOUR_MS,
        reap_interval_ms: HOUR_MS,
        envelope_bytes_max: 1000,
        inbox_blobs_max: 10,
        inbox_bytes_max: 10_000,
        store_limit: None,
        push_rate: 10.0,
        push_burst: 10,
        receive_sessions_max: 1,
        push_deadline_ms: HOUR_MS,
        receive_idle_ms: HOUR_MS,
        write_stall_ms: HOUR_MS,
        heartbeat_interval_ms: HOUR_MS,
        dev_mode: false,
    });
    shard.add(Box::new(trueseal::TrueSeal::new(0, config, Arc::default())));
    let identity = Identity::new("center", &[1; 32]).expect("a valid name");
    let (config, trust) = (
        Arc::new(federation::Config::new(identity)),
        Arc::new(Trust::of(&[])),
    );
    shard.add(Box::new(federation::Hub::new(
        config,
        trust,
        Arc::default(),
        0,
        [0; 32],
    )));
    shard
}

/// Delivers the input to each protocol in both roles.
pub fn run(input: &[u8]) {
    allocation::within("a peer's message", HEAP_BYTES + 64 * input.len(), || {
        let (mut nodes, input) = (Host::cluster(1, 1, |_, _| shard()), Bytes::copy_from_slice(input));
        for protocol in [skald::PROTOCOL, trueseal::PROTOCOL, federation::PROTOCOL] {
            nodes.send_rpc(0, protocol, input.clone());
            nodes.forward_to_node(0, protocol, input.clone());
        }
        nodes.hand_over_all(0, 0);
    });
}

/// One of [`MESSAGES`].
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let mut message = vec![1];
    for &byte in *rng.pick(&MESSAGES) {
        match byte {
            b'*' => message.extend([vec![0x58, 32], rng.bytes(32)].concat()),
            byte => message.push(byte),
        }
    }
    message
}
