//! Ties a connection's one outstanding request to its answer, even if the caller has stopped waiting for that.

use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::frame::{Frame, Wake};
use futures_util::SinkExt;

use super::{BARRIER_VERSION, Connection, Incoming};
use crate::error::Error;

/// The answer that the relay owes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    Tag(u8),
    SendAck(Hash),
    Handshake {
        group: GroupId,
        digest: Hash,
    },
    SubAck(GroupId),
    Recon(GroupId),
    /// The answer to the WAKE query of [`Connection::sync`].
    Barrier,
}

impl Connection {
    /// Sends a request and waits for its answer. Other frames go to the inbox; an ERROR ends the wait.
    pub(super) async fn request(&mut self, frame: Bytes, awaited: Awaited) -> Result<Incoming, Error> {
        self.send_request(frame, awaited).await?;
        self.await_answer().await
    }

    /// Sends a request, after discarding the answer to an earlier one that was cancelled or has timed out.
    pub(super) async fn send_request(&mut self, frame: Bytes, awaited: Awaited) -> Result<(), Error> {
        if self.awaited.is_some() {
            self.socket.flush().await?;
            let earlier = self.await_answer().await;
            // An error that has settled the earlier request, such as its refusal, is discarded like an answer.
            let is_settled = self.awaited.is_none();
            if !is_settled {
                earlier?;
            }
        }

        self.feed(frame).await?;
        self.awaited = Some(awaited);
        Ok(self.socket.flush().await?)
    }

    /// Reads until [`Self::settle_request`] has seen the answer, and returns that.
    async fn await_answer(&mut self) -> Result<Incoming, Error> {
        loop {
            let incoming = self.answer().await?;
            if self.awaited.is_none() {
                return Ok(incoming);
            }

            // An undecodable frame may have been the answer, so it ends the wait.
            incoming.frame().inspect_err(|_| self.awaited = None)?;
            self.keep(incoming)?;
        }
    }

    /// Ends the outstanding request if this frame answers or refuses it. Every received frame passes through here.
    pub(super) fn settle_request(&mut self, incoming: &Incoming) {
        let Some(awaited) = self.awaited else { return };
        let Ok(frame) = incoming.frame() else { return };
        let has_barriers = self.info().is_some_and(|info| info.version >= BARRIER_VERSION);

        let is_settled = match frame {
            // A WAKE query is never refused. The ERROR belongs to an earlier frame, and the answer is still to come.
            Frame::Error { .. } => !(awaited == Awaited::Barrier && has_barriers),
            _ if awaited == Awaited::Tag(frame.tag()) => true,
            Frame::SendAck { hash, .. } => awaited == Awaited::SendAck(hash),
            Frame::Handshake { group, message, .. } => {
                let digest = Hash::of(&[message]);
                awaited == Awaited::Handshake { group, digest }
            }
            Frame::SubAck { group, .. } => awaited == Awaited::SubAck(group),
            Frame::Recon { group, .. } => awaited == Awaited::Recon(group),
            Frame::Wake(Wake::Capability { .. }) => awaited == Awaited::Barrier,
            _ => false,
        };
        if is_settled {
            self.awaited = None;
        }
    }
}
