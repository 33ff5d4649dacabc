//! Pushes to iOS, against a double that applies the rules of Apple's provider API.

use crate::skald::push::*;
use crate::skald::support::*;
use aws_lc_rs::signature::ECDSA_P256_SHA256_FIXED;
use base64::prelude::*;
use hyper::{Method, Version, http::request::Parts};
use serde_json::{Value, json};
use std::sync::Arc;
use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const TEAM: &str = "DEF123GHIJ";
const KEY_ID: &str = "ABC123DEFG";
const APP: &str = "net.example.app";
const DEVICE: &str = "00fc13adff785122b4ad28809a3420982341241421348097878e577c991de8f0";

/// A key as Apple encodes it: PKCS#8 that repeats the curve inside the key, without a final line end.
pub(crate) fn p8(key: &rcgen::KeyPair) -> String {
    let (der, curve) = (key.serialize_der(), b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07");
    let parts: [&[u8]; 8] = [
        b"\x30\x81\x93\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01",
        curve,
        b"\x04\x79\x30\x77\x02\x01\x01\x04\x20",
        &der[36..68],
        b"\xa0\x0a",
        curve,
        b"\xa1\x44\x03\x42\x00",
        key.public_key_raw(),
    ];
    let text = BASE64_STANDARD.encode(parts.concat());
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!(
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----",
        lines.join("\n")
    )
}

/// The status and reason with which APNs refuses a request.
fn refusal(key: &rcgen::KeyPair, head: &Parts, body: &[u8]) -> Option<(u16, &'static str)> {
    assert_eq!(head.version, Version::HTTP_2, "APNs speaks nothing else");
    let value = |name| header(head, name);
    let jwt = value("authorization").strip_prefix("bearer ");
    let [signer, claims] = jwt
        .and_then(|jwt| verified(jwt, &ECDSA_P256_SHA256_FIXED, key))
        .unwrap_or_default();
    let is_ours = signer["alg"] == "ES256" && signer["kid"] == KEY_ID && claims["iss"] == TEAM;
    let age = unix_secs().saturating_sub(claims["iat"].as_u64().unwrap_or(0));
    let device = head
        .uri
        .path()
        .strip_prefix("/3/device/")
        .filter(|token| !token.contains('/'));
    let id: Vec<_> = value("apns-id").split('-').map(str::len).collect();
    let is_visible = ["alert", "badge", "sound"]
        .iter()
        .any(|name| parse(body)["aps"].get(name).is_some());
    // Apple may also take a type that does not match the payload, and then delay or drop the notification.
    let (push_type, priorities) = if is_visible {
        ("alert", &["", "10", "5", "1"][..])
    } else {
        ("background", &["5"][..])
    };
    let rules = [
        (head.method != Method::POST, 405, "MethodNotAllowed"),
        (device.is_none(), 404, "BadPath"),
        (
            head.headers.len() != head.headers.keys_len(),
            400,
            "DuplicateHeaders",
        ),
        (jwt.is_none(), 403, "MissingProviderToken"),
        (!is_ours, 403, "InvalidProviderToken"),
        (age > 3600, 403, "ExpiredProviderToken"),
        (device != Some(DEVICE), 400, "BadDeviceToken"),
        (value("apns-topic").is_empty(), 400, "MissingTopic"),
        (value("apns-topic") != APP, 400, "DeviceTokenNotForTopic"),
        (value("apns-push-type") != push_type, 400, "InvalidPushType"),
        (!priorities.contains(&value("apns-priority")), 400, "BadPriority"),
        (id != [0] && id != [8, 4, 4, 4, 12], 400, "BadMessageId"),
        (value("apns-collapse-id").len() > 64, 400, "BadCollapseId"),
        (body.len() > 4096, 413, "PayloadTooLarge"),
    ];
    let broken = rules.into_iter().find(|(is_broken, ..)| *is_broken);
    broken.map(|(_, status, reason)| (status, reason))
}

struct Apple {
    service: Service,
    key: rcgen::KeyPair,
    _folder: TempDir,
}

impl Apple {
    /// The double, which ignores its first `dead` connections, and a relay with the `.p8` file and an offline iPhone.
    async fn start(dead: usize, settings: &[(&str, &str)]) -> (Self, Home) {
        let (service, key) = (
            Service::start(dead).await,
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(format!("AuthKey_{KEY_ID}.p8"));
        std::fs::write(&file, p8(&key)).unwrap();
        let usual = [
            ("DROVER_SKALD_PUSH_APNS_URL", &*service.url),
            ("DROVER_SKALD_PUSH_APNS_TEAM_ID", TEAM),
            ("APNS_KEY_PATH", file.to_str().unwrap()),
            ("APNS_BUNDLE_ID", APP),
        ];
        let home = Home::new(&[&usual, settings].concat()).await;
        register(&home, Device::ios(DEVICE)).await;
        (
            Self {
                service,
                key,
                _folder: folder,
            },
            home,
        )
    }

    /// Answers by the rules, or with `otherwise` if the request keeps them. Returns the request and the reason.
    async fn answer(&mut self, otherwise: (u16, &'static str)) -> (Parts, Value, &'static str) {
        let mut given = "";
        let respond = |head: &Parts, body: &[u8]| {
            let (status, reason) = refusal(&self.key, head, body).unwrap_or(otherwise);
            given = reason;
            (
                status,
                if status == 200 {
                    Value::Null
                } else {
                    json!({"reason": reason})
                },
            )
        };
        let (head, body) = self.service.serve(respond).await;
        (head, parse(&body), given)
    }

    async fn accept(&mut self) -> (Parts, Value) {
        let (head, body, reason) = self.answer((200, "")).await;
        assert_eq!(reason, "");
        (head, body)
    }
}

#[tokio::test]
async fn content_and_wake_are_urgent_alerts_even_after_a_dead_connection() {
    let (mut apple, mut home) = Apple::start(1, &[]).await;
    home.store(0..1, 2625).await;
    let (content, body) = apple.accept().await;
    assert_eq!(body["aps"]["mutable-content"], 1);
    assert!(body["d"]["from"].is_string());
    home.store(1..2, 2626).await;
    let (mut wake, body) = apple.accept().await;
    assert_eq!(body["d"]["wake"], true);
    assert_eq!(
        [header(&content, "apns-priority"), header(&wake, "apns-priority")],
        ["10"; 2]
    );
    assert_eq!(header(&wake, "authorization"), header(&content, "authorization"));
    assert_ne!(header(&wake, "apns-id"), header(&content, "apns-id"));

    wake.headers
        .insert("apns-push-type", "background".parse().unwrap());
    assert!(refusal(&apple.key, &wake, body.to_string().as_bytes()).is_some());
}

#[tokio::test]
async fn no_setting_makes_a_payload_too_large() {
    let (mut apple, mut home) = Apple::start(0, &[("DROVER_SKALD_PUSH_CONTENT_MAX_B64", "9000")]).await;
    for (n, bytes, has_content) in [(0, 2811, true), (1, 2812, false), (2, 3000, false)] {
        home.store(n..n + 1, bytes).await;
        assert_eq!(apple.accept().await.1["d"]["c"].is_string(), has_content);
    }
}

#[tokio::test]
async fn a_final_refusal_is_sent_once_logged_with_its_cause_and_costs_no_token() {
    let (mut apple, mut home) = Apple::start(0, &[]).await;
    let refusals = [
        (
            403,
            "BadEnvironmentKeyIdInToken",
            "limited to the other environment",
        ),
        (400, "TopicDisallowed", "DROVER_SKALD_PUSH_APNS_BUNDLE_ID is not"),
        (413, "PayloadTooLarge", ""),
    ];
    for (n, (status, reason, advice)) in (0..).zip(refusals) {
        home.store(n..n + 1, 9).await;
        assert_eq!(apple.answer((status, reason)).await.2, reason);
        wait_for_outcome(&home, "failed", u64::from(n) + 1).await;
        assert!(apple.service.requests.is_empty());
        wait_for_log(&home, &format!("{status} {reason}")).await;
        assert!(home.relay.has_said(advice), "{}", home.relay.log());
    }
    home.store(3..4, 9).await;
    apple.accept().await;
    assert_eq!(collect(&home).await, [0, 1, 2, 3]);

    register(&home, Device::ios("ab/../c?")).await;
    home.store(4..5, 9).await;
    let (head, _, reason) = apple.answer((200, "")).await;
    assert_eq!(
        (head.uri.path(), reason),
        ("/3/device/ab%2F%2E%2E%2Fc%3F", "BadDeviceToken")
    );
    wait_for_log(&home, "development builds need DROVER_SKALD_PUSH_APNS_SANDBOX=on").await;
}

#[tokio::test]
async fn a_wrong_key_id_is_named_in_the_log() {
    let (mut apple, mut home) = Apple::start(0, &[("DROVER_SKALD_PUSH_APNS_KEY_ID", "XYZ123DEFG")]).await;
    home.store(0..1, 9).await;
    apple.answer((200, "")).await;
    wait_for_log(&home, "403 InvalidProviderToken").await;
    assert!(home.relay.has_said("do not belong together"));
}

#[tokio::test]
async fn only_an_expired_provider_token_is_renewed_and_410_forgets_the_device() {
    let (mut apple, mut home) = Apple::start(0, &[]).await;
    home.store(0..1, 9).await;
    let (mut tokens, mut ids) = (Vec::new(), Vec::new());
    for answer in [
        (429, "TooManyRequests"),
        (403, "ExpiredProviderToken"),
        (410, "Unregistered"),
    ] {
        let (head, _, reason) = apple.answer(answer).await;
        assert_eq!(reason, answer.1);
        tokens.push(header(&head, "authorization").to_owned());
        ids.extend(["apns-id", "apns-collapse-id"].map(|name| header(&head, name).to_owned()));
    }
    assert!(
        ids.iter().all(|id| *id == ids[0]),
        "a phone shows all attempts as one: {ids:?}"
    );
    assert!(tokens[0] == tokens[1] && tokens[1] != tokens[2]);
    assert_token_forgotten(&mut home, 1).await;
}

#[tokio::test]
async fn after_a_server_error_a_push_waits_until_a_newer_one_replaces_it() {
    let (mut apple, mut home) = Apple::start(0, &[]).await;
    let waiting = r#"drover_skald_pushes_waiting{service="apns"}"#;
    home.store(0..1, 9).await;
    apple.answer((503, "ServiceUnavailable")).await;
    wait_for_log(&home, "a push is delayed").await;
    assert_eq!(home.relay.metric(waiting), 1);
    home.store(1..2, 3000).await;
    assert_eq!(apple.accept().await.1["d"]["wake"], true);
    wait_for_outcome(&home, "sent", 1).await;
    let series = [
        waiting,
        "drover_skald_pushes_replaced_total",
        "drover_skald_pushes_failed_total",
    ];
    assert_eq!(series.map(|name| home.relay.metric(name)), [0, 1, 0]);
}

#[tokio::test]
async fn a_silent_google_delays_no_iphone() {
    let (mut google, file) = (Service::start(0).await, NamedTempFile::new().unwrap());
    let account = crate::skald::google::account(&format!("{}/token", google.url));
    std::fs::write(&file, account.to_string()).unwrap();
    let settings = [
        ("DROVER_SKALD_PUSH_MODE", "apns,fcm"),
        ("DROVER_SKALD_PUSH_FCM_URL", &google.url),
        ("DROVER_SKALD_PUSH_FCM_KEY_FILE", file.path().to_str().unwrap()),
        // Android's notifications fill their own queue.
        ("DROVER_SKALD_PUSH_QUEUE", "64"),
    ];
    let (mut apple, mut home) = Apple::start(0, &settings).await;
    let android = Client::connect(&home.at, &home.b, home.id, &Device::android("")).await;
    android.unwrap().close().await;
    for n in 0..64 {
        home.agent.send(&numbered(&home.b, n, 9)).await.unwrap();
    }
    let _unanswered = soon(google.requests.recv()).await;
    home.store(0..1, 9).await;
    apple.accept().await;
    assert_eq!(home.relay.metric("drover_skald_pushes_dropped_total"), 0);
}

#[tokio::test]
async fn pushes_share_one_tunnel_through_https_proxy() {
    let (proxy, roots) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        NamedTempFile::new().unwrap(),
    );
    let made = rcgen::generate_simple_self_signed(["apple.invalid".to_owned()]).unwrap();
    std::fs::write(&roots, made.cert.pem()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![made.cert.into()],
            made.signing_key.serialize_der().try_into().unwrap(),
        )
        .unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let settings = [
        ("DROVER_SKALD_PUSH_APNS_URL", "https://apple.invalid"),
        ("HTTPS_PROXY", &format!("http://{}", proxy.local_addr().unwrap())),
        ("SSL_CERT_FILE", roots.path().to_str().unwrap()),
    ];
    let (mut apple, mut home) = Apple::start(0, &settings).await;
    home.store(0..5, 9).await;

    let (mut tunnel, mut head) = (soon(proxy.accept()).await.unwrap().0, Vec::new());
    drop(proxy);
    while !head.ends_with(b"\r\n\r\n") {
        head.push(tunnel.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"CONNECT apple.invalid:443 HTTP/1.1\r\n"));
    tunnel.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    let mut secured = tokio_rustls::TlsAcceptor::from(Arc::new(tls))
        .accept(tunnel)
        .await
        .unwrap();
    let mut plain = TcpStream::connect(&apple.service.url["http://".len()..])
        .await
        .unwrap();
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut secured, &mut plain).await });
    for _ in 0..5 {
        apple.accept().await;
    }
    wait_for_outcome(&home, "sent", 5).await;
}
