//! What a viewer reports, and how a report is written.
//!
//! As in RFC 8888, a report has a block for each video, with two bytes for each piece in a range of numbers: how long before the
//! report the piece arrived, or that it is missing. Unlike there, the unit is 0.1 ms, and there are no ECN marks.
//!
//! A block begins with the place of the video's sender (one byte), the first number (four) and the count of pieces (two). The
//! report's label has its time, and names the viewer.

use crate::base::traffic::PIECE_BYTES;
use crate::client::call::Label;
use std::collections::BTreeMap;
use std::time::Duration;

const BLOCK_HEAD_BYTES: usize = 7;
/// The most pieces in a block, which then fills a datagram.
const BLOCK_PIECES_MAX: u64 = (PIECE_BYTES - BLOCK_HEAD_BYTES) as u64 / 2;
/// The unit of a piece's age.
const AGE_UNIT: Duration = Duration::from_micros(100);
/// The age that stands for a piece that has not arrived.
const MISSING: u16 = u16::MAX;
/// How far a piece's number may be ahead of the expected one. It is half of what a label can tell apart.
const AHEAD_MAX: u64 = 1 << 19;

/// What a report says of consecutive pieces of one video.
#[derive(Debug, PartialEq)]
pub(super) struct Block {
    /// The place of the video's sender.
    pub(super) sender: u8,
    /// The number of the first piece.
    pub(super) first: u64,
    pub(super) arrivals: Vec<Option<Duration>>,
}

/// What a viewer has yet to report of one video.
#[derive(Clone, Default)]
pub(super) struct Arrivals {
    /// The number after the newest piece that was reported.
    next: u64,
    /// When each piece arrived, by its number.
    times: BTreeMap<u64, Duration>,
}

impl Arrivals {
    pub(super) fn note(&mut self, label: Label, now: Duration) {
        self.times.insert(label.whole_number(self.next + AHEAD_MAX), now);
    }

    /// Makes the blocks of the next report. There are none until the video has begun to arrive.
    pub(super) fn take_blocks(&mut self, sender: u8) -> Vec<Block> {
        let newer = self.times.split_off(&self.next);
        let end = newer.last_key_value().map_or(self.next, |(number, _)| number + 1);

        // These pieces have been reported as missing.
        let overtaken = std::mem::take(&mut self.times).into_iter();
        let mut blocks = Vec::from_iter(overtaken.map(|(first, at)| Block {
            sender,
            first,
            arrivals: vec![Some(at)],
        }));

        // A block is sent even if it is empty. Should the previous report be lost, it tells how far the viewer has come, without
        // which a sender with a full window would wait in vain.
        let starts = self.next..end.max(self.next + u64::from(end > 0));
        for first in starts.step_by(BLOCK_PIECES_MAX as usize) {
            let numbers = first..end.min(first + BLOCK_PIECES_MAX);
            blocks.push(Block {
                sender,
                first,
                arrivals: numbers.map(|number| newer.get(&number).copied()).collect(),
            });
        }
        self.next = end;
        blocks
    }
}

/// Writes the report that is `made` at this time. Each of its parts fits a datagram, and can be read without the others.
pub(super) fn write(blocks: &[Block], made: Duration) -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    for block in blocks {
        if part.len() + BLOCK_HEAD_BYTES + 2 * block.arrivals.len() > PIECE_BYTES {
            parts.push(std::mem::take(&mut part));
        }

        part.push(block.sender);
        part.extend((block.first as u32).to_be_bytes());
        part.extend((block.arrivals.len() as u16).to_be_bytes());
        for arrival in &block.arrivals {
            let age = arrival.map_or(MISSING, |at| {
                let units = made.saturating_sub(at).div_duration_f64(AGE_UNIT);
                (units.round() as u16).min(MISSING - 1)
            });
            part.extend(age.to_be_bytes());
        }
    }
    parts.push(part);
    parts
}

/// Reads the blocks of one part of a report, as far as they are whole.
pub(super) fn read(mut part: &[u8], made: Duration) -> impl Iterator<Item = Block> {
    std::iter::from_fn(move || {
        let sender = *part.split_off_first()?;
        let first = u32::from_be_bytes(*part.split_off(..4)?.first_chunk()?);
        let count = u16::from_be_bytes(*part.split_off(..2)?.first_chunk()?);
        let (ages, _) = part.split_off(..2 * usize::from(count))?.as_chunks();

        let arrivals = ages.iter().map(|age| match u16::from_be_bytes(*age) {
            MISSING => None,
            age => Some(made.saturating_sub(AGE_UNIT * u32::from(age))),
        });
        Some(Block {
            sender,
            first: first.into(),
            arrivals: arrivals.collect(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::call::Kind;

    const MADE: Duration = Duration::from_secs(1);

    /// Has these pieces arrive at 900 ms, with the 20 bits that a label carries of their numbers, and makes a report.
    fn report(viewer: &mut Arrivals, numbers: impl IntoIterator<Item = u64>) -> Vec<Vec<u8>> {
        for number in numbers {
            let label = Label {
                kind: Kind::Plain,
                place: 3,
                due_ns: 0,
                number: number % (1 << 20),
            };
            viewer.note(label, Duration::from_millis(900));
        }
        write(&viewer.take_blocks(3), MADE)
    }

    /// Each block as its first number, and a sign for each piece that has arrived (+) or not (-).
    fn described(parts: &[Vec<u8>]) -> String {
        let blocks = parts.iter().flat_map(|part| read(part, MADE)).map(|block| {
            assert_eq!(block.sender, 3);
            let signs = block.arrivals.iter().map(|arrival| match arrival {
                Some(at) if at.as_micros() == 900_000 => '+',
                Some(at) => panic!("it has arrived at {at:?}"),
                None => '-',
            });
            format!("{}{}", block.first, String::from_iter(signs))
        });
        Vec::from_iter(blocks).join(" ")
    }

    #[test]
    fn a_report_goes_on_where_the_last_has_ended_and_corrects_it() {
        let mut viewer = Arrivals::default();
        assert_eq!(described(&report(&mut viewer, [])), "");
        assert_eq!(described(&report(&mut viewer, [1, 4, 2])), "0-++-+");
        assert_eq!(described(&report(&mut viewer, [])), "5");
        assert_eq!(described(&report(&mut viewer, [6, 3])), "3+ 5-+");
    }

    #[test]
    fn numbers_go_on_beyond_those_of_a_label() {
        let mut viewer = Arrivals {
            next: (1 << 20) - 1,
            ..Arrivals::default()
        };
        assert_eq!(
            described(&report(&mut viewer, [(1 << 20) - 1, (1 << 20) + 1])),
            "1048575+-+"
        );
    }

    #[test]
    fn a_long_report_is_split_into_parts_that_each_fit_a_datagram() {
        let parts = report(&mut Arrivals::default(), 0..1200);
        assert_eq!(Vec::from_iter(parts.iter().map(Vec::len)), [1099, 1099, 223]);
        assert_eq!(described(&parts[2..]), format!("1092{}", "+".repeat(108)));
    }

    #[test]
    fn a_block_that_is_cut_off_is_left_out() {
        let part = &report(&mut Arrivals::default(), 0..3)[0];
        assert!((0..part.len()).all(|length| read(&part[..length], MADE).count() == 0));
    }
}
