//! A client behaviour for calls. It sends CALL of every kind, some of them invalid, and MEDIA to calls that it is and is
//! not in. After faults stop it rejoins its group's call, then leaves with a bye, disconnects or stays. Finally it sends
//! to every possible call, so that the model can check each one's membership.

use super::{Kind, Session};
use crate::harness::Line;
use crate::weald::Environment;
use crate::weald::model::stream;
use crate::weald::tag::call_kind;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::frame::Frame;

/// The number of call ids that clients choose from.
const IDS: u8 = 4;
/// A size of a CALL's body that is one byte over the relay's limit.
const OVERSIZED_BODY_BYTES: usize = 4_097;
/// An ordinary CALL's body is shorter than this. The exact value does not matter.
const ORDINARY_BODY_BYTES_LIMIT: usize = 40;
/// Kinds of CALL that the protocol does not define. Any value outside `OFFER..=BYE` would do.
const UNKNOWN_KINDS: [u8; 5] = [0, 5, 6, 240, 255];
/// The size of the bodies and payloads that are sent after faults have stopped.
const SHORT_BYTES: usize = 8;

/// Joins, leaves and talks in calls.
#[derive(Default)]
pub struct Caller {
    /// The number of MEDIA frames so far, which is also the sequence number of the last one.
    media_sent: u64,
    /// The caller's next step after faults have stopped.
    final_step: Option<FinalStep>,
}

/// What a caller does in the stages after faults have stopped: join its group's call, perhaps leave its calls, and send
/// media to every call id so that the model can check who is in each.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FinalStep {
    Join,
    Part,
    Probe,
}

/// One frame of a burst, before its body or payload is made.
enum PlannedFrame {
    Call {
        call_id: CallId,
        group: GroupId,
        kind: u8,
        body_bytes: usize,
    },
    Media {
        call_id: CallId,
        stream: [u8; 4],
        seq: u64,
        ct_bytes: usize,
    },
}

impl Caller {
    fn call_id(group: &GroupId, out: &mut Environment) -> CallId {
        // Usually derive the call id from the group, so that its members meet in the same call.
        let of_group = group.0[0] % IDS;
        let other = out.host.rng.below(IDS.into()) as u8;
        CallId([if out.host.rng.chance(0.7) { of_group } else { other }; 16])
    }

    /// Draws a CALL. A few name another workspace's group, are of an unknown kind, or are too large.
    fn call(&self, me: &Session, out: &mut Environment) -> Option<PlannedFrame> {
        let proved: Vec<GroupId> = me.proved.iter().copied().collect();
        let mut group = *out.host.rng.pick(&proved)?;
        let call_id = Self::call_id(&group, out);
        if out.host.rng.chance(0.05) {
            let all: Vec<GroupId> = out.state.groups.keys().copied().collect();
            group = *out.host.rng.pick(&all)?;
            // The model expects the relay to refuse a foreign group and to accept the client's own. The latter is
            // certain only once a SEND or SUB in the group was acknowledged on this connection, which `proved` records.
            if me.groups.contains(&group) && !proved.contains(&group) {
                return None;
            }
        }

        let rng = &mut out.host.rng;
        // Most frames join a call, some leave one, and a few are invalid.
        let kind = match rng.below(40) {
            0..33 => rng.between(call_kind::OFFER.into(), call_kind::ANSWER.into()) as u8,
            33..39 => rng.between(call_kind::DECLINE.into(), call_kind::BYE.into()) as u8,
            _ => *rng.pick(&UNKNOWN_KINDS)?,
        };
        let body_bytes = if rng.chance(0.02) {
            OVERSIZED_BODY_BYTES
        } else {
            rng.below(ORDINARY_BODY_BYTES_LIMIT)
        };
        Some(PlannedFrame::Call {
            call_id,
            group,
            kind,
            body_bytes,
        })
    }

    /// Draws a burst of MEDIA, usually for a call that the connection is in.
    fn talk(&mut self, line: Line, me: &Session, out: &mut Environment) -> Vec<PlannedFrame> {
        let mine = out.model.calls.of(line);
        let call_id = match out.host.rng.pick(&mine).copied() {
            Some(call_id) if out.host.rng.chance(0.95) => call_id,
            _ => Self::call_id(&me.groups[0], out),
        };
        // The relay allows a stream 60 frames a second, so a burst of 70 exceeds that.
        let frames = if out.host.rng.chance(0.05) {
            70
        } else {
            out.host.rng.skewed(1, 16)
        };
        // With a new stream for each frame, a long burst exceeds the relay's limit on a connection's streams.
        let many_streams = out.host.rng.chance(0.02);

        let mut planned = Vec::new();
        for _ in 0..frames {
            self.media_sent += 1;
            let number = if many_streams { self.media_sent as u8 } else { 0 };
            let longest = out.host.plan.audio_bytes as u64;
            planned.push(PlannedFrame::Media {
                call_id,
                stream: stream(line, number),
                seq: self.media_sent,
                ct_bytes: out.host.rng.between(0, longest) as usize,
            });
        }
        planned
    }

