//! The chains that `export --chain` keeps in a folder or a bucket. Archive 2 of chain 7 is `000007/0002.tar`, and each
//! chain begins with a full archive, `0000.tar`. Other files are left alone.

use super::Location;
use super::source::Source;
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::protocols::weald::blob;
use drover_backends::objects::BlobStore;
use drover_storage::blob::ObjectName;
use drover_storage::folder::sync_if_supported;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

const INCREMENTS: u32 = 23;
const KEEP: u32 = 7;

/// How long chains are, and how many.
#[derive(Debug, clap::Args)]
pub(super) struct Policy {
    /// With --chain: start a new chain after this many increments (23 by default)
    #[arg(long, value_name = "N", conflicts_with_all = ["file", "out"], value_parser = clap::value_parser!(u32).range(..1000))]
    increments: Option<u32>,
    /// With --chain: keep this many chains, the newest included (7 by default)
    #[arg(long, value_name = "N", conflicts_with_all = ["file", "out"], value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
}

pub(super) struct Chains<'a> {
    place: &'a Location,
    /// A bucket, opened above the last part of the prefix, and that part. Names in it have three parts, as objects do.
    bucket: Option<(BlobStore, &'a str)>,
    /// The positions that each chain has.
    chains: BTreeMap<u32, BTreeSet<u32>>,
}

fn name(chain: u32, position: u32) -> String {
    format!("{chain:06}/{position:04}.tar")
}

fn parse(text: &str) -> Option<(u32, u32)> {
    let (chain, position) = text.strip_suffix(".tar")?.split_once('/')?;
    let numbers = (chain.parse().ok()?, position.parse().ok()?);
    (name(numbers.0, numbers.1) == text && numbers.0 < u32::MAX).then_some(numbers)
}

fn list_folder(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for chain in fs::read_dir(folder)? {
        let chain = chain?;
        if chain
            .file_name()
            .to_str()
            .is_some_and(|name| name.parse::<u32>().is_ok())
            && chain.path().is_dir()
        {
            for file in fs::read_dir(chain.path())? {
                names.push(format!(
                    "{}/{}",
                    chain.file_name().display(),
                    file?.file_name().display()
                ));
            }
        }
    }
    Ok(names)
}

/// The archives of the newest chain, in order.
pub(super) fn newest(config: &Config, place: &Location) -> Result<Vec<Location>, Failure> {
    let archives = Some(Chains::open(config, place)?.newest());
    archives.filter(|all| !all.is_empty()).ok_or_else(|| Failure {
        code: 65,
        message: format!("there is no chain in {place}"),
    })
}

impl<'a> Chains<'a> {
    /// Lists the archives. A folder must exist, since it may be a missing mount.
    pub(super) fn open(config: &Config, place: &'a Location) -> Result<Self, Failure> {
        let (bucket, names) = match place {
            Location::Pipe => return Err(Failure::usage("a chain needs a folder or a bucket")),
            Location::File(folder) => (None, list_folder(folder)),
            Location::S3 { bucket, key } => {
                let key = key.trim_matches('/');
                let (above, last) = key.rsplit_once('/').unwrap_or(("", key));
                if ObjectName::parse(&format!("{last}/{}", name(0, 0))).is_none() {
                    return Err(Failure::usage(format!(
                        "{place}: the prefix must end in a plain name"
                    )));
                }
                let bucket = blob::bucket(config, bucket, above)?;
                let within =
                    |name: ObjectName| name.as_str().split_once('/').unwrap_or_default().1.to_owned();
                let names = bucket
                    .list(last)
                    .and_then(|all| all.map(|object| Ok(within(object?.name))).collect());
                (Some((bucket, last)), names)
            }
        };
        let names: Vec<String> =
            names.map_err(|error| Failure::unavailable(format!("cannot list {place}: {error}")))?;
        let mut chains: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (chain, position) in names.iter().filter_map(|name| parse(name)) {
            chains.entry(chain).or_default().insert(position);
        }
        Ok(Self {
            place,
            bucket,
            chains,
        })
    }

    fn newest(&self) -> Vec<Location> {
        let Some((chain, positions)) = self.chains.last_key_value() else {
            return Vec::new();
        };
        Vec::from_iter(positions.iter().map(|position| self.location(*chain, *position)))
    }

