//! BLOB payloads (docs/protocol/retention.md): `[form, body]`, where the form is the number of one of thirteen requests
//! or thirteen responses.
//!
//! Every decoding error is `reject/malformed_header`. An unknown form gets that code too, and clients react to it by
//! falling back to older forms.

mod response;

pub use response::{Position, Response};

use crate::cbor::{Reader, Writer};
use crate::id::{GroupId, Hash};
use crate::weald::access::LIST_MAX;
use crate::weald::error::Code;
use crate::weald::retention::{Control, Destruction, Manifest, Policy, Resolution};

/// The numbers that identify the kinds of BLOB request on the wire. A payload is `[form, body]`.
mod form {
    pub(super) const PUT: u8 = 1;
    pub(super) const GET: u8 = 2;
    pub(super) const MULTIPART_PART: u8 = 3;
    pub(super) const MULTIPART_COMPLETE: u8 = 4;
    pub(super) const MULTIPART_ABORT: u8 = 5;
    pub(super) const CONTROL: u8 = 6;
    pub(super) const MANIFEST: u8 = 7;
    pub(super) const POLICY: u8 = 8;
    pub(super) const DESTRUCTION: u8 = 9;
    pub(super) const LIST: u8 = 10;
    pub(super) const RESOLUTION: u8 = 11;
    pub(super) const POSITION: u8 = 12;
    pub(super) const QUOTA: u8 = 13;
}

/// A part of a multipart upload: its one-based number and its entity tag, which the relay ignores.
pub type Part<'a> = (u32, &'a [u8]);

/// Bytes of the smallest [`Part`].
const PART_BYTES_MIN: usize = 3;

/// A decoded BLOB request. The relay ignores `workspace`, because the group determines the workspace. `session` is the
/// id of a multipart upload; decoding does not check its length.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs)] // docs/protocol/retention.md, by name.
pub enum Request<'a> {
    Put {
        workspace: &'a [u8],
        group: GroupId,
        hash: Hash,
        ciphertext_bytes: u64,
    },
    Get {
        workspace: &'a [u8],
        group: GroupId,
        hash: Hash,
    },
    MultipartPart {
        session: &'a [u8],
        part_number: u32,
        part_bytes: u64,
    },
    MultipartComplete {
        session: &'a [u8],
        /// The uploaded parts: at most 4096, in the client's order.
        parts: Vec<Part<'a>>,
    },
    MultipartAbort {
        session: &'a [u8],
    },
    Control(Control),
    Manifest(Manifest),
    Policy(Policy),
    Destruction(Destruction),
    List {
        workspace: &'a [u8],
        group: GroupId,
    },
    Resolution(Resolution),
    Position {
        group: GroupId,
    },
    Quota {
        group: GroupId,
    },
}

impl<'a> Request<'a> {
    /// Decodes a whole payload.
    ///
    /// # Errors
    /// `reject/malformed_header` for every error.
    pub fn decode(payload: &'a [u8]) -> Result<Self, Code> {
        Self::read(Reader::new(payload)).map_err(|_| Code::MalformedHeader)
    }

    /// The number that identifies this kind of request on the wire, 1 to 13.
    pub const fn form(&self) -> u8 {
        match self {
            Self::Put { .. } => form::PUT,
            Self::Get { .. } => form::GET,
            Self::MultipartPart { .. } => form::MULTIPART_PART,
            Self::MultipartComplete { .. } => form::MULTIPART_COMPLETE,
            Self::MultipartAbort { .. } => form::MULTIPART_ABORT,
            Self::Control(_) => form::CONTROL,
            Self::Manifest(_) => form::MANIFEST,
            Self::Policy(_) => form::POLICY,
            Self::Destruction(_) => form::DESTRUCTION,
            Self::List { .. } => form::LIST,
            Self::Resolution(_) => form::RESOLUTION,
            Self::Position { .. } => form::POSITION,
            Self::Quota { .. } => form::QUOTA,
        }
    }

