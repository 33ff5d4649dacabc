//! The last line of defence for logs: what looks like a secret in a finished line becomes `[redacted]`. The
//! program is written so that nothing here should ever match.
//!
//! Four patterns are redacted: the password in a URL, the token after `Bearer`, the value after a name such as
//! `password` and `=` or `:`, and a run of 20 or more base64 or hex characters that has a digit or a capital and is not
//! a setting's name or advice such as `DROVER_FEDERATION=on`. Texts that were marked safe are exempt, and a JSON line
//! stays valid JSON.
//!
//! Works on bytes, since every pattern is ASCII: text in other scripts is never cut, and a line that is not UTF-8 is
//! still written.

use crate::config::{is_public_setting, is_setting};
use std::ops::Range;

const MARKER: &[u8] = b"[redacted]";

/// Names whose value is a secret.
const NAMES: [&[u8]; 15] = [
    b"password",
    b"passwd",
    b"secret",
    b"token",
    b"authorization",
    b"api_key",
    b"apikey",
    b"access_key",
    b"secret_key",
    b"session",
    b"cookie",
    b"private_key",
    b"credential",
    b"handle",
    b"push_handle",
];

/// The shortest run of base64 or hex characters that is taken for a secret key and redacted.
const RUN_BYTES_MIN: usize = 20;

/// The most times that `scrub` goes over a line again. A redaction can expose a further match, so `scrub` repeats until
/// nothing changes. This limit only bounds the work for one line, and its exact value does not matter.
const PASSES_MAX: usize = 16;

/// Returns the line with everything redacted that looks like a secret. A text in `safe` is kept where it stands by
/// itself, such as between quotes or blanks. Scrubbing the result again changes nothing.
pub(super) fn scrub(line: &[u8], safe: &[String]) -> Vec<u8> {
    let mut line = pass(line, safe);
    // A redaction can remove the delimiter that ended a value; the next pass then sees a longer value.
    for _ in 0..PASSES_MAX {
        let next = pass(&line, safe);
        if next == line {
            break;
        }
        line = next;
    }
    line
}

/// Scrubs the line once: copies the texts in `safe` unchanged, and redacts secrets in the pieces between them.
fn pass(line: &[u8], safe: &[String]) -> Vec<u8> {
    let mut out = Vec::with_capacity(line.len() + MARKER.len());
    let mut from = 0;
    while let Some(span) = next_safe(line, from, safe) {
        scrub_piece(&line[from..span.start], &mut out);
        out.extend_from_slice(&line[span.clone()]);
        from = span.end;
    }
    scrub_piece(&line[from..], &mut out);
    out
}

/// Finds the first occurrence, at or after `from`, of a text in `safe` that stands between delimiters. If several texts
/// start at the same position, the longest is taken.
fn next_safe(line: &[u8], from: usize, safe: &[String]) -> Option<Range<usize>> {
    let opens = |at: usize| at == 0 || matches!(line[at - 1], b'"' | b'=' | b' ');
    let ends = |at: usize| {
        matches!(
            line[at..],
            [] | [b'"' | b' ' | b'\n' | b'/', ..] | [b':' | b',', b' ', ..]
        )
    };

    (from..line.len()).filter(|at| opens(*at)).find_map(|at| {
        let here = safe.iter().map(|text| text.as_bytes());
        let fits =
            here.filter(|text| !text.is_empty() && line[at..].starts_with(text) && ends(at + text.len()));
        let end = at + fits.map(<[u8]>::len).max()?;
        Some(at..end + path_in_store(&line[end..]))
    })
}

/// `rest` is what follows a text that is exempt from redaction, such as the store's folder. If it begins with the
/// `/log/NUMBER` of a segment file or with the folder of the control store's tables, returns the length of that part, and
/// otherwise 0. The caller exempts that part too, since a long path with digits would be mistaken for a secret key.
fn path_in_store(rest: &[u8]) -> usize {
    const TABLES: &[u8] = b"/control/db/keyspaces/";
    if rest.starts_with(TABLES) {
        return TABLES.len();
    }

    match rest
        .strip_prefix(b"/log/")
        .and_then(|name| name.split_at_checked(16))
    {
        Some((number, [b'.', ..])) if number.iter().all(u8::is_ascii_hexdigit) => {
            "/log/".len() + number.len()
        }
        _ => 0,
    }
}

