//! What the hub keeps across crashes, restores and storage failures, and when it deletes it.

use crate::federation::rig::{Rig, start};
use crate::federation::*;
use drover_engine::core::{Answer, invariant};
use drover_engine::federation::{mark_restored, routing_log};
use drover_storage::{Store, wait};
use drover_test_host::{Fault, Hold, Kind};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Lets compaction finish, then returns everything in the store as text.
fn compacted(hub: &mut Rig) -> String {
    (0..4).for_each(|_| hub.pass(1000));
    let streams = wait(|done| hub.store.streams(None, None, 10, done)).unwrap();
    let records = streams
        .iter()
        .flat_map(|it| wait(|done| hub.store.read(it.stream, 0, 1000, 1 << 20, done)).unwrap());
    records
        .map(|record| String::from_utf8_lossy(&record.bytes).into_owned())
        .collect()
}

#[test]
fn a_crash_keeps_exactly_the_unacknowledged_entries() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.fill(alpha, BETA, 4);
    hub.ack(beta, 3);
    hub.fill(alpha, BETA, 1);
    let before = hub.take(beta, "deliver");
    for _ in 0..2 {
        hub.crash();
        let beta = hub.join(BETA);
        assert_eq!(hub.take(beta, "deliver"), before[3..]);
        assert_eq!(compacted(&mut hub).matches("top secret").count(), 2);
    }
}

#[test]
fn the_seen_set_outlives_the_envelope_until_72_hours_after_first_sight() {
    let (mut hub, alpha, beta) = start(|config| config.routing_log_retention_ms = 1);
    let (envelope, first_at) = (hub.accepted(alpha, message(ALPHA, BETA)), hub.host.now.wall);
    hub.ack(beta, 1);
    compacted(&mut hub);
    hub.crash();
    hub.host.now.wall = first_at + 72 * HOUR_MS - 1;
    let alpha = hub.join(ALPHA);
    assert_eq!(hub.submit(alpha, &envelope), "duplicate");
    hub.pass(1);
    hub.accepted(alpha, envelope);
}

#[test]
fn a_cursor_acknowledges_even_80_hours_later() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.fill(alpha, BETA, 3);
    hub.pass(80 * HOUR_MS);
    let beta = hub.join_at(BETA, hub.cursor(beta, 2));
    assert_eq!(hub.seqs(beta), [3]);
}

#[test]
fn a_hub_that_may_have_lost_data_starts_a_new_epoch_once() {
    for cause in ["import", "copy", "cursor"] {
        let (mut hub, alpha, old) = start(|_| ());
        hub.fill(alpha, BETA, 3);
        hub.ack(old, 1);
        match cause {
            "import" => mark_restored(&hub.store).unwrap(),
            "copy" => hub.config.first_seq = 1000,
            _ => {}
        }
        hub.crash();
        compacted(&mut hub);
        let [new, again] = [(); 2].map(|()| {
            hub.crash();
            let beta = hub.join_at(BETA, hub.cursor(old, if cause == "cursor" { 4 } else { 3 }));
            assert_eq!(hub.seqs(beta), [1, 2], "{cause}");
            hub.cursor(beta, 0)
        });
        assert!(new != hub.cursor(old, 0) && new == again, "{cause}");
    }
}

/// The edge's cursor is 5, as if it had received three entries that the rollback has taken from the store.
#[test]
fn a_rolled_back_hub_delivers_new_entries_whose_numbers_the_cursor_has_passed() {
    for new_entries in [1, 3, 6] {
        let (mut hub, alpha, old) = start(|_| ());
        hub.fill(alpha, BETA, 2);
        hub.ack(old, 2);
        hub.crash();
        let alpha = hub.join(ALPHA);
        let accepted = hub.fill(alpha, BETA, new_entries);

        let beta = hub.join_at(BETA, hub.cursor(old, 5));
        assert_eq!(hub.envelopes(beta), accepted);
        assert_ne!(hub.cursor(beta, 0), hub.cursor(old, 0));
    }
}

