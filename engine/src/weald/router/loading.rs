//! Loads realms, serves the requests that waited for them, and drops a realm whose stored state is uncertain.
//!
//! A realm is loaded on first use: its main partition page by page, its byte count and, on a shared store, its groups. A
//! failed load fails the requests that waited, and the next request tries again. *Dropping* a realm removes it from
//! memory only, and closes its connections with `retry/failover`. It is not reloaded while one of its writes is still in
//! flight.

use super::remote;
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::ConnId;
use crate::core::{
    Answer, Cause, ConnPhase, Effects, EngineMessage, PendingRequests, PipelineId, RealmState, Request,
    invariant,
};
use crate::weald::context::origin::Origin;
use crate::weald::control::wake;
use crate::weald::ids::RealmIdx;
use crate::weald::limits::LOADS_MAX;
use crate::weald::objects::collector::{Collector, collect_later};
use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::loads::{PAGE_BYTES, Pages, RealmIo};
use crate::weald::realm::meter::Meter;
use crate::weald::realm::records::UNFINISHED;
use crate::weald::realm::tenant_policy::State;
use crate::weald::realm::{Admission, Realm, Verdict};
use crate::weald::refusal::Refusal;
use crate::weald::session::founders::loaded_for_survey;
use crate::weald::tenant::{Refused, Tenant, Tenants};
use crate::weald::{Pending, Posted, Waiter, Weald, control};
use drover_storage::cluster::Slot;
use drover_storage::control::Names;
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::PublicKey;
use drover_wire::weald::error::Code;
use std::collections::VecDeque;

/// One of the two halves of a realm's load, which are read from the store side by side. On a shared store, the realm's
/// groups are read as the first step of `Usage`.
pub(crate) enum LoadHalf {
    /// All records of the main partition.
    Records(Pages),
    /// The number of bytes in the realm's log.
    Usage(u64),
}

/// What a load has found of a workspace in the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Records,
    /// The records have the mark of an import that has not finished.
    UnfinishedImport,
    Nothing,
    /// The store could not be read.
    Unknown,
}

/// The store requests that load a realm. Their answers go to [`Weald::realm_read`].
impl PendingRequests<Pending> {
    /// Reads the next page of a realm's main partition into `pages`, and goes on until the last one.
    fn load_page(&mut self, realm_idx: RealmIdx, id: &RealmId, mut pages: Pages, fx: &mut dyn Effects) {
        let request = Request::Scan {
            partition: Partition::main(id.clone()),
            from: pages.from.clone(),
            bytes_max: PAGE_BYTES,
        };
        self.read(request, fx, move |weald, answer, fx| {
            let Answer::Load(page) = answer else {
                invariant::violated("an answer of another shape than its request");
                return;
            };

            let has_more = page.and_then(|page| pages.add(page));
            // A load is identified by the number of the realm's loads that ended before it.
            let current_load = weald.loads.io[realm_idx].loads;
            if pages.load != current_load {
                // The load that asked for this page has ended meanwhile.
                return;
            }

            let id = &weald.realms[realm_idx].id;
            match has_more {
                Ok(true) => weald.pending.load_page(realm_idx, id, pages, fx),
                Ok(false) => weald.realm_read(realm_idx, Ok(LoadHalf::Records(pages)), fx),
                Err(error) => weald.realm_read(realm_idx, Err(error), fx),
            }
        });
    }

    /// Reads a realm's groups from a cluster's store, and caches them in the directory. If the directory does not list
    /// the realm itself yet, that is looked up too. Finally it requests the size of the realm's log.
    fn load_groups(&mut self, realm_idx: RealmIdx, id: RealmId, load: u64, fx: &mut dyn Effects) {
        let request = Request::Names(Names::GroupsOf(id.clone()));
        self.read(request, fx, move |weald, answer, fx| {
            if !weald.names_read(realm_idx, load, answer, fx) {
                return;
            }
            if weald.env.directory.has_realm(&id) {
                weald.pending.load_usage(realm_idx, id, fx);
                return;
            }

            let request = Request::Lookup(vec![realm_key(&id)]);
            weald.pending.read(request, fx, move |weald, answer, fx| {
                if weald.names_read(realm_idx, load, answer, fx) {
                    weald.pending.load_usage(realm_idx, id, fx);
                }
            });
        });
    }

