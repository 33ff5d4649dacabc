//! Reads and checks a backup's manifest, which lists the database migrations, and the length and BLAKE3 digest of every
//! other member (file) of the tar archive. The list may be long, so it is not kept in memory: it goes through an
//! external sort together with the members that were actually found, and the two are compared in order.

use super::schema::check_migrations;
use crate::error::{Error, Result};
use crate::sort::Sorter;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};

/// The most bytes of the manifest that may be read between two entries of its list of members. It bounds the JSON
/// parser's memory.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// The suffix of the sort key for a file that the manifest lists. Such a key sorts directly before the key for the same
/// name with the suffix [`FOUND`], so that the two can be compared.
const LISTED: &[u8] = b"\0a";
/// The suffix of a file's key in the sorter of `Members` if the file was found in the tar archive, as opposed to being
/// listed in the manifest.
const FOUND: &[u8] = b"\0b";
/// The most characters that are kept of the relay's version. Any limit that a real version fits in would do.
const VERSION_CHARS_MAX: usize = 40;

/// Collects the files that a backup's manifest lists, and the files that its tar archive actually has, so that they can
/// be compared.
pub(super) struct Members(Sorter);

impl Members {
    /// Reads the manifest and checks its versions. Also returns the version of the relay that wrote it.
    pub(super) fn new(manifest: impl Read, sorter: Sorter) -> Result<(Self, String)> {
        // The allowance bounds the JSON parser's memory. Reading uses it up, and `Parser` renews it after each listed
        // member, so the list may have any length.
        let allowance = Cell::new(VALUE_BYTES_MAX);
        let mut members = Self(sorter);
        let limited = Limited {
            inner: manifest,
            allowance: &allowance,
        };
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(limited));
        let mut parser = Parser {
            members: &mut members,
            allowance: &allowance,
            failure: None,
        };
        let head = json
            .deserialize_map(&mut parser)
            .and_then(|head| json.end().map(|()| head));

        // A failure to write the scratch file also ends the parsing, and must not be reported as a damaged manifest.
        if let Some(error) = parser.failure {
            return Err(error.into());
        }
        let head = head.map_err(|error| {
            if error.is_eof() || error.io_error_kind() == Some(io::ErrorKind::UnexpectedEof) {
                Error::file("the file is truncated")
            } else {
                Error::file(format!("manifest.json is damaged at line {}", error.line()))
            }
        })?;
        if head.version != 1 || head.hash != "blake3" {
            return Err(Error::file(
                "manifest.json is not of version 1 with BLAKE3 digests",
            ));
        }
        check_migrations(&head.migrations)?;

        // The version is untrusted text that will be printed in the report.
        let printable = head.relay_version.chars().filter(char::is_ascii_graphic);
        Ok((members, printable.take(VERSION_CHARS_MAX).collect()))
    }

    /// Notes a member that the manifest lists.
    fn listed(&mut self, name: &str, bytes: u64, digest: &[u8; 32]) -> io::Result<()> {
        self.0
            .push(&[name.as_bytes(), LISTED], &[&bytes.to_be_bytes(), digest])
    }

    /// Notes a file that was found in the backup's tar archive.
    pub(super) fn found(&mut self, name: &str, bytes: u64, digest: &[u8; 32]) -> io::Result<()> {
        self.0
            .push(&[name.as_bytes(), FOUND], &[&bytes.to_be_bytes(), digest])
    }

    /// Fails unless exactly the listed members were found.
    pub(super) fn verify(self) -> Result<()> {
        let refuse = |name: &[u8], cause| Error::file(format!("{} {cause}", name.escape_ascii()));
        // The sorter yields each listed file directly before the found file of the same name. Between the two, this
        // holds the listed name, and the encoded length and digest.
        let mut listed: Option<(Vec<u8>, Vec<u8>)> = None;
        self.0.drain(
            |_, _| {},
            |key, value| {
                let (name, mark) = key.split_at(key.len() - LISTED.len());
                match listed.take() {
                    Some((other, _)) if other != name || mark == LISTED => {
                        return Err(refuse(&other, "is missing"));
                    }
                    Some((_, stated)) if stated != value => return Err(refuse(name, "was altered")),
                    Some(_) => {}
                    None if mark == LISTED => listed = Some((name.into(), value.into())),
                    None => return Err(refuse(name, "is not in the manifest")),
                }
                Ok(())
            },
        )?;
        listed.map_or(Ok(()), |(name, _)| Err(refuse(&name, "is missing")))
    }
}

/// A reader that deducts the bytes it reads from `allowance`, and fails when that is used up. The parser renews the
/// allowance after each entry of the manifest's list.
struct Limited<'a, R> {
    inner: R,
    allowance: &'a Cell<usize>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        let left = self.allowance.get().checked_sub(read);
        self.allowance.set(left.ok_or(io::ErrorKind::InvalidData)?);
        Ok(read)
    }
}

/// The manifest without its list of members.
#[derive(Default)]
struct Head {
    version: u64,
    hash: String,
    relay_version: String,
    migrations: Vec<String>,
}

#[derive(Deserialize)]
struct Entry {
    name: String,
    bytes: u64,
    blake3: String,
}

/// Parses the manifest, and passes each listed member on without keeping the list.
struct Parser<'a> {
    members: &'a mut Members,
    allowance: &'a Cell<usize>,
    /// An error in writing the sorter's scratch file. It is kept here, so that it is not reported as a damaged
    /// manifest.
    failure: Option<io::Error>,
}

impl<'de> Visitor<'de> for &mut Parser<'_> {
    type Value = Head;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a manifest")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<Head, A::Error> {
        let mut head = Head::default();
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "entries" => map.next_value_seed(Entries(&mut *self))?,
                "manifest_version" => head.version = map.next_value()?,
                "hash" => head.hash = map.next_value()?,
                "relay_version" => head.relay_version = map.next_value()?,
                "migrations" => head.migrations = map.next_value()?,
                _ => map.next_value().map(|IgnoredAny| ())?,
            }
        }
        Ok(head)
    }
}

struct Entries<'a, 'b>(&'a mut Parser<'b>);

impl<'de> DeserializeSeed<'de> for Entries<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> std::result::Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Entries<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of members")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> std::result::Result<(), A::Error> {
        while let Some(Entry { name, bytes, blake3 }) = list.next_element()? {
            let digest = blake3::Hash::from_hex(blake3).map_err(de::Error::custom)?;
            let parser = &mut *self.0;
            parser.allowance.set(VALUE_BYTES_MAX);
            if let Err(error) = parser.members.listed(&name, bytes, digest.as_bytes()) {
                parser.failure = Some(error);
                return Err(de::Error::custom("no scratch space"));
            }
        }
        Ok(())
    }
}
