//! Finding the node and the keyspace, the causes of failures, and what an export asks of the database.

use crate::Keyspace;
use crate::proxy::{Fault, Proxy, Refusal};
use drover_backends::scylla::{ConnectError, Options, Scylla};
use drover_storage::archive::{Source, dump};
use drover_storage::contract::{Subject, realm, wait};
use drover_storage::control::{ControlBatch, Outcome, Write};
use drover_storage::{Generation, Partition, Store, StoreError};
use std::assert_matches;
use std::sync::Arc;

fn put(store: &Scylla, name: &str) -> Result<Outcome, StoreError> {
    let batch = ControlBatch {
        writes: vec![Write {
            key: vec![1],
            value: Some("a control value".into()),
        }],
        ..ControlBatch::default()
    };
    wait(|done| store.commit(Partition::main(realm(name)), Generation::FIRST, batch, done))
}

fn through(proxy: &Proxy, keyspace: &Keyspace) -> Options {
    let mut options = keyspace.0.clone();
    options.hosts = vec![proxy.address.to_string()];
    options
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_node_is_used_through_a_published_port_and_its_refusals_are_explained() {
    let keyspace = Keyspace::new();
    let proxy = Proxy::start_on("127.0.0.9", &keyspace.0.hosts[0]);
    let store = Scylla::open(through(&proxy, &keyspace)).unwrap();
    assert_eq!(put(&store, "a"), Ok(Outcome::Applied));
    proxy.fail(b"a control value", Fault::Reject);
    let said = put(&store, "a").unwrap_err().explain(&store);
    assert!(said.contains("disk full"), "{said}");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn capitals_in_a_keyspace_count_unless_only_the_folded_one_has_a_store() {
    let folded = Keyspace::new();
    let mut named = Keyspace(folded.0.clone());
    named.0.keyspace = Options::new(vec![], &folded.0.keyspace.to_uppercase()).keyspace;
    let has_record = |store: Scylla| {
        !wait(|done| store.load(Partition::main(realm("a")), done))
            .unwrap()
            .is_empty()
    };
    put(&named.open(), "a").unwrap();
    assert!(!has_record(folded.open()) && has_record(named.open()));
    // As an earlier release left it.
    put(&folded.open(), "a").unwrap();
    assert!(named.execute("DROP TABLE \"$\".meta") && named.execute("TRUNCATE \"$\".control"));
    assert!(has_record(named.open()));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_export_of_ten_times_the_realms_takes_ten_times_the_requests() {
    let keyspace = Keyspace::new();
    let (writer, proxy) = (keyspace.open(), Proxy::start(&keyspace.0.hosts[0]));
    let [few, many] = [0..20, 20..200].map(|realms| {
        realms.for_each(|n| _ = put(&writer, &format!("realm {n}")).unwrap());
        let reader = Scylla::open_read_only(through(&proxy, &keyspace)).unwrap();
        let before = proxy.executed();
        dump(&reader, Source::Live(tempfile::tempfile().unwrap()), &mut |_| {
            Ok(())
        })
        .unwrap();
        proxy.executed() - before
    });
    assert!(few > 20 && many <= 10 * few, "{few}, then {many}");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_listing_makes_no_request_for_a_partition_that_is_not_wanted() {
    let keyspace = Keyspace::new();
    let (writer, proxy) = (keyspace.open(), Proxy::start(&keyspace.0.hosts[0]));
    for n in 0..100 {
        put(&writer, &format!("realm {n}")).unwrap();
    }

    let reader = Scylla::open_read_only(through(&proxy, &keyspace)).unwrap();
    let before = proxy.executed();
    let is_wanted = Arc::new(|name: &str| *name == *realm("realm 7").0);
    let listed = wait(|done| reader.wanted_partitions(String::new(), is_wanted, None, 1000, done));
    let requests = proxy.executed() - before;

    assert_eq!(listed, Ok(vec![Partition::main(realm("realm 7"))]));
    assert!(requests < 50, "{requests}");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_contact_point_that_accepts_and_never_answers_stops_no_start() {
    let keyspace = Keyspace::new();
    let silent = [(); 8].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut options = keyspace.0.clone();
    for listener in &silent {
        options
            .hosts
            .insert(0, listener.local_addr().unwrap().to_string());
    }
    assert_eq!(put(&Scylla::open(options).unwrap(), "a"), Ok(Outcome::Applied));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_start_waits_for_the_schema_to_spread_but_names_a_missing_permission() {
    const UNAUTHORIZED: u32 = 0x2100;
    const INVALID: u32 = 0x2200;
    let keyspace = Keyspace::new();
    let proxy = Proxy::start(&keyspace.0.hosts[0]);
    let open_despite = |code, message| {
        // That is more often than a start repeats a query for any other reason.
        let times = 15;
        proxy.refuse(Refusal {
            marker: "SELECT version FROM",
            code,
            message,
            times,
        });
        Scylla::open(through(&proxy, &keyspace)).map(drop)
    };

    open_despite(INVALID, "table meta does not exist").unwrap();
    open_despite(INVALID, "unconfigured table meta").unwrap();
    let denied = open_despite(UNAUTHORIZED, "User relay has no SELECT permission");
    assert_matches!(&denied, Err(ConnectError::Unusable(why)) if why.contains("no SELECT permission"),
        "{denied:?}"
    );
}
