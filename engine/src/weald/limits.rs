//! The fixed limits of the protocol and of this implementation (docs/protocol/errors.md). Those marked "local" are
//! Drover's own choice.

/// Groups one connection may name in CONNECT or hold by SUB.
pub(crate) const GROUPS_PER_CONNECTION: usize = 256;
/// Groups of one workspace.
pub(crate) const GROUPS_PER_WORKSPACE: usize = 8192;
/// SUB frames per connection and minute.
pub(crate) const SUB_PER_MINUTE: u32 = 300;
/// RECON frames per connection and minute.
pub(crate) const RECON_PER_MINUTE: u32 = 600;
/// HANDSHAKE frames per connection and minute.
pub(crate) const HANDSHAKE_PER_MINUTE: u32 = 120;
/// ACCESS frames per connection and minute.
pub(crate) const ACCESS_PER_MINUTE: u32 = 30;
/// WRAP frames per connection and minute.
pub(crate) const WRAP_PER_MINUTE: u32 = 30;
/// INVITE frames per connection and minute.
pub(crate) const INVITE_PER_MINUTE: u32 = 30;
/// JOIN frames per connection and minute.
pub(crate) const JOIN_PER_MINUTE: u32 = 20;
/// KEYS frames per connection and minute.
pub(crate) const KEYS_PER_MINUTE: u32 = 30;
/// CALL frames per connection and minute.
pub(crate) const CALL_PER_MINUTE: u32 = 120;
/// DROP frames per connection and minute.
pub(crate) const DROP_PER_MINUTE: u32 = 120;
/// Retention requests (records and position queries) and multipart aborts per device and minute, together.
pub(crate) const CHAIN_PER_MINUTE: u64 = 300;
/// Conflicting controls remembered per group, whose keys may end its freeze. Local: any member that once held an epoch's
/// key can create any number of them.
pub(crate) const CONFLICTING_CONTROLS_MAX: usize = 64;
/// The newest refused manifests remembered per group. Local.
pub(crate) const REFUSED_MANIFESTS_KEPT: usize = 16;
/// Envelopes deleted per commit, so that a DROP delays a SEND by a few milliseconds at most. Local.
pub(crate) const DELETES_PER_COMMIT: usize = 2048;
/// Size of one key package.
pub(crate) const KEY_PACKAGE_BYTES_MAX: usize = 131_072;
/// Unexpired key packages on one device's shelf.
pub(crate) const KEY_PACKAGES_PER_SHELF: usize = 100;
/// A key package's life: 90 days.
pub(crate) const KEY_PACKAGE_LIFE_MS: u64 = 90 * 86_400_000;
/// Key packages one KEYS fetch may ask for.
pub(crate) const KEYS_FETCH_MAX: u8 = 8;
/// Ciphertext of one LIVE frame.
pub(crate) const LIVE_BYTES_MAX: usize = 4096;
/// Size of one handshake message.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 524_288;
/// How far ahead a wake registration may expire: 30 days and 5 minutes of slack.
pub(crate) const WAKE_EXPIRY_AHEAD_MS: u64 = (30 * 24 * 60 + 5) * 60_000;
/// Wake registrations of one device within [`WAKE_WINDOW_MS`].
pub(crate) const WAKE_REGISTRATIONS: usize = 5;
/// The sliding hour in which a device may make [`WAKE_REGISTRATIONS`] wake registrations.
pub(crate) const WAKE_WINDOW_MS: u64 = 3_600_000;
/// PUSH frames in one backfill or RECON batch. Room in the outbox limits it too.
pub(crate) const BACKFILL_FRAMES: usize = 255;
/// Cost units of one backfill or RECON batch.
pub(crate) const BACKFILL_COST: usize = 7_335_936;
/// Outbox cost that a backfill leaves free, so that the reply after it always fits.
pub(crate) const BACKFILL_RESERVE: usize = 1_052_672;
/// How long a pending frame may wait for outbox room before the connection is closed as a slow reader.
pub(crate) const STALL_MS: u64 = 10_000;
/// The longest wait for an answer to the idle probe.
pub(crate) const PROBE_MS: u64 = 10_000;
/// How often a session that was admitted by a grant is checked for a lapsed grant.
pub(crate) const PROVISIONAL_CHECK_MS: u64 = 60_000;
/// How long an invite's seat is reserved, unless it is parked or the invite expires first.
pub(crate) const RESERVATION_MS: u64 = 600_000;
/// The bootstrap invite's life.
pub(crate) const BOOTSTRAP_MS: u64 = 86_400_000;
/// Wrong codes that one source may try on one token within [`CODE_COOLDOWN_MS`].
pub(crate) const CODE_TRIES_PER_SOURCE: u32 = 5;
/// Wrong codes on one token, summed over the sources whose window or cooldown is running.
pub(crate) const CODE_TRIES_PER_TOKEN: u32 = 25;
/// Window and cooldown of wrong codes.
pub(crate) const CODE_COOLDOWN_MS: u64 = 900_000;
/// Refreshed bundles kept per token and group, beside the issued one.
pub(crate) const REFRESHED_KEPT: usize = 3;
/// Invite records up to this size are stored inline; larger ones go in a separate partition. Local.
pub(crate) const RECORD_INLINE_BYTES: usize = 4096;
/// How long a superseded wrap is kept: 30 days.
pub(crate) const PRIOR_WRAP_MS: u64 = 30 * 86_400_000;
/// A recovery key's pause between rotations.
pub(crate) const ROTATION_PAUSE_MS: u64 = 86_400_000;

