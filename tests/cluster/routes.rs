//! Operator routes, pages, blob URLs, export and import, through every node.

use crate::browser::Browser;
use crate::clients::{Team, create_workspace, next, oldest_blob, push_to_all};
use crate::database::WEALD;
use crate::nodes::{Cluster, Node, SECRET, TOKEN, private_file};
use crate::{soon, until};
use drover_client::Connection;
use drover_storage::blob::PART_BYTES;
use drover_test_support::http;
use drover_test_support::relay::program;
use drover_wire::id::Hash;
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::frame::Frame;
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

/// A public key for sealed invites, and the page of the invites that are sealed to it.
const HANDOFF_KEY: &str = "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=";
const HANDOFF: &str = "/handoff/0Zvz8IJ4LIe3g_5xNGmK7_bmbZ-Gr698-em4v0C6s_8";
const NEXT_SECRET: &str = "the-next-secret-of-the-test-cluster-0123456789";

/// One cluster serves all these checks, because a keyspace is slow to create.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn every_node_answers_for_the_whole_cluster() {
    let mut cluster = Cluster::new(&[("WEALD_RELAY_RETENTION_DAYS", "1")]).await;
    // The secret is in mid-rotation.
    for [used, accepted] in [
        [SECRET, NEXT_SECRET],
        [NEXT_SECRET, SECRET],
        [SECRET, NEXT_SECRET],
    ] {
        cluster
            .add(&[("DROVER_NODE_SECRET", &format!("{used},{accepted}"))])
            .start();
    }
    cluster.await_even_shares();
    let team = Team::found(&cluster[0]).await;
    team.put(&cluster[1].target, 1).await;
    operator_routes_agree(&cluster, &team).await;
    every_node_lists_and_closes_any_connection(&cluster, &team).await;
    every_node_shows_the_figures_of_all(&cluster);
    a_blob_url_works_on_every_node(&cluster, &team).await;
    a_pass_covers_every_node(&cluster);
    export_disturbs_no_writer_and_import_is_refused(&cluster, &team).await;
    a_tenant_is_managed_from_any_node(&cluster).await;
    the_console_manages_a_tenant_of_another_node(&cluster).await;
    a_dead_owner_is_never_taken_for_absence(&mut cluster, &team);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn every_node_serves_the_sealed_invites() {
    let cluster = Cluster::of_three(&[("WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY", HANDOFF_KEY)]).await;
    let bearer = http::bearer(TOKEN);
    let page = |path: &str, headers: &str| {
        let pages = Vec::from_iter(
            cluster
                .nodes
                .iter()
                .map(|node| public(node, "GET", path, headers, b"")),
        );
        assert!(pages.iter().all(|page| *page == pages[0]), "{path}");
        (pages[0].0, String::from_utf8_lossy(&pages[0].1).into_owned())
    };
    until("the first workspace exists", || {
        public(&cluster[0], "GET", HANDOFF, &bearer, b"").0 == 200
    });
    assert!(page(HANDOFF, &bearer).1.contains("sealed_code"));
    assert_eq!(page(HANDOFF, "").0, 401);
    assert_eq!(page(&format!("{HANDOFF}/00"), &bearer).0, 404);
    for (n, node) in cluster.nodes.iter().enumerate() {
        let printed = node.command(&["workspace", "new", &format!("sealed{n}.example")]);
        let fingerprint = printed.split_whitespace().last().unwrap();
        let (status, body) = page(&format!("{HANDOFF}/{fingerprint}"), &bearer);
        assert!(status == 200 && body.contains(fingerprint), "{status}");
    }
    assert_eq!(page("/join/00", "").0, 200);
}

/// The status and body of a request to the public listener.
fn public(node: &Node, method: &str, target: &str, headers: &str, body: &[u8]) -> (u16, Vec<u8>) {
    let answer = http::ask(node.target.public, &format!("{method} {target}"), headers, body).unwrap();
    (answer.status, answer.bytes)
}

/// A response without a workspace's usage and failures, which change by themselves.
fn steady((status, body): (u16, String)) -> (u16, String) {
    let Ok(Value::Object(mut fields)) = body.parse() else {
        return (status, body);
    };
    fields.remove("usage");
    fields.remove("failures");
    (status, Value::Object(fields).to_string())
}

