//! Traffic that a file lists, replayed in a loop: a table of times and sizes, or ffprobe's list of a clip's pictures.

use super::ffprobe;
use super::source::{
    BURST_BYTES_MAX, Content, Defaults, Entry, FRAMES_PER_S_MAX, Kind, Pace, SIZE, SPAN_S_MAX, Source, TIME,
};
use super::video::KEY_INTERVAL_S;
use crate::base::columns::{self, Notation, Sheet, Table, titles};
use crate::base::error::Error;
use std::path::{Path, PathBuf};

/// The shortest usual time between two frames of speech, in milliseconds.
const SPEECH_INTERVAL_MS_MIN: f64 = 10.0;
/// The longest frame of speech that Opus makes. A longer time between two frames is a silence.
const SPEECH_FRAME_US_MAX: u64 = 120_000;
/// The titles that Wireshark and tshark give to the seconds since the previous packet.
const DELTA_TITLES: [&str; 4] = [
    "delta time",
    "delta time displayed",
    "frame.time_delta",
    "frame.time_delta_displayed",
];
/// How to make a recording of a packet capture.
const CAPTURE_ADVICE: &str = "list one sender's packets with `tshark -r FILE -Y udp.srcport==PORT -T fields \
                              -E header=y -e frame.time_relative -e udp.length > call.tsv`";

/// The send times and sizes of recorded media traffic, read from a file.
pub(super) struct Recording {
    name: String,
    path: PathBuf,
    pub(super) entries: Vec<Entry>,
    /// The time after which the recording repeats: that of the last entry, plus one mean interval.
    period_s: f64,
}

impl Recording {
    /// Reads ffprobe's list of a clip's pictures, or a table with a time and a size on each line.
    pub(super) fn read(path: &Path) -> Result<Self, Error> {
        let text = columns::read(path, CAPTURE_ADVICE)?;
        if let Some(what) = mistaken_for_list(&text) {
            return Err(Error::Usage(format!("{} {what}", path.display())));
        }

        let sheet = Sheet::new(path, &text, &[TIME, SIZE])?;
        let lines = if ffprobe::is_list(&sheet) {
            ffprobe::read(&sheet)?
        } else {
            read_table(&sheet)?
        };

        let refuse = |line, why: &str| Err(columns::refuse(path, line, why));
        for (line, entry) in &lines {
            if !(..=SPAN_S_MAX).contains(&entry.at_s) {
                return refuse(*line, "the time is more than a day after the first");
            }
            if entry.bytes > BURST_BYTES_MAX {
                return refuse(*line, &format!("the size is above {BURST_BYTES_MAX}"));
            }
        }

        // Both readers refuse a file without any entry.
        let (last_line, Entry { at_s: last_s, .. }) = lines[lines.len() - 1];
        let intervals = (lines.len() - 1) as f64;
        if last_s == 0.0 {
            return refuse(last_line, "at least two different times are needed");
        }
        if intervals / last_s > FRAMES_PER_S_MAX {
            let why = format!(
                "over {FRAMES_PER_S_MAX} frames a second up to here: times are ms, unless the header says time_s"
            );
            return refuse(last_line, &why);
        }

        Ok(Self {
            path: path.into(),
            name: path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            entries: lines.into_iter().map(|(_, entry)| entry).collect(),
            // One mean interval separates the last entry from the first entry of the next repetition.
            period_s: last_s + last_s / intervals,
        })
    }
}

impl Kind for Recording {
    fn name(&self) -> &str {
        &self.name
    }

    fn content(&self) -> Content {
        if self.entries.iter().any(|entry| entry.is_key) {
            Content::Pictures
        } else {
            Content::Packets
        }
    }

    /// The rate and the size are the recording's means.
    fn defaults(&self) -> Defaults {
        let bytes: usize = self.entries.iter().map(|entry| entry.bytes).sum();
        let per_s = self.entries.len() as f64 / self.period_s;
        Defaults {
            // The rate appears in the row's description and settings, so it is rounded to one decimal.
            frames_per_s: ((per_s * 10.0).round() / 10.0).max(0.1),
            size_bytes: bytes / self.entries.len(),
            // A recording has as few calls as video, since its frames may be as large.
            ..Defaults::VIDEO
        }
    }

