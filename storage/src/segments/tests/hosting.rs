//! A log with tenants that write every day and drop their oldest days, and a model of what it holds.

use super::sim::{Random, Sim};
use super::world::small;
use super::{FOLDER, STORE, open};
use crate::contract::{part, realm, sample, wait};
use crate::segments::backup::frozen::FrozenLog;
use crate::segments::{Options, SegmentLog};
use crate::stream::{Delete, Kind, Part, Stream};
use crate::{RealmId, StoreError};
use drover_test_features::wait::Wait;
use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

const CHECKPOINT_BYTES: usize = 4;

/// A tenant with one group.
#[derive(Clone)]
pub(super) struct Tenant {
    pub(super) name: String,
    pub(super) stream: Stream,
    /// The numbers of the records of each day that it has not dropped, oldest first.
    pub(super) days: VecDeque<Range<u64>>,
    /// The numbers of its checkpoints, which no DROP deletes. They do not count as its records.
    pub(super) checkpoints: Vec<u64>,
    next_seq: u64,
}

impl Tenant {
    pub(super) fn seqs(&self) -> impl Iterator<Item = u64> {
        self.days.iter().cloned().flatten()
    }

    pub(super) fn records(&self) -> u64 {
        self.days.iter().map(|day| day.end - day.start).sum()
    }

    fn realm(&self) -> RealmId {
        realm(&self.name)
    }
}

/// A log, its disk and its tenants.
pub(super) struct Host {
    pub(super) sim: Sim,
    pub(super) log: SegmentLog,
    pub(super) tenants: Vec<Tenant>,
    options: Options,
    record_bytes: usize,
    /// The number of tenants that were ever founded.
    founded: u32,
}

impl Host {
    /// A host with this many tenants, all of whose records have `record_bytes`.
    pub(super) fn new(segment_bytes: u64, reserve_bytes: u64, tenants: usize, record_bytes: usize) -> Self {
        let options = Options {
            pools: small().pools,
            is_paced: false,
            ..Options::new(segment_bytes, reserve_bytes)
        };
        let sim = Sim::new(1);
        SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
        let mut host = Self {
            log: open(&sim, options).expect("opens"),
            sim,
            tenants: Vec::new(),
            options,
            record_bytes,
            founded: 0,
        };
        for _ in 0..tenants {
            host.found();
        }
        host
    }

    /// Adds a tenant.
    pub(super) fn found(&mut self) {
        self.founded += 1;
        let tenant = Tenant {
            name: format!("ws:team-{}.example", self.founded),
            stream: Stream {
                kind: Kind::ENVELOPES,
                key: *blake3::hash(&self.founded.to_le_bytes()).as_bytes(),
            },
            days: VecDeque::new(),
            checkpoints: Vec::new(),
            next_seq: 1,
        };
        self.sim.state().owners.insert(tenant.stream.key, tenant.realm());
        self.tenants.push(tenant);
    }

    /// The bytes of a tenant's records.
    pub(super) fn usage(&self, tenant: usize) -> u64 {
        self.tenants[tenant].records() * self.record_bytes as u64
    }

    /// The bytes of all tenants' records.
    pub(super) fn live_bytes(&self) -> u64 {
        (0..self.tenants.len()).map(|tenant| self.usage(tenant)).sum()
    }

    /// Writes one day of a tenant, which begins with a checkpoint.
    pub(super) fn write_day(&mut self, tenant: usize, records: u64) -> Result<(), StoreError> {
        let usage = self.usage(tenant) + records * self.record_bytes as u64;
        let Tenant {
            name,
            stream,
            next_seq,
            ..
        } = &self.tenants[tenant];
        let checkpoint = *next_seq;
        let day = checkpoint + 1..checkpoint + 1 + records;
        let mut appends = vec![sample(*stream, checkpoint, CHECKPOINT_BYTES)];
        appends.extend(day.clone().map(|seq| sample(*stream, seq, self.record_bytes)));
        self.commit(part(name, appends, vec![]), Some(usage))?;

        self.tenants[tenant].checkpoints.push(checkpoint);
        self.tenants[tenant].next_seq = day.end;
        self.tenants[tenant].days.push_back(day);
        Ok(())
    }

