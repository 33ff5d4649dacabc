//! The relay at the descriptor limit. It has its own process, because the limit applies to the whole process.

#![expect(clippy::unwrap_used)]

use drover_engine::Config;
use drover_storage::embedded::Embedded;
use drover_test_features::http;
use drover_test_features::wait::until;
use drover_transport::{Bound, Io, PublicListener, RelayOptions};
use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

/// `DROVER_IO` selects the driver, as it does for the relay.
fn io() -> Io {
    std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap())
}

#[test]
fn at_the_descriptor_limit_connections_are_closed_without_spinning() {
    let dir = tempfile::tempdir().unwrap();
    let store = Embedded::open(&dir.path().join("store")).unwrap();
    let mut options = RelayOptions::new(Arc::new(store), Arc::default(), Config::default());
    options.io = io();
    options.turn_us_max = 0;
    let mut bound = Bound::new(options).unwrap();
    bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
    let relay = bound.start().unwrap();
    let address = relay.local_addr();
    let health = || http::ask(address, "GET /healthz", "", "").unwrap().status;
    assert_eq!(health(), 200);

    // Waits for that socket to close; otherwise its descriptor would become free during the test.
    until(|| relay.metrics().sockets == 0);
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(256);
    setrlimit(Resource::Nofile, limit).unwrap();
    let mut filler = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        filler.push(file);
    }
    let turns = relay.metrics().turns;
    // One descriptor for the client's own end; the relay gets none for the other.
    for _ in 0..3 {
        filler.pop();
        let mut client = TcpStream::connect(address).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut byte = [0];
        let read = client.read(&mut byte);
        let turned_away = match read {
            Ok(bytes) => bytes == 0,
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        };
        assert!(turned_away);
        drop(client);
        filler.push(File::open("/dev/null").unwrap());
    }
    // A client may see the close before the shard has counted it.
    until(|| relay.metrics().accept_descriptor_limit >= 3);
    // The listener backs off between attempts. A spinning shard would have run thousands of turns.
    assert!(relay.metrics().turns - turns < 50);

    filler.clear();
    assert_eq!(health(), 200);
    assert!(!relay.has_failed());
}
