//! The operator's work on the records of media: setting the restore marker, and lookups for finding orphaned objects and
//! for checking uploads. It waits for the store, so no shard may call it.

use super::multipart::tagged;
use super::operator::{MARKER, WAITING_SINCE, batch, listing_partition, marker, marker_partition};
use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::ledger::{LIFETIME_MS, OBJECT, Object, Upload, UploadState};
use crate::weald::realm::names::DELETING;
use crate::weald::realm::retention::{Retention, chains_partition, manifest_key};
use crate::weald::realm::tenant_policy::{State, TenantPolicy};
use crate::weald::realm::{GENERATION, records};
use bytes::Bytes;
use drover_storage::blob::ObjectName;
use drover_storage::control::{DirectoryEntry, DirectoryKey, DirectoryKind, Names};
use drover_storage::{Partition, RealmId, Records, Store, StoreError, wait, wait_all};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::retention::Manifest;

/// Once [`References::some_claimed`] has found at least this many objects, it reads no further workspace.
const SAMPLE_OBJECTS: usize = 32;
/// The most workspaces that [`References::some_claimed`] reads.
const SAMPLE_WORKSPACES: usize = 1000;
/// The bytes of a workspace's records that [`References::some_claimed`] reads. It is also the size of the first page
/// that [`References::claimed`] reads.
const SAMPLE_BYTES: usize = 1024;
/// Bytes of records that [`References::claimed`] reads at once in a workspace that has many.
const PAGE_BYTES: usize = 256 << 10;
/// How many workspaces' first pages are read at once.
const WORKSPACES_AT_ONCE: usize = 64;

/// Sets the restore marker. The collector then keeps objects that have no record, for the next `passes` of its passes
/// that list the object store. 0 clears the marker. Blocks.
///
/// Use this only on a store that no relay has open. For a running relay, use
/// [`EngineMessage::restore_marker`](crate::core::EngineMessage::restore_marker).
///
/// # Errors
/// Those of the store.
pub fn set_restore_marker(store: &dyn Store, passes: u64) -> Result<(), StoreError> {
    wait(|done| store.commit(marker_partition(), GENERATION, batch(marker(passes)), done))?;

    // By the clock of a restored store a listing is overdue, and would use up one of the marker's passes at once.
    // Without the stored time, the wait begins anew.
    let restart = batch(records::remove(WAITING_SINCE.to_vec()));
    wait(|done| store.commit(listing_partition(), GENERATION, restart, done)).map(drop)
}

/// An object that a manifest has claimed.
#[derive(Clone, Debug)]
pub struct ClaimedObject {
    /// The object's name in the object store.
    pub name: ObjectName,
    /// The length that was reserved for the object.
    pub bytes: u64,
    /// When the object was claimed, in Unix milliseconds.
    pub claimed_ms: u64,
    /// When the object's latest upload was reserved, or that reservation was last renewed, in Unix milliseconds.
    pub reserved_ms: u64,
    /// Whether the object store had the object when it was claimed. `None` if the relay that took the claim did not
    /// record that.
    pub was_stored: Option<bool>,
}

/// Decodes a record of this workspace as a claimed object. `None` for any other record, including a reservation.
fn claim(realm: &RealmId, (key, value): &(Vec<u8>, Bytes)) -> Option<ClaimedObject> {
    let [group, hash] = key.strip_prefix(OBJECT)?.as_chunks().0 else {
        return None;
    };
    let object = records::get::<Object>(value).ok()?;
    Some(ClaimedObject {
        claimed_ms: object.claimed_ms?,
        reserved_ms: object.expires_ms.saturating_sub(LIFETIME_MS),
        name: ObjectName::new(realm, group, hash)?,
        bytes: object.bytes,
        was_stored: object.was_stored,
    })
}

/// Looks up in a store whether objects are still referenced. Its methods block, and may be used while the relay runs.
pub struct References<'a>(pub &'a dyn Store);

