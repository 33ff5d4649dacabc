//! Finds out when the peer has acknowledged a chunk of stream data. quinn-proto reports no such event, but it keeps the
//! chunk without copying it, and drops it then.

use bytes::Bytes;
use std::sync::Arc;

/// A reference count that shows whether some stream data is still unacknowledged, because each of its chunks holds a
/// clone. For example, a group's new stream sends nothing while the group's earlier messages on the control stream do.
pub(crate) type Fence = Arc<()>;

/// Makes a chunk of stream data that holds `fences` until quinn-proto drops it.
pub(crate) fn fenced(bytes: Vec<u8>, fences: Vec<Fence>) -> Bytes {
    Bytes::from_owner(FencedChunk {
        bytes,
        _fences: fences,
    })
}

struct FencedChunk {
    bytes: Vec<u8>,
    _fences: Vec<Fence>,
}

impl AsRef<[u8]> for FencedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
