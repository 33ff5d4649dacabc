//! `drover conform` through each configuration in deploy/.

use crate::{Process, assert_ends, certificate, tls_settings, until};
use drover_test_support::relay::{Relay, free_address};
use std::fs;
use std::process::{Command, Stdio};

const HOPS: (&str, &str) = ("WEALD_RELAY_TRUSTED_PROXY_HOPS", "1");

/// Runs `command` on `config`, with its ports and paths replaced. A relay without TLS gets every rule, one with TLS a few.
fn conform_through(command: &str, config: &str, trust: (&str, &str), relay_has_tls: bool) {
    let folder = tempfile::tempdir().unwrap();
    let (here, files) = (folder.path(), certificate(folder.path()));
    fs::write(
        here.join("cert-and-key.pem"),
        files.each_ref().map(|file| fs::read(file).unwrap()).concat(),
    )
    .unwrap();
    let (mut settings, mut config) = (vec![trust], config.to_owned());
    if relay_has_tls {
        settings.extend(tls_settings(&files));
        config = config.replace("#tls ", "").replace("http://", "https://");
    }
    let relay = Relay::start(&settings);
    let address = free_address();
    let host = address.replace("127.0.0.1", "localhost");
    let config = config
        .lines()
        .filter(|line| !line.contains("[::]:443") && !line.ends_with(" haproxy"))
        .map(|line| format!("{line}\n"))
        .collect::<String>()
        .replace("relay.example:443", &host)
        .replace("listen 443", &format!("listen {address}"))
        .replace("bind :443", &format!("bind {address}"))
        .replace("127.0.0.1:8443", &relay.address())
        .replace("relay-ca.pem", "cert.pem")
        .replace("/etc/drover", here.to_str().unwrap());
    fs::write(here.join("config"), config).unwrap();

    let (program, arguments) = command.split_once(' ').unwrap();
    let spawned = Command::new(program)
        .args(arguments.split(' '))
        .current_dir(here)
        .env_clear()
        .env("HOME", here)
        .envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "LD_LIBRARY_PATH"))
        .stdout(Stdio::null())
        .stderr(fs::File::create(here.join("log")).unwrap())
        .spawn();
    let mut proxy = Process(spawned.expect("the proxy is installed"));
    until(|| {
        assert!(
            proxy.0.try_wait().unwrap().is_none(),
            "{:?}",
            fs::read_to_string(here.join("log"))
        );
        std::net::TcpStream::connect(&address).is_ok()
    });
    let mut conform = relay.prepare(&[
        "conform",
        &format!("wss://{host}"),
        "--ca",
        &files[0],
        "--form",
        "array",
        "--patience",
        "60",
        "--invite",
        &relay.link,
        &relay.code,
    ]);
    if relay_has_tls {
        conform.args(["--only", "connect"]);
    }
    assert_ends(&mut conform, 0, "");
}

#[test]
#[ignore = "needs nginx"]
fn nginx() {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path tmp;"))
        .concat();
    let site = include_str!("../../deploy/nginx.conf");
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}\n{site} }}"
    );
    for tls in [false, true] {
        conform_through("nginx -e stderr -p . -c config", &config, HOPS, tls);
    }
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy() {
    let command = "haproxy -db -f config";
    for tls in [false, true] {
        conform_through(command, include_str!("../../deploy/haproxy.cfg"), HOPS, tls);
    }
    conform_through(
        command,
        include_str!("../../deploy/haproxy-tcp.cfg"),
        ("DROVER_PROXY_PROTOCOL_FROM", "127.0.0.1"),
        true,
    );
}

#[test]
#[ignore = "needs caddy"]
fn caddy() {
    let config =
        &include_str!("../../deploy/Caddyfile").replacen("{\n", "{\nadmin off\ndefault_bind 127.0.0.1\n", 1);
    for tls in [false, true] {
        conform_through("caddy run --adapter caddyfile --config config", config, HOPS, tls);
    }
}
