//! Reads the list of a clip's pictures that ffprobe prints as CSV.
//!
//! Each line has a time in seconds, a size and the flags, as in `packet,0.033333,1520,K__`. The word `packet` is missing
//! with `csv=p=0`. The lines are in the order of decoding, so with B-frames the presentation times go back and forth.
//! An encoder emits its pictures in that order at an even pace, so they keep their order and get the sorted times.

mod tracks;

use super::source::{Entry, SIZE, TIME};
use crate::base::columns::{self, Sheet, titles};
use crate::base::error::Error;
use tracks::Listed;

/// The command that prints such a list. `V:0` is the first video that is no cover picture.
pub(super) const COMMAND: &str =
    "ffprobe -v error -select_streams V:0 -show_entries packet=pts_time,size,flags -of csv CLIP > clip.csv";
/// What ffprobe prints for a time that the clip does not have.
const UNKNOWN: &str = "N/A";
const EXPECTED: &str = "a time in seconds, a size and flags are expected";

/// One line of the list.
struct Packet {
    line: usize,
    /// `pts_time`, `dts_time` or both. A time may be unknown.
    times_s: [Option<f64>; 2],
    /// Whether each of those is written with a fraction.
    has_fraction: [bool; 2],
    bytes: usize,
    is_key: bool,
}

/// The places of a packet's fields in a row.
#[derive(Clone, Copy)]
struct Places {
    times: [Option<usize>; 2],
    size: usize,
    flags: usize,
}

impl Places {
    /// The places that a header gives, if it names times in seconds, a size and the flags.
    fn named(header: &[&str]) -> Option<Self> {
        let header = Vec::from_iter(header.iter().map(|title| title.to_lowercase()));
        let mut times = (0..header.len()).filter(|at| titles::unit_s(&header[*at]) == Some(1.0));
        Some(Self {
            times: [Some(times.next()?), times.next()],
            size: header.iter().position(|title| titles::is_size(title))?,
            flags: header.iter().position(|title| title.contains("flags"))?,
        })
    }

    /// The places in a row that has ffprobe's own order. Side data may follow the flags.
    fn of(fields: &[&str]) -> Option<Self> {
        let first = usize::from(fields.first() == Some(&"packet"));
        let flags = fields.iter().position(|field| is_flags(field))?;
        let times = match flags - first {
            2 => [Some(first), None],
            3 => [Some(first), Some(first + 1)],
            _ => return None,
        };
        Some(Self {
            times,
            size: flags - 1,
            flags,
        })
    }
}

/// Whether a sheet is such a list, and not a table of times and sizes.
pub(super) fn is_list(sheet: &Sheet<'_>) -> bool {
    // The first row may be damaged, and the second may be its side data.
    let mut first_fields = sheet.rows().take(3).flat_map(|(_, fields)| fields);
    if sheet.names(&[TIME, SIZE]) {
        Places::named(&sheet.header).is_some() && first_fields.any(is_flags)
    } else {
        first_fields.any(|field| field == "packet" || is_flags(field))
    }
}

/// Returns the pictures with the numbers of their lines. The times ascend from 0.
pub(super) fn read(sheet: &Sheet<'_>) -> Result<Vec<(usize, Entry)>, Error> {
    let refuse = |line, why: &str| columns::refuse(sheet.path, line, why);

    let named = Places::named(&sheet.header);
    let mut packets = Vec::new();
    for (line, fields) in sheet.rows().filter(|(_, fields)| !is_side_data(fields)) {
        // A header of ffprobe's own fields has no title for the word `packet`.
        let fitting = named.filter(|places| fields.get(places.flags).is_some_and(|field| is_flags(field)));
        let places = fitting.or_else(|| Places::of(&fields));
        let places = places.ok_or_else(|| refuse(line, EXPECTED))?;
        packets.push(packet(line, &fields, places).map_err(|why| refuse(line, &why))?);
    }

    // The fields `pts` and `dts` are whole numbers of an unknown unit. A spreadsheet writes some seconds like that too.
    for at in 0..2 {
        let has_unit = named.is_some() || packets.iter().any(|packet| packet.has_fraction[at]);
        if !has_unit && let Some(timed) = packets.iter().find(|packet| packet.times_s[at].is_some()) {
            return Err(refuse(timed.line, EXPECTED));
        }
    }

    let column = |at: usize| Vec::from_iter(packets.iter().map(|packet| packet.times_s[at]));
    let timed = [column(0), column(1)]
        .into_iter()
        .find_map(|stated_s| Some((sending_times(&stated_s)?, stated_s)));
    let Some((times_s, stated_s)) = timed else {
        let why = "fewer than two pictures have a time: try dts_time, or put a raw stream into an MP4 file";
        return Err(refuse(packets.last().map_or(1, |packet| packet.line), why));
    };

    let listed = packets.iter().zip(stated_s).map(|(packet, time_s)| Listed {
        time_s,
        bytes: packet.bytes,
        is_key: packet.is_key,
    });
    if let Some((at, why)) = tracks::more_than_one_video(&Vec::from_iter(listed)) {
        return Err(refuse(packets[at].line, why));
    }

    if !packets.iter().any(|packet| packet.is_key) {
        return Err(refuse(
            packets[0].line,
            "no picture is a key frame, so none could be shown",
        ));
    }

    let entries = packets.iter().zip(&times_s).map(|(packet, at_s)| {
        let entry = Entry {
            at_s: at_s - times_s[0],
            bytes: packet.bytes,
            is_key: packet.is_key,
        };
        (packet.line, entry)
    });
    Ok(entries.collect())
}

