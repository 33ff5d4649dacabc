//! Searches for the most calls, or viewers of a stream, that a relay carries within a bound on the latency. The search
//! itself is that of [`media`] with `--until-p99`.

use super::{Scenario, flag, media, peers};
use crate::base::options::usage::Traits;
use crate::base::options::{Options, Transport};
use crate::base::traffic::Traffic;

#[rustfmt::skip]
pub(super) const CAPACITY: Scenario = Scenario {
    name: "capacity",
    about: "How many voice calls a relay carries with a p99 of 20 ms, beside coturn and moq-relay",
    example: "--spawn --transports wss,quic-datagrams",
    headings: flag::ANY_RELAY_WITH_CALLS,
    flags: &[
        flag::FRAME_SIZE, flag::GENERATORS,
        ("seconds", "Length of each step of the search, seconds"),
        ("calls", "Calls with which the search begins [default: 80]"),
        ("until_p99", "The p99 latency that the calls must keep, ms [default: 20; with --viewers 150]"),
        ("workspaces", "Workspaces that share the calls; a list; needs --spawn or the operator's token. 1 measures \
                        one shard [default: one for each shard]"),
        ("no_baselines", "Leave out coturn and moq-relay, which are measured beside a spawned relay if they are \
                          installed, unless there is a link"),
    ],
    notes: &[SEARCH_NOTE, AT_LEAST_NOTE, ONE_CORE_NOTE, VIEWERS_NOTE, media::TRAFFIC_NOTE, peers::MOQ_NOTE],
    traits: Traits { stores_nothing: true, fills_every_shard: true, pins_cores: true, ..Traits::NONE },
    presets,
    transports: Transport::FOR_CALLS,
    default_transports: &[Transport::Wss],
    run: media::run,
    expand: Some(expand),
    needs: media::needs,
    ..Scenario::DEFAULT
};

const SEARCH_NOTE: &str = "The load grows until a frame is lost or the p99 exceeds its bound. The search then bisects to within \
    5 %, and lowers the result until most of the runs hold. With a bound above 20 ms, the generator may also be later \
    before a run counts as invalid.";

const AT_LEAST_NOTE: &str = "The result says \"at least\" if an error, a signal or the generator ended the search. The generator \
    is the limit if it falls behind its schedule, runs out of files, ports or memory, or keeps one of its threads 85 % \
    busy. It is also the limit if it shares a machine with the relay, and the two keep 85 % of the cores busy. \
    The result has a figure per core only if the server had a thread that was 85 % busy.";

const ONE_CORE_NOTE: &str = "With --spawn --workspaces 1, the relay runs on the machine's last core, and the generator on the \
    other cores.";

const VIEWERS_NOTE: &str = "With --viewers, the search finds how many viewers of one stream a core carries. One thread of the \
    generator plays all viewers of a stream. If it is the limit, --calls 4 sends four streams from up to four threads.";

/// The default bound on the p99 latency. It is the length of one frame of voice.
const VOICE_P99_MS: f64 = 20.0;
/// That default in a search for viewers. A picture that takes this much longer than the one before it makes a freeze.
const VIEWERS_P99_MS: f64 = 150.0;

fn presets(args: &mut Options) {
    if !args.call.viewers.is_empty() {
        args.until_p99.get_or_insert(VIEWERS_P99_MS);
        // A stream stays on one shard, so the question is what one core carries.
        if args.workspaces.is_empty() && args.creates_workspaces() {
            args.workspaces = vec![1];
        }
    }
    if args.call.traffic.is_empty() {
        args.call.traffic.push(Traffic::VOICE);
    }
    args.until_p99.get_or_insert(VOICE_P99_MS);

    // A workspace lives on one shard. With a single workspace, further shards would only pass their connections on
    // to that one, so start no others.
    if args.workspaces == [1] && args.is_spawned() {
        args.env.insert(0, "DROVER_SHARDS=1".into());
    }
}

/// Adds coturn and moq-relay beside a spawned relay.
fn expand(args: &Options) -> Vec<Scenario> {
    if !args.is_spawned() || args.no_baselines {
        return vec![CAPACITY];
    }

    let beside_coturn = Scenario {
        peers: &[("coturn", media::coturn)],
        ..CAPACITY
    };
    vec![beside_coturn, peers::beside_moq(CAPACITY)]
}
