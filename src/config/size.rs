//! Parses sizes with units, for settings, commands and operator routes. The function `parseBytes` in the web console
//! follows the same rules.

/// The unit prefixes, each 1000 or 1024 times the one before.
const PREFIXES: &str = "kmgtp";

/// The bytes of a size such as `4096`, `10GB` or `1.5 GiB`, rounded. The unit may be in any case. Its `B` may be
/// left out, so `50G` is decimal and `50Gi` is binary, as in Kubernetes.
pub(crate) fn parse(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let factor = match text[number.len()..].to_ascii_lowercase().as_bytes() {
        [] | [b'b'] => 1,
        [prefix] | [prefix, b'b'] => 1000_u128.pow(power(*prefix)?),
        [prefix, b'i'] | [prefix, b'i', b'b'] => 1024_u128.pow(power(*prefix)?),
        _ => return None,
    };

    let number = number.strip_suffix(' ').unwrap_or(number);
    // A fraction of a byte is refused, since it more likely means that the unit is missing.
    let (whole, fraction) = match number.split_once('.') {
        Some(_) if factor == 1 => return None,
        parts => parts.unwrap_or((number, "0")),
    };
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }

    // `1.5` is computed as 15 / 10, in integers. Adding half the divisor rounds to the nearest byte.
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?;
    let bytes = scaled.checked_mul(factor)?.checked_add(divisor / 2)? / divisor;
    bytes.try_into().ok()
}

/// The exponent of a unit prefix: 1 for `k`, 2 for `m`, and so on.
fn power(prefix: u8) -> Option<u32> {
    Some(PREFIXES.find(char::from(prefix))? as u32 + 1)
}

/// Whether the text turns a limit off.
pub(crate) fn is_unlimited(text: &str) -> bool {
    text.eq_ignore_ascii_case("unlimited")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_decimal_or_binary_and_never_wrap() {
        for (text, bytes) in [
            ("7", 7),
            ("7B", 7),
            ("2 KiB", 2048),
            ("10GB", 10_000_000_000),
            ("50G", 50_000_000_000),
            ("50Gi", 50 << 30),
            ("10gib", 10 << 30),
            ("1.5 MiB", 3 << 19),
            ("0.0015kB", 2),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
        for wrong in "|KiB|-1|+1|1.5|1.GB|.5GB|1,5GB|10i|10iB|10Bi|10X|1 éB|1  GB|1e3|16777216TiB".split('|')
        {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
