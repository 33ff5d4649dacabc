//! Rules for heads, range deletions, pages, partitions and listings.

use super::{Subject, budget_bytes, opened, put, realm, token, wait};
use crate::control::{ControlBatch, DirectoryKey, DirectoryKind, Names, Outcome, Write};
use crate::stream::{Append, Delete, Kind, Listed, Part, Stream};
use crate::{Done, Generation, Partition, Store, StoreError};
use drover_wire::id::Hash;
use std::collections::BTreeMap;

/// One `#[test]` for each rule that a [`Store`] must keep in addition to those of [`contract!`](crate::contract!).
#[macro_export]
macro_rules! store_contract {
    ($($fresh:tt)*) => {
        $crate::contract! {
            $($fresh)*;
            a_head_outlives_its_records,
            pages_agree_with_a_model,
            listings_are_complete_in_any_page_size,
            a_partition_is_scanned_in_pages,
            lookup_finds_each_owner,
            names_follow_claims_and_commits,
        }
    };
}

/// A record whose id and payload follow from its stream and number.
pub fn sample(stream: Stream, seq: u64, length: usize) -> Append {
    let id = Hash::of(&[&stream.key, &[stream.kind.0], &seq.to_be_bytes()]);
    let mut bytes = id.0.repeat(length.div_ceil(Hash::LEN));
    bytes.truncate(length);
    Append {
        stream,
        seq,
        id,
        bytes: bytes.into(),
        budget_bytes: budget_bytes(length),
    }
}

/// A stream for tests.
pub fn stream_of(kind: Kind, key: u8) -> Stream {
    Stream { kind, key: [key; 32] }
}

/// A queue for tests.
pub fn queue(key: u8) -> Stream {
    stream_of(Kind::QUEUE, key)
}

/// Appends a single part.
pub fn append_part(store: &dyn Store, part: Part, done: Done<()>) {
    store.append(vec![part], Box::new(|outcomes| done(outcomes[0])));
}

/// A [`Part`] of an append batch for the realm `name`, under [`Generation::FIRST`].
pub fn part(name: &str, appends: Vec<Append>, deletes: Vec<Delete>) -> Part {
    Part {
        appends,
        deletes,
        ..Part::new(realm(name), Generation::FIRST)
    }
}

/// Appends and waits for the outcomes.
pub fn outcomes(store: &dyn Store, parts: Vec<Part>) -> Vec<Result<(), StoreError>> {
    wait(|done| store.append(parts, Box::new(|all| done(Ok(all))))).expect("answers")
}

fn write(store: &dyn Store, partition: &Partition, writes: Vec<Write>) {
    let batch = ControlBatch {
        writes,
        ..ControlBatch::default()
    };
    let outcome = wait(|done| store.commit(partition.clone(), Generation::FIRST, batch, done));
    assert_eq!(outcome, Ok(Outcome::Applied));
}

/// A stream keeps its head (the highest number that it has used) when all its records are deleted. Deleting a number
/// above the head raises the head to that number.
pub fn a_head_outlives_its_records(subject: &impl Subject) {
    let check = |store: &dyn Store| {
        for (key, head) in [(1, Some(4)), (2, Some(1 << 50)), (3, None)] {
            assert_eq!(wait(|done| store.head(queue(key), done)), Ok(head));
            let owner = realm(if key == 1 { "a" } else { "b" });
            assert_eq!(
                wait(|done| store.take(owner, queue(key), Generation::FIRST, done)),
                Ok(head)
            );
            assert_eq!(wait(|done| store.index(queue(key), 0, 9, done)), Ok(vec![]));
        }
    };
    opened(subject, |store| {
        let appends = (0..5).map(|seq| sample(queue(1), seq, 10)).collect();
        let parts = vec![
            part("a", appends, vec![Delete::Range(queue(1), 0..=4)]),
            part("b", vec![], vec![Delete::Range(queue(2), 1 << 50..=1 << 50)]),
        ];
        assert_eq!(outcomes(store, parts), [Ok(()), Ok(())]);
        check(store);
    });
    opened(subject, check);
}

