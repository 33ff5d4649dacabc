//! A group's retention state: the newest control, the manifest position, the policy, and the evidence for a freeze
//! (docs/protocol/retention.md). Pure: the realm applies changes once they are durable.
//!
//! A *control* is a signed record that names the group's retention key (the *verifier*) for one epoch; the controls
//! form a chain. A *manifest* lists the media objects that the group uses. Two valid controls for one epoch *freeze*
//! the group, which then refuses new envelopes.
//!
//! The state stays in memory, so it holds digests where it can. Whole records are read on demand.

use super::records;
use crate::core::Cause;
use crate::weald::limits::{CONFLICTING_CONTROLS_MAX, REFUSED_MANIFESTS_KEPT};
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::control::Write;
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::{GroupId, Hash, PublicKey};
use drover_wire::weald::error::{Code, Detail};
use drover_wire::weald::retention::{Control, Manifest, ManifestFault, Policy};
use minicbor::{Decode, Encode};

/// Why a group refuses new envelopes: two valid records name its retention key for the same epoch. Only the first such
/// conflict is recorded, and it is never sent to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Freeze {
    /// The epoch for which two controls conflict.
    #[n(0)]
    pub(crate) epoch: u64,
    #[n(1)]
    pub(crate) since_ms: u64,
}

/// A valid `Control` (the record that names a group's retention key) for an epoch that already had a different one.
/// Such a conflict freezes the group. The control is kept as evidence, and its key may sign the record that ends the
/// freeze.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Conflicting {
    #[n(0)]
    epoch: u64,
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    verifier: [u8; 32],
    /// The digest of the conflicting `Control` record, used to skip duplicates.
    #[n(2)]
    #[cbor(with = "minicbor::bytes")]
    digest: [u8; 32],
    #[n(3)]
    at_ms: u64,
}

/// A manifest that failed validation against the chain, kept as evidence for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RefusedManifest {
    /// The manifest's digest, used to skip duplicates.
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    digest: [u8; 32],
    #[n(1)]
    epoch: u64,
    #[n(2)]
    sequence: u64,
    #[n(3)]
    reason: String,
    #[n(4)]
    at_ms: u64,
}

/// An authorization to delete one target in a group: a blob, or the envelopes that one DROP covers. Stored under
/// [`destruction_name`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Destruction {
    /// The earliest time of deletion, in Unix seconds.
    #[n(0)]
    pub(crate) not_before_s: u64,
    /// When the relay recorded the destruction. If its target is a blob, that blob is kept for at least 7 days after
    /// this.
    #[n(1)]
    pub(crate) recorded_ms: u64,
    /// Digest of the signed fields. A repeat with the same digest is acknowledged without checking signatures.
    #[n(2)]
    #[cbor(with = "minicbor::bytes")]
    pub(crate) digest: [u8; 32],
}

/// Identifies a destruction by the hash of its kind and target. The kind may have any length, and may be unknown to the
/// relay.
pub(crate) fn destruction_name(kind: &[u8], target: &Hash) -> Hash {
    Hash::of(&[kind, &target.0])
}

/// The fields of a retention policy that are kept. They are needed to check the next policy or a DROP, and to decide
/// when objects are due for deletion.
#[derive(Clone, Copy, Debug, Encode, Decode)]
struct PolicyTerms {
    #[n(0)]
    version: u64,
    #[n(1)]
    media_after_days: u32,
    #[n(2)]
    text_after_days: u32,
    #[n(3)]
    not_before_s: u64,
}

/// The stored form of [`Retention`].
#[derive(Debug, Encode, Decode)]
struct Stored {
    /// The newest control, in its wire encoding.
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    control: Option<Vec<u8>>,
    #[n(1)]
    sequence: u64,
    #[n(2)]
    #[cbor(with = "minicbor::bytes")]
    manifest: Option<[u8; 32]>,
    #[n(3)]
    policy: Option<PolicyTerms>,
    #[n(4)]
    frozen: Option<Freeze>,
    #[n(5)]
    conflicting: Vec<Conflicting>,
    #[n(6)]
    refused: Vec<RefusedManifest>,
}

/// One group's retention state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Retention {
    /// The newest accepted retention control, which names the group's key for its epoch.
    pub(crate) control: Option<Control>,
    /// Sequence number and digest of the latest manifest.
    pub(crate) manifest: Option<(u64, Hash)>,
    /// The active policy, without its authorizers and signatures.
    pub(crate) policy: Option<Policy>,
    pub(crate) frozen: Option<Freeze>,
    conflicting: Vec<Conflicting>,
    /// The most recently refused manifests, kept as evidence for the operator. There are at most
    /// `REFUSED_MANIFESTS_KEPT`, in the order of their arrival.
    refused: Vec<RefusedManifest>,
}