    /// Draws a mix of CALL and MEDIA. A connection that is in no call mostly sends CALL.
    fn chat(&mut self, line: Line, me: &Session, out: &mut Environment) -> Vec<PlannedFrame> {
        let mut planned = Vec::new();
        for _ in 0..out.host.rng.between(1, 3) {
            let calls = out.model.calls.of(line).len();
            if out.host.rng.chance(if calls == 0 { 0.9 } else { 0.2 }) {
                planned.extend(self.call(me, out));
            } else {
                planned.extend(self.talk(line, me, out));
            }
        }
        planned
    }

    /// Joins the call of the client's group again, and sends media in each call that the client is in.
    fn join(&mut self, line: Line, me: &Session, out: &mut Environment) -> Vec<PlannedFrame> {
        let Some(group) = me.proved.first() else {
            return Vec::new();
        };

        let call_id = CallId([group.0[0] % IDS; 16]);
        let mut planned = vec![PlannedFrame::Call {
            call_id,
            group: *group,
            kind: call_kind::OFFER,
            body_bytes: SHORT_BYTES,
        }];
        let others = out.model.calls.of(line).into_iter().filter(|id| *id != call_id);
        planned.extend(self.short_media(others.chain([call_id]), line));
        planned
    }

    /// Chooses at random whether the client stays in its calls, disconnects without a bye, or sends a bye to each call.
    fn part(&mut self, line: Line, me: &mut Session, out: &mut Environment) -> Vec<PlannedFrame> {
        let mine = out.model.calls.of(line);
        match out.host.rng.below(3) {
            0 => Vec::new(),
            1 if me.is_idle() && !mine.is_empty() => {
                out.host
                    .coverage
                    .add("calls left without a bye", mine.len() as u64);
                me.hang_up(out);
                Vec::new()
            }
            _ => {
                let bye = |call_id: CallId| {
                    Some(PlannedFrame::Call {
                        call_id,
                        group: out.model.calls.group(call_id)?,
                        kind: call_kind::BYE,
                        body_bytes: SHORT_BYTES,
                    })
                };
                mine.into_iter().filter_map(bye).collect()
            }
        }
    }

    /// A short MEDIA frame for each of these calls.
    fn short_media(&mut self, calls: impl Iterator<Item = CallId>, line: Line) -> Vec<PlannedFrame> {
        let mut planned = Vec::new();
        for call_id in calls {
            self.media_sent += 1;
            planned.push(PlannedFrame::Media {
                call_id,
                stream: stream(line, 0),
                seq: self.media_sent,
                ct_bytes: SHORT_BYTES,
            });
        }
        planned
    }
}

/// Makes the frames' bodies and payloads, and sends the frames as one burst.
fn send_burst(planned: &[PlannedFrame], me: &mut Session, out: &mut Environment) {
    let longest_body = [0x5a; OVERSIZED_BODY_BYTES];
    // A payload repeats the low byte of its sequence number, by which the model checks that it arrives unchanged.
    let audio: Vec<Vec<u8>> = planned
        .iter()
        .map(|frame| match *frame {
            PlannedFrame::Media { seq, ct_bytes, .. } => vec![seq as u8; ct_bytes],
            PlannedFrame::Call { .. } => Vec::new(),
        })
        .collect();

    let frames: Vec<Frame<'_>> = planned
        .iter()
        .zip(&audio)
        .map(|(frame, ct)| match *frame {
            PlannedFrame::Call {
                call_id,
                group,
                kind,
                body_bytes,
            } => Frame::Call {
                call_id,
                group,
                epoch: 0,
                kind,
                body: &longest_body[..body_bytes],
            },
            PlannedFrame::Media {
                call_id, stream, seq, ..
            } => Frame::Media {
                call_id,
                stream,
                seq,
                ct,
            },
        })
        .collect();
    me.talk(&frames, out);
}

impl Kind for Caller {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        let final_step = self.final_step.take();
        let Some(line) = me.line else { return };
        if !me.can_send() {
            return;
        }

        let planned = match final_step {
            None if me.proved.is_empty() => return,
            None => self.chat(line, me, out),
            Some(FinalStep::Join) => self.join(line, me, out),
            Some(FinalStep::Part) => self.part(line, me, out),
            Some(FinalStep::Probe) => {
                out.host.coverage.add("roll calls", 1);
                self.short_media((0..IDS).map(|n| CallId([n; 16])), line)
            }
        };
        if !planned.is_empty() {
            send_burst(&planned, me, out);
        }
    }

    fn is_busy(&self) -> bool {
        self.final_step.is_some()
    }

    fn heal(&mut self) {
        self.final_step = Some(FinalStep::Join);
    }

    fn part(&mut self) {
        self.final_step = Some(FinalStep::Part);
    }

    fn probe_calls(&mut self) {
        self.final_step = Some(FinalStep::Probe);
    }
}
