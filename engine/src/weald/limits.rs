//! The fixed limits of the protocol and of this implementation (docs/protocol/errors.md).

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
/// The limit per device and minute on two kinds of BLOB request together: requests that write or query a group's
/// retention records, and requests that abort a multipart upload.
pub(crate) const CHAIN_PER_MINUTE: u64 = 300;
/// The most conflicting retention control records that are remembered per group. Two valid control records for the same
/// epoch conflict. The group then takes no new envelopes until the key of either record signs a resolution. The
/// protocol has no such limit, but any member that once held an epoch's key can create any number of these records.
pub(crate) const CONFLICTING_CONTROLS_MAX: usize = 64;
/// How many of the retention manifests that were refused are remembered per group. The newest are kept. The protocol
/// has no such limit.
pub(crate) const REFUSED_MANIFESTS_KEPT: usize = 16;
/// The most envelopes that one commit deletes, so that a DROP delays a SEND by a few milliseconds at most. The protocol
/// has no such limit.
pub(crate) const DELETES_PER_COMMIT: usize = 2048;
/// Size of one key package.
pub(crate) const KEY_PACKAGE_BYTES_MAX: usize = 131_072;
/// The most unexpired key packages that are stored for one device.
pub(crate) const KEY_PACKAGES_PER_DEVICE: usize = 100;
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
/// The most wake registrations that one device may make within [`WAKE_WINDOW_MS`].
pub(crate) const WAKE_REGISTRATIONS: usize = 5;
/// The sliding hour in which a device may make [`WAKE_REGISTRATIONS`] wake registrations.
pub(crate) const WAKE_WINDOW_MS: u64 = 3_600_000;
/// The most PUSH frames in a SUB's backfill of stored envelopes, or in one RECON round. The outbox's capacity limits them
/// too.
pub(crate) const BACKFILL_FRAMES: usize = 255;
/// The limit on the outbox cost of a SUB's backfill or of one RECON round: an outbox's 8 MiB less `BACKFILL_RESERVE`. A
/// message costs its payload bytes plus 256.
pub(crate) const BACKFILL_COST: usize = 7_335_936;
/// The outbox capacity that a SUB's backfill leaves free, so that the reply after it always fits. It is in units of
/// outbox cost: payload bytes plus 256 per message.
pub(crate) const BACKFILL_RESERVE: usize = 1_052_672;
/// How long a pending frame may wait for outbox capacity before the connection is closed as a slow reader.
pub(crate) const STALL_MS: u64 = 10_000;
/// How long an idle connection may take to answer its ping before it is closed.
pub(crate) const PROBE_MS: u64 = 10_000;
/// How often a session that an invite has admitted temporarily (by a *grant*) is checked for whether that admission has
/// ended.
pub(crate) const PROVISIONAL_CHECK_MS: u64 = 60_000;
/// How long a JOIN reserves a seat (one use of an invite). A `Park` request extends the reservation. It never outlasts
/// the invite.
pub(crate) const RESERVATION_MS: u64 = 600_000;
/// How long the bootstrap invite is valid. That is the invite by which a new workspace's first device joins.
pub(crate) const BOOTSTRAP_MS: u64 = 86_400_000;
/// The most wrong invite codes that one source address may try on one invite token within [`CODE_COOLDOWN_MS`].
pub(crate) const CODE_TRIES_PER_SOURCE: u32 = 5;
/// The most wrong invite codes on one invite token, summed over the source addresses whose counting window or lockout
/// ([`CODE_COOLDOWN_MS`]) is still running.
pub(crate) const CODE_TRIES_PER_TOKEN: u32 = 25;
/// The window in which a source address's wrong invite codes are counted, and also how long it is locked out after too
/// many.
pub(crate) const CODE_COOLDOWN_MS: u64 = 900_000;
/// An invite carries an encrypted bundle for each of its groups, which can be refreshed later. This many refreshed
/// bundles are kept per invite and group, in addition to the one that the invite was issued with.
pub(crate) const REFRESHED_KEPT: usize = 3;
/// The signed record of an invite is stored within the invite if it is at most this large, and otherwise in a separate
/// partition. The protocol has no such limit.
pub(crate) const RECORD_INLINE_BYTES: usize = 4096;
/// How long a wrap (a group secret encrypted for recovery) is kept after a newer one has replaced it: 30 days.
pub(crate) const PRIOR_WRAP_MS: u64 = 30 * 86_400_000;
/// How long after a rotation the same recovery key may not sign another. A rotation is an access set in which a
/// recovery key replaces itself.
pub(crate) const ROTATION_PAUSE_MS: u64 = 86_400_000;

