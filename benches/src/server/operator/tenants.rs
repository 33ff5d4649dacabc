//! Minds the other tenants of a running relay: stops the load before it takes their disk space, and notes that their
//! traffic is part of the relay's CPU time. [`super::limits`] leaves them connections and calls.

use super::Operator;
use super::limits::SHARE_OF_FREE_MAX;
use super::meter::{Disk, Meter};
use super::nodes::Nodes;
use crate::base::interruption;
use crate::base::options::Options;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The title of the report's note on other tenants.
pub(crate) const NOTE: &str = "Other tenants";
/// How long the relay is watched without the bench's load, if it has other clients.
const QUIET: Duration = Duration::from_secs(1);

/// The free space at which the embedded store refuses all writes.
const RESERVE_BYTES: u64 = 256 << 20;
/// Within this much above the reserve, the relay refuses the workspaces that store most.
const SHARED_BYTES: u64 = 768 << 20;
/// The most space that the bench leaves above the first refusal. It is for what the tenants go on writing, for what is
/// in flight, and for the compaction that removes the bench's data.
const CUSHION_BYTES_MAX: u64 = 4 << 30;
/// More than a relay writes. Each reading costs the relay CPU time, so the next comes only when the space could be gone.
const WRITTEN_BYTES_PER_S: f64 = 4e9;
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A running relay, for as long as one command measures it.
pub(crate) struct Tenants {
    meter: Meter,
    /// The reason with which a short disk halts the load. Dropping it ends the watch.
    _disk_is_short: Option<Arc<String>>,
}

impl Tenants {
    /// Looks at the relay before the bench has connected. `None` if its private listener is unknown or gives no figures.
    pub(crate) fn before_load(args: &Options) -> Option<Self> {
        let operator = Operator::of(args)?;
        let meter = Meter::find(&operator, Nodes::read(&operator).ok().as_ref())?;
        let before = meter.read().ok()?;

        if let Some((connections, cores)) = other_clients(&meter) {
            let note = format!(
                "Before the bench began, the relay had {connections} connection(s) and used {cores:.3} cores. Their \
                 work counts as the bench's, so an operation seems dearer than it is."
            );
            args.shared.conditions().insert(NOTE.into(), note);
        }

        let stores_nothing = args.scenario.traits.stores_nothing && args.replay_mb.is_none();
        let disk = if stores_nothing { None } else { before.disk };
        Some(Self {
            _disk_is_short: disk.map(|disk| watch_disk(meter.clone(), disk)),
            meter,
        })
    }

    /// Notes the clients that have come meanwhile.
    pub(crate) fn after_load(self, args: &Options) {
        // Only the removal of its workspaces makes sure that the bench's own connections have ended.
        let is_noted = args.shared.conditions().contains_key(NOTE);
        if is_noted || !args.is_operator() || interruption::check().is_err() {
            return;
        }

        if let Some((connections, _)) = other_clients(&self.meter) {
            let note = format!(
                "{connections} connection(s) came while the bench ran. Their work counts as the bench's."
            );
            args.shared.conditions().insert(NOTE.into(), note);
        }
    }
}

/// The relay's connections and the cores that it uses. `None` if it has no connections, or only some that are closing.
fn other_clients(meter: &Meter) -> Option<(u64, f64)> {
    let first = meter.read().ok().filter(|reading| reading.connections > 0)?;
    let began = Instant::now();
    thread::sleep(QUIET);
    let last = meter.read().ok().filter(|reading| reading.connections > 0)?;

    let cores = last.cpu_ns.saturating_sub(first.cpu_ns) as f64 / began.elapsed().as_nanos() as f64;
    Some((last.connections, cores))
}

/// Halts the load when the disk's free space falls below [`floor_bytes`]. Returns the reason that is then reported.
/// Watching stops when the caller drops the returned `Arc`.
fn watch_disk(meter: Meter, mut disk: Disk) -> Arc<String> {
    let floor = floor_bytes(disk);
    let reason = Arc::new(format!(
        "the relay's disk is down to {} MiB, which the bench leaves to the tenants; free some space, or lower --seconds or --runs",
        floor >> 20
    ));

    let held = Arc::downgrade(&reason);
    thread::spawn(move || {
        while let Some(left_bytes) = disk.free_bytes.checked_sub(floor) {
            thread::sleep(Duration::from_secs_f64(left_bytes as f64 / WRITTEN_BYTES_PER_S).max(PAUSE_MIN));
            if held.strong_count() == 0 {
                return;
            }
            disk = meter.read().ok().and_then(|reading| reading.disk).unwrap_or(disk);
        }
        interruption::halt_loads(held);
    });
    reason
}

/// The free space that the bench leaves on a disk which it has found in this state.
fn floor_bytes(disk: Disk) -> u64 {
    // At worst, the whole store belongs to one tenant.
    let kept_bytes = (disk.store_bytes / SHARE_OF_FREE_MAX as u64).min(SHARED_BYTES);
    let room_bytes = disk.free_bytes.saturating_sub(RESERVE_BYTES);
    let spare_bytes = room_bytes.saturating_sub(kept_bytes);
    if spare_bytes == 0 {
        // A small run still fits a disk that is short already.
        return disk.free_bytes - room_bytes / 16;
    }
    RESERVE_BYTES + kept_bytes + (spare_bytes / 2).min(CUSHION_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_storage::embedded::Embedded;

    #[test]
    fn the_bench_stops_above_the_first_refusal_and_always_gets_some_room() {
        assert_eq!(RESERVE_BYTES, Embedded::RESERVE_BYTES);
        let floor_mib = |free_mib: u64, store_mib: u64| {
            let disk = Disk {
                free_bytes: free_mib << 20,
                store_bytes: store_mib << 20,
            };
            floor_bytes(disk) >> 20
        };

        // A tenant of 700 MiB is refused from 356 MiB on, and a very large one from 1024.
        assert_eq!(floor_mib(556, 700), 456);
        assert_eq!(floor_mib(1_000_000, 50_000), 1024 + 4096);
        assert_eq!(floor_mib(896, 50_000), 856);
        assert_eq!(floor_mib(100, 0), 100);
    }
}
