//! Fills an archive with its members. The records are read before the objects, so the archive has every object that they
//! claim, unless it is collected meanwhile or `--database-only` is given. The export names the claimed objects that are
//! missing and the tenants that are not whole.

use super::{Export, Findings, WriteError};
use crate::backup::contents::changed_objects::{self, Suspects};
use crate::backup::contents::holdings::{self, SettingsOf};
use crate::backup::contents::left_out::{self, LeftOut};
use crate::backup::contents::missing_objects::AbsentObjects;
use crate::backup::contents::records::Records;
use crate::backup::contents::{object_transfer, setup};
use crate::backup::format::manifest::{Draft, Label};
use crate::backup::format::writer::Writer;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::lineage::subject::name_of;
use crate::backup::reporter::Reporter;
use crate::failure::Failure;
use crate::protocols::weald::{blob, workspace};
use crate::server::transfer::describe;
use crate::server::transfer::export::{self as relay, Claim};
use drover_backends::objects::BlobStore;
use drover_engine::trueseal;
use drover_storage::RealmId;
use drover_storage::archive::{CHUNK_BYTES, Item, each_item};
use drover_storage::blob::{Object, ObjectName};
use drover_storage::stream::Kind;
use std::cell::RefCell;
use std::collections::HashSet;
use std::io::{self, BufWriter, Read, Write};

/// What an export notes of each object in the object store.
#[derive(Default)]
struct Inventory {
    /// The encoded list of the objects. It is appended to the archive's state, the summary against which the next
    /// increment is computed.
    state: Vec<u8>,
    /// The [version](PreviousArchive::version) of each object, and the [mark](PreviousArchive::damage_mark) of each
    /// damaged one.
    versions: Vec<u8>,
    /// A hash of each object's name and length.
    seen: HashSet<[u8; 8]>,
    /// The objects that may be damaged.
    suspects: Suspects,
}

impl Inventory {
    fn note(&mut self, previous: &PreviousArchive, object: &Object) {
        let name = object.name.as_str();
        previous.state.note_object(name, object.bytes, &mut self.state);
        self.versions.extend(previous.version(object));
        self.seen.insert(previous.hash(name, object.bytes));
    }
}

