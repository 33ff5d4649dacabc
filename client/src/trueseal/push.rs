//! A push session: anonymous, short-lived, pipelined.

use super::link::Link;
use super::{Error, Key, Reason, RelayAddress};
use drover_wire::trueseal::noise::Role;
use drover_wire::trueseal::{ENVELOPE_BYTES_MAX, Port, Request, Response};
use std::io;
use std::time::Duration;

/// The default life of a push session: no reply takes longer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection to the push port. The relay closes it after 30 seconds.
pub struct PushSession(Link);

impl PushSession {
    /// Connects and authenticates the relay.
    ///
    /// # Errors
    /// If the relay is unreachable, has another key or speaks another version.
    pub async fn connect(relay: &RelayAddress) -> Result<Self, Error> {
        Link::connect(relay, Port::Push, Role::Pusher(&relay.key))
            .await
            .map(Self)
    }

    /// [`PushSession::queue`], then [`PushSession::reply`]. No other reply may be outstanding.
    ///
    /// # Errors
    /// As [`PushSession::reply`].
    pub async fn push(&mut self, recipient: Key, envelope: &[u8]) -> Result<Result<(), Reason>, Error> {
        match self.queue(recipient, envelope) {
            Ok(()) => self.reply().await,
            refused => Ok(refused),
        }
    }

    /// Buffers a push. It is sent while [`PushSession::reply`] waits.
    ///
    /// # Errors
    /// [`Reason::TOO_LARGE`] if no frame can hold the envelope. No reply follows then.
    pub fn queue(&mut self, recipient: Key, envelope: &[u8]) -> Result<(), Reason> {
        if envelope.len() > ENVELOPE_BYTES_MAX {
            return Err(Reason::TOO_LARGE);
        }
        self.0.queue(Request::Push(recipient, envelope));
        Ok(())
    }

    /// The reply to the oldest unanswered push: durable, or refused.
    ///
    /// # Errors
    /// If the session ended. Unanswered pushes count as not sent.
    pub async fn reply(&mut self) -> Result<Result<(), Reason>, Error> {
        loop {
            if let Some(frame) = self.0.frame()? {
                return match Response::decode(&frame) {
                    Some(Response::Ack) => Ok(Ok(())),
                    Some(Response::Error(None | Some(Reason::GENERIC))) => Ok(Err(Reason::MALFORMED)),
                    Some(Response::Error(Some(reason))) => Ok(Err(reason)),
                    _ => Err(Error::Protocol),
                };
            }
            tokio::time::timeout(REPLY_TIMEOUT, self.0.wait())
                .await
                .map_err(io::Error::from)??;
        }
    }
}
