//! JOIN bodies: the steps of redeeming an invite (docs/protocol/invites.md). Decoding gives no reason for a failure,
//! because the peer must not learn it.

use crate::cbor::{Reader, Writer};
use crate::id::{GroupId, Hash};

/// The numbers of the steps of redeeming an invite. A JOIN request or response is an array that begins with such a
/// number.
mod step {
    pub(super) const RESERVE: u64 = 0;
    pub(super) const BUNDLES: u64 = 1;
    pub(super) const COMMIT: u64 = 2;
    pub(super) const RECORD: u64 = 3;
    pub(super) const PARK: u64 = 4;
}

/// Bytes of the smallest encoded [`Bundle`].
const BUNDLE_BYTES_MIN: usize = 37;

/// A decoded request. Field lengths are not checked, since a value of the wrong length simply matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum Request<'a> {
    Reserve {
        token: &'a [u8],
        code: &'a str,
        nonce: &'a [u8],
        device: &'a [u8],
    },
    Bundles {
        token: &'a [u8],
        group: &'a [u8],
    },
    Commit {
        token: &'a [u8],
        nonce: &'a [u8],
        device: &'a [u8],
        group: &'a [u8],
    },
    Record {
        token: &'a [u8],
    },
    Park {
        token: &'a [u8],
        nonce: &'a [u8],
        device: &'a [u8],
    },
}

impl<'a> Request<'a> {
    /// Decodes a whole request. Every failure is `None`, which the relay answers with one generic refusal.
    pub fn decode(body: &'a [u8]) -> Option<Self> {
        let mut r = Reader::new(body);
        let count = r.array().ok()?;
        let step = r.uint().ok()?;

        let mut bytes = || r.bytes().ok();
        let request = match (step, count) {
            (step::RESERVE, 5) => Self::Reserve {
                token: bytes()?,
                code: std::str::from_utf8(bytes()?).ok()?,
                nonce: bytes()?,
                device: bytes()?,
            },
            (step::BUNDLES, 3) => Self::Bundles {
                token: bytes()?,
                group: bytes()?,
            },
            (step::COMMIT, 5) => Self::Commit {
                token: bytes()?,
                nonce: bytes()?,
                device: bytes()?,
                group: bytes()?,
            },
            (step::RECORD, 2) => Self::Record { token: bytes()? },
            (step::PARK, 4) => Self::Park {
                token: bytes()?,
                nonce: bytes()?,
                device: bytes()?,
            },
            _ => return None,
        };
        r.finish().ok()?;
        Some(request)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        match *self {
            Self::Reserve {
                token,
                code,
                nonce,
                device,
            } => w
                .array(5)
                .uint(step::RESERVE)
                .bytes(token)
                .bytes(code)
                .bytes(nonce)
                .bytes(device),
            Self::Bundles { token, group } => w.array(3).uint(step::BUNDLES).bytes(token).bytes(group),
            Self::Commit {
                token,
                nonce,
                device,
                group,
            } => w
                .array(5)
                .uint(step::COMMIT)
                .bytes(token)
                .bytes(nonce)
                .bytes(device)
                .bytes(group),
            Self::Record { token } => w.array(2).uint(step::RECORD).bytes(token),
            Self::Park { token, nonce, device } => w
                .array(4)
                .uint(step::PARK)
                .bytes(token)
                .bytes(nonce)
                .bytes(device),
        };
        out
    }
}

/// The ciphertext that an invite carries for the joining device, for one group at one epoch. The relay cannot read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub struct Bundle<'a> {
    pub group: GroupId,
    pub epoch: u64,
    pub ct: &'a [u8],
}

/// The relay's response to a JOIN [`Request`], which is one step of redeeming an invite.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum Response<'a> {
    Reserved { expires_at_ms: u64 },
    Bundles(Vec<Bundle<'a>>),
    Committed { receipt: Hash },
    Record { record: &'a [u8] },
    Parked { expires_at_ms: u64 },
}

impl<'a> Response<'a> {
    /// Decodes the response to a JOIN request whose step number, 0 to 4, is `step`. The caller must supply that number,
    /// because the response to `Park` (4) has the same encoding as the response to `Reserve` (0).
    pub fn decode(step: u8, body: &'a [u8]) -> Option<Self> {
        let mut r = Reader::new(body);
        r.array_of(2).ok()?;
        let answered_step = r.uint().ok()?;

        let response = match (u64::from(step), answered_step) {
            (step::RESERVE, step::RESERVE) => Self::Reserved {
                expires_at_ms: r.uint().ok()?,
            },
            (step::BUNDLES, step::BUNDLES) => Self::Bundles(bundles(&mut r)?),
            (step::COMMIT, step::COMMIT) => Self::Committed {
                receipt: Hash(*r.fixed().ok()?),
            },
            (step::RECORD, step::RECORD) => Self::Record {
                record: r.bytes().ok()?,
            },
            (step::PARK, step::RESERVE) => Self::Parked {
                expires_at_ms: r.uint().ok()?,
            },
            _ => return None,
        };
        r.finish().ok()?;
        Some(response)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.array(2);
        match self {
            Self::Reserved { expires_at_ms } | Self::Parked { expires_at_ms } => {
                w.uint(step::RESERVE).uint(*expires_at_ms);
            }
            Self::Bundles(bundles) => {
                w.uint(step::BUNDLES).array(bundles.len());
                for bundle in bundles {
                    w.array(3).bytes(bundle.group).uint(bundle.epoch).bytes(bundle.ct);
                }
            }
            Self::Committed { receipt } => {
                w.uint(step::COMMIT).bytes(receipt);
            }
            Self::Record { record } => {
                w.uint(step::RECORD).bytes(record);
            }
        }
        out
    }
}

fn bundles<'a>(r: &mut Reader<'a>) -> Option<Vec<Bundle<'a>>> {
    let count = r.array().ok()?;
    // The count is untrusted, so the allocation is bounded by the remaining input.
    let mut bundles = Vec::with_capacity(count.min(r.rest().len() / BUNDLE_BYTES_MIN));
    for _ in 0..count {
        r.array_of(3).ok()?;
        bundles.push(Bundle {
            group: GroupId(*r.fixed().ok()?),
            epoch: r.uint().ok()?,
            ct: r.bytes().ok()?,
        });
    }
    Some(bundles)
}
