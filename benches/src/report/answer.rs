//! Sums up a measurement in the few sentences that its report gives as the answer, and chooses the figure that they
//! are about. It uses the values of an invalid row only if no row is valid, and then says so.

use super::cells::number;
use super::contest::Contest;
use super::document::{Document, RowDocument};
use super::labels::{self, Sweep, listed};
use super::layout::{PLOTTED, adapts, is_video, question};
use super::{bounds, calls, drift, held, limits, repeats, threads, traces, videos};
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::Direction;
use crate::figure::settings::Saturation;
use crate::server::operator::tenants;

/// The most sentences with which a report leads.
const LEAD_MAX: usize = 3;
/// The summary mentions the drops at the emulated link's bottleneck if they reach this percentage of the packets.
const DROPS_PERCENT: f64 = 1.0;
/// The most rows, or lines of a sweep, that the summary names one by one.
const LISTED_MAX: usize = 3;
/// The most variants of a handover whose gaps the summary names one by one.
const GAPS_LISTED_MAX: usize = 6;
/// A call counts as degraded if its mean opinion score (MOS), an estimate of voice quality, is below this. A call
/// without loss or much delay scores 4.36.
const CLEAN_MOS: f64 = 4.3;

impl Figure {
    /// A value with its unit, as it stands in a sentence.
    pub(super) fn text(&self, value: f64) -> String {
        let number = number(value, self.digits);
        match self.unit {
            "" => number,
            "1/s" => format!("{number}/s"),
            unit => format!("{number} {unit}"),
        }
    }
}

/// What a report says in words. Each element is one sentence.
pub(super) struct Summary {
    /// The result. It has at least one sentence, and at most [`LEAD_MAX`].
    pub(super) lead: Vec<String>,
    /// The rest of the result, and what could mislead the reader of the tables.
    pub(super) remarks: Vec<String>,
}

impl Summary {
    pub(super) fn of(document: &Document) -> Self {
        let rows = &document.rows;
        let mut lead = sentences(document);
        if !document.failures.is_empty() {
            let failures = format!("Ended early: {}.", document.failures.join("; "));
            lead.insert(lead.len().min(LEAD_MAX - 1), failures);
        }

        let mut remarks = lead.split_off(lead.len().min(LEAD_MAX));
        remarks.extend(Contest::of(document).and_then(|contest| contest.remark()));
        for remarks_on in [
            traces::remarks,
            limits::remarks,
            drift::remarks,
            held::remarks,
            repeats::remarks,
            calls::remarks,
        ] {
            remarks.extend(remarks_on(rows));
        }
        if document.conditions.contains_key(tenants::NOTE) && !rows.is_empty() {
            remarks.push("The server's CPU time includes other tenants' traffic.".into());
        }
        Self { lead, remarks }
    }

    /// All sentences in one paragraph.
    pub(super) fn text(&self) -> String {
        [&self.lead[..], &self.remarks].concat().join(" ")
    }
}

/// Returns the rows that are results, as opposed to the baselines and other servers that they are compared with. If
/// there are only rows of the latter kind, it returns those.
fn results(document: &Document) -> Vec<&RowDocument> {
    let results = Vec::from_iter(document.rows.iter().filter(|row| !document.is_yardstick(row)));
    if results.is_empty() {
        document.rows.iter().collect()
    } else {
        results
    }
}

/// The result that the summary is about: the first that is valid, or else the first of all.
fn leading<'a>(results: &[&'a RowDocument]) -> Option<&'a RowDocument> {
    results.iter().find(|row| row.valid).or(results.first()).copied()
}

