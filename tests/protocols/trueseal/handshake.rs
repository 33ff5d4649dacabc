//! The version prefix, the handshakes, records, connection limits and unversioned devices.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use std::io::Read;
use std::time::{Duration, Instant};

/// The reply ends with EOF, not with a reset, whatever else the device has sent.
#[test]
fn other_first_bytes_get_the_unsupported_reply() {
    let relay = Fixture::start("");
    for port in ["push", "receive"] {
        for first in [
            &b"TSEAL\0"[..],
            b"TSEAL\x02",
            b"TSEAL\xff",
            b"TSP\0\0",
            b"TSP\0\x02",
            b"TSP\x01\0",
            b"TSP\x01\x01",
            b"TSP\xff\xff",
            b"GET /",
            b"\0\x30",
            b"\0\x20",
        ] {
            for more in [0, 50, 3000] {
                let (mut socket, mut reply) = (relay.connect(port), String::new());
                socket.write(&[first, &vec![7; more]].concat());
                socket.stream.read_to_string(&mut reply).unwrap();
                assert_eq!(reply, "unsupported 1..1\n");
            }
        }
    }
}

#[test]
fn a_device_need_not_wait_for_the_reply_to_its_prefix() {
    let relay = Fixture::start("");
    let mut socket = relay.connect("receive");
    socket.write(&[PREFIX, &record(&Device::new().public)].concat());
    assert_eq!(socket.read(3), [1, 0, 96]);
}

/// A delayed acknowledgement takes 40 ms every time, so the best of many tries shows it on a busy machine too.
#[test]
fn a_length_written_before_its_body_costs_no_delayed_ack() {
    let relay = Fixture::start("");
    for (port, device) in [("push", None), ("receive", Some(Device::new()))] {
        let took = |nodelay| {
            let mut socket = relay.connect(port);
            socket.stream.set_nodelay(nodelay).unwrap();
            socket.splits_length = true;
            let began = Instant::now();
            let mut session = socket.handshake(&relay.key, device, PREFIX, PREFIX).unwrap();
            for _ in 0..3 {
                // A refusal needs no commit.
                assert_eq!(session.ask(frame(99, b"")), error(0x02));
            }
            began.elapsed()
        };
        let without_nagle = (0..20).map(|_| took(true)).min().unwrap();
        until(|| took(false) < without_nagle + Duration::from_millis(30));
    }
}

#[test]
fn a_wrong_prologue_or_key_opens_no_session() {
    let (relay, device) = (Fixture::start(""), Device::new());
    assert!(
        relay
            .connect("push")
            .handshake(&relay.key, None, PREFIX, b"")
            .is_none()
    );
    assert!(
        relay
            .connect("push")
            .handshake(&device.public, None, PREFIX, PREFIX)
            .is_none()
    );
    assert!(
        relay
            .connect("receive")
            .handshake(&relay.key, Some(device), PREFIX, b"")
            .is_none()
    );
    let impostor = Device {
        secret: [1; 32],
        ..device
    };
    let low_order = Device {
        secret: [0; 32],
        public: [0; 32],
    };
    for device in [impostor, low_order] {
        relay.store(device, &["mine"]);
        assert_eq!(relay.receiver(device).frame(), None);
    }
}

#[test]
fn bytes_may_arrive_one_at_a_time() {
    let relay = Fixture::start("");
    let socket = Socket {
        piece: 1,
        ..relay.connect("push")
    };
    let mut session = socket.handshake(&relay.key, None, PREFIX, PREFIX).unwrap();
    assert_eq!(session.ask(push(Device::new(), "slowly")), ACK);
}

#[test]
fn the_handshake_deadline_closes_only_unfinished_handshakes() {
    let (relay, began) = (Fixture::start("HANDSHAKE_DEADLINE=3s"), Instant::now());
    let (mut pusher, mut receiver) = (relay.pusher(), relay.receiver(Device::new()));
    let mut silent = ["push", "receive", "push"].map(|port| relay.connect(port));
    silent[2].write(b"TSE");
    for socket in &mut silent {
        assert_eq!(socket.rest(), b"");
        assert!(began.elapsed() > Duration::from_millis(2900));
    }
    assert_eq!(pusher.ask(push(Device::new(), "")), ACK);
    receiver.beat();
}

