//! Reports when the relay has sent packets twice, because the row's quality has then cost more bytes.

use super::document::RowDocument;
use super::labels;
use crate::figure;

/// A sentence about the rows in which packets were repeated, if there are any.
pub(super) fn remarks(rows: &[RowDocument]) -> Vec<String> {
    let mut shares = Vec::new();
    for (row, label) in rows.iter().zip(labels::short(rows)) {
        let percent = row.median(figure::REPEATED_PERCENT).unwrap_or(0.0);
        if percent > 0.0 {
            shares.push(format!("{percent:.1} % in {label}"));
        }
    }
    if shares.is_empty() {
        return Vec::new();
    }

    vec![format!(
        "The relay sent QUIC packets twice, as DROVER_QUIC_REPEATS allows under random loss: {}.",
        shares.join("; ")
    )]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::run;
    use crate::server::measure::Row;

    #[test]
    fn the_share_of_copies_is_named_only_if_there_were_any() {
        let remark = |percent| {
            let mut run = run(1, 1, 1.0);
            run.extra = vec![(figure::REPEATED_PERCENT, percent)];
            remarks(&[RowDocument::new(&Row::new("media", String::new(), vec![run]))]).concat()
        };
        assert!(remark(92.5).contains(": 92.5 % in "));
        assert_eq!(remark(0.0), "");
    }
}
