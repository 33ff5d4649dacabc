//! The client's side of a push session: a short-lived, anonymous connection on which several pushes can be sent before
//! their replies arrive.

use super::link::NoiseConnection;
use super::{Error, Key, Reason, RelayAddress};
use drover_wire::trueseal::noise::Role;
use drover_wire::trueseal::{ENVELOPE_BYTES_MAX, Port, Request, Response, Variant, envelope};
use std::io;
use std::time::Duration;

/// How long to wait for a reply. By default the relay closes a push session after this time, so no reply can take
/// longer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection to the push port. The relay closes it after 30 seconds.
///
/// The `TSP` variant of the protocol, which is tried first, carries only envelopes that name their recipient, such as
/// those of [`envelope::encode`]. To push other bytes, the session reconnects with the `TSEAL` variant, which only
/// Drover accepts. Any other relay refuses such bytes as [`Reason::MALFORMED`].
pub struct PushSession {
    link: NoiseConnection,
    /// The number of pushes on `link` that have no reply yet.
    unanswered: usize,
    /// The relay's address, kept for reconnecting with the `TSEAL` variant of the protocol. `None` once that has been
    /// tried, or if `link` already uses that variant.
    fallback: Option<RelayAddress>,
    /// Pushes that are held back until the session has reconnected with the `TSEAL` variant. It reconnects once all
    /// earlier pushes have their replies.
    deferred: Vec<(Key, Vec<u8>)>,
}

impl PushSession {
    /// Connects and authenticates the relay.
    ///
    /// # Errors
    /// If the relay is unreachable, has another key or speaks another version.
    pub async fn connect(relay: &RelayAddress) -> Result<Self, Error> {
        let link = NoiseConnection::connect(relay, Port::Push, Role::Pusher(&relay.key)).await?;
        Ok(Self {
            fallback: (link.variant == Variant::Tsp).then(|| relay.clone()),
            link,
            unanswered: 0,
            deferred: Vec::new(),
        })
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

        let needs_fallback = || self.fallback.is_some() && envelope::recipient(envelope).is_none();
        if !self.deferred.is_empty() || needs_fallback() {
            self.deferred.push((recipient, envelope.to_vec()));
        } else {
            self.send(recipient, envelope);
        }
        Ok(())
    }

    fn send(&mut self, recipient: Key, envelope: &[u8]) {
        self.link.queue(Request::Push(recipient, envelope));
        self.unanswered += 1;
    }

    async fn send_deferred(&mut self) -> Result<(), Error> {
        if let Some(relay) = &self.fallback {
            match NoiseConnection::connect_as(Variant::Tseal, relay, Port::Push, Role::Pusher(&relay.key))
                .await
            {
                Err(Error::Unsupported { .. }) => {}
                connected => self.link = connected?,
            }
        }
        self.fallback = None;

        for (recipient, envelope) in std::mem::take(&mut self.deferred) {
            self.send(recipient, &envelope);
        }
        Ok(())
    }

    /// The reply to the oldest unanswered push: durable, or refused.
    ///
    /// # Errors
    /// If the session ended. Unanswered pushes count as not sent.
    pub async fn reply(&mut self) -> Result<Result<(), Reason>, Error> {
        if self.unanswered == 0 && !self.deferred.is_empty() {
            self.send_deferred().await?;
        }

        loop {
            if let Some(frame) = self.link.frame()? {
                self.unanswered = self.unanswered.checked_sub(1).ok_or(Error::Protocol)?;
                return match Response::decode(&frame) {
                    Some(Response::Ack) => Ok(Ok(())),
                    Some(Response::Error(Some(reason)))
                        if reason.is_temporary() || reason == Reason::TOO_LARGE =>
                    {
                        Ok(Err(reason))
                    }
                    Some(Response::Error(_)) => Ok(Err(Reason::MALFORMED)),
                    _ => Err(Error::Protocol),
                };
            }
            tokio::time::timeout(REPLY_TIMEOUT, self.link.wait())
                .await
                .map_err(io::Error::from)??;
        }
    }
}
