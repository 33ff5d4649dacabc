//! The tasks that serve a link's QUIC streams on a link thread. Each forwarded connection has a stream of its own, and
//! so has each RPC made with `Link::call`.

use super::CALL_BYTES_MAX;
use super::network::Network;
use super::owning::{GuestNotice, Opened};
use super::pipe::{INDEX_BYTES, Inbox, Pipe, Route};
use super::record::{self, Record, Target};
use super::state::{Notice, Peer, RETRY_FOR, RETRY_PAUSE, State, count, lock};
use crate::front_end::forwarder::Forwarding;
use bytes::{Bytes, BytesMut};
use drover_engine::core::{Destination, RpcError};
use drover_storage::cluster::Owner;
use quinn::{RecvStream, SendStream};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{future, mem};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long the owning node may take to accept or decline a forwarded connection. It runs out only if a shard there
/// hangs.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The most chunks of a stream that are read at a time. A chunk is about one packet's data.
const CHUNKS_MAX: usize = 16;

/// Cuts a stream into records. Its buffer grows with the bytes received, never by a declared length.
pub(super) struct Reader {
    stream: RecvStream,
    buffer: BytesMut,
}

impl Reader {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
        }
    }

    /// The next record. `None` if the stream has ended, failed or is malformed.
    pub(super) async fn record(&mut self) -> Option<Bytes> {
        let length = self.fill().await?;
        Some(self.take(length).freeze())
    }

    /// Like [`Self::record`], but returns all complete records in one buffer.
    async fn records(&mut self) -> Option<BytesMut> {
        let mut length = self.fill().await?;
        while let Ok(Some(next)) = record::length(&self.buffer[length..]) {
            length += next;
        }
        Some(self.take(length))
    }

    /// Reads until a record is complete, and returns its length.
    async fn fill(&mut self) -> Option<usize> {
        loop {
            if let Some(length) = record::length(&self.buffer).ok()? {
                return Some(length);
            }
            future::poll_fn(|context| self.poll_read(context)).await?;
        }
    }

    /// Appends what has arrived to the buffer. This is not an `async fn`, because the `chunks` array would then be part
    /// of the future and enlarge the task of every idle stream.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        let mut chunks = [const { Bytes::new() }; CHUNKS_MAX];
        let Ok(Some(count)) = ready!(pin!(self.stream.read_chunks(&mut chunks)).poll(context)) else {
            return Poll::Ready(None);
        };
        let chunks = &chunks[..count];
        self.buffer.reserve(chunks.iter().map(Bytes::len).sum());
        for chunk in chunks {
            self.buffer.extend_from_slice(chunk);
        }
        Poll::Ready(Some(()))
    }

    /// Takes bytes off the front. The rest moves to a new buffer, so that an idle stream holds no memory.
    fn take(&mut self, length: usize) -> BytesMut {
        let rest = BytesMut::from(&self.buffer[length..]);
        self.buffer.truncate(length);
        mem::replace(&mut self.buffer, rest)
    }
}

/// Writes the records that arrive on `written` to the stream, and ends the stream when every sender of that channel is
/// gone. `took` is called with the length of each write that quinn has taken.
pub(super) async fn write(
    state: &State,
    mut send: SendStream,
    mut written: UnboundedReceiver<Bytes>,
    took: impl Fn(usize),
) {
    while let Some(records) = written.recv().await {
        let length = records.len();
        if send.write_chunk(records).await.is_err() {
            return;
        }
        state.counters.bytes_out.add(length);
        took(length);
    }
}

/// Which end of a forwarded connection this node is.
#[derive(Clone, Copy)]
pub(super) enum Side {
    /// This node has accepted the client, and forwards its connection to another node.
    Accepting,
    /// This node owns the client's realm, and serves the connection that was forwarded to it.
    Owning,
}

impl Side {
    /// Notifies `shard` that `inbox` has new records or has ended. Does nothing if `shard` is `None`, which is what
    /// `Inbox` returns while an earlier notice is pending.
    fn notify_shard(self, network: &Network, inbox: &Inbox, shard: Option<usize>) {
        let Some(shard) = shard else { return };
        network.notify(shard, |notices| match self {
            Self::Accepting => notices.accepting.push(Notice::Readable(inbox.key)),
            Self::Owning => notices.owning.push(GuestNotice::Readable(inbox.key)),
        });
    }
}

