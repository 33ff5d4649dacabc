//! Retention records: encodings, signing inputs, digests, and the rules that can be checked without a store
//! (docs/protocol/retention.md).
//!
//! Each group has a chain of controls, which name the signing key of each epoch, and a chain of manifests, which list the
//! blobs that are still needed. A "form" is the number of a BLOB request.
//!
//! | Record | Signed by | Digest over |
//! | --- | --- | --- |
//! | [`Control`], [`Manifest`], [`Resolution`] | one retention key | the whole record, signature included |
//! | [`Policy`], [`Destruction`] | authorizers of the access set, see [`authorize`] | the signing input |
//!
//! Decoded records own their data, because they are written to the store and read back.

mod threshold;

use ed25519_dalek::SigningKey;

pub use threshold::{Destruction, Policy, Refused, SOLE_AUTHORIZER_DELAY_S, authorize};
pub(crate) use threshold::{read_version, write_version};

use crate::cbor::{self, Reader, Writer};
use crate::id::{GroupId, Hash, PublicKey, Signature};
use crate::weald::access::{list, sign, verify};
use crate::weald::error::Code;

/// The sequence number of a group's first manifest.
pub const FIRST_SEQUENCE: u64 = 1;

/// A retention control record (BLOB request 6). It names the key, called the verifier, that signs a group's retention
/// records during one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Control {
    /// The group that the record belongs to.
    pub group: GroupId,
    /// Retention epoch; 0 is the first.
    pub epoch: u64,
    /// The public key that verifies this epoch's manifests and the group's next `Control` record.
    pub verifier: PublicKey,
    /// The digest of the previous control. Its length is not checked, since a wrong length simply matches nothing.
    pub prev: Option<Vec<u8>>,
    /// The signature over the other fields, made with the `verifier` key of the previous control record. In epoch 0 it
    /// is made with this record's own `verifier`.
    pub sig: Signature,
}

/// Lists every blob that a group still needs (BLOB request 7). Blobs that it omits become eligible for deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The group that the record belongs to.
    pub group: GroupId,
    /// The retention epoch, which must be that of the group's newest [`Control`] record.
    pub epoch: u64,
    /// The manifest's number, which starts at [`FIRST_SEQUENCE`] and increases by one with each manifest.
    pub sequence: u64,
    /// The digest of the previous manifest. Its length is not checked.
    pub prev: Option<Vec<u8>>,
    /// The blobs that are still needed: at most [`LIST_MAX`](crate::weald::access::LIST_MAX), in the signer's order.
    pub blobs: Vec<Hash>,
    /// The signature over the other fields, made with the `verifier` key of the group's newest [`Control`] record.
    pub sig: Signature,
}

/// Selects the genuine one of two valid [`Control`] records for the same epoch (BLOB request 11). Such a conflict
/// freezes the group, so that it accepts no new envelopes; this record ends the freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// The group that the record belongs to.
    pub group: GroupId,
    /// The retention epoch for which there are two conflicting [`Control`] records.
    pub epoch: u64,
    /// The `verifier` key of the [`Control`] record that is selected as the genuine one.
    pub verifier: PublicKey,
    /// The signature over the other fields, made with the `verifier` key.
    pub sig: Signature,
}

/// Implements decoding, encoding and signing for a record whose last field is a single signature.
macro_rules! signed_record {
    ($name:ident, $fields:literal) => {
        impl $name {
            /// Decodes a whole record.
            ///
            /// # Errors
            /// `reject/malformed_header`.
            pub fn decode(bytes: &[u8]) -> Result<Self, Code> {
                let mut r = Reader::new(bytes);
                let record = Self::read(&mut r).map_err(|_| Code::MalformedHeader)?;
                r.finish().map_err(|_| Code::MalformedHeader)?;
                Ok(record)
            }

            /// The canonical encoding.
            pub fn encode(&self) -> Vec<u8> {
                let mut out = Vec::new();
                self.write(&mut Writer::new(&mut out));
                out
            }

            /// The bytes to sign: every field before the signature.
            pub fn signing_input(&self) -> Vec<u8> {
                let mut out = Vec::new();
                self.write_fields(Writer::new(&mut out).array($fields - 1));
                out
            }

            /// The BLAKE3 hash of the record's whole encoding, the signature included.
            pub fn digest(&self) -> Hash {
                Hash::of(&[&self.encode()])
            }

            /// Whether this key made the signature.
            pub fn is_signed_by(&self, key: &PublicKey) -> bool {
                verify(key, &self.signing_input(), &self.sig)
            }

            /// Signs the record with `key`.
            pub fn signed(mut self, key: &SigningKey) -> Self {
                self.sig = sign(key, &self.signing_input());
                self
            }

            pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
                r.array_of($fields)?;
                Self::read_fields(r)
            }

            pub(crate) fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
                self.write_fields(w.array($fields));
                w.bytes(self.sig);
            }
        }
    };
}

