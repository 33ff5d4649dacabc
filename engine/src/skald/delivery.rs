//! A message's way from its sender through the recipient's queue to the socket.
//!
//! A store-and-forward message is sent only after its commit, and deleted only after the socket has taken it.

use super::Push;
use super::context::{Common, Context, Pending};
use super::namespace::{Namespace, WatchedWrite};
use super::queue::{messages_of, stream};
use super::records::QueueKey;
use super::session::{End, Session, encoded};
use crate::core::refusal_log::FIXED;
use crate::core::{Cause, ConnId, RefusedRequest, Request};
use drover_media::time::MonoTime;
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_storage::stream::{Delete, Part};
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, Device, Frame, Sealed, Status, proto};

/// Senders pause while the open batch holds this much.
///
/// Only a sender that has added to the batch is paused, and nothing is refused, so a busy namespace cannot keep another
/// out.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The size of all of a shard's batches on a database, where each namespace has its own. A namespace's senders pause
/// while it holds as much as is left free of this.
const ALL_BATCHES_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;
/// While more than this many bytes wait for all the sockets of a shard, a recipient that has more than
/// [`MEMBER_BACKED_UP_BYTES_MAX`] waiting is disconnected.
///
/// A recipient within its allowance stays, whatever others hold.
const SHARD_BACKED_UP_BYTES_MAX: usize = 64 << 20;
/// A recipient with more than this many bytes waiting for its socket is disconnected if its shard is over
/// `SHARD_BACKED_UP_BYTES_MAX` too.
const MEMBER_BACKED_UP_BYTES_MAX: usize = 1 << 20;
/// How long deletions wait for a batch that stores messages, so that they need no disk sync of their own.
const TRIM_DELAY_MS: u64 = 10;

impl Namespace {
    /// Queues a message from the member on `conn` for its recipient. A *live* message is never stored, so it is
    /// answered with `PeerOffline` if the recipient is offline or too far behind.
    pub(super) fn route(
        &mut self,
        conn: ConnId,
        message: Sealed<'_>,
        cx: &mut Context,
    ) -> Result<(), (Code, Cause)> {
        let at = self
            .routable(&message.peer)
            .ok_or((Code::NotFound, Cause::RecipientUnknown))?;
        let recipient = &mut self.members[at];
        // The horizon tells which stored messages are durable, and which have expired.
        let horizon = cx.horizon(self.index);
        let shard = &mut *cx.shard;
        let pipeline = shard.pipeline(self.index);
        // The caller has checked that `conn` is a member's connection.
        let Some(sender) = shard.sessions.get_mut(conn).and_then(Session::connection) else {
            return Ok(());
        };
        let queue = &mut recipient.queue;
        let batch = shard.commits.open_number(pipeline);
        let is_online = recipient.conn.is_some();

        if message.live {
            if !is_online || !queue.has_live_capacity() {
                // This only reports the refusal to the operator.
                cx.fx.refused(conn, RefusedRequest::new(Cause::RecipientOffline));
                cx.reply(
                    conn,
                    encoded(&Frame::PeerOffline(proto::PeerOffline {
                        peer: message.peer.0.into(),
                    })),
                );
                return Ok(());
            }
            shard.metrics.live.add(1);
        } else {
            let limit = shard.config.queue_max;
            queue.expire(horizon);
            // An online recipient is not blamed for messages that await their commit or are in its outbox, so for it
            // only the rest, the backlog, counts.
            if queue.stored().messages >= limit && (!is_online || queue.backlog(horizon.durable) >= limit) {
                cx.log_limit("queue", "DROVER_SKALD_QUEUE_MAX_PER_DEST");
                return Err((Code::QueueFull, Cause::RecipientQueueFull));
            }

            if let Some(budget) = &shard.disk_budget {
                let bytes = message.encoded_len();
                let fits = shard.commits.open(pipeline).disk.add(budget, bytes)
                    || (is_online && budget.overdraw(bytes, queue.stored().bytes));
                if !fits {
                    cx.log_limit("skald_disk_share", FIXED);
                    return Err((Code::QueueFull, Cause::DiskShareTaken));
                }
            }

            let has_used_its_share = shard.commits.has_used_its_share(pipeline, ALL_BATCHES_BYTES_MAX);
            let open = shard.commits.charge(pipeline, message.encoded_len());
            let is_senders_first_in_batch = std::mem::replace(&mut sender.batch, batch) != batch;
            if is_senders_first_in_batch {
                open.waiters.push(conn);
            }
            open.bytes += message.encoded_len();
            // A batch with a message is due at once. Only a batch of deletions waits.
            open.due_at = Some(MonoTime::ZERO);
            // If the batch or the queue is full because commits lag behind the sender, the sender is paused until this
            // batch is durable, instead of having its next message refused.
            let is_batch_full = has_used_its_share || open.bytes >= BATCH_BYTES_MAX;
            sender.throttled = is_batch_full || queue.stored().messages + 1 >= limit;
            shard.metrics.stored.add(1);
        }

        queue.push(
            &Sealed {
                peer: sender.key,
                ..message
            },
            batch,
            cx.now.wall,
        );
        if recipient.conn == Some(conn) {
            // The sender has addressed itself. The message must precede the reply to the sender's next frame, so it
            // cannot wait for the end of the turn.
            self.deliver(at, cx);
        } else {
            self.mark_dirty(at, cx);
        }
        Ok(())
    }

