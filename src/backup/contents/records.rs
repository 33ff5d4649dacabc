//! Read access to the configured store, whether or not a relay is serving from it.
//!
//! A database is read live, and a stopped relay's embedded store directly. A running relay locks its embedded store, so
//! an export has it [send](stream) the records.

mod staged;

use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::lineage::subject::name_of;
use crate::backup::reporter::Reporter;
use crate::base::private_client;
use crate::config::Config;
use crate::failure::Failure;
use crate::server::identity::Identity;
use crate::server::remote::{
    StoreAccess, connect_as_operator, no_answer, open_for_reading, request_with_retries, unexpected,
};
use crate::server::transfer::describe;
use crate::server::transfer::export::{CLAIMS_PAGE, Claim, PREVIOUS_FILE, check_leaves_free, claims};
use crate::server::transfer::stream::{self, Header, Incoming};
use drover_engine::internal::Incarnations;
use drover_storage::archive::Source;
use drover_storage::blob::ObjectName;
use drover_storage::embedded::Embedded;
use drover_storage::internal::frames::Frames;
use drover_storage::{RealmId, Store, StoreError};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;
use tempfile::NamedTempFile;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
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
    /// Records that a relay of an earlier release has left in its data folder.
    Read {
        chunks: Frames,
        /// The encoded summary of the store's contents, against which the next increment is computed.
        state: Vec<u8>,
        /// Whether the object store seems to lack objects that workspaces claim.
        lacks_objects: bool,
    },
    NoSuchWorkspace,
}

/// Which workspaces an export checks again after it has read its last object, to notice those that were deleted or
/// imported meanwhile. An *incarnation* is a fingerprint that only creating, importing or deleting the workspace
/// changes.
pub(crate) enum Recheck {
    /// No workspace can be deleted or imported during the export: no relay is running, or the relay is of an earlier
    /// release that cannot do either while it runs.
    Nothing,
    /// The records came from a snapshot, but the objects are read while the relay runs. So if the export includes
    /// objects, it checks that no workspace was deleted meanwhile.
    Objects(Incarnations),
    /// The records were read while a relay could change them. A deletion or an import could leave a workspace's records
    /// incomplete in the archive, so every exported workspace is checked for both.
    Everything(Incarnations),
}

fn unreadable(store: &dyn Store, error: StoreError) -> Failure {
    Failure::unavailable(format!("cannot read the relay's data: {}", error.explain(store)))
}

/// An export's access to the store, which is either direct or through the relay that has locked it.
pub(crate) struct Origin<'a> {
    config: &'a Config,
    store: StoreAccess,
    reporter: &'a dyn Reporter,
}

impl<'a> Origin<'a> {
    pub(crate) fn open(config: &'a Config, reporter: &'a dyn Reporter) -> Result<Self, Failure> {
        open_for_reading(config).map(|store| Self {
            config,
            store,
            reporter,
        })
    }

    /// Asks all nodes to write the workspaces' latest usage counters to the database, so that the archive includes
    /// them. Does nothing if no node can be reached. An embedded store needs no such request, because its relay saves
    /// the counters before it supplies the records.
    pub(crate) fn save_totals(&self) {
        if !matches!(self.store, StoreAccess::Live(_)) {
            return;
        }
        // A relay of an earlier release does not know `save_totals`, and would start an export. The added field
        // `identity` turns the request into a query, which such a relay answers without exporting.
        let body = json!({ "save_totals": true, "identity": true }).to_string();
        let answer = request_with_retries(
            self.config,
            "POST",
            "/export",
            &body,
            std::time::Duration::from_secs(20),
        );
        let answer = answer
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
        matches!(self.store, StoreAccess::Frozen(_))
    }

