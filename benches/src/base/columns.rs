//! Reads columns of numbers from a text file as editors and spreadsheets save it.
//!
//! UTF-8 and UTF-16, any line ending, blank lines, `#` comments, titles, a header, quotes, and commas, semicolons, tabs,
//! bars or spaces between the fields all read alike. A header may reorder the columns and add others. A row that is
//! labelled as a total is left out. Anything else, and a number that could mean two things, is refused with its line number.

mod clock;
mod rows;
mod sheet;
pub(crate) mod titles;

use crate::base::error::Error;
pub(crate) use sheet::Sheet;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The largest file that is read. The limit is high enough for hours of packets, and low enough that a wrong file, such
/// as a device, cannot exhaust memory.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The numbers with which the formats of packet captures begin, in either byte order. pcap has one for each unit of time.
const CAPTURE_FORMATS: [(u32, &str); 3] = [
    (0xa1b2_c3d4, "pcap"),
    (0xa1b2_3c4d, "pcap"),
    (0x0a0d_0d0a, "pcapng"),
];
/// How much of a wrong field an error repeats.
const SHOWN_CHARS_MAX: usize = 40;
/// Field separators in order of preference, since a comma may be a decimal comma. If none occurs, spaces
/// separate.
const SEPARATORS: [char; 4] = ['\t', ';', '|', ','];

/// A column to read.
#[derive(Clone, Copy)]
pub(crate) struct Column {
    name: &'static str,
    /// Lower-case substrings by which the column's title is recognised in a header.
    titles: &'static [&'static str],
    is_whole: bool,
}

impl Column {
    /// A column of whole numbers.
    pub(crate) const fn whole(name: &'static str, titles: &'static [&'static str]) -> Self {
        Self {
            name,
            titles,
            is_whole: true,
        }
    }

    /// A column of times, which are numbers that may have a fraction, or readings of a [`clock`].
    pub(crate) const fn time(name: &'static str, titles: &'static [&'static str]) -> Self {
        Self {
            is_whole: false,
            ..Self::whole(name, titles)
        }
    }

    /// The notation of this column, which its first field decides.
    fn notation(&self, field: &str) -> Notation {
        if !self.is_whole && clock::seconds(field, 0.0).is_some() {
            return Notation::Clock;
        }
        let decimals = field
            .split_once(['.', ','])
            .map_or(0, |(_, fraction)| fraction.len());
        Notation::Number { decimals }
    }

    /// Parses one field of this column as the reading of a clock that follows `previous_s`.
    fn reading(&self, field: &str, previous_s: f64) -> Result<f64, String> {
        clock::seconds(field, previous_s).ok_or_else(|| {
            format!(
                "the {} {:?} is not in hours, minutes and seconds, as the first is",
                self.name,
                shown(field)
            )
        })
    }

    /// Parses one field of this column. `has_decimal_commas` means that other numbers in the file show that a comma
    /// is not a thousands separator.
    pub(crate) fn number(&self, field: &str, has_decimal_commas: bool) -> Result<f64, String> {
        let name = self.name;

        let comma_is_ambiguous = could_be_thousands(field, ',') && (self.is_whole || !has_decimal_commas);
        let point_is_ambiguous = could_be_thousands(field, '.') && self.is_whole;
        if comma_is_ambiguous || point_is_ambiguous {
            return Err(format!(
                "the {name} {:?} is ambiguous: write it without a thousands separator, and a fraction with a point",
                shown(field)
            ));
        }

        match field.replace(',', ".").parse::<f64>() {
            Ok(value) if value.is_finite() && value >= 0.0 && (!self.is_whole || value.fract() == 0.0) => {
                Ok(value)
            }
            _ => {
                let kind = if self.is_whole { "whole number" } else { "number" };
                Err(format!(
                    "the {name} {:?} is not a {kind} of 0 or more",
                    shown(field)
                ))
            }
        }
    }
}

/// How the values of a column are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notation {
    /// Numbers without a unit, of which the first has so many digits after its point.
    Number { decimals: usize },
    /// Readings of a [`clock`], whose values are seconds.
    Clock,
}

/// A column of numbers that the header names, and that is not read.
#[derive(Debug)]
pub(crate) struct OtherColumn {
    /// The title in lower case.
    pub(crate) title: String,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

/// The values of `N` numeric columns, parsed from the text file at `path`.
#[derive(Debug)]
pub(crate) struct Table<const N: usize> {
    path: PathBuf,
    /// Each column's title in lower case; empty without a header.
    pub(crate) titles: [String; N],
    /// All titles of the header in lower case, including those of the columns that are not read.
    pub(crate) header: Vec<String>,
    pub(crate) others: Vec<OtherColumn>,
    pub(crate) notations: [Notation; N],
    /// Each line of numbers, as its line number (from 1) and its value in each column. There is at least one such line.
    pub(crate) lines: Vec<(usize, [f64; N])>,
}

impl<const N: usize> Table<N> {
    /// The error for a wrong line.
    pub(crate) fn refuse(&self, line: usize, why: impl Display) -> Error {
        refuse(&self.path, line, why)
    }