/// Reads and index pages agree with a model after random appends, gaps, trims and holes, also across reopenings.
pub fn pages_agree_with_a_model(subject: &impl Subject) {
    // A linear congruential generator with a fixed seed: `below(n)` is a pseudo-random number less than `n`.
    let mut state = 7_u64;
    let mut below = move |n: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % n
    };

    let stream = queue(1);
    let mut model = BTreeMap::new();
    let mut head = 0;
    for _ in 0..3 {
        opened(subject, |store| {
            for _ in 0..40 {
                let mut part = part("a", vec![], vec![]);
                for _ in 0..=below(30) {
                    let leaves_gap = below(8) == 7;
                    head += 1 + u64::from(leaves_gap);
                    let record = sample(stream, head, below(200) as usize);
                    model.insert(head, record.clone());
                    part.appends.push(record);
                }

                let at = head.saturating_sub(below(200));
                let gone = if below(9) == 0 {
                    0..=at
                } else {
                    at..=head.min(at + below(20))
                };
                model.retain(|seq, _| !gone.contains(seq));
                part.deletes.push(Delete::Range(stream, gone));
                assert_eq!(outcomes(store, vec![part]), [Ok(())]);

                let from = head.saturating_sub(below(400));
                let max = below(150) as usize;
                let expected = || model.range(from..).take(max).map(|(_, record)| record);
                let index = wait(|done| store.index(stream, from, max, done)).expect("reads");
                assert!(
                    index
                        .iter()
                        .map(|e| (e.seq, e.id))
                        .eq(expected().map(|r| (r.seq, r.id)))
                );
                let records = wait(|done| store.read(stream, from, max, usize::MAX, done)).expect("reads");
                assert!(records.iter().map(|r| &r.bytes).eq(expected().map(|r| &r.bytes)));
                assert_eq!(wait(|done| store.head(stream, done)), Ok(Some(head)));
            }
        });
    }
}

/// Collects all pages of a listing whose pages have at most `max` items.
fn list<T: Send + 'static>(max: usize, page: impl Fn(Option<&T>, Done<Vec<T>>)) -> Vec<T> {
    let mut all = Vec::new();
    loop {
        let items = wait(|done| page(all.last(), done)).expect("lists");
        let count = items.len();
        all.extend(items);
        assert!(count <= max && all.len() < 100);
        if count < max {
            return all;
        }
    }
}

/// Each stream, usage and partition is listed once; emptied partitions and zero usages are not.
pub fn listings_are_complete_in_any_page_size(subject: &impl Subject) {
    opened(subject, |store| {
        let partition = |n| Partition::new(realm(&format!("a:{n}")), if n < 4 { "" } else { "part" });
        for n in 0..7 {
            let inbox = Stream {
                kind: Kind::INBOX,
                ..queue(n)
            };
            // Each queue gets record 5. Deleting up to `n` empties queues 5 and 6, and raises the head of queue 6,
            // because a deleted number counts as used.
            let appends = vec![sample(queue(n), 5, 1), sample(inbox, 1, 1)];
            let mut part = part(
                &format!("a:{n}"),
                appends,
                vec![Delete::Range(queue(n), 0..=n.into())],
            );
            part.usage = Some(n.into());
            assert_eq!(outcomes(store, vec![part]), [Ok(())]);
            write(store, &partition(n), vec![put("k", "v")]);
        }
        write(store, &Partition::main(realm("b")), vec![put("k", "v")]);
        write(
            store,
            &partition(0),
            vec![Write {
                value: None,
                ..put("k", "")
            }],
        );

        for max in [1, 3, 50] {
            let streams = |kind| {
                list::<Listed>(max, |last, done| {
                    store.streams(kind, last.map(|it| it.stream), max, done)
                })
            };
            let mut queues = streams(Some(Kind::QUEUE));
            queues.sort_by_key(|it| it.stream);
            let expected = (0..7).map(|n| Listed {
                stream: queue(n),
                head: n.max(5).into(),
                is_empty: n >= 5,
            });
            assert_eq!(queues, expected.collect::<Vec<_>>());
            assert_eq!(streams(None).len(), 14);

            let mut usages = list::<(_, u64)>(max, |last, done| {
                store.usages(last.cloned().map(|it| it.0), max, done)
            });
            usages.sort();
            assert_eq!(
                usages,
                (1..7).map(|n| (realm(&format!("a:{n}")), n)).collect::<Vec<_>>()
            );

            let partitions = |prefix: &str| {
                list(max, |last, done| {
                    store.partitions(prefix.into(), last.cloned(), max, done)
                })
            };
            let mut found = partitions("a:");
            found.sort();
            assert_eq!(found, (1..7).map(partition).collect::<Vec<_>>());
            assert_eq!(partitions("").len(), 7);
        }
    });
}

