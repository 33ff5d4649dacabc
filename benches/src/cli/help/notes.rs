//! The rules of a scenario that none of its flags explains, for its help.

const TRAFFIC: &str = "With --traffic voice, a participant sends only during talk spurts. Spurts and silences are \
    exponentially distributed, with means of 1 s and 1.6 s. With video, the size of a picture varies by 50 %, and a key \
    frame of --key-frame times that size follows every 2 s. A file is replayed in a loop, from a random point.";

const LATE_FRAMES: &str = "Senders are spread evenly over time, because bursts would be cheaper for the server than real \
    traffic. A frame that arrives after the run has ended counts as late, not as lost.";

const CALL_BASELINES: &str = "Two baselines forward the bytes over TCP without parsing them: raw-forward at once, and \
    raw-forward-turns every 0.5 ms.";

const SEARCH: &str = "The load grows until a frame is lost or the p99 exceeds its bound. The search then bisects to within \
    5 %, and lowers the result until most of the runs hold. With a bound above 20 ms, the generator may also be later \
    before a run counts as invalid.";

const AT_LEAST: &str = "The result says \"at least\" if an error, a signal or the generator ended the search. The generator \
    is the limit if it falls behind its schedule, runs out of files, ports or memory, or keeps one of its threads 85 % \
    busy. It is also the limit if it shares a machine with the relay, and the two keep 85 % of the cores busy. \
    The result has a figure per core only if the server had a thread that was 85 % busy.";

const ONE_CORE: &str = "With --spawn --workspaces 1, the relay runs on the machine's last core, and the generator on the \
    other cores.";

const VIEWERS: &str = "With --viewers, the search finds how many viewers of one stream a core carries. One thread of the \
    generator plays all viewers of a stream. If it is the limit, --calls 4 sends four streams from up to four threads.";

const PEERS: &str = "The servers redis-server, nats-server, turnserver (coturn) and moq-relay are measured if they are on the \
    PATH. With --link, each server for calls gets that link with the same seed, and a row for each value of --vary.";

const MOQ: &str = "Compare moq-relay with the rows media-beside-moq, in which Drover runs over QUIC whatever --transports \
    says, except with --parts moq. Both servers then have packets of 1350 bytes, and a thread for each workspace up to the \
    number of cores, unless DROVER_SHARDS is set. Each keeps its own congestion controller, unless --congestion names one for \
    both. On moq-relay, each picture is one frame, and each key frame begins a group, which is given up 200 ms after the next \
    one began. Other traffic has a group for each frame, on a stream or, in the row moq-relay-datagrams, in a datagram.";

const SHARDS: [&str; 2] = [
    "The rates mean little unless the machine has two cores for each shard. Use --seconds 20 or more, because a short \
     run seals no segment of the log.",
    "The column `ceiling` estimates from CPU times how many shards the shared threads could serve. It is not a limit of \
     the server, since most pools grow with the shards, and CPU times show neither locks nor syncs.",
];

const DATABASE: &str = "The database must need no login. The bench replaces {name} with a new keyspace whose name begins \
    with bench_, and drops that keyspace at the end.";

const CLUSTER: &str = "The nodes run on loopback. Clients use plain WebSocket, except in the part mix. The parts mix, \
    unbatched, send and forward each let two cases take turns, and report the median of the rounds' ratios.";

const SCALE: &str = "The part scale needs 7 GiB of memory. Its devices log in, stay idle, carry the mixed traffic, and are \
    listed by the operator, and then a tenth of them reconnect at once. With --transports wss, pass --seconds 15, so that \
    the idle phase includes a ping to each device.";

const WAKES: &str =
    "Use an idle machine. A wake that is so late that it merges with the next one counts as lost.";

const BACKUP: &str =
    "The figure p99_ratio divides the p99 of SENDs during the import by their p99 before it.";

/// The paragraphs that the help of this scenario shows below its example.
pub(super) fn of(scenario: &str) -> &'static [&'static str] {
    match scenario {
        "media" => &[TRAFFIC, LATE_FRAMES, CALL_BASELINES],
        "capacity" => &[SEARCH, AT_LEAST, ONE_CORE, VIEWERS, TRAFFIC, MOQ],
        "peers" => &[PEERS, MOQ],
        "shards" => &SHARDS,
        "database" => &[DATABASE],
        "cluster" => &[DATABASE, CLUSTER],
        "hosted" => &[SCALE],
        "wakes" => &[WAKES],
        "backup" => &[BACKUP],
        _ => &[],
    }
}
