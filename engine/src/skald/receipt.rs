//! Whether a connected phone has read the stored messages that were sent to it directly.
//!
//! A phone's system freezes apps and goes on acknowledging their packets, so a socket takes messages that nobody reads.
//! A ping therefore follows them, and its pong is the *receipt*. If the connection ends without one, a push
//! notification is sent for the newest of these messages.

use bytes::Bytes;
use drover_media::time::MonoTime;

/// If a phone closes its connection in an orderly way within this time after a ping, the messages before that ping
/// count as read, even without a pong.
const ORDERLY_CLOSE_MS: u64 = 2_000;

/// Tracks the newest stored messages that were sent on a phone's connection without a push notification, until a pong
/// confirms that the phone has read them.
#[derive(Default)]
pub(super) struct Receipt(Option<Box<Unconfirmed>>);

struct Unconfirmed {
    /// The newest run (buffer of WebSocket messages) that the phone has not confirmed.
    run: Bytes,
    /// When the unanswered ping was sent.
    pinged_at: MonoTime,
    /// Whether the messages in `run` were sent after the unanswered ping. The pong to that ping does not confirm them.
    needs_another_ping: bool,
}

impl Receipt {
    /// Notes that the messages in `run` were sent to the phone. Returns whether a ping has to follow them now, which is
    /// so unless an earlier ping is still unanswered.
    pub(super) fn sent(&mut self, run: Bytes, now: MonoTime) -> bool {
        if let Some(unconfirmed) = &mut self.0 {
            unconfirmed.run = run;
            unconfirmed.needs_another_ping = true;
            return false;
        }
        self.0 = Some(Box::new(Unconfirmed {
            run,
            pinged_at: now,
            needs_another_ping: false,
        }));
        true
    }

    /// Handles a pong, which confirms the messages sent before its ping. Returns whether another ping is needed, for
    /// messages that were sent after it.
    pub(super) fn confirm(&mut self, now: MonoTime) -> bool {
        match self.0.take() {
            Some(unconfirmed) if unconfirmed.needs_another_ping => self.sent(unconfirmed.run, now),
            _ => false,
        }
    }

    /// Notes that the phone has closed the connection in an orderly way. This counts as confirming the messages,
    /// because the protocol sends no push notification for a message that was delivered over the connection. The close
    /// does not count if the pong is overdue: the app may have been killed, and a proxy may have closed the connection
    /// for it.
    pub(super) fn left(&mut self, now: MonoTime) {
        self.0
            .take_if(|unconfirmed| now < unconfirmed.pinged_at + ORDERLY_CLOSE_MS);
    }

    /// Removes and returns the newest run (buffer of messages) that the phone has not confirmed reading.
    pub(super) fn take_unconfirmed(&mut self) -> Option<Bytes> {
        self.0.take().map(|unconfirmed| unconfirmed.run)
    }
}