/// Passes a link's datagrams to the inboxes of their streams, until it ends.
pub(super) async fn read_datagrams(network: &Network, peer: &Peer, side: Side) {
    while let Ok(datagram) = peer.connection.read_datagram().await {
        network.state.counters.bytes_in.add(datagram.len());
        if let Some((index, record)) = datagram.split_first_chunk::<INDEX_BYTES>()
            && record::length(record) == Ok(Some(record.len()))
            && let Some(inbox) = lock(&peer.inboxes).get(&u64::from_be_bytes(*index))
        {
            let shard_to_notify = inbox.push_datagram(record);
            side.notify_shard(network, inbox, shard_to_notify);
        }
    }
}

/// A stream whose first record has been read.
struct Stream {
    peer: Arc<Peer>,
    send: SendStream,
    reader: Reader,
}

impl Stream {
    /// Carries a forwarded connection until the other node ends its half of the stream. If this node ends its half first,
    /// the other node follows.
    async fn carry(
        self,
        network: &Network,
        side: Side,
        inbox: &Arc<Inbox>,
        records_from_shard: UnboundedReceiver<Bytes>,
    ) {
        let Self {
            peer,
            send,
            mut reader,
        } = self;
        let counters = &network.state.counters;
        let index = send.id().index();
        // The node that accepted the client forwards the connection out, and it comes in at the owning node.
        let gauge = match side {
            Side::Accepting => &counters.connections_out,
            Side::Owning => &counters.connections_in,
        };

        // Update the largest datagram size before the shard uses it, since the path's MTU grows after the handshake.
        peer.datagrams.measure();
        inbox.route.get_or_init(|| Route {
            datagrams: peer.datagrams.clone(),
            index,
        });
        lock(&peer.inboxes).insert(index, inbox.clone());
        count(gauge, 1);

        let read = async {
            while let Some(records) = reader.records().await {
                counters.bytes_in.add(records.len());
                let shard_to_notify = inbox.push(records);
                side.notify_shard(network, inbox, shard_to_notify);
            }
        };
        let write = async {
            // The shard drops media and datagrams while `unsent`, the bytes that quinn has yet to take, is too high.
            let on_taken = |length| _ = inbox.unsent.fetch_sub(length, Relaxed);
            write(&network.state, send, records_from_shard, on_taken).await;
            // Never complete this branch. When this node has finished writing, it goes on reading until the other node
            // ends its half too.
            future::pending().await
        };
        // Only `read` can complete, so the order of polling does not decide which branch wins.
        tokio::select! {
            biased;
            () = read => {}
            () = write => {}
        }

        gauge.fetch_sub(1, Relaxed);
        lock(&peer.inboxes).remove(&index);
    }
}

/// Opens a stream to the node that serves `to`, and returns it with the answer to its first record. Keeps trying for
/// `RETRY_FOR` while this node has no link to that node, or that node declines.
///
/// A failure after writing has begun is not retried, because the other node may have acted on the record. It gives
/// `RpcError::Unknown`, which means that the outcome is unknown.
async fn open<'a>(
    network: &Network,
    to: Destination,
    first: impl Fn(Target) -> Record<'a>,
) -> Result<(Stream, Bytes), RpcError> {
    let state = &network.state;
    let deadline = Instant::now() + RETRY_FOR;
    while Instant::now() < deadline {
        if let Some((peer, target)) = state.route(to, network.thread)
            && let Ok(Ok((mut send, receive))) = timeout_at(deadline, peer.connection.open_bi()).await
        {
            let first = first(target).encode();
            let mut reader = Reader::new(receive);
            state.counters.bytes_out.add(first.len());
            send.write_chunk(first).await.map_err(|_| RpcError::Unknown)?;

            let answer = reader.record().await.ok_or(RpcError::Unknown)?;
            state.counters.bytes_in.add(answer.len());
            match Record::decode(&answer) {
                // This node's cluster map may be stale. `version` is that of the declining node's map.
                Ok(Record::Declined { version, .. }) => state.refresh(version),
                _ => return Ok((Stream { peer, send, reader }, answer)),
            }
        }
        sleep(RETRY_PAUSE).await;
    }
    Err(RpcError::NotDelivered)
}

