//! The context that is passed to Weald's simulated clients, and to the code that reports the engine's input and output
//! to the model (the *observers*): the simulated host, the model, and their shared state.

use super::codes;
use super::model::Model;
use super::sabotage::Saboteur;
use crate::harness::{Host, Line};
use crate::log::hex;
use crate::rng::Rng;
use drover_engine::weald::bootstrap::Banner;
use drover_engine::weald::directory::Directory;
use drover_engine::weald::metrics::Metrics;
use drover_engine::weald::tenant::Request;
use drover_engine::weald::wake::Category;
use drover_wire::id::{GroupId, PublicKey, Token};
use ed25519_dalek::SigningKey;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a simulated client can reach besides its own state: the simulated machine, the model, and the state that the
/// clients share.
pub struct Environment<'a> {
    /// The network, store and clock.
    pub host: &'a mut Host,
    /// The expected state of the relay.
    pub model: &'a mut Model,
    /// The state shared by the clients and by the code that reports the engine's input and output to the model.
    pub state: &'a mut State,
}

/// What the simulated clients know of each other, such as keys and invites, and what the code that reports to the model
/// must remember between events.
pub struct State {
    /// The banner that the relay prints for each new workspace, with the token and code of its bootstrap invite. It is
    /// `None` until the operator has created the workspace.
    pub banners: Vec<Option<Banner>>,
    /// Each workspace's open invites.
    pub invites: Vec<Vec<Token>>,
    /// Every group, with its workspace.
    pub groups: BTreeMap<GroupId, usize>,
    /// Each client's workspace and device.
    pub(super) who: Vec<(usize, PublicKey)>,
    /// Each client's signing key. A client that needs the signatures of several authorizers takes their keys from here.
    pub(super) keys: Vec<SigningKey>,
    pub(super) saboteur: Option<Box<dyn Saboteur>>,
    /// The saboteur's randomness.
    pub(super) sabotage: Rng,
    /// Clients that were sent a wake in this turn.
    pub(super) woken: Vec<usize>,
    /// The counters of each shard of the running process.
    pub(super) metrics: Vec<Arc<Metrics>>,
    /// The running relay process's `Directory`, from which the number of open calls is read. It is `None` while the
    /// process is down.
    pub(super) directory: Option<Arc<Directory>>,
    /// For each pending append, by shard and request id, the workspaces that it writes to, each with the category of push
    /// notification that the write causes.
    pub(super) appends: BTreeMap<(usize, u64), BTreeSet<(usize, Category)>>,
    /// For each pending store request, by shard and request id, the workspaces that it writes to, or whose control records
    /// or usage it reads. The model of wakes is told if the request fails.
    pub(super) concerned: BTreeMap<(usize, u64), Vec<usize>>,
}

impl State {
    pub(super) fn new(host: &Host, saboteur: Option<Box<dyn Saboteur>>) -> Self {
        Self {
            banners: vec![None; host.plan.workspaces],
            invites: vec![Vec::new(); host.plan.workspaces],
            groups: BTreeMap::new(),
            who: Vec::new(),
            keys: Vec::new(),
            saboteur,
            sabotage: Rng::new(host.plan.seed.seed, "sabotage"),
            woken: Vec::new(),
            metrics: Vec::new(),
            directory: None,
            appends: BTreeMap::new(),
            concerned: BTreeMap::new(),
        }
    }
}

impl Environment<'_> {
    /// Registers a secret: from now on, the run fails if a log line contains the first `bytes` bytes of `name` in
    /// hexadecimal.
    pub fn hide(&mut self, name: &[u8], bytes: usize) {
        self.host.secret(hex(name, bytes));
    }

    /// The signing key of a device.
    pub fn key_of(&self, device: &PublicKey) -> Option<SigningKey> {
        let at = self.state.who.iter().position(|(_, known)| known == device)?;
        self.state.keys.get(at).cloned()
    }

    /// The workspace and device at the other end of a connection.
    pub(super) fn device_on(&self, line: Line) -> (usize, PublicKey) {
        self.state.who[self.host.net.conns[line].client]
    }

    /// Adds the counters of the running process to the coverage, and forgets them.
    pub(super) fn collect_metrics(&mut self) {
        for metrics in std::mem::take(&mut self.state.metrics) {
            self.host.coverage.shard(&metrics);
        }
    }

    /// Returns `true` if the workspace exists on disk, and makes its bootstrap invite available to the founder.
    /// Otherwise sends the operator's request to create it, and the caller must try again later.
    pub(super) fn mint(&mut self, workspace: usize) -> bool {
        let Some(minted) = codes::minted(workspace) else {
            return false;
        };

        let realm = codes::realm(workspace);
        if self.model.on_disk(|disk| disk.is_minted(&realm)) {
            self.hide(&minted.banner.token.0, 6);
            self.state.banners[workspace] = Some(minted.banner);
            return true;
        }

        let request = Request::Create(Box::new(minted), Box::new(|_| {}));
        let (shard, message) = request.into_message(realm, self.host.plan.shards);
        self.host.post(shard, message);
        false
    }
}
