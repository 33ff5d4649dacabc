//! The shard loop through real sockets, with the engine's [fake](crate::shard::fake) behind it.

mod closed_windows;
mod front_ends;
mod logins;
mod media;
mod output;
mod policy;
mod tls;

use crate::{Bound, Io, PublicListener, Relay, RelayOptions, Snapshot, TlsSource};
use drover_engine::Config;
use drover_storage::embedded::Embedded;
use drover_test_features::http::{self, Answer};
use drover_test_features::runs::usual_or_long;
use drover_test_features::wait::Wait;
use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::stream::MaybeTlsStream;
use tungstenite::{Bytes, Message, WebSocket, connect};

/// `DROVER_IO` selects the driver, as it does for the relay.
fn io() -> Io {
    std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap())
}

/// A relay with its public listener.
fn public(options: RelayOptions, listen: &str) -> Bound {
    let mut bound = Bound::new(options).unwrap();
    bound.listen(PublicListener::new(listen)).unwrap();
    bound
}

type Client = WebSocket<MaybeTlsStream<TcpStream>>;

struct Served {
    relay: Option<Relay>,
    address: SocketAddr,
    dir: TempDir,
}

impl Served {
    fn with(change: impl FnOnce(&mut RelayOptions, &TempDir)) -> Self {
        Self::bound(change, |options| public(options, "127.0.0.1:0"))
    }

    fn bound(
        change: impl FnOnce(&mut RelayOptions, &TempDir),
        bind: impl FnOnce(RelayOptions) -> Bound,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Embedded::open(&dir.path().join("store")).unwrap();
        let mut config = RelayOptions::new(Arc::new(store), Arc::default(), Config::default());
        config.io = io();
        change(&mut config, &dir);
        let relay = bind(config).start().unwrap();
        Self {
            address: relay.local_addr(),
            relay: Some(relay),
            dir,
        }
    }

    fn new() -> Self {
        Self::with(|_, _| {})
    }

    fn relay(&self) -> &Relay {
        self.relay.as_ref().unwrap()
    }

    fn client(&self) -> Client {
        let client = self.try_client().unwrap();
        set_timeout(&client);
        client
    }

    fn try_client(&self) -> Result<Client, tungstenite::Error> {
        connect(format!("ws://{}/relay", self.address)).map(|(client, _)| client)
    }

