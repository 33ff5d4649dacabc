//! A client behaviour that holds the workspace's recovery key and uses it once. It publishes an access set in which a
//! replacement device becomes an authorizer on probation, a successor becomes the recovery key, and the used key is
//! removed. If the publication is refused or its answer is lost, it queries the state before it tries again.

use super::founder::{state_of, with_simulated_time};
use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_client::Workspace;
use drover_wire::id::PublicKey;
use drover_wire::weald::frame::Frame;

/// Uses the recovery key once.
pub struct Recovery {
    replacement: PublicKey,
    successor: PublicKey,
    asked: bool,
    unsure: bool,
}

impl Recovery {
    pub(crate) fn new(replacement: PublicKey, successor: PublicKey) -> Self {
        Self {
            replacement,
            successor,
            asked: false,
            unsure: false,
        }
    }
}

impl Kind for Recovery {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.asked {
            return;
        }
        if self.unsure {
            self.asked = true;
            me.ask(&Frame::Access { body: b"" }, Ask::State, out);
            return;
        }
        // Attempt the recovery in only one action out of ten, since recoveries are rare.
        if !out.host.rng.chance(0.1) {
            return;
        }

        let access = &out.model.access[me.workspace];
        let Some((salt, head)) = access.salt.zip(access.head().cloned()) else {
            return;
        };
        let workspace = Workspace::new(salt, head);
        let lost_devices = [];
        // Building the set fails once the key has been used, which leaves nothing to do.
        let set = workspace.recovery_rotation(&me.identity, &self.replacement, &self.successor, lost_devices);
        if let Ok(set) = set {
            let set = with_simulated_time(set, &me.identity, out);
            out.model.access[me.workspace].proposed(&set);
            self.asked = true;
            let body = set.encode();
            me.ask(&Frame::Access { body: &body }, Ask::Publish(set.digest()), out);
        }
    }

    fn on_notice(&mut self, notice: &Notice, _me: &mut Session, _out: &mut Environment) {
        match notice {
            Notice::Answered(Ask::State, frame) => {
                self.asked = false;
                self.unsure = state_of(frame).is_none();
            }
            Notice::Answered(Ask::Publish(_), _) => self.asked = false,
            Notice::Refused(Ask::Publish(_), _) | Notice::Lost(Ask::Publish(_)) => {
                self.asked = false;
                self.unsure = true;
            }
            Notice::Refused(Ask::State, _) | Notice::Lost(Ask::State) => self.asked = false,
            _ => {}
        }
    }

    fn is_busy(&self) -> bool {
        self.asked || self.unsure
    }
}
