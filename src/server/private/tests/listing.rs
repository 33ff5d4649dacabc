//! The work that a list of many workspaces takes, counted in rows that are read from the store or loaded by a shard.

use super::{TOKEN, get, json, request, start, stop};
use crate::protocols::weald::workspace;
use crate::server::rows::{self, ROWS_MAX};
use crate::server::serve::Server;
use drover_engine::weald::bootstrap::{self, realm_key};
use drover_engine::weald::tenant::rows::Row;
use drover_media::time::WallTime;
use drover_storage::control::{DirectoryKey, DirectoryKind, Outcome};
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, Store as _};
use std::path::Path;

/// Enough for three steps of a listing.
const COUNT: usize = 2 * ROWS_MAX + 76;

fn name(number: usize) -> String {
    format!("t{number:04}")
}

/// Stores copies of one workspace, since hashing an invite's code is slow. Each has a group, or the start would load it.
fn store_copies(folder: &Path) {
    let store = Embedded::open(&folder.join("data/store")).unwrap();
    let minted = bootstrap::mint(
        &workspace::realm("original").unwrap(),
        WallTime::from_ms(workspace::now_ms()),
        false,
    );
    let (original, (sender, outcomes)) = (minted.unwrap().into_batch(), std::sync::mpsc::channel());
    for number in 0..COUNT {
        let (realm, mut batch) = (workspace::realm(&name(number)).unwrap(), original.clone());
        let group = DirectoryKey {
            kind: DirectoryKind::Group,
            name: realm_key(&realm).name,
        };
        batch.directory = Vec::from([realm_key(&realm), group].map(|key| (key, Some(Default::default()))));
        let sender = sender.clone();
        let done = Box::new(move |outcome| _ = sender.send(outcome));
        store.commit(Partition::main(realm), Generation::FIRST, batch, done);
    }
    assert!(
        outcomes
            .iter()
            .take(COUNT)
            .all(|outcome| outcome == Ok(Outcome::Applied))
    );
}

/// How many of the copies the next list would read from the store, and how many a shard has ever loaded.
async fn unread_and_loaded(server: &Server) -> (usize, usize) {
    let running = &server.running;
    let realms = (0..COUNT).map(|number| workspace::realm(&name(number)).unwrap());
    let rows = Vec::from_iter(realms.map(|realm| Row::of(&running.directory, realm)));
    let rows = rows::ask_shards(running, rows).await.unwrap();
    let was_loaded = |row: &&Row| running.directory.frozen_groups(&row.realm).is_some();
    (
        rows.iter().filter(|row| row.is_unread()).count(),
        rows.iter().filter(was_loaded).count(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_reads_each_workspace_once_and_loads_only_its_page() {
    let folder = tempfile::tempdir().unwrap();
    store_copies(folder.path());
    let (server, _) = start(folder.path(), &[("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]).await;
    let page = async |query: &str| {
        let page = json(&get(&server, &format!("/workspaces?search=t&{query}"), Some(TOKEN)).await);
        let names = page["workspaces"].as_array().unwrap().iter();
        let names = Vec::from_iter(names.map(|it| it["name"].as_str().unwrap()));
        (names.join(" "), page["total"].as_u64().unwrap() as usize)
    };
    assert_eq!(unread_and_loaded(&server).await, (COUNT, 0));
    // These two orders need nothing from the store.
    for query in ["after=t&limit=2", "sort=rate&after=0:t&limit=2"] {
        assert_eq!(page(query).await.0, "t0000 t0001");
        assert_eq!(unread_and_loaded(&server).await, (COUNT - 2, 2));
    }

    let all = json(&get(&server, "/workspaces", Some(TOKEN)).await);
    let copies = all.as_array().unwrap().iter().filter(|it| it["groups"] == 1);
    assert!(
        copies
            .map(|it| it["name"].as_str().unwrap().to_owned())
            .eq((0..COUNT).map(name))
    );
    assert_eq!(unread_and_loaded(&server).await, (0, 2));

    for number in [5, ROWS_MAX + 5, COUNT - 1] {
        let path = format!("/workspaces/{}", name(number));
        let changed = request(&server, "PATCH", &path, Some(TOKEN), r#"{"state":"suspended"}"#).await;
        assert_eq!(changed.status, 200);
    }
    assert_eq!(
        page("state=suspended&sort=size&limit=2").await,
        ("t0005 t0517".into(), 3)
    );
    assert_eq!(
        page("state=suspended&sort=size&after=0:t0517").await,
        ("t1099".into(), 3)
    );
    assert_eq!(unread_and_loaded(&server).await, (0, 5));
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrape_lists_few_workspaces_reads_each_once_and_loads_none() {
    let folder = tempfile::tempdir().unwrap();
    store_copies(folder.path());
    let (server, _) = start(folder.path(), &[("DROVER_READ_TOKEN", TOKEN)]).await;
    let listed = async |path: &str| {
        let page = get(&server, path, Some(TOKEN)).await.body;
        let is_log = |line: &&str| line.starts_with("drover_workspace_used") && line.contains("log_bytes");
        page.lines().filter(is_log).count()
    };

    assert_eq!(listed("/metrics/workspaces").await, 100);
    assert_eq!(unread_and_loaded(&server).await, (0, 0));
    assert_eq!(listed("/metrics/workspaces?limit=3").await, 3);
    assert_eq!(get(&server, "/metrics/workspaces", None).await.status, 401);
    stop(server).await;
}
