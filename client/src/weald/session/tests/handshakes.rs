//! Handshake messages that arrive out of order, as they can on two QUIC streams.

use super::*;

const SUB: u8 = 7;

/// Gives a subscriber the messages with these numbers. Returns those that it delivers at once, and whether it later
/// subscribes again. In the end it must have delivered them all.
fn receive_in_order_of(arrivals: &[u64]) -> (Vec<u64>, bool) {
    let mut relay = Model::default();
    let mut rig = Rig::new(&mut relay, 1);
    let mut subscription = rig.subscribe();
    settle(&mut relay, &mut [&mut rig]);

    let all = 0..=*arrivals.iter().max().expect("some arrive");
    relay.create(G).handshakes = all.clone().map(|seq| ct(seq).to_vec()).collect();
    for &seq in arrivals {
        let message = &ct(seq);
        rig.inbox.push_back(bytes(&Frame::Handshake {
            group: G,
            seq,
            message,
        }));
    }
    settle(&mut relay, &mut [&mut rig]);
    let at_once = commits(&events(&mut subscription));

    rig.now += Duration::from_secs(2);
    let subscribes_again = settle(&mut relay, &mut [&mut rig]).contains(&SUB);
    let later = commits(&events(&mut subscription));
    assert_eq!([at_once.clone(), later].concat(), Vec::from_iter(all));
    (at_once, subscribes_again)
}

#[test]
fn the_order_is_restored_without_a_replay() {
    assert_eq!(receive_in_order_of(&[1, 3, 0, 1, 2]), (vec![0, 1, 2, 3], false));
}

#[test]
fn a_gap_that_lasts_is_replayed() {
    assert_eq!(receive_in_order_of(&[1, 3, 0]), (vec![0, 1], true));
}

#[test]
fn what_found_no_room_behind_a_gap_is_replayed() {
    let arrivals = Vec::from_iter((1..300).chain([0]));
    assert_eq!(receive_in_order_of(&arrivals), (Vec::from_iter(0..=256), true));
}

#[test]
fn a_relay_that_cannot_resume_the_handshakes_gets_a_plain_sub() {
    let mut relay = Model::default();
    let mut rig = Rig::new(&mut relay, 1);
    rig.session.resumes_handshakes = true;
    rig.store.set_handshakes(G, 3).expect("memory");
    relay.create(G).handshakes = (0..5).map(|seq| ct(seq).to_vec()).collect();

    let mut subscription = rig.subscribe();
    let resuming = rig.session.poll_transmit(rig.now).expect("SUB");
    assert_eq!(resuming, encode_sub(G, 0, 2));
    deliver(relay.frame(1, &resuming), &mut [&mut rig]);
    settle(&mut relay, &mut [&mut rig]);

    let events = events(&mut subscription);
    assert_eq!(commits(&events), [3, 4]);
    assert_eq!(events[2..], [Event::CaughtUp]);
}

#[test]
fn an_envelope_in_flight_does_not_overtake_the_commits_of_the_next_subscription() {
    let mut relay = Model::default();
    let mut rig = Rig::new(&mut relay, 1);
    relay.create(G).handshakes.push(b"unread".to_vec());
    let first = rig.subscribe();
    settle(&mut relay, &mut [&mut rig]);

    let (_, hash) = relay.store(G, b"in flight");
    deliver(relay.fan_out(G, hash, 99), &mut [&mut rig]);
    drop(first);
    let mut second = rig.subscribe();
    settle(&mut relay, &mut [&mut rig]);

    let events = events(&mut second);
    assert_eq!(commits(&events[..1]), [0]);
    assert_eq!(hashes(&events), [hash]);
}
