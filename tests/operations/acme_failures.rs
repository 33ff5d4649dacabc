//! `WEALD_RELAY_TLS=acme` when the authority fails, limits or revokes, and when the relay is restarted or renamed.
#![cfg(feature = "acme")]

use crate::acme::key_of;
use crate::authority::{Authority, certificate_id, problem, window};
use crate::hostnames::{new_workspace, served};
use crate::operator::{TOKEN, ask};
use crate::until;
use drover_test_support::relay::Relay;
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};

const OWN: &str = "relay.example";

fn issued(authority: &Authority, relay: &Relay, host: &str) -> CertificateDer<'static> {
    until(|| served(relay, host, &authority.root).is_some());
    served(relay, host, &authority.root).unwrap()
}

fn certificate(relay: &Relay, workspace: &str) -> Value {
    ask(relay, TOKEN, &format!("GET /workspaces/{workspace}"), "").json()["certificate"].take()
}

fn force(relay: &Relay, host: &str) -> u16 {
    ask(
        relay,
        TOKEN,
        "POST /certificates/renew",
        &json!({ "hostname": host }).to_string(),
    )
    .status
}

#[test]
fn a_failed_download_is_repeated_from_the_same_order_after_a_restart() {
    let authority = Authority::start(|path, _| {
        path.starts_with("/certificate")
            .then(|| (502, String::new(), "<html>".into()))
    });
    let mut relay = authority.relay();
    until(|| relay.has_said("HTTP 502"));
    assert_eq!(certificate(&relay, OWN)["state"], "missing");
    assert_eq!(relay.metric("drover_tls_workspaces_without_certificate"), 1);
    relay.kill();
    authority.recover();
    relay.restart();
    until(|| relay.metric("drover_acme_certificates_total") == 1);
    issued(&authority, &relay, OWN);
    assert_eq!(authority.state().orders.len(), 1);
    let document = certificate(&relay, OWN);
    assert_eq!(
        (&document["state"], &document["error"]),
        (&json!("valid"), &Value::Null)
    );
    assert_eq!(relay.metric("drover_tls_workspaces_without_certificate"), 0);
}

#[test]
fn a_limited_name_waits_alone_and_says_why_also_after_a_restart() {
    const REASON: &str = "see https://authority.example/docs/rate-limits/#new-certificates-per-168h0m0s";
    let is_limited = |payload: &Value| payload["identifiers"][0]["value"] == OWN;
    let authority = Authority::start(move |_, payload| {
        let detail = format!("too many for \"{OWN}\": {REASON}");
        is_limited(payload).then(|| problem(429, "rateLimited", &detail, "Retry-After: 86400\r\n"))
    });
    let mut relay = authority.relay();
    until(|| relay.has_said(r#""retry_s":86400"#));
    assert!(relay.has_said(REASON), "{}", relay.log());
    let before = certificate(&relay, OWN);
    assert!(before["error"].as_str().unwrap().contains(REASON));

    new_workspace(&relay, "team.example");
    assert_eq!(force(&relay, OWN), 202);
    relay.kill_and_restart();
    // The relay's own name is attended to first.
    issued(&authority, &relay, "team.example");
    assert_eq!(
        authority
            .state()
            .seen
            .iter()
            .filter(|(_, payload)| is_limited(payload))
            .count(),
        1
    );
    assert_eq!(certificate(&relay, OWN), before);
    until(|| relay.has_said("waiting before the next attempt") && relay.has_said(REASON));
    until(|| relay.metric("drover_acme_names_failing") == 1);
}

#[test]
fn a_busy_authority_is_left_alone_by_all_names() {
    let busy = || {
        problem(
            503,
            "rateLimited",
            "busy",
            &format!("Retry-After: {}\r\n", u64::MAX),
        )
    };
    let authority = Authority::start(move |path, _| (path == "/newOrder").then(busy));
    let mut relay = authority.relay();
    until(|| relay.has_said(r#""retry_s":604800"#));
    relay.kill_and_restart();
    new_workspace(&relay, "team.example");
    let [own, team] = [OWN, "team.example"].map(|name| certificate(&relay, name));
    assert!(
        team["error"].as_str().unwrap().contains("busy") && team["retry_at"] == own["retry_at"],
        "{team}"
    );
    assert_eq!(
        authority
            .state()
            .seen
            .iter()
            .filter(|(path, _)| path == "/newOrder")
            .count(),
        1
    );
}

#[test]
fn a_revoked_certificate_is_replaced_and_an_operator_can_force_that_but_not_a_lockout() {
    let authority = Authority::start(|path, payload| {
        if payload["replaces"] == certificate_id(1) {
            return Some(problem(409, "alreadyReplaced", "", ""));
        }
        (path == format!("/renewalInfo/{}", certificate_id(0))).then(|| window("2020-01-01", "2020-01-02"))
    });
    let relay = authority.relay();
    let first = issued(&authority, &relay, OWN);
    until(|| relay.metric("drover_acme_certificates_total") == 2);
    assert_eq!(authority.state().orders[1].0["replaces"], certificate_id(0));

    assert_eq!(
        [force(&relay, "../other.example"), force(&relay, OWN)],
        [409, 202]
    );
    until(|| relay.metric("drover_acme_certificates_total") == 3);
    let last = issued(&authority, &relay, OWN);
    assert!(last != first && key_of(&last) == key_of(&first));
    assert_eq!(force(&relay, OWN), 409);
}

#[test]
fn a_renamed_relay_serves_each_name_with_its_key() {
    let authority = Authority::start(|_, _| None);
    let mut relay = authority.relay();
    let first = issued(&authority, &relay, OWN);
    new_workspace(&relay, "team.example");
    relay.kill_and_restart();
    let before = [first, issued(&authority, &relay, "team.example")];
    for name in ["team.example", "new.example", OWN] {
        relay.set("WEALD_RELAY_HOSTNAME", name);
        relay.kill_and_restart();
        issued(&authority, &relay, name);
        assert_eq!(
            [OWN, "team.example"].map(|host| issued(&authority, &relay, host)),
            before,
            "{name}"
        );
        assert!(!relay.has_said("new key"), "{}", relay.log());
    }
}

#[test]
fn a_lost_key_is_reported_and_not_replaced() {
    let authority = Authority::start(|_, _| None);
    let mut relay = authority.relay();
    new_workspace(&relay, "team.example");
    issued(&authority, &relay, "team.example");
    let key = relay.data.path().join("acme/hosts/team.example/privkey.pem");
    std::fs::remove_file(&key).unwrap();
    relay.kill_and_restart();
    until(|| {
        certificate(&relay, "team.example")["error"]
            .to_string()
            .contains("privkey.pem is missing")
    });
    assert!(!key.exists());
}
