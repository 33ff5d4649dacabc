//! The output path. In each round of a flush, a connection gets one vectored write, or one encryption and one write.
//! Writes to many connections are batched into one driver call.
//!
//! Plain connections are written straight from the outbox; only adjacent small messages are copied into one buffer, and
//! never MEDIA. TLS encrypts from the outbox into a buffer that the batch shares. With TLS or another framing, messages
//! leave the outbox as they are converted, and the connection keeps what the socket did not take. A short write marks it
//! *blocked* until it is writable again. A connection that carries MEDIA writes one
//! [quantum](crate::limits::unsent) per round.

use crate::driver::{Driver, Write};
use crate::front_end::tls::{RECORD_BYTES, RECORD_OVERHEAD};
use crate::limits::unsent::quantum;
use crate::shard::connection::Conn;
use crate::shard::slab::Slab;
use crate::shard::sockets::Socket;
use drover_engine::ConnId;
use std::io::{self, IoSlice};
use std::mem;
use std::ops::Range;

/// Connections written to with one call of the driver.
const BATCH_MAX: usize = 256;
/// Approximate limit on the bytes encrypted per driver call, so that they are still in the CPU cache when the kernel
/// copies them.
const BATCH_SEALED_BYTES: usize = 128 << 10;
/// Slices per vectored write.
const SLICES_MAX: usize = 64;
/// The most bytes that are encrypted or reframed for one connection at a time: four full TLS records. This also bounds
/// what is buffered after a short write.
const SEAL_BYTES_MAX: usize = 4 * (RECORD_BYTES + RECORD_OVERHEAD);
/// The largest buffer that is kept for the next write.
const REUSED_BYTES_MAX: usize = 16_384;

/// A shard's reusable write buffers.
#[derive(Default)]
pub(crate) struct Scratch {
    /// The ciphertext of one batch. The vector is not truncated between batches, so its memory has to be zeroed only
    /// once.
    cipher: Vec<u8>,
    /// For each connection of a batch, its part of `cipher`.
    parts: Vec<Range<usize>>,
    /// One buffer for each connection of a batch, for output that cannot be written straight from the outbox or from
    /// `cipher`. That is the rest of an earlier short write, messages that were given another framing, and small
    /// messages that were copied together.
    buffers: Vec<Vec<u8>>,
    outcomes: Vec<io::Result<usize>>,
}

/// The progress of one connection's flush.
pub(crate) struct Flush {
    pub(crate) id: ConnId,
    /// Whether any bytes were written so far.
    pub(crate) has_written: bool,
    /// How much more the flush may write before other connections have their turn.
    pub(crate) bytes_left: usize,
    /// The result of the last write.
    pub(crate) taken: Result<usize, Lost>,
}

impl Flush {
    pub(crate) fn of(id: ConnId) -> Self {
        Self::at_most(id, usize::MAX)
    }

    /// A flush that ends after about this many bytes.
    pub(crate) fn at_most(id: ConnId, bytes: usize) -> Self {
        Self {
            id,
            has_written: false,
            bytes_left: bytes,
            taken: Ok(0),
        }
    }
}

/// The write failed and the connection is lost.
#[derive(Debug)]
pub(crate) struct Lost;

/// One write that was given to the driver.
struct Offer {
    /// The connection's index in the batch.
    place: usize,
    bytes: usize,
}

