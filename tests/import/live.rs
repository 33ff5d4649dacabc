//! Exports of a store that changes while it is read, as a database does.

use crate::tenants::*;
use bytes::Bytes;
use drover_engine::core::import::Sink;
use drover_engine::weald::blob::ledger_prefixes;
use drover_engine::weald::import::Workspace;
use drover_engine::weald::tenant::ExportedWorkspaces;
use drover_engine::weald::transfer::{UNFINISHED, abandonment, is_mark};
use drover_storage::archive::{CHUNK_BYTES, Item, Loader, Merge, Rules, Scope, Source, State};
use drover_storage::archive::{dump, dump_since, each_item};
use drover_storage::control::{ControlBatch, Write};
use drover_storage::memory::{Image, Job, Memory, Scheduler};
use drover_storage::stream::{Append, Delete, Kind, Part, Stream};
use drover_storage::{Generation, Partition, RealmId, Store, wait};
use drover_wire::id::{GroupId, Hash, Salt};
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const GROUP: GroupId = GroupId([1; 32]);
const LOG: Stream = Stream {
    kind: Kind::ENVELOPES,
    key: GROUP.0,
};

fn realm() -> RealmId {
    RealmId("ws:a".into())
}

fn id(seq: u64) -> Hash {
    Hash::of(&[&seq.to_be_bytes()])
}

struct Chunk(Vec<u8>);

impl Sink for Chunk {
    fn item(&mut self, item: Item<'_>) {
        item.write(&mut self.0);
    }
}

