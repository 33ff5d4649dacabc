//! The client's task: connects, moves messages between socket and session, waits, connects again.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_wire::quic::Features;
use drover_wire::weald::frame::Frame;
use futures_util::{Sink, SinkExt, StreamExt};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_tungstenite::tungstenite::{self, Message};

use crate::error::Error;
use crate::identity::Identity;
use crate::limits::{
    ANSWER_TIMEOUT, BACKOFF_EXTRA, BACKOFF_FIRST, HTTP_RETRY_AFTER_MAX, PING_AFTER, PONG_WITHIN,
};
use crate::net::backoff::Backoff;
use crate::net::dialer::Dialer;
use crate::net::slow_link::upload_time;
use crate::net::transport::Socket;
use crate::weald::client::{Command, Status};
use crate::weald::connection::{Connection, Hello, Incoming, encode};
use crate::weald::session::{Done, Leave, Session};
use crate::weald::store::Store;

/// A connection that lasts this long resets the backoff.
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// How long closing waits for BYE to be written, so that a stalled connection cannot block it. The exact value does not
/// matter.
const BYE_TIMEOUT: Duration = Duration::from_secs(2);

/// Tells the caller of `Client::close` that the task has ended. `None` if the client was dropped instead.
type CloseReply = Option<oneshot::Sender<()>>;

/// Why the task left a connection, or gave up.
enum Exit {
    /// The owner closed the client, or dropped it.
    Closed(CloseReply),
    /// Connect again at once.
    Again,
    Error(Error),
}

pub(super) struct Driver {
    dialer: Dialer,
    identity: Identity,
    hello: Hello,
    session: Session,
    commands: mpsc::Receiver<Command>,
    status: watch::Sender<Status>,
    /// Notified when a subscription's reader has made room in its queue.
    drained: Arc<Notify>,
    backoff: Backoff,
}

impl Driver {
    pub(super) fn new(
        dialer: Dialer,
        identity: Identity,
        hello: Hello,
        store: Arc<dyn Store>,
        commands: mpsc::Receiver<Command>,
        status: watch::Sender<Status>,
    ) -> Self {
        let drained = Arc::new(Notify::new());
        let mut session = Session::new(store, hello.groups.clone(), drained.clone());
        session.resumes_handshakes = true;
        Self {
            dialer,
            identity,
            hello,
            session,
            commands,
            status,
            drained,
            backoff: Backoff::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let (why, close_reply) = loop {
            self.status.send_replace(Status::Connecting);
            let mut network_changes = self.dialer.network_changes();
            let wait = match self.connect_and_serve(&mut network_changes).await {
                Exit::Closed(close_reply) => break (None, close_reply),
                // The wait that the relay asked for is over, the network has changed, or a new connection has to create or
                // free groups. That cannot spin, because no group causes a second reconnect for the same reason.
                Exit::Again => continue,
                Exit::Error(error) if !error.is_final() => {
                    let wait = self.wait_after(&error);
                    self.status.send_replace(Status::Waiting(error));
                    wait
                }
                Exit::Error(error) => break (Some(error), None),
            };

            // A change of network ends the wait early, because the next attempt may succeed on the new network.
            let pause = tokio::time::timeout(wait, network_changes.changed());
            if let Err(close_reply) = self.unless_closed(pause).await {
                break (None, close_reply);
            }
        };

        self.stop(why);
        // The store is released first, so that the caller of `close` can open it again.
        drop(self);
        if let Some(close_reply) = close_reply {
            let _ = close_reply.send(());
        }
    }

    /// Tells every handle, caller and subscription that the client has stopped.
    fn stop(&mut self, why: Option<Error>) {
        self.status.send_replace(Status::Stopped(why.clone()));
        self.session.stop(&Error::Stopped(why.map(Arc::new)));
        // Queued commands are dropped with their reply channels, which callers see as `Error::Stopped`.
        self.commands.close();
    }

    /// How long to wait before the next connection attempt, after one that ended with `error`.
    fn wait_after(&mut self, error: &Error) -> Duration {
        let mut wait = self.backoff.next(error.retry_after_s());
        // An HTTP `Retry-After` may come from a proxy or a captive portal, so the wait is kept within fixed bounds.
        if matches!(error, Error::Unavailable { .. }) {
            wait = wait.clamp(BACKOFF_FIRST / 2, HTTP_RETRY_AFTER_MAX);
        }
        if !error.is_transient() {
            wait += BACKOFF_EXTRA;
        }
        wait
    }

    /// Connects and serves one connection until it ends.
    async fn connect_and_serve(&mut self, network_changes: &mut watch::Receiver<()>) -> Exit {
        if let Some(error) = self.session.store_failure() {
            return Exit::Error(error);
        }

        let hello = Hello {
            groups: self.session.connect_groups(),
            ..self.hello.clone()
        };
        let dialer = self.dialer.clone();
        let identity = self.identity.clone();
        let attempt = async move {
            let mut connection = Connection::dial(&dialer, Features::ALL).await?;
            connection.authenticate(&identity, &hello).await?;
            Ok(connection)
        };
        let attempt = async {
            tokio::select! {
                result = attempt => result.map_err(Exit::Error),
                Ok(()) = network_changes.changed() => Err(Exit::Again),
            }
        };
        let connection = match self.unless_closed(attempt).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(exit)) => return exit,
            Err(close_reply) => return Exit::Closed(close_reply),
        };