/// The answer that all nodes give, which must have this status.
#[track_caller]
fn agreed(cluster: &Cluster, method: &str, path: &str, body: &str, status: u16) -> Value {
    let serving = cluster.serving().into_iter();
    let answers =
        Vec::from_iter(serving.map(|node| steady(cluster[node].operator(method, path, body).unwrap())));
    assert!(
        answers.iter().all(|answer| *answer == answers[0]),
        "{path}: {answers:?}"
    );
    assert_eq!(answers[0].0, status, "{path}: {}", answers[0].1);
    answers[0].1.parse().unwrap_or_default()
}

async fn operator_routes_agree(cluster: &Cluster, team: &Team) {
    let mut names = vec![team.name.clone()];
    for node in cluster.nodes.iter().cycle().take(6) {
        names.push(create_workspace(node).await.0);
    }
    for name in &names {
        let lists_it = |node: &Node| {
            let (status, page) = node.operator("GET", "/metrics/workspaces", "").unwrap();
            assert_eq!(status, 200);
            page.contains(&format!("workspace=\"{name}\""))
        };
        let listed_by = Vec::from_iter((0..3).filter(|node| lists_it(&cluster[*node])));
        assert_eq!(listed_by, [cluster.owner(name)]);
    }

    let get = |path: &str, status| agreed(cluster, "GET", path, "", status);
    let list = get("/workspaces", 200);
    let listed = Vec::from_iter(
        list.as_array()
            .unwrap()
            .iter()
            .map(|summary| summary["name"].as_str().unwrap()),
    );
    assert!(listed.is_sorted() && names.iter().all(|name| listed.contains(&&**name)));
    let shown = get(&format!("/workspaces/{}", team.name), 200);
    let is_shown = |summary: &Value| {
        summary
            .as_object()
            .unwrap()
            .iter()
            .all(|(key, value)| shown[key] == *value)
    };
    assert!(list.as_array().unwrap().iter().any(is_shown));
    assert!(
        shown["groups"] == 2 && shown["log_bytes"] != 0 && shown["entries"] != 0,
        "{shown}"
    );
    assert_eq!(get("/admitted", 200)["admitted"], shown["entries"]);
    assert_eq!(
        get(&format!("/workspaces/{}/log", team.name), 200)["entries"][0]["kind"],
        "genesis"
    );
    get("/workspaces/unknown.example", 404);
    assert_eq!(get("/federation/status", 200)["ready"], true);
    get("/federation/log/0", 200);

    let post = |path, body: Value, status| agreed(cluster, "POST", path, &body.to_string(), status);
    assert_eq!(
        post("/workspaces", json!({ "name": names[1] }), 200)["existed"],
        true
    );
    post("/workspaces", json!({ "name": 1 }), 400);
    for name in [&team.name, "later.example"] {
        post(
            "/media/quota",
            json!({ "workspace": name, "limit_bytes": 1 << 30 }),
            200,
        );
    }
    let mut session = team.session(&cluster[2].target, &team.founder).await;
    let quota = drover_client::blob::quota(&mut session, team.groups[0])
        .await
        .unwrap();
    assert_eq!(quota.limit_bytes, Some(1 << 30));

    for node in &cluster.nodes {
        assert!(node.command(&["federation", "status"]).starts_with("hub "));
    }
    let printed = cluster[1].command(&["workspace", "show", &team.name]);
    assert!(printed.contains("groups     2"), "{printed}");
}

/// Two of the three connections are forwarded. TrueSeal's is never listed.
async fn every_node_lists_and_closes_any_connection(cluster: &Cluster, team: &Team) {
    let (device, mut sessions) = (drover_client::trueseal::Keypair::generate(), Vec::new());
    push_to_all(&cluster[0].target, std::slice::from_ref(&device), 1).await;
    let _unlisted = oldest_blob(&cluster[1].target, &device).await;
    for node in &cluster.nodes {
        sessions.push(team.session(&node.target, &team.founder).await);
    }
    let list = |node: &Node, query: &str| {
        let (_, page) = node
            .operator("GET", &format!("/connections?{query}"), "")
            .unwrap();
        page.parse::<Value>().unwrap_or_default()
    };
    let owner = cluster.id(cluster.owner(&team.name));
    for (node, left) in cluster.nodes.iter().zip([3, 2, 1]) {
        until("each connection is listed once", || {
            list(node, "")["total"] == left
        });
        let page = list(node, &format!("workspace={}&limit=1", team.name));
        let first = &page["connections"][0];
        assert!(
            page["total"] == left && first["node"] == *owner && first["transport"] == "websocket",
            "{page}"
        );
        let path = format!("/connections/{}", first["id"].as_str().unwrap());
        assert_eq!(node.operator("DELETE", &path, "").unwrap().0, 200);
        agreed(cluster, "DELETE", &path, "", 404);
        let audited = || Vec::from_iter(cluster.nodes.iter().map(|node| node.log().matches(&path).count()));
        until("the accepting node has logged it", || node.log().contains(&path));
        assert_eq!(audited().iter().sum::<usize>(), 1);
    }
    for session in &mut sessions {
        assert_eq!(next(session).await.err().unwrap().0, "failover");
    }
}

