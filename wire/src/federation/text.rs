//! The text forms of UUIDs, timestamps and binary values.

use std::fmt;
use std::ops::Range;

const DIGITS: &[u8; 16] = b"0123456789abcdef";
/// The value of each hex digit, and 0xff for any other byte. A table, because branches mispredict on random digits.
const VALUES: [u8; 256] = {
    let mut table = [0xff; 256];
    let mut i = 0;
    while i < 16 {
        table[DIGITS[i] as usize] = i as u8;
        table[DIGITS[i].to_ascii_uppercase() as usize] = i as u8;
        i += 1;
    }
    table
};

/// Lower-case hex.
pub fn hex(bytes: &[u8]) -> String {
    let nibbles = bytes.iter().flat_map(|b| [b >> 4, b & 15]);
    nibbles.map(|n| char::from(DIGITS[usize::from(n)])).collect()
}

/// Exactly `N` bytes from hex of either case.
pub fn unhex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let mut out = [0; N];
    // The bitwise OR of all values. A byte that is no hex digit raises it above 15, so one check at the end is enough.
    let mut union = 0;
    for (byte, pair) in out.iter_mut().zip(text.as_chunks::<2>().0) {
        let [high, low] = pair.map(|digit| VALUES[usize::from(digit)]);
        union |= high | low;
        *byte = high << 4 | low;
    }
    (text.len() == 2 * N && union < 16).then_some(out)
}

