//! Socket activation, readiness notices and the journal, with the test in systemd's place.

use crate::{Process, assert_ends, until};
use drover_test_support::http::{self, Answer};
use drover_test_support::relay::{free_address, program, settings};
use drover_test_support::wait::TIMEOUT;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use rustix::process::{Pid, Signal, kill_process};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};

/// The relay with `socket` as descriptor 3.
fn activated(socket: impl Into<OwnedFd>, listen: &str, data: &Path) -> Command {
    let mut command = Command::new("/bin/sh");
    let script = r#"export LISTEN_PID=$$ LISTEN_FDS=1; exec "$0" serve 3<&0 </dev/null"#;
    settings(&mut command, data, listen, &free_address(), &[]);
    command.args(["-c", script, program()]).stdin(socket.into());
    command
}

/// Connects and asks for a WebSocket, without waiting for the answer.
fn upgrade(address: &str) -> TcpStream {
    http::send(address, "GET /relay", http::UPGRADE, "").unwrap()
}

#[track_caller]
fn assert_upgraded(stream: &TcpStream) {
    assert_eq!(Answer::read(stream).unwrap().status, 101);
}

#[test]
fn connections_during_a_restart_are_served_by_the_next_process() {
    let data = tempfile::tempdir().unwrap();
    let (socket, notify) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        data.path().join("notify"),
    );
    let (address, notices) = (
        socket.local_addr().unwrap().to_string(),
        UnixDatagram::bind(&notify).unwrap(),
    );
    notices.set_read_timeout(Some(TIMEOUT)).unwrap();
    let notice = || {
        let mut text = [0; 64];
        let length = notices.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).trim().to_owned()
    };
    let mut waiting = vec![upgrade(&address)];
    for (io, shards, signal) in [
        ("auto", "2", Signal::TERM),
        ("epoll", "2", Signal::TERM),
        ("epoll", "3", Signal::TERM),
        ("auto", "2", Signal::KILL),
        ("auto", "3", Signal::KILL),
        ("auto", "3", Signal::TERM),
    ] {
        let mut command = activated(socket.try_clone().unwrap(), &address, data.path());
        command
            .env("NOTIFY_SOCKET", &notify)
            .env("DROVER_IO", io)
            .env("DROVER_SHARDS", shards);
        let mut relay = Process(command.stdout(Stdio::null()).spawn().unwrap());
        assert_eq!(notice(), "READY=1");
        waiting.drain(..).for_each(|stream| assert_upgraded(&stream));
        // A client that sends nothing keeps the process draining while the next ones connect.
        let silent = TcpStream::connect(&address).unwrap();
        assert_upgraded(&upgrade(&address));

        kill_process(Pid::from_child(&relay.0), signal).unwrap();
        if signal == Signal::TERM {
            assert_eq!(notice(), "STOPPING=1");
            waiting.extend((0..8).map(|_| upgrade(&address)));
        }
        drop(silent);
        until(|| relay.0.try_wait().unwrap().is_some());
        assert_eq!(relay.0.wait().unwrap().success(), signal == Signal::TERM);
        for stream in &waiting {
            let peeked = recv(stream, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
            assert_eq!(peeked, Err(Errno::AGAIN), "the old process has left it alone");
        }
        waiting.push(upgrade(&address));
    }
}

#[test]
fn shards_open_no_more_files_than_are_set_aside_for_them() {
    let open_files = |shards: usize| {
        let data = tempfile::tempdir().unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let notify = data.path().join("notify");
        let notices = UnixDatagram::bind(&notify).unwrap();
        notices.set_read_timeout(Some(TIMEOUT)).unwrap();

        let mut command = activated(socket, &address, data.path());
        command
            .env("NOTIFY_SOCKET", &notify)
            .env("WEALD_RELAY_TLS", "dev")
            .env("DROVER_QUIC_LISTEN", "127.0.0.1:0")
            .env("DROVER_SHARDS", shards.to_string());
        let relay = Process(command.stdout(Stdio::null()).spawn().unwrap());
        notices.recv(&mut [0; 64]).unwrap();
        std::fs::read_dir(format!("/proc/{}/fd", relay.0.id()))
            .unwrap()
            .count()
    };

    // The division drops the few files that do not belong to a shard.
    let each = (open_files(34) - open_files(2)) / 32;
    assert!(
        each as u64 <= drover_transport::descriptors_of_shards(3),
        "{each} for each shard"
    );
}

#[test]
fn a_socket_that_no_listener_would_use_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let mention = format!("systemd listens on {}", socket.local_addr().unwrap());
    assert_ends(&mut activated(socket, &free_address(), data.path()), 78, &mention);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    assert_ends(
        &mut activated(socket, &free_address(), data.path()),
        78,
        "not a listening TCP socket",
    );
}

#[test]
fn without_an_address_in_the_settings_the_relay_takes_the_socket_s() {
    let data = tempfile::tempdir().unwrap();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let log = data.path().join("log");
    let mut command = activated(socket, &address, data.path());
    command.env_remove("WEALD_RELAY_LISTEN");
    let relay = Process(
        command
            .stdout(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    assert_upgraded(&upgrade(&address));

    kill_process(Pid::from_child(&relay.0), Signal::HUP).unwrap();
    let read = || std::fs::read_to_string(&log).unwrap();
    until(|| read().contains("SIGHUP: reloaded"));
    assert!(!read().contains("has changed"), "{}", read());
}

#[test]
#[ignore = "needs IPv6"]
fn a_socket_for_both_address_families_serves_the_default_address() {
    let socket = TcpListener::bind("[::]:0").unwrap();
    let (data, port) = (tempfile::tempdir().unwrap(), socket.local_addr().unwrap().port());
    let mut command = activated(socket, &format!("0.0.0.0:{port}"), data.path());
    let _relay = Process(command.stdout(Stdio::null()).spawn().unwrap());
    assert_upgraded(&upgrade(&format!("127.0.0.1:{port}")));
}

#[test]
fn only_lines_for_the_journal_begin_with_their_priority() {
    for is_journal in [true, false] {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("log");
        let log = std::fs::File::create(&path).unwrap();
        let stream = if is_journal { &path } else { data.path() }.metadata().unwrap();
        let mut command = Command::new(program());
        settings(&mut command, data.path(), &free_address(), &free_address(), &[]);
        command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino()));
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let read = || std::fs::read_to_string(&path).unwrap();
        let _relay = Process(command.spawn().unwrap());
        until(|| read().contains("wealdrelay listening"));
        assert!(!command.env("DROVER_IO", "none").status().unwrap().success());

        let log = read();
        for (text, priority, start) in [
            ("no store found", "<4>", "{"),
            ("wealdrelay listening", "<6>", "{"),
            ("DROVER_IO must", "<3>", "drover: "),
        ] {
            let line = log.lines().find(|line| line.contains(text)).unwrap();
            let priority = if is_journal { priority } else { "" };
            assert!(line.starts_with(&format!("{priority}{start}")), "{line}");
        }
    }
}