    /// Schedules [`Self::flush`] for the end of the turn.
    pub(super) fn mark_dirty(&mut self, at: usize, cx: &mut Context) {
        let member = &mut self.members[at];
        if !std::mem::replace(&mut member.dirty, true) {
            cx.shard.dirty.push((self.index, member.key));
        }
    }

    /// Stores and sends what is due in a member's queue, without waiting for the end of the turn. Also schedules
    /// [`Self::flush`], which asks the transport to confirm the write.
    pub(super) fn deliver(&mut self, at: usize, cx: &mut Context) {
        self.advance(at, cx);
        self.mark_dirty(at, cx);
    }

    /// Stores and sends what is due in a member's queue, and asks the transport to report when the sent messages have
    /// been written. Disconnects the member if too much waits for its socket.
    pub(super) fn flush(&mut self, at: usize, cx: &mut Context) {
        let outbox_has_capacity = self.advance(at, cx);
        let member = &mut self.members[at];
        member.dirty = false;

        let bytes = if member.conn.is_some() {
            member.queue.buffered_bytes()
        } else {
            0
        };
        cx.shard.backed_up_bytes = cx.shard.backed_up_bytes + bytes - member.backed_up_bytes;
        member.backed_up_bytes = bytes;

        let Some(conn) = member.conn else { return };
        if member.writing.is_some() {
            // A slow reader is tolerated as long as the shard has memory to spare.
            if bytes > MEMBER_BACKED_UP_BYTES_MAX && cx.shard.backed_up_bytes > SHARD_BACKED_UP_BYTES_MAX {
                self.close(conn, End::SlowReader, cx);
            }
        } else if member.queue.sent() > 0 || !outbox_has_capacity {
            // `sent` counts the runs (groups of messages) that await the `written` event. That event also resumes
            // sending, so it is needed even if a full outbox took none.
            member.writing = Some(WatchedWrite {
                runs: member.queue.sent(),
                since: cx.now.mono,
            });
            cx.fx.watch_written(conn);
        }
    }

    /// Does what is due in a member's queue: stores new messages, deletes finished ones, and sends to the member or, if
    /// it is offline, issues push notifications. For a connected member, it also reads the next messages from the store
    /// and announces the login when that is due. Returns `false` if the member's outbox is full.
    fn advance(&mut self, at: usize, cx: &mut Context) -> bool {
        self.persist(at, cx);

        let member = &mut self.members[at];
        // The horizon limits sending to messages that are durable and have not expired.
        let horizon = cx.horizon(self.index);
        let Some(conn) = member.conn else {
            self.push_notifications(at, cx);
            return true;
        };
        // Nothing is sent to a connection that is about to close: it could not confirm the write, so the messages would
        // be repeated at the next login. A close with an error differs, since `release` delays it for such a write.
        if cx
            .connection(conn)
            .is_some_and(|connection| matches!(connection.closing, Some(End::Done | End::Shutdown)))
        {
            return true;
        }

        let has_room = member.queue.send(horizon, |run| cx.fx.send(conn, run));

        // A connected phone gets no push notification, so a ping checks that it reads its stored messages. If the
        // connection ends before the pong, a notification is sent after all. `receipt.sent` records the messages, and
        // returns `false` if an earlier ping is still unanswered.
        let now = cx.now.mono;
        if let Some(unnotified_messages) = member.queue.take_sent_directly()
            && !member.record.push_token.is_empty()
            && cx
                .connection(conn)
                .is_some_and(|connection| connection.receipt.sent(unnotified_messages, now))
        {
            cx.fx.ping(conn);
        }

        let seqs = if member.reading {
            Vec::new()
        } else {
            member.queue.runs_to_read()
        };
        if !seqs.is_empty() {
            member.reading = true;
            self.reads += 1;
            let purpose = Pending::Read(self.index, member.key, member.record.queue, seqs.clone());
            cx.read_for(
                &self.realm,
                purpose,
                Request::ReadSeqs {
                    stream: stream(member.record.queue),
                    seqs,
                    // `runs_to_read` has already bounded the size.
                    bytes_max: usize::MAX,
                },
            );
        }

        // The others are told that the member is online only after it has received what was queued before its login.
        if let Some(seq) = member.announce_after
            && member.queue.has_passed(seq)
        {
            member.announce_after = None;
            self.announce(at, Status::Online, cx);
        }
        has_room
    }

