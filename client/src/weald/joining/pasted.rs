//! Parses invite links and codes that were pasted from a chat, a mail or a log, which may have wrapped, quoted or
//! rewritten them.
//!
//! ```
//! use drover_client::joining::pasted;
//!
//! assert_eq!(pasted::code("“28t5–cy4t–qkff”.").as_deref(), Some("28T5-CY4T-QKFF"));
//! assert!(pasted::link("<relay.example/join/00112233445566778899aabbccddeeff?utm_source=mail>").is_some());
//! ```

use super::InviteLink;
use drover_wire::id::Token;
use drover_wire::weald::invite::canonical_code;

/// Removes a terminal's escape sequences.
fn without_colours(text: &str) -> String {
    let mut pieces = text.split("\x1b[");
    let first = pieces.next();
    let rest = pieces.filter_map(|piece| {
        // A sequence ends with its first letter.
        let (_parameters, after) = piece.split_once(|c: char| c.is_ascii_alphabetic())?;
        Some(after)
    });
    first.into_iter().chain(rest).collect()
}

/// Undoes line wrapping, and removes blanks, invisible characters and surrounding punctuation.
fn strip_formatting(text: &str) -> String {
    let is_invisible = |c: &char| {
        c.is_whitespace()
            || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
    };

    // An email may end a wrapped line with `=` (quoted-printable encoding), and begin a quoted line with `>`.
    let text = without_colours(text)
        .trim()
        .replace("=\r\n", "")
        .replace("=\n", "");
    let text: String = text
        .lines()
        .flat_map(|line| line.trim_start_matches(['>', ' ']).chars())
        .filter(|c| !is_invisible(c))
        .collect();

    text.trim_matches(|c: char| "<>()[]{}\"'`*.,;:!?".contains(c) || !(c.is_ascii() || c.is_alphanumeric()))
        .to_owned()
}

/// Extracts the original link from the redirect URL with which a mail filter has replaced it. The original is in a
/// query parameter, or between `/__` and `__;`.
fn redirected(text: &str) -> Option<String> {
    if let Some((_, inner)) = text.split_once("/__") {
        let (link, _) = inner.split_once("__;")?;
        return Some(link.to_owned());
    }

    let parameter = text
        .split(['?', '&'])
        .find(|parameter| parameter.to_ascii_lowercase().contains("%2fjoin%2f"))?;
    let (_name, value) = parameter.split_once('=')?;
    let link = percent_encoding::percent_decode_str(value);
    Some(link.decode_utf8_lossy().into_owned())
}

/// Parses a link, with or without its scheme, or a bare token.
pub fn link(text: &str) -> Option<InviteLink> {
    let text = strip_formatting(text).replace("%20", "");
    let text = redirected(&text).unwrap_or(text);
    // The label "invite link", which a relay prints before the link, may have been pasted too. Its space has been
    // removed above.
    let text = text.rsplit("invitelink").next()?;
    // Take the link out of Markdown's `[label](link)` and Slack's `<link|label>`.
    let text = text.rsplit("](").next()?.split('|').next()?;

    let (text, fragment) = text.split_once('#').unwrap_or((text, ""));
    let text = text.split('?').next()?.trim_end_matches('/');
    let (before, token) = text
        .rsplit_once("/join/")
        .or(text.rsplit_once("/JOIN/"))
        .unwrap_or(("", text));

    // The scheme may be followed by one slash or by several.
    let host = match before.split_once(":/") {
        Some((scheme, host)) if ["https", "http", "weald"].contains(&&*scheme.to_ascii_lowercase()) => {
            host.trim_start_matches('/')
        }
        Some(_) => return None,
        None => before,
    };

    // `from_str_radix` would accept a leading plus sign.
    if token.len() != 2 * Token::LEN || token.starts_with('+') {
        return None;
    }
    let token = u128::from_str_radix(token, 16).ok()?;

    let present = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    Some(InviteLink {
        host: present(host),
        token: Token(token.to_be_bytes()),
        fragment: present(fragment),
    })
}

/// Normalizes a pasted invite code to the form `XXXX-XXXX-XXXX`. Returns `None` if the text cannot be a code. Such a
/// text should not be sent, because the relay would count it as a wrong guess.
pub fn code(text: &str) -> Option<String> {
    // U+FFFD, the replacement character, counts as a dash, because a Windows-1252 dash becomes one when it is decoded
    // as UTF-8.
    let is_dash = |c| {
        matches!(
            c,
            '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe63}' | '\u{ff0d}' | '\u{fffd}'
        )
    };

    let text = strip_formatting(text);
    let without_label = text.rsplit("invitecode").next()?;
    let symbols = canonical_code(&without_label.replace(is_dash, ""))?;

    let groups: Vec<_> = symbols.chunks(4).map(String::from_utf8_lossy).collect();
    Some(groups.join("-"))
}

/// Every link that is followed by a code in a relay's output. The output may be in UTF-8, in UTF-16, or have parts in
/// each. If it yields no invite as it stands, it may have its newest line first, so it is read from the bottom up.
pub fn in_log(bytes: &[u8]) -> Vec<(InviteLink, String)> {
    // A container runtime's JSON log escapes the line ends.
    let text = drover_wire::text_file::decode(bytes)
        .replace('\0', "")
        .replace("\\r", "")
        .replace("\\n", "\n");
    let text = without_colours(&text.replace("\\u001b", "\x1b"));

    let invites = in_order(&text);
    if !invites.is_empty() {
        return invites;
    }

    let reversed_lines: Vec<_> = text.lines().rev().collect();
    in_order(&reversed_lines.join("\n"))
}

