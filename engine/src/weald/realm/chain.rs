//! Validates a workspace's next access set and computes its effects (docs/protocol/access.md). Pure: the realm applies
//! them once the commit is durable.
//!
//! Each set lists devices as *entries* (salted hashes of their keys), and names its predecessor by digest. The first, the
//! *genesis*, is signed by one of its own authorizers; while the bootstrap invite is unredeemed, that must be the only
//! one and hold a seat on it. A later set is signed by an authorizer or a recovery key of the previous one. The second
//! case is a *rotation*: the key replaces itself and adds one new authorizer, which is on *probation*. Neither the old
//! nor the new key may then rotate for a day.
//!
//! A device on probation may remove only the entries that the rotation named, and may change neither the authorizers nor
//! the *quorum*, an optional list of keys that only confirm devices. Its probation ends with a set that lists it and is
//! signed by an authorizer: either one not on probation, or any if the set carries enough signatures of the previous
//! set's quorum.

use crate::core::Cause;
use crate::weald::limits::ROTATION_PAUSE_MS;
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_wire::id::{EntryHash, Hash, PublicKey, Salt};
use drover_wire::weald::access;
use drover_wire::weald::access::{AccessSet, Quorum, quorum_message};
use drover_wire::weald::error::{Code, Detail};
use hashbrown::{HashMap, HashSet};

/// A device that a recovery key added and that has not been confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Probation {
    pub(crate) introduced_version: u64,
    /// The entries that the device may remove during its probation.
    pub(crate) pinned: Vec<EntryHash>,
    /// The version of the access set that confirmed the device, or `None` while it is still on probation.
    pub(crate) cleared_version: Option<u64>,
}

/// The devices that may publish a workspace's first access set while its bootstrap invite has not been redeemed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GenesisGate<'a> {
    /// The seats that are currently reserved on the bootstrap invite, each as the device's entry hash and the expiry.
    pub(crate) reservations: &'a [(EntryHash, WallTime)],
}

/// The effects of an accepted access set.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Acceptance {
    pub(crate) digest: Hash,
    /// Entries of the prior set that are gone.
    pub(crate) removed: Vec<EntryHash>,
    /// Present if the signer of the access set is a recovery key.
    pub(crate) rotation: Option<Rotation>,
    /// Recovery keys that may not sign a rotation for the next day. After a rotation, both the new key and the replaced
    /// key are listed, because a later set may bring the replaced key back. A key that a device on probation has added
    /// is listed too. That device could otherwise use the key to escape the restrictions of its probation.
    pub(crate) rotation_paused: Vec<PublicKey>,
    /// Devices whose probation ends.
    pub(crate) cleared: Vec<PublicKey>,
    /// For the workspace's first access set: the entry of the founding device, whose seat on the bootstrap invite is
    /// now used up.
    pub(crate) founder: Option<EntryHash>,
}

impl Acceptance {
    /// Whether the set counts as a device's removal, and so may be stored beyond the workspace's limits. A set counts
    /// if it adds no entry, and either removes a device or ends a probation, which lets the confirmed device remove
    /// others. A set that a recovery key has signed (a rotation) always counts, because removing a stolen authorizer
    /// may need one.
    pub(crate) fn is_removal(&self, set: &AccessSet, prior: Option<&Head>) -> bool {
        let adds_none =
            prior.is_some_and(|prior| set.entries.len() + self.removed.len() == prior.entries.len());
        let removes_or_clears = !self.removed.is_empty() || !self.cleared.is_empty();
        self.rotation.is_some() || (adds_none && removes_or_clears)
    }
}

/// The effect of an access set that the recovery key `spent` has signed. `successor` takes its place in the list of
/// recovery keys. `device` becomes an authorizer on probation, whose changes are restricted until it is confirmed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rotation {
    pub(crate) spent: PublicKey,
    pub(crate) successor: PublicKey,
    pub(crate) device: PublicKey,
}

/// The newest accepted access set, with its digest and its entries as a hash set.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) set: AccessSet,
    pub(crate) digest: Hash,
    pub(crate) entries: HashSet<EntryHash>,
}

impl Head {
    pub(crate) fn new(set: AccessSet) -> Self {
        let digest = set.digest();
        let entries = set.entries.iter().copied().collect();
        Self { set, digest, entries }
    }
}

/// The number of devices in an access set, which are its entries other than recovery keys.
pub(crate) fn device_count(set: &AccessSet) -> usize {
    set.entries.len().saturating_sub(set.recovery.len())
}

/// A workspace's newest access set, and the probations and rotation pauses that earlier sets have started.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    pub(crate) head: Option<Head>,
    pub(crate) probations: HashMap<PublicKey, Probation>,
    /// For each recovery key in an [`Acceptance::rotation_paused`], the time of that acceptance.
    /// The key may not sign a rotation for a day from then.
    pub(crate) rotations: HashMap<PublicKey, WallTime>,
}