/// Appends `piece` to `out` with its secrets redacted. Matches that overlap or touch are replaced by a single
/// `[redacted]`.
fn scrub_piece(piece: &[u8], out: &mut Vec<u8>) {
    let mut hits = Vec::new();
    for at in 0..piece.len() {
        hits.extend(url_password(piece, at));
        hits.extend(bearer(piece, at));
        hits.extend(named_value(piece, at));
    }
    hits.extend(key_runs(piece));
    hits.sort_by_key(|hit| (hit.bytes.start, hit.bytes.end));

    let mut done = 0;
    let mut hits = hits.into_iter().peekable();
    while let Some(mut hit) = hits.next() {
        while let Some(next) = hits.next_if(|next| next.bytes.start <= hit.bytes.end) {
            hit.bytes.end = hit.bytes.end.max(next.bytes.end);
            hit.quote |= next.quote && next.bytes == hit.bytes;
        }

        out.extend_from_slice(&piece[done..hit.bytes.start]);
        let quote: &[u8] = if hit.quote { b"\"" } else { b"" };
        out.extend([quote, MARKER, quote].concat());
        done = hit.bytes.end;
    }
    out.extend_from_slice(&piece[done..]);
}

/// A range of a line that is to be redacted.
struct Hit {
    bytes: Range<usize>,
    /// Whether the marker needs quotes, because it replaces an unquoted JSON value and the line must stay JSON.
    quote: bool,
}

impl Hit {
    fn of(bytes: Range<usize>) -> Option<Self> {
        (!bytes.is_empty()).then_some(Self { bytes, quote: false })
    }
}

fn ends_word(b: u8) -> bool {
    b.is_ascii_whitespace() || matches!(b, b'"' | b'\'' | b'\\' | b'<' | b'>')
}

/// If the `://` of a URL is at `at`, finds the URL's password, which lies between the colon after the user and the last
/// `@`.
fn url_password(line: &[u8], at: usize) -> Option<Hit> {
    let start = at + 3;
    if !line[at..].starts_with(b"://") {
        return None;
    }
    let len = line[start..]
        .iter()
        .position(|b| ends_word(*b))
        .unwrap_or(line.len() - start);
    let address = &line[start..start + len];
    let end = address.iter().rposition(|b| *b == b'@')?;
    let colon = address[..end].iter().position(|b| *b == b':')?;
    Hit::of(start + colon + 1..start + end)
}

/// If the word `Bearer` and a blank are at `at`, finds the token that follows them.
fn bearer(line: &[u8], at: usize) -> Option<Hit> {
    let word = b"bearer";
    if !line.get(at..at + word.len())?.eq_ignore_ascii_case(word) {
        return None;
    }
    let start = skip_blanks(line, at + word.len());
    if start == at + word.len() {
        return None;
    }
    let len = line[start..]
        .iter()
        .position(|b| ends_word(*b))
        .unwrap_or(line.len() - start);
    Hit::of(start..start + len)
}

/// If one of [`NAMES`] is at `at`, followed by `=` or `:`, finds the value after it. The name and the value may be
/// quoted, also with escaped quotes inside a string of a JSON line.
fn named_value(line: &[u8], at: usize) -> Option<Hit> {
    let fits = |name: &&[u8]| {
        line.get(at..at + name.len())
            .is_some_and(|text| text.eq_ignore_ascii_case(name))
    };
    let name = NAMES.iter().copied().filter(fits).max_by_key(|name| name.len())?;

    let (_, after_name) = skip_quote(line, at + name.len());
    let quoted_name = after_name > at + name.len();
    let sign = skip_blanks(line, after_name);
    if !matches!(line.get(sign)?, b'=' | b':') {
        return None;
    }

    let value = skip_blanks(line, sign + 1);
    if let (Some(quote), start) = skip_quote(line, value) {
        let backslashes_before_quote = start - value - 1;
        return Hit::of(start..start + quoted_length(&line[start..], quote, backslashes_before_quote));
    }

    let ends = |b: &u8| ends_word(*b) || matches!(b, b',' | b';' | b'&' | b'}' | b')');
    let end = line[value..]
        .iter()
        .position(ends)
        .map_or(line.len(), |len| value + len);

    // An unescaped double quote after the name marks a JSON key. Its value has no quotes here, so the marker needs its
    // own to keep the line valid JSON.
    Hit::of(value..end).map(|hit| Hit {
        quote: quoted_name && line[at + name.len()] == b'"',
        ..hit
    })
}

/// Returns the length of the quoted value at the start of `rest`. `quote` is the character that opened the value, and
/// `depth` is the number of backslashes before that character. The value ends at the next `quote` that has at most
/// `depth` backslashes before it, or at the end of the line.
fn quoted_length(rest: &[u8], quote: u8, depth: usize) -> usize {
    let mut end = rest.len();
    let mut backslashes = 0;
    for (at, &byte) in rest.iter().enumerate() {
        let closes = byte == quote && backslashes <= depth;
        if closes || byte == b'\n' {
            end = at;
            break;
        }
        backslashes = if byte == b'\\' { backslashes + 1 } else { 0 };
    }

    // The backslashes that escape the closing quote are not part of the value.
    end - backslashes.min(depth)
}