    /// Sends one HTTP request and reads until EOF.
    fn http(&self, request: &str) -> String {
        let stream = http::send_raw(self.address, request.as_bytes()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        Answer::read(stream).unwrap().text()
    }

    /// Waits until the metrics satisfy `what`; fails after ten seconds.
    fn until(&self, what: impl Fn(&Snapshot) -> bool) -> Snapshot {
        Wait::USUAL
            .at_most_s(10)
            .every_ms(5)
            .until(|| match self.relay().metrics() {
                snapshot if what(&snapshot) => Ok(snapshot),
                snapshot => Err(Box::new(snapshot)),
            })
    }
}

fn tcp(client: &Client) -> &TcpStream {
    match client.get_ref() {
        MaybeTlsStream::Plain(stream) => stream,
        _ => unreachable!("plain clients only"),
    }
}

fn set_timeout(client: &Client) {
    tcp(client)
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
}

fn say(client: &mut Client, text: &str) {
    client.send(Message::binary(text.as_bytes().to_vec())).unwrap();
}

/// The next message, apart from the numbered pings of a call.
fn next_message(client: &mut Client) -> Message {
    loop {
        match client.read().unwrap() {
            Message::Ping(payload) if !payload.is_empty() => {}
            message => return message,
        }
    }
}

fn receive(client: &mut Client) -> Bytes {
    match next_message(client) {
        Message::Binary(bytes) => bytes,
        other => panic!("{other:?}"),
    }
}

/// Expects a close frame followed by EOF, and returns the frame's status.
fn closed(client: &mut Client) -> Option<CloseCode> {
    let code = match next_message(client) {
        Message::Close(close) => close.map(|close| close.code),
        other => panic!("{other:?}"),
    };
    assert_matches!(client.read(), Err(tungstenite::Error::ConnectionClosed));
    code
}

#[test]
fn messages_of_all_sizes_are_echoed() {
    let served = Served::new();
    let mut client = served.client();
    for size in [0, 1, 125, 126, 65_535, 65_536, 300_000, 1_056_768] {
        let payload = vec![b'x'; size];
        client.send(Message::binary(payload.clone())).unwrap();
        assert_eq!(receive(&mut client), payload, "{size}");
    }
    for n in 0..1_000_u32 {
        client
            .write(Message::binary(format!("message {n}").into_bytes()))
            .unwrap();
    }
    client.flush().unwrap();
    for n in 0..1_000_u32 {
        assert_eq!(receive(&mut client), format!("message {n}").as_bytes());
    }
    drop(client);
    served.until(|m| m.sockets == 0 && m.connections == 0 && m.messages_in == 1_008);
}

/// Pings and pongs keep a connection alive, because they reach the engine as activity.
#[test]
fn pings_are_answered_and_count_as_activity() {
    let served = Served::new();
    let mut client = served.client();
    client.send(Message::Ping("one".into())).unwrap();
    client.send(Message::Ping("two".into())).unwrap();
    client.send(Message::Pong("unasked".into())).unwrap();
    assert_eq!(client.read().unwrap(), Message::Pong("one".into()));
    assert_eq!(client.read().unwrap(), Message::Pong("two".into()));
    say(&mut client, "activity");
    assert_eq!(receive(&mut client), [3_u8][..]);
    say(&mut client, "ping");
    assert_eq!(client.read().unwrap(), Message::Ping("".into()));
}

#[test]
fn text_is_answered_and_closed() {
    let served = Served::new();
    let mut client = served.client();
    client.send(Message::text("hello")).unwrap();
    assert_eq!(receive(&mut client), b"text"[..]);
    assert_eq!(closed(&mut client), None);
}

#[test]
fn a_client_that_closes_gets_its_code_back() {
    let served = Served::new();
    let mut client = served.client();
    let frame = tungstenite::protocol::CloseFrame {
        code: CloseCode::Away,
        reason: "later".into(),
    };
    client.close(Some(frame.clone())).unwrap();
    assert_eq!(client.read().unwrap(), Message::Close(Some(frame)));
    assert_matches!(client.read(), Err(tungstenite::Error::ConnectionClosed));
    served.until(|m| m.sockets == 0);
}

#[test]
fn queued_output_is_written_before_the_close_frame() {
    let served = Served::new();
    let mut client = served.client();
    // The client keeps sending after the close, which must not cause a reset.
    say(&mut client, "close");
    for _ in 0..200 {
        if client.send(Message::binary(vec![0; 10_000])).is_err() {
            break;
        }
    }
    assert_eq!(receive(&mut client), b"bye"[..]);
    assert_eq!(closed(&mut client), None);

    let mut client = served.client();
    say(&mut client, "restart");
    assert_eq!(closed(&mut client), Some(CloseCode::Restart));
    let closed = served.until(|m| m.sockets == 0).closed;
    assert_eq!((closed[0], closed[6]), (1, 1));
}

#[test]
fn a_broken_frame_is_answered_with_its_close_code() {
    let served = Served::new();
    for (frame, code) in [
        (
            &[0x82, 0xff, 0, 0, 0, 0, 0, 0x10, 0x20, 1, 0, 0, 0, 0][..],
            CloseCode::Size,
        ),
        (&[0x82, 0x01, 0x00], CloseCode::Protocol),
        (&[0x81, 0x81, 0, 0, 0, 0, 0xff], CloseCode::Invalid),
    ] {
        let mut client = served.client();
        tcp(&client).write_all(frame).unwrap();
        assert_eq!(closed(&mut client), Some(code));
    }
    let m = served.until(|m| m.sockets == 0);
    assert_eq!((m.oversize, m.transport_failures), (1, 2));
}

/// A flood is spread over many turns, so that other connections are served in between, and the message after it is
/// answered.
#[test]
fn a_flood_gets_one_share_per_turn() {
    let count: u64 = usual_or_long(6_000, 20_000);
    let served = Served::new();
    let mut flood = Vec::new();
    for n in 0..count {
        // A mix of frames that cost the loop about the same: whole messages, fragments and pongs.
        let frame: &[&[u8]] = match n % 3 {
            0 => &[&[0x82, 0x84, 0, 0, 0, 0], b"noop"],
            1 => &[&[0x02, 0x82, 0, 0, 0, 0], b"no", &[0x80, 0x82, 0, 0, 0, 0], b"op"],
            _ => &[&[0x8a, 0x80, 0, 0, 0, 0]],
        };
        flood.extend(frame.concat());
    }
    let mut client = served.client();
    let turns = served.relay().metrics().turns;
    tcp(&client).write_all(&flood).unwrap();
    say(&mut client, "the end");
    assert_eq!(receive(&mut client), b"the end"[..]);
    let m = served.relay().metrics();
    assert!(m.messages_in >= count * 2 / 3);
    // At most four reads per turn, of 64 frames each.
    assert!(m.turns - turns >= count / 256, "{}", m.turns - turns);

    let mut clients: Vec<Client> = (0..8).map(|_| served.client()).collect();
    let large = [b"noop ".to_vec(), vec![b'x'; 100_000]].concat();
    let turns = served.relay().metrics().turns;
    for client in &mut clients {
        for _ in 0..4 {
            client.write(Message::binary(large.clone())).unwrap();
        }
        say(client, "the end");
    }
    for client in &mut clients {
        assert_eq!(receive(client), b"the end"[..]);
    }
    // One message per connection and turn, since each exceeds a share.
    assert!(served.relay().metrics().turns - turns >= 4);
}

/// Long messages are buffered through their fair queue, and all complete.
#[test]
fn long_messages_are_deferred() {
    let served = Served::new();
    let mut clients: Vec<Client> = (0..4).map(|_| served.client()).collect();
    let long = [b"noop ".to_vec(), vec![b'x'; 1 << 20]].concat();
    for client in &mut clients {
        client.write(Message::binary(long.clone())).unwrap();
        say(client, "the end");
    }
    for client in &mut clients {
        assert_eq!(receive(client), b"the end"[..]);
    }
    assert!(served.relay().metrics().deferred_long > 0);
}

/// A flood of pings, pongs, tiny fragments or refused messages is deferred, but still handled. Bursts of a size that a
/// real client might send are not deferred.
#[test]
fn unproductive_frames_are_deferred() {
    let kinds: [&[&[u8]]; 4] = [
        &[&[0x89, 0x81, 0, 0, 0, 0], b"?"],
        &[&[0x8a, 0x80, 0, 0, 0, 0]],
        &[&[0x02, 0x82, 0, 0, 0, 0], b"no", &[0x80, 0x82, 0, 0, 0, 0], b"op"],
        &[&[0x82, 0x86, 0, 0, 0, 0], b"refuse"],
    ];
    let flood = |kind: Vec<u8>| {
        let served = Served::new();
        let mut client = served.client();
        for _ in 0..20 {
            tcp(&client).write_all(&kind.repeat(15)).unwrap();
            say(&mut client, "there");
            while client.read().unwrap() != Message::binary("there") {}
        }
        assert_eq!(served.relay().metrics().deferred_idle, 0, "{kind:?}");
        tcp(&client).write_all(&kind.repeat(5_000)).unwrap();
        say(&mut client, "the end");
        while client.read().unwrap() != Message::binary("the end") {}
        assert!(served.relay().metrics().deferred_idle > 0, "{kind:?}");
    };

    // The floods run side by side, since each spends most of its time deferred.
    std::thread::scope(|scope| {
        for kind in kinds.map(<[&[u8]]>::concat) {
            scope.spawn(move || flood(kind));
        }
    });
}

/// A full queue does not keep an evicted connection open.
#[test]
fn an_evicted_connection_with_a_full_queue_ends_at_once() {
    let served = Served::new();
    let mut stuck = served.client();
    say(&mut stuck, "flood 5000");
    let mut other = served.client();
    // The outbox and all socket buffers are full once a turn writes nothing of the flood.
    let mut before = served.until(|m| m.messages_out > 256).bytes_out;
    loop {
        say(&mut other, "a turn");
        assert_eq!(receive(&mut other), b"a turn"[..]);
        let now = served.relay().metrics().bytes_out;
        // Only the reply to `other` was written.
        if now - before < 64 {
            break;
        }
        before = now;
    }
    assert!(served.relay().metrics().messages_out < 5_000);
    say(&mut other, "evictothers");
    served.until(|m| m.sockets == 1 && m.connections == 1);
    say(&mut other, "still here");
    assert_eq!(receive(&mut other), b"still here"[..]);
    // What was in the kernel's buffers may still arrive before the EOF.
    while stuck.read().is_ok() {}

    say(&mut other, "evict");
    assert_eq!(closed(&mut other), None);
    assert_eq!(served.until(|m| m.sockets == 0).closed[3], 2);
}

#[test]
fn output_resumes_as_the_peer_reads() {
    let served = Served::new();
    let mut client = served.client();
    say(&mut client, "flood 5000");
    served.until(|m| m.messages_out > 256);
    for _ in 0..5_000 {
        assert_eq!(receive(&mut client).len(), 10_000);
    }
}

#[test]
fn a_paused_connection_is_read_again_in_order() {
    let served = Served::new();
    let mut client = served.client();
    for n in 0..20 {
        client.write(Message::binary("pause")).unwrap();
        client
            .write(Message::binary(format!("after {n}").into_bytes()))
            .unwrap();
    }
    client.flush().unwrap();
    // More than fits into one read.
    client.send(Message::binary(vec![b'y'; 400_000])).unwrap();
    for n in 0..20 {
        assert_eq!(receive(&mut client), b"stored"[..]);
        assert_eq!(receive(&mut client), format!("after {n}").as_bytes());
    }
    assert_eq!(receive(&mut client).len(), 400_000);
}

#[test]
fn hashing_is_offloaded_and_refused_when_its_queue_is_full() {
    let served = Served::new();
    let mut client = served.client();
    for _ in 0..12 {
        client.write(Message::binary("hash")).unwrap();
    }
    client.flush().unwrap();
    let answers: Vec<_> = (0..12).map(|_| receive(&mut client)).collect();
    let count = |what: &[u8]| answers.iter().filter(|answer| answer[..] == *what).count();
    assert_eq!(count(b"match"), 0);
    assert!(count(b"other") >= 4 && count(b"busy") >= 1);
}

fn status(error: tungstenite::Error) -> u16 {
    match error {
        tungstenite::Error::Http(response) => response.status().as_u16(),
        other => panic!("{other}"),
    }
}

/// Covers the connection limit, the share of one source, and upgrades that never complete.
#[test]
fn connection_permits_are_limited_and_always_released() {
    let served = Served::with(|config, _| config.max_connections = Some(8));
    let mut first = served.client();
    let _second = served.client();
    let refused = served.http(&format!("GET /relay HTTP/1.1\r\n{}\r\n", http::UPGRADE));
    assert!(refused.starts_with("HTTP/1.1 503 ") && refused.contains("\r\nRetry-After: 5\r\n"));
    assert!(refused.ends_with("\r\n\r\nat capacity\n"));
    say(&mut first, "authenticated");
    receive(&mut first);
    let mut others: Vec<Client> = Vec::new();
    for _ in 0..6 {
        let mut client = served.client();
        say(&mut client, "authenticated");
        receive(&mut client);
        others.push(client);
    }
    let m = served.until(|m| m.connections == 8);
    assert_eq!((m.refused_share, m.refused_ceiling), (1, 0));
    drop(_second);
    served.until(|m| m.connections == 7);
    let accepted = served.relay().metrics().accepted;
    // Incomplete requests, and upgrades whose client leaves before the response, leak no permit.
    for _ in 0..20 {
        let mut stream = TcpStream::connect(served.address).unwrap();
        let head = "GET /relay HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n";
        stream.write_all(head.as_bytes()).unwrap();
        drop(stream);
        let mut stream = TcpStream::connect(served.address).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        stream
            .write_all(b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n")
            .unwrap();
        drop(stream);
    }
    let accepted = accepted + 40;
    // A driver may report several of them at once, and then some are refused at the limit.
    let m = served.until(|m| m.accepted == accepted && m.sockets == 7 && m.connections == 7);
    let refused = m.refused_ceiling;
    let mut last = served.client();
    say(&mut last, "authenticated");
    receive(&mut last);
    assert_eq!(status(served.try_client().err().unwrap()), 503);
    let m = served.until(|m| m.connections == 8);
    assert_eq!(m.refused_ceiling, refused + 1);
    // Plain HTTP requests need no connection permit.
    assert!(
        served
            .http("GET /healthz HTTP/1.1\r\n\r\n")
            .starts_with("HTTP/1.1 200 ")
    );
}

#[test]
fn a_request_that_never_ends_is_cut_off() {
    let served = Served::with(|config, _| {
        config.engine = Arc::new(Config {
            handshake_timeout_ms: 3_000,
            ..Config::default()
        });
    });
    let mut stream = TcpStream::connect(served.address).unwrap();
    stream.write_all(b"GET /relay HT").unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(9))).unwrap();
    assert_eq!(stream.read(&mut [0; 16]).unwrap(), 0);
    assert_eq!(served.until(|m| m.sockets == 0).head_deadline, 1);
    // After an oversized head, up to as many bytes again are discarded, so that the response arrives instead of a reset.
    for bytes in [20_000, 32_000] {
        let endless = format!("GET / HTTP/1.1\r\nA: {}\r\n\r\n", "b".repeat(bytes));
        assert!(served.http(&endless).starts_with("HTTP/1.1 431 "), "{bytes}");
    }
    assert!(served.http("\x16\x03\x01").starts_with("HTTP/1.1 400 "));
}

