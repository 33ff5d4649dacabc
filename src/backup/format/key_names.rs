//! The names that a key file may have under `keys/` in an archive.

use crate::config::Key;
use crate::config::sections::tls::is_dns_name;

/// The key files whose path is given by a setting: each one's name in an archive, and that setting. All other key files
/// are in the data folder, where their name is their relative path.
pub(crate) const BY_SETTING: [(&str, Key); 2] = [
    (TRUESEAL, Key::TrueSealKeypairPath),
    ("federation", Key::FederationKeyFile),
];
pub(crate) const TRUESEAL: &str = "trueseal";
pub(crate) const DEV_KEY: &str = "dev-key.pem";
pub(crate) const ACME: &str = "acme";
const ACME_ACCOUNT: &str = "account.pem";
const ACME_PAIR: [&str; 2] = ["privkey.pem", "fullchain.pem"];

/// A key file's name in an archive, and its content.
pub(crate) type KeyFile = (String, Vec<u8>);

/// Whether `name` is one of the known names of key files. Only such names are turned into paths, so an archive cannot
/// choose where a file is written.
pub(crate) fn is_name(name: &str) -> bool {
    match Vec::from_iter(name.split('/'))[..] {
        [DEV_KEY] | [ACME, ACME_ACCOUNT] => true,
        [ACME, file] => ACME_PAIR.contains(&file),
        [ACME, "hosts", host, file] => is_dns_name(host) && ACME_PAIR.contains(&file),
        _ => BY_SETTING.iter().any(|(known, _)| *known == name),
    }
}

/// The setting that says where this key file lies. `None` if it lies in the data folder.
pub(crate) fn setting(name: &str) -> Option<Key> {
    let found = BY_SETTING.iter().find(|(known, _)| *known == name);
    found.map(|(_, key)| *key)
}
