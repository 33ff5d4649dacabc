//! Keeps anonymous pushes from taking the disk space that the other protocols need.

use crate::base::config::{Config, Key};
use crate::base::failure::Failure;
use arc_swap::ArcSwapOption;
use drover_engine::trueseal::DiskBudget;
use drover_storage::internal::space::{Gauge, Purpose};
use drover_storage::internal::threads::Thread;
use drover_wire::trueseal::ENVELOPE_BYTES_MAX;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two measurements of the disk's free space. It affects only how soon freed space is noticed, since
/// pushes are charged to the budget between measurements.
const INTERVAL: Duration = Duration::from_secs(1);

/// Creates the budget of disk space that pushes may use, and starts a thread that measures the disk for as long as the
/// budget exists. Returns `None` for an external database, whose free space is unknown. `min_free_setting` holds the
/// value of `DROVER_TRUESEAL_MIN_FREE_BYTES`, if it has one, which a reload of the settings may replace.
pub(super) fn budget(
    config: &Config,
    min_free_setting: Arc<ArcSwapOption<u64>>,
) -> Result<Option<Arc<DiskBudget>>, Failure> {
    if !config.is_embedded() {
        // A cluster cannot use `DROVER_TRUESEAL_MAX_STORE_BYTES`, since no node knows the size of all inboxes.
        let is_cluster = config.is_set(Key::NodeSecret);
        if is_cluster {
            tracing::warn!("trueseal: anonymous senders can fill the database: watch its free space");
        } else if !config.is_stated(Key::TrueSealMaxStoreBytes) {
            tracing::warn!(
                "trueseal: anonymous senders can fill the database: set DROVER_TRUESEAL_MAX_STORE_BYTES"
            );
        }
        return Ok(None);
    }

    let folder = config.store_dir();
    let mut was_short = false;
    let mut room_bytes = move || {
        let gauge = Gauge::of(&folder);
        if !gauge.is_known() {
            // The free space is unknown, so pushes are refused only when the store's write fails.
            return u64::MAX;
        }
        let pushes = Purpose::Pushes {
            min_free_bytes: min_free_setting.load_full().map(|bytes| *bytes),
        };
        let room = gauge.room(pushes);

        let is_short = room < ENVELOPE_BYTES_MAX as u64;
        if is_short && !was_short {
            tracing::warn!(
                min_free_mib = gauge.floor(pushes) >> 20,
                "trueseal: refusing pushes until more of the store's disk is free; see DROVER_TRUESEAL_MIN_FREE_BYTES"
            );
        }
        was_short = is_short;
        room
    };

    let budget = Arc::new(DiskBudget::default());
    budget.measure(&mut room_bytes);

    let watched = Arc::downgrade(&budget);
    let watch = move || {
        while let Some(budget) = watched.upgrade() {
            std::thread::sleep(INTERVAL);
            budget.measure(&mut room_bytes);
        }
    };
    match Thread::needed("trueseal-disk").spawn(watch) {
        Ok(_) => Ok(Some(budget)),
        Err(error) => Err(Failure::unavailable(error.to_string())),
    }
}
