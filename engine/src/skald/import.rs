//! Builds the stored form of a namespace that another relay held. Times are Unix milliseconds.

use super::queue::Queue;
use super::records::{Change, Header, MemberKind, Membership, PairingWindow, realm_of};
use crate::core::import::{Sink, control, record};
use drover_media::time::WallTime;
use drover_storage::Partition;
use drover_wire::id::{Hash, PublicKey};
use drover_wire::skald::{Device, NamespaceId, Sealed};

/// A namespace that is being imported.
pub struct Namespace {
    partition: Partition,
    agent: PublicKey,
    seed: [u8; 32],
}

impl Namespace {
    /// Writes the namespace's header and its agent's record. `window` is a pairing token that no device has redeemed
    /// yet, and its expiry. The keys of the queues are derived from `seed`, which no client may know. The namespace's
    /// idle time starts anew, because the agent may have been connected until the old relay was shut down.
    pub fn new(
        sink: &mut dyn Sink,
        agent: PublicKey,
        created_ms: u64,
        window: Option<([u8; 32], u64)>,
        seed: [u8; 32],
    ) -> Self {
        let partition = Partition::main(realm_of(&NamespaceId::of(&agent)));
        let namespace = Self {
            partition,
            agent,
            seed,
        };

        let header = Header {
            created_ms,
            idle_since_ms: None,
            window: window.map(|(token, expires_ms)| PairingWindow {
                token_hash: blake3::hash(&token).into(),
                expires_ms,
            }),
        };
        let member = Membership {
            kind: MemberKind::Agent,
            queue: namespace.queue(&agent),
            ..Membership::default()
        };

        for change in [Change::Header(Some(header)), Change::Member(agent, Some(member))] {
            control(sink, &namespace.partition, &change.encode());
        }
        namespace
    }

    /// The agent's key.
    pub fn agent(&self) -> PublicKey {
        self.agent
    }

    fn queue(&self, member: &PublicKey) -> [u8; 32] {
        Hash::of(&[&self.seed, &self.agent.0, &member.0]).0
    }

    /// Writes a paired device other than the agent.
    pub fn device(
        &self,
        sink: &mut dyn Sink,
        key: PublicKey,
        x25519: [u8; 32],
        device: Device,
        is_authorized: bool,
        seen_ms: u64,
    ) {
        let member = Membership {
            kind: if is_authorized {
                MemberKind::Authorized
            } else {
                MemberKind::Pending
            },
            queue: self.queue(&key),
            seen_ms,
            x25519,
            platform: device.platform.into(),
            push_token: device.token,
        };
        control(sink, &self.partition, &Change::Member(key, Some(member)).encode());
    }

    /// Writes a message to the queue of `to`, which is the agent or an authorized device. `before` is the number of
    /// messages ahead of it in that queue. `message.live` must be false, because live messages are never stored.
    pub fn message(
        &self,
        sink: &mut dyn Sink,
        to: &PublicKey,
        before: u64,
        message: &Sealed<'_>,
        accepted_ms: u64,
    ) {
        let mut queue = Queue::default();
        queue.head = before;
        queue.push(message, 0, WallTime::from_ms(accepted_ms));
        queue.seal(self.queue(to), |append| record(sink, &append));
    }
}