type Validated<T> = Result<T, Refusal>;

/// Refuses the access set as `AccessSetNotAllowed` unless `holds`. It is for rules about what a set may contain or
/// change.
fn require(holds: bool) -> Validated<()> {
    require_or(holds, Cause::AccessSetNotAllowed)
}

/// Refuses the access set with `cause` unless `holds`.
fn require_or(holds: bool, cause: Cause) -> Validated<()> {
    if holds {
        Ok(())
    } else {
        Err(Refusal::denied(cause))
    }
}

fn difference<T: Copy + Eq + std::hash::Hash>(these: &[T], without: &[T]) -> Vec<T> {
    let without: HashSet<T> = without.iter().copied().collect();
    these.iter().copied().filter(|x| !without.contains(x)).collect()
}

impl Chain {
    /// Validates a decoded access set. The order of the checks determines which error is returned. `gate` restricts who
    /// may sign the first set, and is `None` unless the workspace has an unredeemed bootstrap invite.
    ///
    /// # Errors
    /// The refusal given in docs/protocol/access.md. `writer_not_in_access_set` carries the head's digest, if there is a
    /// head.
    pub(crate) fn validate(
        &self,
        set: &AccessSet,
        salt: &Salt,
        wall: WallTime,
        gate: Option<GenesisGate<'_>>,
    ) -> Validated<Acceptance> {
        set.check_shape()
            .map_err(|code| Refusal::of(code, Cause::AccessSetMalformed))?;

        let entries: HashSet<EntryHash> = set.entries.iter().copied().collect();
        let listed = |key: &PublicKey| entries.contains(&EntryHash::of(key, salt));
        // Every authorizer and recovery key must also be among the set's entries.
        let validated = require(set.authorizers.iter().chain(&set.recovery).all(listed)).and_then(|()| {
            match &self.head {
                None => self.validate_genesis(set, salt, wall, gate),
                Some(head) => self.validate_successor(head, set, &entries, salt, wall),
            }
        });

        validated.map_err(|refusal| match &self.head {
            Some(head) if refusal.code == Code::WriterNotInAccessSet => {
                refusal.with(Detail::Hash(head.digest.0))
            }
            _ => refusal,
        })
    }

    fn validate_genesis(
        &self,
        set: &AccessSet,
        salt: &Salt,
        wall: WallTime,
        gate: Option<GenesisGate<'_>>,
    ) -> Validated<Acceptance> {
        require_or(
            set.version == 0 && set.prev_hash == Hash([0; 32]),
            Cause::AccessSetOutdated,
        )?;
        require_or(set.authorizers.contains(&set.signer), Cause::NotAnAdministrator)?;
        verify(set)?;
        // `pending` lists what a device on probation may remove, so only a rotation has any.
        require(set.pending.is_empty())?;
        self.validate_quorum_keys(set, salt)?;

        let mut founder = None;
        if let Some(gate) = gate {
            // While the bootstrap invite is unredeemed, the set must have one authorizer: a device that holds a seat on
            // it.
            require_or(
                set.authorizers.len() == 1 && set.authorizers[0] == set.signer,
                Cause::FounderWithoutSeat,
            )?;
            let entry = EntryHash::of(&set.signer, salt);
            let holds_seat = gate
                .reservations
                .iter()
                .any(|(hash, expires)| *hash == entry && wall < *expires);
            require_or(holds_seat, Cause::FounderWithoutSeat)?;
            founder = Some(entry);
        }

        Ok(Acceptance {
            digest: set.digest(),
            removed: Vec::new(),
            rotation: None,
            rotation_paused: Vec::new(),
            cleared: Vec::new(),
            founder,
        })
    }

