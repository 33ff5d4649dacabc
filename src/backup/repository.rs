//! The folder or bucket in which `export --chain` keeps its chains. Archive 2 of chain 7 is `000007/0002.tar`, and each
//! chain begins with a full archive, `0000.tar`. Other files are left alone.
//!
//! A file name gives only an archive's order. Which store wrote it and which archive it follows is read from its
//! [`Label`], so the repository needs no index that could be lost or be wrong.
//!
//! Every rule for when a chain begins, is kept or is deleted belongs in this part.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`next_archive`] | who may write, and what the next archive is |
//! | [`prune`] | which chains may be deleted |
//! | [`last_copies`] | which chains hold keys and settings that the newest archive lacks |
//! | [`restore_points`] | what can be restored |
//! | [`holders`] | which restore point holds a workspace |

mod holders;
mod last_copies;
mod next_archive;
mod prune;
pub(super) mod restore_points;

pub(super) use self::next_archive::NextArchive;
pub(super) use self::prune::{Deletion, PruneError};

use super::destination::access::{Access, Cause, UnreadableArchive};
use super::destination::location::Location;
use super::format::manifest::{Holdings, Label};
use crate::failure::Failure;
use crate::protocols::weald::blob;
use drover_backends::objects::BlobStore;
use drover_storage::blob::ObjectName;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The default of `--increments`.
const INCREMENTS: u32 = 23;
/// The default of `--keep`.
const KEEP: u32 = 7;

/// The limits of a repository. `None` stands for the default.
pub(crate) struct Policy {
    /// The number of increments after which a new chain begins.
    pub(crate) increments: Option<u32>,
    /// The number of chains that are kept, the newest included. It must be at least 1.
    pub(crate) keep: Option<u32>,
}

impl Policy {
    pub(super) fn keep(&self) -> usize {
        self.keep.unwrap_or(KEEP) as usize
    }
}

/// An archive's chain, and its position there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Number {
    chain: u32,
    /// The archive's position in its chain. The full archive has 0.
    position: u32,
}

impl Number {
    /// The number of a chain's full archive.
    fn first_of(chain: u32) -> Self {
        Self { chain, position: 0 }
    }

    fn starts_chain(self) -> bool {
        self.position == 0
    }

    /// The number of the archive before this one in its chain.
    fn before(self) -> Option<Self> {
        let position = self.position.checked_sub(1)?;
        Some(Self { position, ..self })
    }

    fn name(self) -> String {
        format!("{:06}/{:04}.tar", self.chain, self.position)
    }

    fn parse(text: &str) -> Option<Self> {
        let (chain, position) = text.strip_suffix(".tar")?.split_once('/')?;
        let number = Self {
            chain: chain.parse().ok()?,
            position: position.parse().ok()?,
        };
        (number.name() == text && number.chain < u32::MAX).then_some(number)
    }
}

/// Whether `export --chain` wrote the archive with this label, and it still lies in its chain's folder.
pub(super) fn is_in_chain(at: &Location, label: &Label) -> bool {
    let path = at.resolved().to_string();
    let start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    label.first_chain > 0 && Number::parse(&path[start..]).is_some()
}

/// An archive as it was listed.
#[derive(Default)]
struct Archive {
    bytes: u64,
    modified_ms: Option<u64>,
    /// The archive's label, which is read when it is first needed.
    label: OnceCell<Result<Label, UnreadableArchive>>,
    /// The keys and settings in the archive, which are likewise read only once.
    holdings: OnceCell<Result<Holdings, UnreadableArchive>>,
}

/// A folder or a bucket's prefix with chains of archives.
pub(super) struct Repository<'a> {
    access: &'a Access<'a>,
    place: &'a Location,
    /// For a repository in S3, the bucket and the last component of the repository's prefix. For
    /// `s3://b/backups/relay`, the bucket is opened at `backups` and the component is `relay`. An archive is then named
    /// like `relay/000007/0002.tar`, which has the three parts that an [`ObjectName`] requires.
    bucket: Option<(BlobStore, &'a str)>,
    archives: BTreeMap<Number, Archive>,
    /// The repository's folder, opened and locked so that only one export writes to it at a time.
    lock: Option<File>,
}

