//! Keep-alive pings, dead and slow peers, the PROXY protocol.

use super::*;
use crate::ConnectionPolicy;
use std::net::ToSocketAddrs as _;

pub(super) fn served(max_connections: u64, change: impl FnOnce(&mut ConnectionPolicy)) -> Served {
    Served::bound(
        |config, _| config.max_connections = Some(max_connections),
        |config| {
            let mut bound = public(config, "127.0.0.1:0");
            change(bound.policy());
            bound
        },
    )
}

pub(super) fn member(served: &Served) -> Client {
    let mut client = served.client();
    say(&mut client, "authenticated");
    receive(&mut client);
    client
}

/// How many activity events the protocol has received.
fn activity(client: &mut Client) -> u8 {
    say(client, "activity");
    loop {
        if let Message::Binary(count) = client.read().unwrap() {
            return count[0];
        }
    }
}

#[test]
fn a_quiet_connection_is_pinged_again_and_again() {
    let served = served(1, |policy| policy.ping_interval_ms = 50);
    let mut client = member(&served);
    for _ in 0..3 {
        assert!(client.read().unwrap().is_ping());
    }
}

#[test]
fn at_the_limit_a_dead_peer_makes_room_and_a_live_one_stays() {
    let served = served(2, |_| {});
    let (_dead, mut live) = (member(&served), member(&served));
    assert!(served.try_client().is_err());
    assert!(live.read().unwrap().is_ping());
    live.flush().unwrap();
    served.until(|m| m.connections == 1);
    member(&served);
    assert_eq!(
        activity(&mut live),
        0,
        "the pong does not reset the protocol's idle timer"
    );
}

/// Makes the kernel discard all that arrives for a socket, by demanding a higher TTL than any packet has. A socket filter
/// would need a privilege.
#[expect(unsafe_code, reason = "no safe interface has this option")]
fn drop_every_packet(socket: &TcpStream) {
    let ttl_min: libc::c_int = 255;
    // SAFETY: the call reads one int through the pointer.
    let result = unsafe {
        libc::setsockopt(
            std::os::fd::AsRawFd::as_raw_fd(socket),
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const ttl_min).cast(),
            size_of_val(&ttl_min) as libc::socklen_t,
        )
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

/// The kernel alone would wait 30 s from the ping, longer than the test does.
#[test]
fn a_write_to_a_vanished_peer_does_not_restart_its_time() {
    let served = served(2, |policy| {
        (policy.ping_interval_ms, policy.dead_after_ms) = (500, 1200)
    });
    let (vanished, mut live) = (member(&served), member(&served));
    drop_every_packet(tcp(&vanished));
    served.until(|m| m.connections == 1);
    // The live peer has answered no ping, but its kernel has acknowledged them.
    assert_eq!(activity(&mut live), 0);
}

#[test]
fn part_of_a_message_is_activity() {
    let served = Served::new();
    let mut client = member(&served);
    let before = served.relay().metrics().bytes_in;
    tcp(&client).write_all(b"\x82\x84\0\0\0\0no").unwrap();
    served.until(|m| m.bytes_in > before);
    tcp(&client).write_all(b"op").unwrap();
    assert_eq!(activity(&mut client), 1);
}

#[test]
fn a_backlog_that_drains_is_activity_and_survives_the_outbound_limit() {
    let served = served(1, |policy| policy.outbound_bytes_max = 100_000);
    let mut client = member(&served);
    let turns = served.relay().metrics().turns;
    say(&mut client, "flood 1500");
    // Turns continue, because writes to the full socket are retried.
    served.until(|m| m.turns > turns + 3);
    for _ in 0..1500 {
        assert_eq!(receive(&mut client).len(), 10_000);
    }
    assert!(activity(&mut client) > 0);
}

#[test]
fn a_backlog_in_the_kernel_that_drains_is_activity() {
    let served = served(1, |policy| policy.ping_interval_ms = 50);
    let mut client = member(&served);
    say(&mut client, "flood 100");
    let written = served.until(|m| m.messages_out > 100).turns;
    // Meanwhile a ping has joined the backlog. It is never answered.
    served.until(|m| m.turns > written + 8);
    let mut raw = tcp(&client).try_clone().unwrap();
    raw.read_exact(&mut vec![0; 900_000]).unwrap();
    let mut bytes = std::io::BufReader::new(tcp(&client)).bytes().map(Result::unwrap);
    Wait::BUSY.at_most_s(10).until(|| {
        raw.write_all(b"\x82\x88\0\0\0\0activity").unwrap();
        // The only byte with value 1 is the reply's length.
        bytes.find(|byte| *byte == 1);
        bytes.next() > Some(0)
    });
}

#[test]
fn the_proxy_protocol_names_the_source_and_is_taken_from_listed_addresses_only() {
    let through = |served: &Served, client: &str| {
        let mut stream = TcpStream::connect(served.address).unwrap();
        stream
            .write_all(format!("PROXY TCP4 {client} 127.0.0.1 5 443\r\n").as_bytes())
            .unwrap();
        tungstenite::client("ws://relay/relay", stream).ok()
    };
    // One unauthenticated connection per source.
    let listed = served(4, |policy| {
        policy.proxy_protocol_from = vec!["127.0.0.0/8".parse().unwrap()]
    });
    let held = ["192.0.2.1", "192.0.2.2", "192.0.2.1"].map(|client| through(&listed, client));
    assert_eq!(held.map(|socket| socket.is_some()), [true, true, false]);
    assert!(listed.try_client().is_err());
    assert!(through(&Served::new(), "192.0.2.1").is_none());
}

#[test]
fn localhost_listens_on_all_its_addresses() {
    let served = Served::bound(|_, _| {}, |options| public(options, "localhost:0"));
    for address in ("localhost", served.address.port()).to_socket_addrs().unwrap() {
        if std::net::TcpListener::bind((address.ip(), 0)).is_ok() {
            connect(format!("ws://{address}/relay")).unwrap();
        }
    }
}