/// As above, but the hub is loaded again before the edge returns. The edge was connected when the store was copied, or
/// had left before.
#[test]
fn a_rollback_is_noticed_after_further_restarts() {
    for had_left in [false, true] {
        let (mut hub, alpha, old) = start(|_| ());
        hub.fill(alpha, BETA, 2);
        hub.ack(old, 2);
        if had_left {
            hub.send(old, json!({ "type": "bye", "reason": "" }));
        }

        let mut accepted = Vec::new();
        for _ in 0..3 {
            hub.crash();
            let alpha = hub.join(ALPHA);
            accepted.extend(hub.fill(alpha, BETA, 2));
            compacted(&mut hub);
        }
        hub.crash();
        let beta = hub.join_at(BETA, hub.cursor(old, 5));
        assert_eq!(hub.envelopes(beta), accepted, "had left: {had_left}");
    }
}

#[test]
fn what_is_queued_after_an_edge_has_left_does_not_count_as_sent() {
    for (cursor, keeps_epoch) in [(2, true), (3, false)] {
        let (mut hub, alpha, old) = start(|_| ());
        hub.fill(alpha, BETA, 2);
        hub.send(old, json!({ "type": "bye", "reason": "" }));
        hub.fill(alpha, BETA, 2);
        hub.crash();

        let beta = hub.join_at(BETA, hub.cursor(old, cursor));
        assert_eq!(hub.cursor(beta, 0) == hub.cursor(old, 0), keeps_epoch);
        assert_eq!(hub.seqs(beta).len(), if keeps_epoch { 2 } else { 4 });
    }
}

#[test]
fn a_crash_repeats_nothing_that_a_returned_edge_has_received_without_acknowledging() {
    let (mut hub, alpha, old) = start(|_| ());
    hub.send(old, json!({ "type": "bye", "reason": "" }));
    hub.fill(alpha, BETA, 2);
    let returned = hub.join_at(BETA, hub.cursor(old, 0));
    hub.fill(alpha, BETA, 1);
    assert_eq!(hub.seqs(returned), [1, 2, 3]);

    for _ in 0..2 {
        hub.crash();
        compacted(&mut hub);
    }
    let beta = hub.join_at(BETA, hub.cursor(old, 3));
    assert_eq!(
        (hub.seqs(beta), hub.cursor(beta, 0)),
        (vec![], hub.cursor(old, 0))
    );
}

#[test]
fn a_connection_costs_one_commit_before_its_first_delivery_and_deliveries_cost_none() {
    let (mut hub, alpha, old) = start(|_| ());
    hub.send(old, json!({ "type": "bye", "reason": "" }));
    hub.fill(alpha, BETA, 3);
    let commits_before = hub.host.store.calls(Kind::Append);

    hub.host.hold(Hold::Node(0));
    let beta = hub.join_at(BETA, hub.cursor(old, 0));
    assert!(hub.take(beta, "").is_empty());
    hub.host.release(Hold::Node(0));
    assert_eq!(hub.seqs(beta), [1, 2, 3]);
    assert_eq!(hub.host.store.calls(Kind::Append), commits_before + 1);
}

#[test]
fn on_a_full_disk_a_returning_edge_gets_its_outbox_but_no_edge_gets_a_new_epoch() {
    let (mut hub, alpha, old) = start(|_| ());
    hub.send(old, json!({ "type": "bye", "reason": "" }));
    hub.fill(alpha, BETA, 2);
    hub.host.store.down(&[Kind::Append], Fault::NotCommitted);

    let beta = hub.join_at(BETA, hub.cursor(old, 0));
    assert_eq!((hub.seqs(beta), hub.closed(beta)), (vec![1, 2], None));
    // The second attempt finds the epoch that the first has left in memory.
    for _ in 0..2 {
        let gamma = hub.join(GAMMA);
        hub.pass(1000);
        assert_eq!(hub.closed(gamma), Some(1011));
    }

    hub.host.store.up();
    hub.pass(1000);
    hub.crash();
    let beta = hub.join_at(BETA, hub.cursor(old, 2));
    assert_eq!(hub.cursor(beta, 0), hub.cursor(old, 0));
}

