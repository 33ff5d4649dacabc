//! Limits on connections, sockets, memory and time.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`connections`] | the connection limit, and each source's share of unauthenticated connections |
//! | [`half_open`] | sockets that have not upgraded yet; reserved descriptors |
//! | [`outbound`] | bytes queued for all connections together |
//! | [`source`] | the source that a connection counts against; PROXY protocol headers |
//! | [`timeouts`] | timeouts that all front ends share |
//! | [`unsent`] | what a connection in a call hands to the network at a time |

pub(crate) mod connections;
pub(crate) mod half_open;
pub(crate) mod outbound;
pub mod source;
pub(crate) mod timeouts;
pub(crate) mod unsent;
