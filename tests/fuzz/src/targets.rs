//! The targets: each takes any bytes, and panics if a property does not hold.

pub mod access;
pub mod blob;
pub mod cell;
pub mod chain;
pub mod client;
pub mod config;
pub mod drop;
pub mod envelope;
pub mod exchange;
pub mod federation;
pub mod frame;
pub mod http;
pub mod import;
pub mod invite;
pub mod join;
pub mod link;
pub mod map_frame;
pub mod noise;
pub mod payload;
pub mod peer;
pub mod quic;
pub mod quic_streams;
pub mod recon;
pub mod session;
pub mod skald;
pub mod state;
pub mod store;
pub mod text;
pub mod trueseal;
pub mod weald_peer;
pub mod websocket;

use crate::random::Rng;

/// One target.
pub struct Target {
    /// Its name, and that of its folder in the corpus.
    pub name: &'static str,
    /// Checks every property on one input.
    pub run: fn(&[u8]),
    /// An input that is mostly right.
    pub generate: fn(&mut Rng) -> Vec<u8>,
    /// Rounds in the long runs of the tests.
    pub rounds: usize,
}

macro_rules! targets {
    ($($name:ident $rounds:literal,)+) => {
        /// Every target.
        pub const TARGETS: &[Target] = &[$(Target {
            name: stringify!($name),
            run: $name::run,
            generate: $name::generate,
            rounds: $rounds,
        }),+];
    };
}

targets! {
    frame 20_000,
    map_frame 20_000,
    envelope 5_000,
    access 4_000,
    recon 8_000,
    exchange 300,
    join 8_000,
    invite 8_000,
    blob 8_000,
    drop 8_000,
    payload 8_000,
    chain 4_000,
    federation 8_000,
    text 8_000,
    websocket 4_000,
    http 4_000,
    quic 600,
    quic_streams 40,
    trueseal 8_000,
    noise 1_000,
    session 1_500,
    weald_peer 300,
    peer 1_000,
    client 2_000,
    store 400,
    config 3_000,
    skald 4_000,
    link 8_000,
    import 300,
    cell 8_000,
    state 4_000,
}

/// The target of this name.
pub fn named(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