    fn load_usage(&mut self, realm_idx: RealmIdx, id: RealmId, fx: &mut dyn Effects) {
        self.request(Pending::Usage { realm: realm_idx }, Request::Usage(id), fx);
    }
}

impl Weald {
    /// The index of a realm of this shard; begins to load it if it is served here and isn't in memory.
    pub(crate) fn load_realm(&mut self, id: &RealmId, fx: &mut dyn Effects) -> RealmIdx {
        let realm_idx = self.add_realm(id);
        if matches!(self.realms[realm_idx].state, RealmState::Absent)
            && let Some(generation) = self.env.serving(id)
        {
            let io = &mut self.loads.io[realm_idx];
            io.is_visited = false;
            io.is_gone = false;
            self.tenants.set_unloaded(realm_idx, None);
            if self.env.placement.is_shared() {
                io.slot = Some(Slot::of(id));
                io.generation = Some(generation);
            }

            self.realms.begin_load(realm_idx);
            self.load(realm_idx, fx);
        }
        realm_idx
    }

    /// Starts loading a realm. The load must see every write, so it is deferred while one of the realm's writes is in
    /// flight. On a shared store it is also deferred while `LOADS_MAX` other loads run.
    pub(crate) fn load(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        let io = &mut self.loads.io[realm_idx];
        if io.requested || !matches!(self.realms[realm_idx].state, RealmState::Loading(_)) {
            return;
        }

        let is_shared = self.env.placement.is_shared();
        let last_ended_batch = self
            .log
            .ingest
            .done(PipelineId::of(realm_idx, &self.env.placement));
        let has_batch_in_flight = io.after_batch > last_ended_batch;
        // If this node had stopped serving the realm, any store request that is still unanswered from before then may
        // be one of the realm's writes.
        let may_have_old_writes = io.is_stopped && !self.loads.unsettled.is_empty();
        let is_at_load_limit = is_shared && self.loads.running >= LOADS_MAX;
        if io.is_committing || has_batch_in_flight || may_have_old_writes || is_at_load_limit {
            self.loads.deferred.push(realm_idx);
            return;
        }

        io.requested = true;
        io.is_stopped = false;
        self.loads.running += 1;

        // The number of ended loads identifies this one, so that late answers to an earlier load can be ignored.
        let load = io.loads;
        let id = &self.realms[realm_idx].id;
        let pages = Pages {
            load,
            ..Pages::default()
        };
        self.pending.load_page(realm_idx, id, pages, fx);
        if is_shared {
            // This reads the size of the log too, after the groups.
            self.pending.load_groups(realm_idx, id.clone(), load, fx);
        } else {
            self.pending.load_usage(realm_idx, id.clone(), fx);
        }
    }

    /// Caches in the directory the groups or the realm that a load has read from the store. Returns whether that load,
    /// whose number is `load`, goes on. It does not if this read has failed, or if the load had already ended.
    fn names_read(&mut self, realm_idx: RealmIdx, load: u64, answer: Answer, fx: &mut dyn Effects) -> bool {
        if load != self.loads.io[realm_idx].loads {
            return false;
        }

        match answer {
            Answer::Names(Ok(entries)) => {
                let stale = self
                    .env
                    .directory
                    .set_groups(&self.realms[realm_idx].id, &entries);
                self.log.groups.forget(&stale);
            }
            Answer::Lookup(Ok(entries)) => self.env.directory.learn(entries.iter().flatten()),
            _ => self.realm_read(realm_idx, Err(StoreError::NotCommitted), fx),
        }
        load == self.loads.io[realm_idx].loads
    }

