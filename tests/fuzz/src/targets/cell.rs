//! The values of PostgreSQL's text format, which an import reads.

use crate::allocation;
use crate::random::Rng;
use drover_import::copy;
use drover_wire::hex;

/// Heap: a few times the input. What is accepted has one spelling, or the meaning that a simpler reading gives it.
pub fn run(input: &[u8]) {
    let read = || {
        (
            copy::text(input),
            copy::bytes(input),
            copy::ids(input),
            copy::time_ms(input),
        )
    };
    let (text, bytes, ids, time_ms) = allocation::within("cell", 4 * input.len() + 256, read);
    if let Some(text) = text.filter(|_| !input.iter().any(u8::is_ascii_control)) {
        let escapes = [
            ("\\", r"\\"),
            ("\x08", r"\b"),
            ("\t", r"\t"),
            ("\n", r"\n"),
            ("\x0b", r"\v"),
            ("\x0c", r"\f"),
            ("\r", r"\r"),
        ];
        assert_eq!(
            escapes
                .iter()
                .fold(text, |text, (raw, escaped)| text.replace(raw, escaped))
                .as_bytes(),
            input
        );
    }
    let digits = str::from_utf8(input)
        .ok()
        .and_then(|text| text.strip_prefix(r"\\x"));
    assert_eq!(
        bytes,
        digits
            .filter(|digits| *digits == digits.to_lowercase())
            .and_then(hex::decode)
    );
    assert_eq!(
        copy::fixed::<32>(input),
        bytes.and_then(|bytes| bytes.try_into().ok())
    );
    if let Some(ids) = ids {
        assert_eq!(array(&ids).as_bytes(), input);
    }
    // Only times that have the layout of `time`.
    let is_plain = matches!(
        input,
        [
            b'2'..=b'9',
            _,
            _,
            _,
            b'-',
            _,
            _,
            b'-',
            _,
            _,
            b' ',
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            b'+',
            b'0',
            b'0'
        ]
    );
    if let Some(ms) = time_ms.filter(|_| is_plain) {
        assert_eq!(time(ms / 1000).as_bytes(), input);
    }
}

fn array(ids: &[[u8; 32]]) -> String {
    format!(
        "{{{}}}",
        Vec::from_iter(ids.iter().map(|id| format!(r#""\\\\x{}""#, hex::encode(id)))).join(",")
    )
}

/// Unix seconds as a time in UTC, by counting off years and months.
fn time(seconds: i64) -> String {
    let (mut days, mut year, mut month) = (seconds / 86_400, 1970, 1);
    loop {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let length = match month {
            2 => 28 + i64::from(is_leap),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        if days < length {
            let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
            return format!(
                "{year}-{month:02}-{:02} {hour:02}:{minute:02}:{second:02}+00",
                days + 1
            );
        }
        (days, year, month) = (days - length, year + month / 12, month % 12 + 1);
    }
}

/// A value of any type.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let (count, length) = (rng.below(3), *rng.pick(&[0, 1, 16, 32, 70]));
    let text = match rng.below(5) {
        0 => format!(r"\\x{}", hex::encode(&rng.bytes(length))),
        1 => array(rng.bytes(32 * count).as_chunks().0),
        2 => time(rng.below(14_000_000_000) as i64),
        3 => rng
            .pick(&[
                "10000-01-01 00:00:00.5-03:30",
                "0044-03-15 12:00:00+00:53:28 BC",
                "-infinity",
            ])
            .to_string(),
        _ => rng.pick(&[r"a\tb\\N", r"\N", "ä", ""]).to_string(),
    };
    text.into()
}