/// Takes a batch off the front of `rest` and writes once to each of its connections that has output and is not blocked.
/// Removes the written bytes from their queues, and marks a connection blocked after a short write. Returns how many
/// message bytes were copied.
pub(crate) fn write<D: Driver>(
    driver: &mut D,
    conns: &mut Slab<Conn<D::Socket>>,
    rest: &mut &mut [Flush],
    scratch: &mut Scratch,
    copy_below: usize,
) -> usize {
    let mut copied = 0;
    // The bytes of `scratch.cipher` that this batch has filled.
    let mut sealed = 0;
    let mut buffers = mem::take(&mut scratch.buffers);
    buffers.resize_with(buffers.len().max(rest.len().min(BATCH_MAX)), Vec::new);
    scratch.parts.clear();

    // Encrypt each connection's output, or convert it from the outbox's framing to the connection's own. The batch ends
    // early so that the converted bytes are still in the CPU cache when they are written.
    for (flush, buffer) in rest.iter_mut().zip(&mut buffers) {
        let from = sealed;
        buffer.clear();
        let converted = match conns.get_mut(flush.id) {
            Some(conn) if !conn.blocked => convert(conn, buffer, &mut scratch.cipher, &mut sealed),
            _ => Ok(0),
        };
        copied += converted.as_ref().unwrap_or(&0);
        // Nothing is written yet, so only a failure of the conversion is recorded.
        flush.taken = converted.map(|_| 0);
        scratch.parts.push(from..sealed);
        // `sealed + copied` would count twice the bytes that TLS has copied before encrypting them.
        if sealed.max(copied) >= BATCH_SEALED_BYTES {
            break;
        }
    }
    let count = scratch.parts.len();
    let flushes = rest.split_off_mut(..count).unwrap_or_default();

    // Gather each connection's slices, and write them all with one call of the driver.
    let mut slices = Vec::with_capacity(flushes.len());
    let mut writes = Vec::with_capacity(flushes.len());
    let mut offers = Vec::with_capacity(flushes.len());
    for (place, (flush, buffer)) in flushes.iter().zip(&mut buffers).enumerate() {
        let Some(conn) = conns.get(flush.id).filter(|conn| !conn.blocked) else {
            continue;
        };

        let from = slices.len();
        if conn.tls.is_none() && conn.framer.is_verbatim() {
            let pieces = quantum(conn.outbox.pieces(), conn.quantum_bytes().min(flush.bytes_left));
            slices.extend(pieces.take(SLICES_MAX).map(IoSlice::new));
            // A write has only a few MEDIA frames, so joining them would save nothing.
            if !conn.outbox.has_media() {
                copied += coalesce_small(&mut slices, from, copy_below, buffer);
            }
        } else if let converted @ [_, ..] = converted(&scratch.cipher, &scratch.parts[place], buffer) {
            slices.push(IoSlice::new(converted));
        }

        let to = slices.len();
        // Every connection here has a stream socket, because channels are flushed through their multiplexer.
        if from < to
            && let Socket::Stream(socket) = conn.socket
        {
            let bytes = slices[from..].iter().map(|slice| slice.len()).sum();
            writes.push(Write { socket, from, to });
            offers.push(Offer { place, bytes });
        }
    }
    if !writes.is_empty() {
        driver.write_each(&writes, &slices, &mut scratch.outcomes);
    }

    // Remove what was written from the outbox. Encrypted or reframed bytes have left the outbox already, so their
    // unwritten rest is stored in the TLS session or the framer for the next write.
    for (offer, outcome) in offers.into_iter().zip(scratch.outcomes.drain(..)) {
        let flush = &mut flushes[offer.place];
        let buffer = &mut buffers[offer.place];
        let Some(conn) = conns.get_mut(flush.id) else {
            continue;
        };

        if let Ok(taken) = outcome {
            conn.blocked = taken < offer.bytes;
            let converted = converted(&scratch.cipher, &scratch.parts[offer.place], buffer);
            match &mut conn.tls {
                None if conn.framer.is_verbatim() => conn.advance_outbox(taken),
                _ if taken == offer.bytes => {}
                None => conn.framer.put_unsent(&converted[taken..]),
                Some(tls) => tls.put_unsent(&converted[taken..]),
            }
            flush.has_written |= taken > 0;
            flush.bytes_left = flush.bytes_left.saturating_sub(taken);
        }
        flush.taken = outcome.map_err(|_| Lost);

        buffer.clear();
        if buffer.capacity() > REUSED_BYTES_MAX {
            *buffer = Vec::new();
        }
    }

    scratch.buffers = buffers;
    copied
}

