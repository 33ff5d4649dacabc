//! A client behaviour: each action publishes a unique HANDSHAKE message in a random group.

use super::{Kind, Session};
use crate::weald::Environment;

/// Publishes handshake messages.
#[derive(Default)]
pub struct Handshaker {
    published: u64,
}

impl Kind for Handshaker {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if let Some(group) = out.host.rng.pick(&me.groups).copied() {
            self.published += 1;
            let message = super::sender::ciphertext(me.client, self.published, out);
            me.publish(group, &message, out);
        }
    }
}