    /// The error for the column with this title.
    pub(crate) fn refuse_column(&self, title: &str, why: impl Display) -> Error {
        Error::Usage(format!(
            "{}: the column {:?} {why}",
            self.path.display(),
            shown(title)
        ))
    }
}

/// The error for a wrong line of a file.
pub(crate) fn refuse(path: &Path, line: usize, why: impl Display) -> Error {
    Error::Usage(format!("{}: line {line}: {why}", path.display()))
}

/// Reads a file's text. `capture_advice` tells a user who has given a packet capture what to do.
///
/// # Errors
/// [`Error::File`] if the file cannot be read, [`Error::Usage`] if it is a capture or too large.
pub(crate) fn read(path: &Path, capture_advice: &str) -> Result<String, Error> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|source| Error::File {
        path: path.to_owned(),
        source,
    })?;

    if let Some(format) = capture_format(&bytes) {
        return Err(Error::Usage(format!(
            "{} is a {format} capture, and a text file is needed: {capture_advice}",
            path.display()
        )));
    }
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let most = FILE_BYTES_MAX >> 20;
        return Err(Error::Usage(format!(
            "{}: larger than {most} MiB",
            path.display()
        )));
    }

    HASHES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(path.to_owned(), sha256(&bytes));
    Ok(decode(&bytes))
}

/// The hash of each file that was [`read`]. It is taken then, because a pipe cannot be read again.
static HASHES: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// The SHA-256 of a file that was [`read`], as `sha256sum` prints it.
pub(crate) fn sha256_of(path: &Path) -> Option<String> {
    HASHES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get(path)
        .cloned()
}

fn sha256(bytes: &[u8]) -> String {
    let suite = rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13();
    let hash = suite
        .expect("a suite of TLS 1.3")
        .common
        .hash_provider
        .hash(bytes);
    crate::base::keys::hex(hash.as_ref())
}

/// The format of a file that is a packet capture.
fn capture_format(bytes: &[u8]) -> Option<&'static str> {
    let start = u32::from_be_bytes(*bytes.first_chunk()?);
    let (_, format) = CAPTURE_FORMATS
        .into_iter()
        .find(|(magic, _)| *magic == start || *magic == start.swap_bytes())?;

    // The number of pcapng consists of line ends, with which a text may begin too.
    bytes.contains(&0).then_some(format)
}

/// Decodes UTF-16 with a byte order mark, or else UTF-8, and turns every line ending into `\n`.
fn decode(bytes: &[u8]) -> String {
    drover_wire::text_file::decode(bytes)
        .replace("\r\n", "\n")
        .replace('\r', "\n")
}

