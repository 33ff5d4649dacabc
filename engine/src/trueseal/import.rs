//! Builds the stored form of inboxes that another relay held.

use super::index::Blob;
use crate::core::import::{Sink, record};
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::archive::Item;
use drover_storage::stream::Kind;
use drover_wire::trueseal::Key;

/// Writes a blob, which keeps its id. The ids of one inbox must ascend. `expires_ms` is Unix time.
pub fn blob(sink: &mut dyn Sink, recipient: Key, id: u64, expires_ms: u64, envelope: &[u8]) {
    let blob = Blob {
        seq: id,
        expires_at: WallTime::from_ms(expires_ms),
        bytes: envelope.len() as u32,
    };
    record(sink, &blob.record(recipient, Bytes::copy_from_slice(envelope)));
}

/// Writes the highest id that the other relay has given to any blob, so that new blobs get higher ones. Call it after
/// the blobs have been written.
pub fn last_id(sink: &mut dyn Sink, id: u64) {
    if let Some(floor) = Kind::INBOX.floor() {
        sink.item(Item::Head(floor, id));
    }
}
