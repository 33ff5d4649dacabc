//! A client behaviour that subscribes to a random group, from the number of a random envelope that it holds. It sometimes
//! replaces an active subscription. From then on the session resubscribes after every reconnection.

use super::{Kind, Session};
use crate::weald::Environment;

/// Subscribes from varying cursors.
#[derive(Default)]
pub struct Subscriber;

impl Kind for Subscriber {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        let Some(group) = out.host.rng.pick(&me.groups).copied() else {
            return;
        };
        let Some(held) = me.held.get_mut(&group) else {
            return;
        };
        held.wants = true;
        if held.subscription.is_none() || out.host.rng.chance(0.3) {
            let seqs: Vec<u64> = held.envelopes.values().copied().collect();
            let from = out.host.rng.pick(&seqs).copied().unwrap_or(0);
            me.subscribe(group, from, out);
        }
    }
}
