//! The fixed names, invite tokens and invite codes of simulated workspaces. Hashing a code is slow by design (about 20
//! ms), so hashes and newly created workspaces are cached for the process and shared by all runs.

use drover_engine::WallTime;
use drover_engine::weald::bootstrap::{Minted, RANDOM_BYTES, mint_from};
use drover_engine::weald::code::CodeCheck;
use drover_engine::weald::{workspace_id, workspace_name};
use drover_storage::RealmId;
use drover_wire::id::Token;
use drover_wire::weald::invite::canonical_code;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// The code of every invite that an admin issues.
pub const CODE: &str = "28T5-CY4T-QKFF";
/// An invite code that never matches.
pub const WRONG: &str = "0000-0000-0000";
/// The number of invite tokens in each workspace.
pub const TOKENS: usize = 2;

/// The token of a workspace's invite of this number.
pub fn token(workspace: usize, number: usize) -> Token {
    Token([(workspace * TOKENS + number + 1) as u8; 16])
}

/// What a cached hash was made from: an invite's code and its token.
type Key = ([u8; 12], [u8; 16]);

static HASHES: Mutex<BTreeMap<Key, Option<[u8; 32]>>> = Mutex::new(BTreeMap::new());

fn hash_of(code: [u8; 12], token: [u8; 16]) -> Option<[u8; 32]> {
    let mut known = HASHES.lock().unwrap_or_else(PoisonError::into_inner);
    *known
        .entry((code, token))
        .or_insert_with(|| drover_engine::weald::code::hash(&code, &token))
}

/// What [`CODE`] hashes to with this token.
pub fn hash(token: &Token) -> Option<[u8; 32]> {
    hash_of(canonical_code(CODE)?, token.0)
}

/// Whether the invite code in `check` hashes to the expected value. The engine asks its host to compute this, because
/// hashing is slow.
pub fn matches(check: &CodeCheck) -> bool {
    hash_of(check.code, check.token) == Some(check.code_hash)
}

/// The realm id of the simulated workspace with this number.
pub fn realm(workspace: usize) -> RealmId {
    workspace_id(&workspace.to_string())
}

/// The number of the workspace that a realm, or one of its partitions, belongs to.
pub fn workspace_of(realm: &RealmId) -> Option<usize> {
    let name = realm.0.split('/').next()?;
    workspace_name(name)?.parse().ok()
}

/// The initial records and the bootstrap invite with which an operator creates the workspace with this number. The
/// result is cached, and is the same in every run.
pub fn minted(workspace: usize) -> Option<Minted> {
    static MINTED: Mutex<BTreeMap<usize, Option<Minted>>> = Mutex::new(BTreeMap::new());
    let mut known = MINTED.lock().unwrap_or_else(PoisonError::into_inner);
    known
        .entry(workspace)
        .or_insert_with(|| {
            let random = crate::rng::Rng::new(workspace as u64, "mint").bytes::<RANDOM_BYTES>();
            mint_from(
                &random,
                &realm(workspace),
                WallTime::from_ms(crate::harness::EPOCH_MS),
                workspace == 0,
            )
            .ok()
        })
        .clone()
}
