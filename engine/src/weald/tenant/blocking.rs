//! The operator's work on whole workspaces. It waits for the store, so a relay runs it beside its shards.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `transfer`, `incarnations` | what a workspace has in the store; whether it was replaced during an export |
//! | `exported` | which of a workspace's messages an increment need not look for again |
//! | `numbering` | the number of each group's next envelope |
//! | `adding` | writes an archived workspace into the store |
//! | `removal` | deletes a workspace from the store |
//! | `handoffs` | finds a workspace's encrypted first invite, from any node |

pub(crate) mod adding;
pub(crate) mod exported;
pub(crate) mod handoffs;
pub(crate) mod incarnations;
pub(crate) mod numbering;
pub(crate) mod removal;
pub(crate) mod transfer;

use super::Tenant;
use super::census::Cursor;
use super::meter::{TOTALS, totals_partition};
use crate::weald::objects::blob::blocking::References;
use crate::weald::realm::blocking::read_realm;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::footprint::Census;
use crate::weald::realm::meter::Totals;
use crate::weald::realm::names::group_key;
use crate::weald::realm::tenant_policy::{Intent, State, TenantPolicy};
use crate::weald::realm::{Realm, records};
use drover_storage::blob::ObjectName;
use drover_storage::{Generation, Partition, RealmId, Store, StoreError, wait};
use drover_wire::id::GroupId;

impl Tenant {
    /// Reads a workspace from a store that this process does not serve. The result shows no connections, and the
    /// totals that were last saved. Blocks.
    ///
    /// # Errors
    /// When the store does not answer or the workspace's state can't be read.
    pub fn read(store: &dyn Store, directory: &Directory, realm: &RealmId) -> Result<Self, StoreError> {
        let mut loaded = read_realm(store, directory, realm)?;
        if loaded.tenant_policy.state != State::Deleting {
            take_census(store, &mut loaded)?;
        }
        let stored = wait(|done| store.get(totals_partition(realm), TOTALS.to_vec(), done))?;
        Ok(Self {
            totals: Totals::stored(stored)?,
            ..Self::of(&loaded, directory.group_count(realm), Generation::FIRST)
        })
    }
}

/// The [id](Tenant::id) of the workspace that has this name in the store, if there is one. Blocks.
///
/// # Errors
/// Those of the store.
pub fn stored_id(store: &dyn Store, realm: &RealmId) -> Result<Option<[u8; 16]>, StoreError> {
    let salt = wait(|done| store.get(Partition::main(realm.clone()), records::SALT.to_vec(), done))?;
    Ok(salt.map(|salt| super::id_of(&salt)))
}

/// Reads all of the realm's control records from the store, and notes their sizes in `realm.footprint`.
fn take_census(store: &dyn Store, realm: &mut Realm) -> Result<(), StoreError> {
    let mut cursor = Cursor::new(realm);
    while let Some((partition, from, bytes_max)) = cursor.next_scan() {
        let page = wait(|done| store.scan(partition, from, bytes_max, done));
        cursor.advance(page, &mut realm.footprint)?;
    }
    realm.footprint.census = Census::Complete;
    Ok(())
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
    match get(records::TENANT_POLICY)? {
        Some(tenant_policy) => Ok(records::get::<TenantPolicy>(&tenant_policy)?
            .state
            .refusal(intent)
            .is_none()),
        None => Ok(!is_upload || get(records::SALT)?.is_some()),
    }
}