    /// Ends the load of a realm that this shard no longer serves, and fails the requests that wait for it.
    pub(crate) fn abandon_load(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        self.loads.end(realm_idx);
        for waiter in self.realms.end_load(realm_idx, None) {
            self.serve(realm_idx, waiter, false, fx);
        }
    }

    /// Tries again to start each load that [`Self::load`] has deferred.
    pub(crate) fn load_deferred(&mut self, fx: &mut dyn Effects) {
        for realm_idx in std::mem::take(&mut self.loads.deferred) {
            self.load(realm_idx, fx);
        }
    }

    /// Serves `waiter` now if the realm is in memory, else once it is. It fails at once if the realm is not served here.
    pub(crate) fn when_loaded(&mut self, id: &RealmId, waiter: Waiter, fx: &mut dyn Effects) {
        let realm_idx = self.load_realm(id, fx);
        if let Some(waiter) = self.realms.wait(realm_idx, waiter) {
            self.serve(realm_idx, waiter, self.realms.get(realm_idx).is_some(), fx);
        }
    }

    /// As [`Self::when_loaded`], but a realm that has to be loaded for this is unloaded again, unless it is used meanwhile.
    pub(crate) fn while_loaded(&mut self, id: &RealmId, waiter: Waiter, fx: &mut dyn Effects) {
        let realm_idx = self.add_realm(id);
        let is_absent = matches!(self.realms[realm_idx].state, RealmState::Absent);
        self.when_loaded(id, waiter, fx);
        if is_absent {
            self.loads.io[realm_idx].is_visited = true;
            self.when_loaded(id, Waiter::Unload, fx);
        }
    }

    /// Asks again for a realm to be unloaded if it is only *visited*, which means that [`Self::while_loaded`] loaded
    /// it. The first attempt to unload does nothing while work is still running in the realm. Call this when such work
    /// has ended.
    pub(crate) fn unload_if_visited(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        if self.loads.io[realm_idx].is_visited {
            self.serve(realm_idx, Waiter::Unload, true, fx);
        }
    }

    /// Takes one of the two results that a realm's load needs: its records, or the size of its log. The load ends once
    /// both have arrived, or one has failed.
    pub(crate) fn realm_read(
        &mut self,
        realm_idx: RealmIdx,
        half: Result<LoadHalf, StoreError>,
        fx: &mut dyn Effects,
    ) {
        let generation = self.loads.generation(realm_idx);
        let io = &mut self.loads.io[realm_idx];
        if !io.requested {
            // A load reads the records and the log's size side by side. It has already ended, because the other read
            // has failed.
            return;
        }

        match half {
            Ok(LoadHalf::Records(records)) => io.records = Some(records),
            Ok(LoadHalf::Usage(usage)) => io.usage = Some(usage),
            Err(error) => {
                self.finish_load(realm_idx, Err(error), Found::Unknown, fx);
                return;
            }
        }
        let (Some(records), Some(usage)) = (&mut io.records, io.usage) else {
            return;
        };

        // `others` is every record but those of media. If it is empty, `from_records` fails, but the workspace may have
        // been removed rather than damaged. `finish_load` decides which.
        let found = if records.others.is_empty() {
            Found::Nothing
        } else if records.others.iter().any(|(key, _)| key == UNFINISHED) {
            Found::UnfinishedImport
        } else {
            Found::Records
        };
        let mut loaded = Realm::from_records(self.realms[realm_idx].id.clone(), &records.others, usage);
        if let Ok(realm) = &mut loaded {
            realm.ledger = std::mem::take(&mut records.ledger);
            realm.index = realm_idx;
            realm.generation = generation;
        }
        self.finish_load(realm_idx, loaded, found, fx);
    }

