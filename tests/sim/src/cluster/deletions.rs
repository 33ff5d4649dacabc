//! Checks that once a store has confirmed a deletion, no node reads those records again. The check watches the store's
//! requests and answers, because nothing tells clients when a deletion is durable.

use super::io::{At, Io};
use drover_engine::core::{Answer, Request, RequestId};
use drover_storage::stream::{Delete, Stream};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A store request whose answer is still to be checked.
enum PendingRequest {
    /// An append request. It has one part for each realm, and this lists the deletions that each part asks for.
    Append(Vec<Vec<Delete>>),
    Read {
        stream: Stream,
        /// How many of the stream's deleted ranges had been confirmed when the read began.
        confirmed_before: usize,
    },
}

#[derive(Default)]
pub(super) struct Deletions {
    /// The unanswered requests, by shard and request id.
    pending: BTreeMap<(At, u64), PendingRequest>,
    confirmed: BTreeMap<Stream, Vec<RangeInclusive<u64>>>,
}

impl Deletions {
    pub(super) fn asked(&mut self, at: At, request_id: RequestId, request: &Request) {
        let pending = match request {
            Request::Append(parts) => {
                PendingRequest::Append(parts.iter().map(|part| part.deletes.clone()).collect())
            }
            Request::Index { stream, .. }
            | Request::Read { stream, .. }
            | Request::ReadSeqs { stream, .. } => PendingRequest::Read {
                stream: *stream,
                confirmed_before: self.confirmed.entry(*stream).or_default().len(),
            },
            _ => return,
        };
        self.pending.insert((at, request_id.0), pending);
    }
}

impl Io {
    /// Records the deletions that an answer confirms, or checks that it holds no deleted record.
    pub(super) fn check_answer(&mut self, at: At, request_id: RequestId, answer: &Answer) {
        match (self.deletions.pending.remove(&(at, request_id.0)), answer) {
            (Some(PendingRequest::Append(parts)), Answer::Append(outcomes)) => {
                let applied = parts.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok());
                for delete in applied.flat_map(|(deletes, _)| deletes) {
                    self.coverage.add("deletions", 1);
                    let confirmed = self.deletions.confirmed.entry(delete.stream()).or_default();
                    confirmed.extend(delete.ranges());
                }
            }
            (
                Some(PendingRequest::Read {
                    stream,
                    confirmed_before,
                }),
                _,
            ) => {
                let seqs: Vec<u64> = match answer {
                    Answer::Index(Ok(entries)) => entries.iter().map(|entry| entry.seq).collect(),
                    Answer::Read(Ok(records)) => records.iter().map(|record| record.seq).collect(),
                    _ => return,
                };
                self.check_read(at, stream, confirmed_before, &seqs);
            }
            _ => {}
        }
    }

    fn check_read(&mut self, at: At, stream: Stream, confirmed_before: usize, seqs: &[u64]) {
        let deleted = &self.deletions.confirmed[&stream][..confirmed_before];
        if let Some(seq) = seqs
            .iter()
            .find(|seq| deleted.iter().any(|range| range.contains(seq)))
        {
            self.fail(
                "deletions hold",
                format!("{at:?} read record {seq} of {stream:?}"),
            );
        }
    }
}
