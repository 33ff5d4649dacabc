//! The accepting node's side of forwarding: a shard's clients whose connections another node (the owner) serves, and
//! the shard's RPCs to other nodes. The socket, TLS, framing and keep-alive stay on this node.

use super::CALL_BYTES_MAX;
use super::batch::Batch;
use super::pipe::Pipe;
use super::record::{Frames, NO_PONG, Record};
use super::state::{Command, Notice, State, Writer, count};
use crate::front_end::forwarder::{Backlog, ClientEvent, Clients, Forwarder, Forwarding, PeerEvent};
use crate::front_end::framing::{Failure, messages};
use bytes::Bytes;
use drover_engine::Cause;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{Caller, ConnId, Connections, Destination, Flow, RequestId};
use drover_media::QueueLimit;
use drover_media::time::MonoTime;
use hashbrown::HashMap;
use std::any::Any;
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

/// How much output the owning node may send beyond what the client's socket has taken. To that node, this window is
/// what a socket's send buffer is to a local connection.
const WINDOW_BYTES: u64 = 1 << 20;
/// Replaces [`WINDOW_BYTES`] while outbound memory is short.
const LOW_MEMORY_WINDOW_BYTES: u64 = 32 << 10;
/// A client may have streams besides its main one, such as a QUIC stream per group. For their flow control, the owning
/// node is told how many bytes of each were passed on to the client, once this many are unreported.
const STREAM_STEP_BYTES: u64 = 8 << 10;
/// The least time between two reports of a client's pongs to the owning node, and between two of its progress. Nothing
/// else bounds these reports, since they do not count against the flow-control window.
const ACTIVITY_PAUSE_MS: u64 = 50;
/// For this long after a client's message, its datagrams are forwarded on the ordered stream too. They may depend on
/// that message, and so must not overtake it.
const AFTER_MESSAGE_MS: u64 = 20;

/// The output that waits for room on one of the extra streams to the client, such as a group's QUIC stream.
#[derive(Default)]
struct Stream {
    queue: VecDeque<Queued>,
    /// Bytes that have left the queue, and are not yet reported to the owning node for its flow control.
    taken: u64,
}

/// Output from the owning node that waits in a [`Stream`] until the client's connection takes it.
enum Queued {
    /// Opens the stream with the name that the protocol gives it, such as a group's id, and its first message.
    Open([u8; 32], Outbound),
    Send(TrafficClass, Outbound),
    /// The first message after a restart, in which the protocol drops the stream's backlog except for
    /// `TrafficClass::Essential`. It is queued if essential messages must go first, or if the client's connection could not
    /// restart the stream. The owning node does not count it for flow control, so its bytes are not reported back.
    Notice(Outbound),
}

impl Stream {
    /// Passes queued output to the client's connection, until the connection takes no more.
    fn feed(&mut self, conn: ConnId, number: StreamNumber, clients: &mut dyn Clients) {
        while let Some(queued) = self.queue.front() {
            self.taken += match queued {
                Queued::Open(name, first) => {
                    clients.open_stream(conn, number, *name, first.clone());
                    first.bytes.len() as u64
                }
                Queued::Send(class, out) if clients.offer(conn, number, *class, out) => {
                    out.bytes.len() as u64
                }
                Queued::Notice(out) if clients.offer(conn, number, TrafficClass::Replay, out) => 0,
                _ => return,
            };
            self.queue.pop_front();
        }
        self.queue.shrink_to(4);
    }

    /// Drops the queued output that is not essential, and restarts the stream with `first`.
    fn restart(&mut self, conn: ConnId, number: StreamNumber, first: Outbound, clients: &mut dyn Clients) {
        let is_essential = |queued: &Queued| {
            matches!(
                queued,
                Queued::Open(..) | Queued::Send(TrafficClass::Essential, _)
            )
        };
        // Essential messages, which the client could not fetch again, survive the restart. If one is at the front of
        // the queue, the restart's message is queued behind it. The QUIC front end applies the same rule.
        let is_essential_next = self.queue.front().is_some_and(is_essential);

        self.queue.retain(|queued| {
            if let Queued::Send(TrafficClass::Live | TrafficClass::Replay, out) = queued {
                self.taken += out.bytes.len() as u64;
            }
            is_essential(queued)
        });

        if is_essential_next || !clients.restart_stream(conn, number, first.clone()) {
            self.queue.push_back(Queued::Notice(first));
        }
    }
}

