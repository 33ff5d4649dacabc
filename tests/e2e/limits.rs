//! The relay raises its resource limits where it may. `tests/chaos` covers the cases where it can't.

use drover_client::internal::launch::is_listening;
use drover_test_support::relay::{Process, Relay, free_address, program, settings};
use drover_test_support::wait::TIMEOUT;
use std::process::Command;

/// Operators rarely know the soft limit; where the hard one is too low as well, they are told both numbers.
#[test]
fn open_files_are_raised_and_too_few_are_told() {
    for (limits, raised, warned) in [
        ("ulimit -Sn 256; ulimit -Hn 2048", "2048", false),
        ("ulimit -n 600", "600", true),
        ("ulimit -n 1600; export DROVER_SKALD=on", "1600", true),
    ] {
        let data = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        let script = format!("{limits}; exec \"$0\" serve");
        command.args(["-c", &script, program()]);
        settings(&mut command, data.path(), &free_address(), &free_address(), &[]);
        command.env("DROVER_SHARDS", "2");
        let mut child = Process::start(&mut command).unwrap();
        let said = child.await_output(is_listening, TIMEOUT, drop).unwrap();
        let now = std::fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap();
        let soft = now
            .lines()
            .find(|line| line.starts_with("Max open files"))
            .and_then(|line| line.split_whitespace().nth(3));
        assert_eq!(soft, Some(raised));
        let warning = said
            .iter()
            .find(|line| line.contains("WEALD_RELAY_MAX_CONNECTIONS"));
        assert_eq!(warning.is_some(), warned, "{said:?}");
        if let Some(line) = warning {
            assert!(
                line.contains(raised) && line.contains("256") && line.contains("512"),
                "{line}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_serves_if_its_limit_has_four_files_for_each_shard() {
    let mut relay = Relay::start_embedded(&[]);
    // Half of the limit is reserved. The other half covers 16 clients, and the 28 shards beyond the first two.
    relay.set("DROVER_SHARDS", "30");
    relay.kill_and_restart_in("ulimit -n 256");
    relay.found(&[]).await;
}
