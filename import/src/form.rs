//! Recognises a file by its first bytes, and says why one cannot be read: it is compressed, re-encoded or packed again.
//!
//! The explanations are guesses, so they are looked for only after reading the file has failed. A wrong guess therefore
//! never refuses a good file.

use crate::error::{Error, REPACKED, Result};
use crate::source::{self, Section};
use crate::weald;
use memchr::{memchr_iter, memmem};
use std::fs::File;
use std::io::Read;

/// How much of a file is looked at. It leaves room for what `pg_dump --verbose` prints before the dump.
const HEAD_BYTES: u64 = 64 << 10;
/// A terminal puts a carriage return before every line feed. A binary file counts as damaged in that way only if it has
/// at least this many line feeds, all preceded by one. In undamaged binary data, the chance of that is 2^-32.
const LINE_ENDS_MIN: usize = 4;

/// A compression format that the importer recognises, so that it can tell the operator how to decompress a file.
pub(crate) struct Compressor {
    pub(crate) extension: &'static str,
    magic: &'static [u8],
    /// The command that decompresses a file of this format. The result has the file's original name, which matters
    /// because SQLite finds a database's journal by name.
    pub(crate) command: &'static str,
}

pub(crate) const COMPRESSORS: [Compressor; 9] = {
    const fn row(extension: &'static str, magic: &'static [u8], command: &'static str) -> Compressor {
        Compressor {
            extension,
            magic,
            command,
        }
    }
    [
        row("gz", b"\x1f\x8b", "gzip -d"),
        row("zst", b"\x28\xb5\x2f\xfd", "zstd -d"),
        // pzstd begins with a skippable frame.
        row("zst", b"\x50\x2a\x4d\x18", "zstd -d"),
        row("xz", b"\xfd7zXZ\0", "xz -d"),
        row("bz2", b"BZh", "bzip2 -d"),
        row("lz4", b"\x04\x22\x4d\x18", "lz4 -dm"),
        row("zip", b"PK\x03\x04", "unzip"),
        row("7z", b"7z\xbc\xaf\x27\x1c", "7z x"),
        row("rar", b"Rar!\x1a\x07", "unrar x"),
    ]
};

/// The start of an SQLite rollback journal.
pub(crate) const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The start of an SQLite write-ahead log, without the byte that gives its byte order.
pub(crate) const LOG_MAGIC: [u8; 3] = [0x37, 0x7f, 0x06];
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
/// The start of a gzip file, `1f 8b 08`, after it was re-encoded as text: with U+FFFD in place of `8b`, with a byte
/// order mark in front, or with `?` in place of `8b`.
const GZIP_MAGICS_AS_TEXT: [&[u8]; 3] = [b"\x1f\xef\xbf\xbd", b"\xef\xbb\xbf\x1f", b"\x1f?\x08"];

const THROUGH_A_TERMINAL: &str = "this binary file went through a terminal or a text-mode transfer, which changed its line \
     feeds. Copy it again without -t, or with docker cp or scp";
const TAKEN_FOR_TEXT: &str = "this binary file was re-encoded as text, as PowerShell's > does, and cannot be repaired. Write \
     it with --out or --file, and copy it with docker cp or scp";

/// The kinds of file that are converted.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Format {
    Backup,
    Dump,
    Sqlite,
}

/// Reads up to [`HEAD_BYTES`] from the start of `content`. After an error it returns the bytes read so far. The error
/// can be ignored here, because the code that later reads the whole file meets it again.
fn head(content: impl Read) -> Vec<u8> {
    let mut head = Vec::new();
    let _ = content.take(HEAD_BYTES).read_to_end(&mut head);
    head
}

fn decompressed_head(file: &File) -> Vec<u8> {
    source::content(file, &|_, _, _| {}).map(head).unwrap_or_default()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    memmem::find(bytes, text.as_bytes()).is_some()
}

/// Whether this byte or UTF-16 unit can occur in text from a terminal. Of the control characters below 32, only BEL to
/// CR (7 to 13) and ESC (27) can.
fn is_text(unit: impl Into<u16>) -> bool {
    matches!(unit.into(), 7..=13 | 27 | 32..)
}

fn leading_text(head: &[u8]) -> &[u8] {
    head.split(|byte| !is_text(*byte)).next().unwrap_or_default()
}

fn compressor(head: &[u8]) -> Option<&'static Compressor> {
    COMPRESSORS.iter().find(|it| head.starts_with(it.magic))
}

