//! A receive session, and the loop that keeps one open and feeds a handler.

use super::connection::NoiseConnection;
use super::{BlobId, Error, Keypair, RelayAddress, backoff};
use bytes::Bytes;
use drover_wire::trueseal::noise::Role;
use drover_wire::trueseal::{HEARTBEAT_INTERVAL_MS, Port, Request, Response};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const HEARTBEAT: Duration = Duration::from_millis(HEARTBEAT_INTERVAL_MS);
/// Heartbeat intervals without any frame after which the relay counts as gone.
const SILENT_INTERVALS_MAX: u32 = 3;
/// The most blobs that a session leaves unacknowledged because the handler returned `Verdict::NewerVersion`. Beyond
/// that, the oldest is acknowledged, which deletes it.
const DEFERRED_MAX: usize = 100;

/// A delivered envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    /// The id to acknowledge. A message that was pushed twice has two ids: detect duplicates by [`super::message_id`].
    pub id: BlobId,
    /// The bytes that were pushed.
    pub envelope: Bytes,
}

/// What a handler made of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The blob is handled, a duplicate, or unusable. The relay deletes it.
    Done,
    /// The blob was encrypted with a newer version of the end-to-end protocol than the handler supports. It is not
    /// acknowledged, so the relay keeps it. Once a session has more than 100 such blobs, the client acknowledges
    /// the oldest, which the relay then deletes.
    NewerVersion,
}

/// One connection to the receive port.
pub struct ReceiveSession {
    connection: NoiseConnection,
    heartbeat_at: Instant,
    silent_intervals: u32,
}

impl ReceiveSession {
    /// Connects, authenticates the relay and proves the device's key. Cancel-safe: the unfinished connection is closed.
    ///
    /// # Errors
    /// If the relay is unreachable, has another key or speaks another version.
    pub async fn connect(relay: &RelayAddress, device: &Keypair) -> Result<Self, Error> {
        let connection = NoiseConnection::connect(relay, Port::Receive, Role::Receiver(device)).await?;
        Ok(Self {
            connection,
            heartbeat_at: Instant::now() + HEARTBEAT,
            silent_intervals: 0,
        })
    }

    /// The next blob, in arrival order. Sends heartbeats while it waits. Cancel-safe.
    ///
    /// # Errors
    /// If the session ended. The next one delivers unacknowledged blobs again.
    pub async fn next(&mut self) -> Result<Blob, Error> {
        loop {
            while let Some(frame) = self.connection.frame()? {
                self.silent_intervals = 0;
                match Response::decode(&frame) {
                    Some(Response::Deliver(id, envelope)) => {
                        return Ok(Blob {
                            id,
                            envelope: frame.slice_ref(envelope),
                        });
                    }
                    // An Ack or an Error answers a push or a malformed frame, and this session sends neither.
                    Some(Response::Heartbeat | Response::Ack | Response::Error(_)) => {}
                    None => return Err(Error::Protocol),
                }
            }

            if self.heartbeat_at <= Instant::now() {
                self.silent_intervals += 1;
                if self.silent_intervals > SILENT_INTERVALS_MAX {
                    return Err(io::Error::from(io::ErrorKind::TimedOut).into());
                }
                self.queue_heartbeat();
            }
            timeout_at(self.heartbeat_at, self.connection.wait())
                .await
                .unwrap_or(Ok(()))?;
        }
    }

    /// Tells the relay to delete a blob. There is no reply.
    /// Cancel-safe: the acknowledgement then leaves during a later call.
    ///
    /// # Errors
    /// If the session ended.
    pub async fn ack(&mut self, id: BlobId) -> Result<(), Error> {
        self.connection.queue(Request::DeliverAck(id));
        self.connection.flush().await
    }

    fn queue_heartbeat(&mut self) {
        self.heartbeat_at = Instant::now() + HEARTBEAT;
        self.connection.queue(Request::Heartbeat);
    }

    /// Runs `work` to its end while heartbeats keep the session open.
    async fn keep_alive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(result) = timeout_at(self.heartbeat_at, &mut work).await {
                return result;
            }
            self.queue_heartbeat();
            // A failure must not cancel the handler; the next read or write reports it.
            let _ = self.connection.flush().await;
        }
    }

    async fn serve<F: Future<Output = Verdict>>(
        &mut self,
        handler: &mut impl FnMut(Blob) -> F,
    ) -> Result<Infallible, Error> {
        let mut deferred = VecDeque::new();
        loop {
            let blob = self.next().await?;
            let id = blob.id;
            match self.keep_alive(handler(blob)).await {
                Verdict::Done => self.ack(id).await?,
                Verdict::NewerVersion => deferred.push_back(id),
            }
            if deferred.len() > DEFERRED_MAX
                && let Some(oldest) = deferred.pop_front()
            {
                self.ack(oldest).await?;
            }
        }
    }
}

/// Gives the device's blobs to `handler`, one at a time, and acknowledges each after the handler has finished.
/// Reconnects with backoff; returns only [`Error::Unsupported`] or [`Error::WrongRelay`].
/// Not cancel-safe: it closes the connection and cancels the handler, whose blob the next call delivers again. In a
/// `select!`, pin this future outside the loop, or use [`ReceiveSession`].
pub async fn receive<F: Future<Output = Verdict>>(
    relay: &RelayAddress,
    device: &Keypair,
    mut handler: impl FnMut(Blob) -> F,
) -> Error {
    let mut failures = 0;
    loop {
        match ReceiveSession::connect(relay, device).await {
            Ok(mut session) => {
                let opened = Instant::now();
                let Err(_) = session.serve(&mut handler).await;
                // The relay closes a session right after its handshake if the device has too many. So only a session
                // that lasted a while resets the back-off.
                if opened.elapsed() > backoff(1) {
                    failures = 0;
                }
            }
            Err(error @ (Error::Unsupported { .. } | Error::WrongRelay)) => return error,
            Err(_) => {}
        }
        failures += 1;
        sleep(backoff(failures)).await;
    }
}