    fn read(mut r: Reader<'a>) -> Result<Self, Code> {
        r.array_of(2)?;
        let request = match r.u8()? {
            form::PUT => {
                r.array_of(4)?;
                Self::Put {
                    workspace: r.bytes()?,
                    group: GroupId(*r.fixed()?),
                    hash: Hash(*r.fixed()?),
                    ciphertext_bytes: r.uint()?,
                }
            }
            form::GET => {
                r.array_of(3)?;
                Self::Get {
                    workspace: r.bytes()?,
                    group: GroupId(*r.fixed()?),
                    hash: Hash(*r.fixed()?),
                }
            }
            form::MULTIPART_PART => {
                r.array_of(3)?;
                Self::MultipartPart {
                    session: r.bytes()?,
                    part_number: r.u32()?,
                    part_bytes: r.uint()?,
                }
            }
            form::MULTIPART_COMPLETE => {
                r.array_of(2)?;
                Self::MultipartComplete {
                    session: r.bytes()?,
                    parts: parts(&mut r)?,
                }
            }
            form::MULTIPART_ABORT => {
                r.array_of(1)?;
                Self::MultipartAbort { session: r.bytes()? }
            }
            form::CONTROL => Self::Control(Control::read(&mut r)?),
            form::MANIFEST => Self::Manifest(Manifest::read(&mut r)?),
            form::POLICY => Self::Policy(Policy::read(&mut r)?),
            form::DESTRUCTION => Self::Destruction(Destruction::read(&mut r)?),
            form::LIST => {
                r.array_of(2)?;
                Self::List {
                    workspace: r.bytes()?,
                    group: GroupId(*r.fixed()?),
                }
            }
            form::RESOLUTION => Self::Resolution(Resolution::read(&mut r)?),
            form::POSITION => {
                r.array_of(1)?;
                Self::Position {
                    group: GroupId(*r.fixed()?),
                }
            }
            form::QUOTA => {
                r.array_of(1)?;
                Self::Quota {
                    group: GroupId(*r.fixed()?),
                }
            }
            _ => return Err(Code::MalformedHeader),
        };

        r.finish()?;
        Ok(request)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let w = &mut Writer::new(&mut out);
        w.array(2).uint(self.form());
        match self {
            Self::Put {
                workspace,
                group,
                hash,
                ciphertext_bytes,
            } => {
                w.array(4).bytes(workspace).bytes(group).bytes(hash);
                w.uint(*ciphertext_bytes);
            }
            Self::Get {
                workspace,
                group,
                hash,
            } => {
                w.array(3).bytes(workspace).bytes(group).bytes(hash);
            }
            Self::MultipartPart {
                session,
                part_number,
                part_bytes,
            } => {
                w.array(3).bytes(session).uint(*part_number).uint(*part_bytes);
            }
            Self::MultipartComplete { session, parts } => {
                w.array(2).bytes(session).array(parts.len());
                for (number, etag) in parts {
                    w.array(2).uint(*number).bytes(etag);
                }
            }
            Self::MultipartAbort { session } => {
                w.array(1).bytes(session);
            }
            Self::Control(control) => control.write(w),
            Self::Manifest(manifest) => manifest.write(w),
            Self::Policy(policy) => policy.write(w),
            Self::Destruction(destruction) => destruction.write(w),
            Self::List { workspace, group } => {
                w.array(2).bytes(workspace).bytes(group);
            }
            Self::Resolution(resolution) => resolution.write(w),
            Self::Position { group } | Self::Quota { group } => {
                w.array(1).bytes(group);
            }
        }
        out
    }
}

/// Reads the parts of a completed upload. The allocation is bounded by the remaining input.
fn parts<'a>(r: &mut Reader<'a>) -> Result<Vec<Part<'a>>, Code> {
    let count = r.array_up_to(LIST_MAX)?;
    let mut parts = Vec::with_capacity(count.min(r.rest().len() / PART_BYTES_MIN));
    for _ in 0..count {
        r.array_of(2)?;
        parts.push((r.u32()?, r.bytes()?));
    }
    Ok(parts)
}
