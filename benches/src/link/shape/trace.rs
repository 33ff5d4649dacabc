//! Reads a bandwidth trace in the format of the Mahimahi emulator.
//!
//! The other common format has a time and a rate on each line. Its times alone would make a valid trace of a very slow
//! link, so whatever shows that a file is no list of packets is a reason to refuse it.

use crate::base::columns::{self, Column, OtherColumn, Sheet, Table, titles};
use crate::base::error::Error;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

const FORMAT: &str =
    "the link reads Mahimahi's format, in which each line has a time in ms at which 1500 bytes may leave";
/// The latest time in a trace: a week.
const TRACE_MS_MAX: f64 = 604_800_000.0;
/// The sizes of a full packet, with or without its headers.
const FULL_PACKET_BYTES: RangeInclusive<f64> = 1400.0..=1518.0;
/// Lines that are this far apart on average look like samples of a measurement. As packets, they would be 240 kbit/s.
const SAMPLE_INTERVAL_MS_MIN: f64 = 50.0;

/// Returns a trace's times in ms. The result is cached and each file is read only once, so the file may be a pipe.
pub(super) fn read(path: &str) -> Result<Arc<[u64]>, Error> {
    static READ: Mutex<BTreeMap<String, Arc<[u64]>>> = Mutex::new(BTreeMap::new());
    let mut read = READ.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(times) = read.get(path) {
        return Ok(times.clone());
    }

    let text = columns::read(Path::new(path), FORMAT)?;
    let times = parse(Path::new(path), &text).map_err(|error| Error::Usage(format!("{error}; {FORMAT}")))?;
    read.insert(path.to_owned(), times.clone());
    Ok(times)
}

fn parse(path: &Path, text: &str) -> Result<Arc<[u64]>, Error> {
    let wanted = [Column::whole("time", &["time", "ms"])];
    let table = columns::parse(&Sheet::new(path, text, &wanted)?, wanted)?;
    if let Some(title) = contrary_title(&table) {
        let why = "suggests that this is no list of packets' times in ms. If it is one, keep only the times";
        return Err(table.refuse_column(&title, why));
    }

    let mut last_line = 0;
    let mut last_ms = 0.0;
    for &(line, [ms]) in &table.lines {
        if ms < last_ms {
            return Err(table.refuse(
                line,
                format!("the time {ms} is before the previous one, {last_ms}"),
            ));
        }
        if ms > TRACE_MS_MAX {
            return Err(table.refuse(
                line,
                "the time is more than a week; times are ms from the trace's start",
            ));
        }
        last_line = line;
        last_ms = ms;
    }
    if last_ms == 0.0 {
        return Err(table.refuse(
            last_line,
            "the last time is the trace's length, and has to be above 0",
        ));
    }

    Ok(table.lines.iter().map(|(_, [ms])| *ms as u64).collect())
}

/// The title of a column which shows that the table is not in Mahimahi's format.
fn contrary_title(table: &Table<1>) -> Option<String> {
    // Spaces may separate the fields, and then a single title such as `time (s)` has become two.
    let title = match &table.header[..] {
        [first, unit] if table.others.is_empty() && unit.starts_with(['(', '[']) => format!("{first} {unit}"),
        _ => table.titles[0].clone(),
    };
    // A rate with a number, as in `trace_12mbps`, names the whole trace.
    let has_rates = titles::is_rate(&title) && !title.contains(|c: char| c.is_ascii_digit());
    if has_rates || titles::unit_s(&title).is_some_and(|unit_s| unit_s != 1e-3) {
        return Some(title);
    }

    let intervals = (table.lines.len() - 1) as f64;
    let is_contrary = |other: &&OtherColumn| {
        let is_full_packet = [other.least, other.most]
            .iter()
            .all(|bytes| FULL_PACKET_BYTES.contains(bytes));
        let is_one = (other.least, other.most) == (1.0, 1.0);
        let numbers_the_lines = other.most - other.least + 1.0 == table.lines.len() as f64;
        let adds_up_packets = FULL_PACKET_BYTES.contains(&((other.most - other.least) / intervals));

        if titles::is_rate(&other.title) {
            true
        } else if titles::is_size(&other.title) {
            !(is_full_packet || adds_up_packets)
        } else if titles::is_amount_without_bytes(&other.title) {
            !(is_one || numbers_the_lines)
        } else {
            !numbers_the_lines && are_samples(table)
        }
    };
    let other = table.others.iter().find(is_contrary)?;
    Some(other.title.clone())
}

/// Whether the times are evenly spaced or far apart, as those of a measurement's samples are.
fn are_samples(table: &Table<1>) -> bool {
    let times = Vec::from_iter(table.lines.iter().map(|(_, [ms])| *ms));
    let mean_ms = (times[times.len() - 1] - times[0]) / (times.len() - 1) as f64;
    mean_ms >= SAMPLE_INTERVAL_MS_MIN || times.windows(2).all(|pair| pair[1] - pair[0] == mean_ms)
}
