//! Leads a pass in a cluster: lists the workspaces once, and has the owner of each sweep it
//! ([`orders`](crate::weald::objects::collector::orders)).
//!
//! The owner of the first slot starts the scheduled passes, and finishes one even if that slot moves meanwhile. A
//! requested pass is led by the node that was asked.

use super::orders::{Outcome, Progress};
use super::{Collector, Note};
use crate::core::{Answer, Destination, Request, codec, shard_of};
use crate::weald::context::Context;
use crate::weald::context::env::Env;
use crate::weald::context::rpc::{RPC_BYTES_MAX, Rpc};
use crate::weald::objects::blob::operator::{restore_marker_realm, spend_restore_marker};
use crate::weald::realm::collected::Collected;
use crate::weald::realm::sweep::Depth;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::control::Names;

/// The most workspaces that are being swept at once, in the whole cluster.
///
/// A pass sweeps each workspace only once, so a slow workspace uses at most one of these concurrent sweeps.
const IN_FLIGHT_MAX: usize = 16;
/// The pause before each retry of the workspaces whose owning node was not reached, or stopped serving them during the
/// sweep. Together the pauses outlast a failover with the default lease.
const PAUSES_MS: [u64; 5] = [0, 1000, 2000, 4000, 8000];

/// The workspaces that a pass has still to sweep.
pub(super) struct Roster {
    depth: Depth,
    unsent: Vec<RealmId>,
    in_flight: usize,
    /// The workspaces that were not swept in this round, and are tried again in the next.
    missed: Vec<RealmId>,
    rounds: usize,
    /// The monotonic time at which the missed workspaces are retried. It is set only during the pause before a retry.
    pub(super) resume_at: Option<MonoTime>,
}

impl Collector {
    /// Runs [`spend_restore_marker`] on the node that may write the marker, and tells `then` whether the marker was
    /// set. A set marker protects objects that have no record, so to be safe it counts as set if that node does not
    /// answer.
    pub(super) fn spend_restore_marker_at_owner(
        cx: &mut Context<'_, Self>,
        then: fn(&mut Self, bool, &mut Context<'_, Self>),
    ) {
        let realm = restore_marker_realm();
        if !cx.is_elsewhere(&realm) {
            spend_restore_marker(cx, then);
            return;
        }

        cx.send_rpc(
            Destination::owner(&realm),
            &Rpc::SpendRestoreMarker,
            move |collector, reply, cx| {
                let was_set = reply.ok().and_then(|reply| codec::decode(&reply, RPC_BYTES_MAX));
                then(collector, was_set.unwrap_or(true), cx);
            },
        );
    }

    /// Lists the cluster's workspaces, and begins to send out the orders to sweep them.
    pub(super) fn lead_pass(&mut self, depth: Depth, cx: &mut Context<'_, Self>) {
        cx.ask(Request::Names(Names::Realms), move |collector, answer, cx| {
            let (Answer::Names(Ok(entries)), Some(pass)) = (answer, &mut collector.pass) else {
                collector.end_led_pass(1, cx);
                return;
            };
            pass.roster = Some(Roster {
                depth,
                unsent: entries.into_iter().map(|entry| entry.realm).collect(),
                in_flight: 0,
                missed: Vec::new(),
                rounds: 0,
                resume_at: None,
            });
            collector.continue_roster(cx);
        });
    }

    /// Sends sweep orders for further workspaces, up to [`IN_FLIGHT_MAX`] at a time. When all are answered, it
    /// schedules a retry of the missed ones, or ends the pass.
    pub(super) fn continue_roster(&mut self, cx: &mut Context<'_, Self>) {
        let now = cx.now.mono;
        while let Some(roster) = self.pass.as_mut().and_then(|pass| pass.roster.as_mut()) {
            roster.resume_at.take_if(|at| now >= *at);
            if cx.draining {
                // A node that is shutting down sends no further orders, and ends the pass as soon as it can.
                roster.missed.append(&mut roster.unsent);
            } else if roster.resume_at.is_some() || roster.in_flight >= IN_FLIGHT_MAX {
                return;
            }

            if let Some(realm) = roster.unsent.pop() {
                roster.in_flight += 1;
                let depth = roster.depth;
                Self::send_order(realm, depth, cx);
                continue;
            }

            if roster.in_flight > 0 {
                return;
            }

            // By now, every workspace of this round has been either swept or missed. The missed ones are retried in
            // another round, until `PAUSES_MS` runs out.
            let missed = roster.missed.len();
            match PAUSES_MS.get(roster.rounds) {
                Some(&pause_ms) if missed > 0 && !cx.draining => {
                    roster.unsent = std::mem::take(&mut roster.missed);
                    roster.rounds += 1;
                    roster.resume_at = Some(now + pause_ms);
                }
                _ => {
                    self.end_led_pass(missed as u64, cx);
                    return;
                }
            }
        }
    }

    fn send_order(realm: RealmId, depth: Depth, cx: &mut Context<'_, Self>) {
        if !cx.is_elsewhere(&realm) {
            let shard = shard_of(&realm, cx.config.shards);
            cx.post(shard, Note::Order(realm, depth));
            return;
        }

        let to = Destination::owner(&realm);
        let asked = realm.clone();
        let rpc = Rpc::Sweep {
            realm: &realm.0,
            depth,
        };
        cx.send_rpc(to, &rpc, |collector, reply, cx| {
            let progress = reply.ok().and_then(|reply| codec::decode(&reply, RPC_BYTES_MAX));
            collector.order_answered(asked, &progress.unwrap_or(Progress::of(Outcome::Missed)), cx);
        });
    }

    pub(crate) fn order_answered(&mut self, realm: RealmId, progress: &Progress, cx: &mut Context<'_, Self>) {
        let Some(pass) = &mut self.pass else {
            return;
        };
        let Some(roster) = &mut pass.roster else {
            return;
        };

        pass.sum += progress.counts;
        roster.in_flight -= 1;
        match progress.outcome {
            Outcome::Swept => {}
            Outcome::Running => roster.unsent.push(realm),
            Outcome::Missed => roster.missed.push(realm),
        }
        self.continue_roster(cx);
    }

    /// Ends the pass that this node leads. If it has missed any workspace, those who asked for the pass get no result,
    /// because incomplete counts would mislead them.
    fn end_led_pass(&mut self, missed: u64, cx: &mut Context<'_, Self>) {
        let Some(pass) = &mut self.pass else {
            return;
        };

        pass.sum += Collected {
            steps_failed: missed,
            ..Collected::default()
        };
        if missed > 0 {
            pass.replies.clear();
        }

        for peer in Vec::from_iter(cx.placement.peers()) {
            cx.send_rpc(Destination::Node(peer), &Rpc::PassEnded, |_, _, _| {});
        }
        self.end_pass(cx);
    }
}

/// Calls the `on_pass` callback for a pass that another node has led. The counts are zero, since only that node has
/// them.
pub(crate) fn pass_ended_elsewhere(env: &Env) {
    if let Some(blobs) = env.directory.blobs() {
        // A node that used to lead gives up the result of its last listing, so that a sum over the nodes stays right.
        (blobs.on_pass)(&Collected {
            unrecorded_bytes: Some(0),
            ..Collected::default()
        });
    }
}
