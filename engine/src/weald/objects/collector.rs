//! The collector deletes expired records and media, never envelopes (docs/protocol/retention.md). Shard 0 schedules
//! passes and sums the results. Each shard sweeps one realm at a time, starting each in a new turn, which bounds both
//! pauses and memory.
//!
//! A *pass* sweeps every workspace once, on a timer or at the operator's request, and a node leads only one at a time. A
//! *listing* pass (daily by default, or on request) also reads the large partitions in full and lists the object
//! store, to find leftovers. A realm that was loaded only for its sweep is unloaded again, unless it was used meanwhile.
//! A read-only relay deletes nothing, and a workspace that is not active is not swept.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`leader`] | in a cluster, sends the workspaces of a pass to their owners |
//! | [`listings`] | chooses the scheduled passes that are listing passes |
//! | [`orders`] | in a cluster, sweeps the workspaces that a leader names |
//! | [`realm`] | runs the steps of one realm's sweep |
//! | [`steps`] | computes the writes of each step |
//! | [`overdue`] | counts envelopes older than the retention window |
//! | [`tally`] | keeps that count for each group, from one pass to the next |

pub(crate) mod leader;
mod listings;
pub(crate) mod orders;
mod overdue;
pub(crate) mod realm;
mod steps;
pub(crate) mod tally;

pub use crate::weald::realm::collected::{Collected, Overdue};

use crate::core::shard_of;
use crate::weald::context::env::Env;
use crate::weald::context::{Context, Part, Reply};
use crate::weald::control::keys::TakenPackages;
use crate::weald::ids::RealmIdx;
use crate::weald::realm::object_store::Blobs;
use crate::weald::realm::sweep::Depth;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::{Owner, Slot};
use orders::{Asker, Progress};
use std::sync::Arc;

/// A shard's collector: the schedule of passes, and the shard's part of the pass in progress.
#[derive(Default)]
pub(crate) struct Collector {
    /// Monotonic time of the next pass. Set only on shard 0, from its first turn.
    next_due: Option<MonoTime>,
    /// How many scheduled passes have come due since the start, including those that were skipped. It varies the
    /// jitter.
    passes: u64,
    /// The running pass; shard 0 only.
    pass: Option<Pass>,
    /// Requests that arrived during a pass, each with whether it asks for a listing pass. They share the next pass.
    queued: Vec<(bool, Reply<Collected>)>,
    shard_pass: Option<ShardPass>,
    orders: orders::Orders,
    pub(crate) tallies: tally::Tallies,
}

/// A pass over all shards, or over all nodes.
struct Pass {
    /// The number of shards that have not reported their results yet.
    left: usize,
    /// The workspaces still to be swept. In a cluster, this takes the place of `left`.
    roster: Option<leader::Roster>,
    sum: Collected,
    replies: Vec<Reply<Collected>>,
}

/// The work that one shard does for a collector pass. On a single node it covers all realms of the shard. In a cluster
/// it covers one workspace, which the leader of the pass has ordered the shard to sweep.
struct ShardPass {
    depth: Depth,
    /// Realms still to be swept.
    realms: Vec<RealmId>,
    /// The realm being swept.
    current: Option<RealmId>,
    /// The realm being swept, if it was loaded only for the sweep.
    unload_when_done: Option<RealmId>,
    /// The progress in counting envelopes older than the retention window. `None` until all realms are swept.
    overdue: Option<overdue::Count>,
    sum: Collected,
}

impl Collector {
    pub(crate) fn lists_objects(&self) -> bool {
        self.shard_pass.as_ref().is_some_and(|it| it.depth.lists_objects)
    }