/// Chooses the report's main figure, which the summary compares between rows and the page plots first.
pub(super) fn lead(document: &Document) -> Option<&'static Figure> {
    let results = results(document);
    let first = leading(&results)?;
    // Some kinds of row have figures of their own, listed with the main result first.
    if let Some(own_figures) = question(first) {
        return own_figures.first();
    }

    if is_video(first) {
        return figure::VIDEO.first();
    }

    // Voice quality is the main result only if it fell somewhere. Otherwise it would tell no rows apart.
    let has_suffered =
        |row: &&RowDocument| row.valid && row.median(figure::MOS).is_some_and(|mos| mos < CLEAN_MOS);
    let is_voice = first.setting("traffic").is_some_and(|traffic| traffic == "voice");
    // A paced load runs at the rate that was asked for, so its latency is the result, not its rate. Only paced loads
    // have the figure `late_p99_ms`.
    let is_paced = first.median(figure::LATE_P99_MS).is_some();
    // Rows with different names measure different operations or servers.
    let has_several_kinds = results.iter().any(|row| row.name != first.name);

    let candidates = [
        (figure::MOS, is_voice && results.iter().any(has_suffered)),
        (figure::P99_MS, is_paced),
        (figure::HALF_ROUND_TRIP_P99_MS, is_paced),
        (figure::CPU_MS_PER_1000, has_several_kinds),
        (figure::RATE_PER_S, true),
    ];
    let (main, _) = candidates
        .iter()
        .find(|(figure, fits)| *fits && first.median(figure).is_some())?;
    PLOTTED.iter().find(|figure| *figure == main)
}

/// The sentences that sum up the report, the most important first. There is at least one.
fn sentences(document: &Document) -> Vec<String> {
    let results = results(document);
    let Some(first) = leading(&results) else {
        return vec!["Nothing was measured.".to_owned()];
    };

    if let Some(of_shards) = threads::sentences(document) {
        return of_shards;
    }
    if let Some(contest) = Contest::of(document) {
        return contest.sentences();
    }

    // Only the rows with the first one's name are compared, because the others measure something else.
    let alike: Vec<&RowDocument> = results
        .iter()
        .copied()
        .filter(|row| row.name == first.name)
        .collect();
    let has_other_kinds = alike.len() < results.len();
    // Each label names all the settings in which its row differs from the others.
    let no_omitted_setting = "";
    let labels = labels::apart(&alike, no_omitted_setting);
    let labelled = Vec::from_iter(alike.iter().copied().zip(labels));
    let valid = Vec::from_iter(labelled.iter().filter(|(row, _)| row.valid).cloned());

    let main_figure = lead(document);
    let mut answer = match (&valid[..], main_figure) {
        ([], _) => return invalid_result(document, &labelled),
        _ if first.saturation.is_some() => {
            let each = valid.iter().filter_map(|(row, label)| {
                let found = capacity(row, row.saturation.as_ref()?)?;
                Some(if alike.len() > 1 {
                    format!("{label}: {found}")
                } else {
                    found
                })
            });
            // The other searches are those on other servers, and on the relay with such a server's settings.
            let labelled = document.rows.iter().zip(labels::short(&document.rows));
            let others = labelled
                .filter(|(row, _)| row.valid && row.name != first.name)
                .filter_map(|(row, label)| {
                    let found = capacity(row, row.saturation.as_ref()?)?;
                    Some(format!("{}: {found}", label.replacen("-saturated", "", 1)))
                });
            each.chain(others).collect()
        }
        _ if is_video(first) || adapts(first) => video(document, &valid),
        ([_, _, ..], Some(figure)) if *figure == figure::GAP_MS => vec![gaps(&valid)],
        ([(row, _), _, ..], Some(figure)) => {
            let said = swept(document, &first.name, figure).or_else(|| extremes(&valid, figure));
            vec![said.unwrap_or_else(|| single(row))]
        }
        ([(row, _), ..], _) => vec![single(row)],
    };
    if answer.is_empty() {
        answer.push(single(first));
    } else if has_other_kinds && valid.len() > 1 && first.saturation.is_none() {
        answer[0] = format!("{}: {}", first.name, answer[0]);
    }

    answer.extend(share_of_link_sentence(document, &valid));
    answer.extend(queue_drops_sentence(document, &valid));
    // The summary has said nothing about the rows of other kinds, so the count of targets stands in for them.
    let comparisons = bounds::comparisons(document);
    if has_other_kinds && !comparisons.is_empty() {
        let met = comparisons.iter().filter(|judged| judged.met).count();
        answer.push(format!("{met} of {} targets are reached.", comparisons.len()));
    }
    if valid.len() < alike.len() || !results[0].valid {
        answer.push("Invalid rows are left out of the summary.".into());
    }
    answer
}

