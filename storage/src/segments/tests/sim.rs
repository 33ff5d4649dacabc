//! An in-memory disk that fails, fills up, and at a crash loses unsynced data: whole writes, or any of their sectors. It
//! also serves as a control store, which crashes with it.

use super::sabotage::Sabotage;
use crate::control::{ControlBatch, DirectoryEntry, DirectoryKind, Outcome};
use crate::segments::ManifestStore;
use crate::segments::layout::disk::{Disk, DiskFile};
use crate::segments::layout::format::{SegmentHead, SegmentKind};
use crate::{Done, RealmId, StoreError};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

pub(super) const SECTOR: usize = 512;

/// Reproducible randomness.
#[derive(Clone)]
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }
}

#[derive(Clone)]
enum Change {
    Write(u64, Vec<u8>),
    Length(u64),
}

#[derive(Clone, Default)]
struct File {
    durable: Vec<u8>,
    current: Vec<u8>,
    unsynced: Vec<Change>,
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write(at, new) => {
                let end = *at as usize + new.len();
                resize(bytes, bytes.len().max(end));
                bytes[*at as usize..end].copy_from_slice(new);
            }
            Self::Length(length) => resize(bytes, *length as usize),
        }
    }
}

/// Like `Vec::resize` with zeros, which is slow in a build without optimisation.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.append(&mut vec![0; length - bytes.len()]);
}

#[derive(Clone)]
enum NameChange {
    Add(PathBuf, u64),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Add(path, file) => {
                names.insert(path.clone(), *file);
            }
            Self::Remove(path) => {
                names.remove(path);
            }
            Self::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct State {
    files: HashMap<u64, File>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    unsynced_names: Vec<NameChange>,
    next: u64,
    /// Number of changes left until the crash.
    pub(super) left: Option<u64>,
    /// Syncs of files fail.
    pub(super) sync_fails: bool,
    /// Renaming fails.
    pub(super) rename_fails: bool,
    /// The next write stops halfway.
    pub(super) write_fails: bool,
    /// The next write after this many fails in that way.
    pub(super) writes_left: Option<u64>,
    pub(super) direct: Direct,
    /// Bytes of direct writes so far.
    pub(super) direct_bytes: u64,
    /// Limit on the total size of all files, in bytes.
    pub(super) capacity: Option<u64>,
    /// Bytes read from files so far.
    pub(super) bytes_read: u64,
    /// Reads from files so far.
    pub(super) reads: u64,
    /// Bytes written to files so far.
    pub(super) bytes_written: u64,
    /// The directory: the realm that owns each group.
    pub(super) owners: HashMap<[u8; 32], RealmId>,
    /// Lookups in the directory wait while a test holds this lock. Each has a clone of the `Arc` meanwhile.
    pub(super) directory_gate: Arc<Mutex<()>>,
    /// The parts of files that were requested in advance.
    pub(super) read_ahead: Vec<std::ops::Range<u64>>,
    /// The control store's records.
    control: BTreeMap<(RealmId, Vec<u8>), Bytes>,
    random: u64,
    pub(super) sabotage: Option<Sabotage>,
    /// The activity that made the last change.
    pub(super) work: Work,
}

/// What the disk does about direct I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Direct {
    #[default]
    RefusesOpening,
    RefusesWrites,
    Works,
}

/// The log's activities, for counting where crashes hit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    /// Creating a segment, starting up, or idle.
    #[default]
    Other,
    /// Writing or syncing a commit, or recording it in `SYNCED`.
    Committing,
    /// Truncating a segment or writing its index.
    Sealing,
    /// Rewriting segments, or removing the replaced ones.
    Rewriting,
    /// Changing the manifest, for a sealing or a compaction's switch.
    Listing,
}

impl State {
    /// The length of all files that have a name.
    pub(super) fn used(&self) -> u64 {
        let files = self.names.values().map(|number| &self.files[number]);
        files.map(|file| file.current.len() as u64).sum()
    }

    pub(super) fn free(&self) -> Option<u64> {
        Some(self.capacity?.saturating_sub(self.used()))
    }

    /// Fails if growing the file to `bytes` would exceed the capacity.
    fn take(&self, number: u64, bytes: u64) -> io::Result<()> {
        let more = bytes.saturating_sub(self.files[&number].current.len() as u64);
        if self.free().is_some_and(|free| free < more) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }
}

/// The disk, and the control store.
#[derive(Clone, Default)]
pub(super) struct Sim(Arc<Mutex<State>>);

impl Sim {
    pub(super) fn new(seed: u64) -> Self {
        let sim = Self::default();
        sim.state().random = seed;
        sim
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the lock is not poisoned")
    }

    pub(super) fn is_dead(&self) -> bool {
        self.state().left == Some(0)
    }

