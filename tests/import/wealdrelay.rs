//! The clients of `wealdrelay` come back after an import.

use drover_client::blob;
use drover_client::{Connection, Hello, Identity, SealedEnvelope, invites, joining, keys, retention};
use drover_import::sample::{HANDSHAKE, OBJECT, Sample, TIMES_MS, Tenant};
use drover_test_support::faults::Faults;
use drover_test_support::relay::Relay;
use drover_test_support::runs::usual_or_long;
use drover_wire::id::{GroupId, Hash, WrapTag};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::wrap::Wrap;
use flate2::{Compression, write::GzEncoder};
use std::fs;
use std::io::Write as _;

pub(crate) fn backup(sample: &Sample<'_>) -> Vec<u8> {
    let mut file = Vec::new();
    sample.backup(&mut file, true).unwrap();
    file
}

pub(crate) fn dump(sample: &Sample<'_>) -> String {
    let mut file = Vec::new();
    sample.dump(&mut file).unwrap();
    String::from_utf8(file).unwrap()
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// A relay that has imported the file, and what the import said.
fn imported(file: &[u8]) -> (Relay, String) {
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill();
    fs::write(relay.data.path().join("old"), file).unwrap();
    let said = relay.command(&["import", "--replace", "old"]);
    relay.restart();
    assert!(
        !relay.read_invite(),
        "another hostname creates no further workspace"
    );
    (relay, said)
}

async fn connect(relay: &Relay, tenant: Tenant, who: &str) -> Result<Connection, drover_client::Error> {
    let hello = Hello::groups([GroupId(tenant.id("group"))]);
    Connection::connect(&relay.endpoint(), &Identity::from_seed(&tenant.id(who)), &hello).await
}

/// Checks all that a sample's workspace holds, but for its object's content.
pub(crate) async fn come_back(relay: &Relay, tenant: Tenant, envelopes: u64) -> Connection {
    let (group, ct) = (GroupId(tenant.id("group")), tenant.id("ct"));
    assert!(connect(relay, tenant, "removed").await.is_err());
    let mut guest = connect(relay, tenant, "guest").await.unwrap();
    guest.send(&Frame::Sub { group, from_seq: 0 }).await.unwrap();
    let (mut seq, mut handshakes) = (0, Vec::new());
    while seq < envelopes || handshakes.is_empty() {
        match guest.recv().await.unwrap().frame().unwrap() {
            Frame::SubAck { head_seq, .. } => assert_eq!(head_seq, envelopes),
            Frame::Handshake { seq, message, .. } => handshakes.push((seq, message.to_vec())),
            Frame::Push { envelope } => {
                seq += 1;
                assert_eq!(envelope, [&tenant.envelope(seq, &ct).head()[..], &ct].concat());
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(handshakes, [(0, HANDSHAKE.to_vec())]);

    let mut conn = connect(relay, tenant, "founder").await.unwrap();
    let [again, new] = [u64::MAX - 1, 0].map(|epoch| SealedEnvelope::new(group, epoch, ct.to_vec()).unwrap());
    assert_eq!(conn.send_envelope(&again).await.unwrap().seq, 1);
    assert!(conn.send_envelope(&new).await.unwrap().seq > envelopes);
    assert_eq!(conn.publish_handshake(group, b"next").await.unwrap(), 1);
    let member = Identity::from_seed(&tenant.id("member")).public();
    assert_eq!(
        keys::fetch_key_packages(&mut conn, member, 1).await.unwrap(),
        [&[9][..]]
    );
    let wrap = Wrap {
        group,
        epoch: 5,
        tag: WrapTag(tenant.id("tag")),
        ct: b"x",
    };
    assert_eq!(
        keys::store_wrap(&mut conn, &wrap).await.unwrap(),
        keys::WrapStored::NotNewer(Some(5))
    );
    let listed = invites::list_invites(&mut conn).await.unwrap();
    let listed = Vec::from_iter(
        listed
            .iter()
            .map(|it| (it.token, it.remaining, (it.issued_at_ms, it.expires_ms))),
    );
    assert_eq!(listed, [(tenant.token(), 1, TIMES_MS)]);
    let mut joiner = Connection::open(&relay.endpoint()).await.unwrap();
    assert_eq!(
        joining::invite_record(&mut joiner, tenant.token())
            .await
            .unwrap()
            .unwrap()
            .uses,
        2
    );
    let position = retention::position(&mut conn, group).await.unwrap();
    assert_eq!(
        (position.next_sequence, position.blobs),
        (2, vec![Hash(tenant.id("object"))])
    );
    assert_eq!(
        blob::quota(&mut conn, group).await.unwrap().stored_bytes,
        OBJECT.len() as u64
    );
    conn
}

#[tokio::test]
async fn a_backup_serves_its_clients_and_keeps_an_operators_limit() {
    let (relay, said) = imported(&gzip(&backup(&Sample {
        version: "0.1.47",
        ..Sample::new(3, 40)
    })));
    for line in [
        "wealdrelay 0.1.47\n",
        " 120 envelopes\n",
        " 3 objects\n",
        " 3 collector runs\n",
        "t2.example had a media limit",
    ] {
        assert!(said.contains(line), "{said}");
    }
    for tenant in (0..3).map(Tenant) {
        let (mut conn, group) = (come_back(&relay, tenant, 40).await, GroupId(tenant.id("group")));
        assert_eq!(
            blob::quota(&mut conn, group).await.unwrap().limit_bytes,
            Some(5000)
        );
        // The client would refuse an object that does not hash to its name.
        let folder = relay.data.path().join(format!("blobs/ws:{}", tenant.name()));
        let [group, object] = ["group", "object"].map(|what| drover_wire::hex::encode(&tenant.id(what)));
        assert_eq!(fs::read(folder.join(group).join(object)).unwrap(), OBJECT);
    }
}

#[tokio::test]
async fn a_dump_serves_its_clients_whatever_the_order_of_its_columns() {
    let swap = |table: &str, row: String| match row.split_once('\t') {
        Some((first, rest)) if table == "relay_group" => format!("{rest}\t{first}"),
        _ => row,
    };
    let text = dump(&Sample {
        edit: &swap,
        ..Sample::new(2, 5)
    })
    .replace(
        "(group_id, workspace_id, next_seq, created_at, frozen_reason)",
        "(workspace_id, next_seq, created_at, frozen_reason, \"group_id\")",
    )
    .replace(
        "SET client",
        "COPY public.notes (text) FROM stdin;\nmine\n\\.\nSET client",
    );
    let (relay, said) = imported(text.as_bytes());
    assert!(
        said.contains(" 1 rows of tables that are not wealdrelay's\n"),
        "{said}"
    );
    let mut conn = come_back(&relay, Tenant(1), 5).await;
    let quota = blob::quota(&mut conn, GroupId(Tenant(1).id("group")))
        .await
        .unwrap();
    assert_eq!(quota.limit_bytes, None, "a dump's limit is a copy of the setting");
}

#[tokio::test]
async fn an_invites_time_is_rounded_as_the_old_relay_lists_it() {
    let cases = [(".250499", 0), (".2505", 1), (".999999", 750)];
    let edit = |table: &str, row: String| {
        let case = (0..3).find(|n| table == "relay_invite" && row.contains(&Tenant(*n).name()));
        case.map_or(row.clone(), |n| row.replace(".250001", cases[n as usize].0))
    };
    let (relay, _) = imported(&backup(&Sample {
        edit: &edit,
        ..Sample::new(3, 1)
    }));
    for (tenant, (_, later_ms)) in (0..).map(Tenant).zip(cases) {
        let mut conn = connect(&relay, tenant, "founder").await.unwrap();
        let listed = invites::list_invites(&mut conn).await.unwrap();
        assert_eq!(listed[0].issued_at_ms, TIMES_MS.0 + later_ms);
    }
}

#[test]
fn a_rehearsal_warns_of_objects_that_are_neither_in_the_file_nor_in_the_store() {
    let (mut relay, sample) = (Relay::start(&[]), Sample::new(2, 1));
    relay.kill();
    fs::write(relay.data.path().join("dump"), dump(&sample)).unwrap();
    fs::write(relay.data.path().join("backup"), backup(&sample)).unwrap();
    let warns = |file| {
        let checked = relay.prepare(&["import", "--check", file]).output().unwrap();
        assert!(checked.status.success());
        String::from_utf8_lossy(&checked.stderr).contains("were not found at WEALD_RELAY_STORAGE_URL")
    };
    assert!(warns("dump") && !warns("backup"));
    relay.command(&["import", "--replace", "backup"]);
    assert!(!warns("dump"));
}

/// The second workspace's group was created, and a seat of the first one's invite taken, after those tables had been read.
#[tokio::test]
async fn a_backup_of_a_serving_relay_may_have_later_tables_that_are_ahead() {
    let [late, token] = [&Tenant(1).id("group")[..], &Tenant(0).token().0].map(drover_wire::hex::encode);
    let edit = |table: &str, row: String| match table {
        "relay_envelope" | "relay_group" if row.contains(&late) => String::new(),
        "relay_invite" if row.contains(&token) => row.replace("\t2\t1\t", "\t2\t2\t"),
        _ => row,
    };
    let (relay, said) = imported(&backup(&Sample {
        edit: &edit,
        ..Sample::new(2, 5)
    }));
    assert!(
        said.contains(" 7 rows of groups and invites that were created during the backup\n"),
        "{said}"
    );
    assert!(
        said.contains("the log budget of ws:t1.example counts 171 bytes, and its messages have 0"),
        "{said}"
    );
    come_back(&relay, Tenant(0), 5).await;
}

#[tokio::test]
async fn rows_that_do_not_fit_in_memory_are_sorted_on_disk() {
    let (relay, said) = imported(&backup(&Sample {
        ct_bytes: usual_or_long(50_000, 100_000),
        ..Sample::new(2, 50)
    }));
    assert!(said.contains(" 100 envelopes\n"), "{said}");
    let (mut conn, store) = (
        connect(&relay, Tenant(1), "member").await.unwrap(),
        drover_client::MemoryStore::new(),
    );
    assert_eq!(
        conn.reconcile(GroupId(Tenant(1).id("group")), &store)
            .await
            .unwrap()
            .received,
        50
    );
}

/// More than a batch and a chunk, with both groups in each batch, and the newest envelopes in the first.
#[test]
fn envelopes_are_put_in_order_across_batches() {
    use drover_storage::archive::{Item, each_item};

    let sample = Sample {
        ct_bytes: 20_000,
        ..Sample::new(2, 60)
    };
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(dump(&sample).as_bytes()).unwrap();
    let mut options = drover_import::Options::new(std::env::temp_dir());
    options.is_gentle = true;
    let converted = drover_import::convert(&file, None, &options, &|_, _, _| {})
        .unwrap()
        .unwrap();
    let chunks = Vec::from_iter(converted.chunks().map(Result::unwrap));
    assert_eq!(converted.chunk_sizes(), (2, chunks.concat().len() as u64));
    for tenant in [Tenant(0), Tenant(1)] {
        let (ct, mut last) = (tenant.id("ct").repeat(sample.ct_bytes / 32), 0);
        let check = |item: Item<'_>| {
            if let Item::Record { stream, bytes, .. } = item
                && (stream.kind, stream.key) == (drover_storage::stream::Kind::ENVELOPES, tenant.id("group"))
            {
                let mut expected = Vec::new();
                last += 1;
                tenant.envelope(last, &ct).encode(&mut expected);
                assert!(bytes == expected);
            }
            Ok(())
        };
        each_item(&chunks.concat(), check).unwrap();
        assert_eq!(last, 60);
    }
}

/// The command receives the file, converts it and sorts it, and each of these steps has scratch files.
#[test]
fn adding_from_a_pipe_takes_scratch_space_in_the_data_folder_whatever_tmpdir_says() {
    let relay = Relay::start(&[]);
    let file = relay.data.path().join("old");
    fs::write(&file, backup(&Sample::new(2, 10))).unwrap();

    let tmpdir = tempfile::tempdir().unwrap();
    let faults = Faults::new();
    faults.begin(&format!("write ENOSPC in {}", tmpdir.path().display()));

    let mut command = relay.prepare(&["import", "--add", "-"]);
    command.envs(faults.environment()).env("TMPDIR", tmpdir.path());
    let done = command.stdin(fs::File::open(file).unwrap()).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(faults.hits(), "");
}
