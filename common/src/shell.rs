//! Quoting for the commands that the program prints, which an operator may paste into a shell.

use std::fmt::Display;

/// Returns `word` in a form that a POSIX shell reads as one word with the same text. A word that needs no quotes gets none.
///
/// Every name and path in a printed command has to pass through this function, since a tenant's name may hold any
/// character that a shell acts on.
pub fn quoted(word: impl Display) -> String {
    let word = word.to_string();
    let is_plain = |c: char| c.is_alphanumeric() || "-_.,/:=+@%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word;
    }

    // Nothing can be escaped within single quotes, so a quote is written between two quoted parts.
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_shell_reads_each_word_back_unchanged() {
        let characters = (1..=127).map(char::from).chain(['é', '\u{a0}', '…']);
        let mut words = Vec::from_iter(characters.flat_map(|c| [format!("{c}"), format!("a{c}b{c}")]));
        words.extend(["", "Acme; echo Ltd", "$(echo a)", "$HOME", "~/a", "{a,b}"].map(String::from));

        let arguments = Vec::from_iter(words.iter().map(quoted)).join(" ");
        let line = format!(r"printf '%s\0' {arguments}");
        let done = Command::new("sh").args(["-c", &line]).output().expect("a shell");
        let printed = String::from_utf8(done.stdout).expect("UTF-8");
        assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words);
    }

    #[test]
    fn an_ordinary_name_or_path_gets_no_quotes() {
        for word in [
            "acme.example",
            "/var/lib/drover-snapshots/a_1",
            "s3://bucket/prefix",
        ] {
            assert_eq!(quoted(word), word);
        }
    }
}
