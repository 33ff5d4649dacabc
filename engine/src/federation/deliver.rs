//! Sending to an edge: replies in request order, and outbox entries within the delivery window, which limits how many
//! may be unacknowledged. The acknowledgements that move that window are handled here too.

use super::edge::EdgeId;
use super::outbox::Source;
use super::records::{self, Change, JOURNAL, READ_BYTES_MAX, Record};
use super::session::{Reply, State};
use super::submit::Refusal;
use super::{Hub, Purpose};
use crate::core::outbox::{Capacity, Outbound};
use crate::core::{Cause, ConnId, Effects, Now, RefusedRequest, Request, outbox};
use drover_media::time::WallTime;
use drover_storage::{StoreError, log};
use drover_wire::federation::{Code, Cursor, Frame, Uuid};
use drover_wire::ws;

/// The most outbox entries that are read ahead from the journal.
const FETCH_ENTRIES_MAX: usize = 256;
/// The first byte of a final WebSocket text frame.
const TEXT_FRAME: u8 = 0x81;

/// The frames for one connection in one turn.
struct FrameBatch {
    capacity: Capacity,
    bytes: Vec<u8>,
    messages: usize,
    cost: usize,
    /// Set once a frame has not fitted. No later frame is added, even a smaller one.
    full: bool,
    /// The buffer in which a frame is written before its length is known.
    scratch: String,
}

impl FrameBatch {
    /// Adds the text frame that `write` produces. Returns whether it fitted into the outbox's free capacity.
    fn push(&mut self, write: impl FnOnce(&mut String)) -> bool {
        self.scratch.clear();
        write(&mut self.scratch);

        let cost = self.cost + outbox::cost(self.scratch.len());
        self.full |= self.messages == self.capacity.messages || cost > self.capacity.cost;
        if self.full {
            return false;
        }

        let start = self.bytes.len();
        ws::binary_head(self.scratch.len(), &mut self.bytes);
        self.bytes[start] = TEXT_FRAME;
        self.bytes.extend_from_slice(self.scratch.as_bytes());
        self.messages += 1;
        self.cost = cost;
        true
    }
}

impl Reply {
    fn write(&self, out: &mut String) {
        match self {
            Self::Ack {
                id,
                event_id,
                duplicate,
            } => {
                Frame::SubmitAck {
                    id: id.into(),
                    event_id: event_id.to_string().into(),
                    duplicate: *duplicate,
                }
                .write(out);
            }
            Self::Welcome { text, .. } | Self::Refused(text, _) | Self::Other(text) => out.push_str(text),
        }
    }
}

impl Hub {
    /// Sends the connection's due replies and then its edge's outbox entries, as far as there is room. A closing
    /// connection is closed once its last reply is sent.
    pub(super) fn flush(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let mut run = FrameBatch {
            capacity: fx.capacity(conn),
            bytes: Vec::new(),
            messages: 0,
            cost: 0,
            full: false,
            scratch: String::new(),
        };

        let mut replies_sent = 0;
        for reply in session.replies.due(self.journal.commits.done()) {
            if !run.push(|out| reply.write(out)) {
                break;
            }
            replies_sent += 1;
        }
        for _ in 0..replies_sent {
            match session.replies.pop() {
                Some(Reply::Welcome { .. }) => session.welcomed = true,
                Some(Reply::Refused(_, Refusal { code, cause })) => {
                    fx.refused(conn, RefusedRequest::with_code(cause, code.as_str()))
                }
                _ => {}
            }
        }

        let state = session.state;
        let owed = session.replies.len();
        if owed > 0 {
            self.awaiting_commit.insert(conn);
        }
        if session.paused && !session.must_pause(self.config.limits.submit_window, &self.edges) {
            session.paused = false;
            fx.resume(conn);
        }

        // A node whose lease has lapsed delivers nothing, because another node may have taken over the outboxes. Its
        // replies are still sent, since they confirm only what is durable.
        if let State::Open(id) = state
            && session.welcomed
            && !self.placement.is_lapsed()
        {
            self.deliver(now, conn, id, &mut run, fx);
        }
        if run.messages > 0 {
            fx.send(
                conn,
                Outbound {
                    bytes: run.bytes.into(),
                    messages: run.messages as u32,
                    cost: run.cost as u32,
                },
            );
        }

        match state {
            State::Closing(code, cause) if owed == 0 => self.close_now(conn, code, cause, fx),
            State::Closing(..) if run.full && self.stopping => {
                // The hub cannot finish stopping until its connections are gone, so a slow reader gets a short
                // deadline.
                self.close_soon(now, conn);
                fx.watch_capacity(conn);
            }
            _ if run.full => fx.watch_capacity(conn),
            _ => {}
        }
    }

