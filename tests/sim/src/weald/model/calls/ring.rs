//! The model of one CALL: its result, the new membership, and its recipients (docs/protocol/calls.md). Kinds 1 and 2
//! join a call, which opens it if it is new; kinds 3 and 4 leave it. An accepted CALL goes to every other subscriber of
//! the group with protocol version 3 or later, in the call or not. A connection may open a call only while the relay is
//! below its limit of calls, and the connection is in fewer than a quarter of that limit (at least one). If
//! there are several workspaces, its own may also have at most seven calls for each one that would remain.
//!
//! A call's participants are connections, each identified by a `Line`. `Handling::is_sure` is false if the relay has
//! ended a connection without the model noticing, and the checks then allow for that connection being gone.

use super::{CALLS_VERSION_MIN, Call, Calls, Counts, Handling, refused_as};
use crate::weald::tag::call_kind;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::Code;
use std::collections::BTreeMap;

/// The limit on participants in a call.
pub(super) const PARTICIPANTS_MAX: usize = 5;
/// A call that has been idle for this long is removed when any connection next asks to join a call.
const IDLE_MS: u64 = 120_000;
/// The size limit of a CALL's body, in bytes.
const BODY_MAX: usize = 4096;
/// The refusal of a CALL over the rate limit, for a full call, or for a new call over the limits on calls.
const LIMITED: &[Code] = &[Code::RateLimited];
/// The refusal of a CALL whose call id belongs to another group.
const OTHER_GROUP: &[Code] = &[Code::WriterNotInAccessSet];
/// The limit on one connection's CALLs in a minute.
const CALLS_PER_MINUTE: u32 = 120;

/// The fields of a CALL that the model needs.
#[derive(Debug)]
pub(super) struct Ring {
    pub(super) call_id: CallId,
    pub(super) group: GroupId,
    pub(super) kind: u8,
    pub(super) body_bytes: usize,
}

impl Ring {
    fn is_join(&self) -> bool {
        self.kind <= call_kind::ANSWER
    }
}

impl Calls {
    /// Checks the outcome of a CALL: its refusal, or its recipients.
    pub(super) fn call(
        &mut self,
        h: &Handling,
        after: &Counts,
        frame: &Ring,
        groups: &BTreeMap<GroupId, usize>,
    ) {
        let refusal = after.refusal(&h.before);
        let expected = self.judge(h, frame, groups);

        // If the model has missed the end of some connections, all of this call's participants may be gone. The relay
        // then treats the CALL as opening a new call, and may refuse it for the limit on open calls.
        let may_be_new = !h.is_sure && frame.is_join() && self.calls.contains_key(&frame.call_id);
        let finds_no_place = may_be_new && refusal == Some(Code::RateLimited);
        let agrees = match (&expected, refusal) {
            (Ok(()), None) => true,
            (Err(codes), Some(code)) => codes.contains(&code) || (*codes == OTHER_GROUP && finds_no_place),
            // The relay accepted a CALL that the model would refuse, for a limit or because the call id belongs to
            // another group. That is allowed if the model has missed the end of some connection. A participant may then
            // have left, which frees a place in the call or ends the call.
            (Err(codes), None) => {
                !h.is_sure && (*codes == OTHER_GROUP || (frame.is_join() && *codes == LIMITED))
            }
            (Ok(()), Some(_)) => finds_no_place,
        };
        if !agrees {
            let line = h.line;
            self.fail("CALL is accepted according to the rules", || {
                format!("line {line}, {frame:?}: {refusal:?}, not {expected:?}")
            });
        }

        if let Some(code) = refusal {
            self.count(refused_as(code), 1);
            self.reached_nobody(h);
            return;
        }

        self.update_participants(h, frame);
        self.check_call_recipients(h, after, frame.group);
    }

    /// Runs the checks of docs/protocol/calls.md, in their order. An error lists the codes that the relay may answer.
    /// Like the relay, it charges the connection's rate limit on the way, and removes idle calls if the CALL is a join.
    fn judge(
        &mut self,
        h: &Handling,
        frame: &Ring,
        groups: &BTreeMap<GroupId, usize>,
    ) -> Result<(), &'static [Code]> {
        if !(call_kind::OFFER..=call_kind::BYE).contains(&frame.kind) {
            return Err(&[Code::MalformedHeader]);
        }
        if frame.body_bytes > BODY_MAX {
            return Err(&[Code::EnvelopeTooLarge]);
        }

