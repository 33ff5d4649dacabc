//! What a member may send after its login.

use super::context::Context;
use super::control::{Command, Job};
use super::namespace::Namespace;
use super::session::{End, Session, encoded};
use crate::core::{Cause, ConnId, RefusedRequest};
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, Frame, Sealed, fixed};

/// Why a frame was refused.
enum Refusal {
    /// The frame is answered with an error, and the connection stays open.
    Reply(Code, Cause),
    Close(End),
}

impl From<(Code, Cause)> for Refusal {
    fn from((code, cause): (Code, Cause)) -> Self {
        Self::Reply(code, cause)
    }
}

impl Namespace {
    /// Handles one message of a member. Returns whether it was accepted.
    pub(super) fn receive(&mut self, conn: ConnId, bytes: &[u8], cx: &mut Context) -> bool {
        match self.dispatch(conn, bytes, cx) {
            Ok(()) => return true,
            Err(Refusal::Reply(code, cause)) => {
                cx.fx
                    .refused(conn, RefusedRequest::with_code(cause, code.as_str()));
                cx.shard.metrics.errors.add(1);
                cx.reply(conn, encoded(&code.frame(true)));
            }
            Err(Refusal::Close(end)) => self.close_when_durable(conn, end, cx),
        }
        false
    }

    /// Routes a message, answers a presence request, or queues a control frame of the agent as a job. The
    /// protocol's rate limit counts only the first two.
    fn dispatch(&mut self, conn: ConnId, bytes: &[u8], cx: &mut Context) -> Result<(), Refusal> {
        let Some(connection) = cx.shard.sessions.get_mut(conn).and_then(Session::connection) else {
            return Ok(());
        };
        let config = &cx.shard.config;
        let is_agent = connection.is_agent;

        let fatal = |code, cause| Refusal::Close(End::Error(code, cause));
        let malformed = |code| Refusal::Reply(code, Cause::FrameMalformed);
        let log = |limit, setting| cx.shard.refusals.refused(cx.now.mono, limit, setting);
        let check_size = |live| {
            let (limit, setting) = if live {
                (config.live_frame_bytes_max, "DROVER_SKALD_MAX_LIVE_FRAME_BYTES")
            } else {
                (config.frame_bytes_max, "DROVER_SKALD_MAX_FRAME_BYTES")
            };
            if bytes.len() > limit {
                log("frame_bytes", setting);
                return Err(fatal(Code::PayloadTooLarge, Cause::MessageTooLarge));
            }
            Ok(())
        };
        let mut charge = || {
            if let Err(end) = connection.charge(cx.now.mono, config.messages_per_minute) {
                log("messages", "DROVER_SKALD_CONN_MSG_PER_MIN");
                return Err(Refusal::Close(end));
            }
            Ok(())
        };

        // A message that can be parsed in place skips the general decoder.
        if let Some(message) = Sealed::parse(bytes) {
            check_size(message.live)?;
            charge()?;
            return Ok(self.route(conn, message, cx)?);
        }

        // Invalid protobuf closes the connection. Valid protobuf without a known frame decodes to `None`, and only gets
        // an error reply.
        let frame = Frame::decode(bytes).map_err(|code| fatal(code, Cause::FrameMalformed))?;
        check_size(matches!(&frame, Some(Frame::Message(message)) if message.live))?;
        let command = match frame.ok_or(malformed(Code::BadRequest))? {
            Frame::Message(message) => {
                charge()?;
                return Ok(self.route(conn, Sealed::try_from(&message).map_err(malformed)?, cx)?);
            }
            Frame::PresenceRequest(_) => {
                charge()?;
                cx.reply(conn, encoded(&self.presence()));
                return Ok(());
            }
            Frame::Authorize(list) => {
                let keys = list.clients.iter().map(|key| fixed(key).map(PublicKey));
                Command::Authorize {
                    list: keys.collect::<Result<_, _>>().map_err(malformed)?,
                    // An agent sends its first list at login, before the user has decided on pending devices, so that
                    // list does not remove them.
                    is_first: !std::mem::replace(&mut connection.has_authorized, true),
                }
            }
            Frame::PairingStart(start) => Command::StartPairing {
                token: fixed(&start.pairing_token).map_err(malformed)?,
                ttl_secs: start.ttl,
            },
            Frame::PairingStop(_) => Command::StopPairing,
            // A second `Auth`, and frames that only a relay sends.
            _ => return Ok(()),
        };

        if !is_agent {
            return Err(Refusal::Reply(Code::BadRequest, Cause::OnlyForAgent));
        }
        // The connection is not read until the job has replied, so it has at most one job at a time.
        connection.busy = true;
        self.jobs.push_back(Job::Command(conn, command));
        self.run_jobs(cx);
        Ok(())
    }
}
