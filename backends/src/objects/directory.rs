//! Streaming, resumable uploads into the directory store.
//!
//! An object is staged in [`incoming`] and renamed when it is synced. The parts of a multipart upload go to their final
//! offsets in one file, `_multipart/UPLOAD/.data`, so completion is a rename and no byte is written twice. A part's own
//! file is sparse: its length records how many bytes of the part are durable in `.data`.
//!
//! Several processes may share the directory. Each writer holds a shared file lock on `.data`, which is renamed only under
//! the exclusive lock, and copied otherwise.

mod incoming;
mod prune;
mod walk;

use super::{ObjectName, PART_BYTES, UploadId, UrlSigner};
use drover_common::folder;
use drover_storage::RealmId;
use drover_storage::anchor::Anchor;
use drover_storage::space::{Gauge, Purpose};
use object_store::local::LocalFileSystem;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Writeback starts after this many bytes, so the disk works while the rest arrives.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The fewest bytes that a paced upload syncs at a time. A paced upload (see [`Upload::write`]) syncs in small pieces,
/// so that a commit of the message log on the same disk waits for at most one piece.
const PIECE_BYTES_MIN: u64 = 128 << 10;
/// A paced upload (see [`Upload::write`]) syncs this many bytes at a time for each microsecond that the fastest sync so
/// far has taken. A slow disk thus gets larger pieces, which keeps the upload's throughput.
const PIECE_BYTES_PER_US: u64 = 256;

/// An open upload's state, which other requests can reach too. Whoever finishes, suspends or discards the upload takes
/// the value out, and leaves `None`.
type Shared = Arc<Mutex<Option<Staged>>>;

/// An entry of the list of uploads, through which another request can end the upload.
#[derive(Clone)]
struct ActiveUpload {
    name: ObjectName,
    state: Shared,
}

/// The directory behind a [`super::BlobStore`].
pub struct Directory {
    root: PathBuf,
    anchor: Anchor,
    pub(super) objects: Arc<LocalFileSystem>,
    signer: UrlSigner,
    /// Why nothing can be stored durably on this file system.
    unsupported: Option<String>,
    active: Mutex<Vec<ActiveUpload>>,
    /// The disk space that is reserved for writes in progress: the sum of all [`Room`]s.
    promised_bytes: AtomicU64,
    /// Held during each sync of a paced upload (see [`Upload::write`]), so that only one such sync runs at a time.
    /// Otherwise uploads would fill the disk's queue, and the message log's syncs would wait behind them. The value is
    /// the duration of the fastest sync so far, which sets how many bytes are synced at a time.
    disk: Mutex<Option<Duration>>,
    /// Held between looking for an object and renaming another file to its name, and while a directory is removed.
    publishing: Mutex<()>,
}

/// The files and the progress of an open upload.
struct Staged {
    /// The path of `file`, relative to the root.
    key: String,
    file: File,
    /// For a part of a multipart upload: the upload's `.data` file, which takes the bytes, and the part's offset in it.
    data: Option<(File, u64)>,
    /// The declared length of the object or part.
    total: u64,
    /// The bytes received so far, including those before a resumption.
    written: u64,
    /// The bytes that are synced, or whose writeback has been started. This only schedules the next flush: durability
    /// comes from `Staged::sync`.
    flushed: u64,
}

impl Staged {
    fn sync(&self) -> io::Result<()> {
        if let Some((data, _)) = &self.data {
            data.sync_data()?;
        }
        self.file.set_len(self.written)?;
        self.file.sync_all()
    }
}

impl Directory {
    pub(super) fn open(root: &Path, signer: UrlSigner) -> io::Result<Self> {
        Ok(Self {
            root: root.canonicalize()?,
            anchor: Anchor::shown_as(root, root)?,
            objects: Arc::new(LocalFileSystem::new_with_prefix(root)?.with_fsync(true)),
            signer,
            unsupported: folder::sync(root)
                .err()
                .filter(|error| error.kind() == ErrorKind::Unsupported)
                .map(|error| error.to_string()),
            active: Mutex::default(),
            promised_bytes: AtomicU64::new(0),
            disk: Mutex::default(),
            publishing: Mutex::default(),
        })
    }

