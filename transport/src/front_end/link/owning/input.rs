//! A forwarded connection's input on the node that serves it: a buffer that takes the place of a socket's receive
//! buffer, and the framing that decodes the link records in it. The input comes from the *accepting node*, which has
//! the client's socket.

use crate::front_end::framing::{Failure, Framing, Handshake, Item, PEEKED_BYTES_MAX};
use crate::front_end::link::record::{self, HEAD_BYTES, Record};
use crate::front_end::multiplexer::Input;
use bytes::{Buf as _, BytesMut};
use drover_engine::core::Inbound;
use drover_wire::ws;
use std::mem;

/// The flow-control window for input: how many bytes the accepting node may send beyond what the shard loop has read.
const WINDOW_BYTES: u64 = 256 << 10;
/// The longest payload of a WebSocket control frame (RFC 6455, section 5.5).
const PING_BYTES_MAX: usize = 125;

/// The events that are pending for the shard loop. Each flag becomes one [`Input`].
#[derive(Default)]
pub(super) struct Due {
    pub(super) written: bool,
    pub(super) writable: bool,
    pub(super) activity: bool,
    pub(super) progress: bool,
    pub(super) alive: bool,
    pub(super) left: bool,
}

/// The input of one forwarded connection, and its window.
#[derive(Default)]
pub(super) struct Incoming {
    /// Whole records that the shard loop has not read.
    records: BytesMut,
    /// Total bytes that were received and count against the window.
    received: u64,
    /// The part of `received` that the shard loop has read.
    read: u64,
    /// The flow-control limit on `received`, in bytes, that was last sent to the accepting node. 0 until one is sent.
    limit: u64,
    is_paused: bool,
    pub(super) due: Due,
    /// Set after a [`record::NO_PONG`] marker. The next `Activity` record is then not a pong: it reports that the
    /// client has sent part of a message or has read waiting output.
    pub(super) expects_progress: bool,
    /// The stream has ended, or has carried a malformed record.
    pub(super) is_lost: bool,
    /// The shard loop has been given [`Input::Lost`].
    is_loss_reported: bool,
}

impl Incoming {
    /// Adds records that count against the window.
    pub(super) fn push(&mut self, records: BytesMut) {
        // Skip an empty `records`, which would keep alive the whole buffer that it was split from.
        if !records.is_empty() {
            self.received += records.len() as u64;
            self.records.unsplit(records);
        }
    }

    /// Adds a datagram's record. Datagrams do not count against the window, so the record is dropped if a window's
    /// worth of input is already unread.
    pub(super) fn push_datagram(&mut self, record: BytesMut) {
        if (self.records.len() as u64) < WINDOW_BYTES {
            self.records.unsplit(record);
        }
    }

    /// Pauses or resumes the input. Returns whether there is input that the loop may read now.
    pub(super) fn set_paused(&mut self, is_paused: bool) -> bool {
        self.is_paused = is_paused;
        !is_paused && !self.records.is_empty()
    }

    /// Advances the input window at the end of a turn, and returns its new limit if the accepting node should be told.
    ///
    /// The window first opens when the connection is not paused. A protocol that keeps a new connection paused can thus
    /// set the maximum message size before the accepting node reads anything from the client.
    pub(super) fn move_window(&mut self) -> Option<u64> {
        let limit = self.read + WINDOW_BYTES;
        let has_moved_enough = limit - self.limit >= WINDOW_BYTES / 4;
        let holds_first_window = self.limit == 0 && self.is_paused;
        if !has_moved_enough || holds_first_window {
            return None;
        }

        self.limit = limit;
        Some(limit)
    }

    /// Takes the next event for the loop. The end of the input is reported only after all records have been read.
    pub(super) fn next(&mut self) -> Option<Input> {
        let due = &mut self.due;
        // `Written` comes first: a client that leaves has still received what was written before.
        Some(if mem::take(&mut due.written) {
            Input::Written
        } else if mem::take(&mut due.writable) {
            Input::Writable
        } else if mem::take(&mut due.activity) {
            Input::Activity
        } else if mem::take(&mut due.progress) {
            Input::Progress
        } else if mem::take(&mut due.alive) {
            Input::Alive
        } else if !self.records.is_empty() && !self.is_paused {
            self.read = self.received;
            Input::Data(mem::take(&mut self.records))
        } else if self.records.is_empty() && mem::take(&mut due.left) {
            Input::Ended
        } else if self.records.is_empty() && self.is_lost && !mem::replace(&mut self.is_loss_reported, true) {
            Input::Lost
        } else {
            return None;
        })
    }
}

