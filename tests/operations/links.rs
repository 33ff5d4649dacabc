//! A link that the relay prints leads to it, or the relay says what has to stand in front of it.

use crate::hostnames::{connect, new_workspace, request};
use crate::{ROOT, output, require};
use drover_client::Tls;
use drover_test_support::relay::Relay;
use std::fs;
use std::process::Command;

const NOTE: &str = "weald:   note: Links need TLS on port 443, but the relay serves plain HTTP";

#[test]
fn every_printed_link_comes_with_what_it_needs_until_a_proxy_is_declared() {
    let mut relay = Relay::start(&[]);
    assert!(relay.has_said(NOTE), "{}", relay.log());
    assert!(relay.has_said(r#""message":"Links need TLS"#), "{}", relay.log());
    assert!(relay.command(&["workspace", "new", "running"]).contains(NOTE));
    assert!(relay.command(&["workspace", "invite", "running"]).contains(NOTE));
    relay.kill_and_restart();
    assert!(relay.has_said(NOTE), "{}", relay.log());

    relay.set("WEALD_RELAY_TRUSTED_PROXY_HOPS", "1");
    relay.kill_and_restart();
    assert!(
        relay.has_said("invite link") && !relay.has_said("Links "),
        "{}",
        relay.log()
    );
}

/// Runs one relay with the name and the TLS settings of each compose file, on a free port in place of the published one.
#[test]
#[ignore = "needs openssl"]
fn the_links_of_the_compose_files_lead_to_the_relay() {
    require(&["openssl"]);
    for (name, certificate) in [("scylla", "dev-cert.pem"), ("cluster", "cert.pem")] {
        let file = fs::read_to_string(format!("{ROOT}/deploy/compose.{name}.yaml")).unwrap();
        assert!(file.contains(r#"ports: ["127.0.0.1:8443:8443""#));
        let mut relay = Relay::start(&[]);
        let address = relay.address();
        let port = address.rsplit(':').next().unwrap();
        let here = relay.data.path().to_owned();
        let file = file
            .replace("8443", port)
            .replace("/tls/", &format!("{}/", here.display()));

        if let Some((_, script)) = file.split_once("- |\n") {
            let (make_certificate, _) = script.split_once("chown").unwrap();
            output(Command::new("sh").args(["-ec", make_certificate]));
        }
        for (setting, value) in file.lines().filter_map(|line| line.trim().split_once(": ")) {
            if setting == "WEALD_RELAY_HOSTNAME" || setting.contains("_TLS") {
                relay.set(setting, value);
            }
        }
        relay.kill_and_restart();
        assert!(!relay.has_said("note:"), "{}", relay.log());

        let link = new_workspace(&relay, "team").link;
        let path = link
            .strip_prefix(&format!("https://localhost:{port}"))
            .expect(&link);
        let trust = Tls::ca_pem(&fs::read(here.join(certificate)).unwrap()).unwrap();
        let stream = connect(&address, "localhost", &trust).unwrap();
        assert!(request(stream, &format!("GET {path}"), "").contains("You are invited"));
    }
}
