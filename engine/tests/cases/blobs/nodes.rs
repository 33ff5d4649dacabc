//! Media objects, the collector and the operator's requests on several nodes.

use super::*;
use drover_engine::weald::blob::restore_marker_realm;
use drover_engine::weald::bootstrap::Handoff;
use drover_engine::weald::directory::Directory;
use drover_engine::weald::handoffs::Handoffs;
use drover_engine::weald::tenant::Request;
use drover_storage::RealmId;
use drover_storage::cluster::Slot;
use std::sync::mpsc::TryRecvError;

const INTERVAL_MS: u64 = 900_000;

fn world() -> World {
    World::cluster(
        3,
        config(|c| (c.janitor_interval_ms, c.retention_days) = (INTERVAL_MS, Some(1))),
    )
}

impl Media {
    /// Node 0 owns everything, and object 1 is due for deletion.
    fn with_due_object() -> Self {
        let mut m = Self::on(world());
        m.store(1, 10);
        m.later(2 * DAY_MS);
        m
    }

    /// Moves the workspace, and the test's client, to the node. Returns the former node's jobs.
    fn move_to(&mut self, node: usize) -> Receiver<(Job, Completion)> {
        let jobs = attach(self.w.on_node(node));
        self.w.assign(&self.ws.minted.realm, node);
        self.c = self.login();
        std::mem::replace(&mut self.jobs, jobs)
    }

    /// Begins a pass, and runs its jobs up to the first deletion.
    fn hold_deletion(&mut self) -> (Receiver<Collected>, (Job, Completion)) {
        let pass = self.w.begin_pass(Pass::Ordinary);
        loop {
            match self.jobs.try_recv().unwrap() {
                held @ (Job::Delete(_), _) => return (pass, held),
                other => self.finish(other),
            }
        }
    }

    fn marks(&self) -> usize {
        let records = self.w.records(&self.ws.minted.realm);
        records
            .iter()
            .filter(|(key, _)| key.starts_with(b"deleting/"))
            .count()
    }
}

/// Workspaces with two envelopes each, which are overdue. The nodes own them in turn, and none is loaded.
fn spread(w: &mut World, count: u64) -> Vec<RealmId> {
    let realms = Vec::from_iter((0..count).map(|n| {
        let ws = w.found_by(
            &format!("ws:{n}"),
            &Device::new(1000 + n),
            &Device::new(2),
            &[],
            &[group(n)],
        );
        let c = w.login(&ws.founder, &[group(n)]);
        w.fill(c, group(n), 2);
        ws.minted.realm
    }));
    for (n, realm) in realms.iter().enumerate() {
        w.assign(realm, n % 3);
    }
    w.now.wall += 2 * DAY_MS;
    realms
}

#[test]
fn a_late_deletion_never_removes_a_claimed_object() {
    let mut m = Media::with_due_object();
    let (_pass, (late, _)) = m.hold_deletion();
    assert_eq!((m.marks(), m.has(1)), (1, true));
    m.w.kill(0);
    m.move_to(1);

    // The first use of the name finishes the deletion, and starts the ten minutes.
    m.refuses(m.manifest(&[1]), Backpressure);
    assert!(!m.has(1));
    m.uses(0, 0);
    m.store(2, 20);
    m.claim(&[2]);
    m.later(10 * MINUTE_MS - 1).move_to(2);
    m.refuses(put(1, 10), Backpressure);
    m.refuses(m.manifest(&[1, 2]), Backpressure);
    m.objects.run(late);

    m.later(1).store(1, 10);
    m.claim(&[1, 2]);
    assert_eq!(m.run_pass(Pass::Ordinary).blobs_deleted, 0);
    assert_eq!((m.marks(), m.has(1)), (0, true));
    m.uses(30, 0);
}

#[test]
fn an_undisturbed_deletion_frees_its_name_at_once() {
    let mut m = Media::with_due_object();
    let collected = m.run_pass(Pass::Ordinary);
    assert_eq!((collected.blobs_deleted, collected.bytes_released), (1, 10));
    assert_eq!((m.marks(), m.has(1)), (0, false));
    m.store(1, 10);
}

