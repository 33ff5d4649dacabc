//! Remarks on calls whose figures could mislead: loss that was not the server's, and video or voice without a score.

use super::cells::number;
use super::document::RowDocument;
use super::labels;
use super::layout::is_heard;
use crate::figure;
use crate::figure::Figure;
use std::collections::BTreeMap;

/// The figures that count drops outside the server, each with the words before and after its value.
const DROPS: [(Figure, &str, &str); 3] = [
    (
        figure::GENERATOR_DROPPED,
        "the generator itself dropped",
        "of them",
    ),
    (
        figure::GENERATOR_KERNEL_DROPS,
        "the kernel dropped at least",
        "packets at the generator's full UDP buffers (net.core.rmem_max, wmem_max)",
    ),
    (
        figure::SERVER_KERNEL_DROPS,
        "the kernel dropped at least",
        "packets at the relay's full UDP buffer (net.core.rmem_max)",
    ),
];

pub(super) fn remarks(rows: &[RowDocument]) -> Vec<String> {
    let mut remarks = Vec::new();
    for (row, label) in rows.iter().zip(labels::short(rows)) {
        remarks.extend(whose_loss(row, &label));
        remarks.extend(why_dropped(row, &label));
        remarks.extend(socket_drops(row, &label));
    }

    let mut runs = rows.iter().flat_map(|row| &row.runs);
    if runs.any(|run| run.get(figure::PICTURES_EXPECTED.key) == Some(&0.0)) {
        remarks.push("A run without a key frame has no score for its pictures: raise --seconds.".into());
    }
    remarks.extend(labels::distinct(rows.iter().filter_map(why_no_mos)));
    remarks
}

/// A sentence that says why the file that a row has replayed gets no MOS. The built-in kinds of speech always get one.
fn why_no_mos(row: &RowDocument) -> Option<String> {
    if !is_heard(row) || row.median(figure::MOS).is_some() {
        return None;
    }
    Some(match row.setting("voice") {
        Some(file) => format!(
            "{file} gets no MOS, because none of its frames follows another within 120 ms, as in speech."
        ),
        None => format!(
            "{} gets no MOS, because a file counts as speech only if a second --traffic sends a video beside it.",
            row.setting("traffic")?
        ),
    })
}

/// A sentence that says who has dropped a row's lost frames, if that was not the server alone.
fn whose_loss(row: &RowDocument, label: &str) -> Option<String> {
    let count = |figure| row.median(figure).filter(|count| *count > 0.0);
    let lost = number(count(figure::LOST)?, 0);

    let others = DROPS.iter().filter_map(|(figure, before, after)| {
        Some(format!("{before} {} {after}", number(count(*figure)?, 0)))
    });
    let mut parts = Vec::from_iter(others);
    if parts.is_empty() {
        return None;
    }

    let shed = row.median(figure::SHED);
    parts.extend(shed.map(|shed| format!("the relay dropped {}", number(shed, 0))));
    Some(format!("{label} lost {lost} frames: {}.", parts.join("; ")))
}

/// A sentence on the reasons for which the relay has dropped frames in any run, the commonest first.
fn why_dropped(row: &RowDocument, label: &str) -> Option<String> {
    let mut by_reason = BTreeMap::<&str, f64>::new();
    for (key, frames) in row.runs.iter().flatten() {
        if let Some(reason) = figure::SHED_FOR_REASON.member(key)
            && *frames > 0.0
        {
            *by_reason.entry(reason).or_default() += frames;
        }
    }
    if by_reason.is_empty() {
        return None;
    }

    let mut counts = Vec::from_iter(by_reason);
    counts.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let parts = counts
        .iter()
        .map(|(reason, frames)| format!("{reason} {}", number(*frames, 0)));
    let parts = Vec::from_iter(parts).join(", ");
    Some(format!(
        "{label}: frames that the relay dropped in all runs, by reason: {parts}."
    ))
}

/// A sentence on the packets that the relay has dropped itself in any run. They cost time even if a stream repairs them.
fn socket_drops(row: &RowDocument, label: &str) -> Option<String> {
    let packets: f64 = row
        .runs
        .iter()
        .filter_map(|run| run.get(figure::SERVER_SOCKET_DROPS.key))
        .sum();
    if packets == 0.0 {
        return None;
    }

    let packets = number(packets, 0);
    Some(format!(
        "{label}: the relay dropped {packets} packets at its own UDP socket."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::run;
    use crate::server::measure::Row;

    fn remarks_on(figures: &[(Figure, f64)]) -> String {
        let mut run = run(1, 1, 1.0);
        run.extra = figures.to_vec();
        remarks(&[RowDocument::new(&Row::new("media", String::new(), vec![run]))]).concat()
    }

    #[test]
    fn loss_outside_the_relay_is_named_with_its_owner() {
        assert_eq!(
            remarks_on(&[
                (figure::LOST, 90.0),
                (figure::GENERATOR_DROPPED, 80.0),
                (figure::SHED, 10.0)
            ]),
            "media lost 90 frames: the generator itself dropped 80 of them; the relay dropped 10."
        );
        assert!(
            remarks_on(&[(figure::LOST, 9.0), (figure::SERVER_KERNEL_DROPS, 1.0)]).contains("the kernel")
        );

        // A stream sends again what the kernel has dropped.
        assert_eq!(
            remarks_on(&[(figure::LOST, 0.0), (figure::GENERATOR_KERNEL_DROPS, 5.0)]),
            ""
        );
        assert_eq!(remarks_on(&[(figure::LOST, 9.0), (figure::SHED, 9.0)]), "");
    }

    #[test]
    fn the_reasons_of_drops_are_named_only_if_there_are_any() {
        let shed = |reason, frames| (figure::SHED_FOR_REASON.of(reason), frames);
        assert_eq!(
            remarks_on(&[shed("outage", 2.0), shed("too_old", 0.0), shed("window", 30.0)]),
            "media: frames that the relay dropped in all runs, by reason: window 30, outage 2."
        );
        assert_eq!(remarks_on(&[shed("window", 0.0)]), "");
    }

    #[test]
    fn packets_that_the_relay_drops_are_named_even_if_no_frame_is_lost() {
        assert_eq!(
            remarks_on(&[(figure::LOST, 0.0), (figure::SERVER_SOCKET_DROPS, 5.0)]),
            "media: the relay dropped 5 packets at its own UDP socket."
        );
        assert_eq!(
            remarks_on(&[(figure::LOST, 0.0), (figure::SERVER_SOCKET_DROPS, 0.0)]),
            ""
        );
    }

    #[test]
    fn a_file_without_a_mos_says_why() {
        for (setting, has_mos, why) in [
            ("voice", false, Some("within 120 ms")),
            ("traffic", false, Some("a video beside it")),
            ("voice", true, None),
        ] {
            let mut row = Row::new("media", String::new(), vec![run(1, 1, 1.0)]);
            row.settings.insert(setting.into(), "opus.txt".into());
            row.runs[0].extra.push((figure::JITTER_MS, 1.0));
            row.runs[0].extra.extend(has_mos.then_some((figure::MOS, 4.0)));

            let said = remarks(&[RowDocument::new(&row)]).concat();
            assert!(why.map_or(said.is_empty(), |why| said.contains(why)), "{said}");
        }
    }

    #[test]
    fn a_video_without_a_score_says_why() {
        assert!(remarks_on(&[(figure::PICTURES_EXPECTED, 0.0)]).contains("--seconds"));
        assert_eq!(remarks_on(&[(figure::PICTURES_EXPECTED, 1.0)]), "");
    }
}
