//! One shard's calls and their participants (docs/protocol/calls.md). A call's group and all its participants are on one
//! shard, so forwarding is one look-up and a loop over the participants, without a lock.

use crate::activity::LastActivity;
use crate::limits::{JOIN_RETRY_S, PARTICIPANTS_MAX};
use crate::sources::Presence;
use crate::table::{CallTable, DroppedCalls};
use crate::time::MonoTime;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::{Code, Refusal};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use std::sync::Arc;

/// A connection in a call; `P` is the shard's id for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participant<P> {
    /// The connection. A participant is a connection, not a device.
    pub id: P,
    /// Whether the connection receives MEDIA frames. A connection whose protocol version is below 3 counts as a
    /// participant, but receives none.
    pub hears: bool,
}

/// Why a connection may not join a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinRefused {
    /// The call id is already in use by a call of another group.
    OtherGroup,
    /// The call already has [`PARTICIPANTS_MAX`] participants.
    CallFull,
    /// The process has reached its limit of open calls.
    TableFull,
    /// The connection may not open another call, because the calls that it is in already make up a quarter of the
    /// process's limit of open calls.
    ShareTaken,
}

impl JoinRefused {
    /// The error for the client. `calls_max` is the process's limit of open calls.
    pub fn refusal(self, calls_max: usize) -> Refusal {
        let limited = |limit: usize| Refusal::number(Code::RateLimited, limit as u64).after(JOIN_RETRY_S);
        match self {
            Self::OtherGroup => Refusal::number(Code::WriterNotInAccessSet, 0),
            Self::CallFull => limited(PARTICIPANTS_MAX),
            Self::TableFull | Self::ShareTaken => limited(calls_max),
        }
    }
}

#[derive(Debug)]
struct Call<P> {
    group: GroupId,
    /// The participants, in the order they joined.
    participants: Vec<Participant<P>>,
    /// The entries of the participants whose addresses are known.
    presences: Vec<(P, Presence)>,
    life: Arc<LastActivity>,
}

impl<P: Copy + PartialEq> Call<P> {
    fn has(&self, id: P) -> bool {
        self.participants.iter().any(|participant| participant.id == id)
    }

    fn remove(&mut self, id: P) {
        self.participants.retain(|participant| participant.id != id);
        self.presences.retain(|(participant, _)| *participant != id);
    }
}

/// The calls of one shard; `P` identifies a participant.
#[derive(Debug)]
pub struct Calls<P> {
    table: Arc<CallTable>,
    /// The calls by id. A call is removed when its last participant leaves. A call that the shared `table` has dropped
    /// for being idle stays in this map until the next join on this shard.
    calls: HashMap<CallId, Call<P>>,
    dropped: DroppedCalls,
}

impl<P: Copy + PartialEq> Calls<P> {
    /// Creates a shard's calls. All shards share `table`.
    pub fn new(table: Arc<CallTable>) -> Self {
        Self {
            table,
            calls: HashMap::new(),
            dropped: DroppedCalls::default(),
        }
    }

    /// Handles a CALL frame that is an offer or an answer: adds `who` to the call, or opens the call if it does not
    /// exist. The process may have `calls_max` open calls. A connection that is already in `calls_max / 4` calls (at
    /// least one) may not open another. Joining the same call again only resets its idle timer.
    ///
    /// The process-wide table decides whether the call exists, and this shard keeps its participants. The two share the
    /// call's `LastActivity`.
    ///
    /// # Errors
    /// See [`JoinRefused`]. The connection has not joined.
    pub fn join(
        &mut self,
        now: MonoTime,
        call_id: CallId,
        group: GroupId,
        who: Participant<P>,
        calls_max: usize,
    ) -> Result<(), JoinRefused> {
        self.drop_idle(now, |_| {});
        if self.enter(now, call_id, group, who)? {
            return Ok(());
        }

        let held = self
            .calls
            .values()
            .filter(|call| call.has(who.id) && !call.life.is_dropped())
            .count();
        self.open(now, call_id, group, who, |open| check_room(open, held, calls_max))
    }

