//! INVITE bodies (docs/protocol/invites.md): the requests with which authorizers manage invites, and the responses.

use crate::cbor::{Reader, Writer};
use crate::id::Token;
use crate::weald::error::Code;

/// The tags of the INVITE requests. A body is an array that begins with a tag, and a response has the same tag as its
/// request.
mod tag {
    pub(super) const AUTHORITY: u64 = 0;
    pub(super) const CREATE: u64 = 1;
    pub(super) const LIST: u64 = 2;
    pub(super) const REVOKE: u64 = 3;
    pub(super) const REFRESH: u64 = 4;
    /// Drover's own request. The number leaves room for the protocol's requests to grow.
    pub(super) const REVOKE_ORPHANS: u64 = 100;
}

/// A decoded request. The lengths of tokens and groups are not checked, since a wrong length simply matches nothing, and
/// a revocation gets the same response for any token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)] // docs/protocol/invites.md, by name.
#[non_exhaustive]
pub enum Request<'a> {
    /// Ask whether this device may administer invites.
    Authority,
    /// Store this [record](crate::weald::invite::Record), byte for byte.
    Create { record: &'a [u8] },
    /// List the workspace's invites.
    List,
    /// Revoke this invite.
    Revoke { token: &'a [u8] },
    /// Store a newer bundle for one of the groups of an invite that can still be redeemed. A bundle is the ciphertext,
    /// `ct`, that the joining device fetches for that group.
    Refresh {
        token: &'a [u8],
        group: &'a [u8],
        epoch: u64,
        ct: &'a [u8],
    },
    /// Drover's extension: revokes some of the invites whose issuer is no longer an authorizer.
    RevokeOrphans,
}

impl<'a> Request<'a> {
    /// Decodes a whole request.
    ///
    /// # Errors
    /// `reject/noncanonical_cbor`, or `reject/malformed_header` for an unknown tag or a wrong element count.
    pub fn decode(body: &'a [u8]) -> Result<Self, Code> {
        let mut r = Reader::new(body);
        let (tag, count) = head(&mut r)?;
        let request = match (tag, count) {
            (tag::AUTHORITY, 1) => Self::Authority,
            (tag::CREATE, 2) => Self::Create { record: r.bytes()? },
            (tag::LIST, 1) => Self::List,
            (tag::REVOKE_ORPHANS, 1) => Self::RevokeOrphans,
            (tag::REVOKE, 2) => Self::Revoke { token: r.bytes()? },
            (tag::REFRESH, 5) => Self::Refresh {
                token: r.bytes()?,
                group: r.bytes()?,
                epoch: r.uint()?,
                ct: r.bytes()?,
            },
            _ => return Err(Code::MalformedHeader),
        };
        r.finish()?;
        Ok(request)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        match *self {
            Self::Authority => w.array(1).uint(tag::AUTHORITY),
            Self::Create { record } => w.array(2).uint(tag::CREATE).bytes(record),
            Self::List => w.array(1).uint(tag::LIST),
            Self::RevokeOrphans => w.array(1).uint(tag::REVOKE_ORPHANS),
            Self::Revoke { token } => w.array(2).uint(tag::REVOKE).bytes(token),
            Self::Refresh {
                token,
                group,
                epoch,
                ct,
            } => w
                .array(5)
                .uint(tag::REFRESH)
                .bytes(token)
                .bytes(group)
                .uint(epoch)
                .bytes(ct),
        };
        out
    }
}

/// The state of an invite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The invite can be redeemed.
    Live,
    /// An authorizer revoked the invite.
    Revoked,
    /// The invite has been redeemed as often as it allows, or has expired.
    Spent,
}

impl State {
    /// The state's name on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            State::Live => "live",
            State::Revoked => "revoked",
            State::Spent => "spent",
        }
    }

    fn lookup(word: &[u8]) -> Option<Self> {
        [State::Live, State::Revoked, State::Spent]
            .into_iter()
            .find(|state| state.as_str().as_bytes() == word)
    }
}

/// One entry in the list of invites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub struct Summary {
    pub token: Token,
    /// When the relay stored the invite, not what the record claims.
    pub issued_at_ms: u64,
    pub expires_ms: u64,
    /// How many more times the invite can be redeemed.
    pub remaining: u8,
    /// How many redemptions the invite allowed when it was issued.
    pub seats: u8,
    pub scope_count: u16,
    pub state: State,
}

/// The number of fields in a summary.
const SUMMARY_FIELDS: usize = 7;
/// The size of the smallest summary: the array's head, the token with its head, five one-byte integers, and the state
/// `live` with its head.
const SUMMARY_BYTES_MIN: usize = 1 + 17 + 5 + 5;

/// The relay's response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
#[non_exhaustive]
pub enum Response<'a> {
    Authority(bool),
    Created {
        token: &'a [u8],
    },
    List(Vec<Summary>),
    Revoked {
        token: &'a [u8],
    },
    /// Any answer to [`Request::Refresh`], whether or not the relay accepted the request. Decode the body as a
    /// [`RefreshAnswer`] to find out which. This variant is encoded as [`RefreshAnswer::Bare`].
    Refreshed,
    /// The answer to [`Request::RevokeOrphans`], with the number of such invites that are left for the next request.
    OrphansRevoked {
        left: u64,
    },
}

