//! No table trains compression dictionaries, either when it is new or after a migration.

use crate::Keyspace;
use drover_backends::scylla::Scylla;
use drover_backends::scylla::simulated::TABLES;
use drover_storage::Store;
use drover_storage::contract::Subject;
use std::collections::BTreeMap;

/// A table's option `compression`, as CQL spells it.
fn compression_of(keyspace: &Keyspace, table: &str) -> String {
    let (options,): (BTreeMap<String, String>,) = keyspace.row(&format!(
        "SELECT compression FROM system_schema.tables WHERE keyspace_name = '$' AND table_name = '{table}'"
    ));
    format!("{options:?}").replace('"', "'")
}

/// The default has dictionaries on recent releases of ScyllaDB. On Cassandra it has none, and must stay as it is.
#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_migration_gives_tables_with_the_default_compression_that_of_new_ones() {
    let keyspace = Keyspace::new();
    assert!(!keyspace.open().trains_dictionaries());
    let of_new_tables = compression_of(&keyspace, "records");

    // Release 0.10.0 named no compression for its tables.
    assert!(keyspace.execute("CREATE TABLE $.plain (id int PRIMARY KEY)"));
    let default = compression_of(&keyspace, "plain");
    for (table, ..) in TABLES {
        assert_eq!(compression_of(&keyspace, table), of_new_tables, "{table}");
        assert!(keyspace.execute(&format!("ALTER TABLE $.{table} WITH compression = {default}")));
    }
    let has_dictionaries = default.contains("WithDicts");
    assert_eq!(keyspace.open().trains_dictionaries(), has_dictionaries);

    Scylla::migrate(keyspace.0.clone()).unwrap();
    assert!(!keyspace.open().trains_dictionaries());
    for (table, ..) in TABLES {
        assert_eq!(compression_of(&keyspace, table), of_new_tables, "{table}");
    }
    assert_eq!(
        compression_of(&keyspace, "plain"),
        default,
        "another program's table"
    );
}
