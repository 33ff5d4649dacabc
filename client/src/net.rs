//! Connecting to a server, for all protocols.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`url`], [`tls`] | a relay's address, and how its certificate is verified |
//! | [`dial`], [`transport`] | TCP to one of a name's addresses, and TLS over it |
//! | [`proxy`] | a tunnel through `HTTPS_PROXY` in place of that TCP connection |
//! | [`upgrade`], [`quic`] | messages over WebSocket or QUIC |
//! | [`dialer`], [`stalls`] | the choice between the two |
//! | [`raw`] | a connection without a session |
//! | [`backoff`], [`slow_link`] | delays between attempts; timeouts for large messages |

pub mod backoff;
pub(crate) mod dial;
pub(crate) mod dialer;
pub(crate) mod proxy;
pub(crate) mod quic;
pub mod raw;
pub(crate) mod slow_link;
mod stalls;
pub mod tls;
pub(crate) mod transport;
pub(crate) mod upgrade;
pub mod url;
