//! Serving alone, health, store versions and privacy.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use drover_test_support::http::{self, Answer};
use drover_test_support::relay::Process;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::fs;
use std::path::{Path, PathBuf};

fn files(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![(path.into(), fs::read(path).unwrap())],
    }
}

fn get(relay: &Fixture, path: &str) -> (u16, String) {
    // This socket has the source address that the log is searched for.
    let mut socket = relay.connect("health");
    socket.write(&http::request("relay", &format!("GET {path}"), "", ""));
    let answer = Answer::read_despite_reset(socket.stream);
    (answer.status, answer.body)
}

#[test]
fn served_alone_it_has_the_same_inboxes_and_nothing_of_weald() {
    let (mut relay, device) = (Fixture::start(""), Device::new());
    relay.store(device, &["kept"]);
    relay.stop();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = relay
        .process
        .prepare(&["trueseal", "serve", "-dev", "-reset-inboxes"]);
    command
        .env("WEALD_RELAY_LISTEN", taken.local_addr().unwrap().to_string())
        .env("WEALD_RELAY_OBSERVABILITY_LISTEN", "127.0.0.1:0");
    relay.process.child = Process::start(&mut command).unwrap();
    let is_listening = |lines: &[String]| lines.iter().any(|line| line.contains("drover listening"));
    let log = relay
        .process
        .child
        .await_output(is_listening, TIMEOUT, drop)
        .unwrap()
        .concat();
    assert!(
        log.contains("DEV MODE") && log.contains(&hex(&relay.key)) && !log.contains("invite"),
        "{log}"
    );
    let session =
        Socket::connect(listener(&log, "receive")).handshake(&relay.key, Some(device), PREFIX, PREFIX);
    assert_eq!(session.unwrap().blob().1, "kept");
    relay.process.kill();
}

/// While the store cannot write, health says so and pushes are refused temporarily.
#[test]
fn health_follows_the_store() {
    let mut relay = Fixture::embedded("");
    let body = |status, dev_mode| {
        format!("{{\"status\":\"{status}\",\"dev_mode\":{dev_mode},\"transport_version\":1}}\n")
    };
    for path in ["/healthz", "/", "/metrics"] {
        assert_eq!(get(&relay, path), (200, body("ok", false)));
    }
    assert_eq!(get(&Fixture::start("DEV=1"), "/healthz").1, body("ok", true));

    let (pid, device) = (Pid::from_child(&relay.process.child), Device::new());
    let limit_files = |current| {
        prlimit(
            Some(pid),
            Resource::Fsize,
            Rlimit {
                current,
                maximum: None,
            },
        )
        .unwrap()
    };
    relay.store(device, &["before"]);
    limit_files(Some(1));
    assert_eq!(relay.pusher().ask(push(device, "refused")), error(0x83));
    until(|| get(&relay, "/healthz") == (503, body("unavailable", false)));
    limit_files(None);
    until(|| get(&relay, "/healthz").0 == 200);
    relay.store(device, &["after"]);
    relay.restart();
    assert_eq!(relay.inbox(device), ["before", "after"]);

    let data = relay.process.data.path();
    fs::rename(data.join("store"), data.join("gone")).unwrap();
    assert_eq!(get(&relay, "/healthz").0, 503);
}

/// No earlier format could hold an inbox, so there is no migration of blobs to test.
#[test]
fn a_newer_store_is_refused_and_left_alone() {
    let (mut relay, device) = (Fixture::embedded(""), Device::new());
    relay.store(device, &["queued"]);
    relay.stop();
    let store = relay.process.data.path().join("store");
    let format = fs::read_to_string(store.join("FORMAT")).unwrap();
    let version = format
        .split_whitespace()
        .find(|word| word.parse::<u32>().is_ok())
        .unwrap();
    fs::write(store.join("FORMAT"), format.replacen(version, "99", 1)).unwrap();
    let before = files(&store);
    let (code, said) = relay.process.kill_and_fail_to_start();
    assert_eq!((code, said.lines().count()), (Some(78), 1));
    assert!(said.contains(" 99") && said.contains("formats up to"), "{said}");
    assert!(files(&store) == before);
    fs::write(store.join("FORMAT"), &format).unwrap();
    relay.restart();
    assert_eq!(relay.inbox(device), ["queued"]);
}

/// The fixture searches the log and metrics of every test; dev mode shows that its search finds a key.
#[test]
fn clients_leave_no_trace_beyond_their_blobs() {
    for dev_mode in ["", "DEV=1"] {
        let mut relay = Fixture::embedded(&format!("MAX_BLOBS_PER_INBOX=1 {dev_mode}"));
        let (device, reader) = (Device::new(), Device::new());
        let (mut pusher, envelope) = (relay.pusher(), "Secret!".repeat(1543));
        assert_eq!(
            pusher.pipeline(&[
                push(device, &envelope),
                push(device, &envelope),
                frame(9, b"Secret!")
            ]),
            [ACK, &error(0x81), &error(2)]
        );
        let (mut receiver, mut idle) = (relay.receiver(device), relay.receiver(reader));
        assert_eq!(receiver.blob().1, envelope);
        idle.beat();
        for mut socket in [pusher.socket, relay.connect("push"), relay.connect("receive")] {
            socket.write(&record(envelope.as_bytes()));
            socket.rest();
        }
        let metrics = relay.process.private("/metrics");
        assert!(metrics.contains("\ndrover_trueseal_blobs_stored_total 1\n"));
        assert!(
            !metrics
                .lines()
                .any(|line| line.contains("trueseal") && line.contains('{'))
        );
        relay.stop();

        let (log, is_dev) = (relay.process.log(), !dev_mode.is_empty());
        let has_size = log
            .split(|c: char| !c.is_alphanumeric())
            .any(|word| word == (OVERHEAD + envelope.len()).to_string());
        assert_eq!(
            (leak(&log).is_some(), has_size, log.contains("Secret!")),
            (is_dev, is_dev, false),
            "{log}"
        );
        let files = files(relay.process.data.path());
        let is_stored = |value: &[u8]| {
            files.iter().any(|(_, bytes)| {
                // Without the zeros of preallocated space, which would make this slow.
                let used = bytes
                    .chunks(4096)
                    .rposition(|page| page != &[0; 4096][..page.len()])
                    .map_or(0, |last| (last + 1) * 4096);
                bytes
                    .windows(value.len())
                    .take(used)
                    .any(|window| window == value)
            })
        };
        assert!(is_stored(&device.public) && !is_stored(&reader.public));
        assert!(!is_stored(&SOURCE.octets()) && !is_stored(SOURCE.to_string().as_bytes()));
    }
}

#[test]
fn demo_and_bench_run() {
    let folder = tempfile::tempdir().unwrap();
    let bench =
        "bench trueseal --spawn --runs 1 --seconds 0.1 --connections 2 --envelopes 300 --no-baselines";
    for (words, expected) in [("demo trueseal", "swordfish"), (bench, "trueseal-deliver")] {
        let (code, said) = run(folder.path(), words, &[]);
        assert!(code == 0 && said.contains(expected), "{said}");
    }
}
