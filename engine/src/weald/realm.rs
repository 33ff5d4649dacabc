//! The in-memory state of one workspace (docs/internals/architecture.md). All decisions about the workspace read this state.
//! Control records change here only after their commit is durable.
//!
//! It holds the access set and the *grants* (temporary admissions of invited devices), invites and their seats, key
//! package lists, push registrations, the media ledger and retention state, all decoded from the realm's main
//! partition. An unknown or undecodable record fails the load. Rate limits, except those on wrong invite codes, and the
//! registry of connections exist only in memory.

pub(crate) mod allowance;
pub(crate) mod blocking;
pub mod bootstrap;
mod causes;
pub(crate) mod chain;
pub mod code;
pub(crate) mod collected;
pub mod directory;
pub(crate) mod disk;
pub(crate) mod figures;
pub(crate) mod footprint;
pub(crate) mod group;
mod handshake_cache;
pub(crate) mod inspect;
pub(crate) mod ledger;
pub(crate) mod loads;
pub(crate) mod meter;
pub(crate) mod names;
pub(crate) mod object_store;
mod owners;
pub(crate) mod receipts;
pub(crate) mod records;
pub(crate) mod refusals;
pub(crate) mod retention;
pub(crate) mod sweep;
pub(crate) mod tables;
pub(crate) mod tenant_policy;
pub mod wake;

use crate::core::Cause;
use crate::core::budget::{LogThrottle, Minute};
use crate::core::event::ConnId;
use crate::weald::ids::{DeviceIdx, RealmIdx, Table};
use crate::weald::limits::GROUPS_PER_WORKSPACE;
use crate::weald::refusal::Refusal;
use allowance::Allowances;
use bytes::Bytes;
use chain::{Chain, Head};
use directory::Directory;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::{Generation, RealmId, StoreError};
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, PublicKey, Salt, Token};
use drover_wire::weald::access::AccessSet;
use footprint::Footprint;
use hashbrown::{HashMap, HashSet};
use ledger::{Budget, Ledger};
use minicbor::{Decode, Encode};
use receipts::{Categories, Receipts};
use records::{Attempt, Genesis, Grant, Handoff, Invite, InviteState, PackageList, Seat};
use retention::{Destruction, Retention};
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::sync::Arc;
use tenant_policy::{State, TenantPolicy};
use wake::Registrations;

/// A device's SEND, retention and media budgets, shared by all its sockets; reconnecting does not clear them.
#[derive(Debug, Default)]
pub(crate) struct Device {
    pub(crate) frames: Minute,
    pub(crate) bytes: Minute,
    /// The device's requests about groups' retention chains in the current minute, for their rate limit. Aborts of
    /// multipart uploads count too.
    pub(crate) chain: Minute,
    pub(crate) blobs: Budget,
}

/// How a realm admits a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Admission {
    /// The device is in the newest access set.
    #[n(0)]
    InSet,
    /// The device has a provisional grant, the temporary admission of an invited device, that is neither expired nor
    /// voided.
    #[n(1)]
    Provisional,
    /// The workspace has no access set yet, and the device has a seat on the bootstrap invite. Reserving a seat also
    /// gives a grant (a temporary admission), which makes the device `Provisional`. So this applies only if that grant
    /// is missing, expired or voided.
    #[n(2)]
    Founding,
    /// The device is not admitted.
    #[n(3)]
    Refused,
}

