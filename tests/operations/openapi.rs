//! `/openapi.json` against the server. That it has every route of the code is checked in tests/e2e/docs.rs.

use crate::operator::{Answer, READ_TOKEN, TOKEN, TOKENS, ask, envelope, eventually};
use drover_client::{Connection, Dialer, Endpoint, Hello, Transport};
use drover_test_support::http;
use drover_test_support::relay::{Relay, free_address};
use drover_wire::federation::Identity;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

const METHODS: [&str; 5] = ["get", "post", "put", "patch", "delete"];

fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flat_map(Map::iter)
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

struct Description(Value);

impl Description {
    fn resolve<'a>(&'a self, value: &'a Value) -> &'a Value {
        value["$ref"]
            .as_str()
            .map_or(value, |path| self.0.pointer(&path[1..]).expect(path))
    }

    /// Checks the keywords of JSON Schema that the description uses. Unlike in JSON Schema, a field that is not described is
    /// an error.
    fn check(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let schema = self.resolve(schema);
        let has_type = |name: &Value| match name.as_str().unwrap() {
            "null" => value.is_null(),
            "boolean" => value.is_boolean(),
            "integer" => value.is_u64() || value.is_i64(),
            "number" => value.is_number(),
            "string" => value.is_string(),
            "array" => value.is_array(),
            "object" => value.is_object(),
            other => panic!("unknown type {other}"),
        };
        for (keyword, rule) in entries(schema) {
            let holds = match keyword.as_str() {
                "type" if rule.is_array() => items(rule).iter().any(has_type),
                "type" => has_type(rule),
                "enum" => items(rule).contains(value),
                "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
                "maximum" => !value.is_number() || value.as_f64() <= rule.as_f64(),
                "required" => {
                    value.is_null()
                        || items(rule)
                            .iter()
                            .all(|name| value.get(name.as_str().unwrap()).is_some())
                }
                "anyOf" => {
                    let errors = Vec::from_iter(
                        items(rule)
                            .iter()
                            .filter_map(|schema| self.check(schema, value).err()),
                    );
                    return if errors.len() < items(rule).len() {
                        Ok(())
                    } else {
                        Err(errors.join("; "))
                    };
                }
                "items" | "properties" | "additionalProperties" | "description" | "default" => true,
                other => panic!("this test does not know the keyword {other}"),
            };
            if !holds {
                return Err(format!("{value} breaks {keyword}: {rule}"));
            }
        }
        if schema.get("type").is_none() {
            return Ok(());
        }
        for (name, field) in entries(value) {
            let schema = schema["properties"]
                .get(name)
                .unwrap_or(&schema["additionalProperties"]);
            if !schema.is_object() {
                return Err(format!("{name} is not described"));
            }
            self.check(schema, field)
                .map_err(|error| format!("{name}: {error}"))?;
        }
        items(value)
            .iter()
            .try_for_each(|item| self.check(&schema["items"], item))
    }

    /// The path of the description that a target belongs to.
    fn path_of(&self, target: &str) -> &str {
        let segments = Vec::from_iter(target.split('?').next().unwrap().split('/'));
        let fits = |path: &&String| {
            let mut pairs = path.split('/').zip(&segments);
            path.split('/').count() == segments.len()
                && pairs.all(|(part, segment)| part == *segment || part.starts_with('{'))
        };
        entries(&self.0["paths"])
            .map(|(path, _)| path)
            .find(fits)
            .expect(target)
    }
}

/// Checks each exchange against the description, and remembers which responses it has seen.
struct Checker<'a> {
    relay: &'a Relay,
    description: &'a Description,
    seen: BTreeSet<String>,
}