    /// Handles a CALL frame that is a decline or a bye: removes the connection `id` from the call. It is not an error
    /// if the connection was not in the call.
    ///
    /// # Errors
    /// [`JoinRefused::OtherGroup`]. Nothing changes, and the frame must not be forwarded.
    pub fn leave(
        &mut self,
        now: MonoTime,
        call_id: CallId,
        group: GroupId,
        id: P,
    ) -> Result<(), JoinRefused> {
        let own = self.calls.get(&call_id).filter(|call| call.group == group);
        let is_open_here = own.is_some_and(|call| !call.life.is_dropped());
        if !is_open_here && self.table.belongs_to_other_group(call_id, group) {
            return Err(JoinRefused::OtherGroup);
        }

        if let Some(call) = own
            && call.has(id)
        {
            call.life.refresh(now);
            self.remove(call_id, id);
        }
        Ok(())
    }

    /// Removes a closed connection from all calls, without notifying the other participants.
    pub fn gone(&mut self, id: P) {
        let table = &self.table;
        self.calls.retain(|call_id, call| {
            call.remove(id);
            if call.participants.is_empty() {
                table.close(*call_id, &call.life);
            }
            !call.participants.is_empty()
        });
    }

    /// Forwards a MEDIA frame from `sender`: calls `deliver` for every other participant that receives MEDIA, in join
    /// order, and returns their number. Returns `None` both if the sender is not in the call and if the call does not
    /// exist.
    #[inline]
    pub fn forward(
        &mut self,
        now: MonoTime,
        call_id: CallId,
        sender: P,
        mut deliver: impl FnMut(P),
    ) -> Option<usize> {
        let call = self.calls.get(&call_id)?;
        if !call.has(sender) || !call.life.refresh(now) {
            return None;
        }
        call.life.note_media(now);

        let others = call.participants.iter().filter(|p| p.hears && p.id != sender);
        let mut count = 0;
        for participant in others {
            deliver(participant.id);
            count += 1;
        }
        Some(count)
    }

    /// The number of a call's participants, or 0 if it has been idle for [`IDLE_MS`](crate::limits::IDLE_MS).
    pub fn active(&self, now: MonoTime, call_id: CallId) -> usize {
        let call = self.calls.get(&call_id).filter(|call| !call.life.is_idle(now));
        call.map_or(0, |call| call.participants.len())
    }

    /// A call's participants, in join order.
    pub fn participants(&self, call_id: CallId) -> &[Participant<P>] {
        match self.calls.get(&call_id) {
            Some(call) if !call.life.is_dropped() => &call.participants,
            _ => &[],
        }
    }

    /// Drops the idle calls of all shards, and tells `ended` of those that this shard has lost.
    pub fn drop_idle(&mut self, now: MonoTime, mut ended: impl FnMut(CallId)) {
        self.table.try_drop_idle(now);
        for call_id in self.dropped.take() {
            // The id may belong to a newer call by now.
            if let Entry::Occupied(entry) = self.calls.entry(call_id)
                && entry.get().life.is_dropped()
            {
                entry.remove();
                ended(call_id);
            }
        }
    }

    /// Adds `who` to an open call of `group` unless it is in already, and resets the call's idle timer. Returns
    /// `false` if there is no such call. It takes no lock.
    pub fn enter(
        &mut self,
        now: MonoTime,
        call_id: CallId,
        group: GroupId,
        who: Participant<P>,
    ) -> Result<bool, JoinRefused> {
        let found = self.calls.get_mut(&call_id);
        let Some(call) = found.filter(|call| call.group == group && !call.life.is_dropped()) else {
            return Ok(false);
        };

        // The cap is lifted only for experiments.
        let is_new = !call.has(who.id);
        if is_new && call.participants.len() >= PARTICIPANTS_MAX && !self.table.is_uncapped() {
            return Err(JoinRefused::CallFull);
        }

        // Another shard may have dropped the call just now.
        let is_open = call.life.refresh(now);
        if is_open && is_new {
            call.participants.push(who);
        }
        Ok(is_open)
    }

