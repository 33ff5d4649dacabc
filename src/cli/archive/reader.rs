//! Reading an archive. Stricter than tar: padding and the end marker are checked too, so any cut or change is noticed.

use super::manifest::{self, Entries, Hashed, Link, MANIFEST, POSTGRES};
use crate::cli::progress::Progress;
use bytes::Bytes;
use drover_storage::archive::{self, CHUNK_BYTES_MAX};
use drover_storage::blob::ObjectName;
use flate2::bufread::MultiGzDecoder;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Error, ErrorKind, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use tar::{EntryType, Header, PaxExtensions};

const BLOCK_BYTES: u64 = 512;
/// Longest extended header, and the manifest's allowance per member.
const NAME_BYTES_MAX: u64 = 4096;
/// What the manifest may have beyond that, for the state.
const STATE_BYTES_MAX: u64 = 1 << 30;

/// A member other than the manifest.
pub(super) enum Member<'a> {
    Chunk(Bytes),
    /// An object's name, length and content.
    Object(ObjectName, u64, &'a mut dyn Read),
}

/// What an intact archive holds.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) chunks: u64,
    pub(super) chunk_bytes: u64,
    pub(super) objects: u64,
    pub(super) relay_version: String,
    pub(super) link: Link,
}

/// Checks a whole archive.
pub(super) fn verify(file: &File) -> io::Result<Summary> {
    read(file, "verifying", |_| Ok(()))
}

/// An archive's place in a chain. Unless the archive is compressed, only its headers and its manifest are read.
pub(super) fn link(mut file: &File) -> io::Result<Link> {
    let mut start = [0; 2];
    if file.read_exact_at(&mut start, 0).is_err() || start == [0x1f, 0x8b] {
        return verify(file).map(|summary| summary.link);
    }
    file.rewind()?;
    let mut members = 0;
    loop {
        let (name, bytes) = header(&mut file).map_err(name_truncation)?;
        if name == MANIFEST {
            return read_manifest(&mut file, bytes, members).map(|manifest| manifest.2);
        }
        members += 1;
        let padded = bytes
            .checked_next_multiple_of(BLOCK_BYTES)
            .and_then(|bytes| bytes.try_into().ok());
        file.seek_relative(padded.ok_or(ErrorKind::InvalidData)?)?;
    }
}

fn read_manifest(input: &mut dyn Read, bytes: u64, members: u64) -> io::Result<(Entries, String, Link)> {
    let limit = match members {
        // Only the PostgreSQL relay puts its manifest first.
        0 => 64 << 20,
        members => (members + 256) * NAME_BYTES_MAX,
    };
    manifest::parse(input.take(bytes.min(limit + STATE_BYTES_MAX)), limit)
}

fn name_truncation(error: Error) -> Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => Error::other("the archive is truncated"),
        _ => error,
    }
}

/// Passes each member to `visit`. Whether they were intact is known only when this returns.
pub(super) fn read(
    mut file: &File,
    label: &'static str,
    visit: impl FnMut(Member<'_>) -> io::Result<()>,
) -> io::Result<Summary> {
    file.rewind()?;
    let progress = Progress::new(label);
    let mut input =
        BufReader::with_capacity(256 << 10, progress.reader(file, 0, Some(file.metadata()?.len())));
    let read = match input.fill_buf()? {
        [0x1f, 0x8b, ..] => members(&mut BufReader::new(MultiGzDecoder::new(input)), visit),
        _ => members(&mut input, visit),
    };
    read.map_err(name_truncation)
}

fn members(input: &mut dyn Read, mut visit: impl FnMut(Member<'_>) -> io::Result<()>) -> io::Result<Summary> {
    let (mut entries, mut summary) = (Entries::new(), Summary::default());
    loop {
        let (name, bytes) = header(input)?;
        if name == MANIFEST {
            let listed;
            (listed, summary.relay_version, summary.link) =
                read_manifest(input, bytes, summary.chunks + summary.objects)?;
            entries.verify(listed)?;
            padding(input, bytes)?;
            return match zeros(input)? >= 2 * BLOCK_BYTES && summary.chunks > 0 {
                true => Ok(summary),
                false => Err(ErrorKind::UnexpectedEof.into()),
            };
        }
        let mut content = Hashed::new(input.take(bytes));
        if name.ends_with(".copy") || name.ends_with("db.dump") {
            return Err(Error::other(POSTGRES));
        } else if name.starts_with("database/") && bytes <= CHUNK_BYTES_MAX {
            let mut chunk = vec![0; bytes as usize];
            content.read_exact(&mut chunk)?;
            if !archive::check(&chunk) {
                return Err(Error::other(format!(
                    "{name} was altered, or written by a newer drover"
                )));
            }
            summary.chunks += 1;
            summary.chunk_bytes += bytes;
            visit(Member::Chunk(chunk.into()))?;
        } else if let Some(object) = name.strip_prefix("blobs/").and_then(ObjectName::parse) {
            summary.objects += 1;
            visit(Member::Object(object, bytes, &mut content))?;
            io::copy(
                &mut BufReader::with_capacity(64 << 10, &mut content),
                &mut io::sink(),
            )?;
        } else {
            return Err(Error::other(format!("{name:?} does not belong in an archive")));
        }
        entries.push(&content.entry(&name))?;
        padding(input, bytes)?;
    }
}

/// The name and length of the next member.
fn header(input: &mut dyn Read) -> io::Result<(String, u64)> {
    let mut long_name = None;
    loop {
        let mut header = Header::new_old();
        let read = input.read_exact(header.as_mut_bytes());
        let block = header.as_bytes();
        if block.starts_with(b"PGDMP") || block.starts_with(b"--\n-- PostgreSQL") {
            return Err(Error::other(POSTGRES));
        }
        read?;
        if block.iter().all(|byte| *byte == 0) {
            return Err(Error::other(format!("{MANIFEST} is missing")));
        }
        let stated = header.cksum().ok();
        header.set_cksum();
        if stated != header.cksum().ok() {
            return Err(Error::other("not a tar archive, or a tar header was altered"));
        }
        let (kind, bytes) = (header.entry_type(), header.entry_size()?);
        if kind == EntryType::Regular {
            let name = long_name.unwrap_or_else(|| header.path_bytes().into_owned());
            return Ok((
                String::from_utf8_lossy(&name).trim_end_matches('\0').into(),
                bytes,
            ));
        }
        if !matches!(kind, EntryType::GNULongName | EntryType::XHeader) || bytes > NAME_BYTES_MAX {
            return Err(Error::other("a member is not a regular file"));
        }
        let mut extension = vec![0; bytes as usize];
        input.read_exact(&mut extension)?;
        padding(input, bytes)?;
        long_name = match kind {
            EntryType::GNULongName => Some(extension),
            _ => PaxExtensions::new(&extension)
                .flatten()
                .find(|field| field.key_bytes() == b"path")
                .map(|field| field.value_bytes().into()),
        };
    }
}

fn padding(input: &mut dyn Read, member_bytes: u64) -> io::Result<()> {
    zeros(&mut input.take(member_bytes.wrapping_neg() % BLOCK_BYTES)).map(drop)
}

/// Reads to the end and counts the bytes, which must be zero.
fn zeros(input: &mut dyn Read) -> io::Result<u64> {
    BufReader::new(input)
        .bytes()
        .try_fold(0, |count, byte| match byte? {
            0 => Ok(count + 1),
            _ => Err(Error::other(
                "the archive was altered: it has data that the manifest does not cover",
            )),
        })
}
