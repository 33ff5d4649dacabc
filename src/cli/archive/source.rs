//! What an import reads: one file, or a full archive and its increments, which it sees as one archive.

use super::encryption::{BackupKey, is_encrypted};
use super::fetch::{fetch, unusable};
use super::foreign::Input;
use super::manifest::{Entries, Link};
use super::reader::{self, Member, Summary};
use super::stored::Unreadable;
use super::transfer::object_key;
use super::{Location, tail};
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::server::transfer::export::previous_state;
use drover_engine::weald::blob::ledger_prefixes;
use drover_engine::weald::transfer::abandonment;
use drover_storage::RealmId;
use drover_storage::archive::{Item, Merge};
use std::collections::HashMap;
use std::fs::File;
use std::io;

pub(super) struct Source {
    files: Vec<(Location, Content)>,
    key: BackupKey,
    /// The state after the last increment; `None` for one file.
    last_state: Option<Vec<u8>>,
    /// For each object of an increment, the last file that holds it. It may have been stored again with other bytes.
    newest: HashMap<[u8; 16], usize>,
}

enum Content {
    /// One of our archives, or another relay's file.
    Plain(Box<Input>),
    /// It is decrypted each time that it is read.
    Encrypted(File),
}

fn note_objects(entries: &mut Entries, file: usize, newest: &mut HashMap<[u8; 16], usize>) -> io::Result<()> {
    for entry in entries.read()? {
        let entry = entry?;
        newest.extend(
            entry
                .name
                .strip_prefix("blobs/")
                .map(|name| (object_key(name, entry.bytes), file)),
        );
    }
    Ok(())
}

/// The items that mark a workspace as being deleted, so that the relay removes what an archive holds of it.
fn deletion(realm: &str) -> Vec<u8> {
    let (batch, mut chunk) = (abandonment(&RealmId(realm.into())), Vec::new());
    for write in &batch.writes {
        if let Some(value) = &write.value {
            let (partition, key) = (realm, &write.key[..]);
            Item::Control {
                partition,
                key,
                value,
            }
            .write(&mut chunk);
        }
    }
    for (key, value) in &batch.directory {
        let (kind, name, value) = (key.kind, &key.name[..], value.as_deref().unwrap_or_default());
        Item::Name {
            kind,
            name,
            owner: realm,
            value,
        }
        .write(&mut chunk);
    }
    chunk
}

const LACKS_FULL: &str = "it is an increment: name its full archive first, and then each increment in order";

impl Source {
    /// Opens the files, and checks that several are a chain. `is_gentle` is for the scratch files of a conversion.
    pub(super) fn open(config: &Config, locations: Vec<Location>, is_gentle: bool) -> Result<Self, Failure> {
        let (is_chain, mut files) = (locations.len() > 1, Vec::new());
        let mut last: Option<(Location, Link)> = None;
        let (key, mut newest) = (BackupKey::load(config)?, HashMap::new());
        for from in locations {
            let file = fetch(config, &from)?;
            // A folder cannot be read, and may be another relay's data.
            let is_encrypted = is_encrypted(&mut &file).unwrap_or(false);
            if is_encrypted {
                key.decrypt(&file)
                    .map_err(|error| Unreadable::of_content(&from, &error))?;
            }
            if is_chain {
                let manifest = key
                    .decrypt(&file)
                    .and_then(|mut content| tail::manifest(&mut content));
                let mut manifest = manifest.map_err(|error| {
                    let error = super::foreign::explain(&file, error);
                    let advice = "If it is a deployed relay's file, import it alone";
                    unusable(&from, &io::Error::other(format!("{error}. {advice}")))
                })?;
                if !files.is_empty() {
                    note_objects(&mut manifest.entries, files.len(), &mut newest)
                        .map_err(|error| unusable(&from, &error))?;
                }
                let link = manifest.link;
                let problem = match (&last, &link.label.follows) {
                    (None, Some(_)) => Some(LACKS_FULL.into()),
                    (Some(_), None) => Some("it is a full archive, which must come first".into()),
                    (Some((before, last)), Some(follows)) if *follows != last.label.id => Some(format!(
                        "it does not follow {before}: the chain has a gap, is in the wrong order, or is another one"
                    )),
                    _ => None,
                };
                if let Some(problem) = problem {
                    return Err(unusable(&from, &io::Error::other::<String>(problem)));
                }
                last = Some((from.clone(), link));
            }
            let content = match is_encrypted {
                true => Content::Encrypted(file),
                false => Content::Plain(Input::open(config, &from, file, is_gentle)?.into()),
            };
            files.push((from, content));
        }
        let state = |(from, mut link): (Location, Link)| link.state().map_err(|error| unusable(from, &error));
        let last_state = last.map(state).transpose()?.flatten();
        Ok(Self {
            files,
            key,
            last_state,
            newest,
        })
    }

