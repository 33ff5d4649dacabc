//! TLS 1.3 on the shard loop.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`identity`] | parsing and checking a certificate chain and its key |
//! | [`source`] | the certificate in use, its renewal, and the TLS configuration |
//! | [`folder`] | a folder of certificates, one per host name |
//! | [`resolver`] | the choice of a certificate by server name; ACME challenges |
//! | [`dev`] | the self-signed development certificate |
//! | [`session`] | one connection's handshake and buffers, without I/O |
//! | [`records`] | its records after the handshake |
//! | [`causes`] | why a handshake has failed |
//! | [`key_log`] | secrets for Wireshark |

pub(crate) mod causes;
pub(crate) mod dev;
mod folder;
mod identity;
pub(crate) mod key_log;
mod records;
mod resolver;
mod session;
pub(crate) mod source;

pub(crate) use records::{RECORD_BYTES, RECORD_OVERHEAD};
pub use resolver::ChallengeAnswer;
pub(crate) use session::{Failed, Step, TlsSession};
pub use source::Certificates;
