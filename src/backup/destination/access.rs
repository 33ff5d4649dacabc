//! Reading an archive where it lies, in a file or a bucket, without a copy on a local disk.

use super::fetch::{FetchError, fetch};
use super::location::Location;
use crate::backup::format::encryption::{BackupKey, LacksKey, Seekable, is_encrypted};
use crate::backup::format::manifest::{ChainLink, Label};
use crate::backup::format::read_from_end;
use crate::backup::format::reader::{self, Member};
use crate::backup::reporter::Reporter;
use crate::base::file_user::Intent;
use crate::config::{Config, Key};
use crate::failure::{Failure, Kind};
use crate::protocols::weald::blob;
use drover_backends::objects::BlobStore;
use drover_storage::archive::{Item, each_item};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::rc::Rc;

/// The least and the most bytes that one range request fetches from a bucket. While an archive is read sequentially,
/// each request is twice as long as the last.
const REQUEST_BYTES_MIN: u64 = 512;
const REQUEST_BYTES_MAX: u64 = 8 << 20;
/// Consecutive ranges from a bucket are kept in memory until they reach this size, and the next range then replaces
/// them. This saves requests when a reader seeks back, as it does at the end of an archive to find the label.
const KEPT_BYTES: usize = 256 << 10;

/// Why an archive cannot be read.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cause {
    Missing,
    /// The archive is damaged, or a local disk fails to read it.
    Damaged,
    /// The archive is encrypted, and the backup key does not open it.
    LacksKey,
    /// The archive is in cold storage, from which the provider has to restore it first.
    Cold,
    /// The bucket has failed, which says nothing about the archive.
    Unavailable,
}

/// An archive that cannot be read.
#[derive(Clone)]
pub(crate) struct UnreadableArchive {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

impl UnreadableArchive {
    pub(crate) fn new(cause: Cause, at: &Location, what: impl std::fmt::Display) -> Self {
        let message = format!("{at}: {what}");
        Self { cause, message }
    }

    /// The command's failure for this problem, with a sentence that tells the operator what to do.
    pub(crate) fn with_advice(self, advice: &str) -> Failure {
        Failure::from(Self {
            cause: self.cause,
            message: format!("{}. {advice}", self.message),
        })
    }

    /// Classifies an error from decrypting or parsing an archive, as opposed to a failed request to its bucket.
    pub(crate) fn of_content(at: &Location, error: &io::Error) -> Self {
        let lacks_key = error.get_ref().is_some_and(|inner| inner.is::<LacksKey>());
        let cause = if lacks_key {
            Cause::LacksKey
        } else {
            Cause::Damaged
        };
        Self::new(cause, at, error)
    }

    fn of_bucket(at: &Location, error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::ResourceBusy => Self::new(Cause::Cold, at, error),
            _ => Self::new(Cause::Unavailable, at, error),
        }
    }
}

impl From<UnreadableArchive> for Failure {
    fn from(UnreadableArchive { cause, message }: UnreadableArchive) -> Self {
        let kind = match cause {
            Cause::Missing | Cause::Damaged => Kind::BadInput,
            Cause::Cold | Cause::Unavailable => Kind::Unavailable,
            Cause::LacksKey => Kind::Config,
        };
        Self::new(kind, message)
    }
}

/// Refuses to write over the backup key, without which no archive can be restored.
pub(crate) fn refuse_the_backup_key(config: &Config, to: &Location) -> Result<(), Failure> {
    match config.text(Key::BackupKeyFile) {
        Some(key_file) if to.is_same(&Location::File(key_file.into())) => Err(Failure::usage(format!(
            "{to} is the backup key ({}), which is never replaced. Choose another name",
            Key::BackupKeyFile.name()
        ))),
        _ => Ok(()),
    }
}

/// The settings, the key and the connections with which a command reaches archives, and the reporter to
/// which it tells what it finds there.
pub(crate) struct Access<'a> {
    pub(crate) config: &'a Config,
    pub(crate) reporter: &'a dyn Reporter,
    pub(crate) key: BackupKey,
    buckets: RefCell<HashMap<String, Rc<BlobStore>>>,
}

/// An opened archive, whose `content` is decrypted and positioned at the start.
pub(crate) struct OpenArchive<'a> {
    pub(crate) content: &'a mut dyn Seekable,
    pub(crate) is_encrypted: bool,
    /// Shows the progress of a reading that has to go through the whole archive.
    pub(crate) reporter: &'a dyn Reporter,
}

impl<'a> Access<'a> {
    pub(crate) fn new(config: &'a Config, reporter: &'a dyn Reporter) -> Result<Self, Failure> {
        Ok(Self {
            config,
            reporter,
            key: BackupKey::load(config)?,
            buckets: RefCell::default(),
        })
    }

    pub(crate) fn bucket(&self, name: &str) -> Result<Rc<BlobStore>, Failure> {
        let mut buckets = self.buckets.borrow_mut();
        if !buckets.contains_key(name) {
            buckets.insert(name.into(), Rc::new(blob::bucket(self.config, name, "")?));
        }
        Ok(buckets[name].clone())
    }