/// A scan starts at the requested key, stops once it reaches the requested byte limit, and stays within one partition.
pub fn a_partition_is_scanned_in_pages(subject: &impl Subject) {
    opened(subject, |store| {
        let main = Partition::main(realm("a"));
        write(
            store,
            &main,
            ["", "b", "c", "d"].map(|key| put(key, "1234")).into(),
        );
        write(store, &Partition::new(realm("a"), "other"), vec![put("e", "")]);
        for (from, bytes_max, keys) in [
            ("", 0, &[""][..]),
            ("b", 10, &["b", "c"]),
            ("bb", 99, &["c", "d"]),
            ("e", 99, &[]),
        ] {
            let page = wait(|done| store.scan(main.clone(), from.into(), bytes_max, done)).expect("scans");
            assert!(
                page.iter()
                    .map(|(key, _)| &key[..])
                    .eq(keys.iter().map(|key| key.as_bytes())),
                "{from}"
            );
        }
    });
}

/// A look-up answers in the order asked.
pub fn lookup_finds_each_owner(subject: &impl Subject) {
    opened(subject, |store| {
        wait(|done| store.claim(Partition::main(realm("a")), vec![token("x")], done)).expect("claims");
        let found = wait(|done| store.lookup(vec![token("y"), token("x")], done)).expect("looks up");
        let owners: Vec<_> = found.into_iter().map(|entry| Some(entry?.realm)).collect();
        assert_eq!(owners, [None, Some(realm("a"))]);
    });
}

/// The lists of workspaces and of a workspace's groups follow the directory: a claimed name appears with its latest
/// value, a released name disappears, and a refused commit changes nothing.
pub fn names_follow_claims_and_commits(subject: &impl Subject) {
    use DirectoryKind::{Group, Realm};
    let key = |kind, name: u8| DirectoryKey {
        kind,
        name: vec![name],
    };
    let check = |store: &dyn Store| {
        for (names, expected) in [
            (Names::Realms, vec![(1, "a", "new"), (2, "b", "")]),
            (Names::GroupsOf(realm("a")), vec![(1, "a", "")]),
            (Names::GroupsOf(realm("b")), vec![(2, "b", "moved"), (3, "b", "")]),
        ] {
            let mut entries = wait(|done| store.names(names, done)).expect("lists");
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            let found = entries
                .iter()
                .map(|it| (it.key.name[0], &*it.realm.0, &it.value[..]));
            let expected = expected
                .iter()
                .map(|&(name, owner, value)| (name, owner, value.as_bytes()));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
        }
    };
    opened(subject, |store| {
        // The token is a name of another kind, which no list may show. Group 1 stays with `a`, which claims it first.
        for (owner, keys) in [
            ("a", vec![key(Realm, 1), key(Group, 1), key(Group, 2), token("x")]),
            ("b", vec![key(Realm, 2), key(Group, 1), key(Group, 3)]),
        ] {
            wait(|done| store.claim(Partition::main(realm(owner)), keys, done)).expect("claims");
        }

        for (owner, changes, outcome) in [
            (
                "a",
                vec![(key(Realm, 1), Some("new")), (key(Group, 2), None)],
                Outcome::Applied,
            ),
            ("b", vec![(key(Group, 2), Some("moved"))], Outcome::Applied),
            (
                "a",
                vec![
                    (key(Group, 1), None),
                    // Group 3 belongs to `b`, so the whole commit is refused.
                    (key(Group, 3), None),
                    (key(Group, 4), Some("")),
                ],
                Outcome::Refused,
            ),
        ] {
            let batch = ControlBatch {
                directory: changes
                    .into_iter()
                    .map(|(key, value)| (key, value.map(Into::into)))
                    .collect(),
                ..ControlBatch::default()
            };
            let partition = Partition::main(realm(owner));
            assert_eq!(
                wait(|done| store.commit(partition, Generation::FIRST, batch, done)),
                Ok(outcome)
            );
        }
        check(store);
    });
    opened(subject, check);
}

