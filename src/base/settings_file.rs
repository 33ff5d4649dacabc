//! Tells the operator which settings file is in use, or why there is none. `relay.toml` is optional, so a relay that
//! misses it serves its defaults.

use crate::base::logging::Safe;
use crate::config::Config;
use std::path::Path;

/// Names that people give the settings file, and that are more than a typo away from the right one.
const LIKELY_NAMES: [&str; 5] = [
    "drover.toml",
    "config.toml",
    "settings.toml",
    "relay.conf",
    "relay.yml",
];
/// The largest edit distance at which a file's name counts as a misspelling.
const TYPOS_MAX: usize = 2;

/// Logs the file from which the settings have just been read, or the path at which none was found.
pub(crate) fn log(config: &Config) {
    let path = config.settings_path();
    let file = Safe(path.display());
    if config.has_settings_file() {
        tracing::info!(%file, "read the settings file");
    } else if let Some(mistake) = likely_mistake(&path) {
        tracing::warn!(%file, reason = %Safe(mistake), "no settings file found");
    } else {
        tracing::info!(%file, reason = "it does not exist, and --config names no other", "no settings file found");
    }
}

/// A warning for `--check-config` if there is no settings file, although one seems to be intended.
pub(crate) fn warning(config: &Config) -> Option<String> {
    if config.has_settings_file() {
        return None;
    }
    let path = config.settings_path();
    let mistake = likely_mistake(&path)?;
    Some(format!("no settings file found at {}: {mistake}", path.display()))
}

/// Explains why there is no file at `path`, if a broken link or a file with a similar name suggests a mistake.
fn likely_mistake(path: &Path) -> Option<String> {
    if let Ok(target) = path.read_link() {
        return Some(format!(
            "it is a link to {}, which is missing or not mounted",
            target.display()
        ));
    }

    let wanted = path.file_name()?.to_str()?;
    let entries = path.parent()?.read_dir().ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let similar = names.filter(|name| resembles(name, wanted)).min()?;
    Some(format!(
        "its folder has {similar}, which is read only if you rename it or name it with --config"
    ))
}

fn resembles(name: &str, wanted: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with(wanted)
        || LIKELY_NAMES.contains(&name.as_str())
        || strsim::damerau_levenshtein(&name, wanted) <= TYPOS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misnamed_file_is_told_from_its_neighbours() {
        for name in [
            "Relay.TOML",
            "relay.toml.txt",
            "realy.toml",
            "relay.yaml",
            "drover.toml",
        ] {
            assert!(resembles(name, "relay.toml"), "{name}");
        }
        for name in ["Cargo.toml", "deny.toml", "relay.log", "relay.pem", "drover-data"] {
            assert!(!resembles(name, "relay.toml"), "{name}");
        }
    }
}
