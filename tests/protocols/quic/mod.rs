//! The QUIC front end through real sockets, with a client that can also break the rules.

mod datagrams;
mod hostile;
mod offers;
mod operation;
mod panic;
mod peer;
mod session;
mod steering;
mod streams;