/// One workspace in memory.
#[derive(Debug)]
pub(crate) struct Realm {
    pub(crate) id: RealmId,
    /// The realm's position on this shard. It is set when a shard has loaded the realm.
    pub(crate) index: RealmIdx,
    /// The cluster generation under which the realm was loaded. Every write carries it, so that the store can refuse
    /// those of a former owner. It is set together with `index`.
    pub(crate) generation: Generation,
    pub(crate) salt: Salt,
    pub(crate) tenant_policy: TenantPolicy,
    pub(crate) chain: Chain,
    pub(crate) grants: HashMap<EntryHash, Grant>,
    pub(crate) invites: HashMap<Token, Invite>,
    pub(crate) seats: HashMap<(Token, Nonce), Seat>,
    /// The groups for which a joining device has sent JOIN's commit step. The token and the nonce identify the device's
    /// seat, which is its reservation of one use of the invite.
    pub(crate) commits: HashSet<(Token, Nonce, GroupId)>,
    pub(crate) attempts: HashMap<(Token, [u8; 32]), Attempt>,
    pub(crate) genesis: Option<Genesis>,
    /// The sealed bootstrap invite, until it is redeemed, or collected after its expiry.
    pub(crate) handoff: Option<Arc<Handoff>>,
    /// Key packages by `H(device key)`.
    pub(crate) package_lists: HashMap<Hash, PackageList>,
    pub(crate) wakes: Registrations,
    pub(crate) receipts: Receipts,
    /// The records of the workspace's media objects and multipart uploads.
    pub(crate) ledger: Ledger,
    /// The retention chain of every group that has one.
    retention: HashMap<GroupId, Retention>,
    /// Groups that accept no new envelopes. Derived from `retention`, so that SEND's check is cheap.
    frozen: HashSet<GroupId>,
    /// The signed authorizations to delete one target each, by group and `destruction_name`.
    pub(crate) destructions: HashMap<(GroupId, Hash), Destruction>,
    /// Next number and last hash of the transparency log.
    pub(crate) transparency: (u64, Hash),
    /// The workspace's envelope and handshake bytes, which count against the limit on its log. Bytes that were accepted
    /// but are not durable yet are included.
    pub(crate) log_bytes: u64,
    /// The sizes of the workspace's control records.
    pub(crate) footprint: Footprint,
    pub(crate) allowances: Allowances,
    /// The lowest sequence number that a new envelope may get. An import of this single workspace sets it above any
    /// number that clients can have seen. Otherwise it is 0.
    pub(crate) first_seq: u64,
    /// Connections by the entry that admitted them, so that a removed device can be evicted.
    pub(crate) registry: HashMap<EntryHash, Vec<ConnId>>,
    pub(crate) devices: Table<DeviceIdx, Device>,
    device_indexes: HashMap<PublicKey, DeviceIdx>,
    /// Bytes that the whole workspace has sent to be stored in the current minute.
    pub(crate) ingress: Minute,

    /// Set while a control operation waits for the store. Only one runs at a time, so the others stay queued.
    pub(crate) busy: bool,
    /// Set once the running control operation has made a commit that both adds bytes and fits the workspace's limits.
    /// The operation's further commits are then not checked, because refusing one would leave it half done.
    pub(crate) is_charged: bool,
    /// Throttles the log line about reaching the group limit.
    pub(crate) groups_full: LogThrottle,
    /// The devices that were most recently removed from the access set, oldest first. The list only selects the cause
    /// that is reported when such a device is refused.
    removed: VecDeque<EntryHash>,
}

impl Realm {
    /// Builds a realm from the records of its control partition and the log's count of accepted bytes.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if a record can't be read, the salt is missing, or the newest access set does not have
    /// the version in the `HEAD` record. `StoreError::NotCommitted` if an import of the workspace has not finished.
    pub(crate) fn from_records(
        id: RealmId,
        stored: &[(Vec<u8>, Bytes)],
        log_bytes: u64,
    ) -> Result<Self, StoreError> {
        let tenant_policy = match stored.iter().find(|(key, _)| key == records::TENANT_POLICY) {
            Some((_, value)) => records::get(value)?,
            None => TenantPolicy::default(),
        };
        let mut realm = Self::empty(id, tenant_policy, log_bytes);

        let mut is_salted = false;
        let mut head_version = None;
        let mut newest_set = None;
        for (key, value) in stored {
            if key == records::SALT {
                realm.salt = Salt::from_slice(value).ok_or(StoreError::Damaged)?;
                is_salted = true;
            } else if key == records::TENANT_POLICY || realm.tenant_policy.state == State::Deleting {
                // The policy (the state and limits that the operator has set) was read above. A workspace that is being
                // deleted admits nobody, so it needs none of its remaining records, which a partial deletion may have
                // left inconsistent.
            } else if key == records::HEAD {
                head_version = Some(stored_u64(value)?);
            } else if key == records::UNFINISHED {
                // An import has written only part of the workspace. That is no damage, so a later load may succeed.
                return Err(StoreError::NotCommitted);
            } else if key.starts_with(records::SET) {
                newest_set = Some(value); // ascending by version
            } else {
                realm.load_record(key, value)?;
            }
        }

        if !is_salted {
            return Err(StoreError::Damaged);
        }
        if let Some(bytes) = newest_set {
            let set = AccessSet::decode(bytes).map_err(|_| StoreError::Damaged)?;
            if head_version != Some(set.version) {
                return Err(StoreError::Damaged);
            }
            realm.chain.head = Some(Head::new(set));
        }
        Ok(realm)
    }

