//! Measures free disk space for all protocols. A measurement can block, for example on a network file system, so no
//! shard may make it.

use crate::config::Config;
use crate::failure::Failure;
use drover_common::process::threads::Thread;
use drover_engine::core::disk_budget::{DiskBudget, RECORD_OVERHEAD_BYTES};
use drover_storage::space::{Gauge, Purpose};
use std::sync::Arc;
use std::time::Duration;

/// The pause between two measurements. A workspace can overrun its share of the disk by what it writes in this time.
const INTERVAL: Duration = Duration::from_millis(250);

/// What all queues of a protocol hold.
pub(super) struct Held {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

/// Has `measure` called now and then, until it returns `None` because the relay has stopped. Each caller gets a thread
/// of its own, so that a folder that does not answer stops no other protocol's measurements.
pub(super) fn watch(mut measure: impl FnMut() -> Option<()> + Send + 'static) -> Result<(), Failure> {
    let repeat = move || {
        while measure().is_some() {
            std::thread::sleep(INTERVAL);
        }
    };
    match Thread::needed("disk-room").spawn(repeat) {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::unavailable(error.to_string())),
    }
}

/// A budget on the embedded store's disk, of which `room_bytes` says how much the protocol may take. Returns `None` for
/// a database, whose free space is unknown.
pub(super) fn budget(
    config: &Config,
    mut room_bytes: impl FnMut(Gauge) -> u64 + Send + 'static,
) -> Result<Option<Arc<DiskBudget>>, Failure> {
    let Some(folder) = config.store_dir() else {
        return Ok(None);
    };
    let budget = Arc::new(DiskBudget::default());
    let watched = Arc::downgrade(&budget);

    let mut measure = move || {
        let budget = watched.upgrade()?;
        budget.measure(|| {
            let gauge = Gauge::of(&folder);
            // The overdraft may be half as large as the free space. It uses that space up, so it stops at a third of what
            // was free when it began.
            budget.allow_overdraft(gauge.room(Purpose::Passing) / 2);
            // If the free space is unknown, messages are refused only when the store's write fails.
            if gauge.is_known() {
                room_bytes(gauge)
            } else {
                u64::MAX
            }
        });
        Some(())
    };
    measure();
    watch(measure)?;
    Ok(Some(budget))
}

/// The [`budget`] of a protocol that knows what its queues hold.
pub(super) fn budget_for_queues(
    config: &Config,
    held: impl Fn() -> Held + Send + 'static,
) -> Result<Option<Arc<DiskBudget>>, Failure> {
    budget(config, move |gauge| {
        let Held { messages, bytes } = held();
        let held_bytes = bytes + messages * RECORD_OVERHEAD_BYTES;
        gauge.room(Purpose::Queues { held_bytes })
    })
}
