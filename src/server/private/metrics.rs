//! The series of `/metrics` (docs/reference/monitoring.md). Most are sums over atomics that the shards own. Labels come from closed
//! sets; none names a group, a workspace, a device or an address.
//!
//! Every series of `wealdrelay` exists here under the same name, since existing alerts use them. This is why many names
//! begin with `weald_relay_` instead of `drover_`.

use super::process;
use super::ready::Readiness;
use crate::config::Key;
use crate::server::running::{Counters, Running, closed};
use drover_common::prometheus::Page;
use drover_engine::Cause;
use drover_engine::weald::metrics::{Counter, FRAME_NAMES, Limit, Metrics as EngineMetrics};
use drover_transport::{CLOSE_REASON_LABELS, Relay};
use drover_wire::weald::error::Code;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

/// Renders the `/metrics` page.
pub(super) fn page(running: &Running, ready: &Readiness, frozen_groups: usize) -> String {
    let mut page = Page::default();
    page.family(
        "weald_relay_build_info",
        "gauge",
        "Always 1; the labels give the version and the build digest.",
    );
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("build", super::BUILD),
        ("digest", running.digest.as_str()),
    ];
    page.sample("weald_relay_build_info", &build, 1.0);
    let started = running
        .started
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64());
    page.gauge(
        "weald_relay_start_time_seconds",
        "Unix time at which the relay began to serve.",
        started,
    );
    page.gauge(
        "drover_last_backup_timestamp_seconds",
        "Unix time at which an export of the whole relay last succeeded with this data folder; 0 if none has.",
        crate::server::transfer::export::last_backup_s(&running.config.data_dir()) as f64,
    );
    page.gauge(
        "drover_last_backup_left_out_workspaces",
        "Workspaces that the last backup with this data folder has left out, because their import had not finished.",
        crate::server::transfer::export::last_backup_left_out(&running.config.data_dir()) as f64,
    );
    page.gauge(
        "drover_exports_running",
        "Exports to which the relay is sending the records of its embedded store.",
        (crate::server::running::EXPORTS_MAX - running.exports.available_permits()) as f64,
    );

    page.gauge(
        "weald_relay_ready",
        "1 if the relay is ready for reads and writes, as /readyz reports it, otherwise 0.",
        f64::from(ready.verdict),
    );
    let up = [
        ("database", ready.database.is_ok().into()),
        ("storage", ready.storage.is_ok().into()),
    ];
    page.by(
        "weald_relay_dependency_up",
        "gauge",
        "1 if the last probe of the database or the object storage succeeded, otherwise 0.",
        "dependency",
        up,
    );

    indexes(&mut page, running);
    page.counter(
        "drover_invariant_violations_total",
        "Internal invariant violations. Each unloaded a realm and indicates a bug.",
        drover_engine::core::invariant::violations() as f64,
    );
    page.gauge(
        "weald_relay_write_mode_full",
        "1 if WEALD_RELAY_WRITE_MODE is full, 0 if it is read_only.",
        f64::from(running.writes()),
    );
    page.gauge(
        "weald_relay_frozen_groups",
        "Groups frozen by a retention conflict.",
        frozen_groups as f64,
    );

    database_pool(&mut page, running);
    if let Some(counters) = running.counters() {
        connections(&mut page, &counters);
        refusals(&mut page, &counters);
        frames(&mut page, &counters);
        engine(&mut page, &counters);
        calls(&mut page, running, &counters);
        collector(&mut page, running, &counters.engines);
    }
    running.with_relay(|relay| shards(&mut page, relay));
    running.with_relay(|relay| causes(&mut page, relay));
    wakes(&mut page, running);
    page.counter(
        "drover_log_lines_lost_total",
        "Log lines dropped because the output was blocked.",
        crate::base::logging::lost() as f64,
    );

    for service in running.services() {
        service.metrics(&mut page);
    }
    process::add_store(&mut page, &running.store_dir());
    super::quic::metrics(running, &mut page);
    running.store.metrics(&mut page.0);
    super::store_version::metrics(&*running.store, &mut page);
    if let Some(link) = running.link() {
        super::link::metrics(&mut page, &link.metrics());
    }
    process::add(&mut page);
    page.0
}

