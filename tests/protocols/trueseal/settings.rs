//! Settings and flags, under trueseal-relay's names and our earlier ones.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use drover_test_support::runs::usual_or_long;
use std::fs;

/// What `--check-config` says to this `[trueseal]` table and environment, with single blanks.
fn check(table: &str, env: &[(&str, &str)]) -> (i32, String) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(
        folder.path().join("relay.toml"),
        format!("[trueseal]\nkeypair_path = 'key'\n{table}"),
    )
    .unwrap();
    let (code, said) = run(folder.path(), "--check-config", env);
    (code, said.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[test]
fn unusable_settings_are_refused_by_name() {
    let relay = Fixture::start("");
    for (name, value) in [
        ("TTL", "720h1s"),
        ("TTL", "0s"),
        ("TTL", "a month"),
        ("MAX_CONNECTIONS", "-1"),
        ("PUSH_RATE_PER_SECOND", "0"),
        ("PUSH_RATE_PER_SECOND", "-1.5"),
        ("PUSH_RATE_PER_SECOND", "nan"),
        ("PUSH_RATE", "inf"),
        ("MAX_ENVELOPE_BYTES", "65483"),
        ("MAX_ENVELOPE_BYTES", "0"),
        ("KEYPAIR_HEX", "abc"),
        ("KEYPAIR_PATH", ""),
        ("STORE_TYPE", "sqlite"),
        ("STORE_PATH", "inbox.db"),
        ("TLL", "1h"),
    ] {
        let name = format!("TRUESEAL_RELAY_{name}");
        let done = relay
            .process
            .prepare(&["trueseal", "serve"])
            .env(&name, value)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(
            done.status.code() == Some(78) && said.contains(&name),
            "{name}={value}: {said}"
        );
        assert_eq!(said.contains("did you mean"), name.ends_with("TLL"), "{said}");
    }
    let ignored = run(
        relay.process.data.path(),
        "--check-config",
        &[("TRUESEAL_RELAY_TTL", "a month")],
    );
    assert_eq!(ignored.0, 0, "TrueSeal is off");
}

#[test]
fn each_earlier_name_works_wherever_the_current_one_does() {
    for (earlier, current, value) in [
        ("push_deadline", "push_session_deadline", "7s"),
        ("receive_idle", "receive_idle_deadline", "7s"),
        ("write_stall", "write_deadline", "7s"),
        ("max_inbox_blobs", "max_blobs_per_inbox", "7"),
        ("max_inbox_bytes", "max_bytes_per_inbox", "7"),
        ("push_rate", "push_rate_per_second", "7"),
        ("push_burst", "push_rate_burst", "7"),
        ("max_receive_sessions", "max_receive_sessions_per_device", "7"),
    ] {
        for name in usual_or_long(vec![earlier], vec![earlier, current]) {
            let variable = |prefix| format!("{prefix}{}", name.to_uppercase());
            let from_env = ["TRUESEAL_RELAY_", "DROVER_TRUESEAL_"]
                .map(|prefix| check("", &[(&variable(prefix), value)]));
            for (code, said) in from_env
                .into_iter()
                .chain([check(&format!("{name} = '{value}'"), &[])])
            {
                let shows =
                    |name: &str| said.contains(&format!("DROVER_TRUESEAL_{} {value} ", name.to_uppercase()));
                assert!(code == 0 && shows(current) && shows(earlier), "{name}: {said}");
            }
        }
    }
}

#[test]
fn values_are_read_as_trueseal_relay_reads_them() {
    let empty = [
        ("TRUESEAL_RELAY_PUSH_RATE_PER_SECOND", ""),
        ("TRUESEAL_RELAY_STORE_TYPE", ""),
    ];
    for (table, env, shown) in [
        (
            "max_connections = 0",
            &[][..],
            "TRUESEAL_MAX_CONNECTIONS unlimited",
        ),
        ("push_rate_per_second = 20.0", &[], "PER_SECOND 20 relay.toml"),
        ("push_rate_per_second = 0.5", &empty, "PER_SECOND 0.5 relay.toml"),
        (
            "ttl = '1h'",
            &[("TRUESEAL_RELAY_TTL", "2h")],
            "TRUESEAL_TTL 2h environment",
        ),
        ("dev = true", &[], "TRUESEAL_DEV off default"),
        ("dev = true", &[], "TRUESEAL_DEV has no effect"),
    ] {
        let (code, said) = check(table, env);
        assert!(code == 0 && said.contains(shown), "{table}: {said}");
    }
    for table in [
        "push_rate_per_second = nan",
        "push_rate_burst = 1.5",
        "push_burst = 1\npush_rate_burst = 2",
        "listen_push = '[::1]:7700'",
    ] {
        assert_eq!(check(table, &[]).0, 78, "{table}");
    }
}

#[test]
fn flags_choose_the_settings_file() {
    let folder = tempfile::tempdir().unwrap();
    for (name, port) in [("relay.toml", 1), ("other.toml", 2)] {
        fs::write(
            folder.path().join(name),
            format!("[trueseal]\nlisten_push = ':{port}'"),
        )
        .unwrap();
    }
    for (flags, end) in [
        ("-host a", "@a:7700?push=1\n"),
        ("-config other.toml --host ::1", "@[::1]:7700?push=2\n"),
        ("-host=[::1] -config=other.toml", "@[::1]:7700?push=2\n"),
        ("-host a -no-config", "@a:7700?push=7701\n"),
        ("--no-config -host a", "@a:7700?push=7701\n"),
    ] {
        let env = [
            ("TRUESEAL_RELAY_KEYPAIR_PATH", "key"),
            ("TRUESEAL_RELAY_KEYPAIR_HEX", &hex(&SECRET)),
        ];
        let (code, said) = run(folder.path(), &format!("trueseal address {flags}"), &env);
        assert!(code == 0 && said.ends_with(end), "{flags}: {said}");
    }
}

#[test]
fn a_store_reset_is_refused_and_drops_nothing() {
    let (mut relay, device) = (Fixture::start(""), Device::new());
    relay.store(device, &["kept"]);
    relay.stop();
    let refused = relay
        .process
        .prepare(&["trueseal", "serve", "-reset-store"])
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(78));
    relay.restart();
    assert_eq!(relay.inbox(device), ["kept"]);
}