    /// The disk as found after a power cut.
    pub(super) fn crashed(&self, random: &mut Random) -> Self {
        let state = self.state();
        let mut new = State {
            control: state.control.clone(),
            owners: state.owners.clone(),
            next: state.next,
            names: state.durable_names.clone(),
            random: random.below(u64::MAX / 4),
            sabotage: state.sabotage,
            direct: state.direct,
            ..State::default()
        };
        // Only a prefix of the unsynced directory changes survives.
        let kept = random.below(state.unsynced_names.len() as u64 + 1) as usize;
        state.unsynced_names[..kept]
            .iter()
            .for_each(|change| change.apply(&mut new.names));
        new.durable_names = new.names.clone();
        for number in new.names.values() {
            let file = &state.files[number];
            let mut bytes = file.durable.clone();
            for change in &file.unsynced {
                match change {
                    _ if random.below(3) == 0 => {}
                    Change::Write(at, written) if random.below(2) == 0 => {
                        // A random subset of the sectors survives, or a prefix.
                        let sectors = written.len().div_ceil(SECTOR).max(1) as u64;
                        let first = random.below(2 * sectors);
                        for (n, sector) in written.chunks(SECTOR).enumerate() {
                            let is_there = if first < sectors {
                                n as u64 <= first
                            } else {
                                random.below(2) == 0
                            };
                            if is_there {
                                Change::Write(at + (n * SECTOR) as u64, sector.to_vec()).apply(&mut bytes);
                            }
                        }
                    }
                    change => change.apply(&mut bytes),
                }
            }
            let file = File {
                durable: bytes.clone(),
                current: bytes,
                unsynced: Vec::new(),
            };
            new.files.insert(*number, file);
        }
        Self(Arc::new(Mutex::new(new)))
    }

    /// The same disk, as a killed process leaves it.
    pub(super) fn killed(&self) -> Self {
        let mut state = self.state().clone();
        (state.left, state.sync_fails, state.write_fails, state.capacity) = (None, false, false, None);
        state.work = Work::Other;
        Self(Arc::new(Mutex::new(state)))
    }

    pub(super) fn read(&self, path: &Path) -> Vec<u8> {
        let state = self.state();
        state.files[&state.names[path]].current.clone()
    }

    /// Replaces a file's content durably.
    pub(super) fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state();
        let number = state.names[path];
        let file = File {
            durable: bytes.to_vec(),
            current: bytes.to_vec(),
            unsynced: Vec::new(),
        };
        state.files.insert(number, file);
    }

    pub(super) fn remove_now(&self, path: &Path) {
        let mut state = self.state();
        state.names.remove(path);
        state.durable_names.remove(path);
    }

    pub(super) fn paths(&self, extension: &str) -> Vec<PathBuf> {
        let state = self.state();
        let paths = state.names.keys();
        paths
            .filter(|path| path.extension().is_some_and(|e| e == extension))
            .cloned()
            .collect()
    }

    /// All files, for checking that nothing was changed.
    pub(super) fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let state = self.state();
        let names = state.names.iter();
        names
            .map(|(path, number)| (path.clone(), state.files[number].current.clone()))
            .collect()
    }

    /// Counts a change, and fails once the crash point is reached.
    fn change(&self, work: Work) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        match &mut state.left {
            Some(0) => return Err(io::Error::other("crashed")),
            Some(left) => *left -= 1,
            None => {}
        }
        state.work = work;
        Ok(state)
    }

    /// The activity that a change to this file belongs to, with `otherwise` as the default.
    fn work(&self, path: &Path, otherwise: Work) -> Work {
        let state = self.state();
        let is = |extension: &str| path.extension().is_some_and(|e| e == extension);
        let segment = state.names.get(&path.with_extension("").with_extension("seg"));
        let head = segment.and_then(|number| SegmentHead::decode(&state.files[number].current));
        match head {
            Some(head) if head.kind == SegmentKind::Rewritten => Work::Rewriting,
            Some(_) if is("new") || is("idx") => Work::Sealing,
            _ => otherwise,
        }
    }
}

#[derive(Clone)]
struct Handle {
    is_direct: bool,
    sim: Sim,
    number: u64,
    path: PathBuf,
}

