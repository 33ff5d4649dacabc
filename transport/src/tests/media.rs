//! MEDIA frames in the loop. The shard counts as loaded from the start. A recipient's first frame is never held.

use super::*;
use drover_media::Reason;
use tungstenite::protocol::frame::FrameSocket;
use tungstenite::protocol::frame::coding::{Control, OpCode};

/// A budget that no test outlasts.
const HOUR_MS: u64 = 3_600_000;

fn served(budget_ms: u64) -> Served {
    Served::bound(
        |_, _| {},
        |config| {
            let mut bound = public(config, "127.0.0.1:0");
            bound.policy().media_hold_ms = budget_ms;
            bound.policy().pressure_min = 1.0;
            bound
        },
    )
}

/// A client for which the frames `b` and `c` are held.
fn waiting(served: &Served) -> Client {
    let mut client = served.client();
    say(&mut client, "media a");
    assert_eq!(receive(&mut client), "a");
    say(&mut client, "media b c");
    client
}

#[test]
fn another_message_is_not_delayed_and_follows_the_held_frames() {
    let served = served(HOUR_MS);
    for (said, answer) in [("echo", "echo"), ("close", "bye")] {
        let mut client = waiting(&served);
        say(&mut client, said);
        for expected in ["b", "c", answer] {
            assert_eq!(receive(&mut client), expected);
        }
    }
}

#[test]
fn frames_that_share_a_write_are_not_copied() {
    let served = served(HOUR_MS);
    let mut client = waiting(&served);
    say(&mut client, "echo");
    for expected in ["b", "c", "echo"] {
        assert_eq!(receive(&mut client), expected);
    }

    // The shard counts a write after making it, and before it reads on.
    say(&mut client, "noop");
    assert_eq!(served.until(|m| m.messages_in == 4).copied_bytes, 0);
    assert_eq!(served.relay().media_held(), 2);
}

#[test]
fn an_evicted_connection_gets_none_of_its_held_frames() {
    let served = served(HOUR_MS);
    let mut client = waiting(&served);
    served.until(|m| m.messages_in == 2);
    say(&mut client, "evict");
    closed(&mut client);
}

#[test]
fn a_connection_in_a_call_gets_a_whole_download_and_then_its_close_frame() {
    let served = served(0);
    let mut client = served.client();
    say(&mut client, "media a");
    assert_eq!(receive(&mut client), "a");
    say(&mut client, "flood 1000");
    (0..1000).for_each(|_| assert_eq!(receive(&mut client), [7; 10_000][..]));
    say(&mut client, "close");
    assert_eq!(receive(&mut client), "bye");
    closed(&mut client);
}

/// The numbers of the frames that arrive if 300 are queued for a client at once.
fn heard_of_a_burst(served: &Served) -> Vec<u32> {
    let mut client = served.client();
    say(&mut client, "burst 300");

    let mut heard = Vec::new();
    while heard.last() != Some(&299) {
        heard.push(String::from_utf8_lossy(&receive(&mut client)).parse().unwrap());
    }
    heard
}

#[test]
fn a_whole_burst_passes_only_if_calls_have_no_caps() {
    assert_eq!(heard_of_a_burst(&Served::new()), Vec::from_iter(236..300));

    let lab = Served::with(|options, _| options.directory.calls().lift_caps());
    assert_eq!(heard_of_a_burst(&lab), Vec::from_iter(0..300));
}

#[test]
fn the_loop_wakes_for_frames_that_are_due() {
    let served = served(200);
    let mut client = waiting(&served);
    for expected in ["b", "c"] {
        assert_eq!(receive(&mut client), expected);
    }
}

/// The test reads all that is written, as a proxy does, so only the missing pongs show that the listener is behind.
#[test]
fn frames_are_dropped_while_pings_are_overdue_and_flow_again_after_a_pong() {
    let served = served(0);
    let mut client = served.client();
    say(&mut client, "media a");
    assert!(client.read().unwrap().is_ping());
    assert_eq!(receive(&mut client), "a");

    let mut proxy = FrameSocket::new(tcp(&client).try_clone().unwrap());
    let (forward, pings) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        loop {
            let frame = proxy.read(None).unwrap().unwrap();
            if frame.payload() == b"last" {
                return;
            }
            if frame.header().opcode == OpCode::Control(Control::Ping) {
                forward.send(frame.into_payload()).unwrap();
            }
        }
    });

    let speech = format!("media {}", "b".repeat(1000));
    Wait::USUAL.every_ms(5).until(|| {
        say(&mut client, &speech);
        served.relay().metrics().media_shed_by_reason[Reason::Unconfirmed as usize] > 0
    });

    Wait::USUAL.every_ms(5).until(|| {
        if let Some(newest) = pings.try_iter().last() {
            client.send(Message::Pong(newest)).unwrap();
        }
        say(&mut client, "media last");
        reader.is_finished()
    });
    reader.join().unwrap();
}