/// How much the flow-control window for a client's output must have changed before the owning node is told.
#[derive(Clone, Copy)]
enum WindowStep {
    AnyChange,
    Quarter,
}

/// One forwarded client.
struct Forwarded {
    pipe: Pipe,
    /// Total bytes of input that were sent to the owner.
    input_bytes: u64,
    /// The flow-control limit on `input_bytes` that the owning node has granted.
    input_limit: u64,
    /// Set once the client has left or broken its framing. No more of its input is read.
    has_left: bool,
    /// Total bytes of output that were received from the owning node.
    output_bytes: u64,
    /// The cumulative flow-control limit on `output_bytes` that the owning node was last told.
    output_limit: u64,
    /// Set while the owner waits for a [`Record::Written`], which is sent once the client's socket has taken all
    /// output.
    owner_awaits_written: bool,
    /// Until this time, pongs are not reported to the owning node. This limits the rate of such reports.
    pongs_quiet_until: MonoTime,
    /// Until this time, [`ClientEvent::Progress`] is not reported to the owning node, to limit the rate of reports.
    progress_quiet_until: MonoTime,
    streams: HashMap<StreamNumber, Stream>,
    /// Whether the connection is listed in [`Accepting::dirty`].
    is_dirty: bool,
}

impl Forwarded {
    /// Whether the loop may read more of the client's input.
    fn flow(&self) -> Flow {
        if self.has_left || self.input_bytes >= self.input_limit {
            Flow::Pause
        } else {
            Flow::Continue
        }
    }

    /// Recomputes how much output the owner may send in total, from what the client's socket has taken. Tells the owner
    /// the new limit if it differs from the last one by at least `step`.
    fn move_window(&mut self, backlog: &Backlog, step: WindowStep) {
        let window = if backlog.is_memory_short {
            LOW_MEMORY_WINDOW_BYTES
        } else {
            WINDOW_BYTES
        };
        let step_bytes = match step {
            WindowStep::AnyChange => 1,
            WindowStep::Quarter => window / 4,
        };

        let taken_bytes = self.output_bytes.saturating_sub(backlog.cost as u64);
        let limit = taken_bytes + window;
        if limit.abs_diff(self.output_limit) >= step_bytes {
            self.output_limit = limit;
            self.pipe.put(Record::Window { limit });
        }
    }

    /// Applies the records that the owner has sent, such as output or a close, to the client's connection. Returns
    /// `None` if a record is malformed or unexpected.
    fn apply(&mut self, conn: ConnId, records: &Bytes, clients: &mut dyn Clients) -> Option<()> {
        // Queue each piece of output with its length as its `cost`. The outbox's total cost is then the number of
        // unsent bytes, which `move_window` needs.
        let outbound = |Frames(frames)| Outbound {
            bytes: records.slice_ref(frames),
            messages: messages(frames).count() as u32,
            cost: frames.len() as u32,
        };

        let mut rest = &records[..];
        while !rest.is_empty() {
            match Record::take(&mut rest).ok()? {
                Record::Send { frames } => {
                    // The flow-control window bounds this output, so the outbox's own limits need not.
                    self.output_bytes += frames.0.len() as u64;
                    clients.force(conn, outbound(frames));
                }
                Record::Media { frames } => clients.media(conn, &records.slice_ref(frames.0)),
                Record::SendDatagram { frames } => {
                    let out = outbound(frames);
                    // If the connection cannot carry this as a datagram, it is queued, or dropped if the outbox is
                    // full. The owner does not count datagrams against the window, so `output_bytes` must not either.
                    if !clients.datagram(conn, &out.bytes) {
                        clients.send(conn, out);
                    }
                }
                Record::Window { limit } => {
                    self.input_limit = limit;
                    if self.flow() == Flow::Continue {
                        clients.resume(conn);
                    }
                }
                Record::SendPing => {
                    // The owner waits for the answer, so the rate limit on reports must not suppress the next pong.
                    self.pongs_quiet_until = MonoTime::ZERO;
                    clients.ping(conn);
                }
                Record::Authenticated => clients.authenticated(conn),
                Record::MessageLimit { bytes } => clients.message_limit(conn, bytes as usize),
                Record::WatchWritten => {
                    // `flushed` answers with `Record::Written`, and must run even if no output is waiting.
                    self.owner_awaits_written = true;
                    clients.flush_soon(conn);
                }
                Record::OpenStream { stream, name, frames } => {
                    self.on_stream(conn, stream, Queued::Open(name, outbound(frames)), clients);
                }
                Record::SendOn {
                    stream,
                    class,
                    frames,
                } => {
                    self.on_stream(conn, stream, Queued::Send(class, outbound(frames)), clients);
                }
                Record::RestartStream { stream, frames } => {
                    self.streams
                        .get_mut(&stream)?
                        .restart(conn, stream, outbound(frames), clients);
                    // `flushed` passes on what is still queued, and credits the dropped bytes to the owner.
                    clients.flush_soon(conn);
                }
                Record::Close { how, reason, code } => match code {
                    Some(code) => clients.close_with(conn, how, reason, code, Cause::ClosedByOwner),
                    None => clients.close(conn, how, reason, Cause::ClosedByOwner),
                },
                Record::Failed { failure } => clients.fail(conn, failure, Cause::ClosedByOwner),
                _ => return None,
            }
        }
        Some(())
    }

