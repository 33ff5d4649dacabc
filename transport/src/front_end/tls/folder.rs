//! A folder with one certificate and key per host name: `HOST.pem` with both, or `HOST/fullchain.pem` and
//! `HOST/privkey.pem`. A scan parses only what has changed. An unusable entry affects no other, and its last usable
//! certificate stays in use.

use super::identity::{Identity, Leaf};
use crate::config::TlsError;
use drover_common::small_file;
use rustls::sign::CertifiedKey;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The most warnings of one scan that are logged in full; the rest are only counted. Thousands at once would overflow
/// the log's queue.
const WARNINGS_MAX: usize = 20;

/// The metadata of a file that is compared between two scans to tell whether the file has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    /// The change time, in seconds and nanoseconds.
    changed: (i64, i64),
}

fn stamp(path: &Path) -> io::Result<Stamp> {
    let file = fs::metadata(path)?;
    if !file.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    Ok(Stamp {
        device: file.dev(),
        inode: file.ino(),
        bytes: file.len(),
        changed: (file.ctime(), file.ctime_nsec()),
    })
}

/// The files of a host's chain and key. They may be the same file.
pub(super) struct Files {
    cert: PathBuf,
    key: PathBuf,
    /// The metadata of `cert` and `key` by which a change is detected. `None` if one of the files cannot be examined.
    stamps: Option<[Stamp; 2]>,
}

impl Files {
    /// Finds the files for `host`: `HOST.pem`, or else those in `HOST/`. `None` if the folder has no certificate for it.
    pub(super) fn find(folder: &Path, host: &str) -> Option<Self> {
        let is_absent = |stamp: &io::Result<Stamp>| {
            let kind = stamp.as_ref().err().map(io::Error::kind);
            matches!(
                kind,
                Some(ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename)
            )
        };

        let both = folder.join(format!("{host}.pem"));
        let found = stamp(&both);
        // A file that exists but cannot be examined is returned without stamps (its metadata). Reading it then fails,
        // and the host keeps its last usable certificate.
        if !is_absent(&found) {
            return Some(Self {
                stamps: found.ok().map(|stamp| [stamp; 2]),
                cert: both.clone(),
                key: both,
            });
        }

        let cert = folder.join(host).join("fullchain.pem");
        let key = folder.join(host).join("privkey.pem");
        let found = stamp(&cert);
        if is_absent(&found) {
            return None;
        }
        let stamps = found.ok().zip(stamp(&key).ok()).map(Into::into);
        Some(Self { cert, key, stamps })
    }

    fn read(&self) -> Result<[Vec<u8>; 2], TlsError> {
        let read = |path: &PathBuf| {
            // Call `stamp` first because it refuses all but regular files. Opening a named pipe would block.
            let read = stamp(path).and_then(|_| small_file::read(path));
            read.map_err(|source| TlsError::File {
                path: path.clone(),
                source,
            })
        };
        Ok([read(&self.cert)?, read(&self.key)?])
    }

    fn parse(&self, [cert, key]: &[Vec<u8>; 2], host: &str) -> Result<Identity, TlsError> {
        let identity = Identity::parse((&self.cert, cert), (&self.key, key), host)?;

        // `host` comes from a file's name. Clients' server names are looked up in lower case, so capitals never match.
        if identity.leaf.covers_hostname && host == host.to_ascii_lowercase() {
            Ok(identity)
        } else {
            Err(TlsError::File {
                path: self.cert.clone(),
                source: io::Error::other("it must be named, in lower case, after a host that it covers"),
            })
        }
    }
}

/// What is known about one host of a folder.
#[derive(Default)]
struct Entry {
    /// The metadata of the certificate and key files when they were last parsed. `None` if they could not be read:
    /// every scan then tries again.
    stamps: Option<[Stamp; 2]>,
    /// The certificate in use, and its file.
    usable: Option<(Identity, PathBuf)>,
    /// Why the current files are not in use.
    fault: Option<String>,
    /// What was reported last about the certificate's dates.
    warnings: Vec<String>,
}

/// The changes that one scan of a certificate folder has found since the previous scan.
#[derive(Default)]
pub(super) struct News {
    /// Certificates that were added or replaced.
    pub(super) loaded: usize,
    pub(super) removed: usize,
    /// How many hosts have certificate files with a fault that the previous scan did not find.
    pub(super) failures: u64,
    pub(super) warnings: Vec<String>,
}

