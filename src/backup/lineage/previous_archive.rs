//! The archive that an export follows, and what its chain already holds.

use crate::backup::destination::access::OpenArchive;
use crate::backup::format::encryption::Seekable;
use crate::backup::format::manifest::Label;
use crate::backup::format::read_from_end;
use crate::backup::format::reader::{self, Member};
use crate::backup::reporter::Reporter;
use crate::server::identity::Identity;
use crate::server::transfer::export::previous_state;
use drover_engine::weald::blob::ledger_prefixes;
use drover_storage::archive::{Rules, State, Tracker, each_item};
use drover_storage::blob::Object;
use std::collections::HashSet;
use std::io;

/// What an export knows of the previous archive in its chain, from which it works out what has changed.
pub(crate) struct PreviousArchive {
    /// The label of the archive that the new increment builds on, or `None` if the new archive is a full one.
    pub(crate) label: Option<Label>,
    pub(crate) is_encrypted: bool,
    pub(super) workspace: Option<String>,
    pub(crate) state: State,
    /// The encoding of `state`.
    pub(crate) encoded: Vec<u8>,
    /// For each object, a [hash of its name and modification time](Self::version), and for a damaged one also
    /// its [mark](Self::damage_mark). It is `None` if the previous archive is from an earlier release, which did not
    /// record these hashes.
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
        let mut encoded = match link.state()? {
            Some(encoded) => encoded,
            None => derive_state(archive.content, &mut link.label, archive.reporter)?,
        };
        // This label does not say which workspaces are left out. The next increment finds them by their marks. A running
        // relay of release 0.12.0 or earlier sends an unchanged mark only if it has to repeat all control records.
        if link.label.left_out.is_none() {
            encoded = State::without_pieces(&encoded).unwrap_or(encoded);
        }

        Ok(Self {
            is_encrypted: archive.is_encrypted,
            state: previous_state(&encoded)?,
            encoded,
            versions: (link.versions()?).map(|bytes| bytes.as_chunks().0.iter().copied().collect()),
            workspace: link.workspace,
            label: Some(link.label),
        })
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

    /// The hash that an archive lists among its versions if its copy of this object is damaged. What is hashed is
    /// not an object's name, so the mark is no object's version.
    pub(crate) fn damage_mark(&self, name: &str) -> [u8; 8] {
        self.hash(&format!("damaged/{name}"), 0)
    }

    /// Whether the export of the previous archive has found this object damaged.
    pub(crate) fn has_damaged(&self, name: &str) -> bool {
        let has_any = self
            .label
            .as_ref()
            .is_some_and(|label| label.damaged_objects > Some(0));
        has_any && (self.versions.as_ref()).is_some_and(|versions| versions.contains(&self.damage_mark(name)))
    }

    /// When the export of the previous archive began, in Unix milliseconds, if its label says so.
    pub(crate) fn time_ms(&self) -> Option<u64> {
        self.label.as_ref()?.time_ms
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
    let mut tracker = Tracker::new(&empty, &Rules::new(ledger_prefixes));
    let mut objects = Vec::new();

    content.rewind()?;
    let progress = reporter.progress("reading");
    reader::read_from(content, None, progress, |member| match member {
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
    })?;
    Ok([tracker.finish(&mut Vec::new()), objects].concat())
}