    /// This is the median of the intervals that a frame of speech can have. In a silence, a codec sends a frame only about
    /// every 400 ms, and those intervals may well be the majority.
    fn frame_ms(&self) -> Option<f64> {
        let interval_us = |pair: &[Entry]| (1e6 * (pair[1].at_s - pair[0].at_s)).round() as u64;
        let mut intervals_us = Vec::from_iter(self.entries.windows(2).map(interval_us));
        intervals_us.retain(|us| (1..=SPEECH_FRAME_US_MAX).contains(us));
        intervals_us.sort_unstable();

        let middle = intervals_us.len().checked_sub(1)? / 2;
        Some(intervals_us[middle] as f64 / 1e3)
    }

    fn file(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn source(&'static self, mut pace: Pace) -> Box<dyn Source> {
        let from_s = pace.rng.f64() * self.period_s;
        Box::new(Replay {
            recording: self,
            from_s,
            step: self.entries.partition_point(|entry| entry.at_s < from_s),
            phase: pace.phase,
            measured_from_s: None,
        })
    }
}

/// One sender's way through a recording, from a random point.
struct Replay {
    recording: &'static Recording,
    from_s: f64,
    /// The position of the next entry, over all repetitions.
    step: usize,
    /// The sender's place among all senders, from 0 to 1.
    phase: f64,
    /// When the measurement begins, until the replay has got there.
    measured_from_s: Option<f64>,
}

impl Replay {
    /// The entry at this position, with its time in the replay.
    fn entry(&self, step: usize) -> Entry {
        let Recording {
            entries, period_s, ..
        } = self.recording;
        let entry = entries[step % entries.len()];
        let round_s = (step / entries.len()) as f64 * period_s;
        Entry {
            at_s: round_s - self.from_s + entry.at_s,
            ..entry
        }
    }

    /// Goes on from the next key frame, if the recording has any. Pictures are scored only from there, and a clip of a
    /// real call has one in minutes.
    ///
    /// A later sender goes on from a little before it, so that the key frames of all do not come at once.
    fn skip_to_key_frame(&mut self) {
        // The search begins one repetition ahead, so that the key frame has a whole repetition before it.
        let count = self.recording.entries.len();
        let is_key = |step: &usize| self.entry(*step).is_key;
        let Some(key) = (self.step + count..self.step + 2 * count).find(is_key) else {
            return;
        };
        let previous_key = (0..key).rfind(is_key).unwrap_or(0);

        let key_s = self.entry(key).at_s;
        let lead_s = self.phase * KEY_INTERVAL_S.min(key_s - self.entry(previous_key).at_s);
        let lead = (previous_key..key)
            .rev()
            .take_while(|step| key_s - self.entry(*step).at_s < lead_s);
        let step = key - lead.count();

        self.from_s += self.entry(step).at_s - self.next_due_s();
        self.step = step;
    }
}

impl Source for Replay {
    fn next_due_s(&self) -> f64 {
        self.entry(self.step).at_s
    }

    fn take(&mut self) -> Entry {
        let at_s = self.next_due_s();
        if self.measured_from_s.take_if(|from_s| *from_s <= at_s).is_some() {
            self.skip_to_key_frame();
        }

        let entry = self.entry(self.step);
        self.step += 1;
        entry
    }

    fn measure_from(&mut self, at_s: f64) {
        self.measured_from_s = Some(at_s);
    }
}

/// Says what a text is, if it is one of the files that people take for a list of pictures.
fn mistaken_for_list(text: &str) -> Option<&'static str> {
    let start = text.trim_start();
    if start.contains('\0') {
        Some("is no text, and a clip is not read itself")
    } else if start.starts_with('{') || start.starts_with("[PACKET]") || start.starts_with("<?xml") {
        Some("is in one of ffprobe's other formats, and only its CSV is read")
    } else {
        None
    }
}