    /// Monotonic time at which [`Collector::collect_if_due`] has work.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        let round_at = self
            .pass
            .as_ref()
            .and_then(|pass| pass.roster.as_ref()?.resume_at);
        [self.next_due, round_at, self.orders.next_due()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Marks `realm` to be unloaded when its sweep ends. Returns `false` if the collector is not sweeping it.
    pub(crate) fn unload_after_sweep(&mut self, realm: &RealmId) -> bool {
        let Some(shard_pass) = &mut self.shard_pass else {
            return false;
        };

        let is_being_swept =
            self.orders.current() == Some(realm) || shard_pass.current.as_ref() == Some(realm);
        if is_being_swept {
            shard_pass.unload_when_done = Some(realm.clone());
        }
        is_being_swept
    }

    pub(crate) fn tally(&mut self, found: &Collected) {
        if let Some(shard_pass) = &mut self.shard_pass {
            shard_pass.sum += *found;
        }
    }

    fn step_failed(&mut self) {
        self.tally(&Collected {
            steps_failed: 1,
            ..Collected::default()
        });
    }
}

impl Collector {
    pub(crate) fn on_note(&mut self, note: Note, cx: &mut Context<'_, Self>) {
        match note {
            Note::Request { listing, reply } => self.collect_now(listing, reply, cx),
            Note::Begin(depth) => self.begin_shard_pass(depth, cx),
            Note::Continue => self.continue_shard_pass(cx),
            Note::Done(sum) => self.shard_done(&sum, cx),
            Note::Order(realm, depth) => self.take_order(realm, depth, Asker::ThisNode, cx),
            Note::Answer(realm, progress) => self.order_answered(realm, &progress, cx),
        }
    }

    /// Schedules the first pass, one interval after the first turn.
    pub(crate) fn begin_schedule(&mut self, env: &Env) {
        if env.shard == 0 && self.next_due.is_none() {
            self.schedule_pass(env);
        }
    }

    /// Schedules the next pass after the interval plus up to 10% jitter.
    fn schedule_pass(&mut self, env: &Env) {
        let interval_ms = env.config.janitor_interval_ms;
        let draw = (env.secret ^ self.passes).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        let jitter_ms = draw % (interval_ms / 10).max(1);
        let wait_ms = interval_ms.saturating_add(jitter_ms);
        self.next_due = Some(env.now.mono.saturating_add(wait_ms));
    }

    /// Starts the scheduled pass if it is due, or skips it if another pass is still running or another node leads.
    pub(crate) fn collect_if_due(&mut self, cx: &mut Context<'_, Self>) {
        self.orders.answer_due_calls(cx.now.mono, cx);
        self.continue_roster(cx);
        if self.next_due.is_none_or(|at| cx.now.mono < at) {
            return;
        }

        self.passes += 1;
        self.schedule_pass(cx);
        let leads = matches!(cx.placement.owner_of(|| Slot::FIRST), Owner::Here(_));
        if self.pass.is_none() && leads && self.open_pass(Vec::new(), cx) {
            self.choose_listing(cx);
        }
    }

    /// Starts a requested pass, as a listing pass if `listing` is set. If a pass is running, the request waits for a
    /// new one after it.
    fn collect_now(&mut self, listing: bool, reply: Reply<Collected>, cx: &mut Context<'_, Self>) {
        if self.pass.is_some() {
            self.queued.push((listing, reply));
        } else {
            self.begin_pass(listing, vec![reply], cx);
        }
    }

    /// Starts a pass, whose counts are sent to `replies` when it ends.
    fn begin_pass(&mut self, listing: bool, replies: Vec<Reply<Collected>>, cx: &mut Context<'_, Self>) {
        if self.open_pass(replies, cx) {
            self.run_pass(listing, cx);
        }
    }

    /// Notes that a pass is running, so that no other begins. Returns `false` if this node may not lead one now.
    fn open_pass(&mut self, replies: Vec<Reply<Collected>>, cx: &Context<'_, Self>) -> bool {
        if cx.draining || cx.is_lease_overdue() {
            return false; // dropping the replies tells the callers that no pass ran
        }

        self.pass = Some(Pass {
            left: cx.config.shards,
            roster: None, // in a cluster, `lead_pass` fills in the workspaces to sweep
            sum: Collected::default(),
            replies,
        });
        true
    }

