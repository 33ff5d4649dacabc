#![allow(clippy::unwrap_used)]

use super::*;
use crate::control::{ControlBatch, DirectoryKey, Write};
use crate::embedded::Embedded;
use crate::memory::Memory;
use crate::stream::{Append, Delete, Part};
use crate::{Generation, Partition, RealmId, Store};
use bytes::Bytes;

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
    ask(|done| store.append(vec![part], Box::new(|outcomes| done(outcomes[0])))).unwrap();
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
        ask(|done| store.commit(Partition::new(realm(), part), Generation::FIRST, batch, done)).unwrap();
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
            ask(|done| store.index(LOG, 0, usize::MAX, done)).unwrap(),
            ask(|done| store.read(LOG, 0, usize::MAX, usize::MAX, done)).unwrap(),
            ask(|done| store.head(EMPTIED, done)).unwrap(),
            ask(|done| store.usage(realm(), done)).unwrap(),
            ["", "side"].map(|part| ask(|done| store.load(Partition::new(realm(), part), done)).unwrap()),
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
                ask(|done| {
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
        partitions.map(|partition| ask(|done| copied.get(partition, vec![0xff], done)).unwrap());
    assert_eq!(main, side);
    assert_eq!(
        ask(|done| copied.usage(realm(), done)).unwrap(),
        contents(&copied).unwrap().records
    );
}