    /// The signer of the URLs of this directory's objects.
    pub fn signer(&self) -> &UrlSigner {
        &self.signer
    }

    /// Checks that new objects can be made durable. Old ones are served either way.
    ///
    /// # Errors
    /// If the file system cannot sync a directory.
    pub fn check_durable(&self) -> io::Result<()> {
        match self.unsupported.as_deref() {
            Some(why) => Err(io::Error::new(ErrorKind::Unsupported, why)),
            None => Ok(()),
        }
    }

    pub(super) fn probe(&self) -> io::Result<()> {
        if !self.anchor.is_in_place() {
            return Err(io::Error::new(
                ErrorKind::NotFound,
                "the folder was moved or replaced",
            ));
        }
        fs::read_dir(&self.root).map(drop)
    }

    pub(super) fn list(&self, prefix: &str) -> io::Result<walk::Walk> {
        self.probe()?;
        walk::Walk::new(self.root.clone(), prefix)
    }

    /// Opens an object; `None` if it is known to be absent.
    ///
    /// # Errors
    /// If the directory is unavailable.
    pub fn file(&self, name: &ObjectName) -> io::Result<Option<File>> {
        match none_if_missing(File::open(self.root.join(name.as_str())))? {
            None => self.probe().map(|()| None),
            file => Ok(file),
        }
    }

    fn length(&self, key: &str) -> io::Result<Option<u64>> {
        Ok(none_if_missing(fs::metadata(self.root.join(key)))?.map(|meta| meta.len()))
    }

    /// The offset at which an upload of `total` bytes resumes; `total` if it is complete. Interrupts uploads of this name
    /// that are still open, since a client often notices a dead connection before the relay does.
    ///
    /// # Errors
    /// If the directory is unavailable.
    pub fn received(&self, name: &ObjectName, total: u64) -> io::Result<u64> {
        self.probe()?;

        let open: Vec<_> = lock(&self.active)
            .iter()
            .filter(|open| open.name == *name)
            .cloned()
            .collect();
        for upload in open {
            self.suspend(&upload.name, &upload.state);
        }

        match self.length(name.as_str())? {
            Some(bytes) if bytes == total => Ok(total),
            _ => self.resumable_bytes(name, total),
        }
    }

    /// How many bytes an upload of `total` bytes can take from the partial file of its name.
    fn resumable_bytes(&self, name: &ObjectName, total: u64) -> io::Result<u64> {
        // A file that is not shorter than the object was left by an upload of another length.
        let bytes = self.length(&incoming::partial_key(name))?;
        Ok(bytes.filter(|bytes| *bytes < total).unwrap_or(0))
    }

    /// Starts writing bytes `from..total`; `None` if fewer than `from` bytes were received before.
    ///
    /// # Errors
    /// If the directory is unavailable or nearly full.
    pub fn upload(&self, name: &ObjectName, from: u64, total: u64) -> io::Result<Option<Upload<'_>>> {
        let (key, room) = self.reserve_staging(name, total.saturating_sub(from))?;
        let path = self.root.join(&key);

        // `assemble` takes this lock too, and discards the listed uploads of its parts before it renames `.data`.
        // Holding the lock until this upload is listed keeps it from being missed. Other processes use the file lock.
        let mut active = lock(&self.active);
        if from > 0 {
            if self.resumable_bytes(name, total)? < from {
                return Ok(None);
            }
            // Continue in the partial file. Whatever it holds beyond `from` is overwritten.
            fs::rename(self.root.join(incoming::partial_key(name)), &path)?;
        }

        // A part's bytes go into the `.data` file of its multipart upload, where they overwrite any earlier copy of the
        // part. The file that records that earlier copy as complete is therefore deleted.
        let mut data = None;
        if let Some((upload, number)) = name.as_part() {
            fs::create_dir_all(self.root.join(upload.prefix()))?;
            data = Some((open_for_part(&self.root.join(data_key(upload)))?, offset(number)));
            none_if_missing(fs::remove_file(self.root.join(name.as_str())))?;
        }

        // The lock shows other processes that the object is arriving. The upload works without it.
        let file = open_or_create(&path)?;
        let _ = file.try_lock_shared();

