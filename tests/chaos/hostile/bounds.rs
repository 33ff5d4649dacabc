//! The memory that each attack may cost, computed from the server's limits and not from measurements.

use drover_test_support::memory::{Bound, bound};

/// The relay admits 1024 connections that have not upgraded yet. Each takes about 1 KiB, and at most some hundred bytes
/// for its unfinished request head.
pub(crate) const SLOW_UPGRADES: Bound = bound("slow upgrades", 2);
/// Each of the 1024 connections that have not upgraded yet has a request head of at most 16 KiB, in a buffer that
/// doubles.
pub(crate) const ENDLESS_HEADERS: Bound = bound("headers without end", 32);
/// The relay admits 1024 connections that have not upgraded yet, and closes any further one at once.
pub(crate) const HALF_OPEN: Bound = bound("half-open connections", 2);
/// One address may have 64 upgraded connections (a quarter of 256), and 256 that have not upgraded yet.
pub(crate) const ONE_SOURCE: Bound = bound("a source beyond its share", 1);
/// There are 128 unfinished messages of up to 5 KiB, in buffers that double. Each connection also has a WebSocket
/// reader of its own, and bytes that were received and wait for their turn.
pub(crate) const FRAGMENTS: Bound = bound("one-byte fragments", 12);
/// For each of 128 connections 256 pongs of 127 bytes with their bookkeeping, and 64 KiB that wait for their turn; beyond
/// that 4 MiB for each of two shards, and the buffers of a receive for each connection. What waits lies in buffers that double.
pub(crate) const PINGS: Bound = bound("ping floods", 8 + 2 * (8 + 2 * 4 + 4));
/// 1024 refusals of under 100 bytes with their bookkeeping for each of 128 connections.
pub(crate) const MALFORMED: Bound = bound("malformed frames", 32);
/// 8 MiB queued for each of 24 connections; beside them the store's two memtables of 32 MiB and its cache of 64 MiB fill,
/// as they do under any load.
pub(crate) const DEAF_SUBSCRIBERS: Bound = bound("subscribers that never read", 24 * 8 + 2 * 32 + 64);
/// A message of 1 MiB and an answer of at most as much for each of 16 connections, decoded ranges beside it.
pub(crate) const RECON: Bound = bound("RECON of maximum cost", 16 * 4);
/// One Argon2 at a time on each of two threads, 19 MiB each; four wait with nothing but their code.
pub(crate) const JOIN_GUESSES: Bound = bound("JOIN guesses", 2 * 19);
/// Each of the 1024 connections that have not upgraded yet has a TLS session, and an unfinished record of 16 KiB.
pub(crate) const TLS_HELLOS: Bound = bound("TLS hellos without end", 1024 * 48 / 1024);
/// 64 KiB for each of 256 connections that have not authenticated, and 16 MiB for each of two shards for what goes beyond.
/// Buffers double as they grow, and while one does its old half is there too.
pub(crate) const DECLARED_LENGTHS: Bound = bound("huge declared lengths", (16 + 2 * 16) * 5 / 2);
