//! Makes the files that root creates belong to the owner of the folder that they are in.
//!
//! For the relay's data, the process changes its *file user*, which is the user that the kernel gives its new files to.
//! So the files are right from the start, also if the command is killed, and whichever library creates them. Each thread
//! has a file user of its own, and passes it on to the threads that it starts.
//!
//! The process keeps root's rights on local disks, but a file server sees only the file user. So a thread is root again
//! while it works on [the operator's files](for_operator), and [gives away](give_to_folder_owner) those that it creates.

use crate::base::logging::complain;
use crate::config::{Config, Storage};
use crate::os::owner::user;
use drover_common::shell::quoted;
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;
use std::cell::Cell;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// How many levels of the data folder and the store are searched for symbolic links.
const LINK_DEPTH: u8 = 6;
/// How many levels of the blob folder are searched for symbolic links. That covers its folders, but not the objects.
const BLOBS_LINK_DEPTH: u8 = 2;

/// Set once the process creates files as another user.
static ADOPTED: OnceLock<Adopted> = OnceLock::new();

thread_local! {
    /// Whether a [`Scope`] has made this thread root again.
    static IS_ROOT: Cell<bool> = const { Cell::new(false) };
}

struct Adopted {
    owner: Owner,
    /// The canonical path of the data folder.
    data_dir: PathBuf,
}

/// The user and the group of a file.
#[derive(Clone, Copy)]
struct Owner {
    uid: u32,
    gid: u32,
}

/// If this process runs as root and the relay of `config` as another user, has new files belong to that user. Call it
/// before anything is written, and before the threads that write are started. If it is not possible, it warns.
pub(crate) fn adopt(config: &Config) {
    if !rustix::process::geteuid().is_root() || ADOPTED.get().is_some() {
        return;
    }
    let Some(owner) = owner_of_data(config).filter(|owner| owner.uid != 0) else {
        return;
    };

    let data_dir = config.data_dir();
    match check_links(config, owner).and_then(|()| system::begin(owner)) {
        Ok(()) => {
            let data_dir = data_dir.canonicalize().unwrap_or(data_dir);
            ADOPTED.get_or_init(|| Adopted { owner, data_dir });
        }
        Err(error) => complain(format_args!(
            "warning: the relay's data belongs to {0}, but new files will belong to root: {error}. Run this as {0}, or \
             run chown -R {0} on {1} afterwards",
            quoted(user(owner.uid)),
            quoted(data_dir.display())
        )),
    }
}

/// A change of the calling thread's file user, which lasts until this is dropped.
#[must_use]
pub(crate) struct Scope {
    was_root: bool,
}

impl Scope {
    fn enter(is_root: bool) -> Self {
        Self {
            was_root: set_root(is_root),
        }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        set_root(self.was_root);
    }
}

/// Makes the file user root, or else the relay's user. Returns whether it was root.
fn set_root(is_root: bool) -> bool {
    if let Some(adopted) = ADOPTED.get() {
        let root = Owner {
            uid: 0,
            gid: rustix::process::getegid().as_raw(),
        };
        // `adopt` has shown that the process may switch between these two.
        let _ = system::switch_to(if is_root { root } else { adopted.owner });
    }
    IS_ROOT.replace(is_root)
}

/// What a command is about to do with a file or folder of the operator's.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Intent {
    Read,
    Write,
}

/// Makes the thread root, for work on a file or folder of the operator's, such as an archive. It stays the relay's user if
/// `path` is in the data folder, or on a share that denies root this work.
pub(crate) fn for_operator(path: &Path, intent: Intent) -> Scope {
    let scope = Scope::enter(true);
    if let Some(adopted) = ADOPTED.get()
        && let Some(existing) = nearest_existing(path)
        && (existing.starts_with(&adopted.data_dir) || denies_root(path, &existing, intent))
    {
        set_root(false);
    }
    scope
}

/// Whether a share that takes root for another user denies it the work on `path`, of which `existing` can be seen.
fn denies_root(path: &Path, existing: &Path, intent: Intent) -> bool {
    let denies = |place: &Path, right| rustix::fs::access(place, right) == Err(Errno::ACCESS);

    // Each chain of archives has a numbered folder, which is private even if the folder around it is not.
    let chains = numbered_folders(path);
    if denies(existing, Access::READ_OK) || chains.iter().any(|chain| denies(chain, Access::READ_OK)) {
        return true;
    }
    if intent == Intent::Read {
        return false;
    }

    // One place that root may write is enough. A file is either written in place, or replaced by a new one in its folder.
    let mut places = chains;
    places.push(existing.to_owned());
    if existing.is_file() {
        places.push(existing.with_file_name("."));
    }
    places.iter().all(|place| denies(place, Access::WRITE_OK))
}

/// The folders in `path` whose names are numbers. There are none if `path` cannot be listed.
fn numbered_folders(path: &Path) -> Vec<PathBuf> {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let numbered = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    numbered
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect()
}

/// Makes the thread the relay's user, for work in the data folder that may happen within [`for_operator`].
pub(crate) fn for_relay() -> Scope {
    Scope::enter(false)
}

