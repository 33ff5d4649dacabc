//! Writing an archive: a tar stream of database chunks and objects, with the manifest last.

use super::manifest::{Draft, Entries, HashingReader, MANIFEST};
use crate::backup::reporter::Progress;
use std::io::{self, ErrorKind, Read, Write};

pub(crate) struct Writer<W: Write> {
    tar: tar::Builder<W>,
    entries: Entries,
    progress: Progress,
    bytes: u64,
    chunks: u64,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(out: W, progress: Progress) -> Self {
        Self {
            tar: tar::Builder::new(out),
            entries: Entries::new(),
            progress,
            bytes: 0,
            chunks: 0,
        }
    }

    /// Adds a member, and returns the digest of its content.
    pub(crate) fn add(&mut self, name: &str, bytes: u64, content: impl Read) -> io::Result<blake3::Hash> {
        let mut content = HashingReader::new(self.progress.reader(content.take(bytes), self.bytes, None));
        self.tar.append_data(&mut header(bytes), name, &mut content)?;

        let digest = content.digest();
        let entry = content.entry(name);
        if entry.bytes < bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        self.bytes += bytes;
        self.entries.push(&entry)?;
        Ok(digest)
    }

    pub(crate) fn add_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.chunks += 1;
        self.add(
            &format!("database/{:08}.cbor", self.chunks),
            chunk.len() as u64,
            chunk,
        )?;
        Ok(())
    }

    /// Ends the archive with its manifest. Without a `draft` the manifest only lists the members, and has no label or
    /// other metadata.
    pub(crate) fn finish(mut self, draft: Option<Draft>) -> io::Result<()> {
        let (bytes, manifest) = self.entries.into_manifest(draft)?;
        self.tar.append_data(&mut header(bytes), MANIFEST, manifest)?;
        self.tar.into_inner()?.flush()
    }
}

fn header(bytes: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(bytes);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}