fn every_node_shows_the_figures_of_all(cluster: &Cluster) {
    let mut members = Vec::from_iter((0..cluster.nodes.len()).map(|node| cluster.id(node)));
    members.sort();
    for node in &cluster.nodes {
        until("a node shows all nodes", || {
            let answer: Value = node.operator("GET", "/nodes", "").unwrap().1.parse().unwrap();
            let nodes = answer["nodes"].as_array().unwrap();
            let live = nodes.iter().filter(|node| node["state"] == "live");
            let total = |field| nodes.iter().filter_map(|node| node[field].as_u64()).sum::<u64>();
            let has_address = |node: &Node| nodes.iter().any(|shown| shown["address"] == *node.address);
            cluster.nodes.iter().all(has_address)
                && live
                    .map(|node| node["id"].as_str().unwrap())
                    .eq(members.iter().map(String::as_str))
                && [total("slots"), total("envelopes")]
                    == [1024, cluster.total("weald_relay_envelopes_accepted_total")]
        });
    }
    let frame = cluster[0].command(&["top"]);
    assert!(members.iter().all(|id| frame.contains(id)), "{frame}");
}

async fn ask(connection: &mut Connection, request: Request<'_>) -> Vec<u8> {
    let payload = &request.encode();
    connection.send(&Frame::Blob { payload }).await.unwrap();
    let answer = next(connection).await.map_err(|failure| failure.0).unwrap();
    match answer.frame().unwrap() {
        Frame::Blob { payload } => payload.to_vec(),
        other => panic!("{other:?}"),
    }
}

/// The path and query of the URL that a request is answered with.
async fn url(connection: &mut Connection, request: Request<'_>) -> String {
    match Response::decode(&ask(connection, request).await).unwrap() {
        Response::Upload { url, .. } | Response::PartUpload { url, .. } | Response::Download { url, .. } => {
            url[url.find("/blob/").unwrap()..].to_owned()
        }
        other => panic!("{other:?}"),
    }
}

/// The node runs without id files, because their threads would not fit into 15 tasks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, the right to change user, prlimit"]
async fn a_node_of_one_shard_takes_an_upload_within_15_tasks_and_keeps_no_old_id_files() {
    let mut cluster = Cluster::new(&WEALD).await;
    // The limit counts all tasks of a user, so the node gets one of its own.
    let user = 40_000 + std::process::id() % 20_000;
    let script = format!(
        "#!/bin/sh\nchown -R {user} '{}'\nexec prlimit --nproc=15 setpriv --reuid={user} --clear-groups '{}' \"$@\"",
        cluster.folder.path().display(),
        program()
    );
    let limited = private_file(cluster.folder.path(), "limited", script);
    fs::set_permissions(&limited, Permissions::from_mode(0o700)).unwrap();

    let node = cluster.add(&[("DROVER_SHARDS", "1"), ("DROVER_IO", "epoll")]);
    let ids = node.folder.join("ids");
    fs::create_dir(&ids).unwrap();
    node.program = limited.into();
    node.start();
    assert!(!ids.exists());

    let team = Team::found(node).await;
    let first = team.put(&node.target, 1).await;
    assert_eq!(team.put(&node.target, 1).await, first);

    let put = Request::Put {
        workspace: b"",
        group: team.groups[0],
        hash: Hash([1; 32]),
        ciphertext_bytes: 4,
    };
    let upload = url(&mut team.session(&node.target, &team.founder).await, put).await;
    assert_eq!(public(node, "PUT", &upload, "", &[1; 4]).0, 200);
}