        let staged = Staged {
            key,
            file,
            data,
            total,
            written: from,
            flushed: from,
        };
        let state = Arc::new(Mutex::new(Some(staged)));
        active.push(ActiveUpload {
            name: name.clone(),
            state: state.clone(),
        });
        Ok(Some(Upload {
            directory: self,
            name: name.clone(),
            state,
            _room: room,
        }))
    }

    /// Reserves `bytes` of disk space beside what is being written, and returns the key for a new staging file of the
    /// object with the reservation.
    fn reserve_staging(&self, name: &ObjectName, bytes: u64) -> io::Result<(String, Room<'_>)> {
        self.probe()?;
        self.check_durable()?;

        let others_bytes = self.promised_bytes.fetch_add(bytes, Relaxed);
        let room = Room {
            promised_bytes: &self.promised_bytes,
            bytes,
        };
        if !Gauge::of(&self.root).allows(Purpose::Objects, bytes + others_bytes) {
            return Err(ErrorKind::StorageFull.into());
        }

        fs::create_dir_all(self.root.join(incoming::FOLDER))?;
        Ok((incoming::new_staging_key(name)?, room))
    }

    /// Syncs the file of a paced upload (see [`Upload::write`]) if it has enough unsynced (`dirty`) bytes, and returns
    /// whether it did. A slow disk gets a higher threshold, because frequent syncs would cost it too much throughput.
    fn sync_if_due(&self, file: &File, dirty: u64) -> io::Result<bool> {
        let mut fastest = lock(&self.disk);
        let piece = fastest.unwrap_or_default().as_micros() as u64 * PIECE_BYTES_PER_US;
        if dirty < piece.clamp(PIECE_BYTES_MIN, WRITEBACK_BYTES) {
            return Ok(false);
        }

        let began = Instant::now();
        file.sync_data()?;
        *fastest = Some(began.elapsed().min(fastest.unwrap_or(Duration::MAX)));
        Ok(true)
    }

    /// Renames the synced file `key` to the object's name, and syncs the directories. If the object exists already, it
    /// is kept and the new file is deleted, because an upload URL stays valid after its use and must not replace the
    /// object. Returns whether the file has taken the name.
    fn publish(&self, key: &str, name: &ObjectName) -> io::Result<bool> {
        let staged = self.root.join(key);
        let path = self.root.join(name.as_str());

        // The lock keeps `prune` from removing the object's empty directory before the rename. Another process may
        // still remove it, so the move is tried a second time if a path is missing.
        let publishing = lock(&self.publishing);
        let is_moved = match self.move_into_place(&staged, name) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.move_into_place(&staged, name)?,
            moved => moved?,
        };
        drop(publishing);

        // `assemble` passes the object's own key when it only needs the directories synced.
        if staged != path {
            none_if_missing(fs::remove_file(staged))?;
        }

        // Always sync the object's two parent directories and the root, even if they existed already. Another upload
        // may have created them and not synced them yet.
        path.ancestors().skip(1).take(3).try_for_each(folder::sync)?;
        Ok(is_moved)
    }

    /// The rename of [`Self::publish`]. The caller holds `publishing`.
    fn move_into_place(&self, staged: &Path, name: &ObjectName) -> io::Result<bool> {
        // Create the object's two parent directories, but never the root, which may be a missing mount.
        let path = self.root.join(name.as_str());
        let directories: Vec<_> = path.ancestors().skip(1).take(2).collect();
        for directory in directories.iter().rev() {
            match fs::create_dir(directory) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }

        if name.as_part().is_some() {
            // A part is the exception: it may be sent again, and the last copy counts.
            fs::rename(staged, &path)?;
            return Ok(true);
        }

        // On file systems where the move falls back to a plain rename, only this check and the lock keep it from
        // replacing an object. They do not exclude other processes.
        if self.length(name.as_str())?.is_some() {
            return Ok(false);
        }
        move_unless_taken(staged, &path)
    }

    /// Ends an open upload and keeps its bytes for resumption.
    fn suspend(&self, name: &ObjectName, state: &Shared) {
        let mut state = lock(state);
        let Some(staged) = state.take() else { return };
        let path = self.root.join(&staged.key);

        let is_partial = (1..staged.total).contains(&staged.written);
        let kept = is_partial
            && staged.sync().is_ok()
            && fs::rename(&path, self.root.join(incoming::partial_key(name))).is_ok();
        if !kept {
            let _ = fs::remove_file(path);
        }
    }

    /// Ends an open upload and keeps nothing.
    fn discard(&self, state: &Shared) {
        if let Some(staged) = lock(state).take() {
            let _ = fs::remove_file(self.root.join(staged.key));
        }
    }

    /// Discards the parts of `upload` that this process is still receiving. Returns the lock on the list of open
    /// uploads, so no new upload can start until the caller drops it.
    fn close_parts(&self, upload: UploadId) -> MutexGuard<'_, Vec<ActiveUpload>> {
        let active = lock(&self.active);
        for open in active.iter().filter(|open| is_part_of(&open.name, upload)) {
            self.discard(&open.state);
        }
        active
    }

    /// Whether a part of `upload` is being written, by any process.
    pub(super) fn is_receiving(&self, upload: UploadId) -> bool {
        let active = lock(&self.active);
        let is_locked = |data: File| matches!(data.try_lock(), Err(TryLockError::WouldBlock));
        let is_open_here = active.iter().any(|open| is_part_of(&open.name, upload));
        is_open_here || self.open_data(upload).is_ok_and(is_locked)
    }

    /// Opens an upload's `.data`. It is opened for writing too, since NFS grants no exclusive lock otherwise.
    fn open_data(&self, upload: UploadId) -> io::Result<File> {
        File::options()
            .read(true)
            .write(true)
            .open(self.root.join(data_key(upload)))
    }

    /// Joins parts, given in order as (number, length), into `target`: by a rename if possible, and otherwise by a copy.
    pub(super) fn assemble(
        &self,
        upload: UploadId,
        parts: &[(u32, u64)],
        target: &ObjectName,
    ) -> io::Result<()> {
        let total = parts.iter().map(|&(_, bytes)| bytes).sum();
        if self.length(target.as_str())?.is_some() {
            // An earlier attempt may have renamed the file and then failed to sync the directories, so that step is
            // repeated.
            return self.publish(target.as_str(), target).map(drop);
        }

        // While this guard is held, no upload at all can start in this process, so none can open `.data`.
        let uploads_blocked = self.close_parts(upload);
        let mut data = self.open_data(upload)?;
        let is_alone = data.try_lock().is_ok();

        let mut end = 0;
        let mut is_contiguous = true;
        for &(number, bytes) in parts {
            if self.length(upload.part(number).as_str())? != Some(bytes) {
                return Err(ErrorKind::NotFound.into());
            }
            is_contiguous &= offset(number) == end;
            end += bytes;
        }

        // `.data` can become the object if no other process writes to it, and it holds exactly the parts, without gaps.
        if is_alone && is_contiguous && data.metadata()?.len() == total {
            return self.publish(&data_key(upload), target).map(drop);
        }

        // A copy takes long and must not block all uploads. If `is_alone`, the file lock still keeps writers out.
        drop(uploads_blocked);

        let (key, _reservation) = self.reserve_staging(target, total)?;
        let joined = File::create(self.root.join(&key)).and_then(|mut file| {
            for &(number, bytes) in parts {
                data.seek(SeekFrom::Start(offset(number)))?;
                if io::copy(&mut (&data).take(bytes), &mut file)? != bytes {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            file.sync_all()?;
            self.publish(&key, target).map(drop)
        });
        if joined.is_err() {
            let _ = fs::remove_file(self.root.join(&key));
        }
        joined
    }

    pub(super) fn delete_parts(&self, upload: UploadId) -> io::Result<()> {
        self.probe()?;
        drop(self.close_parts(upload));
        none_if_missing(fs::remove_dir_all(self.root.join(upload.prefix()))).map(drop)
    }

    /// Removes the directories that deleted objects have left empty, in all workspaces.
    pub(super) fn remove_emptied(&self) -> io::Result<()> {
        self.probe()?;
        prune::all(&self.root, &self.publishing)
    }

    /// Deletes the files of unfinished uploads that are too old to be resumed.
    pub(super) fn expire_staged(&self) -> io::Result<()> {
        incoming::expire(&self.root)
    }

    /// Deletes what broken uploads have left of these objects. Returns for each whether it is idle, which means that no
    /// process is receiving it.
    pub(super) fn delete_partials(&self, names: &[ObjectName]) -> io::Result<Vec<bool>> {
        let keys = incoming::keys(&self.root)?;
        let mut are_idle = Vec::new();
        for name in names {
            // A file system may have no locks, so this process's own list counts too.
            let is_open_here = lock(&self.active).iter().any(|open| open.name == *name);
            are_idle.push(!is_open_here && !incoming::is_being_written(&self.root, &keys, name));
            incoming::delete_partial(&self.root, name)?;
        }
        Ok(are_idle)
    }

    /// Deletes the bytes of the realm's unfinished uploads, except those of multipart uploads. An upload that any
    /// process is still receiving can then no longer be published.
    ///
    /// # Errors
    /// If the directory is unavailable.
    pub fn delete_unfinished_of(&self, realm: &RealmId) -> io::Result<()> {
        self.probe()?;
        incoming::delete_workspace(&self.root, &ObjectName::realm_prefix(realm))
    }

    /// Removes what an upload that has ended has left: its partial file, and the object if the upload has
    /// [created](Upload::finish) it. For a part, it removes all parts of its multipart upload.
    ///
    /// # Errors
    /// If the directory is unavailable.
    pub fn withdraw(&self, name: &ObjectName, has_created: bool) -> io::Result<()> {
        incoming::delete_partial(&self.root, name)?;
        if let Some((upload, _)) = name.as_part() {
            return self.delete_parts(upload);
        }

        let path = self.root.join(name.as_str());
        if has_created {
            none_if_missing(fs::remove_file(&path))?;
        }
        prune::parents(&path, &self.publishing)
    }

    /// How many more bytes of objects fit on the volume. `None` if its file system reports no size.
    pub fn room_bytes(&self) -> Option<u64> {
        let gauge = Gauge::of(&self.root);
        gauge.is_known().then(|| gauge.room(Purpose::Objects))
    }

    /// The folder's canonical path.
    pub fn path(&self) -> &Path {
        &self.root
    }

    /// Removes the realm's directories that hold no object. They bear its name and the ids of its groups.
    ///
    /// # Errors
    /// If the directory is unavailable.
    pub fn remove_directories_of(&self, realm: &RealmId) -> io::Result<()> {
        self.probe()?;
        prune::realm(&self.root.join(ObjectName::realm_prefix(realm)), &self.publishing)
    }
}

/// An upload in progress. Dropping it keeps the bytes written so far for resumption.
pub struct Upload<'a> {
    directory: &'a Directory,
    name: ObjectName,
    state: Shared,
    _room: Room<'a>,
}

