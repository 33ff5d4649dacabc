//! Runs commands in process, with an injected environment and output.

use super::workspace::stopped_store;
use super::*;
use crate::config::Config;

/// Runs `drover ARGS` with this environment. Returns the exit code, the output and the error message.
fn drover(args: &[&str], environment: &[(&str, &str)]) -> (u8, String, String) {
    let args: Vec<OsString> = std::iter::once("drover")
        .chain(args.iter().copied())
        .map(OsString::from)
        .collect();
    let environment = environment
        .iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let mut out = Vec::new();
    let (code, message) = match run(&args, &environment, &mut out) {
        Ok(()) => (0, String::new()),
        Err(failure) => (failure.code(), failure.message),
    };
    (code, String::from_utf8(out).unwrap(), message)
}

fn broken_toml(folder: &Path) -> String {
    let path = folder.join("relay.toml");
    std::fs::write(&path, "not toml at all").unwrap();
    path.display().to_string()
}

/// `--version` and `--help` need no configuration; other commands fail with a broken one.
#[test]
fn version_and_help_work_beside_a_broken_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = broken_toml(folder.path());
    let wrong = [("WEALD_RELAY_NO_SUCH", "x")];
    for args in [
        &["--version"][..],
        &["-V"],
        &["version"],
        &["--", "--version"],
        &["--version", "--frobnicate"],
        &["--config", &path, "--version"],
    ] {
        assert_eq!(
            drover(args, &wrong),
            (0, VERSION.to_owned(), String::new()),
            "{args:?}"
        );
    }
    for args in [
        &["--help"][..],
        &["-h"],
        &["help"],
        &["help", "workspace", "new"],
        &["--help", "--frobnicate"],
        &["serve", "--help"],
    ] {
        let (code, out, _) = drover(args, &wrong);
        assert!(code == 0 && out.contains("Usage: drover"), "{args:?}: {out}");
    }
    for args in [
        &["--check-config", "--config", &path][..],
        &["--config", &path],
        &["serve", "--config", &path],
        &["status", "--config", &path],
    ] {
        let (code, out, message) = drover(args, &[]);
        assert_eq!((code, out.as_str()), (78, ""), "{args:?}");
        assert!(message.contains("relay.toml is not TOML"), "{message}");
    }
}

/// A usage error exits 64, names the argument and shows the usage.
#[test]
fn bad_arguments_are_64() {
    for (args, mention) in [
        (&["--frobnicate", "--version"][..], "--frobnicate"),
        (&["frobnicate"], "frobnicate"),
        (&["serve", "extra"], "extra"),
        (&["workspace"], "workspace"),
        (&["workspace", "new"], "<NAME>"),
        (&["workspace", "new", " "], "name"),
        (&["workspace", "show"], "<NAME>"),
        (&["workspace", "log", "a\nb"], "name"),
        (&["workspace", "list", "extra"], "extra"),
        (&["conform", "ws://127.0.0.1:1"], "--invite"),
        (&["conform", "http://127.0.0.1", "--invite", "x", "y"], "ws://"),
        (&["--config"], "--config"),
    ] {
        let (code, out, message) = drover(args, &[("DROVER_DATA_DIR", "/nonexistent/drover")]);
        assert_eq!((code, out.as_str()), (64, ""), "{args:?}: {message}");
        assert!(
            message.contains(mention) && !message.starts_with("error"),
            "{message}"
        );
    }
}

