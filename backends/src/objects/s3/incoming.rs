//! Keeping stored bytes from being replaced.
//!
//! An upload URL stays valid after its use, and S3 refuses to overwrite only if the client asks it to. So the URL leads to
//! `_incoming/NAME`, and the relay [moves](super::moves) the object to `NAME` when it first looks for it, unless one is
//! there. No client is ever given a URL that writes `NAME`.

use super::{Bucket, Entry};
use crate::objects::{Object, ObjectName};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, PoisonError};
use tokio::sync::{Mutex, OwnedMutexGuard};

const INCOMING: &str = "_incoming/";

/// The key to which clients upload `name`: one below `_incoming/`, so that an upload URL cannot replace a stored
/// object. Parts of a multipart upload need no such protection, because nobody downloads them, and go straight to their
/// names.
pub(super) fn upload_key(name: &ObjectName) -> String {
    match name.as_part() {
        Some(_) => name.as_str().to_owned(),
        None => format!("{INCOMING}{}", name.as_str()),
    }
}

impl Bucket {
    /// Waits until nothing else in this process moves, assembles or deletes the object.
    pub(super) async fn lock(&self, name: &ObjectName) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
            // Forget the locks that nobody holds or awaits.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::<Mutex<()>>::clone(locks.entry(name.clone()).or_default())
        };
        lock.lock_owned().await
    }

    /// Deletes an object together with its copy in `_incoming/`, or deletes a part of a multipart upload.
    pub(in crate::objects) async fn delete(&self, name: &ObjectName) -> io::Result<()> {
        let _lock = self.lock(name).await;
        let key = name.as_str();
        let upload = upload_key(name);
        let is_part = name.as_part().is_some();

        if let Some(latest) = self.meta(&upload).await? {
            if is_part || is_placed(self.head(key).await?) {
                self.purge(&upload, latest).await?;
            } else {
                // The upload was never moved, so it is the object's only copy. Unlike `purge`, `remove` keeps its
                // versions, so a bucket with versioning protects it like any stored object.
                self.remove(&upload).await?;
            }
        }

        // A part does not pass through `_incoming/`, so for it `key` equals `upload` and has been deleted above.
        if !is_part {
            self.remove(key).await?;
        }
        Ok(())
    }

    /// The content of the object `key`, from its final key or else from `_incoming/`. This does not move an upload to
    /// its final key, because a relay may be running beside this process.
    pub(in crate::objects) async fn read(&self, key: &str) -> io::Result<Option<object_store::GetResult>> {
        let stored = self.get(key).await?;
        let bytes = stored.as_ref().map(|got| got.meta.size);
        if is_placed(bytes) {
            return Ok(stored);
        }
        let Some(name) = ObjectName::parse(key) else {
            return Ok(stored);
        };

        match self.get(&upload_key(&name)).await? {
            // The upload may have been moved from `_incoming/` to `key` between the two requests.
            None => self.get(key).await,
            uploaded => Ok(uploaded),
        }
    }

    /// The objects under `prefix` that are still in `_incoming/`, where clients upload them.
    pub(super) fn incoming(self: &Arc<Self>, prefix: &str) -> io::Result<BTreeMap<ObjectName, Object>> {
        let mut all = BTreeMap::new();
        for entry in self.entries(format!("{INCOMING}{prefix}")) {
            if let Some(upload) = object(entry?, INCOMING) {
                all.insert(upload.name.clone(), upload);
            }
        }
        Ok(all)
    }

    /// The objects under `prefix`, including those still in `_incoming/`. That is listed first, so an upload that is
    /// moved to its final key meanwhile appears in at least one of the two listings.
    pub(in crate::objects) fn list(
        self: &Arc<Self>,
        prefix: &str,
    ) -> io::Result<impl Iterator<Item = io::Result<Object>> + use<>> {
        let prefix = match prefix.trim_matches('/') {
            "" => String::new(),
            components => format!("{components}/"),
        };
        let mut incoming = self.incoming(&prefix)?;
        let mut stored = self
            .entries(prefix)
            .filter_map(|entry| entry.map(|entry| object(entry, "")).transpose());

        // First come the stored objects, and then the uploads that were not among them.
        Ok(std::iter::from_fn(move || match stored.next() {
            Some(next) => {
                if let Ok(object) = &next {
                    incoming.remove(&object.name);
                }
                Some(next)
            }
            None => incoming.pop_first().map(|(_, object)| Ok(object)),
        }))
    }
}

/// The object that a listed key stands for, if the key is `within` followed by an object's name.
fn object(entry: Entry, within: &str) -> Option<Object> {
    Some(Object {
        name: ObjectName::parse(entry.key.strip_prefix(within)?)?,
        bytes: entry.bytes,
        modified_ms: entry.modified_ms,
    })
}

/// Whether an upload has been copied from `_incoming/` to its final key, given the length found at that key. An empty
/// object does not count. Clients never upload one, but a service without `CopyObject` may take the copy request, a PUT
/// without a body, for an empty upload.
pub(super) fn is_placed(bytes: Option<u64>) -> bool {
    bytes.is_some_and(|bytes| bytes > 0)
}
