//! The series of `/metrics` (docs/reference/monitoring.md). Most are sums over atomics that the shards own. Labels come from closed
//! sets; none names a group, a workspace, a device or an address.
//!
//! Every series of `wealdrelay` exists here under the same name, since existing alerts use them. This is why many names
//! begin with `weald_relay_` instead of `drover_`.

use super::process;
use super::ready::Readiness;
use crate::base::logging;
use crate::config::Key;
use crate::server::running::{Counters, EXPORTS_MAX, Running, closed};
use crate::server::transfer::export::{last_backup_left_out, last_backup_s};
use drover_common::prometheus::{Page, Samples, by, counter, gauge, histogram};
use drover_engine::Cause;
use drover_engine::core::invariant;
use drover_engine::weald::metrics::{Counter, FRAME_NAMES, Limit, Metrics as EngineMetrics};
use drover_media::Reason;
use drover_transport::{CLOSE_REASON_LABELS, Relay};
use drover_wire::weald::error::Code;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::UNIX_EPOCH;

/// Renders the `/metrics` page.
pub(super) fn page(running: &Running, ready: &Readiness, frozen_groups: usize) -> String {
    let mut page = Page::default();
    status(&mut page, running, ready);
    indexes(&mut page, running);
    #[rustfmt::skip]
    page.add([
        counter("drover_invariant_violations_total", invariant::violations(), "Internal invariant violations. Each unloaded a realm and indicates a bug."),
        gauge("weald_relay_write_mode_full", running.writes(), "1 if WEALD_RELAY_WRITE_MODE is full, 0 if it is read_only."),
        gauge("weald_relay_frozen_groups", frozen_groups, "Groups frozen by a retention conflict."),
    ]);

    database_pool(&mut page, running);
    if let Some(counters) = running.counters() {
        connections(&mut page, &counters);
        sockets(&mut page, &counters);
        refusals(&mut page, &counters);
        frames(&mut page, &counters);
        engine(&mut page, &counters.engines);
        calls(&mut page, running, &counters);
        collector(&mut page, running, &counters.engines);
    }
    running.with_relay(|relay| shards(&mut page, relay));
    wakes(&mut page, running);
    #[rustfmt::skip]
    page.add([
        counter("drover_log_lines_lost_total", logging::lost(), "Log lines dropped because the output was blocked."),
    ]);

    for service in running.services() {
        service.metrics(&mut page);
    }
    process::add_store(&mut page, &running.store_dir());
    super::quic::metrics(running, &mut page);
    running.store.metrics(&mut page);
    super::store_version::metrics(&*running.store, &mut page);
    if let Some(link) = running.link() {
        super::link::metrics(&mut page, &link.metrics());
    }
    process::add(&mut page);
    page.0
}

/// The relay's build, its backups and its readiness.
fn status(page: &mut Page, running: &Running, ready: &Readiness) {
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("build", super::BUILD),
        ("digest", running.digest.as_str()),
    ];
    let started = running.started.duration_since(UNIX_EPOCH).unwrap_or_default();
    let data_dir = running.config.data_dir();
    let exports = EXPORTS_MAX - running.exports.available_permits();
    let up = [
        ("database", ready.database.is_ok().into()),
        ("storage", ready.storage.is_ok().into()),
    ];

    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_build_info", Samples::one(&build, 1.0), "Always 1; the labels give the version and the build digest."),
        gauge("weald_relay_start_time_seconds", started.as_secs_f64(), "Unix time at which the relay began to serve."),
        gauge("drover_last_backup_timestamp_seconds", last_backup_s(&data_dir), "Unix time at which an export of the whole relay last succeeded with this data folder; 0 if none has."),
        gauge("drover_last_backup_left_out_workspaces", last_backup_left_out(&data_dir), "Workspaces that the last backup with this data folder has left out, because their import had not finished."),
        gauge("drover_exports_running", exports, "Exports to which the relay is sending the records of its embedded store."),
        gauge("weald_relay_ready", ready.verdict, "1 if the relay is ready for reads and writes, as /readyz reports it, otherwise 0."),
        gauge("weald_relay_dependency_up", by("dependency", up), "1 if the last probe of the database or the object storage succeeded, otherwise 0."),
    ]);
}

