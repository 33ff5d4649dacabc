//! What the control records in the export of a live store say about their workspaces: which messages cannot have been
//! deleted, and which workspaces were rewritten while the export read them.
//!
//! Only three things delete a group's records, and each commits a control record first. A DROP stores its barrier, and
//! deletes only envelopes below it. An import stores the mark `UNFINISHED`, and later raises `FIRST_SEQ`. A removal sets
//! the state `Deleting`. **Whatever else comes to delete such records has to end the promise that is given here.**

use super::incarnations::{Incarnation, Incarnations, short_hash};
use super::transfer::partition_named;
use crate::weald::log::drops::{anchors_partition, barrier_in};
use crate::weald::realm::records::{self, FIRST_SEQ, SALT, TENANT_POLICY, UNFINISHED};
use crate::weald::realm::tenant_policy::{State, TenantPolicy};
use drover_storage::archive::{Interpreter, Item, Promise};
use drover_storage::control::{DirectoryEntry, DirectoryKind, Write};
use drover_storage::stream::{Kind, Stream};
use drover_storage::{Partition, RealmId, Store, StoreError, wait};
use drover_wire::id::{GroupId, Hash};
use std::collections::{BTreeMap, HashMap};

/// The workspaces of an export, as the control records in its archive show them.
#[derive(Default)]
pub struct ExportedWorkspaces {
    workspaces: BTreeMap<RealmId, Workspace>,
    owners: HashMap<GroupId, RealmId>,
    /// The highest barrier of each group that has had a DROP, by the name of the partition that records its DROPs.
    barriers: HashMap<RealmId, u64>,
}

#[derive(Default)]
struct Workspace {
    incarnation: Incarnation,
    /// Whether an import has begun to write the workspace, and has not finished.
    is_unfinished: bool,
    /// Whether a record that matters here cannot be decoded.
    is_damaged: bool,
}

impl ExportedWorkspaces {
    fn note_record(&mut self, name: &str, key: &[u8], value: &[u8]) {
        let Some(partition) = partition_named(name) else {
            return;
        };
        let is_main = partition.part.is_empty();
        let workspace = self.workspaces.entry(partition.realm).or_default();

        match key {
            SALT if is_main => workspace.incarnation.created = short_hash(value),
            FIRST_SEQ if is_main => workspace.incarnation.imported = Some(short_hash(value)),
            UNFINISHED if is_main => workspace.is_unfinished = true,
            TENANT_POLICY if is_main => match records::get::<TenantPolicy>(value) {
                Ok(tenant_policy) => workspace.incarnation.deleting = tenant_policy.state == State::Deleting,
                Err(_) => workspace.is_damaged = true,
            },
            _ => match barrier_in(key, value) {
                Ok(Some(barrier)) => {
                    let highest = self.barriers.entry(RealmId(name.into())).or_default();
                    *highest = barrier.max(*highest);
                }
                Ok(None) => {}
                Err(_) => workspace.is_damaged = true,
            },
        }
    }
}

impl Interpreter for ExportedWorkspaces {
    fn note(&mut self, item: Item<'_>) {
        match item {
            Item::Control {
                partition,
                key,
                value,
            } => self.note_record(partition, key, value),
            Item::Name {
                kind: DirectoryKind::Group,
                name,
                owner,
                ..
            } => {
                if let Some(group) = GroupId::from_slice(name) {
                    self.owners.insert(group, RealmId(owner.into()));
                }
            }
            _ => {}
        }
    }

    /// The promise leaves out all below the barrier, because no record says whether a DROP is still deleting there. After
    /// a DROP has ended, only its anchors are left to read.
    fn promise(&self, stream: Stream) -> Option<Promise> {
        let group = GroupId(stream.key);
        let realm = self.owners.get(&group)?;
        let workspace = self.workspaces.get(realm)?;
        let Incarnation {
            created,
            imported,
            deleting,
        } = &workspace.incarnation;
        if created.is_empty() || *deleting || workspace.is_unfinished || workspace.is_damaged {
            return None;
        }

        let barrier = self.barriers.get(&anchors_partition(realm, &group).name());
        let kept_from = match stream.kind {
            Kind::ENVELOPES => barrier.copied().unwrap_or(0),
            Kind::HANDSHAKES => 0,
            _ => return None,
        };
        let imported = imported.as_deref().unwrap_or_default();
        Some(Promise {
            kept_from,
            incarnation: Hash::of(&[created.as_bytes(), imported.as_bytes()]),
        })
    }

    /// Gives each workspace that is no longer the archived one the form that an interrupted import leaves: it has the mark
    /// `UNFINISHED`, and no entry in the directory. No release serves such a workspace or deletes its objects, and a later
    /// import replaces it. A deleted workspace is marked too, since it may be imported again before the export ends.
    fn withhold_rewritten(
        &self,
        store: &dyn Store,
        directory: &mut Vec<DirectoryEntry>,
    ) -> Result<Vec<(RealmId, Write)>, StoreError> {
        let now = Incarnations::read(store, None)?;
        let listed = directory.iter().filter(|it| it.key.kind == DirectoryKind::Realm);
        let mut listed: HashMap<_, _> = listed.map(|it| (it.realm.clone(), it.value.clone())).collect();

        let mut marks = Vec::new();
        for (realm, workspace) in &self.workspaces {
            if workspace.is_unfinished {
                listed.remove(realm);
                continue;
            }
            // Without a salt, the records are the remains of a workspace that does not exist.
            let archived = Some(&workspace.incarnation);
            if workspace.incarnation.created.is_empty()
                || now.get(realm) == archived
                || Incarnations::read(store, Some(realm))?.get(realm) == archived
            {
                continue;
            }

            // The mark keeps the value of the directory's entry, as the import's own mark does.
            let own_mark = wait(|done| store.get(Partition::main(realm.clone()), UNFINISHED.into(), done))?;
            let value = listed.remove(realm).or(own_mark).unwrap_or_default();
            marks.push((realm.clone(), records::put_raw(UNFINISHED.into(), value)));
        }

        directory.retain(|it| it.key.kind != DirectoryKind::Realm || listed.contains_key(&it.realm));
        Ok(marks)
    }
}