    /// Queues output for one of the client's extra streams, and passes on as much as the client's connection takes.
    fn on_stream(&mut self, conn: ConnId, number: StreamNumber, queued: Queued, clients: &mut dyn Clients) {
        let stream = self.streams.entry(number).or_default();
        stream.queue.push_back(queued);
        stream.feed(conn, number, clients);
    }
}

/// The [`Forwarder`] of one shard.
pub(super) struct Accepting {
    state: Arc<State>,
    /// Tells which frames are video.
    queue_limit: QueueLimit,
    shard: usize,
    clients: Connections<Forwarded>,
    /// Connections that may have records to send.
    dirty: Vec<ConnId>,
    commands: Vec<Command>,
    /// The number of client events and requests to other nodes that `commands` carry.
    messages: u64,
    batch: Arc<Batch>,
    /// When the shard must call `transmit` again to send the held batch. See [`Forwarder::due`].
    due: Option<Instant>,
    /// The incoming RPCs that a protocol has yet to answer. Each has the writer of the stream for its reply, and the
    /// id that the calling node gave it.
    callers: HashMap<Caller, (Writer, u64)>,
    /// The number of RPCs that have arrived, which makes each [`Caller`] unique.
    last_caller_id: u64,
    /// How many batches of notices, and how many RPCs, have arrived from other nodes since the last
    /// [`Forwarder::take_work`].
    work: u64,
}

impl Accepting {
    pub(super) fn new(state: Arc<State>, queue_limit: QueueLimit, batch: Arc<Batch>, shard: usize) -> Self {
        Self {
            state,
            queue_limit,
            shard,
            clients: Connections::default(),
            dirty: Vec::new(),
            commands: Vec::new(),
            messages: 0,
            batch,
            due: None,
            callers: HashMap::new(),
            last_caller_id: 0,
            work: 0,
        }
    }

    /// Marks a connection as having records to send. Returns it together with this turn's commands.
    fn get_and_mark_dirty(&mut self, conn: ConnId) -> Option<(&mut Forwarded, &mut Vec<Command>)> {
        let client = self.clients.get_mut(conn)?;
        if !mem::replace(&mut client.is_dirty, true) {
            self.dirty.push(conn);
        }
        Some((client, &mut self.commands))
    }

    /// Applies the records that have arrived for a connection. Returns `true` if the connection is orphaned: the
    /// owner's stream has ended or is malformed, but the client is still connected.
    fn apply_arrived(&mut self, conn: ConnId, clients: &mut dyn Clients) -> bool {
        let Some(client) = self.clients.get_mut(conn) else {
            return false;
        };

        let (records, is_ended) = client.pipe.receive();
        let applied = client.apply(conn, &records.freeze(), clients);
        (is_ended || applied.is_none()) && clients.backlog(conn).is_some()
    }

