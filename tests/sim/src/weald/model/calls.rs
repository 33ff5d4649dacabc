//! The model of calls (docs/protocol/calls.md): who is in each, the rate limits, and each connection's media queue. For
//! every CALL and MEDIA it predicts the refusal or the recipients, and compares that with the frames that the relay
//! queues and with the change in the relay's counters. `ring` holds the rules for CALL, `budget` the rate limits, and
//! `media_queue` the queue. A `Line` identifies a connection.
//!
//! The relay can end a session without the model noticing, because the close waits behind the session's last answers in
//! a full queue. So the model tolerates missing recipients, but only while the relay counts fewer sessions than the
//! model does (see [`Calls::is_sure`]).

mod budget;
mod media_queue;
mod ring;

use super::Violation;
use crate::harness::Line;
use crate::weald::tag::call_kind;
use budget::{MediaBudget, Minute};
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use media_queue::MediaQueue;
use ring::Ring;
use std::collections::{BTreeMap, BTreeSet};

/// The lowest protocol version that receives CALL and MEDIA.
const CALLS_VERSION_MIN: u16 = 3;
/// The size limit of a MEDIA payload, in bytes.
const CT_MAX: usize = 1500;

/// The relay's counters for calls. Their difference across a frame shows what happened to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// CALL and MEDIA frames handled.
    pub frames: u64,
    /// The number of ERROR frames sent with each code, indexed by the code's position in [`Code::ALL`].
    pub errors: [u64; 25],
    /// The number of MEDIA frames that were refused because their sender was not in the call.
    pub denied: u64,
    /// CALL frames dropped by a full outbox, once per recipient.
    pub shed: u64,
    /// The number of open calls.
    pub open: usize,
}

impl Counts {
    /// The code of the ERROR that the relay has sent since the counters read `before`, if it has sent one.
    fn refusal(&self, before: &Counts) -> Option<Code> {
        let at = (0..self.errors.len()).find(|&n| self.errors[n] > before.errors[n])?;
        Code::ALL.get(at).copied()
    }
}

#[derive(Debug)]
struct Call {
    group: GroupId,
    members: Vec<Line>,
    touched_ms: u64,
}

/// One connection's state for calls.
#[derive(Default)]
struct Connection {
    workspace: usize,
    version: u16,
    /// The groups for which this connection has sent SUB, acknowledged or not.
    subs_sent: BTreeSet<GroupId>,
    /// Groups whose SUB was acknowledged.
    subs_acked: BTreeSet<GroupId>,
    call_budget: Minute,
    media_budget: MediaBudget,
    media_queue: MediaQueue,
}

/// A CALL or MEDIA that the relay is handling.
struct Handling {
    line: Line,
    mono_ms: u64,
    wall_ms: u64,
    message: Vec<u8>,
    /// The relay's counters before the frame.
    before: Counts,
    /// Whether the model, before this frame, had observed the end of every connection that the relay had ended. See
    /// [`Calls::is_sure`].
    is_sure: bool,
    /// The connections for which the relay has queued the frame so far.
    reached: Vec<Line>,
}

/// The expected calls and their participants.
#[derive(Default)]
pub struct Calls {
    /// The limit on open calls.
    calls_max: usize,
    calls: BTreeMap<CallId, Call>,
    connections: BTreeMap<Line, Connection>,
    /// Connections that the relay admitted, and whose end has not been observed.
    present: BTreeSet<Line>,
    /// The number of admitted sessions on all shards, according to the relay's metrics. If it differs from the size of
    /// `present`, the model has missed the end of a connection.
    counted: u64,
    handling: Option<Handling>,
    /// By receiver, call and stream: the last sequence number received.
    heard: BTreeMap<(Line, CallId, [u8; 4]), u64>,
    /// How often each outcome of a CALL or MEDIA has occurred. The counts are added to the run's coverage at the end.
    pub(super) tally: BTreeMap<&'static str, u64>,
    broken: Option<Violation>,
}

impl Calls {
    pub(crate) fn new(calls_max: usize) -> Self {
        Self {
            calls_max,
            ..Self::default()
        }
    }