/// One in this many scheduled collector passes lists the object store. The first pass never does.
pub(crate) const PASSES_PER_LISTING: u64 = 96;
/// Approximate number of rows per collector commit. Local: client operations wait in the same queue.
pub(crate) const SWEPT_PER_COMMIT: usize = 512;
/// Approximate bytes written per collector commit. Local.
pub(crate) const SWEPT_BYTES_PER_COMMIT: usize = 4 << 20;

/// Replies that may wait for a commit or for outbox room before the connection is paused. Local: it bounds the memory
/// that a pipelining client can claim.
pub(crate) const ANSWERS_WAITING_MAX: usize = 1024;
/// The frames that a connection with a call may send behind a BLOB request before it is no longer read.
pub(crate) const HELD_FRAMES_MAX: usize = 64;
/// The bytes of held frames behind a BLOB request at which a connection is no longer read.
pub(crate) const HELD_BYTES_MAX: usize = 256 << 10;
/// Bytes in a shard's open batch at which the workspaces that hold most of it get `retry/backpressure` for SEND and
/// HANDSHAKE. Local.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// The bytes that the other workspaces may add to the open batch beyond [`UNCOMMITTED_BYTES_MAX`]. Local.
pub(crate) const UNCOMMITTED_RESERVE_BYTES: usize = 16 << 20;
/// Undelivered envelopes tracked per group for the backlog budget; beyond this the oldest no longer count. Local.
pub(crate) const BACKLOG_ENTRIES_MAX: usize = 65_536;
/// Minutes in which a full backlog is forgiven.
pub(crate) const BACKLOG_MINUTES: u64 = 10;
/// Realms that a shard loads from a shared store at once. Local: after a takeover, all their clients return together.
///
/// A workspace holds at most one of these places, and the others wait in the order they came.
pub(crate) const LOADS_MAX: usize = 64;
/// Names to look up and questions to nodes that a shard has in flight for connections without a workspace. Beyond this
/// they get `retry/backpressure`. Local.
///
/// Members' lookups do not count here, and the others have no workspace yet, so the shares are those of sources.
pub(crate) const LOOKUPS_MAX: usize = 4 * LOOKUPS_PER_SOURCE;
/// One source's share of [`LOOKUPS_MAX`]. Local.
pub(crate) const LOOKUPS_PER_SOURCE: usize = 4 * GROUPS_PER_CONNECTION;

pub(crate) const DAY_MS: u64 = 86_400_000;

/// The most bytes that the WebSocket and frame headers of a PUSH take.
pub(crate) const PUSH_HEADS_BYTES_MAX: usize = 20;
