//! The values of a cell in the text format of PostgreSQL's `COPY`, as the server writes them with its default settings.
//! Each function takes the cell with its escapes, and returns `None` if it is malformed.

/// A cell without a value.
pub const NULL: &[u8] = b"\\N";

/// Parses a `text`.
pub fn text(cell: &[u8]) -> Option<String> {
    let mut bytes = cell.iter();
    let mut text = Vec::with_capacity(cell.len());
    while let Some(&byte) = bytes.next() {
        text.push(match byte {
            b'\\' => match bytes.next()? {
                b'b' => 8, // backspace
                b't' => b'\t',
                b'n' => b'\n',
                b'v' => 11, // vertical tab
                b'f' => 12, // form feed
                b'r' => b'\r',
                b'\\' => b'\\',
                _ => return None,
            },
            _ => byte,
        });
    }
    String::from_utf8(text).ok()
}

/// Parses an integer of up to 64 bits.
pub fn integer(cell: &[u8]) -> Option<i64> {
    str::from_utf8(cell).ok()?.parse().ok()
}

/// Parses a `boolean`.
pub fn boolean(cell: &[u8]) -> Option<bool> {
    matches!(cell, b"t" | b"f").then_some(cell == b"t")
}

/// The digits of a `bytea`.
fn digits(cell: &[u8]) -> Option<&[u8]> {
    cell.strip_prefix(b"\\\\x")
}

/// Decodes lower-case hex into exactly `out`. Most of a backup passes through it, so it works on blocks and without
/// branches, for which the compiler uses vector instructions.
fn unhex(digits: &[u8], out: &mut [u8]) -> Option<()> {
    /// Decodes 32 digits. A byte of `invalid` becomes non-zero where its digit is not lower-case hex.
    fn block(digits: &[u8; 32], out: &mut [u8; 16], invalid: &mut [u8; 32]) {
        for (invalid, digit) in invalid.iter_mut().zip(digits) {
            // `beyond` is 0 if the digit is among the `count` characters from `first` on, so the minimum is 0 if the
            // digit is in either range.
            let beyond = |first: u8, count: u8| digit.wrapping_sub(first).saturating_sub(count - 1);
            *invalid |= beyond(b'0', 10).min(beyond(b'a', 6));
        }

        *out = std::array::from_fn(|at| {
            let pair = u16::from_le_bytes([digits[2 * at], digits[2 * at + 1]]);
            // A digit's value is its low four bits, plus 9 for a letter, which has bit 6 set.
            let values = (pair & 0x0f0f) + 9 * (pair >> 6 & 0x0101);
            // The first digit is in the low byte and becomes the high nibble. The second becomes the low nibble.
            (values << 4 | values >> 8) as u8
        });
    }

    if digits.len() != 2 * out.len() {
        return None;
    }

    let (blocks, rest) = digits.as_chunks();
    let (out, out_rest) = out.as_chunks_mut();
    let mut invalid = [0; 32];
    for (digits, out) in blocks.iter().zip(out) {
        block(digits, out, &mut invalid);
    }

    // The last digits are padded with zeros to a whole block.
    if !rest.is_empty() {
        let mut digits = [b'0'; 32];
        let mut out = [0; 16];
        digits[..rest.len()].copy_from_slice(rest);
        block(&digits, &mut out, &mut invalid);
        out_rest.copy_from_slice(&out[..out_rest.len()]);
    }
    (invalid == [0; 32]).then_some(())
}

/// Parses a `bytea`.
pub fn bytes(cell: &[u8]) -> Option<Vec<u8>> {
    let digits = digits(cell)?;
    let mut bytes = vec![0; digits.len() / 2];
    unhex(digits, &mut bytes).map(|()| bytes)
}

/// Parses a `bytea` of `N` bytes.
pub fn fixed<const N: usize>(cell: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    unhex(digits(cell)?, &mut bytes).map(|()| bytes)
}

/// Parses a `bytea[]` whose elements have 32 bytes.
pub fn ids(cell: &[u8]) -> Option<Vec<[u8; 32]>> {
    let elements = cell.strip_prefix(b"{")?.strip_suffix(b"}")?;
    if elements.is_empty() {
        return Some(Vec::new());
    }
    let id = |element: &[u8]| fixed(element.strip_prefix(b"\"\\\\")?.strip_suffix(b"\"")?);
    elements.split(|byte| *byte == b',').map(id).collect()
}

