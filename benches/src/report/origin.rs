//! What a reader needs to repeat a measurement: its command, the files that it read, and its conditions.

use super::document::Document;
use crate::base::columns;
use crate::base::options::Options;
use crate::base::options::network::inherited_quic_settings;
use drover_common::shell::quoted;

/// Options whose values are secret, and so are left out of reports.
const SECRET_OPTIONS: [&str; 2] = ["--invite", "--code"];

/// This process's command as a shell takes it, with the `DROVER_QUIC_*` variables of its environment.
pub(super) fn command() -> String {
    let variables = inherited_quic_settings().map(|(name, value)| format!("{name}={}", quoted(&value)));
    Vec::from_iter(variables.chain([without_secrets(std::env::args())])).join(" ")
}

/// A title and a text with the hash of each file that the measurement read.
pub(super) fn inputs(args: &Options) -> impl Iterator<Item = (String, String)> {
    args.inputs().into_iter().filter_map(|path| {
        let hash = columns::sha256_of(path)?;
        Some((format!("Input {}", path.display()), format!("SHA-256 {hash}")))
    })
}

/// The report's conditions, for a reader. Each variant of a sweep has a QUIC profile with dozens of settings, so only the first
/// profile is whole, and the others say how they differ from it.
pub(super) fn shown_conditions(document: &Document) -> Vec<(&str, String)> {
    let mut first_profile: Option<Vec<&str>> = None;
    let mut shown = Vec::new();
    for (title, text) in &document.conditions {
        let mut text_shown = text.clone();
        if title.starts_with("QUIC profile") {
            if let Some(first) = &first_profile {
                // Each relay listens on a port of its own, which is no difference between variants.
                let is_changed = |setting: &&str| !first.contains(setting) && !setting.starts_with("listen ");
                let changed = Vec::from_iter(text.split(", ").filter(is_changed));
                let but = if changed.is_empty() { "" } else { ", but " };
                text_shown = format!("as the first{but}{}", changed.join(", "));
            } else {
                first_profile = Some(text.split(", ").collect());
            }
        }
        shown.push((title.as_str(), text_shown));
    }
    shown
}

/// Joins the words of a command line, without its secrets.
fn without_secrets(words: impl Iterator<Item = String>) -> String {
    let mut shown = Vec::new();
    // A secret option without `=` makes every word up to the next option secret.
    let mut is_secret = false;
    for word in words {
        if word.starts_with("--") {
            is_secret = false;
        }

        match word.split_once('=') {
            _ if is_secret => shown.push("…".to_owned()),
            Some((option, _)) if SECRET_OPTIONS.contains(&option) => shown.push(format!("{option}=…")),
            _ => {
                is_secret = SECRET_OPTIONS.contains(&&*word);
                shown.push(quoted(&word));
            }
        }
    }
    shown.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_quic_profile_names_only_its_differences() {
        let mut document = crate::report::tests::document();
        let profiles = [("a", "bbr"), ("b", "cubic"), ("c", "bbr")];
        document.conditions = profiles
            .map(|(name, it)| {
                (
                    format!("QUIC profile {name}"),
                    format!("congestion {it}, listen {name}"),
                )
            })
            .into();
        assert_eq!(
            Vec::from_iter(shown_conditions(&document).into_iter().map(|(_, text)| text)),
            [
                "congestion bbr, listen a",
                "as the first, but congestion cubic",
                "as the first"
            ]
        );
    }

    #[test]
    fn a_shell_reads_the_same_words_back() {
        let words = ["--traffic", "Bob's clip.csv", "", "a=1,b=$HOME*", "plain=1,2"];
        let line = format!(
            "printf '%s|' {}",
            without_secrets(words.map(str::to_owned).into_iter())
        );
        let done = std::process::Command::new("sh")
            .args(["-c", &line])
            .output()
            .expect("a shell");
        assert_eq!(String::from_utf8_lossy(&done.stdout), words.join("|") + "|");
    }

    #[test]
    fn invites_and_codes_stay_here() {
        let words = "drover bench media --url ws://h --invite https://h/join/00 --code=AB-CD --calls 3";
        let shown = without_secrets(words.split(' ').map(str::to_owned));
        assert_eq!(
            shown,
            "drover bench media --url ws://h --invite … --code=… --calls 3"
        );
        let words = ["--invite", "link", "code", "--spawn"].map(str::to_owned);
        assert_eq!(without_secrets(words.into_iter()), "--invite … … --spawn");
    }
}
