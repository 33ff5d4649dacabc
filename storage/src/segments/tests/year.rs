//! A host's year. Tenants write, drop their history and are deleted, backups run for up to several days, other files
//! take more or less of the disk, and the power fails. A day ends when the background work has ended, so no clock is needed.

use super::erasure::is_on_disk;
use super::hosting::{Host, Tenant};
use super::sim::Random;
use super::world::seeds;
use crate::contract::{realm, sample, wait};
use crate::segments::backup::frozen::FrozenLog;
use crate::segments::{ManifestStore as _, PARTITION};
use drover_common::shares::must_leave;
use drover_test_features::runs::{run_length, usual_or_long};

/// The sizes are a thousandth of the real ones.
const SEGMENT_BYTES: u64 = 64 << 10;
const RESERVE_BYTES: u64 = 256 << 10;
const SHORT_BYTES: u64 = 1 << 20;
const RECORD_BYTES: usize = 4000;
const TENANTS: usize = 10;
/// The most records that a tenant writes on a day. They are one commit, so they all go into one segment.
const DAY_RECORDS_MAX: u64 = 40;

/// What a record takes beyond its bytes, in its segment and in the index.
const RECORD_OVERHEAD_BYTES: u64 = 150;
/// The least that a segment's header and its index take.
const SEGMENT_OVERHEAD_BYTES: u64 = 4400;
/// With this much free space, erasure has room for any segment. It needs twice a segment's records, beside the last
/// eighth of the reserve. At this scale, the headers and indexes of the dozens of segments that it creates count too.
const ERASURE_FREE_BYTES: u64 = 2 * DAY_RECORDS_MAX * (RECORD_BYTES as u64 + RECORD_OVERHEAD_BYTES)
    + RESERVE_BYTES / 8
    + 50 * SEGMENT_OVERHEAD_BYTES;

/// With this much free space, erasure has room beside any number of the year's backups.
const AMPLE_BYTES: u64 = 1 << 30;

/// The free space below which the relay refuses a tenant that stores `usage`.
fn needed_free_bytes(usage: u64) -> u64 {
    (RESERVE_BYTES + must_leave(usage)).min(SHORT_BYTES)
}

struct Backup {
    log: FrozenLog,
    tenants: Vec<Tenant>,
    first_day: usize,
    last_day: usize,
}

impl Backup {
    /// Whether the log has ended the backup, which makes all its reads fail.
    fn is_ended(&self) -> bool {
        self.log.index(self.tenants[0].stream, 0, 1).is_err()
    }
}

/// How often the year has met each situation.
#[derive(Debug, Default)]
struct Tally {
    refusals: u64,
    completed_backups: u64,
    ended_backups: u64,
    erased_tenants: u64,
    erasures_beside_backups: u64,
    crashes: u64,
}

impl Tally {
    fn has_met_the_essentials(&self) -> bool {
        self.completed_backups > 0
            && self.erased_tenants > 0
            && self.erasures_beside_backups > 0
            && self.crashes > 0
    }
}

struct Year {
    host: Host,
    random: Random,
    backups: Vec<Backup>,
    /// The names of the deleted tenants that no pass has erased yet.
    unerased: Vec<String>,
    /// The names that a pass has erased, with its day. Only the backups that ran then may still keep them on the disk.
    erased: Vec<(String, usize)>,
    tally: Tally,
}

impl Year {
    fn live_day(mut self, day: usize, what: &str) -> Self {
        if day.is_multiple_of(5) {
            let free_bytes = if self.random.below(4) == 0 {
                2 * AMPLE_BYTES
            } else {
                // The store has about 2 MiB, so the disk is between half and nine tenths full.
                RESERVE_BYTES + (100 << 10) + self.random.below(1700 << 10)
            };
            self.host.settle();
            self.host.leave_free(free_bytes);
        }
        if self.random.below(4) == 0 {
            self.backups.push(Backup {
                log: self.host.log.freeze(|| ()).0,
                tenants: self.host.tenants.clone(),
                first_day: day,
                last_day: day + self.random.below(3).pow(2) as usize,
            });
        }

        if self.random.below(8) == 0 {
            let tenant = self.random.below(TENANTS as u64) as usize;
            self.unerased.push(self.host.delete(tenant));
            self.host.found();
        }
        for tenant in 0..TENANTS {
            if self.random.below(4) > 0 {
                self.host.keep_days(tenant, 8 + tenant);
            }
            self.write(tenant, what);
        }

        self.host.settle();
        for backup in self.backups.extract_if(.., |backup| backup.last_day <= day) {
            let read = self.host.check_backup(&backup.log, &backup.tenants, what);
            assert_eq!(read, Ok(()), "{what}");
            self.tally.completed_backups += 1;
        }
        self.host.settle();

        if self.random.below(10) == 0 {
            return self.crash_during_erasure(what);
        }
        self.erase(day, what);
        self
    }

