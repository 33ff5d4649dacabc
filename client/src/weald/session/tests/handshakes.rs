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
