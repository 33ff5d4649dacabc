//! Threads that die, and threads that the system refuses. A relay either serves, or ends and says why.

use crate::ledger::{Fate, Ledger};
use drover_test_support::faults::{Faults, until};
use drover_test_support::http;
use drover_test_support::relay::Relay;
use drover_test_support::wait::{self, eventually};

/// Each kind of thread that a relay needs from its start, and the tasks that it needs.
#[cfg(debug_assertions)]
const NEEDED: [&str; 26] = [
    "drover-cql",
    "drover-listen",
    "drover-qlog",
    "drover-logging",
    "drover-lookup",
    "drover-commit",
    "drover-read",
    "drover-maintain",
    "drover-compact",
    "drover-log",
    "drover-erase",
    "drover-id-read",
    "drover-id-write",
    "drover-id-erase",
    "drover-offload-0",
    "drover-shard-0",
    "drover-shard-1",
    "drover-ringer",
    "disk-room",
    "trueseal-health",
    "wakes",
    "reload",
    "upkeep",
    "skald-push",
    "hub-trust",
    "acme",
];

/// The part of [`NEEDED`] that the default run tries. All of them report their death in the same way.
#[cfg(debug_assertions)]
const REPRESENTATIVES: [&str; 6] = [
    "drover-logging",
    "drover-commit",
    "drover-id-write",
    "drover-shard-1",
    "trueseal-health",
    "upkeep",
];

/// The beginnings of the other threads' names. Those are the main thread, threads that have tests of their own below,
/// threads that a library or the kernel starts, and threads that the relay can do without.
#[cfg(debug_assertions)]
const OTHERS: [&str; 6] = [
    "drover-objects",
    "drover-http",
    "fjall:worker",
    "iou-",
    "drover-purge",
    "drover-probe",
];

/// The variable `FAULTS_PANIC` works only in a debug build.
#[cfg(debug_assertions)]
#[test]
fn the_panic_of_any_needed_thread_ends_the_relay_with_its_name() {
    use drover_test_support::relay::{Process, free_address, program, settings};
    use drover_test_support::runs::usual_or_long;
    use std::fs::{self, File};
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::process::{Command, Stdio};

    let push_url = format!("http://{}/v1/wake", free_address());
    let all_parts = [
        ("DROVER_SHARDS", "2"),
        ("DROVER_IO", "epoll"),
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_QUIC_QLOG_DIR", "qlog"),
        ("WEALD_RELAY_PUSH", "on"),
        ("WEALD_RELAY_PUSH_URL", &push_url),
        ("DROVER_TRUESEAL", "on"),
        ("DROVER_TRUESEAL_KEYPAIR_PATH", "trueseal.key"),
        ("DROVER_TRUESEAL_LISTEN_PUSH", "127.0.0.1:0"),
        ("DROVER_TRUESEAL_LISTEN_RECEIVE", "127.0.0.1:0"),
        ("DROVER_TRUESEAL_LISTEN_HEALTH", "127.0.0.1:0"),
    ];

    // A new kind of thread has to be listed above. The kernel keeps only the first 15 bytes of a name.
    let relay = Relay::start(&all_parts);
    for thread in fs::read_dir(format!("/proc/{}/task", relay.child.id())).unwrap() {
        let name = fs::read_to_string(thread.unwrap().path().join("comm")).unwrap_or_default();
        let name = name.trim();
        let is_listed = NEEDED.iter().any(|needed| needed.starts_with(name))
            || OTHERS.iter().any(|other| name.starts_with(other));
        assert!(is_listed, "{name}");
    }

    // The relays run side by side, since some wait for the dead thread until their deadline.
    let all_parts = all_parts.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let names = usual_or_long(&REPRESENTATIVES[..], &NEEDED[..])
        .iter()
        .copied()
        .filter(|name| *name != "acme" || cfg!(feature = "acme"));
    let relays = Vec::from_iter(names.map(|name| {
        let data = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        settings(
            &mut command,
            data.path(),
            "127.0.0.1:0",
            "127.0.0.1:0",
            &all_parts,
        );
        let mut script = r#"exec "$0""#;
        if name == "drover-cql" {
            // The thread dies before it connects.
            command.env(
                "WEALD_RELAY_DATABASE_URL",
                format!("scylla://{}/test", free_address()),
            );
        } else if name == "drover-listen" {
            // This thread watches a socket from systemd for a relay with more than two shards.
            command.env("DROVER_SHARDS", "3");
            command.env_remove("WEALD_RELAY_LISTEN");
            command.stdin(OwnedFd::from(TcpListener::bind("127.0.0.1:0").unwrap()));
            script = r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" 3<&0 </dev/null"#;
        } else if name == "skald-push" {
            command.env("DROVER_SKALD", "on");
            command.env("DROVER_SKALD_PUSH_MODE", "webhook");
            command.env("DROVER_SKALD_PUSH_WEBHOOK_URL", &push_url);
        } else if name == "hub-trust" {
            command.env("DROVER_FEDERATION", "on");
            command.env("DROVER_FEDERATION_LISTEN", free_address());
            command.env("DROVER_FEDERATION_KEY_FILE", "hub.key");
            command.env("DROVER_FEDERATION_TRUST_FILE", "trust.json");
            script = r#"key=$("$0" federation keygen main --key-file hub.key) &&
                "$0" federation trust add main "$key" --hub "ws://$DROVER_FEDERATION_LISTEN" && exec "$0""#;
        } else if name == "acme" {
            command.env("WEALD_RELAY_TLS", "acme");
            command.env(
                "DROVER_ACME_DIRECTORY_URL",
                format!("https://{}/dir", free_address()),
            );
        }
        command.args(["-c", script, program()]);
        command.env("FAULTS_PANIC", name).stdout(Stdio::null());
        command.stderr(File::create(data.path().join("errors")).unwrap());
        (name, Process(command.spawn().unwrap()), data)
    }));
    for (name, mut process, data) in relays {
        let ended = wait::until(|| process.try_wait().unwrap().ok_or(name));
        let said = fs::read_to_string(data.path().join("errors")).unwrap();
        assert_eq!(ended.code(), Some(69), "{name}: {said}");
        assert!(said.contains(&format!(" {name} has died")), "{name}: {said}");
    }
}

