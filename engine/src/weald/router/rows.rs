//! Fills in what a shard knows for the operator's list of workspaces, which has one row for each. It loads nothing, and
//! adds no realm.

use crate::core::{ConnId, EngineMessage};
use crate::weald::context::Reply;
use crate::weald::context::env::Env;
use crate::weald::realm::figures::{Activity, Contents, Version};
use crate::weald::realm::loads::Loads;
use crate::weald::realm::tables::RealmTable;
use crate::weald::tenant::Tenants;
use crate::weald::tenant::rows::{Row, Unlisted};
use crate::weald::{Posted, Waiter};
use drover_media::Calls;

impl Row {
    /// Builds the engine message that asks a shard for its figures for these rows of the operator's list of workspaces. The
    /// shard fills them all in one turn. Post it to the shard that the rows' workspaces belong to.
    pub fn message_for(rows: Vec<Self>, reply: Reply<Vec<Self>>) -> EngineMessage {
        Posted::Rows(rows, reply).into()
    }
}

/// Fills in one row of the operator's list of workspaces, or marks it as unlisted if the workspace is not served here.
pub(super) fn fill_row(
    row: &mut Row,
    realms: &RealmTable<Waiter>,
    loads: &Loads,
    tenants: &mut Tenants,
    calls: &Calls<ConnId>,
    env: &Env,
) {
    let Some(generation) = env.serving(&row.realm) else {
        // A locked workspace is out of service because an import is writing to it. It counts as absent until the import
        // has finished.
        let is_locked = env.locks.has(&row.realm);
        row.unlisted = Some(if is_locked {
            Unlisted::Absent
        } else {
            Unlisted::Elsewhere
        });
        return;
    };

    // The version tells whether the row's cached figures are still valid. `has_version` records it in the row, and
    // fills in the cached figures that are.
    let mut version = Version {
        generation,
        locks: 0,
        loads: 0,
    };
    let Some(realm_idx) = realms.find(&row.realm) else {
        row.has_version(version);
        return;
    };

    let io = &loads.io[realm_idx];
    let realm = realms.get(realm_idx);
    // `version.loads` is the number of the realm's loads, shifted left by one. Its lowest bit tells whether the realm
    // is in memory, so that unloading the realm changes the version too.
    let loaded_bit = if realm.is_some() { 1 } else { 0 };
    version.locks = io.locks; // the number of past imports, each of which may have changed the figures
    version.loads = (io.loads as u32) << 1 | loaded_bit;
    row.has_version(version);

    if let Some(realm) = realm {
        row.contents = Some(Contents::of(realm, env.directory.group_count(&realm.id)));
        let active_calls = tenants.meter(realm_idx).active_calls(calls, env.now.mono);
        row.activity = Activity {
            connections: realm.connections().count() as u64,
            calls: active_calls.count() as u64,
            ingress_bytes: realm.ingress.used(env.now.wall),
        };
    }
    tenants.fill(row, realm_idx, generation, env.now.mono);
}