#[test]
fn each_listener_has_its_own_connection_limit() {
    let relay = Fixture::start("MAX_CONNECTIONS=3 HANDSHAKE_DEADLINE=1h");
    let mut pushers = vec![relay.pusher(), relay.pusher(), relay.pusher()];
    assert_eq!(relay.connect("push").rest(), b"");
    let mut receivers = [(); 3].map(|()| relay.receiver(Device::new()));
    receivers.iter_mut().for_each(Session::beat);
    assert_eq!(relay.connect("receive").rest(), b"");
    pushers.pop();
    until(|| relay.session(None, PREFIX).is_some());
}

#[test]
fn a_tampered_replayed_or_short_record_closes_the_connection() {
    let (relay, device) = (Fixture::start(""), Device::new());
    for case in 0..3 {
        let mut session = relay.pusher();
        let [good, mut tampered] = ["good", "bad"].map(|envelope| session.seal(&push(device, envelope)));
        tampered[40] ^= 1;
        session.socket.write(&good);
        assert_eq!(session.frame().unwrap(), ACK);
        session.socket.write(&[tampered, good, record(&[0; 15])][case]);
        assert_eq!(session.socket.rest(), b"");
    }
    assert_eq!(relay.inbox(device), ["good"; 3]);
}

#[test]
fn unversioned_devices_follow_the_old_rules() {
    let relay = Fixture::start(
        "ALLOW_UNVERSIONED=true MAX_BLOBS_PER_INBOX=1 MAX_ENVELOPE_BYTES=42 HEARTBEAT_INTERVAL=100ms PUSH_SESSION_DEADLINE=1h",
    );
    let (device, mut versioned) = (Device::new(), relay.receiver(Device::new()));
    let trailing = [push(device, "body"), vec![9; 9]].concat();
    let frames = [
        frame(0x7f, b""),
        push(device, "large"),
        frame(1, b""),
        trailing,
        push(device, "full"),
    ];
    assert_eq!(
        relay.session(None, b"").unwrap().pipeline(&frames),
        [&frame(5, b""), &frame(5, b""), ACK]
    );
    assert_eq!(relay.pusher().pipeline(&frames), [2, 1, 2, 0x81, 0x81].map(error));

    let (began, mut old) = (Instant::now(), relay.session(Some(device), b"").unwrap());
    let (mut heartbeats, mut delivered) = (0, false);
    while heartbeats < 6 || !delivered {
        let frame = old.frame().unwrap();
        delivered |= frame.ends_with(b"body");
        heartbeats += u32::from(frame == HEARTBEAT && old.send(&[HEARTBEAT]));
    }
    assert!(
        began.elapsed() > Duration::from_millis(500),
        "the relay echoed an echo"
    );
    assert_eq!(
        versioned.ask(b""),
        error(2),
        "the relay sent a versioned device a heartbeat"
    );
}

#[test]
fn tseal_sessions_keep_their_rules_and_share_the_inboxes() {
    let (relay, device) = (Fixture::start(""), Device::new());
    let mut pusher = relay.session(None, TSEAL).unwrap();
    let frames = [
        frame(0x7f, b""),
        [push(device, "long"), vec![9]].concat(),
        push(device, "whole"),
        push_raw(device, ""),
        push_raw(device, "any bytes"),
    ];
    assert_eq!(pusher.pipeline(&frames), [&error(0), &error(2), ACK, ACK, ACK]);
    for prefix in [PREFIX, TSEAL] {
        let mut receiver = relay.session(Some(device), prefix).unwrap();
        assert_eq!(receiver.blob().1, "whole");
        for envelope in ["", "any bytes"] {
            assert_eq!(&receiver.frame().unwrap()[13..], envelope.as_bytes());
        }
        if prefix == TSEAL {
            assert_eq!(receiver.ask(frame(6, &[0; 9])), error(0));
        }
    }
}

fn assert_an_address_without_a_host_serves(host: &str) {
    let relay = Fixture::start("LISTEN_PUSH=:0 LISTEN_RECEIVE=:0 LISTEN_HEALTH=:0");
    for (name, request, reply) in [
        ("push", PREFIX, 1),
        ("receive", PREFIX, 1),
        ("health", b"GET / HTTP/1.0\r\n\r\n", b'H'),
    ] {
        let stream = std::net::TcpStream::connect((host, relay.port(name).port())).unwrap();
        let mut socket = Socket {
            stream,
            piece: usize::MAX,
            splits_length: false,
        };
        socket.write(request);
        assert_eq!(socket.read(1), [reply], "{name} on {host}");
    }
}

#[test]
fn an_address_without_a_host_serves_ipv4() {
    assert_an_address_without_a_host_serves("127.0.0.1");
}

#[test]
#[ignore = "needs IPv6"]
fn an_address_without_a_host_serves_ipv6() {
    assert_an_address_without_a_host_serves("::1");
}
