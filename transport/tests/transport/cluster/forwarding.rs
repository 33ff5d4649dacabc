//! A forwarded WebSocket behaves as a local one. Most tests make the same steps with one of each.

use crate::cluster::nodes::{Client, Node, WAIT, pair};
use crate::cluster::script::{LIMITS, Order, numbered};
use std::io::Write as _;
use std::time::Duration;
use tungstenite::Message;
use tungstenite::protocol::CloseFrame;

/// Runs `steps` with a client of the owner, and then with one of the other node.
fn on_both(steps: impl Fn(Client, &Node)) {
    for is_forwarded in [false, true] {
        let (first, owner) = pair();
        steps(if is_forwarded { &first } else { &owner }.join(), &owner);
        assert_eq!(first.link.metrics().forwarded, u64::from(is_forwarded));
        assert_eq!(first.link.metrics().stranded, 0);
    }
}

#[test]
fn messages_of_any_size_keep_their_order_across_a_further_migration() {
    let (first, _owner) = pair();
    let mut client = first.join();
    let sizes = [8, 125, 126, 70_000, 300_000, 8];
    for (number, size) in sizes.into_iter().enumerate() {
        client.send(numbered(number, size));
        client.send("migrate");
    }
    for (number, size) in sizes.into_iter().enumerate() {
        assert_eq!(client.bytes(), numbered(number, size));
        assert!(client.text().starts_with("on 2."));
    }
}

#[test]
fn what_follows_the_first_message_is_read_under_the_owners_limit() {
    let (first, _owner) = pair();
    let (mut client, large) = (first.connect(), numbered(0, 10 * LIMITS[0]));
    client.0.write(Message::binary("join 1")).unwrap();
    client.send(large.clone());
    assert_eq!((client.text(), client.bytes()), ("on 2.1".into(), large.into()));
}

#[test]
fn a_slow_client_holds_up_only_itself_and_loses_nothing() {
    let (first, owner) = pair();
    let (mut slow, mut other) = (first.join(), first.join());
    slow.send("flood 0 400 60000");
    owner.logged("full at ");
    for _ in 0..20 {
        assert_eq!(other.ask("quick"), "quick");
    }
    let kernel_and_window = 12 << 20;
    assert!(first.link.metrics().bytes_in < kernel_and_window);
    for number in 0..400 {
        assert_eq!(slow.bytes(), numbered(number, 60_000));
    }
}

#[test]
fn a_burst_larger_than_an_outbox_fits_as_it_does_into_a_socket() {
    on_both(|mut client, owner| {
        client.send("flood 0 1000 20");
        (0..1000).for_each(|number| assert_eq!(client.bytes(), numbered(number, 20)));
        assert!(!owner.log.try_iter().any(|line| line.starts_with("full")));
    });
}

#[test]
fn written_means_that_the_clients_socket_took_the_bytes() {
    let (first, owner) = pair();
    let (mut client, (release, hang)) = (first.join(), std::sync::mpsc::channel());
    client.send("pause");
    client.send("fill 3 1000");
    owner.logged("paused");
    WAIT.until(|| first.relay.metrics().messages_in == 3);
    // Makes sure that the turn which read the command has ended.
    first.follow(&first.link.view().unwrap().map);
    let (release_other, hang_other) = std::sync::mpsc::channel();
    first.order(0, Order::Hang(hang));
    first.order(1, Order::Hang(hang_other));
    let before = first.link.metrics().bytes_in;
    owner.order(0, Order::ResumeAll);
    // The bytes are on the accepting node, whose shards do not write them.
    WAIT.until(|| first.link.metrics().bytes_in > before + 3000);
    owner.follow(&owner.link.view().unwrap().map);
    assert!(!owner.log.try_iter().any(|line| line == "written"));
    drop((release, release_other));
    (0..3).for_each(|number| assert_eq!(client.bytes(), numbered(number, 1000)));
    client.0.close(None).unwrap();
    owner.logged("written");
    owner.logged("left");
}

#[test]
fn a_paused_connection_is_read_no_further_than_the_window() {
    let (first, owner) = pair();
    let mut client = first.join();
    client.send("pause");
    owner.logged("paused");
    let mut writer = client.0.get_ref().try_clone().unwrap();
    // Unmasked payloads under a key of zeros.
    let frame = |number| {
        [
            &[0x82, 0xfe, 0xea, 0x60, 0, 0, 0, 0],
            &numbered(number, 60_000)[..],
        ]
        .concat()
    };
    let writing =
        std::thread::spawn(move || (0..50).for_each(|number| writer.write_all(&frame(number)).unwrap()));
    WAIT.until(|| owner.link.metrics().bytes_in > 200_000);
    assert_eq!(first.join().ask("quick"), "quick");
    assert!(owner.link.metrics().bytes_in < 400_000);
    owner.order(0, Order::ResumeAll);
    (0..50).for_each(|number| assert_eq!(client.bytes(), numbered(number, 60_000)));
    writing.join().unwrap();
}

