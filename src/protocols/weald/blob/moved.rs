//! Counts the bytes that clients upload to and download from the blob folder, for this node's metrics and for each
//! workspace's usage totals.

use super::Media;
use drover_engine::core::EngineMessage;
use drover_engine::weald::blob::References;
use drover_engine::weald::tenant::Totals;
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// A long transfer reports its byte count to its workspace's shard after this time, or after [`REPORT_BYTES`] if that
/// comes first. Bytes that are still unreported when the relay shuts down or the workspace is deleted are missing from
/// the workspace's usage totals.
const REPORT: Duration = Duration::from_secs(5);
const REPORT_BYTES: u64 = 1 << 20;

/// Counts the bytes of one transfer, and reports them to the workspace's shard from time to time and when it is
/// dropped. A report may block, since it may have to look up the workspace in the store.
pub(super) struct Moved<'a> {
    media: &'a Media,
    name: &'a ObjectName,
    realm: Option<RealmId>,
    unreported: Totals,
    reported: Instant,
}

impl<'a> Moved<'a> {
    /// Starts counting the bytes of a transfer of the object `name`. `realm` is the object's workspace. If it is `None`,
    /// the workspace is looked up when the count is first reported to a shard.
    pub(super) fn new(media: &'a Media, name: &'a ObjectName, realm: Option<RealmId>) -> Self {
        Self {
            media,
            name,
            realm,
            unreported: Totals::default(),
            reported: Instant::now(),
        }
    }

    /// Counts bytes of an upload.
    pub(super) fn received(&mut self, bytes: u64) {
        self.add(bytes, 0);
    }

    /// Counts bytes of a download.
    pub(super) fn sent(&mut self, bytes: u64) {
        self.add(0, bytes);
    }

    fn add(&mut self, bytes_in: u64, bytes_out: u64) {
        self.media.bytes_in.fetch_add(bytes_in, Relaxed);
        self.media.bytes_out.fetch_add(bytes_out, Relaxed);
        self.unreported.bytes_in += bytes_in;
        self.unreported.bytes_out += bytes_out;

        if self.unreported.bytes_in + self.unreported.bytes_out >= REPORT_BYTES
            || self.reported.elapsed() >= REPORT
        {
            self.report();
        }
    }

    fn report(&mut self) {
        if self.unreported == Totals::default() {
            return;
        }

        if self.realm.is_none() {
            self.realm = References(&*self.media.records).user_of(self.name).ok().flatten();
        }
        if let Some(realm) = self.realm.clone() {
            let used = std::mem::take(&mut self.unreported);
            self.media
                .post(EngineMessage::used(realm, used, self.media.shards));
        }
        self.reported = Instant::now();
    }
}

impl Drop for Moved<'_> {
    fn drop(&mut self) {
        self.report();
    }
}