/// Parses a `timestamptz` in the ISO style, as Unix milliseconds, rounded down. `infinity` gives `i64::MAX`, and
/// `-infinity` gives `i64::MIN`.
pub fn time_ms(cell: &[u8]) -> Option<i64> {
    later_ms(cell, 0)
}

/// Like [`time_ms`], but rounds to the nearest millisecond, and exactly half a millisecond up, as PostgreSQL does when
/// it casts to an integer.
pub(crate) fn nearest_ms(cell: &[u8]) -> Option<i64> {
    later_ms(cell, 500)
}

/// Parses a `timestamptz`, adds `added_us` microseconds, and returns the result as Unix milliseconds, rounded down.
fn later_ms(cell: &[u8], added_us: i64) -> Option<i64> {
    let text = match str::from_utf8(cell).ok()? {
        "infinity" => return Some(i64::MAX),
        "-infinity" => return Some(i64::MIN),
        text => text,
    };

    // The form is `2024-03-01 05:30:00.25+05:30`, which ` BC` may follow.
    let (text, is_before_era) = text
        .strip_suffix(" BC")
        .map_or((text, false), |text| (text, true));
    let (date, rest) = text.split_once(' ')?;
    let (clock, zone) = rest.split_at(rest.find(['+', '-'])?);
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, "0"));

    let mut date = date.splitn(3, '-').map(number);
    let year = date.next()??;
    let month = date.next()??;
    let day = date.next()??;
    let days = days(if is_before_era { 1 - year } else { year }, month, day)?;

    let east_s = seconds(&zone[1..])? * if zone.starts_with('-') { -1 } else { 1 };
    let fraction_us = number(fraction)? * 1_000_000 / 10_i64.pow(fraction.len() as u32);
    let utc_s = days * 86_400 + seconds(clock)? - east_s;
    let unix_ms = utc_s * 1000 + (fraction_us + added_us) / 1000;
    // `seconds` also accepts `HH` and `HH:MM`, which are valid only for the zone.
    (clock.len() == "HH:MM:SS".len()).then_some(unix_ms)
}

/// Parses one to six decimal digits.
fn number(text: &str) -> Option<i64> {
    if text.len() > 6 || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses `HH`, `HH:MM` or `HH:MM:SS`, as seconds.
fn seconds(text: &str) -> Option<i64> {
    let mut total_s = 0;
    for (part, (unit_s, end)) in text.splitn(3, ':').zip([(3600, 24), (60, 60), (1, 60)]) {
        let count = number(part)?;
        if part.len() != 2 || count >= end {
            return None;
        }
        total_s += count * unit_s;
    }
    Some(total_s)
}

/// Days since 1970-01-01, in the Gregorian calendar.
fn days(year: i64, month: i64, day: i64) -> Option<i64> {
    let leap_years_to = |year: i64| year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    let february = 28 + leap_years_to(year) - leap_years_to(year - 1);
    let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let (length, earlier) = lengths.get(..month as usize)?.split_last()?;
    let new_year = (year - 1970) * 365 + leap_years_to(year - 1) - leap_years_to(1969);
    (1..=*length)
        .contains(&day)
        .then(|| new_year + earlier.iter().sum::<i64>() + day - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_any_zone_and_year() {
        for (cell, ms) in [
            ("1970-01-01 00:00:00+00", Some(0)),
            ("2026-09-30 22:22:34.443905+00", Some(1_790_806_954_443)),
            ("2026-10-01 03:52:34.4+05:30", Some(1_790_806_954_400)),
            ("2024-02-29 16:00:00-08", Some(1_709_251_200_000)),
            ("10000-01-01 00:00:00+00", Some(253_402_300_800_000)),
            ("0001-12-31 00:00:00+00 BC", Some(-62_135_683_200_000)),
            ("2100-02-29 00:00:00+00", None),
            ("2026-09-30 22:22:34", None),
            ("2026-09-30 22:22+00", None),
            ("2026-00-30 22:22:34+00", None),
        ] {
            assert_eq!(time_ms(cell.as_bytes()), ms, "{cell}");
        }
    }
}