        let talker = self.connections.entry(h.line).or_default();
        let is_within_rate = talker.call_budget.takes(h.wall_ms, CALLS_PER_MINUTE);
        if !is_within_rate {
            return Err(LIMITED);
        }
        if groups.get(&frame.group) != Some(&talker.workspace) {
            return Err(&[Code::WriterNotInAccessSet, Code::GroupUnknown]);
        }

        if frame.is_join() {
            self.remove_idle_calls(h.mono_ms);
        }

        match self.calls.get(&frame.call_id) {
            Some(call) if call.group != frame.group => Err(OTHER_GROUP),
            _ if !frame.is_join() => Ok(()),
            Some(call) if call.members.contains(&h.line) || call.members.len() < PARTICIPANTS_MAX => Ok(()),
            Some(_) => Err(LIMITED),
            None => {
                let mine = self
                    .calls
                    .values()
                    .filter(|c| c.members.contains(&h.line))
                    .count();
                let fits = self.calls.len() < self.calls_max && mine < (self.calls_max / 4).max(1);
                if fits && self.is_within_share(groups[&frame.group], groups) {
                    Ok(())
                } else {
                    Err(LIMITED)
                }
            }
        }
    }

    pub(super) fn remove_idle_calls(&mut self, mono_ms: u64) {
        let before = self.calls.len();
        self.calls
            .retain(|_, call| mono_ms.saturating_sub(call.touched_ms) < IDLE_MS);
        self.count("idle calls removed", before - self.calls.len());
    }

    /// Whether a workspace leaves enough calls to the others if it opens one more. The relay must have room for that call.
    fn is_within_share(&self, workspace: usize, groups: &BTreeMap<GroupId, usize>) -> bool {
        let has_neighbours = groups.values().any(|owner| *owner != workspace);
        let is_own = |call: &&Call| groups.get(&call.group) == Some(&workspace);
        let held = self.calls.values().filter(is_own).count();
        let left = self.calls_max - self.calls.len() - 1;
        !has_neighbours || held <= 7 * left
    }

    /// Applies an accepted CALL to the call's participants.
    fn update_participants(&mut self, h: &Handling, frame: &Ring) {
        if frame.is_join() {
            let call = self.calls.entry(frame.call_id).or_insert_with(|| Call {
                group: frame.group,
                members: Vec::new(),
                touched_ms: h.mono_ms,
            });
            if call.group != frame.group {
                // The model had this id as another group's call. That call must have ended without the model noticing,
                // so the id now starts a new one.
                call.group = frame.group;
                call.members.clear();
            }
            if !call.members.contains(&h.line) {
                call.members.push(h.line);
            }
            call.touched_ms = h.mono_ms;

            let is_full = call.members.len() == PARTICIPANTS_MAX;
            self.count("CALL joins", 1);
            if is_full {
                self.count("full calls", 1);
            }
        } else if let Some(call) = self.calls.get_mut(&frame.call_id)
            && call.members.contains(&h.line)
        {
            call.touched_ms = h.mono_ms;
            call.members.retain(|member| *member != h.line);
            if call.members.is_empty() {
                self.calls.remove(&frame.call_id);
            }
            self.count("CALL leaves", 1);
        }
    }

    /// Checks that every other subscriber of the group got the CALL, unless a full outbox dropped it.
    fn check_call_recipients(&mut self, h: &Handling, after: &Counts, group: GroupId) {
        let mut missing: u64 = 0;
        for (line, talker) in &self.connections {
            let times = h.reached.iter().filter(|reached| *reached == line).count();
            let may =
                *line != h.line && talker.version >= CALLS_VERSION_MIN && talker.subs_sent.contains(&group);
            let times_max = if may { 1 } else { 0 };
            if times > times_max {
                let line = *line;
                let by = h.line;
                self.fail("a CALL reaches the subscribers and nobody else", || {
                    format!("line {line} is told {times} times of line {by}'s call in {group:?}")
                });
                return;
            }

            let must = may && self.present.contains(line) && talker.subs_acked.contains(&group);
            if must && times == 0 {
                missing += 1;
            }
        }

        let shed = after.shed - h.before.shed;
        if h.is_sure && missing > shed {
            let line = h.line;
            self.fail("a CALL reaches the subscribers and nobody else", || {
                format!("{missing} don't hear of line {line}'s call in {group:?}, {shed} queues were full")
            });
        }
        self.count("CALLs heard", h.reached.len());
    }
}