fn list_folder(folder: &Path) -> io::Result<BTreeMap<Number, Archive>> {
    let mut archives = BTreeMap::new();
    for chain in fs::read_dir(folder)? {
        let chain = chain?;
        let name = chain.file_name().display().to_string();
        if name.parse::<u32>().is_err() || !chain.path().is_dir() {
            continue;
        }

        // An export may be deleting this chain.
        let files = match fs::read_dir(chain.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                let hint = crate::os::owner::owner_hint(&chain.path(), &error);
                return Err(io::Error::new(
                    error.kind(),
                    format!("its folder {name}: {error}{hint}"),
                ));
            }
            Ok(files) => files,
        };
        for file in files {
            let file = file?;
            if let Some(number) = Number::parse(&format!("{name}/{}", file.file_name().display())) {
                // An archive without metadata is still listed. Its problem is reported when it is read.
                let meta = fs::metadata(file.path()).ok();
                let modified = meta
                    .as_ref()
                    .and_then(|it| it.modified().ok()?.duration_since(UNIX_EPOCH).ok());
                let archive = Archive {
                    bytes: meta.map_or(0, |it| it.len()),
                    modified_ms: modified.map(|since| since.as_millis() as u64),
                    ..Archive::default()
                };
                archives.insert(number, archive);
            }
        }
    }
    Ok(archives)
}

fn list_bucket(bucket: &BlobStore, prefix: &str) -> io::Result<BTreeMap<Number, Archive>> {
    let mut archives = BTreeMap::new();
    for object in bucket.list(prefix)? {
        let object = object?;
        let archive = Archive {
            bytes: object.bytes,
            modified_ms: object.modified_ms,
            ..Archive::default()
        };
        let (_prefix, within) = object.name.as_str().split_once('/').unwrap_or_default();
        if let Some(number) = Number::parse(within) {
            archives.insert(number, archive);
        }
    }
    Ok(archives)
}

impl<'a> Repository<'a> {
    /// Opens the repository at `place`, and lists its archives. A missing folder is an error and is not created, since
    /// it may be a volume that is not mounted.
    pub(super) fn open(access: &'a Access<'a>, place: &'a Location) -> Result<Self, Failure> {
        let bucket = match place {
            Location::Pipe => return Err(Failure::usage("a chain needs a folder or a bucket")),
            Location::File(_) => None,
            Location::S3 { bucket, key } => {
                // An `ObjectName` has exactly three components, none of which may be hidden or lead out of its folder.
                // An archive's name supplies two, so the last component of the prefix has to be the first.
                let key = key.trim_matches('/');
                let (above, last) = key.rsplit_once('/').unwrap_or(("", key));
                if ObjectName::parse(&format!("{last}/{}", Number::first_of(0).name())).is_none() {
                    return Err(Failure::usage(format!(
                        "{place}: the prefix must end in a plain name"
                    )));
                }
                Some((blob::bucket(access.config, bucket, above)?, last))
            }
        };

        let mut repository = Self {
            access,
            place,
            bucket,
            archives: BTreeMap::new(),
            lock: None,
        };
        repository.archives = repository.list()?;
        Ok(repository)
    }

    fn list(&self) -> Result<BTreeMap<Number, Archive>, Failure> {
        let listed = match (&self.bucket, self.place) {
            (Some((bucket, prefix)), _) => list_bucket(bucket, prefix),
            (None, Location::File(folder)) => list_folder(folder),
            _ => Err(ErrorKind::InvalidInput.into()),
        };
        listed.map_err(|error| Failure::unavailable(format!("cannot list {}: {error}", self.place)))
    }

