//! `drover export` and `drover import`: one archive of all streams, control records and objects.
//!
//! The archive is a tar file, optionally gzipped and encrypted: `database/` holds the store in chunks, `blobs/` the
//! objects, and `manifest.json`, which comes last, their checksums. It can be a file, an S3 object, or standard input
//! or output. It does not depend on the kind of store. An *increment* holds only what has changed since the archive
//! that it follows, and a *chain* is a full archive with its increments. An *object* is an uploaded media file. A
//! workspace *claims* an object by listing it as one that the relay must keep.

mod add;
mod changed;
mod copies;
pub(crate) mod database;
mod encryption;
mod export;
mod fault;
mod fetch;
mod foreign;
mod history;
mod holdings;
mod import;
mod keys;
mod manifest;
mod missing;
mod objects;
mod previous;
mod reader;
mod replace;
mod repository;
mod room;
mod setup;
mod source;
mod staging;
mod stored;
mod tail;
mod target;
mod tenants;
mod transfer;
mod watch;
mod writer;

use crate::base::failure::Failure;
use crate::base::output::Output;
use crate::cli::context::Context;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write everything the relay holds, one workspace, or what has changed, to an archive. The relay may be running
    #[command(visible_alias = "backup")]
    Export(export::Args),
    /// Check an archive and load it into a stopped relay, or add its tenants to a running one
    #[command(visible_alias = "restore")]
    Import(import::Args),
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        crate::base::limits::raise();
        crate::base::limits::avoid_huge_pages();
        crate::base::priority::yield_to_shards();
        drover_backends::internal::keep_priority();
        match self {
            Self::Export(args) => export::run(&context.config_for_data()?, args, out),
            Self::Import(args) => import::run(context, args, out),
        }
    }
}

/// Rewrites a usage error of `backup` or `restore` so that it names the command and shows its usage, as scripts expect.
/// The failures of other commands are returned unchanged.
pub(crate) fn name_command(args: &[std::ffi::OsString], failure: Failure) -> Failure {
    let (command, flags) = match args.get(1).and_then(|first| first.to_str()) {
        Some(command @ "backup") => (command, "--out FILE [--database-only]"),
        Some(command @ "restore") => (command, "--from FILE [--replace] [--receipt FILE]"),
        _ => return failure,
    };
    let problem = failure.message.split("\n\n").next().unwrap_or_default();
    Failure::usage(format!("{command}: {problem}\n\nUsage: drover {command} {flags}"))
}

/// The location of an archive, of a folder of archives, or of the JSON summary that `import --receipt` writes.
#[derive(Clone, Debug, PartialEq)]
enum Location {
    /// Standard input or output.
    Pipe,
    File(PathBuf),
    S3 {
        bucket: String,
        key: String,
    },
}

impl Location {
    /// The last part of the path or key.
    fn name(&self) -> Option<&str> {
        match self {
            Self::Pipe => None,
            Self::File(path) => path.file_name()?.to_str(),
            Self::S3 { key, .. } => key.rsplit('/').next(),
        }
    }

    /// The location in the same folder, or under the same S3 prefix, that has this [name](Self::name).
    fn sibling(&self, name: &str) -> Self {
        match self {
            Self::Pipe => Self::Pipe,
            Self::File(path) => Self::File(path.with_file_name(name)),
            Self::S3 { bucket, key } => Self::S3 {
                bucket: bucket.clone(),
                key: format!("{}{name}", key.trim_end_matches(|c| c != '/')),
            },
        }
    }

    /// The location with symbolic links resolved, if it is a file that exists.
    fn resolved(&self) -> Self {
        match self {
            Self::File(path) => Self::File(path.canonicalize().unwrap_or_else(|_| path.clone())),
            other => other.clone(),
        }
    }

    /// Whether the location is a pipe or a device, whose content passes only once.
    fn is_stream(&self) -> bool {
        match self {
            Self::Pipe => true,
            Self::File(path) => path.metadata().is_ok_and(|meta| !meta.is_file()),
            Self::S3 { .. } => false,
        }
    }

    /// Whether both name the same file or object.
    fn is_same(&self, other: &Self) -> bool {
        *self != Self::Pipe && self.resolved() == other.resolved()
    }
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => match rest.split_once('/') {
                Some((bucket, key)) if !bucket.is_empty() && !key.is_empty() => Ok(Self::S3 {
                    bucket: bucket.into(),
                    key: key.into(),
                }),
                _ => Err("must name a bucket and a key: s3://BUCKET/KEY".into()),
            },
            _ if text.is_empty() => Err("must not be empty".into()),
            _ if text == "-" => Ok(Self::Pipe),
            _ => crate::base::config::path_argument(text.into()).map(Self::File),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pipe => f.write_str("-"),
            Self::File(path) => path.display().fmt(f),
            Self::S3 { bucket, key } => write!(f, "s3://{bucket}/{key}"),
        }
    }
}
