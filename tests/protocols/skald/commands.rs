//! `drover conform skald`, `drover demo skald` and `drover bench skald`.

use crate::skald::support::*;
use drover_test_support::environment::isolated;
use drover_test_support::relay::program;

fn drover(arguments: &str) -> (Option<i32>, String) {
    let output = isolated(program()).args(arguments.split(' ')).output().unwrap();
    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[test]
fn conform_passes_a_default_relay_and_names_the_rule_that_another_breaks() {
    let mut relay = Relay::start(&[("DROVER_SKALD", "on")]);
    let command = format!("conform skald ws://{} --strict --patience 60", relay.address());
    let (code, said) = drover(&command);
    assert!(code == Some(0) && said.contains("skald/revoke"), "{said}");
    relay.set("DROVER_SKALD_QUEUE_MAX_PER_DEST", "199");
    relay.restart_cleanly();
    let (code, said) = drover(&command);
    assert!(
        code == Some(1) && said.contains("needs skald/queue-limit"),
        "{said}"
    );
}

#[test]
fn the_demo_shows_a_queued_and_a_live_message() {
    let (code, said) = drover("demo skald");
    assert!(
        code == Some(0) && said.contains("queued: {") && said.contains("live: {"),
        "{said}"
    );
}

#[test]
fn the_bench_measures_every_row() {
    let (code, said) = drover("bench skald --spawn --connections 2 --seconds 0.2 --runs 1");
    assert_eq!(code, Some(0), "{said}");
    for row in [
        "live message",
        "durable message",
        "presence request",
        "OFFLINE",
        "PUSH",
    ] {
        assert!(said.contains(row), "{said}");
    }
}