/// The time between the scheduled collector passes that list the object store, in intervals between passes. That is a
/// day by default.
pub(crate) const INTERVALS_PER_LISTING: u64 = 96;
/// About how many records the collector changes in one commit. The protocol has no such limit, but clients' operations
/// wait in the same queue, so a long commit would delay them.
pub(crate) const SWEPT_PER_COMMIT: usize = 512;
/// About how many bytes the collector writes in one commit. The protocol has no such limit.
pub(crate) const SWEPT_BYTES_PER_COMMIT: usize = 4 << 20;

/// The most replies that may wait for a commit or for outbox capacity before the connection is paused. This bounds the
/// memory that a pipelining client can claim. The protocol has no such limit.
pub(crate) const ANSWERS_WAITING_MAX: usize = 1024;
/// The most frames that are buffered behind an unanswered BLOB request, for a connection that is in a call, or behind
/// a search of the id files. At this number the connection is no longer read.
pub(crate) const HELD_FRAMES_MAX: usize = 64;
/// The most bytes of frames that are buffered behind a BLOB request or a search. At this size the connection is no
/// longer read.
pub(crate) const HELD_BYTES_MAX: usize = 256 << 10;
/// The size at which an open batch (the records not yet submitted to the store) is full. A workspace then gets
/// `retry/backpressure` for SEND and HANDSHAKE if it has at least as many bytes in the batch as the average workspace.
/// The protocol has no such limit.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// How far the open batch may grow beyond [`UNCOMMITTED_BYTES_MAX`]. Only workspaces that have fewer bytes in the batch
/// than the average may use this reserve. The protocol has no such reserve.
pub(crate) const UNCOMMITTED_RESERVE_BYTES: usize = 16 << 20;
/// The most bytes in all of a shard's batches on a database, where each workspace has its own. A workspace gets
/// `retry/backpressure` once it holds as much as is left free, unless it holds very little. The size is what the embedded
/// store's two batches can reach.
pub(crate) const ALL_BATCHES_BYTES_MAX: usize = 2 * (UNCOMMITTED_BYTES_MAX + UNCOMMITTED_RESERVE_BYTES);
/// A disk is short of space once less than this can still be written to it. Only then are writes refused for the
/// workspaces that store most, so that a large workspace can use nearly all of a large disk. The embedded store
/// hurries to free space from the same point on. The protocol has no such limit.
pub(crate) const DISK_SHORT_BYTES: u64 = drover_storage::space::SHORT_BYTES;
/// How much a workspace that is over its share of a nearly full disk may still store in a minute in order to delete
/// history or remove a device. A more important `Purpose` gets a multiple of it. The protocol has no such allowance.
pub(crate) const DISK_ALLOWANCE_BYTES: u64 = 2 << 20;
/// The most envelopes per group that are tracked as undelivered, that is, not yet sent to a subscriber other than their
/// writer. Beyond this, the oldest no longer count against their writer's limit on undelivered bytes. The protocol does
/// not prescribe this number.
pub(crate) const BACKLOG_ENTRIES_MAX: usize = 65_536;
/// A device's count of undelivered bytes in a group shrinks with time. It takes this many minutes to fall from the
/// limit to zero.
pub(crate) const BACKLOG_MINUTES: u64 = 10;
/// The most realms that a shard loads from a shared store at once. The protocol has no such limit. It is needed
/// because, when a node takes over another node's realms, all their clients reconnect together.
///
/// A workspace has at most one load running. Loads beyond the limit wait in the order they came.
pub(crate) const LOADS_MAX: usize = 64;
/// The most logins of one workspace that may be waiting for the store to give it new groups. Further such logins get
/// `retry/backpressure`, so that one workspace cannot fill the store's queue of commits. The protocol has no such
/// limit.
pub(crate) const CLAIMS_MAX: usize = 512;
/// The most directory lookups and questions to other nodes that a shard has in flight for connections that belong to no
/// workspace yet. Beyond this, such connections get `retry/backpressure`. The protocol has no such limit.
///
/// These connections have no workspace, so the limit is shared among source addresses instead. Lookups for connections
/// that belong to a workspace do not count.
pub(crate) const LOOKUPS_MAX: usize = 4 * LOOKUPS_PER_SOURCE;
/// How much of [`LOOKUPS_MAX`] the connections from one source address may use. The protocol has no such limit.
pub(crate) const LOOKUPS_PER_SOURCE: usize = 4 * GROUPS_PER_CONNECTION;

pub(crate) const DAY_MS: u64 = 86_400_000;

/// The most bytes that the WebSocket and frame headers of a PUSH take.
pub(crate) const PUSH_HEADS_BYTES_MAX: usize = 20;
