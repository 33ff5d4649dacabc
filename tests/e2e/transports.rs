//! The client library and the tools over QUIC.

use crate::bench::{bench, figure, measured, read, rows};
use drover_client::wire::id::CallId;
use drover_client::{
    Call, CallEvent, Client, Connection, Cursor, Endpoint, Error, Event, Hello, Identity, SealedEnvelope,
    Transport, call,
};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Relay, program};
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::soon;
use rustix::process::{Pid, Signal, kill_process_group};
use std::assert_matches;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

const QUIC: [(&str, &str); 2] = [("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC", "on")];

fn quic(relay: &Relay) -> Endpoint {
    Endpoint {
        url: format!("quic://{}", relay.address()).parse().unwrap(),
        ..relay.endpoint()
    }
}

async fn open_quic(relay: &Relay) -> Result<Connection, Error> {
    Connection::open_with(&drover_client::Dialer::new(quic(relay)).force(Transport::Quic)).await
}

fn certificate(relay: &Relay) -> String {
    relay.data.path().join("dev-cert.pem").display().to_string()
}

#[test]
fn the_demo_runs_over_quic() {
    let done = isolated(program()).args(["demo", "--quic"]).output().unwrap();
    let printed = String::from_utf8_lossy(&done.stdout);
    assert!(
        done.status.success() && printed.contains("quic://") && printed.contains("finds it 0 times"),
        "{done:?}"
    );
}

/// A reader that sends nothing finds the relay again after a drain and after SIGKILL, and gets each envelope once.
#[tokio::test(flavor = "multi_thread")]
async fn a_quic_client_catches_up_and_resumes_after_restarts() {
    let mut relay = Relay::start(&QUIC);
    let member = Identity::generate();
    let (workspace, founder) = relay.found(&[member.public()]).await;
    let group = workspace.root();
    let [writer, reader] = [founder, member].map(|identity| {
        Client::builder(quic(&relay), identity)
            .groups([group])
            .transport(Transport::Quic)
            .start()
            .unwrap()
    });
    let send =
        |number: u32| writer.send(SealedEnvelope::new(group, 1, number.to_be_bytes().to_vec()).unwrap());
    // These are more envelopes than one replay holds.
    futures_util::future::try_join_all((0..600).map(send))
        .await
        .unwrap();
    let mut events = reader.subscribe(group, Cursor::Stored).await.unwrap();
    let mut seen = BTreeSet::new();
    let mut receive = async |count| {
        while seen.len() < count {
            let event = soon(events.next()).await;
            if let Event::Envelope(envelope) = event.unwrap() {
                assert!(seen.insert(envelope.seq()));
            }
        }
    };
    receive(600).await;
    assert_eq!(reader.publish_handshake(group, &b"commit"[..]).await.unwrap(), 0);
    relay.restart_cleanly();
    send(600).await.unwrap();
    receive(601).await;
    relay.kill_and_restart();
    send(601).await.unwrap();
    receive(602).await;
    assert_eq!(reader.dialer().transport(), Some(Transport::Quic));
}

#[tokio::test(flavor = "multi_thread")]
async fn racing_handshakes_ascend_over_quic_and_websocket() {
    let relay = Relay::start(&QUIC);
    let (workspace, founder) = relay.found(&[]).await;
    let group = workspace.root();

    let mut members = [
        open_quic(&relay).await.unwrap(),
        Connection::open(&relay.endpoint()).await.unwrap(),
    ];
    for member in &mut members {
        member
            .authenticate(&founder, &Hello::groups([group]))
            .await
            .unwrap();
    }
    drover_test_support::handshakes::assert_a_race_keeps_the_order(&mut members, group).await;
}

#[tokio::test]
async fn the_automatic_choice_takes_quic_when_tcp_is_silent() {
    let address = drover_test_support::relay::free_address();
    let _silent = std::net::TcpListener::bind(&address).unwrap();
    let relay = Relay::start(&[QUIC[0], QUIC[1], ("DROVER_QUIC_LISTEN", &address)]);
    let endpoint = Endpoint {
        url: format!("quic://{address}").parse().unwrap(),
        ..relay.endpoint()
    };
    assert_eq!(
        Connection::open(&endpoint).await.unwrap().transport(),
        Transport::Quic
    );
}

#[tokio::test]
async fn a_full_relay_is_the_same_error_as_over_websocket() {
    let relay = Relay::start(&[QUIC[0], QUIC[1], ("WEALD_RELAY_MAX_CONNECTIONS", "1")]);
    let _first = open_quic(&relay).await.unwrap();
    let refused = open_quic(&relay).await.err().unwrap();
    assert_matches!(refused, Error::Unavailable { status: 503, .. }, "{refused}");
}

#[tokio::test]
async fn a_call_carries_frames_that_fit_a_datagram_and_frames_that_do_not() {
    let relay = Relay::start(&QUIC);
    let member = Identity::generate();
    let (workspace, founder) = relay.found(&[member.public()]).await;
    let join = async |identity| {
        let mut connection = open_quic(&relay).await.unwrap();
        connection
            .authenticate(identity, &Hello::groups([workspace.root()]))
            .await
            .unwrap();
        Call::join(
            connection,
            CallId([1; 16]),
            workspace.root(),
            1,
            call::ANSWER,
            b"",
        )
        .await
        .unwrap()
    };
    let (mut speaker, mut listener) = (join(&founder).await, join(&member).await);
    for size in [160, 1500] {
        speaker.send([0; 4], size as u64, &vec![7; size]).await.unwrap();
        let event = soon(listener.next()).await;
        assert_matches!(event, Ok(CallEvent::Media { ct, .. }) if ct == vec![7; size]);
    }
}