    /// Begins the work of the pass that has been opened, as a listing pass if `listing` is set.
    fn run_pass(&mut self, listing: bool, cx: &mut Context<'_, Self>) {
        if !listing || cx.directory.blobs().is_none() {
            let depth = Depth {
                listing,
                lists_objects: false,
            };
            self.post_to_shards(depth, cx);
            return;
        }

        // After a restore, the object store may hold objects that the restored records do not know, and listing it
        // would get them deleted. The restore marker counts the listing passes that must still skip the object store.
        // It counts as set if it cannot be read, or if the node that owns it does not answer.
        Self::spend_restore_marker_at_owner(cx, |collector, was_set, cx| {
            if let Some(pass) = &mut collector.pass {
                pass.sum.storage_listing_suppressed = was_set;
                pass.sum.unrecorded_bytes = (!was_set).then_some(0);
            }
            let depth = Depth {
                listing: true,
                lists_objects: !was_set,
            };
            collector.post_to_shards(depth, cx);
        });
    }

    /// Hands out the work of a pass: to this node's shards, or in a cluster to the workspaces' owners.
    fn post_to_shards(&mut self, depth: Depth, cx: &mut Context<'_, Self>) {
        if cx.placement.is_shared() {
            self.lead_pass(depth, cx);
            return;
        }
        for shard in 0..cx.config.shards {
            cx.post(shard, Note::Begin(depth));
        }
    }

    /// Starts this shard's part of a collector pass, which is to sweep each of its realms.
    fn begin_shard_pass(&mut self, depth: Depth, cx: &mut Context<'_, Self>) {
        self.open_shard_pass(depth, realms_of_shard(cx), cx);
        self.continue_shard_pass(cx);
    }

    fn open_shard_pass(&mut self, depth: Depth, mut realms: Vec<RealmId>, env: &Env) {
        if env.config.read_only {
            realms.clear(); // a read-only relay sweeps nothing and only counts overdue envelopes
        }
        self.shard_pass = Some(ShardPass {
            depth,
            realms,
            current: None,
            unload_when_done: None,
            overdue: None,
            sum: Collected::default(),
        });
    }

    /// Sweeps the next realm of this shard's part of the pass. After the last one, counts the envelopes that are older
    /// than the retention window.
    fn continue_shard_pass(&mut self, cx: &mut Context<'_, Self>) {
        self.unload_temporary(cx);
        let draining = cx.draining;
        let Some(shard_pass) = &mut self.shard_pass else {
            return;
        };

        let next = shard_pass.realms.pop();
        shard_pass.current = if draining { None } else { next };
        match shard_pass.current.clone() {
            Some(realm) => cx.tell(Notice::Load(realm)),
            None if draining => self.end_shard_pass(cx),
            None => self.count_overdue(cx),
        }
    }

    /// Unloads a realm that was loaded only for the sweep, unless it has been used since.
    fn unload_temporary(&mut self, cx: &mut Context<'_, Self>) {
        let temporary = self.shard_pass.as_mut().and_then(|it| it.unload_when_done.take());
        if let Some(realm) = temporary {
            cx.tell(Notice::Unload(realm));
        }
    }

    fn end_shard_pass(&mut self, cx: &mut Context<'_, Self>) {
        self.unload_temporary(cx);
        match self.shard_pass.take() {
            Some(shard_pass) if self.orders.current().is_some() => self.end_order(shard_pass.sum, cx),
            Some(shard_pass) => cx.post(0, Note::Done(Box::new(shard_pass.sum))),
            None => {}
        }
    }

