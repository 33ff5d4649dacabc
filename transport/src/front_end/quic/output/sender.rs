//! Writes to one QUIC stream, as far as flow control and the [`SendScheduler`] allow.

use crate::front_end::framing::payload;
use crate::front_end::quic::scheduler::{Budget, Class, SendScheduler};
use crate::front_end::quic::webtransport;
use crate::limits::unsent::WHOLE_BYTES_MAX;
use bytes::{Buf as _, Bytes};
use drover_wire::quic::{StreamHeader, put_frame};
use quinn_proto::{Connection, Dir, StreamId, VarInt, WriteError};

/// The sending half of a stream.
#[derive(Default)]
pub(in crate::front_end::quic) struct Sender {
    pub(in crate::front_end::quic) id: Option<StreamId>,
    /// The bytes that were taken from the queue for this stream, and that quinn-proto has not accepted yet.
    pub(super) unsent: Bytes,
    /// Whether `unsent` is [elastic](Chunk::is_elastic).
    pub(super) is_elastic: bool,
}

/// The data that a stream takes from its queue at a time.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    /// Whether it has stored messages that are passed on only as fast as the model of the path allows. Video is not
    /// marked so, since its chunks are cut to that size.
    pub(super) is_elastic: bool,
}

impl Sender {
    /// Opens a unidirectional stream that begins with `header` and `first`. If the peer's limit allows no more streams,
    /// the result's `id` is `None`.
    pub(super) fn open(
        quic: &mut Connection,
        session: Option<StreamId>,
        header: StreamHeader,
        first: Option<&Bytes>,
    ) -> Self {
        let Some(id) = quic.streams().open(Dir::Uni) else {
            return Self::default();
        };

        let mut unsent = session.map(webtransport::stream_header).unwrap_or_default();
        header.encode(&mut unsent);
        if let Some(first) = first {
            put_frame(payload(first), &mut unsent);
        }
        Self {
            id: Some(id),
            unsent: unsent.into(),
            is_elastic: false,
        }
    }

    /// Writes the chunks of data that `next` returns, until the stream is blocked, the scheduler allows no more, or a chunk
    /// is empty. `next` is given what the scheduler still allows. Returns the bytes written.
    pub(super) fn write(
        &mut self,
        quic: &mut Connection,
        scheduler: &mut Option<Box<SendScheduler>>,
        class: Class,
        mut next: impl FnMut(Budget) -> Chunk,
    ) -> usize {
        let Some(id) = self.id else { return 0 };
        let mut bytes = 0;
        loop {
            let budget = scheduler
                .as_ref()
                .map_or(Budget::UNLIMITED, |scheduler| scheduler.budget(class));
            if self.unsent.is_empty() {
                let chunk = next(budget);
                self.unsent = chunk.bytes;
                self.is_elastic = chunk.is_elastic;
            }
            let budget = if self.is_elastic {
                budget.stored_bytes
            } else {
                budget.bytes
            };
            if self.unsent.is_empty() || budget == 0 {
                return bytes;
            }

            // The control and media streams can carry MEDIA frames, whose second part must not wait for the next
            // budget. So their chunks may exceed the budget by one such frame.
            let excess_max = if let Class::Groups = class {
                0
            } else {
                WHOLE_BYTES_MAX
            };
            let mut stream = quic.send_stream(id);
            let written = if self.unsent.len() <= budget.saturating_add(excess_max) {
                stream.write_chunks(std::slice::from_mut(&mut self.unsent))
            } else {
                let written = stream.write_chunks(&mut [self.unsent.slice(..budget)]);
                if let Ok(written) = &written {
                    self.unsent.advance(written.bytes);
                }
                written
            };

            match written {
                Ok(written) => {
                    bytes += written.bytes;
                    if let Some(scheduler) = scheduler {
                        scheduler.spend(class, written.bytes, self.is_elastic);
                    }
                }
                Err(WriteError::Blocked) => return bytes,
                // The stream was stopped or reset, and the connection is closing. Nothing more can be sent, so the loop
                // goes on only to discard what is queued.
                Err(_) => self.unsent.clear(),
            }
        }
    }

    pub(super) fn reset(&mut self, quic: &mut Connection, session: Option<StreamId>, code: u32) {
        let code = session.map_or(VarInt::from(code), |_| webtransport::stream_error(code));
        if let Some(id) = self.id {
            let _ = quic.send_stream(id).reset(code);
        }
        self.unsent = Bytes::new();
    }
}
