//! What an import reads: one file, or a full archive and its increments, which it sees as one archive.

use super::conversion::{self, Chunks, Input, Speed};
use crate::backup::contents::object_transfer::object_key;
use crate::backup::destination::access::UnreadableArchive;
use crate::backup::destination::fetch::{fetch, unusable};
use crate::backup::destination::location::Location;
use crate::backup::format::encryption::{BackupKey, is_encrypted};
use crate::backup::format::manifest::{ChainLink, Entries, Manifest};
use crate::backup::format::read_from_end;
use crate::backup::format::reader::{self, Member, Summary};
use crate::backup::reporter::Reporter;
use crate::base::file_user::Intent;
use crate::config::Config;
use crate::failure::Failure;
use crate::server::transfer::export::previous_state;
use drover_engine::weald::blob::ledger_prefixes;
use drover_engine::weald::transfer::abandonment;
use drover_storage::RealmId;
use drover_storage::archive::{Item, Merge};
use std::collections::HashMap;
use std::fs::File;
use std::io;

/// The opened files of an import, in the order of their chain.
pub(super) struct Source<'a> {
    files: Vec<(Location, Content)>,
    key: BackupKey,
    reporter: &'a dyn Reporter,
    /// The last increment's encoded state, which lists what the store held at that time. Only what it lists is imported
    /// from the chain. `None` if there is only one file.
    last_state: Option<Vec<u8>>,
    /// For each object in an increment, the index in `files` of the last file that holds it. Only that copy is
    /// imported, since the object may have been stored again with other bytes.
    newest: HashMap<[u8; 16], usize>,
}

enum Content {
    /// An unencrypted Drover archive, or a file from another relay implementation.
    Plain(Box<Input>),
    /// An encrypted archive, which is decrypted each time that it is read.
    Encrypted(File),
}

/// An error in reading one of the files of a `Source`, with that file's location.
struct FileError<'a> {
    from: &'a Location,
    error: io::Error,
}

/// Records in `newest`, for each object in a manifest's list of members (`entries`), that the archive `file` holds it.
/// `file` is that archive's position in the chain.
fn note_objects(entries: &mut Entries, file: usize, newest: &mut HashMap<[u8; 16], usize>) -> io::Result<()> {
    for entry in entries.read()? {
        let entry = entry?;
        if let Some(name) = entry.name.strip_prefix("blobs/") {
            newest.insert(object_key(name, entry.bytes), file);
        }
    }
    Ok(())
}

/// Encodes a chunk of records that mark the workspace `realm` as being deleted. A workspace that was deleted
/// during the export may be partly in the archive, and the mark makes the relay remove that part after the import.
fn deletion(realm: &str) -> Vec<u8> {
    // The commit that abandons an unfinished import sets the same mark.
    let batch = abandonment(&RealmId(realm.into()));
    let mut chunk = Vec::new();

    // A write without a value removes a record, which an archive's items cannot express. Those records may stay,
    // because the relay ignores them when it loads a workspace that is being deleted.
    for write in &batch.writes {
        if let Some(value) = &write.value {
            Item::Control {
                partition: realm,
                key: &write.key[..],
                value,
            }
            .write(&mut chunk);
        }
    }

    // The batch removes no directory entry, so each of these has a value.
    for (key, value) in &batch.directory {
        Item::Name {
            kind: key.kind,
            name: &key.name[..],
            owner: realm,
            value: value.as_deref().unwrap_or_default(),
        }
        .write(&mut chunk);
    }
    chunk
}

const LACKS_FULL: &str = "it is an increment: name its full archive first, and then each increment in order";

/// Why the archive with `link` cannot come after `before` in a chain, if it cannot.
fn order_problem(before: Option<&(Location, ChainLink)>, link: &ChainLink) -> Option<String> {
    match (before, &link.label.follows) {
        (None, Some(_)) => Some(LACKS_FULL.into()),
        (Some(_), None) => Some("it is a full archive, which must come first".into()),
        (Some((before, last)), Some(follows)) if *follows != last.label.id => Some(format!(
            "it does not follow {before}: the chain has a gap, is in the wrong order, or is another one"
        )),
        _ => None,
    }
}

