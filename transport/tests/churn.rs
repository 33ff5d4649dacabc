//! Checks for leaks after thousands of connections that end in different ways. It has its own process, because it counts
//! the process's descriptors.

#![expect(clippy::unwrap_used)]

use drover_engine::Config;
use drover_storage::embedded::Embedded;
use drover_test_features::http::{self, Answer};
use drover_test_features::runs::usual_or_long;
use drover_test_features::wait::Wait;
use drover_transport::{Bound, Io, PublicListener, Relay, RelayOptions, Snapshot};
use socket2::SockRef;
use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tungstenite::{Message, WebSocket};

/// Concurrent connections: below the half-open limit of one address.
const TOGETHER: usize = 200;
/// Initial size of a receive pool. Leaking one buffer per connection would exhaust it many times over.
const BUFFERS_AT_FIRST: u64 = 64;

/// `DROVER_IO` selects the driver, as it does for the relay.
fn io() -> Io {
    std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap())
}

fn until(relay: &Relay, what: impl Fn(&Snapshot) -> bool) -> Snapshot {
    Wait::USUAL
        .at_most_s(30)
        .every_ms(5)
        .until(|| match relay.metrics() {
            snapshot if what(&snapshot) => Ok(snapshot),
            snapshot => Err(Box::new((snapshot, held()))),
        })
}

fn open(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream
}

fn upgraded(address: SocketAddr) -> WebSocket<TcpStream> {
    tungstenite::client("ws://localhost/relay", open(address))
        .unwrap()
        .0
}

/// Opens a connection and brings it into the state that `kind` selects. The caller then drops it.
fn come(kind: usize, address: SocketAddr) -> TcpStream {
    match kind {
        // Half a request.
        0 => {
            let mut stream = open(address);
            stream.write_all(b"GET /relay HTTP/1.1\r\nUpg").unwrap();
            stream
        }
        // A complete request and response.
        1 => {
            let stream = http::send(address, "GET /healthz", "", "").unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            assert_eq!(Answer::read(&stream).unwrap().status, 200);
            stream
        }
        // A closing handshake.
        2 => {
            let mut client = upgraded(address);
            client.close(None).unwrap();
            while client.read().is_ok() {}
            client.get_ref().try_clone().unwrap()
        }
        // Ended in the middle of a message that needs several buffers.
        3 => {
            let client = upgraded(address);
            let mut stream = client.get_ref();
            stream.write_all(&[0x82, 0xff, 0, 0, 0, 0, 0, 1, 0, 0]).unwrap();
            stream.write_all(&[7; 40_000]).unwrap();
            client.get_ref().try_clone().unwrap()
        }
        // Reset, with bytes in flight in both directions.
        _ => {
            let mut client = upgraded(address);
            client.send(Message::Ping("x".into())).unwrap();
            let stream = client.get_ref().try_clone().unwrap();
            SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
            stream
        }
    }
}

/// Counts the process's descriptors and, from `fdinfo`, the rings' registered files and pending polls.
fn held() -> (usize, usize, usize) {
    let (mut descriptors, mut files, mut operations) = (0, 0, 0);
    for entry in std::fs::read_dir("/proc/self/fd").unwrap() {
        let path = entry.unwrap().path();
        descriptors += 1;
        if std::fs::read_link(&path).is_ok_and(|what| what.as_os_str() == "anon_inode:[io_uring]") {
            let info = std::path::Path::new("/proc/self/fdinfo").join(path.file_name().unwrap());
            // The kernel omits the details while the ring is in use.
            let mut text = String::new();
            while !text.contains("UserFiles:") {
                text = std::fs::read_to_string(&info).unwrap();
            }
            let section = |from: &str, to: &str| {
                let rest = text.split_once(from).map_or("", |(_, rest)| rest);
                let lines = rest.split_once(to).map_or("", |(lines, _)| lines).lines();
                // Skips the rest of the heading's line.
                lines.skip(1).count()
            };
            files += section("UserFiles:", "UserBufs:");
            operations += section("PollList:", "CqOverflowList:");
        }
    }
    (descriptors, files, operations)
}

#[test]
fn thousands_of_connections_leave_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let store = Embedded::open(&dir.path().join("store")).unwrap();
    let engine = Config {
        shards: 2,
        handshake_timeout_ms: 600_000,
        ..Config::default()
    };
    let mut options = RelayOptions::new(Arc::new(store), Arc::default(), engine);
    options.io = io();
    let mut bound = Bound::new(options).unwrap();
    bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
    let relay = bound.start().unwrap();
    let address = relay.local_addr();
    drop((0..5).map(|kind| come(kind, address)).collect::<Vec<_>>());
    until(&relay, |m| m.accepted == 5 && m.sockets == 0);
    // Their files are released in the turn that closes them.
    until(&relay, |_| held().1 == 0);
    let before = held();
    let client = upgraded(address);
    let io = relay.io().name;
    assert_eq!(
        held().1,
        usize::from(io == "uring"),
        "the test must see the rings"
    );
    drop(client);
    until(&relay, |m| m.accepted == 6 && m.sockets == 0);

    for round in 1..=usual_or_long(2_000, 10_000) / TOGETHER {
        let held: Vec<_> = (0..TOGETHER).map(|n| come(n % 5, address)).collect();
        drop(held);
        let accepted = (6 + round * TOGETHER) as u64;
        until(&relay, |m| {
            m.accepted == accepted && m.sockets == 0 && m.connections == 0
        });
    }
    let m = relay.metrics();
    println!("{io}: {m:?}");
    until(&relay, |_| {
        let (descriptors, files, operations) = held();
        descriptors <= before.0 && files == 0 && operations <= before.2
    });
    let pools = if io == "uring" { 2 } else { 0 };
    assert!(
        m.receive_slots <= pools * BUFFERS_AT_FIRST,
        "the pool grew: {}",
        m.receive_slots
    );
    drop(upgraded(address));
    relay.drain(Duration::from_secs(5));
}
