//! The hub, the gateway and the commands as processes.

use crate::federation::*;
use drover_client::federation::{Link, Options};
use drover_test_support::environment::isolated;
use drover_test_support::http;
use drover_test_support::mount::Mounted;
use drover_test_support::relay::{Process, Relay, free_address, program};
use drover_test_support::runs::run_length;
use drover_test_support::wait::{TIMEOUT, Wait, soon, until};
use futures_util::{SinkExt, StreamExt};
use std::assert_matches;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use tempfile::TempDir;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

const EDGES: [&str; 3] = [ALPHA, BETA, GAMMA];

/// The folder of one party, with a relay.toml that names its files.
pub(crate) struct Home(TempDir);

impl Home {
    pub(crate) fn new(id: &str, hub_url: &str) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        let record = |id| json!({ "edge_id": id, "public_key": identity(id).public_key().to_string() });
        let hub = with(&record(HUB), json!({ "url": hub_url }));
        home.write(
            "trust",
            json!({ "version": 1, "hub": hub, "edges": EDGES.map(record) }),
        );
        home.write("key", identity(id).key_file());
        home.write("relay.toml", "[federation]\nkey_file = 'key'\ntrust_file = 'trust'\nlisten = '127.0.0.1:0'\nreconnect_max = '50ms'");
        home
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    pub(crate) fn write(&self, name: &str, text: impl ToString) {
        fs::write(self.path(name), text.to_string()).unwrap();
        fs::set_permissions(self.path(name), Permissions::from_mode(0o600)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = isolated(program());
        command
            .args(line.split(' '))
            .current_dir(&self.0)
            .env("DROVER_DATA_DIR", self.path("data"));
        command
    }

    /// Checks the exit code and returns the output.
    #[track_caller]
    pub(crate) fn run(&self, line: &str, code: i32) -> String {
        let ended = self.command(line).output().unwrap();
        let text = String::from_utf8([ended.stdout, ended.stderr].concat()).unwrap();
        assert_eq!(ended.status.code(), Some(code), "{line}: {text}");
        text.trim_end().into()
    }
}

pub(crate) struct Hub {
    pub(crate) relay: Relay,
    pub(crate) home: Home,
    pub(crate) address: String,
}

impl Hub {
    pub(crate) fn start(tls: bool) -> Self {
        Self::start_with(tls, &[])
    }

    pub(crate) fn start_with(tls: bool, env: &[(&str, &str)]) -> Self {
        let home = Home::new(HUB, "");
        let address = free_address();
        let (key, trust) = (home.path("key"), home.path("trust"));
        let settings = [
            ("DROVER_SHARDS", "2"),
            ("WEALD_RELAY_TLS", if tls { "dev" } else { "off" }),
            ("DROVER_FEDERATION", "on"),
            ("DROVER_FEDERATION_KEY_FILE", &key),
            ("DROVER_FEDERATION_TRUST_FILE", &trust),
            ("DROVER_FEDERATION_LISTEN", &address),
            (
                "DROVER_FEDERATION_LISTEN_QUIC",
                if tls { &address } else { "off" },
            ),
            ("DROVER_FEDERATION_OUTBOX_MAX_COUNT", "12"),
        ];
        let relay = Relay::start(&[&settings[..], env].concat());
        Self { relay, home, address }
    }

