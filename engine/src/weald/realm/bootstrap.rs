//! Creates a workspace in one commit: the public half of a genesis key, the one invite that key signs, and the salt with
//! which access sets hash device keys. The private key is discarded after that one signature. This *bootstrap invite*
//! has one seat and lasts a day; the device that redeems it publishes the first access set (docs/protocol/invites.md).
//! *Minting* only builds the commit and the values to print, and the caller stores it.

use super::names::token_key;
use super::records;
use super::records::{Genesis, Invite, InviteState};
use super::tenant_policy::{Limit, TenantPolicy};
use crate::weald::limits::BOOTSTRAP_MS;
use drover_media::time::WallTime;
use drover_storage::RealmId;
use drover_storage::control::{Check, ControlBatch, DirectoryKey, DirectoryKind};
use drover_wire::id::{Hash, PublicKey, Signature, Token};
use drover_wire::weald::invite::{Record, canonical_code, grouped_code};
use ed25519_dalek::SigningKey;
use std::sync::Arc;

/// Marks, in the directory, the workspace that the relay made for itself at its first start.
pub const FIRST_WORKSPACE: &[u8] = b"first";

pub use crate::weald::realm::records::Handoff;

/// A new workspace that is not stored yet.
#[derive(Clone)]
pub struct Minted {
    pub(crate) batch: ControlBatch,
    /// Whether this is the workspace that the relay creates at its first start.
    pub(crate) first: bool,
    pub(crate) handoff: Option<Arc<Handoff>>,
    /// When the invite expires, Unix milliseconds.
    pub expires_ms: u64,
    /// The values to print, once.
    pub banner: Banner,
}

impl Minted {
    /// Adds `handoff` to the commit: the invite's URL and code, encrypted to an operator's key so that a provisioning
    /// service can fetch them.
    #[must_use]
    pub fn with_handoff(mut self, handoff: Handoff) -> Self {
        let key = records::HANDOFF.to_vec();
        self.batch.checks.push(Check::Absent(key.clone()));
        self.batch.writes.push(records::put(key, &handoff));

        // The workspace's directory entry gets the handoff's fingerprint as its value. `Handoffs` skips entries that it
        // has seen before, and would otherwise miss a workspace that was deleted and created again under the same name.
        // The relay's first workspace is the exception, because the value of its entry is what marks it as the first.
        for (key, value) in &mut self.batch.directory {
            if key.kind == DirectoryKind::Realm && !self.first {
                *value = Some(handoff.fingerprint.clone().into());
            }
        }

        self.handoff = Some(Arc::new(handoff));
        self
    }

    /// Adds the workspace's own limits to the commit. A value of `None` means that the relay's default applies.
    #[must_use]
    pub fn with_limits(mut self, limits: &[(Limit, Option<u64>)]) -> Self {
        let mut tenant_policy = TenantPolicy::default();
        self.batch.writes.extend(tenant_policy.set_limits(limits));
        if tenant_policy != TenantPolicy::default() {
            self.batch.writes.push(tenant_policy.record());
        }
        self
    }

    /// The commit that creates the workspace, for use on a store that no relay has open.
    pub fn into_batch(self) -> ControlBatch {
        self.batch
    }
}

/// The three values that the relay prints for the operator when it has created a workspace.
#[derive(Clone)]
pub struct Banner {
    /// The invite's token.
    pub token: Token,
    /// The one-time code, as `XXXX-XXXX-XXXX`. It is never stored in the clear.
    pub code: String,
    /// The genesis key's fingerprint.
    pub fingerprint: Hash,
}