#[test]
fn proxies_name_the_source() {
    let served = Served::with(|config, _| {
        config.trusted_proxy_hops = 1;
        config.max_connections = Some(8);
    });
    assert_eq!(status(served.try_client().err().unwrap()), 400);
    let with = |source: &str| {
        use tungstenite::client::IntoClientRequest;
        let mut request = format!("ws://{}/relay", served.address)
            .into_client_request()
            .unwrap();
        request
            .headers_mut()
            .insert("x-forwarded-for", source.parse().unwrap());
        connect(request).map(|(client, _)| client)
    };
    let _a = [
        with("spoofed, 203.0.113.1").unwrap(),
        with("203.0.113.1").unwrap(),
    ];
    assert_eq!(status(with("203.0.113.1").err().unwrap()), 503);
    assert!(with("203.0.113.2").is_ok());
}

/// Draining notifies every client, closes with the status "service restart", and releases the port.
#[test]
fn shutdown_notifies_every_connection_and_refuses_new_ones() {
    let mut served = Served::with(|config, _| {
        config.engine = Arc::new(Config {
            shards: 2,
            ..Config::default()
        });
    });
    let mut clients: Vec<Client> = (0..8).map(|_| served.client()).collect();
    let address = served.address;
    let relay = served.relay.take().unwrap();
    // The deadline is a day away: draining must finish without it.
    let stopper = std::thread::spawn(move || relay.drain(Duration::from_secs(86_400)));
    for client in &mut clients {
        assert_eq!(receive(client), b"failover"[..]);
        assert_eq!(closed(client), Some(CloseCode::Restart));
    }
    drop(clients);
    stopper.join().unwrap();
    assert_eq!(
        TcpStream::connect(address).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn shutdown_has_a_deadline_and_refuses_connections_meanwhile() {
    let mut served = Served::new();
    let mut stuck = served.client();
    say(&mut stuck, "flood 5000");
    served.until(|m| m.messages_out > 256);
    let relay = served.relay.take().unwrap();
    let address = served.address;
    let stopper = std::thread::spawn(move || relay.drain(Duration::from_secs(1)));
    // New connections are admitted until the shard has received the drain event.
    let refused = loop {
        if let Err(error) = connect(format!("ws://{address}/relay")) {
            break error;
        }
    };
    assert_eq!(status(refused), 503);
    stopper.join().unwrap();
}

/// Tests rank two meters per turn, so this takes several.
#[test]
fn connections_are_ranked_over_several_turns() {
    let served = Served::new();
    let mut clients = [(); 7].map(|()| served.client());
    let ranked = |protocol| {
        let (sender, pages) = std::sync::mpsc::channel();
        let query = crate::ConnectionQuery::new(vec![protocol], crate::Ranking::In, 3);
        served
            .relay()
            .connections(&query, move |page| sender.send(page).unwrap());
        let page = pages.recv().unwrap();
        let slots = page.connections.iter().map(|report| report.id.index);
        (page.total, std::collections::BTreeSet::from_iter(slots))
    };
    assert_eq!(ranked(drover_engine::skald::PROTOCOL), (0, [].into()));
    // Rates fade, so the traffic is repeated if the machine has paused.
    let is_found = (0..10).any(|_| {
        for at in [1, 4, 6] {
            say(&mut clients[at], &"x".repeat(50_000));
            receive(&mut clients[at]);
        }
        ranked(drover_engine::weald::PROTOCOL) == (7, [1, 4, 6].into())
    });
    assert!(is_found);
}