    /// An authenticated connection and its epoch.
    pub(crate) async fn join(&self, scheme: &str, id: &str) -> (Link, Value) {
        let mut options = Options::default();
        options.tls = self.relay.endpoint().tls;
        let mut link = Link::connect(&format!("{scheme}://{}", self.address), &options)
            .await
            .unwrap();
        let hello = edge_hello(&next(&mut link).await, id, id);
        let epoch = ask(&mut link, hello.to_string()).await["outbox"]["epoch"].take();
        (link, epoch)
    }
}

/// The next frame, or the close code.
async fn next(link: &mut Link) -> Value {
    match soon(link.receive()).await {
        Err(drover_client::Error::Closed { code }) => code.into(),
        frame => serde_json::from_slice(&frame.unwrap()).unwrap(),
    }
}

async fn ask(link: &mut Link, frame: String) -> Value {
    _ = link.send(vec![frame]).await;
    next(link).await
}

pub(crate) struct Gateway {
    child: Process,
    lines: mpsc::Receiver<Value>,
}

impl Gateway {
    pub(crate) fn start(home: &Home, env: &[(&str, &str)]) -> Self {
        let mut command = home.command("federation edge --agent builder");
        command
            .envs(env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(home.path("gateway.log")).unwrap());
        let mut child = Process(command.spawn().unwrap());
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::channel());
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                assert!(!line.contains(['\u{85}', '\u{2028}', '\u{2029}']));
                sender.send(line.parse().ok()?).ok()?;
            }
            Some(())
        });
        Self { child, lines }
    }

    /// The next line of output that has this key.
    pub(crate) fn line(&self, key: &str) -> Value {
        std::iter::repeat_with(|| self.lines.recv_timeout(TIMEOUT).unwrap())
            .find(|line| line.get(key).is_some())
            .unwrap()
    }

    pub(crate) fn call(&self, command: impl ToString) -> Value {
        self.child
            .stdin
            .as_ref()
            .unwrap()
            .write_all((command.to_string() + "\n").as_bytes())
            .unwrap();
        self.line("ok")
    }
}

/// A type without an idempotency key, which would hide duplicates.
pub(crate) fn post(target: &str, content: &str) -> Value {
    json!({
        "op": "send", "from": "builder", "to": format!("builder@{target}"), "type": "channel_message_posted",
        "body": { "channel_id": "c", "content": content },
    })
}

#[test]
fn three_edges_apply_everything_once_and_in_order_despite_random_kills() {
    let mut random = fastrand::Rng::with_seed(23);
    let mut hub = Hub::start(true);
    let ca = hub.relay.data.path().join("dev-cert.pem");
    // A QUIC client notices a dead hub only by its silence.
    let env = [
        ("DROVER_FEDERATION_CA_FILE", ca.to_str().unwrap()),
        ("DROVER_FEDERATION_PING_INTERVAL", "200ms"),
        ("DROVER_FEDERATION_IDLE_TIMEOUT", "2s"),
    ];
    let homes = [(ALPHA, "wss"), (BETA, "wss"), (GAMMA, "quic")]
        .map(|(id, scheme)| Home::new(id, &format!("{scheme}://{}", hub.address)));
    let mut edges = homes.each_ref().map(|home| Gateway::start(home, &env));
    let mut sent: [[Vec<Value>; 3]; 3] = Default::default();
    let mut victims = [0, 1, 2, 3].repeat(run_length(4));
    random.shuffle(&mut victims);
    for victim in victims {
        until(|| {
            edges[..2]
                .iter()
                .all(|edge| edge.call(json!({ "op": "status" }))["connected"] == true)
        });
        for _ in 0..random.usize(5..30) {
            let from = random.usize(..3);
            let to = (from + random.usize(1..3)) % 3;
            sent[to][from].push(edges[from].call(post(EDGES[to], "hello"))["event_id"].take());
        }
        match edges.get_mut(victim) {
            Some(edge) => {
                edge.child.end();
                *edge = Gateway::start(&homes[victim], &env);
            }
            None => hub.relay.kill_and_restart(),
        }
    }
    until(|| {
        edges
            .iter()
            .all(|edge| edge.call(json!({ "op": "status" }))["pending"] == 0)
    });
    until(|| hub.relay.metric("drover_federation_ready") == 1);
    for ((edge, id), expected) in edges.iter().zip(EDGES).zip(sent) {
        until(|| {
            hub.relay
                .metric(&format!("drover_federation_outbox_entries{{edge=\"{id}\"}}"))
                == 0
        });
        let inbox = edge.call(json!({ "op": "inbox" }));
        let envelopes = inbox["entries"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| &entry["envelope"]);
        let from = |origin| {
            Vec::from_iter(
                envelopes
                    .clone()
                    .filter(|e| e["origin_edge"] == origin)
                    .map(|e| e["event_id"].clone()),
            )
        };
        assert_eq!(EDGES.map(from), expected);
    }
}

