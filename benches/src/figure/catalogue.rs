//! The catalogue of figures. A run can only yield what is listed here or in [`super::link`], so every report, `compare`
//! and `merge` know each figure.
//!
//! An entry has the key, the words and the unit that readers see, the decimals, the direction that is better, and the
//! rule that merges it. The tables show the columns in the order of this file.

use super::definition::Better::{Less, More, Neither};
use super::definition::Figure;
use super::definition::Merge::{Apart, Derived, Largest, Mean, Shared, Smallest, Sum};

/// Defines a constant for each figure, a list for each group, and `GROUPS`.
macro_rules! catalogue {
    ($($(#[$about:meta])* $group:ident { $($name:ident = $figure:expr;)* })*) => {
        $(
            $(pub(crate) const $name: Figure = $figure;)*
            $(#[$about])*
            pub(crate) const $group: &[Figure] = &[$($name),*];
        )*
        pub(super) static GROUPS: &[&[Figure]] = &[$($group),*];
    };
}

catalogue! {
    /// The figures with which the report of a video begins. The first is its main result.
    VIDEO {
        PICTURES_SHOWN_PERCENT = Figure::new("pictures_shown_percent", "pictures shown", "%", 1, More, Mean(&PICTURES_EXPECTED))
            .column("pictures shown %", 1).called("The share of pictures shown");
        FROZEN_PERCENT = Figure::new("frozen_percent", "frozen", "%", 1, Less, Mean(&PICTURES_EXPECTED))
            .column("frozen %", 1).called("The share of time frozen");
        WORST_FROZEN_PERCENT = Figure::new("worst_frozen_percent", "worst frozen", "%", 1, Less, Largest)
            .column("worst frozen %", 1).called("The share of time frozen at the worst viewer");
        PICTURE_AGE_MS = Figure::new("picture_age_ms", "picture age", "ms", 1, Less, Mean(&PICTURES_EXPECTED))
            .column("picture age ms", 1);
        PICTURE_P50_MS = Figure::new("picture_p50_ms", "picture p50", "ms", 1, Less, Derived).column("picture p50 ms", 1);
        PICTURE_P99_MS = Figure::new("picture_p99_ms", "picture p99", "ms", 1, Less, Derived).column("picture p99 ms", 1);
    }

    /// The figures of videos whose senders adapt, and those of a voice beside a video.
    MEETING {
        PACER_WAIT_MS = Figure::new("pacer_wait_ms", "wait in the pacer", "ms", 1, Less, Mean(&PICTURES_EXPECTED))
            .column("pacer wait ms", 1);
        TARGET_KBIT_PER_S = Figure::new("target_kbit_per_s", "target rate", "kbit/s", 0, Neither, Mean(&PICTURES_EXPECTED))
            .column("target kbit/s", 0);
        VIDEO_KBIT_PER_S = Figure::new("video_kbit_per_s", "delivered rate", "kbit/s", 0, More, Mean(&PICTURES_EXPECTED))
            .column("delivered kbit/s", 0);
        JAIN_INDEX = Figure::new("jain_index", "Jain's index", "", 3, More, Apart).column("Jain's index", 3).called("Jain's index");
        VOICE_LOST_PERCENT = Figure::new("voice_lost_percent", "voice lost", "%", 2, Less, Mean(&EXPECTED))
            .column("voice lost %", 2);
        VOICE_P99_MS = Figure::new("voice_p99_ms", "voice p99", "ms", 1, Less, Largest).column("voice p99 ms", 1);
    }

    /// The figures of the participants whom the link's `only` has spared, and of the others.
    BY_PATH {
        GOOD_SHOWN_PERCENT = Figure::new("good_shown_percent", "good: shown", "%", 1, More, Mean(&PICTURES_EXPECTED));
        GOOD_FROZEN_PERCENT = Figure::new("good_frozen_percent", "good: frozen", "%", 1, Less, Mean(&PICTURES_EXPECTED))
            .called("The share of time frozen on good links");
        GOOD_PICTURE_P99_MS = Figure::new("good_picture_p99_ms", "good: picture p99", "ms", 1, Less, Largest);
        GOOD_UNPLAYED_PERCENT = Figure::new("good_unplayed_percent", "good: unplayed", "%", 2, Less, Mean(&EXPECTED));
        GOOD_MOS = Figure::new("good_mos", "good: MOS", "", 2, More, Apart);
        BAD_SHOWN_PERCENT = Figure::new("bad_shown_percent", "bad: shown", "%", 1, More, Mean(&PICTURES_EXPECTED));
        BAD_FROZEN_PERCENT = Figure::new("bad_frozen_percent", "bad: frozen", "%", 1, Less, Mean(&PICTURES_EXPECTED))
            .called("The share of time frozen on bad links");
        BAD_PICTURE_P99_MS = Figure::new("bad_picture_p99_ms", "bad: picture p99", "ms", 1, Less, Largest);
        BAD_UNPLAYED_PERCENT = Figure::new("bad_unplayed_percent", "bad: unplayed", "%", 2, Less, Mean(&EXPECTED));
        BAD_MOS = Figure::new("bad_mos", "bad: MOS", "", 2, More, Apart);
    }

    /// The rate, cost and latency of operations.
    SPEED {
        RATE_PER_S = Figure::new("rate_per_s", "rate", "1/s", 0, More, Sum).column("per s", 0);
        CPU_MS_PER_1000 = Figure::new("cpu_ms_per_1000", "CPU each", "µs", 2, Less, Derived).column("CPU ms per 1000", 2);
        P50_MS = Figure::new("p50_ms", "p50", "ms", 3, Less, Derived).column("p50 ms", 3);
        P99_MS = Figure::new("p99_ms", "p99", "ms", 3, Less, Derived).column("p99 ms", 3);
        P999_MS = Figure::new("p999_ms", "p99.9", "ms", 3, Less, Derived).column("p99.9 ms", 3);
        MIN_MS = Figure::new("min_ms", "minimum", "ms", 1, Neither, Smallest);
        P99_ABOVE_MIN_MS = Figure::new("p99_above_min_ms", "p99 above the minimum", "ms", 1, Less, Largest)
            .column("p99 above minimum, ms", 1);
        MAX_MS = Figure::new("max_ms", "longest wait", "ms", 1, Less, Largest).column("max ms", 2);
        OTHERS_MAX_MS = Figure::new("others_max_ms", "longest wait of other groups", "ms", 1, Less, Largest)
            .column("other groups: max ms", 1);
        OTHERS_IDLE_MAX_MS = Figure::new("others_idle_max_ms", "longest idle wait of other groups", "ms", 1, Neither, Largest)
            .column("idle max ms", 1);
        REPEAT_CPU_MS = Figure::new("repeat_cpu_ms", "CPU of a repeat", "ms", 2, Less, Apart)
            .column("CPU ms of a repeat", 2);
    }

    /// The latencies of a load with several kinds of traffic.
    MIXED {
        CHAT_P99_MS = Figure::new("chat_p99_ms", "chat p99", "ms", 1, Less, Largest).column("chat p99 ms", 1);
        PRESENCE_P99_MS = Figure::new("presence_p99_ms", "presence p99", "ms", 1, Less, Largest)
            .column("presence p99 ms", 1);
        CALL_P99_MS = Figure::new("call_p99_ms", "call p99", "ms", 1, Less, Largest).column("call p99 ms", 1);
        RECONNECT_P99_MS = Figure::new("reconnect_p99_ms", "reconnect p99", "ms", 1, Less, Largest)
            .column("reconnect p99 ms", 1);
        CATCH_UP_P99_MS = Figure::new("catch_up_p99_ms", "catch-up p99", "ms", 1, Less, Largest)
            .column("catch-up p99 ms", 1);
    }

    /// The other figures that have a column in the table of all results.
    GENERAL {
        MEMORY_FIRST_HALF_MIB = Figure::new("memory_first_half_mib", "memory in the first half", "MiB", 1, Neither, Shared)
            .column("1st half MiB", 1);
        MEMORY_SECOND_HALF_MIB = Figure::new("memory_second_half_mib", "memory in the second half", "MiB", 1, Neither, Shared)
            .column("2nd half MiB", 1);
        MEMORY_MIB = Figure::new("memory_mib", "memory", "MiB", 1, Less, Shared).column("memory MiB", 1);
        LOST_PERCENT = Figure::new("lost_percent", "lost", "%", 2, Less, Mean(&EXPECTED)).column("lost %", 2);
        ROUND_TRIP_P99_MS = Figure::new("round_trip_p99_ms", "round trip p99", "ms", 3, Neither, Derived)
            .column("round trip p99 ms", 3);
        HALF_ROUND_TRIP_P50_MS = Figure::new("half_round_trip_p50_ms", "half round trip p50", "ms", 3, Less, Derived)
            .column("half of it: p50 ms", 3);
        HALF_ROUND_TRIP_P99_MS = Figure::new("half_round_trip_p99_ms", "half round trip p99", "ms", 3, Less, Derived)
            .column("p99 ms", 3);
        HALF_ROUND_TRIP_P999_MS = Figure::new("half_round_trip_p999_ms", "half round trip p99.9", "ms", 3, Less, Derived)
            .column("p99.9 ms", 3);
        LOST = Figure::new("lost", "lost", "", 0, Less, Sum).column("lost", 0);
        REFUSED = Figure::new("refused", "refusals", "", 0, Less, Sum).column("refusals", 0);
        UNANSWERED = Figure::new("unanswered", "unanswered", "", 0, Less, Sum).column("unanswered", 0);
        SHED = Figure::new("shed", "dropped by the relay", "", 0, Less, Shared).column("shed", 0);
        CALLS = Figure::new("calls", "calls", "", 0, More, Sum).column("calls", 0);
        CALLS_PER_CORE = Figure::new("calls_per_core", "calls per core", "", 0, More, Apart).column("calls per core", 0);
        VIEWERS = Figure::new("viewers", "viewers", "", 0, More, Apart).column("viewers", 0);
        VIEWERS_PER_CORE = Figure::new("viewers_per_core", "viewers per core", "", 0, More, Apart)
            .column("viewers per core", 0);
        MB_PER_S = Figure::new("mb_per_s", "throughput", "MB/s", 0, More, Sum).column("MB per s", 0);
        ROUNDS_MAX = Figure::new("rounds_max", "rounds", "", 0, Less, Largest).column("rounds", 0);
        CPU_MS_EACH = Figure::new("cpu_ms_each", "CPU each", "ms", 2, Less, Apart).column("CPU ms each", 2);
        CPU_US_EACH = Figure::new("cpu_us_each", "CPU per envelope", "µs", 2, Less, Apart).column("CPU us each", 2);
        KIB_PER_CONNECTION = Figure::new("kib_per_connection", "memory per connection", "KiB", 2, Less, Apart)
            .column("KiB per connection", 2);
        P99_RATIO = Figure::new("p99_ratio", "p99 / idle p99", "", 2, Less, Largest).column("p99 / idle", 2);
        TIMES_IDLE = Figure::new("times_idle", "p99 / without the attack", "", 2, Less, Largest).column("p99 / idle", 2);
        SINK_TIMES_IDLE = Figure::new("sink_times_idle", "p99 beside a raw sink / idle", "", 2, Neither, Largest)
            .column("beside a raw sink", 2);
        TIMES_SINK = Figure::new("times_sink", "p99 / beside a raw sink", "", 2, Neither, Largest).column("p99 / that", 2);
        P99_ADDED_MS = Figure::new("p99_added_ms", "added p99", "ms", 2, Less, Largest).column("p99 added, ms", 2);
        LINK_SHARE = Figure::new("link_share", "link threads' share of CPU", "", 2, Neither, Apart)
            .column("link threads' share of CPU", 2);
        CEILING_SHARDS = Figure::new("ceiling_shards", "ceiling", "shards", 0, Neither, Apart).column("ceiling, shards", 0);
        CEILING_LOW_SHARDS = Figure::new("ceiling_low_shards", "low ceiling", "shards", 0, Neither, Apart).column("low", 0);
        CEILING_BUSIEST_SHARDS = Figure::new("ceiling_busiest_shards", "ceiling of the busiest thread", "shards", 0, Neither, Apart)
            .column("busiest", 0);
        SERVED_S = Figure::new("served_s", "time to recover", "s", 1, Less, Largest).column("served after s", 1);
        CREATING_S = Figure::new("creating_s", "time to create the workspaces", "s", 1, Neither, Largest)
            .column("created in s", 1);
        GENERATOR_CPU_MS_PER_1000 = Figure::new("generator_cpu_ms_per_1000", "generator's CPU each", "µs", 2, Neither, Mean(&OPS))
            .column("generator CPU ms per 1000", 2);
    }

    /// The payload that a call's recipients have received.
    PAYLOAD {
        DELIVERED_MBIT_PER_S = Figure::new("delivered_mbit_per_s", "payload", "Mbit/s", 1, More, Sum).column("Mbit/s", 1);
        MBIT_PER_S_PER_CORE = Figure::new("mbit_per_s_per_core", "payload per core", "Mbit/s", 0, More, Derived)
            .column("Mbit/s per core", 0);
    }

    /// The quality of a call for all its participants.
    LISTENERS {
        JITTER_MS = Figure::new("jitter_ms", "jitter", "ms", 3, Less, Mean(&OPS)).column("jitter ms", 3);
        TOO_LATE_PERCENT = Figure::new("too_late_percent", "too late", "%", 2, Less, Mean(&EXPECTED))
            .column("too late %", 2);
        BURST_MEAN = Figure::new("burst_mean", "mean burst", "", 1, Neither, Mean(&BURSTS)).column("mean burst", 1);
        BURST_MAX = Figure::new("burst_max", "longest burst", "", 0, Neither, Largest).column("longest burst", 0);
        FRAME_MS = Figure::new("frame_ms", "frame length", "ms", 1, Neither, Shared).column("frame length ms", 1);
        MOS = Figure::new("mos", "MOS", "", 2, More, Derived).column("MOS", 2);
    }

    /// The quality of a call for the participant who fared worst.
    WORST_LISTENER {
        WORST_JITTER_MS = Figure::new("worst_jitter_ms", "worst jitter", "ms", 3, Neither, Largest)
            .column("worst jitter ms", 3);
        WORST_UNPLAYED_PERCENT = Figure::new("worst_unplayed_percent", "worst unplayed", "%", 2, Less, Largest)
            .column("worst unplayed %", 2);
        WORST_MOS = Figure::new("worst_mos", "worst MOS", "", 2, More, Smallest).column("worst MOS", 2);
    }

    /// The figures that show whether a long run was steady.
    TENTHS {
        FIRST_TENTH_RATE_PER_S = Figure::new("first_tenth_rate_per_s", "first rate", "1/s", 0, Neither, Sum);
        LAST_TENTH_RATE_PER_S = Figure::new("last_tenth_rate_per_s", "last rate", "1/s", 0, Neither, Sum);
        FIRST_TENTH_P99_MS = Figure::new("first_tenth_p99_ms", "first p99", "ms", 3, Neither, Largest);
        LAST_TENTH_P99_MS = Figure::new("last_tenth_p99_ms", "last p99", "ms", 3, Neither, Largest);
    }

    /// What a run has done, and what it took of the machines.
    RUN {
        OPS = Figure::new("ops", "operations", "", 0, Neither, Sum);
        SECONDS = Figure::new("seconds", "length", "s", 1, Neither, Shared);
        ROUND_TRIP_P50_MS = Figure::new("round_trip_p50_ms", "round trip p50", "ms", 3, Neither, Derived);
        ROUND_TRIP_P999_MS = Figure::new("round_trip_p999_ms", "round trip p99.9", "ms", 3, Neither, Derived);
        SERVER_CORES = Figure::new("server_cores", "server", "", 2, Neither, Shared);
        SERVER_WAITED_CORES = Figure::new("server_waited_cores", "waited", "", 2, Neither, Shared);
        BUSIEST_THREAD_CORES = Figure::new("busiest_thread_cores", "busiest thread", "cores", 2, Neither, Shared);
        SHARD_N_CORES = Figure::new("shard_*_cores", "shard", "cores", 2, Neither, Shared);
        SWITCHES_PER_1000 = Figure::new("switches_per_1000", "context switches per 1000", "", 1, Neither, Apart);
        LOAD_AVERAGE = Figure::new("load_average", "load average", "", 1, Neither, Shared);
        TURNS = Figure::new("turns", "turns", "", 0, Neither, Shared);
        TURNS_ABOVE_2_MS = Figure::new("turns_above_2_ms", "turns above 2 ms", "", 0, Neither, Shared);
        TURNS_ABOVE_5_MS = Figure::new("turns_above_5_ms", "turns above 5 ms", "", 0, Neither, Shared);
        TURNS_ABOVE_10_MS = Figure::new("turns_above_10_ms", "turns above 10 ms", "", 0, Neither, Shared);
        LONGEST_TURN_MS = Figure::new("longest_turn_ms", "longest turn, at most", "ms", 1, Neither, Largest);
    }

    /// How the generator has fared. A key with a number is that of one machine.
    GENERATORS {
        GENERATOR_CORES = Figure::new("generator_cores", "client", "", 2, Neither, Sum);
        GENERATOR_WAITED_CORES = Figure::new("generator_waited_cores", "client waited", "cores", 2, Neither, Sum);
        GENERATOR_THREADS = Figure::new("generator_threads", "generator's threads", "", 0, Neither, Sum);
        BUSIEST_GENERATOR_THREAD_CORES = Figure::new("busiest_generator_thread_cores", "generator's busiest thread", "cores", 2, Neither, Largest);
        GENERATOR_CPU_RATIO = Figure::new("generator_cpu_ratio", "CPU, generator / relay", "", 2, Neither, Apart);
        GENERATOR_DROPPED = Figure::new("generator_dropped", "dropped by the generator", "", 0, Neither, Sum);
        GENERATOR_KERNEL_DROPS = Figure::new("generator_kernel_drops", "dropped by its kernel", "", 0, Neither, Sum);
        SENT_SHARE = Figure::new("sent_share", "share sent", "", 2, Neither, Smallest);
        LATE_P99_MS = Figure::new("late_p99_ms", "sent late, p99", "ms", 1, Neither, Largest);
        LATE_MAX_MS = Figure::new("late_max_ms", "sent late, at most", "ms", 1, Neither, Largest);
        GENERATOR_N_SENT_SHARE = Figure::new("generator_*_sent_share", "share sent", "", 2, Neither, Smallest);
        GENERATOR_N_LATE_P99_MS = Figure::new("generator_*_late_p99_ms", "sent late, p99", "ms", 1, Neither, Largest);
        GENERATOR_N_LATE_MAX_MS = Figure::new("generator_*_late_max_ms", "sent late, at most", "ms", 1, Neither, Largest);
        GENERATOR_N_REFUSED = Figure::new("generator_*_refused", "refusals", "", 0, Neither, Sum);
        GENERATOR_N_P99_MS = Figure::new("generator_*_p99_ms", "p99", "ms", 3, Neither, Largest);
        GENERATOR_N_LOST_PERCENT = Figure::new("generator_*_lost_percent", "lost", "%", 2, Neither, Largest);
    }

    /// Further figures of calls.
    CALL_DETAILS {
        DUE = Figure::new("due", "frames due", "", 0, Neither, Sum);
        EXPECTED = Figure::new("expected", "deliveries expected", "", 0, Neither, Sum);
        OFFERED_PER_S = Figure::new("offered_per_s", "offered", "1/s", 0, Neither, Sum);
        PICTURES_EXPECTED = Figure::new("pictures_expected", "pictures expected", "", 0, Neither, Sum);
        BURSTS = Figure::new("bursts", "bursts", "", 0, Neither, Sum);
        MOUTH_TO_EAR_MS = Figure::new("mouth_to_ear_ms", "mouth to ear", "ms", 1, Neither, Mean(&EXPECTED));
        R_FACTOR = Figure::new("r_factor", "R factor", "", 1, Neither, Derived);
        GAP_MS = Figure::new("gap_ms", "gap in speech", "ms", 0, Less, Largest);
        GAP_TO_PHONE_MS = Figure::new("gap_to_phone_ms", "gap to the phone", "ms", 0, Less, Largest);
        GAP_FROM_PHONE_MS = Figure::new("gap_from_phone_ms", "gap from the phone", "ms", 0, Less, Largest);
        HANDOVER_S = Figure::new("handover_s", "time of the handover", "s", 1, Neither, Shared);
        REPLAYER_P99_MS = Figure::new("replayer_p99_ms", "p99 at the replaying participant", "ms", 1, Less, Largest);
        REPLAYED_MB = Figure::new("replayed_mb", "replayed", "MB", 1, Neither, Sum);
        OLDER_THAN_500_MS = Figure::new("older_than_500_ms", "frames older than 500 ms", "", 0, Less, Sum);
        SHED_FOR_REASON = Figure::new("shed_for_*", "dropped by the relay for a reason", "", 0, Neither, Shared);
        HELD = Figure::new("held", "held by the relay", "", 0, Neither, Shared);
        REPEATED_PERCENT = Figure::new("repeated_percent", "packets that the relay sent twice", "%", 1, Neither, Shared);
        SENDER_REPEATED_PERCENT = Figure::new("sender_repeated_percent", "packets that the senders sent twice", "%", 1, Neither, Mean(&DUE));
        COPIED_BYTES = Figure::new("copied_bytes", "copied by the relay", "B", 0, Neither, Shared);
        FORWARDED_BYTES = Figure::new("forwarded_bytes", "forwarded by the relay", "B", 0, Neither, Shared);
        SERVER_KERNEL_DROPS = Figure::new("server_kernel_drops", "dropped by the relay's kernel", "", 0, Neither, Shared);
        SERVER_SOCKET_DROPS = Figure::new("server_socket_drops", "dropped at the relay's socket", "", 0, Neither, Shared);
    }

    /// The figures that only time series have.
    OVER_TIME {
        FROZEN_S = Figure::new("frozen_s", "time frozen", "s", 2, Less, Apart);
        PICTURE_MAX_MS = Figure::new("picture_max_ms", "highest latency", "ms", 1, Less, Largest);
        VIDEO_CAPACITY_KBIT_PER_S = Figure::new("video_capacity_kbit_per_s", "capacity for each video", "kbit/s", 0, Neither, Apart);
        VIDEO_N_TARGET_KBIT_PER_S = Figure::new("video_*_target_kbit_per_s", "target rate", "kbit/s", 0, Neither, Apart);
        VIDEO_N_DELIVERED_KBIT_PER_S = Figure::new("video_*_delivered_kbit_per_s", "delivered rate", "kbit/s", 0, Neither, Apart);
        PLAYED_PERCENT = Figure::new("played_percent", "frames played", "%", 0, More, Apart);
        LATENCY_MAX_MS = Figure::new("latency_max_ms", "highest latency", "ms", 1, Less, Largest);
    }

    /// Figures of the scenarios that store and fetch.
    STORE {
        P99_MS_IDLE = Figure::new("p99_ms_idle", "idle p99", "ms", 3, Neither, Largest);
        MAX_MS_IDLE = Figure::new("max_ms_idle", "longest idle wait", "ms", 1, Neither, Largest);
        P99_TIMES = Figure::new("p99_times", "p99 / idle p99", "", 2, Less, Largest);
        ALONE_P99_MS = Figure::new("alone_p99_ms", "p99 alone", "ms", 3, Neither, Largest);
        DROP_MS = Figure::new("drop_ms", "DROP", "ms", 0, Less, Largest);
        COMPACTION_MS = Figure::new("compaction_ms", "compaction", "ms", 0, Neither, Largest);
        OTHER_CPU_MS = Figure::new("other_cpu_ms", "other CPU", "ms", 2, Neither, Apart);
        BACKFILL_ENVELOPES = Figure::new("backfill_envelopes", "envelopes in a backfill", "", 0, Neither, Largest);
        DUPLICATES = Figure::new("duplicates", "duplicates", "", 0, Neither, Sum);
        STALLS = Figure::new("stalls", "stalls", "", 0, Neither, Sum);
        PASSES = Figure::new("passes", "passes", "", 0, Neither, Sum);
        FIRST_PASS_PER_S = Figure::new("first_pass_per_s", "rate of the first pass", "1/s", 0, Neither, Sum);
        FIRST_PASS_CPU_MS_PER_1000 = Figure::new("first_pass_cpu_ms_per_1000", "CPU each in the first pass", "µs", 2, Neither, Apart);
        ARCHIVE_MIB = Figure::new("archive_mib", "archive", "MiB", 1, Neither, Apart);
        BYTES_PERCENT = Figure::new("bytes_percent", "size", "% of a full export", 1, Less, Apart);
        TIME_PERCENT = Figure::new("time_percent", "time", "% of a full export", 1, Less, Apart);
        MEMORY_MIB_EACH = Figure::new("memory_mib_each", "memory per transfer", "MiB", 1, Neither, Apart);
        TRANSFER_MIB_PER_S = Figure::new("transfer_mib_per_s", "transfers", "MiB/s", 0, Neither, Sum);
        ROWS_PER_BATCH = Figure::new("rows_per_batch", "rows per batch", "", 1, Neither, Shared);
        SENDS_PER_WRITE_REQUEST = Figure::new("sends_per_write_request", "SENDs per write request", "", 1, Neither, Shared);
        BARE_VERIFY_US = Figure::new("bare_verify_us", "bare signature check", "µs", 2, Neither, Apart);
        CPU_PER_BARE_VERIFY = Figure::new("cpu_per_bare_verify", "CPU / bare signature check", "", 2, Less, Apart);
    }

    /// Figures of access sets, invites and attacks.
    ACCESS {
        LAST_EVICTION_MS_MAX = Figure::new("last_eviction_ms_max", "last eviction", "ms", 2, Neither, Largest);
        OPEN_AT_ANSWER_MAX = Figure::new("open_at_answer_max", "open at the answer", "", 0, Less, Largest);
        RACES = Figure::new("races", "races", "", 0, Neither, Sum);
        WINNERS_EACH = Figure::new("winners_each", "winners of a race", "", 1, Neither, Largest);
        TOLD_TO_COME_AGAIN = Figure::new("told_to_come_again", "told to come again", "", 0, Neither, Sum);
        HASHES_PER_S = Figure::new("hashes_per_s", "hashes", "1/s", 1, Neither, Sum);
        IDLE_P99_MS = Figure::new("idle_p99_ms", "idle p99", "ms", 3, Neither, Largest);
        ATTACK_CORES = Figure::new("attack_cores", "cost of the attack", "cores", 2, Neither, Shared);
        ATTACK_MB_PER_S = Figure::new("attack_mb_per_s", "attack", "MB/s", 1, Neither, Sum);
        ATTACK_OPENS_PER_S = Figure::new("attack_opens_per_s", "attack's connections", "1/s", 0, Neither, Sum);
        SINK_P99_MS = Figure::new("sink_p99_ms", "p99 beside a raw sink", "ms", 3, Neither, Largest);
        SINK_MB_PER_S = Figure::new("sink_mb_per_s", "raw sink", "MB/s", 1, Neither, Sum);
        SINK_OPENS_PER_S = Figure::new("sink_opens_per_s", "raw sink's connections", "1/s", 0, Neither, Sum);
    }

    /// Figures of clusters, and of relays with many workspaces.
    HOSTING {
        CPU_RATIO = Figure::new("cpu_ratio", "CPU / the other case", "", 2, Less, Apart);
        CPU_RATIO_AGAINST = Figure::new("cpu_ratio_against", "CPU / other build", "", 2, Less, Apart);
        RATE_RATIO = Figure::new("rate_ratio", "rate / other build", "", 2, More, Apart);
        P50_RATIO = Figure::new("p50_ratio", "p50 / that of a tenth", "", 2, Less, Apart);
        MEMORY_RATIO = Figure::new("memory_ratio", "memory / that of a tenth", "", 2, Less, Apart);
        AFTER_LEASE_S = Figure::new("after_lease_s", "time beyond the lease", "s", 1, Less, Largest);
        TIMES_CREATING = Figure::new("times_creating", "recovery / creation", "", 2, Less, Largest);
        MAX_LEASES = Figure::new("max_leases", "longest wait / lease", "", 2, Less, Largest);
        REQUESTS_EACH = Figure::new("requests_each", "database requests each", "", 1, Less, Apart);
        WRITES_PER_SEND = Figure::new("writes_per_send", "database writes per SEND", "", 2, Less, Shared);
        BUSIEST_THREAD_SHARE = Figure::new("busiest_thread_share", "busiest thread's share", "", 2, Neither, Shared);
        FORWARDED_PERCENT = Figure::new("forwarded_percent", "forwarded", "%", 0, Neither, Shared);
        MEMORY_MIN_MIB = Figure::new("memory_min_mib", "least memory", "MiB", 1, Neither, Smallest);
        MEMORY_MAX_MIB = Figure::new("memory_max_mib", "most memory", "MiB", 1, Neither, Largest);
        QUIET_P99_MS = Figure::new("quiet_p99_ms", "quiet p99", "ms", 3, Neither, Largest);
        TENTH_P50_MS = Figure::new("tenth_p50_ms", "p50 of a tenth", "ms", 3, Neither, Largest);
        REFUSED_PER_S = Figure::new("refused_per_s", "refusals", "1/s", 0, Neither, Sum);
        DELETING_S = Figure::new("deleting_s", "deletion", "s", 1, Neither, Largest);
        FREEING_S = Figure::new("freeing_s", "time to free the space", "s", 1, Neither, Largest);
        FREED_MIB = Figure::new("freed_mib", "space freed", "MiB", 0, Neither, Sum);
        KIB_PER_DEVICE = Figure::new("kib_per_device", "memory per device", "KiB", 1, Less, Apart);
        CPU_US_PER_DEVICE_S = Figure::new("cpu_us_per_device_s", "CPU per device", "µs/s", 2, Less, Apart);
        CPU_US_PER_FRAME = Figure::new("cpu_us_per_frame", "CPU per frame without keep-alives", "µs", 2, Less, Apart);
        CPU_US_PER_KEEP_ALIVE = Figure::new("cpu_us_per_keep_alive", "CPU per keep-alive", "µs", 2, Neither, Apart);
        KEEP_ALIVES_PER_S = Figure::new("keep_alives_per_s", "keep-alives", "1/s", 0, Neither, Sum);
        ALL_BACK_S = Figure::new("all_back_s", "time until all are back", "s", 1, Less, Largest);
        REPEATED = Figure::new("repeated", "repeated attempts", "", 0, Neither, Sum);
    }

    /// How a relay's CPU time was divided. Each key names a kind of thread.
    THREADS {
        THREADS_OF_PERCENT = Figure::new("threads_*_percent", "share of the CPU time", "%", 1, Neither, Shared);
        THREADS_OF_COUNT = Figure::new("threads_*_count", "threads", "", 0, Neither, Shared);
        THREADS_OF_CEILING_SHARDS = Figure::new("threads_*_ceiling_shards", "ceiling", "shards", 0, Neither, Apart);
        SHARED_CPU_US = Figure::new("shared_cpu_us", "its pool", "µs", 2, Neither, Apart);
    }

    /// Figures of the scenario `link`.
    LINK_ALONE {
        ADDED_P99_MS = Figure::new("added_p99_ms", "added p99", "ms", 3, Neither, Largest);
        KBIT_PER_S = Figure::new("kbit_per_s", "throughput", "kbit/s", 0, Neither, Sum);
    }
}
