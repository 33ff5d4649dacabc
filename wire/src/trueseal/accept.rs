//! The relay's side of a new connection: the version prefix, then the handshake.

use super::noise::{Channel, Handshake, NoiseError, Role, whole_record};
use super::{Dialect, Key, Keypair, Port};
use bytes::{Buf, BytesMut};

/// What all connections of one listener share.
#[derive(Clone, Debug)]
pub struct Responder {
    /// Which sessions it serves.
    pub port: Port,
    /// The relay's static key.
    pub keypair: Keypair,
    /// Whether devices may leave out the version prefix.
    pub allow_unversioned: bool,
}

/// A completed handshake.
pub struct Accepted {
    /// The session's ciphers.
    pub channel: Channel,
    /// Whether the device sent a version.
    pub dialect: Dialect,
    /// The key the device proved, on the receive port.
    pub device: Option<Key>,
}

/// Why a connection did not become a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// Reply with [`super::assigned::UNSUPPORTED`], then close.
    #[error("unsupported transport version")]
    Unsupported,
    /// Close without a reply.
    #[error(transparent)]
    Handshake(#[from] NoiseError),
}

/// The progress of one connection.
#[derive(Debug, Default)]
pub struct Acceptor(Option<(Dialect, Handshake)>);

impl Acceptor {
    /// Consumes what it can of `input` and appends the relay's handshake record to `out`. `None` until the handshake is
    /// complete; transport records then remain in `input`.
    ///
    /// # Errors
    /// As soon as the input can no longer lead to a session.
    pub fn read(
        &mut self,
        responder: &Responder,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
    ) -> Result<Option<Accepted>, Rejected> {
        let (dialect, handshake) = match (&mut self.0, input.first()) {
            (_, None) => return Ok(None),
            (Some(started), _) => started,
            (state, Some(&first)) => {
                let dialect = Dialect::detect(first, responder.allow_unversioned);
                let prefix = dialect.prefix();
                if prefix
                    .iter()
                    .zip(&input[..])
                    .any(|(expected, got)| expected != got)
                {
                    return Err(Rejected::Unsupported);
                }
                if input.len() < prefix.len() {
                    return Ok(None);
                }
                input.advance(prefix.len());
                let role = Role::Relay(responder.port, &responder.keypair);
                state.insert((dialect, Handshake::start(role, dialect, out)?))
            }
        };
        while let Some(size) = whole_record(input) {
            if let Some(channel) = handshake.advance(&input.split_to(size), out)? {
                return Ok(Some(Accepted {
                    channel,
                    dialect: *dialect,
                    device: handshake.peer(),
                }));
            }
        }
        Ok(None)
    }
}
