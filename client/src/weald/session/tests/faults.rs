//! Three clients and a relay under seeded random faults.

use super::*;
use drover_test_features::runs::run_length;
use std::assert_matches;

/// Despite lost connections, skipped pushes, refusals and slow readers, every client ends up with every envelope, and
/// with all handshakes in order. Its reader gets each envelope of the others once, and none of its own.
#[test]
fn whatever_happens_everyone_ends_up_with_everything() {
    for seed in 0..run_length(150) as u64 {
        let mut random = Random(seed);
        let mut relay = Model {
            batch: 1 + random.below(40),
            gap: random.below(3) as u64,
            ..Model::default()
        };
        let mut rigs: Vec<_> = (1..=3).map(|peer| Rig::new(&mut relay, peer)).collect();
        let mut subscriptions: Vec<_> = rigs.iter_mut().map(Rig::subscribe).collect();
        let mut seen: Vec<Vec<Event>> = vec![Vec::new(); 3];
        let mut answers = Vec::new();
        let mut commits_sent = 0;
        for step in 0..400u64 {
            let at = random.below(3);
            let rig = &mut rigs[at];
            match random.below(12) {
                0..=3 => answers.push((rig.peer, rig.send(G, &ct(step)))),
                4 => {
                    let (done, _) = oneshot::channel();
                    rig.session
                        .handshake(G, ct(step).to_vec().into(), Done::Number(done), vec![]);
                    commits_sent += 1;
                }
                5 => {
                    rig.disconnect(&mut relay);
                    rig.connect(&mut relay);
                }
                6 => relay.skip_pushes += random.below(3),
                7 => relay.refuse_sends.push_back(limited(1)),
                8 => {
                    let _ = rig.session.live(G, 1, b"beat", rig.now);
                }
                9 => seen[at].extend(events(&mut subscriptions[at])),
                _ => {}
            }
            // A few messages move, not all.
            for _ in 0..random.below(30) {
                let at = random.below(3);
                let (peer, now) = (rigs[at].peer, rigs[at].now);
                let sent = match random.below(2) {
                    0 => rigs[at].session.poll_transmit(now),
                    _ => None,
                };
                let mut all: Vec<&mut Rig> = rigs.iter_mut().collect();
                if let Some(message) = sent {
                    deliver(relay.frame(peer, &message), &mut all);
                } else if let Some(message) = all[at].inbox.pop_front() {
                    let result = all[at].session.receive(&Incoming(message.into()), now);
                    assert!(result.is_ok(), "seed {seed}: {result:?}");
                }
            }
        }
        relay.skip_pushes = 0;
        // A final write by a fourth client makes the relay send its pending downgrade notices.
        let (_, last) = relay.store(G, b"last");
        let mut all: Vec<&mut Rig> = rigs.iter_mut().collect();
        deliver(relay.fan_out(G, last, 99), &mut all);
        for _ in 0..60 {
            let mut all: Vec<&mut Rig> = rigs.iter_mut().collect();
            settle(&mut relay, &mut all);
            for (at, subscription) in subscriptions.iter_mut().enumerate() {
                seen[at].extend(events(subscription));
            }
            for rig in &mut rigs {
                rig.now += Duration::from_secs(3);
            }
        }
        let mut writers = HashMap::new();
        for (peer, answer) in &mut answers {
            let Ok(Ok(ack)) = answer.try_recv() else {
                panic!("seed {seed}: a write was lost");
            };
            writers.insert(ack.hash, *peer);
        }
        let log = &relay.logs[&G];
        for (rig, seen) in rigs.iter().zip(&seen) {
            assert_eq!(
                rig.store.len(G),
                log.envelopes.len(),
                "seed {seed} peer {}",
                rig.peer
            );

            let mut expected: Vec<_> = log.envelopes.iter().map(|(_, hash, _)| *hash).collect();
            expected.retain(|hash| writers.get(hash) != Some(&rig.peer));
            expected.sort();
            let mut delivered = hashes(seen);
            delivered.sort();
            assert_eq!(delivered, expected, "seed {seed} peer {}", rig.peer);

            assert_eq!(
                commits(seen),
                (0..commits_sent).collect::<Vec<_>>(),
                "seed {seed} peer {}",
                rig.peer
            );
        }
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound.max(1)
    }
}

/// With group streams, the answer to a RECON may arrive before or after the answers and errors of other requests.
#[test]
fn a_recon_answer_out_of_order_confuses_no_other_request() {
    for is_early in [true, false] {
        let mut relay = Model::default();
        let mut rig = Rig::new(&mut relay, 1);
        rig.session.group_streams = true;
        let mut answers = Vec::new();
        let mut exchange = |rig: &mut Rig| {
            while let Some(message) = rig.session.poll_transmit(rig.now) {
                deliver(relay.frame(1, &message), &mut [&mut *rig]);
            }
            answers.extend(rig.inbox.drain(..));
        };
        let mut before = rig.send(G, b"before");
        exchange(&mut rig);
        let (done, mut reconciled) = oneshot::channel();
        rig.session.reconcile(G, done);
        exchange(&mut rig);
        let mut after = rig.send(G, b"after");
        rig.session.poll_transmit(rig.now).expect("a SEND");
        answers.push(bytes(&Frame::Error {
            code: Code::GroupFrozen,
            retry_after_s: 0,
            detail: &[],
        }));
        answers.sort_by_key(|answer| {
            matches!(
                Frame::decode(answer),
                Ok(Frame::Push { .. } | Frame::Recon { .. })
            ) != is_early
        });
        rig.inbox.extend(answers);
        settle(&mut relay, &mut [&mut rig]);
        assert!(rig.left.is_none(), "{:?}", rig.left);
        assert_matches!(before.try_recv(), Ok(Ok(_)));
        assert_matches!(reconciled.try_recv(), Ok(Ok(_)));
        assert_matches!(after.try_recv(), Ok(Err(error)) if error.code() == Some(Code::GroupFrozen));
    }
}

#[test]
fn a_reset_group_stream_repeats_the_sub() {
    let mut relay = Model::default();
    let mut rig = Rig::new(&mut relay, 1);
    rig.session.group_streams = true;
    let _subscription = rig.subscribe();
    let first = settle(&mut relay, &mut [&mut rig]);
    assert_eq!(first, [7, 25, 9, 25], "SUB, barrier, RECON, fence");
    rig.inbox.push_back(bytes(&Frame::SubAck {
        group: G,
        head_seq: 0,
    }));
    assert_eq!(settle(&mut relay, &mut [&mut rig]), first);
}
