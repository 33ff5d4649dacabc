//! One end of a pipe: a message stream between two members that the relay forwards verbatim.

use super::{Error, Keys, malformed};
use crate::Endpoint;
use crate::net::raw::{Outgoing, RawConnection};
use bytes::Bytes;
use drover_wire::id::PublicKey;
use drover_wire::skald::NamespaceId;
use drover_wire::skald::pipe::{self, Hello};

/// One end of a pipe, which is a stream of messages that the relay forwards between two members. This type does not
/// encrypt the messages. Dropping it closes both ends.
pub struct Pipe(RawConnection);

impl Pipe {
    /// Opens this end. `peer` opens the other with the same `connection_id`.
    ///
    /// # Errors
    /// If the relay is unreachable or has pipes turned off. A refusal shows as a close in [`Pipe::receive`].
    pub async fn open(
        relay: &Endpoint,
        keys: &Keys,
        namespace: NamespaceId,
        peer: &PublicKey,
        connection_id: [u8; 32],
    ) -> Result<Self, Error> {
        let (socket, first) = super::open(relay, pipe::PATH).await?;
        let nonce = pipe::parse_challenge(&first).ok_or_else(|| malformed(first))?;
        let hello = Hello {
            connection_id,
            key: keys.public(),
            dest: pipe::dest(peer),
            namespace,
        };
        let signature = keys.identity().sign(&hello.challenge_bytes(&nonce));

        let mut pipe = Self(socket);
        pipe.send(hello.encode(&signature)).await?;
        Ok(pipe)
    }

    /// Sends one message. Waits while the other end is not reading.
    ///
    /// # Errors
    /// If the message is too large for the socket's buffer.
    pub async fn send(&mut self, message: impl Into<Bytes>) -> Result<(), Error> {
        Ok(self.0.send(Outgoing::Binary(message.into())).await?)
    }

    /// The next message from the other end.
    ///
    /// # Errors
    /// If the pipe is closed.
    pub async fn receive(&mut self) -> Result<Bytes, Error> {
        super::receive(&mut self.0).await
    }
}
