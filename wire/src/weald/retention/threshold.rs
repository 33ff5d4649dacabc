//! Records that need signatures from the access set's authorizers (docs/protocol/retention.md): a group's retention
//! policy, and an order to destroy one object.

use ed25519_dalek::SigningKey;

use super::write_nullable;
use crate::cbor::{self, Reader, Writer};
use crate::id::{GroupId, Hash, PublicKey, Signature};
use crate::weald::access::{list, sign, signatures, verify, write_signatures};
use crate::weald::error::{Code, Detail, Refusal};

/// The minimum delay before a record signed by a sole authorizer takes effect, in seconds: 7 days.
pub const SOLE_AUTHORIZER_DELAY_S: u64 = 604_800;

/// The number of fields in a policy or a destruction; all but the last are signed.
const FIELDS: usize = 7;

/// A group's retention policy (BLOB request 8). It says when a blob may be deleted once the group's manifest, its list
/// of the blobs that it still needs, no longer has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The group that the record belongs to.
    pub group: GroupId,
    /// The policy's number, which starts at 1 and increases by one with each policy.
    pub version: u64,
    /// How many days a blob is kept at least, counted from when a manifest (the group's list of needed blobs) claimed
    /// it.
    pub media_after_days: u32,
    /// The retention period of text in days. It is for clients; the relay never evaluates it.
    pub text_after_days: u32,
    /// The Unix time in seconds before which this policy deletes nothing.
    pub not_before_s: u64,
    /// The authorizers that the record names, at least one. The list is signed and stored, but [`authorize`] checks the
    /// signatures against the authorizers of the newest access set instead.
    pub authorizers: Vec<PublicKey>,
    /// The signatures, which may be in any order and include other keys than the authorizers'; see [`authorize`].
    pub sigs: Vec<(PublicKey, Signature)>,
}

/// A signed order (BLOB request 9) that permits one deletion: of a blob, or of old envelopes by a DROP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destruction {
    /// The group that the record belongs to.
    pub group: GroupId,
    /// The kind of the target: [`Self::BLOB`] or [`Self::DROP_BEFORE`]. Any other kind has no effect.
    pub kind: Vec<u8>,
    /// For the kind [`Self::BLOB`], the blob's hash. For [`Self::DROP_BEFORE`], the value that a DROP must state as its
    /// `destruction_digest` to use this record.
    pub target: Hash,
    /// The version of a policy that the order refers to, as eight bytes on the wire.
    pub policy_version: Option<u64>,
    /// The Unix time in seconds before which the target is kept.
    pub not_before_s: u64,
    /// The authorizers that the record names, at least one. The list is signed and stored, but [`authorize`] checks the
    /// signatures against the authorizers of the newest access set instead.
    pub authorizers: Vec<PublicKey>,
    /// The signatures, which may be in any order and include other keys than the authorizers'; see [`authorize`].
    pub sigs: Vec<(PublicKey, Signature)>,
}

/// Why a policy or destruction is not authorized. The client gets `denied/writer_not_in_access_set`, with the reason as
/// detail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The workspace has no access set, or the set has no authorizers.
    #[error("no_authorizers")]
    NoAuthorizers,
    /// Too few authorizers signed the record.
    #[error("insufficient_signatures")]
    InsufficientSignatures,
    /// The sole authorizer signed the record, but it would take effect within [`SOLE_AUTHORIZER_DELAY_S`].
    #[error("sole_authorizer_too_soon")]
    SoleAuthorizerTooSoon {
        /// How many seconds later `not_before_s` would have to be. Waiting and resending does not help.
        retry_after_s: u32,
    },
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        let (word, retry_after_s) = match refused {
            Refused::NoAuthorizers => ("no_authorizers", 0),
            Refused::InsufficientSignatures => ("insufficient_signatures", 0),
            Refused::SoleAuthorizerTooSoon { retry_after_s } => ("sole_authorizer_too_soon", retry_after_s),
        };
        Refusal::plain(Code::WriterNotInAccessSet)
            .after(retry_after_s)
            .with(Detail::Word(word))
    }
}

