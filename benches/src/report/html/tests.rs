//! Tests of the page and its plots.

use super::*;
use crate::report::tests::document;

/// The page as an XML parser reads it.
fn parsed(page: &str) -> roxmltree::Document<'_> {
    let options = roxmltree::ParsingOptions {
        allow_dtd: true,
        ..Default::default()
    };
    roxmltree::Document::parse_with_options(page, options).expect("well-formed")
}

fn titles_on_page(document: &Document) -> Vec<String> {
    let mut plots = Plots::default();
    Shown::new(document).plots(&mut plots);
    plots.all.into_iter().map(|plot| plot.title).collect()
}

#[test]
fn two_rows_of_video_get_their_plots_over_time_but_no_bars_and_no_tables_of_voice() {
    let mut document = document();
    document.rows.truncate(2);
    for (row, percent) in document.rows.iter_mut().zip([90.0, 80.0]) {
        let figures = [
            figure::PICTURES_EXPECTED,
            figure::PICTURES_SHOWN_PERCENT,
            figure::JITTER_MS,
            figure::TOO_LATE_PERCENT,
        ];
        row.median
            .extend(figure::by_key(figures.map(|figure| (figure, percent))));
        row.runs = vec![row.median.clone()];
        row.latency_curve_ms.clear();
        let sample =
            |at_s, percent| [("at_s".into(), at_s), ("pictures_shown_percent".into(), percent)].into();
        row.picture_series = vec![vec![sample(1.0, 100.0), sample(2.0, percent)]];
    }
    assert_eq!(titles_on_page(&document), ["Pictures over time: shown, %"]);
    assert!(
        plots(&document)
            .iter()
            .any(|(name, _)| name == "pictures-shown.svg")
    );

    let forms = [page, crate::report::text::plain, crate::report::text::markdown];
    assert!(forms.iter().all(|form| !form(&document).contains("too late")));
    for row in &mut document.rows {
        row.settings.insert("voice".into(), "steady".into());
    }
    assert!(forms.iter().all(|form| form(&document).contains("too late")));
}

#[test]
fn it_is_well_formed_and_shows_every_row_and_plot() {
    let document = document();
    let text = page(&document);
    let page = parsed(&text);
    let count = |name: &str| {
        page.descendants()
            .filter(|node| node.tag_name().name() == name)
            .count()
    };
    let all: String = page.descendants().filter_map(|node| node.text()).collect();
    for row in &document.rows {
        assert!(
            all.contains(&row.label()) && all.contains(&row.what),
            "{}",
            row.label()
        );
    }
    // A search and the latencies, each in two widths.
    assert_eq!(count("svg"), 4);
    assert!(!all.contains("1970") && all.contains(" UTC"));
    assert!(all.contains("Skipped: driver tokio-uring: Operation not permitted <os error 1>"));
}

#[test]
fn every_plot_is_a_file_with_a_name_of_its_own() {
    let plots = plots(&document());
    let names: std::collections::BTreeSet<_> = plots.iter().map(|(name, _)| &**name).collect();
    assert!(
        names.len() == 5 && names.contains("p99-latency-ms-2.svg"),
        "{names:?}"
    );
    for (_, drawing) in &plots {
        assert!(
            parsed(drawing)
                .root_element()
                .has_tag_name(("http://www.w3.org/2000/svg", "svg"))
        );
    }
}

#[test]
fn it_runs_nothing_and_fetches_nothing() {
    let mut document = document();
    let evil = "</style><script src=\"http://evil.example/x.js\">alert(1)</script>";
    document.rows[0].what = evil.into();
    document.rows[0].name = evil.into();
    document.command = evil.into();
    document.machine.cpu = evil.into();
    document.skipped[0].why = evil.into();
    let text = page(&document);
    let page = parsed(&text);
    for node in page.descendants() {
        let name = node.tag_name().name();
        let forbidden = [
            "script", "link", "iframe", "object", "embed", "img", "image", "use", "a", "base",
        ];
        assert!(!forbidden.contains(&name), "{name}");
        for attribute in node.attributes() {
            let name = attribute.name();
            let value = attribute.value();
            assert!(
                !name.starts_with("on") && !["src", "href", "style"].contains(&name),
                "{name}"
            );
            assert!(!value.contains("url("), "{value}");
        }
    }
    assert!(!text.contains("url(") && !text.contains("@import"));
    // HTML and XML parsers can disagree on what is a script element, so check the raw text too.
    assert!(!text.to_lowercase().contains("<script"));
}

