//! The objects (stored media blobs) in a `wealdrelay` backup. They are not copied to scratch space. Instead, a list
//! records where each lies in the backup, and the backup is read again only as far as their contents are asked for.

use crate::source::{self, Section, read_framed, write_framed};
use drover_storage::blob::ObjectName;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read};
use std::path::Path;

/// Writes the list of a backup's objects to a temporary file, in the order in which the backup has them.
pub(crate) struct List(BufWriter<File>);

impl List {
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        Ok(Self(BufWriter::new(tempfile::tempfile_in(folder)?)))
    }

    /// Adds an object to the list. Its `offset` in the backup counts decompressed bytes.
    pub(crate) fn push(
        &mut self,
        name: &ObjectName,
        offset: u64,
        bytes: u64,
        digest: &[u8; 32],
    ) -> io::Result<()> {
        write_framed(
            &mut self.0,
            &[
                &offset.to_be_bytes(),
                &bytes.to_be_bytes(),
                digest,
                name.as_str().as_bytes(),
            ],
        )
    }

    pub(crate) fn finish(self) -> io::Result<File> {
        Ok(self.0.into_inner()?)
    }
}

/// The backup, which is read forwards only.
struct Backup<'a> {
    file: &'a File,
    /// The decompressed content, if the file is gzipped.
    inflated: Option<Box<dyn Read + 'a>>,
    /// How much of `inflated` has been read.
    position: u64,
}

impl Backup<'_> {
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(inflated) = &mut self.inflated else {
            return Section::new(self.file, offset..u64::MAX).read(buffer);
        };

        // A gzipped file cannot seek, so what lies before `offset` is read and discarded.
        self.position += io::copy(&mut inflated.take(offset - self.position), &mut io::sink())?;
        let read = inflated.read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}

/// Reads the content of one object from the backup. The read that reaches the end fails if the content no longer has
/// the digest that was verified during the conversion.
struct Content<'a, 'b> {
    backup: &'a mut Backup<'b>,
    offset: u64,
    left: u64,
    hasher: blake3::Hasher,
    digest: [u8; 32],
}

impl Read for Content<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.left.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }

        let read = self.backup.read_at(self.offset, &mut buffer[..wanted])?;
        self.hasher.update(&buffer[..read]);
        self.offset += read as u64;
        self.left -= read as u64;

        if read == 0 || (self.left == 0 && self.hasher.finalize() != self.digest) {
            return Err(io::Error::other("the backup changed while it was imported"));
        }
        Ok(read)
    }
}

/// Visits the name, length and content of each object in `list`. The contents are read from the backup, `file`.
pub(crate) fn each(
    list: &File,
    file: &File,
    mut visit: impl FnMut(ObjectName, u64, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let ignore_progress: source::Progress<'static> = &|_, _, _| {};
    let inflated = source::is_gzip(file)
        .then(|| source::content(file, ignore_progress))
        .transpose()?;
    let mut backup = Backup {
        file,
        inflated,
        position: 0,
    };

    let mut list = BufReader::new(Section::whole(list));
    let mut entry = Vec::new();
    while read_framed(&mut list, &mut entry)? {
        let object = parse(&entry).ok_or(ErrorKind::InvalidData)?;
        let mut content = Content {
            backup: &mut backup,
            offset: object.offset,
            left: object.bytes,
            hasher: blake3::Hasher::new(),
            digest: object.digest,
        };
        visit(object.name, object.bytes, &mut content)?;
    }
    Ok(())
}

/// An entry of the list, as [`List::push`] was given it.
struct ListedObject {
    name: ObjectName,
    offset: u64,
    bytes: u64,
    digest: [u8; 32],
}

fn parse(entry: &[u8]) -> Option<ListedObject> {
    let (offset, rest) = entry.split_first_chunk()?;
    let (bytes, rest) = rest.split_first_chunk()?;
    let (digest, name) = rest.split_first_chunk()?;
    let name = ObjectName::parse(str::from_utf8(name).ok()?)?;
    Some(ListedObject {
        name,
        offset: u64::from_be_bytes(*offset),
        bytes: u64::from_be_bytes(*bytes),
        digest: *digest,
    })
}
