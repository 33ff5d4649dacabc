//! A running relay: signals, its log, renewal, short memory.

use crate::{Process, assert_ends, certificate, tls_settings, until};
use drover_client::wire::weald::frame::Frame;
use drover_client::{Connection, Endpoint, Hello, MemoryStore, SealedEnvelope, Tls};
use drover_test_support::relay::Relay;
use rustix::process::Signal;
use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

#[test]
fn sighup_reloads_and_user_signals_do_nothing() {
    let mut relay = Relay::start(&[]);
    assert!(relay.has_said("no store found"));
    fs::write(
        relay.data.path().join("relay.toml"),
        "[relay]\nlog_level = 'debug'\nlive = 'off'",
    )
    .unwrap();
    for kind in [Signal::USR1, Signal::USR2, Signal::HUP] {
        relay.signal(kind);
    }
    until(|| relay.has_said(r#""log_level":"debug""#));
    assert!(relay.has_said("WEALD_RELAY_LIVE has changed and needs a restart"));
    relay.restart_cleanly();
    assert!(!relay.has_said("no store found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_whose_output_is_blocked_starts_serves_and_stops() {
    let mut relay = Relay::start(&[("WEALD_RELAY_JANITOR_INTERVAL_MS", "50")]);
    relay.kill();
    let (_unread, mut full) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(b"x").is_ok() {}
    full.set_nonblocking(false).unwrap();
    let full = OwnedFd::from(full);
    let mut command = relay.prepare(&[]);
    relay.child = Process(
        command
            .stdout(full.try_clone().unwrap())
            .stderr(full)
            .spawn()
            .unwrap(),
    );
    until(|| relay.prepare(&["healthcheck"]).output().unwrap().status.success());
    relay.found(&[]).await;
    relay.signal(Signal::TERM);
    assert!(until(|| relay.child.try_wait().unwrap()).success());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_client_after_a_renewal_gets_the_new_certificate() {
    let folder = tempfile::Builder::new()
        .prefix("a-path-that-resembles-a-secret-0123")
        .tempdir()
        .unwrap();
    let files = certificate(folder.path());
    let relay = Relay::start(&tls_settings(&files));
    let endpoint = || Endpoint {
        url: relay
            .address()
            .replace("127.0.0.1", "wss://localhost")
            .parse()
            .unwrap(),
        tls: Some(Tls::ca_pem(&fs::read(&files[0]).unwrap()).unwrap()),
    };
    Connection::open(&endpoint()).await.unwrap();
    assert!(
        relay
            .private("/metrics")
            .contains("\ndrover_tls_certificate_days_left ")
    );
    let old_key = fs::read(&files[1]).unwrap();
    let renewed = tempfile::tempdir().unwrap();
    for (new, old) in certificate(renewed.path()).iter().zip(&files) {
        fs::File::open(new)
            .unwrap()
            .set_modified(fs::metadata(old).unwrap().modified().unwrap())
            .unwrap();
        fs::rename(new, old).unwrap();
    }
    Connection::open(&endpoint()).await.unwrap();
    until(|| relay.has_said("has a new key"));

    fs::write(&files[1], old_key).unwrap();
    Connection::open(&endpoint()).await.unwrap();
    let cause = format!("{}: the key does not match", files[1]);
    until(|| relay.has_said(&cause));
    assert_ends(&mut relay.prepare(&["--check-config"]), 78, &cause);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hop_count_that_is_too_high_is_logged() {
    let relay = Relay::start(&[("WEALD_RELAY_TRUSTED_PROXY_HOPS", "2")]);
    assert!(Connection::open(&relay.endpoint()).await.is_err());
    until(|| relay.has_said(r#""entries":0,"hops":2"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_read_in_pages_is_the_same_backfill() {
    let mut relay = Relay::start(&[("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "0")]);
    let (workspace, device) = relay.found(&[]).await;
    let (group, endpoint) = (workspace.root(), relay.endpoint());
    let connect = async || {
        Connection::connect(&endpoint, &device, &Hello::groups([group]))
            .await
            .unwrap()
    };
    let mut writer = connect().await;
    for n in 0..40 {
        writer
            .send_envelope(&SealedEnvelope::new(group, 1, vec![n; 200_000]).unwrap())
            .await
            .unwrap();
    }
    for limit in ["512", "1"] {
        relay.set("DROVER_OUTBOUND_MIB", limit);
        relay.kill_and_restart();
        let mut reader = connect().await;
        reader.subscribe(group, 1).await.unwrap();
        // Answered after the backfill.
        reader.send(&Frame::Access { body: &[] }).await.unwrap();
        let mut contents = Vec::new();
        while let Frame::Push { envelope } = reader.recv().await.unwrap().frame().unwrap() {
            contents.push(envelope[1000]);
        }
        assert_eq!(contents, (0..36).collect::<Vec<u8>>(), "{limit} MiB");
        reader.reconcile(group, &MemoryStore::new()).await.unwrap();
    }
}