/// Finds a file's format from its first bytes. Returns `None` unless the file comes from one of the relays that Drover
/// replaces: `wealdrelay`, `skald-relay-server` or `trueseal-relay`.
pub(crate) fn recognise(file: &File) -> Result<Option<Format>> {
    let head = decompressed_head(file);
    let starts = |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| head.starts_with(prefix));

    if starts(&[b"manifest.json\0"]) {
        // One of Drover's own archives also begins with `manifest.json` if it was unpacked and packed again. Its
        // manifest, which follows the 512-byte tar header, names Drover in its second field, within 64 bytes.
        let is_ours = head
            .get(512..576)
            .is_some_and(|start| contains(start, r#""relay":"drover""#));
        Ok((!is_ours).then_some(Format::Backup))
    } else if starts(&[SQLITE_MAGIC]) {
        Ok(Some(Format::Sqlite))
    } else if starts(&[b"PGDMP", b"toc.dat\0"]) {
        Err(Error::file(
            "this dump is in the custom or tar format of pg_dump. Make it plain: pg_restore --file dump.sql FILE",
        ))
    } else if starts(&[b"db.dump\0", b"./db.dump\0", b"blobs.tar\0", b"./blobs.tar\0"]) {
        Err(Error::file(
            "this holds db.dump and blobs.tar. Unpack blobs.tar into the blob folder, and import the output of: \
             pg_restore --file - db.dump",
        ))
    } else {
        // A byte order mark, a password prompt or warnings may come first.
        let is_dump =
            compressor(&head).is_none() && contains(leading_text(&head), "\n-- PostgreSQL database");
        Ok(is_dump.then_some(Format::Dump))
    }
}

/// Whether a binary file has a carriage return before every line feed, as a terminal puts them.
fn went_through_a_terminal(file: &File) -> bool {
    let head = head(Section::whole(file));
    let line_ends = || memchr_iter(b'\n', &head);
    !head.iter().copied().all(is_text)
        && line_ends().count() >= LINE_ENDS_MIN
        && line_ends().all(|at| head[..at].ends_with(b"\r"))
}

/// Adds advice to `error`, the refusal of another relay's file, if the file was evidently damaged while it was copied
/// or dumped. `dump_bytes` is how many bytes of a `pg_dump` had been read before the error, and 0 for other formats.
pub(crate) fn explain_refusal(file: &File, dump_bytes: u64, error: Error) -> Error {
    let Error::Refused(refusal) = &error else {
        return error;
    };
    if went_through_a_terminal(file) {
        return Error::file(THROUGH_A_TERMINAL);
    }

    let content = source::content(file, &|_, _, _| {}).ok();
    match content.and_then(|content| weald::interrupted_line(content.take(dump_bytes))) {
        Some(line) => Error::file(format!(
            "{refusal}. A message of pg_dump interrupts line {line}: take the dump again with --file, or without 2>&1"
        )),
        None => error,
    }
}

/// Recognises common wrong formats of a file that could not be imported, such as a zip file, and says how to convert
/// them. Returns `None` if the file's format does not explain the failure: it is then a damaged or encrypted Drover
/// archive, or a file of one of the relays that Drover replaces.
pub fn explain_form(file: &File) -> Option<String> {
    let metadata = file.metadata().ok()?;
    let head = decompressed_head(file);
    let starts = |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| head.starts_with(prefix));
    if !matches!(recognise(file), Ok(None)) || starts(&[b"age-encryption.org/", b"-----BEGIN AGE "]) {
        return None;
    }

    Some(if metadata.is_dir() {
        format!(
            "this is a folder. If export --chain wrote it, import it with --chain. If pg_dump did, import the output of: \
             pg_restore --file dump.sql FOLDER. {REPACKED}"
        )
    } else if metadata.len() == 0 {
        "the file is empty: it was truncated, or the command that wrote it failed".into()
    } else if went_through_a_terminal(file) {
        THROUGH_A_TERMINAL.into()
    } else if let Some(Compressor {
        extension, command, ..
    }) = compressor(&head)
    {
        if source::is_gzip(file) {
            format!("the file is compressed twice. Import the output of: gzip -dc FILE > inner.{extension}")
        } else {
            format!(
                "this is a .{extension} file, and only gzip is read. Decompress it, and a -journal or -wal file that belongs \
                 to it: {command} FILE"
            )
        }
    } else if starts(&[&JOURNAL_MAGIC, &LOG_MAGIC]) {
        "this is the journal or log of an SQLite database. Import the database, with this file beside it"
            .into()
    } else if starts(&[b"Salted__", b"-----BEGIN PGP MESSAGE"]) {
        "the file is encrypted. Decrypt it with the program that encrypted it: openssl enc -d, or gpg --decrypt".into()
    } else if starts(&GZIP_MAGICS_AS_TEXT) {
        TAKEN_FOR_TEXT.into()
    } else {
        return explain_utf16(&head)
            .or_else(|| explain_tar(&head))
            .or_else(|| explain_text(&head));
    })
}

