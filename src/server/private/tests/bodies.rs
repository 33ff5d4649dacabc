//! What the operator routes do with bodies that they do not understand.

use super::{TOKEN, json, request, start, stop};

#[tokio::test(flavor = "multi_thread")]
async fn every_route_refuses_a_bad_body_and_names_the_fields_that_it_ignores() {
    let folder = tempfile::tempdir().unwrap();
    let (server, _) = start(folder.path(), &[("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]).await;
    let copy = format!(r#""folder": {:?},"#, folder.path().join("copy"));
    for (method, path, fields) in [
        ("POST", "/gc/sweep", ""),
        ("POST", "/gc/restore-marker", r#""passes": null,"#),
        ("DELETE", "/gc/restore-marker", ""),
        (
            "POST",
            "/media/quota",
            r#""workspace": "a", "limit_bytes": null,"#,
        ),
        ("DELETE", "/media/orphans", r#""force": true,"#),
        ("POST", "/workspaces", r#""name": "a","#),
        ("POST", "/snapshot", &copy),
    ] {
        for bad in ["dry_run=true", "[]", "null", "{"] {
            assert_eq!(
                request(&server, method, path, None, bad).await.status,
                401,
                "{path}"
            );
            let answer = request(&server, method, path, Some(TOKEN), bad).await;
            assert_eq!(answer.status, 400, "{method} {path} {bad}");
        }
        let body = format!(r#"{{{fields} "dry_run": true}}"#);
        let answer = request(&server, method, path, Some(TOKEN), &body).await;
        assert!(answer.status < 300, "{method} {path}: {answer:?}");
        match path {
            "/media/orphans" => assert!(
                answer.body.ends_with("\nignored fields: [\"dry_run\"]\n"),
                "{answer:?}"
            ),
            _ => assert_eq!(
                json(&answer)["ignored_fields"],
                serde_json::json!(["dry_run"]),
                "{path}"
            ),
        }
    }
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_without_its_limit_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (server, _) = start(folder.path(), &[("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]).await;
    for (body, named) in [
        (r#"{"workspace": "a"}"#, r#""limit_bytes" is missing"#),
        (
            r#"{"workspace": "a", "limit": 5000}"#,
            r#"unknown fields: ["limit"]"#,
        ),
        (
            r#"{"workspace": "a", "limit_bytes": "5 GB"}"#,
            r#""limit_bytes" must be"#,
        ),
        (r#"{"limit_bytes": 5000}"#, r#""workspace" is missing"#),
    ] {
        let answer = request(&server, "POST", "/media/quota", Some(TOKEN), body).await;
        assert!(
            answer.status == 400 && answer.body.contains(named),
            "{body}: {answer:?}"
        );
    }
    stop(server).await;
}
