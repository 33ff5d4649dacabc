//! This crate decides who gets each frame of a voice call (docs/protocol/calls.md). It keeps the participants, the senders'
//! rate limits and the recipients' queues. It has no sockets, clock or threads: the caller passes in bytes and times.
//!
//! **Nothing in this crate is promised:** any of its items may change with any release.
//!
//! A MEDIA frame is parsed in place ([`MediaFrame`]), charged to its sender ([`Sender`]), and forwarded unchanged to
//! every other participant ([`Calls::forward`]), whose queue holds a reference to it ([`MediaQueue`]).
//! None of that takes a lock.
//!
//! In the example, three connections join a call, and one of them speaks:
//!
//! ```
//! use drover_media::time::MonoTime;
//! use drover_media::{Calls, MediaFrame, Participant};
//! use drover_wire::id::{CallId, GroupId};
//! use drover_wire::weald::frame::Frame;
//!
//! let call_id = CallId([1; 16]);
//! let now = MonoTime::ZERO;
//! let calls_max = 8;
//!
//! let mut calls = Calls::new(Default::default());
//! for id in ["alice", "bob", "carol"] {
//!     let participant = Participant { id, hears: true };
//!     calls.join(now, call_id, GroupId([7; 32]), participant, calls_max).expect("the call has room");
//! }
//!
//! let mut message = Vec::new();
//! Frame::Media { call_id, stream: [0; 4], seq: 1, ct: b"encrypted audio" }.encode(&mut message);
//!
//! let frame = MediaFrame::parse(&message).expect("it is a MEDIA frame");
//! let mut listeners = Vec::new();
//! calls.forward(now, frame.call_id, "alice", |id| listeners.push(id));
//! assert_eq!(listeners, ["bob", "carol"]);
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`frame`] | the fixed layout of a MEDIA frame, read in place |
//! | [`budget`] | rate limits of one connection's MEDIA and of the errors sent to it |
//! | [`calls`] | one shard's calls and their participants |
//! | [`table`] | the process-wide table of open call ids |
//! | `activity` | when a call was last active |
//! | `atomic_time` | a point in time that threads share |
//! | `sources` | the addresses from which participants are connected |
//! | [`queue`] | one recipient's MEDIA queue, bounded in size and age, in which each video waits separately |
//! | [`drops`] | why a frame waits or is dropped |
//! | `unconfirmed` | how much of a call may be on its way to a peer that has not confirmed it |
//! | [`time`] | points on the two clocks, which the engine and the transport use too |
//! | [`limits`] | the fixed limits of docs/protocol/calls.md |

#![forbid(unsafe_code)]
#![cfg_attr(test, expect(clippy::unwrap_used))] // A test that can't go on should stop.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod activity;
mod atomic_time;
pub mod budget;
pub mod calls;
pub mod drops;
pub mod frame;
pub mod limits;
pub mod queue;
mod sources;
pub mod table;
pub mod time;
mod unconfirmed;

pub use crate::time::MonoTime;
pub use budget::Sender;
pub use calls::{Calls, JoinRefused, Participant, check_room};
pub use drops::{Drops, Reason};
pub use frame::{MediaFrame, VideoPiece};
pub use queue::{MediaQueue, QueueLimit};
pub use table::CallTable;
pub use unconfirmed::Unconfirmed;
