//! Values that travel between shards. They are opaque to all but the protocol that made them.

use drover_storage::RealmId;
use std::any::Any;

/// Identifies a protocol within the process, and between nodes. Each protocol declares its own number; it is never stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Protocol(pub u8);

/// A message to one protocol on a shard, from another shard or another thread.
pub struct EngineMessage {
    protocol: Protocol,
    body: Box<dyn Any + Send>,
}

/// The callback that answers a request to [lock](super::Rules::lock) a realm: with `true` once the realm is locked, or
/// with `false` if the caller has to ask again.
pub type LockReply = Box<dyn FnOnce(bool) + Send>;

/// A message that can be sent to any protocol. With a `reply` callback, it asks to keep `realm` out of memory so that
/// another thread can write to the realm in the store. Without one, it ends that lock.
pub(crate) struct LockRequest {
    pub(crate) realm: RealmId,
    pub(crate) reply: Option<LockReply>,
}

impl EngineMessage {
    /// Asks for [`super::Rules::lock`]. If the shard does not serve the protocol, `reply` is dropped without a call.
    pub fn lock(protocol: Protocol, realm: RealmId, reply: LockReply) -> Self {
        let reply = Some(reply);
        Self::new(protocol, LockRequest { realm, reply })
    }

    /// Asks for [`super::Rules::release`].
    pub fn release(protocol: Protocol, realm: RealmId) -> Self {
        Self::new(protocol, LockRequest { realm, reply: None })
    }

    /// Returns the [`LockRequest`] that this message contains, or else the message itself.
    pub(crate) fn into_lock_request(self) -> Result<Box<LockRequest>, Self> {
        let protocol = self.protocol;
        self.body.downcast().map_err(|body| Self { protocol, body })
    }

    /// Addresses `body` to `protocol`.
    pub fn new(protocol: Protocol, body: impl Any + Send) -> Self {
        Self {
            protocol,
            body: Box::new(body),
        }
    }

    /// The protocol that the message is addressed to.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Takes the message's body out.
    ///
    /// # Panics
    /// If it is not a `T`. A protocol uses one type for all its engine messages.
    pub fn open<T: Any>(self) -> T {
        *self.body.downcast().expect("one mail type per protocol")
    }
}

/// The session of a connection that moves to another shard.
#[derive(Debug)]
pub struct Migration {
    protocol: Protocol,
    session: Box<dyn Any + Send + Sync>,
}

impl Migration {
    /// Wraps a session of `protocol` for [`migrate`](crate::core::effects::ThreadEffects::migrate).
    pub fn new(protocol: Protocol, session: Box<impl Any + Send + Sync>) -> Box<Self> {
        Box::new(Self { protocol, session })
    }

    /// The protocol that the connection speaks.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Takes the session out of the migration.
    ///
    /// # Panics
    /// If it is not an `S`. A protocol uses one type for all its sessions.
    pub fn open<S: Any>(self) -> Box<S> {
        self.session.downcast().expect("one session type per protocol")
    }
}