    /// An empty realm that has only its policy, which is the state and the limits that the operator has set. `salt` is
    /// a placeholder until its record is read, and so are `index` and `generation` until a shard has loaded the realm.
    fn empty(id: RealmId, tenant_policy: TenantPolicy, log_bytes: u64) -> Self {
        let empty_transparency_log = (0, Hash([0; 32])); // the next entry's number and the last entry's hash
        Self {
            id,
            index: RealmIdx::from_core(0),
            generation: GENERATION,
            salt: Salt([0; 32]),
            tenant_policy,
            chain: Chain::default(),
            grants: HashMap::new(),
            invites: HashMap::new(),
            seats: HashMap::new(),
            commits: HashSet::new(),
            attempts: HashMap::new(),
            genesis: None,
            handoff: None,
            package_lists: HashMap::new(),
            wakes: Registrations::default(),
            receipts: Receipts::default(),
            ledger: Ledger::default(),
            retention: HashMap::new(),
            frozen: HashSet::new(),
            destructions: HashMap::new(),
            transparency: empty_transparency_log,
            log_bytes,
            footprint: Footprint::default(),
            allowances: Allowances::default(),
            first_seq: 0,
            registry: HashMap::new(),
            devices: Table::default(),
            device_indexes: HashMap::new(),
            ingress: Minute::default(),

            busy: false,
            is_charged: false,
            groups_full: LogThrottle::default(),
            removed: VecDeque::new(),
        }
    }

