//! A client behaviour that sends bursts of unique envelopes to random groups. When the `Resend` fault strikes, it sends
//! one of its earlier envelopes again instead, which tests deduplication.

use super::{Kind, Session};
use crate::plan::Fault;
use crate::weald::Environment;

/// Sends new and duplicate envelopes.
#[derive(Default)]
pub struct Sender {
    sent: u64,
}

impl Kind for Sender {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        for _ in 0..out.host.rng.skewed(1, out.host.plan.burst as u64) {
            let Some(group) = out.host.rng.pick(&me.groups).copied() else {
                return;
            };
            if !me.can_send() {
                return;
            }

            let old = me.held.get(&group).map(|h| h.own.as_slice()).unwrap_or_default();
            if out.host.strikes(Fault::Resend)
                && let Some(ct) = out.host.rng.pick(old).cloned()
            {
                me.send(group, &ct, out);
                continue;
            }

            self.sent += 1;
            let ct = ciphertext(me.client, self.sent, out);
            me.send(group, &ct, out);
            if let Some(held) = me.held.get_mut(&group) {
                held.own.push(ct);
            }
        }
    }
}

/// A ciphertext that nobody else sends.
pub fn ciphertext(client: usize, number: u64, out: &mut Environment) -> Vec<u8> {
    let length = out.host.rng.skewed(16, out.host.plan.ct_bytes as u64) as usize;
    let mut ct = [(client as u64).to_be_bytes(), number.to_be_bytes()].concat();
    ct.resize(length.max(16), 0x5a);
    ct
}