#[test]
fn the_gateway_listens_on_every_address_of_a_name_and_is_not_ready_without_its_folder() {
    let (hub, name) = (
        Hub::start(false),
        free_address().replace("127.0.0.1", "localhost"),
    );
    let home = Home::new(ALPHA, &format!("ws://{}", hub.address));
    let gateway = Gateway::start(&home, &[("DROVER_FEDERATION_EDGE_LISTEN", &name)]);
    gateway.call(json!({ "op": "inbox" }));
    fs::rename(home.path("data"), home.path("away")).unwrap();
    let addresses = std::net::ToSocketAddrs::to_socket_addrs(&name).unwrap();
    for address in addresses.filter(|address| std::net::TcpListener::bind((address.ip(), 0)).is_ok()) {
        let answer = http::ask(address, "GET /readyz HTTP/1.0", "", "").unwrap().text();
        assert!(answer.contains(" 503 ") && answer.contains("moved"), "{answer}");
    }
}

#[test]
fn a_hub_url_that_the_gateway_would_refuse_is_reported_by_every_check() {
    let home = Home::new(ALPHA, "https://localhost:1");
    let add = format!(
        "federation trust add {HUB} {} --hub https://localhost:1",
        identity(HUB).public_key()
    );
    for (command, code) in [("--check-config", 78), ("federation trust check", 0), (&add, 64)] {
        assert!(home.run(command, code).contains("must start with wss://"));
    }
}

#[test]
fn the_gateway_serves_http_and_survives_bad_commands() {
    let (hub, address) = (Hub::start(false), free_address());
    let home = Home::new(ALPHA, &format!("ws://{}", hub.address));
    let gateway = Gateway::start(&home, &[("DROVER_FEDERATION_EDGE_LISTEN", &address)]);
    assert_eq!(gateway.call("x".repeat(3 << 20))["code"], "TOO_LARGE");
    let http = |header: &str, command: Value| {
        http::ask(&address, "POST /v1 HTTP/1.0", header, command.to_string())
            .unwrap()
            .json()
    };
    assert_eq!(http("Origin: null\r\n", post(BETA, ""))["code"], "FORBIDDEN");
    let id = http("", post("nobody", &"x".repeat(65_536)))["event_id"].take();
    let outcome =
        json!({ "event": "outcome", "event_id": id, "status": "refused", "code": "UNKNOWN_TARGET" });
    assert_eq!(gateway.line("status"), outcome);
    assert!(
        http("", json!({ "op": "events" }))["events"]
            .as_array()
            .unwrap()
            .contains(&outcome)
    );
    assert!(home.run("federation edge", 69).contains("another edge"));
}