/// Prepares a connection's queued output for the wire, if it cannot be written as it is, and removes it from the
/// outbox. The output is either reframed into `buffer`, or encrypted into `ciphertext` at `offset`, which must be
/// below `BATCH_SEALED_BYTES` and is then advanced. Returns the number of message bytes copied.
fn convert<S>(
    conn: &mut Conn<S>,
    buffer: &mut Vec<u8>,
    ciphertext: &mut Vec<u8>,
    offset: &mut usize,
) -> Result<usize, Lost> {
    let bytes_max = conn.quantum_bytes();
    // A connection that needs reframing never uses TLS. `SEAL_BYTES_MAX` bounds what it buffers after a short write.
    if let Some(bytes) = conn
        .framer
        .convert(&mut conn.outbox, buffer, bytes_max.min(SEAL_BYTES_MAX))
    {
        return Ok(bytes);
    }

    match &mut conn.tls {
        // Finished records go first: TLS's own, or the rest of a short write. They are moved and not copied.
        Some(tls) if tls.has_unsent() => *buffer = tls.take_unsent(),
        Some(tls) if tls.is_established() && !conn.outbox.is_empty() && bytes_max > 0 => {
            ciphertext.resize(BATCH_SEALED_BYTES + SEAL_BYTES_MAX, 0);
            let wire = &mut ciphertext[*offset..][..SEAL_BYTES_MAX];
            let done = tls
                .seal(quantum(conn.outbox.pieces(), bytes_max), wire)
                .map_err(|_| Lost)?;
            conn.advance_outbox(done.plain);
            *offset += done.wire;
            return Ok(done.copied);
        }
        _ => {}
    }
    Ok(0)
}

/// The bytes that [`convert`] made for one connection: `part` of `cipher` if it has encrypted any, and otherwise
/// `buffer`.
fn converted<'a>(cipher: &'a [u8], part: &Range<usize>, buffer: &'a [u8]) -> &'a [u8] {
    if part.is_empty() {
        buffer
    } else {
        &cipher[part.clone()]
    }
}

/// Coalesces each run of adjacent slices shorter than `copy_below`, from index `from` on, into one slice of `joined`.
/// Other slices are not copied. Returns the bytes copied.
fn coalesce_small<'a>(
    slices: &mut Vec<IoSlice<'a>>,
    from: usize,
    copy_below: usize,
    joined: &'a mut Vec<u8>,
) -> usize {
    joined.clear();
    let is_small = |slice: &IoSlice<'_>| slice.len() < copy_below;

    // All copying comes first, because `joined` cannot grow once a slice points into it.
    let stretches = slices[from..].chunk_by(|a, b| is_small(a) && is_small(b));
    for stretch in stretches.filter(|stretch| stretch.len() > 1) {
        for slice in stretch {
            joined.extend_from_slice(slice);
        }
    }
    if joined.is_empty() {
        return 0;
    }

    // Replace each run by its part of `joined`, and close the gaps in `slices`.
    let joined = &joined[..];
    let mut rest = joined;
    let mut at = from;
    let mut used = from;
    while at < slices.len() {
        let is_joined = |slice: &&IoSlice<'_>| is_small(slice);
        let count = slices[at..].iter().take_while(is_joined).count().max(1);
        if count > 1 {
            let bytes = slices[at..at + count].iter().map(|slice| slice.len()).sum();
            let (these, others) = rest.split_at(bytes);
            rest = others;
            slices[used] = IoSlice::new(these);
        } else {
            slices[used] = slices[at];
        }
        at += count;
        used += 1;
    }
    slices.truncate(used);
    joined.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_neighbours_are_joined() {
        let lens = [5, 200, 3, 4, 100, 100, 1, 99];
        let all: Vec<Vec<u8>> = (0..).zip(lens).map(|(n, len)| vec![n; len]).collect();
        for (copy_below, pieces, copied) in
            [(0, 8, 0), (4, 8, 0), (100, 6, 107), (101, 3, 307), (1000, 1, 512)]
        {
            let mut buffer = vec![9; 30];
            // The first two slices belong to another connection.
            let mut slices = vec![IoSlice::new(b"a"), IoSlice::new(b"b")];
            slices.extend(all.iter().map(|bytes| IoSlice::new(bytes)));
            let joined = coalesce_small(&mut slices, 2, copy_below, &mut buffer);
            assert_eq!(slices.len(), 2 + pieces, "{copy_below}");
            let written: Vec<u8> = slices[2..].iter().flat_map(|slice| slice.to_vec()).collect();
            assert_eq!(written, all.concat());
            assert_eq!(joined, copied);
        }
    }
}
