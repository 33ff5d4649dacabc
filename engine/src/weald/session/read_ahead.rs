//! A wait for the object store that ends when the client has something else to say.
//!
//! Answers come in request order, so a request that waits for a slow copy would hold up the connection's next SEND. The
//! connection is therefore read during such a wait. If a frame arrives, the request is refused with `retry/backpressure`
//! and the frame is served. A client that only waits gets its answer.

use super::Sessions;
use crate::core::{ConnId, Effects, Inbound, Ticket};
use crate::weald::Weald;
use crate::weald::connection::{ReadAhead, State, Waiting};
use crate::weald::objects::blob::task::UNAVAILABLE;

impl Sessions {
    /// Resumes reading a connection whose request waits for `job`.
    pub(crate) fn begin_read_ahead(&mut self, conn: ConnId, job: Ticket, fx: &mut dyn Effects) {
        if let Some(session) = self.get_mut(conn).filter(|s| s.state != State::Closed) {
            session.read_ahead = Some(Box::new(ReadAhead::Nothing(job)));
            self.update_flow(conn, fx);
        }
    }

    /// Notes that the peer has stopped sending. Returns whether a request has to be answered first.
    pub(crate) fn end_read_ahead(&mut self, conn: ConnId) -> bool {
        let read = self.get_mut(conn).and_then(|s| s.read_ahead.as_deref_mut());
        let read = read.filter(|read| read.is_reading());
        read.map(|read| *read = ReadAhead::End).is_some()
    }

    /// Continues with what was read ahead, now that the request is answered. Returns whether the peer has stopped sending.
    pub(crate) fn serve_read_ahead(&mut self, conn: ConnId) -> bool {
        let Some(session) = self.get_mut(conn) else {
            return false;
        };
        match session.read_ahead.take().map(|read| *read) {
            Some(ReadAhead::Frame(message)) => {
                session.waiting = Waiting::Parked(message);
                self.retry.push(conn);
            }
            Some(ReadAhead::End) => return true,
            Some(ReadAhead::Nothing(_)) | None => {}
        }
        false
    }
}

impl Weald {
    /// Takes a frame that was read ahead, and returns it if it can be served now.
    pub(crate) fn frame_read_ahead(
        &mut self,
        conn: ConnId,
        message: Inbound,
        fx: &mut dyn Effects,
    ) -> Option<Inbound> {
        let read = self.sessions.get_mut(conn)?.read_ahead.as_deref_mut()?;
        let ReadAhead::Nothing(job) = *read else {
            return Some(message);
        };
        if !self.objects.cancel(job) {
            *read = ReadAhead::Frame(message.into_payload());
            return None;
        }
        self.answered_refusal(conn, UNAVAILABLE, fx);
        (self.sessions.get_mut(conn)?.state != State::Closed).then_some(message)
    }
}
