//! What a connection sends: the control stream, one stream per group, datagrams, and a stream for the media that
//! cannot travel in those: video, and frames that are too large.
//!
//! Messages wait in our queues and are handed to the library in small chunks, so that they can still be dropped. In a
//! call, the [`SendScheduler`] says how much.

mod groups;
mod sender;

use self::groups::Group;
use self::sender::{Chunk, Sender};
use super::listener::QuicListener;
use super::quinn_internals::fence::{Fence, fenced};
use super::scheduler::{Class, SendScheduler};
use super::udp::{LARGE_BYTES, SEND_BYTES};
use super::webtransport;
use crate::front_end::copies::{Form, SharedCopies};
use crate::front_end::framing::{Framed, payload};
use crate::front_end::multiplexer::TakenMedia;
use bytes::{Buf as _, Bytes};
use drover_engine::core::outbox::{Capacity, Outbox};
use drover_engine::core::streams::StreamNumber;
use drover_media::time::MonoTime;
use drover_media::{Drops, MediaQueue, QueueLimit};
use drover_wire::quic::{ALPN, Features, StreamHeader};
use hashbrown::HashMap;
use quinn_proto::{Connection, StreamId};
use std::collections::VecDeque;
use std::mem;

/// The target size of a chunk, which is the data passed to quinn-proto in one write. Messages are added until a chunk
/// has reached this size, so its last message may take it beyond that.
const CHUNK_BYTES: usize = 4096;
/// While the control stream's queue holds no more than this, in outbox cost, its messages count as *short answers*. Those
/// do not wait for the model of the path.
const SHORT_ANSWERS_COST_MAX: usize = 4096;
/// The most bytes of live messages, sent together, that may bypass an idle group's queue and be passed to
/// quinn-proto in one piece. Larger batches go through the queue. A chunk of video has this limit too.
const RUN_BYTES_MAX: usize = 64 << 10;
/// How many bytes of stream data quinn-proto may buffer in addition to twice the congestion window.
const BURST_BYTES: u64 = 1 << 20;
/// Takes the place of [`BURST_BYTES`] while outbound memory is short.
const SHORT_MEMORY_BURST_BYTES: u64 = 32 << 10;
/// The priority of the control stream. Group streams have 0.
const CONTROL_PRIORITY: i32 = 1;
/// The priority of the media stream, which is the highest.
const MEDIA_PRIORITY: i32 = 2;
/// The error code for resetting a stream whose remaining data is no longer wanted, although nothing has failed.
const RESET_NO_ERROR: u32 = 0;

/// The first of these MEDIA frames, until they have `bytes_max` or more, as one chunk of a stream. Also returns the bytes
/// that they have in their queue. The viewers of a video all have the same frames waiting, so they share the chunk.
fn media_chunk<'a>(
    waiting: impl Iterator<Item = &'a Bytes> + Clone,
    bytes_max: usize,
    copies: &mut SharedCopies,
) -> (Chunk, usize) {
    let mut frames = 0;
    let mut bytes = 0;
    for frame in waiting.clone() {
        if bytes >= bytes_max {
            break;
        }
        frames += 1;
        bytes += frame.len();
    }
    if frames == 0 {
        return (Chunk::default(), 0);
    }

    let chunk = Chunk {
        bytes: copies.stream_chunk(waiting.take(frames)),
        is_elastic: false,
    };
    (chunk, bytes)
}

/// The stream for the media of a client that takes datagrams, as far as it cannot travel in those.
struct MediaStream {
    sender: Sender,
    queue: MediaQueue,
}