/// Reads the manifest of a file that was named as a part of a chain.
fn manifest_in_chain(
    key: &BackupKey,
    file: &File,
    from: &Location,
    reporter: &dyn Reporter,
) -> Result<Manifest, Failure> {
    let manifest = key
        .decrypt(file)
        .and_then(|mut content| read_from_end::manifest(&mut content, reporter));
    manifest.map_err(|error| {
        let error = conversion::explain(file, error);
        Failure::bad_input(format!(
            "{from}: {error}. If it is a deployed relay's file, import it alone"
        ))
    })
}

impl<'a> Source<'a> {
    /// Opens the files and, if there are several, checks that they form a chain. A file from another relay
    /// implementation is converted, at this `speed`.
    pub(super) fn open(
        config: &Config,
        locations: Vec<Location>,
        speed: Speed,
        reporter: &'a dyn Reporter,
    ) -> Result<Self, Failure> {
        let is_chain = locations.len() > 1;
        let mut files = Vec::new();
        let mut last: Option<(Location, ChainLink)> = None;
        let key = BackupKey::load(config)?;
        let mut newest_holders = HashMap::new();

        for from in locations {
            let _operator = from.enter(Intent::Read);
            let file = fetch(config, &from, reporter)?;
            // A read error is ignored here: `file` may be a folder with the data of another relay implementation, which
            // is converted below.
            let is_encrypted = is_encrypted(&mut &file).unwrap_or(false);
            if is_encrypted {
                // This only checks early that the backup key opens the archive.
                key.decrypt(&file)
                    .map_err(|error| UnreadableArchive::of_content(&from, &error))?;
            }

            if is_chain {
                let mut manifest = manifest_in_chain(&key, &file, &from, reporter)?;
                // The objects of the full archive are not noted, since only an increment can supersede a copy.
                let is_increment = !files.is_empty();
                if is_increment {
                    note_objects(&mut manifest.entries, files.len(), &mut newest_holders)
                        .map_err(|error| unusable(&from, &error))?;
                }
                if let Some(problem) = order_problem(last.as_ref(), &manifest.link) {
                    return Err(Failure::bad_input(format!("{from}: {problem}")));
                }
                last = Some((from.clone(), manifest.link));
            }

            let content = if is_encrypted {
                Content::Encrypted(file)
            } else {
                Content::Plain(Input::open(config, &from, file, speed, reporter)?.into())
            };
            files.push((from, content));
        }

        // A chain is merged by its last archive's summary of the store. A single file needs no merge.
        let last_state = match last {
            Some((from, mut link)) => link.state().map_err(|error| unusable(from, &error))?,
            None => None,
        };
        Ok(Self {
            files,
            key,
            reporter,
            last_state,
            newest: newest_holders,
        })
    }

    /// The last file of the chain. The import restores the relay as it was when this file was exported.
    pub(super) fn last(&self) -> &Location {
        self.files.last().map_or(&Location::Pipe, |(from, _)| from)
    }

    /// For a file from another relay implementation, the report of what the conversion took and left out. It is empty
    /// for Drover's archives.
    pub(super) fn report(&self) -> String {
        let report = |(_, content): &(Location, Content)| match content {
            Content::Plain(input) => input.report(),
            Content::Encrypted(_) => String::new(),
        };
        self.files.iter().map(report).collect()
    }

