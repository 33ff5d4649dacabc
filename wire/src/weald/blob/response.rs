//! The relay's responses to BLOB requests (docs/protocol/retention.md).

use crate::cbor::{self, Reader, Writer};
use crate::id::Hash;
use crate::weald::access::{LIST_MAX, list};
use crate::weald::error::Code;
use crate::weald::retention::write_nullable;

/// The numbers that identify the kinds of BLOB response on the wire. A payload is `[form, body]`.
mod form {
    pub(super) const UPLOAD: u8 = 1;
    pub(super) const EXISTS: u8 = 2;
    pub(super) const MULTIPART: u8 = 3;
    pub(super) const DOWNLOAD: u8 = 4;
    pub(super) const NOT_FOUND: u8 = 5;
    pub(super) const PART_UPLOAD: u8 = 6;
    pub(super) const COMPLETED: u8 = 7;
    pub(super) const ABORTED: u8 = 8;
    pub(super) const ACK: u8 = 9;
    pub(super) const LISTING: u8 = 10;
    pub(super) const RESOLVED: u8 = 11;
    pub(super) const POSITION: u8 = 12;
    pub(super) const QUOTA: u8 = 13;
}

/// Bytes of the smallest entry of a listing.
const ENTRY_BYTES_MIN: usize = 3;

/// The newest retention records of a group, which a client needs to build the next ones (BLOB response 12). A *control*
/// names the key that signs the group's retention records, and a *manifest* lists the blobs that the group still needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The epoch of the group's newest [`Control`](crate::weald::retention::Control) record; 0 if there is none.
    pub control_epoch: u64,
    /// The digest of the group's newest [`Control`](crate::weald::retention::Control) record, if there is one.
    pub control_digest: Option<Hash>,
    /// The sequence number that the next manifest must have.
    pub next_sequence: u64,
    /// The latest manifest's digest.
    pub prev_manifest: Option<Hash>,
    /// The blobs that the latest manifest lists.
    pub blobs: Vec<Hash>,
}

