//! The format of a run: blocks of (fingerprint, number) pairs, ascending by fingerprint.
//!
//! Fingerprints are evenly distributed, so a pair's *home* block follows from its value, and a search needs no index.
//! A pair whose home is full goes to the next block that has room.
//!
//! A block ends with the count of its pairs and a checksum. That covers the run's name and the block's position too, so
//! a block that is torn, zeroed, misplaced or another file's is never mistaken for one that lacks an id.

use super::{Fault, Readable, place};
use std::io::{self, Write};
use xxhash_rust::xxh3::xxh3_64;

const BLOCK_BYTES: usize = 512;
const PAIR_BYTES: usize = 16;
const PAIRS_MAX: usize = 31;
/// The mean number of pairs in a block. It leaves so much room that most searches read one block.
const PAIRS_MEAN: u64 = 26;
const COUNT_AT: usize = PAIRS_MAX * PAIR_BYTES;
const CHECKSUM_AT: usize = BLOCK_BYTES - 8;
/// The blocks in one read or write of a merge.
const BUFFER_BLOCKS: usize = 128;

type Block = [u8; BLOCK_BYTES];

/// A record in a run.
#[derive(Clone, Copy)]
pub(super) struct Pair {
    pub(super) fingerprint: u64,
    pub(super) seq: u64,
}

/// The description of a run, which is all that is needed to search its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    /// The file's name, which is random and never used again.
    pub(super) name: u64,
    pub(super) pairs: u64,
    pub(super) blocks: u64,
}

impl Run {
    /// The approximate length of a file with this many pairs.
    pub(super) fn bytes_for(pairs: u64) -> u64 {
        pairs.div_ceil(PAIRS_MEAN) * BLOCK_BYTES as u64
    }

    fn home(&self, fingerprint: u64) -> u64 {
        place(fingerprint, self.pairs.div_ceil(PAIRS_MEAN))
    }

    fn checksum(&self, block: &Block, position: u64) -> [u8; 8] {
        (xxh3_64(&block[..CHECKSUM_AT]) ^ self.name.wrapping_add(position)).to_le_bytes()
    }

    /// Checks a block, and returns its pairs.
    fn decode(self, block: &Block, position: u64) -> Result<impl ExactSizeIterator<Item = Pair>, Fault> {
        if block[CHECKSUM_AT..] != self.checksum(block, position) {
            return Err(Fault::Unreadable);
        }

        let (pairs, _) = block[..COUNT_AT].as_chunks::<PAIR_BYTES>();
        let pairs = pairs
            .get(..usize::from(block[COUNT_AT]))
            .ok_or(Fault::Unreadable)?;
        Ok(pairs.iter().map(|bytes| {
            let both = u128::from_le_bytes(*bytes);
            Pair {
                fingerprint: both as u64,
                seq: (both >> 64) as u64,
            }
        }))
    }

    /// Adds the numbers that the run has for this fingerprint to `seqs`.
    pub(super) fn find(
        &self,
        file: &dyn Readable,
        fingerprint: u64,
        seqs: &mut Vec<u64>,
    ) -> Result<(), Fault> {
        let mut block = [0; BLOCK_BYTES];
        for position in self.home(fingerprint)..self.blocks {
            file.fill(&mut block, position * BLOCK_BYTES as u64)
                .map_err(|_| Fault::Unreadable)?;
            let pairs = self.decode(&block, position)?;
            let is_full = pairs.len() == PAIRS_MAX;

            for pair in pairs {
                if pair.fingerprint > fingerprint {
                    return Ok(());
                }
                if pair.fingerprint == fingerprint {
                    seqs.push(pair.seq);
                }
            }
            if !is_full {
                break;
            }
        }
        Ok(())
    }
}

/// Reads a run from front to back.
pub(super) struct Reader {
    run: Run,
    file: Box<dyn Readable>,
    next_block: u64,
    blocks: Vec<Block>,
    /// The pairs of `blocks`, of which the first `taken` have been handed out.
    pairs: Vec<Pair>,
    taken: usize,
}

impl Reader {
    pub(super) fn new(run: Run, file: Box<dyn Readable>) -> Self {
        Self {
            run,
            file,
            next_block: 0,
            blocks: Vec::new(),
            pairs: Vec::new(),
            taken: 0,
        }
    }

    /// Passes the next pairs to `take`, in pieces, as long as their fingerprints are at most `last`.
    pub(super) fn take_through(&mut self, last: u64, mut take: impl FnMut(&[Pair])) -> Result<(), Fault> {
        loop {
            let rest = &self.pairs[self.taken..];
            let count = rest.partition_point(|pair| pair.fingerprint <= last);
            take(&rest[..count]);
            self.taken += count;

            if count < rest.len() || self.next_block == self.run.blocks {
                return Ok(());
            }
            self.read_blocks()?;
        }
    }

    fn read_blocks(&mut self) -> Result<(), Fault> {
        let count = (self.run.blocks - self.next_block).min(BUFFER_BLOCKS as u64);
        self.blocks.resize(count as usize, [0; BLOCK_BYTES]);
        let at = self.next_block * BLOCK_BYTES as u64;
        self.file
            .fill(self.blocks.as_flattened_mut(), at)
            .map_err(|_| Fault::Unreadable)?;

        self.pairs.clear();
        self.taken = 0;
        for block in &self.blocks {
            self.pairs.extend(self.run.decode(block, self.next_block)?);
            self.next_block += 1;
        }
        Ok(())
    }
}

/// Writes a run.
pub(super) struct Writer<'a> {
    /// The run, whose `blocks` counts the finished ones.
    run: Run,
    file: &'a mut dyn Write,
    unwritten: Vec<Block>,
    /// The block that is being filled, which has `filled` pairs.
    block: Block,
    filled: usize,
}

impl<'a> Writer<'a> {
    /// Begins a run that will have this many pairs.
    pub(super) fn new(name: u64, pairs: u64, file: &'a mut dyn Write) -> Self {
        Self {
            run: Run {
                name,
                pairs,
                blocks: 0,
            },
            file,
            unwritten: Vec::new(),
            block: [0; BLOCK_BYTES],
            filled: 0,
        }
    }

    /// Adds the next pairs, which must ascend.
    pub(super) fn extend(&mut self, pairs: &[Pair]) -> io::Result<()> {
        for pair in pairs {
            let home = self.run.home(pair.fingerprint);
            while self.run.blocks < home || self.filled == PAIRS_MAX {
                self.end_block()?;
            }

            let both = u128::from(pair.fingerprint) | (u128::from(pair.seq) << 64);
            self.block.as_chunks_mut::<PAIR_BYTES>().0[self.filled] = both.to_le_bytes();
            self.filled += 1;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Run> {
        self.end_block()?;
        self.file.write_all(self.unwritten.as_flattened())?;
        Ok(self.run)
    }

    fn end_block(&mut self) -> io::Result<()> {
        let mut block = std::mem::replace(&mut self.block, [0; BLOCK_BYTES]);
        block[COUNT_AT] = std::mem::take(&mut self.filled) as u8;
        let checksum = self.run.checksum(&block, self.run.blocks);
        block[CHECKSUM_AT..].copy_from_slice(&checksum);
        self.unwritten.push(block);
        self.run.blocks += 1;

        if self.unwritten.len() == BUFFER_BLOCKS {
            self.file.write_all(self.unwritten.as_flattened())?;
            self.unwritten.clear();
        }
        Ok(())
    }
}