impl<'a> Response<'a> {
    /// Decodes a whole response.
    ///
    /// # Errors
    /// As [`Request::decode`]; an unknown state is `reject/malformed_header`.
    pub fn decode(body: &'a [u8]) -> Result<Self, Code> {
        let mut r = Reader::new(body);
        let (tag, count) = head(&mut r)?;
        let response = match (tag, count) {
            (tag::AUTHORITY, 2) => Self::Authority(flag(&mut r)?),
            (tag::CREATE, 2) => Self::Created { token: r.bytes()? },
            (tag::LIST, 2) => Self::List(summaries(&mut r)?),
            (tag::REVOKE, 2) => Self::Revoked { token: r.bytes()? },
            (tag::REVOKE_ORPHANS, 2) => Self::OrphansRevoked { left: r.uint()? },
            (tag::REFRESH, _) => return RefreshAnswer::decode(body).map(|_| Self::Refreshed),
            _ => return Err(Code::MalformedHeader),
        };
        r.finish()?;
        Ok(response)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        match self {
            Self::Authority(yes) => {
                w.array(2).uint(tag::AUTHORITY).uint(u8::from(*yes));
            }
            Self::Created { token } => {
                w.array(2).uint(tag::CREATE).bytes(token);
            }
            Self::List(summaries) => {
                w.array(2).uint(tag::LIST).array(summaries.len());
                for summary in summaries {
                    summary.write(&mut w);
                }
            }
            Self::Revoked { token } => {
                w.array(2).uint(tag::REVOKE).bytes(token);
            }
            Self::OrphansRevoked { left } => {
                w.array(2).uint(tag::REVOKE_ORPHANS).uint(*left);
            }
            Self::Refreshed => return RefreshAnswer::Bare.encode(),
        }
        out
    }
}

/// The answer to [`Request::Refresh`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefreshAnswer {
    /// The relay accepted the request and stored the new bundle (the ciphertext that a joining device fetches for one
    /// group). This is also the answer if the new bundle has the same epoch as the one that the invite was created
    /// with; the relay then keeps the original and changes nothing. Encoded as `[4, 1]`.
    Accepted,
    /// The relay refused the request: the workspace has no redeemable invite with that token, the invite does not
    /// include the group, or the ciphertext is empty or too large. Encoded as `[4, 0]`.
    Refused,
    /// An answer that leaves open whether the request was accepted. Only relays of earlier releases give
    /// it. Encoded as `[4]`.
    Bare,
}

impl RefreshAnswer {
    /// Decodes a whole response.
    ///
    /// # Errors
    /// As [`Request::decode`]; the response to another request is `reject/malformed_header`.
    pub fn decode(body: &[u8]) -> Result<Self, Code> {
        let mut r = Reader::new(body);
        let (tag, count) = head(&mut r)?;
        let answer = match (tag, count) {
            (tag::REFRESH, 1) => Self::Bare,
            (tag::REFRESH, 2) => {
                let is_accepted = flag(&mut r)?;
                if is_accepted {
                    Self::Accepted
                } else {
                    Self::Refused
                }
            }
            _ => return Err(Code::MalformedHeader),
        };
        r.finish()?;
        Ok(answer)
    }

    /// The canonical encoding.
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        match self {
            Self::Accepted => w.array(2).uint(tag::REFRESH).uint(1u8),
            Self::Refused => w.array(2).uint(tag::REFRESH).uint(0u8),
            Self::Bare => w.array(1).uint(tag::REFRESH),
        };
        out
    }
}

/// Reads a boolean that is encoded as the integer 0 or 1.
fn flag(r: &mut Reader<'_>) -> Result<bool, Code> {
    match r.uint()? {
        flag @ 0..=1 => Ok(flag == 1),
        _ => Err(Code::MalformedHeader),
    }
}

/// Reads the start of a body, and returns its tag and the number of its array's elements, the tag included. The caller
/// checks that the number suits the tag.
fn head(r: &mut Reader<'_>) -> Result<(u64, usize), Code> {
    match r.array()? {
        0 => Err(Code::MalformedHeader),
        count => Ok((r.uint()?, count)),
    }
}

/// Reads the list of invites. The allocation is bounded by the remaining input.
fn summaries(r: &mut Reader<'_>) -> Result<Vec<Summary>, Code> {
    let count = r.array()?;
    let mut summaries = Vec::with_capacity(count.min(r.rest().len() / SUMMARY_BYTES_MIN));
    for _ in 0..count {
        summaries.push(Summary::read(r)?);
    }
    Ok(summaries)
}

impl Summary {
    fn read(r: &mut Reader<'_>) -> Result<Self, Code> {
        r.array_of(SUMMARY_FIELDS)?;
        Ok(Self {
            token: Token(*r.fixed()?),
            issued_at_ms: r.uint()?,
            expires_ms: r.uint()?,
            remaining: r.u8()?,
            seats: r.u8()?,
            scope_count: r.u16()?,
            state: State::lookup(r.bytes()?).ok_or(Code::MalformedHeader)?,
        })
    }

    fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.array(SUMMARY_FIELDS)
            .bytes(self.token)
            .uint(self.issued_at_ms)
            .uint(self.expires_ms)
            .uint(self.remaining)
            .uint(self.seats)
            .uint(self.scope_count)
            .bytes(self.state.as_str());
    }
}
