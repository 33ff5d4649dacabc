//! Deletes a workspace from the store, in steps of bounded size. It blocks, so a relay runs it beside its shards.
//!
//! The workspace is first *marked*: its state becomes [`State::Deleting`], and so does the value of its directory entry,
//! by which an interrupted removal is found. The removal empties the streams of its groups, hands their ids to a
//! *placeholder* realm so that nobody can claim them again, and clears its partitions with the names that their records
//! hold. The last commit frees the workspace's name. Media objects are not in the store: the caller deletes them first.

pub use crate::weald::tenant::deletion::last_batch;

use crate::core::wake::WakeHandle;
use crate::weald::control::bundles::invites_partition;
use crate::weald::control::keys::packages_partition;
use crate::weald::control::wake::handle_key;
use crate::weald::control::wrap::{WRAP, wraps_partition};
use crate::weald::limits::DELETES_PER_COMMIT;
use crate::weald::log::drops::anchors_partition;
use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::ledger::Ledger;
use crate::weald::realm::names::placeholder;
use crate::weald::realm::records::WakeRow;
use crate::weald::realm::retention::chains_partition;
use crate::weald::realm::tenant_policy::{State, TenantPolicy};
use crate::weald::realm::{GENERATION, records};
use crate::weald::tenant::deletion::mark;
use crate::weald::tenant::meter::totals_partition;
use bytes::Bytes;
use drover_storage::blob::UploadId;
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind, Names, Outcome, Write};
use drover_storage::stream::{Delete, Kind, Part, Stream};
use drover_storage::{Generation, Partition, RealmId, Store, StoreError, UNLISTED_KINDS, wait};
use drover_wire::id::GroupId;

/// The key of a record in the main partition that lists the group ids which are being handed to the placeholder realm,
/// which keeps them from being claimed again. With it, an interrupted removal can finish that handover.
const RETIRING: &[u8] = b"retiring";
/// Records deleted per commit.
const RECORDS_PER_COMMIT: usize = 128;
/// The most directory names that one commit releases. A database needs separate conditional writes for each name.
const NAMES_PER_COMMIT: usize = 32;
/// Bytes of records read at once.
const PAGE_BYTES: usize = 256 << 10;

fn writes(writes: impl IntoIterator<Item = Write>) -> ControlBatch {
    ControlBatch {
        writes: writes.into_iter().collect(),
        ..ControlBatch::default()
    }
}

/// Deletes the workspace's messages, records and names from a store that no relay has open. Blocks. The workspace stays
/// listed until the last step. An interrupted removal can be repeated, or is finished by the next relay.
///
/// # Errors
/// The store failed.
pub fn remove(store: &dyn Store, realm: &RealmId) -> Result<(), StoreError> {
    let removal = Removal {
        store,
        realm,
        generation: GENERATION,
        pause: &|| Ok(()),
        deletes_ranges: false,
    };

    let tenant_policy = TenantPolicy {
        state: State::Deleting,
        ..TenantPolicy::default()
    };
    let mut marked = mark(realm);
    marked.writes.push(tenant_policy.record());
    removal.commit(removal.main(), marked)?;

    removal.clear()?;
    removal.release_strays()?;
    removal.commit(removal.main(), last_batch(realm))
}

/// The workspace's multipart uploads, whose parts are not under its prefix in the object store. Blocks.
///
/// # Errors
/// The store failed.
pub fn uploads(store: &dyn Store, realm: &RealmId) -> Result<Vec<UploadId>, StoreError> {
    let mut uploads = Vec::new();
    each_page(store, &Partition::main(realm.clone()), Ledger::UPLOAD, |page| {
        let ids = page
            .iter()
            .filter_map(|(key, _)| key.strip_prefix(Ledger::UPLOAD));
        uploads.extend(ids.filter_map(|id| id.try_into().ok().map(UploadId)));
        Ok(())
    })?;
    Ok(uploads)
}

/// Removes a workspace that is marked as being deleted. Nobody else may write to the workspace meanwhile. The methods
/// block, and can be repeated after a failure.
pub struct Removal<'a> {
    /// The store.
    pub store: &'a dyn Store,
    /// The workspace.
    pub realm: &'a RealmId,
    /// The generation under which this node serves the workspace.
    pub generation: Generation,
    /// Called before each write. It may wait, or end the removal with an error.
    pub pause: &'a dyn Fn() -> Result<(), StoreError>,
    /// Whether a stream is emptied by one range deletion instead of page by page. That suits the embedded store, which
    /// writes the deletion of any range as one small record. If it deleted page by page, its compaction would copy the
    /// remaining records just before they are deleted too.
    pub deletes_ranges: bool,
}

