//! The model of recovery wraps (docs/protocol/keys.md). The relay keeps one wrap under each tag.
//! A tag's epoch only rises, an acknowledged wrap is never lost, and a tag belongs to one group. A
//! refusal as not newer must name an epoch that was sent for the tag and is no lower than the refused or the
//! acknowledged one.

use super::Violation;
use crate::harness::Line;
use drover_wire::id::{GroupId, WrapTag};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Entry {
    /// The epochs of all WRAP frames with this tag that the relay has received, acknowledged or not.
    handed: BTreeSet<u64>,
    /// The highest acknowledged epoch, and its group.
    acknowledged: Option<(u64, GroupId)>,
}

/// A pending WRAP. A connection has at most one.
struct PendingRequest {
    tag: WrapTag,
    group: GroupId,
    epoch: u64,
    /// The tag's highest acknowledged epoch, and its group, when the WRAP arrived.
    before: Option<(u64, GroupId)>,
}

/// The acknowledged wraps.
#[derive(Default)]
pub struct Wraps {
    entries: BTreeMap<WrapTag, Entry>,
    asked: BTreeMap<Line, PendingRequest>,
}

impl Wraps {
    /// The highest epoch that the relay has received in a WRAP with this tag, or 0 if there was none.
    pub fn newest(&self, tag: &WrapTag) -> u64 {
        self.entries
            .get(tag)
            .and_then(|entry| entry.handed.last().copied())
            .unwrap_or(0)
    }

    /// The epoch and group of the newest wrap that the relay has acknowledged under this tag.
    pub fn acknowledged(&self, tag: &WrapTag) -> Option<(u64, GroupId)> {
        self.entries.get(tag)?.acknowledged
    }

    /// The relay receives a WRAP.
    pub fn stores(&mut self, line: Line, tag: WrapTag, group: GroupId, epoch: u64) {
        let entry = self.entries.entry(tag).or_default();
        entry.handed.insert(epoch);
        let before = entry.acknowledged;
        self.asked.insert(
            line,
            PendingRequest {
                tag,
                group,
                epoch,
                before,
            },
        );
    }

    /// Checks the acknowledgement of this connection's WRAP.
    pub fn stored(&mut self, line: Line, tag: &[u8]) -> Result<(), Violation> {
        let Some(asked) = self.asked.remove(&line).filter(|asked| asked.tag.0 == tag) else {
            return broken(
                "answers come in the order of the frames",
                "a wrap nobody stored".to_owned(),
            );
        };

        if let Some((epoch, group)) = asked.before
            && (epoch >= asked.epoch || group != asked.group)
        {
            let what = format!("epoch {} was taken after {epoch}", asked.epoch);
            return broken("a recovery wrap never goes back", what);
        }

        let entry = self.entries.entry(asked.tag).or_default();
        entry.acknowledged = entry.acknowledged.max(Some((asked.epoch, asked.group)));
        Ok(())
    }

    /// Checks the refusal of this connection's WRAP as not newer. `detail` comes from the ERROR frame, and is the epoch
    /// that the relay holds for the tag, in big-endian bytes.
    pub fn refused(&mut self, line: Line, detail: &[u8]) -> Result<(), Violation> {
        let Some(asked) = self.asked.remove(&line) else {
            return Ok(());
        };

        let held = detail.try_into().map(u64::from_be_bytes);
        let entry = self.entries.entry(asked.tag).or_default();
        let least = asked.before.map_or(0, |(epoch, _)| epoch).max(asked.epoch);
        match held {
            Ok(held) if held >= least && entry.handed.contains(&held) => Ok(()),
            _ => {
                let what = format!(
                    "epoch {} is refused, the entry is said to hold {held:?}",
                    asked.epoch
                );
                broken("an acknowledged recovery wrap survives", what)
            }
        }
    }
}

fn broken(rule: &'static str, what: String) -> Result<(), Violation> {
    Err(Violation { rule, what })
}
