//! How settings are declared. The environment, relay.toml, `--check-config` and docs/reference/configuration.md all follow from
//! the declarations. A feature has one file like this in [`sections`], and one line in [`SECTIONS`]:
//!
//! ```text
//! use crate::config::table::*;
//!
//! pub(crate) const SECTION: Section = Section {
//!     switch: Some(Key::Mail),
//!     ..Section::new("Mail", "mail", KEYS)
//! };
//!
//! settings! {
//!     Mail "DROVER_MAIL": Kind::Flag, Some("off"), Plain, "Serves mail.";
//!     MailTtl "DROVER_MAIL_TTL" | "MAILD_TTL": Kind::Duration, Some("72h"), Plain, "How long mail is kept.";
//! }
//! ```
//!
//! In relay.toml these are `enabled` and `ttl` under `[mail]`. The program asks `config.duration(Key::MailTtl)`.

pub(crate) use super::kind::{Kind, Off, U64};
pub(crate) use super::{Config, ConfigError};

use super::sections;

/// Every section, in the order it is printed.
#[rustfmt::skip]
pub(super) const SECTIONS: &[Section] = &[
    sections::relay::SECTION,
    sections::database::SECTION,
    sections::node::SECTION,
    sections::connections::SECTION,
    sections::tls::SECTION,
    sections::quic::SECTION,
    sections::trueseal::SECTION,
    sections::federation::SECTION,
    sections::skald::SECTION,
];

/// The settings of one feature.
pub(crate) struct Section {
    /// The section's heading in docs/reference/configuration.md.
    pub(crate) title: &'static str,
    /// The Markdown text that introduces the section in docs/reference/configuration.md.
    #[cfg_attr(not(test), expect(dead_code))]
    pub(crate) intro: &'static str,
    /// The name of the section's table in relay.toml. Several sections may share `relay`.
    pub(crate) table: &'static str,
    /// The section's settings, in the order in which they are printed.
    pub(crate) keys: &'static [Key],
    /// The setting that turns the feature on, or `None` if the feature is always on. While the feature is off, the
    /// aliases of its settings are not read.
    pub(crate) switch: Option<Key>,
    /// Whether the presence of the section's table in relay.toml turns the feature on. An explicit value of the on/off
    /// setting `switch`, in the file or in the environment, takes precedence.
    pub(crate) on_with_table: bool,
    /// If the operator configures this setting, under its full name or an alias, that turns the feature on. An explicit
    /// value of the on/off setting `switch` takes precedence.
    pub(crate) implied_by: Option<Key>,
    /// The prefix of the variables of the protocol's original server, such as `TRUESEAL_RELAY_`. While this section's
    /// feature is on, a variable with this prefix is refused unless it is an alias of one of the section's settings.
    pub(crate) alias_prefix: Option<&'static str>,
    /// Settings that can be given only in the environment. In relay.toml they are ignored, with a warning.
    pub(crate) not_in_file: &'static [Key],
    /// The settings that `[TABLE.profile.NAME]` may override: see [`Config::profiles`].
    pub(crate) profile_keys: &'static [Key],
    /// Rules that span several settings. Runs whether the feature is on or off.
    pub(crate) check: fn(&Config) -> Result<(), ConfigError>,
    /// Checks that read files. Runs only while the feature is on.
    pub(crate) check_files: fn(&Config) -> Result<(), ConfigError>,
}

impl Section {
    /// A section that is always on and has no rules.
    pub(crate) const fn new(title: &'static str, table: &'static str, keys: &'static [Key]) -> Self {
        Self {
            title,
            intro: "",
            table,
            keys,
            switch: None,
            on_with_table: false,
            implied_by: None,
            alias_prefix: None,
            not_in_file: &[],
            profile_keys: &[],
            check: |_| Ok(()),
            check_files: |_| Ok(()),
        }
    }

    /// The short name of `key` within this section's table in relay.toml. It is the full name in lower case, without
    /// the prefix and the table's name, or `enabled` if nothing is left. For example, `DROVER_SKALD_LISTEN` becomes
    /// `listen`.
    pub(crate) fn short(&self, key: Key) -> String {
        self.shorten(key.name)
    }

    /// As [`Section::short`], for any of a setting's [`Key::own_names`].
    pub(super) fn shorten(&self, name: &str) -> String {
        let bare = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
        let bare = bare.unwrap_or(name).to_ascii_lowercase();
        match bare.strip_prefix(self.table) {
            Some("") => "enabled".to_owned(),
            Some(rest) if rest.starts_with('_') => rest[1..].to_owned(),
            _ => bare,
        }
    }
}

/// Every setting.
pub(super) fn keys() -> impl Iterator<Item = Key> {
    SECTIONS.iter().flat_map(|section| section.keys).copied()
}

