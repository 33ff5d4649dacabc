//! A workspace as a tenant (docs/reference/hosting.md): the state and limits that the operator gives it, and what it has used.
//!
//! State and limits are its *policy*, one record of the main partition that exists only while it differs from the
//! defaults. The media limit is the ledger's quota record. Totals have a partition of their own, which a release that does
//! not know them never reads.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `request` | what the operator can ask |
//! | `orders`, `operator` | carry out the requests that need the workspace in memory, and those that do not |
//! | `first_invite` | replaces the bootstrap invite of a workspace that nobody has founded yet |
//! | `census` | counts the control records in the store |
//! | `meter` | saves the usage that was counted in memory |
//! | `handover` | passes unsaved usage to a workspace's owner on another node |
//! | [`rows`] | what a list shows and sorts by, without loading a workspace |
//! | `deletion` | the first and the last commit of a workspace's deletion |
//! | `import` | the stored form of a workspace that another relay held |
//! | `blocking` | exporting, adding and removing a workspace, which waits for the store and runs beside the shards |

pub(crate) mod blocking;
pub(crate) mod census;
mod deletion;
mod first_invite;
mod handover;
pub(crate) mod import;
pub(crate) mod meter;
pub(crate) mod operator;
pub(crate) mod orders;
pub(crate) mod request;
pub mod rows;

pub use crate::weald::realm::meter::Totals;
pub use crate::weald::realm::tenant_policy::{ArchivedTenantPolicy, LIMIT_MAX, Limit, State};
pub use blocking::exported::ExportedWorkspaces;
pub use blocking::incarnations::Incarnations;
pub use blocking::{allows_transfer, stored_id};
pub use request::{Answered, Request};

use crate::core::ConnId;
use crate::weald::context::Part;
use crate::weald::ids::{RealmIdx, Table};
use crate::weald::realm::Realm;
use crate::weald::realm::figures::Rates;
use crate::weald::realm::inspect::RealmReport;
use crate::weald::realm::meter::Meter;
use crate::weald::realm::tenant_policy::TenantPolicy;
use drover_media::Calls;
use drover_media::time::MonoTime;
use drover_storage::{Generation, RealmId};
use drover_wire::id::{Hash, Token};
use handover::Handovers;
use meter::Saves;

/// What the operator sees of a workspace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tenant {
    /// A summary of the workspace, with its numbers of access set entries, groups and log bytes.
    pub report: RealmReport,
    /// Bytes of the workspace's stored and reserved media objects.
    pub media_bytes: u64,
    /// Bytes of the workspace's control records. `None` while it is being deleted, or if they could not be read.
    pub control_bytes: Option<u64>,
    /// The entries of the workspace's access set that are not recovery keys.
    pub devices: usize,
    /// The number of the workspace's authenticated connections.
    pub connections: usize,
    /// What the workspace has used.
    pub totals: Totals,
    /// The generation under which this node serves the workspace.
    pub generation: Generation,
    /// An id that differs from that of any other workspace, even one of the same name. It is derived from the random
    /// salt that the workspace was created with, so it stays the same when the workspace is moved to another relay.
    pub id: [u8; 16],
    /// When the workspace was created, Unix milliseconds. If that was not recorded, when it was founded or its first
    /// invite was made.
    pub created_ms: Option<u64>,
    /// When the workspace's first invite expires, Unix milliseconds. `None` once the invite has been redeemed, or
    /// deleted after its expiry.
    pub invite_expires_ms: Option<u64>,
    tenant_policy: TenantPolicy,
    media_limit: Option<Option<u64>>,
}

/// The [id](Tenant::id) of the workspace with this salt.
fn id_of(salt: &[u8]) -> [u8; 16] {
    let hash = Hash::of(&[b"drover workspace id", salt]);
    std::array::from_fn(|at| hash.0[at])
}

impl Tenant {
    /// What the operator sees of a loaded realm. The totals are left at zero.
    pub(crate) fn of(realm: &Realm, groups: usize, generation: Generation) -> Self {
        let genesis = realm.genesis.as_ref();
        let unspent_invite = match genesis {
            Some(genesis) if realm.is_unspent() => realm.invites.get(&Token(genesis.token)),
            _ => None,
        };

        Self {
            id: id_of(&realm.salt.0),
            created_ms: first_invite::created_ms(realm),
            invite_expires_ms: unspent_invite.map(|invite| invite.expires_ms),
            report: RealmReport::of(realm, groups),
            media_bytes: realm.ledger.bytes(),
            control_bytes: realm.footprint.bytes(groups),
            devices: realm.devices_in_set(),
            connections: realm.connections().count(),
            totals: Totals::default(),
            generation,
            tenant_policy: realm.tenant_policy,
            media_limit: realm.ledger.limit_override,
        }
    }