    /// Opens a call that [`Self::enter`] has not found, if `may_open` agrees. That function is given the number of open
    /// calls, and runs under the table's lock, so no other shard can open one meanwhile.
    pub fn open(
        &mut self,
        now: MonoTime,
        call_id: CallId,
        group: GroupId,
        who: Participant<P>,
        may_open: impl FnOnce(usize) -> Result<(), JoinRefused>,
    ) -> Result<(), JoinRefused> {
        let life = self
            .table
            .insert(now, call_id, group, &self.dropped, may_open)?
            .ok_or(JoinRefused::OtherGroup)?;
        let call = Call {
            group,
            participants: vec![who],
            presences: Vec::new(),
            life,
        };
        self.calls.insert(call_id, call);
        Ok(())
    }

    /// Takes `id` out of a call, which ends with its last participant.
    pub fn remove(&mut self, call_id: CallId, id: P) {
        if let Entry::Occupied(mut entry) = self.calls.entry(call_id) {
            entry.get_mut().remove(id);
            if entry.get().participants.is_empty() {
                self.table.close(call_id, &entry.remove().life);
            }
        }
    }

    /// Notes that the participant `id` is connected from `source`, until it leaves the call. That is its address in
    /// the form under which per-source limits count it.
    pub fn locate(&mut self, call_id: CallId, id: P, source: &str) {
        if let Some(call) = self.calls.get_mut(&call_id)
            && call.has(id)
            && call.presences.iter().all(|(participant, _)| *participant != id)
        {
            call.presences
                .push((id, self.table.sources.enter(source, &call.life)));
        }
    }
}

