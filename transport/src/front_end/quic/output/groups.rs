//! The streams of the groups that a client has subscribed to. A group that has no stream uses the control stream, and
//! its messages keep their order when it moves between the two.

use super::sender::{Chunk, Sender};
use super::{CHUNK_BYTES, Output, RESET_NO_ERROR, RUN_BYTES_MAX};
use crate::front_end::copies::SharedCopies;
use crate::front_end::framing::payload;
use crate::front_end::quic::quinn_internals::fence::{Fence, fenced};
use crate::front_end::quic::scheduler::{Class, SendScheduler};
use bytes::Bytes;
use drover_engine::core::outbox::{Capacity, Outbound, Outbox, cost};
use drover_engine::core::streams::{StreamNumber, StreamQueue, TrafficClass};
use drover_wire::id::GroupId;
use drover_wire::quic::{Features, StreamHeader, put_frame};
use quinn_proto::Connection;
use std::collections::VecDeque;
use std::sync::Arc;
use std::{iter, mem};

/// The output of one group that the client has subscribed to. While `sender` has no QUIC stream, the group's messages
/// use the control stream.
pub(super) struct Group {
    header: StreamHeader,
    /// The message that a new stream begins with.
    opening_message: Bytes,
    pub(super) sender: Sender,
    queue: StreamQueue,

    /// Each chunk with a `TrafficClass::Essential` message, which the peer could not fetch again, holds a clone of
    /// this until the peer has acknowledged it. The stream is not restarted while such a clone exists.
    unacked_essentials: Fence,
    /// Holds back the group's stream while earlier messages of the group are on the control stream.
    unacked_on_control: Fence,
    /// The group is in `Output::active`.
    active: bool,
}

impl Group {
    /// Passes queued messages to the group's stream, and returns the bytes written. The messages are deducted from
    /// `total_cost`, which is the size of all group queues of the connection.
    fn write(
        &mut self,
        quic: &mut Connection,
        scheduler: &mut Option<Box<SendScheduler>>,
        total_cost: &mut usize,
    ) -> usize {
        // Messages that the group sent on the control stream, while it had no stream of its own, must not be overtaken.
        // Their chunks hold clones of the fence, and quinn-proto drops a chunk once it is acknowledged.
        if Arc::strong_count(&self.unacked_on_control) > 1 {
            return 0;
        }

        self.sender.write(quic, scheduler, Class::Groups, |_| {
            let mut chunk = Vec::new();
            let mut is_essential = false;
            while chunk.len() < CHUNK_BYTES
                && !is_essential
                && let Some((message, class)) = self.queue.pop(total_cost)
            {
                put_frame(payload(&message), &mut chunk);
                is_essential = class == TrafficClass::Essential;
            }

            // The stream cannot be restarted while an essential message is in flight. Such a message ends its chunk, so
            // the clone is dropped as soon as that message is acknowledged.
            let bytes = if is_essential {
                fenced(chunk, vec![self.unacked_essentials.clone()])
            } else {
                chunk.into()
            };
            Chunk {
                bytes,
                is_elastic: true,
            }
        })
    }

    /// Whether essential messages are unacknowledged or next in the queue. A message is essential if the peer could not
    /// recover it, such as a stored handshake message that is being replayed. The stream must not be reset meanwhile,
    /// since a reset would lose those messages or let later ones overtake them.
    fn is_sending_essentials(&self) -> bool {
        Arc::strong_count(&self.unacked_essentials) > 1
            || matches!(self.queue.front(), Some((_, TrafficClass::Essential)))
    }

    fn schedule_write(&mut self, stream: StreamNumber, active: &mut VecDeque<StreamNumber>) {
        if !mem::replace(&mut self.active, true) {
            active.push_back(stream);
        }
    }

    /// Notes that the group, which has no stream of its own now, queues a message for the control stream. To keep the
    /// order, a stream that the group gets later sends nothing until that message is acknowledged.
    fn raise_fence(&self, fences: &mut Vec<Fence>) {
        if !fences
            .iter()
            .any(|fence| Arc::ptr_eq(fence, &self.unacked_on_control))
        {
            fences.push(self.unacked_on_control.clone());
        }
    }
}

impl Output {
    /// Opens a group's stream if it has none, and sends `first`, the SUB_ACK, on it. See
    /// [`open_stream`](drover_engine::core::effects::StreamEffects::open_stream).
    pub(in crate::front_end::quic) fn open(
        &mut self,
        quic: &mut Connection,
        stream: StreamNumber,
        name: [u8; 32],
        first: Outbound,
    ) {
        if !self.features.contains(Features::GROUP_STREAMS) {
            return;
        }

        let group = self.groups.entry(stream).or_insert_with(|| Group {
            header: StreamHeader::Group(GroupId(name)),
            opening_message: Bytes::new(),
            sender: Sender::default(),
            queue: StreamQueue::default(),
            unacked_essentials: Fence::default(),
            unacked_on_control: Fence::default(),
            active: false,
        });

        // If the peer's limit allows no stream now, `send` opens one later, which must begin with this message too.
        group.opening_message = first.bytes.clone();
        match group.sender.id {
            // A full queue refuses the message. The engine also sends the SUB_ACK on the control stream.
            Some(_) => drop(
                group
                    .queue
                    .push(first, TrafficClass::Essential, &mut self.queued_cost),
            ),
            None => {
                group.sender = Sender::open(quic, self.session, group.header, Some(&group.opening_message))
            }
        }
        group.schedule_write(stream, &mut self.active);
    }

