//! Wakes the devices that may not have seen an event: those without a connection at once, and connected ones when their
//! [receipt](crate::weald::realm::receipts) does not come.

use super::Realtime;
use crate::core::Effects;
use crate::core::wake::{Category, Wake};
use crate::weald::context::env::Env;
use crate::weald::realm::Realm;
use crate::weald::realm::receipts::{Categories, Step};
use crate::weald::realm::tables::RealmTable;
use drover_media::time::MonoTime;
use drover_wire::id::EntryHash;

impl Realtime {
    /// Makes sure that a realm's devices learn of an event. Absent members that registered for `category` are woken,
    /// and connected ones are pinged, so that their pong confirms that they have read it. Call it after the event was
    /// sent to its subscribers.
    pub(crate) fn announce(
        &mut self,
        realm: &mut Realm,
        category: Category,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let (Some(push), Some(head)) = (&env.config.push, &realm.chain.head) else {
            return;
        };

        let is_present =
            |entry: &EntryHash| realm.registry.contains_key(entry) && !realm.receipts.is_silent(entry);
        let is_absent = |entry: &EntryHash| head.entries.contains(entry) && !is_present(entry);
        realm
            .wakes
            .wake(category, env.now, push.coalesce_ms, is_absent, |handle| {
                self.woken.push(Wake {
                    realm: realm.id.clone(),
                    handle,
                    category,
                });
            });

        for entry in realm.receipts.add_event(category) {
            self.pursue_receipt(realm, &entry, env, fx);
        }
    }

    /// Notes that one of a device's connections has answered a ping. That shows that the device has read the messages,
    /// handshakes and calls that were sent before the ping.
    pub(crate) fn take_receipt(
        &mut self,
        realm: &mut Realm,
        entry: &EntryHash,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        realm.receipts.confirm(entry);
        self.pursue_receipt(realm, entry, env, fx);
    }

    /// Sends the pings that the rate limit has delayed until now, and a wake (a push notification) to each device whose
    /// pong is overdue.
    pub(crate) fn run_receipt_timers<W>(
        &mut self,
        realms: &mut RealmTable<W>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        while let Some((at, (realm_idx, entry))) = self.receipt_timers.pop_due(env.now.mono) {
            if let Some(realm) = realms.get_mut(realm_idx)
                && let Some(armed_at) = realm.receipts.timer(&entry)
                && *armed_at == Some(at)
            {
                *armed_at = None;
                self.pursue_receipt(realm, &entry, env, fx);
            }
        }
    }

    /// Does what is due for a connected device that has not confirmed all messages, handshakes and calls with a pong:
    /// waits, pings it, or sends it a wake (a push notification). Arms the timer for the step after that.
    fn pursue_receipt(&mut self, realm: &mut Realm, entry: &EntryHash, env: &Env, fx: &mut dyn Effects) {
        // The registration may have been cleared, or have expired, since the device connected.
        if realm.wakes.get(entry).is_none() {
            realm.receipts.forget(entry);
            return;
        }

        let next_due = match realm.receipts.next_step(entry, env.now.mono) {
            Step::Rest => return,
            Step::Wait { until } => until,
            Step::Ping { deadline } => {
                for conn in realm.registry.get(entry).into_iter().flatten() {
                    fx.ping(*conn);
                }
                deadline
            }
            Step::Wake(unseen) => {
                // The device counts as absent from now on. Events skip the scan of the registrations while every absent
                // device has a wake queued, which may no longer be so.
                realm.wakes.force_scan();
                self.wake_for_unseen(realm, entry, unseen, env);
                return;
            }
        };

        // Every tracked device has a timer, whether or not it is armed.
        if let Some(timer) = realm.receipts.timer(entry) {
            self.receipt_timers.arm(timer, next_due, (realm.index, *entry));
        }
    }

    /// Wakes a device for events that came while it was connected, and that it has not confirmed.
    pub(crate) fn wake_for_unseen(
        &mut self,
        realm: &mut Realm,
        entry: &EntryHash,
        unseen: Categories,
        env: &Env,
    ) {
        let (Some(push), Some(head)) = (&env.config.push, &realm.chain.head) else {
            return;
        };
        if unseen == 0 || !head.entries.contains(entry) {
            return;
        }

        if let Some((handle, category)) = realm.wakes.wake_one(entry, unseen, env.now, push.coalesce_ms) {
            self.woken.push(Wake {
                realm: realm.id.clone(),
                handle,
                category,
            });
        }
    }

    /// When the shard has to run again for wakes. That is at once if any are queued, which happens when a connection
    /// ends after the turn's wakes were passed to the transport.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        if self.has_wakes() {
            return Some(MonoTime::ZERO);
        }
        self.receipt_timers.next_due()
    }

    /// Whether any wakes are queued for the next [`Self::hand_over_wakes`].
    pub(crate) fn has_wakes(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Hands the turn's wakes to the transport.
    pub(crate) fn hand_over_wakes(&mut self, fx: &mut dyn Effects) {
        if self.has_wakes() {
            fx.wake(std::mem::take(&mut self.woken));
        }
    }
}