    /// Ends a load, and serves or fails what waits for it. With [`Found::Nothing`], `loaded` is
    /// `StoreError::Damaged`.
    fn finish_load(
        &mut self,
        realm_idx: RealmIdx,
        loaded: Result<Realm, StoreError>,
        found: Found,
        fx: &mut dyn Effects,
    ) {
        self.loads.end(realm_idx);
        self.loads.io[realm_idx].is_damaged = matches!(loaded, Err(StoreError::Damaged));
        // A workspace without records has been removed. The exception is one that the embedded store's directory still
        // lists: that directory is never out of date, so such a workspace counts only as damaged.
        let is_gone = found == Found::Nothing
            && (self.env.placement.is_shared() || !self.env.directory.has_realm(&self.realms[realm_idx].id));
        self.loads.io[realm_idx].is_gone = is_gone;

        match &loaded {
            Ok(realm) => {
                self.env.metrics.log_bytes.add(realm.log_bytes);
                // The usage of a workspace that is being deleted is not saved. If the commit that began the deletion
                // had an unknown outcome, the shard learns of the deletion only from this load.
                self.tenants.meter(realm_idx).is_closed = realm.tenant_policy.state == State::Deleting;
                self.env
                    .directory
                    .set_frozen_groups(&realm.id, Some(realm.frozen()));
                // An invite may have been stored, and its token claimed, by a commit whose outcome was unknown. So the
                // directory in memory is told of every stored invite's token.
                for token in realm.invites.keys() {
                    self.env.directory.claimed_token(*token, &realm.id);
                }
            }
            Err(_) if is_gone => self.forget_removed(realm_idx),
            Err(_) if found == Found::UnfinishedImport => tracing::warn!(
                "a workspace is not served, because its import has not finished: \
                 find it with `drover workspace list`, and run that `drover import` again"
            ),
            Err(error) => tracing::warn!(%error, "a workspace could not be loaded"),
        }

        let is_there = loaded.is_ok();
        let waiters = self.realms.end_load(realm_idx, loaded.ok());
        if let Some(realm) = self.realms.get(realm_idx) {
            // The directory lists the devices with an unexpired seat on the bootstrap invite, so that any shard can
            // find the workspace that they are founding.
            realm.note_founders(&self.env.directory, self.env.now.wall);
        }

        for waiter in waiters {
            self.serve(realm_idx, waiter, is_there, fx);
        }

        // A load that was deferred because `LOADS_MAX` others were running can start now.
        self.load_deferred(fx);
    }

    /// Decides whether a realm admits a device. `is_there` says whether the realm is in memory and may be served.
    fn admission_verdict(&self, realm_idx: RealmIdx, device: &PublicKey, is_there: bool) -> Verdict {
        match self.realms.get(realm_idx) {
            Some(realm) if is_there => match realm.admits(device, self.env.now.wall) {
                (Admission::Refused, entry) => Verdict::Refused(realm.why_not_admitted(&entry)),
                (admission, entry) => Verdict::Decided(admission, entry),
            },
            // The workspace has been removed, and the asking node found it only in an outdated cache.
            _ if self.loads.io[realm_idx].is_gone && !self.env.is_lease_overdue() => {
                Verdict::Refused(Cause::WorkspaceDeleted)
            }
            _ => Verdict::StoreDown,
        }
    }

    /// Answers an admission query, which came from another node, from this shard or from another shard.
    fn send_verdict(&mut self, realm_idx: RealmIdx, origin: Origin, verdict: Verdict, fx: &mut dyn Effects) {
        let conn = origin.conn;
        let realm = self.realms[realm_idx].id.clone();
        match origin.caller() {
            Some(caller) => {
                if let Verdict::Refused(cause) = verdict {
                    fx.refused_elsewhere(&realm, ConnPhase::Login, cause);
                }
                fx.reply(caller, remote::encode_verdict(verdict))
            }
            None if origin.shard == self.env.shard => self.verdict(conn, realm, verdict, fx),
            None => fx.post(
                origin.shard,
                EngineMessage::from(Posted::Verdict { conn, realm, verdict }),
            ),
        }
    }