impl Export<'_> {
    /// Writes the members in order: the records, the objects, the key files and the manifest.
    pub(super) fn write_members(&self, destination: &mut dyn Write) -> Result<Findings, WriteError> {
        let workspace = self.subject.workspace.as_ref();
        let reporter = self.access.reporter;
        let time_ms = workspace::now_ms();
        let mut archive = Writer::new(
            BufWriter::with_capacity(256 << 10, destination),
            reporter.progress("exporting"),
        );

        let previous = &self.previous;
        let mut left_out = previous
            .label
            .as_ref()
            .and_then(|it| it.left_out.clone())
            .unwrap_or_default();
        let ((objects, state), recheck) = self.origin.read_consistently(workspace, previous, |records| {
            // Opening the object store creates the default blob folder, so it waits until the records were found.
            let objects = if self.subject.database_only {
                None
            } else {
                Some(self.objects(&records)?)
            };
            let state = self.add_records(records, &mut left_out, &mut archive)?;
            Ok::<_, WriteError>((objects, state))
        })?;

        // Only a chain refuses clones. This follows the records, so that it covers every message among them.
        let is_in_chain = self.label.first_chain > 0;
        let last_message = if is_in_chain {
            self.origin.last_message()?
        } else {
            None
        };

        let mut inventory = Inventory::default();
        if let Some(objects) = &objects {
            self.add_objects(objects, &mut inventory, &mut archive)?;
        }

        self.origin.refuse_if_replaced(self.subject.identity.as_ref())?;
        // A workspace that was deleted meanwhile may have lost records or objects before they were read.
        let deleted_workspaces = self
            .origin
            .deleted_since(&recheck, workspace, objects.is_some())?;
        let mut findings = Findings {
            left_out: self.confirm_left_out(left_out, &deleted_workspaces)?,
            ..Findings::default()
        };
        if let Some(objects) = &objects {
            findings.absent = self.find_absent_in(objects, &inventory)?;
            let changes =
                inventory
                    .suspects
                    .examine(self.access, self.origin, objects, workspace, &self.earlier)?;
            for damaged in &changes.damaged {
                inventory.versions.extend(previous.damage_mark(&damaged.name));
            }
            findings.absent.damaged = changes.damaged;
            findings.has_changed_objects = changes.has_others;
        }

        // The archive of one workspace may be handed to that workspace's owner, so it gets none of the relay's keys or
        // settings.
        let collected = match workspace {
            Some(_) => setup::KeysAndSettings::default(),
            None => setup::collect(
                self.relay_config(),
                self.access.key.is_set(),
                self.subject.database_only,
                reporter,
            ),
        };
        for (name, key) in &collected.keys {
            archive.add(&format!("keys/{name}"), key.len() as u64, &key[..])?;
        }

        let settings = match self.relay {
            Some(_) => SettingsOf::Relay,
            None => SettingsOf::Command,
        };
        let draft = Draft {
            label: Label {
                lost: holdings::find_lost(
                    &self.expected,
                    &collected.holdings,
                    &collected.unread,
                    settings,
                    reporter,
                ),
                holds: Some(collected.holdings),
                key_left_in: collected.key_left_in,
                unread: collected.unread,
                left_out: Some(findings.left_out.clone()),
                last_message,
                ..self.label(time_ms, &findings.absent)
            },
            workspace: workspace.map(|realm| name_of(realm).into()),
            deleted: deleted_workspaces,
            keys_left_out: collected.files_left_out,
            state: [state, inventory.state].concat(),
            versions: inventory.versions,
            setup: collected.setup,
        };
        archive.finish(Some(draft))?;
        Ok(findings)
    }

    /// Adds the records that have changed since the previous archive. Returns an encoded summary of all current
    /// records, against which the next increment is computed.
    fn add_records(
        &self,
        records: Records<'_>,
        left_out: &mut LeftOut,
        archive: &mut Writer<impl Write>,
    ) -> Result<Vec<u8>, WriteError> {
        let mut add = |chunk: &[u8]| -> io::Result<()> {
            each_item(chunk, |item| {
                left_out::note(left_out, item);
                warn_if_unfinished_inbox(item, self.access.reporter);
                Ok(())
            })?;
            archive.add_chunk(chunk)
        };

        let state = match records {
            Records::Store(store, source) => {
                let workspace = self.subject.workspace.as_ref();
                relay::read(
                    store,
                    source,
                    workspace,
                    &self.previous.state,
                    CHUNK_BYTES,
                    &mut add,
                )?
            }
            Records::Streamed { incoming, .. } => incoming.read(&mut add)?,
        };
        state.ok_or_else(|| Failure::usage("there is no workspace of that name").into())
    }

    /// Returns those of the `marked` workspaces that have not been deleted, and warns of each.
    fn confirm_left_out(&self, marked: LeftOut, deleted: &[String]) -> Result<LeftOut, Failure> {
        let mut left_out = LeftOut::new();
        for name in marked {
            let realm = RealmId(name.as_str().into());
            if !deleted.contains(&name) && self.origin.has_workspace(&realm)? {
                self.access.reporter.notice(format_args!(
                    "warning: left out {}: it was being imported. The first export after that import will hold it",
                    describe(&realm)
                ));
                left_out.insert(name);
            }
        }
        Ok(left_out)
    }

    /// Adds the objects that are new or were stored again since the previous archive. Notes them in `inventory`, and
    /// the unchanged objects too. Leaves out unfinished uploads, and objects that the collector deletes meanwhile.
    fn add_objects(
        &self,
        objects: &BlobStore,
        inventory: &mut Inventory,
        archive: &mut Writer<impl Write>,
    ) -> io::Result<()> {
        let previous = &self.previous;
        let inventory = RefCell::new(inventory);
        let mut add = |object: Object, content: &mut dyn Read| {
            let name = object.name.as_str();
            let digest = archive.add(&format!("blobs/{name}"), object.bytes, content)?;
            let mut inventory = inventory.borrow_mut();
            inventory.note(previous, &object);
            if self.may_have_earlier_copy(&object) {
                inventory.suspects.note(&object, digest);
            }
            Ok(())
        };

        let mut were_damaged = Vec::new();
        let prefix = self.subject.workspace.as_ref().map(ObjectName::realm_prefix);
        let wanted = objects
            .list(prefix.as_deref().unwrap_or(""))?
            .filter(|listed| match listed {
                // Only a finished object has a name that splits into realm, scope and hash.
                Ok(object) if object.name.split().is_none() => false,
                // The chain already has this object as it is stored now.
                Ok(object) if previous.holds(object) => {
                    if previous.has_damaged(object.name.as_str()) {
                        were_damaged.push(Ok(object.clone()));
                    } else {
                        inventory.borrow_mut().note(previous, object);
                    }
                    false
                }
                _ => true,
            });
        object_transfer::download(objects, wanted, &mut add)?;

        // A repair need not change an object's modification time, so the damaged ones are read again. They are archived
        // again only once they are intact.
        let mut repaired = Vec::new();
        object_transfer::download(objects, were_damaged.into_iter(), |object, content| {
            let digest = blake3::Hasher::new().update_reader(content)?.finalize();
            if changed_objects::is_intact(&object.name, digest) {
                repaired.push(Ok(object));
            } else {
                let mut inventory = inventory.borrow_mut();
                inventory.note(previous, &object);
                inventory.suspects.note(&object, digest);
            }
            Ok(())
        })?;
        object_transfer::download(objects, repaired.into_iter(), &mut add)?;

        // Check that the object store is still there. If its folder had vanished, the listing would just have ended
        // early, without an error.
        objects.probe()
    }

    /// Whether an earlier archive may hold a copy of the object. An increment knows that an object is new, unless some
    /// were missing from the previous archive and may have been put back. A full archive cannot tell.
    fn may_have_earlier_copy(&self, object: &Object) -> bool {
        match &self.previous.label {
            Some(label) => {
                label.missing_objects > 0 || self.previous.lists(object.name.as_str(), object.bytes)
            }
            None => !self.earlier.is_empty(),
        }
    }

    /// Opens the object store. Fails if it is empty although workspaces claim objects, as happens when its volume is
    /// not mounted.
    fn objects(&self, records: &Records<'_>) -> Result<BlobStore, Failure> {
        let config = self.access.config;
        let workspace = &self.subject.workspace;
        let objects = blob::open_existing(config)?;

        let lacks_claimed = match records {
            _ if self.allows_missing => false,
            Records::Store(store, _) => workspace.is_none() && blob::lacks_claimed(*store, &objects),
            Records::Streamed { some_claimed, .. } => blob::lacks_all(&objects, some_claimed),
        };
        if lacks_claimed && objects.list("").is_ok_and(|mut all| all.next().is_none()) {
            let failure = blob::unavailable(config, &io::Error::other(blob::LACKS_CLAIMED));
            return Err(Failure::unavailable(format!(
                "{failure}, or pass --database-only or --allow-missing"
            )));
        }
        Ok(objects)
    }

    /// Finds the objects that workspaces have claimed (told the relay to keep), but that the object store lacks. This
    /// is used after a failed export. Such an export leaves no [`Inventory`] of the objects that it saw, so the object
    /// store is listed again.
    pub(super) fn find_absent(&self) -> Result<AbsentObjects, Failure> {
        if self.subject.database_only {
            return Ok(AbsentObjects::default());
        }
        let objects = blob::open_existing(self.access.config)?;
        let workspace = self.subject.workspace.as_ref();

        let mut absent = self.find_absent_in(&objects, &Inventory::default())?;
        absent.damaged = changed_objects::found_earlier(self.access, self.origin, workspace, &self.earlier)?;
        Ok(absent)
    }

    fn find_absent_in(&self, objects: &BlobStore, inventory: &Inventory) -> Result<AbsentObjects, Failure> {
        let workspace = self.subject.workspace.as_ref();
        let was_seen = |claim: &Claim| {
            inventory
                .seen
                .contains(&self.previous.hash(&claim.name, claim.bytes))
        };
        AbsentObjects::find(
            self.access,
            self.origin,
            objects,
            workspace,
            &self.earlier,
            was_seen,
        )
    }

    /// The label of an archive whose export began at this time.
    fn label(&self, time_ms: u64, absent: &AbsentObjects) -> Label {
        let identity = self.subject.identity.as_ref();
        let storage = self.access.config.storage();
        Label {
            follows: self.previous.label.as_ref().map(|it| it.id.clone()),
            owner: identity.map(|it| it.id.clone()),
            instance: identity.and_then(|it| it.instance.clone()),
            name: self.to.name().map(Into::into),
            time_ms: Some(time_ms),
            missing_objects: absent.lost_count() as u64,
            damaged_objects: Some(absent.damaged.len() as u64),
            objects_left_in: self.subject.database_only.then(|| storage.to_string()),
            ..self.label.clone()
        }
    }
}

/// Warns if `item` is the marker of an inbox whose import had not finished when it was exported.
fn warn_if_unfinished_inbox(item: Item<'_>, reporter: &dyn Reporter) {
    if let Item::Record { stream, seq, id, .. } = item
        && stream.kind == Kind::INBOX
        && (seq, id) == trueseal::transfer::UNFINISHED
    {
        let realm = trueseal::transfer::realm_of(drover_wire::trueseal::Key(stream.key));
        reporter.notice(format_args!(
            "warning: {} is not whole in this backup: its import has not finished",
            describe(&realm)
        ));
    }
}