/// Whether a row has only a packet's side data, which may get lines of its own.
fn is_side_data(fields: &[&str]) -> bool {
    let is_marked = fields
        .first()
        .is_none_or(|first| first.is_empty() || first.starts_with("side_data"));
    is_marked && !fields.iter().any(|field| is_flags(field))
}

/// Whether a field holds a packet's flags: `K` for a key frame, `D` for discarded, and in later releases `C` for corrupt.
fn is_flags(field: &str) -> bool {
    matches!(
        field.as_bytes(),
        [b'K' | b'_', b'D' | b'_'] | [b'K' | b'_', b'D' | b'_', b'C' | b'_']
    )
}

fn packet(line: usize, fields: &[&str], places: Places) -> Result<Packet, String> {
    let field = |at: usize| fields.get(at).copied().unwrap_or_default();
    // The times are seconds, so 1,200 is far more likely to have a decimal comma than to count thousands.
    let has_decimal_commas = true;

    let mut times_s = [None; 2];
    for (time_s, at) in times_s.iter_mut().zip(places.times) {
        let text = at.map_or(UNKNOWN, field);
        *time_s = match text.strip_prefix('-') {
            Some(before_zero) => Some(-TIME.number(before_zero, has_decimal_commas)?),
            None if text == UNKNOWN => None,
            None => Some(TIME.number(text, has_decimal_commas)?),
        };
    }

    Ok(Packet {
        line,
        times_s,
        has_fraction: places
            .times
            .map(|at| at.is_some_and(|at| field(at).contains(['.', ',']))),
        bytes: SIZE.number(field(places.size), has_decimal_commas)? as usize,
        is_key: field(places.flags).starts_with('K'),
    })
}

/// Sorts the times that are known, and spaces the pictures without one evenly between their neighbours. Matroska, for
/// example, has no `dts_time` for its first pictures. Returns `None` if fewer than two times are known.
fn sending_times(times_s: &[Option<f64>]) -> Option<Vec<f64>> {
    let places = Vec::from_iter((0..times_s.len()).filter(|at| times_s[*at].is_some()));
    let mut known_s = Vec::from_iter(times_s.iter().flatten().copied());
    known_s.sort_by(f64::total_cmp);
    if known_s.len() < 2 {
        return None;
    }

    let time_of = |at: usize| {
        let known_so_far = places.partition_point(|place| *place <= at);
        if times_s[at].is_some() {
            return known_s[known_so_far - 1];
        }
        // Before the first known time and after the last, the nearest interval is continued.
        let after = known_so_far.clamp(1, places.len() - 1);
        let before = after - 1;
        let interval_s = (known_s[after] - known_s[before]) / (places[after] - places[before]) as f64;
        known_s[before] + (at as f64 - places[before] as f64) * interval_s
    };
    Some((0..times_s.len()).map(time_of).collect())
}

#[cfg(test)]
mod tests {

    use crate::base::traffic::tests::{read, recorded};

    #[test]
    fn every_form_gives_the_files_order_at_the_sorted_times() {
        for text in [
            "packet,0.000000,900,K_\npacket,0.120000,30,__\npacket,0.040000,10,__\npacket,0.080000,20,__\n",
            "0.000000,900,K__\r\n0.120000,30,___\r\n0.040000,10,_D_\r\n0.080000,20,___\r\n",
            "-0.080000,900,K_\n-0.040000,30,__\n0.000000,10,__\n0.040000,20,__\n",
            "N/A,900,K_\nN/A,30,__\n0.000000,10,__\n0.040000,20,__\n",
            "0.000000,900,K_\nN/A,30,__\n0.080000,10,__\nN/A,20,__\n",
            "packet,N/A,1.00,900,K_\npacket,N/A,1.04,30,__\npacket,N/A,1.08,10,__\npacket,N/A,1.12,20,__\n",
            "packet,1.40,900,K_,side_data,\n\npacket,1.52,30,__\nside_data,\n1.44,10,__,\n\n1.48,20,__\n",
            "pts_time,size,flags\n0.00,900,K_\n0.12,30,__\n0.04,10,__\n0.08,20,__\n",
            "pts_time,size,flags\npacket,0.00,900,K_\npacket,0.12,30,__\npacket,0.04,10,__\npacket,0.08,20,__\n",
            "packet;0;900;K_\npacket;0,12;30;__\npacket;0,04;10;__\npacket;0,08;20;__\n;;;\nTotal;;960\n",
            "Clip of 3 May\n\n0.00\t900\tK_\n0.12\t30\t__\n0.04\t10\t__\n0.08\t20\t__\n",
            "\"0.00\",\"900\",\"K_\"\n\"0.12\",\"30\",\"__\"\n0.04, 10, __\n0.08,20.0,__\n",
            "packet 0.00 900 K_\npacket 0.12 30 __\npacket 0.04 10 __\npacket 0.08 20 __\n",
            "Pts Time,Size,Flags\n0.00,900,K_\n0.12,30,__\n0.04,10,__\n0.08,20,__\n",
            "Flags|Note|Size|time_s\nK_|a|900|0\n__||30|0.12\n__||10|0.04\n__||20|0.08\n",
        ] {
            let recording = read(text);
            let entries = recording.entries.iter();
            let read = entries.map(|entry| ((entry.at_s * 1e3).round(), entry.bytes, entry.is_key));
            let expected = [
                (0.0, 900, true),
                (40.0, 30, false),
                (80.0, 10, false),
                (120.0, 20, false),
            ];
            assert_eq!(Vec::from_iter(read), expected, "{text}");
            assert!(recorded(text).expect(text).has_key_frames());
        }
    }