    fn fail(&mut self, rule: &'static str, what: impl FnOnce() -> String) {
        if self.broken.is_none() {
            self.broken = Some(Violation { rule, what: what() });
        }
    }

    /// Takes the first rule that was broken since this method last ran.
    pub(crate) fn broken(&mut self) -> Option<Violation> {
        self.broken.take()
    }

    /// Takes the counts of each outcome of CALL and MEDIA frames, and resets them.
    pub(crate) fn tally(&mut self) -> BTreeMap<&'static str, u64> {
        std::mem::take(&mut self.tally)
    }

    fn count(&mut self, what: &'static str, times: usize) {
        *self.tally.entry(what).or_default() += times as u64;
    }

    // ---- connections

    /// The process has restarted, without connections or calls.
    pub(crate) fn restarts(&mut self) {
        *self = Self {
            tally: std::mem::take(&mut self.tally),
            broken: self.broken.take(),
            ..Self::new(self.calls_max)
        };
    }

    /// Records a connection's workspace, and the protocol version that its CONNECT offered.
    pub(crate) fn greeted(&mut self, line: Line, workspace: usize, version: u16) {
        let talker = self.connections.entry(line).or_default();
        talker.workspace = workspace;
        talker.version = version;
    }

    /// A connection was admitted. `counted` is the relay's number of sessions.
    pub(crate) fn admitted(&mut self, line: Line, counted: u64) {
        if counted > self.counted {
            self.present.insert(line);
        }
        self.counted = counted;
    }

    /// Records the number of admitted sessions that the relay's metrics show, for `is_sure`.
    pub(crate) fn counts(&mut self, counted: u64) {
        self.counted = counted;
    }

    /// Whether the model has observed the end of every connection that the relay has ended.
    pub(crate) fn is_sure(&self) -> bool {
        self.present.len() as u64 == self.counted
    }

    /// A connection has ended: it is in no call any more.
    pub(crate) fn gone(&mut self, line: Line) {
        self.present.remove(&line);
        self.leave_all(line);
        if let Some(talker) = self.connections.get_mut(&line) {
            talker.subs_sent.clear();
            talker.subs_acked.clear();
        }
    }

    fn leave_all(&mut self, line: Line) {
        self.calls.retain(|_, call| {
            call.members.retain(|member| *member != line);
            !call.members.is_empty()
        });
    }

    /// The relay receives a SUB.
    pub(crate) fn subscribes(&mut self, line: Line, group: GroupId) {
        self.connections.entry(line).or_default().subs_sent.insert(group);
    }

    /// A SUB_ACK is queued.
    pub(crate) fn subscribed(&mut self, line: Line, group: GroupId) {
        self.connections.entry(line).or_default().subs_acked.insert(group);
    }

    /// The final check, when no connection is closing: `open`, the relay's number of open calls, must equal the
    /// model's. The participants were checked earlier, when every caller sent MEDIA to every call and the model checked
    /// who received it.
    pub(crate) fn settle(&mut self, open: usize) {
        let present = self.present.len();
        let counted = self.counted;
        if !self.is_sure() {
            self.fail("a closed connection has no session", || {
                format!("{counted} sessions are counted, {present} connections are there")
            });
        }

        let known = self.calls.len();
        if open != known {
            self.fail("a call is open while it has participants", || {
                format!("{open} are open in the end, and should be {known}")
            });
        }
        self.count("calls open in the end", known);
    }

    // ---- checking how the relay handles one CALL or MEDIA

    /// The relay is about to handle this CALL or MEDIA.
    pub(crate) fn begins(&mut self, line: Line, mono_ms: u64, wall_ms: u64, message: &[u8], before: Counts) {
        self.handling = Some(Handling {
            line,
            mono_ms,
            wall_ms,
            message: message.to_vec(),
            before,
            is_sure: self.is_sure(),
            reached: Vec::new(),
        });
    }

    /// If the frame that was passed to `begins` waits for a place in a full call, forgets it and returns its connection.
    pub(crate) fn take_waiting_join(
        &mut self,
        after: &Counts,
        is_paused: impl Fn(Line) -> bool,
    ) -> Option<Line> {
        let waits = |h: &mut Handling| {
            let Ok(Frame::Call { call_id, .. }) = Frame::decode(&h.message) else {
                return false;
            };
            let is_full =
                |call: &Call| call.members.len() >= ring::PARTICIPANTS_MAX && !call.members.contains(&h.line);
            let is_unanswered = after.refusal(&h.before).is_none() && h.reached.is_empty();
            self.calls.get(&call_id).is_some_and(is_full) && is_unanswered && is_paused(h.line)
        };
        let h = self.handling.take_if(waits)?;

        // Any join that the relay has looked at removes the idle calls.
        if after.frames > h.before.frames {
            self.remove_idle_calls(h.mono_ms);
        }
        self.count("joins that wait for a place", 1);
        Some(h.line)
    }

    /// A CALL or MEDIA is queued for this connection.
    pub(crate) fn reaches(&mut self, line: Line, message: &[u8]) {
        match &mut self.handling {
            Some(handling) if handling.message == message => handling.reached.push(line),
            _ => self.fail("CALL and MEDIA are forwarded as they came", || {
                format!("line {line} is sent {} other bytes", message.len())
            }),
        }
    }

    /// Checks the outcome of the frame that was passed to `begins`. `after` holds the relay's counters after handling
    /// it, and `groups` maps each group to its workspace. If the frame was an accepted CALL of the kind `OFFER`,
    /// returns its workspace and wall-clock time.
    pub(crate) fn ends(&mut self, after: Counts, groups: &BTreeMap<GroupId, usize>) -> Option<(usize, u64)> {
        let handling = self.handling.take()?;
        if after.frames == handling.before.frames {
            // The relay did not count this frame, so it must have ended the sender's session without the model
            // noticing. If the model had missed no such end (`is_sure`), the relay has wrongly ignored the frame.
            if handling.is_sure {
                let line = handling.line;
                self.fail("an admitted device's call frames are handled", || {
                    format!("line {line}")
                });
            }
            self.gone(handling.line);
            return None;
        }

        let mut offered = None;
        match Frame::decode(&handling.message.clone()) {
            Ok(Frame::Media {
                call_id, stream, ct, ..
            }) => self.media(&handling, &after, call_id, stream, ct.len()),
            Ok(Frame::Call {
                call_id,
                group,
                kind,
                body,
                ..
            }) => {
                let frame = Ring {
                    call_id,
                    group,
                    kind,
                    body_bytes: body.len(),
                };
                self.call(&handling, &after, &frame, groups);
                if kind == call_kind::OFFER && after.refusal(&handling.before).is_none() {
                    offered = Some((self.connections[&handling.line].workspace, handling.wall_ms));
                }
            }
            _ => {}
        }

        // An unobserved end of a connection, before this frame or while it was handled, may have closed a call.
        let knows_all_connections = handling.is_sure && self.is_sure();
        if knows_all_connections && after.open != self.calls.len() {
            let open = after.open;
            let known = self.calls.len();
            self.fail("a call is open while it has participants", || {
                format!("{open} are open, and should be {known}")
            });
        }
        offered
    }

    /// Checks the outcome of a MEDIA frame: its refusal, or its recipients.
    fn media(&mut self, h: &Handling, after: &Counts, call_id: CallId, stream: [u8; 4], ct_bytes: usize) {
        let refusal = after.refusal(&h.before);
        // The relay counts a frame as denied only if its sender is not in the call, whether or not it sends an ERROR.
        let denied = after.denied > h.before.denied;
        let talker = self.connections.entry(h.line).or_default();
        let is_member = self
            .calls
            .get(&call_id)
            .is_some_and(|c| c.members.contains(&h.line));

        // Predict the refusal, by making the checks of docs/protocol/calls.md in their order.
        let mut expected = None;
        let mut expected_denied = false;
        if ct_bytes > CT_MAX {
            expected = Some(Code::EnvelopeTooLarge);
        } else {
            if !talker.media_budget.takes(h.wall_ms, call_id, stream, ct_bytes) {
                expected = Some(Code::GroupIngressLimited);
            } else if !is_member {
                expected = Some(Code::WriterNotInAccessSet);
                expected_denied = true;
            }
            // These two refusals get at most one ERROR a second. An oversized frame always gets one.
            if expected.is_some() && !talker.media_budget.may_refuse(h.wall_ms) {
                self.check_silent_refusal(h, refusal, denied, expected_denied);
                return;
            }
        }

        if refusal != expected || denied != expected_denied {
            let line = h.line;
            self.fail("MEDIA is accepted according to its budgets and its call", || {
                format!(
                    "line {line}, {call_id:?} {stream:?}: {refusal:?} (denied {denied}), not {expected:?}"
                )
            });
        }
        if let Some(code) = expected {
            self.count(refused_as(code), 1);
            self.reached_nobody(h);
            return;
        }

        self.check_media_recipients(h, call_id);
    }

    /// Checks that an accepted MEDIA frame reached each other participant once, and nobody else.
    fn check_media_recipients(&mut self, h: &Handling, call_id: CallId) {
        let Some(call) = self.calls.get_mut(&call_id) else {
            return;
        };
        call.touched_ms = h.mono_ms;
        // A connection of an older protocol version can join a call, but is sent no MEDIA.
        let hears = |line: &Line| {
            self.connections
                .get(line)
                .is_some_and(|t| t.version >= CALLS_VERSION_MIN)
        };
        let others: Vec<Line> = call
            .members
            .iter()
            .filter(|line| **line != h.line && hears(line))
            .copied()
            .collect();
        self.count("MEDIA heard", others.len());

        if let Some(stranger) = h.reached.iter().find(|line| !others.contains(line)) {
            let line = h.line;
            self.fail("MEDIA reaches the other participants and nobody else", || {
                format!("line {stranger} gets media of line {line} in {call_id:?}, whose participants are {others:?}")
            });
            return;
        }

        for line in &others {
            match h.reached.iter().filter(|reached| *reached == line).count() {
                1 => {}
                // The participant's connection has ended, which the model has not observed yet.
                0 if !h.is_sure => self.leave_all(*line),
                times => self.fail("MEDIA reaches the other participants and nobody else", || {
                    format!("line {line} gets a frame of {call_id:?} {times} times")
                }),
            }
        }
    }

    /// Checks a refused MEDIA frame for which the relay must send no ERROR, because it sent this connection an ERROR
    /// less than a second ago. `denied` says whether the relay counted the sender as not being in the call, and must
    /// equal the model's prediction, `expected_denied`.
    fn check_silent_refusal(
        &mut self,
        h: &Handling,
        refusal: Option<Code>,
        denied: bool,
        expected_denied: bool,
    ) {
        if refusal.is_some() || denied != expected_denied {
            let line = h.line;
            self.fail("MEDIA is refused at most once a second", || {
                format!("line {line}: {refusal:?}, denied {denied}")
            });
        }
        self.count("MEDIA refused without an ERROR", 1);
        self.reached_nobody(h);
    }

    /// Checks that a refused frame was queued for no connection.
    fn reached_nobody(&mut self, h: &Handling) {
        if let Some(reached) = h.reached.first() {
            let line = h.line;
            self.fail("what is refused reaches nobody", || {
                format!("line {reached} gets a refused frame of line {line}")
            });
        }
    }

    // ---- each connection's media queue: the MEDIA that waits to be written to it

    /// Adds a MEDIA message to the model of the connection's media queue. `shed` is the number of older frames that the
    /// real queue dropped at this point, if known, and must match the model's number.
    pub(crate) fn queues(&mut self, line: Line, mono_ms: u64, message: &[u8], shed: Option<usize>) {
        let queue = &mut self.connections.entry(line).or_default().media_queue;
        let expected = queue.push(mono_ms, message);
        self.shed(line, expected, shed.unwrap_or(expected));
    }

    /// Checks that `shed`, the number of frames that the connection's media queue has just dropped as too old, matches
    /// the model's number.
    pub(crate) fn expires(&mut self, line: Line, mono_ms: u64, shed: usize) {
        if let Some(talker) = self.connections.get_mut(&line) {
            let expected = talker.media_queue.expire(mono_ms);
            self.shed(line, expected, shed);
        }
    }

    fn shed(&mut self, line: Line, expected: usize, shed: usize) {
        self.count("MEDIA shed", expected);
        if expected != shed {
            self.fail("MEDIA is shed by age and number, and counted", || {
                format!("line {line}: {shed} frames are said to be shed, {expected} are too old or too many")
            });
        }
    }

    /// Drops the media that waits for an evicted connection.
    pub(crate) fn clears(&mut self, line: Line) {
        if let Some(talker) = self.connections.get_mut(&line) {
            talker.media_queue.clear();
        }
    }

    /// The first byte of a message is written to a connection.
    pub(crate) fn starts(&mut self, line: Line, mono_ms: u64, message: &[u8]) {
        // 0x82 begins a binary WebSocket message, as opposed to a ping or a close frame.
        let is_media = message.first() == Some(&0x82) && crate::weald::is_media(message);
        let Some(talker) = self.connections.get_mut(&line) else {
            return;
        };
        if !is_media && talker.media_queue.is_empty() {
            return;
        }
        if let Err((rule, what)) = talker.media_queue.start(mono_ms, is_media.then_some(message)) {
            self.fail(rule, || format!("line {line}: {what}"));
        }
    }

    /// The last byte of the message that was started on this connection is written.
    pub(crate) fn finishes(&mut self, line: Line) {
        if let Some(talker) = self.connections.get_mut(&line) {
            talker.media_queue.finish();
        }
    }

    // ---- what clients receive

    /// A client receives MEDIA.
    pub(crate) fn hears(&mut self, line: Line, version: u16, message: &Frame<'_>) {
        let &Frame::Media {
            call_id,
            stream,
            seq,
            ct,
        } = message
        else {
            return;
        };

        // A simulated caller fills the payload with the low byte of `seq`, and puts its connection in the stream id.
        let is_intact = ct.iter().all(|byte| *byte == seq as u8);
        if version < CALLS_VERSION_MIN || !is_intact || line == speaker(stream) {
            self.fail("MEDIA reaches only other participants, unchanged", || {
                format!("line {line} of version {version} hears {call_id:?} {stream:?} {seq}")
            });
        }

        let last_seq = self.heard.insert((line, call_id, stream), seq);
        if let Some(before) = last_seq
            && before >= seq
        {
            self.fail("a stream keeps its order", || {
                format!("line {line} hears {call_id:?} {stream:?} {seq} after {before}")
            });
        }
    }

    /// The group of a call.
    pub fn group(&self, call_id: CallId) -> Option<GroupId> {
        self.calls.get(&call_id).map(|call| call.group)
    }

    /// The calls that this connection is in.
    pub fn of(&self, line: Line) -> Vec<CallId> {
        let calls = self.calls.iter();
        calls
            .filter(|(_, call)| call.members.contains(&line))
            .map(|(id, _)| *id)
            .collect()
    }
}

/// The id of the connection's media stream with this `number`. It includes `line`, so it is unique and reveals the
/// sender.
pub fn stream(line: Line, number: u8) -> [u8; 4] {
    let [.., a, b, c] = (line as u64).to_be_bytes();
    [a, b, c, number]
}

/// The connection whose [`stream`] has this id.
fn speaker([a, b, c, _]: [u8; 4]) -> Line {
    u32::from_be_bytes([0, a, b, c]) as Line
}

/// The name under which the coverage counts a refusal with this code.
fn refused_as(code: Code) -> &'static str {
    match code {
        Code::GroupIngressLimited => "MEDIA over budget",
        Code::WriterNotInAccessSet => "CALL or MEDIA denied",
        Code::RateLimited => "CALLs refused for capacity",
        _ => "CALL or MEDIA refused",
    }
}