/// A folder, and what was last read from it.
pub(super) struct Folder {
    pub(super) path: PathBuf,
    entries: HashMap<Box<str>, Entry>,
    pub(super) is_unreadable: bool,
}

impl Folder {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.into(),
            entries: HashMap::new(),
            is_unreadable: false,
        }
    }

    /// Lists the host names that the folder's entries may stand for. Hidden entries are left out, because editors and
    /// Kubernetes keep their own files under such names.
    fn names(&self) -> io::Result<HashSet<Box<str>>> {
        let mut names = HashSet::new();
        for entry in self.path.read_dir()? {
            if let Some(name) = entry?.file_name().to_str().filter(|name| !name.starts_with('.')) {
                names.insert(name.strip_suffix(".pem").unwrap_or(name).into());
            }
        }
        Ok(names)
    }

    /// Brings the entries up to date. If the folder cannot be listed, they stay as they are.
    pub(super) fn scan(&mut self, now_s: u64) -> Result<News, TlsError> {
        let names = self.names().map_err(|source| TlsError::File {
            path: self.path.clone(),
            source,
        })?;

        let mut news = News::default();
        let mut old = std::mem::take(&mut self.entries);
        self.entries.reserve(names.len());
        for host in names {
            if let Some(files) = Files::find(&self.path, &host) {
                let mut entry = old.remove(&host).unwrap_or_default();
                // Stamps are the files' metadata. If it cannot be read, a change cannot be ruled out.
                let may_have_changed = files.stamps.is_none() || files.stamps != entry.stamps;
                if may_have_changed {
                    entry.load(files, &host, &mut news);
                }
                entry.warn_of_dates(now_s, &mut news);
                self.entries.insert(host, entry);
            }
        }
        news.removed = old.len();

        if news.warnings.len() > WARNINGS_MAX {
            let more = news.warnings.drain(WARNINGS_MAX..).len();
            let folder = self.path.display();
            news.warnings.push(format!(
                "{more} more warnings about the TLS certificates in {folder}"
            ));
        }
        Ok(news)
    }

    /// The certificate in use for `host`.
    pub(super) fn leaf(&self, host: &str) -> Option<&Leaf> {
        let (identity, _) = self.entries.get(host)?.usable.as_ref()?;
        Some(&identity.leaf)
    }

    /// The certificates in use, by host.
    pub(super) fn usable(&self) -> impl Iterator<Item = (&str, &Arc<CertifiedKey>, &Leaf)> {
        self.entries.iter().filter_map(|(host, entry)| {
            let (identity, _) = entry.usable.as_ref()?;
            Some((&**host, &identity.certified, &identity.leaf))
        })
    }
}

impl Entry {
    /// Puts the certificate in `files` to use. If it is unusable the old one stays, and each new fault is reported once.
    fn load(&mut self, files: Files, host: &str, news: &mut News) {
        let contents = files.read();
        // A read error may pass, so the next scan must try again. A parse error lasts until the files change.
        self.stamps = if contents.is_ok() { files.stamps } else { None };

        match contents.and_then(|contents| files.parse(&contents, host)) {
            Ok(identity) => {
                let path = files.cert;
                let is_other = |(old, _): &(Identity, _)| old.leaf.public_key != identity.leaf.public_key;
                if self.usable.as_ref().is_some_and(is_other) {
                    news.warnings.push(format!(
                        "the TLS certificate {} has a new key: clients that pinned the old one will refuse it",
                        path.display()
                    ));
                }
                self.usable = Some((identity, path));
                self.fault = None;
                news.loaded += 1;
            }
            Err(error) => {
                let stays = self.usable.as_ref().map_or("", |_| ", and the old one stays");
                let fault = format!("a TLS certificate can't be used{stays}: {error}");
                if self.fault.as_ref() != Some(&fault) {
                    news.failures += 1;
                    news.warnings.push(self.fault.insert(fault).clone());
                }
            }
        }
    }

    /// Warns if the certificate in use is expired, about to expire or not valid yet, unless the last scan said the
    /// same.
    fn warn_of_dates(&mut self, now_s: u64, news: &mut News) {
        if let Some((identity, path)) = &self.usable {
            let warnings = identity.leaf.warnings(path, now_s);
            let new = warnings.iter().filter(|new| !self.warnings.contains(new));
            news.warnings.extend(new.cloned());
            self.warnings = warnings;
        }
    }
}
