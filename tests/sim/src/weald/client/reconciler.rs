//! A client behaviour: each action starts a reconciliation (RECON) of a random group, which fetches the envelopes that
//! the client lacks. The session runs the rounds.

use super::{Kind, Session};
use crate::weald::Environment;

/// Starts reconciliations.
#[derive(Default)]
pub struct Reconciler;

impl Kind for Reconciler {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if let Some(group) = out.host.rng.pick(&me.groups).copied() {
            me.reconcile(group, out);
        }
    }
}