    /// Applies a stored record that can be decoded without any other. Records must be applied in ascending key order.
    fn load_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let tail = |prefix: &[u8]| key.strip_prefix(prefix);
        if key == records::FIRST_SEQ {
            self.first_seq = stored_u64(value)?;
        } else if key == records::GENESIS {
            self.genesis = Some(records::get(value)?);
        } else if key == records::HANDOFF {
            self.handoff = Some(Arc::new(records::get(value)?));
        } else if let Some(hash) = tail(records::GRANT) {
            let entry = EntryHash::from_slice(hash).ok_or(StoreError::Damaged)?;
            self.grants.insert(entry, records::get(value)?);
        } else if let Some(token) = tail(records::INVITE) {
            let token = Token::from_slice(token).ok_or(StoreError::Damaged)?;
            self.invites.insert(token, records::get(value)?);
        } else if let Some(rest) = tail(records::SEAT) {
            let (token, nonce) = rest.split_at_checked(16).ok_or(StoreError::Damaged)?;
            let token = Token::from_slice(token).ok_or(StoreError::Damaged)?;
            let nonce = Nonce::from_slice(nonce).ok_or(StoreError::Damaged)?;
            self.seats.insert((token, nonce), records::get(value)?);
        } else if let Some(rest) = tail(records::COMMIT) {
            let id = |from: usize, to: usize| rest.get(from..to).ok_or(StoreError::Damaged);
            let token = Token::from_slice(id(0, 16)?).ok_or(StoreError::Damaged)?;
            let nonce = Nonce::from_slice(id(16, 32)?).ok_or(StoreError::Damaged)?;
            let group = GroupId::from_slice(id(32, rest.len())?).ok_or(StoreError::Damaged)?;
            self.commits.insert((token, nonce, group));
        } else if let Some(rest) = tail(records::ATTEMPT) {
            let (token, source) = rest.split_at_checked(16).ok_or(StoreError::Damaged)?;
            let token = Token::from_slice(token).ok_or(StoreError::Damaged)?;
            let source = source.try_into().map_err(|_| StoreError::Damaged)?;
            self.attempts.insert((token, source), records::get(value)?);
        } else if let Some(device_hash) = tail(records::PACKAGE_LIST) {
            let device_hash = Hash::from_slice(device_hash).ok_or(StoreError::Damaged)?;
            self.package_lists.insert(device_hash, records::get(value)?);
        } else if let Some(entry) = tail(records::WAKE) {
            let entry = EntryHash::from_slice(entry).ok_or(StoreError::Damaged)?;
            self.wakes.insert(entry, records::get(value)?);
        } else if let Some(device) = tail(records::PROBATION) {
            let stored: records::Probation = records::get(value)?;
            let device = PublicKey::from_slice(device).ok_or(StoreError::Damaged)?;
            // The field is written as whole 32-byte hashes, so there is no remainder to check.
            let pinned = stored.pinned.as_chunks().0.iter().copied().map(EntryHash);
            let probation = chain::Probation {
                introduced_version: stored.introduced_version,
                pinned: pinned.collect(),
                cleared_version: stored.cleared_version,
            };
            self.chain.probations.insert(device, probation);
        } else if let Some(recovery) = tail(records::ROTATION) {
            let recovery = PublicKey::from_slice(recovery).ok_or(StoreError::Damaged)?;
            self.chain
                .rotations
                .insert(recovery, WallTime::from_ms(stored_u64(value)?));
        } else if let Some(group) = tail(records::RETENTION) {
            let group = GroupId::from_slice(group).ok_or(StoreError::Damaged)?;
            self.retain(group, Retention::from_record(group, value)?);
        } else if let Some(rest) = tail(records::DESTRUCTION) {
            let (group, name) = rest.split_at_checked(32).ok_or(StoreError::Damaged)?;
            let group = GroupId::from_slice(group).ok_or(StoreError::Damaged)?;
            let name = Hash::from_slice(name).ok_or(StoreError::Damaged)?;
            self.destructions.insert((group, name), records::get(value)?);
        } else if let Some(seq) = tail(records::TRANSPARENCY) {
            let seq = stored_u64(seq)?;
            let entry: records::Transparency = records::get(value)?;
            // The log's newest entry is applied last, so its number and hash remain.
            let next_seq = seq + 1;
            self.transparency = (next_seq, Hash(entry.entry_hash));
        } else if !self.ledger.apply(key, Some(value))? {
            return Err(StoreError::Damaged); // not a ledger key either, so perhaps from a newer release
        }
        Ok(())
    }

    /// The state of a group's retention chain.
    pub(crate) fn retention(&self, group: &GroupId) -> Option<&Retention> {
        self.retention.get(group)
    }

    /// Sets the state of a group's retention chain, and updates `frozen`.
    pub(crate) fn retain(&mut self, group: GroupId, state: Retention) {
        if state.frozen.is_some() {
            self.frozen.insert(group);
        } else {
            self.frozen.remove(&group);
        }
        self.retention.insert(group, state);
    }

    /// The frozen groups, ascending.
    pub(crate) fn frozen(&self) -> Vec<GroupId> {
        let mut frozen: Vec<GroupId> = self.frozen.iter().copied().collect();
        frozen.sort_unstable();
        frozen
    }

    /// The error for a new envelope in this group, if the group is frozen.
    pub(crate) fn frozen_refusal(&self, group: &GroupId) -> Option<Refusal> {
        if self.frozen.is_empty() || !self.frozen.contains(group) {
            return None;
        }
        self.retention.get(group).map(Retention::frozen_refusal)
    }

    /// The groups that have a retention policy or a destruction (an authorization to delete one target). A DROP needs
    /// one of the two, so no other group can have had envelopes deleted.
    pub(crate) fn groups_with_deletions(&self) -> BTreeSet<GroupId> {
        let with_policy = self.retention.iter().filter(|(_, chain)| chain.policy.is_some());
        let with_destruction = self.destructions.keys().map(|(group, _)| *group);
        with_policy
            .map(|(group, _)| *group)
            .chain(with_destruction)
            .collect()
    }

    /// Whether a retention policy or a destruction (an authorization to delete one target) is in effect for the group.
    /// Each takes effect at its `not_before_s`.
    pub(crate) fn may_delete_in(&self, group: &GroupId, now_s: u64) -> bool {
        let policy = self.retention(group).and_then(|chain| chain.policy.as_ref());
        policy.is_some_and(|policy| policy.not_before_s <= now_s)
            || (self.destructions.iter()).any(|((of, _), it)| of == group && it.not_before_s <= now_s)
    }

    /// Whether the device may sign the next access set.
    pub(crate) fn is_authorizer(&self, device: &PublicKey) -> bool {
        let head = self.chain.head.as_ref();
        head.is_some_and(|head| head.set.authorizers.binary_search(device).is_ok())
    }

    /// Returns the device's current admission and its entry hash.
    pub(crate) fn admits(&self, device: &PublicKey, wall: WallTime) -> (Admission, EntryHash) {
        let entry = EntryHash::of(device, &self.salt);
        (self.admits_entry(&entry, wall), entry)
    }

    /// Like `admits`, for an entry hash.
    pub(crate) fn admits_entry(&self, entry: &EntryHash, wall: WallTime) -> Admission {
        let head = self.chain.head.as_ref();
        if head.is_some_and(|head| head.entries.contains(entry)) {
            Admission::InSet
        } else if self.grants.get(entry).is_some_and(|g| g.is_live(wall)) {
            Admission::Provisional
        } else if head.is_none() && self.founders(wall).any(|(hash, _)| hash == *entry) {
            Admission::Founding
        } else {
            Admission::Refused
        }
    }

    /// The number of devices in the newest access set.
    pub(crate) fn devices_in_set(&self) -> usize {
        let head = self.chain.head.as_ref();
        head.map_or(0, |head| chain::device_count(&head.set))
    }

    /// The workspace's limit on devices, if it has no place for another one. A device takes a place while it is in the
    /// access set or has a live grant.
    ///
    /// An access set is never checked against this limit. A client publishes the set after its MLS commit, so a refusal
    /// would come too late, and would hold up the removals in that set and in all later ones.
    pub(crate) fn reached_device_limit(&self, wall: WallTime) -> Option<u64> {
        let limit = self.tenant_policy.devices?;
        let is_joining = |entry: &&EntryHash| self.admits_entry(entry, wall) == Admission::Provisional;
        let taken = self.devices_in_set() + self.grants.keys().filter(is_joining).count();
        (taken as u64 >= limit).then_some(limit)
    }

    /// The devices that hold an unused, unexpired seat on the bootstrap invite, each with the seat's expiry. There are
    /// none once that invite has been redeemed.
    pub(crate) fn founders(&self, wall: WallTime) -> impl Iterator<Item = (EntryHash, WallTime)> + '_ {
        let token = self
            .genesis
            .as_ref()
            .filter(|g| g.redeemed_ms.is_none())
            .map(|g| Token(g.token));
        self.seats
            .iter()
            .filter(move |((t, _), seat)| Some(*t) == token && seat.is_running(wall))
            .map(|(_, seat)| (EntryHash(seat.device_hash), WallTime::from_ms(seat.expires_ms)))
    }

    /// Whether the workspace has a bootstrap invite that has not been redeemed yet.
    pub(crate) fn is_unspent(&self) -> bool {
        self.genesis.as_ref().is_some_and(|g| g.redeemed_ms.is_none())
    }

    /// The invite with this token, unless it is revoked, used up or expired.
    pub(crate) fn live_invite(&self, token: &Token, wall: WallTime) -> Option<&Invite> {
        self.invites
            .get(token)
            .filter(|i| i.state == InviteState::Live && wall < WallTime::from_ms(i.expires_ms))
    }

    /// The index of a device's budgets. Indexes are never freed, because budgets must outlive connections; only admitted
    /// devices get one.
    pub(crate) fn device_idx(&mut self, key: &PublicKey) -> DeviceIdx {
        *self
            .device_indexes
            .entry(*key)
            .or_insert_with(|| self.devices.push(Device::default()))
    }

    /// The workspace's authenticated connections, in no order.
    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.registry.values().flatten().copied()
    }

    /// Adds a connection to `registry`, the list of each device's connections.
    pub(crate) fn enter(&mut self, entry: EntryHash, conn: ConnId) {
        self.registry.entry(entry).or_default().push(conn);
        if self.wakes.get(&entry).is_some() {
            self.receipts.follow(entry);
        }
    }

    /// Removes a connection from the registry. If it was the device's last one, the device can be woken from now on,
    /// and this returns the categories of the events that it may not have seen. Otherwise it returns 0.
    pub(crate) fn leave(&mut self, entry: &EntryHash, conn: ConnId) -> Categories {
        let Some(conns) = self.registry.get_mut(entry) else {
            return 0;
        };
        conns.retain(|c| *c != conn);
        if !conns.is_empty() {
            return 0;
        }

        self.registry.remove(entry);
        self.wakes.force_scan();
        self.receipts.forget(entry)
    }

    /// Updates the directory's copy of the realm's founders (devices with a seat on the bootstrap invite, until the first
    /// access set is published) and of its handoff (the sealed bootstrap invite).
    pub(crate) fn note_founders(&self, directory: &Directory, wall: WallTime) {
        let founders = (self.chain.head.is_none() && self.is_unspent())
            .then(|| (self.salt, self.founders(wall).collect()));
        directory.set_founders(&self.id, founders);
        directory.set_handoff(&self.id, self.handoff.clone());
    }

    /// The groups among `groups` that have no owner, deduplicated, and only as many as the workspace has room for.
    pub(crate) fn unclaimed(
        &mut self,
        groups: &[GroupId],
        directory: &Directory,
        now: MonoTime,
    ) -> Vec<GroupId> {
        let mut unknown: Vec<GroupId> = Vec::new();
        for group in groups {
            if directory.group(group).is_none() && !unknown.contains(group) {
                unknown.push(*group);
            }
        }

        let room = GROUPS_PER_WORKSPACE.saturating_sub(directory.group_count(&self.id));
        if unknown.len() > room {
            // The warning is throttled, because every AUTH that names a further group gets here. The limit is logged
            // as `rows`, because each group takes one row in the store's directory.
            if let Some(suppressed) = self.groups_full.due(now) {
                tracing::warn!(
                    rows = GROUPS_PER_WORKSPACE,
                    suppressed,
                    "a workspace has all the groups it may have"
                );
            }
            unknown.truncate(room);
        }
        unknown
    }
}

/// Decodes a number that is stored as 8 bytes, big-endian.
fn stored_u64(bytes: &[u8]) -> Result<u64, StoreError> {
    let bytes = bytes.try_into().map_err(|_| StoreError::Damaged)?;
    Ok(u64::from_be_bytes(bytes))
}

/// The generation that offline commands use when they write to a store that no relay has open.
pub(crate) const GENERATION: drover_storage::Generation = drover_storage::Generation::FIRST;

/// A realm's answer to whether it admits the device of an AUTH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The realm's decision, and the device's entry hash in that realm.
    Decided(Admission, EntryHash),
    /// The device is not admitted.
    Refused(Cause),
    /// The realm could not be loaded from the store, or its owner was not reached.
    StoreDown,
}
