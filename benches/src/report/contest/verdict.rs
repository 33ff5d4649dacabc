//! Says in a sentence in what Drover is ahead of one peer, and in what it is behind.

use crate::base::options::Transport;
use crate::figure;
use crate::figure::Better;
use crate::figure::Figure;
use crate::report::bounds::has_load_of;
use crate::report::document::RowDocument;
use crate::report::labels::{distinct, listed};
use crate::report::layout::is_video;
use crate::server::table::Role;

/// The settings in which Drover's rows for one load differ.
pub(super) const OWN_SETTINGS: [&str; 3] = ["transport", "driver", "build"];
/// Without repeated runs, two values count as level unless the larger is this many times the smaller.
const LEVEL_FACTOR: f64 = 1.1;
pub(super) const WITHOUT_REPEATS: &str =
    "Without repeated runs, the spread is unknown, and values within 10 % count as level.";

const CPU: Figure = figure::CPU_MS_PER_1000.worded("CPU time", 2);
/// The figures that are compared. Of Drover's transports, the one that is best in the first stands for it.
const OF_VIDEO: [Figure; 6] = [
    figure::FROZEN_PERCENT.worded("frozen time", 1),
    figure::PICTURE_AGE_MS,
    figure::VIDEO_KBIT_PER_S,
    figure::VOICE_P99_MS,
    figure::VOICE_LOST_PERCENT.worded("the voice's loss", 2),
    CPU,
];
const OF_OTHERS: [Figure; 4] = [
    CPU,
    figure::P99_MS,
    figure::HALF_ROUND_TRIP_P99_MS,
    figure::LOST_PERCENT.worded("loss", 2),
];

/// Valid rows of Drover and of a peer, with the same work and load.
struct Pair<'a> {
    own: &'a RowDocument,
    other: &'a RowDocument,
}

/// How Drover stands in one figure of a pair.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Ahead,
    Behind,
    Level,
}

/// A row's server, with Drover's transport.
pub(super) fn title(row: &RowDocument) -> String {
    match row.setting("transport") {
        Some(transport) => format!("{} over {transport}", row.server.name),
        None => row.server.name.clone(),
    }
}

/// Why no valid row of the peer has a valid counterpart of Drover.
fn obstacle(peer: &str, rows: &[&RowDocument]) -> String {
    for other in rows.iter().filter(|row| row.server.name == peer) {
        let Some(own) = rows.iter().find(|own| is_counterpart(own, other)) else {
            continue;
        };
        return match (own.valid, other.valid) {
            (true, _) => format!("{peer}'s row is invalid"),
            (false, true) => "Drover's row is invalid".into(),
            (false, false) => "the rows of both are invalid".into(),
        };
    }
    "Drover has no row for the same work".into()
}

/// Whether `own` is a row of Drover with the same work and load as the peer's row `other`.
fn is_counterpart(own: &RowDocument, other: &RowDocument) -> bool {
    own.server.role == Role::Drover
        && other.server.beside.as_ref() == Some(&own.name)
        && has_load_of(own, other)
}

/// The verdict on the peer of this name.
pub(super) fn beside(peer: &str, rows: &[&RowDocument]) -> String {
    let others = rows.iter().filter(|row| row.server.name == peer && row.valid);
    let mut pairs = Vec::from_iter(others.filter_map(|other| Pair::with(other, rows)));
    if pairs.iter().any(Pair::is_fair) {
        pairs.retain(Pair::is_fair);
    }
    let Some(first) = pairs.first() else {
        return format!(
            "Drover is not compared with {peer}, because {}.",
            obstacle(peer, rows)
        );
    };

    let mut clauses = Vec::new();
    for (standing, word) in [
        (Standing::Ahead, "ahead"),
        (Standing::Behind, "behind"),
        (Standing::Level, "level"),
    ] {
        let figures = OF_VIDEO.iter().chain(&OF_OTHERS[1..]);
        let phrases = Vec::from_iter(figures.filter_map(|figure| phrase(&pairs, *figure, standing)));
        if !phrases.is_empty() {
            clauses.push(format!("{word} in {}", listed(&phrases)));
        }
    }
    if let [_, .., last] = &mut clauses[..] {
        last.insert_str(0, "and ");
    }

    let drover = match &distinct(pairs.iter().map(|pair| title(pair.own)))[..] {
        [only] => only.clone(),
        _ => "Drover, over its best transport for each load,".to_owned(),
    };
    let mut sentence = format!("Beside {peer}, {drover} is {}", clauses.join(", "));
    if !first.is_fair() {
        let encrypting = if first.other.server.is_encrypted {
            first.other
        } else {
            first.own
        };
        sentence += &format!("; only {} encrypts", encrypting.server.name);
    }
    sentence + "."
}

/// Names a figure if Drover has this standing in it: with the values of a single pair, or else with a count.
fn phrase(pairs: &[Pair<'_>], figure: Figure, standing: Standing) -> Option<String> {
    let standings = Vec::from_iter(pairs.iter().filter_map(|pair| pair.standing(figure)));
    let count = standings.iter().filter(|it| **it == standing).count();
    if count == 0 {
        return None;
    }

    let detail = match pairs {
        [pair] => {
            let (own, other) = pair.values(figure)?;
            format!("{} against {}", figure.text(own), figure.text(other))
        }
        _ => format!("{count} of {} comparisons", standings.len()),
    };
    Some(format!("{} ({detail})", figure.words))
}

fn compared(row: &RowDocument) -> &'static [Figure] {
    if is_video(row) { &OF_VIDEO } else { &OF_OTHERS }
}

impl<'a> Pair<'a> {
    /// Pairs a peer's row with Drover's best for that load, preferring one with the same encryption.
    fn with(other: &'a RowDocument, rows: &[&'a RowDocument]) -> Option<Self> {
        let value = |pair: &Self| pair.own.median(compared(other)[0]).unwrap_or(f64::INFINITY);
        let counterparts = rows.iter().filter(|own| own.valid && is_counterpart(own, other));
        let pairs = counterparts.map(|own| Self { own, other });
        pairs.min_by(|a, b| b.is_fair().cmp(&a.is_fair()).then(value(a).total_cmp(&value(b))))
    }

    /// Whether both servers encrypt, or neither does.
    fn is_fair(&self) -> bool {
        let has_tls = self
            .own
            .transport()
            .is_some_and(|transport| transport != Transport::Ws);
        has_tls == self.other.server.is_encrypted
    }

    fn values(&self, figure: Figure) -> Option<(f64, f64)> {
        self.own.median(figure).zip(self.other.median(figure))
    }

    fn standing(&self, figure: Figure) -> Option<Standing> {
        if !compared(self.other).contains(&figure) {
            return None;
        }

        let (own, other) = self.values(figure)?;
        let is_clear = if self.own.has_repeats() && self.other.has_repeats() {
            self.own.differs(self.other, figure)
        } else {
            own.max(other) > LEVEL_FACTOR * own.min(other)
        };
        if !is_clear || figure.text(own) == figure.text(other) {
            return Some(Standing::Level);
        }
        let is_ahead = (own < other) == (figure.better == Better::Less);
        Some(if is_ahead {
            Standing::Ahead
        } else {
            Standing::Behind
        })
    }
}