    /// Adds to the open batch the writes for a queue's new messages, and the deletion of its delivered or expired ones.
    fn persist(&mut self, at: usize, cx: &mut Context) {
        let member = &mut self.members[at];
        let key = member.key;
        let queue = member.record.queue;

        let mut appends = Vec::new();
        member.queue.seal(queue, |append| appends.push(append));
        member.queue.expire(cx.horizon(self.index));
        cx.shard.usage.update(&mut member.counted, member.queue.stored());

        if let Some(seq) = member.queue.take_trim() {
            self.trim(queue, seq, cx);
        }
        if !appends.is_empty() {
            self.part(cx).appends.append(&mut appends);
            cx.shard.open_batch(self.index).recipients.push((self.index, key));
        }
    }

    fn push_notifications(&mut self, at: usize, cx: &mut Context) {
        let durable = cx.shard.done(self.index);
        let notify = self.notifier(at, cx.shard);
        self.members[at].queue.park(durable, notify);
    }

    /// Sends the member at index `at` a push notification for the newest message in `run`. The run is a buffer of
    /// messages that were sent to the phone, and that it has not confirmed reading.
    pub(super) fn push_unconfirmed(&self, at: usize, run: &[u8], cx: &Context) {
        if let Some(newest) = messages_of(run).last() {
            self.notifier(at, cx.shard)(newest);
        }
    }

    /// Returns a function that sends this member a push notification for a message, if the member has a push token.
    fn notifier<'a>(&self, at: usize, shard: &'a Common) -> impl Fn(Sealed<'_>) + use<'a> {
        let member = &self.members[at];
        let device = Device {
            platform: member.record.platform.try_into().unwrap_or_default(),
            token: member.record.push_token.clone(),
        };
        let namespace = self.id;
        let recipient = member.key;

        move |message: Sealed<'_>| {
            if !device.token.is_empty() {
                shard.metrics.pushes.add(1);
                (shard.push)(Push {
                    namespace,
                    recipient,
                    device: &device,
                    message,
                });
            }
        }
    }

    /// Deletes a queue's records through `seq`.
    pub(super) fn trim(&mut self, queue: QueueKey, seq: u64, cx: &mut Context) {
        self.part(cx).deletes.push(Delete::Range(stream(queue), 0..=seq));
        cx.shard
            .open_batch(self.index)
            .due_at
            .get_or_insert(cx.now.mono + TRIM_DELAY_MS);
    }

    /// The namespace's part of the open batch, which is added if there is none yet.
    fn part<'a>(&mut self, cx: &'a mut Context) -> &'a mut Part {
        self.batch = cx.shard.commits.open_number(cx.shard.pipeline(self.index));
        let part = cx.shard.open_batch(self.index).parts.entry(self.index);
        part.or_insert_with(|| Part::new(self.realm.clone(), self.generation))
    }

    /// Handles the confirmation that [`Self::flush`] asked for: removes the messages that the socket has taken from the
    /// member's queue, and sends the next ones.
    pub(super) fn written(&mut self, at: usize, cx: &mut Context) {
        let member = &mut self.members[at];
        if let (Some(WatchedWrite { runs, .. }), Some(conn)) = (member.writing.take(), member.conn) {
            let before = member.queue.stored();
            cx.shard.metrics.delivered.add(member.queue.written(runs) as u64);
            if let Some(budget) = &cx.shard.disk_budget {
                let left = member.queue.stored();
                budget.repay(before.messages - left.messages, before.bytes - left.bytes);
            }

            self.release(conn, cx);
            self.deliver(at, cx);
        }
    }

    /// Takes the store's answer to a read of a member's queue. `requested` holds the sequence numbers that were asked
    /// for.
    pub(super) fn read(
        &mut self,
        key: &PublicKey,
        queue: QueueKey,
        requested: &[u64],
        result: Result<Vec<Record>, StoreError>,
        cx: &mut Context,
    ) {
        self.reads -= 1;

        // The member may have been removed meanwhile, or paired again with a new queue.
        let Some(at) = self
            .search(key)
            .ok()
            .filter(|&at| self.members[at].record.queue == queue)
        else {
            return;
        };
        let member = &mut self.members[at];
        member.reading = false;

        match (result, member.conn) {
            // In a cluster, this error can mean that another node has taken over the namespace, so the namespace is
            // abandoned here.
            (Err(StoreError::Unknown), _) if cx.shard.placement.is_shared() => {
                self.fail(cx);
                return;
            }
            (_, None) => return,
            (Ok(records), _) => member.queue.fill(requested, &records),
            // `fill` logs and drops the messages that it is not given, so damaged ones do not block the queue.
            (Err(StoreError::Damaged), _) => member.queue.fill(requested, &[]),
            (Err(_), Some(conn)) => {
                cx.log_store_failure();
                self.close(conn, End::StoreFailed, cx);
                return;
            }
        }
        self.deliver(at, cx);
    }
}