impl Disk for Sim {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.change(self.work(path, Work::Other))?;
        state.next += 1;
        let number = state.next;
        state.files.insert(number, File::default());
        let change = NameChange::Add(path.into(), number);
        change.apply(&mut state.names);
        state.unsynced_names.push(change);
        drop(state);
        let sim = self.clone();
        let path = path.into();
        Ok(Arc::new(Handle {
            is_direct: false,
            sim,
            number,
            path,
        }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let sabotage = self.state().sabotage;
        let number = self.state().names.get(path).copied();
        if let Some(sabotage) = sabotage.filter(|_| number.is_some()) {
            sabotage.before_open(self, path);
        }
        let number = number.ok_or(io::ErrorKind::NotFound)?;
        let sim = self.clone();
        let path = path.into();
        Ok(Arc::new(Handle {
            is_direct: false,
            sim,
            number,
            path,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let sabotage = self.state().sabotage;
        if let Some(sabotage) = sabotage {
            sabotage.before_rename(self, from, to);
        }
        let mut state = self.change(self.work(to, Work::Other))?;
        if state.rename_fails {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let change = NameChange::Rename(from.into(), to.into());
        change.apply(&mut state.names);
        state.unsynced_names.push(change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.change(Work::Rewriting)?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let change = NameChange::Remove(path.into());
        change.apply(&mut state.names);
        state.unsynced_names.push(change);
        Ok(())
    }

    fn list(&self, _folder: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn sync_folder(&self, _folder: &Path) -> io::Result<()> {
        // A folder sync belongs to the preceding activity.
        let work = self.state().work;
        let mut state = self.change(work)?;
        for change in std::mem::take(&mut state.unsynced_names) {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn free_bytes(&self, _folder: &Path) -> Option<u64> {
        self.state().free()
    }
}

impl DiskFile for Handle {
    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        let mut state = self.sim.state();
        state.reads += 1;
        state.bytes_read += bytes.len() as u64;
        let file = &state.files[&self.number];
        let found = file.current.get(at as usize..at as usize + bytes.len());
        bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn will_read(&self, at: u64, bytes: u64) {
        self.sim.state().read_ahead.push(at..at + bytes);
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut state = self.sim.change(self.sim.work(&self.path, Work::Committing))?;
        if self.is_direct {
            let is_aligned = [at as usize, bytes.len(), bytes.as_ptr().addr()]
                .iter()
                .all(|n| n % SECTOR == 0);
            if !is_aligned || state.direct == Direct::RefusesWrites {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            state.direct_bytes += bytes.len() as u64;
        }
        let fails = std::mem::take(&mut state.write_fails) || state.writes_left == Some(0);
        state.writes_left = state.writes_left.and_then(|left| left.checked_sub(1));
        let written = if fails { &bytes[..bytes.len() / 2] } else { bytes };
        state.take(self.number, at + written.len() as u64)?;
        state.bytes_written += written.len() as u64;
        let change = Change::Write(at, written.to_vec());
        if let Some(file) = state.files.get_mut(&self.number) {
            change.apply(&mut file.current);
            file.unsynced.push(change);
        }
        if fails {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.sim.change(self.sim.work(&self.path, Work::Committing))?;
        if state.sync_fails {
            return Err(io::Error::other("the disk failed"));
        }
        if let Some(file) = state.files.get_mut(&self.number) {
            file.unsynced.clear();
            file.durable = file.current.clone();
        }
        Ok(())
    }

    fn direct(&self) -> io::Result<Arc<dyn DiskFile>> {
        match self.sim.state().direct {
            Direct::RefusesOpening => Err(io::ErrorKind::InvalidInput.into()),
            _ => Ok(Arc::new(Self {
                is_direct: true,
                ..self.clone()
            })),
        }
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.sim.state().files[&self.number].current.len() as u64)
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.sim.change(self.sim.work(&self.path, Work::Sealing))?;
        if let Some(file) = state.files.get_mut(&self.number) {
            let change = Change::Length(bytes);
            change.apply(&mut file.current);
            file.unsynced.push(change);
        }
        Ok(())
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.sim.state().take(self.number, bytes)?;
        if bytes > self.length()? {
            self.set_length(bytes)
        } else {
            Ok(())
        }
    }
}

impl ManifestStore for Sim {
    fn load(&self, realm: RealmId, done: Done<Vec<(Vec<u8>, Bytes)>>) {
        let records = {
            let state = self.state();
            let records = state
                .control
                .range((realm.clone(), Vec::new())..)
                .take_while(|((of, _), _)| *of == realm);
            records
                .map(|((_, key), value)| (key.clone(), value.clone()))
                .collect()
        };
        done(Ok(records));
    }

    fn get(&self, realm: RealmId, key: Vec<u8>, done: Done<Option<Bytes>>) {
        let value = self.state().control.get(&(realm, key)).cloned();
        done(Ok(value));
    }

    fn commit(&self, realm: RealmId, batch: ControlBatch, done: Done<Outcome>) {
        let died = self.change(Work::Listing).is_err();
        let mut state = self.state();
        let is_kept = state.sabotage.is_none_or(|sabotage| sabotage.keeps(&batch));
        let mut random = Random(state.random);
        // A commit may take effect although the crash prevents its answer.
        let happens = !died || random.below(2) == 0;
        state.random = random.0;
        if happens && is_kept && !(died && state.left != Some(0)) {
            for write in batch.writes {
                let key = (realm.clone(), write.key);
                match write.value {
                    Some(value) => state.control.insert(key, value),
                    None => state.control.remove(&key),
                };
            }
        }
        drop(state);
        done(if died {
            Err(StoreError::Unknown)
        } else {
            Ok(Outcome::Applied)
        });
    }

    fn group_owner(&self, group: &[u8; 32]) -> Result<Option<RealmId>, StoreError> {
        let gate = self.state().directory_gate.clone();
        drop(gate.lock());
        Ok(self.state().owners.get(group).cloned())
    }

    fn directory(&self, _kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        Ok(Vec::new())
    }
}
