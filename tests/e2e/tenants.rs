//! Tenants through the operator's routes (docs/operating/hosting.md), on whichever store the suite runs on.

mod bills;
mod erasure;
mod metrics;
mod seats;

use drover_client::wire::blob::{Request, Response};
use drover_client::wire::error::Code;
use drover_client::wire::frame::Frame;
use drover_client::wire::id::{GroupId, Hash};
use drover_client::{Connection, Dialer, Endpoint, Error, Hello, Identity, SealedEnvelope, Transport};
use drover_test_support::http;
use drover_test_support::relay::{Banner, Relay};
use drover_test_support::runs::run_length;
use drover_test_support::wait::{Wait, soon, until};
use serde_json::{Value, json};

const TOKEN: (&str, &str) = ("WEALD_RELAY_OPERATOR_TOKEN", "operator-secret-0123456789abcdef");
const TEAM: &str = "/workspaces/team";

/// The status and body of a request.
fn http(address: &str, method: &str, target: &str, body: &str) -> (u16, String) {
    let answer = http::ask(
        address,
        &format!("{method} {target}"),
        &http::bearer(TOKEN.1),
        body,
    )
    .unwrap();
    (answer.status, answer.body)
}

/// The JSON that an operator's request is answered with, which must have this status.
#[track_caller]
fn ask(relay: &Relay, method: &str, target: &str, body: &str, status: u16) -> Value {
    let (got, text) = http(&relay.private_address(), method, target, body);
    assert_eq!(got, status, "{method} {target}: {text}");
    text.parse().unwrap_or_else(|_| text.into())
}

fn show(relay: &Relay) -> Value {
    ask(relay, "GET", TEAM, "", 200)
}

/// A document without its failures, which are counted in memory only.
fn stored_part(document: &Value) -> Value {
    let mut stored = document.clone();
    stored["failures"] = Value::Null;
    stored
}

fn patch(relay: &Relay, change: Value) -> Value {
    ask(relay, "PATCH", TEAM, &change.to_string(), 200)
}

fn create(relay: &Relay, name: &str) -> Banner {
    let created = ask(
        relay,
        "POST",
        "/workspaces",
        &json!({ "name": name }).to_string(),
        201,
    );
    let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap().to_owned());
    Banner { link, code }
}

/// Founds the workspace `team`. Returns its group and its device.
async fn found(relay: &Relay) -> (GroupId, Identity) {
    let (workspace, device) = relay.found_with(&create(relay, "team"), &[]).await;
    (workspace.root(), device)
}

async fn connect(relay: &Relay, (group, device): &(GroupId, Identity)) -> Result<Connection, Error> {
    Connection::connect(&relay.endpoint(), device, &Hello::groups([*group])).await
}

fn envelope(group: GroupId, byte: u8) -> SealedEnvelope {
    SealedEnvelope::new(group, 1, vec![byte; 100]).unwrap()
}

/// The code and the retry time of a refusal.
#[track_caller]
fn refusal<T>(result: Result<T, Error>) -> (Code, u32) {
    let error = result.err().expect("a refusal");
    let refusal = error.refusal().unwrap_or_else(|| panic!("{error}"));
    (refusal.code, refusal.retry_after_s)
}

/// The payload of the next frame, a BLOB; or the code of an ERROR.
async fn next(connection: &mut Connection) -> Result<Vec<u8>, Code> {
    let incoming = soon(connection.recv()).await;
    match incoming.unwrap().frame().unwrap() {
        Frame::Blob { payload } => Ok(payload.to_vec()),
        Frame::Error { code, .. } => Err(code),
        other => panic!("{other:?}"),
    }
}

/// The path and query of the URL that a request is answered with.
async fn url(connection: &mut Connection, request: Request<'_>) -> Result<String, Code> {
    let payload = &request.encode();
    connection.send(&Frame::Blob { payload }).await.unwrap();
    match Response::decode(&next(connection).await?).unwrap() {
        Response::Upload { url, .. } | Response::Download { url, .. } => {
            Ok(url[url.find("/blob/").unwrap()..].to_owned())
        }
        other => panic!("{other:?}"),
    }
}

