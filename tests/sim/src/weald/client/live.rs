//! Sends LIVE frames, which the relay forwards without storing them.

use super::{Kind, Session};
use crate::weald::Environment;

/// Sends LIVE frames.
#[derive(Default)]
pub struct LiveSender {
    sent: u64,
}

impl Kind for LiveSender {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if let Some(group) = out.host.rng.pick(&me.groups).copied() {
            self.sent += 1;
            let ct = [(me.client as u64).to_be_bytes(), self.sent.to_be_bytes()].concat();
            me.beat(group, &ct, out);
        }
    }
}