    fn location(&self, chain: u32, position: u32) -> Location {
        match self.place {
            Location::File(folder) => Location::File(folder.join(name(chain, position))),
            Location::S3 { bucket, key } => Location::S3 {
                bucket: bucket.clone(),
                key: format!("{}/{}", key.trim_matches('/'), name(chain, position)),
            },
            Location::Pipe => Location::Pipe,
        }
    }

    /// Where the next archive goes and, for an increment, what `open` makes of the archive before it. A new chain begins
    /// if the newest is full, has a gap, or ends in a damaged archive. `open` always sees the last readable archive, so
    /// that it can refuse a backup that would replace chains which hold more.
    pub(super) fn next<T>(
        &self,
        policy: &Policy,
        open: impl Fn(&Location) -> Result<T, Failure>,
    ) -> Result<(Location, Option<T>), Failure> {
        let newest = self.chains.last_key_value();
        if let Some((&chain, positions)) = newest {
            let count = positions.len() as u32;
            match open(&self.location(chain, positions.last().copied().unwrap_or(0))) {
                Err(failure) if failure.code == 65 => {
                    let all = self.chains.iter().flat_map(|(&chain, positions)| {
                        positions
                            .iter()
                            .map(move |&position| self.location(chain, position))
                    });
                    let mut earlier = all.rev().skip(1).map(|archive| open(&archive));
                    earlier
                        .find(|opened| !matches!(opened, Err(it) if it.code == 65))
                        .transpose()?;
                    complain(format_args!("warning: {failure}: starting a new chain"))
                }
                Err(failure) => return Err(failure),
                Ok(_) if !is_whole(positions) => complain(format_args!(
                    "warning: chain {chain} has a gap: starting a new one"
                )),
                Ok(_) if count > policy.increments.unwrap_or(INCREMENTS) => {}
                Ok(previous) => return Ok((self.location(chain, count), Some(previous))),
            }
        }
        let full = self.location(newest.map_or(1, |(chain, _)| chain + 1), 0);
        if let (Location::File(file), Location::File(folder)) = (&full, self.place) {
            let made = DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(file.with_file_name(""));
            made.and_then(|()| sync_if_supported(folder))
                .map_err(|error| Failure {
                    code: 73,
                    message: format!("cannot write {full}: {error}"),
                })?;
        }
        Ok((full, None))
    }

    /// Deletes the chains that are older than those to keep. One with a gap does not count as kept. Nothing is deleted
    /// unless the newest can be restored.
    pub(super) fn prune(
        &self,
        config: &Config,
        policy: &Policy,
        out: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let mut whole = self
            .chains
            .iter()
            .rev()
            .filter(|(_, positions)| is_whole(positions));
        let Some((oldest, _)) = whole.nth(policy.keep.unwrap_or(KEEP) as usize - 1) else {
            return Ok(());
        };
        // A chain of one archive has just been written and verified.
        let newest = self.newest();
        if newest.len() > 1 && self.chains.range(..oldest).next().is_some() {
            let verified = Source::open(config, newest, false).and_then(|it| it.verify(false, |_| Ok(())));
            verified.map_err(|mut failure| {
                failure.message += ". No chain was deleted. To start a new one, use --increments 0";
                failure
            })?;
        }
        for (&chain, positions) in self.chains.range(..oldest) {
            // From the end, so that what an interruption leaves can still be restored.
            let deleted = positions
                .iter()
                .rev()
                .try_for_each(|position| self.delete(chain, *position));
            deleted.map_err(|error| {
                Failure::unavailable(format!(
                    "the backup is complete, but chain {chain} was not deleted: {error}"
                ))
            })?;
            let _ = out.print(&format!(
                "deleted chain {chain} ({} archive(s))\n",
                positions.len()
            ));
        }
        Ok(())
    }

    fn delete(&self, chain: u32, position: u32) -> io::Result<()> {
        if let Some((bucket, last)) = &self.bucket {
            let names = Vec::from_iter(ObjectName::parse(&format!("{last}/{}", name(chain, position))));
            return match bucket.delete(&names)?[..] {
                [true] => Ok(()),
                _ => Err(io::Error::other("the bucket refused")),
            };
        }
        if let Location::File(file) = self.location(chain, position) {
            fs::remove_file(&file)?;
            let _ = fs::remove_file(file.with_file_name(format!(".{:04}.tar.partial", position + 1)));
            let _ = fs::remove_dir(file.with_file_name(""));
        }
        Ok(())
    }
}

fn is_whole(positions: &BTreeSet<u32>) -> bool {
    positions.iter().copied().eq(0..positions.len() as u32)
}
