//! Computes the content addresses (BLAKE3 hashes) of several short envelopes in parallel, with SIMD instructions.
//!
//! BLAKE3 hashes an input of up to 1 KiB as a chain of blocks, each of which depends on the one before. Hashing several
//! inputs at once, one in each SIMD lane, takes less than half the time. The `blake3` crate offers that only through
//! `platform`, which is not a stable interface, so the crate's version is pinned and the result is tested against the
//! plain hash.

use super::envelope::Envelope;
use crate::cbor::Appender;
use crate::id::{GroupId, Hash};
use blake3::platform::{Platform, le_bytes_from_words_32, words_from_le_bytes_32};
use blake3::{BLOCK_LEN, CHUNK_LEN, IncrementCounter, OUT_LEN};
use std::ops::Range;

/// The number of envelopes that are hashed at once.
pub const LANES: usize = 8;
/// BLAKE3's initial chaining value.
const IV: [u32; 8] = [
    0x6A09_E667,
    0xBB67_AE85,
    0x3C6E_F372,
    0xA54F_F53A,
    0x510E_527F,
    0x9B05_688C,
    0x1F83_D9AB,
    0x5BE0_CD19,
];
/// BLAKE3's flags.
const CHUNK_START: u8 = 1;
const CHUNK_END: u8 = 2;
const ROOT: u8 = 8;

/// The fields of an envelope, other than the ciphertext `ct`, that go into its hash.
#[derive(PartialEq)]
struct Fields {
    v: u8,
    enc: u8,
    group: GroupId,
    epoch: u64,
}

#[inline]
fn fields(envelope: &Envelope<'_>) -> Fields {
    Fields {
        v: envelope.v,
        enc: envelope.enc,
        group: envelope.group,
        epoch: envelope.epoch,
    }
}

/// The hash input of one envelope that is hashed ahead of its use. Each occupies one SIMD lane.
#[derive(Default)]
struct HashInput {
    /// The bytes to hash, padded with zeros to the end of their last BLAKE3 block.
    bytes: Vec<u8>,
    /// Where the envelope's ciphertext lies in `bytes`. The end of this range is also the length of the bytes to hash.
    ct: Range<usize>,
    fields: Option<Fields>,
}

impl HashInput {
    /// Copies the input of the envelope's hash. Returns `false` if it is longer than one BLAKE3 chunk.
    fn fill(&mut self, envelope: &Envelope<'_>) -> bool {
        self.bytes.clear();
        envelope.write_hashed_heads(Appender(&mut self.bytes));
        self.ct = self.bytes.len()..self.bytes.len() + envelope.ct.len();
        if self.ct.end > CHUNK_LEN {
            return false;
        }

        self.bytes.extend_from_slice(envelope.ct);
        self.bytes.resize(self.ct.end.next_multiple_of(BLOCK_LEN), 0);
        self.fields = Some(fields(envelope));
        true
    }

    /// Hashes the rest of this input. On entry, `value` is BLAKE3's chaining value after the first `done`
    /// blocks; on return, it is the finished hash.
    fn finish(&self, platform: Platform, done: usize, value: &mut [u8; OUT_LEN]) {
        let mut words = words_from_le_bytes_32(value);
        let (blocks, _) = self.bytes.as_chunks();
        for (number, block) in blocks.iter().enumerate().skip(done) {
            let start = if number == 0 { CHUNK_START } else { 0 };
            let (bytes, flags) = match self.ct.end - number * BLOCK_LEN {
                rest @ ..=BLOCK_LEN => (rest, start | CHUNK_END | ROOT),
                _ => (BLOCK_LEN, start),
            };
            platform.compress_in_place(&mut words, block, bytes as u8, 0, flags);
        }
        *value = le_bytes_from_words_32(&words);
    }
}

/// Precomputed hashes of the envelopes that the caller expects to process next. [`Self::expect`] computes them
/// together, and [`Self::take`] hands them out in order. A wrong guess costs only time, because a hash is returned only
/// for exactly the bytes that it was computed from.
pub struct EnvelopeHashes {
    platform: Platform,
    inputs: Box<[HashInput; LANES]>,
    hashes: [[u8; OUT_LEN]; LANES],
    /// The envelopes that the caller is still expected to pass to [`Self::take`], as indices into `inputs` and
    /// `hashes`.
    expected: Range<usize>,
}

impl Default for EnvelopeHashes {
    fn default() -> Self {
        Self {
            platform: Platform::detect(),
            inputs: Box::default(),
            hashes: [[0; OUT_LEN]; LANES],
            expected: 0..0,
        }
    }
}

