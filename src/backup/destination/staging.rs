//! An archive on its way to a file or a bucket. It is written to a hidden or temporary file, read back and verified, and only
//! then given its name, so a failed export never replaces a good archive.

use super::access::{Access, Cause};
use super::location::Location;
use crate::backup::fault::Fault;
use crate::backup::format::manifest::Label;
use crate::backup::format::reader;
use crate::backup::scratch;
use crate::base::file_user::give_to_folder_owner;
use crate::base::folder::{is_full, warning_if_temporary};
use crate::failure::{Failure, Kind};
use crate::os::symlink::file_to_replace;
use drover_common::folder::sync_if_supported;
use rustix::fs::{CWD, OFlags, RenameFlags};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Why an export has written no archive. The variants tell whether deleting old backups to free space could help.
pub(crate) enum ExportFailure {
    /// The disk of the archive's folder is full.
    DiskFull(Failure),
    /// A write, a store, a bucket or the relay has failed for a reason that may be a lack of space. An exceeded bucket
    /// quota and a full disk at the relay both look like this.
    MayLackRoom(Failure),
    /// More room would not help, as with wrong arguments or settings.
    UnrelatedToRoom(Failure),
}

impl ExportFailure {
    /// The failure for an error in writing the file that becomes `to`.
    pub(crate) fn new(to: &Location, error: &io::Error) -> Self {
        let failure = Failure::new(Kind::CannotWrite, format!("cannot write {to}: {error}")).writing(error);
        if is_full(error) && matches!(to, Location::File(_)) {
            Self::DiskFull(failure)
        } else {
            Self::MayLackRoom(failure)
        }
    }

    /// As [`Self::new`], for an error of the staged file. That of an archive for a bucket is in the [`scratch`] folder.
    pub(crate) fn of_staged(to: &Location, error: &io::Error) -> Self {
        match to {
            Location::S3 { .. } => Self::MayLackRoom(scratch::failure(Kind::CannotWrite, error)),
            Location::File(_) | Location::Pipe => Self::new(to, error),
        }
    }

    /// The failure to report if another export is writing to the same file or folder, or has just done so.
    pub(crate) fn taken(to: &Location) -> Self {
        Self::new(
            to,
            &io::Error::other("another export is writing there, or just has"),
        )
    }
}

impl From<Failure> for ExportFailure {
    fn from(failure: Failure) -> Self {
        match Fault::of(&failure) {
            Fault::Dependency | Fault::Destination => Self::MayLackRoom(failure),
            Fault::Input | Fault::Other => Self::UnrelatedToRoom(failure),
        }
    }
}

impl From<ExportFailure> for Failure {
    fn from(failure: ExportFailure) -> Self {
        match failure {
            ExportFailure::DiskFull(failure)
            | ExportFailure::MayLackRoom(failure)
            | ExportFailure::UnrelatedToRoom(failure) => failure,
        }
    }
}

/// What an export does if something already has its archive's name.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum IfExists {
    Replace,
    Refuse,
}

/// An archive that is being written to a hidden or temporary file. [`Self::publish`] verifies it and moves it to its
/// destination.
pub(crate) struct StagedArchive {
    pub(crate) file: File,
    /// The file's hidden name, until it is renamed. What a killed export leaves there is overwritten by the next one.
    partial: Option<PathBuf>,
}

