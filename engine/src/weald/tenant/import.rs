//! Builds the stored form of a workspace that another relay held. The caller validates what it passes, and passes
//! each thing once. Times are Unix milliseconds.

use crate::core::import::{Sink, control};
use crate::weald::control::bundles::{bundle_key, invites_partition, record_key};
use crate::weald::control::keys::{package_key, package_list_write, packages_partition};
use crate::weald::control::wrap::{wrap_key, wraps_partition};
use crate::weald::limits;
use crate::weald::log::drops;
use crate::weald::realm::bootstrap::{FIRST_WORKSPACE, realm_key};
use crate::weald::realm::ledger::{Ledger, imported_object};
use crate::weald::realm::records::{Handoff, InviteState, VoidReason, put, put_raw};
use crate::weald::realm::retention::{
    Retention, chains_partition, control_key, destruction_name, manifest_key,
};
use crate::weald::realm::{records, retention};
use drover_media::time::WallTime;
use drover_storage::archive::Item;
use drover_storage::control::{DirectoryKind, Write};
use drover_storage::stream::{Kind, Stream};
use drover_storage::{Partition, RealmId};
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, PublicKey, Salt, Token, WrapTag};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::invite::Record;
use drover_wire::weald::retention::{Control, Destruction, Manifest, Policy};

/// The largest handshake message.
pub const HANDSHAKE_BYTES_MAX: usize = limits::HANDSHAKE_BYTES_MAX;
/// The largest key package.
pub const KEY_PACKAGE_BYTES_MAX: usize = limits::KEY_PACKAGE_BYTES_MAX;

/// How an invite or a grant ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// An authorizer revoked the invite.
    Revoked,
    /// For an invite: it was used up or has expired. For a grant: its device entered the access set, and a later set
    /// removed it.
    Otherwise,
}

/// An invite that is being gathered for [`Workspace::invite`].
pub struct Invite {
    token: Token,
    stored: records::Invite,
    /// Seats that are reserved or used.
    taken: u8,
}

impl Invite {
    /// A live invite. `body` is the encoding of `record`.
    pub fn new(record: &Record, body: Vec<u8>, remaining: u8, bootstrap: bool, stored_ms: u64) -> Self {
        let stored = records::Invite {
            record: body,
            remaining,
            state: InviteState::Live,
            bootstrap,
            stored_ms,
            expires_ms: record.expires_ms,
            code_hash: record.code_hash.0,
            uses: record.uses,
            scopes: record.scopes.iter().flat_map(|group| group.0).collect(),
            refreshed: Vec::new(),
            issued_epochs: record.bundles.iter().map(|(_, epoch, _)| *epoch).collect(),
            issuer: (!bootstrap).then_some(record.issuer.0),
        };
        Self {
            token: record.token,
            stored,
            taken: 0,
        }
    }

    /// Ends the invite. Its state is kept, but the record that its issuer signed is discarded. Call it before
    /// [`Workspace::bundle`], or bundles are stored that an ended invite must not have.
    pub fn end(&mut self, how: Ended) {
        self.stored.record = Vec::new();
        self.stored.state = InviteState::Spent;
        if how == Ended::Revoked {
            self.stored.state = InviteState::Revoked;
            self.stored.remaining = 0;
            self.stored.code_hash = [0; 32];
        }
    }

    /// Whether the invite may get another bundle for `group`, beyond the one that it was issued with. It must be live,
    /// cover the group, and have fewer than `REFRESHED_KEPT` such bundles for it.
    pub fn takes_bundle(&self, group: &GroupId) -> bool {
        let held = self
            .stored
            .refreshed
            .iter()
            .filter(|bundle| bundle.group == group.0);
        self.stored.state == InviteState::Live
            && self.stored.has_scope(&group.0)
            && held.count() < limits::REFRESHED_KEPT
    }
}

/// The state of a seat.
#[derive(Clone, Copy, Debug)]
pub struct SeatState {
    /// The seat's device has joined every group of the invite, which uses the seat up.
    pub consumed: bool,
    /// The seat was returned to the invite.
    pub released: bool,
    /// The device has sent a JOIN that parks the seat, which keeps it reserved until the invite expires.
    pub extended: bool,
}

/// A group's retention chain that is being gathered for [`Workspace::chain`].
#[derive(Default)]
pub struct Chain {
    state: Retention,
    manifest: Option<Manifest>,
}

impl Chain {
    /// The newest retention control that has been added to the chain so far.
    pub fn control(&self) -> Option<&Control> {
        self.state.control.as_ref()
    }

    /// Notes a control that conflicted with an accepted one.
    pub fn conflict(&mut self, control: &Control, at_ms: u64) {
        self.state.freeze(control, WallTime::from_ms(at_ms));
    }