/// How a valid `Control`, which names a group's retention key for one epoch, relates to the group's chain of accepted
/// ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChainPosition {
    /// The record is identical to the `Control` that was accepted for its epoch.
    Repeated,
    /// The record is the first `Control` for its epoch, and extends the group's retention chain.
    Next,
    /// The record differs from the `Control` that was accepted for its epoch.
    Conflicting,
}

impl Retention {
    /// Decodes a stored state record.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub(crate) fn from_record(group: GroupId, record: &[u8]) -> Result<Self, StoreError> {
        let stored: Stored = records::get(record)?;
        let control = stored.control.map(|bytes| Control::decode(&bytes));
        let policy = stored.policy.map(|terms| Policy {
            group,
            version: terms.version,
            media_after_days: terms.media_after_days,
            text_after_days: terms.text_after_days,
            not_before_s: terms.not_before_s,
            authorizers: Vec::new(),
            sigs: Vec::new(),
        });

        Ok(Self {
            control: control.transpose().map_err(|_| StoreError::Damaged)?,
            manifest: stored.manifest.map(|digest| (stored.sequence, Hash(digest))),
            policy,
            frozen: stored.frozen,
            conflicting: stored.conflicting,
            refused: stored.refused,
        })
    }

    /// The write that stores this state.
    pub(crate) fn record(&self, group: &GroupId) -> Write {
        let stored = Stored {
            control: self.control.as_ref().map(Control::encode),
            sequence: self.manifest.map_or(0, |(sequence, _)| sequence),
            manifest: self.manifest.map(|(_, digest)| digest.0),
            policy: self.policy.as_ref().map(|policy| PolicyTerms {
                version: policy.version,
                media_after_days: policy.media_after_days,
                text_after_days: policy.text_after_days,
                not_before_s: policy.not_before_s,
            }),
            frozen: self.frozen,
            conflicting: self.conflicting.clone(),
            refused: self.refused.clone(),
        };
        records::put(records::retention_key(group), &stored)
    }

    /// The newest control's digest.
    pub(crate) fn digest(&self) -> Option<Hash> {
        self.control.as_ref().map(Control::digest)
    }

    /// The refusal for a frozen group. It carries the newest control's digest, so the client can find the conflict.
    pub(crate) fn frozen_refusal(&self) -> Refusal {
        let refusal = Refusal::plain(Code::GroupFrozen, Cause::GroupFrozen);
        match self.digest() {
            Some(digest) => refusal.with(Detail::Hash(digest.0)),
            None => refusal,
        }
    }

    /// Classifies a control, given the accepted controls of its epoch (`accepted`) and of the previous one (`before`), if
    /// they exist. The caller must already have checked that an epoch 0 control comes from a member.
    ///
    /// # Errors
    /// `reject/malformed_header` if the control does not fit the chain.
    pub(crate) fn validate_control(
        control: &Control,
        accepted: Option<&Control>,
        before: Option<&Control>,
    ) -> Result<ChainPosition, Code> {
        match accepted {
            Some(accepted) if accepted == control => return Ok(ChainPosition::Repeated),
            // A second record for epoch 0 is refused without freezing the group. It is signed only by the key that it
            // names, so it does not show that a key of the accepted chain has signed two successors.
            Some(_) if control.epoch == 0 => return Err(Code::MalformedHeader),
            _ => {}
        }

        let valid = match before {
            None => control.is_genesis(),
            Some(before) => control.succeeds(before),
        };
        if !valid {
            Err(Code::MalformedHeader)
        } else if accepted.is_none() {
            Ok(ChainPosition::Next)
        } else {
            Ok(ChainPosition::Conflicting)
        }
    }

    /// Freezes the group, because `conflict` differs from the accepted control of its epoch. The first
    /// `CONFLICTING_CONTROLS_MAX` conflicts are recorded, which lets their keys end the freeze. The accepted control's
    /// key can always end it.
    pub(crate) fn freeze(&mut self, conflict: &Control, wall: WallTime) {
        self.frozen.get_or_insert(Freeze {
            epoch: conflict.epoch,
            since_ms: wall.as_ms(),
        });

        let digest = conflict.digest().0;
        if self.conflicting.len() < CONFLICTING_CONTROLS_MAX
            && self.conflicting.iter().all(|r| r.digest != digest)
        {
            self.conflicting.push(Conflicting {
                epoch: conflict.epoch,
                verifier: conflict.verifier.0,
                digest,
                at_ms: wall.as_ms(),
            });
        }
    }

    /// Whether `verifier` is the retention key in a recorded `Control` that conflicts with the accepted one for
    /// `epoch`.
    pub(crate) fn is_conflicting(&self, epoch: u64, verifier: &PublicKey) -> bool {
        self.conflicting
            .iter()
            .any(|r| r.epoch == epoch && r.verifier == verifier.0)
    }

    /// Whether `digest` is that of the latest manifest.
    pub(crate) fn is_latest(&self, digest: &Hash) -> bool {
        self.manifest.is_some_and(|(_, latest)| latest == *digest)
    }

    /// Records a refused manifest, dropping the oldest one if the list is full.
    pub(crate) fn refuse(
        &mut self,
        manifest: &Manifest,
        digest: &Hash,
        fault: ManifestFault,
        wall: WallTime,
    ) {
        if self.refused.iter().any(|r| r.digest == digest.0) {
            return;
        }
        if self.refused.len() >= REFUSED_MANIFESTS_KEPT {
            self.refused.remove(0);
        }
        self.refused.push(RefusedManifest {
            digest: digest.0,
            epoch: manifest.epoch,
            sequence: manifest.sequence,
            reason: fault.to_string(),
            at_ms: wall.as_ms(),
        });
    }
}

