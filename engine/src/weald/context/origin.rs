//! Who has made a control request, and what they are told.

use crate::core::event::ConnId;
use crate::core::{Caller, Cause};
use crate::weald::refusal::Refusal;

/// The shard and connection that receive the response to a control request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) shard: usize,
    pub(crate) conn: ConnId,
}

impl Origin {
    /// The value of `shard` that marks a request from another node. `conn` then holds the bits of the [`Caller`], and
    /// names no connection.
    const OTHER_NODE: usize = usize::MAX;

    /// The origin of a request that another node has sent as an RPC.
    pub(crate) fn of_call(Caller(bits): Caller) -> Self {
        Self {
            shard: Self::OTHER_NODE,
            conn: ConnId {
                index: bits as u32,
                generation: (bits >> 32) as u32,
            },
        }
    }

    /// The inverse of [`Self::of_call`].
    pub(crate) fn caller(self) -> Option<Caller> {
        let ConnId { index, generation } = self.conn;
        (self.shard == Self::OTHER_NODE).then_some(Caller(u64::from(generation) << 32 | u64::from(index)))
    }
}

/// The body of the frame that answers a JOIN or an ACCESS.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    Join(Vec<u8>),
    /// The encoded answer, with an empty record or list, that a JOIN gets for an invite that cannot be used. The cause
    /// is for the relay's own reports, and is not sent to the client.
    EmptyJoin(Vec<u8>, Cause),
    Access(Vec<u8>),
}

pub(crate) type ControlResponse = Result<ResponseBody, Refusal>;

/// Why a request was refused or got an empty answer, if it did.
pub(crate) fn cause_of(response: &ControlResponse) -> Option<Cause> {
    match response {
        Ok(ResponseBody::EmptyJoin(_, cause)) => Some(*cause),
        Ok(_) => None,
        Err(refusal) => Some(refusal.cause),
    }
}
