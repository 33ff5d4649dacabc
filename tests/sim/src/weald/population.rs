//! Creates the simulated clients. Each workspace gets a founder, members, joiners that redeem invites, a client that
//! uses the recovery key, and the replacement device that it admits. The plan sets how many members and joiners there
//! are. Keys are the same in every simulation; each client's behaviours are chosen at random from the seed.

use super::Environment;
use crate::plan::Feature;
use crate::weald::client::{Client, Kind, Session};
use crate::weald::client::{
    admin, caller, founder, handshaker, joiner, key_packages, live, reconciler, recovery, retention, sender,
    subscriber, wake, wraps,
};
use crate::weald::codes;
use drover_client::Identity;
use drover_wire::id::{GroupId, Hash};
use ed25519_dalek::SigningKey;

/// A log line with this many leading bytes of a group id fails the run. Debug logs may show six.
const GROUP_LEAK_BYTES: usize = 7;
/// A log line with this many leading bytes of an invite token or a device's key fails the run. That is as much as the
/// `Debug` output of an id shows.
const SECRET_LEAK_BYTES: usize = 6;
/// How many more actions a founder takes in a run with id files, so that the files get trimmed.
const TRIMMING_ACTIONS: u32 = 150;

/// Creates the clients of all workspaces and registers their devices and groups in `out`. A client's number is its
/// index in the result.
pub(super) fn draw(out: &mut Environment) -> Vec<Client> {
    let mut clients = Vec::new();
    for workspace in 0..out.host.plan.workspaces {
        let mut population = Population {
            workspace,
            groups: (0..out.host.plan.groups)
                .map(|n| GroupId(Hash::of(&[b"group", &[workspace as u8, n as u8]]).0))
                .collect(),
            clients: &mut clients,
            out,
        };
        population.draw();
    }
    clients
}

struct Population<'a, 'o> {
    workspace: usize,
    groups: Vec<GroupId>,
    clients: &'a mut Vec<Client>,
    out: &'a mut Environment<'o>,
}

impl Population<'_, '_> {
    /// Creates the clients of one workspace.
    fn draw(&mut self) {
        let plan = self.out.host.plan.clone();
        for group in &self.groups {
            self.out.hide(&group.0, GROUP_LEAK_BYTES);
            self.out.state.groups.insert(*group, self.workspace);
        }
        for number in 0..codes::TOKENS {
            self.out
                .hide(&codes::token(self.workspace, number).0, SECRET_LEAK_BYTES);
        }

        // The numbers only have to differ from each other. Members count from 1, and joiners from 50.
        let founder = self.identity(0);
        let recovery = self.identity(100);
        let replacement = self.identity(101);
        // This key becomes the recovery key once the first has been used. No client holds it.
        let successor = self.identity(102);
        let members: Vec<Identity> = (0..plan.members).map(|n| self.identity(1 + n as u8)).collect();
        let keys = members.iter().map(Identity::public).collect();

        let nonce = self.out.host.rng.bytes();
        let mut kinds: Vec<Box<dyn Kind>> = vec![
            Box::new(founder::Founder::new(keys, recovery.public(), nonce)),
            Box::<admin::Admin>::default(),
        ];
        if self.out.host.rng.chance(0.6) || plan.has_id_files {
            kinds.push(Box::<retention::RetentionAdmin>::default());
        }
        // Id files are trimmed only if a history grows and is dropped again and again.
        let mut actions = plan.actions;
        if plan.has_id_files {
            kinds.push(Box::<sender::Sender>::default());
            actions += TRIMMING_ACTIONS;
        }
        kinds.extend(self.ordinary());
        self.add("founder", founder, kinds, actions);

        for (n, member) in members.into_iter().enumerate() {
            let mut kinds = self.ordinary();
            if self.out.host.rng.chance(0.5) {
                kinds.push(Box::<admin::Admin>::default());
            }
            self.add(&format!("member {n}"), member, kinds, plan.actions);
        }

        for n in 0..plan.joiners {
            let identity = self.identity(50 + n as u8);
            let nonce = self.out.host.rng.bytes();
            let mut kinds: Vec<Box<dyn Kind>> = vec![Box::new(joiner::Joiner::new(nonce))];
            kinds.extend(self.ordinary());
            self.add(&format!("joiner {n}"), identity, kinds, plan.actions);
        }

        let recover_once = recovery::Recovery::new(replacement.public(), successor.public());
        self.add("recovery", recovery, vec![Box::new(recover_once)], plan.actions);

        let mut kinds = self.ordinary();
        kinds.push(Box::<admin::Admin>::default());
        self.add("replacement", replacement, kinds, plan.actions);

        let devices = self.out.state.who.iter().filter(|(w, _)| *w == self.workspace);
        self.out.model.access[self.workspace].devices = devices.map(|(_, device)| *device).collect();
    }

    /// The key pair of the workspace's device with this number. It is the same in every run.
    fn identity(&self, number: u8) -> Identity {
        Identity::from_seed(&Hash::of(&[b"device", &[self.workspace as u8, number]]).0)
    }

    /// Picks random behaviours that need no special role, such as sending, subscribing and calling. Every client except
    /// the recovery client gets some.
    fn ordinary(&mut self) -> Vec<Box<dyn Kind>> {
        let rng = &mut self.out.host.rng;
        let mut kinds: Vec<Box<dyn Kind>> = Vec::new();
        if self.out.host.plan.has(Feature::Calls) && rng.chance(0.8) {
            kinds.push(Box::<caller::Caller>::default());
        }
        if self.out.host.plan.has(Feature::Keys) && rng.chance(0.5) {
            kinds.push(Box::<key_packages::KeyPackageUser>::default());
        }
        if self.out.host.plan.has(Feature::Wraps) && rng.chance(0.4) {
            kinds.push(Box::<wraps::WrapPublisher>::default());
        }
        if self.out.host.plan.has(Feature::Wakes) && rng.chance(0.5) {
            kinds.push(Box::<wake::Sleeper>::default());
        }

        for _ in 0..rng.between(1, 3) {
            kinds.push(match rng.below(10) {
                0..4 => Box::<sender::Sender>::default(),
                4..7 => Box::<subscriber::Subscriber>::default(),
                7 => Box::<reconciler::Reconciler>::default(),
                8 => Box::<handshaker::Handshaker>::default(),
                _ => Box::<live::LiveSender>::default(),
            });
        }
        kinds
    }

    fn add(&mut self, name: &str, identity: Identity, kinds: Vec<Box<dyn Kind>>, actions: u32) {
        let number = self.clients.len();
        self.out.state.who.push((self.workspace, identity.public()));
        self.out.hide(&identity.public().0, SECRET_LEAK_BYTES);
        self.out.state.keys.push(SigningKey::from_bytes(&identity.seed()));

        let name = format!("{name} of {}", self.workspace);
        let mut session = Session::new(
            number,
            name,
            self.workspace,
            identity,
            self.groups.clone(),
            self.out.host.plan.burst.max(16),
        );

        session.map = self.out.host.plan.has(Feature::Maps) && self.out.host.rng.chance(0.4);
        if self.out.host.rng.chance(0.05) {
            session.version = 2;
        }
        self.clients.push(Client::new(session, kinds, actions));
    }
}