fn skip_blanks(line: &[u8], mut at: usize) -> usize {
    while matches!(line.get(at), Some(b' ' | b'\t')) {
        at += 1;
    }
    at
}

/// Skips an optionally escaped quote at `at`. Returns the quote character, if any, and the position after it.
fn skip_quote(line: &[u8], at: usize) -> (Option<u8>, usize) {
    let backslashes = line[at..].iter().take_while(|b| **b == b'\\').count();
    match line.get(at + backslashes) {
        Some(quote @ (b'"' | b'\'')) => (Some(*quote), at + backslashes + 1),
        _ => (None, at),
    }
}

/// Finds what looks like a key: each long sequence of base64 or hex characters with at least one digit or capital.
/// Those that [`is_harmless`] accepts are exempt.
fn key_runs(line: &[u8]) -> Vec<Hit> {
    let key = |b: &u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'=' | b'-' | b'_');
    let mut hits = Vec::new();
    let mut at = 0;
    for run in line.split(|b| !key(b)) {
        let is_key =
            run.len() >= RUN_BYTES_MIN && run.iter().any(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
        if is_key && !is_harmless(run, &line[at + run.len()..]) {
            // Characters that directly follow an unescaped `":` are a JSON number. Their replacement needs quotes to
            // keep the line valid JSON.
            let is_value = line[..at].ends_with(b"\":") && !line[..at].ends_with(b"\\\":");
            hits.extend(Hit::of(at..at + run.len()).map(|hit| Hit {
                quote: is_value,
                ..hit
            }));
        }
        at += run.len() + 1;
    }
    hits
}

/// Whether `run`, a sequence of base64 characters that looks like a secret key, is really a setting's name, a setting
/// with its value, or a `name=value` field of the text log format. `after` is the text that follows it.
fn is_harmless(run: &[u8], after: &[u8]) -> bool {
    let Some((name, value)) = split_at_equals(run) else {
        return is_setting(run);
    };

    let is_field = !name.is_empty() && name.iter().all(|b| b.is_ascii_lowercase() || *b == b'_');
    if is_field {
        value.len() < RUN_BYTES_MIN || is_setting(value) || is_public_assignment(value, after)
    } else {
        is_public_assignment(run, after)
    }
}

/// Whether `run` is `SETTING=value` with a value that is too short for a key. If the setting is a secret, only the
/// scheme of a URL is allowed.
fn is_public_assignment(run: &[u8], after: &[u8]) -> bool {
    let Some((name, value)) = split_at_equals(run) else {
        return false;
    };

    let is_scheme = after.starts_with(b"://");
    value.len() < RUN_BYTES_MIN && (is_public_setting(name) || (is_scheme && is_setting(name)))
}