#[cfg(debug_assertions)]
#[tokio::test(flavor = "multi_thread")]
async fn a_transfers_panic_fails_only_that_transfer_and_the_object_stores_ends_the_relay() {
    let mut relay = Relay::start(&[("FAULTS_PANIC", "drover-transfer")]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let mut ledger = Ledger::open(&relay).await;
    relay.kill_and_restart();
    assert!(!ledger.upload(&relay).await);
    assert_eq!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    assert!(relay.private("/healthz").starts_with("HTTP/1.1 200"));

    // These threads start with the first request about an object, which may also come from the relay itself.
    relay.set("FAULTS_PANIC", "drover-objects");
    relay.kill();
    if relay.try_restart().is_ok() {
        assert!(!ledger.upload(&relay).await);
    }
    assert_eq!(wait::until(|| relay.child.try_wait().unwrap()).code(), Some(69));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_probe_succeeds_once_a_thread_has_died_at_its_work() {
    let faults = Faults::new();
    let mut relay = faults.start(&[]);
    faults.begin("sleep EINVAL in /disk-room");
    until("the log names the thread", || {
        relay.has_said("the thread disk-room has died")
    })
    .await;

    let private = relay.private_address();
    let probes = [
        (&relay.address(), "GET /healthz"),
        (&private, "GET /healthz"),
        (&private, "GET /servingz"),
        (&private, "GET /readyz"),
    ];
    for (address, request) in probes {
        // The relay may have closed its listeners already.
        if let Ok(answer) = http::ask(address, request, "", "") {
            assert_eq!(answer.status, 503, "{request}");
        }
    }
    assert_eq!(wait::until(|| relay.child.try_wait().unwrap()).code(), Some(69));
}

/// The system grants ever more threads, until the relay takes an upload.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_thread_fails_the_start_or_one_request_and_nothing_else() {
    let faults = Faults::new();
    let mut relay = faults.start(&[("DROVER_SHARDS", "2")]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let mut ledger = Ledger::open(&relay).await;

    let mut refused_starts = 0;
    let mut refused_uploads = 0;
    for granted in 0.. {
        assert!(granted < 60, "no upload has succeeded");
        relay.kill();
        faults.begin(&format!("thread EAGAIN skip {granted}"));
        if let Err((code, said)) = relay.try_restart() {
            assert_eq!(code, Some(69), "{granted}: {said}");
            assert!(said.contains("cannot start the thread"), "{granted}: {said}");
            assert!(!said.contains("panicked"), "{granted}: {said}");
            refused_starts += 1;
            continue;
        }

        if ledger.upload(&relay).await {
            break;
        }
        refused_uploads += 1;
        ledger.send_until_acknowledged(&relay).await;
        assert!(relay.private("/readyz").starts_with("HTTP/1.1 200"), "{granted}");

        faults.end();
        eventually(async || ledger.upload(&relay).await).await;
    }
    assert!(refused_starts > 15 && refused_uploads > 0);
    ledger.check(&relay).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_without_a_thread_have_their_own_cause_and_share_one_warning() {
    let faults = Faults::new();
    let mut relay = faults.start(&[("DROVER_SHARDS", "1"), ("WEALD_RELAY_LOG_LEVEL", "debug")]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let ledger = Ledger::open(&relay).await;
    relay.kill_and_restart();

    // The first upload starts the object store's threads, so that later ones lack only their own.
    assert!(ledger.upload(&relay).await);
    faults.begin("thread EAGAIN");
    for _ in 0..3 {
        assert!(!ledger.upload(&relay).await);
    }

    let lines_with = |text: &str| relay.log().matches(text).count();
    until("each upload has its cause", || lines_with("out_of_tasks") >= 3).await;
    assert_eq!(lines_with(r#""limit":"tasks""#), 1);
}

/// Release 0.5.0 had 98 threads on a machine with 64 cores, and the manual promises that 84 are enough.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to change user, prlimit"]
async fn a_relay_of_64_shards_serves_within_84_tasks() {
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let mut ledger = Ledger::open(&relay).await;

    // The limit counts all tasks of a user, so the relay gets one of its own.
    let user = 40_000 + std::process::id() % 20_000;
    relay.set("DROVER_SHARDS", "64");
    relay.set("DROVER_IO", "epoll");
    relay.kill_and_restart_in(&format!(
        r#"chown -R {user} .; exec prlimit --nproc=84 setpriv --reuid={user} --clear-groups "$0" "$@""#
    ));
    assert_eq!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    assert!(ledger.upload(&relay).await);
}
