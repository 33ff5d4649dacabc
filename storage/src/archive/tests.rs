#![expect(clippy::unwrap_used)]

use super::*;
use crate::control::{ControlBatch, DirectoryKey, Write};
use crate::embedded::Embedded;
use crate::memory::{Image, Job, Memory, Scheduler};
use crate::stream::{Append, Delete, Part};
use crate::{Generation, Partition, RealmId, Store, wait};
use bytes::Bytes;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const LOG: Stream = Stream {
    kind: Kind::ENVELOPES,
    key: [1; 32],
};
/// Of a kind that no protocol uses yet.
const EMPTIED: Stream = Stream {
    kind: Kind(200),
    key: [2; 32],
};

fn realm() -> RealmId {
    RealmId("realm".into())
}

fn append(
    store: &dyn Store,
    stream: Stream,
    seqs: impl Iterator<Item = u64>,
    change: impl FnOnce(&mut Part),
) {
    let mut part = Part::new(realm(), Generation::FIRST);
    let bytes = Bytes::from(vec![7; 1000]);
    part.appends.extend(seqs.map(|seq| Append {
        stream,
        seq,
        id: Hash::of(&[&seq.to_be_bytes()]),
        bytes: bytes.clone(),
        budget_bytes: 1,
    }));
    change(&mut part);
    wait(|done| store.append(vec![part], Box::new(|outcomes| done(outcomes[0])))).unwrap();
}

/// More than a page of records and of control records.
fn filled() -> Memory {
    let store = Memory::default();
    append(&store, LOG, (1..=3000).map(|n| n * 2), |part| {
        part.usage = Some(3000)
    });
    append(&store, EMPTIED, 0..5, |_| {});
    append(&store, EMPTIED, 0..0, |part| {
        part.deletes.push(Delete::Range(EMPTIED, 0..=4))
    });
    for (part, kind) in [("", DirectoryKind::Group), ("side", DirectoryKind::WrapTag)] {
        let batch = ControlBatch {
            checks: Vec::new(),
            writes: (0..600_u32)
                .map(|n| Write {
                    key: n.to_be_bytes().into(),
                    value: Some(vec![1; 2000].into()),
                })
                .collect(),
            directory: vec![(
                DirectoryKey {
                    kind,
                    name: LOG.key.into(),
                },
                Some(part.into()),
            )],
        };
        wait(|done| store.commit(Partition::new(realm(), part), Generation::FIRST, batch, done)).unwrap();
    }
    store
}

fn copy(from: &dyn Store, source: Source, to: &dyn Store, mut after_chunk: impl FnMut()) {
    let mut loader = Loader::new(to);
    dump(from, source, &mut |chunk| {
        loader
            .load(&Bytes::copy_from_slice(chunk))
            .map(|()| after_chunk())
    })
    .unwrap();
}

#[test]
fn a_round_trip_through_another_store_keeps_everything() {
    let (original, folder, back) = (filled(), tempfile::tempdir().unwrap(), Memory::default());
    let embedded = Embedded::open(folder.path()).unwrap();
    copy(
        &original,
        Source::Live(tempfile::tempfile().unwrap()),
        &embedded,
        || {},
    );
    copy(&embedded, Source::Frozen, &back, || {});
    let view = |store: &dyn Store| {
        (
            wait(|done| store.index(LOG, 0, usize::MAX, done)).unwrap(),
            wait(|done| store.read(LOG, 0, usize::MAX, usize::MAX, done)).unwrap(),
            wait(|done| store.head(EMPTIED, done)).unwrap(),
            wait(|done| store.usage(realm(), done)).unwrap(),
            ["", "side"].map(|part| wait(|done| store.load(Partition::new(realm(), part), done)).unwrap()),
            DirectoryKind::ALL.map(|kind| store.directory(kind).unwrap()),
        )
    };
    assert!(view(&back) == view(&original));
    assert_eq!(
        contents(&back).unwrap(),
        Contents {
            realms: 1,
            control_records: 1200,
            streams: 2,
            records: 3000
        }
    );
}

#[test]
fn a_dump_of_a_store_in_use_is_consistent() {
    let (live, copied, mut version) = (filled(), Memory::default(), 0_u8);
    let partitions = ["", "side"].map(|part| Partition::new(realm(), part));
    copy(
        &live,
        Source::Live(tempfile::tempfile().unwrap()),
        &copied,
        || {
            version += 1;
            let n = u64::from(version);
            append(&live, LOG, [9000 + n].into_iter(), |part| {
                part.deletes.push(Delete::Range(LOG, 0..=n * 20));
                part.usage = Some(3000 - 9 * n);
            });
            for partition in &partitions {
                let writes = vec![Write {
                    key: vec![0xff],
                    value: Some(vec![version].into()),
                }];
                wait(|done| {
                    live.commit(
                        partition.clone(),
                        Generation::FIRST,
                        ControlBatch {
                            writes,
                            ..ControlBatch::default()
                        },
                        done,
                    )
                })
                .unwrap();
            }
        },
    );
    let [main, side] =
        partitions.map(|partition| wait(|done| copied.get(partition, vec![0xff], done)).unwrap());
    assert_eq!(main, side);
    assert_eq!(
        wait(|done| copied.usage(realm(), done)).unwrap(),
        contents(&copied).unwrap().records
    );
}

/// Counts requests, and commits before each: to the records under `object/`, and at first to a new partition.
struct Busy(Memory, AtomicU32);

fn put(store: &Memory, part: &'static str, keys: impl Iterator<Item = Vec<u8>>, value: u32) {
    let value = Some(Bytes::from(value.to_be_bytes().repeat(16)));
    let batch = ControlBatch {
        writes: keys
            .map(|key| Write {
                key,
                value: value.clone(),
            })
            .collect(),
        ..ControlBatch::default()
    };
    wait(|done| store.commit(Partition::new(realm(), part), Generation::FIRST, batch, done)).unwrap();
}

fn object(n: u32) -> Vec<u8> {
    [b"object/", &n.to_be_bytes()[..]].concat()
}

impl Scheduler for Busy {
    fn schedule(&self, job: Job) {
        let count = self.1.fetch_add(1, Relaxed);
        put(&self.0, "", [object(count % 100)].into_iter(), count);
        if count == 1 {
            put(&self.0, "new", [vec![1]].into_iter(), 0);
        }
        self.0.schedule(job);
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.0.with_image(f)
    }
}

#[test]
fn a_realm_whose_many_objects_keep_changing_is_dumped_whole() {
    let [few, many] = [2000, 20_000].map(|objects| {
        let (live, copied) = (Busy(Memory::default(), 0.into()), Memory::default());
        let others = ["head", "object", "object0", "salt"].map(Vec::from);
        put(&live.0, "", (0..objects).map(object).chain(others), 0);
        let (source, mut loader) = (Source::Live(tempfile::tempfile().unwrap()), Loader::new(&copied));
        let mut sink = |chunk: &[u8]| loader.load(&Bytes::copy_from_slice(chunk));
        let nothing = State::empty([0; 32]);
        dump_since(
            &live,
            source,
            Rules::new(|_| &[b"object/"]),
            Scope::All,
            &nothing,
            CHUNK_BYTES,
            &mut sink,
        )
        .unwrap();
        assert_eq!(contents(&copied).unwrap().control_records, u64::from(objects) + 5);
        live.1.into_inner()
    });
    assert!(many <= 2 * few, "{few} requests, then {many}");
}
