//! Read access to the configured store, whether or not a relay is serving from it.
//!
//! A database is read live, and a stopped relay's embedded store directly. A running relay locks its embedded store, so
//! an export has it [send](stream) the records.

use crate::backup::format::manifest::Position;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::lineage::subject::name_of;
use crate::backup::reporter::Reporter;
use crate::backup::scratch;
use crate::config::Config;
use crate::failure::{Failure, Kind};
use crate::server::identity::Identity;
use crate::server::opening::{self, Intent, Opened};
use crate::server::remote::{ask_as_operator, download_as_operator, unexpected};
use crate::server::transfer::describe;
use crate::server::transfer::export::{
    CLAIMS_PAGE, Claim, GROUPS_PAGE, PREVIOUS_FILE, check_leaves_free, claims, group_id, groups, is_importing,
};
use crate::server::transfer::stream::{self, Header, Incoming};
use drover_client::internal::operator::Request;
use drover_engine::weald::tenant::Incarnations;
use drover_storage::archive::{Source, State};
use drover_storage::blob::ObjectName;
use drover_storage::embedded::Embedded;
use drover_storage::{RealmId, Store, StoreError, Timelines};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;
use tempfile::NamedTempFile;

/// How long the relay may take for an answer about its store, or for the next piece of its records.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long the nodes may take to save their usage totals.
const SAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The disk space that the previous archive's state must leave free. That file is small and soon removed, so it may use
/// part of the store's reserve: backups have to go on when a full disk has stopped the clients' writes.
const STATE_RESERVE_BYTES: u64 = Embedded::RESERVE_BYTES / 4;

/// What an export reads.
pub(crate) enum Records<'a> {
    Store(&'a dyn Store, Source),
    /// Records that a running relay is reading from its locked store on the export's behalf.
    Streamed {
        incoming: Incoming,
        /// A sample of the objects that workspaces claim.
        some_claimed: Vec<ObjectName>,
    },
}

/// Which workspaces an export checks again after it has read its last object, to notice those that were deleted or
/// imported meanwhile. An *incarnation* is a fingerprint that only creating, importing or deleting the workspace
/// changes.
pub(crate) enum Recheck {
    /// No workspace can be deleted or imported during the export: no relay is running.
    Nothing,
    /// The records came from a snapshot, but the objects are read while the relay runs. So if the export includes
    /// objects, it checks that no workspace was deleted meanwhile.
    Objects(Incarnations),
    /// Every exported workspace is checked for a deletion, which could leave its records incomplete in the archive. The
    /// export of a single workspace also checks for an import.
    Everything(Incarnations),
}

fn unreadable(store: &dyn Store, error: StoreError) -> Failure {
    Failure::unavailable(format!("cannot read the relay's data: {}", error.explain(store)))
}

/// An export's access to the store, which is either direct or through the relay that has locked it.
pub(crate) struct Origin<'a> {
    config: &'a Config,
    store: Opened,
    reporter: &'a dyn Reporter,
}

impl<'a> Origin<'a> {
    pub(crate) fn open(config: &'a Config, reporter: &'a dyn Reporter) -> Result<Self, Failure> {
        opening::open(config, Intent::ReadAll).map(|store| Self {
            config,
            store,
            reporter,
        })
    }

    /// Asks all nodes to write the workspaces' latest usage counters to the database, so that the archive includes
    /// them. Does nothing if no node can be reached. An embedded store needs no such request, because its relay saves
    /// the counters before it supplies the records.
    pub(crate) fn save_totals(&self) {
        if !matches!(self.store, Opened::Shared(_)) {
            return;
        }
        let body = json!({ "save_totals": true }).to_string();
        let request = Request::new("POST", "/export", &body).waiting(SAVE_TIMEOUT);
        let answer = ask_as_operator(self.config, request)
            .ok()
            .and_then(|answer| serde_json::from_str::<serde_json::Value>(&answer.body).ok());
        if answer.is_some_and(|answer| answer["totals_saved"] == false) {
            self.reporter.notice(format_args!(
                "warning: a node did not save its latest usage, so the archive's totals may be lower"
            ));
        }
    }

    /// Whether nothing can change the store.
    pub(crate) fn is_frozen(&self) -> bool {
        matches!(self.store, Opened::Exclusive(_))
    }