fn write(store: &Memory, records: impl FnOnce(&mut Workspace<'_>)) {
    let mut chunk = Chunk(Vec::new());
    records(&mut Workspace::new(&realm(), &mut chunk));
    Loader::new(store).load(&chunk.0.into()).unwrap();
}

/// A workspace with one group, which has so many envelopes.
fn filled(envelopes: u64) -> Memory {
    let store = Memory::default();
    write(&store, |workspace| {
        workspace.create(&Salt([2; 32]), false);
        workspace.group(&GROUP);
    });
    append(&store, 1..=envelopes);
    store
}

fn append(store: &Memory, seqs: RangeInclusive<u64>) {
    let mut part = Part::new(realm(), Generation::FIRST);
    part.appends.extend(seqs.map(|seq| Append {
        stream: LOG,
        seq,
        id: id(seq),
        bytes: Bytes::from_static(b"sealed"),
        budget_bytes: seq as u32,
    }));
    store.append(vec![part], Box::new(drop));
}

fn delete(store: &Memory, seqs: RangeInclusive<u64>) {
    let mut part = Part::new(realm(), Generation::FIRST);
    part.deletes.push(Delete::Range(LOG, seqs));
    store.append(vec![part], Box::new(drop));
}

fn begin_drop(store: &Memory, barrier: u64) {
    write(store, |workspace| {
        workspace.checkpoint(&GROUP, &id(barrier), barrier, 0)
    });
}

fn commit(store: &Memory, batch: ControlBatch) {
    wait(|done| store.commit(Partition::main(realm()), Generation::FIRST, batch, done)).unwrap();
}

/// The archives of a chain, and the state after the last.
#[derive(Default)]
struct Chain {
    archives: Vec<Vec<u8>>,
    state: Vec<u8>,
}

impl Chain {
    fn export(&mut self, store: &dyn Store) {
        let previous = State::decode(&self.state).unwrap_or(State::empty([3; 32]));
        let rules = Rules {
            independent: ledger_prefixes,
            is_mark,
            interpreter: Some(Box::<ExportedWorkspaces>::default()),
        };
        let source = Source::Live(tempfile::tempfile().unwrap());
        let mut archive = Vec::new();
        let mut sink = |chunk: &[u8]| std::io::Write::write_all(&mut archive, chunk);
        self.state = dump_since(
            store,
            source,
            rules,
            Scope::All,
            &previous,
            CHUNK_BYTES,
            &mut sink,
        )
        .unwrap();
        self.archives.push(archive);
    }

    fn restored(&self) -> Restored {
        let mut merge = Merge::new(State::decode(&self.state).unwrap(), ledger_prefixes);
        let mut restored = Restored::default();
        for archive in &self.archives {
            restored.add(&merge.chunk(archive).unwrap());
            merge.end_archive();
        }
        assert!(merge.is_complete());
        restored
    }
}

#[derive(Debug, Default, PartialEq)]
struct Restored {
    seqs: Vec<u64>,
    usage: u64,
}

impl Restored {
    /// What a full archive of the store restores.
    fn of(store: &Memory) -> Self {
        let mut restored = Self::default();
        let mut sink = |chunk: &[u8]| {
            restored.add(chunk);
            Ok(())
        };
        dump(store, Source::Live(tempfile::tempfile().unwrap()), &mut sink).unwrap();
        restored
    }

    fn add(&mut self, chunk: &[u8]) {
        let note = |item| {
            match item {
                Item::Record { seq, .. } => self.seqs.push(seq),
                Item::Usage(_, bytes) => self.usage += bytes,
                _ => {}
            }
            Ok(())
        };
        each_item(chunk, note).unwrap();
    }
}

/// A store that passes the number of each request to a function, before it answers.
struct Watched<F> {
    store: Memory,
    requests: AtomicUsize,
    before_request: F,
}

fn watched<F: Fn(usize)>(store: &Memory, before_request: F) -> Watched<F> {
    Watched {
        store: store.clone(),
        requests: AtomicUsize::new(0),
        before_request,
    }
}

impl<F: Fn(usize) + Send + Sync> Scheduler for Watched<F> {
    fn schedule(&self, job: Job) {
        (self.before_request)(self.requests.fetch_add(1, Relaxed));
        self.store.schedule(job);
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.store.with_image(f)
    }
}

#[test]
fn an_increment_asks_no_more_of_a_long_history_than_of_a_short_one() {
    let [short, long] = [100, 40_000].map(|envelopes| {
        let store = filled(envelopes);
        let mut chain = Chain::default();
        begin_drop(&store, 50);
        delete(&store, 3..=49);
        chain.export(&store);

        append(&store, envelopes + 1..=envelopes + 1);
        let counted = watched(&store, |_| {});
        chain.export(&counted);
        assert!(chain.restored() == Restored::of(&store));
        counted.requests.into_inner()
    });
    assert_eq!(short, long);
}

#[test]
fn an_increment_misses_no_deletion_even_if_its_beginning_was_archived_before() {
    let mark = |value| ControlBatch {
        writes: vec![Write {
            key: UNFINISHED.into(),
            value,
        }],
        ..ControlBatch::default()
    };
    type Change<'a> = &'a dyn Fn(&Memory);
    let steps: [(&str, Change<'_>); 11] = [
        ("nothing", &|_| {}),
        ("a DROP begins", &|store| begin_drop(store, 2500)),
        ("it deletes around an anchor", &|store| delete(store, 2..=10)),
        ("it deletes beyond a page of the index", &|store| {
            delete(store, 2000..=2499)
        }),
        ("it ends", &|store| delete(store, 11..=1999)),
        ("envelopes arrive", &|store| append(store, 3001..=3010)),
        ("a whole DROP runs", &|store| {
            begin_drop(store, 2600);
            delete(store, 2501..=2599);
        }),
        ("an import begins", &|store| {
            commit(store, mark(Some(Bytes::new())))
        }),
        ("it deletes", &|store| delete(store, 2700..=2710)),
        ("a removal begins", &|store| commit(store, abandonment(&realm()))),
        ("it deletes", &|store| delete(store, 2800..=2810)),
    ];

    let store = filled(3000);
    let mut chain = Chain::default();
    chain.export(&store);
    for (step, change) in steps {
        change(&store);
        chain.export(&store);
        assert!(chain.restored() == Restored::of(&store), "{step}");
    }
}

#[test]
fn an_archive_that_lacks_dropped_envelopes_has_their_checkpoint_and_the_next_is_exact() {
    for is_increment in [false, true] {
        for moment in 0.. {
            let store = filled(5);
            let mut chain = Chain::default();
            if is_increment {
                chain.export(&store);
            }
            append(&store, 6..=10);

            let dropping = watched(&store, |request| {
                if request == moment {
                    append(&store, 11..=11);
                    begin_drop(&store, 11);
                    delete(&store, 1..=8);
                }
            });
            chain.export(&dropping);
            let Restored { seqs, usage } = chain.restored();
            assert!(
                seqs == Vec::from_iter(1..=10) || seqs.contains(&11),
                "{moment}: {seqs:?}"
            );
            assert_eq!(usage, seqs.iter().sum::<u64>(), "{moment}");

            chain.export(&store);
            assert_eq!(chain.restored(), Restored::of(&store), "{moment}");
            if dropping.requests.into_inner() <= moment {
                break;
            }
        }
    }
}

#[test]
fn an_export_ends_although_each_request_meets_another_drop() {
    let store = filled(5);
    let dropping = watched(&store, |request| {
        let checkpoint = 7 + 2 * request as u64;
        append(&store, checkpoint - 1..=checkpoint);
        delete(&store, 0..=checkpoint - 1);
    });
    Chain::default().export(&dropping);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn the_restore_of_the_whole_store_fails_a_running_export() {
    let mut site = Site::start();
    let [earlier, held] = ["earlier.tar", "held.tar"].map(|name| site.path(name));
    let team = Team::found(&site, "a").await;
    let mut connection = team.connect(&site).await.unwrap();
    for number in 0..35 {
        team.send(&mut connection, &number.to_string(), 70_000).await;
    }
    site.relay.command(&["export", &earlier]);
    site.stop();

    // The export is held by a pipe that nobody reads.
    let mut command = site.relay.prepare(&["export", "-"]);
    let mut export = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut start = [0];
    export.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
    site.relay.command(&["import", "--replace", &earlier]);
    let done = export.wait_with_output().unwrap();

    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.code() == Some(69) && said.contains("replaced by an import"),
        "{said}"
    );
    std::fs::write(&held, [&start[..], &done.stdout].concat()).unwrap();
    site.refuses(&["import", "--check", &held], 65, &["truncated"]);
}

/// The export is held among the streams, by a pipe that nobody reads.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn the_restore_of_one_tenant_costs_a_running_export_only_that_tenant() {
    let site = Site::start();
    let [earlier, held, next] = ["earlier.tar", "held.tar", "next.tar"].map(|name| site.path(name));
    let bystander = Team::found(&site, "bystander").await;
    let restored = Team::found(&site, "restored").await;
    restored.say(&site, "kept").await;
    restored.shake(&site, "kept").await;
    site.relay.command(&["export", &earlier]);
    restored.shake(&site, "undone").await;
    let object = put_object(&site, "restored", 1);
    let mut connection = bystander.connect(&site).await.unwrap();
    for number in 0..35 {
        bystander.send(&mut connection, &number.to_string(), 70_000).await;
    }

    let mut command = site.relay.prepare(&["export", "-"]);
    let mut export = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut start = [0];
    export.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
    site.relay
        .command(&["import", "--replace-workspace", "restored", &earlier]);
    let done = export.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.success() && said.contains("left out workspace restored"),
        "{said}"
    );
    std::fs::write(&held, [&start[..], &done.stdout].concat()).unwrap();

    site.refuses(&["import", "--check", &held], 0, &["lacks workspace restored"]);
    site.refuses(
        &["import", "--replace-workspace", "restored", &held],
        65,
        &["another backup"],
    );
    let mut copy = Site::embedded();
    copy.relay.kill();
    copy.relay.command(&["import", "--replace", &held]);
    copy.relay.restart();
    assert_eq!(bystander.log(&copy).await, bystander.log(&site).await);
    assert!(restored.connect(&copy).await.is_err() && has_file(&copy, &object));

    restored.shake(&site, "takes the number of the undone one").await;
    site.relay.command(&["export", "--since", &held, &next]);
    copy.relay.kill();
    copy.relay.command(&["import", "--replace", &held, &next]);
    copy.relay.restart();
    for team in [bystander, restored] {
        assert_eq!(team.log(&copy).await, team.log(&site).await);
    }
}
