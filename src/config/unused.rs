//! Warnings about settings that have no effect because their feature is off. A section that has an on/off setting
//! (`Section::switch`) is covered automatically; other optional features are listed here by hand.

use super::sections::skald::push_mode;
use super::table::{Key, SECTIONS, keys};
use super::{Config, Role, Storage};

/// An optional feature and its settings.
struct Feature {
    title: &'static str,
    is_off: bool,
    settings: Vec<Key>,
    /// The settings that would turn the feature on, as the warning names them.
    remedy: String,
}

/// A feature whose settings are those with this prefix.
fn feature(title: &'static str, prefix: &str, is_off: bool, remedy: &str) -> Feature {
    Feature {
        title,
        is_off,
        settings: keys().filter(|key| key.name.starts_with(prefix)).collect(),
        remedy: remedy.to_owned(),
    }
}

/// The optional features of `drover serve`. A feature comes before its sub-features, such as QUIC before QUIC tracing,
/// so that one warning covers the settings of both.
fn features_of_serve(config: &Config) -> Vec<Feature> {
    let sections = SECTIONS.iter().filter_map(|section| {
        let switch = section.switch?;
        Some(Feature {
            title: section.title,
            is_off: !config.serves(section),
            settings: section
                .keys
                .iter()
                .copied()
                .filter(|key| *key != switch)
                .collect(),
            remedy: format!("{}=on, or enabled = true under [{}]", switch.name, section.table),
        })
    });

    // This must agree with `why_off`, by which the relay decides whether to start its QUIC listeners.
    let lacks_quic = match config.word(Key::Quic) {
        "auto" => config.word(Key::Tls) == "off" || config.word(Key::Profile) == "hosted",
        word => word == "off",
    };
    let lacks_push = |mode| !push_mode(config).contains(mode);
    #[rustfmt::skip]
    let parts = [
        feature("QUIC", "DROVER_QUIC_", lacks_quic, "DROVER_QUIC=on and WEALD_RELAY_TLS"),
        feature("QUIC tracing", "DROVER_QUIC_QLOG_", !config.is_set(Key::QuicQlogDir), "DROVER_QUIC_QLOG_DIR"),
        feature("Presence", "WEALD_RELAY_LIVE_FRAMES_", !config.on(Key::Live), "WEALD_RELAY_LIVE=on"),
        feature("Skald's pipe", "DROVER_SKALD_PIPE_", !config.on(Key::SkaldPipe), "DROVER_SKALD_PIPE=on"),
        feature("APNs", "DROVER_SKALD_PUSH_APNS_", lacks_push("apns"), "DROVER_SKALD_PUSH_MODE=apns and a key file"),
        feature("FCM", "DROVER_SKALD_PUSH_FCM_", lacks_push("fcm"), "DROVER_SKALD_PUSH_MODE=fcm or apns,fcm"),
        feature("The push webhook", "DROVER_SKALD_PUSH_WEBHOOK_", lacks_push("webhook"), "DROVER_SKALD_PUSH_MODE=webhook"),
    ];

    sections.chain(parts).collect()
}

/// The optional features to check for settings that have no effect. The database and the cluster are always included.
/// The other features are included only for [`Role::WealdRelay`], that is, in `drover serve`.
fn optional_features(config: &Config, role: Role) -> Vec<Feature> {
    let is_off = config.keyspace().is_none();
    let remedy = "WEALD_RELAY_DATABASE_URL=scylla://HOST/KEYSPACE";
    let mut features = vec![feature("The database", "DROVER_SCYLLA_", is_off, remedy)];

    let is_alone = !config.is_set(Key::NodeSecret);
    let mut cluster = feature("The cluster", "DROVER_NODE_", is_alone, "DROVER_NODE_SECRET");
    // A single relay on a keyspace also holds a lease, so `DROVER_NODE_LEASE` is reported as unused only with another
    // store.
    cluster.settings.retain(|key| *key != Key::NodeLease || is_off);
    features.push(cluster);

    if role == Role::WealdRelay {
        let is_folder = matches!(config.storage(), Storage::Folder(_));
        features.push(feature(
            "S3",
            "DROVER_S3_",
            is_folder,
            "WEALD_RELAY_STORAGE_URL=s3://BUCKET",
        ));
        features.extend(features_of_serve(config));
    }
    features
}

