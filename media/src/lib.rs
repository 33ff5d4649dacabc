//! The state of calls (docs/protocol/calls.md): participants, senders' rate limits and recipients' queues. The crate has
//! no sockets, clock or threads: the caller passes in bytes and times. Forwarding a MEDIA frame takes no lock.
//!
//! A MEDIA frame is parsed in place ([`MediaFrame`]), charged to its sender ([`Sender`]), and forwarded unchanged to
//! every other participant ([`Calls::forward`]), whose queue holds a reference to it ([`Lane`]).
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`frame`] | the fixed layout of a MEDIA frame, read in place |
//! | [`budget`] | rate limits of one connection's MEDIA and of the errors sent to it |
//! | [`calls`] | one shard's calls and their participants |
//! | [`table`] | the process-wide table of open call ids |
//! | [`lane`] | one recipient's MEDIA queue, bounded in length and age |
//! | `unconfirmed` | how much of a call may be on its way to a peer that has not confirmed it |
//! | [`limits`] | the fixed limits of docs/protocol/calls.md |

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))] // A test that can't go on should stop.

pub mod budget;
pub mod calls;
pub mod frame;
pub mod lane;
pub mod limits;
pub mod table;
mod unconfirmed;

/// What Drover's other crates need from this one. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::unconfirmed::Unconfirmed;
}

pub use budget::Sender;
pub use calls::{Calls, JoinRefused, Participant};
pub use frame::MediaFrame;
pub use lane::Lane;
pub use table::CallTable;
