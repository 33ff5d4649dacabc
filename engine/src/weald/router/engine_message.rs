//! Builds the messages that are posted to Weald on a shard, and hands each one that arrives to the component that it is
//! for.

use super::rows::fill_row;
use crate::core::wake::WakeHandle;
use crate::core::{Effects, EngineMessage, shard_of};
use crate::weald::config::Config;
use crate::weald::context::Reply;
use crate::weald::ids::PROTOCOL;
use crate::weald::metrics::Limit;
use crate::weald::objects::blob::operator::commit_restore_marker;
use crate::weald::objects::blob::task::Objects;
use crate::weald::objects::collector;
use crate::weald::objects::collector::Collector;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::object_store::{Completion, UnmovedUploads};
use crate::weald::realm::refusals::Refusals;
use crate::weald::tenant::{Tenants, Totals};
use crate::weald::{Posted, Waiter, Weald};
use drover_storage::RealmId;
use drover_storage::blob::Output;
use std::sync::Arc;

impl From<Posted> for EngineMessage {
    fn from(posted: Posted) -> Self {
        Self::new(PROTOCOL, posted)
    }
}

impl EngineMessage {
    /// Gives a shard new limits: see [`Config::with_limits_of`]. Post it to every shard.
    pub fn limits(config: Arc<Config>) -> Self {
        Posted::Reconfigure(config).into()
    }

    /// [`set_restore_marker`](crate::weald::blob::set_restore_marker) as an engine message, with the shard to post it to.
    /// `reply` is dropped without a call if the store fails, or if this node does not serve
    /// [`restore_marker_realm`](crate::weald::blob::restore_marker_realm).
    pub fn restore_marker(passes: u64, reply: Reply<()>) -> (usize, Self) {
        (0, Posted::SetRestoreMarker(passes, reply).into())
    }

    /// Builds the engine message that tells the collector to delete expired records and media now. With `listing`, the pass
    /// also lists the object store to find leftover objects. Returns the shard to post it to, and the message.
    pub fn collect(listing: bool, reply: Reply<Collected>) -> (usize, Self) {
        (0, collector::Note::Request { listing, reply }.into())
    }

    /// Builds the engine message that removes a device's wake registration, because the push gateway does not know the
    /// device's `handle`. Returns the shard to post it to, and the message.
    pub fn forget_handle(realm: RealmId, handle: WakeHandle, shards: usize) -> (usize, Self) {
        let shard = shard_of(&realm, shards);
        (shard, Self::from(Posted::ForgetHandle { realm, handle }))
    }

    /// Builds the engine message that reports `count` of a workspace's wakes as lost, because their queue was full or the
    /// push gateway asked for a pause. They are counted as refusals at a limit in the workspace's totals. Returns the shard
    /// to post it to, and the message.
    pub fn wakes_lost(realm: RealmId, count: u64, shards: usize) -> (usize, Self) {
        (
            shard_of(&realm, shards),
            Posted::WakesLost { realm, count }.into(),
        )
    }

    /// Builds the engine message that tells a shard to store its workspaces' changed usage totals. The first such message
    /// also opts the shard in to keeping totals: from then on it stores them when it shuts down, and passes them on with a
    /// workspace that another node takes over.
    ///
    /// `reply`, if there is one, is told whether all usage that the shard had counted when it got
    /// the message is durable.
    pub fn save_totals(reply: Option<Reply<bool>>) -> Self {
        Posted::SaveTotals(reply).into()
    }

    /// Adds `used` to a workspace's usage totals, on whichever node serves it. Returns the shard to post it to, and the
    /// message.
    pub fn used(realm: RealmId, used: Totals, shards: usize) -> (usize, Self) {
        (shard_of(&realm, shards), Posted::Used(realm, used).into())
    }

    /// Builds the engine message that reports a refusal at `limit` that happened outside the shards. The shard counts and
    /// logs it like a refusal of its own. Returns the shard to post it to, and the message.
    pub fn refused(realm: Option<RealmId>, limit: Limit, shards: usize) -> (usize, Self) {
        let shard = realm.as_ref().map_or(0, |realm| shard_of(realm, shards));
        (shard, Posted::Refused(realm, limit).into())
    }
}

impl Completion {
    /// The engine message that delivers `output`, and the shard to post it to.
    pub fn into_message(self, output: Output) -> (usize, EngineMessage) {
        (self.shard, Posted::Blob(self.request_id, output).into())
    }