    pub(super) fn location(&self, number: Number) -> Location {
        match self.place {
            Location::File(folder) => Location::File(folder.join(number.name())),
            Location::S3 { bucket, key } => Location::S3 {
                bucket: bucket.clone(),
                key: format!("{}/{}", key.trim_matches('/'), number.name()),
            },
            Location::Pipe => Location::Pipe,
        }
    }

    /// The archives of the chain numbered `first_chain` and of all newer chains, newest first.
    pub(super) fn archives_from(&self, first_chain: u32) -> Vec<Location> {
        let archives = self.archives.range(Number::first_of(first_chain)..);
        archives.rev().map(|(number, _)| self.location(*number)).collect()
    }

    /// The numbers of the chains, ascending.
    fn chains(&self) -> Vec<u32> {
        let mut chains = Vec::from_iter(self.archives.keys().map(|number| number.chain));
        chains.dedup();
        chains
    }

    /// The archives of a chain, in order.
    fn chain(&self, chain: u32) -> Vec<Number> {
        let end = Number {
            chain,
            position: u32::MAX,
        };
        let archives = self.archives.range(Number::first_of(chain)..=end);
        archives.map(|(number, _)| *number).collect()
    }

    fn label(&self, number: Number) -> Result<&Label, UnreadableArchive> {
        let archive = &self.archives[&number];
        let read = || self.access.label(&self.location(number), Some(archive.bytes));
        archive
            .label
            .get_or_init(read)
            .as_ref()
            .map_err(UnreadableArchive::clone)
    }

    /// Checks that an archive follows the one before it, or is a full one at the start of its chain. It reads only the
    /// `Label` at the end of each archive.
    fn check_link(&self, number: Number) -> Result<(), UnreadableArchive> {
        let before = number.before();
        let expected = match before {
            Some(before) if !self.archives.contains_key(&before) => {
                let problem = format!("it is missing, so chain {} has a gap", number.chain);
                return Err(UnreadableArchive::new(
                    Cause::Missing,
                    &self.location(before),
                    problem,
                ));
            }
            Some(before) => Some(&self.label(before)?.id),
            None => None,
        };
        if self.label(number)?.follows.as_ref() == expected {
            return Ok(());
        }

        let problem = match before {
            Some(before) => format!("it does not follow {}", self.location(before)),
            None => "it is an increment, and not the full archive of its chain".into(),
        };
        Err(UnreadableArchive::new(
            Cause::Damaged,
            &self.location(number),
            problem,
        ))
    }

    /// Checks that a chain *links up*: it begins with a full archive, and each later archive follows the one before it.
    /// Only the labels are read, a few KiB of each archive.
    fn check_links(&self, chain: u32) -> Result<(), UnreadableArchive> {
        self.chain(chain)
            .into_iter()
            .try_for_each(|number| self.check_link(number))
    }

    /// Checks that an archive follows the one before it, and then reads all of it to verify its checksums.
    fn verify(&self, number: Number) -> Result<(), UnreadableArchive> {
        self.check_link(number)?;
        self.access
            .verify(&self.location(number), self.archives[&number].bytes)
    }
}

/// What reading an archive or a chain has shown about it.
enum Verdict<T> {
    Usable(T),
    /// An archive is missing, damaged, in cold storage or encrypted with another key.
    Unusable(UnreadableArchive),
}

impl<T> Verdict<T> {
    /// Classifies the result of a read. If the bucket itself was unavailable, this fails instead: an outage says
    /// nothing about the archive, and is no reason to give up a chain.
    fn of(read: Result<T, UnreadableArchive>) -> Result<Self, Failure> {
        match read {
            Ok(value) => Ok(Self::Usable(value)),
            Err(problem) if problem.cause == Cause::Unavailable => Err(problem.into()),
            Err(problem) => Ok(Self::Unusable(problem)),
        }
    }

    fn is_usable(&self) -> bool {
        matches!(self, Self::Usable(_))
    }
}
