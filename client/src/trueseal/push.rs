//! The client's side of a push session: a short-lived, anonymous connection on which several pushes can be sent before
//! their replies arrive.

use super::connection::NoiseConnection;
use super::resumable::Resumable;
use super::{Error, Key, Reason, RelayAddress};
use drover_wire::trueseal::noise::Role;
use drover_wire::trueseal::{ENVELOPE_BYTES_MAX, Port, Request, Response, Variant, envelope};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long to wait for a reply. By default the relay closes a push session after this time, so no reply can take
/// longer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection to the push port. The relay closes it after 30 seconds.
///
/// The `TSP` variant of the protocol, which is tried first, carries only envelopes that name their recipient, such as
/// those of [`envelope::encode`]. To push other bytes, the session reconnects with the `TSEAL` variant, which only
/// Drover accepts. Any other relay refuses such bytes as [`Reason::MALFORMED`].
pub struct PushSession {
    connection: NoiseConnection,
    /// The number of pushes on `connection` that have no reply yet.
    unanswered: usize,
    /// The relay's address, kept for reconnecting with the `TSEAL` variant of the protocol. `None` once that has been
    /// tried, or if `connection` already uses that variant.
    fallback: Option<RelayAddress>,
    /// Pushes that are held back until the session has reconnected with the `TSEAL` variant. It reconnects once all
    /// earlier pushes have their replies.
    deferred: Vec<(Key, Vec<u8>)>,
    reconnecting: Resumable<Result<NoiseConnection, Error>>,
    /// When the present wait for the relay times out. It is kept here, so that a cancelled call does not start it again.
    deadline: Option<Instant>,
}

impl PushSession {
    /// Connects and authenticates the relay. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// If the relay is unreachable, has another key or speaks another version.
    pub async fn connect(relay: &RelayAddress) -> Result<Self, Error> {
        let connection = NoiseConnection::connect(relay, Port::Push, Role::Pusher(&relay.key)).await?;
        Ok(Self {
            fallback: (connection.variant == Variant::Tsp).then(|| relay.clone()),
            connection,
            unanswered: 0,
            deferred: Vec::new(),
            reconnecting: Resumable::new(),
            deadline: None,
        })
    }

    /// [`PushSession::queue`], then [`PushSession::reply`]. The replies to earlier pushes are discarded.
    /// Cancel-safe: the push stays queued, so wait for it with [`PushSession::reply`]. Pushing it again stores it twice.
    ///
    /// # Errors
    /// As [`PushSession::reply`].
    pub async fn push(&mut self, recipient: Key, envelope: &[u8]) -> Result<Result<(), Reason>, Error> {
        if let Err(reason) = self.queue(recipient, envelope) {
            return Ok(Err(reason));
        }

        loop {
            let reply = self.reply().await?;
            if self.unanswered == 0 && self.deferred.is_empty() {
                return Ok(reply);
            }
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
        self.connection.queue(Request::Push(recipient, envelope));
        self.unanswered += 1;
    }

    async fn send_deferred(&mut self) -> Result<(), Error> {
        if let Some(relay) = self.fallback.clone() {
            let connect = async move {
                NoiseConnection::connect_as(Variant::Tseal, &relay, Port::Push, Role::Pusher(&relay.key))
                    .await
            };
            match self.reconnecting.resume_or(connect).await {
                Err(Error::Unsupported { .. }) => {}
                connected => self.connection = connected?,
            }
        }
        self.fallback = None;

        for (recipient, envelope) in std::mem::take(&mut self.deferred) {
            self.send(recipient, &envelope);
        }
        Ok(())
    }

    /// The reply to the oldest unanswered push: durable, or refused. Cancel-safe.
    ///
    /// # Errors
    /// If the session ended. Unanswered pushes count as not sent.
    pub async fn reply(&mut self) -> Result<Result<(), Reason>, Error> {
        if self.unanswered == 0 && !self.deferred.is_empty() {
            self.send_deferred().await?;
        }

        loop {
            if let Some(frame) = self.connection.frame()? {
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

            let deadline = *self
                .deadline
                .get_or_insert_with(|| Instant::now() + REPLY_TIMEOUT);
            let waited = timeout_at(deadline, self.connection.wait()).await;
            self.deadline = None;
            waited.map_err(io::Error::from)??;
        }
    }
}
