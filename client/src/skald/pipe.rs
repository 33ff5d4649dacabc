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
    /// Not cancel-safe: the other end may be closed too.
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
        let (mut socket, first) = super::open(relay, pipe::PATH).await?;
        let nonce = pipe::parse_challenge(&first).ok_or_else(|| malformed(first))?;
        let hello = Hello {
            connection_id,
            key: keys.public(),
            dest: pipe::dest(peer),
            namespace,
        };
        let signature = keys.identity().sign(&hello.challenge_bytes(&nonce));

        socket
            .send(Outgoing::Binary(hello.encode(&signature).into()))
            .await?;
        Ok(Self(socket))
    }

    /// Sends one message. Waits while the other end is not reading.
    /// Cancel-safe: the message is sent whole or not at all.
    ///
    /// # Errors
    /// If the message is too large for the socket's buffer, or the pipe is known to be closed. [`Pipe::receive`] then
    /// still returns what has arrived.
    pub async fn send(&mut self, message: impl Into<Bytes>) -> Result<(), Error> {
        Ok(self.0.write(Outgoing::Binary(message.into())).await?)
    }

    /// The next message from the other end. Waits without limit, also on a dead link. Cancel-safe.
    ///
    /// # Errors
    /// If the pipe is closed.
    pub async fn receive(&mut self) -> Result<Bytes, Error> {
        super::receive(&mut self.0).await
    }
}
