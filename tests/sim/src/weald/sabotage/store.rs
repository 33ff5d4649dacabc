//! Injected faults: stores that break durability or atomicity.

use super::Saboteur;
use crate::rng::Rng;
use crate::store::Image;
use crate::weald::model::streams;
use drover_engine::core::{Answer, Request};
use drover_storage::control::Outcome;

/// Acknowledges appends before they are durable.
#[derive(Default)]
pub(super) struct EarlyAppend;

impl Saboteur for EarlyAppend {
    fn requests(&mut self, request: &mut Request) -> Option<Answer> {
        let Request::Append(parts) = request else {
            return None;
        };
        Some(Answer::Append(vec![Ok(()); parts.len()]))
    }
}

/// Acknowledges control commits before they are durable.
#[derive(Default)]
pub(super) struct EarlyCommit;

impl Saboteur for EarlyCommit {
    fn requests(&mut self, request: &mut Request) -> Option<Answer> {
        matches!(request, Request::Commit(..)).then_some(Answer::Commit(Ok(Outcome::Applied)))
    }
}

/// Stores only the first half of each realm's appends, but reports success.
#[derive(Default)]
pub(super) struct HalfBatch;

impl Saboteur for HalfBatch {
    fn requests(&mut self, request: &mut Request) -> Option<Answer> {
        if let Request::Append(parts) = request {
            for part in parts {
                part.appends.truncate(part.appends.len().div_ceil(2));
            }
        }
        None
    }
}

/// Loses one random record at each restart.
#[derive(Default)]
pub(super) struct Forgotten;

impl Saboteur for Forgotten {
    fn restarts(&mut self, disk: &mut Image, rng: &mut Rng) {
        if let Some(stream) = rng.pick(&streams(disk).collect::<Vec<_>>()).copied() {
            let seqs: Vec<u64> = disk.stream(stream).map(|(seq, _)| seq).collect();
            if let Some(seq) = rng.pick(&seqs) {
                disk.forget(stream, *seq);
            }
        }
    }
}