    /// Replaces the latest manifest. Returns whether there was one.
    pub fn manifest(&mut self, manifest: Manifest) -> bool {
        self.state.manifest = Some((manifest.sequence, manifest.digest()));
        self.manifest.replace(manifest).is_some()
    }

    /// Replaces the active policy. Returns whether there was one.
    pub fn policy(&mut self, policy: Policy) -> bool {
        self.state.policy.replace(policy).is_some()
    }
}

/// The archive item of an envelope, whose wire encoding is `encoded`. A group's envelopes must be passed in ascending
/// order of their sequence numbers.
pub fn envelope<'a>(envelope: &Envelope<'_>, encoded: &'a [u8]) -> Item<'a> {
    Item::Record {
        stream: Stream {
            kind: Kind::ENVELOPES,
            key: envelope.group.0,
        },
        seq: envelope.seq,
        id: envelope.hash,
        budget_bytes: envelope.ct.len() as u32,
        bytes: encoded,
    }
}

/// Writes the records of one workspace.
pub struct Workspace<'a> {
    realm: &'a RealmId,
    sink: &'a mut dyn Sink,
}

impl<'a> Workspace<'a> {
    /// A writer for the workspace with this id.
    pub fn new(realm: &'a RealmId, sink: &'a mut dyn Sink) -> Self {
        Self { realm, sink }
    }

    fn main(&mut self, write: &Write) {
        control(self.sink, &Partition::main(self.realm.clone()), write);
    }

    /// Writes a directory entry that registers `name` to the workspace. Only the workspace's own entry has a `value`.
    fn claim_name(&mut self, kind: DirectoryKind, name: &[u8], value: &[u8]) {
        let owner = &self.realm.0;
        self.sink.item(Item::Name {
            kind,
            name,
            owner,
            value,
        });
    }

    /// Writes the workspace's directory entry and its salt. `is_first` marks the workspace that the relay would have
    /// created at its first start.
    pub fn create(&mut self, salt: &Salt, is_first: bool) {
        let key = realm_key(self.realm);
        self.claim_name(key.kind, &key.name, if is_first { FIRST_WORKSPACE } else { &[] });
        self.main(&put_raw(records::SALT.to_vec(), salt.0.to_vec()));
    }

    /// The public half of the genesis key, and the token of the bootstrap invite.
    pub fn genesis(&mut self, public_key: [u8; 32], token: Token, redeemed_ms: Option<u64>) {
        let genesis = records::Genesis {
            created_ms: None,
            public_key,
            token: token.0,
            redeemed_ms,
        };
        self.main(&put(records::GENESIS.to_vec(), &genesis));
    }

    /// Writes the workspace's handoff: its bootstrap invite, encrypted to the operator's key.
    pub fn handoff(&mut self, handoff: &Handoff) {
        self.main(&put(records::HANDOFF.to_vec(), handoff));
    }

    /// An access set, as it was received.
    pub fn access_set(&mut self, version: u64, body: Vec<u8>) {
        self.main(&put_raw(
            records::key(records::SET, &[&version.to_be_bytes()]),
            body,
        ));
    }

    /// The version of the newest access set.
    pub fn access_head(&mut self, version: u64) {
        self.main(&put_raw(records::HEAD.to_vec(), version.to_be_bytes().to_vec()));
    }

    /// The probation of a device that a recovery key added. `pinned` are the entries that it may remove.
    pub fn probation(
        &mut self,
        device: &PublicKey,
        introduced_version: u64,
        pinned: &[EntryHash],
        cleared_version: Option<u64>,
    ) {
        let pinned = pinned.iter().flat_map(|entry| entry.0).collect();
        let probation = records::Probation {
            introduced_version,
            pinned,
            cleared_version,
        };
        self.main(&put(records::probation_key(device), &probation));
    }

    /// Writes the time from which a recovery key may not sign a rotation for a day, usually that of its last rotation.
    pub fn rotation(&mut self, recovery: &PublicKey, at_ms: u64) {
        self.main(&put_raw(
            records::rotation_key(recovery),
            at_ms.to_be_bytes().to_vec(),
        ));
    }

    /// Writes a provisional grant, which admits an invited device for a limited time although the access set does not
    /// list it.
    pub fn grant(
        &mut self,
        device: &EntryHash,
        expires_ms: u64,
        seen_version: Option<u64>,
        voided: Option<Ended>,
    ) {
        let voided = voided.map(|how| match how {
            Ended::Revoked => VoidReason::Revoked,
            Ended::Otherwise => VoidReason::Superseded,
        });
        self.main(&put(
            records::grant_key(device),
            &records::Grant {
                expires_ms,
                seen_version,
                voided,
            },
        ));
    }