/// The memory of the groups' indexes, and the work that their limit causes.
fn indexes(page: &mut Page, running: &Running) {
    page.gauge(
        "drover_index_bytes",
        "Bytes of memory used by the group indexes and cached handshakes of all shards.",
        running.directory.index_bytes() as f64,
    );

    let counts = running.directory.index_counts();
    for (name, help, count) in [
        (
            "drover_index_loads_total",
            "Group indexes loaded, at their first use or again after an eviction.",
            &counts.loads,
        ),
        (
            "drover_index_entries_read_total",
            "Entries read from the store into group indexes.",
            &counts.entries_read,
        ),
        (
            "drover_index_file_searches_total",
            "Messages whose check for a duplicate needed the id files.",
            &counts.searches,
        ),
        (
            "drover_index_file_rebuilds_total",
            "Times that a group's id files were stale, damaged or lost, and were discarded.",
            &counts.rebuilds,
        ),
        (
            "drover_index_file_write_failures_total",
            "Failed writes of id files. The ids stay in memory meanwhile.",
            &counts.failed_writes,
        ),
    ] {
        page.counter(name, help, count.load(Ordering::Relaxed) as f64);
    }
}

/// How busy the shards are, and how long they wait for the store.
fn shards(page: &mut Page, relay: &Relay) {
    page.counter(
        "drover_media_frames_held_total",
        "MEDIA frames that waited to share a write, because their shard was short of time. See DROVER_MEDIA_HOLD_MS.",
        relay.media_held() as f64,
    );

    for (name, help, histogram) in [
        (
            "drover_shard_turn_seconds",
            "Duration of an event loop iteration, excluding the wait for events.",
            relay.turn_durations(),
        ),
        (
            "drover_shard_long_turn_cpu_seconds",
            "CPU time of the event loop iterations that took 1 ms or more. It leaves out the time that a shard waited for a core.",
            relay.long_turn_cpu(),
        ),
        (
            "drover_commit_seconds",
            "Time from handing a batch of messages to the store until its answer.",
            relay.commit_durations(),
        ),
    ] {
        page.family(name, "histogram", help);
        page.histogram(name, &[], &histogram.buckets, histogram.sum);
    }

    let name = "drover_shard_busy_seconds_total";
    page.family(
        name,
        "counter",
        "Time that each shard has worked. Its rate is the shard's load, from 0 to 1.",
    );
    for (shard, seconds) in relay.busy_seconds().into_iter().enumerate() {
        page.sample(name, &[("shard", &shard.to_string())], seconds);
    }
}

fn refusals(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let counted_apart = Limit::ALL
        .iter()
        .map(|(limit, label)| (*label, sum(&counters.engines, |e| e.refusals(*limit))));
    let others = [
        ("connections", t.refused_ceiling),
        ("source_share", t.refused_share),
        ("half_open", t.accept_half_open),
        ("open_files", t.accept_descriptor_limit),
    ];
    let help = "Requests and connections refused, by the limit that they reached.";
    page.by(
        "drover_refusals_total",
        "counter",
        help,
        "limit",
        counted_apart.chain(others),
    );
}

fn causes(page: &mut Page, relay: &Relay) {
    let log = relay.causes();
    page.by("drover_causes_total", "counter", "Connections that ended and requests that were refused, by cause. A refusal that ends its connection counts once.", "cause",
        Cause::ALL.iter().map(|&cause| (cause.name(), log.count(cause))));
}

fn database_pool(page: &mut Page, running: &Running) {
    let (open, in_use) = running.store.connections();
    let help = "The value of WEALD_RELAY_DB_POOL_SIZE, which limits nothing.";
    page.gauge(
        "weald_relay_db_pool_size",
        help,
        running.config.number(Key::DbPoolSize) as f64,
    );
    let help = "Database connections: one per shard of each connected node, or 0 with the embedded store.";
    page.gauge("weald_relay_db_pool_connections", help, open as f64);
    let help = "Database requests in flight, up to the number of connections.";
    page.gauge("weald_relay_db_pool_in_use", help, in_use as f64);
}