/// The partition that holds the retention chains of a realm's groups: their complete `Control` and `Manifest` records.
/// The main partition has only each chain's current state.
pub(crate) fn chains_partition(realm: &RealmId) -> Partition {
    Partition::new(realm.clone(), "retention")
}

/// The storage key of the `Control` record that names a group's retention key for `epoch`.
pub(crate) fn control_key(group: &GroupId, epoch: u64) -> Vec<u8> {
    records::key(b"control/", &[&group.0, &epoch.to_be_bytes()])
}

/// The storage key of a manifest.
pub(crate) fn manifest_key(group: &GroupId, sequence: u64) -> Vec<u8> {
    records::key(b"manifest/", &[&group.0, &sequence.to_be_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_wire::id::Signature;
    use ed25519_dalek::SigningKey;

    const GROUP: GroupId = GroupId([7; 32]);

    fn key(n: u8) -> SigningKey {
        SigningKey::from_bytes(&[n; 32])
    }

    fn control(epoch: u64, verifier: u8, prev: Option<&Control>, by: u8) -> Control {
        Control {
            group: GROUP,
            epoch,
            verifier: PublicKey(key(verifier).verifying_key().to_bytes()),
            prev: prev.map(|p| p.digest().0.to_vec()),
            sig: Signature([0; 64]),
        }
        .signed(&key(by))
    }

    #[test]
    fn a_record_round_trips() {
        let genesis = control(0, 1, None, 1);
        let mut state = Retention {
            control: Some(genesis.clone()),
            manifest: Some((3, Hash([9; 32]))),
            policy: None,
            ..Retention::default()
        };
        let manifest = Manifest {
            group: GROUP,
            epoch: 0,
            sequence: 9,
            prev: None,
            blobs: Vec::new(),
            sig: Signature([0; 64]),
        };
        state.refuse(
            &manifest,
            &manifest.digest(),
            ManifestFault::Sequence,
            WallTime::from_ms(5),
        );
        state.freeze(&control(1, 3, Some(&genesis), 1), WallTime::from_ms(6));
        for state in [state, Retention::default()] {
            let record = state.record(&GROUP).value.expect("a value");
            assert_eq!(Retention::from_record(GROUP, &record), Ok(state));
        }
    }

    #[test]
    fn evidence_is_held_once_and_bounded() {
        let genesis = control(0, 1, None, 1);
        let mut state = Retention::default();
        for n in 0..=255 {
            for _ in 0..2 {
                state.freeze(&control(1, n, Some(&genesis), 1), WallTime::from_ms(u64::from(n)));
            }
            let manifest = Manifest {
                group: GROUP,
                epoch: 0,
                sequence: u64::from(n),
                prev: None,
                blobs: Vec::new(),
                sig: Signature([0; 64]),
            };
            state.refuse(
                &manifest,
                &manifest.digest(),
                ManifestFault::Epoch,
                WallTime::ZERO,
            );
            state.refuse(
                &manifest,
                &manifest.digest(),
                ManifestFault::Epoch,
                WallTime::ZERO,
            );
        }
        assert_eq!(state.conflicting.len(), CONFLICTING_CONTROLS_MAX);
        assert_eq!(state.frozen.map(|f| f.since_ms), Some(0), "the first reason wins");
        let kept: Vec<u64> = state.refused.iter().map(|r| r.sequence).collect();
        assert_eq!(
            kept,
            (256 - REFUSED_MANIFESTS_KEPT as u64..256).collect::<Vec<_>>()
        );
    }
}