/// Pairs each invite code in `text` with the link before it.
fn in_order(text: &str) -> Vec<(InviteLink, String)> {
    let mut invites = Vec::new();
    let mut last_link = None;

    // The labels "invite link", "invite code" and "genesis key" all begin with one of these letters.
    for (at, _) in text.match_indices(['i', 'g']) {
        if let Some(rest) = after_label(&text[at..], "invitelink") {
            last_link = wrapped(rest, link);
        } else if let Some(rest) = after_label(&text[at..], "invitecode") {
            invites.extend(last_link.take().zip(wrapped(rest, code)));
        } else if after_label(&text[at..], "genesiskey").is_some() {
            // "genesis key" is the last line that a relay prints for an invite, so a code after it cannot belong to the
            // link before it.
            last_link = None;
        }
    }
    invites
}

/// If `text` starts with `label`, returns the rest. Whitespace and a mail's `>` and `=` marks are skipped between the
/// label's letters, because line wrapping may have split it.
fn after_label<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    label.chars().try_fold(text, |rest, letter| {
        rest.trim_start_matches(|c: char| c.is_whitespace() || matches!(c, '>' | '='))
            .strip_prefix(letter)
    })
}

/// Parses the value at the start of `text`, which may be wrapped over several lines. Tries ever longer prefixes, each
/// ending at a line break, a quote or a space, and returns the first that `parse` accepts.
fn wrapped<T>(text: &str, parse: fn(&str) -> Option<T>) -> Option<T> {
    let text = text.trim_start();
    let ends = text
        .match_indices(['\n', '"', ' '])
        .map(|(at, _)| at)
        .chain([text.len()]);
    ends.take(24).find_map(|end| parse(&text[..end]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: &str = "https://relay.example/join/0f112233445566778899aabbccddeeff";
    const CODE: &str = "28T5-CY4T-QKFF";

    #[test]
    fn a_link_is_found_behind_a_mail_filter_or_its_label() {
        let encoded = LINK.replace(':', "%3A").replace('/', "%2F");
        for form in [
            format!("https://filter.example/?url={encoded}&data=05%7C02"),
            format!("https://filter.example/v3/__{LINK}__;!!Ab-c$"),
            format!("weald:   invite link  {LINK}%20"),
        ] {
            assert_eq!(link(&form), link(LINK), "{form}");
        }
        assert_eq!(
            code(&format!("weald:   invite code  {CODE}")).as_deref(),
            Some(CODE)
        );
    }

    #[test]
    fn a_log_may_be_reversed_or_change_its_encoding() {
        let banner = |link: &str, code| {
            format!("weald: invite link {link}\nweald: invite code {code}\nweald: genesis key 00\n")
        };
        let log = banner(&LINK.replace("0f", "ab"), "AAAA-BBBB-CCCC") + &banner(LINK, CODE);
        let invites = in_log(log.as_bytes());
        assert_eq!(invites.len(), 2);
        assert_eq!(
            in_log(Vec::from_iter(log.lines().rev()).join("\n").as_bytes()),
            invites
        );
        let appended = b"{}\n"
            .iter()
            .copied()
            .chain(log.encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(in_log(&Vec::from_iter(appended)), invites);
    }

    #[test]
    fn decoration_and_line_breaks_change_nothing() {
        let plain = link(LINK).expect("a link");
        for form in [
            "<@>",
            "@.",
            "“@”,",
            " `@`\r\n",
            "(@)",
            "「@」",
            "\u{2068}@\u{2069}",
            "\x1b[1;31m\x1b[K@\x1b[0m",
            "\u{feff}@\u{200b}",
        ] {
            assert_eq!(link(&form.replace('@', LINK)).as_ref(), Some(&plain), "{form}");
            assert_eq!(code(&form.replace('@', CODE)).as_deref(), Some(CODE), "{form}");
        }
        for (from, to) in [
            ("ff", "ff/?utm_source=x#"),
            ("https://", ""),
            ("http", "Http"),
            ("55", "5\r\n> 5"),
            ("55", "5=\n5"),
        ] {
            assert_eq!(link(&LINK.replace(from, to)).as_ref(), Some(&plain), "{to}");
        }
        let secret = link(&format!("<{LINK}?a=b#Se-cret_>.")).and_then(|link| link.fragment);
        assert_eq!(secret.as_deref(), Some("Se-cret_"));
        for dash in ["–", "‑", "—", "\u{a0}", "", "-\n"] {
            assert_eq!(code(&CODE.replace('-', dash)).as_deref(), Some(CODE));
        }
        assert!(code(&CODE[1..]).is_none() && link(&format!("{LINK}0")).is_none());
    }

    #[test]
    fn invites_are_found_in_logs() {
        let log = format!(
            "weald: invite link  {LINK}\nweald: invite link  {LINK}\nweald: invite code  {CODE}\nweald: more\n"
        );
        let utf16 = |unit: fn(u16) -> [u8; 2]| {
            format!("\u{feff}{log}")
                .encode_utf16()
                .flat_map(unit)
                .collect::<Vec<_>>()
        };
        let folded = (10..80).map(|width| {
            log.as_bytes()
                .chunks(width)
                .collect::<Vec<_>>()
                .join(&b"\r\n> "[..])
        });
        for bytes in folded.chain([
            log.replace('\n', " ").into_bytes(),
            log.replace("invite", "\x1b[31minvite\x1b[m").into_bytes(),
            log.bytes()
                .map(|byte| if byte == b'-' { 0x96 } else { byte })
                .collect(),
            log.replace("55", "5\r\n5").into_bytes(),
            format!("{log:?}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ]) {
            assert_eq!(in_log(&bytes), [(link(LINK).expect("a link"), CODE.to_owned())]);
        }
    }
}