    /// Whether a running relay holds the embedded store.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self.store, Opened::InUse)
    }

    /// Calls `read_directly` with the store or, if a relay has locked the store, asks that relay for the JSON field
    /// named by `field`. For a paged answer, `after` is the last name of the previous page.
    fn ask<T: DeserializeOwned>(
        &self,
        field: &str,
        workspace: Option<&RealmId>,
        after: Option<&str>,
        read_directly: impl FnOnce(&dyn Store) -> Result<T, StoreError>,
    ) -> Result<T, Failure> {
        self.try_ask(field, workspace, after, read_directly)?
            .ok_or_else(not_served)
    }

    /// As [`Self::ask`], but returns `None` if the running relay is of a release that does not know the field.
    fn try_ask<T: DeserializeOwned>(
        &self,
        field: &str,
        workspace: Option<&RealmId>,
        after: Option<&str>,
        read_directly: impl FnOnce(&dyn Store) -> Result<T, StoreError>,
    ) -> Result<Option<T>, Failure> {
        if let Some(store) = self.store.store() {
            return read_directly(store)
                .map(Some)
                .map_err(|error| unreadable(store, error));
        }

        // `detailed` affects only the field `claims`. `incarnations` makes even the oldest relays answer a query, in which
        // the missing field then shows their age.
        let mut body = json!({ "workspace": workspace.map(name_of), "after": after, "incarnations": true, "detailed": true });
        body[field] = true.into();
        let request = Request::new("POST", "/export", &body.to_string()).waiting(SNAPSHOT_TIMEOUT);
        let answer = ask_as_operator(self.config, request);
        let _relay = crate::base::file_user::for_relay();
        let answer = match answer {
            Ok(answer) => answer,
            // The relay may have stopped since the export began, in which case its store can now be opened.
            Err(failure) => match opening::open(self.config, Intent::ReadAll) {
                Ok(Opened::Exclusive(store)) => {
                    return read_directly(&*store)
                        .map(Some)
                        .map_err(|error| unreadable(&*store, error));
                }
                _ => return Err(failure),
            },
        };

        let mut fields: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        match (answer.status, fields.get_mut(field)) {
            (200, Some(value)) => serde_json::from_value(value.take())
                .map(Some)
                .map_err(|_| unexpected(&answer)),
            (200 | 404, _) => Ok(None),
            _ => Err(unexpected(&answer)),
        }
    }

    pub(crate) fn identity(&self, workspace: Option<&RealmId>) -> Result<Option<Identity>, Failure> {
        self.ask("identity", workspace, None, |store| {
            Identity::read(store, workspace)
        })
    }

    /// Calls `visit` for each object that a workspace claims, that is, has told the relay to keep.
    pub(crate) fn claims(
        &self,
        workspace: Option<&RealmId>,
        mut visit: impl FnMut(Claim),
    ) -> Result<(), Failure> {
        let mut after = None::<String>;
        loop {
            let read = |store: &dyn Store| claims(store, workspace, after.as_deref());
            let page = self.ask("claims", workspace, after.as_deref(), read)?;
            let is_last_page = page.len() < CLAIMS_PAGE;
            after = page.last().map(|last| last.name.clone());

            for claim in page {
                visit(claim);
            }
            if is_last_page {
                return Ok(());
            }
        }
    }

    /// The store's timelines. `None` if a relay of release 0.13.0 or earlier is running on it.
    fn timelines(&self) -> Result<Option<Timelines>, Failure> {
        self.try_ask("timelines", None, None, |store| store.timelines())
    }

    /// Where the store has last stored a message, if it knows that.
    pub(crate) fn last_message(&self) -> Result<Option<Position>, Failure> {
        let timelines = self.timelines()?.unwrap_or_default();
        let latest = timelines.into_iter().max_by_key(|(_, commit)| *commit);
        Ok(latest.map(|(timeline, commit)| Position { timeline, commit }))
    }

    /// Whether the store never had a message that was stored before `archive`, one of its own, was written. It is then a
    /// clone of the archived store, or was rolled back.
    ///
    /// A database is never behind, since a clone of a node's disk reads the same keyspace.
    pub(crate) fn is_behind(
        &self,
        archive: &PreviousArchive,
        workspace: Option<&RealmId>,
    ) -> Result<bool, Failure> {
        if matches!(self.store, Opened::Shared(_)) {
            return Ok(false);
        }

        let archived = archive
            .label
            .as_ref()
            .and_then(|label| label.last_message.as_ref());
        if let Some(archived) = archived
            && let Some(timelines) = self.timelines()?
        {
            let reached = timelines.get(&archived.timeline);
            return Ok(reached.is_none_or(|commit| *commit < archived.commit));
        }

        // Release 0.13.0 kept no timelines. The clones that it refused must stay refused after an upgrade, also before
        // the original has stored its next message.
        self.lacks_envelopes(&archive.state, workspace)
    }

    /// Whether `archived`, the state after an archive of this store, lists a Weald envelope whose number the store has
    /// yet to assign in that group.
    fn lacks_envelopes(&self, archived: &State, workspace: Option<&RealmId>) -> Result<bool, Failure> {
        let mut archived_groups_known = 0;
        let mut after = None::<String>;
        loop {
            let read = |store: &dyn Store| groups(store, workspace, after.as_deref());
            let Some(page) = self.try_ask("groups", workspace, after.as_deref(), read)? else {
                // A running relay of release 0.12.0 or earlier cannot tell, and its backups must go on.
                return Ok(false);
            };

            for group in &page {
                let Some(last) = group_id(&group.id).and_then(|id| archived.last_envelope(id.0)) else {
                    continue;
                };
                if group.next_seq.is_some_and(|next_seq| next_seq <= last) {
                    return Ok(true);
                }
                archived_groups_known += 1;
            }

            after = page.get(GROUPS_PAGE - 1).map(|last| last.id.clone());
            if after.is_none() {
                break;
            }
        }

        // A store keeps a group's id even after its workspace is deleted, so it never had a group that it lacks. Only
        // the restore of a deleted workspace releases the ids for a moment, and it may have been killed just then.
        if archived
            .group_count()
            .is_none_or(|count| archived_groups_known >= count)
        {
            return Ok(false);
        }
        Ok(self.try_ask("importing", None, None, is_importing)? != Some(true))
    }

    /// Reads each workspace's incarnation, a fingerprint that only creating, importing or deleting it changes.
    fn incarnations(&self, workspace: Option<&RealmId>) -> Result<Incarnations, Failure> {
        let read = |store: &dyn Store| Incarnations::read(store, workspace);
        self.ask("incarnations", workspace, None, read)
    }

    /// Returns the realm ids of the workspaces that were deleted while the export read them, and tells the operator of
    /// each. Fails if this is the export of a single workspace, and that was deleted or imported
    /// meanwhile. `has_objects` tells whether the archive includes media objects.
    pub(crate) fn deleted_since(
        &self,
        recheck: &Recheck,
        workspace: Option<&RealmId>,
        has_objects: bool,
    ) -> Result<Vec<String>, Failure> {
        let before = match recheck {
            // The records came from a snapshot, so only the archive's objects can be incomplete.
            Recheck::Objects(before) if has_objects && !before.is_empty() => before,
            Recheck::Everything(before) => before,
            _ => return Ok(Vec::new()),
        };
        let now = self.incarnations(workspace)?;
        let changed = match recheck {
            // An import cannot change a snapshot's records, so only a deletion, which removes objects, matters here.
            Recheck::Objects(_) => before.gone(&now),
            _ => before.changed(&now),
        };

        let mut deleted = Vec::new();
        for name in changed {
            let realm = RealmId(name.into());
            if workspace.is_some() {
                return Err(Failure::unavailable(format!(
                    "{} was deleted or imported during the export, and could be incomplete in it. Export again",
                    describe(&realm)
                )));
            }

            // A workspace that is being imported can be absent from `now`, just like a deleted one. Only reading it by
            // name tells the two apart. The archive holds an imported one as it was before, or has left it out.
            if before.was_deleted(name, &self.incarnations(Some(&realm))?) {
                self.reporter.notice(format_args!(
                    "left out {}: it was deleted during the export",
                    describe(&realm)
                ));
                deleted.push(name.into());
            }
        }
        Ok(deleted)
    }

    /// Fails if `import --replace` has begun on a database since `before` was read. The import empties every table, so
    /// the export may have found streams without their records. An embedded store is locked against such an import.
    pub(crate) fn refuse_if_replaced(&self, before: Option<&Identity>) -> Result<(), Failure> {
        if !matches!(self.store, Opened::Shared(_)) {
            return Ok(());
        }

        // Only opening the keyspace again shows an import that has not finished.
        let now = Self::open(self.config, self.reporter)?.identity(None)?;
        let restored_ms = |identity: Option<&Identity>| Some(identity?.instance.as_ref()?.restored_ms);
        if before.is_some() && restored_ms(before) != restored_ms(now.as_ref()) {
            return Err(Failure::unavailable(
                "the store was replaced by an import during the export. Export again",
            ));
        }
        Ok(())
    }

    /// Whether a workspace exists now, whole or with an unfinished import.
    pub(crate) fn has_workspace(&self, realm: &RealmId) -> Result<bool, Failure> {
        Ok(!self.incarnations(Some(realm))?.is_empty())
    }

    /// Calls `reader` with the store's records, and also returns the workspaces that `deleted_since` has to check for a
    /// deletion or an import afterwards.
    ///
    /// If a running relay has locked the store, that relay supplies the records. It leaves out what the chain of
    /// `previous` already holds.
    pub(crate) fn read_consistently<T, E: From<Failure>>(
        &self,
        workspace: Option<&RealmId>,
        previous: &PreviousArchive,
        reader: impl FnOnce(Records<'_>) -> Result<T, E>,
    ) -> Result<(T, Recheck), E> {
        let config = self.config;
        match &self.store {
            Opened::Exclusive(store) => {
                let read = reader(Records::Store(&**store, Source::Frozen))?;
                Ok((read, Recheck::Nothing))
            }
            Opened::Shared(store) => {
                // The file holds each realm's control records until a second reading shows that they did not change.
                let scratch =
                    tempfile::tempfile().map_err(|error| scratch::failure(Kind::Unavailable, &error))?;
                let recheck = Recheck::Everything(self.incarnations(workspace)?);
                let read = reader(Records::Store(&**store, Source::Live(scratch)))?;
                Ok((read, recheck))
            }
            Opened::InUse => {
                // Locking the data folder lets only one export at a time use the files there. Not every file system has
                // locks, so an error is ignored.
                let data_dir = File::open(config.data_dir()).map_err(failed)?;
                if matches!(data_dir.try_lock(), Err(fs::TryLockError::WouldBlock)) {
                    self.reporter
                        .notice(format_args!("waiting for another export of this relay"));
                    let _ = data_dir.lock();
                }

                let is_partial = previous.label.is_some() || workspace.is_some();
                let recheck = if is_partial {
                    Recheck::Everything(self.incarnations(workspace)?)
                } else {
                    Recheck::Nothing
                };
                let (header, incoming) = request_stream(config, workspace, previous, self.reporter)?;

                // Nothing is left in the data folder, and a destination that hangs must not hold up other exports.
                drop(data_dir);

                let names = header.some_claimed.iter();
                let read = reader(Records::Streamed {
                    incoming,
                    some_claimed: names.filter_map(|name| ObjectName::parse(name)).collect(),
                })?;
                Ok((read, header.with_objects.map_or(recheck, Recheck::Objects)))
            }
        }
    }
}

