//! Finds the invites in a log of any size, for `--bootstrap-from-log`.
//!
//! The log is read in overlapping pieces. Single lines would not do, because an invite may be wrapped over many, and a
//! wrong file may have no line ends.

use drover_client::InviteLink;
use drover_client::joining::pasted;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// How much is read at a time. Like the overlap it is even, so that the units of UTF-16 stay whole.
const PIECE_BYTES: usize = 128 << 10;
/// How much of a piece is searched again with the next. It is many times the distance from a link to its code.
const OVERLAP_BYTES: usize = 16 << 10;

/// Returns the link and the code of each invite in a file, the oldest first.
pub(super) fn read(path: &Path) -> io::Result<Vec<(InviteLink, String)>> {
    // The pieces are parsed once more together, since their order depends on whether the log has its newest line first.
    Ok(pasted::in_log(&pieces_with_invites(&mut File::open(path)?)?))
}

/// Returns the log without the pieces that have no invite.
fn pieces_with_invites(log: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut kept = Vec::new();
    let mut piece = Vec::new();
    let mut already_kept_bytes = 0;

    while log.take(PIECE_BYTES as u64).read_to_end(&mut piece)? > 0 {
        let has_invite = !pasted::in_log(&piece).is_empty();
        if has_invite {
            kept.extend_from_slice(&piece[already_kept_bytes..]);
        }

        // The end of this piece begins the next. If it has just been kept, it must not be kept twice.
        piece.drain(..piece.len().saturating_sub(OVERLAP_BYTES));
        already_kept_bytes = if has_invite { piece.len() } else { 0 };
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_of_a_log_is_kept_and_no_invite_is_lost_at_the_end_of_a_piece() {
        let banner = |token: u8| {
            format!(
                "\ninvite link https://relay.example/join/{token:032x}\ninvite code 28T5-CY4T-QKFF\ngenesis key 00\n"
            )
        };

        for before_end in [0, 40, 90, 200, OVERLAP_BYTES + 40] {
            let log = [
                ".".repeat(PIECE_BYTES - before_end),
                banner(1),
                ".".repeat(5 * PIECE_BYTES),
                banner(2),
            ]
            .concat();
            let reversed = Vec::from_iter(log.lines().rev()).join("\n");
            let wide = Vec::from_iter(log.encode_utf16().flat_map(u16::to_le_bytes));

            for mut bytes in [log.as_bytes(), reversed.as_bytes(), &wide] {
                let kept = pieces_with_invites(&mut bytes).unwrap();
                assert!(kept.len() < 5 * PIECE_BYTES);

                let tokens = Vec::from_iter(pasted::in_log(&kept).iter().map(|(link, _)| link.token.0[15]));
                assert_eq!(tokens, [1, 2], "{before_end}");
            }
        }
    }
}
