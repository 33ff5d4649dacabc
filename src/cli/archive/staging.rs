//! An archive on its way to a file or a bucket. It is written to a hidden or temporary file, read back and verified, and only
//! then given its name, so a failed export never replaces a good archive.

use super::manifest::Label;
use super::stored::{Access, Cause};
use super::{Location, reader};
use crate::base::failure::{Failure, Kind};
use drover_storage::folder::sync_if_supported;
use rustix::fs::{CWD, OFlags, RenameFlags};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Why an export has written no archive.
pub(super) struct Unwritten {
    pub(super) failure: Failure,
    /// The disk of its folder is full.
    pub(super) lacks_room: bool,
}

impl Unwritten {
    /// For an error in writing the file that becomes `to`.
    pub(super) fn new(to: &Location, error: &io::Error) -> Self {
        let (message, is_full) = (
            format!("cannot write {to}: {error}"),
            matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded),
        );
        let message = match to {
            Location::S3 { .. } if is_full => message + ". It is staged in TMPDIR, which needs room for it",
            _ => message,
        };
        Self {
            failure: Failure::new(Kind::Unwritten, message).writing(error),
            lacks_room: is_full && matches!(to, Location::File(_)),
        }
    }

    /// For a name or a folder that another export has taken.
    pub(super) fn taken(to: &Location) -> Self {
        Self::new(
            to,
            &io::Error::other("another export is writing there, or just has"),
        )
    }
}

impl From<Failure> for Unwritten {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            lacks_room: false,
        }
    }
}

pub(super) struct Staged {
    pub(super) file: File,
    /// The hidden name, until it is renamed. What a killed export leaves there is overwritten by the next one.
    partial: Option<PathBuf>,
}

/// A link stays, and its target is replaced.
fn target(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.into())
}

impl Staged {
    pub(super) fn new(to: &Location) -> Result<Self, Unwritten> {
        let unwritable = |error| Unwritten::new(to, &error);
        let Location::File(path) = to else {
            let file = tempfile::tempfile().map_err(unwritable)?;
            return Ok(Self { file, partial: None });
        };
        let path = target(path);
        let partial = path.with_file_name(format!(
            ".{}.partial",
            path.file_name().unwrap_or_default().display()
        ));
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(true)
            .mode(0o600)
            .custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        let file = options.open(&partial).map_err(unwritable)?;
        // An export that held the lock until just now has made this file its archive.
        let inode = |meta: io::Result<fs::Metadata>| meta.ok().map(|meta| meta.ino());
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))
            || inode(file.metadata()) != inode(fs::metadata(&partial))
        {
            return Err(Unwritten::taken(to));
        }
        let partial = Some(partial);
        let staged = Self { file, partial };
        staged.file.set_len(0).map_err(unwritable)?;
        Ok(staged)
    }

    /// Verifies the archive, gives it its name, and returns its length. `to` must be beside the location that it was made for.
    pub(super) fn publish(
        mut self,
        access: &Access<'_>,
        to: &Location,
        may_replace: bool,
    ) -> Result<u64, Unwritten> {
        let unwritable = |error: io::Error| match error.kind() {
            ErrorKind::AlreadyExists => Unwritten::taken(to),
            _ => Unwritten::new(to, &error),
        };
        let (label, bytes) = self.verify(access).map_err(unwritable)?;
        match (to, &self.partial) {
            (Location::File(path), Some(partial)) => {
                let path = target(path);
                rename(partial, &path, may_replace).map_err(unwritable)?;
                self.partial = None;
                sync_if_supported(&path.with_file_name(".")).map_err(unwritable)?;
                crate::cli::store_check::warn_if_temporary(access.config, &path);
            }
            (Location::S3 { bucket, key }, _) => {
                let (bucket, mut file) = (access.bucket(bucket)?, &self.file);
                let uploaded = file.rewind().and_then(|()| match may_replace {
                    true => bucket.write_sized(key, &mut file, bytes),
                    false => bucket.internal_create(key, &mut file, bytes),
                });
                match uploaded {
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                        return Err(
                            Failure::unavailable(format!("the upload to {to} failed: {error}")).into(),
                        );
                    }
                    _ if may_replace => {}
                    // A refused upload may have been the retry of our own, and a service may have ignored the condition.
                    _ => match access.label(to, None) {
                        Ok(found) if found == label => {}
                        Err(problem) if problem.cause == Cause::Cold && uploaded.is_ok() => {}
                        Err(problem) => return Err(Failure::from(problem).into()),
                        Ok(_) => return Err(Unwritten::taken(to)),
                    },
                }
            }
            _ => return Err(unwritable(ErrorKind::InvalidInput.into())),
        }
        Ok(bytes)
    }

    fn verify(&self, access: &Access<'_>) -> io::Result<(Label, u64)> {
        self.file.sync_all()?;
        let bytes = self.file.metadata()?.len();
        let content = access.key.decrypt(&self.file)?;
        let (_, manifest) = reader::read_from(content, Some(bytes), "verifying", |_| Ok(()))?;
        Ok((manifest.link.label, bytes))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(partial) = &self.partial {
            let _ = fs::remove_file(partial);
        }
    }
}

fn rename(from: &Path, to: &Path, may_replace: bool) -> io::Result<()> {
    if !may_replace {
        // Not every file system has this flag.
        if rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).is_ok() {
            return Ok(());
        }
        if to.try_exists()? {
            return Err(ErrorKind::AlreadyExists.into());
        }
    }
    fs::rename(from, to)
}
