//! Injected fault: keeps an evicted connection open and sends it a copy of all media.

use super::{MediaRoute, Saboteur};
use crate::harness::Line;
use bytes::Bytes;
use drover_engine::core::effects::CloseHow;

#[derive(Default)]
pub(super) struct MediaAfterEviction {
    evicted: Vec<Line>,
}

impl Saboteur for MediaAfterEviction {
    fn closes(&mut self, line: Line, how: CloseHow) -> bool {
        if how == CloseHow::Evict {
            self.evicted.push(line);
        }
        how != CloseHow::Evict
    }

    fn routes_media(&mut self, line: Line, _: &Bytes) -> Vec<(Line, MediaRoute)> {
        let all = self.evicted.iter().chain([&line]);
        all.map(|line| (*line, MediaRoute::MediaQueue)).collect()
    }
}