/// A rule for stores that implement [`Store::erase`]: after an erasure, emptied queues and inboxes are no longer
/// listed, however many they are, and none of their sequence numbers is used again.
pub fn empty_transient_streams_are_removed(subject: &impl Subject) {
    // The records' length does not matter, and no request here reaches its limit.
    const LENGTH: usize = 9;
    const STREAMS_MAX: usize = 999;
    const RECORDS_MAX: usize = 9;
    const BYTES_MAX: usize = 99;
    let stream = |kind, n| Stream { kind, ..queue(n) };
    let listed = |store: &dyn Store| {
        let any_kind = None;
        let from_start = None;
        let listed = wait(|done| store.streams(any_kind, from_start, STREAMS_MAX, done)).expect("lists");
        let mut streams: Vec<_> = listed.iter().map(|it| it.stream).collect();
        streams.sort();
        streams
    };

    // Two streams must stay: an inbox that still has a record, and an empty stream of a kind that is not transient.
    let kept = stream(Kind::INBOX, 0);
    let journal = stream(Kind::JOURNAL, 0);
    // The listing also shows the floors: internal streams that keep the highest number of the removed streams.
    let floors = Kind::TRANSIENT.iter().filter_map(|kind| kind.floor());
    let left: Vec<_> = [kept, journal].into_iter().chain(floors).collect();
    opened(subject, |store| {
        let appends = vec![
            sample(kept, 1, LENGTH),
            sample(kept, 2, LENGTH),
            sample(journal, 7, LENGTH),
        ];
        let deletes = vec![Delete::Range(kept, 2..=2), Delete::Range(journal, 0..=7)];
        assert_eq!(outcomes(store, vec![part("a", appends, deletes)]), [Ok(())]);
    });

    let mut used = BTreeMap::new();
    // The second pass writes the removed streams again, and many new ones, which must leave no more behind.
    for count in [3, 30] {
        let streams = || (1..=count).flat_map(|n| Kind::TRANSIENT.map(|kind| stream(kind, n)));
        opened(subject, |store| {
            let mut part = part("a", vec![], vec![]);
            for stream in streams() {
                let head = wait(|done| store.head(stream, done)).expect("reads");
                assert!(head >= used.get(&stream).copied());
                // Adding the stream's `n` gives the streams of one kind different last numbers.
                let seq = head.unwrap_or(0) + u64::from(stream.key[0]);
                used.insert(stream, seq);
                part.appends.push(sample(stream, seq, LENGTH));
                part.deletes.push(Delete::Range(stream, 0..=seq));
            }
            assert_eq!(outcomes(store, vec![part]), [Ok(())]);
            assert_eq!(store.erase(), Ok(()));
            assert_eq!(listed(store), left);
        });
    }

    opened(subject, |store| {
        assert_eq!(listed(store), left);
        used.insert(kept, 2);
        for (stream, seq) in &used {
            assert!(wait(|done| store.head(*stream, done)).expect("reads") >= Some(*seq));
        }
        assert_eq!(wait(|done| store.head(journal, done)), Ok(Some(7)));
        assert_eq!(
            wait(|done| store.index(kept, 0, RECORDS_MAX, done))
                .expect("reads")
                .len(),
            1
        );

        // The store now reports one shared head for all removed queues, which is higher than this queue's own last
        // number. A caller that remembers the queue's own last number may still append the one after it.
        let next = sample(queue(1), used[&queue(1)] + 1, LENGTH);
        assert_eq!(
            outcomes(store, vec![part("a", vec![next.clone()], vec![])]),
            [Ok(())]
        );
        let records = wait(|done| store.read(queue(1), 0, RECORDS_MAX, BYTES_MAX, done)).expect("reads");
        assert!(records.iter().map(|it| &it.bytes).eq([&next.bytes]));
    });
}
