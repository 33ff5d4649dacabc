//! Delivery. A session has one cursor, so it gets each blob once. It holds at most two pages: one is read while the
//! other is written. The socket is the only backpressure; unacknowledged blobs hold nothing up.

use super::commit::change;
use super::inbox::{Inbox, Waiter};
use super::index::stream;
use super::session::FrameBatch;
use super::{Pending, TrueSeal};
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, Now, PendingRequests, Request};
use drover_storage::StoreError;
use drover_storage::cluster::Slot;
use drover_storage::log::Record;
use drover_wire::trueseal::variant::Heartbeats;
use drover_wire::trueseal::{BlobId, Key, Response};
use std::ops::RangeInclusive;

/// The most blobs in a page, which is what a session reads from the store and sends at once. The limit leaves room in
/// an empty outbox for heartbeat echoes.
pub(super) const PAGE_BLOBS: usize = crate::core::outbox::MESSAGES_MAX - 8;
pub(super) const PAGE_BYTES: usize = 256 << 10;

/// The state that only a receive session has: that of a device which collects the blobs in its inbox.
pub(super) struct Receiver {
    pub(super) key: Key,
    /// The cluster slot of the session's inbox. It is set when the session is established.
    pub(super) slot: Slot,
    pub(super) heartbeats: Heartbeats,
    /// Where the next read starts. Every blob with a lower sequence number is in `page`, has been sent, or was skipped.
    cursor: u64,
    page: Vec<Record>,
    is_reading: bool,
}

impl Receiver {
    pub(super) fn new(key: Key, heartbeats: Heartbeats) -> Self {
        Self {
            key,
            slot: Slot::FIRST,
            heartbeats,
            cursor: 0,
            page: Vec::new(),
            is_reading: false,
        }
    }

    /// The sequence number at which the next page of blobs starts. `None` if no durable blob is left, or if the session
    /// still holds or is reading a page.
    fn next_to_read(&self, inbox: &Inbox) -> Option<u64> {
        let seq = inbox.index.starting_at(self.cursor).next()?.seq;
        (seq <= inbox.durable && self.page.is_empty() && !self.is_reading).then_some(seq)
    }

    /// Adds a Deliver frame to `run` for each blob in `page`, and empties `page`. Blobs that were deleted or have
    /// expired since they were read are left out.
    pub(super) fn send_page(&mut self, now: Now, inbox: &Inbox, run: &mut FrameBatch) {
        let page = std::mem::take(&mut self.page);
        let Some(first) = page.first() else { return };
        run.reserve(page.len(), page.iter().map(|record| record.bytes.len()).sum());

        // The page and the index both ascend by number, so one pass matches them.
        let mut live = inbox.index.starting_at(first.seq).peekable();
        for record in &page {
            while let Some(blob) = live.next_if(|blob| blob.seq <= record.seq) {
                if blob.seq == record.seq && blob.expires_at > now.wall {
                    run.push(Response::Deliver(BlobId(blob.seq), &record.bytes));
                }
            }
        }
    }

    /// Asks the store for the next page, if there is one and the session can take it.
    pub(super) fn read_page(
        &mut self,
        conn: ConnId,
        inbox: &Inbox,
        pending_requests: &mut PendingRequests<Pending>,
        fx: &mut dyn Effects,
    ) {
        if let Some(from) = self.next_to_read(inbox) {
            self.is_reading = true;
            let read = Request::Read {
                stream: stream(self.key),
                from,
                records_max: PAGE_BLOBS,
                bytes_max: PAGE_BYTES,
            };
            pending_requests.request(Pending::Page(conn, from..=inbox.durable), read, fx);
        }
    }
}

impl TrueSeal {
    /// Tells an inbox's sessions that the inbox has new blobs. `live` holds copies of the first few new blobs, or none.
    /// A session that needs exactly those next takes them without reading the store.
    pub(super) fn notify(&mut self, key: Key, live: &[Record]) {
        let Some(inbox) = self.inboxes.get(&key) else {
            self.drop_inbox(key, "new blobs in an inbox that is not loaded");
            return;
        };
        for &conn in &inbox.sessions {
            let Some(session) = self.sessions.get_mut(conn) else {
                continue;
            };
            session.mark(conn, &mut self.dirty);

            // A session that is up to date takes the new blobs as its next page, without a read.
            if let (Some(receiver), Some(last)) = (&mut session.receiver, live.last())
                && receiver.next_to_read(inbox) == Some(live[0].seq)
            {
                receiver.page = live.to_vec();
                receiver.cursor = last.seq + 1;
            }
        }
    }

    /// Takes the store's answer to a read of a page. `seqs` reaches from the first blob asked for to the last that was
    /// durable when the read was requested, so it may reach beyond the page.
    pub(super) fn page_read(
        &mut self,
        now: Now,
        conn: ConnId,
        seqs: RangeInclusive<u64>,
        page: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        if let Err(error) = &page {
            self.store_failed(now, *error);
        }

        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        session.mark(conn, &mut self.dirty);
        let Some(receiver) = &mut session.receiver else {
            return;
        };
        receiver.is_reading = false;

        match page {
            Ok(mut page) => {
                // The store may show records whose commit has not been answered.
                page.retain(|record| seqs.contains(&record.seq));
                receiver.cursor = page.last().map_or(*seqs.end(), |last| last.seq) + 1;
                receiver.page = page;
            }
            // A read fails like this only if its first blob is damaged. That blob must not block the rest of the inbox.
            Err(StoreError::Damaged) => receiver.cursor = seqs.start() + 1,
            // In a cluster, another node may have taken the inbox over. Discarding the inbox's state in memory also
            // closes its sessions, including this one.
            Err(StoreError::Unknown) if self.placement.is_shared() => {
                let key = receiver.key;
                self.distrust_inbox(key);
            }
            Err(_) => self.close(
                now,
                conn,
                CloseHow::Flush,
                CloseReason::Shutdown,
                Cause::StoreUnavailable,
                fx,
            ),
        }
    }

    /// Deletes a blob that its device has acknowledged. An id that is unknown or not yet durable is ignored.
    pub(super) fn acknowledge(&mut self, key: Key, id: BlobId, fx: &mut dyn Effects) {
        let Some(inbox) = self.inboxes.get_mut(&key).filter(|inbox| inbox.is_loaded()) else {
            self.wait(key, Waiter::Ack(id), fx);
            return;
        };
        if id.0 <= inbox.durable && inbox.remove(id.0, &self.config) {
            if self.config.dev_mode {
                tracing::info!(inbox = ?key, blob = id.0, "trueseal: acknowledged");
            }
            self.metrics.acknowledged.add(1);
            change(&mut self.commits, &self.placement, key, inbox);
        }
    }
}