/// Reads these columns of a sheet.
///
/// # Errors
/// [`Error::Usage`] if it has a wrong line.
pub(crate) fn parse<const N: usize>(sheet: &Sheet<'_>, columns: [Column; N]) -> Result<Table<N>, Error> {
    let mut table = Table {
        path: sheet.path.to_owned(),
        titles: [const { String::new() }; N],
        header: Vec::new(),
        others: Vec::new(),
        notations: [Notation::Number { decimals: 0 }; N],
        lines: Vec::new(),
    };

    // If the header has a title for every wanted column, the columns are found by their titles. Otherwise they are
    // taken from left to right.
    let header = &sheet.header;
    let named = places(header, &columns);
    let width = if named.is_some() { header.len() } else { N };
    let places = named.unwrap_or(std::array::from_fn(|at| at));
    // Even unrecognised titles are kept, because a caller may read a column's unit from its title.
    if named.is_some() || header.len() == N {
        table.titles = places.map(|at| header[at].to_lowercase());
        table.header = header.iter().map(|title| title.to_lowercase()).collect();
    }

    let has_decimal_commas = sheet.rows().any(|(_, fields)| {
        let mut read = places.iter().filter_map(|at| fields.get(*at));
        read.any(|field| field.contains(',') && !could_be_thousands(field, ','))
    });

    let mut other_ranges: Vec<Option<(f64, f64)>> = vec![None; table.header.len()];

    for (number, fields) in sheet.rows() {
        if fields.len() > width || places.iter().any(|at| *at >= fields.len()) {
            let names = columns.map(|column| column.name).join(", ");
            let why = format!("{} field(s) instead of {width} ({names})", fields.len());
            return Err(table.refuse(number, why));
        }

        let mut values = [0.0; N];
        for (at, column) in columns.iter().enumerate() {
            let field = fields[places[at]];
            let previous = table.lines.last().map(|(_, values)| values[at]);
            if previous.is_none() {
                table.notations[at] = column.notation(field);
            }

            let value = match table.notations[at] {
                Notation::Number { .. } => column.number(field, has_decimal_commas),
                Notation::Clock => column.reading(field, previous.unwrap_or(0.0)),
            };
            values[at] = value.map_err(|why| table.refuse(number, why))?;
        }
        table.lines.push((number, values));

        for (at, (range, field)) in other_ranges.iter_mut().zip(&fields).enumerate() {
            if !places.contains(&at)
                && let Ok(value) = field.replace(',', ".").parse::<f64>()
            {
                let (least, most) = range.unwrap_or((value, value));
                *range = Some((least.min(value), most.max(value)));
            }
        }
    }

    for (title, range) in table.header.iter().cloned().zip(other_ranges) {
        table
            .others
            .extend(range.map(|(least, most)| OtherColumn { title, least, most }));
    }
    Ok(table)
}

/// The part of a wrong field that an error repeats.
fn shown(field: &str) -> String {
    field.chars().take(SHOWN_CHARS_MAX).collect()
}

/// Whether a line is a comment or a Markdown fence. A spreadsheet's error value, such as `#N/A` or `#REF!`,
/// is neither.
fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    let first = line
        .split(|c: char| c == ' ' || SEPARATORS.contains(&c))
        .next()
        .unwrap_or_default();
    let is_error = first == "#N/A" || (first.len() > 2 && first.ends_with(['!', '?']));
    (line.starts_with('#') && !is_error) || line.starts_with("```")
}

/// The positions of the columns in a header, if it names each of them.
fn places<const N: usize>(header: &[&str], columns: &[Column; N]) -> Option<[usize; N]> {
    let mut places = [usize::MAX; N];
    for (at, column) in columns.iter().enumerate() {
        let titled = |part: &&str| {
            (0..header.len())
                .find(|place| !places.contains(place) && header[*place].to_lowercase().contains(part))
        };
        places[at] = column.titles.iter().find_map(titled)?;
    }
    Some(places)
}