/// Sums up a report without a valid result by its first row or by its videos, and says why that is not to be trusted.
/// One late moment makes a run of minutes invalid, and its reader still wants to see what came out.
fn invalid_result(document: &Document, rows: &[(&RowDocument, String)]) -> Vec<String> {
    let (row, _) = rows[0];
    let why = row.invalid_reason.as_deref().unwrap_or_default();
    let mut result = match &row.saturation {
        Some(saturation) => Vec::from_iter(capacity(row, saturation)),
        None if row.median(figure::OPS) == Some(0.0) => Vec::new(),
        None if is_video(row) || adapts(row) => video(document, rows),
        None => vec![single(row)],
    };
    if result.is_empty() {
        return vec![format!("No valid result for {}, because {why}.", row.name)];
    }

    result.insert(1, format!("This result is invalid, because {why}."));
    result
}

/// Sums up rows of video by a sentence on each of three figures.
fn video(document: &Document, rows: &[(&RowDocument, String)]) -> Vec<String> {
    let has = |figure: Figure| rows.iter().any(|(row, _)| row.median(figure).is_some());

    // A stream that repairs its losses shows every picture, however late. Only its freezes tell, and the rate at which a
    // sender that adapts has avoided them.
    let mut figures = if has(figure::GOOD_FROZEN_PERCENT) {
        vec![figure::GOOD_FROZEN_PERCENT, figure::BAD_FROZEN_PERCENT]
    } else {
        vec![figure::FROZEN_PERCENT]
    };
    if has(figure::VIDEO_KBIT_PER_S) {
        figures.insert(0, figure::VIDEO_KBIT_PER_S);
    } else {
        figures.push(figure::PICTURES_SHOWN_PERCENT);
    }
    figures.push(figure::PICTURE_AGE_MS);

    let said = figures.iter().take(LEAD_MAX).filter_map(|figure| {
        let (first, label) = rows.first()?;
        match rows.len() {
            // The label of a report's only row is its name. Any other tells which of several rows is the valid one.
            1 if *label == first.name => Some(format!("{} is {}.", figure.noun(), detailed(first, figure)?)),
            1 => Some(format!(
                "{} is {} with {label}.",
                figure.noun(),
                detailed(first, figure)?
            )),
            count => swept(document, &first.name, figure)
                .or_else(|| each(rows, figure).filter(|_| count <= LISTED_MAX))
                .or_else(|| extremes(rows, figure)),
        }
    });
    said.collect()
}

/// A row's value of a figure of video, with what that value alone would hide: the rates of several videos, or the share of
/// the pacer in a picture's age.
fn detailed(row: &RowDocument, figure: &Figure) -> Option<String> {
    let value = figure.text(row.median(figure)?);
    if *figure == figure::PICTURE_AGE_MS
        && let Some(wait_ms) = row.median(figure::PACER_WAIT_MS)
    {
        return Some(format!("{value} ({} in the pacer)", figure.text(wait_ms)));
    }
    if *figure != figure::VIDEO_KBIT_PER_S {
        return Some(value);
    }

    let rate = |video| row.median(figure::VIDEO_N_DELIVERED_KBIT_PER_S.of(video));
    let rates = Vec::from_iter(videos::numbers(row).into_iter().filter_map(rate));
    let mut said = match &rates[..] {
        [] => value,
        few if few.len() <= LISTED_MAX => {
            let each = Vec::from_iter(few.iter().map(|rate| number(*rate, 0)));
            format!("{} kbit/s", listed(&each))
        }
        many => {
            let [least, most] = [f64::min, f64::max].map(|pick| many.iter().copied().fold(many[0], pick));
            format!("{} to {}", number(least, 0), figure.text(most))
        }
    };
    if !rates.is_empty() {
        said += &format!(" for {} videos", rates.len());
    }
    if let Some(index) = row.median(figure::JAIN_INDEX) {
        said += &format!(" (Jain's index {index:.2})");
    }
    Some(said)
}

