//! What happens to an export when the relay already streams as many as it allows at once.

use drover_test_support::http;
use drover_test_support::relay::{Process, Relay};
use drover_test_support::wait::until;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Stdio;

/// How many exports a relay streams at once.
const AT_ONCE: u64 = 4;

#[test]
fn a_further_export_says_that_it_waits_and_runs_when_a_place_is_free() {
    let relay = Relay::start_embedded(&[]);
    let elsewhere = tempfile::tempdir().unwrap();
    let running = || relay.metric("drover_exports_running");

    // An increment begins by reading this file, and a named pipe makes that hang.
    let since = relay.data.path().join("export.since");
    rustix::fs::mkfifoat(rustix::fs::CWD, &since, 0o600.into()).unwrap();
    let key = fs::read_to_string(relay.data.path().join("operator.key")).unwrap();
    let hanging = Vec::from_iter((0..AT_ONCE).map(|_| {
        let body = r#"{"stream":true}"#;
        let bearer = http::bearer(key.trim());
        let request = format!(
            "POST /export HTTP/1.1\r\nHost: localhost\r\n{bearer}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut socket = TcpStream::connect(relay.private_address()).unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        socket
    }));
    until(|| running() == AT_ONCE);

    let waiting_export = |name: &str| {
        let archive = elsewhere.path().join(name).display().to_string();
        let errors = format!("{archive}.errors");
        let mut command = relay.prepare(&["export", &archive]);
        command.stdout(Stdio::null());
        command.stderr(File::create(&errors).unwrap());
        let process = Process(command.spawn().unwrap());
        until(|| {
            fs::read_to_string(&errors)
                .unwrap()
                .contains("waiting until one of")
        });
        (process, archive)
    };
    // An export that is killed while it waits keeps no place.
    drop(waiting_export("killed.tar"));
    let (mut export, archive) = waiting_export("backup.tar");
    assert!(export.try_wait().unwrap().is_none());
    assert_eq!(running(), AT_ONCE);

    // Closing the pipe without writing to it makes the hanging increments fail, which frees their places.
    let pipe = File::options().write(true).open(&since).unwrap();
    fs::remove_file(&since).unwrap();
    drop(pipe);
    assert!(until(|| export.try_wait().unwrap()).success());
    relay.command(&["import", "--check", &archive]);
    until(|| running() == 0);
    drop(hanging);
}