    /// An entry of the transparency log. Returns its hash.
    pub fn transparency(
        &mut self,
        seq: u64,
        kind: String,
        body: Vec<u8>,
        prev_hash: Hash,
        recorded_ms: u64,
    ) -> Hash {
        let hash = Hash::of(&[&prev_hash.0, &body]);
        let entry = records::Transparency {
            kind,
            body,
            prev_hash: prev_hash.0,
            entry_hash: hash.0,
            recorded_ms,
        };
        self.main(&put(
            records::key(records::TRANSPARENCY, &[&seq.to_be_bytes()]),
            &entry,
        ));
        hash
    }

    /// Writes one key package. `device_hash` is the hash of the key of the device that it belongs to.
    pub fn key_package(&mut self, device_hash: &Hash, id: u64, package: Vec<u8>) {
        control(
            self.sink,
            &packages_partition(self.realm),
            &put_raw(package_key(device_hash, id), package),
        );
    }

    /// Writes the list of a device's key packages. `packages` has the id and expiry of each, by ascending
    /// id.
    pub fn shelf(&mut self, device_hash: &Hash, packages: &[(u64, u64)]) {
        let entries = packages
            .iter()
            .map(|&(id, expires_ms)| records::PackageEntry { id, expires_ms });
        let next_id = packages.last().map_or(1, |(id, _)| id + 1);
        self.main(&package_list_write(
            device_hash,
            &records::PackageList {
                next_id,
                entries: entries.collect(),
            },
        ));
    }

    /// A device's wake registration.
    pub fn wake(
        &mut self,
        entry: &EntryHash,
        handle: [u8; 16],
        categories: u8,
        expires_ms: u64,
        updated_ms: u64,
    ) {
        self.claim_name(DirectoryKind::WakeHandle, &handle, &[]);
        let row = records::WakeRow {
            handle,
            categories,
            expires_ms,
            updated_ms,
        };
        self.main(&put(records::wake_key(entry), &row));
    }

    /// The operator's limit on the workspace's media.
    pub fn quota(&mut self, limit_bytes: u64) {
        self.main(&Ledger::limit_record(Some(limit_bytes)));
    }

    /// Writes the record of a media object. It is claimed by a manifest if `claimed_ms` is set, and otherwise only
    /// reserved.
    pub fn object(&mut self, key: (GroupId, Hash), bytes: u64, expires_ms: u64, claimed_ms: Option<u64>) {
        self.main(&imported_object(key, bytes, expires_ms, claimed_ms));
    }

    /// The bytes of all the workspace's ciphertexts and handshake messages.
    pub fn log_bytes(&mut self, bytes: u64) {
        self.sink.item(Item::Usage(&self.realm.0, bytes));
    }

    /// Writes a bundle that was uploaded after the invite was created. Call it only if [`Invite::takes_bundle`], and
    /// pass the newest bundle first.
    pub fn bundle(&mut self, invite: &mut Invite, group: GroupId, epoch: u64, ct: Vec<u8>, uploaded_ms: u64) {
        let refreshed = records::Refreshed {
            group: group.0,
            epoch,
            uploaded_ms,
        };
        invite.stored.refreshed.insert(0, refreshed);

        let write = put_raw(bundle_key(&invite.token, &group.0, epoch), ct);
        control(self.sink, &invites_partition(self.realm), &write);
    }

    /// Writes a seat (one use) of an invite, and counts it as taken unless it was released.
    pub fn seat(
        &mut self,
        invite: &mut Invite,
        nonce: &Nonce,
        device: EntryHash,
        expires_ms: u64,
        state: SeatState,
    ) {
        let SeatState {
            consumed,
            released,
            extended,
        } = state;
        if !released {
            invite.taken = invite.taken.saturating_add(1);
        }

        let seat = records::Seat {
            device_hash: device.0,
            expires_ms,
            consumed,
            released,
            extended,
        };
        self.main(&put(records::seat_key(&invite.token, nonce), &seat));
    }

    /// Writes a *scope commit*, the record that the holder of the seat `nonce` has joined `group`, one of the invite's
    /// scopes.
    pub fn scope_commit(&mut self, invite: &Invite, nonce: &Nonce, group: &GroupId) {
        self.main(&put_raw(
            records::commit_key(&invite.token, nonce, group),
            Vec::new(),
        ));
    }

    /// Writes the count of wrong codes that one source has sent for the invite.
    pub fn attempts(
        &mut self,
        invite: &Invite,
        source: &[u8; 32],
        failures: u32,
        window_started_ms: u64,
        cooldown_until_ms: u64,
    ) {
        let attempt = records::Attempt {
            failures,
            window_started_ms,
            cooldown_until_ms,
        };
        self.main(&put(records::attempt_key(&invite.token, source), &attempt));
    }