/// The outbound queues of a QUIC connection. The `outbox` parameter of the methods is the connection's main outbox,
/// which the shard loop owns and which feeds the control stream.
#[derive(Default)]
pub(crate) struct Output {
    pub(super) features: Features,
    /// What bounds the queues of MEDIA.
    pub(super) queue_limit: QueueLimit,
    /// The WebTransport session that streams and datagrams belong to.
    pub(super) session: Option<StreamId>,
    pub(super) control: Sender,
    /// Limits how much output quinn-proto holds during a voice or video call. It is created with the first datagram or
    /// MEDIA frame.
    pub(super) scheduler: Option<Box<SendScheduler>>,
    /// A datagram was queued since the connection last sent packets.
    pub(super) has_datagram: bool,
    /// The bytes of stream data that were passed to quinn-proto since the connection last sent packets.
    pub(super) new_bytes: usize,
    send_window: u64,
    /// Whether the scheduler may cap the congestion window on a slow path.
    may_cap_window: bool,
    /// Whether the scheduler keeps a model of the path during a call.
    pub(super) models_path: bool,
    /// Whether the control stream has Weald's framing, and not that of another application.
    has_weald_framing: bool,
    groups: HashMap<StreamNumber, Group>,
    /// Groups with something to write.
    active: VecDeque<StreamNumber>,
    /// The size of all messages in the groups' queues, in outbox cost: their payload bytes plus a fixed amount per
    /// message.
    pub(super) queued_cost: usize,
    /// The bytes that [`Self::capacity`] has passed to quinn-proto to make room in a queue. The next [`Self::write`] adds
    /// them to the byte count that it returns.
    written_for_room: usize,
    /// The [`Fence`]s of the groups that have messages in the connection's outbox. Until the outbox is empty, every
    /// chunk of the control stream gets clones of these fences, so the groups' streams wait for its acknowledgement.
    fences: Vec<Fence>,
    media: Option<Box<MediaStream>>,
}

impl Output {
    pub(super) fn new(config: &QuicListener) -> Self {
        Self {
            send_window: config.tuning.send_window_bytes.into(),
            may_cap_window: config.tuning.is_for_calls(),
            models_path: config.tuning.models_path(),
            has_weald_framing: config.application.alpn == ALPN,
            ..Self::default()
        }
    }

    pub(super) fn set_control(&mut self, quic: &mut Connection, id: StreamId) {
        self.control.id = Some(id);
        let _ = quic.send_stream(id).set_priority(CONTROL_PRIORITY);
    }

    fn senders(&mut self) -> impl Iterator<Item = &mut Sender> {
        let groups = self.groups.values_mut().map(|group| &mut group.sender);
        groups
            .chain(self.media.as_mut().map(|media| &mut media.sender))
            .chain([&mut self.control])
    }

    pub(super) fn uses(&mut self, id: StreamId) -> bool {
        self.senders().any(|sender| sender.id == Some(id))
    }

    /// Whether anything waits for flow control or for an acknowledgement.
    pub(super) fn has_backlog(&self) -> bool {
        !self.control.unsent.is_empty()
            || !self.active.is_empty()
            || self
                .scheduler
                .as_ref()
                .is_some_and(|scheduler| scheduler.is_spent())
            || self
                .media
                .as_ref()
                .is_some_and(|media| !media.sender.unsent.is_empty())
    }

    /// Whether sending may be put off behind other connections, so that this one's next messages leave in the same
    /// burst. Short answers and voice or video calls never wait. Nor does a connection with a backlog, or with enough
    /// for a full UDP send, because a fast publisher could overflow its queues while it waited.
    pub(super) fn may_wait(&self) -> bool {
        (LARGE_BYTES..SEND_BYTES).contains(&self.new_bytes)
            && !(self.has_datagram || self.has_backlog())
            && !self
                .scheduler
                .as_ref()
                .is_some_and(|scheduler| scheduler.limits_streams())
    }

    /// Whether the output since the connection last sent packets is less than one full UDP send, with no backlog. The
    /// connection's queues are then far from full, so a turn that has run out of time may leave the sending to the next
    /// one.
    pub(super) fn is_small(&self) -> bool {
        self.new_bytes < SEND_BYTES && !self.has_backlog()
    }

    /// Notes that media travels on a stream from now on, and limits the stream data that quinn-proto buffers to about
    /// what it can send at once. Media that is buffered there could not be dropped when it grows too old.
    pub(super) fn carry_media(&mut self, quic: &mut Connection, now: MonoTime) {
        let downloads = self.download_class();
        let scheduler = self
            .scheduler
            .get_or_insert_with(|| SendScheduler::new(quic, self.models_path, now));
        scheduler.limit_streams(downloads);
        if self.may_cap_window {
            scheduler.cap_slow_path();
        }
    }

