//! Injected fault: drops all push notifications of one category.

use super::Saboteur;
use drover_engine::weald::wake::{Category, Wake};

pub(super) struct DroppedWake(pub(super) Category);

impl Saboteur for DroppedWake {
    fn wakes(&mut self, mut wakes: Vec<Wake>) -> Vec<Wake> {
        wakes.retain(|wake| wake.category != self.0);
        wakes
    }
}