    /// Writes an invite. Call it after [`Self::bundle`] and [`Self::seat`] for that invite. Its remaining seats are
    /// capped at its number of uses minus the seats that are taken.
    pub fn invite(&mut self, invite: Invite) {
        let Invite {
            token,
            mut stored,
            taken,
        } = invite;
        stored.remaining = stored.remaining.min(stored.uses.saturating_sub(taken));

        if stored.record.len() > limits::RECORD_INLINE_BYTES {
            let write = put_raw(record_key(&token), std::mem::take(&mut stored.record));
            control(self.sink, &invites_partition(self.realm), &write);
        }

        self.claim_name(DirectoryKind::Token, &token.0, &[]);
        self.main(&put(records::invite_key(&token), &stored));
    }

    /// Registers a group id to the workspace in the directory.
    pub fn group(&mut self, group: &GroupId) {
        self.claim_name(DirectoryKind::Group, &group.0, &[]);
    }

    /// Writes the highest sequence number that a group has assigned, for a group that no longer stores that envelope.
    /// Call it after the group's envelopes.
    pub fn last_seq(&mut self, group: &GroupId, seq: u64) {
        self.sink.item(Item::Head(
            Stream {
                kind: Kind::ENVELOPES,
                key: group.0,
            },
            seq,
        ));
    }

    /// Writes a handshake message and returns its hash. A group's handshakes must be numbered from 0 without gaps.
    pub fn handshake(&mut self, group: &GroupId, seq: u64, message: &[u8]) -> Hash {
        let stream = Stream {
            kind: Kind::HANDSHAKES,
            key: group.0,
        };
        let id = Hash::of(&[&group.0, message]);
        self.sink.item(Item::Record {
            stream,
            seq,
            id,
            budget_bytes: message.len() as u32,
            bytes: message,
        });
        id
    }

    /// Writes a recovery wrap. `prior` is the epoch, ciphertext and expiry of the one that it superseded.
    pub fn wrap(
        &mut self,
        group: &GroupId,
        tag: &WrapTag,
        epoch: u64,
        ct: Vec<u8>,
        prior: Option<(u64, Vec<u8>, u64)>,
    ) {
        // The directory entry keeps other workspaces from using the tag.
        let no_value = &[];
        self.claim_name(DirectoryKind::WrapTag, &tag.0, no_value);

        let prior = prior.map(|(epoch, ct, expires_ms)| records::PriorWrap {
            epoch,
            ct,
            expires_ms,
        });
        let wrap = records::StoredWrap {
            group: group.0,
            epoch,
            ct,
            prior,
        };
        control(
            self.sink,
            &wraps_partition(self.realm),
            &put(wrap_key(tag), &wrap),
        );
    }

    /// Writes the retention control of the next epoch, and makes it the newest of `chain`.
    pub fn control(&mut self, chain: &mut Chain, next: Control) {
        let write = put_raw(control_key(&next.group, next.epoch), next.encode());
        control(self.sink, &chains_partition(self.realm), &write);
        chain.state.control = Some(next);
    }

    /// Writes a group's retention state and its latest manifest. Call it once, after each of the group's retention
    /// controls has been passed to [`Self::control`]. The group is frozen only if `is_frozen` and the chain has a
    /// conflict.
    pub fn chain(&mut self, group: &GroupId, mut chain: Chain, is_frozen: bool) {
        if !is_frozen {
            chain.state.frozen = None;
        }

        if let Some(manifest) = chain.manifest {
            let write = put_raw(manifest_key(group, manifest.sequence), manifest.encode());
            control(self.sink, &chains_partition(self.realm), &write);
        }
        if chain.state != Retention::default() {
            self.main(&chain.state.record(group));
        }
    }

    /// An accepted destruction. Its signatures are not needed.
    pub fn destruction(&mut self, destruction: &Destruction, recorded_ms: u64) {
        let name = destruction_name(&destruction.kind, &destruction.target);
        let stored = retention::Destruction {
            not_before_s: destruction.not_before_s,
            recorded_ms,
            digest: destruction.digest().0,
        };
        self.main(&put(records::destruction_key(&destruction.group, &name), &stored));
    }

    /// Writes the record of a checkpoint, the envelope below which a DROP deletes. `barrier` is that envelope's
    /// sequence number.
    pub fn checkpoint(&mut self, group: &GroupId, hash: &Hash, barrier: u64, epoch: u64) {
        let write = drops::imported_checkpoint(hash, barrier, epoch);
        control(self.sink, &drops::anchors_partition(self.realm, group), &write);
    }

    /// An envelope that no DROP may delete.
    pub fn anchor(&mut self, group: &GroupId, hash: &Hash) {
        let write = put_raw(drops::anchor_key(hash), Vec::new());
        control(self.sink, &drops::anchors_partition(self.realm, group), &write);
    }
}
