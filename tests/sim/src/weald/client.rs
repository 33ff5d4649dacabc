//! Simulated clients: a [`Session`] and one or more behaviours, each in its own file.
//!
//! | Kind | Does |
//! | --- | --- |
//! | [`founder`] | takes the bootstrap seat and publishes the genesis set |
//! | [`admin`] | publishes access sets that add, remove and promote members; issues and revokes invites |
//! | [`joiner`] | takes a seat of an invite, and waits to be admitted |
//! | [`recovery`] | holds the recovery key, and spends it once |
//! | [`sender`] | sends envelopes, and repeats some of its earlier ones |
//! | [`subscriber`] | subscribes, from its cursor or from an earlier position |
//! | [`reconciler`] | reconciles |
//! | [`handshaker`] | publishes handshakes |
//! | [`live`] | sends LIVE |
//! | [`retention`] | publishes retention records and sends DROP |
//! | [`caller`] | joins and leaves calls, and sends media |
//! | [`key_packages`] | publishes key packages, and takes those of others |
//! | [`wraps`] | stores recovery wraps |
//! | [`wake`] | registers for wakes, and goes offline |

pub mod admin;
pub mod caller;
pub mod founder;
pub mod handshaker;
pub mod joiner;
pub mod key_packages;
pub mod live;
pub mod reconciler;
pub mod recovery;
pub mod retention;
pub mod sender;
mod session;
pub mod subscriber;
pub mod wake;
pub mod wraps;

pub use session::{Held, SOURCES, Session, State};

use crate::plan::Fault;
use crate::weald::Environment;
use bytes::Bytes;
use drover_wire::id::{GroupId, Hash, PublicKey, Token};
use drover_wire::weald::error::Code;

/// Labels a request that a behaviour (a `Kind`) sends through its session. The label comes back in a `Notice`, so that
/// the behaviour recognises the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// An empty ACCESS frame, which asks for the workspace's salt and for the version and digest of its current access
    /// set.
    State,
    /// Publishing the access set with this digest.
    Publish(Hash),
    /// Creating an invite.
    Create(Token),
    /// Revoking an invite.
    Revoke(Token),
    /// Reserving a seat of an invite.
    Reserve(Token),
    /// A JOIN commit, by which a device confirms its reserved seat (one use of the invite) for one of the invite's
    /// groups.
    Scope(Token, GroupId),
    /// Publishing the group's first retention control record, which names the key that signs DROPs.
    Begin(GroupId),
    /// A retention policy.
    Policy(GroupId),
    /// A DROP.
    Drop(GroupId),
    /// Publishing or fetching key packages.
    Keys,
    /// A recovery wrap.
    Wrap,
    /// Registering for wakes, or clearing the registration.
    Wake,
}

/// An event that a session reports to its behaviours.
#[derive(Clone, Debug)]
pub enum Notice {
    /// The relay has admitted the session with AUTH_ACK.
    Admitted,
    /// The frame that answers a request.
    Answered(Ask, Bytes),
    /// The error that answers a request.
    Refused(Ask, Code),
    /// The connection ended before the answer came.
    Lost(Ask),
}

/// One behaviour of a simulated client, such as sending or subscribing. A client has one or more, which share its
/// session.
pub trait Kind {
    /// Performs one action. The session is authenticated and may send, unless [`Kind::acts_before_admission`] is true.
    fn act(&mut self, me: &mut Session, out: &mut Environment);

    /// Handles an event that the session reports: its admission, or the outcome of a request of any behaviour.
    fn on_notice(&mut self, _notice: &Notice, _me: &mut Session, _out: &mut Environment) {}

    /// Whether the behaviour acts even though the session is not admitted. While this is true, the client's other
    /// behaviours do not act.
    fn acts_before_admission(&self) -> bool {
        false
    }

    /// Whether the behaviour has an unfinished operation.
    fn is_busy(&self) -> bool {
        false
    }

    /// Called when the simulation has stopped injecting faults. If the behaviour does not know whether an earlier
    /// request took effect, it should now find out.
    fn heal(&mut self) {}

    /// Called when every client has reconciled. A `Kind` that has joined calls may now leave them.
    fn part(&mut self) {}

    /// Called when calls no longer change. The behaviour should send media to every possible call, so that the model can
    /// check who is in each.
    fn probe_calls(&mut self) {}
}

/// A simulated device: its session and its behaviours.
pub struct Client {
    /// The client's connection and lasting state.
    pub session: Session,
    kinds: Vec<Box<dyn Kind>>,
    /// The number of new actions that the client may still start.
    pub actions: u32,
    /// Whether the client's next action is scheduled.
    pub(crate) acts_due: bool,
    /// Whether the client had nothing to do and awaited nothing at its last action.
    pub(crate) was_idle: bool,
    /// Set for the rest of the run when the final reconciliation begins. The client then reconciles each group until
    /// its `Held::whole` is set.
    pub(crate) needs_reconciliation: bool,
}

