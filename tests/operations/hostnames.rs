//! One host name and key per workspace: the folder of certificates, links and blob URLs.

use crate::{assert_ends, until};
use drover_client::connection::encode;
use drover_client::{Connection, Exchange as _, Hello, Tls};
use drover_test_support::http::{self, Answer};
use drover_test_support::relay::{Banner, Relay, banner};
use drover_test_support::runs::usual_or_long;
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::frame::Frame;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConnection, StreamOwned};
use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

type Stream = StreamOwned<ClientConnection, TcpStream>;

/// Makes a TLS handshake with `address` under the name `host`. `None` if `trust` refuses the certificate.
pub(crate) fn connect(address: &str, host: &str, trust: &Tls) -> Option<Stream> {
    let mut tls = ClientConnection::new(trust.config(), host.to_owned().try_into().unwrap()).unwrap();
    let mut socket = TcpStream::connect(address).ok()?;
    tls.complete_io(&mut socket).ok()?;
    Some(StreamOwned::new(tls, socket))
}

/// The certificate that is served for `host`, if `trust` accepts it.
pub(crate) fn served(relay: &Relay, host: &str, trust: &Tls) -> Option<CertificateDer<'static>> {
    Some(connect(&relay.address(), host, trust)?.conn.peer_certificates()?[0].clone())
}

/// Sends one HTTP request, and returns the response.
pub(crate) fn request(mut stream: Stream, line: &str, body: &str) -> String {
    stream.write_all(&http::request("test", line, "", body)).unwrap();
    Answer::read_despite_reset(stream).text()
}

pub(crate) fn new_workspace(relay: &Relay, name: &str) -> Banner {
    let said = relay.command(&["workspace", "new", name]);
    banner(&Vec::from_iter(said.lines().map(String::from))).unwrap()
}

/// A certificate and its key in PEM, and the trust in it alone.
fn made_for(host: &str) -> ([String; 2], Tls) {
    let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let trust = Tls::ca_pem(made.cert.pem().as_bytes()).unwrap();
    ([made.cert.pem(), made.signing_key.serialize_pem()], trust)
}

/// Writes `HOST.pem` with a new key.
fn add(folder: &Path, host: &str) -> Tls {
    let (pems, trust) = made_for(host);
    fs::write(folder.join(".new"), pems.concat()).unwrap();
    fs::rename(folder.join(".new"), folder.join(format!("{host}.pem"))).unwrap();
    trust
}

fn start(folder: &Path) -> Relay {
    Relay::start(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("WEALD_RELAY_HOSTNAME", "relay.example:8443"),
        ("DROVER_QUIC_LISTEN", "127.0.0.1:0"),
        ("DROVER_TLS_CERT_DIR", folder.to_str().unwrap()),
    ])
}