    /// The priority class of the streams that carry downloads: the group streams if the client has negotiated them, and
    /// otherwise the control stream.
    fn download_class(&self) -> Class {
        if self.features.contains(Features::GROUP_STREAMS) {
            Class::Groups
        } else {
            Class::Control
        }
    }

    /// Queues a message as a datagram. Returns the datagrams that were dropped since the previous call, or `None` if
    /// the message is too large or the negotiated features do not allow it in a datagram.
    pub(super) fn datagram(
        &mut self,
        quic: &mut Connection,
        message: &Bytes,
        copies: &mut SharedCopies,
        now: MonoTime,
    ) -> Option<Drops> {
        let frame = payload(message);
        if !self.features.is_datagram(frame) {
            return None;
        }
        let datagram = match self.session {
            Some(session) => {
                let form = Form::SessionDatagram(session.index());
                copies.get(message, form, || webtransport::datagram(session, frame))
            }
            None => {
                let mut copy = copies.verbatim(message);
                copy.advance(message.len() - frame.len());
                copy
            }
        };
        if datagram.len() > quic.datagrams().max_size()? {
            return None;
        }

        // This keeps the connection's next send from being put off behind those of other connections.
        self.has_datagram = true;
        let downloads = self.download_class();
        let scheduler = self
            .scheduler
            .get_or_insert_with(|| SendScheduler::new(quic, self.models_path, now));
        // The other datagrams are LIVE frames, which are no sign of a call.
        let is_media = (self.features & Features::MEDIA_DATAGRAMS).is_datagram(frame);
        if is_media {
            // Limit the streams too. Datagrams overtake a download inside quinn-proto, but not in the network's queue,
            // which an unlimited download would fill.
            scheduler.limit_streams(downloads);
            scheduler.note_media(now);

            // One frame that is too large for a datagram opens the media stream, which brings the cap for slow paths. Behind
            // a queue that another flow fills, that cap holds the rate down, and so confirms itself. It stays only if no
            // model keeps a download from filling a slow path's queue, and never for the lab's unmarked video.
            if scheduler.elastic.has_model() || matches!(self.queue_limit, QueueLimit::Lab) {
                scheduler.uncap_slow_path();
            }
        }
        Some(scheduler.push(datagram, now))
    }

    /// Queues a MEDIA frame as a datagram or for the media stream. `None` if it has to go through the control stream's
    /// outbox.
    pub(super) fn media(
        &mut self,
        quic: &mut Connection,
        message: &Bytes,
        copies: &mut SharedCopies,
        now: MonoTime,
    ) -> Option<TakenMedia> {
        // Video needs a stream. A group of pictures has hundreds of pieces, and one that is lost spoils the rest.
        if self.queue_limit.video_in(payload(message)).is_some() {
            let scheduler = self
                .scheduler
                .get_or_insert_with(|| SendScheduler::new(quic, self.models_path, now));
            scheduler.carry_video(quic, now);
        } else if let Some(shed) = self.datagram(quic, message, copies, now) {
            return Some(TakenMedia::Sent { shed });
        }

        let Some(queue) = self.media_queue(quic, now) else {
            self.carry_media(quic, now);
            return None;
        };
        let mut shed = queue.push(now, copies.verbatim(message));
        self.note_shed(&mut shed, now);
        Some(TakenMedia::Queued { shed })
    }