#[test]
fn nothing_is_deleted_unless_its_mark_is_known_to_be_committed() {
    for fault in [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept] {
        let mut m = Media::with_due_object();
        m.w.store.fail_next(Kind::Commit, fault);
        assert_eq!(m.run_pass(Pass::Ordinary).steps_failed, 1);
        assert!(m.has(1));
        assert_eq!(m.run_pass(Pass::Ordinary).bytes_released, 10);
    }
}

#[test]
fn the_embedded_store_gets_no_marks() {
    let mut m = Media::new();
    m.store(1, 10);
    let _held = m.later(2 * DAY_MS).hold_deletion();
    assert_eq!(m.marks(), 0);
}

#[test]
fn a_pass_follows_a_workspace_that_moves_in_mid_deletion() {
    let mut m = Media::with_due_object();
    let (pass, held) = m.hold_deletion();
    let _former = m.move_to(1);
    m.w.assign_slots([Slot::FIRST], 2);
    m.w.on_node(0);
    m.finish(held);
    m.w.on_node(1);
    m.run();
    let collected = pass.try_recv().unwrap();
    assert_eq!((collected.bytes_released, collected.steps_failed), (10, 0));
    m.refuses(put(1, 10), Backpressure);
}

#[test]
fn a_task_does_not_continue_under_a_later_generation() {
    let mut m = Media::with_due_object();
    let (_pass, held) = m.hold_deletion();
    // Another node has owned the workspace in between, and may have a deletion of its own in flight.
    m.w.assign(&m.ws.minted.realm, 1);
    m.w.assign(&m.ws.minted.realm, 0);
    m.c = m.login();
    m.finish(held);
    m.run();
    m.refuses(put(1, 10), Backpressure);
}

#[test]
fn a_sweep_may_outlast_a_call() {
    let mut m = Media::with_due_object();
    m.move_to(1);
    let pass = m.w.on_node(0).begin_pass(Pass::Ordinary);
    let calls = m.w.crossed().requests.len();
    m.w.advance(35_000);
    assert_eq!(m.w.crossed().requests.len(), calls + 3);
    m.w.on_node(1);
    m.run();
    assert_eq!(pass.try_recv().unwrap().bytes_released, 10);
}

#[test]
fn a_pass_lists_once_and_covers_every_node() {
    let mut w = world();
    spread(&mut w, 20);
    for leader in 0..3 {
        let listings = w.store.calls(Kind::Workspaces);
        let collected = w.on_node(leader).begin_pass(Pass::Listing).try_recv().unwrap();
        let overdue = collected.retention_overdue;
        assert_eq!(
            (overdue.workspaces, overdue.envelopes, collected.steps_failed),
            (20, 40, 0)
        );
        assert_eq!(w.store.calls(Kind::Workspaces), listings + 1);
    }
}

#[test]
fn only_the_owner_of_the_first_slot_starts_passes_and_nothing_is_read_between_them() {
    let mut w = world();
    spread(&mut w, 3);
    w.assign_slots([Slot::FIRST], 2);
    let requests = |w: &World| [Kind::Workspaces, Kind::Load].map(|kind| w.store.calls(kind));
    let [listings, loads] = requests(&w);
    w.advance(INTERVAL_MS - 1);
    assert_eq!(requests(&w), [listings, loads]);
    w.advance(INTERVAL_MS / 5);
    assert_eq!(requests(&w), [listings + 1, loads + 3]);
}

#[test]
fn a_pass_waits_for_a_takeover_and_has_no_result_without_one() {
    let mut w = world();
    let realms = spread(&mut w, 3);
    w.kill(1);
    let pass = w.begin_pass(Pass::Ordinary);
    w.advance(20_000);
    assert_eq!(pass.try_recv(), Err(TryRecvError::Disconnected));

    let pass = w.begin_pass(Pass::Ordinary);
    w.advance(10_000);
    w.assign(&realms[1], 2);
    w.advance(10_000);
    assert_eq!(pass.try_recv().unwrap().retention_overdue.workspaces, 3);
}

