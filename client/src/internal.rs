//! What Drover's other crates need from this one. It may change in any release.

pub mod launch;

pub use crate::net::proxy::{Proxy, UnusableProxy};
