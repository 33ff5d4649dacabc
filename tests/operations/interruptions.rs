//! Commands whose connection to the relay breaks.

use crate::assert_ends;
use drover_test_support::proxy::Proxy;
use drover_test_support::relay::Relay;
use drover_test_support::runs::usual_or_long;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;

/// Forwards to the relay, but drops its answer number `cut` with that connection. Also returns the count of answers.
fn cutting_proxy(relay: &Relay, cut: usize) -> (Proxy, Arc<AtomicUsize>) {
    let proxy = Proxy::start(relay.address());
    let answers = Arc::new(AtomicUsize::new(0));
    let counter = answers.clone();
    proxy.filter_answers(move |_| counter.fetch_add(1, SeqCst) != cut);
    (proxy, answers)
}

fn survives_every_cut(command: &str) {
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill_and_restart();
    // The default run loses only every eighth answer.
    for cut in (0..).step_by(usual_or_long(8, 1)) {
        let banner = relay.command(&["workspace", "new", &format!("cut{cut}")]);
        std::fs::write(relay.data.path().join("invite.log"), &banner).unwrap();
        let invite =
            drover_test_support::relay::banner(&Vec::from_iter(banner.lines().map(String::from))).unwrap();
        let (proxy, answers) = cutting_proxy(&relay, cut);
        let command = command
            .replace("URL", &proxy.url())
            .replace("DEVICE", &format!("{cut}.json"))
            .replace("INVITE", &format!("{} {}", invite.link, invite.code));
        println!("answer {cut} is lost");
        assert_ends(&mut relay.prepare(&Vec::from_iter(command.split(' '))), 0, "");
        if answers.load(SeqCst) <= cut {
            return assert!(cut > 8);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put() {
    survives_every_cut("put blob.key --url URL --device DEVICE --invite INVITE");
}

#[tokio::test(flavor = "multi_thread")]
async fn demo() {
    survives_every_cut("demo --relay URL --bootstrap-from-log invite.log");
}

#[test]
fn a_portals_page_costs_a_download_no_progress() {
    let portal = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill_and_restart();
    let url = relay.url().to_string();
    let hash = relay.command(&[
        "put",
        "blob.key",
        "--url",
        &url,
        "--invite",
        &relay.link,
        &relay.code,
    ]);
    let object = std::fs::read(relay.data.path().join("blob.key")).unwrap();
    relay.set(
        "DROVER_PUBLIC_URL",
        &format!("http://{}", portal.local_addr().unwrap()),
    );
    relay.kill_and_restart();
    let answers = [
        [
            b"HTTP/1.1 200 OK\r\nETag: x\r\nContent-Length: 32\r\n\r\n",
            &object[..20],
        ]
        .concat(),
        b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\nPlease log in".to_vec(),
        [
            b"HTTP/1.1 206 Partial Content\r\nContent-Length: 12\r\n\r\n",
            &object[20..],
        ]
        .concat(),
    ];
    thread::spawn(move || {
        for (answer, mut client) in answers.iter().zip(portal.incoming().flatten()) {
            let _ = client.read(&mut [0; 4096]).and_then(|_| client.write_all(answer));
        }
    });
    relay.command(&["get", hash.trim(), "copy"]);
}

#[test]
fn demo_explains_a_used_invite_and_a_proxys_close() {
    use tokio_tungstenite::tungstenite::{self, protocol::CloseFrame};
    let relay = Relay::start(&[]);
    std::fs::write(
        relay.data.path().join("invite.log"),
        relay.command(&["workspace", "new", "demo"]),
    )
    .unwrap();
    let demo = |url: &str| relay.prepare(&["demo", "--relay", url, "--bootstrap-from-log", "invite.log"]);
    assert_ends(&mut demo(&relay.url().to_string()), 0, "");
    assert_ends(&mut demo(&relay.url().to_string()), 64, "used, expired");

    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("ws://{}", proxy.local_addr().unwrap());
    thread::spawn(move || {
        for mut client in proxy.incoming().flatten().flat_map(tungstenite::accept) {
            let _ = client.close(Some(CloseFrame {
                code: 1011.into(),
                reason: "no back end".into(),
            }));
            while client.read().is_ok() {}
        }
    });
    assert_ends(&mut demo(&url), 69, "code 1011 no back end");
}