        // A successful `authenticate` always sets `info`.
        let Some(info) = connection.info().cloned() else {
            return Exit::Error(Error::Protocol("no session"));
        };
        self.session.connected(info.version);
        self.session.group_streams = connection.has_group_streams();
        self.status.send_replace(Status::Online(Arc::new(info)));

        let since = Instant::now();
        let stranded = connection.stranded();
        let quic_since = connection.quic_since();
        let exit = self.serve(connection.into_socket(), stranded).await;
        if let Exit::Error(error) = &exit {
            self.dialer.note_failure(quic_since, error);
        }
        if since.elapsed() >= PROVEN_AFTER {
            self.backoff.reset();
        }

        let retry_after_s = self.session.disconnected();
        match (retry_after_s, exit) {
            // Before closing the connection, the relay sent a retry interval, which replaces the usual backoff.
            (Some(seconds), Exit::Error(error)) if error.is_transient() => {
                self.status.send_replace(Status::Waiting(error));
                let wait = self.backoff.next(Some(seconds));
                match self.unless_closed(tokio::time::sleep(wait)).await {
                    Ok(()) => Exit::Again,
                    Err(close_reply) => Exit::Closed(close_reply),
                }
            }
            (_, exit) => exit,
        }
    }

    /// Awaits `until` while processing commands. If the client is closed meanwhile, returns `Err` with the channel on
    /// which to confirm the close.
    async fn unless_closed<T>(&mut self, until: impl Future<Output = T>) -> Result<T, CloseReply> {
        tokio::pin!(until);
        loop {
            tokio::select! {
                output = &mut until => return Ok(output),
                command = self.commands.recv() => self.command(command)?,
            }
        }
    }

    /// Processes one command. `None` means that every `Client` handle has been dropped. If the client has to end,
    /// returns `Err` with the channel on which to confirm the close, if a caller waits for that.
    fn command(&mut self, command: Option<Command>) -> Result<(), CloseReply> {
        match command {
            Some(Command::Send {
                envelope,
                done,
                permits,
            }) => {
                self.session.send(envelope, Done::Ack(done), permits);
            }
            Some(Command::Handshake {
                group,
                message,
                done,
                permits,
            }) => {
                self.session
                    .handshake(group, message, Done::Number(done), permits);
            }
            Some(Command::Live {
                group,
                epoch,
                ct,
                done,
            }) => {
                let _ = done.send(self.session.live(group, epoch, &ct, Instant::now()));
            }
            Some(Command::Subscribe { group, floor, done }) => {
                // `floor` is the lowest sequence number that the subscriber wants.
                let _ = done.send(self.session.subscribe(group, floor));
            }
            Some(Command::Reconcile { group, done }) => self.session.reconcile(group, done),
            Some(Command::Request {
                frame,
                answer_tag,
                done,
            }) => self.session.request(frame, answer_tag, done),
            Some(Command::Close(done)) => return Err(Some(done)),
            None => return Err(None),
        }
        Ok(())
    }

    /// Moves messages until the connection must be closed. Reads and writes run concurrently, because a relay whose
    /// outbound queue is full stops reading until we read.
    async fn serve(&mut self, socket: Socket, mut stranded: watch::Receiver<()>) -> Exit {
        let last_read = socket.last_read();
        let (mut sink, mut stream) = socket.split();
        let mut outgoing: Option<Message> = None;
        let mut needs_flush = false;
        let mut watchdog = Watchdog::new(Instant::now());

        loop {
            if let Some(error) = self.session.store_failure() {
                return Exit::Error(error);
            }

            let now = Instant::now();
            if outgoing.is_none()
                && let Some(frame) = self.session.poll_transmit(now)
            {
                watchdog.sends(frame.len());
                outgoing = Some(Message::Binary(frame));
            }

            watchdog.heard(last_read.at());
            let can_ping = outgoing.is_none();
            match watchdog.should_ping(now, self.session.awaits_answer(), can_ping) {
                Ok(true) => outgoing = Some(Message::Ping(Bytes::new())),
                Ok(false) => {}
                Err(error) => return Exit::Error(error),
            }

            // Reading pauses briefly while a subscriber's queue is full, so that the subscriber can catch up.
            let pause = self.session.pause_until(now);
            let deadlines = [
                self.session.deadline(),
                pause,
                Some(watchdog.deadline(self.session.awaits_answer())),
            ];
            let wake = deadlines
                .into_iter()
                .flatten()
                .filter(|at| *at > now)
                .min()
                .unwrap_or(now + PING_AFTER);

            tokio::select! {
                result = push(&mut sink, &mut outgoing), if outgoing.is_some() || needs_flush => match result {
                    Ok(flushed) => needs_flush = !flushed,
                    Err(error) => return Exit::Error(error.into()),
                },
                message = stream.next(), if pause.is_none() => {
                    let now = Instant::now();
                    watchdog.heard(now);
                    match self.dialer.payload(message) {
                        Ok(None) => {}
                        Ok(Some(bytes)) => match self.session.receive(&Incoming(bytes), now) {
                            Ok(()) => {}
                            Err(Leave::NameGroups | Leave::FreeGroups) => return Exit::Again,
                            Err(Leave::Error(error)) => return Exit::Error(error),
                        },
                        Err(error) => return Exit::Error(error),
                    }
                }
                // `Err` means that the client was closed, or that all its handles were dropped.
                command = self.commands.recv() => if let Err(close_reply) = self.command(command) {
                    let bye = async {
                        sink.send(Message::Binary(encode(&Frame::Bye { reason: b"" }))).await?;
                        sink.close().await
                    };
                    let _ = tokio::time::timeout(BYE_TIMEOUT, bye).await;
                    return Exit::Closed(close_reply);
                },
                Ok(()) = stranded.changed() => return Exit::Again,
                // A subscriber has made room in its queue, so reading or fetching may resume.
                () = self.drained.notified() => {}
                () = tokio::time::sleep_until(wake.into()) => {}
            }
        }
    }
}

