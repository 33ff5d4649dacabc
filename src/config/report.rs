//! What `--check-config` prints (docs/reference/configuration.md): one line per setting with its value and where it came from.
//! A secret shows only whether it is set. For a feature that is off, only its on/off setting and the settings that the
//! operator has configured are listed.

use super::kind::Value;
use super::table::{Key, SECTIONS, Section, Shown};
use super::{Config, Source};
use std::fmt::Write as _;

/// The text that `--check-config` prints: one line for each setting, with its value and its source.
pub(crate) fn report(config: &Config) -> String {
    let mut out = String::new();
    let listed = |section: &'static Section| {
        // A feature that is off lists only its on/off setting and the settings that the operator has configured.
        section.keys.iter().copied().filter(move |key| {
            config.serves(section) || section.switch == Some(*key) || config.is_stated(*key)
        })
    };
    let width = SECTIONS
        .iter()
        .flat_map(listed)
        .map(|key| key.name.len())
        .max()
        .unwrap_or_default();

    let mut line = |name: &str, config: &Config, key| {
        let source = match config.source(key) {
            Source::Environment => "environment",
            Source::File => "relay.toml",
            Source::SecretFile => "file",
            Source::Default => "default",
        };
        let _ = writeln!(out, "{name:<width$} {:<34} {source}", shown(config, key));
    };

    for section in SECTIONS {
        for key in listed(section) {
            // An alias with one of Drover's own prefixes gets a line too. The aliases of other servers do not.
            for name in key.own_names() {
                line(name, config, key);
            }
        }
        for (name, profile) in config.profiles(section.table) {
            for &key in section.profile_keys {
                let full_name = format!("{}.profile.{name}.{}", section.table, section.short(key));
                line(&full_name, &profile, key);
            }
        }
    }
    out
}

/// Renders a setting's value for its line in `--check-config`, with secrets hidden and control characters replaced.
fn shown(config: &Config, key: Key) -> String {
    // The settings with a special wording, a derived value or a partly hidden URL come before the general case.
    match key.name.trim_start_matches("WEALD_RELAY_") {
        // Redis is never contacted. The setting only declares that several processes share the store.
        "REDIS_URL" if !config.is_set(key) => "unset, single-process mode".to_owned(),
        "DATABASE_URL" if !config.is_set(key) => "unset, embedded in the data folder".to_owned(),
        "SMTP_URL" if config.is_set(key) => "[set, and unused: this relay sends no mail]".to_owned(),
        "MAX_CONCURRENT_CALLS" if !config.on(Key::Calls) => "unset, calls off".to_owned(),
        "PUSH_URL" | "PUSH_REGISTER_URL" if !config.on(Key::Push) => "unset, push off".to_owned(),
        "PUSH_URL" => without_secrets(config.text(key).unwrap_or("unset")),
        "PUSH_REGISTER_URL" => without_secrets(config.push_register_url().as_deref().unwrap_or("unset")),
        // This setting is declared as a secret, so the general case would hide even the harmless `process`.
        "LIVE_FANOUT"
            if config
                .text(key)
                .is_some_and(|text| text.eq_ignore_ascii_case("process")) =>
        {
            "process".to_owned()
        }
        "STORAGE_URL" => plain(&config.storage().to_string()),
        "DROVER_SHARDS" => config.shards().to_string(),
        _ => match (config.value(key), key.shown) {
            (Value::Unset, _) => "unset".to_owned(),
            // These two kinds of secret differ only in their wording.
            (_, Shown::Set) => "[set]".to_owned(),
            (_, Shown::SetNotPrinted) => "[set, not printed]".to_owned(),
            (Value::Text(text) | Value::Duration(_, text), Shown::Plain) => plain(text),
            (Value::Word(word), Shown::Plain) => (*word).to_owned(),
            (Value::Number(number), Shown::Plain) => number.to_string(),
            (Value::Bytes(bytes), Shown::Plain) => format!("{bytes} B"),
            (Value::Unlimited, Shown::Plain) => "unlimited".to_owned(),
            (Value::HostPort(address), Shown::Plain) => plain(&address.to_string()),
            (Value::Storage(storage), Shown::Plain) => plain(&storage.to_string()),
            (Value::Database(_) | Value::Key(_), Shown::Plain) => "[set, not printed]".to_owned(),
        },
    }
}

/// A URL without its query and credentials.
fn without_secrets(url: &str) -> String {
    let (url, query) = url
        .split_once('?')
        .map_or((url, ""), |(url, _)| (url, "?[not printed]"));
    let authority = url.split('/').nth(2).unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    plain(&url.replacen(authority, host, 1)) + query
}

/// Replaces control characters with `?`, so that free text stays on one line.
fn plain(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .collect()
}
