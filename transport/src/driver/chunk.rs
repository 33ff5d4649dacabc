//! A shard's shared read buffer. Messages are slices of it, so an idle connection holds no buffer.

use bytes::BytesMut;

/// Size of each allocation. A retained message keeps its whole allocation alive.
const CHUNK_BYTES: usize = 131_072;
/// Minimum space offered to a read.
const READ_BYTES_MIN: usize = 16_384;

/// A shard's shared read buffer. Its whole length is initialised, so reading into it needs no unsafe code.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    buffer: BytesMut,
}

impl Chunk {
    /// Room to read into, at least 16 KiB of it.
    pub(crate) fn space(&mut self) -> &mut [u8] {
        self.space_for(READ_BYTES_MIN)
    }

    /// Room for at least `bytes`.
    pub(crate) fn space_for(&mut self, bytes: usize) -> &mut [u8] {
        if self.buffer.len() < bytes {
            let size = CHUNK_BYTES.max(bytes);
            self.buffer.clear();
            // Reuses the old allocation if no slice of it is still alive.
            self.buffer.reserve(size);
            self.buffer.resize(size, 0);
        }
        &mut self.buffer
    }

    /// Splits off the first `bytes`, which were just filled.
    pub(crate) fn take(&mut self, bytes: usize) -> BytesMut {
        self.buffer.split_to(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_independent_and_room_never_runs_out() {
        let mut chunk = Chunk::default();
        let mut pieces = Vec::new();
        for n in 0..100_u8 {
            chunk.space()[..5_000].fill(n);
            pieces.push(chunk.take(5_000));
        }
        for (n, piece) in pieces.iter().enumerate() {
            assert!(piece.iter().all(|byte| *byte == n as u8));
        }
        assert!(chunk.space().len() >= READ_BYTES_MIN);
    }
}