/// The memory of the groups' indexes, and the work that their limit causes.
fn indexes(page: &mut Page, running: &Running) {
    let counts = running.directory.index_counts();
    #[rustfmt::skip]
    page.add([
        gauge("drover_index_bytes", running.directory.index_bytes(), "Bytes of memory used by the group indexes and cached handshakes of all shards."),
        counter("drover_index_loads_total", counts.loads.load(Relaxed), "Group indexes loaded, at their first use or again after an eviction."),
        counter("drover_index_entries_read_total", counts.entries_read.load(Relaxed), "Entries read from the store into group indexes."),
        counter("drover_index_file_searches_total", counts.searches.load(Relaxed), "Messages whose check for a duplicate needed the id files."),
        counter("drover_index_file_rebuilds_total", counts.rebuilds.load(Relaxed), "Times that a group's id files were stale, damaged or lost, and were discarded."),
        counter("drover_index_file_write_failures_total", counts.failed_writes.load(Relaxed), "Failed writes of id files. The ids stay in memory meanwhile."),
    ]);
}

fn database_pool(page: &mut Page, running: &Running) {
    let (open, in_use) = running.store.connections();
    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_db_pool_size", running.config.number(Key::DbPoolSize), "The value of WEALD_RELAY_DB_POOL_SIZE, which limits nothing."),
        gauge("weald_relay_db_pool_connections", open, "Database connections: one per shard of each connected node, or 0 with the embedded store."),
        gauge("weald_relay_db_pool_in_use", in_use, "Database requests in flight, up to the number of connections."),
    ]);
}

/// Clients' connections: those that are open, and why others were refused or closed.
fn connections(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let ready = sum(&counters.engines, |e| &e.ready);
    let states = [
        ("unauthenticated", t.connections.saturating_sub(ready)),
        ("ready", ready),
    ];

    // `source_share` is the limit on the unauthenticated connections of one client address.
    let refused = [
        ("cap", t.refused_ceiling),
        ("source_share", t.refused_share),
        ("malformed", t.refused_malformed),
        ("stopping", t.refused_stopping),
    ];

    // Broken framing, oversized messages and I/O errors have counters of their own, outside those that `closed` reads.
    let ended = CLOSE_REASON_LABELS.iter().map(|reason| {
        let broken_framing_or_oversize = if *reason == "protocol" {
            t.transport_failures + t.oversize
        } else {
            0
        };
        (*reason, closed(t, reason) + broken_framing_or_oversize)
    });
    let ended = ended.chain([("io", t.peer_lost)]);

    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_connections", by("state", states), "Open client connections, by authentication state."),
        counter("weald_relay_connections_refused_total", by("reason", refused), "WebSocket upgrades refused, by reason. The connection limits are cap and source_share; malformed includes an invalid X-Forwarded-For header."),
        counter("weald_relay_connections_closed_total", by("reason", ended), "Connections closed, by reason."),
        counter("weald_relay_connections_closed_handshake_deadline_total", closed(t, "handshake_deadline"), "Connections closed because they did not authenticate in time."),
        counter("weald_relay_connections_closed_idle_deadline_total", closed(t, "idle_deadline"), "Connections closed because they were idle and did not answer a ping."),
    ]);
}

/// What happens below the protocols: accepts, scheduling and TLS.
fn sockets(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let accepts = [
        ("accepted", t.accepted),
        ("failed", t.accept_errors),
        ("no_descriptor", t.accept_descriptor_limit),
        // These were closed at once, because too many others had not finished their handshake.
        ("half_open", t.accept_half_open),
    ];
    let deferred = [
        ("fresh", t.deferred_fresh),
        ("slow", t.deferred_slow),
        ("long", t.deferred_long),
        ("idle", t.deferred_idle),
    ];
    let tls = [("done", t.tls_handshakes), ("failed", t.tls_failures)];

    #[rustfmt::skip]
    page.add([
        counter("weald_relay_accepts_total", by("result", accepts), "Incoming TCP connections, by result of the accept."),
        counter("weald_relay_deferred_shares_total", by("reason", deferred), "Times that fair scheduling postponed a connection's input, by reason: not yet upgraded (fresh), expensive earlier input (slow), a large message (long), or earlier input that made no progress (idle)."),
        gauge("weald_relay_sockets", t.sockets, "Open sockets of any kind."),
        counter("weald_relay_tls_handshakes_total", by("result", tls), "TLS handshakes completed (done), and connections ended by a TLS error during or after the handshake (failed)."),
        counter("weald_relay_tls_reload_failures_total", t.tls_reload_failures, "Failed reloads of the TLS certificate or key. The previous pair stays in use."),
        counter("weald_relay_connections_migrated_total", t.migrated, "Connections moved to another shard."),
    ]);
}

fn refusals(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let counted_apart = Limit::ALL
        .iter()
        .map(|(limit, label)| (*label, sum(&counters.engines, |e| e.refusals(*limit))));
    let refusals = counted_apart.chain([
        ("connections", t.refused_ceiling),
        ("source_share", t.refused_share),
        ("half_open", t.accept_half_open),
        ("open_files", t.accept_descriptor_limit),
    ]);

    #[rustfmt::skip]
    page.add([
        counter("drover_refusals_total", by("limit", refusals), "Requests and connections refused, by the limit that they reached."),
    ]);
}