/// Returns the entries of a table of times and sizes, with the numbers of their lines. The times ascend from 0.
fn read_table(sheet: &Sheet<'_>) -> Result<Vec<(usize, Entry)>, Error> {
    let path = sheet.path;
    let table = columns::parse(sheet, [TIME, SIZE])?;
    if let Some(title) = contrary_title(&table) {
        let why = "does not fit: --traffic reads a time in ms and a size in bytes for each packet or picture. \
                   If the file has those, title them time_ms and size";
        return Err(table.refuse_column(title, why));
    }

    let is_delta = DELTA_TITLES.contains(&table.titles[0].as_str());
    let unit_s = known_unit_s(&table).unwrap_or_else(|| guess_unit_s(path, &table));
    if let Some(line) = possible_total(&table) {
        tell!(
            "warning: {}: line {line} is played as a packet, but its size is the sum of all others; \
             delete it if it is a total",
            path.display()
        );
    }
    let (_, [first, _]) = table.lines[0];

    let mut entries = Vec::new();
    let mut last_s = 0.0;
    for &(line, [time, size]) in &table.lines {
        let at_s = if is_delta && !entries.is_empty() {
            last_s + time * unit_s
        } else {
            (time - first) * unit_s
        };
        if at_s < last_s {
            let why = "the time is earlier than that of the line before: sort the lines, or title the column \
                       \"Delta time\" if it has the seconds since the previous packet";
            return Err(table.refuse(line, why));
        }

        let entry = Entry {
            at_s,
            bytes: size as usize,
            is_key: false,
        };
        entries.push((line, entry));
        last_s = at_s;
    }
    Ok(entries)
}

/// The unit of a table's times, in seconds, or `None` if the table leaves it open.
///
/// In Wireshark's packet list, `Time` beside `Length` is in seconds. In other files it means milliseconds, so those titles
/// alone do not decide. The table must also have another of Wireshark's columns, or times that would give an implausible
/// rate if they were milliseconds.
fn known_unit_s(table: &Table<2>) -> Option<f64> {
    let title = table.titles[0].as_str();
    if table.notations[0] == Notation::Clock || DELTA_TITLES.contains(&title) || title.starts_with("_ws.col.")
    {
        return Some(1.0);
    }
    if table.titles != ["time", "length"] {
        // A title without a unit means milliseconds.
        return Some(titles::unit_s(title).unwrap_or(1e-3));
    }

    let has_its_columns = table
        .header
        .iter()
        .any(|title| title == "no." || title == "protocol");
    let frames_per_s_if_ms = 1e3 / mean_interval(table);
    (has_its_columns || frames_per_s_if_ms > FRAMES_PER_S_MAX).then_some(1.0)
}

/// Chooses between seconds and milliseconds for a table that could have either, and warns of the choice.
///
/// Wireshark writes six or nine decimals. But `printf` writes six too, so times that are as far apart as the
/// milliseconds of speech are taken for those.
fn guess_unit_s(path: &Path, table: &Table<2>) -> f64 {
    let has_its_decimals = matches!(table.notations[0], Notation::Number { decimals: 6 | 9 });
    let (unit, unit_s) = if has_its_decimals && mean_interval(table) < SPEECH_INTERVAL_MS_MIN {
        ("seconds", 1.0)
    } else {
        ("milliseconds", 1e-3)
    };
    tell!(
        "warning: {}: Time could be seconds or milliseconds, and is read as {unit}; \
         title the column time_s or time_ms",
        path.display()
    );
    unit_s
}

/// The mean difference between the times of two successive lines, in the table's own unit.
fn mean_interval(table: &Table<2>) -> f64 {
    let intervals = table.lines.len() - 1;
    let (_, [first, _]) = table.lines[0];
    let (_, [last, _]) = table.lines[intervals];
    (last - first) / intervals.max(1) as f64
}

/// The number of the last line, if its size is the sum of several others. It may be a total without a known label, but
/// also a key frame.
fn possible_total(table: &Table<2>) -> Option<usize> {
    let (&(line, [_, size]), others) = table.lines.split_last()?;
    let sum: f64 = others.iter().map(|(_, [_, size])| size).sum();
    (others.len() > 1 && size == sum).then_some(line)
}

/// The title of a column which shows that the table has something else than times and sizes. Without known titles, the
/// columns are taken from left to right, so they could hold anything.
fn contrary_title(table: &Table<2>) -> Option<&str> {
    let [time, size] = &table.titles;
    if titles::is_rate(size) || titles::is_amount_without_bytes(size) {
        return Some(size);
    }

    let names_time = time.contains("time") || titles::unit_s(time).is_some();
    let is_no_time = !names_time && (titles::is_counter(time) || titles::is_size(time));
    let has_unknown_unit = titles::has_word(time, &["min", "minutes", "ticks"]);
    (is_no_time || has_unknown_unit || titles::is_rate(time)).then_some(time)
}
