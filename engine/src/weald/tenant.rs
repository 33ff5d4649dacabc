//! A workspace as a tenant (docs/reference/hosting.md): the state and limits that the operator gives it, and what it has used.
//!
//! State and limits are its *terms*, one record of the main partition that exists only while they differ from the
//! defaults. The media limit is the ledger's quota record. Totals have a partition of their own, which a release that does
//! not know them never reads.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `request`, `public` | what the operator can ask, and the public forms of that |
//! | `orders`, `operator` | carry out the requests that need the workspace in memory, and those that do not |
//! | `first_invite` | replaces the bootstrap invite of a workspace that nobody has founded yet |
//! | `census` | counts the control records in the store |
//! | `meter` | saves the usage that was counted in memory |
//! | `handover` | passes unsaved usage to a workspace's owner on another node |
//! | `rows` | what a list shows and sorts by, without loading a workspace |
//! | `removal`, `transfer`, `adding`, `incarnations`, `import`, `handoffs` | blocking work on the store, which runs beside the shards |

pub(crate) mod adding;
pub(crate) mod census;
mod first_invite;
pub(crate) mod handoffs;
mod handover;
pub(crate) mod import;
pub(crate) mod incarnations;
pub(crate) mod meter;
pub(crate) mod operator;
pub(crate) mod orders;
pub(crate) mod public;
pub(crate) mod removal;
pub(crate) mod request;
pub(crate) mod rows;
pub(crate) mod transfer;

pub use crate::weald::realm::meter::Totals;
pub use crate::weald::realm::terms::{LIMIT_MAX, Limit, State};
pub use public::Order;

use crate::core::ConnId;
use crate::weald::context::Part;
use crate::weald::ids::{RealmIdx, Table};
use crate::weald::objects::blob::operator::References;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::figures::Rates;
use crate::weald::realm::inspect::{RealmReport, read_realm};
use crate::weald::realm::meter::Meter;
use crate::weald::realm::names::group_key;
use crate::weald::realm::terms::{Intent, Terms};
use crate::weald::realm::{Realm, records};
use drover_media::Calls;
use drover_storage::blob::ObjectName;
use drover_storage::{Generation, Partition, RealmId, Store, StoreError, wait};
use drover_wire::id::{GroupId, Hash, Token};
use handover::Handovers;
use meter::{Saves, totals_partition};
use request::Request;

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
    terms: Terms,
    media_limit: Option<Option<u64>>,
}

impl Tenant {
    /// What the operator sees of a loaded realm. The totals are left at zero.
    pub(crate) fn of(realm: &Realm, groups: usize, generation: Generation) -> Self {
        let set = realm.chain.head.as_ref().map(|head| &head.set);
        let genesis = realm.genesis.as_ref();
        let unspent_invite = match genesis {
            Some(genesis) if realm.is_unspent() => realm.invites.get(&Token(genesis.token)),
            _ => None,
        };
        let id = Hash::of(&[b"drover workspace id", &realm.salt.0]);

        Self {
            id: std::array::from_fn(|at| id.0[at]),
            created_ms: first_invite::created_ms(realm),
            invite_expires_ms: unspent_invite.map(|invite| invite.expires_ms),
            report: RealmReport::of(realm, groups),
            media_bytes: realm.ledger.bytes(),
            control_bytes: realm.footprint.bytes(groups),
            devices: set.map_or(0, |set| set.entries.len().saturating_sub(set.recovery.len())),
            connections: realm.connections().count(),
            totals: Totals::default(),
            generation,
            terms: realm.terms,
            media_limit: realm.ledger.limit_override,
        }
    }

    /// Reads a workspace from a store that this process does not serve. The result shows no connections, and the
    /// totals that were last saved. Blocks.
    ///
    /// # Errors
    /// When the store does not answer or the workspace's state can't be read.
    pub fn read(store: &dyn Store, directory: &Directory, realm: &RealmId) -> Result<Self, StoreError> {
        let mut loaded = read_realm(store, directory, realm)?;
        if loaded.terms.state != State::Deleting {
            census::take(store, &mut loaded)?;
        }
        let stored = wait(|done| store.get(totals_partition(realm), meter::TOTALS.to_vec(), done))?;
        Ok(Self {
            totals: Totals::stored(stored)?,
            ..Self::of(&loaded, directory.group_count(realm), Generation::FIRST)
        })
    }

    /// The workspace's state.
    pub fn state(&self) -> State {
        self.terms.state
    }

    /// The workspace's own value of a limit; `None` if the relay's applies. A media quota of "no limit" is [`LIMIT_MAX`].
    pub fn limit(&self, limit: Limit) -> Option<u64> {
        self.terms.limit(limit, self.media_limit)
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

/// Whether a signed URL for the object `name` may still be used, according to the stored state of the object's
/// workspace. A URL of a deleted workspace stays refused even if a new workspace takes the same name. A part of a
/// multipart upload is always allowed, because its name does not identify a workspace; the request to complete the
/// upload is refused instead. Blocks.
///
/// # Errors
/// Those of the store.
pub fn allows_transfer(store: &dyn Store, name: &ObjectName, is_upload: bool) -> Result<bool, StoreError> {
    let Some(realm) = References(store).realm_of(name)? else {
        return Ok(name.split().is_none());
    };

    // The signed URL may have been issued to a deleted workspace of the same name. The object's group then has another
    // owner: the placeholder realm that took over that workspace's group ids.
    let group = Vec::from_iter(name.split().map(|(_, group, _)| group_key(&GroupId(group))));
    let owners = wait(|done| store.lookup(group, done))?;
    if owners.iter().flatten().any(|owner| owner.realm != realm) {
        return Ok(false);
    }

    let get = |key: &[u8]| wait(|done| store.get(Partition::main(realm.clone()), key.to_vec(), done));
    let intent = if is_upload { Intent::Write } else { Intent::Read };
    match get(records::TERMS)? {
        Some(terms) => Ok(records::get::<Terms>(&terms)?.state.refusal(intent).is_none()),
        None => Ok(!is_upload || get(records::SALT)?.is_some()),
    }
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
    TermsChanged(RealmIdx),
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
    pub(crate) fn has_call(&self, realm_idx: RealmIdx, calls: &Calls<ConnId>, mono_ms: u64) -> bool {
        let meter = &self.accounts[realm_idx].meter;
        meter.active_calls(calls, mono_ms).next().is_some()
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
