//! The keys and CBOR records of a realm's main partition, and the records of its wraps. A record that does not decode is
//! reported as damage, never replaced by a default.

use crate::weald::limits::CODE_COOLDOWN_MS;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::StoreError;
use drover_storage::control::Write;
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, PublicKey, Token};
use minicbor::{Decode, Encode};

/// The workspace's salt: 32 raw bytes.
pub(crate) const SALT: &[u8] = b"salt";
/// The key of the record that holds the newest access set's version, as 8 bytes big-endian. A commit of the next set is
/// conditional on that version.
pub(crate) const HEAD: &[u8] = b"head";
/// The key of the [`Genesis`] record.
pub(crate) const GENESIS: &[u8] = b"genesis";
/// The key of the bootstrap invite that is sealed to the operator's key. The record is deleted when the workspace is
/// founded, or by the collector once the invite has expired.
pub(crate) const HANDOFF: &[u8] = b"handoff";
/// The state and limits that the operator has set ([`crate::weald::tenant`]).
pub(crate) const TENANT_POLICY: &[u8] = b"terms";
/// The key prefix of the accepted access sets. Each is stored under its version, as it was received.
pub(crate) const SET: &[u8] = b"set/";
pub(crate) const GRANT: &[u8] = b"grant/";
pub(crate) const INVITE: &[u8] = b"invite/";
pub(crate) const SEAT: &[u8] = b"seat/";
/// The key prefix of the records which show that the holder of an invite's seat has sent JOIN's commit step for one of
/// the invite's groups. The value is empty.
pub(crate) const COMMIT: &[u8] = b"commit/";
pub(crate) const ATTEMPT: &[u8] = b"attempt/";
pub(crate) const PACKAGE_LIST: &[u8] = b"shelf/";
pub(crate) const PROBATION: &[u8] = b"probation/";
pub(crate) const ROTATION: &[u8] = b"rotation/";
/// The key prefix of the devices' registrations for wakes (push notifications). The entry hash follows.
pub(crate) const WAKE: &[u8] = b"wake/";
/// The state of a group's retention chain ([`retention`](crate::weald::realm::retention)).
pub(crate) const RETENTION: &[u8] = b"retention/";
/// The key prefix of the destructions (authorizations to delete one target). The group and `destruction_name` follow.
pub(crate) const DESTRUCTION: &[u8] = b"destruction/";
/// The transparency log by its sequence number.
pub(crate) const TRANSPARENCY: &[u8] = b"transparency/";

/// Concatenates a prefix and parts into a key.
pub(crate) fn key(prefix: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut key = prefix.to_vec();
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// The smallest key that sorts after `key`, from which a scan continues.
pub(crate) fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

pub(crate) fn grant_key(hash: &EntryHash) -> Vec<u8> {
    key(GRANT, &[&hash.0])
}

pub(crate) fn invite_key(token: &Token) -> Vec<u8> {
    key(INVITE, &[&token.0])
}

pub(crate) fn seat_key(token: &Token, nonce: &Nonce) -> Vec<u8> {
    key(SEAT, &[&token.0, &nonce.0])
}

pub(crate) fn commit_key(token: &Token, nonce: &Nonce, group: &GroupId) -> Vec<u8> {
    key(COMMIT, &[&token.0, &nonce.0, &group.0])
}

pub(crate) fn attempt_key(token: &Token, source: &[u8; 32]) -> Vec<u8> {
    key(ATTEMPT, &[&token.0, source])
}

pub(crate) fn probation_key(device: &PublicKey) -> Vec<u8> {
    key(PROBATION, &[&device.0])
}

pub(crate) fn rotation_key(recovery: &PublicKey) -> Vec<u8> {
    key(ROTATION, &[&recovery.0])
}

pub(crate) fn wake_key(entry: &EntryHash) -> Vec<u8> {
    key(WAKE, &[&entry.0])
}

pub(crate) fn retention_key(group: &GroupId) -> Vec<u8> {
    key(RETENTION, &[&group.0])
}

pub(crate) fn destruction_key(group: &GroupId, name: &Hash) -> Vec<u8> {
    key(DESTRUCTION, &[&group.0, &name.0])
}

/// The change that stores `value` under `key`.
pub(crate) fn put<T: Encode<()>>(key: Vec<u8>, value: &T) -> Write {
    // Encoding into a `Vec` cannot fail.
    let bytes = minicbor::to_vec(value).unwrap_or_default();
    Write {
        key,
        value: Some(Bytes::from(bytes)),
    }
}

/// The change that stores raw bytes.
pub(crate) fn put_raw(key: Vec<u8>, value: impl Into<Bytes>) -> Write {
    Write {
        key,
        value: Some(value.into()),
    }
}

/// The change that removes a record.
pub(crate) fn remove(key: Vec<u8>) -> Write {
    Write { key, value: None }
}

/// Reads a stored record back.
pub(crate) fn get<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, StoreError> {
    minicbor::decode(bytes).map_err(|_| StoreError::Damaged)
}

/// Why a grant was voided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum VoidReason {
    #[n(0)]
    Revoked,
    #[n(1)]
    Superseded,
}

