//! The client for applications: a handle to a connection that reconnects automatically.

mod driver;

use std::sync::Arc;

use bytes::Bytes;
use drover_wire::id::GroupId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::clock::ClockSkew;
use crate::error::Error;
use crate::identity::Identity;
use crate::limits::{
    COMMANDS_MAX, CONNECT_GROUPS_MAX, HANDSHAKE_BYTES_MAX, LIVE_BYTES_MAX, OUTBOX_BYTES_MAX,
    OUTBOX_WRITES_MAX,
};
use crate::net::dialer::{Dialer, Transport};
use crate::net::transport::Endpoint;
use crate::weald::connection::{Exchange, Hello, Incoming, SendAck, SessionInfo};
use crate::weald::envelope::SealedEnvelope;
use crate::weald::events::Subscription;
use crate::weald::recon::Reconciled;
use crate::weald::store::{MemoryStore, Store};

use driver::Driver;

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cursor {
    /// Begins after the last envelope in the client's store. Earlier envelopes that the store lacks are fetched too.
    #[default]
    Stored,
    /// Begins at this sequence number of the group's log. Earlier envelopes are left out of reconciliation too, so
    /// they are neither fetched from the relay nor sent to a relay that lacks them.
    At(u64),
}

/// The state of a client's connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Status {
    /// A connection attempt is in progress.
    Connecting,
    /// The client is connected and authenticated.
    Online(Arc<SessionInfo>),
    /// Between attempts; the error is why the last one ended.
    Waiting(Error),
    /// Stopped permanently: closed by its owner (`None`), or by an error that retrying cannot fix.
    Stopped(Option<Error>),
}

/// A command to the client's task.
enum Command {
    Send {
        envelope: SealedEnvelope,
        done: oneshot::Sender<Result<SendAck, Error>>,
        permits: Vec<OwnedSemaphorePermit>,
    },
    Handshake {
        group: GroupId,
        message: Bytes,
        done: oneshot::Sender<Result<u64, Error>>,
        permits: Vec<OwnedSemaphorePermit>,
    },
    Live {
        group: GroupId,
        epoch: u64,
        ct: Bytes,
        done: oneshot::Sender<Result<(), Error>>,
    },
    Subscribe {
        group: GroupId,
        floor: u64,
        done: oneshot::Sender<Result<Subscription, Error>>,
    },
    Reconcile {
        group: GroupId,
        done: oneshot::Sender<Result<Reconciled, Error>>,
    },
    Request {
        frame: Bytes,
        answer_tag: u8,
        done: oneshot::Sender<Result<Incoming, Error>>,
    },
    Close(oneshot::Sender<()>),
}

/// The options of a client; [`ClientBuilder::start`] starts it.
#[derive(Clone)]
pub struct ClientBuilder {
    dialer: Dialer,
    identity: Identity,
    hello: Hello,
    store: Arc<dyn Store>,
}

impl ClientBuilder {
    /// Sets the groups that every CONNECT frame lists: at most 256, with the workspace's root group first. The relay
    /// finds the session's workspace from them. Other groups need not be listed. When the client first uses a group
    /// that the relay does not know, it reconnects and lists that group too, which creates it.
    #[must_use]
    pub fn groups(mut self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        self.hello.groups = groups.into_iter().collect();
        self
    }

    /// Where envelopes are kept; a [`MemoryStore`] by default.
    #[must_use]
    pub fn store(mut self, store: Arc<dyn Store>) -> Self {
        self.store = store;
        self
    }

    /// The oldest protocol version accepted, 1 to 4; 1 by default. The client stops if the relay selects an older one.
    #[must_use]
    pub fn version_min(mut self, version: u16) -> Self {
        self.hello.version_min = version;
        self
    }

    /// Forces one transport instead of following the URL's scheme; see [`Dialer`].
    #[must_use]
    pub fn transport(mut self, transport: Transport) -> Self {
        self.dialer = self.dialer.force(transport);
        self
    }

    /// Stops the client if the relay announces at login that it would accept plaintext envelopes.
    #[must_use]
    pub fn require_encryption(mut self) -> Self {
        self.hello.require_encryption = true;
        self
    }

