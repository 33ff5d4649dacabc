//! What another node sends to Weald's shards: any bytes as a call, as a forwarded session, and as the reply to every call.
//!
//! What must hold: nothing panics, every call is answered, the heap is bounded, and a member is served afterwards.

use super::session::template;
use crate::allocation;
use crate::random::Rng;
use bytes::Bytes;
use drover_engine::Config;
use drover_engine::weald::PROTOCOL;
use drover_storage::memory::Memory;
use drover_test_host::weald::{self as w, Device, World};
use std::sync::OnceLock;

/// Heap of two nodes with one workspace.
const HEAP_BYTES: usize = 8 << 20;

/// Two nodes of one shard each. The first serves the workspace, and clients connect to the second.
fn nodes() -> World {
    let memory = Memory::holding(template().state.clone());
    let mut world = World::on(w::Store::over(memory), Config::default());
    world.code_verdict = Some(true);
    world.start_nodes(2);
    world.on_node(1);
    world
}

/// Makes the second node ask who is founding, pass on a JOIN, and forward a session.
fn call_owner(world: &mut World) {
    world.admits(&Device::new(9), &[]);
    let c = world.open();
    world.ask(
        c,
        w::reserve(&template().invite, w::CODE, [1; 16], &Device::new(9)),
    );
    world.admits(&template().workspace.founder, &[w::group(1)]);
}

/// Delivers the input in each of the three roles.
pub fn run(input: &[u8]) {
    template();
    allocation::within("a peer's message", HEAP_BYTES + 64 * input.len(), || {
        let (mut world, input) = (nodes(), Bytes::copy_from_slice(input));
        world.call_shard(0, PROTOCOL, input.clone());
        world.forward_to_shard(0, PROTOCOL, input.clone());
        world.forge_replies(Some(input));
        call_owner(&mut world);
        world.forge_replies(None);
        world.login(&template().workspace.founder, &[w::group(1)]);
    });
}

/// Something that a real node has sent.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    static SENT: OnceLock<Vec<Bytes>> = OnceLock::new();
    let sent = SENT.get_or_init(|| {
        let mut world = nodes();
        call_owner(&mut world);
        let crossed = world.crossed().clone();
        [crossed.sessions, crossed.requests, crossed.replies].concat()
    });
    rng.pick(sent).to_vec()
}
