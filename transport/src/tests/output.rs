//! Large outputs take turns.

use super::*;

#[test]
fn large_outputs_are_spread_over_turns_and_arrive_whole() {
    let served = Served::new();
    let mut clients = Vec::from_iter((0..24).map(|_| served.client()));
    let turns_before = served.relay().metrics().turns;

    say(&mut clients[0], "toall 200000");
    for client in &mut clients {
        assert_eq!(receive(client), vec![7; 200_000]);
    }

    // Three of these outputs exceed a turn's budget. The last turn may not be counted yet.
    let turns = served.relay().metrics().turns - turns_before;
    assert!(turns >= 7, "{turns} turns");
}
