//! Whether a connected phone has read the stored messages that were sent to it directly.
//!
//! A phone's system freezes apps and goes on acknowledging their packets, so a socket takes messages that nobody reads.
//! A ping therefore follows them, and its pong is the *receipt*. If the connection ends without one, the newest of these
//! messages is pushed.

use bytes::Bytes;

/// A phone that reads a message may close its connection for this long without having answered the ping behind it.
const ORDERLY_CLOSE_MS: u64 = 2_000;

/// The newest direct delivery on one connection, until it is confirmed.
#[derive(Default)]
pub(super) struct Receipt(Option<Box<Unconfirmed>>);

struct Unconfirmed {
    /// The run that holds the message.
    run: Bytes,
    /// When the unanswered ping was sent.
    pinged_ms: u64,
    /// Whether the run was sent after the unanswered ping, so that its pong does not confirm the run.
    needs_another_ping: bool,
}

impl Receipt {
    /// Notes that a run was sent. Returns whether a ping has to follow it now.
    pub(super) fn sent(&mut self, run: Bytes, now_ms: u64) -> bool {
        if let Some(unconfirmed) = &mut self.0 {
            unconfirmed.run = run;
            unconfirmed.needs_another_ping = true;
            return false;
        }
        self.0 = Some(Box::new(Unconfirmed {
            run,
            pinged_ms: now_ms,
            needs_another_ping: false,
        }));
        true
    }

    /// Takes a pong. Returns whether another ping has to be sent.
    pub(super) fn confirm(&mut self, now_ms: u64) -> bool {
        match self.0.take() {
            Some(unconfirmed) if unconfirmed.needs_another_ping => self.sent(unconfirmed.run, now_ms),
            _ => false,
        }
    }

    /// The phone has closed the connection in order. The protocol has no push for a direct delivery that has worked, so
    /// this counts as a receipt, unless the pong is overdue: a proxy also closes in order for an app that was killed.
    pub(super) fn left(&mut self, now_ms: u64) {
        self.0
            .take_if(|unconfirmed| now_ms < unconfirmed.pinged_ms + ORDERLY_CLOSE_MS);
    }

    /// The newest run that the phone may not have read.
    pub(super) fn take_unconfirmed(&mut self) -> Option<Bytes> {
        self.0.take().map(|unconfirmed| unconfirmed.run)
    }
}
