//! Keeps anonymous pushes from taking the disk space that the other protocols need.

use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::disks;
use arc_swap::ArcSwapOption;
use drover_engine::core::disk_budget::DiskBudget;
use drover_storage::space::Purpose;
use drover_wire::trueseal::ENVELOPE_BYTES_MAX;
use std::sync::Arc;

/// Creates the budget of disk space that pushes may use. Returns `None` for an external database, whose free space is
/// unknown. `min_free_setting` holds the value of `DROVER_TRUESEAL_MIN_FREE_BYTES`, if it has one, which a reload of the
/// settings may replace.
pub(super) fn budget(
    config: &Config,
    min_free_setting: Arc<ArcSwapOption<u64>>,
) -> Result<Option<Arc<DiskBudget>>, Failure> {
    if config.store_dir().is_none() {
        // A cluster cannot use `DROVER_TRUESEAL_MAX_STORE_BYTES`, since no node knows the size of all inboxes.
        let is_cluster = config.is_set(Key::NodeSecret);
        if is_cluster {
            tracing::warn!("trueseal: anonymous senders can fill the database: watch its free space");
        } else if !config.is_stated(Key::TrueSealMaxStoreBytes) {
            tracing::warn!(
                "trueseal: anonymous senders can fill the database: set DROVER_TRUESEAL_MAX_STORE_BYTES"
            );
        }
    }

    let mut was_short = false;
    disks::budget(config, move |gauge| {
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
    })
}
