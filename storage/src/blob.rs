//! Media objects: their names, signed URLs, and the requests that shards make of an object store. Clients move the bytes
//! over HTTP.

mod job;
mod name;
mod signer;

pub use job::{Job, Output};
pub use name::{ObjectName, UploadId};
pub use signer::{Access, Grant, UrlSigner};

/// The largest body of one upload request, and so the size of each part of a multipart upload.
pub const PART_BYTES: u64 = 64 << 20;
/// Lifetime of a signed URL, unless its signing credentials expire sooner.
pub const URL_LIFETIME_S: u64 = 900;

/// The lifetime of a freshly signed URL in seconds: `X-Amz-Expires` for a bucket's URL, otherwise [`URL_LIFETIME_S`].
pub fn url_lifetime_s(url: &str) -> u64 {
    let stated = url
        .split(['?', '&'])
        .find_map(|pair| pair.strip_prefix("X-Amz-Expires="));
    stated
        .and_then(|seconds| seconds.parse().ok())
        .unwrap_or(URL_LIFETIME_S)
}

/// A stored object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object's name.
    pub name: ObjectName,
    /// The object's length.
    pub bytes: u64,
    /// When the object was written, in Unix milliseconds; `None` if the store does not report it.
    pub modified_ms: Option<u64>,
}
