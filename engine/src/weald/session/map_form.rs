//! The *map form*: a second encoding of some frames, as CBOR maps instead of arrays (docs/map-form.md). It has its own
//! codec but shares the array form's checks and handlers. A session whose CONNECT is a map gets in this form the frames
//! that have one. One SUB may name several groups, which are replayed one after another without SUB_ACK, and a SEND is
//! acknowledged with the stored envelope, so a duplicate's original may have to be read back.

use crate::core::effects::{CloseReason, Effects};
use crate::core::event::ConnId;
use crate::weald::connection::{Allowed, State, Waiting, allowed, gates};
use crate::weald::{Weald, message};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_wire::id::GroupId;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::{Code, Refusal};
use drover_wire::weald::frame::{Frame, List32Buf};
use drover_wire::weald::map::MapFrame;
use std::collections::VecDeque;

impl Weald {
    pub(crate) fn dispatch_map(&mut self, conn: ConnId, message: Bytes, fx: &mut dyn Effects) {
        if !self.env.config.map_dialect {
            self.env.metrics.frames_in[0].add(1);
            return self.refuse(conn, Code::NoncanonicalCbor, fx);
        }
        if let Some(session) = self.session(conn)
            && session.state == State::Fresh
        {
            // Set now, so that a refused CONNECT is also answered in the map form.
            session.map = drover_wire::weald::map::is_connect(&message);
        }
        let frame = match MapFrame::decode(&message) {
            Ok(frame) => frame,
            Err(error) => return self.undecodable(conn, error, fx),
        };
        // The state check and the gates are those of the frame's counterpart in the array form.
        let counterpart = match &frame {
            MapFrame::Sub { groups, .. } => {
                let group = groups.iter().next().map_or(GroupId([0; 32]), |g| GroupId(*g));
                Some(Frame::Sub { group, from_seq: 0 })
            }
            MapFrame::Send(_) => Some(Frame::Send { envelope: &[] }),
            MapFrame::ReconList { group, .. } => Some(Frame::Recon {
                group: *group,
                payload: &[],
            }),
            other => other.to_frame(),
        };
        let Some(session) = self.session(conn) else { return };
        let (state, first_time) = (session.state, !session.charged);
        let Some(counterpart) = counterpart.filter(|f| allowed(state, f) == Allowed::Yes) else {
            return self.fail(conn, Code::MalformedHeader.into(), CloseReason::Protocol, fx);
        };
        if first_time {
            self.env.metrics.frames_in[usize::from(counterpart.tag())].add(1);
        }
        if self.env.is_lease_overdue() && self.refuse_without_lease(conn, &counterpart, fx) {
            return;
        }
        if !self.passes(conn, gates(&counterpart), &message, fx) {
            return;
        }
        match frame {
            MapFrame::Connect { version, groups } => self.connect(conn, version, groups, true, fx),
            MapFrame::Proof {
                device_key,
                signature,
            } => self.auth(conn, device_key, &signature, fx),
            MapFrame::Sub {
                groups,
                from_seq,
                no_backfill,
            } => {
                let (from, none) = (from_seq.unwrap_or(0), no_backfill.unwrap_or(false));
                if let Some(session) = self.session(conn) {
                    session.subs = groups.iter().map(|g| (GroupId(*g), from, none)).collect();
                }
                self.next_sub(conn, &message, fx);
            }
            MapFrame::Recon { group, payload } => {
                self.recon(conn, group, payload, &message, fx);
            }
            MapFrame::ReconList { group, spans } => {
                self.recon_list(conn, group, spans, &message, fx);
            }
            MapFrame::Send(envelope) => {
                if let Err(refusal) = self.send_map(conn, &envelope, &message, fx) {
                    self.refuse(conn, refusal, fx);
                }
            }
            MapFrame::Auth { .. } | MapFrame::Push(_) | MapFrame::Error { .. } => {}
        }
    }

    fn send_map(
        &mut self,
        conn: ConnId,
        envelope: &Envelope<'_>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let seen_before = self.charge_send(conn)?;
        self.accept_envelope(conn, envelope, seen_before, message, fx)
    }

    /// Subscribes to the remaining groups of a map SUB, one at a time. A refused group does not stop the others.
    pub(crate) fn next_sub(&mut self, conn: ConnId, message: &Bytes, fx: &mut dyn Effects) {
        while let Some(session) = self.session(conn)
            && matches!(session.waiting, Waiting::No)
            && let Some(next) = session.subs.pop_front()
        {
            let (group, from_seq, no_backfill) = next;
            match self.begin_sub(conn, group, from_seq, no_backfill, message, fx) {
                // The group's owner or heads are not in memory yet. Park a SUB for only the remaining groups.
                Ok(false) => {
                    let mut rest = self
                        .session(conn)
                        .map(|s| std::mem::take(&mut s.subs))
                        .unwrap_or_default();
                    rest.push_front(next);
                    if let Some(session) = self.session(conn) {
                        session.park(&Bytes::from(remaining_sub(&rest)));
                    }
                    return;
                }
                // If its replay has already ended, `end_replay` has gone on with the other groups.
                Ok(true) => {}
                Err(refusal) => self.refuse(conn, refusal, fx),
            }
        }
    }

    pub(crate) fn duplicate_read(
        &mut self,
        conn: ConnId,
        result: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        let read = result.ok().and_then(|mut records| records.pop());
        match read.and_then(|record| message::map_push(&record.bytes)) {
            Some(out) => self.answered(conn, out, fx),
            None => self.answered_refusal(conn, Code::Backpressure.into(), fx),
        }
    }
}

/// Encodes a map SUB for the remaining groups.
fn remaining_sub(rest: &VecDeque<(GroupId, u64, bool)>) -> Vec<u8> {
    let groups: List32Buf = rest.iter().map(|(group, _, _)| group.0).collect();
    let (from, none) = rest.front().map_or((0, false), |(_, from, none)| (*from, *none));
    let mut out = Vec::new();
    MapFrame::Sub {
        groups: groups.as_list(),
        from_seq: Some(from),
        no_backfill: Some(none),
    }
    .encode(&mut out);
    out
}