#[test]
fn a_sweep_is_drawn_as_lines_and_equal_columns_are_left_out() {
    let mut document = document();
    let rows = [
        ("ws", 20, 5.0),
        ("ws", 40, 4.0),
        ("ws", 80, 3.0),
        ("wss", 20, 6.0),
        ("wss", 80, 4.0),
    ];
    let rows =
        rows.map(|(transport, calls, cpu)| crate::report::tests::media("epoll", transport, calls, &[cpu]));
    document.rows = rows.iter().map(RowDocument::new).collect();
    let text = page(&document);
    assert!(!text.contains("<rect") && text.contains(">calls</text>") && text.contains(">wss</text>"));
    assert!(
        text.contains(">wss 80 calls</th>") && text.contains(">p99 ms</th>"),
        "{text}"
    );
    assert!(!text.contains(">lost</th>") && text.contains("lost 0."), "{text}");
}

#[test]
fn a_link_gets_a_point_for_each_row_and_a_colour_for_each_flow() {
    let figures = |pairs: &[(&str, f64)]| {
        pairs
            .iter()
            .map(|(name, value)| (name.to_string(), *value))
            .collect()
    };
    let mut document = document();
    document.rows.truncate(2);
    for (row, delay_ms) in document.rows.iter_mut().zip([10.0, 80.0]) {
        let run = |kbit: f64| {
            figures(&[
                ("up_kbit_per_s", kbit),
                ("up_queue_p50_ms", delay_ms + kbit / 100.0),
                ("up_competing_kbit_per_s", 9.0),
            ])
        };
        row.runs = vec![run(800.0), run(900.0), run(1000.0)];
        row.median = run(900.0);
        let sample = |at_s| {
            figures(&[
                ("at_s", at_s),
                ("up_kbit_per_s", 5.0 + at_s),
                ("up_flow1_kbit_per_s", 4.0),
                ("up_flow2_kbit_per_s", 3.0),
            ])
        };
        row.link_series = vec![vec![sample(-0.5), sample(1.0)]];
    }

    let plots = plots(&document);
    let plot = |start: &str| {
        &plots
            .iter()
            .find(|(name, _)| name.starts_with(start))
            .expect(start)
            .1
    };
    let colours = |drawing: &str| {
        let drawing = parsed(drawing);
        let dots = drawing.descendants().filter(|node| node.has_tag_name("circle"));
        std::collections::BTreeSet::from_iter(dots.filter_map(|dot| dot.attribute("fill"))).len()
    };
    assert_eq!(colours(plot("uplink-throughput-against-queueing-delay")), 2);
    assert_eq!(colours(plot("uplink-flows-with")), 3);
    assert!(plot("uplink-over-time-throughput").contains(">-0."));
}

#[test]
fn a_handover_begins_with_the_frames_played_over_time_and_marks_its_moment() {
    let mut document = document();
    document.rows.truncate(2);
    for row in &mut document.rows {
        row.median
            .extend([("gap_ms".into(), 40.0), ("handover_s".into(), 1.5)]);
        let sample = |at_s, played| [("at_s".into(), at_s), ("played_percent".into(), played)].into();
        row.link_series = vec![vec![sample(1.0, 100.0), sample(2.0, 60.0)]];
    }

    let plots = plots(&document);
    let (name, drawing) = &plots[0];
    assert_eq!(name, "calls-over-time-frames-played.svg");
    assert_eq!(drawing.matches(">handover at 1.5 s<").count(), 1, "{drawing}");
    assert_eq!(
        plots
            .iter()
            .filter(|(name, _)| name.contains("frames-played"))
            .count(),
        1
    );
}

#[test]
fn one_bar_one_point_and_a_level_line_are_left_off_the_page_but_get_their_files() {
    let mut document = document();
    document.rows.truncate(1);
    let row = &mut document.rows[0];
    row.latency_curve_ms.clear();
    let link = [
        ("up_kbit_per_s".to_owned(), 900.0),
        ("up_queue_p50_ms".to_owned(), 10.0),
    ];
    for figures in row.runs.iter_mut().chain([&mut row.median]) {
        figures.extend(link.clone());
    }
    let sample = |at_s: f64| {
        let values = [
            ("at_s", at_s),
            ("up_dropped_percent", 0.0),
            ("up_rtt_ms", 40.0 * at_s),
        ];
        values.map(|(key, value)| (key.to_owned(), value)).into()
    };
    row.link_series = vec![vec![sample(1.0), sample(2.0)]];

    assert_eq!(titles_on_page(&document), ["Uplink over time: round trip, ms"]);

    let names = Vec::from_iter(plots(&document).into_iter().map(|(name, _)| name));
    for name in [
        "operations-per-second.svg",
        "uplink-throughput-against-queueing-delay-kbit-s.svg",
        "uplink-over-time-queue-drops.svg",
    ] {
        assert!(names.iter().any(|it| it == name), "{name}: {names:?}");
    }
}

#[test]
fn a_page_of_nothing_is_a_page() {
    let mut document = document();
    document.rows.clear();
    document.multiples.clear();
    document.must_reach.clear();
    parsed(&page(&document));
}