    /// The file whose moment is restored.
    pub(super) fn last(&self) -> &Location {
        self.files.last().map_or(&Location::Pipe, |(from, _)| from)
    }

    /// What was taken and left out of another relay's file.
    pub(super) fn report(&self) -> String {
        let report = |(_, content): &(Location, Content)| match content {
            Content::Plain(input) => input.report(),
            Content::Encrypted(_) => String::new(),
        };
        self.files.iter().map(report).collect()
    }

    /// The first reading, in which a failure is the fault of a file. Unless it `needs_chunks`, `visit` may not get them.
    pub(super) fn verify(
        &self,
        needs_chunks: bool,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, Failure> {
        self.each("verifying", needs_chunks, visit)
            .map_err(|(from, error)| unusable(from, &error))
    }

    /// As [`reader::read`].
    pub(super) fn read(
        &self,
        label: &'static str,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> io::Result<Summary> {
        self.each(label, true, visit).map_err(|(_, error)| error)
    }

    fn read_file(
        &self,
        content: &Content,
        label: &'static str,
        needs_chunks: bool,
        visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> io::Result<Summary> {
        match content {
            Content::Plain(input) => input.read(label, needs_chunks, visit),
            Content::Encrypted(file) => {
                let bytes = Some(file.metadata()?.len());
                reader::read_from(self.key.decrypt(file)?, bytes, label, visit).map(Summary::with_manifest)
            }
        }
    }

    /// The members of the last file's moment, and then the marks of the workspaces that were deleted during its export.
    fn each(
        &self,
        label: &'static str,
        needs_chunks: bool,
        mut visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, (&Location, io::Error)> {
        let summary = self.merged(label, needs_chunks, &mut visit)?;
        for realm in &summary.link.deleted {
            visit(Member::Chunk(deletion(realm).into())).map_err(|error| (self.last(), error))?;
        }
        Ok(summary)
    }

    fn merged(
        &self,
        label: &'static str,
        needs_chunks: bool,
        mut visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> Result<Summary, (&Location, io::Error)> {
        let Some(state) = &self.last_state else {
            let (from, file) = &self.files[0];
            return match self
                .read_file(file, label, needs_chunks, visit)
                .map_err(|error| (from, error))?
            {
                summary if summary.link.label.follows.is_some() => Err((from, io::Error::other(LACKS_FULL))),
                summary => Ok(summary),
            };
        };
        let state = previous_state(state).map_err(|error| (self.last(), error))?;
        let (mut merge, mut all) = (Merge::new(state, ledger_prefixes), Summary::default());
        let (mut objects, mut chunk_bytes) = (0, 0);
        for (position, (from, file)) in self.files.iter().enumerate() {
            let is_newest = |name: &str, bytes| {
                (self.newest.get(&object_key(name, bytes))).is_none_or(|it| *it == position)
            };
            let read = self.read_file(file, label, true, |member| match member {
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
            let ended =
                read.and_then(|summary| visit(Member::Chunk(merge.end_archive().into())).map(|()| summary));
            let mut summary = ended.map_err(|error| (from, error))?;
            summary.link.inherit_setup(&mut all.link);
            all = Summary {
                chunks: all.chunks + summary.chunks,
                chunk_bytes,
                objects,
                ..summary
            };
        }
        match merge.is_complete() {
            true => Ok(all),
            false => Err((
                self.last(),
                io::Error::other("the chain lacks data that this archive lists"),
            )),
        }
    }
}
