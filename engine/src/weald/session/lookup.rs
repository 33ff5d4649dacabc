//! Asks a cluster's store who owns the *names* (group ids and invite tokens) that the
//! [directory](crate::weald::realm::directory) in memory lacks, since another node may have claimed them. That a name
//! has no owner is remembered only for the frame that asked. With the embedded store, memory has every name.
//!
//! The frame waits during the lookup and is then dispatched again. Owners of groups are cached; owners of tokens are not,
//! since a token can be released. Lookups for unauthenticated connections, which belong to no workspace yet, are limited per
//! source and per shard.

use super::Sessions;
use crate::core::refusal_log::FIXED;
use crate::core::{Answer, Cause, ConnId, Effects, Request};
use crate::weald::connection::Waiting;
use crate::weald::context::env::Env;
use crate::weald::limits::{LOOKUPS_MAX, LOOKUPS_PER_SOURCE};
use crate::weald::realm::names::{group_key, token_key};
use crate::weald::refusal::Refusal;
use crate::weald::{Pending, Then, Weald};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::DirectoryKey;
use drover_wire::id::{GroupId, Token};
use drover_wire::weald::error::Code;
use hashbrown::HashMap;

/// The workspace, if any, that owns each group id or invite token that was looked up.
type Owners = HashMap<DirectoryKey, Option<RealmId>>;

/// The state of a shard's requests to the store for the owners of group ids and invite tokens.
#[derive(Default)]
pub(crate) struct Lookups {
    /// The number of requests in flight for connections that belong to no workspace.
    in_flight: usize,
    /// The same requests as in `in_flight`, counted by their connection's source.
    by_source: HashMap<Box<str>, usize>,
    /// The workspaces that own the group ids and invite tokens of one waiting frame, as the store has just reported
    /// them. They are kept only while that frame is being dispatched again.
    fresh: Owners,
}

/// A count of lookups in flight, such as for the owners of groups. They count against the limit of a source address
/// until [`Lookups::release`].
pub(crate) struct Charge {
    source: Box<str>,
    requests: usize,
}

impl Lookups {
    /// Whether the store has just looked up the owner of `key` for the frame that is being dispatched.
    pub(super) fn is_fresh(&self, key: &DirectoryKey) -> bool {
        self.fresh.contains_key(key)
    }

    /// The workspace of an invite token. The frame's handler must have passed the token to `require_names` first.
    pub(crate) fn token_owner(&self, token: &Token, env: &Env) -> Option<RealmId> {
        match self.fresh.get(&token_key(token)) {
            Some(owner) => owner.clone(),
            None => env.directory.token(token),
        }
    }

    /// Counts lookups against a source address. Returns `None` if they would exceed its limit or the shard's.
    fn charge(&mut self, source: &str, requests: usize) -> Option<Charge> {
        let of_source = self.by_source.get(source).copied().unwrap_or_default() + requests;
        if of_source > LOOKUPS_PER_SOURCE || self.in_flight + requests > LOOKUPS_MAX {
            return None;
        }

        self.in_flight += requests;
        self.by_source.insert(source.into(), of_source);
        let source = source.into();
        Some(Charge { source, requests })
    }

    pub(crate) fn release(&mut self, charge: Option<Charge>) {
        let Some(Charge { source, requests }) = charge else {
            return;
        };
        self.in_flight -= requests;
        let left = self.by_source.remove(&source).unwrap_or(requests) - requests;
        if left > 0 {
            self.by_source.insert(source, left);
        }
    }
}

/// The directory keys of the groups for which this node does not know the owning workspace, and has to look it up in a
/// shared store.
pub(crate) fn uncached<'a>(groups: impl IntoIterator<Item = &'a GroupId>, env: &Env) -> Vec<DirectoryKey> {
    if !env.placement.is_shared() {
        return Vec::new();
    }
    let unknown = |group: &&GroupId| env.directory.group(group).is_none();
    let mut keys: Vec<_> = groups.into_iter().filter(unknown).map(group_key).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl Sessions {
    /// Counts requests to the store or to other nodes against the limits on concurrent lookups. Those limits apply only
    /// to connections that belong to no workspace. For any other connection this returns `Ok(None)`, because its
    /// lookups take turns with those of other workspaces instead.
    pub(crate) fn charge_lookup(
        &mut self,
        conn: ConnId,
        requests: usize,
        env: &Env,
    ) -> Result<Option<Charge>, Refusal> {
        let Some(session) = self.table.get(conn).filter(|session| session.realm.is_none()) else {
            return Ok(None);
        };

        let Some(charge) = self.lookups.charge(&session.peer.source, requests) else {
            env.log_limit("lookups", FIXED);
            return Err(Refusal::plain(Code::Backpressure, Cause::TooManyLookups));
        };
        Ok(Some(charge))
    }
}

impl Weald {
    /// Asks the store, for a connection, which workspaces own these group ids or invite tokens. The groups that have an
    /// owner are cached before `then` is called.
    pub(crate) fn look_up(
        &mut self,
        conn: ConnId,
        keys: Vec<DirectoryKey>,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Result<Owners, Refusal>, &mut dyn Effects) + Send + 'static,
    ) {
        if keys.is_empty() {
            then(self, Ok(Owners::new()), fx);
            return;
        }
        let charge = match self.sessions.charge_lookup(conn, keys.len(), &self.env) {
            Ok(charge) => charge,
            Err(refusal) => {
                then(self, Err(refusal), fx);
                return;
            }
        };

        let request = Request::Lookup(keys.clone());
        let on_answer: Then<Answer> = Box::new(move |weald, answer, fx| {
            weald.sessions.lookups.release(charge);
            match answer {
                Answer::Lookup(Ok(entries)) if entries.len() == keys.len() => {
                    weald.env.directory.learn(entries.iter().flatten());
                    let owners = entries.into_iter().map(|entry| Some(entry?.realm));
                    then(weald, Ok(keys.into_iter().zip(owners).collect()), fx);
                }
                _ => then(weald, Err(Refusal::STORE_UNAVAILABLE), fx),
            }
        });

        // The queue keeps one workspace's reads from crowding out the others'. A connection without a workspace is
        // limited only by the charge above.
        let request_id = self.pending.issue(Pending::Then(on_answer));
        match self.sessions.get(conn).and_then(|session| session.realm) {
            Some(realm_idx) => self.log.store_queue.submit(realm_idx, request_id, request, fx),
            None => fx.request(request_id, request),
        }
    }

    /// Has a frame wait until the store has looked up the owners of these group ids or invite tokens. It is then
    /// dispatched again, or refused if the lookup failed.
    pub(super) fn await_names(
        &mut self,
        conn: ConnId,
        keys: Vec<DirectoryKey>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.waiting = Waiting::Lookup(message.clone());
            session.charged = true; // the second dispatch must not count the frame again
        }

        self.look_up(conn, keys, fx, move |weald, owners, fx| {
            let Some(session) = weald.sessions.get_mut(conn) else {
                return;
            };
            let Waiting::Lookup(message) = std::mem::take(&mut session.waiting) else {
                return; // the session has ended
            };

            match owners {
                Ok(owners) => {
                    // The result is valid only for this frame, since another node may claim an unowned group id or
                    // token at any time.
                    weald.sessions.lookups.fresh = owners;
                    weald.dispatch(conn, message, fx);
                    weald.sessions.lookups.fresh = Owners::new();
                    weald.sessions.update_flow(conn, fx);
                }
                // This sends the ERROR and also resumes the connection.
                Err(refusal) => weald.answered_refusal(conn, refusal, fx),
            }
        });
    }
}