#[test]
fn a_restart_keeps_the_epoch_for_what_was_sent_before_it_or_since() {
    let (mut hub, alpha, old) = start(|_| ());
    hub.fill(alpha, BETA, 3);
    hub.crash();
    let alpha = hub.join(ALPHA);
    hub.fill(alpha, BETA, 2);

    for (cursor, rest) in [(3, &[4, 5][..]), (4, &[5])] {
        let beta = hub.join_at(BETA, hub.cursor(old, cursor));
        assert_eq!(hub.seqs(beta), rest);
        assert_eq!(hub.cursor(beta, 0), hub.cursor(old, 0));
    }
}

#[test]
fn an_epoch_that_begins_after_expired_entries_is_kept() {
    let (mut hub, _, old) = start(|config| config.outbox_retention_ms = HOUR_MS);
    hub.crash();
    let alpha = hub.join(ALPHA);
    hub.fill(alpha, BETA, 2);
    hub.pass(2 * HOUR_MS);

    let renewed = hub.join_at(BETA, hub.cursor(old, 1));
    assert_ne!(hub.cursor(renewed, 0), hub.cursor(old, 0));
    let again = hub.join_at(BETA, hub.cursor(renewed, 0));
    assert_eq!(hub.cursor(again, 0), hub.cursor(renewed, 0));
}

#[test]
fn only_the_route_remains_after_delivery_and_only_for_a_week() {
    let (mut hub, alpha, beta) = start(|_| ());
    let envelope = hub.accepted(alpha, message(ALPHA, BETA));
    hub.ack(beta, 1);
    let stored = compacted(&mut hub);
    assert!(
        ["top secret", "planner", "builder"]
            .iter()
            .all(|text| !stored.contains(text))
    );
    hub.pass(167 * HOUR_MS);
    let (_, route) = routing_log(&hub.store, 0).unwrap().remove(0);
    assert_eq!(
        [
            Uuid(route.event_id).to_string(),
            route.origin_edge,
            route.target_edge,
            route.created_at
        ],
        ["event_id", "origin_edge", "target_edge", "created_at"].map(|key| envelope[key].clone())
    );
    hub.pass(HOUR_MS);
    assert_eq!(routing_log(&hub.store, 0), Ok(vec![]));
}

#[test]
fn an_expired_entry_is_deleted_and_its_number_is_not_reused() {
    let (mut hub, alpha, _) = start(|_| ());
    hub.fill(alpha, GAMMA, 1);
    hub.pass(168 * HOUR_MS);
    assert!(!compacted(&mut hub).contains("top secret"));
    hub.crash();
    let (alpha, gamma) = (hub.join(ALPHA), hub.join(GAMMA));
    hub.fill(alpha, GAMMA, 1);
    assert_eq!(hub.seqs(gamma), [2]);
}

#[test]
fn a_shutdown_acknowledges_only_after_the_commit_and_keeps_the_epoch() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.host.hold(Hold::Node(0));
    hub.submit(alpha, message(ALPHA, BETA));
    hub.host.drain();
    assert!(hub.take(alpha, "").is_empty() && !hub.host.drained());
    hub.host.release(Hold::Node(0));
    assert_eq!(
        Vec::from_iter(hub.take(alpha, "").iter().map(|frame| &frame["type"])),
        ["submit_ack", "bye"]
    );
    assert_eq!((hub.closed(alpha), hub.host.drained()), (Some(1001), true));
    hub.crash();
    let back = hub.join(BETA);
    assert_eq!(
        (hub.seqs(back), hub.cursor(back, 0)),
        (vec![1], hub.cursor(beta, 0))
    );
}

#[test]
fn a_failed_commit_is_undone_and_reported_as_a_change_of_health() {
    let (mut hub, alpha, beta) = start(|_| ());
    let envelope = message(ALPHA, BETA);
    hub.host.store.fail_next(Kind::Append, Fault::NotCommitted);
    assert_eq!(
        (&*hub.submit(alpha, &envelope), hub.metrics.ready.get()),
        ("UNAVAILABLE", 0)
    );
    hub.pass(1000);
    assert_eq!(hub.metrics.ready.get(), 1);
    hub.accepted(alpha, envelope);
    assert_eq!(hub.seqs(beta), [1]);
    for (ms, status) in [(1000, Some("degraded")), (59_000, None), (1000, Some("ok"))] {
        hub.pass(ms);
        assert_eq!(
            hub.envelopes(alpha)
                .first()
                .and_then(|health| health["event_body"]["status"].as_str()),
            status
        );
    }
}

