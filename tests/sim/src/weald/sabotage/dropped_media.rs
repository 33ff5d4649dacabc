//! Injected fault: drops all media for the first connection that is sent any.

use super::{MediaRoute, Saboteur};
use crate::harness::Line;
use bytes::Bytes;

#[derive(Default)]
pub(super) struct DroppedMedia {
    forgotten: Option<Line>,
}

impl Saboteur for DroppedMedia {
    fn routes_media(&mut self, line: Line, _: &Bytes) -> Vec<(Line, MediaRoute)> {
        let forgotten = *self.forgotten.get_or_insert(line);
        if line == forgotten {
            Vec::new()
        } else {
            vec![(line, MediaRoute::MediaQueue)]
        }
    }
}