    fn validate_successor(
        &self,
        head: &Head,
        set: &AccessSet,
        entries: &HashSet<EntryHash>,
        salt: &Salt,
        wall: WallTime,
    ) -> Validated<Acceptance> {
        let prior = &head.set;
        require_or(
            Some(set.version) == prior.version.checked_add(1),
            Cause::AccessSetOutdated,
        )?;
        require_or(set.prev_hash == head.digest, Cause::AccessSetOutdated)?;
        // Like a wrong version or digest, another workspace id means that the set does not continue this chain.
        require_or(set.workspace == prior.workspace, Cause::AccessSetOutdated)?;

        let is_by_authorizer = prior.authorizers.contains(&set.signer);
        require_or(
            is_by_authorizer || prior.recovery.contains(&set.signer),
            Cause::NotAnAdministrator,
        )?;
        verify(set)?;

        let removed: Vec<EntryHash> = prior
            .entries
            .iter()
            .copied()
            .filter(|e| !entries.contains(e))
            .collect();
        let on_probation = |key: &PublicKey| self.open_probation(key).is_some();
        let same_quorum = match (&prior.quorum, &set.quorum) {
            (None, None) => true,
            (Some(a), Some(b)) => a.threshold == b.threshold && a.keys == b.keys,
            _ => false,
        };

        let acceptance = if is_by_authorizer {
            self.validate_ordinary(prior, set, &removed)?;
            // An authorizer that is on probation may not change the quorum.
            require(same_quorum || !on_probation(&set.signer))?;
            let cleared = self.probations_ended_by(head, set, entries, salt);
            // A device on probation could otherwise escape its restrictions by adding a recovery key and rotating it.
            let rotation_paused = if on_probation(&set.signer) {
                difference(&set.recovery, &prior.recovery)
            } else {
                Vec::new()
            };
            Acceptance {
                digest: set.digest(),
                removed,
                rotation: None,
                rotation_paused,
                cleared,
                founder: None,
            }
        } else {
            let rotation = self.validate_rotation(head, set, &removed, salt, wall)?;
            // The signer is a recovery key, and only an authorizer may change the quorum.
            require(same_quorum)?;
            Acceptance {
                digest: set.digest(),
                removed,
                rotation_paused: vec![rotation.spent, rotation.successor],
                rotation: Some(rotation),
                cleared: Vec::new(),
                founder: None,
            }
        };

        self.validate_quorum_keys(set, salt)?;
        Ok(acceptance)
    }

    /// The rules for a set signed by an authorizer (docs/protocol/access.md).
    fn validate_ordinary(&self, prior: &AccessSet, set: &AccessSet, removed: &[EntryHash]) -> Validated<()> {
        let keeps_authorizer = prior
            .authorizers
            .iter()
            .any(|key| set.authorizers.binary_search(key).is_ok());
        require(keeps_authorizer)?;
        let keeps_recovery_key = prior
            .recovery
            .iter()
            .any(|key| set.recovery.binary_search(key).is_ok());
        require(keeps_recovery_key)?;
        require(set.pending.is_empty())?;

        if let Some(probation) = self.open_probation(&set.signer) {
            require(removed.iter().all(|e| probation.pinned.contains(e)))?;
            require(difference(&prior.authorizers, &set.authorizers).is_empty())?;
            require(difference(&set.authorizers, &prior.authorizers).is_empty())?;
        }
        Ok(())
    }

    /// The rules for a rotation: a set signed by a recovery key (docs/protocol/access.md).
    fn validate_rotation(
        &self,
        head: &Head,
        set: &AccessSet,
        removed: &[EntryHash],
        salt: &Salt,
        wall: WallTime,
    ) -> Validated<Rotation> {
        let prior = &head.set;
        let paused_since = self.rotations.get(&set.signer);
        require(paused_since.is_none_or(|&at| wall >= at.saturating_add(ROTATION_PAUSE_MS)))?;

        // The signer leaves the list of recovery keys, and one new key takes its place. Only the signer's entry is
        // removed.
        require(!set.recovery.contains(&set.signer))?;
        let new_recovery = difference(&set.recovery, &prior.recovery);
        require(new_recovery.len() == 1)?;
        require(difference(&prior.recovery, &set.recovery) == [set.signer])?;
        require(removed == [EntryHash::of(&set.signer, salt)])?;

        // The rotation adds one authorizer, and no entries but those of the two new keys.
        let new_authorizers = difference(&set.authorizers, &prior.authorizers);
        require(new_authorizers.len() == 1)?;
        let successor = new_recovery[0];
        let device = new_authorizers[0];
        require(successor != device)?;

        let mut added = difference(&set.entries, &prior.entries);
        let mut expected = vec![EntryHash::of(&successor, salt), EntryHash::of(&device, salt)];
        added.sort_unstable();
        expected.sort_unstable();
        require(added == expected)?;
        require(difference(&prior.authorizers, &set.authorizers).is_empty())?;

        // `pending` names the entries that the new device may remove during its probation, so none may be an
        // authorizer's.
        let admins: HashSet<EntryHash> = prior.authorizers.iter().map(|k| EntryHash::of(k, salt)).collect();
        require(
            set.pending
                .iter()
                .all(|e| head.entries.contains(e) && !admins.contains(e)),
        )?;

        Ok(Rotation {
            spent: set.signer,
            successor,
            device,
        })
    }

    /// Checks that no quorum key belongs to an authorizer, or to any other device that the set lists by its salted
    /// hash.
    fn validate_quorum_keys(&self, set: &AccessSet, salt: &Salt) -> Validated<()> {
        let Some(quorum) = &set.quorum else { return Ok(()) };
        require(quorum.keys.iter().all(|k| {
            set.authorizers.binary_search(k).is_err()
                && set.entries.binary_search(&EntryHash::of(k, salt)).is_err()
        }))
    }

