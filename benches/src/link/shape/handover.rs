//! The parameters of a handover, in which the clients behind the link lose their address and get another on a second path.

use super::Shapes;
use crate::base::error::Error;
use crate::base::options::{Latency, Options};
use std::time::Duration;

/// The parameters of a handover that are times in ms.
pub(super) const TIMES: [&str; 2] = ["handover", "offline"];
/// The longest of those times: a day.
const TIME_MS_MAX: f64 = 86_400_000.0;
/// What stands before a parameter of the second path.
const NEXT: &str = "next.";
/// The parameters that are fixed when the link is created, and so cannot differ between its paths.
const FIXED: [&str; 3] = ["tcp", "compete", "ecn"];

/// One change of network during a measurement.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Handover {
    /// When the first path ends, counted from the beginning of the measurement.
    pub(crate) at: Duration,
    /// How long the clients then have no network.
    pub(crate) offline: Duration,
    /// Whether a QUIC client keeps its connection. Otherwise it connects again, as one on TCP has to.
    pub(crate) migrates: bool,
    /// The second path.
    pub(crate) next: Shapes,
}

impl Handover {
    /// Whether this `NAME=VALUE` of `--link` is about the handover.
    pub(super) fn takes(pair: &str) -> bool {
        let name = pair.split('=').next().unwrap_or_default().trim();
        TIMES.contains(&name) || name == "migration" || name.starts_with(NEXT)
    }

    /// Parses the `pairs` that [`Self::takes`]; `None` if there are none. The second path inherits from `first_path`.
    pub(super) fn parse(pairs: &[String], first_path: &[String]) -> Result<Option<Self>, Error> {
        let Some(first_pair) = pairs.first() else {
            return Ok(None);
        };

        let mut at = None;
        let mut offline = Duration::ZERO;
        let mut migrates = true;
        let mut next_path = first_path.to_vec();
        for pair in pairs {
            let refuse = |why: &str| Error::Usage(format!("link parameter {pair}: {why}"));
            let (name, value) = pair
                .split_once('=')
                .ok_or_else(|| refuse("NAME=VALUE expected"))?;
            let value = value.trim();
            match name.trim() {
                "handover" => at = Some(parse_ms(value).map_err(refuse)?),
                "offline" => offline = parse_ms(value).map_err(refuse)?,
                "migration" if matches!(value, "on" | "off") => migrates = value == "on",
                "migration" => return Err(refuse("on or off expected")),
                name if FIXED.iter().any(|fixed| name.ends_with(fixed)) => {
                    return Err(refuse("it cannot change in a handover"));
                }
                name => next_path.push(format!("{}={value}", &name[NEXT.len()..])),
            }
        }

        let at =
            at.ok_or_else(|| Error::Usage(format!("link parameter {first_pair}: it needs handover=MS")))?;
        let next = Shapes::parse_path(&next_path)?;
        if next.has_competitors() {
            return Err(Error::Usage("a link takes either handover or compete".into()));
        }
        if next.up.is_per_client || next.only.is_some() || next.last_step_ns().is_some() {
            return Err(Error::Usage(
                "a link with a handover takes no each, no only and no rate, delay or loss that changes"
                    .into(),
            ));
        }
        Ok(Some(Self {
            at,
            offline,
            migrates,
            next,
        }))
    }
}

/// Checks that the measurement can follow the link's handover, if it has one.
pub(crate) fn check_handover(args: &Options, shapes: &Shapes) -> Result<(), Error> {
    let Some(handover) = &shapes.handover else {
        return Ok(());
    };
    let usage = |what: &str| Err(Error::Usage(what.into()));

    if !args.scenario.traits.follows_handover || !args.call.main_traffic().is_audio() {
        return usage("a handover is for media, with steady or voice traffic");
    }
    if args.until_p99.or(args.replay_mb).is_some() || args.latency != Latency::OneWay {
        return usage("a handover takes no --until-p99, --replay-mb or --latency");
    }
    if (handover.at + handover.offline).as_secs_f64() >= args.seconds {
        return usage("--seconds has to be longer than handover and offline together, which are in ms");
    }
    Ok(())
}

fn parse_ms(text: &str) -> Result<Duration, &'static str> {
    match text.strip_suffix("ms").unwrap_or(text).trim().parse() {
        Ok(ms @ 0.0..=TIME_MS_MAX) => Ok(Duration::from_secs_f64(f64::abs(ms) / 1e3)),
        _ => Err("a time in ms expected, and at most a day"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::parse;

    #[test]
    fn the_second_path_inherits_what_it_does_not_state() {
        let link = parse("next.up.delay=30,handover=2000,delay=10,loss=1").expect("a link");
        assert_eq!(link.up.delay_ms.first, 10.0);
        assert_eq!(
            Ok(link.handover.expect("a handover").next),
            parse("delay=10,loss=1,up.delay=30")
        );
    }
}
