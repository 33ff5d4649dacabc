//! Reports who has sent packets twice, because a row's quality has then cost more bytes.

use super::document::{Document, RowDocument};
use super::labels;
use super::layout::is_video;
use crate::base::options::network::REPEATS;
use crate::figure;
use crate::figure::link::DIRECTIONS;
use crate::server::table::MOQ_RELAY;

/// The random loss at which a connection begins to repeat its packets.
const REPEATED_FROM_LOSS_PERCENT: f64 = 0.5;

/// Who has sent copies in a row.
#[derive(PartialEq, Eq)]
pub(super) struct Repeaters {
    relay: bool,
    senders: bool,
}

impl Repeaters {
    /// Those of `row`, which belongs to `report`.
    pub(super) fn of(row: &RowDocument, report: &Document) -> Self {
        let senders = match row.median(figure::SENDER_REPEATED_PERCENT) {
            Some(percent) => percent > 0.0,
            None => has_uncounted_copies(row, report),
        };
        Self {
            relay: row
                .median(figure::REPEATED_PERCENT)
                .is_some_and(|percent| percent > 0.0),
            senders,
        }
    }
}

/// Whether the senders of a row without their share of copies have sent any. Release 0.13.0 did not count them, so this
/// applies its rule: senders of video over QUIC repeated on a lossy uplink, under the relay's settings.
fn has_uncounted_copies(row: &RowDocument, report: &Document) -> bool {
    let [uplink, _] = &DIRECTIONS;
    let is_lossy = row
        .median(uplink.lost)
        .is_some_and(|percent| percent >= REPEATED_FROM_LOSS_PERCENT);
    let is_over_quic =
        row.server.name == MOQ_RELAY.name || row.transport().is_some_and(|it| it.quic().is_some());

    let allows_copies =
        |profile: &String| profile.contains("recovery calls, repeats ") && !profile.contains("repeats off");
    let is_varied_off = row
        .setting("setting")
        .is_some_and(|varied| varied.contains(&format!("{REPEATS}=off")) || varied.contains("=rfc9002"));
    let is_allowed = report.conditions.values().any(allows_copies)
        && !is_varied_off
        && !report.command.contains("--no-sender-repeats");

    is_video(row) && is_over_quic && is_lossy && is_allowed
}

/// A sentence about the rows in which the senders have repeated packets, and one about those in which the relay has.
pub(super) fn remarks(rows: &[RowDocument]) -> Vec<String> {
    let remark = |(who, figure)| {
        let mut shares = Vec::new();
        for (row, label) in rows.iter().zip(labels::short(rows)) {
            if let Some(percent) = row.median(figure).filter(|percent| *percent > 0.0) {
                shares.push(format!("{percent:.1} % in {label}"));
            }
        }
        let shares = shares.join("; ");
        (!shares.is_empty()).then(|| {
            format!("{who} sent QUIC packets twice, as {REPEATS} allows under random loss: {shares}.")
        })
    };

    let repeaters = [
        ("The senders", figure::SENDER_REPEATED_PERCENT),
        ("The relay", figure::REPEATED_PERCENT),
    ];
    repeaters.into_iter().filter_map(remark).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::run;
    use crate::server::measure::Row;

    #[test]
    fn each_share_of_copies_is_named_only_if_there_were_any() {
        let remarks = |senders, relay| {
            let mut run = run(1, 1, 1.0);
            run.extra = vec![
                (figure::SENDER_REPEATED_PERCENT, senders),
                (figure::REPEATED_PERCENT, relay),
            ];
            remarks(&[RowDocument::new(&Row::new("media", String::new(), vec![run]))])
        };
        let names = |remark: &str, who, share| remark.starts_with(who) && remark.contains(share);

        let both = remarks(80.0, 92.5);
        assert!(
            names(&both[0], "The senders", ": 80.0 % in ") && names(&both[1], "The relay", ": 92.5 % in ")
        );
        assert_eq!(remarks(80.0, 0.0), both[..1]);
        assert_eq!(remarks(0.0, 92.5), both[1..]);
        assert!(remarks(0.0, 0.0).is_empty());
    }
}
