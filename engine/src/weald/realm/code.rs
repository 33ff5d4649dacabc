//! Hashing of an invite's one-time code (docs/protocol/invites.md). One hash takes 19 MiB and about 20 ms, so it never
//! runs on a shard's thread.

use crate::core::effects::SlowCheck;
use argon2::{Algorithm, Argon2, Params, Version};

/// A check of a one-time code against its hash.
#[derive(Clone, Debug)]
pub struct CodeCheck {
    /// The invite code to check, as its twelve symbols in canonical form.
    pub code: [u8; 12],
    /// The invite's token, which salts the hash.
    pub token: [u8; 16],
    /// The hash that the right code has.
    pub code_hash: [u8; 32],
}

impl SlowCheck for CodeCheck {
    fn run(&self) -> bool {
        matches(self)
    }
}

/// The Argon2id hash of an invite's code, salted with its token. `code` is the twelve Base32 symbols in upper case,
/// without hyphens or spaces. Returns `None` if the hash can't be computed.
pub fn hash(code: &[u8; 12], token: &[u8; 16]) -> Option<[u8; 32]> {
    let params = Params::new(19_456, 2, 1, Some(32)).ok()?;
    let mut out = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(code, token, &mut out)
        .ok()?;
    Some(out)
}

/// Whether the code hashes to this value, compared in constant time; a failure counts as a mismatch.
pub fn matches(check: &CodeCheck) -> bool {
    let Some(hash) = hash(&check.code, &check.token) else {
        return false;
    };
    let pairs = hash.iter().zip(&check.code_hash);
    let differing_bits = pairs.fold(0, |diff, (a, b)| diff | (a ^ b));
    differing_bits == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of vectors/weald/invites.json.
    #[test]
    fn hashes_are_those_of_the_specification() {
        let hex = |h: [u8; 32]| h.iter().map(|b| format!("{b:02x}")).collect::<String>();
        assert_eq!(
            hash(b"000000000000", &[0; 16]).map(hex).as_deref(),
            Some("794c4b55d301afdc2d81606440761dda2adfdd2136d8d149453f2714d4d3165f")
        );
        assert_eq!(
            hash(b"ZZZZZZZZZZZZ", &[0xff; 16]).map(hex).as_deref(),
            Some("26e883fe962ffaaba7c28b3f4f57ada51ec4b0a74e26cba848f802be38f3ba1a")
        );
    }
}