impl Removal<'_> {
    /// Deletes all of the workspace except its salt, its policy (state and limits) and its own directory entry. Those
    /// let it still be found and loaded as being deleted, until [`last_batch`] removes them. The work depends only on
    /// the workspace's own size.
    ///
    /// # Errors
    /// The store failed, or `pause` did.
    pub fn clear(&self) -> Result<(), StoreError> {
        let realm = self.realm;
        // This commit also acts as a barrier. The store applies a realm's commits and claims in order, so the reads
        // below see everything that the workspace's shard submitted earlier.
        self.commit(self.main(), mark(realm))?;

        // An earlier attempt may have ended after it released some group ids, but before the placeholder claimed them.
        if let Some(ids) = wait(|done| self.store.get(self.main(), RETIRING.to_vec(), done))? {
            self.claim_for_placeholder(&ids)?;
        }
        let groups = wait(|done| self.store.names(Names::GroupsOf(realm.clone()), done))?;
        for groups in groups.chunks(NAMES_PER_COMMIT) {
            self.retire_groups(groups.iter().map(|group| group.key.clone()).collect())?;
        }

        // The streams are empty now, so reset the store's count of the workspace's log bytes.
        let usage = Some(0);
        self.append(Vec::new(), usage)?;

        let partitions: [fn(&RealmId) -> Partition; 5] = [
            wraps_partition,
            packages_partition,
            invites_partition,
            chains_partition,
            totals_partition,
        ];
        for partition in partitions.map(|of| of(realm)) {
            // Earlier releases allowed a workspace's name to equal the name of another workspace's partition. If a
            // workspace has this partition's name, the records belong to that workspace and must stay.
            let owner = wait(|done| self.store.lookup(vec![realm_key(&partition.name())], done))?;
            if owner.iter().all(Option::is_none) {
                self.clear_partition(&partition)?;
            }
        }
        self.clear_partition(&self.main()) // this spares the salt and the policy
    }

    /// Releases the invite tokens, wrap tags and push handles that the directory still lists for the workspace.
    /// [`Self::clear`] finds these names only in the workspace's records, so it misses one whose record was never
    /// committed. This reads the whole directory, unless the store knows that none is left.
    ///
    /// # Errors
    /// As [`Self::clear`].
    pub fn release_strays(&self) -> Result<(), StoreError> {
        if !self.store.may_own_unlisted_names(self.realm) {
            return Ok(());
        }

        for kind in UNLISTED_KINDS {
            let entries = self.store.directory(kind)?.into_iter();
            let ours = entries.filter(|entry| entry.realm == *self.realm);
            self.release(&Vec::from_iter(ours.map(|entry| entry.key)))?;
        }
        Ok(())
    }

    fn main(&self) -> Partition {
        Partition::main(self.realm.clone())
    }

    /// Deletes the groups' envelopes, handshakes and DROP records, and hands their ids to the placeholder realm, so
    /// that no workspace can reuse them.
    fn retire_groups(&self, groups: Vec<DirectoryKey>) -> Result<(), StoreError> {
        for group in &groups {
            let group = GroupId::from_slice(&group.name).ok_or(StoreError::Damaged)?;
            for kind in [Kind::ENVELOPES, Kind::HANDSHAKES] {
                self.empty(Stream { kind, key: group.0 })?;
            }
            self.clear_partition(&anchors_partition(self.realm, &group))?;
        }

        let salt = records::put_raw(records::SALT.to_vec(), vec![0; 32]);
        self.commit(Partition::main(placeholder(self.realm)), writes([salt]))?;

        // The ids are noted before their release, so that a removal that is interrupted there can still claim them.
        let ids = Vec::from_iter(groups.iter().flat_map(|group| &group.name).copied());
        self.commit(
            self.main(),
            writes([records::put_raw(RETIRING.to_vec(), ids.clone())]),
        )?;
        self.release(&groups)?;
        self.claim_for_placeholder(&ids)
    }

    /// Makes the placeholder realm the owner of the group ids concatenated in `ids`, so that no workspace can reuse
    /// them. An id that has an owner is left alone.
    fn claim_for_placeholder(&self, ids: &[u8]) -> Result<(), StoreError> {
        let (ids, _) = ids.as_chunks::<{ GroupId::LEN }>();
        let keys = ids.iter().map(|id| DirectoryKey {
            kind: DirectoryKind::Group,
            name: id.to_vec(),
        });
        let placeholder = Partition::main(placeholder(self.realm));
        wait(|done| self.store.claim(placeholder, keys.collect(), done)).map(drop)
    }

    /// Deletes a stream's records: page by page unless [`Self::deletes_ranges`] is set, and what is left as one range.
    fn empty(&self, stream: Stream) -> Result<(), StoreError> {
        let take = |done| self.store.take(self.realm.clone(), stream, self.generation, done);
        let Some(head) = wait(take)? else { return Ok(()) };

        let mut from = 0;
        loop {
            let page = if self.deletes_ranges {
                Ok(Vec::new())
            } else {
                wait(|done| self.store.index(stream, from, DELETES_PER_COMMIT, done))
            };
            match page {
                Ok(page) if page.len() == DELETES_PER_COMMIT => {
                    from = page[DELETES_PER_COMMIT - 1].seq + 1;
                    self.append(vec![Delete::Entries(stream, page)], None)?;
                }
                // Delete the rest as one range. That also removes records that a damaged index cannot list.
                Ok(_) | Err(StoreError::Damaged) => {
                    return self.append(vec![Delete::Range(stream, from.min(head)..=head)], None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes a partition's records, after releasing the directory names that belong to them (invite tokens, push
    /// handles and wrap tags). The records of the workspace's salt and of its state and limits are left for
    /// [`last_batch`].
    fn clear_partition(&self, partition: &Partition) -> Result<(), StoreError> {
        each_page(self.store, partition, &[], |page| {
            for stored in page.chunks(RECORDS_PER_COMMIT) {
                let names = Vec::from_iter(stored.iter().filter_map(|(key, value)| name_in(key, value)));
                if !names.is_empty() {
                    let entries = wait(|done| self.store.lookup(names, done))?.into_iter();
                    let ours = entries.flatten().filter(|entry| entry.realm == *self.realm);
                    self.release(&Vec::from_iter(ours.map(|entry| entry.key)))?;
                }

                let keys = stored.iter().map(|(key, _)| key.clone());
                let keys = keys.filter(|key| key != records::SALT && key != records::TENANT_POLICY);
                self.commit(partition.clone(), writes(keys.map(records::remove)))?;
            }
            Ok(())
        })
    }

    fn release(&self, names: &[DirectoryKey]) -> Result<(), StoreError> {
        for names in names.chunks(NAMES_PER_COMMIT) {
            let batch = ControlBatch {
                directory: names.iter().map(|name| (name.clone(), None)).collect(),
                ..ControlBatch::default()
            };
            self.commit(self.main(), batch)?;
        }
        Ok(())
    }

    fn append(&self, deletes: Vec<Delete>, usage: Option<u64>) -> Result<(), StoreError> {
        (self.pause)()?;
        let part = Part {
            deletes,
            usage,
            ..Part::new(self.realm.clone(), self.generation)
        };
        wait::<()>(|done| {
            let done = Box::new(|outcomes: Vec<_>| done(outcomes.into_iter().collect()));
            self.store.append(vec![part], done);
        })
    }

    fn commit(&self, partition: Partition, batch: ControlBatch) -> Result<(), StoreError> {
        (self.pause)()?;
        match wait(|done| self.store.commit(partition, self.generation, batch, done))? {
            Outcome::Applied => Ok(()),
            Outcome::Refused => Err(StoreError::NotCommitted),
        }
    }
}

/// Visits a partition's records from a key on.
fn each_page(
    store: &dyn Store,
    partition: &Partition,
    from: &[u8],
    mut visit: impl FnMut(&[(Vec<u8>, Bytes)]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut from = from.to_vec();
    loop {
        let mut page = wait(|done| store.scan(partition.clone(), from.clone(), PAGE_BYTES, done))?;
        // A store without paging returns the whole partition each time.
        page.retain(|(key, _)| *key >= from);
        let Some((last, _)) = page.last() else {
            return Ok(());
        };
        from = records::key_after(last);
        visit(&page)?;
    }
}

/// The directory name that belongs to a record: an invite's token, a wake registration's handle or a wrap's tag. `None`
/// for any other record.
fn name_in(key: &[u8], value: &[u8]) -> Option<DirectoryKey> {
    if key.starts_with(records::WAKE) {
        let row: WakeRow = records::get(value).ok()?;
        return Some(handle_key(&WakeHandle(row.handle)));
    }

    let kinds = [
        (records::INVITE, DirectoryKind::Token),
        (WRAP, DirectoryKind::WrapTag),
    ];
    kinds.into_iter().find_map(|(prefix, kind)| {
        let name = key.strip_prefix(prefix)?.to_vec();
        Some(DirectoryKey { kind, name })
    })
}