/// Advice for a file that was re-encoded as UTF-16. It has a byte order mark, or begins with the `--` of a dump.
fn explain_utf16(head: &[u8]) -> Option<String> {
    let (order, unit): (_, fn([u8; 2]) -> u16) = match head {
        [0xff, 0xfe, ..] | [b'-', 0, b'-', 0, ..] => ("LE", u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, b'-', 0, b'-', ..] => ("BE", u16::from_be_bytes),
        _ => return None,
    };

    let (units, _) = head.as_chunks();
    if !units.iter().copied().map(unit).all(is_text) {
        return Some(TAKEN_FOR_TEXT.into());
    }
    Some(format!(
        "this text is in UTF-16, as PowerShell's > writes it. Take the dump again with pg_dump --file, or convert it: \
         gzip -dcf FILE | iconv -f UTF-16{order} -t UTF-8 > dump.sql"
    ))
}

/// Advice for a tar file that was packed by another program than Drover or `wealdrelay`. Returns `None` for any other
/// file.
fn explain_tar(head: &[u8]) -> Option<String> {
    let header = tar::Header::from_byte_slice(head.get(..512)?);
    let mut summed = header.clone();
    summed.set_cksum();

    let name = header.path_bytes();
    let is_in_place = name.starts_with(b"database/") && name.ends_with(b".cbor");
    // Drover and `wealdrelay` write only regular files without an owner, so any other entry shows that another program
    // packed the tar file.
    let is_by_hand = header.username_bytes().is_some_and(|owner| !owner.is_empty())
        || header.uid().is_ok_and(|uid| uid > 0)
        || !header.entry_type().is_file();

    let is_tar = header.cksum().ok()? == summed.cksum().ok()?;
    (is_tar && is_by_hand && !is_in_place).then(|| {
        format!(
            "this tar file was packed by another program, and begins with \"{}\". Unpack it with tar -xf FILE, and import \
             the dump, database or archive in it. {REPACKED}",
            name.escape_ascii()
        )
    })
}

/// Advice for a file that begins with text, but not as a dump of `pg_dump` does.
fn explain_text(head: &[u8]) -> Option<String> {
    let text = leading_text(head);
    let is_binary_file = |rest: &[u8]| {
        // These begin a backup, the custom and tar formats of `pg_dump`, and an SQLite database. A tar file begins with
        // its first member's name, and one with any other member is recognised by the magic in its header.
        let magics: [&[u8]; 4] = [b"manifest.json\0", b"PGDMP", b"toc.dat\0", SQLITE_MAGIC];
        compressor(rest).is_some()
            || magics.iter().any(|magic| rest.starts_with(magic))
            || rest.get(257..262) == Some(b"ustar")
    };

    let has_binary_data = text.len() < head.len();
    if has_binary_data {
        // There is advice only if a known format begins after one of the lines.
        let start = memchr_iter(b'\n', text).find(|end| is_binary_file(&head[end + 1..]))? + 1;
        Some(format!(
            "{start} bytes of text, such as a warning, come before the file's data. Remove them: tail -c +{} FILE > NEW",
            start + 1
        ))
    } else if contains(text, "CREATE TABLE ")
        && (contains(text, "PRAGMA ") || contains(text, "BEGIN TRANSACTION;"))
    {
        Some(
            "this is an SQL dump of an SQLite database. Import the database itself, or make one: gzip -dcf FILE | sqlite3 new.db"
                .into(),
        )
    } else {
        // Without a whole line, this may be a damaged archive of which little or nothing could be read.
        text.contains(&b'\n').then(|| {
            "this is text, but it does not begin as a dump of pg_dump does. If the command or download that wrote it failed, \
             head FILE shows why"
                .into()
        })
    }
}