    fn open_probation(&self, device: &PublicKey) -> Option<&Probation> {
        self.probations
            .get(device)
            .filter(|p| p.cleared_version.is_none())
    }

    /// The devices whose probation ends with `set`, a valid set that an authorizer has signed.
    fn probations_ended_by(
        &self,
        head: &Head,
        set: &AccessSet,
        entries: &HashSet<EntryHash>,
        salt: &Salt,
    ) -> Vec<PublicKey> {
        let unrestricted = self.open_probation(&set.signer).is_none();
        let mut cleared = Vec::new();
        for (device, probation) in &self.probations {
            if probation.cleared_version.is_some() {
                continue;
            }
            let entry = EntryHash::of(device, salt);
            // The previous set's quorum says whose signatures count, and the new set's carries the signatures.
            let is_confirmed = || {
                confirmed(
                    head.set.quorum.as_ref(),
                    set.quorum.as_ref(),
                    &set.digest(),
                    &entry,
                )
            };
            if entries.contains(&entry) && (unrestricted || is_confirmed()) {
                cleared.push(*device);
            }
        }

        cleared.sort_unstable();
        cleared
    }
}

fn verify(set: &AccessSet) -> Validated<()> {
    if access::verify(&set.signer, &set.signing_input(), &set.sig) {
        Ok(())
    } else {
        Err(Refusal::plain(
            Code::NoncanonicalCbor,
            Cause::AccessSetSignatureInvalid,
        ))
    }
}

/// Whether enough distinct keys of the previous set's quorum, `prior`, have confirmed the device `entry`. Their
/// signatures come with the new set, in `carried`, and cover `digest` and `entry`. To bound the work, each signature is
/// verified at most once, and the check stops as soon as the quorum's threshold is reached.
fn confirmed(prior: Option<&Quorum>, carried: Option<&Quorum>, digest: &Hash, entry: &EntryHash) -> bool {
    let (Some(prior), Some(carried)) = (prior, carried) else {
        return false;
    };
    let message = quorum_message(digest, entry);

    let mut counted: HashSet<PublicKey> = HashSet::new();
    for (key, sig) in carried.sigs.iter().take(access::LIST_MAX) {
        if counted.len() >= usize::from(prior.threshold) {
            break;
        }
        if prior.keys.binary_search(key).is_ok()
            && !counted.contains(key)
            && access::verify(key, &message.0, sig)
        {
            counted.insert(*key);
        }
    }

    counted.len() >= usize::from(prior.threshold)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value as Json;

    fn bytes(json: &Json) -> Vec<u8> {
        let digits = json.as_str().expect("hex").as_bytes().as_chunks::<2>().0;
        let pair = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).expect("hex"), 16);
        digits.iter().map(|digits| pair(digits).expect("hex")).collect()
    }

    /// Each step of vectors/weald/access-chain.json is validated against the steps accepted before it.
    #[test]
    fn the_chain_vectors_are_validated_as_stated() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../vectors/weald/access-chain.json");
        let file: Json = serde_json::from_slice(&std::fs::read(path).expect("the vectors")).expect("JSON");
        let salt = Salt(bytes(&file["salt"]).try_into().expect("32 bytes"));
        let mut chain = Chain::default();
        for step in file["steps"].as_array().expect("steps") {
            let what = &step["name"];
            let at = WallTime::from_ms(step["at_ms"].as_u64().expect("a time"));
            let set = AccessSet::decode(&bytes(&step["set"])).expect("a set");
            let validated = chain.validate(&set, &salt, at, None);
            let code = validated.as_ref().err().map(|refusal| {
                let code = refusal.code;
                format!("{}/{}", code.class().as_str(), code.as_str())
            });
            assert_eq!(code.as_deref(), step["refused"].as_str(), "{what}");
            let Ok(acceptance) = validated else { continue };
            assert_eq!(acceptance.digest.0.to_vec(), bytes(&step["digest"]), "{what}");
            // Apply the acceptance, as the realm does after the commit.
            for device in &acceptance.cleared {
                chain
                    .probations
                    .get_mut(device)
                    .expect("it was open")
                    .cleared_version = Some(set.version);
            }
            chain
                .rotations
                .extend(acceptance.rotation_paused.iter().map(|key| (*key, at)));
            if let Some(rotation) = acceptance.rotation {
                let opened = Probation {
                    introduced_version: set.version,
                    pinned: set.pending.clone(),
                    cleared_version: None,
                };
                chain.probations.insert(rotation.device, opened);
            }
            chain.head = Some(Head::new(set));
        }
    }
}
