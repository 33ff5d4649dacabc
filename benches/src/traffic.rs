//! What a participant of a call sends, and when: steady frames, voice, video or a recording.

use crate::columns::{self, Column, Notation, Table};
use crate::error::Error;
use std::path::Path;

/// The most ciphertext in a MEDIA frame.
pub(crate) const FRAME_BYTES_MAX: usize = 1500;
/// Payloads above [`FRAME_BYTES_MAX`] are split into frames of this size, which fit a QUIC datagram on any path.
const PIECE_BYTES: usize = 1100;
/// The most bytes of one video picture, or of one entry in a recorded traffic file.
pub(crate) const BURST_BYTES_MAX: usize = 1 << 20;
/// The highest frame rate that is accepted. No real audio or video has more, so a recording that does must have its
/// times in another unit than assumed.
pub(crate) const FRAMES_PER_S_MAX: f64 = 10_000.0;
/// The longest recording, and the longest time between two frames: a day.
pub(crate) const SPAN_S_MAX: f64 = 86_400.0;
/// The shortest usual time between two frames of speech, in milliseconds.
const SPEECH_INTERVAL_MS_MIN: f64 = 10.0;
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
/// The mean length of a talk spurt, in seconds. The lengths are exponentially distributed.
const TALK_S: f64 = 1.0;
/// The mean length of a pause between talk spurts, in seconds. The lengths are exponentially distributed.
const PAUSE_S: f64 = 1.6;
/// The seconds between two key frames of video.
const KEY_INTERVAL_S: f64 = 2.0;
/// The size of a key frame, as a multiple of the mean size of the other pictures.
const KEY_FACTOR: usize = 10;

/// The kind of traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Traffic {
    /// Equal frames at equal intervals.
    #[default]
    Steady,
    /// Steady frames during talk spurts, and nothing between them.
    Voice,
    /// Pictures of varying size, and key frames.
    Video,
    /// The times and sizes that a file lists, replayed in a loop.
    Recorded(&'static Recording),
}

impl Traffic {
    /// Reads the value of `--traffic`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Ok(match text {
            "steady" => Self::Steady,
            "voice" => Self::Voice,
            "video" => Self::Video,
            path => match Recording::read(Path::new(path)) {
                // Leaking the recording is harmless: the file is read once per command, and is needed until the command
                // ends.
                Ok(recording) => Self::Recorded(Box::leak(Box::new(recording))),
                Err(error @ Error::File { .. }) => {
                    return Err(format!("steady, voice, video or a file is expected: {error}"));
                }
                Err(error) => return Err(error.to_string()),
            },
        })
    }

    /// The traffic's name in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Voice => "voice",
            Self::Video => "video",
            Self::Recorded(recording) => &recording.name,
        }
    }

    /// Whether the traffic consists of equal frames, as speech does.
    pub(crate) fn is_audio(self) -> bool {
        matches!(self, Self::Steady | Self::Voice)
    }
}

/// The send times and sizes of recorded media traffic, read from a file.
#[derive(Debug, PartialEq)]
pub(crate) struct Recording {
    name: String,
    /// For each line of the file, its time in seconds since the first line, and the bytes to send then.
    entries: Vec<(f64, usize)>,
    /// The time after which the recording repeats: that of the last entry, plus one mean interval.
    period_s: f64,
}

impl Recording {
    /// Reads a table with a time and a size on each line. `columns::read` refuses a file without any such line.
    fn read(path: &Path) -> Result<Self, Error> {
        // A column is recognised by any of these substrings in its title.
        let columns = [
            Column::time("time", &["time", "ms", "sec"]),
            Column::whole("size", &["size", "len", "bytes"]),
        ];
        let table = columns::read(path, columns, CAPTURE_ADVICE)?;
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
        let mut last_line = 0;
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
            if at_s > SPAN_S_MAX {
                return Err(table.refuse(line, "the time is more than a day after the first"));
            }
            if size > BURST_BYTES_MAX as f64 {
                return Err(table.refuse(line, format!("the size is above {BURST_BYTES_MAX}")));
            }
            entries.push((at_s, size as usize));
            last_line = line;
            last_s = at_s;
        }

