//! Counts the envelopes older than `WEALD_RELAY_RETENTION_DAYS`, for a warning to the operator. Deletes nothing
//! (docs/protocol/retention.md). It sums the [tallies](super::tally) of one workspace at a time, and starts each workspace
//! in a new turn.

use super::tally::{Search, Tally};
use super::{Collector, collect_later, realms_of_shard};
use crate::core::{Answer, Request};
use crate::weald::context::Context;
use crate::weald::limits::DAY_MS;
use crate::weald::realm::collected::Overdue;
use drover_media::time::WallTime;
use drover_storage::control::Names;
use drover_storage::stream::{Kind, Stream};
use drover_storage::{RealmId, StoreError};
use drover_wire::id::GroupId;

/// The state of this shard's count of overdue envelopes, which are those older than the retention window.
pub(super) struct Count {
    /// The workspaces that are still to be counted.
    realms: Vec<RealmId>,
    sum: Overdue,
}

/// The count in one workspace.
struct RealmCount {
    realm: RealmId,
    /// The groups that are still to be counted.
    groups: Vec<GroupId>,
    wall: WallTime,
    cutoff: WallTime,
    sum: Overdue,
}

impl RealmCount {
    fn add(&mut self, tally: &Tally) {
        if let Some(oldest_at) = tally.oldest_at {
            let days = self.wall.ms_since(oldest_at) / DAY_MS;
            self.sum.oldest_days = self.sum.oldest_days.max(days);
            self.sum.envelopes += tally.envelopes;
            self.sum.workspaces = 1;
        }
    }
}

impl Collector {
    /// Counts the overdue envelopes of the next workspace. This is the last task in the shard's part of a pass, which
    /// ends when no workspace is left.
    pub(super) fn count_overdue(&mut self, cx: &mut Context<'_, Self>) {
        let (Some(days), Some(shard_pass)) = (cx.config.retention_days, &mut self.shard_pass) else {
            self.end_shard_pass(cx);
            return;
        };

        // In a cluster that part covers the one workspace that the leader of the pass has ordered to be swept.
        let ordered = self.orders.current();
        let all = shard_pass.overdue.get_or_insert_with(|| Count {
            realms: ordered.map_or_else(|| realms_of_shard(cx), |realm| vec![realm.clone()]),
            sum: Overdue::default(),
        });
        let Some(realm) = all.realms.pop() else {
            shard_pass.sum.retention_overdue = all.sum;
            self.end_shard_pass(cx);
            return;
        };

        let mut count = RealmCount {
            realm: realm.clone(),
            groups: Vec::new(),
            wall: cx.now.wall,
            cutoff: cx.now.wall.saturating_sub(days.saturating_mul(DAY_MS)),
            sum: Overdue::default(),
        };
        if ordered.is_none() {
            count.groups = cx.directory.groups_of(&realm);
            self.count_groups(count, cx);
            return;
        }

        // The directory is only a cache in a cluster, so the store lists the groups.
        cx.ask(
            Request::Names(Names::GroupsOf(realm)),
            move |collector, answer, cx| {
                let Answer::Names(Ok(entries)) = answer else {
                    collector.step_failed();
                    collector.end_shard_pass(cx);
                    return;
                };
                let groups = entries
                    .iter()
                    .filter_map(|entry| GroupId::from_slice(&entry.key.name));
                count.groups = groups.collect();
                collector.count_groups(count, cx);
            },
        );
    }

    /// Adds up the workspace's tallies, until one has to be brought up to date first.
    fn count_groups(&mut self, mut count: RealmCount, cx: &mut Context<'_, Self>) {
        let generation = self.orders.generation;
        while let Some(group) = count.groups.pop() {
            let tally = self.tallies.resume(&count.realm, group, count.cutoff, generation);
            if tally.is_current() {
                count.add(&tally);
                continue;
            }

            let stream = Stream {
                kind: Kind::ENVELOPES,
                key: group.0,
            };
            let search = Search::new(stream, tally, count.wall);
            // In a cluster, this node first takes the stream over under its own generation. Before that, the stream's
            // last records may be writes of a former owner, and those will never be acknowledged.
            let request = match generation {
                Some(generation) => Request::Take(count.realm.clone(), stream, generation),
                None => search.next_read(),
            };
            self.continue_search(count, search, request, cx);
            return;
        }

        if let Some(all) = self.shard_pass.as_mut().and_then(|it| it.overdue.as_mut()) {
            all.sum += count.sum;
        }
        collect_later(cx);
    }

    /// Sends a search's next request to the store. Gives up the count instead if this node shuts down, or no longer serves
    /// the workspace.
    fn continue_search(
        &mut self,
        mut count: RealmCount,
        mut search: Search,
        request: Request,
        cx: &mut Context<'_, Self>,
    ) {
        let has_moved = self.orders.current().is_some() && !self.is_order_served(cx);
        if has_moved || cx.draining {
            self.end_shard_pass(cx);
            return;
        }

        cx.read_for(
            count.realm.clone(),
            request,
            move |collector, answer, cx| match search.advance(answer) {
                Ok(Some(request)) => collector.continue_search(count, search, request, cx),
                Ok(None) => {
                    let group = GroupId(search.stream.key);
                    collector.tallies.keep(&count.realm, &group, search.tally);
                    count.add(&search.tally);
                    collector.count_groups(count, cx);
                }
                Err(error) => collector.count_failed(error, cx),
            },
        );
    }

    /// Ends the shard's part without a count, since a partial one would mislead.
    fn count_failed(&mut self, error: StoreError, cx: &mut Context<'_, Self>) {
        tracing::warn!(%error, "envelopes past the retention window could not be counted");
        self.step_failed();
        self.end_shard_pass(cx);
    }
}