impl Drop for Driver {
    /// Stops the client if its task ends early, so that nobody waits for it for ever.
    fn drop(&mut self) {
        let has_stopped = matches!(*self.status.borrow(), Status::Stopped(_));
        if !has_stopped {
            let why = std::io::Error::other("the client's task has panicked, or its runtime has shut down");
            self.stop(Some(why.into()));
        }
    }
}

/// Hands one message to the socket, or flushes when there is none; `true` after a flush.
async fn push<S>(sink: &mut S, outgoing: &mut Option<Message>) -> Result<bool, tungstenite::Error>
where
    S: Sink<Message, Error = tungstenite::Error> + Unpin,
{
    poll_fn(|cx| {
        if outgoing.is_none() {
            ready!(sink.poll_flush_unpin(cx))?;
            return Poll::Ready(Ok(true));
        }
        ready!(sink.poll_ready_unpin(cx))?;
        if let Some(message) = outgoing.take() {
            sink.start_send_unpin(message)?;
        }
        Poll::Ready(Ok(false))
    })
    .await
}

/// Detects a dead connection with pings and answer timeouts.
struct Watchdog {
    /// When something last arrived from the relay.
    heard: Instant,
    /// When the ping was sent, if nothing has arrived since.
    pinged: Option<Instant>,
    /// When the client began to wait for answers; `None` while no request is unanswered.
    waiting_since: Option<Instant>,
    /// The estimated upload time of the largest message sent since the client began to wait for answers. It extends the
    /// timeouts for answers and for the pong, since a ping also queues behind that message.
    upload: Duration,
}

