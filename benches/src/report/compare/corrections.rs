//! The figures that a report of an earlier [revision](crate::report::document::REVISION) has measured in another way. The
//! changelog says how, under 0.12.0 for revision 1 and under 0.13.0 for revision 2.

use crate::figure;
use crate::figure::Figure;
use crate::report::document::RowDocument;
use crate::server::table::MOQ_RELAY;

const CORRECTED: [Figure; 5] = [
    figure::FROZEN_PERCENT,
    figure::DELIVERED_MBIT_PER_S,
    figure::MBIT_PER_S_PER_CORE,
    figure::CALLS_PER_CORE,
    figure::VIEWERS_PER_CORE,
];

/// Whether the corrections between the revisions of their reports make this figure of two rows incomparable.
pub(super) fn concern(figure: Figure, rows: [&RowDocument; 2], [one, other]: [u32; 2]) -> bool {
    let lies_between = |revision| (one < revision) != (other < revision);

    // A sender that adapts had no pacer and began in the warm-up, which has changed its load and so every figure.
    if lies_between(2) && rows.iter().any(|row| row.setting("adapt").is_some()) {
        return true;
    }
    if !lies_between(1) {
        return false;
    }

    rows.iter().any(|row| {
        // The rate of a call has counted the frames that arrived after the run.
        let is_rate_of_call = figure == figure::RATE_PER_S && row.median(figure::OFFERED_PER_S).is_some();
        // moq-relay had CUBIC in place of its own controller.
        let was_set_otherwise = row.server.name == MOQ_RELAY.name;
        CORRECTED.contains(&figure) || is_rate_of_call || row.is_pooled || was_set_otherwise
    })
}