/// Chooses the user who writes a copy of the store to `folder`. The relay must be able to start on it, so that is the
/// relay's user, unless a share lets only root write there.
pub(crate) fn for_copy(folder: &Path) -> Scope {
    let is_denied = |existing| tempfile::tempfile_in(existing).is_err();
    Scope::enter(ADOPTED.get().is_some() && nearest_existing(folder).is_some_and(is_denied))
}

/// The canonical path of `path`, or of its nearest parent that can be seen.
fn nearest_existing(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|path| path.canonicalize().ok())
}

/// Gives a file or folder that root has just created to the owner of the folder that it is in. It stays root's on a file
/// system that refuses that.
pub(crate) fn give_to_folder_owner(path: &Path) {
    let give = || -> io::Result<()> {
        let folder = File::open(path.with_file_name("."))?;
        let owner = folder.metadata()?;
        if owner.uid() == 0 || !crate::os::syscall_filter::may_change_owner() {
            return Ok(());
        }

        // The folder's owner may have replaced the entry with a link, and must not gain a file elsewhere by that.
        let name = path.file_name().unwrap_or_default();
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let entry = File::from(rustix::fs::openat(&folder, name, flags, Mode::empty())?);
        let found = entry.metadata()?;
        if found.uid() == 0 && (found.is_dir() || (found.is_file() && found.nlink() == 1)) {
            fchown(&entry, Some(owner.uid()), Some(owner.gid()))?;
        }
        Ok(())
    };
    if rustix::process::geteuid().is_root() {
        let _ = give();
    }
}

/// The user that the relay runs as. Each start writes `operator.key` anew, so that file's owner is the best evidence.
fn owner_of_data(config: &Config) -> Option<Owner> {
    let data_dir = config.data_dir();
    let key = data_dir.join("operator.key").symlink_metadata().ok();
    let store = || config.store_dir()?.metadata().ok();

    let found = key.or_else(store).or_else(|| data_dir.metadata().ok())?;
    Some(Owner {
        uid: found.uid(),
        gid: found.gid(),
    })
}

/// Fails if a symbolic link of the relay's user could lead a new file into somebody else's folder. With root's rights,
/// the process would give that user a file where the user may not create one.
fn check_links(config: &Config, owner: Owner) -> io::Result<()> {
    let mut blobs = None;
    if let Storage::Folder(folder) = config.storage() {
        check_links_at(&folder, BLOBS_LINK_DEPTH, None, owner)?;
        blobs = Some(folder);
    }
    if let Some(folder) = config.store_dir() {
        check_links_at(&folder, LINK_DEPTH, blobs.as_deref(), owner)?;
    }
    check_links_at(&config.data_dir(), LINK_DEPTH, blobs.as_deref(), owner)
}

/// Does the work of [`check_links`] for `path`, and for `depth` levels below it except the folder `skipped`.
fn check_links_at(path: &Path, depth: u8, skipped: Option<&Path>, owner: Owner) -> io::Result<()> {
    let is_users_link = |link: Metadata| link.is_symlink() && link.uid() != 0;
    // Nothing is created through a link to a file that exists, such as the settings in /etc.
    let is_harmless = |target: Metadata| !target.is_dir() || target.uid() == owner.uid;
    if path.symlink_metadata().is_ok_and(is_users_link) && !path.metadata().is_ok_and(is_harmless) {
        return Err(io::Error::other(format!(
            "the symbolic link {path:?} leads out of that user's folders"
        )));
    }

    if depth == 0 {
        return Ok(());
    }
    for entry in path.read_dir().into_iter().flatten().flatten() {
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if !is_file && Some(&*entry.path()) != skipped {
            check_links_at(&entry.path(), depth - 1, skipped, owner)?;
        }
    }
    Ok(())
}

mod system {
    use super::Owner;
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
    use std::io;

    /// Makes the first [`switch_to`] of this process. If the process lacks a right that it needs, nothing is changed.
    pub(super) fn begin(owner: Owner) -> io::Result<()> {
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::DAC_OVERRIDE;
        if !crate::os::syscall_filter::may_change_file_user()
            || !capabilities(None)?.effective.contains(needed)
        {
            return Err(io::Error::other("this process may not change its user"));
        }

        // Test whether a system call filter allows setting capabilities. After the switch, a refusal would leave the
        // process without root's rights.
        set_capabilities(None, capabilities(None)?)?;
        switch_to(owner)
    }

    /// Sets the file user and the file group of the calling thread.
    #[expect(unsafe_code)]
    pub(super) fn switch_to(owner: Owner) -> io::Result<()> {
        let rights = capabilities(None)?;
        // SAFETY: these calls take no pointers. They report no error, but return the previous id, so the last one shows
        // whether the one before has worked.
        let uid = unsafe {
            libc::setfsgid(owner.gid);
            libc::setfsuid(owner.uid);
            libc::setfsuid(owner.uid)
        };
        if uid.cast_unsigned() != owner.uid {
            return Err(io::Error::other("the system does not know that user here"));
        }

        // The kernel takes away the rights over other users' files when the file user ceases to be root.
        Ok(set_capabilities(None, rights)?)
    }
}