impl Upload<'_> {
    /// Appends bytes. With `gives_way`, the upload is paced: it is synced in small pieces as it arrives, so that it
    /// does not delay the syncs of a message log on the same disk. Unlike background work it never pauses, since a
    /// client is waiting for it.
    ///
    /// # Errors
    /// `InvalidInput` beyond the declared length, `ResourceBusy` if another request ended this upload; disk errors.
    pub fn write(&mut self, bytes: &[u8], gives_way: bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        let staged = state.as_mut().ok_or(ErrorKind::ResourceBusy)?;
        if staged.written + bytes.len() as u64 > staged.total {
            return Err(ErrorKind::InvalidInput.into());
        }

        // A part is written at its offset in the shared `.data` file, and a whole object to its own file.
        let (file, base) = staged
            .data
            .as_ref()
            .map_or((&staged.file, 0), |(file, base)| (file, *base));
        file.write_all_at(bytes, base + staged.written)?;
        staged.written += bytes.len() as u64;

        let mut dirty = staged.written.saturating_sub(staged.flushed);
        if gives_way {
            match self.directory.sync_if_due(file, dirty) {
                Ok(true) => staged.flushed += dirty,
                Ok(false) => {}
                Err(error) => {
                    // The kernel reports a failed sync only once, so a later sync could succeed although bytes were
                    // lost. Setting `written` to 0 keeps the upload from being resumed.
                    staged.written = 0;
                    return Err(error);
                }
            }
            return Ok(());
        }

        // Start writing whole chunks to disk while the rest arrives, so that the final sync has little left to do.
        dirty -= dirty % WRITEBACK_BYTES;
        if dirty > 0 {
            // On dirty pages this advice starts writeback without waiting for it.
            let _ = rustix::fs::fadvise(
                file,
                base + staged.flushed,
                dirty.try_into().ok(),
                rustix::fs::Advice::DontNeed,
            );
        }
        staged.flushed += dirty;
        Ok(())
    }

    /// Makes the object durable and visible, unless one of this name is stored already. Returns whether this upload has
    /// created the object.
    ///
    /// # Errors
    /// `InvalidInput` if bytes are missing; otherwise as [`Upload::write`]. Nothing is kept after an error.
    pub fn finish(self) -> io::Result<bool> {
        let mut state = lock(&self.state);
        let staged = state.take().ok_or(ErrorKind::ResourceBusy)?;
        let published = if staged.written == staged.total {
            staged
                .sync()
                .and_then(|()| self.directory.publish(&staged.key, &self.name))
        } else {
            Err(ErrorKind::InvalidInput.into())
        };

        for key in [incoming::partial_key(&self.name), staged.key] {
            let _ = fs::remove_file(self.directory.root.join(key));
        }
        published
    }

    /// Ends the upload and keeps nothing.
    pub fn discard(self) {
        self.directory.discard(&self.state);
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.directory.suspend(&self.name, &self.state);
        lock(&self.directory.active).retain(|open| !Arc::ptr_eq(&open.state, &self.state));
    }
}