/// Why the records of a new workspace could not be built.
#[derive(Debug, thiserror::Error)]
pub enum MintError {
    /// The operating system gave no randomness.
    #[error("no randomness: {0}")]
    Random(#[from] getrandom::Error),
    /// The code could not be hashed.
    #[error("the one-time code could not be hashed")]
    Hash,
}

/// The fingerprint by which a genesis key is printed and compared: `H("weald genesis v1" ‖ public key)`.
pub fn genesis_fingerprint(public_key: &[u8; 32]) -> Hash {
    Hash::of(&[b"weald genesis v1", public_key])
}

/// Builds the records of a new workspace. Hashing the code takes about 20 ms, so do not call it on a shard's thread.
///
/// # Errors
/// See [`MintError`].
pub fn mint(realm: &RealmId, now: WallTime, first: bool) -> Result<Minted, MintError> {
    let mut random = [0; RANDOM_BYTES];
    getrandom::fill(&mut random)?;
    mint_from(&random, realm, now, first)
}

/// How many random bytes it takes to create a workspace. They become the genesis key, the invite's token, its
/// `update_pub` field (which the relay does not use), the salt and the invite's code.
pub const RANDOM_BYTES: usize = 32 + 16 + 32 + 32 + 8;

/// Like [`mint`], with the caller's random bytes. They must be cryptographically secure: keys and the code come from
/// them. `first` marks the workspace as the one that the relay creates for itself at its first start.
///
/// # Errors
/// [`MintError::Hash`].
pub fn mint_from(
    random: &[u8; RANDOM_BYTES],
    realm: &RealmId,
    now: WallTime,
    first: bool,
) -> Result<Minted, MintError> {
    let take = |range: std::ops::Range<usize>| &random[range];
    let array32 = |range| -> [u8; 32] { take(range).try_into().unwrap_or_default() };
    let key = SigningKey::from_bytes(&array32(0..32));
    let token = Token(take(32..48).try_into().unwrap_or_default());
    // An invite's format requires this field, to which clients encrypt bundles. This invite has none, so any bytes do.
    let update_pub = array32(48..80);
    let salt = array32(80..112);

    // The code has twelve symbols of five bits each. Its hash is salted with the token.
    let bits = u64::from_le_bytes(take(112..120).try_into().unwrap_or_default()) >> 4;
    let code = grouped_code(bits);
    let symbols = canonical_code(&code).ok_or(MintError::Hash)?;
    let code_hash = crate::weald::realm::code::hash(&symbols, &token.0).ok_or(MintError::Hash)?;

    let public_key = key.verifying_key().to_bytes();
    let record = Record {
        token,
        workspace: Hash::of(&[realm.0.as_bytes()]).0,
        issuer: PublicKey(public_key),
        issued_at_ms: now.as_ms(),
        expires_ms: (now + BOOTSTRAP_MS).as_ms(),
        uses: 1,
        code_hash: Hash(code_hash),
        scopes: Vec::new(),
        caps: vec![b"admin".to_vec()],
        update_pub,
        bundles: Vec::new(),
        sig: Signature([0; 64]),
    }
    .signed(&key);
    drop(key);

    let invite = Invite {
        record: record.encode(),
        remaining: 1,
        state: InviteState::Live,
        bootstrap: true,
        stored_ms: now.as_ms(),
        expires_ms: record.expires_ms,
        code_hash,
        uses: 1,
        scopes: Vec::new(),
        refreshed: Vec::new(),
        issued_epochs: Vec::new(),
        issuer: None,
    };
    let genesis = Genesis {
        public_key,
        token: token.0,
        redeemed_ms: None,
        created_ms: Some(now.as_ms()),
    };
    let fingerprint = genesis_fingerprint(&public_key);

    let realm_value = if first {
        bytes::Bytes::from(FIRST_WORKSPACE)
    } else {
        bytes::Bytes::new()
    };
    let batch = ControlBatch {
        checks: vec![
            Check::Absent(records::SALT.to_vec()),
            Check::Absent(records::GENESIS.to_vec()),
        ],
        writes: vec![
            records::put_raw(records::SALT.to_vec(), salt.to_vec()),
            records::put(records::GENESIS.to_vec(), &genesis),
            records::put(records::invite_key(&token), &invite),
        ],
        directory: vec![
            (realm_key(realm), Some(realm_value)),
            (token_key(&token), Some(bytes::Bytes::new())),
        ],
    };

    Ok(Minted {
        batch,
        first,
        handoff: None, // `with_handoff` adds the sealed copy of the invite
        expires_ms: record.expires_ms,
        banner: Banner {
            token,
            code,
            fingerprint,
        },
    })
}

/// A workspace's key in the directory.
pub fn realm_key(realm: &RealmId) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Realm,
        name: Hash::of(&[realm.0.as_bytes()]).0.to_vec(),
    }
}