/// A version 7 UUID.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// The offsets of the hyphens in the text form.
    const HYPHENS: [usize; 4] = [8, 13, 18, 23];

    /// A new id from Unix milliseconds and random bytes.
    pub fn new(unix_ms: u64, mut random: [u8; 16]) -> Self {
        // The layout is 48 bits of time, the version in the top of byte 6, and the variant in the top of byte 8.
        random[..6].copy_from_slice(&unix_ms.to_be_bytes()[2..]);
        random[6] = 0x70 | random[6] & 0x0f;
        random[8] = 0x80 | random[8] & 0x3f;
        Self(random)
    }

    /// Accepts only the lower-case hyphenated form, so that an id has one spelling.
    pub fn parse(text: &str) -> Option<Self> {
        let text: &[u8; 36] = text.as_bytes().try_into().ok()?;
        let digits: [u8; 32] = std::array::from_fn(|i| text[Self::column(i)]);
        let id: [u8; 16] = unhex(&digits)?;

        let is_canonical =
            Self::HYPHENS.iter().all(|&at| text[at] == b'-') && !digits.iter().any(u8::is_ascii_uppercase);
        let version = id[6] >> 4;
        let variant = id[8] >> 6;
        (is_canonical && version == 7 && variant == 0b10).then_some(Self(id))
    }

    /// The offset in a UUID's hyphenated text of the hex digit with this index, 0 to 31.
    fn column(digit: usize) -> usize {
        // The groups have 8, 4, 4, 4 and 12 digits.
        let hyphens_before = (digit / 4).clamp(1, 5) - 1;
        digit + hyphens_before
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [b'-'; 36];
        for (i, byte) in self.0.iter().enumerate() {
            text[Self::column(2 * i)] = DIGITS[usize::from(byte >> 4)];
            text[Self::column(2 * i + 1)] = DIGITS[usize::from(byte & 15)];
        }
        f.write_str(str::from_utf8(&text).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The number of days from 0000-03-01 to 1970-01-01.
const DAYS_BEFORE_1970: i64 = 719_468;

/// Days from 1970-01-01 to the first of a month. Month 13 is January of the next year.
fn month_start(year: i64, month: i64) -> i64 {
    // In a year that starts in March, the leap day comes last.
    let (year, month) = if month < 3 {
        (year - 1, month + 9)
    } else {
        (year, month - 3)
    };
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    // From March on, the lengths of the months repeat every five months, which have 153 days.
    let days_before_month = (153 * month + 2) / 5;
    year * 365 + leap_days + days_before_month - DAYS_BEFORE_1970
}

/// Unix milliseconds of `YYYY-MM-DDTHH:MM:SS[.fraction]Z`, with up to nine fraction digits and no leap second.
pub fn parse_time(text: &str) -> Option<i64> {
    const PATTERN: &[u8] = b"0000-00-00T00:00:00.000000000";
    let text = text.strip_suffix('Z')?.as_bytes();

    // A `0` in the pattern stands for any digit. The text ends after the seconds, or has a point and 1 to 9 digits.
    let fits = |(byte, pattern): (&u8, &u8)| byte == pattern || *pattern == b'0' && byte.is_ascii_digit();
    if !matches!(text.len(), 19 | 21..=29) || !text.iter().zip(PATTERN).all(fits) {
        return None;
    }

    // Digits beyond the end of the text count as zeros, which pads a short or absent fraction.
    let number =
        |at: Range<usize>| at.fold(0, |n, i| n * 10 + text.get(i).map_or(0, |d| i64::from(d - b'0')));
    let [year, month, day, hour, minute, second, ms] =
        [0..4, 5..7, 8..10, 11..13, 14..16, 17..19, 20..23].map(number);

    let days = month_start(year, month) + day - 1;
    let real_date = (1..=12).contains(&month) && day >= 1 && days < month_start(year, month + 1);
    (real_date && hour < 24 && minute < 60 && second < 60)
        .then_some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1000 + ms)
}

/// Describes the input that [`normalize_time`] accepts, for error messages. A field's name goes in front of it.
pub const TIME_RULE: &str =
    "must be a time with Z or an offset, such as 2030-01-31T12:00:00Z or 2030-01-31T13:00:00+01:00";

/// Converts a time as people and programs write it to the form of [`parse_time`], keeping its fraction.
///
/// Takes RFC 3339, also with a space for the `T` and with an offset of `+HHMM` or `+HH`. A time without a zone is ambiguous
/// and refused.
pub fn normalize_time(text: &str) -> Option<String> {
    let (date, rest) = text.split_once(['T', 't', ' '])?;
    let (clock, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let local = format!("{date}T{clock}Z");
    let local_ms = parse_time(&local)?;

    let (sign, hours, minutes) = match *zone.as_bytes() {
        [b'Z' | b'z'] => return Some(local),
        [sign @ (b'+' | b'-'), h, hh] => (sign, [h, hh], *b"00"),
        [sign @ (b'+' | b'-'), h, hh, m, mm] | [sign @ (b'+' | b'-'), h, hh, b':', m, mm] => {
            (sign, [h, hh], [m, mm])
        }
        _ => return None,
    };
    let hours = str::from_utf8(&hours).ok()?;
    let minutes = str::from_utf8(&minutes).ok()?;
    // Parsing the zone's offset as a time on 1970-01-01 both validates it and converts it to milliseconds.
    let offset_ms = parse_time(&format!("1970-01-01T{hours}:{minutes}:00Z"))?;
    if offset_ms == 0 {
        return Some(local);
    }

    let utc_ms = if sign == b'+' {
        local_ms - offset_ms
    } else {
        local_ms + offset_ms
    };

    // A zone's offset is a whole number of minutes, so the seconds and their fraction are copied.
    let seconds_at = "YYYY-MM-DDTHH:MM".len();
    let shifted = format_time(utc_ms.try_into().ok()?);
    let utc = format!("{shifted:.seconds_at$}{}", &local[seconds_at..]);

    // The shift may have led to a year of five digits, which the format does not allow.
    parse_time(&utc)?;
    Some(utc)
}

/// `YYYY-MM-DDTHH:MM:SS.mmmZ`.
pub fn format_time(unix_ms: u64) -> String {
    let days = (unix_ms / 86_400_000) as i64;
    // No year has more than 366 days, so this estimate is never too late.
    let mut year = 1970 + days / 366;
    while month_start(year + 1, 1) <= days {
        year += 1;
    }
    let month = (1..=12)
        .rfind(|&month| month_start(year, month) <= days)
        .unwrap_or(1);
    let day = days - month_start(year, month) + 1;

    let unix_s = unix_ms / 1000;
    let hour = unix_s / 3600 % 24;
    let minute = unix_s / 60 % 60;
    let second = unix_s % 60;
    let ms = unix_ms % 1000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}