/// A provisional grant: it admits a device that reserved an invite's seat, for a limited time, although the access set
/// does not list it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Grant {
    #[n(0)]
    pub(crate) expires_ms: u64,
    /// The version of the first accepted access set that listed the device.
    #[n(1)]
    pub(crate) seen_version: Option<u64>,
    #[n(2)]
    pub(crate) voided: Option<VoidReason>,
}

impl Grant {
    /// Whether the grant admits its device now.
    pub(crate) fn is_live(&self, wall: WallTime) -> bool {
        self.voided.is_none() && wall < WallTime::from_ms(self.expires_ms)
    }
}

/// An invite's state. The collector also marks an expired invite as `Spent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum InviteState {
    #[n(0)]
    Live,
    #[n(1)]
    Revoked,
    #[n(2)]
    Spent,
}

/// A stored invite.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Invite {
    /// The signed invite as it was received. A large one is stored in the `invites` partition instead, and this is
    /// empty. It is also emptied when the invite ends.
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) record: Vec<u8>,
    #[n(1)]
    pub(crate) remaining: u8,
    #[n(2)]
    pub(crate) state: InviteState,
    /// Whether this is the workspace's bootstrap invite.
    #[n(3)]
    pub(crate) bootstrap: bool,
    #[n(4)]
    pub(crate) stored_ms: u64,
    /// The invite's expiry, copied from the record so that checking a seat need not decode it.
    #[n(5)]
    pub(crate) expires_ms: u64,
    #[n(6)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) code_hash: [u8; 32],
    #[n(7)]
    pub(crate) uses: u8,
    /// The ids of the groups that the invite covers (its *scopes*), back to back, strictly ascending.
    #[n(8)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) scopes: Vec<u8>,
    /// The bundles for joining the invite's groups that were uploaded after the invite was created, newest last. Their
    /// ciphertext is in the `invites` partition.
    #[n(9)]
    pub(crate) refreshed: Vec<Refreshed>,
    /// Epochs of the bundles that came with the record, in scope order.
    #[n(10)]
    pub(crate) issued_epochs: Vec<u64>,
    /// The key of the authorizer that issued the invite, which is needed after `record` has been emptied. Releases up
    /// to 0.5.0 neither write nor read it.
    #[n(11)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) issuer: Option<[u8; 32]>,
}

/// The group, epoch and upload time of an invite's bundle that was uploaded after the invite was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Refreshed {
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) group: [u8; 32],
    #[n(1)]
    pub(crate) epoch: u64,
    #[n(2)]
    pub(crate) uploaded_ms: u64,
}

impl Invite {
    /// Whether the group is in the invite's scope.
    pub(crate) fn has_scope(&self, group: &[u8]) -> bool {
        self.scopes.as_chunks::<32>().0.iter().any(|scope| scope == group)
    }

    /// The number of groups in the invite's scope.
    pub(crate) fn scope_count(&self) -> usize {
        self.scopes.len() / 32
    }
}

/// A reserved seat of an invite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Seat {
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) device_hash: [u8; 32],
    #[n(1)]
    pub(crate) expires_ms: u64,
    #[n(2)]
    pub(crate) consumed: bool,
    #[n(3)]
    pub(crate) released: bool,
    /// Whether the reservation has been extended, which is allowed once.
    #[n(4)]
    pub(crate) extended: bool,
}

impl Seat {
    /// Whether a joining device still holds this reservation on the invite, and has not used it yet.
    pub(crate) fn is_running(&self, wall: WallTime) -> bool {
        !self.consumed && self.is_reserved(wall)
    }

    /// Whether the reservation is neither released nor expired, even if it was used.
    pub(crate) fn is_reserved(&self, wall: WallTime) -> bool {
        !self.released && wall < WallTime::from_ms(self.expires_ms)
    }
}

/// Counts the wrong invite codes that one source has sent for one token, for the cooldown on guessing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Attempt {
    #[n(0)]
    pub(crate) failures: u32,
    #[n(1)]
    pub(crate) window_started_ms: u64,
    #[n(2)]
    pub(crate) cooldown_until_ms: u64,
}

impl Attempt {
    /// Whether the counting window or the cooldown is still running.
    pub(crate) fn is_live(&self, wall: WallTime) -> bool {
        self.cooldown_until_ms > wall.as_ms() || self.window_started_ms + CODE_COOLDOWN_MS > wall.as_ms()
    }
}