async fn is_served_over_quic(relay: &Relay, host: &str, trust: &Tls) -> bool {
    let log = relay.log();
    let address = log
        .split(r#""quic_listen":""#)
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();
    let mut tls = rustls::ClientConfig::clone(&trust.config());
    tls.alpn_protocols = vec![drover_transport::quic::Application::weald().alpn.to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let connecting = endpoint.connect_with(config, address.parse().unwrap(), host);
    connecting.unwrap().await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_folder_is_served_by_name_and_only_its_changes_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let (here, (pems, many)) = (folder.path(), made_for("*.many.example"));
    let copies = usual_or_long(18, 4998);
    for n in 0..copies {
        fs::write(here.join(format!("{n}.many.example.pem")), pems.concat()).unwrap();
    }
    let (first, (pems, second)) = (add(here, "a.example"), made_for("b.example"));
    fs::create_dir(here.join("b.example")).unwrap();
    for (name, pem) in ["fullchain.pem", "privkey.pem"].iter().zip(&pems) {
        fs::write(here.join("b.example").join(name), pem).unwrap();
    }
    fs::write(here.join("broken.example.pem"), "?").unwrap();
    fs::write(here.join("misnamed.example.pem"), pems.concat()).unwrap();
    fs::write(here.join("README"), "no certificate").unwrap();

    let relay = start(here);
    assert!(relay.has_said(&format!(r#""loaded":{},"#, copies + 2)));
    assert!(relay.has_said("broken.example.pem holds no certificate"));
    assert!(relay.has_said("misnamed.example.pem: it must be named"));
    let own = relay.endpoint().tls.unwrap();
    for (host, trust, is_served) in [
        ("A.example", &first, true),
        ("b.example", &second, true),
        ("17.many.example", &many, true),
        ("4998.many.example", &many, false),
        ("relay.example", &first, false),
        ("localhost", &own, true),
        ("127.0.0.1", &own, true),
    ] {
        assert_eq!(served(&relay, host, trust).is_some(), is_served, "{host}");
        assert_eq!(
            is_served_over_quic(&relay, host, trust).await,
            is_served,
            "{host}"
        );
    }

    let replaced = add(here, "a.example");
    until(|| served(&relay, "a.example", &replaced).is_some());
    assert!(is_served_over_quic(&relay, "a.example", &replaced).await);
    until(|| relay.has_said("a.example.pem has a new key") && relay.has_said(r#""loaded":1,"removed":0,"#));

    fs::write(here.join("b.example/privkey.pem"), "").unwrap();
    fs::remove_file(here.join("0.many.example.pem")).unwrap();
    let mended = add(here, "broken.example");
    until(|| served(&relay, "broken.example", &mended).is_some() && relay.has_said("the old one stays"));
    until(|| served(&relay, "0.many.example", &many).is_none());
    assert!(served(&relay, "b.example", &second).is_some());
    assert_eq!(relay.log().matches("misnamed.example.pem").count(), 1);
}

#[test]
fn a_workspace_without_a_valid_certificate_shows_in_its_document_and_a_metric() {
    let folder = tempfile::tempdir().unwrap();
    add(folder.path(), "valid.example");
    fs::write(folder.path().join("missing.example.pem"), "?").unwrap();
    for (host, years) in [("expired.example", [2000, 2001]), ("early.example", [4000, 4001])] {
        let (mut params, key) = (
            rcgen::CertificateParams::new([host.to_owned()]).unwrap(),
            rcgen::KeyPair::generate().unwrap(),
        );
        [params.not_before, params.not_after] = years.map(|year| rcgen::date_time_ymd(year, 1, 1));
        let pem = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        fs::write(folder.path().join(format!("{host}.pem")), pem).unwrap();
    }
    let relay = Relay::start(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_TLS_CERT_DIR", folder.path().to_str().unwrap()),
    ]);
    for (name, host, state) in [
        ("valid.example", "valid.example", "valid"),
        ("missing.example", "missing.example", "missing"),
        ("expired.example", "expired.example", "expired"),
        ("early.example", "early.example", "not_yet_valid"),
        ("other", "relay.example", "valid"),
    ] {
        new_workspace(&relay, name);
        let document: serde_json::Value = relay
            .command(&["workspace", "show", name, "--json"])
            .parse()
            .unwrap();
        assert_eq!(
            [
                &document["certificate"]["hostname"],
                &document["certificate"]["state"]
            ],
            [host, state]
        );
        assert!(relay.command(&["workspace", "show", name]).contains(state));
    }
    assert_eq!(relay.metric("drover_tls_workspaces_without_certificate"), 3);
    assert_eq!(relay.metric("drover_tls_certificates_expiring"), 1);
}

#[test]
fn a_folder_that_disappears_keeps_its_certificates_until_the_next_start() {
    let parent = tempfile::tempdir().unwrap();
    let here = parent.path().join("certs");
    fs::create_dir(&here).unwrap();
    let trust = add(&here, "a.example");
    let mut relay = start(&here);
    // A named pipe must not block the scan.
    rustix::fs::mkfifoat(rustix::fs::CWD, here.join("pipe.example.pem"), 0o600.into()).unwrap();
    assert_ends(
        &mut relay.prepare(&["--check-config"]),
        0,
        "pipe.example.pem: not a regular file",
    );
    fs::rename(&here, parent.path().join("moved")).unwrap();
    until(|| relay.has_said("can't be read; the old ones stay"));
    assert!(served(&relay, "a.example", &trust).is_some());
    let (code, said) = relay.kill_and_fail_to_start();
    assert!(code == Some(78) && said.contains("DROVER_TLS_CERT_DIR"), "{said}");
}

/// Founds the workspace, and returns the URLs for a small object and for a part of a large one.
async fn upload_urls(relay: &Relay, invite: &Banner) -> [String; 2] {
    let (workspace, device) = relay.found_with(invite, &[]).await;
    let (endpoint, group) = (relay.endpoint(), workspace.root());
    let mut connection = Connection::connect(&endpoint, &device, &Hello::groups([group]))
        .await
        .unwrap();
    let mut ask = async |request: Request<'_>| {
        let payload = request.encode();
        let answer = connection
            .exchange(encode(&Frame::Blob { payload: &payload }), 13)
            .await
            .unwrap();
        let Ok(Frame::Blob { payload }) = answer.frame() else {
            panic!("not BLOB")
        };
        match Response::decode(payload).unwrap() {
            Response::Upload { url, .. } | Response::PartUpload { url, .. } => Vec::from(url),
            Response::Multipart { session, .. } => session.into(),
            other => panic!("{other:?}"),
        }
    };
    let put = |content: &[u8], ciphertext_bytes| Request::Put {
        workspace: b"",
        group,
        hash: drover_wire::id::Hash(blake3::hash(content).into()),
        ciphertext_bytes,
    };
    let (small, session) = (ask(put(b"sealed", 6)).await, ask(put(b"large", 65 << 20)).await);
    let part = Request::MultipartPart {
        session: &session,
        part_number: 1,
        part_bytes: 64 << 20,
    };
    [small, ask(part).await].map(|url| String::from_utf8(url).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn links_and_blob_urls_use_the_workspaces_own_hostname() {
    let folder = tempfile::tempdir().unwrap();
    let trust = add(folder.path(), "a.example");
    let mut relay = start(folder.path());
    for (name, base) in [
        ("a.example", "https://a.example:8443"),
        ("b.example", "https://relay.example:8443"),
    ] {
        let invite = new_workspace(&relay, name);
        assert!(
            invite.link.starts_with(&format!("{base}/join/")),
            "{}",
            invite.link
        );
        let urls = upload_urls(&relay, &invite).await;
        assert!(
            urls.iter().all(|url| url.starts_with(&format!("{base}/blob/"))),
            "{urls:?}"
        );
        let stream = connect(&relay.address(), "a.example", &trust).unwrap();
        let response = request(stream, &urls[0].replace(base, "PUT "), "sealed");
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    }
    relay.set("DROVER_WORKSPACE_HOSTNAMES", "on");
    relay.kill_and_restart();
    for (name, base) in [
        ("c.example", "https://c.example:8443/"),
        ("../c", "https://relay.example:8443/"),
    ] {
        assert!(new_workspace(&relay, name).link.starts_with(base), "{name}");
    }
}

#[test]
fn a_name_that_gets_no_hostname_is_created_with_advice() {
    let mut relay = Relay::start(&[("DROVER_WORKSPACE_HOSTNAMES", "on")]);
    let create = |relay: &Relay, name: &str| {
        let done = relay
            .prepare(&["workspace", "new", name, "--json"])
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        let banner: serde_json::Value = serde_json::from_slice(&done.stdout).unwrap();
        [
            banner["advice"].to_string(),
            String::from_utf8(done.stderr).unwrap(),
        ]
    };

    for said in create(&relay, "bücher.example") {
        assert!(said.contains(" xn--bcher-kva.example "), "{said}");
    }
    for said in create(&relay, "plain.example") {
        assert!(!said.contains("host name"), "{said}");
    }

    relay.stop();
    for said in create(&relay, "Shop.Example.") {
        assert!(said.contains(" shop.example "), "{said}");
    }
}