    /// Does the work that has waited for a realm, or fails it. `is_there` says whether the realm has been loaded.
    pub(crate) fn serve(
        &mut self,
        realm_idx: RealmIdx,
        waiter: Waiter,
        is_there: bool,
        fx: &mut dyn Effects,
    ) {
        // A node that has not renewed its lease in time (has *lapsed*) may have lost its realms to another node. It
        // serves nothing, not even from memory.
        let is_there = is_there && !self.env.is_lease_overdue();
        let down = if self.env.is_lease_overdue() {
            Refusal::LAPSED
        } else {
            Refusal::STORE_UNAVAILABLE
        };

        match waiter {
            Waiter::AdmissionQuery { origin, device } => {
                let verdict = self.admission_verdict(realm_idx, &device, is_there);
                self.send_verdict(realm_idx, origin, verdict, fx);
            }

            Waiter::Finish { conn } if is_there => self.finish_auth(conn, fx),
            Waiter::Finish { conn } if self.env.is_elsewhere(&self.realms[realm_idx].id) => {
                self.fail_over(conn, fx)
            }
            // The close reason only selects a counter, and there is none for a failure of the store or the lease.
            Waiter::Finish { conn } => self.fail(conn, down, CloseReason::Protocol, fx),

            Waiter::Remote { origin, request } if is_there => self.run_in(realm_idx, fx, |_, realm, cx| {
                control::serve_request(realm, origin, request, cx)
            }),

            Waiter::ForgetHandle(handle) if is_there => {
                self.enqueue(realm_idx, Box::new(wake::WakeOp::Forget(handle)), fx);
            }
            Waiter::ForgetHandle(_) => {} // the next push to this dead handle reports it again

            Waiter::Wake(category) if is_there => {
                if let Some(realm) = self.realms.get_mut(realm_idx) {
                    self.realtime.announce(realm, category, &self.env, fx);
                }
            }
            Waiter::Wake(category) if self.env.is_elsewhere(&self.realms[realm_idx].id) => {
                self.pending.call_wake(&self.realms[realm_idx].id, category, fx);
            }
            Waiter::Wake(_) => {} // without the realm's registrations, no push can be sent

            Waiter::Operator(request)
                if is_there && request.shows_tenant() && self.realms.needs_census(realm_idx) =>
            {
                // The reply shows the size of the workspace's control records, so they are measured first. The request
                // is served even if that fails.
                self.after_census(realm_idx, fx, move |weald, _, fx| {
                    weald.run_in(realm_idx, fx, |tenants: &mut Tenants, realm, cx| {
                        tenants.serve(realm, request, cx)
                    });
                    // If the realm was loaded only for this request, the census may have kept it from being unloaded.
                    weald.unload_if_visited(realm_idx, fx);
                })
            }
            Waiter::Operator(request) if is_there => {
                self.run_in(realm_idx, fx, |tenants: &mut Tenants, realm, cx| {
                    tenants.serve(realm, request, cx)
                })
            }
            Waiter::Operator(request) if self.loads.io[realm_idx].is_gone => request.refuse(Refused::Gone),
            Waiter::Operator(request) => request.refuse(Refused::Unavailable),

            // Usage is counted even while the lease is overdue. It is lost if the load has failed and no other node
            // serves the realm.
            Waiter::Used(totals) => {
                if let Some(realm) = self.realms.get(realm_idx) {
                    self.tenants.take_over_totals(realm, totals, self.env.now.mono);
                    self.run(fx, Tenants::save_totals_if_draining);
                } else if self.env.is_elsewhere(&self.realms[realm_idx].id) {
                    // The usage was sent here because this node owned the realm, but another node has taken over during
                    // the load. That happens when several nodes stop one after the other. The usage is passed on to the
                    // new owner.
                    let id = self.realms[realm_idx].id.clone();
                    self.run(fx, |tenants: &mut Tenants, cx| {
                        tenants.send_to_owner(id, totals, cx)
                    });
                }
            }

            // The node is searching for the workspace that a device is founding, and has loaded this one to learn its
            // founders.
            Waiter::Survey => loaded_for_survey(
                &self.realms[realm_idx].id,
                &self.loads.io[realm_idx],
                is_there,
                fx,
            ),

            // Later waiters may still need the realm. So it is not unloaded at once, but by a message that the shard
            // posts to itself.
            Waiter::Unload => fx.post(
                self.env.shard,
                Posted::Unload(self.realms[realm_idx].id.clone()).into(),
            ),

            Waiter::Sweep => {
                // The collector's pass goes on to the next realm if this one is gone or not active. `sweep_realm`
                // counts a failed load as a failed step.
                let is_skipped = self.loads.io[realm_idx].is_gone
                    || self
                        .realms
                        .state(realm_idx)
                        .is_some_and(|state| state != State::Active);
                self.run(fx, |collector: &mut Collector, cx| {
                    if is_skipped {
                        collect_later(cx)
                    } else {
                        collector.sweep_realm(is_there.then_some(realm_idx), cx)
                    }
                });
            }

            // In a cluster the load may have failed because of a failover. The client is told to retry, because
            // `load_failure_response` would answer a JOIN for an invite's record as if the invite were unknown.
            Waiter::Remote { origin, .. } if self.env.placement.is_shared() => {
                self.send_response(origin, Err(down), fx)
            }
            Waiter::Remote { origin, request } => {
                self.send_response(origin, control::load_failure_response(&request), fx)
            }
        }
    }

