//! The hub's rules: handshake, submits, deliveries and the control plane.

use crate::federation::rig::start;
use crate::federation::*;
use drover_engine::Flow;
use drover_test_host::Hold;
use drover_wire::federation::Envelope;

#[test]
fn every_impostor_gets_the_same_refusal() {
    let (mut hub, alpha, _) = start(|_| ());
    hub.retrust(GAMMA, |peer| peer.revoked = true);
    let earlier = hub.dial().1;
    for (id, signer, replayed) in [
        (ALPHA, BETA, false),
        ("nobody", "nobody", false),
        (GAMMA, GAMMA, false),
        (ALPHA, ALPHA, true),
    ] {
        let (conn, hello) = hub.dial();
        hub.send(
            conn,
            edge_hello(if replayed { &earlier } else { &hello }, id, signer),
        );
        assert_eq!(
            hub.take(conn, ""),
            [json!({ "type": "error", "code": "AUTH_FAILED", "fatal": true })]
        );
        assert_eq!((hub.closed(conn), hub.closed(alpha)), (Some(4401), None));
    }
}

#[test]
fn the_hello_comes_first_and_within_ten_seconds() {
    let (mut hub, ..) = start(|_| ());
    let (silent, hasty) = (hub.dial().0, hub.dial().0);
    hub.submit(hasty, message(ALPHA, BETA));
    hub.pass(9_999);
    assert_eq!((hub.closed(silent), hub.closed(hasty)), (None, Some(4401)));
    hub.pass(1);
    assert_eq!(hub.closed(silent), Some(4408));
}

#[test]
fn the_hub_pings_and_closes_a_silent_edge() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.pass(30_000);
    assert_eq!(hub.take(beta, "ping").len(), 1);
    hub.send(alpha, json!({ "type": "ping", "n": 41 }));
    assert_eq!(hub.take(alpha, "pong")[0]["n"], 41);
    hub.pass(59_999);
    assert_eq!(hub.closed(beta), None);
    hub.pass(1);
    assert_eq!((hub.closed(alpha), hub.closed(beta)), (None, Some(4408)));
}