/// Whether `mark` could be a thousands separator in `field`, as the comma could in `1,200`.
fn could_be_thousands(field: &str, mark: char) -> bool {
    field.split_once(mark).is_some_and(|(before, after)| {
        (1..=3).contains(&before.len()) && !before.starts_with('0') && after.len() == 3
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 2] = [Column::time("time", &["time"]), Column::whole("size", &["size"])];

    fn values(bytes: &[u8]) -> Result<Vec<[f64; 2]>, String> {
        let text = decode(bytes);
        let table = Sheet::new(Path::new("f"), &text, &COLUMNS).and_then(|sheet| parse(&sheet, COLUMNS));
        let table = table.map_err(|error| error.to_string())?;
        Ok(table.lines.into_iter().map(|(_, values)| values).collect())
    }

    #[test]
    fn a_file_reads_alike_however_it_was_saved() {
        let clean = Ok(vec![[0.0, 160.0], [20.5, 1200.0]]);
        for text in [
            "0,160\n20.5,1200\n",
            "\u{feff}0,160\r\n\r\n20.5,1200",
            "0 160\r  20.5   1200\r",
            "```csv\n0,160\n20.5,1200\n```\n",
            "# a call\ntime_ms\tsize\n0\t160\n20.5\t1200\n\t\n",
            "sep=;\nCall of 3 May\n\nZeit;Bytes\n0;160\n20,5;1200;\n;;\n",
            "\"Size\",\"Note\",\"Time\"\n\"160\",\"a, b\",\"0\"\n1200.0,,20.5\n",
            "Run 2\n0,160\n20.5,1200\n",
            "\"V1\",\"V2\"\n0,160\n20.5,1200\n",
            "_c0 _c1\n0 160\n20.5 1200\n",
            "Run 2\nt s\n0 160\n20.5 1200\n",
            "Call of 3 May\n0 160\n20.5 1200\n",
            "0,160\n20.5,1200\nTotal,1360\n",
            "No.,time,size\n1,0,160\nSubtotal,0,160\n2,20.5,1200\nTOTAL:,20.5,1360\nAverage,,680\n",
            "kind,time,size\ntotal,0,160\ntotal,20.5,1200\n",
            "time,size,note\n0,160,a;b\tc|d\n20.5,1200,\n",
            "note,time,size\na;b,0,160\nc,20.5,1200\n",
            "time;note;size\n0;a\tb;160\n20,5;;1200\n",
            "time,\"my\nnote\",size\n0,\"a \"\"b\"\"\n\n# c\n1,2,3\",160\n20.5,\"\n\",1200\n",
            "time,size,note\n0,160,a 5\" screen\n20.5,1200,7\"\n",
            "time,size,note\n0,160,\"cut off\n20.5,1200,\"this too\n",
            "time, size\n0,0;160\n20,5;1200\n",
            "time|size\n0 | 160\ntime|size\n20.5 | 1200\n",
        ] {
            assert_eq!(values(text.as_bytes()), clean, "{text:?}");
        }
        let wide = "\u{feff}0\t160\r\n20.5\t1200\r\n".encode_utf16();
        assert_eq!(
            values(&wide.flat_map(u16::to_le_bytes).collect::<Vec<_>>()),
            clean
        );
    }

    #[test]
    fn a_wrong_line_is_refused_with_its_number() {
        for (text, said) in [
            (
                "time,size\r\n\r\n0,160\r\nsoon,160\r\n",
                "line 4: the time \"soon\"",
            ),
            (
                "time,size,note\n0,160,\"a\nb\"\nx,160\n",
                "line 4: the time \"x\"",
            ),
            ("x,160\n20,160\n", "line 1: the time \"x\""),
            ("x 160\n20 160\n", "line 1: \"x 160\" is neither"),
            ("soon 160\n20 160\n", "line 1: \"soon 160\" is neither"),
            ("O.5 l60\n20 160\n", "line 1: \"O.5 l60\" is neither"),
            ("O,l6O\n20,160\n", "line 1: \"O,l6O\" is neither"),
            ("time,size\n?0;l60\n20,160\n", "line 2: \"?0;l60\" is neither"),
            ("time,size\n#N/A,160\n20,160\n", "line 2: the time \"#N/A\""),
            ("0,160\n#DIV/0!,160\n", "line 2: the time"),
            ("0,160\n20\n", "line 2: 1 field(s) instead of 2"),
            ("0,160\n20,5,160\n", "line 2: 3 field(s)"),
            ("0,160\n20,-1\n", "line 2: the size"),
            ("0,160\n20,1.5\n", "line 2: the size"),
            ("0,160\ninf,1\n", "line 2: the time"),
            ("0;160\n20;1.000\n", "line 2: the size \"1.000\" is ambiguous"),
            ("0;160\n1,020;160\n", "line 2: the time \"1,020\" is ambiguous"),
            ("12:00:00,160\n20,160\n", "line 2: the time \"20\""),
            ("0,160\n12:00:00,160\n", "line 2: the time"),
            ("12:00:00,160\n12:61:00,160\n", "line 2: the time"),
            ("2025-02-30 12:00:00,160\n", "line 1: the time"),
            ("time,size\n", "no line has numbers"),
        ] {
            let error = values(text.as_bytes()).expect_err(text);
            assert!(error.contains(said), "{text:?}: {error}");
        }
    }
}