    /// The workspace's state.
    pub fn state(&self) -> State {
        self.tenant_policy.state
    }

    /// The workspace's own value of a limit; `None` if the relay's applies. A media quota of "no limit" is [`LIMIT_MAX`].
    pub fn limit(&self, limit: Limit) -> Option<u64> {
        self.tenant_policy.limit(limit, self.media_limit)
    }
}

/// The changes that the operator makes to a workspace in one step. Whatever is not named here stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The new state.
    pub state: Option<State>,
    /// The limits to change. A value of `None` makes the relay's default apply again.
    pub limits: Vec<(Limit, Option<u64>)>,
}

/// Why an operator's request was not carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// There is no workspace of that name.
    #[error("no such workspace")]
    Gone,
    /// The workspace can no longer be changed.
    #[error("the workspace is being deleted")]
    Deleting,
    /// The store failed, or this node does not serve the workspace. A change may have been made all the same.
    #[error("its state can't be read or written")]
    Unavailable,
}

/// What a shard keeps about its workspaces as tenants, whether or not they are in memory.
#[derive(Default)]
pub(crate) struct Tenants {
    accounts: Table<RealmIdx, Account>,
    saves: Saves,
    handovers: Handovers,
}

struct Account {
    id: RealmId,
    meter: Meter,
    rates: Rates,
    /// A copy of what the operator sees of the workspace. It is made when a workspace that was not loaded for a client
    /// is unloaded again, so that the operator's next requests need no load. The copy is valid until the next load or a
    /// change of generation.
    unloaded: Option<Box<Tenant>>,
}

/// What `Tenants` asks the other parts of Weald to do.
pub(crate) enum Notice {
    /// Add this realm to the shard's table of realms, which gives it a `RealmIdx`.
    Add(RealmId),
    /// Load this workspace, which has just been created.
    Load(RealmId),
    /// Load this workspace for a request.
    LoadFor(RealmId, Request),
    /// Add this usage to a workspace that is served here.
    Used(RealmId, Totals),
    /// The operator has changed the realm's state or limits. Close the connections that they no longer allow.
    TenantPolicyChanged(RealmIdx),
    /// Drop the realm from memory.
    Drop(RealmIdx),
    /// Unload the realm if it was only *visited*: loaded for an operator's request or to add usage, not for a client.
    UnloadIfVisited(RealmIdx),
    /// The last commit of a workspace's deletion, which frees its name, has ended. `is_applied` says whether it
    /// succeeded.
    Freed { realm: RealmIdx, is_applied: bool },
}

impl Part for Tenants {
    type Notice = Notice;
    type Reads = Calls<ConnId>;
}

impl Tenants {
    /// Adds the usage account for a realm that is new on this shard. Call it in the order of the realms' indexes.
    pub(crate) fn add(&mut self, id: RealmId) {
        self.accounts.push(Account {
            id,
            meter: Meter::default(),
            rates: Rates::default(),
            unloaded: None,
        });
    }

    #[inline]
    pub(crate) fn meter(&mut self, realm_idx: RealmIdx) -> &mut Meter {
        &mut self.accounts[realm_idx].meter
    }

    /// Whether one of the workspace's calls is not idle at this time.
    pub(crate) fn has_call(&self, realm_idx: RealmIdx, calls: &Calls<ConnId>, mono: MonoTime) -> bool {
        let meter = &self.accounts[realm_idx].meter;
        meter.active_calls(calls, mono).next().is_some()
    }

    /// Returns the copy of a workspace's `Tenant` that was made at the end of a load that was not for a client. `None`
    /// if there is no such copy, or if the generation of the workspace's slot has changed, since another node may then
    /// have served it.
    pub(crate) fn unloaded(&self, realm_idx: RealmIdx, generation: Generation) -> Option<&Tenant> {
        self.accounts[realm_idx]
            .unloaded
            .as_deref()
            .filter(|tenant| tenant.generation == generation)
    }

    pub(crate) fn set_unloaded(&mut self, realm_idx: RealmIdx, tenant: Option<Tenant>) {
        self.accounts[realm_idx].unloaded = tenant.map(Box::new);
    }
}
