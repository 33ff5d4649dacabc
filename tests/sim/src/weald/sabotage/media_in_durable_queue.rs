//! Injected fault: queues MEDIA in the durable queue, behind other messages.

use super::{MediaRoute, Saboteur};
use crate::harness::Line;
use bytes::Bytes;
use drover_engine::core::outbox::{Outbound, cost};

#[derive(Default)]
pub(super) struct MediaInDurableQueue;

impl Saboteur for MediaInDurableQueue {
    fn routes_media(&mut self, line: Line, message: &Bytes) -> Vec<(Line, MediaRoute)> {
        let run = Outbound {
            bytes: message.clone(),
            messages: 1,
            cost: cost(message.len()) as u32,
        };
        vec![(line, MediaRoute::Behind(run))]
    }
}
