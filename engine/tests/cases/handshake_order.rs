//! On each connection a group's handshake numbers ascend, acknowledgements included (docs/protocol/keys.md).

use drover_test_host::weald::*;
use drover_wire::id::GroupId;

/// A world with `N` connections that subscribe to two groups.
fn subscribers<const N: usize>() -> (World, [C; N]) {
    let mut w = World::new();
    let groups = [group(1), group(2)];
    let ws = w.found("ws:one", &[], &groups);
    let members = [(); N].map(|()| w.login(&ws.founder, &groups));
    for c in members {
        for group in groups {
            w.subscribe(c, group, 0);
        }
    }
    (w, members)
}

/// Begins a commit that lasts until `Kind::Append` is released, so that all writes until then share the next batch.
fn begin_slow_commit(w: &mut World, writer: C, ct: &[u8]) {
    w.hold(Kind::Append);
    w.say(writer, send(group(1), ct));
}

fn numbers(got: &[Got], group: GroupId) -> Vec<u64> {
    got.iter()
        .filter(|got| matches!(got, Got::Handshake(of, ..) if *of == group))
        .filter_map(Got::handshake_seq)
        .collect()
}

#[test]
fn numbers_ascend_in_every_batch_of_four_from_two_members_in_two_groups() {
    let (mut w, members) = subscribers::<2>();

    // Two bits of `case` choose each handshake's publisher and group. By symmetry, those of the last are fixed.
    for case in 0..64 {
        w.set_wall(EPOCH + case as u64 * 60_000);
        begin_slow_commit(&mut w, members[0], &distinct(case));
        for place in 0..4 {
            let bits = case >> (2 * place);
            let group = [group(1), group(2)][bits / 2 % 2];
            w.say(members[bits % 2], handshake(group, &distinct(4 * case + place)));
        }
        w.release(Kind::Append);

        for c in members {
            let got = w.got(c);
            let [first, second] = [1, 2].map(|n| numbers(&got, group(n)));
            assert_eq!(first.len() + second.len(), 4, "{case}: {got:?}");
            assert!(first.is_sorted() && second.is_sorted(), "{case}: {got:?}");
        }
    }
}

#[test]
fn a_race_neither_waits_for_the_next_commit_nor_skips_envelopes() {
    let (mut w, [first, second]) = subscribers();
    begin_slow_commit(&mut w, second, b"before");
    w.say(first, handshake(group(1), b"wins"));
    w.say(second, handshake(group(1), b"loses"));
    w.say(second, send(group(1), b"in the same batch"));
    w.release_one(Kind::Append);
    w.say(first, handshake(group(1), b"in the next batch"));
    w.release_one(Kind::Append);

    let got = w.got(first);
    assert_eq!(numbers(&got, group(1)), [0, 1]);
    assert_eq!(got.last().and_then(Got::push_seq), Some(2));
}

#[test]
fn a_race_of_more_handshakes_than_may_be_held_closes_nobody() {
    let (mut w, members) = subscribers::<4>();
    begin_slow_commit(&mut w, members[0], b"before");
    for n in 0..360 {
        w.say(members[n % 4], handshake(group(1), &distinct(n)));
    }
    w.release(Kind::Append);

    for c in members {
        assert_eq!(numbers(&w.got(c), group(1)), Vec::from_iter(0..360));
    }
}

#[test]
fn numbers_ascend_behind_a_full_outbox() {
    let (mut w, [slow, other]) = subscribers();
    w.stop_reading(slow, 0);
    w.fill(other, group(1), 256);
    begin_slow_commit(&mut w, other, b"before");
    for (n, c) in [slow, other, slow].into_iter().enumerate() {
        w.say(c, handshake(group(1), &distinct(n)));
    }
    w.release(Kind::Append);
    w.say(other, handshake(group(1), b"in a later batch"));

    w.read_again(slow);
    assert_eq!(numbers(&w.got(slow), group(1)), [0, 1, 2, 3]);
}
