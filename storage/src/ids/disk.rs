//! The file system beneath the id files. Each stream has a folder, in which files are named by a number.

use crate::space::{Gauge, Purpose};
use crate::stream::{Kind, Stream};
use drover_common::pace::{Pace, PacedWriter};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

/// A file of at least this length is a [`LongFile`], and is synced in steps of this size.
const SYNC_BYTES: usize = 1 << 20;

/// A place for id files. Nothing has to be durable.
pub trait Disk: Send + Sync {
    /// Creates a file, unless there is no room for about `bytes`.
    fn create(&self, stream: Stream, name: u64, bytes: u64) -> io::Result<Box<dyn Write>>;
    /// Opens a file.
    fn open(&self, stream: Stream, name: u64) -> io::Result<Box<dyn Readable>>;
    /// Lists a stream's files, as far as that is possible.
    fn names(&self, stream: Stream) -> Vec<u64>;
    /// Removes a file.
    fn remove(&self, stream: Stream, name: u64) -> io::Result<()>;
    /// Removes a stream's folder, if it has one.
    fn erase(&self, stream: Stream) -> io::Result<()>;
    /// Lists the streams that have a folder and whose key begins with this byte.
    fn streams(&self, first_byte: u8) -> Vec<Stream>;
}

/// An open file.
pub trait Readable {
    /// Fills the whole buffer from offset `at`.
    fn fill(&self, bytes: &mut [u8], at: u64) -> io::Result<()>;
    /// The file's length in bytes.
    fn length(&self) -> io::Result<u64>;
}

/// A folder of the real file system. A file's path in it is `FIRST_BYTE/KEY.KIND/NAME`.
pub struct Folder(pub PathBuf);

impl Folder {
    fn of_first_byte(&self, byte: u8) -> PathBuf {
        self.0.join(format!("{byte:02x}"))
    }

    fn of_stream(&self, stream: Stream) -> PathBuf {
        let key = blake3::Hash::from_bytes(stream.key).to_hex();
        let name = format!("{key}.{}", stream.kind.0);
        self.of_first_byte(stream.key[0]).join(name)
    }

    pub(super) fn of_file(&self, stream: Stream, name: u64) -> PathBuf {
        self.of_stream(stream).join(format!("{name:016x}"))
    }
}

impl Disk for Folder {
    fn create(&self, stream: Stream, name: u64, bytes: u64) -> io::Result<Box<dyn Write>> {
        // The folders above are never created, because a data folder that has been moved away must not reappear.
        ensure_folder(&self.0)?;
        if !Gauge::of(&self.0).allows(Purpose::IdFiles, bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        ensure_folder(&self.of_first_byte(stream.key[0]))?;
        ensure_folder(&self.of_stream(stream))?;
        let file = File::create_new(self.of_file(stream, name))?;
        if bytes < SYNC_BYTES as u64 {
            return Ok(Box::new(file));
        }
        Ok(Box::new(LongFile(PacedWriter::new(file, SYNC_BYTES))))
    }

    fn open(&self, stream: Stream, name: u64) -> io::Result<Box<dyn Readable>> {
        Ok(Box::new(File::open(self.of_file(stream, name))?))
    }

    fn names(&self, stream: Stream) -> Vec<u64> {
        list(&self.of_stream(stream), |name| u64::from_str_radix(name, 16).ok())
    }

    fn remove(&self, stream: Stream, name: u64) -> io::Result<()> {
        fs::remove_file(self.of_file(stream, name))
    }

    fn erase(&self, stream: Stream) -> io::Result<()> {
        match fs::remove_dir_all(self.of_stream(stream)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn streams(&self, first_byte: u8) -> Vec<Stream> {
        list(&self.of_first_byte(first_byte), |name| {
            let (key, kind) = name.split_once('.')?;
            Some(Stream {
                kind: Kind(kind.parse().ok()?),
                key: blake3::Hash::from_hex(key).ok()?.into(),
            })
        })
    }
}

/// A file that is synced as it is written. The kernel would otherwise write back all such files at once, and commits would
/// wait behind them. The short files of a busy stream need no sync, since they are merged before the kernel writes them.
struct LongFile(PacedWriter<File>);

impl Write for LongFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The write is urgent, because the stream's newer ids stay in memory until this file is complete.
        self.0.write(bytes, Pace::Urgent)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.file.sync_data()
    }
}

impl Readable for File {
    fn fill(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(bytes, at)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

fn ensure_folder(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// Parses the names in a folder, and skips the others. A folder that cannot be read counts as empty.
fn list<T>(folder: &Path, parse: fn(&str) -> Option<T>) -> Vec<T> {
    let entries = fs::read_dir(folder).into_iter().flatten().map_while(Result::ok);
    entries
        .filter_map(|entry| parse(entry.file_name().to_str()?))
        .collect()
}
