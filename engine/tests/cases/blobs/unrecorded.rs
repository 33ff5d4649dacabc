//! What the collector does with objects whose records a restore may have lost.

use super::*;
use drover_engine::weald::transfer::FIRST_SEQ;
use drover_storage::control::{ControlBatch, Write};
use drover_storage::{Generation, Partition, first_seq_of_copy, wait};
use drover_wire::id::GroupId;

/// What was restored.
#[derive(Clone, Copy, Debug)]
enum Restored {
    Store,
    Workspace,
}

impl Media {
    /// Restarts with the first sequence number that a restore at this moment would leave.
    fn restore(&mut self, restored: Restored) {
        let first_seq = first_seq_of_copy(1, UNIX_EPOCH + Duration::from_millis(self.w.now.wall.as_ms()));
        match restored {
            Restored::Store => self.w.restart_with(|config| config.first_seq = first_seq),
            Restored::Workspace => {
                let batch = ControlBatch {
                    writes: vec![Write {
                        key: FIRST_SEQ.to_vec(),
                        value: Some(Bytes::copy_from_slice(&first_seq.to_be_bytes())),
                    }],
                    ..ControlBatch::default()
                };
                let partition = Partition::main(self.ws.minted.realm.clone());
                let store = &self.w.store.inner;
                wait(|done| store.commit(partition, Generation::FIRST, batch, done)).unwrap();
            }
        }
        self.restart();
    }

    /// The earliest time, in seconds, that a sole authorizer may name, and a day more.
    fn in_eight_days_s(&self) -> u64 {
        (self.w.now.wall.as_ms() + 8 * DAY_MS) / 1000
    }

    /// Gives the group a policy that keeps media for 30 days.
    fn set_policy(&mut self, group: GroupId) {
        let signed = a_policy(group, 1, self.in_eight_days_s(), &[&self.ws.founder]);
        self.expect(policy(&signed), "Ack");
    }

    /// Allows the deletion of object `n` in eight days.
    fn destroy(&mut self, n: u64) {
        let not_before_s = self.in_eight_days_s();
        let signed = a_destruction(group(1), b"blob", hash(n), not_before_s, &[&self.ws.founder]);
        self.expect(destruction(&signed), "Ack");
    }

    /// How many objects a listing pass deletes after `ms` more milliseconds.
    #[track_caller]
    fn deleted_after(&mut self, ms: u64) -> u64 {
        let pass = self.later(ms).run_pass(Pass::Listing);
        assert_eq!(pass.steps_failed, 0);
        pass.blobs_deleted
    }
}

#[test]
fn an_object_without_a_record_is_kept_served_and_not_counted() {
    let mut m = Media::new();
    m.store(1, 100);
    m.claim(&[1]);
    m.plant(2, 10);

    assert_eq!(m.deleted_after(4000 * DAY_MS), 0);
    m.expect(get(2), "Download");
    m.uses(100, 0);

    let found = [Pass::Listing, Pass::Ordinary].map(|pass| m.run_pass(pass).unrecorded_bytes);
    assert_eq!(found, [Some(10), None]);
}

#[test]
fn a_policy_counts_from_the_time_of_the_file() {
    for has_records in [true, false] {
        let mut m = Media::new();
        let (recorded, older, newer, named) = (1, 2, 3, 4);
        if has_records {
            m.store(recorded, 100);
        }
        m.set_policy(group(1));
        m.plant(older, 1);
        m.plant(named, 1);
        m.later(DAY_MS).plant(newer, 1);
        m.claim(&[recorded, named]);

        assert_eq!(m.deleted_after(29 * DAY_MS - 1), 0);
        assert_eq!(m.later(1).run_pass(Pass::Ordinary).blobs_deleted, 0);
        assert_eq!((m.deleted_after(0), m.has(older)), (1, false));
        assert_eq!((m.deleted_after(DAY_MS), m.has(newer)), (1, false));
        assert!(m.has(named), "the latest manifest protects it");

        m.claim(&[recorded]);
        m.w.freeze(m.c, &mut m.chain);
        assert_eq!(m.deleted_after(DAY_MS), 0, "a freeze protects it");
    }
}

