//! Tests of the forms in which people write values, over every setting of a kind.

use super::kind::Kind;
use super::table::{Key, SECTIONS, keys};
use super::{Config, ConfigError, HostPort, Source, Value, file, typed};
use std::time::Duration;

fn from_toml(text: &str) -> Result<Config, ConfigError> {
    let stated = file::parse(text.as_bytes(), &|what| ConfigError::of_name("relay.toml", what))?;
    Config::resolve(&Vec::new(), stated)
}

#[test]
fn every_duration_and_count_of_seconds_takes_days() {
    let parse = |key, text| typed::parse(key, text, Source::Environment, &mut Vec::new());
    for key in keys() {
        if matches!(key.kind, Kind::Duration) {
            let expected = Value::Duration(Duration::from_secs(36 * 3600), "1d12h".into());
            assert_eq!(parse(key, "1d12h"), Ok(expected), "{}", key.name);
        } else if key.name.ends_with("_SECS") {
            assert_eq!(parse(key, "7d"), Ok(Value::Number(604_800)), "{}", key.name);
            assert!(parse(key, "1500ms").is_err());
        }
    }
    assert!(parse(Key::SkaldQueueMax, "7d").is_err());
}

#[test]
fn every_size_takes_a_unit() {
    let parse = |key, text: &str| typed::parse(key, text, Source::Environment, &mut Vec::new());
    for key in keys() {
        let is_size = key.doc.starts_with("Bytes ") || key.doc.contains(", in bytes");
        assert!(!is_size || key.unit_bytes().is_some(), "{}", key.name);
        if let (Some(unit), Some(Ok(default))) = (key.unit_bytes(), key.default.map(str::parse::<u64>)) {
            let written = format!("{}B", default * unit);
            assert_eq!(
                parse(key, &written),
                parse(key, &default.to_string()),
                "{}",
                key.name
            );
        }
    }
    for (written, bytes) in [
        ("10", 10_000_000_000),
        ("10GB", 10_000_000_000),
        ("50G", 50_000_000_000),
        ("10GiB", 10 << 30),
        ("1 kb", 1000),
    ] {
        let config = from_toml(&format!("WEALD_RELAY_MAX_LOG_GB = '{written}'")).unwrap();
        assert_eq!(config.bytes(Key::MaxLogGb), Some(bytes));
    }

    // 1 GB is 953.67 MiB, which is rounded up.
    assert_eq!(parse(Key::OutboundMib, "1GB"), Ok(Value::Number(954)));

    // The values are below the minimum, above the maximum, and in an unknown unit. All get the same message.
    for (key, wrong) in [
        (Key::MaxLogGb, "0GB"),
        (Key::IndexBytes, "2TiB"),
        (Key::IndexBytes, "1X"),
    ] {
        assert!(
            parse(key, wrong).unwrap_err().ends_with("such as MB or GiB"),
            "{wrong}"
        );
    }
    assert!(parse(Key::MaxConnections, "1kB").is_err());
}

#[test]
fn every_switch_takes_true_and_false() {
    for (word, synonyms) in [("on", ["ON", "True", "1"]), ("off", ["OFF", "False", "0"])] {
        for key in keys().filter(|key| key.kind.parse("on") == Ok(Value::Word("on"))) {
            for synonym in synonyms {
                assert_eq!(key.kind.parse(synonym), Ok(Value::Word(word)), "{}", key.name);
            }
        }
    }

    let config = from_toml("[relay]\nlive = false\nlab = true").unwrap();
    assert!(!config.on(Key::Live) && config.on(Key::Lab));
    assert_eq!(
        Key::FederationListenQuic.kind.parse("false"),
        Ok(Value::Text("off".into()))
    );

    for no_switch in [Key::Tls, Key::AccessSet] {
        for text in ["true", "false", "0"] {
            assert!(no_switch.kind.parse(text).is_err(), "{} = {text}", no_switch.name);
        }
    }
}

#[test]
fn a_synonym_replaces_a_word_but_no_free_text() {
    let config = from_toml("[relay]\nlog_level = 'Warning'\nhostname = 'warning'").unwrap();
    assert_eq!(config.word(Key::LogLevel), "warn");
    assert_eq!(config.hostname(), "warning");
}