impl References<'_> {
    /// Whether `name` has a record or is in its group's latest manifest. `None` if it is not in the relay's naming
    /// scheme.
    ///
    /// # Errors
    /// Those of the store.
    pub fn knows(&self, name: &ObjectName) -> Result<Option<bool>, StoreError> {
        if let Some((id, _)) = name.as_part() {
            for workspace in self.workspaces()? {
                if self.has_record(workspace.realm, Upload::record_key(id))? {
                    return Ok(Some(true));
                }
            }
            return Ok(Some(false));
        }

        let Some((realm, group, hash)) = name.split() else {
            return Ok(None);
        };
        let Some(realm) = self.realm(realm)? else {
            return Ok(Some(false));
        };
        let group = GroupId(group);
        let hash = Hash(hash);
        if self.has_record(realm.clone(), Object::record_key((group, hash)))? {
            return Ok(Some(true));
        }

        let chains = chains_partition(&realm);
        let chain = self.get(Partition::main(realm), records::retention_key(&group))?;
        let chain = chain
            .map(|record| Retention::from_record(group, &record))
            .transpose()?;
        let Some((sequence, _)) = chain.and_then(|chain| chain.manifest) else {
            return Ok(Some(false));
        };
        // To be safe, the object counts as referenced whenever the manifest is missing or cannot be decoded. It may be
        // missing just because a newer one has replaced it.
        let manifest = self
            .get(chains, manifest_key(&group, sequence))?
            .and_then(|bytes| Manifest::decode(&bytes).ok());
        Ok(Some(
            manifest.is_none_or(|manifest| manifest.blobs.contains(&hash)),
        ))
    }

    /// Whether the records count an upload of `bytes` to `name`, so that the quota covers it and a deletion finds it.
    /// `workspace` spares a lookup, if the caller has the result of [`Self::user_of`].
    ///
    /// # Errors
    /// Those of the store.
    pub fn expects_upload(
        &self,
        name: &ObjectName,
        bytes: u64,
        workspace: Option<&RealmId>,
    ) -> Result<bool, StoreError> {
        let realm = match workspace {
            Some(realm) => Some(realm.clone()),
            None => self.user_of(name)?,
        };
        let Some(main) = realm.map(Partition::main) else {
            return Ok(false);
        };

        // A removal deletes the objects, then their records, and the state last. Reading in the opposite order cannot
        // miss one that has begun.
        if let Some(tenant_policy) = self.get(main.clone(), records::TENANT_POLICY.to_vec())?
            && records::get::<TenantPolicy>(&tenant_policy)?.state == State::Deleting
        {
            return Ok(false);
        }

        if let Some((id, number)) = name.as_part() {
            let Some(record) = self.get(main, Upload::record_key(id))? else {
                return Ok(false);
            };
            let upload: Upload = records::get(&record)?;
            return Ok(match upload.state {
                UploadState::Open => true,
                // A client may repeat a part. The collector deletes the parts that the record still lists.
                UploadState::Completed => upload.parts.contains_key(&number),
                UploadState::Aborted => false,
            });
        }

        let Some((_, group, hash)) = name.split() else {
            return Ok(false);
        };
        let Some(record) = self.get(main, Object::record_key((GroupId(group), Hash(hash))))? else {
            return Ok(false);
        };
        // The record of a multipart upload covers only its parts, and an Abort can remove it at any moment.
        let object: Object = records::get(&record)?;
        Ok(bytes <= object.bytes && object.upload.is_none())
    }

    /// Whether the restore marker is set.
    ///
    /// # Errors
    /// Those of the store.
    pub fn is_restore_marker_set(&self) -> Result<bool, StoreError> {
        Ok(self.get(marker_partition(), MARKER.to_vec())?.is_some())
    }

    /// Whether any workspace has been founded, and so has an access set. A relay's first start makes a workspace that
    /// has none.
    ///
    /// # Errors
    /// Those of the store.
    pub fn has_founded_workspace(&self) -> Result<bool, StoreError> {
        for workspace in self.workspaces()? {
            if self.has_record(workspace.realm, records::HEAD.to_vec())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A sample of the objects that the object store should have, because a manifest has listed (claimed) them. One
    /// that had not been uploaded by the time of its claim is left out, since it may never have arrived.
    ///
    /// # Errors
    /// Those of the store.
    pub fn some_claimed(&self) -> Result<Vec<ObjectName>, StoreError> {
        let mut names = Vec::new();
        let mut workspaces = self.workspaces()?;
        workspaces.truncate(SAMPLE_WORKSPACES);
        for some in workspaces.chunks(WORKSPACES_AT_ONCE) {
            for (workspace, found) in some.iter().zip(self.first_pages(some, None)?) {
                let claims = found.iter().filter_map(|record| claim(&workspace.realm, record));
                let uploaded = claims.filter(|claim| claim.was_stored != Some(false));
                names.extend(uploaded.map(|claim| claim.name));
                if names.len() >= SAMPLE_OBJECTS {
                    return Ok(names);
                }
            }
        }
        Ok(names)
    }

    /// The first records of each workspace's objects. In the workspace of the object `after`, they are those that
    /// follow it. A scan runs on past the object records, so the pages are small.
    fn first_pages(
        &self,
        workspaces: &[DirectoryEntry],
        after: Option<&ObjectName>,
    ) -> Result<Vec<Records>, StoreError> {
        let after = after.and_then(ObjectName::split);
        wait_all(workspaces, |DirectoryEntry { realm, .. }, done| {
            let from = match after {
                // The appended zero gives the smallest key after that object's, as in `records::key_after`.
                Some((last, group, hash)) if ObjectName::realm_prefix(realm) == last => {
                    [OBJECT, &group, &hash, &[0]].concat()
                }
                _ => OBJECT.to_vec(),
            };
            self.0
                .scan(Partition::main(realm.clone()), from, SAMPLE_BYTES, done);
        })
    }

    /// The workspace that an object's name belongs to, whether or not the object has a record.
    ///
    /// # Errors
    /// Those of the store.
    pub fn realm_of(&self, name: &ObjectName) -> Result<Option<RealmId>, StoreError> {
        name.split().map_or(Ok(None), |(prefix, ..)| self.realm(prefix))
    }

    fn workspaces(&self) -> Result<Vec<DirectoryEntry>, StoreError> {
        wait(|done| self.0.names(Names::Realms, done))
    }

    /// The inverse of [`ObjectName::realm_prefix`]; `None` if a hashed prefix matches no workspace.
    fn realm(&self, prefix: &str) -> Result<Option<RealmId>, StoreError> {
        let Some(hash) = ObjectName::realm_hash(prefix) else {
            return Ok(Some(RealmId(prefix.into())));
        };
        // The hash in the prefix is also the workspace's key in the directory.
        let key = DirectoryKey {
            kind: DirectoryKind::Realm,
            name: hash.to_vec(),
        };
        let mut found = wait(|done| self.0.lookup(vec![key], done))?;
        Ok(found.pop().flatten().map(|entry| entry.realm))
    }

    /// Whether the realm's main partition has a record with this key.
    fn has_record(&self, realm: RealmId, key: Vec<u8>) -> Result<bool, StoreError> {
        Ok(self.get(Partition::main(realm), key)?.is_some())
    }

    fn get(&self, partition: Partition, key: Vec<u8>) -> Result<Option<Bytes>, StoreError> {
        wait(|done| self.0.get(partition, key, done))
    }

    /// A page of the claimed objects of one workspace or of all, beginning after `after`, and ascending within each
    /// workspace. `count` is a minimum, which only the last page may fall short of. Workspaces that are being deleted
    /// are left out.
    pub fn claimed(
        &self,
        workspace: Option<&RealmId>,
        after: Option<&ObjectName>,
        count: usize,
    ) -> Result<Vec<ClaimedObject>, StoreError> {
        let mut entries = match workspace {
            Some(realm) => {
                let mut found = wait(|done| self.0.lookup(vec![realm_key(realm)], done))?;
                Vec::from_iter(found.pop().flatten())
            }
            None => self.workspaces()?,
        };
        entries.retain(|entry| entry.value != DELETING);
        entries.sort_by_cached_key(|entry| ObjectName::realm_prefix(&entry.realm));
        if let Some((last, ..)) = after.and_then(ObjectName::split) {
            entries.retain(|entry| *ObjectName::realm_prefix(&entry.realm) >= *last);
        }

        let mut claims = Vec::new();
        for some in entries.chunks(WORKSPACES_AT_ONCE) {
            for (DirectoryEntry { realm, .. }, mut page) in some.iter().zip(self.first_pages(some, after)?) {
                loop {
                    claims.extend(page.iter().filter_map(|record| claim(realm, record)));
                    if claims.len() >= count {
                        return Ok(claims);
                    }
                    let Some((last, _)) = page.last().filter(|(key, _)| key.starts_with(OBJECT)) else {
                        break;
                    };
                    let from = records::key_after(last);
                    page = wait(|done| {
                        self.0
                            .scan(Partition::main(realm.clone()), from, PAGE_BYTES, done)
                    })?;
                }
            }
        }
        Ok(claims)
    }

    /// As [`References::realm_of`], but `name` may also be a part of a multipart upload. A part belongs to the
    /// workspace that has the upload's record.
    pub fn user_of(&self, name: &ObjectName) -> Result<Option<RealmId>, StoreError> {
        let Some((id, _)) = name.as_part() else {
            return self.realm_of(name);
        };
        for DirectoryEntry { realm, .. } in self.workspaces()? {
            // An upload's id contains a checksum of its workspace, which `tagged` recomputes. The store is asked only
            // if that matches.
            if tagged(id, &realm) == id && self.has_record(realm.clone(), Upload::record_key(id))? {
                return Ok(Some(realm));
            }
        }
        Ok(None)
    }
}