#[test]
fn a_destruction_reaches_a_group_without_any_record_of_an_object() {
    let mut m = Media::new();
    let (destroyed, named, other) = (1, 2, 3);
    for n in [destroyed, named, other] {
        m.plant(n, 1);
    }
    m.claim(&[named]);
    m.destroy(destroyed);
    m.destroy(named);

    assert_eq!(m.deleted_after(8 * DAY_MS - 1000), 0);
    assert_eq!((m.deleted_after(1000), m.has(destroyed)), (1, false));
    assert_eq!(m.deleted_after(400 * DAY_MS), 0);
}

#[test]
fn a_stated_age_applies_only_in_a_group_with_records() {
    let mut m = Media::deleting_strays();
    m.set_policy(group(1));
    m.plant(2, 1);
    assert_eq!(m.deleted_after(3 * DAY_MS), 0);

    m.store(1, 100);
    assert_eq!((m.deleted_after(0), m.has(2)), (1, false));
}

#[test]
fn each_group_is_listed_once_if_it_has_records_or_a_policy() {
    let mut m = Media::new();
    let groups = Vec::from_iter((100..112).map(group));
    m.ws = m.w.found("ws:many", &[], &groups);
    m.c = m.w.login(&m.ws.founder, &groups);
    // Of every four groups, one has a record, one a policy, one both, and one neither.
    for (n, group) in groups.into_iter().enumerate() {
        if n % 2 == 1 {
            let reserve = Request::Put {
                workspace: b"",
                group,
                hash: hash(1),
                ciphertext_bytes: 1,
            };
            m.expect(blob(&reserve), "Upload");
        }
        if n % 4 >= 2 {
            m.set_policy(group);
        }
    }

    let ordinary = m.run_pass(Pass::Ordinary);
    assert_eq!((ordinary.scopes, ordinary.storage_listings), (6, 0));
    let listing = m.run_pass(Pass::Listing);
    assert_eq!((listing.storage_listings, listing.steps_failed), (9, 0));
}

#[test]
fn a_reservation_from_before_a_restore_loses_only_its_record() {
    for restored in [Restored::Store, Restored::Workspace] {
        let mut m = Media::new();
        let (earlier, renewed, later) = (1, 10, 100);
        m.store(earlier, earlier);
        m.store(renewed, renewed);
        m.later(1).restore(restored);
        m.expect(put(renewed, renewed), "Exists");
        m.store(later, later);

        assert_eq!(m.deleted_after(DAY_MS - 2), 0);
        m.uses(0, earlier + renewed + later);
        let pass = m.later(2).run_pass(Pass::Ordinary);
        assert_eq!((pass.blobs_deleted, pass.bytes_released), (2, renewed + later));

        m.restart();
        m.uses(0, 0);
        assert_eq!(m.deleted_after(400 * DAY_MS), 0, "{restored:?}");
        m.expect(get(earlier), "Download");
    }
}

#[test]
fn the_latest_restore_counts_whichever_kind_it_was() {
    for [first, second] in [
        [Restored::Store, Restored::Workspace],
        [Restored::Workspace, Restored::Store],
    ] {
        let mut m = Media::new();
        m.restore(first);
        m.later(MINUTE_MS).store(1, 1);
        m.later(MINUTE_MS).restore(second);

        assert_eq!(m.deleted_after(DAY_MS), 0, "{second:?}");
        m.uses(0, 0);
    }
}

#[test]
fn a_failed_commit_keeps_a_restored_reservation_and_its_object() {
    for fault in [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept] {
        let mut m = Media::new();
        m.store(1, 10);
        m.later(2 * DAY_MS).restore(Restored::Store);
        m.w.store.fail_next(Kind::Commit, fault);
        assert_eq!(m.run_pass(Pass::Ordinary).steps_failed, 1);

        assert_eq!((m.deleted_after(0), m.has(1)), (0, true));
        m.c = m.login();
        m.uses(0, 0);
    }
}
