//! Reads text files, such as keys and certificates, in whichever encoding an editor or a shell has saved them.

/// The text of a file in UTF-8 or UTF-16. A byte order mark is removed and invalid sequences are replaced.
pub fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(rest.as_chunks().0.iter().copied().map(unit)))
    };

    // Without a byte order mark, a zero in one of the first two bytes shows UTF-16 and its byte order.
    match bytes {
        [0xff, 0xfe, rest @ ..] | rest @ [1..=255, 0, ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] | rest @ [0, 1..=255, ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    }
}

/// Cleans up the text of a PEM file for parsing: starts a new line at every `-----BEGIN`, and drops indentation, byte
/// order marks and the zero bytes of UTF-16.
pub fn pem(bytes: &[u8]) -> String {
    let text: String = bytes
        .iter()
        .filter(|byte| matches!(byte, 1..128))
        .map(|byte| char::from(*byte))
        .collect();
    let text = text.replace("-----BEGIN", "\n-----BEGIN");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        for bytes in [
            &b"\xc3\xa9"[..],
            b"\xef\xbb\xbf\xc3\xa9",
            b"\xff\xfe\xe9\0",
            b"\xfe\xff\0\xe9",
        ] {
            assert_eq!(decode(bytes), "é");
        }
    }
}
