//! Measures free disk space for all protocols. A measurement can block, for example on a network file system, so no
//! shard may make it.

use crate::base::config::Config;
use crate::base::failure::Failure;
use drover_engine::internal::{DiskBudgetExt as _, RECORD_OVERHEAD_BYTES};
use drover_engine::trueseal::DiskBudget;
use drover_storage::internal::space::{Gauge, Purpose};
use drover_storage::internal::threads::Thread;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two measurements. A workspace can overrun its share of the disk by what it writes in this time.
const INTERVAL: Duration = Duration::from_millis(250);

/// The measurements that the protocols have asked for.
#[derive(Default)]
pub(crate) struct Disks(Vec<Box<dyn FnMut() -> Option<()> + Send>>);

/// What all queues of a protocol hold.
pub(super) struct Held {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl Disks {
    /// Has `measure` called now and then, until it returns `None` because the relay has stopped.
    pub(super) fn watch(&mut self, measure: impl FnMut() -> Option<()> + Send + 'static) {
        self.0.push(Box::new(measure));
    }

    /// A budget on the embedded store's disk, of which `room_bytes` says how much the protocol may take. Returns `None`
    /// for a database, whose free space is unknown.
    pub(super) fn budget(
        &mut self,
        config: &Config,
        mut room_bytes: impl FnMut(Gauge) -> u64 + Send + 'static,
    ) -> Option<Arc<DiskBudget>> {
        if !config.is_embedded() {
            return None;
        }
        let folder = config.store_dir();
        let budget = Arc::new(DiskBudget::default());
        let watched = Arc::downgrade(&budget);

        let mut measure = move || {
            let budget = watched.upgrade()?;
            budget.measure(|| {
                let gauge = Gauge::of(&folder);
                // The free space shrinks as the overdraft grows, so that takes a third of what was left.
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
        self.watch(measure);
        Some(budget)
    }

    /// The [budget](Self::budget) of a protocol that knows what its queues hold.
    pub(super) fn budget_for_queues(
        &mut self,
        config: &Config,
        held: impl Fn() -> Held + Send + 'static,
    ) -> Option<Arc<DiskBudget>> {
        self.budget(config, move |gauge| {
            let Held { messages, bytes } = held();
            let held_bytes = bytes + messages * RECORD_OVERHEAD_BYTES;
            gauge.room(Purpose::Queues { held_bytes })
        })
    }

    /// Starts the thread that measures, if there is anything to measure.
    pub(crate) fn start(mut self) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }
        let repeat = move || {
            while !self.0.is_empty() {
                self.0.retain_mut(|measure| measure().is_some());
                std::thread::sleep(INTERVAL);
            }
        };
        match Thread::needed("disk-room").spawn(repeat) {
            Ok(_) => Ok(()),
            Err(error) => Err(Failure::unavailable(error.to_string())),
        }
    }
}