    /// Drops all but a tenant's newest days.
    pub(super) fn keep_days(&mut self, tenant: usize, kept: usize) {
        let Tenant {
            name, stream, days, ..
        } = &mut self.tenants[tenant];
        let dropped = days.drain(..days.len().saturating_sub(kept));
        let deletes = Vec::from_iter(dropped.map(|day| Delete::Range(*stream, day.start..=day.end - 1)));
        if deletes.is_empty() {
            return;
        }
        let dropping = part(name, vec![], deletes);
        self.commit(dropping, Some(self.usage(tenant))).expect("drops");
    }

    /// Deletes a tenant as the relay does: first its records, and then its usage. Returns its name.
    pub(super) fn delete(&mut self, tenant: usize) -> String {
        let Tenant {
            name,
            stream,
            next_seq,
            ..
        } = self.tenants.remove(tenant);
        let deletes = vec![Delete::Range(stream, 0..=next_seq)];
        self.commit(part(&name, vec![], deletes), None).expect("deletes");
        self.commit(part(&name, vec![], vec![]), Some(0))
            .expect("deletes");
        name
    }

    fn commit(&self, part: Part, usage: Option<u64>) -> Result<(), StoreError> {
        wait(|done| self.log.append_parts(vec![Part { usage, ..part }], done))
    }

    /// Waits until the background work has nothing left to do.
    pub(super) fn settle(&self) {
        let core = &self.log.core;
        Wait::USUAL.every_ms(1).until(|| {
            let is_done = core.view.read().hot.len() <= 1 && core.agenda.is_idle();
            is_done || self.sim.is_dead()
        });
    }

    /// Runs the daily erasure, and the sorting that follows it.
    pub(super) fn erase(&self) -> Result<(), StoreError> {
        let erased = self.log.eraser().erase();
        self.settle();
        erased
    }

    /// The length of all files.
    pub(super) fn used_bytes(&self) -> u64 {
        self.sim.state().used()
    }

    /// Has other files fill the disk, until this much is free.
    pub(super) fn leave_free(&self, bytes: u64) {
        let mut state = self.sim.state();
        state.capacity = Some(state.used() + bytes);
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.sim.state().free().unwrap_or(u64::MAX)
    }

    /// The host after a power cut and a new start.
    pub(super) fn crashed(self, random: &mut Random) -> Self {
        self.sim.state().left = Some(0);
        drop(self.log);
        let sim = self.sim.crashed(random);
        let capacity = self.sim.state().capacity;
        sim.state().capacity = capacity;
        Self {
            log: open(&sim, self.options).expect("opens"),
            sim,
            ..self
        }
    }

    /// Asserts that the log has each tenant's records and usage, and no other usage.
    pub(super) fn check(&self, what: &str) {
        for (number, tenant) in self.tenants.iter().enumerate() {
            let usage = wait(|done| self.log.usage(tenant.realm(), done));
            assert_eq!(usage, Ok(self.usage(number)), "{what}");
        }
        let backup = self.log.freeze(|| ()).0;
        self.check_backup(&backup, &self.tenants, what).expect(what);
    }

    /// Asserts that a backup has the records of these tenants. Returns the error if it cannot be read.
    pub(super) fn check_backup(
        &self,
        backup: &FrozenLog,
        tenants: &[Tenant],
        what: &str,
    ) -> Result<(), StoreError> {
        for tenant in tenants {
            let records = backup.read(tenant.stream, 0, usize::MAX, usize::MAX)?;
            let (checkpoints, records): (Vec<_>, Vec<_>) =
                records.iter().partition(|it| it.bytes.len() == CHECKPOINT_BYTES);
            assert!(
                checkpoints.iter().map(|it| &it.seq).eq(&tenant.checkpoints),
                "{what}"
            );
            assert!(records.iter().map(|it| it.seq).eq(tenant.seqs()), "{what}");
            for record in records.iter().step_by(7) {
                let written = sample(tenant.stream, record.seq, self.record_bytes);
                assert!(record.bytes == written.bytes, "{what}");
            }
        }
        Ok(())
    }
}
