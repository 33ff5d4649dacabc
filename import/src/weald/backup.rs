//! Reads the tar file that `wealdrelay backup` writes: the manifest, `database/TABLE.copy`, then `blobs/NAME`.

use super::manifest::Members;
use super::rows::{Rows, read_line};
use crate::error::{Error, REPACKED, Result};
use crate::job::Job;
use crate::objects::List;
use crate::source::BUFFER_BYTES;
use drover_storage::blob::ObjectName;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use tar::{Archive, EntryType};

const NAME_BYTES_MAX: u64 = 4096;
const BLOCK_BYTES: u64 = 512;

/// Reads one member (file) of the tar archive and hashes it on the way. Reading fails if the member ends before the
/// length that its header states.
struct Member<R> {
    content: R,
    bytes: u64,
    hasher: blake3::Hasher,
}

impl<R: Read> Read for Member<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.content.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        if read == 0 && !buffer.is_empty() && self.hasher.count() < self.bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(read)
    }
}

/// Reads a backup's tables into `rows`, and checks every member against the manifest. Returns the list of the objects.
pub(super) fn read(content: &mut dyn Read, rows: &mut Rows, job: &mut Job<'_>) -> Result<File> {
    let mut archive = Archive::new(content);
    let mut members = None;
    let mut objects = List::new(&job.options.scratch)?;
    let mut object_count = 0;
    let mut long_name = None;
    let allow_any = |_: &[u8]| true;

    // The entries are read raw, because the library would read a long name of any length into memory.
    for entry in archive.entries().map_err(Error::input)?.raw(true) {
        let entry = entry.map_err(|error| match error.kind() {
            // The `tar` crate reports its own findings with this kind.
            ErrorKind::Other => Error::file("the file is truncated, or a tar header was altered"),
            _ => Error::input(error),
        })?;
        let kind = entry.header().entry_type();
        let bytes = entry.size();
        let offset = entry.raw_file_position();
        let name = long_name
            .take()
            .unwrap_or_else(|| entry.header().path_bytes().into_owned());
        let name = String::from_utf8_lossy(&name);
        let name = name.trim_end_matches('\0');
        let member = Member {
            content: entry,
            bytes,
            hasher: blake3::Hasher::new(),
        };
        let mut member = BufReader::with_capacity(bytes.clamp(1, BUFFER_BYTES as u64) as usize, member);

        // An entry of this kind holds the name of the next one. If it is too long, it is refused like any other kind.
        if kind == EntryType::GNULongName && bytes <= NAME_BYTES_MAX {
            member
                .read_to_end(long_name.insert(Vec::new()))
                .map_err(Error::input)?;
            continue;
        } else if kind != EntryType::Regular {
            return Err(Error::file(format!(
                "{name:?} is not a regular file: the backup was packed again. {REPACKED}"
            )));
        }

        // The first member is the manifest.
        let Some(members) = &mut members else {
            let (listed, version) = Members::new(member, job.sorter())?;
            job.report.source = format!("a backup of wealdrelay {version}");
            job.report.relay_version = version;
            members = Some(listed);
            continue;
        };

        let object = name.strip_prefix("blobs/").and_then(ObjectName::parse);
        if let Some(table) = name
            .strip_prefix("database/")
            .and_then(|name| name.strip_suffix(".copy"))
        {
            // The first line is the COPY statement, which names no columns, so they are in the schema's order.
            read_line(&mut member, &mut Vec::new()).map_err(Error::input)?;
            let column_positions = None;
            rows.read(&mut member, table, column_positions, job)?;
            if skip(&mut member, allow_any)? > 0 {
                return Err(Error::file(format!(
                    "{name:?} goes on after the end of its table"
                )));
            }
        } else if object.is_some() {
            skip(&mut member, allow_any)?;
        } else {
            return Err(Error::file(format!("{name:?} does not belong in a backup")));
        }

        let digest = member.get_ref().hasher.finalize().into();
        members.found(name, bytes, &digest)?;
        match object {
            // Only the name of a finished object splits into a realm, a scope and a hash.
            Some(object) if object.split().is_some() => {
                objects.push(&object, offset, bytes, &digest)?;
                object_count += 1;
                job.object_bytes += bytes;
            }
            Some(_) => job.report.leave("files that are not finished objects"),
            None => {}
        }
    }

    // A tar file ends with two blocks of zeros, and the `tar` crate stops after the first. Read the rest, to check that
    // the second is there and that only zeros follow. Reading to the end also checks gzip's checksum.
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    if skip(&mut BufReader::new(archive.into_inner()), is_zero)? < BLOCK_BYTES {
        return Err(Error::file("the file is truncated"));
    }
    members
        .ok_or_else(|| Error::file("manifest.json is missing"))?
        .verify()?;

    job.report.take("objects", object_count);
    if object_count == 0 {
        job.report
            .note("this backup holds no objects: any must be at WEALD_RELAY_STORAGE_URL".into());
    }
    Ok(objects.finish()?)
}

/// Reads to the end, and counts the bytes. Fails at bytes that `is_allowed` refuses.
fn skip(input: &mut impl BufRead, is_allowed: impl Fn(&[u8]) -> bool) -> Result<u64> {
    let mut count = 0;
    loop {
        let read = match input.fill_buf().map_err(Error::input)? {
            [] => return Ok(count),
            bytes if is_allowed(bytes) => bytes.len(),
            _ => return Err(Error::file("the file was altered: it has data after its end")),
        };
        input.consume(read);
        count += read as u64;
    }
}
