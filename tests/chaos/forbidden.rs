//! A kernel without io_uring, or a container that forbids it: the program says so and runs epoll; what asks for io_uring by
//! name is refused. Under a filter that kills for privileged calls, it does without them.

use crate::ledger::{Fate, Ledger, OPEN_BUDGETS};
use drover_client::blob::Transfer;
use drover_import::sample::Sample;
use drover_test_support::faults::{Faults, until};
use drover_test_support::relay::Relay;
use drover_test_support::runs::usual_or_long;
use std::fs;

const TOKEN: &str = "operator-secret-0123456789abcdef";

fn has_a_nice_thread(relay: &Relay) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", relay.child.id())).unwrap();
    threads.flatten().any(|thread| {
        let id = rustix::process::Pid::from_raw(thread.file_name().to_str().unwrap().parse().unwrap());
        rustix::process::getpriority_process(id).is_ok_and(|niceness| niceness >= 10)
    })
}

/// The unit has `SystemCallFilter=@system-service` and `~@privileged @resources`, and no `SystemCallErrorNumber`.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_and_its_commands_run_under_the_filter_of_wealdrelays_unit() {
    let faults = Faults::new();
    let mut relay = faults.start(&[
        ("FAULTS_FORBID", "systemd"),
        ("DROVER_FEDERATION_KEY_FILE", "hub.key"),
        ("DROVER_SKALD", "on"),
    ]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let mut ledger = Ledger::open(&relay).await;
    // The open-file limit is raised only if it is lower than it may be.
    relay.kill_and_restart_in("ulimit -Sn 256");
    until("the warning", || {
        relay.has_said("allow both in the SystemCallFilter")
    })
    .await;
    assert_eq!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    let folder = tempfile::tempdir().unwrap();
    let [attachment, backup, archive, database] =
        ["attachment", "backup", "archive", "db"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&attachment, "an attachment").unwrap();
    let (transfer, mut connection) = (
        Transfer::new(ledger.root).retries(0),
        ledger.connect(&relay).await.unwrap(),
    );
    transfer
        .upload(&mut connection, attachment.as_ref())
        .await
        .unwrap();
    drop(connection);

    Sample::new(1, 1)
        .backup(&mut fs::File::create(&backup).unwrap(), true)
        .unwrap();
    // As root, SQLite would change the owner of the log.
    let script = "PRAGMA journal_mode = WAL; CREATE TABLE inbox (id INTEGER PRIMARY KEY, recipient, envelope, expires_at)";
    rusqlite::Connection::open(&database)
        .unwrap()
        .execute_batch(script)
        .unwrap();
    let commands: [&[&str]; _] = [
        &["--check-config"],
        &["import", "--add", &backup],
        #[cfg(feature = "sqlite")]
        &["import", "--check", &database],
        &["export", &archive],
        &["workspace", "list"],
        &["federation", "keygen", "main"],
        &["federation", "keygen", "main", "--force"],
    ];
    for command in commands {
        let done = relay.prepare(command).output().unwrap();
        assert!(done.status.success(), "{command:?}: {done:?}");
    }
    relay.restart_cleanly();
    relay.kill();
    relay.command(&["import", "--replace", &archive]);
    relay.command(&["verify"]);
    relay.restart();
    ledger.check(&relay).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_io_uring_it_says_so_and_runs_epoll() {
    let faults = Faults::new();
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.extend([
        ("DROVER_IO", "auto"),
        ("FAULTS_FORBID", "io_uring"),
        ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
    ]);
    let mut relay = faults.start(&settings);
    let ready = relay.private_as(TOKEN, "/readyz");
    let is = |field: &str| ready.contains(field);
    assert!(is("\"io_driver\":\"epoll\""), "{ready}");
    assert!(
        is(
            "\"io_driver_reason\":\"io_uring does not work here: a ring with its pool: Operation not permitted"
        ),
        "{ready}"
    );
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    ledger.check(&relay).await;
    until(
        "a filter that allows it leaves background work its low priority",
        || has_a_nice_thread(&relay),
    )
    .await;

    for name in ["uring", "tokio-uring"] {
        relay.set("DROVER_IO", name);
        let (code, said) = relay.kill_and_fail_to_start();
        assert_eq!(code, Some(69), "{name}: {said}");
        assert!(
            said.contains("DROVER_IO asks for io_uring, which does not work here: ")
                && said.contains("Operation not permitted"),
            "{name}: {said}"
        );
    }
}

/// Rings count against the limit on locked memory where the kernel counts them (7.3 doesn't), and those of the probe for a
/// while after they were closed. However low it is, `auto` serves; a driver that is asked for by name works, or its absence is explained.
#[tokio::test(flavor = "multi_thread")]
async fn whatever_the_limit_on_locked_memory_it_serves() {
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.extend([("DROVER_SHARDS", "2"), ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]);
    let mut relay = Relay::start(&settings);
    let mut ledger = Ledger::open(&relay).await;
    // Who may lock as much as he wants gives that up.
    let limited = |kib: u32| {
        let give_up = "[ $(id -u) != 0 ] || exec setpriv --bounding-set=-ipc_lock \"$0\" \"$@\"";
        format!("ulimit -l {kib}; {give_up}")
    };
    let mut drivers = Vec::new();
    let limits_kib = [16, 256, 384, 448, 512, 576, 640, 768, 1_024];
    for kib in limits_kib.into_iter().step_by(usual_or_long(2, 1)) {
        relay.set("DROVER_IO", "auto");
        relay.kill_and_restart_in(&limited(kib));
        let ready = relay.private_as(TOKEN, "/readyz");
        let driver = ["epoll", "uring"]
            .into_iter()
            .find(|name| ready.contains(&format!("\"io_driver\":\"{name}\"")));
        drivers.push((kib, driver.unwrap()));
        ledger.send_until_acknowledged(&relay).await;
        if driver == Some("uring") {
            continue;
        }
        assert!(ready.contains("io_uring does not work here"), "{ready}");
        relay.set("DROVER_IO", "uring");
        let (code, said) = relay.kill_and_fail_to_start_in(&limited(kib));
        assert_eq!(code, Some(69), "{said}");
        assert!(said.contains("which does not work here"), "{said}");
    }
    println!("by KiB that may be locked: {drivers:?}");

    // Where io_uring never works, the last start was one that had to fail.
    relay.set("DROVER_IO", "auto");
    relay.kill_and_restart();
    ledger.check(&relay).await;
}