fn connections(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let ready = sum(&counters.engines, |e| &e.ready);
    let states = [
        ("unauthenticated", t.connections.saturating_sub(ready)),
        ("ready", ready),
    ];
    page.by(
        "weald_relay_connections",
        "gauge",
        "Open client connections, by authentication state.",
        "state",
        states,
    );

    // `source_share` is the limit on the unauthenticated connections of one client address.
    let refused = [
        ("cap", t.refused_ceiling),
        ("source_share", t.refused_share),
        ("malformed", t.refused_malformed),
        ("stopping", t.refused_stopping),
    ];
    let help = "WebSocket upgrades refused, by reason. The connection limits are cap and source_share; malformed includes an invalid X-Forwarded-For header.";
    page.by(
        "weald_relay_connections_refused_total",
        "counter",
        help,
        "reason",
        refused,
    );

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
    page.by(
        "weald_relay_connections_closed_total",
        "counter",
        "Connections closed, by reason.",
        "reason",
        ended,
    );
    page.counter(
        "weald_relay_connections_closed_handshake_deadline_total",
        "Connections closed because they did not authenticate in time.",
        closed(t, "handshake_deadline") as f64,
    );
    page.counter(
        "weald_relay_connections_closed_idle_deadline_total",
        "Connections closed because they were idle and did not answer a ping.",
        closed(t, "idle_deadline") as f64,
    );

    let accepts = [
        ("accepted", t.accepted),
        ("failed", t.accept_errors),
        ("no_descriptor", t.accept_descriptor_limit),
        // These were closed at once, because too many others had not finished their handshake.
        ("half_open", t.accept_half_open),
    ];
    page.by(
        "weald_relay_accepts_total",
        "counter",
        "Incoming TCP connections, by result of the accept.",
        "result",
        accepts,
    );
    let deferred = [
        ("fresh", t.deferred_fresh),
        ("slow", t.deferred_slow),
        ("long", t.deferred_long),
        ("idle", t.deferred_idle),
    ];
    page.by(
        "weald_relay_deferred_shares_total",
        "counter",
        "Times that fair scheduling postponed a connection's input, by reason: not yet upgraded (fresh), expensive earlier input (slow), a large message (long), or earlier input that made no progress (idle).",
        "reason",
        deferred,
    );

    page.gauge(
        "weald_relay_sockets",
        "Open sockets of any kind.",
        t.sockets as f64,
    );
    let tls = [("done", t.tls_handshakes), ("failed", t.tls_failures)];
    page.by(
        "weald_relay_tls_handshakes_total",
        "counter",
        "TLS handshakes completed (done), and connections ended by a TLS error during or after the handshake (failed).",
        "result",
        tls,
    );
    let help = "Failed reloads of the TLS certificate or key. The previous pair stays in use.";
    page.counter(
        "weald_relay_tls_reload_failures_total",
        help,
        t.tls_reload_failures as f64,
    );
    page.counter(
        "weald_relay_connections_migrated_total",
        "Connections moved to another shard.",
        t.migrated as f64,
    );
}

fn frames(page: &mut Page, counters: &Counters) {
    let t = &counters.transport;
    let name = "weald_relay_frames_total";
    page.family(
        name,
        "counter",
        "Frames received, by type, and frames sent, of all types together.",
    );
    for (tag, label) in FRAME_NAMES.iter().enumerate() {
        let count = sum(&counters.engines, |e| &e.frames_in[tag]);
        page.sample(name, &[("direction", "in"), ("tag", label)], count as f64);
    }
    page.sample(
        name,
        &[("direction", "out"), ("tag", "any")],
        t.messages_out as f64,
    );

    let bytes = [("in", t.bytes_in), ("out", t.bytes_out)];
    let help = "Bytes read from and written to client sockets, framing and TLS included.";
    page.by(
        "weald_relay_frame_bytes_total",
        "counter",
        help,
        "direction",
        bytes,
    );

    let name = "weald_relay_errors_sent_total";
    page.family(name, "counter", "ERROR frames sent, by class and code.");
    for (place, code) in Code::ALL.iter().enumerate() {
        let count = sum(&counters.engines, |e| &e.errors_sent[place]);
        page.sample(
            name,
            &[("class", code.class().as_str()), ("code", code.as_str())],
            count as f64,
        );
    }

    page.counter(
        "weald_relay_shard_turns_total",
        "Event loop iterations of all shards.",
        t.turns as f64,
    );
    page.gauge(
        "drover_receive_slots",
        "Receive buffers provided to io_uring.",
        t.receive_slots as f64,
    );
    page.counter(
        "drover_receive_slots_renewed_total",
        "io_uring receive buffers reallocated because a message still referenced the old memory.",
        t.receive_slots_renewed as f64,
    );
    page.counter(
        "drover_receive_starved_total",
        "io_uring receives resubmitted because no buffer was free.",
        t.receive_starved as f64,
    );
}