/// Turns the link records in [`Incoming`] back into the items, such as messages and pings, that the accepting node
/// parsed from the client's input.
pub(super) struct RecordFraming {
    /// The message size limit, which the protocol may change at any time. Messages that the accepting node has already
    /// forwarded may exceed a new limit, so it is checked here too. `None` if the client's framing has a fixed limit.
    bytes_max: Option<usize>,
}

impl RecordFraming {
    pub(super) fn new(has_variable_limit: bool) -> Self {
        Self {
            bytes_max: has_variable_limit.then_some(usize::MAX),
        }
    }
}

impl Framing for RecordFraming {
    fn handshake(&mut self, _: &mut BytesMut, _: &mut Vec<u8>) -> Handshake {
        Handshake::Refused
    }

    fn next(&mut self, data: &mut BytesMut) -> Result<Option<Item>, Failure> {
        let Some(length) = record::length(data).map_err(|_| Failure::Protocol)? else {
            return Ok(None);
        };
        let mut bytes = data.split_to(length);
        let body_bytes = length - HEAD_BYTES;

        Ok(Some(match Record::decode(&bytes) {
            // A datagram holds an ordinary message, and differs only in that it could have been dropped on the way.
            Ok(Record::Message { .. } | Record::Datagram { .. }) => {
                if self.bytes_max.is_some_and(|bytes_max| body_bytes > bytes_max) {
                    return Err(Failure::Oversize);
                }
                // Overwrite the record's header with a WebSocket header. The message is then in the format of an
                // outbox, so media can be passed on without a copy. A message of 64 KiB or more needs a longer header
                // than fits there, and gets none.
                let head_at = ws::head_before(body_bytes, &mut bytes[..HEAD_BYTES]);
                bytes.advance(head_at.unwrap_or(HEAD_BYTES));
                Item::Message(match head_at {
                    Some(at) => Inbound::framed(bytes.freeze(), HEAD_BYTES - at),
                    None => bytes.freeze().into(),
                })
            }
            Ok(Record::Ping { payload }) if payload.len() <= PING_BYTES_MAX => {
                Item::Ping(payload.to_vec().into())
            }
            // The client has sent the wrong kind of WebSocket message, whose content was dropped.
            Ok(Record::Text) => Item::Text,
            Ok(Record::Failed { failure }) => return Err(failure),
            // `Guest::receive` has taken out the records that are not client input.
            _ => return Err(Failure::Protocol),
        }))
    }

    fn write(&mut self, _: &[u8], _: &mut Vec<u8>) {
        debug_assert!(false, "the channel takes output from the outbox itself");
    }

    fn set_limit(&mut self, bytes_max: usize) {
        self.bytes_max = self.bytes_max.and(Some(bytes_max));
    }
}

/// The [`Peek`](crate::front_end::framing::Peek) of a [`RecordFraming`].
pub(super) fn peek<'a>(mut data: &'a [u8], messages: &mut [&'a [u8]]) -> usize {
    let mut count = 0;
    while count < messages.len()
        && let Ok(Record::Message { payload }) = Record::take(&mut data)
        && payload.len() <= PEEKED_BYTES_MAX
    {
        messages[count] = payload;
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peeking_shows_the_short_messages_in_front() {
        let long = [0; PEEKED_BYTES_MAX + 1];
        let message = |payload| Record::Message { payload };
        for end in [Record::Text, message(&long)] {
            let data = [message(b"one"), message(b"two"), end, message(b"three")].map(|it| it.encode());
            let (data, mut shown) = (data.concat(), [&[][..]; 4]);
            let count = peek(&data, &mut shown);
            assert_eq!(shown[..count], [b"one", b"two"]);
        }
    }
}
