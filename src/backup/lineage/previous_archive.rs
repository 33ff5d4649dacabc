//! The archive that an export follows, and the guards that `--since` and `--chain` share: it must be the same kind of
//! backup, and of the same store.

use super::history::History;
use crate::backup::destination::access::{Access, Cause, OpenArchive, UnreadableArchive};
use crate::backup::destination::location::Location;
use crate::backup::format::encryption::Seekable;
use crate::backup::format::manifest::Label;
use crate::backup::format::read_from_end;
use crate::backup::format::reader::{self, Member};
use crate::backup::reporter::Reporter;
use crate::base::failure::Failure;
use crate::server::identity::Identity;
use crate::server::transfer::export::previous_state;
use drover_engine::internal::workspace_name;
use drover_engine::weald::blob::ledger_prefixes;
use drover_storage::RealmId;
use drover_storage::archive::{State, Tracker, each_item};
use drover_storage::blob::Object;
use std::collections::HashSet;
use std::io;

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
    /// command where they are.
    pub(crate) fn refuse_foreign(&self, place: &Location, restore: &str) -> Failure {
        let (what, how) = match self.workspace.as_ref().map(name_of) {
            Some(name) => (
                "workspace of this name",
                format!("run: drover import --replace-workspace {name}"),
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
                "{from} holds only one workspace: an increment needs --workspace {name:?}"
            )),
            None => Some(format!(
                "{from} holds a whole relay: an increment cannot have --workspace"
            )),
        }
    }
}

/// What an export knows of the previous archive in its chain, from which it works out what has changed.
pub(crate) struct PreviousArchive {
    /// The label of the archive that the new increment builds on, or `None` if the new archive is a full one.
    pub(crate) label: Option<Label>,
    pub(crate) is_encrypted: bool,
    workspace: Option<String>,
    pub(crate) state: State,
    /// The encoding of `state`.
    pub(crate) encoded: Vec<u8>,
    /// For each object, a [hash of its name and modification time](Self::version). It is `None` if the previous archive
    /// is from an earlier release, which did not record these hashes.
    versions: Option<HashSet<[u8; 8]>>,
}

impl PreviousArchive {
    /// The starting point of a full archive: no previous archive, and an empty state, so that everything counts as new.
    pub(crate) fn none() -> Self {
        let key = crate::base::random();
        Self {
            label: None,
            is_encrypted: false,
            workspace: None,
            state: State::empty(key),
            encoded: key.into(),
            versions: None,
        }
    }

    pub(crate) fn read(archive: OpenArchive<'_>) -> io::Result<Self> {
        let mut link = read_from_end::link(archive.content, archive.reporter)?;
        let encoded = match link.state()? {
            Some(encoded) => encoded,
            None => derive_state(archive.content, &mut link.label, archive.reporter)?,
        };
        Ok(Self {
            is_encrypted: archive.is_encrypted,
            state: previous_state(&encoded)?,
            encoded,
            versions: (link.versions()?).map(|bytes| bytes.as_chunks().0.iter().copied().collect()),
            workspace: link.workspace,
            label: Some(link.label),
        })
    }

    /// Reads `from`, the archive of `--since`, for an increment that will be written to `to`. Also returns the
    /// locations of `from` and of its ancestors in the same folder, newest first.
    pub(crate) fn since(
        access: &Access<'_>,
        subject: &Subject,
        from: &Location,
        to: &Location,
        takes_over: bool,
    ) -> Result<(Self, Vec<Location>), Failure> {
        let previous = access.read(from, None, Self::read)?;
        if let Some(problem) = subject.other_kind(&previous, from) {
            return Err(Failure::usage(problem));
        }
        let label = previous.label.clone().unwrap_or_default();
        if !takes_over && !subject.owns(&label) {
            return Err(subject.refuse_foreign(from, "FILE..., with the archives of its chain"));
        }

        let chain = check_ancestors(access, from.clone(), label, to)?;
        Ok((previous, chain))
    }

    /// The keyed hash of an object's name and length, which stands for the object in a [`State`].
    pub(crate) fn hash(&self, name: &str, bytes: u64) -> [u8; 8] {
        let mut hash = Vec::new();
        self.state.note_object(name, bytes, &mut hash);
        std::array::from_fn(|at| hash[at])
    }