#[test]
fn every_listener_takes_a_port_without_a_host() {
    for key in keys().filter(|key| key.is_address()) {
        let has_ipv6 = key.name.starts_with("DROVER_TRUESEAL_");
        let host = if has_ipv6 { "" } else { "0.0.0.0" };
        let address = HostPort {
            host: host.to_owned(),
            port: 8443,
        };
        assert_eq!(
            key.kind.parse(":8443"),
            Ok(Value::HostPort(address)),
            "{}",
            key.name
        );
    }

    // Other nodes dial this address, so it needs its host.
    assert!(Key::NodeAdvertise.kind.parse(":8443").is_err());
}

#[test]
fn every_list_may_be_an_array() {
    let networks = ["10.0.0.0/8", "127.0.0.1"];
    for (key, items) in [
        (Key::SkaldTrustedProxies, networks),
        (Key::ProxyProtocolFrom, networks),
        (Key::ScyllaReplication, ["east:3", "west:3"]),
        (Key::SkaldPushMode, ["fcm", "apns"]),
    ] {
        let config = from_toml(&format!("{} = {items:?}", key.name)).unwrap();
        assert_eq!(config.text(key), Some(&*items.join(",")));
        assert!(!from_toml(&format!("{} = []", key.name)).unwrap().is_stated(key));
    }
    for key in keys() {
        let is_list = matches!(key.kind, Kind::Checked(form, _) if form.contains("comma"));
        assert!(!is_list, "{} should be a Kind::List", key.name);
    }
    let refusal = from_toml("[relay]\nhostname = ['a', 'b']").unwrap_err();
    assert!(
        refusal.0.contains("WEALD_RELAY_HOSTNAME as one value"),
        "{refusal}"
    );
}

#[test]
fn a_refusal_names_the_field_as_it_was_written_and_the_form() {
    for section in SECTIONS {
        for &key in section
            .keys
            .iter()
            .filter(|key| !matches!(key.kind, Kind::Text | Kind::Path) && !section.not_in_file.contains(key))
        {
            let short = section.short(key);
            let table = section.table;
            let refusal = from_toml(&format!("[{table}]\n{short} = '?!'")).unwrap_err().0;
            assert!(
                refusal.starts_with(&format!("{} must ", key.name))
                    && refusal.ends_with(&format!("({short} under [{table}])")),
                "{refusal}"
            );
        }
    }
}

#[test]
fn a_value_of_the_wrong_type_is_told_the_form_and_a_strange_name_gets_no_hint() {
    for key in keys().filter(|key| !matches!(key.kind, Kind::Fraction)) {
        let refusal = from_toml(&format!("{} = 0.5", key.name)).unwrap_err().0;
        assert!(
            refusal.contains(&format!("{}, which must ", key.name)),
            "{refusal}"
        );
    }
    for toml in [
        "[relay]\nport = 1",
        "[skald]\nport = 1",
        "DROVER_PORT = 1",
        "[mail]\nport = 1",
    ] {
        let refusal = from_toml(toml).unwrap_err().0;
        assert!(refusal.ends_with("which is not a setting"), "{refusal}");
    }
}

#[test]
fn two_names_of_one_setting_with_different_values_are_warned_of() {
    let conflicts = |pairs: [(&str, &str); 2]| {
        let pairs = pairs.into_iter().chain([("DROVER_TRUESEAL_KEYPAIR_PATH", "key")]);
        let environment = pairs.map(|(name, value)| (name.into(), value.into())).collect();
        Config::without_file(&environment)
            .unwrap()
            .warnings(crate::config::Role::Other)
    };
    let names = Vec::from_iter(
        [&Key::TrueSealWriteStall.name]
            .into_iter()
            .chain(Key::TrueSealWriteStall.aliases),
    );
    for (at, first) in names.iter().enumerate() {
        for second in &names[at + 1..] {
            assert_eq!(conflicts([(first, "60s"), (second, "1m")]), [""; 0]);
            for other in ["61s", "nonsense"] {
                let warnings = conflicts([(first, "60s"), (second, other)]);
                assert!(
                    warnings[0].starts_with(&format!("{second} is ignored: {first} ")),
                    "{warnings:?}"
                );
            }
        }
    }
}