    /// The free capacity of a group stream's queue. If less than half is free, the groups' queues are flushed to
    /// quinn-proto before it is measured. `None` if the group uses the control stream.
    pub(in crate::front_end::quic) fn capacity(
        &mut self,
        quic: &mut Connection,
        stream: StreamNumber,
    ) -> Option<Capacity> {
        let group = self
            .groups
            .get(&stream)
            .filter(|group| group.sender.id.is_some())?;
        if !group.queue.capacity(self.queued_cost).is_half() {
            self.written_for_room += self.write_groups(quic);
        }
        Some(self.groups[&stream].queue.capacity(self.queued_cost))
    }

    /// Queues `out`, a batch (run) of messages, on the group's stream, or in `outbox` if the group has none. Returns
    /// whether it fitted. See [`send_on`](drover_engine::core::effects::StreamEffects::send_on).
    pub(in crate::front_end::quic) fn send(
        &mut self,
        quic: &mut Connection,
        stream: StreamNumber,
        class: TrafficClass,
        out: Outbound,
        outbox: &mut Outbox,
        copies: &mut SharedCopies,
    ) -> bool {
        let Some(group) = self.groups.get_mut(&stream) else {
            return outbox.push(out);
        };

        // Only a live message may move the group off the control stream. A replay stays on the stream that it began on.
        if group.sender.id.is_none() && class == TrafficClass::Live {
            group.sender = Sender::open(quic, self.session, group.header, Some(&group.opening_message));
        }
        if group.sender.id.is_none() {
            // A stream that the group gets later must not overtake this message.
            group.raise_fence(&mut self.fences);
            return outbox.push(out);
        }

        group.schedule_write(stream, &mut self.active);

        // With nothing waiting, the run can be the stream's next chunk as it is. Skipping the queue lets all
        // subscribers share one copy in the stream's framing.
        let keeps_up = group.sender.unsent.is_empty() && group.queue.front().is_none();
        if class == TrafficClass::Live && keeps_up && out.bytes.len() <= RUN_BYTES_MAX {
            group.sender.unsent = copies.stream_chunk(iter::once(&out.bytes));
            group.sender.is_elastic = true;
            return true;
        }

        // The peer could not fetch a refused essential message again, so make room if less than half the queue is free.
        if class == TrafficClass::Essential && !group.queue.capacity(self.queued_cost).is_half() {
            group.write(quic, &mut self.scheduler, &mut self.queued_cost);
        }
        group.queue.push(out, class, &mut self.queued_cost)
    }

    /// Replaces a group's stream with a new one that begins with `first`, and drops its backlog except for the
    /// essential messages. The peer could not fetch those again, so nothing is done while the reset might lose one.
    /// Returns whether the stream was restarted. See [`restart_stream`](drover_engine::core::effects::StreamEffects::restart_stream).
    pub(in crate::front_end::quic) fn restart(
        &mut self,
        quic: &mut Connection,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        let Some(group) = self
            .groups
            .get_mut(&stream)
            .filter(|group| group.sender.id.is_some() && !group.is_sending_essentials())
        else {
            return false;
        };

        let fresh = Sender::open(quic, self.session, group.header, Some(&first.bytes));
        // If the peer's limit allows no new stream, the group falls back to the control stream.
        let falls_back = fresh.id.is_none();
        if falls_back && !outbox.push(first.clone()) {
            return false;
        }

        mem::replace(&mut group.sender, fresh).reset(quic, self.session, RESET_NO_ERROR);
        group.queue.restart(&mut self.queued_cost);
        group.opening_message = first.bytes;
        group.schedule_write(stream, &mut self.active);

        if falls_back {
            // Only essential messages are left. They must not be lost, so they may exceed the outbox's limit, and a
            // later stream of the group must not overtake them.
            group.raise_fence(&mut self.fences);
            while let Some((bytes, _)) = group.queue.pop(&mut self.queued_cost) {
                outbox.force(Outbound {
                    cost: cost(bytes.len()) as u32,
                    messages: 1,
                    bytes,
                });
            }
        }
        true
    }

    /// Passes the queued messages of the active groups to their streams, and returns the bytes written.
    pub(super) fn write_groups(&mut self, quic: &mut Connection) -> usize {
        let mut bytes = 0;
        self.active.retain(|stream| {
            let Some(group) = self.groups.get_mut(stream) else {
                return false;
            };
            bytes += group.write(quic, &mut self.scheduler, &mut self.queued_cost);
            group.active = !group.sender.unsent.is_empty();
            group.active
        });

        // Start with another group next time, so that the first does not always use up a scarce send window.
        if bytes > 0 && !self.active.is_empty() {
            self.active.rotate_left(1);
        }
        bytes
    }
}