fn frames(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let bytes = [("in", t.bytes_in), ("out", t.bytes_out)];

    let mut frames = Samples::default();
    for (tag, label) in FRAME_NAMES.iter().enumerate() {
        let count = sum(&counters.engines, |e| &e.frames_in[tag]);
        frames.push(&[("direction", "in"), ("tag", label)], count as f64);
    }
    frames.push(&[("direction", "out"), ("tag", "any")], t.messages_out as f64);

    let mut errors = Samples::default();
    for (place, code) in Code::ALL.iter().enumerate() {
        let count = sum(&counters.engines, |e| &e.errors_sent[place]);
        let labels = [("class", code.class().as_str()), ("code", code.as_str())];
        errors.push(&labels, count as f64);
    }

    #[rustfmt::skip]
    page.add([
        counter("weald_relay_frames_total", frames, "Frames received, by type, and frames sent, of all types together."),
        counter("weald_relay_frame_bytes_total", by("direction", bytes), "Bytes read from and written to client sockets, framing and TLS included."),
        counter("weald_relay_errors_sent_total", errors, "ERROR frames sent, by class and code."),
        counter("weald_relay_shard_turns_total", t.turns, "Event loop iterations of all shards."),
        gauge("drover_receive_slots", t.receive_slots, "Receive buffers provided to io_uring."),
        counter("drover_receive_slots_renewed_total", t.receive_slots_renewed, "io_uring receive buffers reallocated because a message still referenced the old memory."),
        counter("drover_receive_starved_total", t.receive_starved, "io_uring receives resubmitted because no buffer was free."),
    ]);
}

fn engine(page: &mut Page, engines: &[Arc<EngineMetrics>]) {
    let log_bytes = [("used", sum(engines, |e| &e.log_bytes))];
    #[rustfmt::skip]
    page.add([
        counter("weald_relay_envelopes_accepted_total", sum(engines, |e| &e.envelopes_accepted), "Envelopes stored durably."),
        counter("weald_relay_envelopes_duplicate_total", sum(engines, |e| &e.envelopes_duplicate), "Duplicate envelopes, acknowledged with their original sequence number."),
        counter("weald_relay_fanout_frames_total", sum(engines, |e| &e.fanout_frames), "PUSH and HANDSHAKE frames queued for subscribers."),
        counter("weald_relay_subscriber_downgrades_total", sum(engines, |e| &e.subscriber_downgrades), "Times that a subscriber fell behind and was told to reconcile."),
        counter("weald_relay_live_shed_total", sum(engines, |e| &e.live_shed), "LIVE and CALL frames dropped because the recipient's queue was full."),
        counter("weald_relay_recon_rounds_total", sum(engines, |e| &e.recon_rounds), "Reconciliation rounds answered."),
        counter("weald_relay_commits_total", sum(engines, |e| &e.commits), "Write batches committed to the store."),
        counter("weald_relay_commits_failed_total", sum(engines, |e| &e.commits_failed), "Write batches that failed to commit."),
        counter("weald_relay_oversized_outbound_frames_total", sum(engines, |e| &e.oversized_outbound_frames), "Outbound frames that exceeded the maximum frame size. Each indicates a bug."),
        gauge("drover_media_bytes", sum(engines, |e| &e.media_bytes), "Stored and reserved media bytes of the workspaces that are loaded, updated every ten seconds."),
        gauge("weald_relay_log_bytes", by("kind", log_bytes), "Stored envelope and handshake bytes of the workspaces that are loaded."),
    ]);
}

/// Calls, MEDIA frames, and the bytes forwarded and copied.
fn calls(page: &mut Page, running: &Running, counters: &Counters) {
    let engines = &counters.engines;
    let copied_bytes = counters.transport.copied_bytes + sum(engines, |e| &e.media_copied_bytes);

    // Each of these two counts is exported twice: by result, and under the name that `wealdrelay` gives it.
    let shed = counters.transport.media_shed;
    let denied = sum(engines, |e| &e.media_denied);
    let frames = [
        ("forwarded", sum(engines, |e| &e.media_forwarded)),
        ("shed", shed),
        ("denied", denied),
    ];
    let reasons = Reason::ALL.map(Reason::label);
    let dropped = reasons.into_iter().zip(counters.transport.media_shed_by_reason);

    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_calls_open", running.calls_open(), "Calls in progress."),
        counter("weald_relay_calls_share_refused_total", sum(engines, |e| &e.calls_share_refused), "Calls refused because the connection reached its limit of concurrent calls."),
        counter("weald_relay_call_media_shed_total", shed, "MEDIA frames dropped because the recipient's queue was full or they were too old."),
        counter("weald_relay_call_media_denied_total", denied, "MEDIA frames refused because the sender is not in the call."),
        counter("weald_relay_media_frames_total", by("result", frames), "MEDIA frames, by result: queued for a recipient (forwarded), dropped from that queue (shed), or sent from outside the call (denied)."),
        counter("drover_media_frames_dropped_total", by("reason", dropped), "MEDIA frames dropped for a recipient, by reason. A frame that grew too old counts for what it waited for, such as `window`."),
        counter("weald_relay_media_forwarded_bytes_total", sum(engines, |e| &e.media_forwarded_bytes), "Bytes of MEDIA frames queued for recipients."),
        counter("weald_relay_copied_bytes_total", copied_bytes, "Bytes of outbound messages copied before being written to a socket."),
    ]);
}

