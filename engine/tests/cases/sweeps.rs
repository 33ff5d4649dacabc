//! What the expiry sweeps of TrueSeal and Skald ask of the store, at two sizes and on one and on four shards.

use bytes::Bytes;
use drover_engine::{Shard, skald, trueseal};
use drover_storage::control::{ControlBatch, Write};
use drover_storage::memory::Memory;
use drover_storage::stream::{Append, Kind, Part, Stream};
use drover_storage::{Generation, Partition, RealmId, Store, wait};
use drover_test_host::weald::ARRAY;
use drover_test_host::{Host, StoreUse, shard_with};
use drover_wire::hex;
use drover_wire::id::Hash;
use std::sync::Arc;

/// Long enough for the first sweep to begin, and too short for a second.
const RUN_MS: u64 = 100_000;

/// Runs the shards through their first sweep, after which the next must be scheduled.
fn sweep(store: &Memory, shards: Vec<Shard>) -> StoreUse {
    let mut host = Host::new(drover_test_host::Store::over(store.clone()), shards);
    host.advance(RUN_MS - 1);
    assert!(host.next_wake().is_some(), "the next sweep is scheduled");
    host.store_use()[0]
}

const SIZES: [(usize, usize); 3] = [(300, 1), (300, 4), (3000, 4)];

fn key(n: usize) -> [u8; 32] {
    Hash::of(&[&n.to_be_bytes()]).0
}

#[test]
fn trueseal_lists_and_loads_each_inbox_once() {
    for (count, shards) in SIZES {
        let store = Memory::default();
        let mut part = Part::new(RealmId("inboxes".into()), Generation::FIRST);
        part.appends.extend((0..count).map(|n| Append {
            stream: Stream {
                kind: Kind::INBOX,
                key: key(n),
            },
            seq: 1,
            // It expired at time 0.
            id: Hash([0; 32]),
            bytes: Bytes::from_static(b"envelope"),
            budget_bytes: 0,
        }));
        store.append(vec![part], Box::new(drop));
        let config = Arc::new(trueseal::Config {
            shards,
            first_seq: 1,
            ttl_ms: 1,
            reap_interval_ms: RUN_MS,
            envelope_bytes_max: 9,
            inbox_blobs_max: 9,
            inbox_bytes_max: 99,
            store_limit: None,
            push_rate: 1.0,
            push_burst: 1,
            receive_sessions_max: 1,
            push_deadline_ms: 1,
            receive_idle_ms: 1,
            write_stall_ms: 1,
            heartbeat_interval_ms: 1,
            dev_mode: false,
        });
        let shard = |index| shard_with(trueseal::TrueSeal::new(index, config.clone(), Arc::default()));
        let used = sweep(&store, (0..shards).map(shard).collect());
        assert_eq!((used.listed, used.loaded), (count, count));
        store.erase().unwrap();
        assert_eq!(
            wait(|done| store.streams(Some(Kind::INBOX), None, 1, done)),
            Ok(vec![])
        );
    }
}

#[test]
fn skald_lists_and_loads_each_namespace_once() {
    for (count, shards) in SIZES {
        let store = Memory::default();
        for n in 0..count {
            let realm = RealmId(format!("skald:{}", hex::encode(&key(n))).into());
            // A header: created at time 0, and idle since.
            let writes = vec![Write {
                key: b"h".into(),
                value: Some(Bytes::from_static(&[ARRAY | 2, 0, 0])),
            }];
            let batch = ControlBatch {
                writes,
                ..ControlBatch::default()
            };
            wait(|done| store.commit(Partition::main(realm), Generation::FIRST, batch, done)).unwrap();
        }
        let mut config = skald::Config::default();
        config.gc_interval_ms = RUN_MS;
        let config = Arc::new(config);
        let shard = |index| {
            let (push, metrics) = (Arc::new(|_: skald::Push<'_>| {}), Arc::default());
            shard_with(skald::Skald::new(
                config.clone(),
                index,
                shards,
                [1; 32],
                push,
                metrics,
            ))
        };
        let used = sweep(&store, (0..shards).map(shard).collect());
        assert_eq!((used.listed, used.loaded), (count, count));
        assert_eq!(
            wait(|done| store.partitions(String::new(), None, 1, done)),
            Ok(vec![])
        );
    }
}
