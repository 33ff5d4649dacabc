//! Tells whether a command and a relay mean the same store. Two relays on one data folder have the same operator key,
//! so each relay accepts that key only in requests for its own store.
//!
//! Nothing on the disk can tell two stores apart, since a snapshot of the volume copies even the inode numbers. So a
//! relay draws a random *token*, and locks the byte at that offset of its store's `LOCK` file. Whoever reaches that file,
//! by whichever path, can ask the kernel for the offset. The token is in no copy, needs no space, and ends with the relay.

use crate::config::{Config, Database};
use axum::http::HeaderMap;
use drover_client::internal::operator::Request;
use drover_storage::embedded::Embedded;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The header for [`StoreId::name`].
const NAME_HEADER: &str = "x-drover-store";
/// The header for [`StoreId::token`]. Releases up to 0.6.0 neither send nor read it.
const TOKEN_HEADER: &str = "x-drover-store-token";
/// The token of a store that has none: a keyspace, one that a command or an earlier release holds, or one on a file
/// system that cannot lock a byte beside the store's own lock.
const NO_TOKEN: i64 = 0;

/// Identifies a store that is in use among those of one machine.
pub(crate) struct StoreId {
    /// The keyspace, or the inode of `LOCK`. Names are compared only if there is no token to compare.
    name: String,
    token: i64,
    /// The open `LOCK` file. In the relay, closing it withdraws the token.
    lock: Option<File>,
}

impl StoreId {
    /// The id of the store of `config`. `None` for an embedded store that no process holds. Every other store needs an
    /// id, or a relay on another store in the same data folder would answer for it.
    pub(crate) fn find(config: &Config) -> Option<Self> {
        match config.database() {
            Database::Embedded(folder) => Self::of_folder(&folder),
            Database::Scylla(_hosts, keyspace) => Some(Self::named(format!("keyspace {keyspace}"))),
        }
    }

    /// The id of a store that is known by its name alone. The name is sent in an HTTP header.
    fn named(name: String) -> Self {
        Self {
            name,
            token: NO_TOKEN,
            lock: None,
        }
    }

    fn of_folder(folder: &Path) -> Option<Self> {
        let lock = File::open(folder.join("LOCK")).ok()?;
        let inode = lock.metadata().ok()?.ino();
        Embedded::is_held(folder).then(|| Self {
            name: format!("inode {inode}"),
            token: token::read(&lock).unwrap_or(NO_TOKEN),
            lock: Some(lock),
        })
    }

    /// As [`Self::find`], for the relay that has opened the store. The store has a token until this value is dropped.
    pub(crate) fn claim(config: &Config) -> Option<Self> {
        let mut id = Self::find(config)?;
        if let Some(lock) = &id.lock {
            id.token = token::publish(lock).unwrap_or(NO_TOKEN);
        }
        Some(id)
    }

    /// Whether a relay has claimed the store. A command never does.
    pub(crate) fn has_token(&self) -> bool {
        self.token != NO_TOKEN
    }

    /// Adds the headers with which a request says that it is meant for this store.
    pub(crate) fn name_in(&self, request: Request) -> Request {
        request
            .header(NAME_HEADER, &self.name)
            .header(TOKEN_HEADER, &self.token.to_string())
    }

    /// Whether a request with these headers may be meant for this store. One that names no store is meant for any.
    pub(crate) fn is_meant_by(&self, headers: &HeaderMap) -> bool {
        if let Some(token) = headers.get(TOKEN_HEADER) {
            if *token != self.token.to_string() {
                return false;
            }
            if self.has_token() {
                return true;
            }
        }
        headers.get(NAME_HEADER).is_none_or(|name| *name == self.name)
    }
}

/// The token, as a lock of an open file description. Unlike a process's lock, that outlasts the closing of other
/// descriptors of the file. On a local disk it is independent of the `flock` by which the store is held.
#[cfg(target_pointer_width = "64")]
mod token {
    use std::fs::File;
    use std::os::fd::AsRawFd as _;

    /// Draws a token, and locks the byte at that offset.
    pub(super) fn publish(file: &File) -> Option<i64> {
        // An offset is positive, and must not overflow at the end of the byte.
        let token = 1 + (u64::from_le_bytes(crate::base::random()) >> 2).cast_signed();
        lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, token, 1).map(|_| token)
    }

    /// The offset of the byte that somebody else has locked.
    pub(super) fn read(file: &File) -> Option<i64> {
        // The length 0 stands for all that follows the offset.
        let found = lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, 0, 0)?;
        (libc::c_int::from(found.l_type) == libc::F_RDLCK && found.l_len == 1).then_some(found.l_start)
    }

    /// Calls `fcntl` for a range of the file, and returns the range as the call has left it.
    #[expect(unsafe_code)]
    fn lock(
        file: &File,
        command: libc::c_int,
        kind: libc::c_int,
        start: i64,
        bytes: i64,
    ) -> Option<libc::flock> {
        let mut range = libc::flock {
            l_type: kind as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: start,
            l_len: bytes,
            l_pid: 0,
        };
        // SAFETY: the descriptor is open, and both commands take a pointer to a `flock`, which outlives the call.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut range) };
        (result == 0).then_some(range)
    }
}

/// On a 32-bit system the offset of a lock may be too narrow for a token, so its stores have none.
#[cfg(not(target_pointer_width = "64"))]
mod token {
    use std::fs::File;

    pub(super) fn publish(_: &File) -> Option<i64> {
        None
    }

    pub(super) fn read(_: &File) -> Option<i64> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_decides_unless_neither_side_has_one_or_the_command_is_older() {
        for (own_token, name, token, is_meant) in [
            (5, "inode 1", Some("5"), true),
            (5, "inode 2", Some("5"), true),
            (5, "inode 1", Some("6"), false),
            (5, "inode 1", Some("0"), false),
            (0, "inode 1", Some("6"), false),
            (0, "inode 1", Some("0"), true),
            (0, "inode 2", Some("0"), false),
            (5, "inode 1", None, true),
            (5, "inode 2", None, false),
        ] {
            let own = StoreId {
                name: "inode 1".into(),
                token: own_token,
                lock: None,
            };
            let mut headers = HeaderMap::new();
            assert!(own.is_meant_by(&headers));

            headers.insert(NAME_HEADER, name.parse().unwrap());
            if let Some(token) = token {
                headers.insert(TOKEN_HEADER, token.parse().unwrap());
            }
            assert_eq!(own.is_meant_by(&headers), is_meant, "{own_token}, {headers:?}");
        }
    }
}