    /// A hash that changes when an object is stored again under its name.
    pub(crate) fn version(&self, object: &Object) -> [u8; 8] {
        self.hash(object.name.as_str(), object.modified_ms.unwrap_or(0))
    }

    /// Whether the store had an object of this name and length when the previous archive was written.
    pub(crate) fn lists(&self, name: &str, bytes: u64) -> bool {
        !self.state.note_object(name, bytes, &mut Vec::new())
    }

    /// Whether the chain holds the object as it is stored now.
    pub(crate) fn holds(&self, object: &Object) -> bool {
        self.lists(object.name.as_str(), object.bytes)
            && (self.versions.as_ref()).is_none_or(|versions| versions.contains(&self.version(object)))
    }
}

/// Computes the encoded [`State`] of an archive of an earlier release, which does not store one, by reading all its
/// tar members. Such an archive does not name its store either, so `label.owner` is set from the store's identity
/// record, if the archive holds one.
fn derive_state(
    content: &mut dyn Seekable,
    label: &mut Label,
    reporter: &dyn Reporter,
) -> io::Result<Vec<u8>> {
    let empty = State::empty(blake3::hash(label.id.as_bytes()).into());
    let mut tracker = Tracker::new(&empty, ledger_prefixes);
    let mut objects = Vec::new();

    content.rewind()?;
    reader::read_from(
        content,
        None,
        reporter.progress("reading"),
        |member| match member {
            Member::Chunk(chunk) => {
                each_item(&chunk, |item| {
                    label.owner = label.owner.take().or(Identity::in_item(item).map(|it| it.id));
                    Ok(())
                })?;
                tracker.note(&chunk, &mut Vec::new())
            }
            Member::Object(name, bytes, _) => {
                empty.note_object(name.as_str(), bytes, &mut objects);
                Ok(())
            }
        },
    )?;
    Ok([tracker.finish(&mut Vec::new()), objects].concat())
}

/// Checks the archive `at` and the archives before it in its chain. The walk goes from newer to older archives. The
/// last one that it checks is one that was renamed, or whose label gives no file name for the next older one.
///
/// Fails if one of the archives is damaged, was replaced, or would be overwritten by writing `to`. Returns their
/// locations, newest first. Pipes and devices are left out, since they cannot be read again.
fn check_ancestors(
    access: &Access<'_>,
    mut at: Location,
    mut label: Label,
    to: &Location,
) -> Result<Vec<Location>, Failure> {
    let broken = |problem: UnreadableArchive| {
        problem.with_advice("An increment could not be restored without it: write a full archive")
    };

    // An id is a hash that covers `follows`, so genuine labels form no cycle. `seen` only ensures that the walk ends.
    let mut seen = HashSet::new();
    let mut chain = Vec::new();
    while seen.insert(label.id.clone()) {
        if !at.is_stream() {
            chain.push(at.clone());
        }
        if at.is_same(to) {
            return Err(Failure::usage(
                "an increment must not replace the archive that it follows, or an earlier one of its chain",
            ));
        }

        // If this archive was renamed, the older ones may have been too, so `label.previous` cannot be relied on.
        let was_renamed = label.name.as_deref() != at.name();
        if was_renamed {
            break;
        }
        let Some(name) = &label.previous else {
            break;
        };

        let before = at.sibling(name);
        let known_length = None;
        let found = match access.label(&before, known_length) {
            Ok(found) if label.follows.as_ref() == Some(&found.id) => found,
            Ok(_) => {
                let problem = format!("it is no longer the archive that {at} follows");
                return Err(broken(UnreadableArchive::new(Cause::Damaged, &before, problem)));
            }
            Err(problem) if problem.cause == Cause::Damaged => return Err(broken(problem)),
            Err(problem) if problem.cause == Cause::Unavailable => return Err(problem.into()),
            // This is only a warning, because the operator may keep that archive elsewhere.
            Err(UnreadableArchive { message, .. }) => {
                access.reporter.notice(format_args!(
                    "warning: {message}. A restore of this increment needs it"
                ));
                break;
            }
        };
        at = before;
        label = found;
    }
    Ok(chain)
}