    /// Calls `read` with an archive. `bytes` is its length, if a listing has told it.
    pub(crate) fn read<T>(
        &self,
        at: &Location,
        bytes: Option<u64>,
        read: impl FnOnce(OpenArchive<'_>) -> io::Result<T>,
    ) -> Result<T, UnreadableArchive> {
        let unavailable = |failure: Failure| UnreadableArchive {
            cause: Cause::Unavailable,
            message: failure.message,
        };
        let missing = || UnreadableArchive::new(Cause::Missing, at, "there is no such archive");
        let _operator = at.enter(Intent::Read);

        // `Remote` leaves the error of a failed request here, since the decryption and tar layers would make it look
        // like damage to the archive.
        let fault = Cell::new(None);
        let mut stored: Box<dyn Seekable + '_> = match at {
            Location::S3 { bucket, key } => {
                let bucket = self.bucket(bucket).map_err(unavailable)?;
                // Without a length from a listing, a HEAD request asks for the object's.
                let length = bytes.map_or_else(|| bucket.length_of(key), |bytes| Ok(Some(bytes)));
                let length = length.map_err(|error| UnreadableArchive::of_bucket(at, &error))?;
                Box::new(Remote {
                    bucket,
                    key,
                    length: length.ok_or_else(missing)?,
                    position: 0,
                    held: Vec::new(),
                    held_from: 0,
                    request_bytes: 0,
                    fault: &fault,
                })
            }
            Location::File(path) if matches!(path.try_exists(), Ok(false)) => return Err(missing()),
            // A regular file is just opened. A pipe cannot seek, so it is first received into a scratch file.
            _ => match fetch(self.config, at, self.reporter) {
                Ok(file) => Box::new(file),
                Err(FetchError::NotReceived(failure)) => return Err(unavailable(failure)),
                Err(FetchError::Unusable(failure)) => {
                    return Err(UnreadableArchive {
                        cause: Cause::Damaged,
                        message: failure.message,
                    });
                }
            },
        };

        let read = is_encrypted(&mut stored).and_then(|is_encrypted| {
            // An unencrypted archive passes through `decrypt` unchanged.
            let content = &mut self.key.decrypt(stored)?;
            read(OpenArchive {
                content,
                is_encrypted,
                reporter: self.reporter,
            })
        });
        read.map_err(|error| match fault.take() {
            Some(fault) => UnreadableArchive::of_bucket(at, &fault),
            None => UnreadableArchive::of_content(at, &error),
        })
    }

    pub(crate) fn label(&self, at: &Location, bytes: Option<u64>) -> Result<Label, UnreadableArchive> {
        self.read(at, bytes, |archive| {
            read_from_end::label(archive.content, self.reporter)
        })
    }

    /// Reads all of an archive, and checks it.
    pub(crate) fn verify(&self, at: &Location, bytes: u64) -> Result<(), UnreadableArchive> {
        self.read(at, Some(bytes), |archive| {
            let progress = self.reporter.progress("verifying");
            reader::read_from(archive.content, Some(bytes), progress, |_| Ok(())).map(drop)
        })
    }

    /// Reads and checks all of an archive, and passes each of its items to `visit`.
    pub(crate) fn read_items(
        &self,
        at: &Location,
        mut visit: impl FnMut(Item<'_>),
    ) -> Result<ChainLink, UnreadableArchive> {
        let (_, manifest) = self.read(at, None, |archive| {
            let progress = self.reporter.progress("reading");
            reader::read_from(archive.content, None, progress, |member| match member {
                Member::Chunk(chunk) => each_item(&chunk, |item| {
                    visit(item);
                    Ok(())
                }),
                Member::Object(..) => Ok(()),
            })
        })?;
        Ok(manifest.link)
    }
}

/// An archive in a bucket, which is fetched in ranges.
struct Remote<'a> {
    bucket: Rc<BlobStore>,
    key: &'a str,
    length: u64,
    position: u64,
    /// The bytes that were fetched last.
    held: Vec<u8>,
    /// The position in the archive at which `held` begins.
    held_from: u64,
    /// The length of the last request.
    request_bytes: u64,
    /// Where a failed request leaves its error. The decryption and tar layers would make that error look like damage to
    /// the archive, so the caller checks this cell first.
    fault: &'a Cell<Option<io::Error>>,
}

impl Read for Remote<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.length || buffer.is_empty() {
            return Ok(0);
        }

        let held = self.held_from..self.held_from + self.held.len() as u64;
        if !held.contains(&self.position) {
            let continues = self.position == held.end;
            let ahead = if continues { 2 * self.request_bytes } else { 0 };
            self.request_bytes = ahead
                .max(buffer.len() as u64)
                .clamp(REQUEST_BYTES_MIN, REQUEST_BYTES_MAX);

            let range = self.position..self.length.min(self.position + self.request_bytes);
            let part = self.bucket.read_range(self.key, range).map_err(|error| {
                // `Access::read` reports this error in place of whatever the layers above make of the generic one.
                self.fault.set(Some(error));
                io::Error::other("the bucket has failed")
            })?;

            // Keep a limited amount of what was already read, so that a short seek back needs no new request.
            if continues && self.held.len() < KEPT_BYTES {
                self.held.extend(part);
            } else {
                self.held = part;
                self.held_from = self.position;
            }
        }

        let mut unread = &self.held[(self.position - self.held_from) as usize..];
        let read = unread.read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for Remote<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
            SeekFrom::End(offset) => self.length.checked_add_signed(offset),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