#[test]
fn a_gateway_that_serves_http_and_has_no_input_prints_no_entries() {
    use rustix::process::{Pid, Signal, kill_process};
    const TEXT: &str = "not for the journal";
    let (hub, address) = (Hub::start(false), free_address());
    let [alpha, beta] = [ALPHA, BETA].map(|id| Home::new(id, &format!("ws://{}", hub.address)));
    let log = fs::File::create(beta.path("service.log")).unwrap();
    let mut command = beta.command("federation edge --agent builder");
    command
        .env("DROVER_FEDERATION_EDGE_LISTEN", &address)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let mut service = Process(command.spawn().unwrap());

    let sender = Gateway::start(&alpha, &[]);
    sender.call(post(BETA, TEXT));
    let inbox = || http::ask(&address, "POST /v1 HTTP/1.0", "", r#"{"op":"inbox"}"#);
    until(|| inbox().is_ok_and(|answer| answer.text().contains(TEXT)));
    kill_process(Pid::from_child(&service), Signal::TERM).unwrap();
    assert!(until(|| service.try_wait().unwrap()).success());
    let log = fs::read_to_string(beta.path("service.log")).unwrap();
    assert!(
        log.contains(r#""event":"connected""#) && !log.contains(TEXT),
        "{log}"
    );

    // The entry is not done, so a gateway with a pipe prints it.
    let piped = Gateway::start(&beta, &[("DROVER_FEDERATION_EDGE_LISTEN", &address)]);
    assert_eq!(piped.line("envelope")["envelope"]["event_body"]["content"], TEXT);
}

#[tokio::test]
async fn a_gateway_that_cannot_write_acknowledges_nothing_and_recovers() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let hub = Hub::start(false);
    let home = Home::new(BETA, &format!("ws://{}", hub.address));
    let gateway = Gateway::start(&home, &[]);
    until(|| gateway.line("event")["event"] == "connected");
    let (pid, original) = (Some(Pid::from_child(&gateway.child)), getrlimit(Resource::Fsize));
    prlimit(
        pid,
        Resource::Fsize,
        Rlimit {
            current: Some(400),
            ..original
        },
    )
    .unwrap();
    assert_eq!(gateway.call(post(ALPHA, "refused"))["code"], "UNAVAILABLE");
    let envelope = message(ALPHA, BETA);
    ask(&mut hub.join("ws", ALPHA).await.0, submit_frame(&envelope)).await;
    until(|| {
        hub.relay
            .metric("drover_federation_delivered_total{edge=\"edge-beta\"}")
            > 1
    });
    prlimit(pid, Resource::Fsize, original).unwrap();
    assert_eq!(gateway.line("envelope")["envelope"], envelope);
    let status = gateway.call(json!({ "op": "status" }));
    assert_eq!([&status["pending"], &status["inbox"]], [0, 1]);
}

#[tokio::test]
async fn an_operator_reloads_inspects_restarts_and_restores() {
    let mut hub = Hub::start(false);
    let ((mut alpha, epoch), (mut gamma, _)) = (hub.join("ws", ALPHA).await, hub.join("ws", GAMMA).await);
    hub.home.run(
        &format!(
            "federation trust add {GAMMA} {} --status revoked",
            identity(GAMMA).public_key()
        ),
        0,
    );
    assert_eq!(next(&mut gamma).await, 4403);
    let valid = fs::read_to_string(hub.home.path("trust")).unwrap();
    hub.home.write("trust", "{");
    until(|| hub.relay.metric("drover_federation_trust_file_valid") == 0);
    let envelope = message(ALPHA, BETA);
    assert_eq!(
        ask(&mut alpha, submit_frame(&envelope)).await["status"],
        "accepted"
    );

    let status: Value = hub
        .relay
        .command(&["federation", "status", "--json"])
        .parse()
        .unwrap();
    assert_eq!(
        [
            &status["edges"][0]["accepted"],
            &status["edges"][1]["outbox_entries"]
        ],
        [1, 1]
    );
    assert!(hub.relay.private("/federation/log/0").starts_with("HTTP/1.1 401"));
    let log = hub.relay.command(&["federation", "log"]);
    assert_eq!(log.parse::<Value>().unwrap()["event_id"], envelope["event_id"]);

    hub.home.write("trust", valid);
    hub.relay.restart_cleanly();
    assert_eq!(next(&mut alpha).await["type"], "bye");
    assert_eq!(next(&mut alpha).await, 1001);
    assert_eq!(hub.join("ws", ALPHA).await.1, epoch);

    hub.relay.kill();
    hub.relay.command(&["export", &hub.home.path("backup")]);
    hub.relay
        .command(&["import", "--replace", &hub.home.path("backup")]);
    assert_eq!(hub.relay.command(&["federation", "log"]), log);
    hub.relay.restart();
    assert_ne!(hub.join("ws", ALPHA).await.1, epoch);
    assert_eq!(
        next(&mut hub.join("ws", BETA).await.0).await["envelope"],
        envelope
    );
}

#[tokio::test]
async fn a_cloned_hub_is_refused_the_backups_only_once_it_lacks_an_envelope() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let on_store = |name| {
        let url = format!("file://{}", path(name));
        Hub::start_with(false, &[("WEALD_RELAY_DATABASE_URL", &url)])
    };
    let submit = async |hub: &Hub| {
        let (mut alpha, _) = hub.join("ws", ALPHA).await;
        let answer = ask(&mut alpha, submit_frame(message(ALPHA, BETA))).await;
        assert_eq!(answer["status"], "accepted");
    };
    let chains = path("chains");
    fs::create_dir(&chains).unwrap();
    let timer = ["export", "--chain", &chains];

    let (mut original, mut clone) = (on_store("original"), on_store("clone"));
    submit(&original).await;
    original.relay.kill();
    clone.relay.kill();
    fs::remove_dir_all(path("clone")).unwrap();
    let copied = Command::new("cp")
        .args(["-R", &path("original"), &path("clone")])
        .status();
    assert!(copied.unwrap().success());
    original.relay.restart();
    clone.relay.restart();

    // An edge's first connection is written to the journal, but is no message.
    clone.join("ws", GAMMA).await;
    clone.relay.command(&timer);
    original.relay.command(&timer);

    submit(&original).await;
    original.relay.command(&timer);
    for _ in 0..3 {
        submit(&clone).await;
    }
    let refused = clone.relay.prepare(&timer).output().unwrap();
    assert_eq!(refused.status.code(), Some(64), "{refused:?}");
}