    /// Handles a notice of the link's thread. Returns the event that it causes for the shard's protocols, if any.
    fn handle(&mut self, notice: Notice, clients: &mut dyn Clients) -> Option<PeerEvent> {
        match notice {
            Notice::Readable(key) => {
                let conn = conn_of_key(key);
                // A connection is orphaned if its client is still there, but the owning node no longer serves it.
                let is_orphaned = self.apply_arrived(conn, clients);
                if !is_orphaned {
                    return None;
                }
                count(&self.state.counters.orphaned, 1);
                Some(PeerEvent::Orphaned(conn))
            }
            Notice::RpcReceived {
                id,
                slot,
                protocol,
                request,
                writer,
            } => {
                self.last_caller_id += 1;
                // Each request adds to the shard's load, on top of the one unit that `Self::posted` counts per batch.
                self.work += 1;
                let caller = Caller(self.last_caller_id);
                self.callers.insert(caller, (writer, id));
                Some(PeerEvent::RpcReceived {
                    protocol,
                    slot,
                    caller,
                    request,
                })
            }
            Notice::Replied(request_id, reply) => Some(PeerEvent::Replied(request_id, reply)),
        }
    }
}

/// Packs a connection's id into the key by which the link thread names that connection's inbox to the shard.
fn key_of_conn(conn: ConnId) -> u64 {
    u64::from(conn.index) << 32 | u64::from(conn.generation)
}

/// The inverse of [`key_of_conn`].
fn conn_of_key(key: u64) -> ConnId {
    ConnId {
        index: (key >> 32) as u32,
        generation: key as u32,
    }
}

impl Drop for Accepting {
    fn drop(&mut self) {
        self.batch.send(&self.state);
    }
}

impl Forwarder for Accepting {
    fn forward(&mut self, conn: ConnId, forwarding: Forwarding) {
        let thread = self.state.thread_of(self.shard);
        let (pipe, records_to_owner) = Pipe::new(key_of_conn(conn), self.shard, thread);
        let inbox_from_owner = pipe.inbox.clone();
        self.commands.push(Command::Forward {
            forwarding: Box::new(forwarding),
            window: WINDOW_BYTES,
            inbox: inbox_from_owner,
            written: records_to_owner,
        });
        count(&self.state.counters.forwarded, 1);

        let client = Forwarded {
            pipe,
            input_bytes: 0,
            // No input is read until the owning node grants a window.
            input_limit: 0,
            has_left: false,
            output_bytes: 0,
            output_limit: WINDOW_BYTES,
            owner_awaits_written: false,
            pongs_quiet_until: MonoTime::ZERO,
            progress_quiet_until: MonoTime::ZERO,
            streams: HashMap::new(),
            is_dirty: false,
        };
        self.clients.insert(conn, client);
    }

    fn has(&self, conn: ConnId) -> bool {
        self.clients.get(conn).is_some()
    }

    fn event(&mut self, now: MonoTime, conn: ConnId, event: ClientEvent, clients: &mut dyn Clients) -> Flow {
        // This count only estimates the load, from which `Batch` decides how long to hold the commands.
        self.messages += 1;
        let queue_limit = self.queue_limit;
        let Some((client, commands)) = self.get_and_mark_dirty(conn) else {
            // The connection is not forwarded, so its input has nowhere to go.
            return Flow::Pause;
        };

        // Only input that the owner must buffer counts against its window, in `input_bytes`. It may drop datagrams,
        // and the other records just set a flag there.
        let pipe = &mut client.pipe;
        match event {
            ClientEvent::Message(message) => {
                let payload = message.payload();
                client.input_bytes += pipe.put(Record::Message { payload }) as u64;
                // The client's next datagrams may depend on this message, so they follow it on the ordered stream.
                pipe.use_stream_until(now + AFTER_MESSAGE_MS);
            }
            ClientEvent::Ping(payload) => {
                client.input_bytes += pipe.put(Record::Ping { payload: &payload }) as u64;
            }
            ClientEvent::Text => client.input_bytes += pipe.put(Record::Text) as u64,
            ClientEvent::Datagram(message) => {
                let payload = message.payload();
                let is_video = queue_limit.video_in(payload).is_some();
                pipe.put_unreliable(
                    Record::Datagram { payload },
                    payload.len(),
                    is_video,
                    now,
                    commands,
                );
            }
            // `Activity` is a pong, and `Progress` any other sign of life. The reports of each are rate-limited.
            ClientEvent::Activity if now < client.pongs_quiet_until => {}
            ClientEvent::Activity => {
                client.pongs_quiet_until = now + ACTIVITY_PAUSE_MS;
                pipe.put(Record::Activity);
            }
            ClientEvent::Progress if now < client.progress_quiet_until => {}
            ClientEvent::Progress => {
                client.progress_quiet_until = now + ACTIVITY_PAUSE_MS;
                // Progress has no record of its own. The marker says that the `Activity` after it is not a pong.
                pipe.put(NO_PONG);
                pipe.put(Record::Activity);
                // Report even the smallest change of the output window: a slow reader advances in small steps, and the
                // protocol's timeouts on the owning node must see them.
                if let Some(backlog) = clients.backlog(conn) {
                    client.move_window(&backlog, WindowStep::AnyChange);
                }
            }
            ClientEvent::Left => {
                // Only the client's input has ended. Replies can still be sent to it until `Closed`.
                client.has_left = true;
                pipe.put(Record::Left);
            }
            ClientEvent::Closed => {
                if let Some(client) = self.clients.remove(conn) {
                    client.pipe.finish(&mut self.commands);
                }
                return Flow::Pause;
            }
        }
        client.flow()
    }

