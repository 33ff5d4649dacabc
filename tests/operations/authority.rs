//! An ACME authority that can be told to misbehave, and that has renewal information. It issues without a challenge.
#![cfg(feature = "acme")]

use crate::operator::TOKENS;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use drover_client::Tls;
use drover_test_support::relay::Relay;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use tempfile::NamedTempFile;
use x509_cert::der::Decode as _;

/// A status, further header lines and a body.
pub(crate) type Reply = (u16, String, String);
/// Given a path and a payload, it may answer in the authority's place.
type Rule = Box<dyn Fn(&str, &Value) -> Option<Reply> + Send>;

pub(crate) fn problem(status: u16, kind: &str, detail: &str, headers: &str) -> Reply {
    let body = json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail });
    (status, headers.to_owned(), body.to_string())
}

pub(crate) struct State {
    base: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
    rule: Rule,
    /// Each request's path and payload.
    pub(crate) seen: Vec<(String, Value)>,
    /// Each order's request, and its certificate once it has one.
    pub(crate) orders: Vec<(Value, Option<String>)>,
}

pub(crate) struct Authority {
    state: Arc<Mutex<State>>,
    root_file: NamedTempFile,
    pub(crate) root: Tls,
}

struct PublicKey(Vec<u8>);

impl rcgen::PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// The identifier of the certificate of an order. Its serial number has the highest bit set, and so a leading zero.
pub(crate) fn certificate_id(order: u8) -> String {
    format!("{}.{}", BASE64.encode(b"issuer"), BASE64.encode([0, 0x80, order]))
}

impl State {
    fn issue(&self, order: usize, request: &str) -> String {
        let request = x509_cert::request::CertReq::from_der(&BASE64.decode(request).unwrap()).unwrap();
        let key = PublicKey(request.info.public_key.subject_public_key.raw_bytes().to_vec());
        let host = self.orders[order].0["identifiers"][0]["value"].as_str().unwrap();
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.not_before = (SystemTime::now() - Duration::from_secs(60)).into();
        params.not_after = params.not_before + Duration::from_secs(90 * 86_400);
        params.serial_number = Some(vec![0x80, order as u8].into());
        params.use_authority_key_identifier_extension = true;
        params.signed_by(&key, &self.issuer).unwrap().pem()
    }

    fn answer(&mut self, path: &str, payload: Value) -> Reply {
        self.seen.push((path.to_owned(), payload.clone()));
        if let Some(reply) = (self.rule)(path, &payload) {
            return reply;
        }
        let (base, (step, number)) = (
            self.base.clone(),
            path[1..].split_once('/').unwrap_or((&path[1..], "")),
        );
        let at = number.parse().unwrap_or(self.orders.len());
        match step {
            "directory" => {
                let names = ["newNonce", "newAccount", "newOrder", "renewalInfo"];
                let directory = Value::from_iter(names.map(|name| (name, format!("{base}/{name}"))));
                return (200, String::new(), directory.to_string());
            }
            "newNonce" | "newAccount" => {
                return (200, format!("Location: {base}/account\r\n"), String::new());
            }
            "renewalInfo" => return window("2999-01-01", "2999-01-02"),
            "certificate" => return (200, String::new(), self.orders[at].1.clone().unwrap()),
            "newOrder" => self.orders.push((payload, None)),
            "finalize" => self.orders[at].1 = Some(self.issue(at, payload["csr"].as_str().unwrap())),
            _ => {}
        }
        let (request, certificate) = &self.orders[at];
        let order = json!({
            "status": if certificate.is_some() { "valid" } else { "ready" }, "authorizations": [], "replaces": request["replaces"],
            "finalize": format!("{base}/finalize/{at}"), "certificate": format!("{base}/certificate/{at}"),
        });
        (200, format!("Location: {base}/order/{at}\r\n"), order.to_string())
    }
}

/// Renewal information with these two days.
pub(crate) fn window(start: &str, end: &str) -> Reply {
    let window = json!({ "start": format!("{start}T00:00:00Z"), "end": format!("{end}T00:00:00Z") });
    (
        200,
        "Retry-After: 21600\r\n".to_owned(),
        json!({ "suggestedWindow": window }).to_string(),
    )
}

fn serve(socket: TcpStream, tls: Arc<ServerConfig>, state: &Mutex<State>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(tls).unwrap(), socket));
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let signed: Value = serde_json::from_slice(&body).unwrap_or_default();
        let payload = BASE64
            .decode(signed["payload"].as_str().unwrap_or_default())
            .unwrap();
        let payload = serde_json::from_slice(&payload).unwrap_or_default();
        let (status, headers, body) = state
            .lock()
            .unwrap()
            .answer(head.split(' ').nth(1).unwrap(), payload);
        let length = body.len();
        let reply = format!(
            "HTTP/1.1 {status} -\r\n{headers}Replay-Nonce: a\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        stream.get_mut().write_all(reply.as_bytes())?;
    }
}

impl Authority {
    pub(crate) fn start(rule: impl Fn(&str, &Value) -> Option<Reply> + Send + 'static) -> Self {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(b"issuer".to_vec());
        let issuer = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        let (key, own) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(),
        );
        let own = own.signed_by(&key, &issuer).unwrap();
        let tls = ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let tls = tls
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = Arc::new(
            tls.with_single_cert(vec![own.into()], key.serialize_der().try_into().unwrap())
                .unwrap(),
        );
        let (listener, root_file) = (
            TcpListener::bind("127.0.0.1:0").unwrap(),
            NamedTempFile::new().unwrap(),
        );
        std::fs::write(&root_file, issuer.pem()).unwrap();
        let root = Tls::ca_pem(issuer.pem().as_bytes()).unwrap();
        let state = Arc::new(Mutex::new(State {
            base: format!("https://{}", listener.local_addr().unwrap()),
            issuer,
            rule: Box::new(rule),
            seen: Vec::new(),
            orders: Vec::new(),
        }));
        let shared = state.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let (tls, state) = (tls.clone(), shared.clone());
                std::thread::spawn(move || serve(socket, tls, &state));
            }
        });
        Self {
            state,
            root_file,
            root,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// From now on, it answers every request itself.
    pub(crate) fn recover(&self) {
        self.state().rule = Box::new(|_, _| None);
    }

    /// A relay that uses it, and gives each workspace a host name.
    pub(crate) fn relay(&self) -> Relay {
        let directory = format!("{}/directory", self.state().base);
        let settings = [
            ("WEALD_RELAY_TLS", "acme"),
            ("DROVER_WORKSPACE_HOSTNAMES", "on"),
            ("DROVER_ACME_DIRECTORY_URL", &directory),
            ("SSL_CERT_FILE", self.root_file.path().to_str().unwrap()),
        ];
        Relay::start(&[&settings[..], &TOKENS].concat())
    }
}
