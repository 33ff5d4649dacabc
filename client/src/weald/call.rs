//! A call on its own connection: join, send and receive sealed audio (docs/protocol/calls.md). Callees get
//! [`crate::Event::Call`] on their subscription. Needs protocol version 3; joining asks for 4.

mod rejoin;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::frame::Frame;
use futures_util::FutureExt as _;

use crate::error::{Error, Refusal};
use crate::limits::{CALL_BODY_BYTES_MAX, MEDIA_BYTES_MAX};
use crate::weald::connection::{Connection, Incoming, encode, refusal};

use rejoin::Rejoin;

/// The kind of CALL frame that offers a call. It joins the call, and has the relay wake devices that are offline.
pub const OFFER: u8 = 1;
/// The kind of CALL frame that accepts an offered call and joins it.
pub const ANSWER: u8 = 2;
/// The kind of CALL frame that declines an offered call.
pub const DECLINE: u8 = 3;
/// The kind of CALL frame that leaves a call.
pub const BYE: u8 = 4;

/// After this much silence, a participant joins its call again. The relay forgets a call that is silent for two minutes.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// An event received during a call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallEvent {
    /// Audio from another participant.
    Media {
        /// The id of the audio stream that the frame belongs to, as chosen by the sender.
        stream: [u8; 4],
        /// The sender's counter.
        seq: u64,
        /// Sealed audio.
        ct: Bytes,
    },
    /// Frames were refused because a budget was exceeded or this device is no longer in the call. Reported at most once
    /// per second.
    Refused(Refusal),
}

/// Participation in a call. Dropping it closes the connection and leaves the call; [`Call::leave`] also notifies the
/// others.
///
/// If the relay stops answering for a second, as in an outage, [`Call::send`] and [`Call::next`] try a new connection beside
/// the old one, and go on with whichever works first. The new one has no subscriptions. It joins with an [`ANSWER`] that has
/// the body given to [`Call::join`], which the group's subscribers receive. After
/// [`Dialer::network_changed`](crate::Dialer::network_changed), a call over QUIC migrates, and any other moves at once.
///
/// While nobody speaks, those two methods also send that answer every 30 s, so that the relay keeps the call.
pub struct Call {
    connection: Connection,
    /// Opens a new connection when the call needs one. It is boxed, so that its interior mutability does not change the
    /// auto traits of `Call`, which are part of the public API.
    rejoin: Box<Rejoin>,
    call_id: CallId,
    group: GroupId,
    epoch: u64,
    dropped: u64,
    /// When this device last sent or received a frame that keeps the call alive at the relay.
    active_at: Instant,
}

impl Call {
    /// Joins a call with [`OFFER`] or [`ANSWER`], over an authenticated connection. The relay creates the call if it
    /// does not exist yet.
    /// Not cancel-safe: the connection is closed, and the others may have got the offer or the answer.
    ///
    /// # Errors
    /// [`Error::Invalid`] for another kind or a body over 4096 bytes; [`Error::Refused`] with `quota/rate_limited` (the
    /// call has five participants, or the relay is at its call limit), `denied/*`, or `version/protocol_unsupported`
    /// where calls are off; connection failures.
    pub async fn join(
        mut connection: Connection,
        call_id: CallId,
        group: GroupId,
        epoch: u64,
        kind: u8,
        body: &[u8],
    ) -> Result<Self, Error> {
        if !matches!(kind, OFFER | ANSWER) {
            return Err(Error::Invalid("a call is joined by an offer or an answer"));
        }

        let began = Instant::now();
        say(&mut connection, call_id, group, epoch, kind, body).await?;
        // A join is not acknowledged, but answers come in order, so a later request's answer confirms it.
        connection.sync().await?;

        let answer = encode(&Frame::Call {
            call_id,
            group,
            epoch,
            kind: ANSWER,
            body,
        });
        Ok(Self {
            rejoin: Box::new(Rejoin::new(&connection, answer, began.elapsed())),
            connection,
            call_id,
            group,
            epoch,
            dropped: 0,
            active_at: Instant::now(),
        })
    }

