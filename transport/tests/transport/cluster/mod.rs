//! Several real relays in one process, with hand-made views and a protocol that obeys its clients.

mod deaths;
mod forwarding;
mod host;
mod links;
mod nodes;
mod quic;
mod rpcs;
mod script;
mod weald;