        let intervals = (entries.len() - 1) as f64;
        if last_s == 0.0 {
            return Err(table.refuse(last_line, "at least two different times are needed"));
        }
        if intervals / last_s > FRAMES_PER_S_MAX {
            let why = format!(
                "over {FRAMES_PER_S_MAX} frames a second up to here: times are ms, unless the header says time_s"
            );
            return Err(table.refuse(last_line, why));
        }

        Ok(Self {
            name: path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            entries,
            // One mean interval separates the last entry from the first entry of the next repetition.
            period_s: last_s + last_s / intervals,
        })
    }

    /// Entries per second, and their mean size in bytes.
    pub(crate) fn means(&self) -> (f64, usize) {
        let bytes: usize = self.entries.iter().map(|(_, bytes)| bytes).sum();
        (
            self.entries.len() as f64 / self.period_s,
            bytes / self.entries.len(),
        )
    }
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
        return Some(unit_s(title));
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

/// Reads the unit from the title of a recording's time column, and returns that unit in seconds. A title without a unit
/// means milliseconds. tshark's titles `frame.time_relative` and `frame.time_epoch` mean seconds.
fn unit_s(title: &str) -> f64 {
    let named = title
        .split(|c: char| !c.is_alphabetic())
        .rev()
        .find_map(|word| match word {
            "s" | "sec" | "secs" | "seconds" | "relative" | "epoch" => Some(1.0),
            "ms" | "milliseconds" => Some(1e-3),
            "us" | "µs" | "μs" | "microseconds" => Some(1e-6),
            "ns" | "nanoseconds" => Some(1e-9),
            _ => None,
        });
    named.unwrap_or(1e-3)
}

/// The sizes of the MEDIA frames that carry this many bytes.
pub(crate) fn pieces(bytes: usize) -> impl ExactSizeIterator<Item = usize> {
    let piece = if bytes > FRAME_BYTES_MAX {
        PIECE_BYTES
    } else {
        FRAME_BYTES_MAX
    };
    (0..bytes.div_ceil(piece).max(1)).map(move |number| piece.min(bytes - number * piece))
}

/// The endless schedule of one sender: seconds since its start, and the bytes to send then.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    traffic: Traffic,
    period_s: f64,
    size_bytes: usize,
    /// The offset that is added to every time of the schedule.
    offset_s: f64,
    /// The position of the next send: a number of frame periods, or for a recording a number of its entries.
    step: u64,
    rng: fastrand::Rng,
}

impl Schedule {
    /// Creates a sender's schedule. `phase`, from 0 to 1, delays it by that fraction of a frame period, so that senders
    /// do not all send at once. The same seed gives the same schedule.
    pub(crate) fn new(traffic: Traffic, frames_per_s: f64, size_bytes: usize, phase: f64, seed: u64) -> Self {
        let mut this = Self {
            traffic,
            period_s: 1.0 / frames_per_s,
            size_bytes,
            offset_s: phase / frames_per_s,
            step: 0,
            rng: fastrand::Rng::with_seed(seed),
        };
        match traffic {
            Traffic::Steady => (),
            Traffic::Voice if this.rng.f64() < TALK_S / (TALK_S + PAUSE_S) => (),
            Traffic::Voice => this.pause(),
            Traffic::Video => {
                this.step = this.rng.u64(..this.key_interval());
                this.offset_s -= this.step as f64 * this.period_s;
            }
            Traffic::Recorded(recording) => {
                let from_s = this.rng.f64() * recording.period_s;
                this.step = recording.entries.partition_point(|(at_s, _)| *at_s < from_s) as u64;
                this.offset_s = -from_s;
            }
        }
        this
    }

    /// Advances the schedule past one pause in the speech. The pause has a random, exponentially distributed length.
    fn pause(&mut self) {
        let pause_s = -(1.0 - self.rng.f64()).ln() * PAUSE_S;
        self.step += (pause_s / self.period_s).round() as u64;
    }

    fn key_interval(&self) -> u64 {
        (KEY_INTERVAL_S / self.period_s).round().max(1.0) as u64
    }