    fn failed(&mut self, conn: ConnId, failure: Failure) {
        if let Some((client, _)) = self.get_and_mark_dirty(conn) {
            client.has_left = true;
            client.pipe.put(Record::Failed { failure });
        }
    }

    fn flushed(&mut self, conn: ConnId, clients: &mut dyn Clients) {
        let (Some(backlog), Some((client, _))) = (clients.backlog(conn), self.get_and_mark_dirty(conn))
        else {
            return;
        };

        client.move_window(&backlog, WindowStep::Quarter);
        if backlog.is_written && mem::take(&mut client.owner_awaits_written) {
            let bytes = client.output_bytes;
            client.pipe.put(Record::Written { bytes });
        }

        for (&number, stream) in &mut client.streams {
            if !stream.queue.is_empty() {
                stream.feed(conn, number, clients);
            }
            if stream.taken >= STREAM_STEP_BYTES {
                let bytes = mem::take(&mut stream.taken);
                client.pipe.put(Record::StreamTook {
                    stream: number,
                    bytes,
                });
            }
        }
    }

    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes) {
        self.messages += 1;
        self.commands.push(Command::Rpc {
            thread: self.state.thread_of(self.shard),
            shard: self.shard,
            request_id,
            to,
            request,
        });
    }

    fn reply(&mut self, caller: Caller, reply: Option<Bytes>) {
        let Some((writer, id)) = self.callers.remove(&caller) else {
            return;
        };

        let record = match &reply {
            // The reply is too large to send. Drop it, and let the RPC time out on the calling node.
            Some(body) if body.len() > CALL_BYTES_MAX => return,
            Some(body) => Record::Reply { id, body },
            None => Record::Declined {
                id,
                version: self.state.version(),
            },
        };
        self.commands.push(Command::Write {
            thread: 0,
            writer,
            records: record.encode(),
        });
    }

    fn posted(&mut self, message: Box<dyn Any + Send>, clients: &mut dyn Clients) -> Vec<PeerEvent> {
        self.work += 1;
        let Ok(notices) = message.downcast::<Vec<Notice>>() else {
            return Vec::new();
        };

        let mut events = Vec::new();
        for notice in *notices {
            events.extend(self.handle(notice, clients));
        }
        events
    }

    fn transmit(&mut self) {
        for conn in self.dirty.drain(..) {
            if let Some(client) = self.clients.get_mut(conn) {
                client.is_dirty = false;
                client.pipe.transmit(&mut self.commands);
            }
        }

        if self.due.is_some() || !self.commands.is_empty() {
            let messages = mem::take(&mut self.messages);
            let has_begun = self.due.is_some();
            self.due = self.batch.add(
                &self.state,
                &mut self.commands,
                messages,
                has_begun,
                Instant::now(),
            );
        }
    }

    fn due(&self) -> Option<Instant> {
        self.due
    }

    fn take_work(&mut self) -> u64 {
        mem::take(&mut self.work)
    }
}
