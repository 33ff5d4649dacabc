//! Access sets: the signed, hash-chained lists of who may connect to a workspace (docs/protocol/access.md).

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};

use crate::cbor::{self, Reader, Writer};
use crate::id::{EntryHash, Hash, PublicKey, Salt, Signature};
use crate::weald::error::Code;

/// The most elements of any list in an access set. The lists of BLOB and DROP payloads have the same limit.
pub const LIST_MAX: usize = 4096;

/// The keys of outsiders who can jointly confirm a recovery. When a recovery key adds a new authorizer to an access
/// set, that authorizer has restricted rights; the signatures of `threshold` of these keys lift the restriction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The number of signatures needed, from 1 to the number of keys.
    pub threshold: u8,
    /// The keys of the quorum's members, strictly ascending.
    pub keys: Vec<PublicKey>,
    /// The signatures over [`quorum_message`] with which quorum members confirm a recovery. The list need not be
    /// sorted, and the access set's own signature does not cover it.
    pub sigs: Vec<(PublicKey, Signature)>,
}

/// One version of a workspace's access set. Lists are in wire order; [`AccessSet::decode`] does not check that they are
/// sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs)] // docs/protocol/access.md, by name.
pub struct AccessSet {
    pub workspace: [u8; 32],
    pub version: u64,
    pub prev_hash: Hash,
    pub issued_at_ms: u64,
    pub entries: Vec<EntryHash>,
    pub authorizers: Vec<PublicKey>,
    pub recovery: Vec<PublicKey>,
    pub quorum: Option<Quorum>,
    pub pending: Vec<EntryHash>,
    pub signer: PublicKey,
    pub sig: Signature,
}

/// The number of fields in a set; the signer signs all but the last.
const FIELDS: usize = 11;

/// Whether an encoding of an access set includes [`Quorum::sigs`]. They are omitted from the bytes that the set's
/// signer signs.
#[derive(Clone, Copy)]
enum Confirmations {
    Included,
    Omitted,
}

impl AccessSet {
    /// Decodes a whole set; a list of more than [`LIST_MAX`] is a decode failure.
    ///
    /// # Errors
    /// Always `reject/malformed_header`.
    pub fn decode(bytes: &[u8]) -> Result<Self, Code> {
        Self::read(Reader::new(bytes)).map_err(|_| Code::MalformedHeader)
    }

    fn read(mut r: Reader<'_>) -> Result<Self, cbor::Error> {
        r.array_of(FIELDS)?;
        let set = Self {
            workspace: *r.fixed()?,
            version: r.uint()?,
            prev_hash: Hash(*r.fixed()?),
            issued_at_ms: r.uint()?,
            entries: list(&mut r)?,
            authorizers: list(&mut r)?,
            recovery: list(&mut r)?,
            quorum: r.nullable(Quorum::read)?,
            pending: list(&mut r)?,
            signer: PublicKey(*r.fixed()?),
            sig: Signature(*r.fixed()?),
        };
        r.finish()?;
        Ok(set)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        self.write(w.array(FIELDS), Confirmations::Included);
        w.bytes(self.sig);
        out
    }

    /// The bytes that the set's signer signs: every field but `sig`, with an empty list in place of [`Quorum::sigs`].
    pub fn signing_input(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(Writer::new(&mut out).array(FIELDS - 1), Confirmations::Omitted);
        out
    }

    /// Writes every field but `sig`. `confirmations` says whether [`Quorum::sigs`] is written, or an empty list in its
    /// place.
    fn write(&self, w: &mut Writer<&mut Vec<u8>>, confirmations: Confirmations) {
        w.bytes(self.workspace)
            .uint(self.version)
            .bytes(self.prev_hash)
            .uint(self.issued_at_ms);
        w.bytes_array(&self.entries)
            .bytes_array(&self.authorizers)
            .bytes_array(&self.recovery);
        match &self.quorum {
            None => {
                w.null();
            }
            Some(quorum) => {
                let sigs: &[_] = match confirmations {
                    Confirmations::Included => &quorum.sigs,
                    Confirmations::Omitted => &[],
                };
                w.array(3).uint(quorum.threshold).bytes_array(&quorum.keys);
                write_signatures(w, sigs);
            }
        }
        w.bytes_array(&self.pending).bytes(self.signer);
    }

    /// The BLAKE3 hash of [`Self::signing_input`]. The next version of the set carries it as `prev_hash`.
    pub fn digest(&self) -> Hash {
        Hash::of(&[&self.signing_input()])
    }

    /// Checks the shape rules of docs/protocol/access.md: the lists are sorted, all but `pending` have an element, and the
    /// threshold is in range.
    ///
    /// # Errors
    /// `reject/malformed_header`.
    pub fn check_shape(&self) -> Result<(), Code> {
        let fits = is_list(&self.entries, 1)
            && is_list(&self.authorizers, 1)
            && is_list(&self.recovery, 1)
            && is_list(&self.pending, 0)
            && self.quorum.as_ref().is_none_or(Quorum::has_shape);
        if fits { Ok(()) } else { Err(Code::MalformedHeader) }
    }