/// Asks the running relay to send the records that `previous` lacks.
fn request_stream(
    config: &Config,
    workspace: Option<&RealmId>,
    previous: &PreviousArchive,
    reporter: &dyn Reporter,
) -> Result<(Header, Incoming), Failure> {
    // The field `incarnations` makes a relay that is too old answer that query, instead of writing files.
    let mut body = json!({ "stream": true, "workspace": workspace.map(name_of), "incarnations": true });
    let _file = if previous.label.is_some() {
        Some(leave_previous(config, &previous.encoded)?)
    } else {
        body["chain_key"] = json!(previous.encoded);
        None
    };

    let request = Request::new("POST", "/export", &body.to_string()).waiting(SNAPSHOT_TIMEOUT);
    let response = download_as_operator(config, request)?.ok_or_else(not_served)?;
    if response.status() != 200 || response.header("content-type") != Some(stream::CONTENT_TYPE) {
        return Err(not_served());
    }

    if response.header(stream::WAITS_HEADER).is_some() {
        reporter.notice(format_args!(
            "waiting until one of the relay's running exports has ended"
        ));
    }
    let opened = Incoming::open(response);
    opened.map_err(|error| Failure::unavailable(format!("cannot read the relay's data: {error}")))
}

/// The failure when what listens at the relay's address does not answer as a relay that can serve an export.
fn not_served() -> Failure {
    Failure::unavailable(
        "the running relay did not serve the export. If it is release 0.5.0 or earlier, use that release's \
         `drover export`, or restart the relay with this release first",
    )
}

/// Writes the `state` that an export starts from into the data folder, for the relay. Dropping the result removes it.
fn leave_previous(config: &Config, state: &[u8]) -> Result<NamedTempFile, Failure> {
    let _relay = crate::base::file_user::for_relay();
    let data_dir = config.data_dir();
    // A killed export may have left this file, and it may belong to another user.
    let _ = fs::remove_file(data_dir.join(PREVIOUS_FILE));
    check_leaves_free(&data_dir, state.len(), STATE_RESERVE_BYTES).map_err(failed)?;

    let file = tempfile::Builder::new()
        .prefix(PREVIOUS_FILE)
        .rand_bytes(0)
        .tempfile_in(data_dir);
    let file = file.map_err(failed)?;
    fs::write(&file, state).map_err(failed)?;
    // The relay must be able to read what root has written.
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).map_err(failed)?;
    Ok(file)
}

fn failed(error: io::Error) -> Failure {
    Failure::unavailable(format!("no scratch space for the export: {error}")).writing(&error)
}