signed_record!(Control, 5);
signed_record!(Manifest, 6);
signed_record!(Resolution, 4);

impl Control {
    /// Whether this is a valid first control: epoch 0, no predecessor, and signed by its own verifier.
    pub fn is_genesis(&self) -> bool {
        self.epoch == 0 && self.prev.is_none() && self.is_signed_by(&self.verifier)
    }

    /// Whether this record validly follows `previous`: it has the same group and the next epoch, names the digest of
    /// `previous`, and is signed by the `verifier` of `previous`. This record's own `verifier` must not be an Ed25519
    /// key of small order, because no signature verifies under such a key and the chain could not be continued.
    pub fn succeeds(&self, previous: &Control) -> bool {
        self.group == previous.group
            && previous.epoch.checked_add(1) == Some(self.epoch)
            && self.prev.as_deref() == Some(previous.digest().as_ref())
            && self.is_signed_by(&previous.verifier)
            && !super::access::has_small_order(&self.verifier)
    }

    fn read_fields(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        Ok(Self {
            group: GroupId(*r.fixed()?),
            epoch: r.uint()?,
            verifier: PublicKey(*r.fixed()?),
            prev: nullable_bytes(r)?,
            sig: Signature(*r.fixed()?),
        })
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.bytes(self.group).uint(self.epoch).bytes(self.verifier);
        write_nullable(w, self.prev.as_deref());
    }
}

/// Why a manifest is not the group's next one, in the order of the checks. The client always gets
/// `reject/malformed_header`; the error's text is recorded by the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestFault {
    /// The group has no [`Control`] record, so no key is allowed to sign its manifests.
    #[error("no_control")]
    NoControl,
    /// The manifest's epoch is not that of the group's newest [`Control`] record.
    #[error("stale_epoch")]
    Epoch,
    /// The manifest is not signed by the `verifier` key of the group's newest [`Control`] record.
    #[error("bad_signature")]
    Signature,
    /// The sequence number is not the next one.
    #[error("wrong_sequence")]
    Sequence,
    /// `prev` is not the latest manifest's digest, or is set although there is no earlier manifest.
    #[error("wrong_predecessor")]
    Predecessor,
}

impl Manifest {
    /// Checks that this is the group's next manifest. `control` is the group's newest [`Control`] record, and `latest`
    /// has the sequence number and digest of its latest manifest. The caller checks beforehand that each listed blob
    /// matches the reservation that was made for its upload.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn check(&self, control: Option<&Control>, latest: Option<(u64, Hash)>) -> Result<(), ManifestFault> {
        let control = control.ok_or(ManifestFault::NoControl)?;
        if self.epoch != control.epoch {
            return Err(ManifestFault::Epoch);
        }
        if !self.is_signed_by(&control.verifier) {
            return Err(ManifestFault::Signature);
        }

        let next = latest.map_or(Some(FIRST_SEQUENCE), |(sequence, _)| sequence.checked_add(1));
        if Some(self.sequence) != next {
            return Err(ManifestFault::Sequence);
        }

        let before = latest.as_ref().map(|(_, digest)| digest.as_ref());
        if self.prev.as_deref() != before {
            return Err(ManifestFault::Predecessor);
        }
        Ok(())
    }

    fn read_fields(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        Ok(Self {
            group: GroupId(*r.fixed()?),
            epoch: r.uint()?,
            sequence: r.uint()?,
            prev: nullable_bytes(r)?,
            blobs: list(r)?,
            sig: Signature(*r.fixed()?),
        })
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.bytes(self.group).uint(self.epoch).uint(self.sequence);
        write_nullable(w, self.prev.as_deref());
        w.bytes_array(&self.blobs);
    }
}

impl Resolution {
    /// Whether the record is signed by its own `verifier`. The caller then checks that this key belongs to one of the
    /// conflicting controls.
    pub fn verifies(&self) -> bool {
        self.is_signed_by(&self.verifier)
    }

    fn read_fields(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        Ok(Self {
            group: GroupId(*r.fixed()?),
            epoch: r.uint()?,
            verifier: PublicKey(*r.fixed()?),
            sig: Signature(*r.fixed()?),
        })
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.bytes(self.group).uint(self.epoch).bytes(self.verifier);
    }
}

fn nullable_bytes(r: &mut Reader<'_>) -> Result<Option<Vec<u8>>, cbor::Error> {
    r.nullable(|r| r.bytes().map(<[u8]>::to_vec))
}

/// Writes null or a byte string.
pub(crate) fn write_nullable(w: &mut Writer<&mut Vec<u8>>, bytes: Option<&[u8]>) {
    match bytes {
        None => w.null(),
        Some(bytes) => w.bytes(bytes),
    };
}