    /// Reads and checks all files, and passes each member to `visit`. Any error, even one from `visit`, is reported as
    /// a fault of the file being read.
    pub(super) fn verify(
        &self,
        chunks: Chunks,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, Failure> {
        self.each("verifying", chunks, visit)
            .map_err(|failed| unusable(failed.from, &failed.error))
    }

    /// Passes each member to `visit`, as [`reader::read`] does for one archive.
    pub(super) fn read(
        &self,
        label: &'static str,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> io::Result<Summary> {
        self.each(label, Chunks::Needed, visit)
            .map_err(|failed| failed.error)
    }

    fn read_file(
        &self,
        content: &Content,
        label: &'static str,
        chunks: Chunks,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> io::Result<Summary> {
        let progress = self.reporter.progress(label);
        match content {
            Content::Plain(input) => input.read(progress, chunks, visit),
            Content::Encrypted(file) => {
                let bytes = Some(file.metadata()?.len());
                reader::read_from(self.key.decrypt(file)?, bytes, progress, visit).map(Summary::with_manifest)
            }
        }
    }

    /// Visits the chunks and objects that make up the relay's data as of the newest archive in `files`. Then, for each
    /// workspace that was deleted during that archive's export, visits an extra chunk that marks it as being deleted.
    fn each(
        &self,
        label: &'static str,
        chunks: Chunks,
        mut visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, FileError<'_>> {
        let summary = match &self.last_state {
            Some(state) => self.read_chain(state, label, &mut visit)?,
            None => self.read_single_file(label, chunks, &mut visit)?,
        };

        for realm in &summary.link.deleted {
            visit(Member::Chunk(deletion(realm).into())).map_err(|error| self.error_in_last(error))?;
        }
        Ok(summary)
    }

    fn error_in_last(&self, error: io::Error) -> FileError<'_> {
        FileError {
            from: self.last(),
            error,
        }
    }

    /// Reads a source of one file, which must not be an increment.
    fn read_single_file(
        &self,
        label: &'static str,
        chunks: Chunks,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, FileError<'_>> {
        let (from, file) = &self.files[0];
        let summary = self
            .read_file(file, label, chunks, visit)
            .map_err(|error| FileError { from, error })?;

        if summary.link.label.follows.is_some() {
            let error = io::Error::other(LACKS_FULL);
            return Err(FileError { from, error });
        }
        Ok(summary)
    }

    /// Reads the files of a chain in order. `last_state` summarises what the store held when the last file was
    /// exported, and only the records and objects that it lists are passed to `visit`.
    fn read_chain(
        &self,
        last_state: &[u8],
        label: &'static str,
        mut visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, FileError<'_>> {
        let state = previous_state(last_state).map_err(|error| self.error_in_last(error))?;
        // The state lists control records as hashes of short runs. To match those, the merge must end its runs where
        // the export did, which treats the records of the object ledger separately.
        let mut merge = Merge::new(state, ledger_prefixes);
        let mut all = Summary::default();
        let mut objects = 0;
        let mut chunk_bytes = 0;

        for (position, (from, file)) in self.files.iter().enumerate() {
            // An object that `newest` does not list is only in the full archive.
            let is_newest = |name: &str, bytes| {
                (self.newest.get(&object_key(name, bytes))).is_none_or(|it| *it == position)
            };
            let read = self.read_file(file, label, Chunks::Needed, |member| match member {
                Member::Chunk(chunk) => {
                    let wanted = merge.chunk(&chunk)?;
                    chunk_bytes += wanted.len() as u64;
                    visit(Member::Chunk(wanted.into()))
                }
                Member::Object(name, bytes, content)
                    if is_newest(name.as_str(), bytes) && merge.object(name.as_str(), bytes) =>
                {
                    objects += 1;
                    visit(Member::Object(name, bytes, content))
                }
                Member::Object(..) => Ok(()),
            });
            let mut summary = read.map_err(|error| FileError { from, error })?;
            let still_buffered = merge.end_archive();
            visit(Member::Chunk(still_buffered.into())).map_err(|error| FileError { from, error })?;

            // If this archive has no saved settings, those of the earlier archives are moved into its summary.
            summary.link.inherit_setup(&mut all.link);
            all = Summary {
                chunks: all.chunks + summary.chunks,
                chunk_bytes,
                objects,
                ..summary
            };
        }

        if !merge.is_complete() {
            return Err(self.error_in_last(io::Error::other("the chain lacks data that this archive lists")));
        }
        Ok(all)
    }
}