impl EnvelopeHashes {
    /// Precomputes the hashes of at most the first [`LANES`] `envelopes`, and discards the hashes of earlier calls. It
    /// stops before the first envelope whose hash input exceeds one BLAKE3 chunk of 1 KiB.
    pub fn expect(&mut self, envelopes: &[Envelope<'_>]) {
        let mut filled = 0;
        for (input, envelope) in self.inputs.iter_mut().zip(envelopes) {
            if !input.fill(envelope) {
                break;
            }
            filled += 1;
        }
        self.expected = 0..filled;
        let inputs = &self.inputs[..filled];

        // The leading blocks that all inputs have are hashed side by side. An input's last block is never among them,
        // because it has its own length and flags. `ct.end` is an input's length, since the ciphertext comes last, and
        // is never 0, since the other fields precede it.
        let parallel_blocks = inputs.iter().map(|input| (input.ct.end - 1) / BLOCK_LEN).min();
        let parallel_blocks = parallel_blocks.unwrap_or_default();

        // `hash_many` takes the inputs' length as a constant, so each value of `parallel_blocks` needs its own call.
        // If it is 0, every lane starts from the initial chaining value.
        macro_rules! side_by_side {
            ($($blocks:literal)*) => {
                match parallel_blocks {
                    $($blocks => {
                        // Only a lane that is not in use can be shorter.
                        let unused = &[0; $blocks * BLOCK_LEN];
                        let prefixes = self.inputs.each_ref().map(|input| input.bytes.first_chunk().unwrap_or(unused));
                        let prefixes = &prefixes[..inputs.len()];
                        let out = self.hashes.as_flattened_mut();
                        let chunk_counter = 0;
                        let flags = 0;
                        let last_block_flags = 0;
                        self.platform.hash_many(
                            prefixes, &IV, chunk_counter, IncrementCounter::No, flags, CHUNK_START, last_block_flags, out,
                        );
                    })*
                    _ => self.hashes.fill(le_bytes_from_words_32(&IV)),
                }
            };
        }
        side_by_side!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);

        // The blocks after the first `parallel_blocks` are hashed one envelope at a time.
        for (input, value) in inputs.iter().zip(&mut self.hashes) {
            input.finish(self.platform, parallel_blocks, value);
        }
    }

    /// Consumes the next hash that [`Self::expect`] precomputed, and returns it if it is the [`Envelope::content_hash`]
    /// of `envelope`. On `None`, the caller has to compute the hash itself.
    #[inline]
    pub fn take(&mut self, envelope: &Envelope<'_>) -> Option<Hash> {
        let number = self.expected.next()?;
        let input = &self.inputs[number];
        let is_same = input.fields == Some(fields(envelope)) && input.bytes[input.ct.clone()] == *envelope.ct;
        is_same.then_some(Hash(self.hashes[number]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope(ct: &[u8]) -> Envelope<'_> {
        Envelope {
            v: 1,
            enc: 1,
            group: GroupId([7; 32]),
            epoch: 3,
            seq: 0,
            ts_ms: 0,
            hash: Hash([0; 32]),
            ct,
        }
    }

    #[test]
    fn every_length_in_every_lane_agrees_with_the_plain_hash() {
        let bytes = Vec::from_iter((0..3000_u32).map(|n| (n * n / 7) as u8));
        let mut hashes = EnvelopeHashes::default();
        // Downwards, so that each lane still has a longer input in it.
        for (least, step) in (0..1100).rev().flat_map(|least| [(least, 0), (least, 37)]) {
            let lanes = 0..1 + least % (LANES + 1);
            let all = Vec::from_iter(lanes.map(|lane| envelope(&bytes[lane..][..least + lane * step])));
            hashes.expect(&all);
            for (lane, envelope) in all.iter().enumerate() {
                let mut heads = Vec::new();
                envelope.write_hashed_heads(&mut heads);
                let fits = lane < LANES && heads.len() + envelope.ct.len() <= CHUNK_LEN;
                assert_eq!(hashes.take(envelope), fits.then(|| envelope.content_hash()));
            }
        }
    }

    #[test]
    fn an_envelope_that_was_not_expected_gets_no_hash() {
        let mut hashes = EnvelopeHashes::default();
        let expected = envelope(b"abc");
        let group = GroupId([8; 32]);
        hashes.expect(&[expected; 7]);
        for other in [
            envelope(b"abd"),
            envelope(b"ab"),
            Envelope { v: 2, ..expected },
            Envelope { enc: 0, ..expected },
            Envelope { group, ..expected },
            Envelope { epoch: 4, ..expected },
        ] {
            assert_eq!(hashes.take(&other), None);
        }
        assert_eq!(hashes.take(&expected), Some(expected.content_hash()));
        assert_eq!(hashes.take(&expected), None);
    }
}