    /// Adds an edge's unsent outbox entries to this turn's frames, `run`, if they are durable and fit into the window.
    fn deliver(&mut self, now: Now, conn: ConnId, id: EdgeId, run: &mut FrameBatch, fx: &mut dyn Effects) {
        let sent = self.sessions.get(conn).map_or(0, |session| session.sent);
        let epoch = self.edges[id].outbox.epoch().to_string();

        // The entries before `index` have been sent on this connection, and are not acknowledged yet.
        let mut index = self.edges[id]
            .outbox
            .entries
            .partition_point(|entry| entry.seq <= sent);
        while (index as u64) < self.config.limits.deliver_window {
            let outbox = &self.edges[id].outbox;
            let Some(entry) = outbox.entries.get(index) else {
                return;
            };
            if entry.position > self.journal.durable {
                self.awaiting_commit.insert(conn);
                return;
            }

            let revoked = match entry.source {
                Source::Edge(origin) => self.trust.active(&self.edges[origin].name).is_none(),
                Source::Hub(_) => false,
            };
            if revoked || self.has_expired(now, entry.at) {
                self.drop_entry(id, index);
                continue;
            }

            let Some(record) = &entry.record else {
                self.fetch(id, index, fx);
                return;
            };
            let Ok(Record {
                change: Some(Change::Enqueue { envelope, seq, .. }),
                ..
            }) = records::decode(record)
            else {
                self.drop_damaged(id, index);
                continue;
            };

            // Stored numbers never restart, but the edge counts from the start of its epoch, which is at `base`.
            let frame = Frame::Deliver {
                epoch: (&epoch).into(),
                seq: seq - outbox.numbering.base,
                envelope,
            };
            if !run.push(|out| frame.write(out)) {
                return;
            }

            // The cached record is freed now. If the entry has to be sent again, it is read from the journal.
            let edge = &mut self.edges[id];
            edge.outbox.entries[index].record = None;
            // `enqueue` coalesces the events that the hub itself originates, but only those above `ever_sent`.
            edge.outbox.ever_sent = edge.outbox.ever_sent.max(seq);
            edge.metrics.delivered.add(1);
            if let Some(session) = self.sessions.get_mut(conn) {
                session.sent = seq;
            }
            index += 1;
        }
    }

    /// Reads the records of the outbox entries from `index` on from the journal, unless a read is under way.
    fn fetch(&mut self, id: EdgeId, index: usize, fx: &mut dyn Effects) {
        let edge = &mut self.edges[id];
        if edge.reading {
            return;
        }
        edge.reading = true;

        let ahead = edge.outbox.entries.range(index..).take(FETCH_ENTRIES_MAX);
        let stored = ahead.filter(|entry| entry.record.is_none() && entry.position <= self.journal.durable);
        let seqs: Vec<u64> = stored.map(|entry| entry.position).collect();

        let purpose = Purpose::Fetch(id, edge.outbox.entries[index].position);
        let request = Request::ReadSeqs {
            stream: JOURNAL,
            seqs,
            bytes_max: READ_BYTES_MAX,
        };
        self.pending_requests.request(purpose, request, fx);
    }

    /// Takes the answer to [`Self::fetch`]. `first` is the position of the entry that delivery waits for, which is dropped
    /// as damaged if the answer lacks it.
    pub(super) fn fetched(&mut self, id: EdgeId, first: u64, records: Result<Vec<log::Record>, StoreError>) {
        let edge = &mut self.edges[id];
        edge.reading = false;
        // Damage counts as an empty answer, so the first entry is dropped below. After any other error, the next sweep
        // retries.
        let (Some(conn), Ok(_) | Err(StoreError::Damaged)) = (edge.conn, &records) else {
            return;
        };

        for record in records.unwrap_or_default() {
            if let Some(index) = edge.outbox.find(record.seq) {
                edge.outbox.entries[index].record = Some(record.bytes);
            }
        }
        if let Some(index) = edge.outbox.find(first)
            && edge.outbox.entries[index].record.is_none()
        {
            self.drop_damaged(id, index);
        }
        self.writable.insert(conn);
    }