fn engine(page: &mut Page, counters: &Counters) {
    type Field = fn(&EngineMetrics) -> &Counter;
    let engines = &counters.engines;
    let counters: [(&str, &str, Field); 9] = [
        ("envelopes_accepted_total", "Envelopes stored durably.", |e| {
            &e.envelopes_accepted
        }),
        (
            "envelopes_duplicate_total",
            "Duplicate envelopes, acknowledged with their original sequence number.",
            |e| &e.envelopes_duplicate,
        ),
        (
            "fanout_frames_total",
            "PUSH and HANDSHAKE frames queued for subscribers.",
            |e| &e.fanout_frames,
        ),
        (
            "subscriber_downgrades_total",
            "Times that a subscriber fell behind and was told to reconcile.",
            |e| &e.subscriber_downgrades,
        ),
        (
            "live_shed_total",
            "LIVE and CALL frames dropped because the recipient's queue was full.",
            |e| &e.live_shed,
        ),
        ("recon_rounds_total", "Reconciliation rounds answered.", |e| {
            &e.recon_rounds
        }),
        ("commits_total", "Write batches committed to the store.", |e| {
            &e.commits
        }),
        (
            "commits_failed_total",
            "Write batches that failed to commit.",
            |e| &e.commits_failed,
        ),
        (
            "oversized_outbound_frames_total",
            "Outbound frames that exceeded the maximum frame size. Each indicates a bug.",
            |e| &e.oversized_outbound_frames,
        ),
    ];
    for (name, help, field) in counters {
        page.counter(&format!("weald_relay_{name}"), help, sum(engines, field) as f64);
    }

    page.gauge(
        "drover_media_bytes",
        "Stored and reserved media bytes of the workspaces that are loaded, updated every ten seconds.",
        sum(engines, |e| &e.media_bytes) as f64,
    );
    let used = [("used", sum(engines, |e| &e.log_bytes))];
    page.by(
        "weald_relay_log_bytes",
        "gauge",
        "Stored envelope and handshake bytes of the workspaces that are loaded.",
        "kind",
        used,
    );
}

/// Calls, MEDIA frames, and the bytes forwarded and copied.
fn calls(page: &mut Page, running: &Running, counters: &Counters) {
    let engines = &counters.engines;
    page.gauge(
        "weald_relay_calls_open",
        "Calls in progress.",
        running.calls_open() as f64,
    );
    // The share is the part of the relay's calls that one connection may take.
    let refused = sum(engines, |e| &e.calls_share_refused);
    let help = "Calls refused because the connection reached its limit of concurrent calls.";
    page.counter("weald_relay_calls_share_refused_total", help, refused as f64);

    // Each of these two counts is exported twice: by result, and under the name that `wealdrelay` gives it.
    let shed = counters.transport.media_shed;
    let denied = sum(engines, |e| &e.media_denied);
    let help = "MEDIA frames dropped because the recipient's queue was full or they were too old.";
    page.counter("weald_relay_call_media_shed_total", help, shed as f64);
    let help = "MEDIA frames refused because the sender is not in the call.";
    page.counter("weald_relay_call_media_denied_total", help, denied as f64);
    let frames = [
        ("forwarded", sum(engines, |e| &e.media_forwarded)),
        ("shed", shed),
        ("denied", denied),
    ];
    let help = "MEDIA frames, by result: queued for a recipient (forwarded), dropped from that queue (shed), or sent from outside the call (denied).";
    page.by(
        "weald_relay_media_frames_total",
        "counter",
        help,
        "result",
        frames,
    );

    let forwarded = sum(engines, |e| &e.media_forwarded_bytes);
    let help = "Bytes of MEDIA frames queued for recipients.";
    page.counter("weald_relay_media_forwarded_bytes_total", help, forwarded as f64);
    let copied = counters.transport.copied_bytes + sum(engines, |e| &e.media_copied_bytes);
    let help = "Bytes of outbound messages copied before being written to a socket.";
    page.counter("weald_relay_copied_bytes_total", help, copied as f64);
}

fn collector(page: &mut Page, running: &Running, engines: &[std::sync::Arc<EngineMetrics>]) {
    // Only shard 0 records the time of a pass, so the sum over the shards is that time.
    page.gauge(
        "weald_relay_collector_last_success_timestamp_seconds",
        "Unix time at which the last garbage collection pass without errors ended, or 0 if there was none.",
        sum(engines, |e| &e.collector_passed_ms) as f64 / 1000.0,
    );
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
    let help = "Expired items removed by garbage collection, by kind.";
    page.by(
        "weald_relay_collector_deleted_total",
        "counter",
        help,
        "kind",
        deleted,
    );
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
    let help = "Wake-up requests for the push gateway, by result.";
    page.by("weald_relay_wakes_total", "counter", help, "result", results);
    let help = "Times that the push gateway asked the relay to back off. The refused request is not retried.";
    page.counter("weald_relay_wake_pauses_total", help, counted.pauses as f64);

    page.gauge(
        "weald_relay_wake_queue",
        "Wake-up requests queued for the push gateway.",
        counted.waiting as f64,
    );
    page.gauge(
        "drover_wake_delay_seconds",
        "How long the most overdue wake has waited for the push gateway, beyond its coalescing window.",
        counted.late_ms as f64 / 1000.0,
    );
}

pub(super) fn sum<T>(engines: &[std::sync::Arc<T>], field: impl Fn(&T) -> &Counter) -> u64 {
    engines.iter().map(|engine| field(engine).get()).sum()
}