fn pages_cover_each_name_once(relay: &Relay) {
    for name in ["b+é", "a", "b/2", "c"] {
        create(relay, name);
    }
    let page = |query: &str| {
        let page = ask(relay, "GET", &format!("/workspaces?{query}"), "", 200);
        let names = page["workspaces"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["name"].clone());
        json!([Vec::from_iter(names), page["next"]])
    };
    assert_eq!(page("limit=2"), json!([["a", "b+é"], "b+é"]));
    assert_eq!(page("limit=2&after=b%2B%C3%A9"), json!([["b/2", "c"], "c"]));
    assert_eq!(page("limit=2&after=c"), json!([["relay.example", "team"], null]));
    assert_eq!(page("search=b&limit=1"), json!([["b+é"], "b+é"]));
    assert_eq!(page("search=ws"), json!([[], null]));
    let all = ask(relay, "GET", "/workspaces", "", 200);
    let summary = json!({ "name": "a", "founded": false, "entries": 0, "groups": 0, "log_bytes": 0, "state": "active" });
    assert_eq!((all.as_array().unwrap().len(), &all[0]), (6, &summary));
    let first = ask(relay, "GET", "/workspaces?limit=1", "", 200);
    assert_eq!(
        first["workspaces"][0],
        ask(relay, "GET", "/workspaces/a", "", 200)
    );
}

