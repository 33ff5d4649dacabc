//! Chooses a row's colour in the plots. A colour stands for one transport of the relay or for one other server, so rows
//! that share these are told apart by their labels, dashes and marks.

use super::document::{Document, RowDocument};

/// The colour of each transport of the relay and of each other server, which is the same in all reports. Each is legible on
/// both a white and a black background, and the first five also suit most colour-blind people. The script `benches/figures`
/// reads this list for its own chart.
const SUBJECTS: [(&str, &str); 10] = [
    ("wss", "#0072b2"),
    ("ws", "#56b4e9"),
    ("quic-streams", "#009e73"),
    ("quic-datagrams", "#e69f00"),
    ("moq-relay", "#cc79a7"),
    ("quic-control", "#8a8f00"),
    ("webtransport", "#00c8c8"),
    ("coturn", "#a0522d"),
    ("nats", "#8250df"),
    ("redis", "#e0218a"),
];
/// The colours of results that differ in something else. None of them stands for a transport or server.
const COLOURS: [&str; 6] = ["#4257ff", "#5fcf2f", "#c13fd6", "#c9a877", "#3d7a80", "#b5a1ff"];
const BASELINE_COLOUR: &str = "#8c8c8c";
const BAD_COLOUR: &str = "#d43d2a";

/// What a bar or line stands for, which gives its colour.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// A transport or another server, by its position in [`SUBJECTS`].
    Subject(usize),
    /// Any other row, line or flow. The number is its position among its kind, and selects its colour.
    Result(usize),
    Baseline,
    /// An invalid row or, in a comparison of two reports, a figure that has become worse.
    Bad,
}

impl Tone {
    /// The tone of the transport or server that `name` stands for. Further words may follow a hyphen, as in `nats-calls`.
    fn of_subject(name: &str) -> Option<Self> {
        let is_meant = |subject| {
            let rest = name.strip_prefix(subject);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        let position = SUBJECTS.iter().position(|(subject, _)| is_meant(subject));
        position.map(Self::Subject)
    }

    pub(super) fn colour(self) -> &'static str {
        match self {
            Tone::Subject(position) => SUBJECTS[position].1,
            Tone::Result(number) => COLOURS[number % COLOURS.len()],
            Tone::Baseline => BASELINE_COLOUR,
            Tone::Bad => BAD_COLOUR,
        }
    }
}

/// The tone of a row. If all results have the same transport, colours are free to tell apart whatever else differs, and
/// `position` selects one that stands for no transport or server.
pub(super) fn of(document: &Document, row: &RowDocument, position: usize) -> Tone {
    let own = subject(document, row);
    if own == Some(Tone::Baseline) {
        return Tone::Baseline;
    }

    let subjects = document.rows.iter().map(|other| subject(document, other));
    let results = Vec::from_iter(subjects.filter(|subject| *subject != Some(Tone::Baseline)));
    let is_one_subject = results.len() > 1 && results.iter().all(|other| *other == own);
    match own {
        Some(tone) if !is_one_subject => tone,
        _ => Tone::Result(position),
    }
}

/// Whether a row is that of a baseline or of another server.
pub(super) fn is_not_the_relay(document: &Document, row: &RowDocument) -> bool {
    document.is_yardstick(row) || Tone::of_subject(&row.name).is_some()
}

/// The tone of the row's server or transport, or that of baselines. `None` if the row does not name its transport.
fn subject(document: &Document, row: &RowDocument) -> Option<Tone> {
    if is_not_the_relay(document, row) {
        return Some(Tone::of_subject(&row.name).unwrap_or(Tone::Baseline));
    }
    Tone::of_subject(&row.setting("transport")?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::html::plots;
    use crate::report::tests::{document, media};

    /// A report of rows with these names and transports, whose CPU times differ.
    fn report(rows: &[(&'static str, &str)]) -> Document {
        let rows = (1..).zip(rows).map(|(cpu_ms, (name, transport))| {
            let mut row = media("epoll", transport, 80, &[f64::from(cpu_ms)]);
            row.name = name;
            RowDocument::new(&row)
        });
        Document {
            rows: rows.collect(),
            multiples: Vec::new(),
            ..document()
        }
    }

    /// The headings, labels and bars' colours of the plot of CPU times, from its top.
    fn bars(document: &Document) -> Vec<String> {
        let plots = plots(document);
        let (_, drawing) = plots
            .iter()
            .find(|(name, _)| name.starts_with("cpu"))
            .expect("a plot");
        let drawing = roxmltree::Document::parse(drawing).expect("well-formed");

        let shown = drawing
            .descendants()
            .filter_map(|node| match node.attribute("x")? {
                "1" if node.has_tag_name("rect") => node.attribute("fill"),
                "1" => node.text(),
                _ => None,
            });
        let mut shown = Vec::from_iter(shown.skip(1).map(str::to_owned));
        // The axis begins with a label too.
        shown.pop();
        shown
    }

    fn colours(rows: &[(&'static str, &str)]) -> Vec<String> {
        let mut shown = bars(&report(rows));
        shown.retain(|text| text.starts_with('#'));
        shown
    }

    #[test]
    fn bars_stand_below_their_workload_and_have_the_colour_of_their_transport() {
        let rows = [("call", "wss"), ("call", "ws"), ("chat", "ws"), ("chat", "wss")];
        assert_eq!(
            bars(&report(&rows)).join(" "),
            "call wss #0072b2 ws #56b4e9 chat ws #56b4e9 wss #0072b2"
        );
    }

    #[test]
    fn a_server_or_transport_keeps_its_colour_from_report_to_report() {
        let first = colours(&[("media", "quic-streams"), ("coturn", ""), ("moq-relay", "")]);
        let second = colours(&[
            ("moq-relay-datagrams", ""),
            ("raw-forward", ""),
            ("media-beside-moq", "quic-streams"),
        ]);
        assert_eq!((&first[0], &first[2]), (&second[2], &second[0]));
        assert!(first[0] != first[1] && first[1] != first[2] && !first.contains(&second[1]));
    }

    #[test]
    fn variants_of_one_transport_get_colours_that_stand_for_none() {
        let variants = colours(&[("call", "wss"), ("chat", "wss")]);
        let wss = &colours(&[("call", "wss"), ("call", "ws")])[0];
        assert!(
            variants[0] != variants[1] && !variants.contains(wss),
            "{variants:?}"
        );
    }
}