    /// Returns the next entry: its time in seconds since the start, and its bytes.
    pub(crate) fn advance(&mut self) -> (f64, usize) {
        let step = self.step;
        self.step += 1;
        let bytes = match self.traffic {
            Traffic::Steady => self.size_bytes,
            Traffic::Voice => {
                if self.rng.f64() < self.period_s / TALK_S {
                    self.pause();
                }
                self.size_bytes
            }
            Traffic::Video if step.is_multiple_of(self.key_interval()) => self.size_bytes * KEY_FACTOR,
            Traffic::Video => self.size_bytes / 2 + self.rng.usize(..=self.size_bytes),
            Traffic::Recorded(recording) => {
                let count = recording.entries.len() as u64;
                let (at_s, bytes) = recording.entries[(step % count) as usize];
                let round_s = (step / count) as f64 * recording.period_s;
                return (self.offset_s + round_s + at_s, bytes);
            }
        };
        (self.offset_s + step as f64 * self.period_s, bytes)
    }

    /// Plays the first minute of the schedule. Returns the number of MEDIA frames in its busiest second, and the bytes
    /// of the whole minute.
    pub(crate) fn demand(mut self) -> (usize, usize) {
        let mut frames = [0; 60];
        let mut bytes = 0;
        while let (at_s, size) = self.advance()
            && let Some(second) = frames.get_mut(at_s as usize)
        {
            *second += pieces(size).len();
            bytes += size;
        }
        (frames.into_iter().max().unwrap_or(0), bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(mut schedule: Schedule, seconds: f64) -> Vec<(f64, usize)> {
        let all = std::iter::repeat_with(|| schedule.advance());
        all.take_while(|(at_s, _)| *at_s < seconds).collect()
    }

    fn recorded(text: impl AsRef<[u8]>) -> Result<Traffic, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), text).expect("written");
        Traffic::parse(&file.path().to_string_lossy())
    }

    #[test]
    fn voice_has_spurts_and_pauses_of_the_stated_lengths() {
        let voice = |seed| entries(Schedule::new(Traffic::Voice, 50.0, 160, 0.0, seed), 10_000.0);
        let frames = voice(1);
        let gaps = frames.windows(2).map(|pair| pair[1].0 - pair[0].0 - 0.02);
        let pauses: Vec<f64> = gaps.filter(|gap| *gap > 0.01).collect();
        let pause_s = pauses.iter().sum::<f64>() / pauses.len() as f64;
        let talk_s = frames.len() as f64 * 0.02 / pauses.len() as f64;
        assert!(
            (talk_s - 1.0).abs() < 0.1 && (pause_s - 1.6).abs() < 0.1,
            "{talk_s} {pause_s}"
        );
        assert!(frames == voice(1) && frames != voice(2));
    }

    #[test]
    fn video_has_a_key_frame_every_two_seconds() {
        let pictures = entries(Schedule::new(Traffic::Video, 30.0, 3000, 0.5, 1), 20.0);
        let (keys, others): (Vec<_>, Vec<_>) = pictures.into_iter().partition(|(_, bytes)| *bytes == 30_000);
        assert_eq!((keys.len(), others.len()), (10, 590));
        assert!(
            keys.windows(2)
                .all(|pair| (pair[1].0 - pair[0].0 - 2.0).abs() < 1e-6)
        );
        assert!(
            others
                .iter()
                .all(|(at_s, bytes)| *at_s >= 0.0 && (1500..=4500).contains(bytes))
        );
        assert_eq!(Vec::from_iter(pieces(2500)), [1100, 1100, 300]);
        assert_eq!(
            (Vec::from_iter(pieces(1500)), Vec::from_iter(pieces(0))),
            (vec![1500], vec![0])
        );
    }

    #[test]
    fn a_recording_repeats_in_the_unit_of_its_header() {
        for text in [
            "1000,1\n1010,2\n1040,3\n",
            "Size;Time (s)\r\n1;5\r\n2;5,01\r\n3;5,04\r\n",
            "frame.time_relative\tframe.len\n0\t1\n0.01\t2\n0.04\t3\n",
            "Time,Length\n0,1\n10,2\n40,3\n",
            "Time,Length\n0.000000,1\n0.010000,2\n0.040000,3\n",
            r#""No.","Time","Source","Destination","Protocol","Length","Info"
"1","0.000000","10.0.0.1","10.0.0.2","RTP","1","PT=opus; SSRC=0x1, Seq=1 | Mark"
"2","0.010000","10.0.0.1","10.0.0.2","RTP","2","PT=opus, Seq=2"
"3","0.040000","10.0.0.1","10.0.0.2","RTP","3",""
"#,
        ] {
            let sent = entries(Schedule::new(recorded(text).expect(text), 50.0, 2, 0.0, 1), 0.6);
            assert_eq!(sent.len(), 30, "{text}");
            for pair in sent.windows(2) {
                let gap_s = [0.01, 0.03, 0.02][pair[0].1 - 1];
                assert!(
                    pair[0].0 >= 0.0 && (pair[1].0 - pair[0].0 - gap_s).abs() < 1e-6,
                    "{text}"
                );
            }
        }
    }

    /// Checks the times, in seconds since the first, at which the lines of a file are played.
    fn assert_times(text: &str, expected_s: &[f64]) {
        let Traffic::Recorded(recording) = recorded(text).expect(text) else {
            panic!("it is no recording");
        };
        let rounded = recording
            .entries
            .iter()
            .map(|(at_s, _)| (at_s * 1e6).round() / 1e6);
        assert_eq!(Vec::from_iter(rounded), expected_s, "{text}");
    }

    #[test]
    fn a_sparse_capture_of_wireshark_is_in_seconds_too() {
        assert_times("No.,Time,Length\n1,0,9\n2,20,9\n", &[0.0, 20.0]);
        assert_times("Time,Length\n0.000000,9\n2.000000,9\n", &[0.0, 2.0]);
        assert_times("_ws.col.Time,frame.len\n0.000,9\n2.000,9\n", &[0.0, 2.0]);

        assert_times("Time,Length\n0.000000,9\n20.000000,9\n", &[0.0, 0.02]);
        assert_times("Time,Length\n0,9\n2.5,9\n", &[0.0, 0.0025]);
    }

    #[test]
    fn each_time_format_of_wireshark_gives_the_same_times() {
        for (title, times) in [
            ("Time", ["11:59:59.500000", "12:00:00.000000", "12:00:00.250000"]),
            ("Time", ["23:59:59,5", "00:00:00", "00:00:00,250"]),
            (
                "UTC time",
                [
                    "23:59:59.500000000Z",
                    "00:00:00.000000000Z",
                    "00:00:00.250000000Z",
                ],
            ),
            (
                "Time",
                [
                    "2024-02-29 23:59:59.50",
                    "2024-03-01 00:00:00.00",
                    "2024-03-01 00:00:00.25",
                ],
            ),
            (
                "Time",
                [
                    "2024/366 23:59:59.50",
                    "2025/001 00:00:00.00",
                    "2025/001 00:00:00.25",
                ],
            ),
            (
                "Time",
                ["1735689599.500000", "1735689600.000000", "1735689600.250000"],
            ),
            (
                "Time",
                ["59m 59.500000s", "1h  0m  0.000000s", "1h  0m  0.250000s"],
            ),
            ("Delta time", ["7.000000", "0.500000", "0.250000"]),
        ] {
            let lines = times.map(|time| format!("\"{time}\",\"9\"\n")).concat();
            assert_times(&format!("\"{title}\",\"Length\"\n{lines}"), &[0.0, 0.5, 0.75]);
        }
    }

    #[test]
    fn a_recording_that_cannot_be_played_is_refused_with_the_line() {
        for (text, said) in [
            ("0,1\n20,1\n\n10,1\n", "line 4: the time is earlier"),
            ("12:00:01,1\n12:00:00,1\n", "line 2: the time is earlier"),
            (
                "23:59:58,1\n00:00:00,1\n23:59:59,1\n",
                "line 3: the time is earlier",
            ),
            ("No.,Time,Length\n1,0,9\n2,0.021,9\n3,0.019,9\n", "Delta time"),
            ("0,1\n20,9999999\n", "line 2: the size is above"),
            ("0,1\n1e30,1\n", "line 2: the time is more than a day"),
            ("5,160\n", "line 1: at least two"),
            ("0,160\n0.02,160\n", "time_s"),
        ] {
            let error = recorded(text).expect_err(text);
            assert!(error.contains(said), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_capture_is_refused_with_its_format_and_the_way_to_convert_it() {
        for (start, format) in [
            (b"\xd4\xc3\xb2\xa1\x02\0", "a pcap capture"),
            (b"\xa1\xb2\x3c\x4d\0\x02", "a pcap capture"),
            (b"\n\r\r\n\x1c\0", "a pcapng capture"),
        ] {
            let error = recorded(start).expect_err(format);
            assert!(error.contains(format) && error.contains("tshark -r"), "{error}");
        }
    }
}
