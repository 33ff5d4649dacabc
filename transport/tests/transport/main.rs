//! The transport over real sockets. The tests beside this folder each need a process of their own.
#![expect(clippy::unwrap_used)]

mod cluster;
mod idle;
mod relay;
mod unix_socket;