#[tokio::test]
async fn sighup_changes_limits_under_an_open_connection() {
    let hub = Hub::start(false);
    let (mut alpha, _) = hub.join("ws", ALPHA).await;
    let url = format!("ws://{}", hub.address);
    for (settings, field, verdict, has_room) in [
        (
            "outbox_max_bytes = 1\nmax_connections = 1",
            "code",
            "TOO_LARGE",
            false,
        ),
        ("", "status", "accepted", true),
    ] {
        hub.relay.reload(&format!("[federation]\n{settings}"));
        // The hub's shard takes the new limits in its next turn.
        let has_verdict =
            async || ask(&mut alpha, submit_frame(message(ALPHA, BETA))).await[field] == verdict;
        Wait::USUAL.every_ms(200).eventually(has_verdict).await;
        assert_eq!(Link::connect(&url, &Options::default()).await.is_ok(), has_room);
    }
}

#[tokio::test]
async fn a_frame_over_the_limit_closes_with_4413() {
    let hub = Hub::start(true);
    for scheme in ["wss", "quic"] {
        let mut link = hub.join(scheme, ALPHA).await.0;
        let ping = |size: usize| " ".repeat(size - 15) + r#"{"type":"ping"}"#;
        assert_eq!(ask(&mut link, ping(270_336)).await["type"], "pong");
        assert_eq!(ask(&mut link, ping(270_337)).await, 4413);
    }
}

#[tokio::test]
async fn websocket_needs_the_subprotocol_and_text_messages() {
    let hub = Hub::start(false);
    let request = ClientRequestBuilder::new(format!("ws://{}/federation/v1", hub.address).parse().unwrap());
    assert!(tokio_tungstenite::connect_async(request.clone()).await.is_err());
    let (mut socket, _) =
        tokio_tungstenite::connect_async(request.with_sub_protocol("federation-envelope.v1"))
            .await
            .unwrap();
    socket.next().await;
    socket.send(Message::binary(&b"{}"[..])).await.unwrap();
    let last = socket.skip(1).next().await;
    assert_matches!(last, Some(Ok(Message::Close(Some(close)))) if u16::from(close.code) == 4400);
}

