//! Reads a connection while its BLOB request waits for the object store, which can take seconds, or while its SEND
//! waits for the id files.
//!
//! Answers come in request order, so a connection is normally not read until its request is answered. There are three
//! exceptions:
//!
//! - A connection that has a call is read, and that call's MEDIA is forwarded at once, because it has no answer.
//! - A request that waits for a slow copy is refused with `retry/backpressure` if another request arrives, so that it
//!   does not hold up a SEND. A client that only waits gets its answer.
//! - A connection is read during a search for a [duplicate](crate::weald::log::duplicates), so that its next SENDs
//!   share the search.
//!
//! Any other frame is *held*, and served in order once the request is answered.

use super::Sessions;
use crate::core::{ConnId, Effects, Inbound, RequestId};
use crate::weald::connection::{Session, State, Waiting};
use crate::weald::objects::blob::task::BUSY;
use crate::weald::{MEDIA_TAG, Weald};
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_media::limits::CT_BYTES_MAX;

impl Sessions {
    /// Called just before a connection's BLOB request begins. Reading normally pauses during the request, but a
    /// connection that has sent MEDIA is still read, so that its voice call is not interrupted.
    pub(crate) fn read_ahead_for_call(&mut self, conn: ConnId) {
        if let Some(session) = self.get_mut(conn).filter(|session| session.media.is_some()) {
            session.read_ahead.get_or_insert_default();
        }
    }

    /// Notes that the peer has stopped sending. Returns `true` if frames are being read ahead of an unanswered BLOB
    /// request. The connection is then closed only after that request and those frames have been served.
    pub(crate) fn end_read_ahead(&mut self, conn: ConnId) -> bool {
        let Some(read) = self.get_mut(conn).and_then(|s| s.read_ahead.as_deref_mut()) else {
            return false;
        };
        read.has_ended = true;
        true
    }
}

impl Session {
    /// Whether a frame is parked while the connection is read ahead for a search of the id files.
    fn is_parked_in_search(&self) -> bool {
        let is_searching = self
            .read_ahead
            .as_ref()
            .is_some_and(|read| read.searches.is_some());
        is_searching && matches!(self.waiting, Waiting::Parked(_))
    }

    /// Removes the oldest frame that was buffered behind a BLOB request, and prepares the session to dispatch it as a
    /// new frame.
    fn take_held_frame(&mut self) -> Option<Bytes> {
        let read = self.read_ahead.as_deref_mut()?;
        let frame = read.held.pop_front()?;
        read.held_bytes -= frame.len();
        read.copy = None;
        self.charged = false;
        Some(frame)
    }
}

impl Weald {
    /// Resumes reading a connection while its BLOB request waits for `job`, in which the object store copies uploads
    /// to their final names. If the client sends another request, the waiting one is refused so as not to delay it.
    pub(crate) fn read_ahead_during_copy(&mut self, conn: ConnId, job: RequestId, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn).filter(|s| s.state != State::Closed) else {
            return;
        };
        session.read_ahead.get_or_insert_default().copy = Some(job);
        self.give_way_to_held_frames(conn, fx);
        self.sessions.update_flow(conn, fx);
    }

    /// Handles a frame that arrives while the connection's BLOB request is unanswered. MEDIA for a call that the
    /// connection is in is forwarded at once, unless it is oversized or the lease is overdue. Any other frame is
    /// buffered, and reading pauses when the buffer is full. The session's `read_ahead` must be set.
    pub(crate) fn frame_read_ahead(&mut self, conn: ConnId, message: Inbound, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };

        // While this node's lease in the cluster is overdue, another may have taken over, so no MEDIA is forwarded.
        if let Some(frame) = MediaFrame::parse(message.payload())
            && frame.ct_bytes <= CT_BYTES_MAX
            && self.realtime.is_in_call(conn, frame.call_id)
            && !self.env.is_lease_overdue()
        {
            self.env.metrics.frames_in[MEDIA_TAG].add(1);
            // Only the rate limit can refuse this frame. No error is sent, because the client would take it for the
            // answer to the BLOB request that it is still waiting for.
            let forwarded = self.realtime.media(conn, session, &frame, message, &self.env, fx);
            if let (Ok(bytes), Some(realm)) = (forwarded, session.realm) {
                self.tenants.meter(realm).sent(bytes);
            }
            return;
        }

        if let Some(read) = session.read_ahead.as_deref_mut() {
            // The bytes are copied, so that a short frame does not keep the transport's whole read buffer alive.
            read.held.push_back(Bytes::copy_from_slice(message.payload()));
            read.held_bytes += message.payload().len();
        }
        self.give_way_to_held_frames(conn, fx);
    }

    /// Refuses a BLOB request that waits for the object store to copy uploads to their final names, if other frames
    /// have arrived behind it, so that it does not delay them.
    fn give_way_to_held_frames(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        if let Some(read) = self
            .sessions
            .get_mut(conn)
            .and_then(|s| s.read_ahead.as_deref_mut())
            && !read.held.is_empty()
            && let Some(job) = read.copy.take()
            && self.objects.cancel(job)
        {
            self.answered_refusal(conn, BUSY, fx);
        }
    }

    /// Serves the frames that were buffered behind a BLOB request, until one has to wait. After the last, the
    /// connection is read as usual again.
    pub(crate) fn serve_held_frames(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        while let Some(session) = self.sessions.get_mut(conn)
            && session.may_serve_held_frames()
        {
            if let Some(frame) = session.take_held_frame() {
                self.dispatch(conn, frame, fx);
            } else if session.read_ahead.take().is_some_and(|read| read.has_ended) {
                self.on_left(conn, fx);
            }
        }
    }

    /// Serves the frames that were buffered behind the BLOB request of a connection that is gone, since a frame such as
    /// a SEND still has an effect. Nobody reads the answers, so no frame waits for an earlier one to be answered.
    pub(crate) fn serve_last_held_frames(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        // A parked SEND is lost with its connection, and later ones must not be stored without it.
        while let Some(session) = self.sessions.get_mut(conn)
            && !session.is_parked_in_search()
            && let Some(frame) = session.take_held_frame()
        {
            self.dispatch(conn, frame, fx);
        }
    }
}