fn split_at_equals(run: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = run.iter().position(|b| *b == b'=')?;
    Some((&run[..at], &run[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn scrubbed(line: &str) -> String {
        String::from_utf8(scrub(line.as_bytes(), &[])).expect("text stays text")
    }

    #[test]
    fn a_file_of_the_store_keeps_its_name() {
        for file in ["log/00000000000000a1.seg", "control/db/keyspaces/1/tables/4711"] {
            let line = format!("file=/srv/store/{file}").into_bytes();
            assert_eq!(scrub(&line, &["/srv/store".into()]), line);
            assert_ne!(scrub(&line, &[]), line);
        }
    }

    #[test]
    fn planted_secrets_become_the_marker() {
        for (line, want) in [
            (
                "postgres://weald:hunter2@db/weald",
                "postgres://weald:[redacted]@db/weald",
            ),
            (
                "postgres://weald:p@ss/w@db/weald",
                "postgres://weald:[redacted]@db/weald",
            ),
            (
                "Authorization: Bearer abc",
                "Authorization: [redacted] [redacted]",
            ),
            ("got bearer  abc, said no", "got bearer  [redacted] said no"),
            ("password=hunter2 rest", "password=[redacted] rest"),
            (
                "Secret_Key : \"two words\" rest",
                "Secret_Key : \"[redacted]\" rest",
            ),
            (
                "api_key='x', cookie: y; z",
                "api_key='[redacted]', cookie: [redacted]; z",
            ),
            ("DROVER_TRUESEAL_KEYPAIR_HEX=ab12", "[redacted]"),
            ("WEALD_RELAY_SMTP_URL=hunter", "[redacted]"),
            ("error=WEALD_RELAY_OPERATOR_TOKEN=on", "[redacted]"),
            ("DROVER_FEDERATION=0123456789abcdef0123", "[redacted]"),
            ("DROVER_NOT_A_SETTING=hunter", "[redacted]"),
            (
                "WEALD_RELAY_DATABASE_URL=scylla://u:pw@db",
                "WEALD_RELAY_DATABASE_URL=scylla://u:[redacted]@db",
            ),
            ("push_handle=ab12", "push_handle=[redacted]"),
            (r#"{"token":"a","n":1}"#, r#"{"token":"[redacted]","n":1}"#),
            (r#"{"session":5,"n":1}"#, r#"{"session":"[redacted]","n":1}"#),
            (
                r#"{"most":12345678901234567890,"n":1}"#,
                r#"{"most":"[redacted]","n":1}"#,
            ),
            (
                r#"{"message":"token=\"a b\" rest"}"#,
                r#"{"message":"token=\"[redacted]\" rest"}"#,
            ),
            (r#"{"token":"a\"b","n":1}"#, r#"{"token":"[redacted]","n":1}"#),
            ("token=\"unclosed", "token=\"[redacted]"),
            ("key 0123456789abcdef0123 end", "key [redacted] end"),
            ("key=AAAAAAAAAAAAAAAAAAAA=", "[redacted]"),
            ("x token=ABCDEFGHIJKLMNOPQRSTUVWXYZ y", "x [redacted] y"),
            ("ключ0123456789abcdef0123ключ", "ключ[redacted]ключ"),
            ("password=пароль конец", "password=[redacted] конец"),
        ] {
            assert_eq!(scrubbed(line), want, "{line}");
        }
    }

    #[test]
    fn ordinary_text_survives() {
        for line in [
            "a short id ab12cd and an ordinary sentence",
            "group 0123456789ab was downgraded",
            "averyveryverylongwordwithoutanything",
            r#"{"timestamp":"2026-01-02T03:04:05.678901Z","level":"INFO","fields":{"message":"wealdrelay listening"},"target":"drover::boot"}"#,
            "the token was refused",
            "WEALD_RELAY_TRUSTED_PROXY_HOPS is 0",
            "max_connections=1000",
            "To turn it on, set DROVER_FEDERATION=on, or enabled = true under [federation]",
            "set WEALD_RELAY_DATABASE_URL=scylla://HOST/KEYSPACE",
            "error=WEALD_RELAY_MAX_CONCURRENT_CALLS must be stated with WEALD_RELAY_CALLS=on: say how many",
            "error=WEALD_RELAY_TLS=acme",
            "sessions: 5, handles: 3",
            "https://relay.example/path",
        ] {
            assert_eq!(scrubbed(line), line);
        }
    }

    #[test]
    fn a_safe_text_stays_where_it_stands_alone() {
        let path = "file:///tmp/weald-relay-0123456789/blobs".to_owned();
        let safe = [path.clone(), "mls".to_owned()];
        let json = format!(r#"{{"storage":"{path}","min_enc":"mls","other":"0123456789abcdef0123"}}"#);
        let kept = String::from_utf8(scrub(json.as_bytes(), &safe)).unwrap();
        assert_eq!(kept, json.replace("0123456789abcdef0123", "[redacted]"));
        let text = format!("storage={path} min_enc=mls\n");
        assert_eq!(scrub(text.as_bytes(), &safe), text.as_bytes());
        let within = b"0123456789mls0123456789abcdef";
        assert_eq!(
            scrub(within, &safe),
            MARKER,
            "part of a longer run is no safe text"
        );
    }

    #[test]
    fn a_line_that_is_not_text_is_still_written() {
        assert_eq!(
            scrub(b"\xff\xfe token=abc \xff", &[]),
            b"\xff\xfe token=[redacted] \xff"
        );
    }

    proptest! {
        #[test]
        fn scrubbing_is_idempotent(line in r#"([a-zA-Z0-9 =:;,@/\\"'{}&éж]|://|token|Bearer |password|handle|[A-Z0-9]{20}){0,30}"#) {
            let once = scrubbed(&line);
            prop_assert_eq!(&scrubbed(&once), &once);
        }

        #[test]
        fn a_planted_key_never_survives(before in "[a-zé \"=]{0,10}", key in "[A-Z][A-Za-z0-9+/=_-]{19,40}", after in "[ \"é]") {
            let line = format!("{before}{key}{after}");
            let out = scrubbed(&line);
            prop_assert!(!out.contains(&key));
        }
    }
}
