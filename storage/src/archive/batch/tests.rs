//! The work of loading and dumping many small realms and streams, counted on the embedded store.
#![expect(clippy::unwrap_used)]

use crate::archive::{Item, Loader, Source, contents, dump};
use crate::control::DirectoryKind;
use crate::embedded::Embedded;
use crate::memory::{Image, Job, Memory, Scheduler};
use crate::stream::{Delete, Kind, Part, Stream};
use crate::{Generation, RealmId, Store};
use bytes::Bytes;
use drover_wire::id::Hash;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const COUNT: u64 = 2000;

fn name(chunk: &mut Vec<u8>, number: u64, owner: &str) {
    let name = Item::Name {
        kind: DirectoryKind::Group,
        name: &number.to_be_bytes(),
        owner,
        value: &[],
    };
    name.write(chunk);
}

fn inbox(number: u64) -> Stream {
    Stream {
        kind: Kind::INBOX,
        key: Hash::of(&[&number.to_be_bytes()]).0,
    }
}

/// Writes a stream with so many records of so many bytes.
fn stream(chunk: &mut Vec<u8>, number: u64, records: u64, bytes: usize) {
    for seq in 1..=records {
        let record = Item::Record {
            stream: inbox(number),
            seq,
            id: Hash([seq as u8; 32]),
            budget_bytes: 1,
            bytes: &vec![number as u8; bytes],
        };
        record.write(chunk);
    }
}

/// The encoded records of a dump, sorted.
fn records(store: &dyn Store) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let mut sink = |chunk: &[u8]| {
        all.extend(records_in(chunk));
        Ok(())
    };
    dump(store, Source::Frozen, &mut sink).unwrap();
    all.sort();
    all
}

fn records_in(chunk: &[u8]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let visit = |item: Item<'_>| {
        let mut encoded = Vec::new();
        item.write(&mut encoded);
        all.extend(matches!(item, Item::Record { .. }).then_some(encoded));
        Ok(())
    };
    crate::archive::each_item(chunk, visit).unwrap();
    all.sort();
    all
}

#[test]
fn the_realms_of_a_chunk_share_their_syncs_and_a_refusal_among_them_is_noticed() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut chunk) = (Embedded::open(folder.path()).unwrap(), Vec::new());
    for number in 0..COUNT {
        let partition = format!("ws:{number}");
        let record = Item::Control {
            partition: &partition,
            key: b"k",
            value: b"v",
        };
        record.write(&mut chunk);
        name(&mut chunk, number, &partition);
    }
    let mut loader = Loader::new(&store);
    loader.load(&Bytes::from(chunk.clone())).unwrap();
    // The file begins with the number of commit groups, each of which is one sync.
    let synced = std::fs::read(folder.path().join("control/SYNCED")).unwrap();
    let syncs = u64::from_be_bytes(synced[..8].try_into().unwrap());
    assert!(syncs < COUNT / 5, "{syncs}");
    assert_eq!(contents(&store).unwrap().realms, COUNT);

    name(&mut chunk, 7, "ws:1000 takes a name");
    assert!(loader.load(&chunk.into()).is_err());
}

#[test]
fn a_dump_does_not_wait_for_each_short_stream() {
    let waits = || {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let mut lines = status.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    let folder = tempfile::tempdir().unwrap();
    let (store, mut chunk) = (Embedded::open(folder.path()).unwrap(), Vec::new());
    (0..COUNT).for_each(|number| stream(&mut chunk, number, 2, 10));
    // On both sides of each limit of a short stream.
    for (number, (records, bytes)) in (COUNT..).zip([(63, 1), (64, 1), (65, 1), (2, 16_383), (3, 16_384)]) {
        stream(&mut chunk, number, records, bytes);
    }
    Loader::new(&store).load(&Bytes::from(chunk.clone())).unwrap();
    let before = waits();
    let dumped = records(&store);
    let waits = waits() - before;
    assert!(waits < COUNT / 4, "{waits}");
    assert!(dumped == records_in(&chunk));
}

/// Deletes the first record of inbox 0 before the request with this number.
struct Acknowledging(Memory, AtomicU32, u32);

impl Scheduler for Acknowledging {
    fn schedule(&self, job: Job) {
        if self.1.fetch_add(1, Relaxed) == self.2 {
            let mut part = Part::new(RealmId("inbox".into()), Generation::FIRST);
            part.deletes.push(Delete::Range(inbox(0), 1..=1));
            self.0.append(vec![part], Box::new(drop));
        }
        self.0.schedule(job);
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.0.with_image(f)
    }
}

#[test]
fn a_short_stream_that_changes_between_its_reads_loses_no_other_record() {
    let mut chunk = Vec::new();
    stream(&mut chunk, 0, 3, 10);
    let all = records_in(&chunk);
    for request in 0..10 {
        let store = Acknowledging(Memory::default(), 0.into(), request);
        Loader::new(&store.0).load(&Bytes::from(chunk.clone())).unwrap();
        let dumped = records(&store);
        assert!(dumped == all || dumped == all[1..], "before request {request}");
    }
}