async fn a_blob_url_works_on_every_node(cluster: &Cluster, team: &Team) {
    let session = &mut team.session(&cluster[0].target, &team.founder).await;
    let (workspace, group) = (&b""[..], team.groups[0]);
    let put = |n, ciphertext_bytes| Request::Put {
        workspace,
        group,
        hash: Hash([n; 32]),
        ciphertext_bytes,
    };
    let get = |n| Request::Get {
        workspace,
        group,
        hash: Hash([n; 32]),
    };
    for (n, node) in (0..).zip(&cluster.nodes) {
        let upload = url(session, put(n, 4)).await;
        assert_eq!(public(node, "PUT", &upload, "", &[n; 4]).0, 200);
        let download = url(session, get(n)).await;
        for node in &cluster.nodes {
            assert_eq!(public(node, "GET", &download, "", b""), (200, vec![n; 4]));
            assert_eq!(
                public(node, "GET", &download.replace("exp=", "exp=1"), "", b"").0,
                403
            );
        }
    }

    // Each part goes through another node than the one that joins them.
    let owner = cluster.owner(&team.name);
    let Ok(Response::Multipart { session: id, .. }) =
        Response::decode(&ask(session, put(9, PART_BYTES + 2)).await)
    else {
        panic!("not multipart")
    };
    for (part_number, part_bytes) in [(2, 2), (1, PART_BYTES)] {
        let part = Request::MultipartPart {
            session: &id,
            part_number,
            part_bytes,
        };
        let (upload, content) = (
            url(session, part).await,
            vec![part_number as u8; part_bytes as usize],
        );
        let node = &cluster[(owner + part_number as usize) % 3];
        assert_eq!(public(node, "PUT", &upload, "", &content).0, 200);
    }
    let parts = vec![(1, &b""[..]), (2, b"")];
    ask(session, Request::MultipartComplete { session: &id, parts }).await;
    let download = url(session, get(9)).await;
    for node in &cluster.nodes {
        assert_eq!(
            public(node, "GET", &download, "Range: bytes=-4\r\n", b""),
            (206, vec![1, 1, 2, 2])
        );
    }
    // Remove the object, so that the later export need not copy it.
    let name = download.trim_start_matches("/blob/").split('?').next().unwrap();
    std::fs::remove_file(cluster.folder.path().join("blobs").join(name.replace("%3A", ":"))).unwrap();
}

fn a_pass_covers_every_node(cluster: &Cluster) {
    agreed(cluster, "POST", "/gc/restore-marker", r#"{"passes":3}"#, 200);
    for is_suppressed in [true, false] {
        let pass = agreed(cluster, "POST", "/gc/sweep", "", 200);
        assert_eq!(pass["storage_listing_suppressed"], is_suppressed);
        assert!(pass["scopes"] == 1 && pass["steps_failed"] == 0, "{pass}");
    }
    for node in &cluster.nodes {
        assert_eq!(
            node.operator("DELETE", "/media/orphans", "").unwrap().1,
            "deleted 0 orphan(s), 0 bytes\n"
        );
    }
}

async fn export_disturbs_no_writer_and_import_is_refused(cluster: &Cluster, team: &Team) {
    let archive = cluster.folder.path().join("relay.tar").display().to_string();
    let mut writer = team.session(&cluster[0].target, &team.founder).await;
    let (node, runtime) = (&cluster[1], tokio::runtime::Handle::current());
    // One connection writes throughout. A seal or a fence would close it.
    let last = tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            let commands = scope.spawn(|| {
                node.command(&["export", &archive]);
                node.run(&["import", "--replace", &archive]).status.code()
            });
            let mut id = 1;
            while id == 1 || !commands.is_finished() {
                id += 1;
                let stored = runtime
                    .block_on(writer.send_envelope(&team.envelope(id)))
                    .unwrap();
                assert_eq!(stored.seq, id);
            }
            assert_eq!(commands.join().unwrap(), Some(69));
            id
        })
    });
    let [envelopes, _] = team.log(&cluster[2].target, team.groups[0]).await;
    assert!(envelopes.into_values().eq(1..=last));
    assert!(
        node.command(&["import", "--check", &archive])
            .contains("3 blob(s)")
    );
    assert_eq!(
        node.run(&["workspace", "remove", "--yes", &team.name])
            .status
            .code(),
        Some(69)
    );
}

