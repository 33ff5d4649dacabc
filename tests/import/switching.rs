//! The commands of docs/operating/switching.md, as they are written.

use crate::sqlite::{skald_database, trueseal_database};
use crate::wealdrelay::{backup, gzip};
use drover_client::trueseal::Keypair;
use drover_import::sample::Sample;
use drover_test_support::environment::isolated;
use drover_test_support::relay::{free_address, program};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;

/// Each `sh` block starts with the old relay's settings, and ends with a command that serves. The settings that
/// it serves with are printed before that.
#[test]
fn each_cut_over_ends_with_a_serving_relay() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("old.tar.gz"),
        gzip(&backup(&Sample::new(1, 3))),
    )
    .unwrap();
    skald_database(&folder.path().join("relay.db"));
    trueseal_database(&folder.path().join("inbox.db"), &Keypair::generate());
    type Variables<'a> = &'a [(&'a str, &'a str)];
    let cases: [(Variables, &[&str]); 3] = [
        (
            &[
                ("WEALD_RELAY_DATABASE_URL", "postgres://weald@db/weald"),
                ("WEALD_RELAY_HOSTNAME", "t0.example"),
            ],
            &[
                " 3 envelopes",
                "LIVE_FRAMES_PER_MINUTE 900 ",
                "ALLOW_EMPTY_CT on ",
                "GROUP_BACKLOG_BYTES unlimited ",
            ],
        ),
        (
            &[("RELAY_DB", "relay.db"), ("RELAY_BIND", &free_address())],
            &[" 2 phones", "DROVER_SKALD_PIPE on "],
        ),
        (
            &[
                ("TRUESEAL_RELAY_STORE_TYPE", "sqlite"),
                ("TRUESEAL_RELAY_STORE_SQLITE_PATH", "inbox.db"),
                ("TRUESEAL_RELAY_KEYPAIR_PATH", "relay.key"),
                ("TRUESEAL_RELAY_LISTEN_RECEIVE", &free_address()),
                ("TRUESEAL_RELAY_LISTEN_PUSH", &free_address()),
                ("TRUESEAL_RELAY_LISTEN_HEALTH", &free_address()),
            ],
            &[" 4 blobs"],
        ),
    ];
    let page = include_str!("../../docs/operating/switching.md");
    let blocks = Vec::from_iter(
        page.split("```sh\n")
            .skip(1)
            .map(|rest| rest.split_once("\n```").unwrap().0),
    );
    assert_eq!(blocks.len(), cases.len());
    for (block, (settings, expected)) in blocks.iter().zip(cases) {
        let (steps, serve) = block.rsplit_once('\n').unwrap();
        let mut shell = isolated("/bin/sh")
            .args(["-ec", &format!("{steps}\ndrover --check-config\nexec {serve}")])
            .current_dir(&folder)
            .envs(settings.iter().copied())
            .env("PATH", Path::new(program()).parent().unwrap())
            .env("WEALD_RELAY_LISTEN", free_address())
            .env("WEALD_RELAY_OBSERVABILITY_LISTEN", free_address())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut said = String::new();
        let is_serving = BufReader::new(shell.stdout.take().unwrap()).lines().any(|line| {
            said += &(line.unwrap() + " ");
            said.contains(" listening")
        });
        let _ = shell.kill();
        shell.wait().unwrap();
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        assert!(
            is_serving && expected.iter().all(|it| said.contains(it)),
            "{block}\n{said}"
        );
    }
}
