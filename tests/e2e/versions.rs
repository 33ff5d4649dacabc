//! The embedded store's version rises only at the operator's request, and the answer says so (docs/operating/upgrading.md).

use drover_client::wire::id::Hash;
use drover_test_support::http;
use drover_test_support::relay::Relay;
use serde_json::{Value, json};
use std::fs;

const TOKEN: &str = "operator-secret-0123456789abcdef";
const NOTICE: &str = "raised the store from version 2 to 3";

/// Stops the relay, and gives its store the version with which earlier releases created it.
fn stop_with_version_2(relay: &mut Relay) {
    relay.stop();
    let path = relay.data.path().join("store/FORMAT");
    let text = fs::read_to_string(&path).unwrap();
    let (lines, _) = text.split_once("check ").unwrap();
    let lines = lines.replace("version 3", "version 2");
    fs::write(
        path,
        format!("{lines}check {:?}\n", Hash::of(&[lines.as_bytes()])),
    )
    .unwrap();
}

/// What a command that must succeed writes to standard error.
fn warnings(relay: &Relay, line: &str) -> String {
    let done = relay.prepare(&Vec::from_iter(line.split(' '))).output().unwrap();
    let said = String::from_utf8(done.stderr).unwrap();
    assert!(done.status.success(), "{line}: {said}");
    said
}

#[test]
fn status_shows_the_version_and_migrate_raises_it() {
    let mut relay = Relay::start_embedded(&[]);
    assert_eq!(relay.metric("drover_store_version"), 3, "a new store");
    stop_with_version_2(&mut relay);
    relay.restart();
    for line in ["workspace new a", "export all.tar"] {
        assert!(!warnings(&relay, line).contains("raised"), "{line}");
    }

    // Without a token.
    let status: Value = relay.command(&["status"]).parse().unwrap();
    let store = json!({ "version": 2, "newest_version": 3, "advice": null });
    assert_eq!(status, json!({ "ok": true, "ready": true, "store": store }));

    relay.stop();
    assert!(!warnings(&relay, "import --replace all.tar").contains("raised"));
    assert!(relay.command(&["migrate"]).contains(NOTICE));
    assert!(!relay.command(&["migrate"]).contains("raised"));
    relay.restart();
    assert_eq!(relay.metric("drover_store_version"), 3);
}

#[test]
fn a_request_that_raises_the_version_says_so() {
    let mut relay = Relay::start_embedded(&[("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]);
    for name in ["a", "b", "c"] {
        relay.command(&["workspace", "new", name]);
    }
    relay.command(&["export", "--workspace", "c", "c.tar"]);

    for (request, body) in [
        ("POST /workspaces", r#"{"name":"d","limits":{"calls":1}}"#),
        ("PATCH /workspaces/a", r#"{"state":"read_only"}"#),
    ] {
        stop_with_version_2(&mut relay);
        relay.restart();
        let ask = || http::ask(relay.private_address(), request, &http::bearer(TOKEN), body);
        assert!(
            ask().unwrap().json()["warning"]
                .as_str()
                .unwrap()
                .contains(NOTICE)
        );
        assert_eq!(ask().unwrap().json()["warning"], Value::Null, "{request} again");
    }

    for line in [
        "workspace set a --calls 1",
        "import --replace-workspace c c.tar",
        "workspace delete b --yes",
    ] {
        stop_with_version_2(&mut relay);
        relay.restart();
        assert_eq!(warnings(&relay, line).matches(NOTICE).count(), 1, "{line}");
        assert_eq!(relay.metric("drover_store_version"), 3);
    }
}