#[test]
fn an_unknown_outcome_is_settled_by_reloading() {
    let (mut hub, alpha, _) = start(|_| ());
    let envelope = message(ALPHA, BETA);
    hub.host.store.fail_next(Kind::Append, Fault::UnknownKept);
    assert_eq!(
        (&*hub.submit(alpha, &envelope), hub.closed(alpha)),
        ("INTERNAL", Some(1011))
    );
    hub.pass(1000);
    let (alpha, beta) = (hub.join(ALPHA), hub.join(BETA));
    assert_eq!(
        (&*hub.submit(alpha, &envelope), hub.seqs(beta)),
        ("duplicate", vec![1])
    );
}

#[test]
fn the_directory_survives_compaction_and_a_removed_agent_leaves_no_record() {
    let (mut hub, alpha, _) = start(|_| ());
    let body = json!({ "role": "r", "capabilities": [], "session_id": "s" });
    for (name, kind) in [
        ("stays", "agent_registered"),
        ("leaves", "agent_registered"),
        ("leaves", "agent_unregistered"),
    ] {
        hub.accepted(
            alpha,
            custom(
                ALPHA,
                "hub",
                json!({ "sender_agent": name, "event_type": kind, "event_body": body }),
            ),
        );
    }
    hub.pass(200 * HOUR_MS);
    assert!(!compacted(&mut hub).contains("leaves"));
    hub.crash();
    let gamma = hub.join(GAMMA);
    hub.accepted(gamma, event(GAMMA, "hub", "hub_directory_request", json!({})));
    assert_eq!(
        hub.envelopes(gamma)[0]["event_body"]["edges"][0]["agents"][0]["name"],
        "stays"
    );
}

#[test]
fn a_broken_invariant_drops_the_realm_and_acknowledges_nothing() {
    for wrong in [Answer::Head(Ok(None)), Answer::Append(Vec::new())] {
        let (mut hub, alpha, beta) = start(|_| ());
        let (kept, envelope) = (hub.accepted(alpha, message(ALPHA, GAMMA)), message(ALPHA, GAMMA));
        hub.host.hold(Hold::Node(0));
        hub.submit(alpha, &envelope);
        let before = invariant::violations();
        // With debug assertions the report panics, after the realm has been dropped.
        let reported = catch_unwind(AssertUnwindSafe(|| hub.host.forge_answer(Kind::Append, wrong)));
        hub.host.pump();
        assert_eq!(reported.is_err(), cfg!(debug_assertions));
        assert_eq!(invariant::violations(), before + 1);
        assert_eq!((&*hub.verdicts(alpha), hub.metrics.ready.get()), ("INTERNAL", 0));
        assert_eq!([hub.closed(alpha), hub.closed(beta)], [Some(1011); 2]);

        hub.host.release(Hold::Node(0));
        hub.pass(1000);
        let (alpha, gamma) = (hub.join(ALPHA), hub.join(GAMMA));
        let retried = hub.accepted(alpha, envelope);
        assert_eq!(hub.envelopes(gamma), [kept, retried]);
    }
}

#[test]
fn on_a_short_disk_only_envelopes_for_absent_edges_are_refused() {
    let (mut rig, alpha, _) = start(|_| ());
    let mut submit_with = |room_bytes, target| {
        rig.disk_budget.measure(|| room_bytes);
        rig.submit(alpha, message(ALPHA, target))
    };
    assert_eq!(submit_with(0, GAMMA), "OUTBOX_FULL");
    assert_eq!(submit_with(0, BETA), "accepted");
    // Each commit gives its reservation back.
    for _ in 0..3 {
        assert_eq!(submit_with(1000, GAMMA), "accepted");
    }
}
