//! Sums up a measurement of Drover beside other servers: the load and the link, who is ahead in what, one table, and the
//! freezes over time.

mod verdict;

use super::chart::{Axis, Plots, Series, section};
use super::document::{Document, RowDocument};

use super::cells::Column;
use super::labels::{self, distinct, labelling, listed};
use super::layout::is_video;
use super::page::{self, Line};
use super::tones;
use super::xml::Xml;
use crate::figure;
use crate::figure::Figure;
use crate::server::table::Role;

/// The columns of the table. They fit a window of 1200 px beside the servers' names.
const VIDEO_COLUMNS: [Figure; 6] = [
    figure::FROZEN_PERCENT,
    figure::PICTURE_AGE_MS,
    figure::PICTURES_SHOWN_PERCENT,
    figure::PICTURE_P50_MS,
    figure::PICTURE_P99_MS,
    figure::CPU_MS_PER_1000,
];
const OTHER_COLUMNS: [Figure; 7] = [
    figure::RATE_PER_S,
    figure::CPU_MS_PER_1000,
    figure::P50_MS,
    figure::P99_MS,
    figure::HALF_ROUND_TRIP_P99_MS,
    figure::LOST_PERCENT,
    figure::MOS,
];
const VIDEO_LEGEND: &str = "Frozen is the share of the time in which a viewer waited for an overdue picture. The picture \
    age is the mean age of what was on the screen, and so shows delay and freezes together.";
const CPU_LEGEND: &str = "CPU is the server's time for each message or piece that it delivered.";

/// A report in which Drover and at least one peer did the same work.
pub(super) struct Contest<'a> {
    document: &'a Document,
    /// The rows of Drover and of the peers. Those with the same work and load are adjacent.
    rows: Vec<&'a RowDocument>,
}

impl<'a> Contest<'a> {
    /// `None` without a peer, and for a search, which has a summary of its own.
    pub(super) fn of(document: &'a Document) -> Option<Self> {
        let has = |role| document.rows.iter().any(|row| row.server.role == role);
        let is_search = document.rows.iter().any(|row| row.saturation.is_some());
        if is_search || !has(Role::Drover) || !has(Role::Peer) {
            return None;
        }

        let rows = Vec::from_iter(document.rows.iter().filter(|row| !row.is_baseline()));
        let mut contest = Self { document, rows };
        let loads = Vec::from_iter(contest.rows.iter().map(|row| contest.load(row)));
        let mut ordered = contest.rows.clone();
        ordered.sort_by_cached_key(|row| loads.iter().position(|load| *load == contest.load(row)));
        contest.rows = ordered;
        Some(contest)
    }

    /// The heading and a verdict on each peer, as the report's result.
    pub(super) fn sentences(&self) -> Vec<String> {
        let mut sentences = vec![self.heading()];
        sentences.extend(self.peers().iter().map(|peer| verdict::beside(peer, &self.rows)));
        sentences
    }

    /// What the reader has to know of those verdicts.
    pub(super) fn remark(&self) -> Option<String> {
        let has_repeats = self.rows.iter().all(|row| row.has_repeats());
        (!has_repeats).then(|| verdict::WITHOUT_REPEATS.to_owned())
    }

    /// Names the servers, the load and the link.
    fn heading(&self) -> String {
        let works = distinct(self.rows.iter().map(|row| self.work(row).to_owned()));
        let load = match self.calls() {
            Some(calls) if works.len() == 1 => calls,
            _ => listed(&works),
        };

        let mut link = match self.document.conditions.get("Link") {
            // The controller of TCP follows a semicolon.
            Some(link) => format!("link: {}", link.split(';').next().unwrap_or_default()),
            None => "the link is not impaired".to_owned(),
        };
        let varied = self.values("setting");
        if !varied.is_empty() {
            link += &format!(", with {varied}");
        }
        format!("Drover beside {}: {load}; {link}.", listed(&self.peers()))
    }

    /// Writes what stands between the lead and the rest of the page.
    pub(super) fn add_to_page(&self, xml: &mut Xml) {
        self.table(xml);

        xml.words("h2", &[], "Details");
        let own = self.rows.iter().filter(|row| row.server.role == Role::Drover);
        let names = distinct(own.map(|row| row.name.clone()));
        xml.words(
            "p",
            &[],
            format!("Below, the rows named {} are Drover's.", listed(&names)),
        );
    }