    /// Unloads a realm that was loaded only for a sweep or a report, unless it has been used since.
    pub(crate) fn unload_unused(&mut self, realm_idx: RealmIdx) {
        let is_checking_invite_code = self.pending.values().any(|pending| match pending {
            Pending::Code { realm, .. } => *realm == realm_idx,
            _ => false,
        });
        let is_measuring_records = self.censuses.contains_key(&realm_idx);

        let place = &mut self.realms[realm_idx];
        // An admitted device's rate limit counters stay in `devices` while the realm is loaded, so an empty table means
        // that no device has connected. A control operation is in `operations` while it is queued, and sets `busy`
        // while it waits for the store.
        if let RealmState::Ready(realm) = &place.state
            && realm.devices.is_empty()
            && self.operations[realm_idx].is_empty()
            && !realm.busy
            && !is_checking_invite_code
            && !is_measuring_records
        {
            // This summary answers the operator's later requests without a load, as long as the generation stays the
            // same.
            let tenant = Tenant::of(
                realm,
                self.env.directory.group_count(&realm.id),
                self.loads.generation(realm_idx),
            );
            self.tenants.set_unloaded(realm_idx, Some(tenant));
            self.env.metrics.log_bytes.sub(realm.log_bytes);
            place.state = RealmState::Absent;
        }
    }

    /// Unloads a realm whose stored state is uncertain and closes its connections. It is reloaded on next use.
    pub(crate) fn drop_realm(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        self.drop_realms(&[realm_idx], fx);
    }