/// Gives each row's value of a figure of video. `None` if they are all the same.
fn each(rows: &[(&RowDocument, String)], figure: &Figure) -> Option<String> {
    let values = Vec::from_iter(
        rows.iter()
            .filter_map(|(row, label)| Some((detailed(row, figure)?, label))),
    );
    if values.iter().all(|(value, _)| *value == values[0].0) {
        return None;
    }

    let is_like_all =
        |row: &RowDocument| row.has_repeats() && rows.iter().all(|(other, _)| !row.differs(other, figure));
    let is_noise = rows.iter().all(|(row, _)| is_like_all(row));
    let doubt = if is_noise {
        ", which is within the spread of the runs"
    } else {
        ""
    };

    let each = Vec::from_iter(
        values
            .iter()
            .map(|(value, label)| format!("{value} with {label}")),
    );
    Some(format!("{} is {}{doubt}.", figure.noun(), each.join(", and ")))
}

/// Says how long a handover has silenced the call in each row. A gap is a count of frames that follows from the link's
/// round trips, so it is stated even after a single run.
fn gaps(rows: &[(&RowDocument, String)]) -> String {
    let mut gaps = Vec::from_iter(
        rows.iter()
            .filter_map(|(row, label)| Some((row.median(figure::GAP_MS)?, label))),
    );
    gaps.sort_by(|(a, _), (b, _)| a.total_cmp(b));

    let each = Vec::from_iter(
        gaps.iter()
            .map(|(ms, label)| format!("{} with {label}", figure::GAP_MS.text(*ms))),
    );
    match &each[..] {
        [shortest, .., longest] if each.len() > GAPS_LISTED_MAX => {
            format!("{} ranges from {shortest} to {longest}.", figure::GAP_MS.noun())
        }
        _ => format!("{} is {}.", figure::GAP_MS.noun(), each.join(", ")),
    }
}

/// Says what a search for the highest load found, and what ended it.
fn capacity(row: &RowDocument, saturation: &Saturation) -> Option<String> {
    let viewers = row.median(figure::VIEWERS);
    let load = viewers.or(row.median(figure::CALLS))?;
    let is_busy = saturation.has_filled_server(load as usize);
    // These are the cores at the load that was found, which the table shows too.
    let cores = row.median(figure::SERVER_CORES);

    // `stopped_by` is a phrase from scenario/media/saturate.rs, such as "the p99" or "the relay, which takes no more".
    // Its first clause names the cause.
    let by = saturation.stopped_by.split([',', ':']).next().unwrap_or_default();
    let relay_refused = by == "the relay";
    let generator_was_limit = by.starts_with("the generator");
    // If all cores were busy, or the relay's own was, the relay may have been at its limit together with the generator.
    let all_cores_were_busy = by.starts_with("the generator's share");
    let relay_may_share_blame = all_cores_were_busy || (is_busy && generator_was_limit);

    // "At least" marks a search that ended before the relay's limit was found.
    let (at_least, end) = match cores {
        _ if by == Saturation::CUT_SHORT => ("At least ", format!("{by} ended the search")),
        Some(cores) if relay_may_share_blame => (
            "At least ",
            format!("{by} ended the search, with the relay at {cores:.2} cores"),
        ),
        Some(_) if is_busy => ("", "the relay's CPU ended the search".to_owned()),
        _ if generator_was_limit => ("At least ", format!("{by} ended the search, not the relay")),
        _ if relay_refused => (
            "",
            "the relay's limit on calls or connections ended the search".to_owned(),
        ),
        Some(cores) => (
            "",
            format!("{by} ended the search, with the relay at {cores:.2} cores"),
        ),
        None => ("", format!("{by} ended the search")),
    };

    let traffic = row
        .setting("traffic")
        .map_or_else(String::new, |traffic| traffic + " ");
    let size = row
        .setting("participants")
        .map_or_else(String::new, |count| format!(" of {count}"));

    let (per_core, what) = match (viewers, row.setting("calls").filter(|calls| calls != "1")) {
        (None, _) => (figure::CALLS_PER_CORE, format!("{traffic}calls{size}")),
        (Some(_), None) => (
            figure::VIEWERS_PER_CORE,
            format!("viewers of one {traffic}stream"),
        ),
        (Some(_), Some(calls)) => (
            figure::VIEWERS_PER_CORE,
            format!("viewers of each of {calls} {traffic}streams"),
        ),
    };

    let load = number(load, 0);
    let bound = saturation.until_p99_ms;
    let cost = row.median(per_core).map_or_else(String::new, |value| {
        format!(
            " ({} {} of the server's CPU time)",
            per_core.text(value),
            per_core.words
        )
    });
    Some(format!(
        "{at_least}{load} {what} at a p99 of {bound} ms; {end}{cost}."
    ))
}