    /// Writes a tenant's day. A refusal may outlast the background work only if the live records really leave no room.
    fn write(&mut self, tenant: usize, what: &str) {
        // The first tenant is much larger than the others.
        let records = 1 + self.random.below(if tenant == 0 { DAY_RECORDS_MAX } else { 5 });
        let usage = self.host.usage(tenant);
        let attempt = |host: &mut Host| {
            if host.free_bytes() < needed_free_bytes(usage) {
                host.log.note_refusal(needed_free_bytes(usage));
                return false;
            }
            host.write_day(tenant, records).is_ok()
        };

        // The write can be refused at the tenant's share and then for its size, and each refusal can end backups.
        for _ in 0..3 + self.backups.len() {
            assert!(
                !self.backups.iter().any(Backup::is_ended),
                "{what}: a backup was ended without a refusal"
            );
            if attempt(&mut self.host) {
                return;
            }

            // As in a relay, a readiness probe asks the log for its problem, and the backups that the log has ended are
            // dropped.
            self.host.log.problem();
            self.host.log.reclaim();
            self.host.settle();
            self.drop_ended_backups();
        }

        // The writer may have preallocated its open segment and a spare one.
        let live_records: u64 = self.host.tenants.iter().map(Tenant::records).sum();
        let checkpoints: usize = self.host.tenants.iter().map(|it| it.checkpoints.len()).sum();
        let needed_bytes = live_records * (RECORD_BYTES as u64 + RECORD_OVERHEAD_BYTES)
            + self.host.sim.paths("seg").len() as u64 * SEGMENT_OVERHEAD_BYTES
            + checkpoints as u64 * RECORD_OVERHEAD_BYTES
            + 2 * SEGMENT_BYTES;
        let wasted_bytes = self.host.used_bytes().saturating_sub(needed_bytes);
        let free_bytes = self.host.free_bytes();
        let day_bytes = records * (RECORD_BYTES as u64 + RECORD_OVERHEAD_BYTES);
        assert!(
            free_bytes + wasted_bytes < needed_free_bytes(usage) + day_bytes,
            "{what}: a tenant of {usage} bytes is refused with {free_bytes} bytes free and {wasted_bytes} wasted, \
             beside {} backups",
            self.backups.len()
        );
        self.tally.refusals += 1;
    }

    fn drop_ended_backups(&mut self) {
        let ended = self.backups.extract_if(.., |backup| backup.is_ended()).count();
        self.tally.ended_backups += ended as u64;
        self.host.settle();
    }

    /// Runs the day's erasure, which may fail only for lack of room.
    fn erase(&mut self, day: usize, what: &str) {
        let free_bytes = self.host.free_bytes();
        if !self.backups.is_empty() && free_bytes < AMPLE_BYTES {
            // The pass may wait for a backup, whose end comes only on a later day.
            return;
        }
        if let Err(error) = self.host.erase() {
            assert!(
                free_bytes < ERASURE_FREE_BYTES,
                "{what}: erasure fails with {free_bytes} bytes free: {error}"
            );
            return;
        }
        self.tally.erasures_beside_backups += u64::from(!self.backups.is_empty());
        self.erased
            .extend(self.unerased.drain(..).map(|name| (name, day)));

        let manifest = wait(|done| self.host.sim.load(realm(PARTITION), done)).expect("loads");
        let is_kept = |erased_on: usize| self.backups.iter().any(|backup| backup.first_day <= erased_on);
        for (name, _) in self.erased.extract_if(.., |(_, erased_on)| !is_kept(*erased_on)) {
            let is_listed = manifest.iter().any(|(key, _)| key.ends_with(name.as_bytes()));
            assert!(!is_listed, "{what}: the manifest names {name}");
            assert!(
                !is_on_disk(&self.host.sim, name.as_bytes()),
                "{what}: a segment names {name}"
            );
            self.tally.erased_tenants += 1;
        }
    }

    fn crash_during_erasure(mut self, what: &str) -> Self {
        self.backups.clear();
        self.host.sim.state().left = Some(self.random.below(100));
        let _ = self.host.erase();

        self.host = self.host.crashed(&mut self.random);
        self.host.settle();
        self.tally.crashes += 1;

        self.host.check(what);
        self
    }
}

#[test]
fn a_host_can_leave_its_store_alone_for_a_year() {
    for seed in seeds(run_length(4) as u64) {
        let mut year = Year {
            host: Host::new(SEGMENT_BYTES, RESERVE_BYTES, TENANTS, RECORD_BYTES),
            random: Random(seed),
            backups: Vec::new(),
            unerased: Vec::new(),
            erased: Vec::new(),
            tally: Tally::default(),
        };
        for day in 0..365 {
            // 36 days are twice the longest history that a tenant keeps.
            if day >= usual_or_long(36, 365) && year.tally.has_met_the_essentials() {
                break;
            }
            year = year.live_day(day, &format!("seed {seed}, day {day}"));
        }

        let what = format!("seed {seed}, in the end");
        year.backups.clear();
        year.host.sim.state().capacity = None;
        year.erase(365, &what);
        year.host.check(&what);
        let tenant = &year.host.tenants[0];
        let last_dropped = sample(tenant.stream, tenant.days[0].start - 2, RECORD_BYTES);
        assert!(!is_on_disk(&year.host.sim, &last_dropped.id.0), "{what}");

        let tally = year.tally;
        println!("seed {seed}: {tally:?}");
        assert!(tally.has_met_the_essentials());
    }
}