    fn peers(&self) -> Vec<String> {
        let rows = self.rows.iter().filter(|row| row.server.role == Role::Peer);
        distinct(rows.map(|row| row.server.name.clone()))
    }

    /// The name of Drover's usual rows for the work of this row.
    fn work(&self, row: &'a RowDocument) -> &'a str {
        let Some(beside) = &row.server.beside else {
            return &row.name;
        };
        let counterpart = self.document.rows.iter().find(|other| other.name == *beside);
        counterpart.map_or(beside, |other| self.work(other))
    }

    /// The values that a setting has in any row, as a list in words.
    fn values(&self, setting: &str) -> String {
        listed(&distinct(self.rows.iter().filter_map(|row| row.setting(setting))))
    }

    /// Describes the load, if it consists of calls.
    fn calls(&self) -> Option<String> {
        let first = self.rows.iter().find(|row| row.setting("calls").is_some())?;
        let count = |setting: &str, noun: &str| {
            let values = self.values(setting);
            format!("{values} {noun}{}", if values == "1" { "" } else { "s" })
        };

        let members = if first.setting("viewers").is_some() {
            format!("one sender and {}", count("viewers", "viewer"))
        } else {
            count("participants", "participant")
        };
        let traffic = first.setting("traffic").unwrap_or_else(|| "steady audio".into());
        let [bytes, per_s] = ["size_bytes", "frames_per_s"].map(|setting| self.values(setting));
        let adapt = first.setting("adapt").map_or_else(String::new, |_| {
            format!(", rate control {}", self.values("adapt"))
        });
        let voice = first
            .setting("voice")
            .map_or_else(String::new, |name| format!(", beside {name}"));
        Some(format!(
            "{} with {members}, {traffic} of {bytes} B at {per_s}/s{adapt}{voice}",
            count("calls", "call")
        ))
    }

    /// What tells this row's work and load from those of the others.
    fn load(&self, row: &'a RowDocument) -> String {
        let has_other_works = self.rows.iter().any(|other| self.work(other) != self.work(row));
        let work = has_other_works.then(|| self.work(row).to_owned());
        let settings = self.differing(row, |name| !verdict::OWN_SETTINGS.contains(&name));
        Vec::from_iter(work.into_iter().chain(settings)).join(" ")
    }

    /// The phrases of the row's chosen settings in which another row differs.
    fn differing(&self, row: &RowDocument, is_chosen: impl Fn(&str) -> bool) -> Vec<String> {
        let all = Vec::from_iter(self.rows.iter().flat_map(|other| labelling(other)));
        let mut own = labelling(row);
        own.retain(|one| {
            is_chosen(&one.name)
                && all
                    .iter()
                    .any(|other| other.name == one.name && other.value != one.value)
        });
        own.into_iter().map(|one| one.phrase).collect()
    }

    fn label(&self, row: &'a RowDocument) -> String {
        let mut parts = vec![verdict::title(row), row.server.manner.clone()];
        parts.extend(self.differing(row, |name| {
            name != "transport" && verdict::OWN_SETTINGS.contains(&name)
        }));
        parts.retain(|part| !part.is_empty());
        match self.load(row) {
            load if load.is_empty() => parts.join(" "),
            load => format!("{load}: {}", parts.join(" ")),
        }
    }

    fn table(&self, xml: &mut Xml) {
        let is_all_video = self.rows.iter().all(|row| is_video(row));
        let figures: &[Figure] = if is_all_video {
            &VIDEO_COLUMNS
        } else {
            &OTHER_COLUMNS
        };
        let columns = figures.iter().map(Column::of);
        let columns = Vec::from_iter(columns.filter(|column| column.is_in(&self.document.rows)));

        let lines = self.rows.iter().map(|row| Line {
            label: self.label(row),
            warning: (!row.valid).then(|| "Invalid".to_owned()),
            cells: columns.iter().map(|column| column.cell(row)).collect(),
        });
        page::table(
            xml,
            &Vec::from_iter(columns.iter().map(|column| &*column.title)),
            lines,
        );

        let of_video = if is_all_video { VIDEO_LEGEND } else { "" };
        xml.words(
            "p",
            &[("class", &"note")],
            format!("{of_video} {CPU_LEGEND}").trim(),
        );
    }

    /// Plots how the frozen time adds up. Each freeze is a step, so that the lines do not hide each other.
    pub(super) fn freezes(&self, plots: &mut Plots) {
        let mut lines = Vec::new();
        for (position, row) in self.rows.iter().enumerate().filter(|(_, row)| is_video(row)) {
            let tone = tones::of(self.document, row, position);
            lines.push(Series::new(
                labels::marked(row, &self.label(row)),
                tone,
                frozen_so_far(row),
            ));
        }
        let titles = ["time, s, run after run", "Time frozen so far, s for each viewer"];
        section(plots, titles, [Axis::Linear; 2], &lines);
    }
}

/// The seconds for which the mean viewer has been frozen, by the time since the first run began.
fn frozen_so_far(row: &RowDocument) -> Vec<(f64, f64)> {
    let mut points = vec![(0.0, 0.0)];
    let mut began_s = 0.0;
    let mut frozen_s = 0.0;
    let at_s = |sample: &figure::Figures| sample.get("at_s").copied().unwrap_or(0.0);
    for run in &row.picture_series {
        for sample in run {
            frozen_s += sample.get(figure::FROZEN_S.key).unwrap_or(&0.0);
            points.push((began_s + at_s(sample), frozen_s));
        }
        began_s += run.last().map_or(0.0, at_s);
    }
    points
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::html;
    use crate::report::tests::{document, media};
    use crate::server::table::{COTURN, DROVER_LIKE_MOQ, Identity, MOQ_RELAY};

    /// A row of video with one run.
    fn row(identity: Identity, transport: Option<&str>, frozen_percent: f64, cpu_us: f64) -> RowDocument {
        let mut row = media("epoll", transport.unwrap_or_default(), 1, &[cpu_us]);
        if transport.is_none() {
            row.settings.retain(|name, _| name == "calls");
        }
        row.name = identity.name;
        row.server = identity.server;
        row.runs[0].extra = vec![
            (figure::PICTURES_SHOWN_PERCENT, 100.0),
            (figure::FROZEN_PERCENT, frozen_percent),
        ];

        let sample = [
            ("at_s".into(), 1.0),
            (figure::FROZEN_S.key.into(), frozen_percent / 100.0),
        ];
        RowDocument {
            picture_series: vec![vec![sample.into()]],
            ..RowDocument::new(&row)
        }
    }

    #[test]
    fn the_page_begins_with_the_servers_and_who_is_ahead_in_what() {
        let mut document = document();
        document.rows = vec![
            row(Identity::drover("media"), Some("wss"), 20.0, 2.0),
            row(COTURN.doing(""), None, 90.0, 2.1),
            row(DROVER_LIKE_MOQ.doing(""), Some("quic-datagrams"), 95.0, 1.0),
            row(DROVER_LIKE_MOQ.doing(""), Some("quic-streams"), 7.0, 4.0),
            row(MOQ_RELAY.doing(""), None, 3.0, 9.0),
        ];

        let page = html::page(&document);
        let mut rest = &*page;
        for part in [
            "<h1>Drover beside coturn and moq-relay: 1 call",
            "Beside coturn, Drover over wss is ahead in frozen time (20.0 % against 90.0 %), and level in CPU time",
            "only Drover encrypts",
            "Beside moq-relay, Drover over quic-streams is ahead in CPU time (4.00 µs against 9.00 µs), and behind in frozen",
            "Time frozen so far",
            ">Drover over quic-streams (threads and MTU of moq-relay)</th>",
            "<h2>Results",
        ] {
            rest = rest
                .split_once(part)
                .unwrap_or_else(|| panic!("{part}: {page}"))
                .1;
        }
    }

    #[test]
    fn without_a_valid_pair_the_verdict_says_whose_row_is_invalid() {
        let mut own = row(Identity::drover("media"), Some("ws"), 1.0, 1.0);
        let mut other = row(COTURN.doing(""), None, 1.0, 1.0);
        for (is_own_valid, is_other_valid, whose) in [
            (false, true, "Drover's row is invalid"),
            (true, false, "coturn's row is invalid"),
            (false, false, "the rows of both are invalid"),
        ] {
            own.valid = is_own_valid;
            other.valid = is_other_valid;
            assert_eq!(
                verdict::beside("coturn", &[&own, &other]),
                format!("Drover is not compared with coturn, because {whose}.")
            );
        }

        own.name = "fanout".into();
        let verdict = verdict::beside("coturn", &[&own, &other]);
        assert!(
            verdict.contains("Drover has no row for the same work"),
            "{verdict}"
        );
    }
}