/// How `--check-config` prints a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shown {
    /// Printed as it is.
    Plain,
    /// A secret: `[set]` or `unset`.
    Set,
    /// A secret, which is printed as `[set, not printed]` or `unset`.
    SetNotPrinted,
}

/// One setting.
#[derive(Debug)]
pub(crate) struct Row {
    /// The setting's full name, as in the environment.
    pub(crate) name: &'static str,
    /// Further names of the setting: those that a protocol's original server uses, and those of earlier Drover
    /// releases. They are read from the environment while the section's feature is on.
    pub(crate) aliases: &'static [&'static str],
    /// The type of the setting's value.
    pub(crate) kind: Kind,
    /// The default value, or `None` if the setting is unset by default.
    pub(crate) default: Option<&'static str>,
    /// Whether the setting's value may be printed.
    pub(crate) shown: Shown,
    /// The setting's description in docs/reference/configuration.md.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "docs/reference/configuration.md is checked by a test")
    )]
    pub(crate) doc: &'static str,
}

/// Identifies a setting. `settings!` defines one constant per row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key(pub(crate) &'static Row);

impl Key {
    /// The full name of the setting.
    pub(crate) fn name(self) -> &'static str {
        self.0.name
    }

    /// Whether the setting is a host with a port, such as an address to listen on.
    pub(crate) fn is_address(self) -> bool {
        matches!(self.kind, Kind::HostPort | Kind::BindAll)
    }

    /// The bytes in one unit of a size setting, or `None` for any other setting. A word in the setting's name gives the unit.
    pub(super) fn unit_bytes(self) -> Option<u64> {
        if !matches!(self.kind, Kind::Number { .. }) {
            return None;
        }

        let unit = |word| match word {
            "BYTES" | "BPS" | "BUFFER" | "MTU" | "BELOW" => Some(1),
            "WINDOW" if self.0.name.starts_with("DROVER_QUIC_") => Some(1),
            "MB" => Some(1_000_000),
            "MIB" => Some(1 << 20),
            "GB" => Some(GIGABYTE),
            _ => None,
        };
        self.0.name.split('_').find_map(unit)
    }

    /// The setting's full name, followed by its aliases that begin with `WEALD_RELAY_` or `DROVER_`. Unlike the other
    /// aliases, these names also work in relay.toml.
    pub(super) fn own_names(self) -> impl Iterator<Item = &'static str> {
        let is_ours = |name: &&str| PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        [self.0.name]
            .into_iter()
            .chain(self.0.aliases.iter().copied().filter(is_ours))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl std::ops::Deref for Key {
    type Target = Row;

    fn deref(&self) -> &Row {
        self.0
    }
}

/// The prefixes of Drover's own environment variables. A variable that has one of them but is not a setting is refused.
pub(crate) const PREFIXES: [&str; 2] = ["WEALD_RELAY_", "DROVER_"];

/// A variable that has our prefix but is not a setting. It is read only from the environment.
pub(crate) const IMAGE_DIGEST: &str = "WEALD_RELAY_IMAGE_DIGEST";

pub(crate) const GIGABYTE: u64 = 1_000_000_000;

pub(crate) const AT_LEAST_1: Kind = Kind::Number {
    min: 1,
    max: U64,
    off: Off::Never,
};
pub(crate) const FROM_0: Kind = Kind::Number {
    min: 0,
    max: U64,
    off: Off::Never,
};
pub(crate) const CEILING: Kind = Kind::Number {
    min: 1,
    max: U64,
    off: Off::Unlimited,
};

/// Defines a `Key` constant for each row, and `KEYS`, the list of them.
macro_rules! settings {
    ($($key:ident $name:literal $(| $alias:literal)* : $kind:expr, $default:expr, $shown:ident, $doc:literal;)*) => {
        #[expect(non_upper_case_globals)] // They read as the variants of an enum.
        impl Key {
            $(pub(crate) const $key: Key = Key(&Row {
                name: $name, aliases: &[$($alias),*], kind: $kind, default: $default, shown: Shown::$shown, doc: $doc,
            });)*
        }

        const KEYS: &[Key] = &[$(Key::$key),*];
    };
}
pub(crate) use settings;

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn every_spelling_is_unique() {
        let mut names = HashSet::new();
        for section in SECTIONS {
            for &key in section.keys {
                let short = format!("{}.{}", section.table, section.short(key));
                assert!(
                    names.insert(key.name.to_owned()) && names.insert(short),
                    "{}",
                    key.name
                );
                assert!(PREFIXES.iter().any(|p| key.name.starts_with(p)), "{}", key.name);
            }
        }
    }

    #[test]
    fn the_39_deployed_names_come_first() {
        assert_eq!(keys().position(|key| key == Key::TrustedProxyHops), Some(38));
    }
}