fn collector(page: &mut Page, running: &Running, engines: &[Arc<EngineMetrics>]) {
    // Only shard 0 records the time of a pass, so the sum over the shards is that time.
    let passed_s = sum(engines, |e| &e.collector_passed_ms) as f64 / 1000.0;

    let (objects, uploads) = running.media.get().map_or((0, 0), |media| media.collected());
    let deleted = [
        ("blob", objects),
        ("multipart", uploads),
        ("handle", sum(engines, |e| &e.collected_handles)),
        ("prior_wrap", sum(engines, |e| &e.collected_prior_wraps)),
        ("handoff", sum(engines, |e| &e.collected_handoffs)),
        ("key_package", sum(engines, |e| &e.collected_key_packages)),
        ("reservation", sum(engines, |e| &e.collected_reservations)),
        ("invite", sum(engines, |e| &e.collected_invites)),
    ];

    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_collector_last_success_timestamp_seconds", passed_s, "Unix time at which the last garbage collection pass without errors ended, or 0 if there was none."),
        counter("weald_relay_collector_deleted_total", by("kind", deleted), "Expired items removed by garbage collection, by kind."),
    ]);
}

/// How busy the shards are, how long they wait for the store, and why they have ended connections or refused requests.
fn shards(page: &mut Page, relay: &Relay) {
    let mut busy = Samples::default();
    for (shard, seconds) in relay.busy_seconds().into_iter().enumerate() {
        busy.push(&[("shard", &shard.to_string())], seconds);
    }

    let log = relay.causes();
    let causes = Cause::ALL.iter().map(|&cause| (cause.name(), log.count(cause)));

    #[rustfmt::skip]
    page.add([
        counter("drover_media_frames_held_total", relay.media_held(), "MEDIA frames that waited to share a write, because their shard was short of time. See DROVER_MEDIA_HOLD_MS."),
        histogram("drover_shard_turn_seconds", relay.turn_durations(), "Duration of an event loop iteration, excluding the wait for events."),
        histogram("drover_shard_long_turn_cpu_seconds", relay.long_turn_cpu(), "CPU time of the event loop iterations that took 1 ms or more. It leaves out the time that a shard waited for a core."),
        histogram("drover_commit_seconds", relay.commit_durations(), "Time from handing a batch of messages to the store until its answer."),
        counter("drover_shard_busy_seconds_total", busy, "Time that each shard has worked. Its rate is the shard's load, from 0 to 1."),
        counter("drover_causes_total", by("cause", causes), "Connections that ended and requests that were refused, by cause. A refusal that ends its connection counts once."),
    ]);
}

/// Push notification metrics; all zero with push off.
fn wakes(page: &mut Page, running: &Running) {
    let counted = running.ringer.as_ref().map(|ringer| ringer.counted());
    let counted = counted.unwrap_or_default();
    let results = [
        ("sent", counted.sent),
        ("dropped", counted.dropped),
        ("failed", counted.failed),
        ("gone", counted.gone),
    ];

    #[rustfmt::skip]
    page.add([
        counter("weald_relay_wakes_total", by("result", results), "Wake-up requests for the push gateway, by result."),
        counter("weald_relay_wake_pauses_total", counted.pauses, "Times that the push gateway asked the relay to back off. The refused request is not retried."),
        gauge("weald_relay_wake_queue", counted.waiting, "Wake-up requests queued for the push gateway."),
        gauge("drover_wake_delay_seconds", counted.late_ms as f64 / 1000.0, "How long the most overdue wake has waited for the push gateway, beyond its coalescing window."),
    ]);
}

/// The sum of a counter over the shards.
pub(super) fn sum<T>(engines: &[Arc<T>], field: impl Fn(&T) -> &Counter) -> u64 {
    engines.iter().map(|engine| field(engine).get()).sum()
}
