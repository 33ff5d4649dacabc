//! docs/reference/configuration.md, generated from the declarations of the settings. A test compares the file with it;
//! `UPDATE_DOCS=1 cargo test` writes it.

use super::kind::{Kind, Off, U64};
use super::table::{IMAGE_DIGEST, Key, Row, SECTIONS, keys};
use std::fmt::Write as _;

const HEAD: &str = "\
# Settings

<!-- Generated from the settings tables: UPDATE_DOCS=1 cargo test -p drover --lib page_of_settings -->

```toml
# relay.toml
[relay]
hostname = \"relay.example\"      # or WEALD_RELAY_HOSTNAME in the environment
data_dir = \"/var/lib/drover\"    # or DROVER_DATA_DIR
max_connections = 2000
```

Set each value in `relay.toml` or in the environment, which overrides the file. The file is read from the working directory, or from
`--config PATH`. Each start logs which file it read, or why it found none. Most relays need only [a dozen settings](../start/public-server.md#settings-for-a-small-team).

The prefix `WEALD_RELAY_` comes from Weald's original relay, whose settings keep their names so that its hosts can switch. Most settings that Drover adds begin with `DROVER_`.

In the file, a setting belongs under `[relay]` unless its section below names another table. Write its name in lower case, without the prefix
and the table's name: `DROVER_SKALD_LISTEN` is `listen` under `[skald]`, and `DROVER_SKALD` is `enabled`. Full names work above the first table.

Some rows list a second name, which the protocol's original server uses. It is read only while that protocol is on. If two names of one
setting have different values, the file is refused. In the environment, the first name in the row counts, with a warning.

`drover --check-config` checks the settings and the certificate, and prints each value and its source, without secrets.
It checks what `drover serve` would start: for a hub or TrueSeal that runs alone, set its switch to `on` for the check.
Run it as the relay's user, or under systemd as `sudo drover-admin --check-config`. A problem that the service may not have, such as a privileged port, gets only a warning.
An unknown name or a bad value exits with 78 and a line that names the setting. Settings of a feature that is off get a warning.

- Words may be in any letter case. A switch with `on` and `off` also takes `true`, `false`, `1` and `0`. `warning` means `warn`.
- An address without a host, such as `:8443`, means `0.0.0.0`. For TrueSeal it includes IPv6.
- Numbers are plain decimals. Durations have units: `500ms`, `1h30m`, `7d`. A setting that ends in `_SECS` takes a number or a duration.
- A size also takes a unit, in any case: `500MB` and `50G` count in thousands, `64Mi` and `1.5GiB` in 1024s. Without one it counts
  bytes, or the unit in the setting's name. A setting in `MB` or `MIB` rounds up to that unit.
- A list is separated by commas. In `relay.toml` it may be an array.
- A relative path starts at the working directory, not at `relay.toml`. If a key or data folder is missing there but exists beside
  `relay.toml`, in the data folder, or beside a data folder named `drover-data`, Drover refuses to create a second one.
  Write full paths if you run commands from other folders.
- The relay warns of settings that its last start had and this start lacks. If it cannot find the settings file that it used last time,
  it may refuse to start, with exit code 78. To do without that file, delete it, or start once with `--config /dev/null`.
- Key files may belong to root with mode 0440, as a Kubernetes Secret with `fsGroup` and `defaultMode: 0440` does.
- Surrounding quotes, blanks and carriage returns are removed, and so is a trailing `#` or `;` comment. After an unquoted path
  or token a comment is ambiguous, and is refused. So is a comment in place of a value.
- `~` and `$HOME` are not expanded, and are refused in paths.
";

/// The headings under which the reference page groups the settings of the table `[relay]`. The settings of every other
/// table stay together.
#[rustfmt::skip]
const TOPICS: &[(&str, &[Key])] = &[
    ("Names and listeners", &[Key::Hostname, Key::WorkspaceHostnames, Key::PublicUrl, Key::App, Key::Listen, Key::ObservabilityListen, Key::TrustedProxyHops, Key::ProxyProtocolFrom]),
    ("TLS and certificates", &[Key::Tls, Key::TlsCertFile, Key::TlsKeyFile, Key::TlsCertDir, Key::AcmeDirectoryUrl]),
    ("Storage", &[Key::DataDir, Key::DatabaseUrl, Key::MaxLogGb, Key::RetentionDays, Key::WriteMode, Key::EraseInterval, Key::JanitorIntervalMs, Key::BackupKeyFile]),
    ("Media objects and S3", &[Key::StorageUrl, Key::S3PublicEndpoint, Key::MaxStorageGb, Key::TransferMibPerS, Key::MediaUnclaimedGraceSeconds, Key::GcMinObjectAgeSeconds]),
    ("Access", &[Key::OperatorToken, Key::ReadToken, Key::AccessSet, Key::MinEnc, Key::BootstrapHandoffPubkey, Key::Profile]),
    ("Connections", &[Key::MaxConnections, Key::HandshakeTimeoutMs, Key::IdleTimeoutMs, Key::PingInterval, Key::OutboundMib]),
    ("Limits on sending", &[Key::SendFramesPerMinute, Key::SendBytesPerMinute, Key::GroupIngressBytesPerMinute, Key::WorkspaceIngressBytesPerMinute, Key::GroupBacklogBytes]),
    ("Limits of each workspace", &[Key::WorkspaceConnections, Key::WorkspaceCalls, Key::WorkspaceControlBytes]),
    ("Calls and presence", &[Key::Calls, Key::MaxConcurrentCalls, Key::MediaHoldMs, Key::Lab, Key::Live, Key::LiveFramesPerMinute]),
    ("Push notifications", &[Key::Push, Key::PushUrl, Key::PushToken, Key::PushRegisterUrl, Key::PushCoalesceMs, Key::PushQueue]),
    ("Logging", &[Key::LogLevel, Key::LogFormat]),
    ("Performance", &[Key::Shards, Key::Io, Key::TurnUsMax, Key::CopyBelow, Key::IndexBytes, Key::DirectIoMibPerS]),
    ("Other and older clients", &[Key::MapDialect, Key::AllowEmptyCt]),
    ("Accepted for compatibility", &[Key::DbPoolSize, Key::RedisUrl, Key::LiveFanout, Key::SmtpUrl, Key::ReleaseCheck, Key::MetricsGroupLabels]),
];

fn topic(out: &mut String, title: &str, intro: &str, keys: &[Key]) {
    let _ = writeln!(out, "\n{}\n", format!("## {title}\n\n{intro}").trim_end());
    out.push_str("| Name | Allowed | Default | What it does |\n| --- | --- | --- | --- |\n");
    for key in keys {
        let default = key.default.map_or("unset".to_owned(), |text| format!("`{text}`"));
        let names = words(&[&[key.name], key.aliases].concat());
        let _ = writeln!(out, "| {names} | {} | {default} | {} |", allowed(key), key.doc);
    }
}

fn render() -> String {
    let mut out = format!("{}\n", HEAD.trim_end());
    let _ = writeln!(
        out,
        "\nIn the environment only: `{IMAGE_DIGEST}`, the digest that `/version` and AUTH_ACK report. Unset, they \
         report a hash of the running executable."
    );
    let secrets = words(&Vec::from_iter(
        keys().filter(|key| key.is_secret()).map(|key| key.name),
    ));
    let _ = writeln!(
        out,
        "\n## Secrets in files\n\nAppend `_FILE` to a name to read its value from a file, such as a Docker or Kubernetes secret:\n\
         `DROVER_NODE_SECRET_FILE=/run/secrets/node`, or `secret_file` under `[node]`. This works for {secrets}.\n\
         In the environment it also works for {}, unless that variable itself is set.\n\n\
         - Blanks and line ends around the value are removed. A list may have one item on each line.\n\
         - A file that is unreadable or empty is refused, and so is a setting with both a value and a file in the same place.\n\
         - SIGHUP reads the files again, and applies the settings that can be [reloaded](#reloading).\n\
         - A secret that looks like a path or an unexpanded variable gets a warning, since that text itself is used.",
        words(&super::secrets::BUCKET_SECRETS)
    );
    let reloaded = words(&Vec::from_iter(super::RELOADED.iter().map(|key| key.name)));
    let _ = writeln!(
        out,
        "\n## Reloading\n\nSIGHUP reads `relay.toml` again and applies these without closing a connection: {reloaded}.\n\n\
         The log names each setting that was applied or needs a restart. An invalid file changes nothing. The environment\n\
         cannot change and overrides the file, so keep these settings in the file. In a cluster, signal every node.\n\n\
         - A lower limit refuses what comes next, and ends nothing that is open. A new timeout applies from a connection's next deadline.\n\
         - With io_uring, a limit on connections can rise to twice its value at the start, or to 3000 if that is more.\n\
         - Skald's larger frames are for new connections. Setting or removing `DROVER_TRUESEAL_MAX_STORE_BYTES` needs a restart. So do the\n  \
         hub's sizes and windows, which edges are told when they connect."
    );

    // The settings of `[relay]` are listed by topic instead of by section, so each must be in exactly one topic.
    let (common, others): (Vec<_>, Vec<_>) = SECTIONS.iter().partition(|section| section.table == "relay");
    for key in common.iter().flat_map(|section| section.keys) {
        let topics = TOPICS.iter().filter(|(_, keys)| keys.contains(key));
        assert_eq!(topics.count(), 1, "{} must be in one of TOPICS", key.name);
    }
    for (title, keys) in TOPICS {
        topic(&mut out, title, "", keys);
    }
    for section in others {
        let intro = format!("In relay.toml: `[{}]`. {}", section.table, section.intro);
        topic(&mut out, section.title, &intro, section.keys);
    }
    out
}

fn words(words: &[&str]) -> String {
    words
        .iter()
        .map(|word| format!("`{word}`"))
        .collect::<Vec<_>>()
        .join(", ")
}

fn allowed(row: &Row) -> String {
    match row.kind {
        Kind::Text => "text".to_owned(),
        Kind::Host => "host name, with a port if need be".to_owned(),
        Kind::Word(list) => words(list),
        Kind::Path => "path".to_owned(),
        Kind::Flag => words(&["on", "off"]),
        Kind::Duration => "duration".to_owned(),
        Kind::Checked(allowed, _) | Kind::List(allowed, _) => allowed.to_owned(),
        Kind::HostPort | Kind::BindAll => "host:port".to_owned(),
        Kind::Fraction => "number above 0".to_owned(),
        Kind::Database => "`file://` or `scylla://` URL".to_owned(),
        Kind::Storage => "`file://` path, `s3://` bucket".to_owned(),
        Kind::HttpUrl => "http or https address".to_owned(),
        Kind::Key32 => "base64 of 32 bytes".to_owned(),
        Kind::Number { min, max, off } => {
            let range = if max == U64 {
                format!("number ≥ {min}")
            } else {
                format!("{min} to {max}")
            };
            match off {
                Off::Never => range,
                Off::Unlimited => format!("{range}, `unlimited`"),
                Off::UnlimitedOrZero => format!("{range}; 0 or `unlimited`: off"),
                Off::WordNever => format!("{range}, `never`"),
            }
        }
    }
}

#[test]
fn the_page_of_settings_is_true() {
    let path = "docs/reference/configuration.md";
    let page = render();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).expect("docs/reference/configuration.md can be written");
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        written == page,
        "docs/reference/configuration.md is out of date: UPDATE_DOCS=1 cargo test -p drover"
    );
}
