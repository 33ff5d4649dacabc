//! The raw baselines of `ingest`, `fanout` and `replay`, without a relay.

use super::fanout::paced;
use super::{Scenario, flag};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::server::baseline;
use crate::server::measure::Row;

#[rustfmt::skip]
pub(super) const BASELINE: Scenario = Scenario {
    name: "baseline",
    about: "The raw baselines alone, without a relay",
    example: "--seconds 1",
    headings: &[],
    flags: &[
        flag::SECONDS, flag::WINDOW,
        ("connections", "Connections [default: 64 writers; 200 subscribers]"),
        ("size", "Ciphertext of one envelope, bytes [default: 256; the stream 1024]"),
        ("rate", "Messages per second of the fan-out [default: saturated, and then 100]"),
        ("dir", "Where the baselines keep their log [default: the system's temporary directory]"),
    ],
    run,
    ..Scenario::DEFAULT
};

fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = baseline::ingest(args)?;
    rows.extend(baseline::fanout(args)?);
    if args.rate.is_none() {
        rows.extend(baseline::fanout(&paced(args))?);
    }
    rows.extend(baseline::replay(args)?);
    Ok(rows)
}
