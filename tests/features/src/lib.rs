//! What the tests of every crate share. The manifest gives every `cargo` command the same features for the same
//! dependencies. This package depends on no other of ours, so that all of them can use it.

pub mod folders;
pub mod http;
pub mod proxy;
pub mod runs;
pub mod wait;
