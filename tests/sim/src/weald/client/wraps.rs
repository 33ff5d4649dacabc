//! A client behaviour that stores recovery wraps: group secrets, encrypted for recovery. The relay keeps one wrap under
//! each tag, and replaces it only with one of a higher epoch. This sends higher, equal and lower epochs, and sometimes uses
//! another group's tag.
//!
//! No request reads a wrap back. So after faults stop, this repeats each acknowledged wrap with the same epoch. The relay
//! must refuse it; if it accepts it, the model reports a violation, because the stored wrap was lost.

use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_wire::id::{GroupId, Hash, WrapTag};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::wrap::Wrap;

/// The number of different tags (the keys under which the relay stores recovery wraps) that are used in each group.
const TAGS: u8 = 2;

/// Stores recovery wraps.
#[derive(Default)]
pub struct WrapPublisher {
    awaits_answer: bool,
    /// The acknowledged wraps that the final check has yet to repeat, each as a tag, a group and an epoch. It is `None`
    /// until that check begins.
    to_repeat: Option<Vec<(WrapTag, GroupId, u64)>>,
    /// Whether the final check is under way. It repeats each acknowledged wrap, which the relay refuses as not newer
    /// unless it has lost the wrap.
    is_in_final_check: bool,
}

fn tag(group: &GroupId, number: u8) -> WrapTag {
    WrapTag(Hash::of(&[b"tag", &group.0, &[number]]).0)
}

impl WrapPublisher {
    fn store(&mut self, tag: WrapTag, group: GroupId, epoch: u64, me: &mut Session, out: &mut Environment) {
        self.awaits_answer = true;
        let ct = epoch.to_be_bytes();
        let body = Wrap {
            group,
            epoch,
            tag,
            ct: &ct,
        }
        .encode();
        me.ask(&Frame::Wrap { body: &body }, Ask::Wrap, out);
    }
}

impl Kind for WrapPublisher {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.awaits_answer {
            return;
        }

        if self.is_in_final_check {
            let all = || me.groups.iter().flat_map(|g| (0..TAGS).map(move |n| tag(g, n)));
            let to_repeat = self.to_repeat.get_or_insert_with(|| {
                let known = |t: WrapTag| out.model.wraps.acknowledged(&t).map(|(epoch, g)| (t, g, epoch));
                all().filter_map(known).collect()
            });
            match to_repeat.pop() {
                Some((tag, group, epoch)) => self.store(tag, group, epoch, me, out),
                // No random wraps follow, because after faults have stopped only a busy behaviour gets to act.
                None => self.is_in_final_check = false,
            }
            return;
        }

        let Some(group) = out.host.rng.pick(&me.groups).copied() else {
            return;
        };
        let tag_group = if out.host.rng.chance(0.1) {
            out.host.rng.pick(&me.groups).copied().unwrap_or(group)
        } else {
            group
        };
        let tag = tag(&tag_group, out.host.rng.below(TAGS.into()) as u8);

        // The epoch that is sent lies between one below the newest and two above it.
        let epoch = out.model.wraps.newest(&tag) + out.host.rng.between(0, 3);
        self.store(tag, group, epoch.saturating_sub(1), me, out);
    }

    fn on_notice(&mut self, notice: &Notice, _me: &mut Session, _out: &mut Environment) {
        if let Notice::Answered(Ask::Wrap, _) | Notice::Refused(Ask::Wrap, _) | Notice::Lost(Ask::Wrap) =
            notice
        {
            self.awaits_answer = false;
        }
    }

    fn is_busy(&self) -> bool {
        self.awaits_answer || self.is_in_final_check
    }

    fn heal(&mut self) {
        self.is_in_final_check = true;
    }
}
