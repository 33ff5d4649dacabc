//! Moves a call to a new connection when its own has stalled, or cannot follow a change of network.
//!
//! TCP and QUIC double the time between their retransmissions, so after an outage a connection can stay dead for as long
//! again. A new one works at once. A path that is merely slow delays both, and the old one then answers first and stays.

use std::future::pending;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::error::Error;
use crate::limits::{CONNECT_TIMEOUT, HTTP_RETRY_AFTER_MAX};
use crate::net::dialer::Dialer;
use crate::weald::connection::{Connection, Login};
use crate::weald::uplink::STALL;

/// How long a dial may go unanswered before another one starts beside it. A first packet is repeated after a second and
/// then ever more rarely, so a new dial every two seconds tries the path once a second.
const REDIAL_AFTER: Duration = Duration::from_secs(2);

/// The step that a new connection is taking.
enum Attempt {
    LoggingIn(BoxFuture<'static, Result<Connection, Error>>),
    Joining(BoxFuture<'static, Result<Connection, Error>>),
}

/// Opens the connections that replace those of one call.
pub(super) struct Rejoin {
    /// What it takes to log in again. `None` if the caller has authenticated with frames of its own.
    login: Option<Login>,
    /// The CALL frame that joins.
    pub(super) answer: Bytes,
    round_trip: Duration,
    attempt: Option<Attempt>,
    /// The earliest time for the next attempt.
    retry_at: Instant,
    network_changes: watch::Receiver<()>,
    /// When the call's present connection was opened, if its transport is QUIC.
    quic_since: Option<Instant>,
    /// Set when the present connection has to be replaced even if it still answers.
    must_move: bool,
}

impl Rejoin {
    pub(super) fn new(connection: &Connection, answer: Bytes, round_trip: Duration) -> Self {
        Self {
            login: connection.login().cloned(),
            answer,
            round_trip,
            attempt: None,
            retry_at: Instant::now(),
            network_changes: connection.dialer().network_changes(),
            quic_since: connection.quic_since(),
            must_move: false,
        }
    }

    /// Waits until the old connection has stalled or lost its network, and a new one has joined the call.
    /// `unanswered_since` is the time since which the old connection has waited for an answer. The caller must call
    /// this again whenever that time changes. Cancel-safe.
    ///
    /// # Errors
    /// Only those that are [final](Error::is_final).
    pub(super) async fn replacement(
        &mut self,
        unanswered_since: Option<Instant>,
    ) -> Result<Connection, Error> {
        loop {
            self.follow_network();
            let mut network_changes = self.network_changes.clone();
            tokio::select! {
                biased;
                result = self.replace(unanswered_since) => return result,
                Ok(()) = network_changes.changed() => {}
            }
        }
    }

    /// Abandons the current attempt to connect if the network has changed, since on the old network it would only time
    /// out. Also decides whether the call's present connection has to be replaced.
    fn follow_network(&mut self) {
        if !self.network_changes.borrow_and_update().has_changed() || self.login.is_none() {
            return;
        }

        // A QUIC connection migrates by itself, but a join that was under way may have ended it.
        let was_joining = matches!(self.attempt.take(), Some(Attempt::Joining(_)));
        self.must_move |= was_joining || self.quic_since.is_none();
        self.retry_at = Instant::now();
    }

    /// As [`Self::replacement`], while the network stays the same.
    async fn replace(&mut self, unanswered_since: Option<Instant>) -> Result<Connection, Error> {
        let stalled_at = if self.must_move {
            Some(Instant::now())
        } else {
            unanswered_since.map(|since| since + STALL + 2 * self.round_trip)
        };

        // A join is completed even if the old connection has answered meanwhile, because the join may end it.
        if stalled_at.is_none_or(|at| Instant::now() < at) {
            self.attempt
                .take_if(|attempt| matches!(attempt, Attempt::LoggingIn(_)));
        }

        loop {
            match &mut self.attempt {
                None => self.begin(stalled_at).await,
                Some(Attempt::LoggingIn(login)) => match login.await {
                    Ok(connection) => {
                        self.attempt = Some(Attempt::Joining(join(connection, self.answer.clone()).boxed()));
                    }
                    Err(error) => self.fail(error)?,
                },
                Some(Attempt::Joining(join)) => match join.await {
                    Ok(connection) => return Ok(self.adopt(connection)),
                    Err(error) => self.fail(error)?,
                },
            }
        }
    }

    /// Ends the attempt that has brought `connection` into the call.
    fn adopt(&mut self, connection: Connection) -> Connection {
        self.attempt = None;
        self.quic_since = connection.quic_since();
        self.must_move = false;
        connection
    }

    /// Handles the failure of the old connection, which a change of network or a join that is under way may have caused.
    /// Returns the new connection if it gets into the call, and otherwise `error`. Cancel-safe.
    pub(super) async fn survive(&mut self, error: Error) -> Result<Connection, Error> {
        self.follow_network();
        if self.must_move {
            return timeout(CONNECT_TIMEOUT, self.replacement(None))
                .await
                .unwrap_or(Err(error));
        }

        let Some(Attempt::Joining(join)) = &mut self.attempt else {
            return Err(error);
        };
        let joined = join.await;
        self.attempt = None;
        joined.map(|connection| self.adopt(connection)).or(Err(error))
    }

    /// Waits until an attempt is due, and begins it.
    async fn begin(&mut self, stalled_at: Option<Instant>) {
        let (Some(stalled_at), Some(login)) = (stalled_at, &self.login) else {
            return pending().await;
        };
        // Skip the sleep if it is already due: an expired timer may return `Pending`, and the sending path polls only
        // once.
        let due_at = stalled_at.max(self.retry_at);
        if Instant::now() < due_at {
            sleep_until(due_at.into()).await;
        }

        // The dialer judges a stall by the time from the first attempt to a connection, so it hears of each only once.
        let is_first_attempt = stalled_at >= self.retry_at;
        if is_first_attempt && !self.must_move {
            login.dialer.note_stall(self.quic_since);
        }
        self.retry_at = Instant::now() + STALL;
        self.attempt = Some(Attempt::LoggingIn(log_in(login.clone()).boxed()));
    }

    /// Ends a failed attempt, and returns its error if no other can succeed.
    fn fail(&mut self, error: Error) -> Result<(), Error> {
        self.attempt = None;
        if let Some(seconds) = error.retry_after_s() {
            self.retry_at = Instant::now() + Duration::from_secs(seconds.into()).min(HTTP_RETRY_AFTER_MAX);
        }
        if error.is_final() { Err(error) } else { Ok(()) }
    }
}

async fn log_in(login: Login) -> Result<Connection, Error> {
    let mut connection = open(&login.dialer).await?;
    connection.authenticate(&login.identity, &login.hello).await?;
    Ok(connection)
}

/// Dials again and again, and returns the first result that is no timeout. The earlier dials go on for their usual time,
/// because one that has not been answered yet may be on a path that is much slower than the old one.
async fn open(dialer: &Dialer) -> Result<Connection, Error> {
    let mut dials = FuturesUnordered::new();
    loop {
        dials.push(Connection::open_with(dialer));
        let redial_at = Instant::now() + REDIAL_AFTER;

        while let Ok(Some(result)) = timeout_at(redial_at.into(), dials.next()).await {
            if !matches!(result, Err(Error::Timeout)) {
                return result;
            }
        }
    }
}

async fn join(mut connection: Connection, answer: Bytes) -> Result<Connection, Error> {
    connection.send_bytes(answer).await?;
    connection.sync().await?;
    Ok(connection)
}
