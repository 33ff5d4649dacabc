//! `WEALD_RELAY_TLS=acme` against Pebble, the test authority of Let's Encrypt, on loopback.
#![cfg(feature = "acme")]

use crate::hostnames::{connect, new_workspace, request, served};
use crate::{Process, assert_ends, require, until};
use drover_client::Tls;
use drover_test_support::http;
use drover_test_support::relay::{Relay, free_address};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const PROGRAMS: &[&str] = &["pebble", "pebble-challtestsrv"];
const OWN: &str = "relay.example";

/// The address and the HTTPS certificate of an authority that may be down.
struct Authority {
    folder: TempDir,
    address: String,
}

/// Pebble and its name server, which answers every name with 127.0.0.1. Each run has a new root and no accounts.
struct Pebble {
    root: Tls,
    /// The address at which the name server is managed.
    dns_control: String,
    _servers: [Process; 2],
}

impl Authority {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(folder.path().join("cert.pem"), made.cert.pem()).unwrap();
        fs::write(folder.path().join("key.pem"), made.signing_key.serialize_pem()).unwrap();
        Self {
            folder,
            address: free_address(),
        }
    }

    fn relay(&self) -> Relay {
        Relay::start(&[
            ("WEALD_RELAY_TLS", "acme"),
            ("DROVER_WORKSPACE_HOSTNAMES", "on"),
            (
                "DROVER_ACME_DIRECTORY_URL",
                &format!("https://{}/dir", self.address),
            ),
            (
                "SSL_CERT_FILE",
                self.folder.path().join("cert.pem").to_str().unwrap(),
            ),
        ])
    }

    /// Starts Pebble, which validates every name at `relay`.
    fn run(&self, relay: &Relay, lifetime_s: u64) -> Pebble {
        let (here, [dns, dns_control, control]) = (self.folder.path(), [(); 3].map(|()| free_address()));
        let port: u16 = relay.address().rsplit(':').next().unwrap().parse().unwrap();
        let config = serde_json::json!({ "pebble": {
            "listenAddress": self.address, "managementListenAddress": control,
            "certificate": "cert.pem", "privateKey": "key.pem", "httpPort": port, "tlsPort": port,
            "certificateValidityPeriod": lifetime_s,
            "profiles": { "default": { "description": "", "validityPeriod": lifetime_s } },
        }});
        fs::write(here.join("pebble.json"), config.to_string()).unwrap();
        let spawn = |program, arguments: &str| {
            let mut command = Command::new(program);
            command.args(arguments.split(' ')).current_dir(here);
            command
                .env("PEBBLE_VA_NOSLEEP", "1")
                .env("PEBBLE_WFE_NONCEREJECT", "0");
            Process(command.stdout(Stdio::null()).spawn().unwrap())
        };
        let off = "-http01= -https01= -tlsalpn01= -defaultIPv6=";
        let names = spawn(
            PROGRAMS[1],
            &format!("-dns01={dns} -management={dns_control} {off}"),
        );
        until(|| TcpStream::connect(&dns).is_ok() && TcpStream::connect(&dns_control).is_ok());
        let pebble = spawn(PROGRAMS[0], &format!("-config=pebble.json -dnsserver={dns}"));
        let trust = Tls::ca_pem(&fs::read(here.join("cert.pem")).unwrap()).unwrap();
        let stream = until(|| connect(&control, "127.0.0.1", &trust));
        let response = request(stream, "GET /roots/0", "");
        Pebble {
            root: Tls::ca_pem(&response.as_bytes()[response.find("-----BEGIN").unwrap()..]).unwrap(),
            dns_control,
            _servers: [pebble, names],
        }
    }
}

impl Pebble {
    /// Has every name lead to this address.
    fn point_names_at(&self, address: &str) {
        let body = serde_json::json!({ "ip": address }).to_string();
        let answer = http::ask(&self.dns_control, "POST /set-default-ipv4", "", &body);
        assert_eq!(answer.unwrap().status, 200);
    }

    /// Waits until the relay serves a valid certificate of this authority for `host`, other than `old`.
    fn issued(&self, relay: &Relay, host: &str, old: Option<&CertificateDer<'_>>) -> CertificateDer<'static> {
        let mut found = None;
        until(|| {
            found = served(relay, host, &self.root).filter(|new| Some(&**new) != old.map(|old| &**old));
            found.is_some()
        });
        found.unwrap()
    }
}

pub(crate) fn key_of(cert: &CertificateDer<'_>) -> Vec<u8> {
    ParsedCertificate::try_from(cert)
        .unwrap()
        .subject_public_key_info()
        .to_vec()
}

/// The relay's own certificate on disk, which it must also be serving.
fn stored_and_served(relay: &Relay) -> CertificateDer<'static> {
    let stored = CertificateDer::from_pem_file(relay.data.path().join("acme/fullchain.pem")).unwrap();
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &stored);
    let trust = Tls::dangerous_dev_fingerprint(hash.as_ref().try_into().unwrap()).unwrap();
    served(relay, OWN, &trust).unwrap()
}