/// Says how `figure` changes from the lowest to the highest value of the swept setting, for each combination of the
/// other settings. Returns `None` without a sweep, if there are more than [`LISTED_MAX`] combinations, if they cover different ranges
/// of the setting, or if one has fewer than two valid values.
fn swept(document: &Document, name: &str, figure: &Figure) -> Option<String> {
    let sweep = Sweep::of(document)?;
    // Lines whose rows have another name, such as baselines, measure something else and are left out.
    let lines: Vec<_> = sweep
        .lines
        .iter()
        .filter(|line| line.first_row().name == name)
        .collect();

    let mut span = None;
    let mut parts = Vec::new();
    for line in &lines {
        let valid = line.points.iter().filter(|(_, row)| row.valid);
        let mut points = valid.filter_map(|(x, row)| Some((*x, figure.text(row.median(figure)?), *row)));
        let (from_x, from, first) = points.next()?;
        let (to_x, to, last) = points.next_back()?;
        if *span.get_or_insert((from_x, to_x)) != (from_x, to_x) || lines.len() > LISTED_MAX {
            return None;
        }

        let with = if lines.len() > 1 {
            format!(" with {}", line.label)
        } else {
            String::new()
        };
        let exceeds_spread_of_runs = first.differs(last, figure);
        let doubt = if exceeds_spread_of_runs {
            String::new()
        } else {
            format!(" ({})", why_insignificant([first, last]))
        };
        parts.push(format!("from {from} to {to}{with}{doubt}"));
    }

    let (from, to) = span?;
    let noun = figure.noun();
    let title = &sweep.title;
    Some(format!(
        "{noun} goes {} as {title} goes from {from} to {to}.",
        parts.join(", and ")
    ))
}

/// Returns the phrase that says why a difference between these two rows may be noise.
fn why_insignificant(rows: [&RowDocument; 2]) -> &'static str {
    if rows.iter().any(|row| row.is_pooled) {
        "from pooled runs, so the spread is unknown"
    } else if rows.iter().all(|row| row.runs.len() > 1) {
        "within the spread of the runs"
    } else {
        "from a single run, so the spread is unknown"
    }
}

/// Says in a sentence between which values `figure` ranges over `rows`. The rows with the lowest and the highest value
/// are named only if they differ by more than the spread of their runs, and each is then named together with the rows
/// that are tied with it.
fn extremes(rows: &[(&RowDocument, String)], figure: &Figure) -> Option<String> {
    let values = || {
        rows.iter()
            .filter_map(|(row, _)| Some((row.median(figure)?, *row)))
    };
    let (least, least_row) = values().min_by(|(a, _), (b, _)| a.total_cmp(b))?;
    let (most, most_row) = values().max_by(|(a, _), (b, _)| a.total_cmp(b))?;

    let noun = figure.noun();
    let low = figure.text(least);
    let high = figure.text(most);
    if low == high {
        return Some(format!("{noun} is {low} in every variant."));
    }

    if !least_row.differs(most_row, figure) {
        let caveat = why_insignificant([least_row, most_row]);
        return Some(format!(
            "{noun} ranges from {low} to {high}, {caveat}, which ranks no variant."
        ));
    }

    let lowest = ties(rows, least_row, figure);
    let highest = ties(rows, most_row, figure);
    Some(format!(
        "{noun} ranges from {low} with {lowest} to {high} with {highest}."
    ))
}

