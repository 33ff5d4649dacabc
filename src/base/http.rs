//! HTTP outside the shards: the private listener, TrueSeal's health port and the edge gateway.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`listener`] | binding, connection limits and timeouts |
//! | [`body`], [`query`] | request bodies and query parameters of the operator routes |
//! | [`peers`] | operator requests that another node must answer |

pub(crate) mod body;
pub(crate) mod listener;
pub(crate) mod peers;
pub(crate) mod query;

use axum::Json;
use serde_json::Value;

/// The header that carries the bearer token when a proxy in front uses `Authorization` for its own login.
pub(crate) const TOKEN_HEADER: &str = "x-drover-token";

/// Returns the hash of the token in an `Authorization` value, which must have exactly the form `Bearer TOKEN`. Callers
/// compare hashes instead of tokens, because `blake3::Hash` compares in constant time.
pub(crate) fn bearer(authorization: &[u8]) -> Option<blake3::Hash> {
    Some(blake3::hash(authorization.strip_prefix(b"Bearer ")?))
}

/// A JSON response. Its keys are sorted, whichever features of serde_json a dependency turns on.
pub(crate) fn sorted(mut document: Value) -> Json<Value> {
    document.sort_all_objects();
    Json(document)
}