impl Checker<'_> {
    /// `body` may have percent escapes, for bytes that are not text.
    #[track_caller]
    fn expect_as(&mut self, token: &str, request: &str, body: &str, status: u16) -> Answer {
        let line = format!("{request} HTTP/1.0");
        let bytes = Vec::from_iter(percent_decode_str(body));
        let answer = http::ask(self.relay.private_address(), &line, &http::bearer(token), bytes).unwrap();
        assert_eq!(answer.status, status, "{request}: {}", answer.body);
        let (method, target) = request.split_once(' ').unwrap();
        let (method, description) = (method.to_lowercase(), self.description);
        let path = description.path_of(target);
        let operation = &description.0["paths"][path][&method];
        let response = description.resolve(&operation["responses"][status.to_string()]);
        assert!(response.is_object(), "{request}: {status} is not described");
        let checked = match response["content"].get(&answer.media_type) {
            Some(content) if answer.media_type == "application/json" => {
                description.check(&content["schema"], &answer.json())
            }
            None if !answer.body.is_empty() || response.get("content").is_some() => {
                Err(format!("{answer:?} is not described"))
            }
            _ => Ok(()),
        };
        assert_eq!(checked, Ok(()), "{request}");
        if let (Some(schema), Ok(body)) = (
            operation.pointer("/requestBody/content/application~1json/schema"),
            body.parse(),
        ) {
            assert_eq!(
                description.check(schema, &body).is_ok(),
                status != 400,
                "{request} {body}"
            );
        }
        for pair in target.split(['?', '&']).skip(1).filter(|_| status != 400) {
            let name = pair.split('=').next().unwrap();
            assert!(
                items(&operation["parameters"])
                    .iter()
                    .any(|known| known["name"] == name),
                "{request}"
            );
        }
        self.seen.insert(format!("{method} {path} {status}"));
        answer
    }

    #[track_caller]
    fn expect(&mut self, request: &str, body: &str, status: u16) -> Answer {
        self.expect_as(TOKEN, request, body, status)
    }

    fn key(&self) -> String {
        let key = fs::read_to_string(self.relay.data.path().join("operator.key"));
        key.unwrap().trim().to_owned()
    }

    /// Every method that is not described is refused, and so is every credential that is not listed.
    fn refusals(&mut self) {
        let key = self.key();
        for (path, operations) in entries(&self.description.0["paths"]) {
            for method in METHODS {
                let request = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
                let Some(operation) = operations.get(method) else {
                    assert_eq!(ask(self.relay, TOKEN, &request, "").status, 405, "{request}");
                    continue;
                };
                let security = items(&operation["security"]);
                let is_open = security.is_empty() || security.contains(&json!({}));
                for (scheme, token, status) in [
                    ("", "wrong", 401),
                    ("operatorKey", &key, 401),
                    ("readToken", READ_TOKEN, 403),
                ] {
                    if is_open || security.iter().any(|listed| listed.get(scheme).is_some()) {
                        // The body is invalid, so that nothing changes.
                        let status = ask(self.relay, token, &request, "[").status;
                        assert!(status != 401 && status != 403, "{request} with {scheme}");
                    } else {
                        self.expect_as(token, &request, "", status);
                    }
                }
            }
        }
    }
}

/// Runs openapi-python-client, which also fails on what it can only leave out.
#[test]
#[ignore = "run by hand, with openapi-python-client and a python3 that has its packages"]
fn a_generated_python_client_imports() {
    let folder = tempfile::tempdir().unwrap();
    let import_all = "import client, importlib, pkgutil\n\
        for module in pkgutil.walk_packages(client.__path__, 'client.'): importlib.import_module(module.name)\n\
        from client.api.default import list_workspaces";
    let script = r#"openapi-python-client generate --fail-on-warning --meta none --path "$0" --output-path client && python3 -c "$1""#;
    let description = format!("{}/src/server/private/openapi.json", crate::ROOT);
    let mut generate = std::process::Command::new("sh");
    crate::output(
        generate
            .args(["-c", script, &description, import_all])
            .current_dir(&folder),
    );
}