#[test]
#[ignore = "needs pebble, pebble-challtestsrv"]
fn the_key_outlasts_renewals_restarts_and_outages_of_the_authority() {
    require(PROGRAMS);
    let authority = Authority::new();
    let mut relay = authority.relay();
    until(|| relay.has_said("cannot obtain a certificate by ACME"));
    let key = key_of(&stored_and_served(&relay));

    let pebble = authority.run(&relay, 6);
    let first = pebble.issued(&relay, OWN, None);
    let renewed = pebble.issued(&relay, OWN, Some(&first));
    assert_eq!([key_of(&first), key_of(&renewed)], [key.clone(), key.clone()]);
    until(|| relay.metric("drover_causes_total{cause=\"acme_validation\"}") > 0);

    drop(pebble);
    relay.kill_and_restart();
    assert!(!relay.has_said("self-signed"));
    until(|| relay.metric("drover_acme_failures_total") > 0);
    assert_eq!(key_of(&stored_and_served(&relay)), key);
    assert_eq!(
        key_of(&authority.run(&relay, 3600).issued(&relay, OWN, None)),
        key
    );
}

#[test]
#[ignore = "needs pebble, pebble-challtestsrv"]
fn workspaces_get_keys_of_their_own_and_a_restart_orders_nothing_again() {
    require(PROGRAMS);
    let authority = Authority::new();
    let mut relay = authority.relay();
    let pebble = authority.run(&relay, 90 * 86_400);
    assert!(
        new_workspace(&relay, "a.example")
            .link
            .starts_with("https://a.example/join/")
    );
    let before = [OWN, "a.example"].map(|host| pebble.issued(&relay, host, None));
    assert_ne!(key_of(&before[0]), key_of(&before[1]));
    let key = fs::metadata(relay.data.path().join("acme/hosts/a.example/privkey.pem")).unwrap();
    assert_eq!(key.permissions().mode() & 0o777, 0o600);

    relay.kill_and_restart();
    // Hosts are attended to in order, so this one comes last.
    new_workspace(&relay, "z.example");
    pebble.issued(&relay, "z.example", None);
    assert_eq!(
        [OWN, "a.example"].map(|host| pebble.issued(&relay, host, None)),
        before
    );

    // The names of a second relay lead to the first, which does not answer their challenges.
    let other = authority.relay();
    until(|| other.has_said(r#""retry_s":120"#));
    assert!(other.has_said("urn:ietf:params:acme:error:"), "{}", other.log());
    stored_and_served(&other);
    assert!(!other.has_said("[redacted]"), "{}", other.log());
}

#[test]
#[ignore = "needs pebble, pebble-challtestsrv"]
fn after_a_failed_validation_a_restart_brings_the_certificate_and_the_command_needs_no_token() {
    require(PROGRAMS);
    let authority = Authority::new();
    let mut relay = authority.relay();
    relay.kill();
    let renew = ["certificate", "renew"];
    assert_ends(&mut relay.prepare(&renew), 69, "needs a running relay");

    let pebble = authority.run(&relay, 90 * 86_400);
    pebble.point_names_at("127.0.0.9");
    relay.restart();
    until(|| relay.has_said(r#""retry_s":120"#));
    assert_ends(&mut relay.prepare(&renew), 69, "127.0.0.9");

    pebble.point_names_at("127.0.0.1");
    relay.kill_and_restart();
    until(|| relay.metric("drover_acme_certificates_total") == 1);
    let first = pebble.issued(&relay, OWN, None);

    assert_eq!(relay.command(&renew), "relay.example has a new certificate\n");
    assert_ne!(served(&relay, OWN, &pebble.root).unwrap(), first);
    assert_ends(relay.prepare(&renew).arg("other.example"), 78, "does not order");
}

#[test]
fn a_damaged_key_a_cluster_and_an_address_are_refused() {
    let mut relay = Authority::new().relay();
    let secret = "0123456789abcdef".repeat(2);
    let cluster = [
        ("DROVER_NODE_SECRET", secret),
        (
            "WEALD_RELAY_DATABASE_URL",
            format!("scylla://{}/drover", free_address()),
        ),
    ];
    let check = || relay.prepare(&["--check-config"]);
    assert_ends(
        check().envs(cluster),
        78,
        "with WEALD_RELAY_TLS=file and DROVER_TLS_CERT_DIR",
    );
    assert_ends(
        check().env("WEALD_RELAY_HOSTNAME", "127.0.0.1"),
        78,
        "is a DNS name",
    );
    assert_ends(
        check().env("DROVER_ACME_DIRECTORY_URL", "http://127.0.0.1/dir"),
        78,
        "https",
    );

    let key = relay.data.path().join("acme/privkey.pem");
    fs::write(&key, "damaged").unwrap();
    let (code, said) = relay.kill_and_fail_to_start();
    assert!(
        code == Some(78) && said.contains("privkey.pem: not a usable private key"),
        "{said}"
    );
    assert_eq!(fs::read(key).unwrap(), b"damaged");
}