    /// Starts the client's task on the current tokio runtime. Returns at once; the first connection may still fail, see
    /// [`Client::status`] and [`Client::online`].
    ///
    /// # Errors
    /// [`Error::Invalid`] for more than 256 groups.
    pub fn start(self) -> Result<Client, Error> {
        if self.hello.groups.len() > CONNECT_GROUPS_MAX {
            return Err(Error::Invalid("more than 256 groups"));
        }

        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (status, watch) = watch::channel(Status::Connecting);
        let dialer = self.dialer.detached();
        let driver = Driver::new(
            dialer.clone(),
            self.identity,
            self.hello,
            self.store,
            inbox,
            status,
        );
        tokio::spawn(driver.run());

        Ok(Client {
            dialer,
            commands,
            status: watch,
            writes: Arc::new(Semaphore::new(OUTBOX_WRITES_MAX)),
            bytes: Arc::new(Semaphore::new(OUTBOX_BYTES_MAX)),
        })
    }
}

/// A relay client that reconnects automatically and loses no acknowledged data. The handle is cheap to clone: clones
/// share one connection, which closes when the last one is dropped.
///
/// After a restore of the relay, it puts lost envelopes back only in the groups that it subscribes to or reconciles.
#[derive(Clone)]
pub struct Client {
    dialer: Dialer,
    commands: mpsc::Sender<Command>,
    status: watch::Receiver<Status>,
    /// One permit for each further write that may be queued for sending.
    writes: Arc<Semaphore>,
    /// One permit for each further byte that may be queued for sending.
    bytes: Arc<Semaphore>,
}

// These two impls are part of the public API. They are justified because the client's state lives in its own task, so a
// caller's panic cannot leave it half changed.
impl std::panic::UnwindSafe for Client {}
impl std::panic::RefUnwindSafe for Client {}

impl Client {
    /// A client of this relay for this device.
    pub fn builder(endpoint: impl Into<Endpoint>, identity: Identity) -> ClientBuilder {
        ClientBuilder {
            dialer: Dialer::new(endpoint),
            identity,
            hello: Hello::default(),
            store: Arc::new(MemoryStore::new()),
        }
    }

    /// The connection's state now.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// The client's dialer. It reports the transport in use and the server's text after a refused upgrade. Pass it to
    /// [`crate::Connection::open_with`] so that a call reuses the choice of transport, and follows
    /// [`Dialer::network_changed`] together with the client.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Waits until the client is online. Network, HTTP and TLS failures are retried without limit; [`Client::status`]
    /// shows the latest. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Stopped`] when it never will be, with the reason.
    pub async fn online(&self) -> Result<Arc<SessionInfo>, Error> {
        let mut status = self.status.clone();
        loop {
            match &*status.borrow_and_update() {
                Status::Online(info) => return Ok(info.clone()),
                Status::Stopped(why) => return Err(Error::Stopped(why.clone().map(Arc::new))),
                Status::Connecting | Status::Waiting(_) => {}
            }
            status.changed().await.map_err(|_| Error::Stopped(None))?;
        }
    }

    /// Waits until the status has changed since this method last returned on this handle, and returns the new status.
    /// Cancel-safe.
    pub async fn status_changed(&mut self) -> Status {
        // An error means that the client's task has ended. Its last status can still be read, and is returned.
        let _ = self.status.changed().await;
        self.status.borrow_and_update().clone()
    }

    /// Sends an envelope reliably. The same bytes are resent after a lost connection, `retry/*` or a rate limit, until
    /// the relay acknowledges or refuses them. Waits while 1024 writes or 32 MiB are pending. Run several calls
    /// concurrently for throughput. Cancel-safe: once queued, the envelope is sent even if the future is dropped, and
    /// sending it again is harmless.
    ///
    /// # Errors
    /// [`Error::Refused`] with a code only the caller can act on, such as `denied/group_frozen`,
    /// `denied/service_read_only`, `quota/log_budget_exhausted`, `denied/plaintext_refused`; [`Error::Stopped`].
    pub async fn send(&self, envelope: SealedEnvelope) -> Result<SendAck, Error> {
        let permits = self.reserve_room(envelope.ct().len()).await?;
        self.ask(|done| Command::Send {
            envelope,
            done,
            permits,
        })
        .await
    }

    /// Publishes a HANDSHAKE as reliably as [`Client::send`] and returns its number in the group. If the group is
    /// subscribed, the message is also delivered in order as the event with that number.
    /// Cancel-safe: once queued, the message is published, and publishing it again returns the same number.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty message or one over 524 288 bytes; [`Error::Refused`]; [`Error::Stopped`].
    pub async fn publish_handshake(&self, group: GroupId, message: impl Into<Bytes>) -> Result<u64, Error> {
        let message = message.into();
        if message.is_empty() || message.len() > HANDSHAKE_BYTES_MAX {
            return Err(Error::Invalid(
                "handshake message of 0 or more than 524 288 bytes",
            ));
        }

        let permits = self.reserve_room(message.len()).await?;
        self.ask(|done| Command::Handshake {
            group,
            message,
            done,
            permits,
        })
        .await
    }

