//! The model of who has access to a workspace, built from the access sets that clients propose and those that the relay
//! confirms as the *head* (the current set). It checks that each version has one set and that the head never goes back. A
//! device is *cut* from the confirmation of its removal until a proposed set or an invite seat may readmit it; meanwhile
//! the relay must not serve it.

use crate::harness::Line;
use drover_client::wire::access::AccessSet;
use drover_wire::id::{EntryHash, Hash, PublicKey, Salt};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The known access rights in one workspace.
#[derive(Default)]
pub struct Access {
    /// The workspace's salt, once the founder has asked for it.
    pub salt: Option<Salt>,
    /// Every access set that a client tried to publish, by digest. Simulated clients look the current set up here,
    /// which stands in for members passing sets to each other.
    sets: BTreeMap<Hash, AccessSet>,
    /// The digests of the accepted sets, by version.
    accepted: BTreeMap<u64, Hash>,
    /// Devices that an accepted set removed, and that no later publication adds again.
    cut: BTreeSet<PublicKey>,
    /// Devices with an unanswered JOIN that has the right invite code. The relay may reserve a seat (one use of the
    /// invite) for them at any moment, which lets even a removed device log in.
    seating: BTreeSet<PublicKey>,
    /// For each connection, the version of the current access set at the time when each of its unanswered ACCESS frames
    /// arrived, oldest first. The entry of a refused frame may remain.
    asked: BTreeMap<Line, VecDeque<u64>>,
    /// All devices of the workspace, to map entry hashes back to keys.
    pub devices: Vec<PublicKey>,
}

impl Access {
    /// The newest set that is known to be accepted.
    pub fn head(&self) -> Option<&AccessSet> {
        self.sets.get(self.accepted.last_key_value()?.1)
    }

    /// Whether the newest set lists this device.
    pub fn lists(&self, device: &PublicKey) -> bool {
        let entry = self.salt.map(|salt| EntryHash::of(device, &salt));
        let listed = |set: &AccessSet| entry.is_some_and(|e| set.entries.binary_search(&e).is_ok());
        self.head().is_some_and(listed)
    }

    /// Whether every set that was ever proposed lists this device.
    pub fn always_lists(&self, device: &PublicKey) -> bool {
        let entry = self.salt.map(|salt| EntryHash::of(device, &salt));
        let listed = |set: &AccessSet| entry.is_some_and(|e| set.entries.binary_search(&e).is_ok());
        self.head().is_some() && self.sets.values().all(listed)
    }

    /// Whether this device certainly has no access: its removal was acknowledged, and since then no set that lists it
    /// was proposed and it has not asked for an invite's seat with the right code.
    pub fn is_cut(&self, device: &PublicKey) -> bool {
        self.cut.contains(device)
    }

    /// Called when the relay receives a JOIN with the right invite code from this device. The invite's seat may give
    /// the device access again, so it no longer counts as removed.
    pub fn seats(&mut self, device: &PublicKey) {
        self.cut.remove(device);
        self.seating.insert(*device);
    }

    /// Called when the relay sends this device a JOIN or an ERROR. Either frame counts as the answer to any reservation
    /// of an invite's seat that the device has pending.
    pub fn seat_answered(&mut self, device: &PublicKey) {
        self.seating.remove(device);
    }

    /// Records an access set that a client is about to publish. The devices that it lists no longer count as removed,
    /// since the relay may accept it at any time.
    pub fn proposed(&mut self, set: &AccessSet) {
        if let Some(salt) = self.salt {
            let back = |d: &PublicKey| set.entries.binary_search(&EntryHash::of(d, &salt)).is_ok();
            self.cut.retain(|device| !back(device));
        }
        self.sets.insert(set.digest(), set.clone());
    }

    /// The relay receives an ACCESS frame. Records the current set's version, so that `accepted` can check that the
    /// answer names no older one.
    pub fn asks(&mut self, line: Line) {
        let version = self.head().map_or(0, |head| head.version);
        self.asked.entry(line).or_default().push_back(version);
    }

    /// Called when the relay tells this connection that the access set with this digest is the current one. Fails if
    /// another set of that version was accepted, or if the set was already outdated when the connection asked. It may
    /// be outdated by now, because the answer may have waited behind earlier ones.
    pub fn accepted(&mut self, line: Line, digest: Hash) -> Result<(), String> {
        let version_when_asked = self.asked.get_mut(&line).and_then(VecDeque::pop_front);
        let Some(set) = self.sets.get(&digest).cloned() else {
            return Err(format!("{digest:?} is the head and nobody published it"));
        };

        let before = self.head().cloned();
        if let Some(newer) = version_when_asked.filter(|version| *version > set.version) {
            return Err(format!("version {} is the head after {newer} was", set.version));
        }
        if let Some(other) = self.accepted.insert(set.version, digest)
            && other != digest
        {
            return Err(format!(
                "version {} is both {other:?} and {digest:?}",
                set.version
            ));
        }

        // The founder learns the salt before it proposes the first set, so the salt is known by now.
        let Some(salt) = self.salt else { return Ok(()) };
        if let Some(before) = before.filter(|b| b.version < set.version) {
            // Other sets may have been accepted between `before` and `set` without an acknowledgement, and may have
            // added or removed devices. Whatever they did, a device that `before` lists and `set` does not is now
            // removed, unless its pending reservation of an invite's seat may give it access again.
            let listed =
                |set: &AccessSet, d: &PublicKey| set.entries.binary_search(&EntryHash::of(d, &salt)).is_ok();
            for device in &self.devices {
                if !self.seating.contains(device) && listed(&before, device) && !listed(&set, device) {
                    self.cut.insert(*device);
                }
            }
        }
        Ok(())
    }
}