#[test]
fn only_its_owner_writes_the_restore_marker() {
    let mut w = world();
    let _jobs = attach(&w);
    w.assign(&restore_marker_realm(), 1);
    for node in 0..3 {
        let (sender, receiver) = channel();
        let (shard, message) = EngineMessage::restore_marker(2, Box::new(move |()| sender.send(()).unwrap()));
        w.on_node(node).post(shard, message);
        w.pump();
        assert_eq!(receiver.try_recv().is_ok(), node == 1);
    }
    for is_suppressed in [true, true, false] {
        let collected = w.on_node(0).begin_pass(Pass::Listing).try_recv().unwrap();
        assert_eq!(collected.storage_listing_suppressed, is_suppressed);
    }
}

#[test]
fn a_quota_is_set_by_the_owner_even_if_it_has_not_seen_the_workspace() {
    let mut m = Media::with_due_object();
    for (realm, reserved_bytes) in [(m.ws.minted.realm.clone(), 10), (RealmId("ws:later".into()), 0)] {
        m.w.assign(&realm, 1);
        for node in 0..3 {
            let (sender, receiver) = channel();
            let reply = Box::new(move |usage| sender.send(usage).unwrap());
            let (shard, message) =
                Request::SetQuota(Some(5), reply).into_message(realm.clone(), m.w.config.shards);
            m.w.on_node(node).post(shard, message);
            m.w.pump();
            let reserved = receiver
                .try_recv()
                .unwrap()
                .ok()
                .map(|usage| usage.reserved_bytes);
            assert_eq!(reserved, (node == 1).then_some(reserved_bytes));
        }
    }
}

#[test]
fn an_unused_workspace_is_read_for_one_report_and_not_kept() {
    let mut w = world();
    let ws = w.found("ws:one", &[], &[group(1)]);
    let mut reported_bytes = 0;
    for round in 0..2 {
        let c = w.login(&ws.founder, &[group(1)]);
        w.stored(c, group(1), &distinct(round));
        w.assign(&ws.minted.realm, 1);
        let report = w.on_node(1).report(&ws.minted.realm).unwrap();
        assert!(report.log_bytes > reported_bytes && report.groups == 1);
        reported_bytes = report.log_bytes;
        let loads = w.store.calls(Kind::Load);
        assert_eq!(w.report(&ws.minted.realm), Some(report));
        assert_eq!(w.store.calls(Kind::Load), loads);
        assert!(w.metrics.iter().all(|shard| shard.log_bytes.get() == 0));
        w.assign(&ws.minted.realm, 2);
    }
}

#[test]
fn a_handoff_is_found_by_a_node_that_has_seen_nothing() {
    let mut w = world();
    let (handoffs, directory) = (Handoffs::default(), Directory::shared());
    let find = |w: &World, fingerprint| {
        let found = handoffs.find(&*w.store.inner, &directory, fingerprint).unwrap();
        found.map(|handoff| handoff.blob)
    };
    for (name, wanted) in [("first", None), ("second", Some("second"))] {
        assert_eq!(find(&w, wanted), None);
        let handoff = Handoff {
            blob: name.into(),
            sealed_code: String::new(),
            fingerprint: name.into(),
            expires_ms: w.now.wall.as_ms() + DAY_MS,
            recipient: [0; 32],
        };
        let mint = wanted.map_or(Mint::First, |_| Mint::Later);
        w.mint_with(&format!("ws:{name}"), mint, Some(handoff)).unwrap();
        assert_eq!(find(&w, wanted).as_deref(), Some(name));
    }
    w.now.wall += 2 * DAY_MS;
    assert_eq!(
        w.begin_pass(Pass::Ordinary).try_recv().unwrap().handoffs_dropped,
        2
    );
    assert_eq!(find(&w, Some("second")), None);
}

#[test]
fn a_later_owner_applies_the_policy_to_an_object_without_a_record() {
    let mut m = Media::on(world());
    m.plant(1, 10);
    let not_before_s = (m.w.now.wall.as_ms() + 8 * DAY_MS) / 1000;
    m.expect(
        policy(&a_policy(group(1), 1, not_before_s, &[&m.ws.founder])),
        "Ack",
    );
    m.move_to(1);

    assert_eq!(m.later(29 * DAY_MS).run_pass(Pass::Listing).blobs_deleted, 0);
    assert_eq!(m.later(DAY_MS).run_pass(Pass::Listing).blobs_deleted, 1);
    assert_eq!((m.marks(), m.has(1)), (0, false));
}
