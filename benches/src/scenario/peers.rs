//! The scenarios `ingest`, `fanout` and `media`, with other real servers beside the relay.

use super::declaration::nothing;
use super::fanout::{FANOUT, FANOUT_PACED, paced};
use super::ingest::INGEST;
use super::media::{self, MEDIA, beside_moq};
use super::{Measure, Scenario, flag};
use crate::base::error::Error;
use crate::base::options::network::sweeps_link;
use crate::base::options::part::Part;
use crate::base::options::{Options, Transport};
use crate::server::peers;

#[rustfmt::skip]
pub(super) const PEERS: Scenario = Scenario {
    name: "peers",
    about: "Ingest, fanout and media beside Redis, NATS, coturn and moq-relay",
    example: "--spawn --transports ws,wss --parts ingest,fanout",
    headings: flag::ANY_RELAY_WITH_CALLS,
    flags: &[
        flag::SECONDS, flag::WINDOW, flag::SPREAD, flag::GENERATORS, flag::UNTIL_P99, flag::REPLAY_MB,
        ("parts", "What to measure; a list [default: all; over the emulated link, media]"),
        ("connections", "Connections [default: 64 writers; 200 subscribers]"),
        ("groups", "Groups that they are spread over [default: one for each writer; fanout 1]"),
        ("size", "Ciphertext of one envelope or MEDIA frame, bytes [default: 256; media 160]"),
        ("rate", "SENDs per second of fanout-paced [default: 100]"),
    ],
    parts: &[Part::Ingest, Part::Fanout, Part::FanoutPaced, Part::Media, Part::Moq],
    notes: &[PEERS_NOTE, MOQ_NOTE],
    check,
    expand: Some(expand),
    ..Scenario::DEFAULT
};

const PEERS_NOTE: &str = "The servers redis-server, nats-server, turnserver (coturn) and moq-relay are measured if they are on the \
    PATH. With --link, each server for calls gets that link with the same seed, and a row for each value of --vary.";

pub(super) const MOQ_NOTE: &str = "Compare moq-relay with the rows media-beside-moq, in which Drover runs over QUIC whatever --transports \
    says, except with --parts moq. Both servers then have packets of 1350 bytes, and a thread for each workspace up to the \
    number of cores, unless DROVER_SHARDS is set. Each keeps its own congestion controller, unless --congestion names one for \
    both. On moq-relay, each picture is one frame, and each key frame begins a group, which is given up 200 ms after the next \
    one began. Other traffic has a group for each frame, on a stream or, in the row moq-relay-datagrams, in a datagram.";

/// Whether a part can be measured with these options. Only calls run over the emulated link.
fn is_possible(part: Part, args: &Options) -> bool {
    matches!(part, Part::Media | Part::Moq) || !sweeps_link(args)
}

fn check(args: &Options) -> Result<(), Error> {
    let usage = |what: &str| Err(Error::Usage(what.into()));

    if args.rate.is_some() && args.parts.contains(&Part::Fanout) {
        return usage("--parts fanout is saturated; --rate is for fanout-paced");
    }
    if args.parts.iter().any(|part| !is_possible(*part, args)) {
        return usage("of the parts of peers, only media and moq run over the emulated link");
    }
    Ok(())
}

/// Returns the measurements that `--parts` selects.
fn expand(args: &Options) -> Vec<Scenario> {
    let is_wanted = |part: Part| part.is_selected(args) && is_possible(part, args);

    let mut all = Vec::new();
    if is_wanted(Part::Ingest) {
        all.push(beside(INGEST, peers::ingest));
    }
    // With `--rate`, `fanout` is paced too and would only repeat `fanout-paced`.
    if is_wanted(Part::Fanout) && args.rate.is_none() {
        all.push(beside(FANOUT, peers::fanout));
    }
    if is_wanted(Part::FanoutPaced) {
        all.push(beside(FANOUT_PACED, |args| peers::fanout(&paced(args))));
    }

    let calls = beside(MEDIA, media::baselines);
    let matched = beside_moq(calls);
    if is_wanted(Part::Media) {
        all.push(Scenario {
            peers: &[("coturn", media::coturn), ("NATS", media::nats)],
            ..calls
        });
        all.push(matched);
    } else if is_wanted(Part::Moq) {
        all.push(Scenario {
            transports: matched.default_transports,
            ignores_transports: false,
            ..matched
        });
    }
    all
}

/// `scenario` with the other servers that `others` measures in place of its baselines.
fn beside(scenario: Scenario, others: Measure) -> Scenario {
    Scenario {
        baselines: others,
        needs_baselines: true,
        // An empty list means only ws, whatever the scenario's own default is.
        default_transports: &[],
        ..scenario
    }
}

/// A scenario of `calls` on moq-relay, and on Drover with the same settings.
pub(super) fn beside_moq(calls: Scenario) -> Scenario {
    Scenario {
        run: beside_moq::drover,
        baselines: nothing,
        peers: &[
            ("moq-relay", beside_moq::streams),
            ("moq-relay-datagrams", beside_moq::datagrams),
        ],
        is_matched: true,
        ignores_transports: true,
        is_possible: beside_moq::is_possible,
        default_transports: &[
            Transport::QuicStreams,
            Transport::QuicDatagrams,
            Transport::QuicMixed,
        ],
        ..calls
    }
}