    /// Sends one frame of encrypted audio. `seq` is the nonce of its encryption, so it must never repeat for the same
    /// key and stream.
    ///
    /// On an uplink that is too narrow, frames are [dropped](Self::dropped), so that speech has gaps and not a growing delay.
    /// To find out whether it is, a few frames are held back for about 100 ms when the relay's answers are late. They leave
    /// with a later frame, or else during [`Self::next`] or [`Self::leave`].
    /// Cancel-safe, but the frame may still be sent, so do not use its `seq` again.
    ///
    /// # Errors
    /// [`Error::Invalid`] for more than 1500 bytes; connection failures. Refusals come as [`CallEvent::Refused`].
    pub async fn send(&mut self, stream: [u8; 4], seq: u64, ct: &[u8]) -> Result<(), Error> {
        if ct.len() > MEDIA_BYTES_MAX {
            return Err(Error::Invalid("audio frame over 1500 bytes"));
        }

        let call_id = self.call_id;
        let frame = Frame::Media {
            call_id,
            stream,
            seq,
            ct,
        };
        let is_sent = match self.send_or_rejoin(&frame).await {
            Ok(is_sent) => is_sent,
            Err(error) => {
                self.connection = self.rejoin.survive(error).await?;
                false
            }
        };
        if is_sent {
            self.active_at = Instant::now();
        } else {
            self.dropped += 1;
        }
        Ok(())
    }

    /// Sends a frame, on a new connection if one is ready. Returns `false` if the frame was dropped.
    async fn send_or_rejoin(&mut self, frame: &Frame<'_>) -> Result<bool, Error> {
        loop {
            self.connection.read_arrived()?;
            self.keep_alive()?;
            let unanswered_since = self.connection.unanswered_since();
            tokio::select! {
                // A stalled socket still takes frames at once, so the replacement has to be polled first.
                biased;
                connection = self.rejoin.replacement(unanswered_since) => self.connection = connection?,
                is_sent = self.connection.send_media(frame) => return is_sent,
            }
        }
    }

    /// Waits for the next frame, on whichever connection. Cancel-safe.
    async fn receive(&mut self) -> Result<Incoming, Error> {
        loop {
            // `listen` returns after each of its pings, so this runs about once a second.
            if let Err(error) = self.keep_alive() {
                self.connection = self.rejoin.survive(error).await?;
            }
            let unanswered_since = self.connection.unanswered_since();
            tokio::select! {
                // The connection is polled first, because an answer that has arrived while the caller was busy shows
                // that there is no stall.
                biased;
                received = self.connection.listen() => match received {
                    Ok(Some(incoming)) => return Ok(incoming),
                    Ok(None) => {}
                    Err(error) => self.connection = self.rejoin.survive(error).await?,
                },
                connection = self.rejoin.replacement(unanswered_since) => self.connection = connection?,
            }
        }
    }

    /// Joins again if the call has been silent for long. The frame leaves with the next ping or audio. This never waits,
    /// so a stalled socket cannot keep the call from moving to a new connection.
    fn keep_alive(&mut self) -> Result<(), Error> {
        if self.active_at.elapsed() >= KEEP_ALIVE
            && let Some(fed) = self.connection.feed(self.rejoin.answer.clone()).now_or_never()
        {
            fed?;
            self.active_at = Instant::now();
        }
        Ok(())
    }

    /// How many frames [`Self::send`] has dropped. While this rises, a lower bit rate would sound better.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Waits for the next event. Cancel-safe. Frames that do not belong to the call are skipped, so use another
    /// connection for subscriptions.
    ///
    /// # Errors
    /// Connection failures, after which the call must be joined again.
    pub async fn next(&mut self) -> Result<CallEvent, Error> {
        loop {
            let incoming = self.receive().await?;
            if let Some(refusal) = refusal(&incoming) {
                return Ok(CallEvent::Refused(refusal));
            }

            match incoming.frame()? {
                Frame::Media {
                    call_id,
                    stream,
                    seq,
                    ct,
                } if call_id == self.call_id => {
                    self.active_at = Instant::now();
                    let ct = incoming.share(ct);
                    return Ok(CallEvent::Media { stream, seq, ct });
                }
                Frame::Bye { .. } => return Err(Error::Closed { code: None }),
                _ => {}
            }
        }
    }

    /// Sends a bye and returns the connection. Not cancel-safe: the connection is closed, perhaps without the bye.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a body over 4096 bytes; connection failures.
    pub async fn leave(self, body: &[u8]) -> Result<Connection, Error> {
        let Self {
            mut connection,
            call_id,
            group,
            epoch,
            ..
        } = self;
        say(&mut connection, call_id, group, epoch, BYE, body).await?;
        Ok(connection)
    }
}

/// Sends one CALL frame without requiring membership of the call, as for a [`DECLINE`].
/// As cancel-safe as [`Connection::send`].
///
/// # Errors
/// [`Error::Invalid`] for a body over 4096 bytes; connection failures. Success is never acknowledged.
pub async fn say(
    connection: &mut Connection,
    call_id: CallId,
    group: GroupId,
    epoch: u64,
    kind: u8,
    body: &[u8],
) -> Result<(), Error> {
    if body.len() > CALL_BODY_BYTES_MAX {
        return Err(Error::Invalid("call body over 4096 bytes"));
    }

    let frame = Frame::Call {
        call_id,
        group,
        epoch,
        kind,
        body,
    };
    connection.send(&frame).await
}