#[test]
fn conform_passes_over_quic() {
    let relay = Relay::start(&QUIC);
    let (url, ca) = (quic(&relay).url.to_string(), certificate(&relay));
    // A transport carries every form and every malformed frame alike, so the default run has the smallest and largest.
    let frames: &[&str] = usual_or_long(
        &[
            "--form=array",
            "--only=frame.empty",
            "--only=frame.truncated",
            "--only=frame.size",
        ][..],
        &["--only=frame"][..],
    );
    let done = isolated(program())
        .args(["conform", &url, "--ca", &ca, "--invite", &relay.link, &relay.code])
        .args(["websocket", "bye", "sub", "access.admits"].map(|rules| format!("--only={rules}")))
        .args(frames)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&done.stdout);
    assert!(
        done.status.success() && printed.contains(" 0 failed"),
        "{printed}{}",
        String::from_utf8_lossy(&done.stderr)
    );
    assert!(printed.contains("applies to WebSocket only"));
}

#[test]
fn bench_takes_a_quic_url_and_verifies_the_certificate_or_warns() {
    let (relay, other) = (Relay::start(&QUIC), Relay::start(&QUIC));
    let keys = other.data.path().join("keys").display().to_string();
    let line = format!(
        "fanout-paced --connections 2 --seconds 0.2 --runs 1 --no-baselines --url {}",
        quic(&relay).url
    );
    let invite = format!("--invite {} {} --save-keys {keys}", relay.link, relay.code);
    let stderr =
        |more: String, code| String::from_utf8(bench(&format!("{line} {more}"), code).stderr).unwrap();
    assert!(stderr(format!("{invite} --ca {}", certificate(&other)), 69).contains("certificate"));
    assert_eq!(stderr(format!("{invite} --ca {}", certificate(&relay)), 0), "");
    assert!(
        stderr(invite, 69).contains("cannot verify the certificate"),
        "warns before the spent invite is refused"
    );
    let report = bench(&format!("{line} --keys {keys}"), 0).stdout;
    assert!(String::from_utf8_lossy(&report).contains("cannot verify the certificate"));
}

#[test]
fn media_in_datagrams_is_compared_with_both_quic_forwarders() {
    let load = usual_or_long("--calls 1 --participants 2", "--calls 2");
    let report = measured(&format!("media --spawn {load} --transports quic-datagrams"));
    for name in ["media", "raw-quinn-proto", "raw-quinn-tokio"] {
        assert!(figure(rows(&report, name)[0], "ops") > 0.0, "{name}");
    }
    assert_eq!(report["multiples"].as_array().unwrap().len(), 2);
    assert!(report["conditions"].to_string().contains("cubic"), "{report:#}");
}

/// The shipped script measures calls and a stalled group over every transport at 2 % loss and 40 ms delay. Only lower
/// bounds are asserted, which a busy machine cannot break; docs/lab/quic-experiments.md has the ratios.
#[test]
#[ignore = "needs the emulated link"]
fn transports_are_compared_through_a_lossy_link() {
    let json = tempfile::NamedTempFile::new().unwrap();
    let done = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/benches/link"))
        .args(["--delay", "40", "--loss", "2", "--", program()])
        .args(
            "bench compare-transports --spawn --calls 1 --connections 2 --seconds 1.1 --runs 1 --json"
                .split(' '),
        )
        .arg(json.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{stderr}");
    let report = read(json.path());
    assert!(report["conditions"].to_string().contains("recovery calls"));
    assert!(
        report["conditions"]["Link"].to_string().contains("(drover)"),
        "our own link is the default"
    );
    let (calls, stalls) = (rows(&report, "call"), rows(&report, "chat-beside-stall"));
    let transports: Vec<_> = calls.iter().map(|row| &row["settings"]["transport"]).collect();
    assert_eq!(transports, ["wss", "ws", "quic-streams", "quic-datagrams"]);
    assert!(
        calls.iter().all(|row| figure(row, "min_ms") > 75.0),
        "MEDIA crosses the link twice"
    );
    assert!(
        stalls.iter().all(|row| figure(row, "min_ms") > 37.0),
        "a PUSH crosses it once"
    );
    assert!(figure(calls[3], "lost") > 0.0, "datagrams are not retransmitted");
    assert!(
        figure(stalls[0], "p99_ms") > 200.0,
        "a stalled group blocks its WebSocket"
    );
}

/// A process and its children, which are terminated when it is dropped.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs chromium"]
fn the_browser_demo_receives_the_call_over_both_transports_in_chromium() {
    Command::new("chromium")
        .arg("--version")
        .output()
        .expect("chromium is installed");
    let start = |command: &mut Command| ProcessGroup(command.process_group(0).spawn().unwrap());
    let mut demo = start(
        isolated(program())
            .args(["demo", "--browser"])
            .stdout(Stdio::piped()),
    );
    let line = BufReader::new(demo.0.stdout.as_mut().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let profile = tempfile::tempdir().unwrap();
    let mut browser = start(
        Command::new("timeout")
            .args("120 chromium --headless --disable-gpu --no-first-run --enable-logging=stderr --no-proxy-server".split(' '))
            .args(["--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"])
            .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .args(line.split(' ').nth(1))
            .stdout(Stdio::null())
            .stderr(Stdio::piped()),
    );
    let mut console = BufReader::new(browser.0.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    for transport in ["WebTransport", "WebSocket"] {
        let frames = |line: String| {
            let (_, status) = line.split_once(&format!("\"{transport}: "))?;
            Some(status.split(' ').next()?.parse::<u32>().expect(status))
        };
        assert!(
            console.by_ref().filter_map(frames).any(|frames| frames >= 25),
            "{transport}"
        );
    }
}
