//! Injected fault: stops the media queue's clock, so that stale media is never dropped.

use super::Saboteur;

#[derive(Default)]
pub(super) struct NothingShed;

impl Saboteur for NothingShed {
    fn queue_time(&mut self, _: u64) -> u64 {
        0
    }
}