/// Forwards the connection of a client that this node has accepted. Opens a stream to the node that owns the client's
/// realm, and then passes records in both directions.
pub(super) async fn forward(
    network: Arc<Network>,
    forwarding: Box<Forwarding>,
    window: u64,
    inbox: Arc<Inbox>,
    written: UnboundedReceiver<Bytes>,
) {
    let first = |target| Record::Open {
        target,
        protocol: forwarding.protocol,
        client: forwarding.client,
        is_paused: forwarding.is_paused,
        window,
        session: &forwarding.session,
    };

    // Boxed, so that the task of an open connection is small.
    let opened = Box::pin(timeout(JOIN_TIMEOUT, open(&network, forwarding.to, first))).await;
    drop(forwarding);
    if let Ok(Ok((stream, answer))) = opened
        && Record::decode(&answer) == Ok(Record::Accepted)
    {
        stream.carry(&network, Side::Accepting, &inbox, written).await;
    }

    // Whether the stream has ended or never opened, the shard learns only that no more records will arrive. If the
    // client is still connected, the shard reports it as orphaned.
    let shard_to_notify = inbox.end();
    Side::Accepting.notify_shard(&network, &inbox, shard_to_notify);
}

/// Makes an RPC for `Link::call` on a stream of its own, and sends the outcome to `done`. Gives up if the caller stops
/// waiting.
pub(super) async fn request(
    network: Arc<Network>,
    to: Destination,
    body: Bytes,
    mut done: oneshot::Sender<Result<Bytes, RpcError>>,
) {
    let state = &network.state;
    let rpc = async {
        if body.len() > CALL_BYTES_MAX {
            return Err(RpcError::NotDelivered);
        }
        let (_, answer) = open(&network, to, |target| Record::Request { target, body: &body }).await?;
        match Record::decode(&answer) {
            Ok(Record::Reply { body, .. }) => Ok(answer.slice_ref(body)),
            // The request was delivered, so it may have had its effect.
            _ => Err(RpcError::Unknown),
        }
    };

    count(&state.counters.rpcs, 1);
    let reply = tokio::select! {
        reply = rpc => reply,
        () = done.closed() => return,
    };
    if reply.is_err() {
        count(&state.counters.rpcs_failed, 1);
    }
    let _ = done.send(reply);
}

/// Serves a stream that another node has opened, either to forward a connection to this node or to make a request.
pub(super) async fn serve(network: Arc<Network>, peer: Arc<Peer>, mut send: SendStream, mut reader: Reader) {
    let Some(first) = reader.record().await else {
        return;
    };
    let state = &network.state;
    state.counters.bytes_in.add(first.len());

    match Record::decode(&first) {
        Ok(Record::Open {
            target,
            protocol,
            client,
            is_paused,
            window,
            session,
        }) => {
            let shard = network.shard_of(target);
            let key = state.next_inbox_key.fetch_add(1, Relaxed);
            let (pipe, records_from_shard) = Pipe::new(key, shard, network.thread);
            let inbox = pipe.inbox.clone();
            let opened = Box::new(Opened {
                pipe,
                slot: target.slot,
                protocol,
                client,
                is_paused,
                window,
                session: first.slice_ref(session),
            });
            // This task lasts as long as the connection, and must not keep the buffer once the shard drops `session`.
            drop(first);

            network.notify(shard, |notices| notices.owning.push(GuestNotice::Opened(opened)));
            let stream = Stream { peer, send, reader };
            stream
                .carry(&network, Side::Owning, &inbox, records_from_shard)
                .await;

            // Tell the shard that no more records will arrive. The connection may have moved away from `shard`.
            let shard_to_notify = inbox.end();
            Side::Owning.notify_shard(&network, &inbox, shard_to_notify);
        }
        Ok(Record::Request { target, body }) => {
            if let Some(answer) = answer(&network, target, first.slice_ref(body)).await {
                state.counters.bytes_out.add(answer.len());
                // This fails only if the caller has given up or the link is lost, and then nobody is left to tell.
                let _ = send.write_chunk(answer).await;
            }
        }
        // Any other beginning is invalid. Returning drops the stream, which the other node sees as a failure.
        _ => {}
    }
}

/// Answers a request with the handler that was set with `Link::serve`, or declines it. Returns the encoded answer, or
/// `None` if the handler gave no reply that can be sent.
async fn answer(network: &Network, target: Target, request: Bytes) -> Option<Bytes> {
    let state = &network.state;
    state.note_version(target.version);
    let view = state.view.borrow().clone()?;

    let is_here = target
        .slot
        .is_none_or(|slot| matches!(view.owner(slot), Owner::Here(_)));
    let handler = if is_here {
        lock(&state.handler).clone()
    } else {
        None
    };
    let (Some(handler), Ok(_permit)) = (handler, state.requests.try_acquire()) else {
        let version = view.map.version;
        return Some(Record::Declined { id: 0, version }.encode());
    };

    let body = handler(request).await.ok()?;
    (body.len() <= CALL_BYTES_MAX).then(|| Record::Reply { id: 0, body: &body }.encode())
}