/// The relay's response to a BLOB request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs)] // docs/protocol/retention.md, by name.
pub enum Response<'a> {
    Upload {
        url: &'a str,
        expires_in_s: u64,
    },
    Exists,
    Multipart {
        session: [u8; 16],
        part_bytes: u64,
        expires_in_s: u64,
    },
    Download {
        url: &'a str,
        expires_in_s: u64,
    },
    NotFound,
    PartUpload {
        url: &'a str,
        expires_in_s: u64,
    },
    Completed,
    Aborted,
    /// The relay has accepted the retention record of the request. Holds that record's digest.
    Ack(Hash),
    /// The names of stored blobs and their sizes in bytes; at most 4096.
    Listing(Vec<(&'a [u8], u64)>),
    Resolved,
    Position(Position),
    Quota {
        stored_bytes: u64,
        reserved_bytes: u64,
        /// The quota in bytes, or `None` if there is no limit.
        limit_bytes: Option<u64>,
    },
}

impl<'a> Response<'a> {
    /// Decodes a whole payload.
    ///
    /// # Errors
    /// `reject/malformed_header` for every error.
    pub fn decode(payload: &'a [u8]) -> Result<Self, Code> {
        Self::read(Reader::new(payload)).map_err(|_| Code::MalformedHeader)
    }

    /// The number that identifies this kind of response on the wire, 1 to 13.
    pub const fn form(&self) -> u8 {
        match self {
            Self::Upload { .. } => form::UPLOAD,
            Self::Exists => form::EXISTS,
            Self::Multipart { .. } => form::MULTIPART,
            Self::Download { .. } => form::DOWNLOAD,
            Self::NotFound => form::NOT_FOUND,
            Self::PartUpload { .. } => form::PART_UPLOAD,
            Self::Completed => form::COMPLETED,
            Self::Aborted => form::ABORTED,
            Self::Ack(_) => form::ACK,
            Self::Listing(_) => form::LISTING,
            Self::Resolved => form::RESOLVED,
            Self::Position(_) => form::POSITION,
            Self::Quota { .. } => form::QUOTA,
        }
    }

    fn read(mut r: Reader<'a>) -> Result<Self, Code> {
        r.array_of(2)?;
        let form = r.u8()?;
        let response = match form {
            form::UPLOAD | form::DOWNLOAD | form::PART_UPLOAD => {
                r.array_of(2)?;
                let url = std::str::from_utf8(r.bytes()?).map_err(|_| Code::MalformedHeader)?;
                let expires_in_s = r.uint()?;
                match form {
                    form::UPLOAD => Self::Upload { url, expires_in_s },
                    form::DOWNLOAD => Self::Download { url, expires_in_s },
                    _ => Self::PartUpload { url, expires_in_s },
                }
            }
            form::EXISTS | form::NOT_FOUND | form::COMPLETED | form::ABORTED | form::RESOLVED => {
                r.array_of(0)?;
                match form {
                    form::EXISTS => Self::Exists,
                    form::NOT_FOUND => Self::NotFound,
                    form::COMPLETED => Self::Completed,
                    form::ABORTED => Self::Aborted,
                    _ => Self::Resolved,
                }
            }
            form::MULTIPART => {
                r.array_of(3)?;
                Self::Multipart {
                    session: *r.fixed()?,
                    part_bytes: r.uint()?,
                    expires_in_s: r.uint()?,
                }
            }
            form::ACK => {
                r.array_of(1)?;
                Self::Ack(Hash(*r.fixed()?))
            }
            form::LISTING => {
                r.array_of(1)?;
                Self::Listing(entries(&mut r)?)
            }
            form::POSITION => Self::Position(Position::read(&mut r)?),
            form::QUOTA => {
                r.array_of(3)?;
                Self::Quota {
                    stored_bytes: r.uint()?,
                    reserved_bytes: r.uint()?,
                    limit_bytes: r.nullable(Reader::uint)?,
                }
            }
            _ => return Err(Code::MalformedHeader),
        };

        r.finish()?;
        Ok(response)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let w = &mut Writer::new(&mut out);
        w.array(2).uint(self.form());
        match self {
            Self::Upload { url, expires_in_s }
            | Self::Download { url, expires_in_s }
            | Self::PartUpload { url, expires_in_s } => {
                w.array(2).bytes(url).uint(*expires_in_s);
            }
            Self::Exists | Self::NotFound | Self::Completed | Self::Aborted | Self::Resolved => {
                w.array(0);
            }
            Self::Multipart {
                session,
                part_bytes,
                expires_in_s,
            } => {
                w.array(3).bytes(session).uint(*part_bytes).uint(*expires_in_s);
            }
            Self::Ack(digest) => {
                w.array(1).bytes(digest);
            }
            Self::Listing(entries) => {
                w.array(1).array(entries.len());
                for (hash, bytes) in entries {
                    w.array(2).bytes(hash).uint(*bytes);
                }
            }
            Self::Position(position) => position.write(w),
            Self::Quota {
                stored_bytes,
                reserved_bytes,
                limit_bytes,
            } => {
                w.array(3).uint(*stored_bytes).uint(*reserved_bytes);
                match limit_bytes {
                    None => w.null(),
                    Some(limit) => w.uint(*limit),
                };
            }
        }
        out
    }
}

impl Position {
    fn read(r: &mut Reader<'_>) -> Result<Self, cbor::Error> {
        r.array_of(5)?;
        let digest = |r: &mut Reader<'_>| r.nullable(|r| r.fixed().map(|bytes| Hash(*bytes)));
        Ok(Self {
            control_epoch: r.uint()?,
            control_digest: digest(r)?,
            next_sequence: r.uint()?,
            prev_manifest: digest(r)?,
            blobs: list(r)?,
        })
    }

    fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.array(5).uint(self.control_epoch);
        write_nullable(w, self.control_digest.as_ref().map(AsRef::as_ref));
        w.uint(self.next_sequence);
        write_nullable(w, self.prev_manifest.as_ref().map(AsRef::as_ref));
        w.bytes_array(&self.blobs);
    }
}

/// Reads the `[name, size]` pairs of a listing. The allocation is bounded by the remaining input.
fn entries<'a>(r: &mut Reader<'a>) -> Result<Vec<(&'a [u8], u64)>, cbor::Error> {
    let count = r.array_up_to(LIST_MAX)?;
    let mut entries = Vec::with_capacity(count.min(r.rest().len() / ENTRY_BYTES_MIN));
    for _ in 0..count {
        r.array_of(2)?;
        entries.push((r.bytes()?, r.uint()?));
    }
    Ok(entries)
}