impl Client {
    /// Schedules the client's next action, unless one is scheduled already.
    pub(super) fn schedule(&mut self, pause_us: u64, host: &mut crate::harness::Host) {
        if !std::mem::replace(&mut self.acts_due, true) {
            host.act_in(self.session.client, pause_us);
        }
    }

    pub(crate) fn new(session: Session, kinds: Vec<Box<dyn Kind>>, actions: u32) -> Self {
        Self {
            session,
            kinds,
            actions,
            acts_due: false,
            was_idle: false,
            needs_reconciliation: false,
        }
    }

    /// The public key of the client's device.
    pub fn device(&self) -> PublicKey {
        self.session.identity.public()
    }

    /// Lets the session reconnect, resend and catch up as needed, and then lets one behaviour act. A behaviour that
    /// acts before admission goes ahead of both. Returns whether the client is idle.
    pub(crate) fn act(&mut self, out: &mut Environment) -> bool {
        let first = self.kinds.iter().position(|kind| kind.acts_before_admission());
        if let Some(at) = first {
            self.kinds[at].act(&mut self.session, out);
            self.deliver_notices(out);
        }
        // While a behaviour still has work that precedes admission, the others wait. The session catches up all the
        // same, since that also handles its timeouts and reconnections.
        if self.kinds.iter().any(|kind| kind.acts_before_admission()) {
            self.session.catch_up(out);
            self.deliver_notices(out);
            return false;
        }

        let mut was_idle = self.session.catch_up(out);
        // From the run's final reconciliation on, each group is reconciled until that has completed (`whole`).
        if self.needs_reconciliation {
            for group in self.session.groups.clone() {
                let is_unreconciled = self.session.held.get(&group).is_some_and(|held| !held.whole);
                if is_unreconciled {
                    self.session.reconcile(group, out);
                    was_idle = false;
                }
            }
        }
        self.deliver_notices(out);

        if self.session.can_send() {
            if out.host.strikes(Fault::Resend) {
                self.session.repeat_one(out);
            }

            // A behaviour with an unfinished operation goes first, and may act even when no new actions are left.
            let busy = self.kinds.iter().position(|kind| kind.is_busy());
            let at = busy.unwrap_or_else(|| out.host.rng.below(self.kinds.len()));
            if self.actions > 0 || busy.is_some() {
                self.actions = self.actions.saturating_sub(1);
                if let Some(kind) = self.kinds.get_mut(at) {
                    kind.act(&mut self.session, out);
                }
                self.deliver_notices(out);
                return false;
            }
        }

        was_idle && self.actions == 0 && !self.is_busy()
    }

    /// Whether one of the client's behaviours has an unfinished operation.
    pub fn is_busy(&self) -> bool {
        self.kinds
            .iter()
            .any(|kind| kind.is_busy() || kind.acts_before_admission())
    }

    /// Handles a message from the relay.
    pub(crate) fn receive(&mut self, message: &Bytes, out: &mut Environment) {
        self.session.receive(message, out);
        self.deliver_notices(out);
    }

    /// Handles the end of the client's connection.
    pub(crate) fn lost(&mut self, out: &mut Environment) {
        self.session.lost(out);
        self.deliver_notices(out);
    }

    /// Passes the session's new notices to every behaviour.
    fn deliver_notices(&mut self, out: &mut Environment) {
        for notice in std::mem::take(&mut self.session.notices) {
            for kind in &mut self.kinds {
                kind.on_notice(&notice, &mut self.session, out);
            }
        }
    }

    /// Sends one more envelope in every group.
    pub(crate) fn final_send(&mut self, out: &mut Environment) {
        for group in self.session.groups.clone() {
            let ct = format!("the last one of {}", self.session.name);
            self.session.send(group, ct.as_bytes(), out);
        }
    }

    /// Tells the client that faults have stopped. It then starts no new actions.
    pub(crate) fn heal(&mut self) {
        self.actions = 0;
        for kind in &mut self.kinds {
            kind.heal();
        }
    }

    /// Lets the client leave its calls; see [`Kind::part`].
    pub(crate) fn part(&mut self) {
        for kind in &mut self.kinds {
            kind.part();
        }
    }

    /// Has the client send media to every possible call; see [`Kind::probe_calls`].
    pub(crate) fn probe_calls(&mut self) {
        for kind in &mut self.kinds {
            kind.probe_calls();
        }
    }
}