impl StagedArchive {
    pub(crate) fn new(to: &Location) -> Result<Self, ExportFailure> {
        let unwritable = |error| ExportFailure::of_staged(to, &error);
        let Location::File(path) = to else {
            let file = tempfile::tempfile().map_err(unwritable)?;
            return Ok(Self { file, partial: None });
        };

        let path = file_to_replace(path).map_err(unwritable)?;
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
        give_to_folder_owner(&partial);

        // Give up if another export holds the lock. Also give up if the inodes differ: another export then held the
        // lock until just now, and has renamed the opened file to be its finished archive. Other errors of the lock are
        // ignored, so that an export also works on a file system without locks.
        let inode = |meta: io::Result<fs::Metadata>| meta.ok().map(|meta| meta.ino());
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))
            || inode(file.metadata()) != inode(fs::metadata(&partial))
        {
            return Err(ExportFailure::taken(to));
        }

        let partial = Some(partial);
        let staged = Self { file, partial };
        // Only now that no other export is using the file may the leftovers of a killed one be discarded.
        staged.file.set_len(0).map_err(unwritable)?;
        Ok(staged)
    }

    /// Verifies the archive, renames or uploads it to `to`, and returns its length. `to` must be in the same folder as
    /// the location that was passed to [`Self::new`].
    pub(crate) fn publish(
        mut self,
        access: &Access<'_>,
        to: &Location,
        if_exists: IfExists,
    ) -> Result<u64, ExportFailure> {
        let unwritable = |error: io::Error| match error.kind() {
            ErrorKind::AlreadyExists => ExportFailure::taken(to),
            _ => ExportFailure::of_staged(to, &error),
        };
        let (label, bytes) = self.verify(access).map_err(unwritable)?;

        match (to, &self.partial) {
            (Location::File(path), Some(partial)) => {
                let path = file_to_replace(path).map_err(unwritable)?;
                rename(partial, &path, if_exists).map_err(unwritable)?;
                // The next export to `to` uses the same hidden name, so `drop` must no longer remove it.
                self.partial = None;
                sync_if_supported(&path.with_file_name(".")).map_err(unwritable)?;
                // An archive on tmpfs or in a container's own file system would not last.
                if let Some(warning) = warning_if_temporary(access.config, &path) {
                    access.reporter.notice(format_args!("{warning}"));
                }
            }
            (Location::S3 { bucket, key }, _) => {
                let bucket = access.bucket(bucket)?;
                let mut file = &self.file;
                let uploaded = file.rewind().and_then(|()| match if_exists {
                    IfExists::Replace => bucket.write_sized(key, &mut file, bytes),
                    IfExists::Refuse => bucket.create(key, &mut file, bytes),
                });
                if let Err(error) = &uploaded
                    && error.kind() != ErrorKind::AlreadyExists
                {
                    return Err(Failure::unavailable(format!("the upload to {to} failed: {error}")).into());
                }

                // The result of a create-only upload is not conclusive. If the answer to a successful attempt is lost,
                // the retry is refused because the object exists, and some services ignore the condition. So the stored
                // archive's label is read back and compared with ours.
                if if_exists == IfExists::Refuse {
                    let known_length = None;
                    match access.label(to, known_length) {
                        Ok(found) if found == label => {}
                        Ok(_) => return Err(ExportFailure::taken(to)),
                        // An archive in cold storage cannot be read back, so the upload's result is all there is.
                        Err(problem) if problem.cause == Cause::Cold && uploaded.is_ok() => {}
                        Err(problem) => return Err(Failure::from(problem).into()),
                    }
                }
            }
            // A pipe is never staged, and a staged file always has a hidden name.
            _ => return Err(unwritable(ErrorKind::InvalidInput.into())),
        }
        Ok(bytes)
    }

    /// Syncs the file and reads it back. Returns the archive's label and length.
    fn verify(&self, access: &Access<'_>) -> io::Result<(Label, u64)> {
        self.file.sync_all()?;
        let bytes = self.file.metadata()?.len();
        let content = access.key.decrypt(&self.file)?;
        let progress = access.reporter.progress("verifying");
        let (_, manifest) = reader::read_from(content, Some(bytes), progress, |_| Ok(()))?;
        Ok((manifest.link.label, bytes))
    }
}

impl Drop for StagedArchive {
    fn drop(&mut self) {
        if let Some(partial) = &self.partial {
            let _ = fs::remove_file(partial);
        }
    }
}

fn rename(from: &Path, to: &Path, if_exists: IfExists) -> io::Result<()> {
    if if_exists == IfExists::Refuse {
        // Not every file system supports `NOREPLACE`, so after an error fall back to a check and a plain rename.
        if rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).is_ok() {
            return Ok(());
        }
        if to.try_exists()? {
            return Err(ErrorKind::AlreadyExists.into());
        }
    }
    fs::rename(from, to)
}
