//! What an export backs up, and the guards that `--since` and `--chain` share: an earlier archive must be the same kind
//! of backup, and of the same store.

use super::history::History;
use super::previous_archive::PreviousArchive;
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::Label;
use crate::failure::Failure;
use crate::server::identity::Identity;
use drover_common::shell::quoted;
use drover_engine::weald::workspace_name;
use drover_storage::RealmId;

/// The workspace's name, as the private listener's HTTP routes expect it. A realm that is no workspace yields its id.
pub(crate) fn name_of(realm: &RealmId) -> &str {
    workspace_name(&realm.0).unwrap_or(&realm.0)
}

/// What is being exported: a whole store or one workspace. Its identity and history tell its earlier archives from
/// those of other stores, including its copies.
pub(crate) struct Subject {
    pub(crate) workspace: Option<RealmId>,
    pub(crate) database_only: bool,
    /// The identity of the store or workspace. It is `None` until a relay of this release has started on the store, and for
    /// a workspace that does not exist.
    pub(crate) identity: Option<Identity>,
    /// Whether the store is known to have no running relay.
    pub(crate) is_stopped: bool,
    /// The record of earlier exports that is kept in the store's data folder.
    pub(crate) history: History,
}

impl Subject {
    /// Whether the archive with this label is a backup of the store or workspace that is being exported. An archive of
    /// an earlier release names no owner. It is accepted unless the store has had an identity since its creation, in
    /// which case all its archives name one.
    pub(crate) fn owns(&self, label: &Label) -> bool {
        match (&label.owner, &self.identity) {
            (Some(owner), Some(identity)) => *owner == identity.id,
            // A store that has no identity yet cannot be the owner that the archive names. A workspace has none only if
            // it does not exist. The archive is then accepted, so that the export goes on and reports that instead.
            (Some(_), None) => self.workspace.is_some(),
            (None, identity) => !identity.as_ref().is_some_and(|it| it.is_original),
        }
    }

    /// Whether the archive with this label was written by this very store or by a clone of its disk, and not by a store
    /// that it was restored from or into.
    pub(crate) fn may_be_writer_of(&self, label: &Label) -> bool {
        let own = self.identity.as_ref().and_then(|it| it.instance.as_ref());
        own.is_some() && own == label.instance.as_ref()
    }

    /// Whether a store with another identity is known to have written an archive that this subject does not
    /// [own](Self::owns). `workspace` is the archive's workspace, if it holds only one.
    pub(crate) fn is_of_another_store(&self, label: &Label, workspace: Option<&str>) -> bool {
        // Release 0.2.0 names the store only in the archive of a whole relay, as its owner.
        let writer = match (&label.instance, workspace) {
            (Some(instance), _) => Some(&instance.store),
            (None, None) => label.owner.as_ref(),
            (None, Some(_)) => None,
        };

        // A store without an identity has written no archive that names one.
        let Some(identity) = &self.identity else {
            return writer.is_some();
        };
        let own = match (&identity.instance, &self.workspace) {
            (Some(instance), _) => Some(&instance.store),
            (None, None) => Some(&identity.id),
            (None, Some(_)) => None,
        };

        match (writer, own) {
            (Some(writer), Some(own)) => writer != own,
            _ => label.owner.is_none() && identity.is_original,
        }
    }

    /// The error for an export to `place`, which holds the backups of a different store or workspace. The message
    /// suggests a `drover import` command that restores those backups. `restore` holds the arguments that tell that
    /// command where they are, quoted for a shell.
    pub(crate) fn refuse_foreign(&self, place: &Location, restore: &str) -> Failure {
        let (what, how) = match self.workspace.as_ref().map(name_of) {
            Some(name) => (
                "workspace of this name",
                format!("run: drover import --replace-workspace {}", quoted(name)),
            ),
            None => ("store", "stop the relay and run: drover import --replace".into()),
        };
        Failure::usage(format!(
            "{place} holds a backup of another {what}. Nothing was written or deleted.\n\
             If the data here was lost, {how} {restore}\n\
             To back up what is here now all the same, repeat this export once with --take-over"
        ))
    }

    /// Explains why this export cannot be an increment of `previous`, which was read from `from`. Either the two differ
    /// in scope (the whole relay, or a certain workspace), or `--database-only` would drop the objects that `previous`
    /// has. Returns `None` if neither is the case.
    pub(crate) fn other_kind(&self, previous: &PreviousArchive, from: &Location) -> Option<String> {
        match &previous.workspace {
            held if held.as_deref() == self.workspace.as_ref().map(name_of) => {
                let drops_objects = self.database_only && previous.state.has_objects();
                drops_objects
                    .then(|| format!("the chain of {from} has objects, which --database-only leaves out"))
            }
            Some(name) => Some(format!(
                "{from} holds only one workspace: an increment needs --workspace {}",
                quoted(name)
            )),
            None => Some(format!(
                "{from} holds a whole relay: an increment cannot have --workspace"
            )),
        }
    }
}