/// A relay with QUIC and the hub, and so with every route.
fn relay_with_everything(folder: &std::path::Path) -> Relay {
    let [hub, edge] = [("centre", 1), ("edge", 2)].map(|(id, seed)| Identity::new(id, &[seed; 32]).unwrap());
    let trust = json!({ "version": 1, "edges": [{ "edge_id": "edge", "public_key": edge.public_key().to_string() }] });
    let [key, trust] = [("key", hub.key_file()), ("trust", trust.to_string())].map(|(name, text)| {
        let path = folder.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    });
    let (listen, store) = (free_address(), format!("file://{}/store", folder.display()));
    let settings = [
        ("WEALD_RELAY_DATABASE_URL", &*store),
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_QUIC", "on"),
        ("DROVER_FEDERATION", "on"),
        ("DROVER_FEDERATION_LISTEN", &listen),
        ("DROVER_FEDERATION_KEY_FILE", &key),
        ("DROVER_FEDERATION_TRUST_FILE", &trust),
    ];
    Relay::start(&[&settings[..], &TOKENS].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_answers_as_described() {
    let folder = tempfile::tempdir().unwrap();
    let relay = relay_with_everything(folder.path());
    let (workspace, device) = relay.found(&[]).await;
    let quic = Endpoint {
        url: format!("quic://{}", relay.address()).parse().unwrap(),
        ..relay.endpoint()
    };
    let mut connection = Connection::open_with(&Dialer::new(quic).force(Transport::Quic))
        .await
        .unwrap();
    connection
        .authenticate(&device, &Hello::groups([workspace.root()]))
        .await
        .unwrap();
    connection
        .send_envelope(&envelope(workspace.root(), 8))
        .await
        .unwrap();
    eventually(async || ask(&relay, "", "GET /readyz", "").status == 200).await;

    let description = Description(read("src/server/private/openapi.json").parse().unwrap());
    let mut checker = Checker {
        relay: &relay,
        description: &description,
        seen: BTreeSet::new(),
    };
    checker.refusals();
    checker.expect_as("", "GET /readyz", "", 200);
    let exchanges = read("tests/operations/exchanges.txt").replace("FOLDER", folder.path().to_str().unwrap());
    for line in exchanges.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.splitn(4, ' ');
        let [status, method, target, body] = [(); 4].map(|()| words.next().unwrap_or_default());
        checker.expect(&format!("{method} {target}"), body, status.parse().unwrap());
    }
    let listed = checker
        .expect("GET /connections?workspace=relay.example", "", 200)
        .json();
    let ids = items(&listed["connections"])
        .iter()
        .filter(|row| row["transport"] == "quic");
    for id in ids.map(|row| row["id"].as_str().unwrap()) {
        checker.expect(&format!("DELETE /connections/{id}"), "", 200);
    }

    eventually(async || relay.has_said("a workspace was removed").then_some(())).await;
    let bill = checker.expect("DELETE /workspaces/a", "", 200).json();
    let with_own_id = json!({ "id": bill["id"] }).to_string();
    checker.expect("DELETE /workspaces/a", &with_own_id, 200);
    checker.expect("DELETE /workspaces/a", r#"{"id":"another"}"#, 404);

    // Its authority is not running.
    let authority = format!("https://{}/dir", free_address());
    let settings = [
        ("WEALD_RELAY_TLS", "acme"),
        ("DROVER_ACME_DIRECTORY_URL", &authority),
    ];
    let ordering = cfg!(feature = "acme").then(|| Relay::start(&[&settings[..], &TOKENS].concat()));
    match &ordering {
        Some(relay) => {
            checker.relay = relay;
            checker.expect("POST /certificates/renew", r#"{"hostname":"relay.example"}"#, 202);
        }
        None => _ = checker.seen.insert("post /certificates/renew 202".to_owned()),
    }

    // Without tokens and the hub, their routes do not exist.
    let bare = Relay::start(&[]);
    checker.relay = &bare;
    let operations = entries(&description.0["paths"]).flat_map(|(path, operations)| {
        entries(operations).map(move |(method, operation)| (path, method, operation))
    });
    for (path, method, operation) in operations {
        let responses = &operation["responses"];
        if responses["404"]["$ref"] == "#/components/responses/NoToken" || path.starts_with("/federation/") {
            checker.expect(
                &format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], "")),
                "",
                404,
            );
        }
        // Conflicts and outages have tests of their own.
        for (status, _) in entries(responses).filter(|(status, _)| status.as_str() <= "404") {
            let response = format!("{method} {path} {status}");
            assert!(
                checker.seen.contains(&response),
                "no line of exchanges.txt has the response {response}"
            );
        }
    }
    assert_eq!(ask(&bare, "", "GET /openapi.json", "").json(), description.0);
}