/// Joins the labels of `extreme`, the row with the lowest or highest `figure`, and of the rows that are tied with it.
/// Rows are tied if they differ within the spread of the runs or print the same value. If there are more than
/// [`LISTED_MAX`], it gives their number instead of any label.
fn ties(rows: &[(&RowDocument, String)], extreme: &RowDocument, figure: &Figure) -> String {
    let text = |row: &RowDocument| row.median(figure).map(|value| figure.text(value));
    let tied = rows.iter().filter(|(row, _)| {
        text(row).is_some() && (!row.differs(extreme, figure) || text(row) == text(extreme))
    });
    match Vec::from_iter(tied.map(|(_, label)| &**label)) {
        few if few.len() <= LISTED_MAX => few.join(" or "),
        many => format!("{} variants that are within each other's spread", many.len()),
    }
}

/// Says in a sentence what percentage of the bottleneck's traffic belonged to the measured connections. `None` if there
/// were no competing flows.
fn share_of_link_sentence(document: &Document, rows: &[(&RowDocument, String)]) -> Option<String> {
    let is_shared = |way: &&Direction| rows.iter().any(|(row, _)| row.median(way.share).is_some());
    let way = Direction::busy(&document.rows).find(is_shared)?;
    let each = rows.iter().filter_map(|(row, label)| {
        let with = if rows.len() > 1 {
            format!(" with {label}")
        } else {
            String::new()
        };
        Some(format!("{:.0}%{with}", row.median(way.share)?))
    });
    let each = Vec::from_iter(each).join("; ");
    let way = way.title.to_lowercase();
    Some(format!(
        "Beside the competing traffic, the share of the {way} was {each}."
    ))
}

/// Says in a sentence how many packets the emulated link's bottleneck dropped, if that is at least [`DROPS_PERCENT`]. The
/// summary mentions it because a throughput alone does not show what it cost the network.
fn queue_drops_sentence(document: &Document, rows: &[(&RowDocument, String)]) -> Option<String> {
    let all = Direction::busy(&document.rows).flat_map(|way| {
        rows.iter()
            .filter_map(move |(row, _)| Some((row.median(way.dropped)?, *row, way)))
    });
    let (percent, worst, way) = all
        .max_by(|(a, ..), (b, ..)| a.total_cmp(b))
        .filter(|(percent, ..)| *percent >= DROPS_PERCENT)?;

    let rows_differ = rows.iter().any(|(row, _)| row.differs(worst, way.dropped));
    let with = if rows_differ {
        format!(", with {}", ties(rows, worst, &way.dropped))
    } else {
        String::new()
    };

    let way = way.title.to_lowercase();
    Some(format!(
        "The {way}'s bottleneck dropped up to {percent:.0}% of the packets{with}."
    ))
}