    /// Sends a LIVE frame to the current subscribers. It is neither stored nor acknowledged: `Ok` means that it was
    /// handed to the connection. Cancel-safe, but the frame may still be sent.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty payload or one over 4096 bytes; [`Error::Lost`] while offline; [`Error::Refused`]
    /// while the refusal of an earlier LIVE frame still applies (rate limit, or LIVE is disabled).
    pub async fn live(&self, group: GroupId, epoch: u64, ct: impl Into<Bytes>) -> Result<(), Error> {
        let ct = ct.into();
        if ct.is_empty() || ct.len() > LIVE_BYTES_MAX {
            return Err(Error::Invalid("live beat of 0 or more than 4096 bytes"));
        }
        self.ask(|done| Command::Live {
            group,
            epoch,
            ct,
            done,
        })
        .await
    }

    /// Subscribes to a group. Delivers the handshakes and envelopes that the store lacks, then new ones as they arrive.
    /// The client resubscribes after every reconnect, and reconciles whenever the relay skipped something.
    /// Cancel-safe: a cancelled call leaves no subscription behind.
    ///
    /// # Errors
    /// [`Error::AlreadySubscribed`], [`Error::Stopped`]. The relay's refusal comes from [`Subscription::next`].
    pub async fn subscribe(&self, group: GroupId, cursor: Cursor) -> Result<Subscription, Error> {
        let floor = match cursor {
            Cursor::Stored => 0,
            Cursor::At(seq) => seq,
        };
        self.ask(|done| Command::Subscribe { group, floor, done }).await
    }

    /// Reconciles a group with the client's store, whether or not it is subscribed. Afterwards each side holds what the
    /// other held, except that what a DROP has deleted is not sent again. After 64 rounds without progress it falls back
    /// to reading the whole log. Survives reconnects.
    ///
    /// The envelopes are stored whether or not the app has taken their events, so a later subscription leaves them out.
    /// Cancel-safe: once begun, the reconciliation goes on.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Stopped`].
    pub async fn reconcile(&self, group: GroupId) -> Result<Reconciled, Error> {
        self.ask(|done| Command::Reconcile { group, done }).await
    }

    /// Sends BYE and stops. Pending writes fail with [`Error::Stopped`]; whether they were stored is unknown.
    /// Cancel-safe: call it again to wait for the end.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.commands.send(Command::Close(done)).await.is_ok() {
            let _ = closed.await;
        }
    }

    /// Waits until the outbox has room for one more write of this size. Dropping the permits frees the room.
    async fn reserve_room(&self, bytes: usize) -> Result<Vec<OwnedSemaphorePermit>, Error> {
        let count = u32::try_from(bytes)
            .unwrap_or(u32::MAX)
            .min(OUTBOX_BYTES_MAX as u32);

        let closed = |_| Error::Stopped(None);
        let write = self.writes.clone().acquire_owned().await.map_err(closed)?;
        let bytes = self
            .bytes
            .clone()
            .acquire_many_owned(count)
            .await
            .map_err(closed)?;
        Ok(vec![write, bytes])
    }

    /// Sends a command to the client's task and waits for its result.
    async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Command,
    ) -> Result<T, Error> {
        let (done, answer) = oneshot::channel();
        self.commands
            .send(command(done))
            .await
            .map_err(|_| self.stopped())?;
        answer.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    fn stopped(&self) -> Error {
        match self.status() {
            Status::Stopped(why) => Error::Stopped(why.map(Arc::new)),
            _ => Error::Stopped(None),
        }
    }
}

impl Exchange for Client {
    /// Sends the request once, without retrying: if the connection is lost before the answer, the result is
    /// [`Error::Lost`]. While the client is offline, the request waits in a queue.
    async fn exchange(&mut self, frame: Bytes, answer_tag: u8) -> Result<Incoming, Error> {
        self.ask(|done| Command::Request {
            frame,
            answer_tag,
            done,
        })
        .await
    }

    fn clock(&self) -> Option<ClockSkew> {
        match &*self.status.borrow() {
            Status::Online(info) => Some(info.clock),
            _ => None,
        }
    }
}