    /// Four seconds of lines, `per_s` a second, of which every `key_interval`th is a key frame of `key_bytes`.
    fn track(per_s: f64, key_interval: usize, key_bytes: usize) -> Vec<(f64, String)> {
        let line = |number: usize| {
            let at_s = number as f64 / per_s;
            if number.is_multiple_of(key_interval) {
                (at_s, format!("{at_s:.6},{key_bytes},K_\n"))
            } else {
                (at_s, format!("{at_s:.6},300,__\n"))
            }
        };
        (0..(4.0 * per_s) as usize).map(line).collect()
    }

    fn interleaved(tracks: &[&[(f64, String)]]) -> String {
        let mut lines = tracks.concat();
        lines.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        lines.into_iter().map(|(_, line)| line).collect()
    }

    #[test]
    fn a_list_that_is_not_one_video_is_refused_with_its_cause() {
        let video = track(30.0, 60, 12_000);
        let alone = interleaved(&[&video]);
        let sound = track(46.875, 1, 170);
        for (text, cause) in [
            (interleaved(&[&video, &sound]), "sound"),
            (interleaved(&[&video, &track(50.0, 1, 900)]), "sound"),
            (interleaved(&[&track(30.0, 1, 9000), &sound]), "sound"),
            (interleaved(&[&sound]), "sound"),
            (interleaved(&[&video, &video]), "second track"),
            (alone.repeat(2), "starts again"),
            (format!("0.000000,80000,K_\n{alone}"), "cover picture"),
            (format!("N/A,80000,K_\n{alone}"), "cover picture"),
        ] {
            let error = recorded(text).expect_err(cause);
            assert!(error.contains(cause) && error.contains("V:0"), "{error}");
        }

        // These have only key frames, many of them, and a high rate.
        for video in [
            track(30.0, 1, 9000),
            track(30.0, 2, 9000),
            track(240.0, 240, 9000),
        ] {
            read(&interleaved(&[&video]));
        }
    }

    #[test]
    fn a_list_without_a_key_frame_is_refused_but_a_plain_table_is_not() {
        for text in [
            "packet,0.00,900,___\npacket,0.04,30,___\n",
            "0.00,900,__\n0.04,30,__\n",
        ] {
            let error = recorded(text).expect_err(text);
            assert!(error.contains("no picture is a key frame"), "{error}");
            assert!(error.contains(super::COMMAND), "{error}");
        }
        for text in ["0,900\n40,30\n", "time_s,size\n0.00,900\n0.04,30\n"] {
            assert!(!recorded(text).expect(text).has_key_frames());
        }
    }

    #[test]
    fn a_list_that_cannot_be_played_is_refused_with_the_line() {
        for (text, said) in [
            ("packet,N/A,900,K_\npacket,N/A,30,__\n", "line 2: fewer than two"),
            ("packet,0,900,K_\npacket,512,30,__\n", "line 1: a time in seconds"),
            ("packet,0.00,900\npacket,0.04,30\n", "-show_entries"),
            ("0.00,900,K_\n0.04,900,48,__\n", "line 2: a time in seconds"),
            (",900,K_\n0.04,30,K_\n0.08,30,__\n", "line 1: the time"),
            ("#N/A,900,K_\n0.04,30,K_\n0.08,30,__\n", "line 1: the time"),
            ("pocket,0.00,900,K_\npacket,0.04,30,__\n", "line 1: the time"),
            (
                "O.OO0 900 K_\n0.04 30 K_\n0.08 30 __\n",
                "line 1: \"O.OO0 900 K_\" is",
            ),
            ("0.00,900,K_\n0.04,9999999,__\n", "line 2: the size is above"),
            (
                "0.00,900,K_\n1.0e300,9,__\n",
                "line 2: the time is more than a day",
            ),
        ] {
            let error = recorded(text).expect_err(text);
            assert!(error.contains(said), "{text:?}: {error}");
        }
    }
}
