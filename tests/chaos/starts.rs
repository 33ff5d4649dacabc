//! A command and a starting relay wait for each other.
//!
//! The standard library repeats an `open` that fails with `EINTR`. So that fault holds a process at a chosen file.

use drover_test_support::faults::Faults;
use drover_test_support::relay::{Process, Relay, free_address};
use drover_test_support::wait::until;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use tempfile::NamedTempFile;

const WAITING: &str = "waiting for the process that holds the store";

/// A process, and the file that takes its output.
struct Run {
    process: Process,
    output: NamedTempFile,
}

impl Run {
    fn of(command: &mut Command) -> Self {
        let output = NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let process = Process(command.stdout(file()).stderr(file()).spawn().unwrap());
        Self { process, output }
    }

    /// Starts a process, and returns once it is held where it opens a file with `part` in its path.
    fn held_at(part: &str, faults: &Faults, command: &mut Command) -> Self {
        faults.begin(&format!("open EINTR in {part}"));
        let mut run = Self::of(command.envs(faults.environment()));
        until(|| faults.has_hit() || run.has_ended());
        assert!(!run.has_ended(), "{part}: {}", run.said());
        run
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    fn has_ended(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    fn assert_succeeds(mut self) {
        assert!(self.process.wait().unwrap().success(), "{}", self.said());
    }

    fn assert_serves(&mut self) {
        until(|| self.said().contains("wealdrelay listening") || self.has_ended());
        assert!(!self.has_ended(), "{}", self.said());
    }
}

/// Whether a request waits to be read at the relay's private listener.
fn has_unread_request(relay: &Relay) -> bool {
    const ESTABLISHED: &str = "01";
    let port = relay.private_address().parse::<SocketAddr>().unwrap().port();
    fs::read_to_string("/proc/net/tcp").unwrap().lines().any(|line| {
        let [_, local, _, state, queues, ..] = Vec::from_iter(line.split_whitespace())[..] else {
            return false;
        };
        local.ends_with(&format!(":{port:04X}")) && state == ESTABLISHED && !queues.ends_with(":00000000")
    })
}

#[test]
fn a_command_works_at_each_step_of_a_start() {
    let mut relay = Relay::start(&[]);
    relay.stop();

    // At the last of these, the ports are open.
    for step in [
        "/store/FORMAT",
        "/store/log",
        ".drover-probe",
        "operator.key",
        "blob.key",
    ] {
        let data = tempfile::tempdir().unwrap();
        relay.set("DROVER_DATA_DIR", data.path().to_str().unwrap());
        for start in ["first", "later"] {
            println!("{step}, at a {start} start");
            let faults = Faults::new();
            let mut serve = Run::held_at(step, &faults, &mut relay.prepare(&["serve"]));
            let mut command = Run::of(&mut relay.prepare(&["workspace", "new", start]));
            until(|| command.said().contains(WAITING) || has_unread_request(&relay) || command.has_ended());

            faults.end();
            command.assert_succeeds();
            serve.assert_serves();
            assert!(relay.command(&["workspace", "list"]).contains(start));
        }
    }
}

#[test]
fn a_start_and_another_command_wait_for_a_command() {
    let mut relay = Relay::start(&[]);
    relay.stop();

    let faults = Faults::new();
    let first = Run::held_at(
        "/store/log",
        &faults,
        &mut relay.prepare(&["workspace", "new", "first"]),
    );
    let mut second = Run::of(&mut relay.prepare(&["workspace", "new", "second"]));
    let mut serve = Run::of(&mut relay.prepare(&["serve"]));
    for run in [&mut second, &mut serve] {
        until(|| run.said().contains(WAITING) || run.has_ended());
    }

    faults.end();
    first.assert_succeeds();
    second.assert_succeeds();
    serve.assert_serves();
    let listed = relay.command(&["workspace", "list"]);
    assert!(listed.contains("first") && listed.contains("second"), "{listed}");
}

#[test]
fn a_start_keeps_a_key_that_another_has_just_created() {
    let mut relay = Relay::start_embedded(&[("WEALD_RELAY_TLS", "dev")]);
    relay.stop();

    // The start is held after it has missed the key, where it creates the hidden file for its own.
    for (name, hidden) in [("dev-key.pem", "dev-key."), ("blob.key", ".blob.key.")] {
        let path = relay.data.path().join(name);
        let key = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let faults = Faults::new();
        let mut serve = Run::held_at(hidden, &faults, &mut relay.prepare(&["serve"]));

        fs::write(&path, &key).unwrap();
        faults.end();
        serve.assert_serves();
        assert!(fs::read(&path).unwrap() == key, "{name} was replaced");
    }
}

#[test]
fn a_second_relay_is_refused_without_a_wait() {
    let relay = Relay::start(&[]);
    let mut second = relay.prepare(&["serve"]);
    second.env("WEALD_RELAY_LISTEN", free_address());
    second.env("WEALD_RELAY_OBSERVABILITY_LISTEN", free_address());

    let mut second = Run::of(&mut second);
    assert_eq!(second.process.wait().unwrap().code(), Some(69));
    assert!(!second.said().contains(WAITING));
}
