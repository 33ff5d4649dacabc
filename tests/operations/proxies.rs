//! `drover conform` through each configuration in deploy/, and what the relay makes of a proxy's idle timeout.

use crate::{Process, assert_ends, certificate, tls_settings, until};
use drover_client::{Connection, Endpoint, Hello};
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

const NGINX: &str = "nginx -e stderr -p . -c config";

/// The configuration of an nginx that serves `site`, and keeps to its working directory.
fn nginx_config(site: &str) -> String {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path tmp;"))
        .concat();
    format!("daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}\n{site} }}")
}

#[test]
#[ignore = "needs nginx"]
fn nginx() {
    let config = nginx_config(include_str!("../../deploy/nginx.conf"));
    for tls in [false, true] {
        conform_through(NGINX, &config, HOPS, tls);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nginx"]
async fn a_connection_that_nginx_cuts_while_it_is_idle_counts_as_lost() {
    let relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let (folder, address) = (tempfile::tempdir().unwrap(), free_address());
    let site = format!(
        "server {{ listen {address}; location / {{ proxy_pass http://{}; proxy_http_version 1.1; proxy_read_timeout 3s;
         proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade; }} }}",
        relay.address()
    );
    fs::write(folder.path().join("config"), nginx_config(&site)).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.args(NGINX.split(' ').skip(1)).current_dir(folder.path());
    let _nginx = Process(nginx.spawn().unwrap());
    until(|| std::net::TcpStream::connect(&address).is_ok());

    let lost = || relay.metric("drover_causes_total{cause=\"connection_lost\"}");
    let url: drover_client::RelayUrl = format!("ws://{address}").parse().unwrap();
    let hello = Hello::groups([workspace.root()]);
    let _idle = Connection::connect(&Endpoint::from(url), &founder, &hello)
        .await
        .unwrap();
    let before = lost();
    until(|| lost() > before);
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
