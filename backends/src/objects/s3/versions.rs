//! Deleting temporary keys for good.
//!
//! In a bucket with versioning, a plain DELETE only hides an object. That protects stored objects, but would keep each
//! upload and part beside its copy. These are therefore deleted by the version that a HEAD names, which needs no
//! permission to list versions.

use super::fault::Fault;
use super::{Bucket, request};
use object_store::ObjectMeta;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

/// The most versions of one key that one call deletes. Each use of an upload URL adds a version.
const VERSIONS_MAX: usize = 100;

impl Bucket {
    /// Deletes `key` with all its versions, of which `latest` is the current one. If the bucket refuses to delete a
    /// version, this falls back to a plain DELETE, which only hides the key and keeps its versions.
    pub(super) async fn purge(&self, key: &str, mut latest: ObjectMeta) -> io::Result<()> {
        for _ in 0..VERSIONS_MAX {
            // `null` is the version of an object that was written without versioning.
            let Some(version) = latest.version.filter(|version| version != "null") else {
                return self.remove(key).await;
            };

            let mut url = self.internal.object_url(&self.key(key));
            url.query_pairs_mut().append_pair("versionId", &version);
            let refusal = match self.send_signed(request("DELETE", url.as_str())?).await {
                Ok(_) => None,
                Err(error) => match Fault::of(&error) {
                    fault @ Fault {
                        status: Some(_),
                        is_transient: false,
                        ..
                    } => Some(fault),
                    // The failure may be temporary, so do not fall back to a plain DELETE. That would hide the key, and
                    // its versions would never be deleted.
                    _ => return Err(error),
                },
            };

            latest = match self.meta(key).await? {
                None => return Ok(()),
                Some(next) if next.version.as_ref() != Some(&version) => next,
                // The same version is still there, so the bucket does not delete versions.
                Some(_) => {
                    self.warn_of_versions(refusal.and_then(|fault| fault.status));
                    return self.remove(key).await;
                }
            };
        }
        Err(Fault::new("an upload has too many versions to delete at once").into())
    }

    fn warn_of_versions(&self, status: Option<u16>) {
        if !self.has_kept_version.swap(true, Relaxed) {
            tracing::warn!(
                status,
                "the bucket did not delete a version, so it keeps every upload beside its copy: allow \
                 s3:DeleteObjectVersion, or expire noncurrent versions with a lifecycle rule"
            );
        }
    }
}