impl Watchdog {
    fn new(now: Instant) -> Self {
        Self {
            heard: now,
            pinged: None,
            waiting_since: None,
            upload: Duration::ZERO,
        }
    }

    fn heard(&mut self, at: Instant) {
        if at > self.heard {
            self.heard = at;
            self.pinged = None;
        }
    }

    /// Notes that a message of this size is being sent.
    fn sends(&mut self, bytes: usize) {
        self.upload = self.upload.max(upload_time(bytes));
    }

    /// Returns whether to ping now, or [`Error::Timeout`] if the connection is dead. `can_ping` means that no other
    /// message is being sent.
    fn should_ping(&mut self, now: Instant, answer_due: bool, can_ping: bool) -> Result<bool, Error> {
        if answer_due {
            self.waiting_since.get_or_insert(now);
        } else {
            self.waiting_since = None;
            self.upload = Duration::ZERO;
        }

        if now < self.deadline(answer_due) {
            return Ok(false);
        }

        // No ping is sent while a message is being written, so a write that never finishes would never lead to a missed
        // pong. This limit on total silence covers that case.
        let is_stuck = now >= self.heard + PING_AFTER + PONG_WITHIN + self.upload;
        if self.pinged.is_some() || is_stuck || self.answer_deadline().is_some_and(|at| at <= now) {
            return Err(Error::Timeout);
        }

        if can_ping {
            self.pinged = Some(now);
        }
        Ok(can_ping)
    }

    fn answer_deadline(&self) -> Option<Instant> {
        self.waiting_since
            .map(|since| since.max(self.heard) + ANSWER_TIMEOUT + self.upload)
    }

    /// When [`Watchdog::should_ping`] next has to ping or to give up.
    fn deadline(&self, answer_due: bool) -> Instant {
        let silence = match self.pinged {
            Some(pinged) => pinged + PONG_WITHIN + self.upload,
            None => self.heard + PING_AFTER,
        };
        match self.answer_deadline() {
            Some(answer) if answer_due => answer.min(silence),
            _ => silence,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_pinged_and_then_given_up() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(start);
        assert_eq!(watchdog.should_ping(start, false, true).ok(), Some(false));
        assert_eq!(
            watchdog.should_ping(start + PING_AFTER, false, true).ok(),
            Some(true)
        );
        assert_eq!(
            watchdog.should_ping(start + PING_AFTER, false, true).ok(),
            Some(false)
        );
        assert!(
            watchdog
                .should_ping(start + PING_AFTER + PONG_WITHIN, false, true)
                .is_err()
        );
        watchdog.heard(start + PING_AFTER + PONG_WITHIN);
        assert_eq!(
            watchdog
                .should_ping(start + PING_AFTER + PONG_WITHIN, false, true)
                .ok(),
            Some(false)
        );
    }

    #[test]
    fn a_large_message_gets_time_for_a_slow_link() {
        let start = Instant::now();
        let (mut watchdog, after) = (Watchdog::new(start), |seconds| {
            start + Duration::from_secs(seconds)
        });
        watchdog.sends(1 << 20);
        assert!((0..=160).all(|second| watchdog.should_ping(after(second), true, true).is_ok()));
        assert!(watchdog.should_ping(after(162), true, true).is_err());
        watchdog.heard(after(162));
        assert!(
            watchdog.should_ping(after(162), false, true).is_ok()
                && watchdog.should_ping(after(163), true, true).is_ok()
        );
        assert!(
            watchdog
                .should_ping(after(163) + ANSWER_TIMEOUT, true, true)
                .is_err()
        );
    }

    #[test]
    fn a_due_answer_has_its_own_deadline() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(start);
        assert_eq!(watchdog.should_ping(start, true, true).ok(), Some(false));
        assert!(watchdog.should_ping(start + ANSWER_TIMEOUT, true, true).is_err());
    }
}