async fn a_tenant_is_managed_from_any_node(cluster: &Cluster) {
    let listed_by = |name: &str| {
        let page = |node: &Node| node.operator("GET", "/workspaces?limit=1000", "").unwrap();
        let pages = cluster
            .nodes
            .iter()
            .map(page)
            .inspect(|page| assert_eq!(page.0, 200));
        pages.filter(|page| page.1.contains(name)).count()
    };
    assert_eq!(listed_by("ingress_bytes_per_minute"), 3);
    let team = Team::found(&cluster[0]).await;
    assert_eq!(
        listed_by(&team.name),
        3,
        "no node keeps its list beyond a creation"
    );
    let (path, other) = (
        format!("/workspaces/{}", team.name),
        &cluster[(cluster.owner(&team.name) + 1) % 3],
    );
    team.put(&other.target, 1).await;
    let suspended = agreed(cluster, "PATCH", &path, r#"{"state":"suspended"}"#, 200);
    assert_eq!(suspended["state"], "suspended");
    let page = |query: &str| agreed(cluster, "GET", &format!("/workspaces?{query}"), "", 200);
    let found = page("state=suspended&sort=traffic");
    assert!(
        found["total"] == 1
            && found["workspaces"][0] == page(&format!("search={}", team.name))["workspaces"][0]
    );
    let (largest, all) = (page("sort=size&limit=1000"), page("limit=1000"));
    let sizes = largest["workspaces"].as_array().unwrap().iter().rev();
    let size = |it: &Value| Some(it["usage"]["log_bytes"].as_u64()? + it["usage"]["media_bytes"].as_u64()?);
    assert!(
        largest["total"] == all["total"] && sizes.map(size).is_sorted(),
        "{largest}"
    );
    let refused = team.connect(&other.target, &team.founder).await.err().unwrap();
    assert!(refused.to_string().contains("quota/rate_limited"), "{refused}");
    for node in &cluster.nodes {
        let (_, failures) = node
            .operator("GET", &format!("/failures?workspace={}", team.name), "")
            .unwrap();
        assert!(failures.contains("workspace_suspended"), "{failures}");
    }

    let (status, last) = other.operator("DELETE", &path, "").unwrap();
    assert!(status == 202 && last.contains(r#""envelopes":1,"#), "{last}");
    cluster.await_removal();
    assert_eq!(other.operator("GET", &path, "").unwrap().0, 404);
    assert_eq!(listed_by(&team.name), 0);
    let again = other.operator("POST", "/workspaces", &json!({ "name": team.name }).to_string());
    assert_eq!((again.unwrap().0, listed_by(&team.name)), (201, 3));
}

async fn the_console_manages_a_tenant_of_another_node(cluster: &Cluster) {
    if std::env::var_os("DROVER_TEST_NO_BROWSER").is_some() {
        return eprintln!("skipped the console: DROVER_TEST_NO_BROWSER is set");
    }

    let team = Team::found(&cluster[0]).await;
    let owner = cluster.owner(&team.name);
    let url = format!("http://{}/console", cluster[(owner + 1) % 3].private);
    let Some(mut page) = Browser::open(&url).await else {
        return eprintln!("skipped the console: chromium is not installed");
    };
    page.fill("#token", TOKEN).await;
    page.click("#sign-in button").await;
    page.sees("#health", "3 of 3 nodes live").await;
    let mut session = team
        .session(&cluster[(owner + 2) % 3].target, &team.founder)
        .await;
    page.sees("#connections .name", &team.name).await;
    page.fill("#search", &team.name).await;
    page.until(&format!("all('#tenants .name').join() === {}", json!(team.name)))
        .await;
    page.click("#tenants .name").await;
    page.sees("#state", "active").await;
    page.click("#states [value=suspended]").await;
    page.click("#suspension .danger").await;
    page.sees("#state", "suspended").await;
    soon(async { while session.recv().await.is_ok() {} }).await;
    page.fill("#confirmation", &team.name).await;
    page.click("#delete button").await;
    page.sees("#state", "deleted").await;
    agreed(cluster, "GET", &format!("/workspaces/{}", team.name), "", 404);
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}

fn a_dead_owner_is_never_taken_for_absence(cluster: &mut Cluster, team: &Team) {
    let (owner, path) = (cluster.owner(&team.name), format!("/workspaces/{}", team.name));
    let before =
        [&*path, "/workspaces"].map(|path| (path, steady(cluster[owner].operator("GET", path, "").unwrap())));
    cluster[owner].kill();
    let (status, figures) = cluster.any().operator("GET", "/nodes", "").unwrap();
    assert!(
        status == 200 && figures.matches("\"shards\"").count() < 3,
        "{figures}"
    );
    let (status, text) = cluster.any().operator("GET", "/admitted", "").unwrap();
    assert!(
        status == 200 || text.contains("the node that serves this"),
        "{text}"
    );
    until("another node has taken over", || {
        let answers = before.each_ref().map(|(path, before)| {
            let answer = steady(cluster.any().operator("GET", path, "").unwrap());
            assert!(answer == *before || answer.0 == 503, "{path}: {answer:?}");
            answer.0
        });
        answers == [200; 2]
    });
}