/// Checks that the authorizers of the newest access set approved a record. If there are several, two must sign. A sole
/// authorizer may sign alone, but `not_before_s` must be at least [`SOLE_AUTHORIZER_DELAY_S`] from now. `authorizers`
/// must be strictly ascending, as in any accepted set.
///
/// Only the first signature of each key is verified, and verification stops once there are enough. Thousands of bad
/// signatures therefore cost at most one verification per authorizer.
///
/// # Errors
/// The reason why the record is not authorized.
pub fn authorize(
    signing_input: &[u8],
    sigs: &[(PublicKey, Signature)],
    authorizers: &[PublicKey],
    not_before_s: u64,
    now_s: u64,
) -> Result<(), Refused> {
    debug_assert!(
        authorizers.is_sorted_by(|a, b| a < b),
        "authorizers do not ascend"
    );

    let needed = match authorizers.len() {
        0 => return Err(Refused::NoAuthorizers),
        1 => 1,
        _ => 2,
    };
    if !has_enough_signatures(signing_input, sigs, authorizers, needed) {
        return Err(Refused::InsufficientSignatures);
    }

    let due_s = now_s.saturating_add(SOLE_AUTHORIZER_DELAY_S);
    if needed == 1 && not_before_s < due_s {
        let retry_after_s = (due_s - not_before_s).try_into().unwrap_or(u32::MAX);
        return Err(Refused::SoleAuthorizerTooSoon { retry_after_s });
    }
    Ok(())
}

/// Whether `needed` distinct authorizers have signed. `needed` must not be 0, and `authorizers` must be sorted, as in
/// any accepted access set. Only the first signature of each key counts, which bounds the work that bad ones cause.
fn has_enough_signatures(
    signing_input: &[u8],
    sigs: &[(PublicKey, Signature)],
    authorizers: &[PublicKey],
    needed: usize,
) -> bool {
    let mut judged = vec![false; authorizers.len()];
    let mut valid = 0;
    for (key, sig) in sigs {
        let Ok(place) = authorizers.binary_search(key) else {
            continue;
        };
        if judged[place] {
            continue;
        }
        judged[place] = true;

        if verify(key, signing_input, sig) {
            valid += 1;
            if valid == needed {
                return true;
            }
        }
    }
    false
}

/// Implements decoding, encoding and signing for a record whose last field is a list of signatures.
macro_rules! threshold_record {
    ($name:ident) => {
        impl $name {
            /// Decodes a whole record.
            ///
            /// # Errors
            /// `reject/malformed_header`, also for an empty list of authorizers.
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

            /// The bytes to sign: every field before the signatures.
            pub fn signing_input(&self) -> Vec<u8> {
                let mut out = Vec::new();
                self.write_fields(Writer::new(&mut out).array(FIELDS - 1));
                out
            }

            /// The BLAKE3 hash of [`Self::signing_input`]. The relay returns it when it acknowledges the record.
            pub fn digest(&self) -> Hash {
                Hash::of(&[&self.signing_input()])
            }

            /// Checks that these authorizers approved the record; see [`authorize`].
            ///
            /// # Errors
            /// The reason why the record is not authorized.
            pub fn authorize(&self, authorizers: &[PublicKey], now_s: u64) -> Result<(), Refused> {
                let signing_input = self.signing_input();
                authorize(
                    &signing_input,
                    &self.sigs,
                    authorizers,
                    self.not_before_s,
                    now_s,
                )
            }

            /// Adds a signature made with `key`.
            pub fn signed(mut self, key: &SigningKey) -> Self {
                let sig = sign(key, &self.signing_input());
                self.sigs
                    .push((PublicKey(key.verifying_key().to_bytes()), sig));
                self
            }

            pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
                r.array_of(FIELDS)?;
                Self::read_fields(r)
            }

            pub(crate) fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
                self.write_fields(w.array(FIELDS));
                write_signatures(w, &self.sigs);
            }
        }
    };
}