/// One warning for each feature that is off and has stated settings.
pub(super) fn warnings(config: &Config, role: Role) -> Vec<String> {
    let features = optional_features(config, role);

    // A setting is named as the operator wrote it, which may be an alias.
    let stated_as = |key: &Key| {
        let alias = key
            .aliases
            .iter()
            .copied()
            .find(|alias| config.variable(alias).is_some());
        alias.or(config.is_stated(*key).then_some(key.name))
    };

    let mut warnings = Vec::new();
    // The settings of the disabled features that have been handled so far. A sub-feature's warning does not repeat
    // them.
    let mut covered = Vec::new();
    for feature in features.into_iter().filter(|feature| feature.is_off) {
        let uncovered = feature.settings.iter().filter(|key| !covered.contains(*key));
        let mut names: Vec<_> = uncovered.filter_map(stated_as).map(str::to_owned).collect();

        // QUIC's profile tables are ignored too, but they are not among its `settings`.
        let is_quic = feature.settings.contains(&Key::QuicListen);
        if is_quic {
            names.extend(
                config
                    .profiles("quic")
                    .iter()
                    .map(|(name, _)| format!("[quic.profile.{name}]")),
            );
        }

        if !names.is_empty() {
            warnings.push(format!(
                "{} is configured but off, so the relay ignores {}. To turn it on, set {}",
                feature.title,
                names.join(", "),
                feature.remedy
            ));
        }
        covered.extend(feature.settings);
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigError, file};

    fn warnings_of(toml: &str) -> Vec<String> {
        let stated = file::parse(toml.as_bytes(), &|what| ConfigError::of_name("test", what)).unwrap();
        warnings(&Config::resolve(&Vec::new(), stated).unwrap(), Role::WealdRelay)
    }

    #[test]
    fn each_feature_that_is_off_gets_one_warning_and_none_once_it_is_on() {
        let skald = "[skald]\nenabled = true\n";
        for (title, table, setting, switch) in [
            (
                "Skald",
                "[skald]\n",
                "pipe_max_bps = 1",
                "enabled = true\npipe = true",
            ),
            ("TrueSeal", "[trueseal]\n", "ttl = '1h'", "keypair_path = 'key'"),
            (
                "Federation",
                "",
                "DROVER_FEDERATION_LISTEN = '127.0.0.1:1'",
                "[federation]\nkey_file = 'k'\ntrust_file = 't'",
            ),
            (
                "The database",
                "[scylla]\n",
                "datacenter = 'east'",
                "[relay]\ndatabase_url = 'scylla://db/k'",
            ),
            (
                "The cluster",
                "[relay]\ndatabase_url = 'scylla://db/k'\n[node]\n",
                "weight = 2",
                "secret = ['0123456789abcdef0123456789abcdef']",
            ),
            ("QUIC", "[quic]\n", "congestion = 'bbr'", "[relay]\ntls = 'dev'"),
            (
                "QUIC",
                "[quic.profile.a]\n",
                "listen = '127.0.0.1:1'",
                "[relay]\ntls = 'dev'",
            ),
            (
                "QUIC tracing",
                "[relay]\ntls = 'dev'\n[quic]\n",
                "qlog_percent = 1",
                "qlog_dir = 'q'",
            ),
            ("Skald's pipe", skald, "pipe_max_bps = 1", "pipe = true"),
            ("APNs", skald, "push_apns_sandbox = true", "push_mode = 'apns'"),
            (
                "FCM",
                skald,
                "push_fcm_key_file = 'f'",
                "push_mode = ['fcm', 'apns']",
            ),
            (
                "The push webhook",
                skald,
                "push_webhook_secret = 's'",
                "push_mode = 'webhook'",
            ),
        ] {
            let off = warnings_of(&format!("{table}{setting}"));
            assert!(
                off.len() == 1 && off[0].starts_with(&format!("{title} is configured but off")),
                "{setting}: {off:?}"
            );
            assert_eq!(warnings_of(&format!("{table}{setting}\n{switch}")), [""; 0]);
        }
        assert_eq!(warnings_of("[skald]\nenabled = false"), [""; 0]);
    }

    #[test]
    fn a_variable_of_the_original_server_is_named_as_it_was_written() {
        let config = Config::without_file(&vec![("APNS_BUNDLE_ID".into(), "app".into())]).unwrap();
        assert!(
            warnings(&config, Role::WealdRelay)[0]
                .contains("ignores APNS_BUNDLE_ID. To turn it on, set DROVER_SKALD=on")
        );
    }
}