#[test]
fn pings_and_text_reach_the_protocol() {
    on_both(|mut client, owner| {
        client.send("ping");
        assert_eq!(client.0.read().unwrap(), Message::Ping("".into()));
        client.0.flush().unwrap();
        owner.logged("activity");
        client.0.send(Message::Ping("abc".into())).unwrap();
        assert_eq!(client.0.read().unwrap(), Message::Pong("abc".into()));
        client.0.send(Message::text("hello")).unwrap();
        assert_eq!(client.text(), "text");
    });
}

/// A protocol takes a pong as a receipt, so nothing else may look like one.
#[test]
fn part_of_a_message_is_told_from_a_pong() {
    on_both(|mut client, owner| {
        let head_and_one_byte_of_two = [0x82, 0x82, 0, 0, 0, 0, b'a'];
        client.0.get_mut().write_all(&head_and_one_byte_of_two).unwrap();
        owner.logged("progress");
    });
}

#[test]
fn the_protocol_learns_that_its_answers_are_discarded() {
    on_both(|mut client, owner| {
        client.send("lost");
        assert_eq!(owner.logged("lost "), "false");
        client.send("pause");
        owner.logged("paused");
        for command in ["flood 0 1000 60000", "pause", "lost"] {
            client.send(command);
        }
        socket2::SockRef::from(client.0.get_ref())
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(client);
        (0..2).for_each(|shard| owner.order(shard, Order::ResumeAll));
        owner.logged("paused");
        WAIT.until(|| owner.relay.metrics().peer_lost > 0);
        (0..2).for_each(|shard| owner.order(shard, Order::ResumeAll));
        assert_eq!(owner.logged("lost "), "true");
    });
}

#[test]
fn an_oversized_message_is_answered_after_the_earlier_ones() {
    // The first is caught by a limit that the accepting node does not have yet.
    for waits in [false, true] {
        on_both(|mut client, _| {
            client.0.write(Message::binary("limit 10")).unwrap();
            client.0.write(Message::binary("short")).unwrap();
            if waits {
                client.0.flush().unwrap();
                assert_eq!(client.text(), "short");
                client.0.write(Message::binary("short")).unwrap();
            }
            client.send("more than ten bytes");
            assert_eq!([client.text(), client.text()], ["short", "oversize"]);
            assert_eq!(client.close_code(), Some(1009));
        });
    }
}

#[test]
fn a_broken_frame_closes_with_1002() {
    on_both(|mut client, owner| {
        client
            .0
            .get_mut()
            .write_all(b"\x82\x81\0\0\0\0x\x83\x80\0\0\0\0")
            .unwrap();
        assert_eq!((client.text(), client.close_code()), ("x".into(), Some(1002)));
        owner.logged("closed");
    });
}

#[test]
fn closes_carry_their_code_in_both_directions() {
    on_both(|mut client, _| {
        assert_eq!(
            (client.ask("code 4001"), client.close_code()),
            ("bye".into(), Some(4001))
        )
    });
    on_both(|mut client, _| {
        client.send("evict");
        assert_eq!(client.close_code(), None);
    });
    on_both(|mut client, owner| {
        let (code, reason) = (4002.into(), "".into());
        client.0.close(Some(CloseFrame { code, reason })).unwrap();
        assert_eq!(client.close_code(), Some(4002));
        owner.logged("left");
    });
}

#[test]
fn a_reset_ends_the_connection_on_the_owner() {
    on_both(|client, owner| {
        socket2::SockRef::from(client.0.get_ref())
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(client);
        owner.logged("closed");
        WAIT.until(|| owner.link.metrics().connections_in == 0);
    });
}

/// The input outlasts a failed write, pauses and a migration.
#[test]
fn input_before_a_reset_is_served_and_its_answers_do_not_count_as_written() {
    on_both(|mut client, owner| {
        client.send("pause");
        owner.logged("paused");
        // A socket migrates only until it is authenticated.
        let is_forwarded = owner.link.metrics().connections_in > 0;
        let migrate = if is_forwarded { "migrate" } else { "echo" };
        for command in [
            "fill 3 1000",
            "pause",
            "flood 0 1000 60000",
            "pause",
            migrate,
            "pause",
        ] {
            client.send(command);
        }
        socket2::SockRef::from(client.0.get_ref())
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(client);
        let mut log = owner.resume_until_closed();
        // That driver copies output, and learns of a failure only afterwards.
        if std::env::var("DROVER_IO").is_ok_and(|word| word == "tokio-uring") {
            log.retain(|line| line != "written");
        }
        assert_eq!(log, ["paused"; 3]);
    });
}

#[test]
fn media_arrives_whether_or_not_it_fits_a_datagram() {
    on_both(|mut client, _| {
        for (count, size) in [(5, 200), (5, 1540), (1, 7000)] {
            client.send(format!("media {count} {size}"));
            (0..count).for_each(|number| assert_eq!(client.bytes(), numbered(number, size)));
        }
    });
}