#[test]
fn check_config_refuses_what_serving_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("relay.toml").display().to_string();
    std::fs::write(&path, "").unwrap();
    for (name, value) in [
        ("WEALD_RELAY_MIN_ENC", "bogus"),
        ("WEALD_RELAY_LISTEN", "8443"),
        // The private listener's address.
        ("WEALD_RELAY_LISTEN", "127.0.0.1:9090"),
        ("WEALD_RELAY_PUSH", "on"),
        ("WEALD_RELAY_PROFILE", "hosted"),
        ("WEALD_RELAY_DATABASE_URL", "scylla://db"),
        ("WEALD_RELAY_MIN_ENCC", "mls"),
    ] {
        let checked = drover(&["--check-config", "--config", &path], &[(name, value)]);
        assert_eq!((checked.0, checked.1.as_str()), (78, ""));
        assert_eq!(checked, drover(&["serve", "--config", &path], &[(name, value)]));
    }
    let checked = drover(
        &["--check-config", "--frobnicate", &format!("--config={path}")],
        &[],
    );
    assert_eq!((checked.0, checked.2.as_str()), (0, ""));
}

/// Exit code 69 marks a failure that may be temporary.
#[test]
fn nobody_to_ask_is_69_and_an_unhealthy_relay_1() {
    let address = drover_test_support::relay::free_address();
    let nobody = [("WEALD_RELAY_OBSERVABILITY_LISTEN", address)];
    let nobody = nobody.each_ref().map(|(name, value)| (*name, value.as_str()));
    assert_eq!(drover(&["healthcheck"], &nobody).0, 1);
    assert_eq!(drover(&["status"], &nobody).0, 69);
}

/// A writer that accepts `room` bytes, then fails with `kind`.
struct Full {
    room: usize,
    kind: std::io::ErrorKind,
}

impl Write for Full {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let taken = bytes.len().min(self.room);
        self.room -= taken;
        match taken {
            0 if !bytes.is_empty() => Err(self.kind.into()),
            taken => Ok(taken),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A failed write exits 74, unless the reader closed the pipe. An invite is shown only once, so its loss is reported in
/// both cases.
#[test]
fn a_write_that_fails_is_noticed() {
    use std::io::ErrorKind::{BrokenPipe, StorageFull};
    let folder = tempfile::tempdir().unwrap();
    let data = OsString::from(folder.path().join("data"));
    let environment = vec![("DROVER_DATA_DIR".into(), data)];
    let ends = |args: &[&str], room, kind| {
        let args: Vec<OsString> = std::iter::once("drover")
            .chain(args.iter().copied())
            .map(OsString::from)
            .collect();
        let ended = run(&args, &environment, &mut Full { room, kind });
        ended.map_or_else(|failure| failure.code(), |()| 0)
    };
    assert_eq!(ends(&["workspace", "new", "a.example"], 10, BrokenPipe), 74);
    assert_eq!(ends(&["workspace", "new", "b.example"], 10, StorageFull), 74);
    for args in [
        &["--version"][..],
        &["--help"],
        &["serve", "--help"],
        &["--check-config"],
        &["workspace", "list"],
        &["workspace", "show", "a.example"],
        &["workspace", "log", "a.example"],
    ] {
        assert_eq!(ends(args, usize::MAX, StorageFull), 0, "{args:?}");
        for room in [0, 10] {
            assert_eq!(ends(args, room, StorageFull), 74, "{args:?}");
            assert_eq!(ends(args, room, BrokenPipe), 0, "{args:?}");
        }
    }
    // The command's own failure takes precedence.
    assert_eq!(ends(&["workspace", "show", "c.example"], 0, StorageFull), 64);
}

/// Inspecting workspaces creates neither a workspace nor a store.
#[test]
fn a_stopped_store_is_looked_at() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data").display().to_string();
    let settings = [("DROVER_DATA_DIR", data.as_str())];
    let (code, out, message) = drover(&["workspace", "list"], &settings);
    assert_eq!((code, out.as_str()), (78, ""), "{message}");
    assert!(!folder.path().join("data").exists());
    let (code, banner, message) = drover(&["workspace", "new", "team.example"], &settings);
    assert!(code == 0 && banner.contains("invite code"), "{message}");
    let (code, list, _) = drover(&["workspace", "list"], &settings);
    let last: Vec<_> = list.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(
        (code, &last[..]),
        (0, &["team.example", "no", "0", "0", "0", "active"][..])
    );
    let (code, shown, _) = drover(&["workspace", "show", "team.example"], &settings);
    assert!(
        code == 0
            && shown.contains("founded    no\n")
            && !shown.contains("invite code")
            && !shown.contains("/join/"),
        "{shown}"
    );
    let (code, log, _) = drover(&["workspace", "log", "team.example"], &settings);
    assert_eq!((code, log.as_str()), (0, "chain verified: 0 entries\n"));
    for command in ["show", "log"] {
        let (code, out, message) = drover(&["workspace", command, "other.example"], &settings);
        assert_eq!((code, out.as_str()), (64, ""), "{message}");
    }
}

/// An operator who creates a workspace in the wrong directory is told where the store is. The notice stays out of the
/// invite, which scripts parse.
#[test]
fn a_store_that_is_made_for_a_workspace_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let settings = vec![("DROVER_DATA_DIR".into(), data.clone().into_os_string())];
    let config = Config::without_file(&settings).unwrap();
    let place = data.join("store").display().to_string();
    let new = stopped_store(&config, true);
    assert!(new.contains(&place) && new.contains("no relay is running") && new.contains("created here"));
    let old = stopped_store(&config, false);
    assert!(old.contains(&place) && !old.contains("created"));
    let settings = [("DROVER_DATA_DIR", data.to_str().unwrap())];
    let (_, out, _) = drover(&["workspace", "new", "team.example"], &settings);
    assert!(!out.contains("no relay"), "{out}");
}