#[tokio::test]
async fn a_second_quic_stream_is_reset() {
    let hub = Hub::start(true);
    let mut tls = Arc::unwrap_or_clone(hub.relay.endpoint().tls.unwrap().config());
    tls.alpn_protocols = vec![b"fed-env/1".into()];
    let config = quinn::ClientConfig::new(Arc::new(
        quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap(),
    ));
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let connection = endpoint
        .connect_with(config, hub.address.parse().unwrap(), "localhost")
        .unwrap()
        .await
        .unwrap();
    let mut streams = Vec::new();
    for is_reset in [false, true] {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&[0; 4]).await.unwrap();
        assert_eq!(
            matches!(receive.read(&mut [0]).await, Err(quinn::ReadError::Reset(_))),
            is_reset
        );
        streams.push((send, receive));
    }
    assert_eq!(connection.close_reason(), None);
}

#[test]
fn a_readable_or_inconsistent_key_file_prevents_the_start() {
    let home = Home::new(ALPHA, "ws://127.0.0.1:0");
    let key: Value = identity(ALPHA).key_file().parse().unwrap();
    for command in ["--check-config", "federation hub", "federation edge"] {
        home.write("key", with(&key, json!({ "seed": hex(&[9; 32]) })));
        assert!(home.run(command, 78).contains("does not match"));
        home.write("key", &key);
        fs::set_permissions(home.path("key"), Permissions::from_mode(0o644)).unwrap();
        assert!(home.run(command, 78).contains("0600"));
    }
    home.write("key", &key);
    home.write(
        "relay.toml",
        fs::read_to_string(home.path("relay.toml")).unwrap() + "\nca_file = 'absent.pem'",
    );
    assert!(home.run("--check-config", 78).contains("absent.pem"));
}

#[test]
fn keys_are_generated_trusted_and_used_from_the_command_line() {
    let home = Home::new(ALPHA, "");
    home.run("federation keygen delta", 64);
    let key = home.run("federation keygen delta --force", 0);
    home.write(
        "draft",
        r#"{"target_edge":"t","sender_agent":"s","recipient_agent":"r","event_type":"e","event_body":{}}"#,
    );
    let signed = home.run("federation sign draft", 0);
    home.write("signed", &signed);
    assert!(
        home.run("federation verify signed", 1)
            .contains("UNTRUSTED_ORIGIN")
    );
    home.run(&format!("federation trust add {BETA} {key}"), 64);
    home.run(&format!("federation trust add delta {key}"), 0);
    assert!(home.run("federation trust check", 0).contains(&key));
    home.run("federation trust check --trust-file draft", 1);
    home.run("federation verify signed", 0);
    home.write("signed", signed.replace("{}", r#"{"a":1}"#));
    assert!(home.run("federation verify signed", 1).contains("BAD_SIGNATURE"));
}

#[test]
fn the_demo_routes_three_envelopes() {
    let shown = Home::new(ALPHA, "").run("demo federation", 0);
    assert!(
        shown.contains("it kept 1") && shown.matches("logged_at").count() == 3,
        "{shown}"
    );
}

/// The alert `DroverDiskAlmostFull` watches this cause.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_refusal_for_the_hubs_share_of_the_disk_is_counted_under_that_cause() {
    let disk = Mounted::tmpfs("260m");
    let hub = Hub::start_with(false, &[("WEALD_RELAY_DATABASE_URL", &disk.database())]);
    let (mut alpha, _) = hub.join("ws", ALPHA).await;

    let submit = submit_frame(message(ALPHA, BETA));
    assert_eq!(ask(&mut alpha, submit).await["code"], "OUTBOX_FULL");
    until(|| {
        hub.relay
            .metric("drover_causes_total{cause=\"disk_share_taken\"}")
            == 1
    });
}