    /// Removes the entries that an edge has acknowledged. `rejected` is how many of them the edge says it has refused.
    /// It is ignored if it is repeated, or if `epoch` names another numbering of the outbox (see `resume_from`).
    pub(super) fn acknowledge(
        &mut self,
        now: Now,
        conn: ConnId,
        id: EdgeId,
        epoch: &str,
        up_to: u64,
        rejected: usize,
    ) {
        let edge = &mut self.edges[id];
        // The edge counts from the start of its epoch. Adding `base` converts its number to the stored sequence number.
        let up_to = up_to + edge.outbox.numbering.base;
        let acked = edge.outbox.numbering.acked;
        if Uuid::parse(epoch) != Some(edge.outbox.epoch()) || up_to <= acked {
            return;
        }
        if self.sessions.get(conn).is_none_or(|session| up_to > session.sent) {
            self.fail(now, conn, Code::BadAck, Cause::AckInvalid);
            return;
        }

        // An edge cannot have rejected more entries than it acknowledges, whatever it claims.
        edge.metrics.rejected.add((rejected as u64).min(up_to - acked));
        edge.outbox.acknowledge(up_to);
        self.save_numbering(id);

        // The delivery window has moved, so further entries may be sent.
        self.writable.insert(conn);
    }

    /// Applies the cursor of a connecting edge, which says how far the edge has received its outbox, as an
    /// acknowledgement. If the outbox is new, was restored or cannot have sent that much, starts a new epoch instead: a
    /// numbering of the outbox under a new id, for which older cursors do not count.
    pub(super) fn resume_from(&mut self, now: Now, id: EdgeId, cursor: Option<Cursor>) {
        let epoch = self.new_id(now);
        // The store's `first_seq` is no outbox number, and only identifies this copy of the store. It is never 0, and
        // changes when the store is copied or repaired.
        let first_seq = self.config.first_seq;
        let edge = &mut self.edges[id];
        let numbering = edge.outbox.numbering;

        // The cursor counts from the start of its epoch, and adding `base` gives the stored sequence number. The sum
        // cannot overflow, because the JSON parser accepts only integers below 2^53.
        let cursor = cursor.filter(|cursor| Uuid::parse(&cursor.epoch) == Some(edge.outbox.epoch()));
        let seq = cursor.map_or(0, |cursor| cursor.seq + numbering.base);

        if numbering.first_seq == 0 {
            // The outbox has had no epoch yet, so this is the edge's first connection. Entries may have been queued or
            // dropped before now. The first epoch begins without renumbering them.
            edge.outbox.numbering.epoch = epoch.0;
            edge.outbox.numbering.first_seq = first_seq;
        } else if numbering.first_seq != first_seq {
            // The store was copied, repaired or imported since the epoch began.
            edge.outbox.renew(epoch, first_seq);
        } else if seq > edge.outbox.cursor_max() {
            // The edge has received entries that this store does not know, as after a rollback of the hub's disk.
            edge.outbox.renew(epoch, first_seq);
            if self.warnings.due(now.mono).is_some() {
                tracing::warn!(edge = %edge.name, "an edge's cursor is ahead of its outbox; starting a new epoch");
            }
        } else if seq > numbering.acked {
            edge.outbox.acknowledge(seq);
        }

        // Deliveries will pass the stored bound, so it has to be gone from the store first. Otherwise the next load would
        // take the edge's cursor for a sign of a rollback. The welcome waits for this write, and deliveries for the welcome.
        edge.outbox.numbering.sent_max = None;
        self.save_numbering(id);
    }

    fn has_expired(&self, now: Now, at: WallTime) -> bool {
        now.wall.ms_since(at) >= self.config.outbox_retention_ms
    }

    pub(super) fn expire(&mut self, now: Now, id: EdgeId) {
        while self.edges[id]
            .outbox
            .entries
            .front()
            .is_some_and(|entry| self.has_expired(now, entry.at))
        {
            self.drop_entry(id, 0);
        }
    }

    pub(super) fn drop_entry(&mut self, id: EdgeId, index: usize) {
        self.edges[id].outbox.remove(index);
        self.edges[id].metrics.dropped.add(1);
        self.save_numbering(id);
    }

    fn drop_damaged(&mut self, id: EdgeId, index: usize) {
        tracing::error!(edge = %self.edges[id].name, "dropped a damaged federation outbox entry");
        self.drop_entry(id, index);
    }
}