/// Lists the main figures of one row in a sentence.
fn single(row: &RowDocument) -> String {
    if let Some(figures) = question(row) {
        let parts = figures.iter().filter_map(|figure| {
            let noun = figure.noun();
            let words = noun.trim_start_matches("The ");
            Some(format!("{words} {}", figure.text(row.median(figure)?)))
        });
        return format!("{}: {}.", row.what, Vec::from_iter(parts).join(", "));
    }

    let parts = [
        (figure::RATE_PER_S, "", 0, " a second"),
        (figure::P99_MS, "a p99 of ", 2, " ms"),
        (figure::ROUND_TRIP_P99_MS, "a p99 round trip of ", 2, " ms"),
        (figure::LOST_PERCENT, "", 2, "% lost"),
        (figure::MOS, "a MOS of ", 2, ""),
        (figure::GOOD_MOS, "of ", 2, " on good links"),
        (figure::BAD_MOS, "of ", 2, " on bad ones"),
        (figure::CPU_MS_PER_1000, "", 2, " µs of the server's CPU each"),
    ];
    let parts = parts.iter().filter_map(|(name, before, digits, after)| {
        Some(format!("{before}{}{after}", number(row.median(name)?, *digits)))
    });
    format!("{}: {}.", row.what, Vec::from_iter(parts).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::{document, media, run};
    use crate::report::{Report, Targets};

    fn sentence(document: &Document) -> String {
        Summary::of(document).text()
    }

    /// A row of video whose only viewer is on a bad link, with these further figures.
    fn adapting(transport: &str, more: &[(Figure, f64)]) -> crate::server::measure::Row {
        let mut row = media("epoll", transport, 1, &[1.0]);
        let frozen = [
            figure::FROZEN_PERCENT,
            figure::WORST_FROZEN_PERCENT,
            figure::BAD_FROZEN_PERCENT,
        ];
        row.runs[0].extra.extend(frozen.map(|figure| (figure, 7.0)));
        row.runs[0].extra.extend([
            (figure::PICTURES_SHOWN_PERCENT, 99.0),
            (figure::PICTURE_AGE_MS, 140.0),
            (figure::VIDEO_KBIT_PER_S, 1014.0),
        ]);
        row.runs[0].extra.extend(more);
        row
    }

    #[test]
    fn a_video_is_summed_up_by_each_rate_one_share_and_the_wait_in_its_pacer() {
        let rates = (1..).zip([1206.0, 1164.0, 537.0]);
        let mut more =
            Vec::from_iter(rates.map(|(video, kbit)| (figure::VIDEO_N_DELIVERED_KBIT_PER_S.of(video), kbit)));
        more.extend([(figure::JAIN_INDEX, 0.91), (figure::PACER_WAIT_MS, 50.0)]);
        assert_eq!(
            said([adapting("ws", &more)]),
            "The delivered rate is 1 206, 1 164 and 537 kbit/s for 3 videos (Jain's index 0.91). \
             The share of time frozen is 7.0 %. The picture age is 140.0 ms (50.0 ms in the pacer)."
        );
    }

    #[test]
    fn the_lead_has_three_sentences_and_says_that_the_command_has_failed() {
        let rows =
            [("ws", 10.0), ("wss", 50.0)].map(|(name, ms)| adapting(name, &[(figure::PACER_WAIT_MS, ms)]));
        let summary = Summary::of(&Document {
            rows: rows.iter().map(RowDocument::new).collect(),
            failures: vec!["media quic: it broke".into()],
            ..document()
        });
        assert_eq!(summary.lead[2..], ["Ended early: media quic: it broke."]);
        assert_eq!(
            summary.remarks,
            [
                "The picture age is 140.0 ms (10.0 ms in the pacer) with ws, and 140.0 ms (50.0 ms in the pacer) with wss."
            ]
        );
    }

    #[test]
    fn a_search_says_what_it_found_and_what_ended_it() {
        let said = |cores, by: &str| {
            let mut document = document();
            document.rows.retain(|row| row.saturation.is_some());
            let saturation = document.rows[0].saturation.as_mut().expect("a search");
            saturation.steps[1].server_cores = cores;
            saturation.stopped_by = by.to_owned();
            sentence(&document)
        };
        assert_eq!(
            said(Some(0.97), "the p99"),
            "100 calls at a p99 of 10 ms; the relay's CPU ended the search."
        );
        assert!(said(None, "frames lost").contains("; frames lost ended the search"));
        // The table shows 0.24 cores, which the load that was found has taken.
        assert_eq!(
            said(Some(0.9), "the generator, which could not send"),
            "At least 100 calls at a p99 of 10 ms; the generator ended the search, with the relay at 0.24 cores."
        );
        let behind = said(Some(0.4), "the generator, which could not send");
        assert!(
            behind.starts_with("At least 100 calls") && behind.contains("not the relay"),
            "{behind}"
        );
    }

    #[test]
    fn a_relay_of_several_shards_is_full_only_when_one_of_them_is() {
        let said = |busiest| {
            let mut document = document();
            document.rows.retain(|row| row.saturation.is_some());
            let step = &mut document.rows[0].saturation.as_mut().expect("a search").steps[1];
            step.server_cores = Some(1.6);
            step.busiest_thread_cores = Some(busiest);
            sentence(&document)
        };
        assert!(said(0.9).contains("the relay's CPU ended the search"));
        assert!(said(0.4).contains("with the relay at 0.24 cores"));
    }

    fn said(rows: impl IntoIterator<Item = crate::server::measure::Row>) -> String {
        let mut report = Report::new(Targets::Unchecked, crate::scenario::table::row_kinds());
        report.add(rows);
        let rows = report.rows;
        sentence(&Document { rows, ..document() })
    }

    #[test]
    fn only_differences_beyond_the_spread_are_ranked() {
        let rates = |rows: &[(&str, &[u64])]| {
            said(rows.iter().map(|(transport, rates)| {
                let mut row = media("epoll", transport, 80, &[]);
                row.runs.extend(rates.iter().map(|ops| run(*ops, 1, 1.0)));
                row
            }))
        };
        assert_eq!(
            rates(&[("a", &[100, 104]), ("b", &[200, 210]), ("c", &[204, 212])]),
            "The rate ranges from 102/s with a to 208/s with b or c."
        );
        assert!(rates(&[("a", &[100, 120]), ("b", &[110, 130])]).ends_with("runs, which ranks no variant."));
        assert!(rates(&[("a", &[100]), ("b", &[200])]).ends_with("unknown, which ranks no variant."));
    }

    #[test]
    fn a_handover_is_summed_up_by_its_gaps_even_after_one_run() {
        let rows = [("wss", 380.0), ("quic", 40.0)].map(|(transport, gap_ms)| {
            let mut row = media("epoll", transport, 1, &[1.0]);
            row.runs[0].extra.push((figure::GAP_MS, gap_ms));
            row
        });
        assert_eq!(
            said(rows),
            "The gap in speech is 40 ms with quic, 380 ms with wss."
        );
    }

    #[test]
    fn a_failover_is_summed_up_by_its_duration() {
        let mut row =
            crate::server::measure::Row::new("cluster-failover", "kill -9".into(), vec![run(1, 1, 1.0)]);
        row.runs[0].extra = vec![(figure::SERVED_S, 9.1), (figure::AFTER_LEASE_S, 1.1)];
        assert_eq!(
            said([row]),
            "kill -9: time to recover 9.1 s, time beyond the lease 1.1 s."
        );
    }

    #[test]
    fn an_invalid_row_is_the_answer_only_if_none_is_valid() {
        let said = |rows: &[(&str, f64, f64)]| {
            let rows = rows.iter().map(|&(transport, p99_ms, late_ms)| {
                let mut row = media("epoll", transport, 80, &[]);
                row.runs.extend([run(1000, 1, p99_ms), run(1000, 1, p99_ms)]);
                row.runs[0].extra.push((figure::LATE_P99_MS, late_ms));
                RowDocument::new(&row)
            });
            sentence(&Document {
                rows: rows.collect(),
                ..document()
            })
        };
        let answer = said(&[("ws", 1.0, 0.1), ("wss", 2.0, 0.1), ("quic", 0.5, 50.0)]);
        assert!(
            answer.starts_with("The p99 ranges from 1.0") && answer.contains("with wss."),
            "{answer}"
        );
        assert!(
            !answer.contains("quic") && answer.contains("Invalid rows"),
            "{answer}"
        );

        let alone = said(&[("ws", 1.0, 50.0)]);
        let (result, why) = alone
            .split_once(" This result is invalid, because ")
            .expect(&alone);
        assert!(
            result.contains("a p99 of 1.0") && why.contains("fell behind"),
            "{alone}"
        );
    }

    #[test]
    fn an_invalid_first_row_does_not_hide_the_valid_ones_of_another_kind() {
        let mut late = media("epoll", "ws", 80, &[1.0]);
        late.runs[0].extra.push((figure::LATE_P99_MS, 50.0));
        let valid = crate::server::measure::Row::new("ingest", "SEND".into(), vec![run(700, 1, 8.0)]);

        let answer = said([late, valid]);
        assert!(answer.starts_with("SEND: 700 a second"), "{answer}");
        assert!(
            answer.ends_with("Invalid rows are left out of the summary."),
            "{answer}"
        );
    }
}