/// The record of a workspace's *genesis key*, which the relay generated to sign the bootstrap invite. The private half
/// is dropped after signing.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Genesis {
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) public_key: [u8; 32],
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) token: [u8; 16],
    #[n(2)]
    pub(crate) redeemed_ms: Option<u64>,
    /// When the workspace was created. Earlier releases did not record it.
    #[n(3)]
    pub(crate) created_ms: Option<u64>,
}

/// The bootstrap invite's link and code, sealed to an operator's key. Created once, in the same commit as the invite.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Handoff {
    /// The bootstrap invite's link, encrypted to the operator's key, in the base64 form that the `/handoff/` route
    /// serves.
    #[n(0)]
    pub blob: String,
    /// The bootstrap invite's one-time code, encrypted to the operator's key, in the base64 form that the `/handoff/`
    /// route serves.
    #[n(1)]
    pub sealed_code: String,
    /// The genesis key's fingerprint, lower-case hex.
    #[n(2)]
    pub fingerprint: String,
    /// When the handoff stops being served, Unix milliseconds.
    #[n(3)]
    pub expires_ms: u64,
    /// SHA-256 of the key that the handoff was sealed to.
    #[n(4)]
    #[cbor(with = "minicbor::bytes")]
    pub recipient: [u8; 32],
}

/// A superseded wrap. A wrap is a group's secret, encrypted for recovery.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PriorWrap {
    #[n(0)]
    pub(crate) epoch: u64,
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) ct: Vec<u8>,
    #[n(2)]
    pub(crate) expires_ms: u64,
}

/// The current and the previous wrap (a group's secret, encrypted for recovery) that are stored under one tag.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct StoredWrap {
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) group: [u8; 32],
    #[n(1)]
    pub(crate) epoch: u64,
    #[n(2)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) ct: Vec<u8>,
    #[n(3)]
    pub(crate) prior: Option<PriorWrap>,
}

/// The fields of a [`StoredWrap`] that tell whether its prior wrap has expired.
#[derive(Clone, Copy, Debug, Decode)]
pub(crate) struct PriorExpiry {
    #[n(3)]
    prior: Option<Expiry>,
}

/// The expiry field of a [`PriorWrap`].
#[derive(Clone, Copy, Debug, Decode)]
struct Expiry {
    #[n(2)]
    expires_ms: u64,
}

impl PriorExpiry {
    /// Whether there is a superseded wrap that has expired.
    pub(crate) fn is_over(&self, wall: WallTime) -> bool {
        self.prior.is_some_and(|prior| prior.expires_ms <= wall.as_ms())
    }
}

/// The id and expiry of one stored key package in a device's [`PackageList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PackageEntry {
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) expires_ms: u64,
}

/// The list of a device's stored key packages, in the order in which they are handed out. New ones, and fetched ones
/// that could not be delivered, go to the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PackageList {
    #[n(0)]
    pub(crate) next_id: u64,
    #[n(1)]
    pub(crate) entries: Vec<PackageEntry>,
}

impl PackageList {
    /// The number of packages that can still be served.
    pub(crate) fn live(&self, wall: WallTime) -> usize {
        self.entries
            .iter()
            .filter(|e| wall < WallTime::from_ms(e.expires_ms))
            .count()
    }
}

/// A device's wake registration.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WakeRow {
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) handle: [u8; 16],
    /// Mask of [`crate::core::wake::Category::bit`].
    #[n(1)]
    pub(crate) categories: u8,
    #[n(2)]
    pub(crate) expires_ms: u64,
    #[n(3)]
    pub(crate) updated_ms: u64,
}

impl WakeRow {
    /// Whether the registered device may still be woken.
    pub(crate) fn is_live(&self, wall: WallTime) -> bool {
        wall < WallTime::from_ms(self.expires_ms)
    }
}

// Omits the fields, because a handle must never appear in output.
impl std::fmt::Debug for WakeRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WakeRow")
    }
}

/// The restrictions that apply to a device after a recovery key has added it to the access set. See
/// [`chain`](crate::weald::realm::chain).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Probation {
    #[n(0)]
    pub(crate) introduced_version: u64,
    /// The concatenated hashes of the only entries that the device may remove during its probation. They are fixed
    /// (*pinned*) by the access set that added the device.
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) pinned: Vec<u8>,
    #[n(2)]
    pub(crate) cleared_version: Option<u64>,
}

/// One entry of the transparency log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Transparency {
    #[n(0)]
    pub(crate) kind: String,
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) body: Vec<u8>,
    #[n(2)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) prev_hash: [u8; 32],
    #[n(3)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) entry_hash: [u8; 32],
    #[n(4)]
    pub(crate) recorded_ms: u64,
}

/// The key of a marker that an import keeps in the main partition while it writes the workspace. A workspace that has
/// this marker cannot be loaded.
pub const UNFINISHED: &[u8] = b"importing";

/// The key of a record in the main partition that holds the lowest number for a new envelope, as 8 bytes big-endian.
pub const FIRST_SEQ: &[u8] = b"first-seq";