/// With a handoff key, an invite created in a stopped store is sealed too.
#[test]
fn a_further_workspace_is_sealed_too() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().display().to_string();
    let settings = [
        ("DROVER_DATA_DIR", data.as_str()),
        (
            "WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY",
            crate::config::handoff_key::tests::PAIR.1,
        ),
    ];
    let (code, out, message) = drover(&["workspace", "new", "team.example"], &settings);
    assert_eq!(code, 0, "{message}");
    let labels: Vec<_> = out
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    assert_eq!(labels, ["hostname", "genesis"], "{out}");
}

/// Each obstacle to a start has its message and exit code.
#[test]
fn a_start_that_fails_says_why() {
    let folder = tempfile::tempdir().unwrap();
    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = busy.local_addr().unwrap().to_string();
    let data = folder.path().join("data").display().to_string();
    let base = |name: &'static str, value: &str| {
        vec![
            ("DROVER_DATA_DIR", data.clone()),
            ("WEALD_RELAY_LISTEN", "127.0.0.1:0".into()),
            ("WEALD_RELAY_OBSERVABILITY_LISTEN", "127.0.0.1:0".into()),
            (name, value.to_owned()),
        ]
    };
    for (name, value, code, mention) in [
        ("WEALD_RELAY_LISTEN", taken.as_str(), 69, taken.as_str()),
        ("WEALD_RELAY_OBSERVABILITY_LISTEN", &taken, 69, &taken),
        (
            "WEALD_RELAY_STORAGE_URL",
            "file:///nonexistent/blobs",
            69,
            "/nonexistent/blobs",
        ),
        (
            "DROVER_DATA_DIR",
            "/dev/null/data",
            78,
            "DROVER_DATA_DIR: /dev/null/data",
        ),
        (
            "DROVER_DATA_DIR",
            "/etc/passwd",
            78,
            "DROVER_DATA_DIR: /etc/passwd",
        ),
        (
            "WEALD_RELAY_DATABASE_URL",
            "file:///etc/passwd",
            78,
            "WEALD_RELAY_DATABASE_URL: /etc/passwd",
        ),
    ] {
        let settings = base(name, value);
        let settings: Vec<_> = settings
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let (got, out, message) = drover(&["serve"], &settings);
        assert!(
            got == code && message.contains(mention) && !out.contains("invite"),
            "{name}: {got} {message} {out}"
        );
    }
}
