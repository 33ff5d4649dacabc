//! A workspace's admin founds it, and then publishes one access set after the other. Some of them remove a guest.

use super::{ADMIN, DEVICES, GUESTS, Space, send};
use crate::cluster::io::{Io, Phase};
use crate::cluster::process::Input;
use crate::cluster::workload::{DURABLE, opening};
use crate::weald::codes;
use drover_client::{Identity, SetDraft, Workspace};
use drover_engine::Event;
use drover_engine::weald::PROTOCOL;
use drover_engine::weald::tenant::Request;
use drover_wire::id::Salt;
use drover_wire::weald::access::{AccessSet, AccessState};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join;
use ed25519_dalek::SigningKey;
use std::sync::atomic::Ordering::Relaxed;

/// An access set that the admin wants to publish, and that the relay has not yet confirmed as current.
pub(super) struct Proposal {
    salt: Salt,
    set: AccessSet,
    pub(super) removes: Option<usize>,
    /// How often the set was sent.
    pub(super) attempts: u32,
}

impl Space {
    /// Takes the next step towards founding the workspace. First it asks the running nodes, as an operator would, to
    /// create the workspace. Once that is done, the admin reserves the seat of the bootstrap invite.
    pub(super) fn found(&mut self, io: &mut Io) {
        let admin_client = self.number * DEVICES + ADMIN;
        let minted = codes::minted(self.number).expect("a workspace");
        if !self.is_minted.load(Relaxed) {
            for process in io.running() {
                let is_minted = self.is_minted.clone();
                let request = Request::Create(
                    Box::new(minted.clone()),
                    Box::new(move |outcome| _ = is_minted.fetch_or(outcome.is_ok(), Relaxed)),
                );
                let (shard, message) = request.into_message(codes::realm(self.number), io.plan.shards);
                io.post((process, shard), Input::Event(Event::Posted(message)));
            }
        } else if !io.is_connected() && io.connect(PROTOCOL, opening(admin_client)) {
            let reserve = join::Request::Reserve {
                token: &minted.banner.token.0,
                code: &minted.banner.code,
                nonce: &[1; 16],
                device: &self.devices[ADMIN].identity.public().0,
            };
            send(
                &Frame::Join {
                    body: &reserve.encode(),
                },
                io,
            );
        }
    }

    /// Sometimes drafts a new access set, and sends the unconfirmed one if there is any. Call this only when the admin
    /// is admitted and has had the answers to its ACCESS frames, including the initial query of the state.
    pub(super) fn administer(&mut self, io: &mut Io) {
        // The later phases end only when no proposal is open, so they get no new ones.
        if let Some(workspace) = &self.workspace
            && self.proposal.is_none()
            && io.phase == Phase::Faulty
            && io.rng.chance(0.3)
        {
            // A draft that removes nobody keeps the members, and only advances the version.
            let mut draft = workspace.draft();
            let next_guest = GUESTS
                .into_iter()
                .find(|guest| self.devices[*guest].removed_ms.is_none());
            let removes = if next_guest.is_some() && io.rng.chance(0.2) {
                next_guest
            } else {
                None
            };
            if let Some(guest) = removes {
                draft.remove(&self.devices[guest].identity.public());
            }
            self.propose(*workspace.salt(), &draft, removes);
        }

        if let Some(proposal) = &mut self.proposal {
            proposal.attempts += 1;
            self.devices[ADMIN].is_waiting = true;
            send(
                &Frame::Access {
                    body: &proposal.set.encode(),
                },
                io,
            );
        }
    }

    fn propose(&mut self, salt: Salt, draft: &SetDraft, removes: Option<usize>) {
        let admin = &self.devices[ADMIN].identity;
        let mut set = draft.sign(admin).expect("a valid set");
        // Replace the real time that `sign` has put in, which would differ between runs of a seed.
        set.issued_at_ms = set.version;
        let set = set.signed(&SigningKey::from_bytes(&admin.seed()));
        self.proposal = Some(Proposal {
            salt,
            set,
            removes,
            attempts: 0,
        });
    }

    /// Handles the answer to an ACCESS frame: the set's digest after a publication, or the state after a query.
    pub(super) fn access_answered(&mut self, body: &[u8], io: &mut Io) {
        self.devices[ADMIN].is_waiting = false;
        let state = AccessState::decode(body).ok();
        let head = state.as_ref().and_then(|state| state.head);
        // If the answer to a publication was lost, the query on the next connection shows the set as the head.
        let is_accepted =
            |it: &mut Proposal| body == it.set.digest().0 || head == Some((it.set.version, it.set.digest()));

        if let Some(Proposal {
            salt, set, removes, ..
        }) = self.proposal.take_if(is_accepted)
        {
            io.coverage.add("access sets", 1);
            let is_first_set = self.workspace.replace(Workspace::new(salt, set)).is_none();
            if is_first_set {
                // The admin was admitted as a founder. It reconnects to be admitted by the access set.
                io.hang_up();
            }
            if let Some(guest) = removes {
                io.coverage.add("removals", 1);
                self.devices[guest].removed_ms = Some(io.now_ms);
            }
        } else if let Some(workspace) = &self.workspace {
            let known = (workspace.head().version, workspace.digest());
            // Only a node that has just resumed after a freeze of its clocks may report an older set.
            io.require(head == Some(known) || io.may_be_stale(), DURABLE, || {
                format!("access set {head:?} in place of {known:?}")
            });
        } else if let Some(state) = state
            && self.proposal.is_none()
        {
            let [admin, others @ ..] = self.devices.each_ref().map(|device| device.identity.public());
            let recovery = Identity::from_seed(&io.rng.bytes()).public();
            let genesis = SetDraft::founding(state.salt, self.group, &admin, &recovery, others);
            self.propose(state.salt, &genesis, None);
        }

        // With no set left to publish, the admin is done with the phase in which it connected.
        if self.proposal.is_none() {
            self.devices[ADMIN].served_in = self.devices[ADMIN].connected_in;
        }
    }
}
