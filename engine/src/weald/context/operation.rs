//! What a control [operation](super::Operation) writes, and who waits for it.

use super::origin::Origin;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::sweep::Sweep;
use crate::weald::refusal::Refusal;
use drover_storage::Partition;
use drover_storage::control::{ControlBatch, DirectoryKey, Write};
use drover_wire::weald::error::Code;

/// Who waits for an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requester {
    /// A connection, and the error it gets if the store fails.
    Client(Origin, Code),
    /// The collector, which deletes expired records. The value is the step that its sweep of the realm has reached.
    Collector(Sweep),
    /// Background work whose failure is not reported.
    Background,
}

impl From<Origin> for Requester {
    fn from(origin: Origin) -> Self {
        Self::Client(origin, Code::Backpressure)
    }
}

/// One atomic write of an operation.
pub(crate) struct Commit {
    pub(crate) requester: Requester,
    pub(crate) batch: ControlBatch,
    /// The partition to commit in. `None` stands for the realm's main partition.
    pub(crate) partition: Option<Partition>,
    /// The client's error if another realm owns a relay-wide name that the commit claims ([`Commit::on_conflict`]).
    pub(crate) conflict: Option<Refusal>,
    /// What the commit is for, which decides how far it may exceed the workspace's limits. `None` exempts it from them.
    pub(crate) purpose: Option<Purpose>,
    /// A relay-wide name, such as an invite token, to claim for the realm before the commit ([`Commit::after_claim`]).
    pub(crate) claim: Option<DirectoryKey>,
}

impl Commit {
    /// A commit in the realm's main partition. If a client has requested it, it counts against the workspace's limits.
    pub(crate) fn new(requester: impl Into<Requester>, batch: ControlBatch) -> Self {
        let requester = requester.into();
        Self {
            requester,
            purpose: matches!(requester, Requester::Client(..)).then_some(Purpose::Ordinary),
            claim: None,
            batch,
            partition: None,
            conflict: None,
        }
    }

    /// A commit in the main partition without conditions or directory entries.
    pub(crate) fn writes(requester: impl Into<Requester>, writes: Vec<Write>) -> Self {
        Self::new(
            requester,
            ControlBatch {
                writes,
                ..ControlBatch::default()
            },
        )
    }

    /// Commits in another partition of the realm.
    pub(crate) fn in_partition(mut self, partition: Partition) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Says what the commit is for. Some purposes, such as removing a device, may exceed the workspace's limits by a
    /// margin.
    pub(crate) fn for_purpose(mut self, purpose: Purpose) -> Self {
        self.purpose = Some(purpose);
        self
    }

    /// Exempts the commit from all limits. Use this only if repeating the commit cannot make the stored data grow.
    pub(crate) fn exempt(mut self) -> Self {
        self.purpose = None;
        self
    }

    /// Makes the commit claim a relay-wide name for the realm. The claim happens after the limits have allowed the
    /// commit, and before the commit is sent to the store.
    pub(crate) fn after_claim(mut self, name: DirectoryKey) -> Self {
        self.claim = Some(name);
        self
    }

    /// Responds with `refusal` if another realm owns the name given to [`Self::after_claim`], or a name, such as an
    /// invite token, that the batch enters in the directory. If no `refusal` is set and the store reports a conflict,
    /// memory and store are taken to disagree, and the realm is reloaded.
    pub(crate) fn on_conflict(mut self, refusal: Refusal) -> Self {
        self.conflict = Some(refusal);
        self
    }
}
