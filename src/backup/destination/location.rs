//! Names the place of an archive: a file, an object in a bucket, or a pipe.

use crate::base::file_user::{Intent, Scope, for_operator};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The location of an archive, of a folder of archives, or of the JSON summary that `import --receipt` writes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Location {
    /// Standard input or output.
    Pipe,
    File(PathBuf),
    S3 {
        bucket: String,
        key: String,
    },
}

impl Location {
    /// Lets the calling thread work on this location with the operator's rights, until the result is dropped.
    pub(crate) fn enter(&self, intent: Intent) -> Option<Scope> {
        match self {
            Self::File(path) => Some(for_operator(path, intent)),
            Self::S3 { .. } | Self::Pipe => None,
        }
    }

    /// The last part of the path or key.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Pipe => None,
            Self::File(path) => path.file_name()?.to_str(),
            Self::S3 { key, .. } => key.rsplit('/').next(),
        }
    }

    /// The location in the same folder, or under the same S3 prefix, that has this [name](Self::name).
    pub(crate) fn sibling(&self, name: &str) -> Self {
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
    pub(crate) fn resolved(&self) -> Self {
        match self {
            Self::File(path) => Self::File(path.canonicalize().unwrap_or_else(|_| path.clone())),
            other => other.clone(),
        }
    }

    /// Whether the location is a pipe or a device, whose content passes only once.
    pub(crate) fn is_stream(&self) -> bool {
        match self {
            Self::Pipe => true,
            Self::File(path) => path.metadata().is_ok_and(|meta| !meta.is_file()),
            Self::S3 { .. } => false,
        }
    }

    /// Whether both name the same file or object.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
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
            _ => crate::config::path_argument(text.into()).map(Self::File),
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
