//! Making an object out of other objects: inside the bucket if the service can, and otherwise through the relay.

use super::fault::{Fault, element, to_io_error};
use super::{Bucket, request};
use crate::objects::{Body, CONCURRENCY, ObjectName, UploadId, location, write};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::ObjectStoreExt as _;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path as Location;
use std::io;

/// S3's minimum for every part but the last.
const PART_BYTES_MIN: u64 = 5 << 20;

impl Bucket {
    /// Joins parts, given in order as (number, length), into `target`, unless that exists.
    pub(in crate::objects) async fn assemble(
        &self,
        upload: UploadId,
        parts: &[(u32, u64)],
        target: &ObjectName,
    ) -> io::Result<()> {
        let _lock = self.lock(target).await;
        if self.head(target.as_str()).await?.is_some() {
            return Ok(());
        }

        let keys: Vec<_> = parts
            .iter()
            .map(|&(number, _)| upload.part(number).as_str().to_owned())
            .collect();
        // S3 joins parts only if all but the last have its minimum size.
        let are_large_enough = parts
            .iter()
            .rev()
            .skip(1)
            .all(|&(_, bytes)| bytes >= PART_BYTES_MIN);
        if are_large_enough {
            // Services differ in how they refuse a server-side copy. So after any failure of it, except in a full
            // bucket, the relay downloads the parts and uploads them as one object.
            match self.copy_parts(&keys, target.as_str()).await {
                Ok(()) => return Ok(()),
                Err(error) if Fault::of(&error).is_full => return Err(error),
                Err(error) => {
                    let status = Fault::within(&error).and_then(|fault| fault.status);
                    tracing::info!(
                        status,
                        "the bucket did not join the parts with UploadPartCopy; they pass through the relay"
                    );
                }
            }
        }

        let total_bytes: u64 = parts.iter().map(|&(_, bytes)| bytes).sum();
        self.stream(keys, total_bytes, target.as_str()).await
    }

    /// Copies an object inside the bucket, with `CopyObject`.
    pub(super) async fn copy(&self, source: &str, target: &str) -> io::Result<()> {
        self.objects
            .copy(&location(source)?, &location(target)?)
            .await
            .map_err(to_io_error)
    }

    /// Downloads `sources`, which have `bytes` together, and uploads them as `target`.
    pub(super) async fn stream(&self, sources: Vec<String>, bytes: u64, target: &str) -> io::Result<()> {
        let target = location(target)?;

        let reader = self.objects.clone();
        let bodies =
            stream::iter(sources).then(move |key| {
                let reader = reader.clone();
                async move {
                    Ok::<_, object_store::Error>(reader.get(&Location::parse(key)?).await?.into_stream())
                }
            });
        let mut content = Body::new(bodies.try_flatten().boxed());

        let objects = self.objects.clone();
        tokio::task::spawn_blocking(move || write(&*objects, &target, &mut content, bytes)).await?
    }

    /// Joins `sources` inside the bucket, as the parts of a multipart upload. That upload is aborted after a failure.
    async fn copy_parts(&self, sources: &[String], target: &str) -> io::Result<()> {
        let key = location(&self.key(target))?;
        let id = self.store.create_multipart(&key).await.map_err(to_io_error)?;

        let copies = sources
            .iter()
            .zip(1..)
            .map(|(source, number)| self.copy_part(source, &key, &id, number));
        let completed: io::Result<()> = async {
            let tags = stream::iter(copies).buffered(CONCURRENCY).try_collect().await?;
            self.store
                .complete_multipart(&key, &id, tags)
                .await
                .map(drop)
                .map_err(to_io_error)
        }
        .await;

        if completed.is_err() {
            let _ = self.store.abort_multipart(&key, &id).await;
        }
        completed
    }

    /// Makes `source` a part of the multipart upload `id`, with `UploadPartCopy`.
    async fn copy_part(&self, source: &str, key: &Location, id: &str, number: u16) -> io::Result<PartId> {
        // The header names the source as `BUCKET/KEY`, with the key escaped as in a URL.
        let source_url = self.internal.object_url(&self.key(source));
        let escaped_key = &source_url.path()[self.internal.base_url().path().len()..];
        let source = format!("{}/{escaped_key}", self.internal.name());

        let mut url = self.internal.object_url(key.as_ref());
        url.query_pairs_mut()
            .append_pair("partNumber", &number.to_string())
            .append_pair("uploadId", id);
        let mut copy = request("PUT", url.as_str())?;
        for (name, value) in [("x-amz-copy-source", &*source), ("content-length", "0")] {
            copy.headers_mut()
                .insert(name, value.parse().map_err(io::Error::other)?);
        }

        let answer = self.send_signed(copy).await?;
        // A service that ignores `x-amz-copy-source` stores an empty part, and answers without a body.
        let tag = element(&answer, "ETag").ok_or_else(|| Fault::new("the bucket did not copy a part"))?;
        Ok(PartId {
            content_id: quick_xml::escape::unescape(tag)
                .map_err(io::Error::other)?
                .into_owned(),
        })
    }
}