/// A reservation of disk space for one write. It is released when this value is dropped.
struct Room<'a> {
    /// The directory's total of reserved bytes, which includes `bytes`.
    promised_bytes: &'a AtomicU64,
    bytes: u64,
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.promised_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// Opens a file for reading and writing without truncating it.
fn open_or_create(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

/// Opens a multipart upload's `.data` file, with a shared lock. Fails if another process is renaming the file to the
/// finished object, or has just done so.
fn open_for_part(path: &Path) -> io::Result<File> {
    let file = open_or_create(path)?;
    // On a file system without locks this fails with another error, which is ignored. `assemble` then gets no lock
    // either, and copies the file instead of renaming it.
    let is_assembling = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));

    // Another process may have linked or renamed the file to the object's name before the lock was taken.
    let opened = file.metadata()?;
    let named = none_if_missing(fs::metadata(path))?;
    let is_unpublished = opened.nlink() <= 1 && named.is_some_and(|named| named.ino() == opened.ino());
    if is_assembling || !is_unpublished {
        return Err(ErrorKind::ResourceBusy.into());
    }
    Ok(file)
}

/// Gives the file `from` the name `to`, unless another process has just created `to`, and returns whether it has.
/// The name `from` may still exist afterwards, and the caller must remove it.
fn move_unless_taken(from: &Path, to: &Path) -> io::Result<bool> {
    let is_possible = |moved: &io::Result<()>| {
        moved.as_ref().err().is_none_or(|error| {
            !matches!(
                error.kind(),
                ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::PermissionDenied
            )
        })
    };

    let mut moved = renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).map_err(io::Error::from);
    // NFS lacks `NOREPLACE`, so a hard link is tried next. Where links are lacking too, only a plain rename is left.
    if !is_possible(&moved) {
        moved = fs::hard_link(from, to);
    }
    match moved {
        moved if !is_possible(&moved) => fs::rename(from, to).map(|()| true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        moved => moved.map(|()| true),
    }
}

fn data_key(upload: UploadId) -> String {
    format!("{}/.data", upload.prefix())
}

/// Where the part with this number begins in its upload's `.data`.
fn offset(part: u32) -> u64 {
    u64::from(part.saturating_sub(1)) * PART_BYTES
}

fn is_part_of(name: &ObjectName, upload: UploadId) -> bool {
    name.as_part().is_some_and(|(id, _)| id == upload)
}

/// Turns the error "not found" into `None`.
fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