/// Checks that a connection which is in `held` calls may open another, while the process has `open` of `calls_max`.
pub fn check_room(open: usize, held: usize, calls_max: usize) -> Result<(), JoinRefused> {
    if open >= calls_max {
        Err(JoinRefused::TableFull)
    } else if held >= (calls_max / 4).max(1) {
        Err(JoinRefused::ShareTaken)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::IDLE_MS;

    const MAX: usize = 8;
    const CALL: CallId = CallId([0xc1; 16]);

    fn group(n: u8) -> GroupId {
        GroupId([n; 32])
    }

    fn calls() -> Calls<u32> {
        Calls::new(Arc::default())
    }

    fn who(id: u32) -> Participant<u32> {
        Participant { id, hears: true }
    }

    fn open(calls: &mut Calls<u32>, n: u8, id: u32) -> Result<(), JoinRefused> {
        calls.join(MonoTime::ZERO, CallId([n; 16]), group(1), who(id), MAX)
    }

    fn heard(calls: &mut Calls<u32>, at: MonoTime, sender: u32) -> Option<Vec<u32>> {
        let mut to = Vec::new();
        calls.forward(at, CALL, sender, |id| to.push(id))?;
        Some(to)
    }

    #[test]
    fn media_goes_to_every_other_participant_that_can_receive_it() {
        let mut c = calls();
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), None, "no such call");
        c.join(MonoTime::ZERO, CALL, group(1), who(1), MAX).unwrap();
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), Some(vec![]));
        c.join(MonoTime::ZERO, CALL, group(1), who(2), MAX).unwrap();
        c.join(
            MonoTime::ZERO,
            CALL,
            group(1),
            Participant { id: 3, hears: false },
            MAX,
        )
        .unwrap();
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), Some(vec![2]));
        assert_eq!(
            heard(&mut c, MonoTime::ZERO, 3),
            Some(vec![1, 2]),
            "it may send media"
        );
        assert_eq!(heard(&mut c, MonoTime::ZERO, 4), None, "not in the call");
        c.leave(MonoTime::ZERO, CALL, group(1), 4).unwrap();
        c.leave(MonoTime::ZERO, CALL, group(1), 1).unwrap();
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), None);
        c.gone(2);
        c.gone(3);
        assert_eq!(
            (c.table.open(), c.calls.len()),
            (0, 0),
            "the call ends with its last participant"
        );
    }

    #[test]
    fn an_address_has_media_while_somebody_there_is_in_a_call_whose_frames_flow() {
        let mut c = calls();
        for (id, source) in [(1, "home"), (1, "home"), (2, "office"), (3, "office")] {
            c.join(MonoTime::ZERO, CALL, group(1), who(id), MAX).unwrap();
            c.locate(CALL, id, source);
        }
        let table = c.table.clone();
        let at = |now| ["home", "office", "cafe"].map(|source| table.sources.has_media_at(source, now));
        assert_eq!(at(MonoTime::ZERO), [false; 3], "nobody has spoken");

        heard(&mut c, MonoTime::from_ms(10), 1);
        assert_eq!(at(MonoTime::from_ms(2009)), [true, true, false]);
        assert_eq!(at(MonoTime::from_ms(2010)), [false; 3]);

        heard(&mut c, MonoTime::from_ms(3000), 1);
        c.leave(MonoTime::from_ms(3000), CALL, group(1), 1).unwrap();
        c.gone(2);
        assert_eq!(at(MonoTime::from_ms(3000)), [false, true, false]);
        c.gone(3);
        assert_eq!(at(MonoTime::from_ms(3000)), [false; 3]);
    }

    /// A call has at most five participants.
    #[test]
    fn five_participants_at_most() {
        let mut c = calls();
        for id in 1..=5 {
            c.join(MonoTime::ZERO, CALL, group(1), who(id), MAX).unwrap();
        }
        let full = c.join(MonoTime::ZERO, CALL, group(1), who(6), MAX).unwrap_err();
        assert_eq!(full.refusal(MAX), Refusal::number(Code::RateLimited, 5).after(5));
        assert_eq!(
            c.join(MonoTime::ZERO, CALL, group(1), who(5), MAX),
            Ok(()),
            "a member of a full call"
        );
        assert_eq!(c.participants(CALL).len(), 5);
        c.leave(MonoTime::ZERO, CALL, group(1), 3).unwrap();
        assert_eq!(c.join(MonoTime::ZERO, CALL, group(1), who(6), MAX), Ok(()));
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), Some(vec![2, 4, 5, 6]));
    }

    /// The process's limit of open calls, and one connection's share of it.
    #[test]
    fn ceiling_and_share() {
        let mut c = calls();
        assert_eq!((open(&mut c, 1, 1), open(&mut c, 2, 1)), (Ok(()), Ok(())));
        assert_eq!(
            open(&mut c, 3, 1),
            Err(JoinRefused::ShareTaken),
            "a quarter of eight"
        );
        for (n, id) in (3..=8).zip([2, 2, 3, 3, 4, 4]) {
            assert_eq!(open(&mut c, n, id), Ok(()));
        }
        for n in 3..=8 {
            assert_eq!(open(&mut c, n, 1), Ok(()), "others' calls are not counted");
        }
        assert_eq!(open(&mut c, 9, 5), Err(JoinRefused::TableFull));
        assert_eq!(
            open(&mut c, 9, 1),
            Err(JoinRefused::TableFull),
            "before the share"
        );
        let refusal = JoinRefused::TableFull.refusal(MAX);
        assert_eq!(refusal, Refusal::number(Code::RateLimited, 8).after(5));
        assert_eq!(open(&mut c, 1, 9), Ok(()), "an open call may be joined");
        c.gone(2);
        assert_eq!(c.table.open(), 8, "somebody is left in them");
        for n in 3..=8 {
            c.leave(MonoTime::ZERO, CallId([n; 16]), group(1), 1).unwrap();
        }
        assert_eq!((open(&mut c, 9, 5), open(&mut c, 10, 5)), (Ok(()), Ok(())));
        // A connection may open one call, however low the limit.
        let mut c = calls();
        c.join(MonoTime::ZERO, CALL, group(1), who(1), 1).unwrap();
        c.leave(MonoTime::ZERO, CALL, group(1), 1).unwrap();
        assert_eq!(c.join(MonoTime::ZERO, CALL, group(1), who(1), 1), Ok(()));
    }

    #[test]
    fn an_id_belongs_to_one_group() {
        let mut c = calls();
        c.join(MonoTime::ZERO, CALL, group(1), who(1), MAX).unwrap();
        let refused = c.join(MonoTime::ZERO, CALL, group(2), who(2), MAX).unwrap_err();
        assert_eq!(
            refused.refusal(MAX),
            Refusal::number(Code::WriterNotInAccessSet, 0)
        );
        assert_eq!(
            c.leave(MonoTime::ZERO, CALL, group(2), 1),
            Err(JoinRefused::OtherGroup)
        );
        assert_eq!(heard(&mut c, MonoTime::ZERO, 1), Some(vec![]), "it is still in");
        // The same on another shard.
        let mut other = Calls::new(c.table.clone());
        assert_eq!(
            other.join(MonoTime::ZERO, CALL, group(2), who(2), MAX),
            Err(JoinRefused::OtherGroup)
        );
        assert_eq!(
            other.leave(MonoTime::ZERO, CALL, group(2), 2),
            Err(JoinRefused::OtherGroup)
        );
        c.gone(1);
        assert_eq!(other.join(MonoTime::ZERO, CALL, group(2), who(2), MAX), Ok(()));
    }

    /// Covers one shard and two.
    #[test]
    fn an_idle_call_is_removed_at_the_next_join() {
        let mut c = calls();
        let mut other = Calls::new(c.table.clone());
        c.join(MonoTime::ZERO, CALL, group(1), who(1), 2).unwrap();
        assert_eq!(heard(&mut c, MonoTime::from_ms(5), 1), Some(vec![]));
        c.join(MonoTime::from_ms(6), CALL, group(1), who(1), 2).unwrap();
        assert_eq!(
            heard(&mut c, MonoTime::from_ms(10 + IDLE_MS), 1),
            Some(vec![]),
            "nobody has joined: it is still there"
        );
        c.join(
            MonoTime::from_ms(10 + IDLE_MS),
            CallId([2; 16]),
            group(1),
            who(2),
            2,
        )
        .unwrap();
        let late = MonoTime::from_ms(10 + 2 * IDLE_MS);
        let refused = other.join(late - 1, CallId([3; 16]), group(3), who(3), 2);
        assert_eq!(refused, Err(JoinRefused::TableFull), "one millisecond short");
        assert_eq!(heard(&mut c, late - 1, 1), Some(vec![]));
        assert_eq!(other.join(late, CallId([3; 16]), group(3), who(3), 2), Ok(()));
        assert_eq!(
            c.forward(late, CallId([2; 16]), 2, |_| ()),
            None,
            "dropped elsewhere"
        );
        assert_eq!(heard(&mut c, late, 1), Some(vec![]), "the active call remains");
        assert_eq!(
            c.join(late, CallId([2; 16]), group(1), who(2), 2),
            Err(JoinRefused::TableFull)
        );
        c.gone(2);
        c.gone(1);
        assert_eq!(c.table.open(), 1);
        // After a dropped call's id is reused, a former participant's departure does not close the new call.
        let late = late + IDLE_MS;
        c.join(late, CALL, group(1), who(1), 2).unwrap();
        other.join(late + IDLE_MS, CALL, group(3), who(3), 2).unwrap();
        c.gone(1);
        assert_eq!(other.participants(CALL).len(), 1);
        assert_eq!(c.table.open(), 1);
    }
}