    /// Signs the set with `key`, and sets the signer to its public key.
    pub fn signed(mut self, key: &SigningKey) -> Self {
        self.signer = PublicKey(key.verifying_key().to_bytes());
        self.sig = sign(key, &self.signing_input());
        self
    }
}

impl Quorum {
    fn read(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        r.array_of(3)?;
        Ok(Self {
            threshold: r.u8()?,
            keys: list(r)?,
            sigs: signatures(r)?,
        })
    }

    fn has_shape(&self) -> bool {
        is_list(&self.keys, 1)
            && (1..=self.keys.len()).contains(&usize::from(self.threshold))
            && self.sigs.len() <= LIST_MAX
    }
}

/// Reads a list of at most [`LIST_MAX`] 32-byte strings.
pub(crate) fn list<T: From<[u8; 32]>>(r: &mut Reader<'_>) -> Result<Vec<T>, cbor::Error> {
    let count = r.array_up_to(LIST_MAX)?;
    r.ids(count)
}

/// Reads a list of at most [`LIST_MAX`] `[key, signature]` pairs.
pub(crate) fn signatures(r: &mut Reader<'_>) -> Result<Vec<(PublicKey, Signature)>, cbor::Error> {
    let count = r.array_up_to(LIST_MAX)?;
    // The count is untrusted, so the allocation is bounded by how many pairs the remaining input can hold.
    let encoded_len = 1 + 34 + 66;
    let mut sigs = Vec::with_capacity(count.min(r.rest().len() / encoded_len));
    for _ in 0..count {
        r.array_of(2)?;
        sigs.push((PublicKey(*r.fixed()?), Signature(*r.fixed()?)));
    }
    Ok(sigs)
}

/// Writes the format that [`signatures`] reads.
pub(crate) fn write_signatures(w: &mut Writer<&mut Vec<u8>>, sigs: &[(PublicKey, Signature)]) {
    w.array(sigs.len());
    for (key, sig) in sigs {
        w.array(2).bytes(key).bytes(sig);
    }
}

/// Whether there are `least` to [`LIST_MAX`] elements, strictly ascending.
fn is_list<T: Ord>(items: &[T], least: usize) -> bool {
    (least..=LIST_MAX).contains(&items.len()) && items.is_sorted_by(|a, b| a < b)
}

/// The message that a member of the [`Quorum`] signs to confirm a recovery. `replacement` is the entry of the
/// authorizer that the recovery added, and `digest` identifies the access set under which it is confirmed.
pub fn quorum_message(digest: &Hash, replacement: &EntryHash) -> Hash {
    Hash::of(&[b"weald recovery-confirm v1", &digest.0, &replacement.0])
}

/// The relay's answer to an ACCESS frame with an empty body, by which a client asks for the workspace's salt and newest
/// access set. Encoded as `[salt, head]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessState {
    /// The workspace's salt.
    pub salt: Salt,
    /// The newest set's version and digest; `None` before the first set.
    pub head: Option<(u64, Hash)>,
}

impl AccessState {
    /// Decodes a whole answer.
    ///
    /// # Errors
    /// `reject/malformed_header`.
    pub fn decode(bytes: &[u8]) -> Result<Self, Code> {
        Self::read(Reader::new(bytes)).map_err(|_| Code::MalformedHeader)
    }

    fn read(mut r: Reader<'_>) -> Result<Self, cbor::Error> {
        r.array_of(2)?;
        let salt = Salt(*r.fixed()?);
        let head = r.nullable(|r| {
            r.array_of(2)?;
            Ok::<_, cbor::Error>((r.uint()?, Hash(*r.fixed()?)))
        })?;
        r.finish()?;
        Ok(Self { salt, head })
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.array(2).bytes(self.salt);
        match self.head {
            None => w.null(),
            Some((version, digest)) => w.array(2).uint(version).bytes(digest),
        };
        out
    }
}

/// Strict Ed25519 verification, used for every signature in Weald: cofactorless, with a canonical `s`, and neither the
/// key nor `R` of small order. Anybody can sign for a key of small order.
pub fn verify(key: &PublicKey, message: &[u8], signature: &Signature) -> bool {
    VerifyingKey::from_bytes(&key.0).is_ok_and(|key| {
        key.verify_strict(message, &ed25519_dalek::Signature::from_bytes(&signature.0))
            .is_ok()
    })
}

/// Whether the key is a point of small order, under which [`verify`] accepts no signature.
pub(super) fn has_small_order(key: &PublicKey) -> bool {
    VerifyingKey::from_bytes(&key.0).is_ok_and(|key| key.is_weak())
}

/// Signs the message with Ed25519, without prehashing. The counterpart of [`verify`].
pub fn sign(key: &SigningKey, message: &[u8]) -> Signature {
    Signature(key.sign(message).to_bytes())
}
