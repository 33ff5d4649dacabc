//! Raises and checks the process's limit on open files, and disables transparent huge pages.
//!
//! The store fails if it cannot open a file, so client sockets may not use the last [`DESCRIPTORS_RESERVED`] descriptors,
//! or the last half of the limit if that is fewer.

use crate::config::sections::federation;
use crate::config::{Config, Key};
use crate::failure::Failure;
use drover_transport::{DESCRIPTORS_RESERVED, descriptors_of_shards_min, descriptors_of_threads};
use rustix::process::{Resource, getrlimit, setrlimit};
use std::os::fd::AsRawFd as _;

/// The lowest open-file limit at which the relay starts; a relay with many shards needs a higher one. At this limit,
/// half of the descriptors are reserved for the store: for its journals, the tables being written or merged, and the
/// files that it keeps open.
const OPEN_FILES_MIN: u64 = 128;

/// The sum of the connection limits of the served protocols, leaving out unlimited ones; `None` if all are unlimited.
/// For a process that serves one protocol without Weald, `alone` is that protocol's on/off setting, and only that
/// protocol is counted.
fn connections(config: &Config, alone: Option<Key>) -> Option<u64> {
    let serves = |switch| alone.map_or(config.on(switch), |only| only == switch);
    // TrueSeal's limit applies to each of its two ports.
    [
        (alone.is_none(), Key::MaxConnections, 1),
        (
            serves(Key::Federation),
            federation::max_connections_key(config),
            1,
        ),
        (serves(Key::Skald), Key::SkaldMaxConnections, 1),
        (serves(Key::TrueSeal), Key::TrueSealMaxConnections, 2),
    ]
    .into_iter()
    .filter(|(is_served, ..)| *is_served)
    .filter_map(|(_, key, ports)| Some(config.limit(key)?.saturating_mul(ports)))
    .reduce(u64::saturating_add)
}

/// Raises the open-file limit as far as permitted, and warns if it is too low for the [`connections`].
///
/// # Errors
/// Exit code 69 if the limit is too low for the store and the shards.
pub(crate) fn raise_open_files(config: &Config, alone: Option<Key>) -> Result<(), Failure> {
    let limit = raise();
    let shards = config.shards();

    // Under a low limit, half of the file descriptors are reserved for the store. The other half must be enough for the
    // shards' own descriptors and at least 16 client sockets.
    let needed = OPEN_FILES_MIN.max(2 * (descriptors_of_shards_min(shards) + 16));
    if let Some(open_files) = limit
        && open_files < needed
    {
        return Err(Failure::unavailable(format!(
            "the limit on open files is {open_files}, and with {shards} shards the store needs at least {needed}: raise it \
             (ulimit -n, LimitNOFILE=)"
        )));
    }

    let has_database = config.store_dir().is_none();
    let for_shards = descriptors_of_threads(shards, has_database);
    if let (Some(open_files), Some(max_connections)) = (limit, connections(config, alone))
        && is_too_low(open_files.saturating_sub(for_shards), max_connections)
    {
        tracing::warn!(
            open_files,
            max_connections,
            reserved = DESCRIPTORS_RESERVED,
            for_shards,
            "the limit on open files (ulimit -n, LimitNOFILE=) is too low for WEALD_RELAY_MAX_CONNECTIONS and the other \
             protocols' limits: clients are turned away before that many are connected"
        );
    }
    Ok(())
}

/// Disables transparent huge pages. The allocator requests them, and the first access to one stalls the whole shard while
/// 2 MiB are found and zeroed: about 0.3 ms, and up to 5 ms on a virtual machine. When many lists grow at once, this
/// dominates the p99 latency of SEND.
pub(crate) fn avoid_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "memory may come in huge pages");
    }
}

/// Raises the soft limit to the hard limit. Returns the resulting limit, `None` for unlimited.
pub(crate) fn raise() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let before = limit.current;
        limit.current = limit.maximum;
        if setrlimit(Resource::Nofile, limit).is_err() {
            // Raising the limit failed, so the old one still applies. Some systems do not grant their hard limit.
            limit.current = before;
        }
    }
    limit.current
}

/// Whether another socket can be opened without using the file descriptors that are reserved for the store. Those are
/// the highest numbers. The kernel always gives out the lowest free number, so duplicating a descriptor shows which
/// number the socket would get.
pub(crate) fn has_spare_descriptors() -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else {
        return true;
    };
    let reserved = DESCRIPTORS_RESERVED.min(limit / 2);
    let probe = rustix::io::fcntl_dupfd_cloexec(std::io::stdin(), 0);
    probe.is_ok_and(|lowest_free| (lowest_free.as_raw_fd() as u64) < limit - reserved)
}

fn is_too_low(open_files: u64, max_connections: u64) -> bool {
    max_connections.saturating_add(DESCRIPTORS_RESERVED) > open_files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_counted_in() {
        assert!(!is_too_low(256 + DESCRIPTORS_RESERVED, 256));
        assert!(is_too_low(255 + DESCRIPTORS_RESERVED, 256));
        assert!(is_too_low(1_024, u64::MAX));
    }
}