    /// [Notes](SendScheduler::note_shed) the MEDIA frames that were dropped when another was queued for a stream.
    pub(super) fn note_shed(&mut self, shed: &mut Drops, now: MonoTime) {
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.note_shed(shed, now);
        }
    }

    /// Notes that the shard puts off this connection's packets, for lack of time or of room in its socket.
    pub(super) fn note_overload(&mut self) {
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.note_overload();
        }
    }

    /// The queue of the media stream. `None` if media uses the control stream.
    fn media_queue(&mut self, quic: &mut Connection, now: MonoTime) -> Option<&mut MediaQueue> {
        if self.media.is_none() && self.features.contains(Features::MEDIA_DATAGRAMS) {
            let sender = Sender::open(quic, self.session, StreamHeader::Media, None);
            let _ = quic.send_stream(sender.id?).set_priority(MEDIA_PRIORITY);
            let queue = MediaQueue::new(self.queue_limit);
            self.media = Some(Box::new(MediaStream { sender, queue }));
            self.carry_media(quic, now);
        }
        self.media.as_mut().map(|media| &mut media.queue)
    }

    /// Drops media that is too old to send, and [writes](Self::write). Returns the bytes written and the frames dropped.
    pub(super) fn flush(
        &mut self,
        quic: &mut Connection,
        outbox: &mut Outbox,
        framed: &mut Framed,
        copies: &mut SharedCopies,
        now: MonoTime,
        is_memory_short: bool,
    ) -> (usize, Drops) {
        let mut shed = Drops::NONE;
        if let Some(scheduler) = &mut self.scheduler {
            let queue = self.media.as_mut().map(|media| &mut media.queue);
            shed = scheduler.before_write(quic, outbox, queue, now);
        }

        let did_groups_wait = !self.active.is_empty();
        let mut bytes = self.write(quic, outbox, framed, copies, is_memory_short);
        // Nothing else would wake a video that was held back for stored messages which no longer wait.
        if self.share_path(outbox, bytes) {
            let more_bytes = self.write(quic, outbox, framed, copies, is_memory_short);
            self.share_path(outbox, more_bytes);
            bytes += more_bytes;
        }
        if let Some(scheduler) = &mut self.scheduler {
            let queue = self.media.as_ref().map(|media| &media.queue);
            let do_stored_wait =
                outbox.has_durable() || !self.control.unsent.is_empty() || !self.active.is_empty();
            scheduler.after_write(outbox, queue, bytes, did_groups_wait, do_stored_wait, now);
        }
        (bytes, shed)
    }

    /// Lets video and stored messages [share the path](MediaQueue::share_path) after a write. Returns whether that has
    /// released a video which now has the path to itself.
    fn share_path(&mut self, outbox: &mut Outbox, written_bytes: usize) -> bool {
        let Some(scheduler) = &self.scheduler else {
            return false;
        };
        // A stream that waits for its reader, and not for the scheduler, must not hold video back. The reserve that
        // stored messages have beyond video's budget is too small to count.
        let has_stored_chunk = self.media.is_some() && !self.control.unsent.is_empty();
        let does_control_wait =
            (outbox.has_durable() || has_stored_chunk) && scheduler.budget(Class::Control).video_bytes == 0;
        let do_groups_wait = !self.active.is_empty() && scheduler.budget(Class::Groups).video_bytes == 0;
        let do_stored_wait = does_control_wait || do_groups_wait;

        let mut is_released = false;
        let queue = self.media.as_mut().map(|media| &mut media.queue);
        for media_queue in queue.into_iter().chain(outbox.media_queue()) {
            is_released |= media_queue.is_empty() && media_queue.has_video() && !do_stored_wait;
            media_queue.share_path(written_bytes, do_stored_wait);
        }
        is_released
    }

    /// Passes as much queued output to quinn-proto as it takes: first media, then the control stream, then the groups.
    /// Returns the bytes written.
    pub(super) fn write(
        &mut self,
        quic: &mut Connection,
        outbox: &mut Outbox,
        framed: &mut Framed,
        copies: &mut SharedCopies,
        is_memory_short: bool,
    ) -> usize {
        // quinn-proto's send buffer grows with the congestion window, as a TCP send buffer does. A peer that
        // acknowledges nothing therefore ties up little memory. The buffer holds one window that is in flight, and one
        // that is ready to follow, plus room for a burst of messages while the window is still small.
        let congestion_window = quic.congestion_state().window().min(self.send_window);
        let burst_bytes = if is_memory_short {
            SHORT_MEMORY_BURST_BYTES
        } else {
            BURST_BYTES
        };
        let window = 2 * congestion_window + burst_bytes;
        quic.set_send_window(window.min(self.send_window));

        // A whole picture in one chunk costs least. But frames in a chunk cannot expire, so voice keeps its chunks short.
        let media_chunk_bytes = match self.queue_limit {
            QueueLimit::Lab => RUN_BYTES_MAX,
            QueueLimit::Frames => CHUNK_BYTES,
        };

        let mut bytes = 0;
        if let Some(MediaStream { sender, queue }) = self.media.as_deref_mut() {
            bytes += sender.write(quic, &mut self.scheduler, Class::Media, |budget| {
                let bytes_max = budget
                    .of_media(queue.bytes_ahead_of_video())
                    .min(media_chunk_bytes);
                let (chunk, taken) = media_chunk(queue.messages(), bytes_max, copies);
                queue.advance(taken);
                chunk
            });
        }

        // Speech on the control stream waits for the rest of a begun message, which therefore must not wait for the model.
        let speech_bytes = |outbox: &mut Outbox| {
            outbox
                .media_queue()
                .map_or(0, |media_queue| media_queue.bytes_ahead_of_video())
        };
        self.control.is_elastic &= speech_bytes(outbox) == 0;
        bytes += self
            .control
            .write(quic, &mut self.scheduler, Class::Control, |budget| {
                // A shared chunk has Weald's framing, and carries neither earlier bytes nor a fence.
                let is_plain = self.has_weald_framing && framed.unsent.is_empty() && self.fences.is_empty();
                if is_plain && outbox.has_media() {
                    let bytes_max = budget.of_media(speech_bytes(outbox)).min(media_chunk_bytes);
                    let (chunk, taken) = media_chunk(outbox.media(), bytes_max, copies);
                    outbox.advance(taken);
                    return chunk;
                }

                let has_only_short_answers =
                    Capacity::ALL.cost - outbox.capacity().cost <= SHORT_ANSWERS_COST_MAX;
                let urgent_bytes = if has_only_short_answers && !outbox.has_media() {
                    usize::MAX
                } else {
                    speech_bytes(outbox)
                };
                let bytes_max = budget.stored_bytes.max(urgent_bytes).min(budget.bytes);
                let mut bytes = mem::take(&mut framed.unsent);
                framed.write(outbox, &mut bytes, bytes_max.min(CHUNK_BYTES));
                let bytes = if self.fences.is_empty() || bytes.is_empty() {
                    bytes.into()
                } else {
                    fenced(bytes, self.fences.clone())
                };
                Chunk {
                    bytes,
                    is_elastic: urgent_bytes == 0,
                }
            });
        // A group without a stream uses the outbox. To keep the order, a stream that it gets later waits until the
        // chunks that hold its fence are acknowledged. Once the outbox is empty, later chunks need no fence.
        if outbox.is_empty() {
            self.fences.clear();
        }

        // Also count what `Self::capacity` has written since the last call, which has not been reported yet.
        bytes += self.write_groups(quic) + mem::take(&mut self.written_for_room);
        self.new_bytes += bytes;
        bytes
    }

    /// Writes what is left and then ends every stream. Returns whether that is done.
    pub(super) fn finish(&mut self, quic: &mut Connection) -> bool {
        if let Some(mut media) = self.media.take() {
            media.sender.reset(quic, self.session, RESET_NO_ERROR);
        }
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.release_streams();
        }

        self.control
            .write(quic, &mut None, Class::Control, |_| Chunk::default());
        self.write_groups(quic);
        if self.has_backlog() {
            return false;
        }

        for id in self.senders().filter_map(|sender| sender.id) {
            let _ = quic.send_stream(id).finish();
        }
        true
    }

    /// Resets every stream: nothing more is sent or retransmitted.
    pub(super) fn abort(&mut self, quic: &mut Connection, code: u32) {
        let session = self.session;
        for sender in self.senders() {
            sender.reset(quic, session, code);
        }
        self.groups.clear();
        self.queued_cost = 0;
    }
}
