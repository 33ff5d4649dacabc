//! Fuzz targets for every decoder and state machine. `cargo test -p drover-fuzz` runs them bounded, with a fixed seed;
//! `tests/fuzz/run TARGET` runs one unbounded under libFuzzer. README.md says how.
//!
//! | Module | Story |
//! | --- | --- |
//! | [`targets`] | what is fuzzed, and what must hold |
//! | [`mod@reference`] | an independent decoder of every document, and documents made from its tables |
//! | [`codec`] | what must hold of every decoder |
//! | [`allocation`] | an allocator that counts |
//! | [`random`], [`mutate`] | where inputs come from |
//! | `world`, `nodes` | the engine's test world, and its test cluster |

pub mod allocation;
pub mod codec;
pub mod mutate;
pub mod random;
pub mod reference;
pub mod targets;

// The engine's tests and this crate share one world.
#[path = "../../../engine/tests/world/mod.rs"]
#[allow(dead_code, missing_docs, unreachable_pub, unused_imports, clippy::unwrap_used)]
mod world;

#[path = "../../../engine/tests/nodes/mod.rs"]
#[allow(dead_code, missing_docs, unreachable_pub, unused_imports, clippy::unwrap_used)]
mod nodes;
