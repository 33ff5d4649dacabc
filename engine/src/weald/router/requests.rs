//! Takes the operator's [`Request`]s, and loads a workspace for those that need it.

use crate::core::{Effects, EngineMessage, shard_of};
use crate::weald::tenant::operator::{create, read_log, set_quota};
use crate::weald::tenant::request::Request;
use crate::weald::tenant::{Refused, Tenants};
use crate::weald::{Posted, Waiter, Weald};
use drover_storage::RealmId;

impl Request {
    /// The engine message that takes this request to a workspace, and the shard to post it to.
    pub fn into_message(self, realm: RealmId, shards: usize) -> (usize, EngineMessage) {
        (shard_of(&realm, shards), Posted::Operator(realm, self).into())
    }
}

impl Weald {
    /// Starts serving an operator's request to a workspace, or refuses it if this node does not serve the workspace.
    pub(crate) fn on_request(&mut self, id: RealmId, request: Request, fx: &mut dyn Effects) {
        let Some(generation) = self.env.serving(&id) else {
            request.refuse(Refused::Unavailable);
            return;
        };

        match request {
            Request::Create(minted, reply) => {
                self.run(fx, |_, cx| create(id, generation, *minted, reply, cx))
            }
            Request::Log(reply) => self.run(fx, |_, cx| read_log(id, reply, cx)),
            Request::SetQuota(limit, reply) => self.run(fx, |_, cx| set_quota(id, limit, reply, cx)),
            Request::Report(reply) => {
                let realm_idx = self.add_realm(&id);
                // In a cluster the workspace is unloaded again after a report, so the remembered report saves a load
                // for every request. A single node loads the workspace once and keeps it in memory.
                match self.tenants.unloaded(realm_idx, generation) {
                    Some(tenant) if self.env.placement.is_shared() => reply(Ok(tenant.report.clone())),
                    _ => self.load_for(&id, Request::Report(reply), fx),
                }
            }
            request => {
                let realm_idx = self.add_realm(&id);
                self.run(fx, |tenants: &mut Tenants, cx| {
                    tenants.take_request(realm_idx, generation, request, cx)
                });
            }
        }
    }

    /// Serves an operator's request once its workspace is in memory. A cluster's store may hold far more workspaces
    /// than fit in memory, so most requests unload the workspace again.
    pub(crate) fn load_for(&mut self, id: &RealmId, request: Request, fx: &mut dyn Effects) {
        let stays_loaded = match request {
            Request::Report(_) => !self.env.placement.is_shared(),
            Request::SetQuota(..) | Request::ReplaceInvite(..) => true,
            _ => false,
        };

        if stays_loaded {
            self.when_loaded(id, Waiter::Operator(request), fx);
        } else {
            self.while_loaded(id, Waiter::Operator(request), fx);
        }
    }
}
