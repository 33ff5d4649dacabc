//! What a call needs of its connection: sending MEDIA, and the pings that show whether the path keeps up.

use std::future::poll_fn;
use std::time::Instant;

use drover_wire::weald::frame::{Frame, Wake};
use futures_util::{FutureExt, SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;

use super::{Connection, Incoming, encode};
use crate::error::Error;
use crate::limits::{INBOX_BYTES_MAX, INBOX_FRAMES_MAX};
use crate::weald::uplink::{STALL, Uplink};

impl Connection {
    /// Sends a MEDIA frame, unless it would wait behind too many others on the way to the relay. Returns `false` if it
    /// was dropped.
    pub(crate) async fn send_media(&mut self, frame: &Frame<'_>) -> Result<bool, Error> {
        // An offer may count a ping as sent, so the socket must be ready to take that without waiting.
        poll_fn(|cx| self.socket.poll_ready_unpin(cx)).await?;
        let uplink = self.uplink.get_or_insert_with(Uplink::new);
        let decision = uplink.offer(encode(frame), self.socket.last_read().at());
        if decision.is_ping_due {
            let ping = encode(&Frame::Wake(Wake::Query));
            self.socket.start_send_unpin(Message::Binary(ping))?;
        }

        if !uplink.unconfirmed.is_pausing() {
            self.feed_waiting_media().await?;
        }
        self.socket.flush().await?;
        Ok(!decision.is_dropped)
    }

    /// Passes the MEDIA frames that wait in `uplink` to the socket, without flushing it. Cancel-safe.
    pub(super) async fn feed_waiting_media(&mut self) -> Result<(), Error> {
        while let Some(uplink) = &mut self.uplink
            && let Some(frame) = uplink.waiting.front().cloned()
        {
            let bytes = frame.len();
            self.socket.feed(Message::Binary(frame)).await?;
            uplink.waiting.pop_front();
            uplink.unconfirmed.sent(bytes);
        }
        Ok(())
    }

    /// While one of a call's pings is unanswered, reads the frames that have already arrived and moves them to the
    /// inbox. This finds the ping's answer even if the caller only sends audio and never calls `recv`.
    pub(crate) fn read_arrived(&mut self) -> Result<(), Error> {
        while self
            .uplink
            .as_ref()
            .is_some_and(|uplink| uplink.unconfirmed.awaits_answer())
            && let Some(message) = self.socket.next().now_or_never()
        {
            let Some(incoming) = self.accept(message)? else {
                continue;
            };
            self.inbox_bytes += incoming.0.len();
            self.inbox.push_back(incoming);

            // The oldest frames are dropped, so that a caller that never calls `recv` can go on sending without
            // overflowing the inbox.
            while (self.inbox.len() > INBOX_FRAMES_MAX / 2 || self.inbox_bytes > INBOX_BYTES_MAX / 2)
                && let Some(oldest) = self.inbox.pop_front()
            {
                self.inbox_bytes -= oldest.0.len();
            }
        }
        Ok(())
    }

    /// Since when the relay has owed the answer to a call's ping, and has been silent.
    pub(crate) fn unanswered_since(&self) -> Option<Instant> {
        self.uplink.as_ref()?.unanswered_since()
    }

    /// Like [`Self::recv`], but pings a silent relay, since a listener cannot otherwise tell an outage from a pause in
    /// speech. Returns `None` if there is no frame but [`Self::unanswered_since`] may have changed. Cancel-safe.
    pub(crate) async fn listen(&mut self) -> Result<Option<Incoming>, Error> {
        if !self.inbox.is_empty() {
            return self.recv().await.map(Some);
        }
        if self.unanswered_since().is_some() {
            return self.read_message().await;
        }

        let ping_at = self.uplink.get_or_insert_with(Uplink::new).quiet_since + STALL;
        if let Ok(incoming) = tokio::time::timeout_at(ping_at.into(), self.read_message()).await {
            return incoming;
        }

        self.socket
            .feed(Message::Binary(encode(&Frame::Wake(Wake::Query))))
            .await?;
        self.uplink.get_or_insert_with(Uplink::new).pinged(Instant::now());
        self.socket.flush().await?;
        Ok(None)
    }
}