    /// Adds a shard's results to the pass, and ends the pass after the last shard.
    fn shard_done(&mut self, sum: &Collected, cx: &mut Context<'_, Self>) {
        let Some(pass) = &mut self.pass else {
            return;
        };
        pass.sum += *sum;
        pass.left -= 1;
        if pass.left == 0 {
            self.end_pass(cx);
        }
    }

    fn end_pass(&mut self, cx: &mut Context<'_, Self>) {
        let Some(Pass { sum, replies, .. }) = self.pass.take() else {
            return;
        };

        cx.metrics.collected(&sum, cx.now.wall);
        if let Some(blobs) = cx.directory.blobs() {
            cx.effect(move |_| (blobs.on_pass)(&sum));
        }
        log(&sum);
        for reply in replies {
            cx.reply(reply, sum);
        }

        let queued = std::mem::take(&mut self.queued);
        if !queued.is_empty() {
            let listing = queued.iter().any(|(listing, _)| *listing);
            self.begin_pass(listing, queued.into_iter().map(|(_, reply)| reply).collect(), cx);
        }
    }
}

/// A single node's workspaces on this shard. They are in descending order, because they are taken from the end.
fn realms_of_shard(env: &Env) -> Vec<RealmId> {
    let mut realms = env.directory.realms();
    realms.retain(|realm| shard_of(realm, env.config.shards) == env.shard);
    realms.reverse();
    realms
}

fn log(sum: &Collected) {
    tracing::info!(
        scopes = sum.scopes, // the groups whose media objects were examined
        blobs_deleted = sum.blobs_deleted,
        bytes_released = sum.bytes_released,
        multipart_aborted = sum.multipart_aborted,
        push_handles_dropped = sum.push_handles_dropped,
        recovery_wraps_dropped = sum.recovery_wraps_dropped,
        handoffs_dropped = sum.handoffs_dropped,
        key_packages_expired = sum.key_packages_expired,
        invite_seats_released = sum.invite_seats_released,
        invites_expired = sum.invites_expired,
        storage_listings = sum.storage_listings,
        storage_listing_suppressed = sum.storage_listing_suppressed,
        unrecorded_bytes = sum.unrecorded_bytes,
        steps_failed = sum.steps_failed,
        "collector pass"
    );
    let overdue = &sum.retention_overdue;
    if overdue.envelopes > 0 {
        tracing::warn!(
            envelopes = overdue.envelopes,
            workspaces = overdue.workspaces,
            oldest_days = overdue.oldest_days,
            "envelopes are older than WEALD_RELAY_RETENTION_DAYS; nothing is deleted for it"
        );
    }
}

/// A message between the collectors of a node's shards.
pub(crate) enum Note {
    /// To shard 0: start a pass now.
    Request { listing: bool, reply: Reply<Collected> },
    /// To each shard: run your part of a pass.
    Begin(Depth),
    /// From a shard to itself: continue this shard's part of the pass.
    Continue,
    /// To shard 0: a shard has finished its part, with these counts.
    Done(Box<Collected>),
    /// In a cluster, from the shard that leads the pass to the workspace's shard: sweep this workspace.
    Order(RealmId, Depth),
    /// From a workspace's shard to the shard that leads the pass: how the sweep requested by `Note::Order` has ended.
    Answer(RealmId, Box<Progress>),
}

/// Requests that the collector sends to the other components of its shard.
pub(crate) enum Notice {
    /// Load this realm, and then start its sweep.
    Load(RealmId),
    /// Unload this realm, unless it has been used since it was loaded.
    Unload(RealmId),
    /// Delete this realm's media objects that are due, as the next step of its sweep.
    SweepBlobs(RealmIdx, Arc<Blobs>),
}

impl Part for Collector {
    type Notice = Notice;
    type Reads = TakenPackages;
}

/// Continues the pass in a later turn, so that many realms in a row with nothing to sweep cannot make one turn long.
pub(crate) fn collect_later(cx: &mut Context<'_, Collector>) {
    cx.post(cx.shard, Note::Continue);
}
