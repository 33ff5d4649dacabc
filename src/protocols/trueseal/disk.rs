//! Keeps anonymous pushes from taking the disk space that the other protocols need.

use crate::base::config::{Config, Key};
use crate::base::failure::Failure;
use arc_swap::ArcSwapOption;
use drover_engine::trueseal::DiskBudget;
use drover_storage::embedded::Embedded;
use drover_storage::folder::Space;
use drover_wire::trueseal::ENVELOPE_BYTES_MAX;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two measurements. It decides only how soon freed space is noticed: pushes are counted meanwhile.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most that the default leaves to the other protocols. A large disk that is nearly full still serves TrueSeal.
const MARGIN_BYTES_MAX: u64 = 2 << 30;

/// The store's own reserve, below which nobody can write, and a quarter of the rest of the disk.
fn default_min_free_bytes(disk_bytes: u64) -> u64 {
    Embedded::RESERVE_BYTES + (disk_bytes.saturating_sub(Embedded::RESERVE_BYTES) / 4).min(MARGIN_BYTES_MAX)
}

/// A budget that a thread keeps up to date while it is in use. `None` for a database, whose free space is unknown.
/// `stated` is the free space that the settings ask for.
pub(super) fn budget(
    config: &Config,
    stated: Arc<ArcSwapOption<u64>>,
) -> Result<Option<Arc<DiskBudget>>, Failure> {
    if !config.is_embedded() {
        if config.is_set(Key::NodeSecret) {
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
        // Some file systems report no size. The store then refuses the writes that fail.
        let Some(space) = Space::of(&folder) else {
            return u64::MAX;
        };
        let min_free = stated
            .load_full()
            .map_or_else(|| default_min_free_bytes(space.total_bytes), |bytes| *bytes);
        let room = space.free_bytes.saturating_sub(min_free);

        let is_short = room < ENVELOPE_BYTES_MAX as u64;
        if is_short && !was_short {
            tracing::warn!(
                min_free_mib = min_free >> 20,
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
    match std::thread::Builder::new()
        .name("trueseal-disk".into())
        .spawn(watch)
    {
        Ok(_) => Ok(Some(budget)),
        Err(error) => Err(Failure::unavailable(format!("cannot start a thread: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_leaves_room_above_the_reserve_on_a_disk_of_any_size() {
        let min_free_mib = [100, 456, 4352, 1 << 20].map(|mib| default_min_free_bytes(mib << 20) >> 20);
        assert_eq!(min_free_mib, [256, 306, 1280, 2304]);
    }
}