fn a_wrong_request_names_its_fault_and_changes_nothing(relay: &Relay) {
    for (method, query, body, named) in [
        ("PATCH", "", r#"{"state":"suspended","limit":{}}"#, "\"limit\""),
        ("PATCH", "", r#"{"state":"deleting"}"#, "\"state\""),
        ("PATCH", "", r#"{"state":null}"#, "\"state\""),
        ("PATCH", "", r#"{"limits":5}"#, "\"limits\""),
        ("PATCH", "", r#"{"limits":{"calls":1,"seats":1}}"#, "\"seats\""),
        (
            "PATCH",
            "",
            r#"{"state":"suspended","limits":{"calls":-1}}"#,
            "\"calls\"",
        ),
        (
            "PATCH",
            "",
            r#"{"limits":{"log_bytes":9007199254740992}}"#,
            "\"log_bytes\"",
        ),
        ("DELETE", "", r#"{"dry_run":true}"#, "\"dry_run\""),
        ("GET", "limit=0", "", "\"limit\""),
        ("GET", "page=2", "", "\"page\""),
    ] {
        let target = match method {
            "GET" => format!("/workspaces?{query}"),
            _ => TEAM.to_owned(),
        };
        let text = ask(relay, method, &target, body, 400);
        assert!(text.as_str().unwrap().contains(named), "{body}{query}: {text}");
    }
    for method in ["PATCH", "DELETE"] {
        ask(relay, method, "/workspaces/none", "{}", 404);
    }
    let limits = json!({
        "log_bytes": null, "media_bytes": null, "connections": null, "calls": null, "ingress_bytes_per_minute": null,
        "devices": null,
    });
    let shown = show(relay);
    assert_eq!((&shown["state"], &shown["limits"]), (&json!("active"), &limits));
}

fn a_new_tenant_has_the_limits_that_it_was_created_with(relay: &Relay) {
    let create = |limits: Value, status| {
        let body = json!({ "name": "limited", "limits": limits }).to_string();
        ask(relay, "POST", "/workspaces", &body, status)
    };
    let refusal = create(json!({ "seats": 1 }), 400);
    assert!(refusal.as_str().unwrap().contains("\"seats\""));
    let created = create(json!({ "ingress_bytes_per_minute": 0, "media_bytes": 7 }), 201);
    assert_eq!(
        create(json!({ "media_bytes": 8 }), 200)["ignored_fields"],
        json!(["limits"])
    );
    assert_eq!(
        ask(relay, "GET", "/workspaces/limited", "", 200)["limits"]["media_bytes"],
        7
    );

    let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap());
    let line = format!(
        "ingest --url {} --invite {link} --code {code} --connections 1",
        relay.url()
    );
    let flood = crate::bench::command(&line)
        .current_dir(&relay.data)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&flood.stderr);
    assert!(
        said.contains("GroupIngressLimited") && said.contains("a limit of its own"),
        "{said}"
    );
}

/// One relay serves all these checks, because a keyspace is slow to create.
#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_limited_suspended_billed_moved_and_deleted() {
    let mut relay = Relay::start(&[TOKEN]);
    let team = found(&relay).await;
    pages_cover_each_name_once(&relay);
    a_wrong_request_names_its_fault_and_changes_nothing(&relay);
    a_new_tenant_has_the_limits_that_it_was_created_with(&relay);

    let (workspace, group, public) = (&b""[..], team.0, relay.address());
    let put = |n, ciphertext_bytes| Request::Put {
        workspace,
        group,
        hash: Hash([n; 32]),
        ciphertext_bytes,
    };
    let mut connection = connect(&relay, &team).await.unwrap();
    patch(
        &relay,
        json!({ "limits": { "log_bytes": 250, "media_bytes": 10 } }),
    );
    for byte in [1, 2] {
        connection.send_envelope(&envelope(group, byte)).await.unwrap();
    }
    let over = connection.send_envelope(&envelope(group, 3)).await;
    assert_eq!(refusal(over).0, Code::LogBudgetExhausted);
    let upload = url(&mut connection, put(1, 4)).await.unwrap();
    assert_eq!(http(&public, "PUT", &upload, "blob").0, 200);
    assert_eq!(url(&mut connection, put(2, 7)).await, Err(Code::StorageExhausted));
    let hash = Hash([1; 32]);
    let download = url(
        &mut connection,
        Request::Get {
            workspace,
            group,
            hash,
        },
    )
    .await
    .unwrap();

    // A URL that was signed earlier follows the state.
    let transfers = || {
        [("PUT", &upload), ("GET", &download)]
            .map(|(method, url)| http(&public, method, url, if method == "PUT" { "blob" } else { "" }).0)
    };
    patch(&relay, json!({ "state": "read_only" }));
    assert_eq!(transfers(), [403, 200]);
    let billed = patch(&relay, json!({ "state": "suspended" }));
    assert_eq!(transfers(), [403, 403]);
    assert_eq!(next(&mut connection).await, Err(Code::RateLimited));
    for (field, value) in [
        ("log_bytes", 200),
        ("media_bytes", 4),
        ("devices", 1),
        ("connections", 0),
        ("envelopes", 2),
        ("bytes_out", 4),
        ("url_bytes_out", 4),
        ("call_seconds", 0),
    ] {
        assert_eq!(billed["usage"][field], value, "{field}");
    }
    assert!(billed["usage"]["bytes_in"].as_u64() > Some(300) && billed["usage"]["last_active"].is_u64());

    relay.restart_cleanly();
    assert_eq!(stored_part(&show(&relay)), stored_part(&billed));
    relay.command(&["export", "--out", "relay.tar"]);
    patch(&relay, json!({ "state": "active", "limits": null }));
    relay.kill();
    relay.command(&["import", "--from", "relay.tar", "--replace"]);
    relay.restart();
    assert_eq!(stored_part(&show(&relay)), stored_part(&billed));
    assert_eq!(refusal(connect(&relay, &team).await), (Code::RateLimited, 900));

    // Without its object store the removal cannot end, so the kill interrupts it.
    let [blobs, away] = ["blobs", "away"].map(|name| relay.data.path().join(name));
    let object = blobs.join(
        download["/blob/".len()..]
            .split('?')
            .next()
            .unwrap()
            .replace("%3A", ":"),
    );
    assert!(object.exists());
    std::fs::rename(&blobs, &away).unwrap();
    assert_eq!(ask(&relay, "DELETE", TEAM, "", 202)["usage"], billed["usage"]);
    assert_eq!(ask(&relay, "DELETE", TEAM, "", 202)["state"], "deleting");
    ask(&relay, "PATCH", TEAM, r#"{"state":"active"}"#, 409);
    ask(&relay, "POST", "/workspaces", r#"{"name":"team"}"#, 409);
    relay.kill();
    std::fs::rename(&away, &blobs).unwrap();
    relay.restart();
    // On a database the name is gone a moment before the relay has forgotten the workspace.
    until(|| relay.has_said("a workspace was removed"));
    ask(&relay, "GET", TEAM, "", 404);
    assert_eq!((object.exists(), transfers()), (false, [403, 403]));
    assert!(connect(&relay, &team).await.is_err());

    found(&relay).await;
    let new = show(&relay);
    assert!(
        new["state"] == "active" && new["limits"]["log_bytes"].is_null() && new["usage"]["envelopes"] == 0,
        "{new}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_and_suspension_hold_over_quic() {
    let relay = Relay::start(&[TOKEN, ("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC", "on")]);
    let (group, device) = found(&relay).await;
    let endpoint = Endpoint {
        url: format!("quic://{}", relay.address()).parse().unwrap(),
        ..relay.endpoint()
    };
    let dialer = Dialer::new(endpoint).force(Transport::Quic);
    let connect = async || {
        let mut connection = Connection::open_with(&dialer).await?;
        connection.authenticate(&device, &Hello::groups([group])).await?;
        Ok::<_, Error>(connection)
    };
    // The founding connection may not have closed yet.
    patch(&relay, json!({ "limits": { "connections": 0 } }));
    patch(
        &relay,
        json!({ "limits": { "connections": 1, "ingress_bytes_per_minute": 99 } }),
    );
    let mut connection = connect().await.unwrap();
    assert_eq!(refusal(connect().await), (Code::RateLimited, 60));
    let over = connection.send_envelope(&envelope(group, 1)).await;
    assert_eq!(refusal(over), (Code::GroupIngressLimited, 0));
    patch(&relay, json!({ "state": "suspended" }));
    assert_eq!(next(&mut connection).await, Err(Code::RateLimited));
    assert_eq!(refusal(connect().await), (Code::RateLimited, 900));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_leaves_the_last_connections_to_its_neighbours() {
    let relay = Relay::start(&[TOKEN, ("WEALD_RELAY_MAX_CONNECTIONS", "16")]);
    let colleague = Identity::generate();
    let (workspace, device) = relay
        .found_with(&create(&relay, "team"), &[colleague.public()])
        .await;
    let team = (workspace.root(), device);
    let (workspace, device) = relay.found(&[]).await;
    let neighbour = (workspace.root(), device);
    let await_connections = |count| until(|| relay.metric("weald_relay_sockets") == count);
    await_connections(0);

    let mut open = Vec::new();
    for _ in 0..14 {
        open.push(connect(&relay, &team).await.unwrap());
    }
    assert_eq!(refusal(connect(&relay, &team).await), (Code::RateLimited, 5));
    let neighbours = connect(&relay, &neighbour).await.unwrap();
    until(|| show(&relay)["refusals"]["connection_share"] == 1);

    drop((neighbours, open.pop()));
    await_connections(13);
    open.push(connect(&relay, &team).await.unwrap());

    // Another device of the team gets in, in place of one of the first device's connections. Since it names a new group,
    // its login is checked twice.
    let hello = Hello::groups([team.0, GroupId([9; 32])]);
    let _colleagues = Connection::connect(&relay.endpoint(), &colleague, &hello)
        .await
        .unwrap();
    assert_eq!(next(&mut open[0]).await, Err(Code::RateLimited));
    open[1].sync().await.unwrap();
}

#[test]
fn workspaces_can_be_listed_and_shown_while_a_deletion_ends() {
    let relay = Relay::start(&[TOKEN]);
    let address = relay.private_address();
    // The moment that matters is short, so it takes many deletions to meet it.
    for _ in 0..run_length(20) {
        create(&relay, "team");
        std::thread::scope(|scope| {
            for target in [
                TEAM,
                TEAM,
                "/workspaces?limit=5",
                "/workspaces?limit=5",
                "/workspaces",
            ] {
                let address = &address;
                scope.spawn(move || {
                    Wait::BUSY.until(|| {
                        let (status, text) = http(address, "GET", target, "");
                        assert!(status == 200 || status == 404, "{target}: {status} {text}");
                        status == 404 || !text.contains("\"team\"")
                    })
                });
            }
            assert_eq!(http(&address, "DELETE", TEAM, "").0, 202);
        });
    }
}