    /// Whether the object store's job should end without waiting for uploads to be moved from their temporary keys to
    /// their final names.
    pub fn is_prompt(&self) -> bool {
        self.unmoved != UnmovedUploads::Await
    }

    /// Like [`Completion::into_message`], for a job that has looked up the lengths of objects. Use it if one of them is an
    /// upload that is still under its temporary key in the bucket. Unless the job was started with
    /// `UnmovedUploads::Accept`, it gets `Output::Done` in place of the lengths, which tells it that an upload has not
    /// been moved yet.
    pub fn post_unmoved(self, output: Output) -> (usize, EngineMessage) {
        match self.unmoved {
            UnmovedUploads::Accept => self.into_message(output),
            UnmovedUploads::Await | UnmovedUploads::Report => self.into_message(Output::Done),
        }
    }
}

impl Weald {
    /// Passes a message that was posted to this shard to the component that handles it.
    pub(crate) fn on_engine_message(&mut self, posted: Posted, fx: &mut dyn Effects) {
        match posted {
            Posted::AdmissionQuery {
                origin,
                realm,
                device,
            } => {
                self.when_loaded(&realm, Waiter::AdmissionQuery { origin, device }, fx);
            }
            Posted::Verdict { conn, realm, verdict } => self.verdict(conn, realm, verdict, fx),
            Posted::Remote {
                origin,
                realm,
                request,
            } => {
                self.when_loaded(&realm, Waiter::Remote { origin, request }, fx);
            }
            Posted::Response { conn, answer } => self.receive_response(conn, answer, fx),
            Posted::Operator(realm, request) => self.on_request(realm, request, fx),
            Posted::ForgetHandle { realm, handle } => {
                self.when_loaded(&realm, Waiter::ForgetHandle(handle), fx)
            }
            Posted::WakesLost { realm, count } => {
                // `Env::reached` counts only one refusal at a time, so the metric is raised directly.
                self.env.metrics.refusals(Limit::Wakes).add(count);
                let used = Totals {
                    refusals: Refusals::only(Limit::Wakes, count),
                    ..Totals::default()
                };
                self.on_engine_message(Posted::Used(realm, used), fx);
            }
            Posted::Collector(note) => {
                self.run(fx, |collector: &mut Collector, cx| collector.on_note(note, cx))
            }
            Posted::Unload(realm) => {
                // If the collector is sweeping the realm, `unload_after_sweep` defers the unload and returns `true`.
                if let Some(realm_idx) = self.realms.find(&realm)
                    && !self.collector.unload_after_sweep(&realm)
                {
                    self.unload_unused(realm_idx);
                }
            }
            // These are rows of the operator's list of workspaces.
            Posted::Rows(mut rows, reply) => {
                for row in &mut rows {
                    let calls = &self.realtime.calls;
                    fill_row(
                        row,
                        &self.realms,
                        &self.loads,
                        &mut self.tenants,
                        calls,
                        &self.env,
                    );
                }
                reply(rows);
            }
            Posted::Blob(request_id, output) => self.run(fx, |objects: &mut Objects, cx| {
                objects.job_done(request_id, output, cx)
            }),
            // After a restore, the marker makes this many collector passes keep the objects that have no record.
            Posted::SetRestoreMarker(passes, reply) => {
                self.run(fx, |_, cx| commit_restore_marker(passes, reply, cx))
            }
            Posted::Reconfigure(config) => {
                self.env.config = Arc::new(self.env.config.with_limits_of(&config))
            }
            Posted::Founders(note) => self.on_founders_note(note, fx),
            Posted::Refused(realm, limit) => {
                // `reached` is given no workspace, so it only logs the refusal and counts it in this node's metrics.
                // Another node may serve the workspace, so the count for its usage totals goes through `Posted::Used`,
                // which reaches whichever node that is.
                self.env.reached(None, limit);
                if let Some(realm) = realm {
                    let mut used = Totals::default();
                    used.refusals.count(limit);
                    self.on_engine_message(Posted::Used(realm, used), fx);
                }
            }
            Posted::SaveTotals(reply) => {
                self.run(fx, |tenants: &mut Tenants, cx| tenants.save_totals_for(reply, cx))
            }
            Posted::Used(realm, used) => self.run(fx, |tenants: &mut Tenants, cx| {
                tenants.send_to_owner(realm, used, cx)
            }),
        }
    }
}

impl From<collector::Note> for EngineMessage {
    fn from(note: collector::Note) -> Self {
        Posted::Collector(note).into()
    }
}
