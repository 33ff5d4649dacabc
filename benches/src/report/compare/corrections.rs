//! The figures that a report of an earlier [revision](crate::report::document::REVISION) has measured in another way. The
//! changelog says how, under 0.12.0 for revision 1, under 0.13.0 for revision 2, and under 0.14.0 for revision 3.
//!
//! Revision 3 has also taken the good participants of `only` out of the link's figures, which are never judged.

use crate::base::traffic::BUILT_IN;
use crate::figure;
use crate::figure::Figure;
use crate::report::document::RowDocument;
use crate::report::layout::is_video;
use crate::server::table::MOQ_RELAY;

const CORRECTED: [Figure; 5] = [
    figure::FROZEN_PERCENT,
    figure::DELIVERED_MBIT_PER_S,
    figure::MBIT_PER_S_PER_CORE,
    figure::CALLS_PER_CORE,
    figure::VIEWERS_PER_CORE,
];

/// The figures that follow from the length of a voice's frames.
const SCORES: [Figure; 4] = [figure::MOS, figure::WORST_MOS, figure::GOOD_MOS, figure::BAD_MOS];

/// Whether the corrections between the revisions of their reports make this figure of two rows incomparable.
pub(super) fn concern(figure: Figure, rows: [&RowDocument; 2], [one, other]: [u32; 2]) -> bool {
    let lies_between = |revision| (one < revision) != (other < revision);

    if lies_between(3) && SCORES.contains(&figure) && rows.into_iter().any(has_recorded_voice) {
        return true;
    }
    if lies_between(2) && rows.into_iter().any(has_other_load_in_revision_2) {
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

/// Whether any figure of this row is measured in another way in one of two revisions. Revision 1 concerns every row.
pub(in crate::report) fn concern_row(row: &RowDocument, [one, other]: [u32; 2]) -> bool {
    let lies_between = |revision| (one < revision) != (other < revision);
    lies_between(1)
        || (lies_between(2) && has_other_load_in_revision_2(row))
        || (lies_between(3) && has_recorded_voice(row))
}

/// Whether a file has given the row's voice. Before revision 3, its silences could count as the length of a frame.
fn has_recorded_voice(row: &RowDocument) -> bool {
    let is_file = |name: String| BUILT_IN.iter().all(|traffic| traffic.name() != name);
    row.setting("voice").is_some_and(is_file)
}

/// Whether revision 2 has changed this row's load, and so every figure. A sender that adapts had no pacer and began in the
/// warm-up, and a recorded clip did not begin at a key frame.
fn has_other_load_in_revision_2(row: &RowDocument) -> bool {
    let is_clip = is_video(row) && row.setting("traffic").is_some_and(|name| name != "video");
    is_clip || row.setting("adapt").is_some()
}