threshold_record!(Policy);
threshold_record!(Destruction);

impl Policy {
    /// The minimum of `media_after_days`.
    pub const MEDIA_DAYS_MIN: u32 = 30;

    /// Whether this has the same terms as `active`. Such a repeat is acknowledged without verifying its signatures.
    pub fn repeats(&self, active: &Policy) -> bool {
        let terms = |policy: &Self| {
            (
                policy.group,
                policy.version,
                policy.media_after_days,
                policy.text_after_days,
                policy.not_before_s,
            )
        };
        terms(self) == terms(active)
    }

    /// Checks the terms of a policy that is not just `active` sent again, before its signatures are verified. It must
    /// have the next version, and keep media for at least [`MEDIA_DAYS_MIN`](Self::MEDIA_DAYS_MIN) days and at least
    /// as long as `active` does.
    ///
    /// # Errors
    /// `reject/malformed_header`.
    pub fn check_terms(&self, active: Option<&Policy>) -> Result<(), Code> {
        let (next, days_min) = match active {
            None => (Some(1), 0),
            Some(active) => (active.version.checked_add(1), active.media_after_days),
        };
        if Some(self.version) == next && self.media_after_days >= days_min.max(Self::MEDIA_DAYS_MIN) {
            Ok(())
        } else {
            Err(Code::MalformedHeader)
        }
    }

    fn read_fields(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        Ok(Self {
            group: GroupId(*r.fixed()?),
            version: r.uint()?,
            media_after_days: r.u32()?,
            text_after_days: r.u32()?,
            not_before_s: r.uint()?,
            authorizers: authorizer_list(r)?,
            sigs: signatures(r)?,
        })
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.bytes(self.group)
            .uint(self.version)
            .uint(self.media_after_days)
            .uint(self.text_after_days)
            .uint(self.not_before_s)
            .bytes_array(&self.authorizers);
    }
}

impl Destruction {
    /// The value of `kind` for an order to delete a blob. `target` is then the hash of the blob's ciphertext.
    pub const BLOB: &[u8] = b"blob";
    /// The value of `kind` for an order that authorizes a DROP request, which deletes a group's envelopes before a
    /// checkpoint.
    pub const DROP_BEFORE: &[u8] = b"drop_before";

    fn read_fields(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        Ok(Self {
            group: GroupId(*r.fixed()?),
            kind: r.bytes()?.to_vec(),
            target: Hash(*r.fixed()?),
            policy_version: read_version(r)?,
            not_before_s: r.uint()?,
            authorizers: authorizer_list(r)?,
            sigs: signatures(r)?,
        })
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.bytes(self.group).bytes(&self.kind).bytes(self.target);
        write_version(w, self.policy_version);
        w.uint(self.not_before_s).bytes_array(&self.authorizers);
    }
}

/// Reads a record's list of authorizers, which must not be empty.
fn authorizer_list(r: &mut Reader<'_>) -> Result<Vec<PublicKey>, cbor::Error> {
    let keys: Vec<PublicKey> = list(r)?;
    if keys.is_empty() {
        return Err(cbor::Error::WrongCount);
    }
    Ok(keys)
}

/// Reads a reference to a policy version: eight big-endian bytes, or null.
pub(crate) fn read_version(r: &mut Reader<'_>) -> Result<Option<u64>, cbor::Error> {
    r.nullable(|r| r.fixed().map(|bytes| u64::from_be_bytes(*bytes)))
}

/// Writes the format that [`read_version`] reads.
pub(crate) fn write_version(w: &mut Writer<&mut Vec<u8>>, version: Option<u64>) {
    let bytes = version.map(u64::to_be_bytes);
    write_nullable(w, bytes.as_ref().map(<[u8; 8]>::as_slice));
}