    /// Whether a running relay holds the embedded store.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self.store, StoreAccess::Locked)
    }

    /// Calls `read_directly` with the store or, if a relay has locked the store, asks that relay for the JSON field
    /// named by `field`. For a paged answer, `after` is the last name of the previous page. Returns `None` if the relay
    /// is of an earlier release that does not know the field.
    fn ask<T: DeserializeOwned>(
        &self,
        field: &str,
        workspace: Option<&RealmId>,
        after: Option<&str>,
        read_directly: impl FnOnce(&dyn Store) -> Result<Option<T>, StoreError>,
    ) -> Result<Option<T>, Failure> {
        if let StoreAccess::Frozen(store) | StoreAccess::Live(store) = &self.store {
            return read_directly(&**store).map_err(|error| unreadable(&**store, error));
        }

        // A relay of an earlier release starts an export unless the request has a query that it knows. It does know
        // `incarnations`, so that query is always included. `detailed` affects only the field `claims`, for which it
        // asks for whole records instead of only names and lengths.
        let mut body = json!({ "workspace": workspace.map(name_of), "after": after, "incarnations": true, "detailed": true });
        body[field] = true.into();
        let answer = request_with_retries(
            self.config,
            "POST",
            "/export",
            &body.to_string(),
            SNAPSHOT_TIMEOUT,
        );
        let _relay = crate::base::file_user::for_relay();
        let answer = match answer {
            Ok(answer) => answer,
            // The relay may have stopped since the export began, in which case its store can now be opened.
            Err(failure) => match open_for_reading(self.config) {
                Ok(StoreAccess::Frozen(store)) => {
                    return read_directly(&*store).map_err(|error| unreadable(&*store, error));
                }
                _ => return Err(failure),
            },
        };

        let value =
            |mut all: Value| serde_json::from_value(all.get_mut(field).map(Value::take).unwrap_or_default());
        match (answer.status, serde_json::from_str(&answer.body).and_then(value)) {
            (200, Ok(value)) => Ok(value),
            // The relay is of a release that lacks this route altogether.
            (404, _) => Ok(None),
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
            let read = |store: &dyn Store| claims(store, workspace, after.as_deref()).map(Some);
            let page = self
                .ask("claims", workspace, after.as_deref(), read)?
                .unwrap_or_default();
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

    /// Reads each workspace's incarnation, a fingerprint that only creating, importing or deleting it changes. Returns
    /// `None` for a relay of an earlier release, which deletes and replaces nothing while it runs.
    fn incarnations(&self, workspace: Option<&RealmId>) -> Result<Option<Incarnations>, Failure> {
        let read = |store: &dyn Store| Incarnations::read(store, workspace).map(Some);
        self.ask("incarnations", workspace, None, read)
    }

    /// Returns the realm ids of the workspaces that were deleted while the export read them, and tells the operator of
    /// each. Fails if a workspace was imported meanwhile, or if this is the export of a single workspace and that was
    /// deleted. `has_objects` tells whether the archive includes media objects.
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
        let Some(now) = self.incarnations(workspace)? else {
            // The relay is of an earlier release, which deletes no workspace while it runs.
            return Ok(Vec::new());
        };
        let changed = match recheck {
            // An import cannot change a snapshot's records, so only a deletion, which removes objects, matters here.
            Recheck::Objects(_) => before.gone(&now),
            _ => before.changed(&now),
        };

        for name in &changed {
            let realm = RealmId((*name).into());
            // A workspace that is being imported can be absent from `now`, just like a deleted one. Only reading it by
            // name tells the two apart.
            let is_deleted = |read_by_name| before.was_deleted(name, &read_by_name);
            if workspace.is_some() || !self.incarnations(Some(&realm))?.is_some_and(is_deleted) {
                return Err(Failure::unavailable(format!(
                    "{} was deleted or imported during the export, and could be incomplete in it. Export again",
                    describe(&realm)
                )));
            }
            self.reporter.notice(format_args!(
                "left out {}: it was deleted during the export",
                describe(&realm)
            ));
        }
        Ok(changed.into_iter().map(Into::into).collect())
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
            StoreAccess::Frozen(store) => {
                let read = reader(Records::Store(&**store, Source::Frozen))?;
                Ok((read, Recheck::Nothing))
            }
            StoreAccess::Live(store) => {
                // The file holds each realm's control records until a second reading shows that they did not change.
                let scratch = tempfile::tempfile().map_err(failed)?;
                let recheck = self.recheck_everything(workspace)?;
                let read = reader(Records::Store(&**store, Source::Live(scratch)))?;
                Ok((read, recheck))
            }
            StoreAccess::Locked => {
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
                    self.recheck_everything(workspace)?
                } else {
                    Recheck::Nothing
                };
                let Some((header, incoming)) = request_stream(config, workspace, previous, self.reporter)?
                else {
                    let since = is_partial.then_some(&previous.encoded[..]);
                    return staged::read(config, workspace, since, recheck, reader);
                };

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

    /// Notes the incarnations of the exported workspaces, before their records are read from a store that may change.
    fn recheck_everything(&self, workspace: Option<&RealmId>) -> Result<Recheck, Failure> {
        let incarnations = self.incarnations(workspace)?;
        Ok(incarnations.map_or(Recheck::Nothing, Recheck::Everything))
    }
}

/// Asks the running relay to send the records that `previous` lacks. Returns `None` if it answers anything else, as one
/// of an earlier release does.
fn request_stream(
    config: &Config,
    workspace: Option<&RealmId>,
    previous: &PreviousArchive,
    reporter: &dyn Reporter,
) -> Result<Option<(Header, Incoming)>, Failure> {
    // The field `incarnations` makes a relay of an earlier release answer that query, instead of starting an export.
    let mut body = json!({ "stream": true, "workspace": workspace.map(name_of), "incarnations": true });
    let _file = if previous.label.is_some() {
        Some(leave_previous(config, &previous.encoded)?)
    } else {
        body["chain_key"] = json!(previous.encoded);
        None
    };

    let (connection, key) = connect_as_operator(config)?;
    let response = private_client::download(
        connection,
        "/export",
        &key,
        &body.to_string(),
        stream::CONTENT_TYPE,
        SNAPSHOT_TIMEOUT,
    );
    let Some(response) = response.map_err(|error| no_answer(config, &error))? else {
        return Ok(None);
    };
    if response.has_header(stream::WAITS_HEADER) {
        reporter.notice(format_args!(
            "waiting until one of the relay's running exports has ended"
        ));
    }
    let opened = Incoming::open(response.body).map(Some);
    opened.map_err(|error| Failure::unavailable(format!("cannot read the relay's data: {error}")))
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