    /// Does [`Self::drop_realm`] for each realm in `dropped`, in one pass over the sessions. `dropped`
    /// must be sorted in ascending order.
    pub(crate) fn drop_realms(&mut self, dropped: &[RealmIdx], fx: &mut dyn Effects) {
        for &realm_idx in dropped {
            self.collector.tallies.forget_realm(&self.realms[realm_idx].id);
        }

        let is_loaded = |realm_idx: &RealmIdx| self.realms.get(*realm_idx).is_some();
        let dropped: Vec<RealmIdx> = dropped.iter().copied().filter(is_loaded).collect();
        if dropped.is_empty() {
            return;
        }

        let is_dropped = |realm_idx: RealmIdx| dropped.binary_search(&realm_idx).is_ok();
        let conns: Vec<(ConnId, PipelineId<RealmIdx>)> = self
            .sessions
            .table
            .iter()
            .filter(|(_, session)| session.realm.is_some_and(is_dropped))
            .map(|(conn, session)| (conn, session.pipeline))
            .collect();

        // Records in flight are still acknowledged if they commit. The realms' records in open batches are discarded.
        let last_submitted = |weald: &Self, pipeline| weald.log.ingest.open_number(pipeline) - 1;
        // In a cluster the close frame has status 1012 (restart), as at any other failover. Otherwise it has no status.
        let how = if self.env.placement.is_shared() {
            CloseHow::Restart
        } else {
            CloseHow::Flush
        };
        for (conn, pipeline) in conns {
            self.fail_waiting(conn, last_submitted(self, pipeline), fx);
            self.detach(conn);
            self.refuse(conn, Refusal::plain(Code::Failover, Cause::TenantReloaded), fx);
            self.sessions
                .close_when_flushed(conn, how, CloseReason::Shutdown, Cause::TenantReloaded, fx);
        }

        // A session that has ended no longer names its realm, so the loop above has missed it. Its connection may still
        // wait for replies, and gets a refusal for each of its records in the open batch too.
        for &realm_idx in &dropped {
            let pipeline = PipelineId::of(realm_idx, &self.env.placement);
            for conn in self.log.ingest.writers(pipeline, realm_idx) {
                self.fail_waiting(conn, last_submitted(self, pipeline), fx);
            }
        }

        // Abandon the realms' DROP requests, which delete old envelopes.
        self.log
            .drops
            .forget(|group| is_dropped(self.log.groups[group].realm));
        for &realm_idx in &dropped {
            // The next load must wait for the realm's writes in flight: for a log batch through `after_batch`, and for
            // a control operation through `is_committing`.
            let pipeline = PipelineId::of(realm_idx, &self.env.placement);
            let has_batch_in_flight = self.log.ingest.forget(pipeline, realm_idx, &self.log.groups);
            if has_batch_in_flight {
                self.loads.io[realm_idx].after_batch = last_submitted(self, pipeline);
            }
            if let Some(realm) = self.realms.unload(realm_idx) {
                self.loads.io[realm_idx].is_committing = realm.busy;
                self.env.metrics.log_bytes.sub(realm.log_bytes);
                // `None` marks the list as unknown until the next load. It unfreezes nothing.
                self.env.directory.set_frozen_groups(&realm.id, None);
                for op in std::mem::take(&mut self.operations[realm_idx]) {
                    self.operation_failed(realm_idx, op.requester(), fx);
                }
            }
        }
        self.log.groups.reset_realms(&dropped, self.env.now.mono);
    }

    /// Forgets all that this node knows of a workspace that no longer exists.
    pub(crate) fn forget_removed(&mut self, realm_idx: RealmIdx) {
        *self.tenants.meter(realm_idx) = Meter::default();
        self.collector.tallies.forget_realm(&self.realms[realm_idx].id);
        self.log
            .groups
            .forget(&self.env.directory.removed(&self.realms[realm_idx].id));
    }

    /// Returns the realm's index on this shard. A new realm first gets a row in every table that has one for each
    /// realm. This does not load the realm.
    pub(crate) fn add_realm(&mut self, id: &RealmId) -> RealmIdx {
        if let Some(realm_idx) = self.realms.find(id) {
            return realm_idx;
        }

        self.loads.io.push(RealmIo::default());
        self.operations.push(VecDeque::new());
        self.log.store_queue.realm_ids.push(id.clone());
        self.tenants.add(id.clone());
        self.realms.add(id)
    }
}