#[test]
fn a_malformed_frame_is_fatal_and_an_unknown_one_is_not() {
    let (mut hub, ..) = start(|_| ());
    for (frame, code, close) in [
        (r#"{"type":"future"}"#, "UNKNOWN_FRAME", None),
        ("[]", "BAD_FRAME", Some(4400)),
        (r#"{"type":"ping","n":1,"n":1}"#, "BAD_FRAME", Some(4400)),
        (
            r#"{"type":"submit","id":"","envelope":{}}"#,
            "BAD_FRAME",
            Some(4400),
        ),
        (r#"{"type":"submit","id":"1"}"#, "BAD_FRAME", Some(4400)),
    ] {
        let conn = hub.join(ALPHA);
        hub.send(conn, frame);
        assert_eq!(
            (hub.take(conn, "error")[0]["code"].as_str(), hub.closed(conn)),
            (Some(code), close)
        );
    }
}

#[test]
fn an_offline_edge_gets_its_envelopes_unchanged_and_in_order() {
    let (mut hub, alpha, beta) = start(|_| ());
    let sent = [
        json!({ "created_at": "1999-01-01T00:00:00Z", "causal_refs": [] }),
        json!({ "created_at": "2099-01-01T00:00:00Z", "event_id": "ffffffff-ffff-7fff-bfff-ffffffffffff" }),
        json!({ "event_type": "future", "event_body": { "é\n": [null, -1] } }),
        json!({ "event_body": "e2e:AAAA" }),
    ]
    .map(|changes| hub.accepted(alpha, custom(ALPHA, GAMMA, changes)));
    let gamma = hub.join(GAMMA);
    assert_eq!(hub.envelopes(gamma), sent);
    assert!(hub.envelopes(beta).is_empty());
}

#[test]
fn a_duplicate_is_a_verified_pair_of_origin_and_id() {
    let (mut hub, alpha, beta) = start(|_| ());
    let first = message(ALPHA, GAMMA);
    let same_id = |origin| custom(origin, GAMMA, json!({ "event_id": first["event_id"] }));
    assert_eq!(
        hub.submit(alpha, with(&first, json!({ "event_body": {} }))),
        "BAD_SIGNATURE"
    );
    assert_eq!(hub.submit(alpha, &first), "accepted");
    let alpha = hub.join(ALPHA);
    assert_eq!(hub.submit(alpha, &first), "duplicate");
    assert_eq!(hub.submit(alpha, same_id(ALPHA)), "duplicate");
    let (second, gamma) = (hub.accepted(beta, same_id(BETA)), hub.join(GAMMA));
    assert_eq!(hub.envelopes(gamma), [first, second]);
}

#[test]
fn an_envelope_refused_by_a_full_outbox_is_accepted_later() {
    for (count, bytes) in [(1, 10_000), (10, 600)] {
        let (mut hub, alpha, beta) = start(|c| (c.outbox_count_max, c.outbox_bytes_max) = (count, bytes));
        hub.fill(alpha, BETA, 1);
        let refused = message(ALPHA, BETA);
        assert_eq!(hub.submit(alpha, &refused), "OUTBOX_FULL");
        hub.ack(beta, 1);
        let successor = json!({ "type": "submit", "id": "2", "after": refused["event_id"], "envelope": message(ALPHA, BETA) });
        hub.send(alpha, successor);
        assert_eq!(hub.submit(alpha, &refused), "UNAVAILABLE accepted");
    }
}

#[test]
fn an_envelope_larger_than_an_outbox_is_refused_for_good() {
    let (mut hub, alpha, _) = start(|c| c.outbox_bytes_max = 100);
    assert_eq!(hub.submit(alpha, message(ALPHA, BETA)), "TOO_LARGE");
}

#[test]
fn origin_and_target_must_be_permitted() {
    let (mut hub, alpha, beta) = start(|_| ());
    assert_eq!(hub.submit(alpha, message(BETA, GAMMA)), "ORIGIN_MISMATCH");
    hub.retrust(GAMMA, |peer| peer.revoked = true);
    hub.retrust(BETA, |peer| (peer.send, peer.receive) = (false, false));
    for target in ["nobody", GAMMA, BETA, ALPHA, HUB] {
        assert_eq!(hub.submit(alpha, message(ALPHA, target)), "UNKNOWN_TARGET");
    }
    assert_eq!(hub.submit(beta, message(BETA, ALPHA)), "UNTRUSTED_ORIGIN");
}

#[test]
fn a_key_is_valid_by_the_hubs_clock() {
    let (mut hub, alpha, _) = start(|_| ());
    let now = hub.host.now.wall.as_ms() as i64;
    hub.retrust(ALPHA, |peer| peer.valid_ms = now + 1..=now + 2);
    for verdict in ["EXPIRED_KEY", "accepted", "accepted", "EXPIRED_KEY"] {
        assert_eq!(hub.submit(alpha, message(ALPHA, BETA)), verdict);
        hub.pass(1);
    }
}

#[test]
fn revocation_disconnects_an_edge_and_drops_what_it_queued() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.fill(alpha, GAMMA, 1);
    let kept = hub.accepted(beta, message(BETA, GAMMA));
    hub.retrust(ALPHA, |peer| peer.revoked = true);
    assert_eq!((hub.closed(alpha), hub.closed(beta)), (Some(4403), None));
    let gamma = hub.join(GAMMA);
    assert_eq!(hub.envelopes(gamma), [kept]);
}

#[test]
fn size_and_nesting_limits_refuse_only_the_envelope() {
    let (mut hub, alpha, _) = start(|_| ());
    let text = message(ALPHA, BETA).to_string();
    let padded = |size: usize| format!("{{{}{}", " ".repeat(size - text.len()), &text[1..]);
    let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
    let content = |value: &str| text.replace("\"top secret\"", value);
    let refs = |count| custom(ALPHA, BETA, json!({ "causal_refs": vec![new_id(); count] })).to_string();
    for (envelope, verdict) in [
        (padded(262_145), "TOO_LARGE"),
        (content(&nested(132_000)), "TOO_LARGE"),
        (content(&nested(31)), "BAD_JSON"),
        (content(r#"{"a":1,"a":1}"#), "BAD_JSON"),
        (refs(65), "BAD_FIELD"),
        (refs(64), "accepted"),
        (padded(262_144), "accepted"),
    ] {
        assert_eq!(hub.submit(alpha, envelope), verdict);
    }
}

#[test]
fn the_rate_limit_is_per_edge_and_says_when_to_retry() {
    let (mut hub, alpha, beta) = start(|config| config.submit_burst = 2);
    hub.fill(alpha, BETA, 2);
    let third = message(ALPHA, BETA);
    hub.send(alpha, submit_frame(&third));
    assert_eq!(hub.take(alpha, "submit_err")[0]["retry_after_ms"], 20);
    hub.accepted(beta, message(BETA, ALPHA));
    hub.pass(19);
    assert_eq!(hub.submit(alpha, &third), "RATE_LIMITED");
    hub.pass(1);
    hub.accepted(alpha, third);
}

#[test]
fn a_forged_flood_costs_one_verification_per_token_across_connections() {
    let (mut hub, ..) = start(|config| config.submit_burst = 120);
    let forged = with(&message(ALPHA, BETA), json!({ "event_body": {} }));
    for close in [Some(4429), None, None] {
        let conn = hub.join(ALPHA);
        (0..150).for_each(|_| _ = hub.submit(conn, &forged));
        assert_eq!(hub.closed(conn), close);
    }
    assert_eq!(hub.metrics.edges()[ALPHA].verifications.get(), 120);
}

#[test]
fn an_edge_that_ignores_the_rate_limit_is_not_read_for_a_second() {
    let (mut hub, alpha, _) = start(|config| config.submit_burst = 1);
    let read = (0..3000).position(|_| hub.send(alpha, submit_frame("[]")) == Flow::Pause);
    assert_eq!((read, hub.host.is_paused(alpha)), (Some(2049), true));
    hub.pass(1000);
    assert!(!hub.host.is_paused(alpha));
}

#[test]
fn racing_submits_of_one_pair_wait_for_the_same_commit() {
    let (mut hub, old, beta) = start(|config| config.limits.submit_window = 1);
    let envelope = message(ALPHA, BETA);
    hub.host.hold(Hold::Node(0));
    assert_eq!(hub.submit(old, &envelope), "");
    let new = hub.join(ALPHA);
    assert_eq!(hub.submit(new, &envelope), "");
    assert_eq!(hub.send(new, submit_frame("[]")), Flow::Pause);
    assert!(hub.seqs(beta).is_empty());
    hub.host.release(Hold::Node(0));
    assert_eq!(
        [hub.verdicts(old), hub.verdicts(new)],
        ["accepted", "duplicate BAD_JSON"]
    );
    assert_eq!(hub.seqs(beta), [1]);
}

#[test]
fn a_new_connection_supersedes_the_old_one() {
    let (mut hub, alpha, old) = start(|_| ());
    hub.fill(alpha, BETA, 3);
    hub.ack(old, 1);
    let new = hub.join(BETA);
    assert_eq!((hub.closed(old), hub.seqs(new)), (Some(4409), vec![2, 3]));
}

#[test]
fn only_a_valid_acknowledgement_moves_the_window() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.fill(alpha, BETA, 70);
    assert_eq!(hub.seqs(beta), Vec::from_iter(1..=64));
    let ack = json!({ "type": "deliver_ack", "up_to": 3, "rejected": [{ "seq": 2, "code": "BAD_BODY" }] });
    hub.send(beta, with(&ack, hub.cursor(beta, 0)));
    assert_eq!(
        (hub.seqs(beta), hub.metrics.edges()[BETA].rejected.get()),
        (vec![65, 66, 67], 1)
    );
    hub.ack(beta, 3);
    hub.ack(beta, 1);
    hub.send(beta, with(&ack, json!({ "epoch": new_id(), "up_to": 9 })));
    assert_eq!((hub.take(beta, ""), hub.closed(beta)), (vec![], None));
    hub.ack(beta, 68);
    assert_eq!(
        (hub.take(beta, "")[0]["code"].as_str(), hub.closed(beta)),
        (Some("BAD_ACK"), Some(4400))
    );
}

#[test]
fn a_registration_reaches_the_other_edges_signed_by_the_hub() {
    let (mut hub, alpha, beta) = start(|_| ());
    let agent = json!({ "role": "r", "capabilities": ["c"], "session_id": "s" });
    hub.accepted(alpha, event(ALPHA, "hub", "agent_registered", agent));
    let update = hub.envelopes(beta).remove(0);
    assert_eq!(
        [&update["origin_edge"], &update["event_type"]],
        [HUB, "hub_directory"]
    );
    assert_eq!(
        Envelope::parse(&update.to_string())
            .unwrap()
            .verify(&identity(HUB).public_key()),
        Ok(())
    );
    let agents = json!([{ "name": "planner", "role": "r", "capabilities": ["c"] }]);
    assert_eq!(
        update["event_body"]["edges"][0],
        json!({ "edge_id": ALPHA, "connected": true, "agents": agents })
    );
    assert!(hub.envelopes(alpha).is_empty());
}

#[test]
fn a_request_gets_one_answer_which_replaces_an_undelivered_one() {
    let (mut hub, alpha, _) = start(|config| config.limits.deliver_window = 1);
    for (kind, nonce) in [
        ("future", json!("0")),
        ("hub_ping", json!(0)),
        ("hub_ping", json!("1")),
        ("hub_ping", json!("2")),
        ("hub_ping", json!("3")),
    ] {
        hub.accepted(alpha, event(ALPHA, "hub", kind, json!({ "nonce": nonce })));
    }
    hub.ack(alpha, 1);
    hub.ack(alpha, 3);
    let pongs = hub.envelopes(alpha);
    assert_eq!(
        Vec::from_iter(pongs.iter().map(|pong| &pong["event_body"]["nonce"])),
        ["1", "3"]
    );
    hub.accepted(alpha, event(ALPHA, "hub", "hub_telemetry_request", json!({})));
    assert_eq!(hub.envelopes(alpha)[0]["event_body"]["submit_accepted"], 6);
}
