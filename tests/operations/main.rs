//! What operators do to the program: signals, renewals, proxies, mistakes.
#![expect(clippy::unwrap_used)]

mod access;
mod acme;
mod acme_failures;
mod app;
mod authority;
mod browser;
mod commands;
mod connections;
mod console;
mod escaping;
mod first_server;
mod fleet;
mod folders;
mod helm;
mod hostnames;
mod interruptions;
mod kubernetes;
mod links;
mod machine;
mod mistakes;
mod openapi;
mod operator;
mod outgoing;
mod package;
mod prometheus;
mod proxies;
mod running;
mod systemd;

use drover_test_support::relay::Process;
use drover_test_support::wait::until;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The commit of the last release.
const LAST_RELEASE: &str = include_str!("../../.ci/LAST_RELEASE").trim_ascii();
/// The commit of the first release with a package and a chart, which is the last of those numbered 0.1.0.
const FIRST_PACKAGED_RELEASE: &str = "588bd21a";

/// Whether one of the programs is not installed. If so, says that a part of the test is skipped.
fn lacks(programs: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_missing =
        |program: &&&str| !std::env::split_paths(&path).any(|folder| folder.join(program).exists());
    let missing = programs.iter().find(is_missing);
    if let Some(program) = missing {
        let _ = writeln!(std::io::stderr(), "skipped: {program} is not installed");
    }
    missing.is_some()
}

/// Fails unless all the programs are installed.
#[track_caller]
fn require(programs: &[&str]) {
    assert!(!lacks(programs), "this test needs {programs:?}");
}

/// A folder with the source tree of the release at `commit`.
fn released(commit: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(r#"git archive {commit} | tar -x -C "$0""#);
    let mut extract = Command::new("sh");
    extract.args(["-c", &script]).arg(folder.path()).current_dir(ROOT);
    output(&mut extract);
    folder
}

/// The first `sh` block of a page of the manual that contains `mention`.
#[track_caller]
fn block(page: &str, mention: &str) -> String {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/{page}")).unwrap();
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    blocks.find(|block| block.contains(mention)).unwrap().to_owned()
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
fn output(command: &mut Command) -> String {
    let done = command.output().unwrap();
    let [out, said] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(done.status.success(), "{}: {out}{said}", done.status);
    out.into_owned()
}

/// Runs a command, and checks its exit code and what it says on standard error.
#[track_caller]
fn assert_ends(command: &mut Command, code: i32, mention: &str) {
    let done = command.output().unwrap();
    let [out, said] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        done.status.code() == Some(code) && said.contains(mention),
        "{}: {out}{said}",
        done.status
    );
}

/// Writes `cert.pem` and `key.pem` with a new key, and returns their paths.
fn certificate(folder: &Path) -> [String; 2] {
    let made = rcgen::generate_simple_self_signed(["relay.example", "localhost"].map(String::from)).unwrap();
    [
        ("cert.pem", made.cert.pem()),
        ("key.pem", made.signing_key.serialize_pem()),
    ]
    .map(|(name, pem)| {
        std::fs::write(folder.join(name), pem).unwrap();
        folder.join(name).display().to_string()
    })
}

fn tls_settings([cert, key]: &[String; 2]) -> [(&str, &str); 3] {
    [
        ("WEALD_RELAY_TLS", "file"),
        ("DROVER_TLS_CERT_FILE", cert),
        ("DROVER_TLS_KEY_FILE", key),
    ]
}
