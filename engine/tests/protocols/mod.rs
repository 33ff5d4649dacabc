//! Skald, TrueSeal and the federation hub on several nodes. Each test's name states the rule that it checks.

mod federation;
mod skald;
mod trueseal;

use bytes::Bytes;

/// Every proper prefix of a valid encoding, another version of it, and one that is far too long.
fn malformed(valid: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    let others = [[&[2], &valid[1..]].concat(), [valid, &[0; 100_000][..]].concat()];
    let valid = valid.clone();
    (0..valid.len())
        .map(move |len| valid.slice(..len))
        .chain(others.map(Bytes::from))
}
